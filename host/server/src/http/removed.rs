//! The routes at `/v1/removed`: the deleted and expired streams whose records the server still keeps.

use std::sync::Arc;

use axum::{
    http::StatusCode,
    response::{IntoResponse, Response},
};
use serde::Serialize;

use super::{call::Call, json, query::Query};
use crate::{
    Outcome, ServerError, Streams,
    access::{LogName, Right},
    limits::{blocking, tenant::Work},
    streams::{Changeable, KeptStream},
};

/// The most streams in a page. The server opens each one's log to measure it.
const PAGE_MAX: u64 = 1000;

#[derive(Serialize)]
struct Page<'a> {
    streams: &'a [KeptStream],
    /// The `after` of the next page, if there is one.
    #[serde(skip_serializing_if = "Option::is_none")]
    next: Option<&'a str>,
    /// The directories of the removed streams whose names are unknown.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    nameless: Vec<String>,
}

pub(super) async fn list(call: Call) -> Outcome<Response> {
    let (streams, caller) = (Arc::clone(&call.server.streams), call.caller.clone());
    streams.check_not_replaced()?;
    let names = ["prefix", "after", "limit"];
    let mut query = Query::parse_only(call.head.uri.query().unwrap_or_default(), &names)?;
    let limit = match query.number("limit")?.unwrap_or(PAGE_MAX) {
        0 => return Err(ServerError::invalid("limit=0 is invalid; give at least 1")),
        limit => usize::try_from(limit.min(PAGE_MAX)).unwrap_or(1),
    };
    let [prefix, after] = ["prefix", "after"].map(|it| query.take(it).unwrap_or_default());
    let answer = move |_: &_| {
        let is_admin = |name: &str| {
            (caller.as_ref())
                .is_none_or(|it| it.require(Right::Admin, LogName::Stream(name)).is_ok())
        };
        let (kept, has_more) = streams.list_kept((&prefix, &after, limit), is_admin)?;
        json(&Page {
            streams: &kept,
            // Any tenant may have owned these. Only the pattern `*` covers the empty name.
            nameless: match after.is_empty() && is_admin("") {
                true => streams.nameless_removals()?,
                false => Vec::new(),
            },
            next: kept.last().filter(|_| has_more).map(|it| &*it.name),
        })
    };
    blocking::run_long(Work::Search, &call.server.searches, answer).await
}

pub(super) async fn undelete(mut call: Call) -> Outcome<Response> {
    let mut query = call.query()?;
    let removed_ms = query.number("removed_ms")?;
    query.end()?;
    call.approve_action("undelete").await?;
    let undelete = move |streams: &Streams, name: &str| streams.undelete(name, removed_ms);
    json(&Changeable::of(&*call.with_claim(undelete).await?))
}

pub(super) async fn erase(call: Call) -> Outcome<Response> {
    call.query()?.end()?;
    call.with_claim(Streams::erase_kept).await?;
    Ok(StatusCode::NO_CONTENT.into_response())
}
