//! `GET /v1/streams`: one page of the list of streams.

use std::{
    num::NonZero,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
};

use axum::response::Response;
use proglog::Offset;
use proglog_engine::catalog::End;
use serde::Serialize;

use crate::{
    ErrorKind, Outcome, ServerError, Streams,
    http::{call::Call, json, query::Query},
    limits::{blocking, tenant::Work},
    log::Need,
    metadata::config::{Config, Expiry},
    streams::Selection,
};

/// The maximum page size with `details=true`, which reads each listed log.
const DETAILED_MAX: usize = 100;
/// The maximum page size with `sizes=true`.
const SIZED_MAX: usize = 1000;
const READ_AT_ONCE: usize = 4;

#[derive(Serialize)]
struct List<'a> {
    streams: Vec<Listed<'a>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    groups: Option<Vec<&'a String>>,
    /// The number of streams that are not listed because they cannot be read.
    #[serde(skip_serializing_if = "Option::is_none")]
    damaged: Option<NonZero<usize>>,
    /// The `after` of the next page, if there is one.
    #[serde(skip_serializing_if = "Option::is_none")]
    next: Option<&'a String>,
}

#[derive(Serialize)]
struct Listed<'a> {
    name: &'a str,
    content_type: &'a str,
    /// `None` if the catalog does not know it, unless the request has `details=true`.
    #[serde(skip_serializing_if = "Option::is_none")]
    next_offset: Option<Offset>,
    #[serde(skip_serializing_if = "Option::is_none")]
    is_closed: Option<bool>,
    /// How many requests are waiting for new messages of this stream.
    waiting: usize,
    #[serde(flatten)]
    expiry: &'a Expiry,
    #[serde(skip_serializing_if = "Option::is_none")]
    bytes: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    appended_ms: Option<u64>,
}

pub(in crate::http) async fn list(call: Call) -> Outcome<Response> {
    let streams = Arc::clone(&call.server.streams);
    streams.check_not_replaced()?;
    let names = ["prefix", "after", "limit", "delimiter", "details", "sizes"];
    let mut query = Query::parse_only(call.head.uri.query().unwrap_or_default(), &names)?;
    let with_details = query.flag("details")?;
    let with_sizes = query.flag("sizes")?;
    let limit = match query.number("limit")? {
        Some(0) => return Err(ServerError::invalid("limit=0 is invalid; give at least 1")),
        limit => limit
            .and_then(|it| it.try_into().ok())
            .unwrap_or(usize::MAX),
    };
    let selection = Selection {
        prefix: query.take("prefix").unwrap_or_default(),
        after: query.take("after").unwrap_or_default(),
        delimiter: query.take("delimiter").filter(|it| !it.is_empty()),
        limit: match (with_details, with_sizes) {
            (true, _) => limit.min(DETAILED_MAX),
            (_, true) => limit.min(SIZED_MAX),
            _ => limit,
        },
        caller: call.caller.clone(),
    };
    let answer = move |_: &_| answer(&streams, &selection, with_details, with_sizes);
    blocking::run_long(Work::Search, &call.server.searches, answer).await
}

fn answer(
    streams: &Streams,
    selection: &Selection,
    with_details: bool,
    with_sizes: bool,
) -> Outcome<Response> {
    let has_groups = selection.delimiter.is_some();
    let (page, has_more) = streams.list(selection)?;
    let configs = Vec::from_iter(page.values().flatten());
    let threads = if with_details || with_sizes {
        READ_AT_ONCE
    } else {
        1
    };
    let groups = page.iter().filter(|it| it.1.is_none()).map(|it| it.0);
    let with_sizes = &AtomicBool::new(with_sizes && !with_details);
    let with_details = &AtomicBool::new(with_details);
    json(&List {
        streams: blocking::map(configs, threads, |it| {
            describe(streams, it, with_details, with_sizes)
        }),
        groups: has_groups.then(|| groups.collect()),
        damaged: NonZero::new(streams.registry.damaged_count()),
        next: page.keys().next_back().filter(|_| has_more),
    })
}

/// Reads a part of an entry if it `is_wanted`. If storage is unavailable, clears that flag so that later entries skip it.
fn read_if<T>(is_wanted: &AtomicBool, read: impl FnOnce() -> Outcome<T>) -> Option<T> {
    let note = |error: &ServerError| {
        is_wanted.fetch_and(error.log_kind() != Some(ErrorKind::Unavailable), Relaxed);
    };
    is_wanted.load(Relaxed).then(read)?.inspect_err(note).ok()
}

fn describe<'a>(
    streams: &Streams,
    (config, end): &'a (Config, Option<End>),
    with_details: &AtomicBool,
    with_sizes: &AtomicBool,
) -> Listed<'a> {
    let stream = streams
        .registry
        .cached(&config.name)
        .filter(|it| it.config.id == config.id);
    let read = || streams.get_confirmed(&config.name, Need::end())?.details();
    let (bounds, details) = read_if(with_details, read).unzip();
    let known = end.map(|it| (it.next, it.is_closed));
    let (next_offset, is_closed) = bounds
        .map(|it| (it.end(), it.closed_at.is_some()))
        .or(known)
        .unzip();
    let size = read_if(with_sizes, || streams.bytes_of(&config.name));
    Listed {
        name: &config.name,
        content_type: &config.content_type,
        next_offset,
        is_closed,
        waiting: (stream.as_ref().and_then(|it| it.awake_log()))
            .map_or(0, |it| it.reader.waiting()),
        expiry: &config.expiry,
        bytes: details.as_ref().map(|it| it.bytes).or(size),
        appended_ms: details.and_then(|it| it.appended_ms),
    }
}
