//! Implements the API from the book *Distributed Services with Go* for the log at `/`, plus the routes for that log's
//! producers.

mod request;

use std::{sync::Arc, time::Duration};

use axum::{http::StatusCode, response::Response};
use proglog::{Offset, ProducerLast, Record};
use serde::Serialize;

pub(super) use self::request::parse_producer_id;
use self::request::{AppendRequest, parse_offset};
use super::{RecordJson, call::Call, json, json_line, json_response};
use crate::{
    Engine, Outcome, Result, ServerError,
    limits::{
        blocking::{self, Abandoned},
        tenant::Work,
    },
    log::{Bounds, Format, Posted, Read, Scope, Start, intact::walk},
};

pub(super) async fn append(mut call: Call) -> Outcome<Response> {
    #[derive(Serialize)]
    struct OffsetJson {
        offset: Offset,
    }
    if call.head.uri.query().is_some_and(|query| !query.is_empty()) {
        return Err(ServerError::invalid(
            "an append takes no query; send the record in the body, such as {\"record\":{\"value\":\"<base64>\"}}",
        ));
    }
    let body = call.records_body().await?;
    let (request, memory) = call
        .parse(body, true, |it| AppendRequest::parse(&it))
        .await?;
    let mut append = Posted::from(request);
    (append.records.iter_mut()).try_for_each(|it| call.owner().mark(it))?;
    let offset = call.server.root.append(append, memory).await?.first;
    json(&OffsetJson { offset })
}

pub(super) async fn read(mut call: Call) -> Outcome<Response> {
    let body = call.small_body().await?;
    let query = call.head.uri.query().unwrap_or_default();
    let read = one_record(parse_offset(query, &body.0)?);
    let (_, body) = call
        .server
        .root
        .reading(&call.server.stopping, Answer)
        .read(read)
        .await?;
    Ok(json_response(StatusCode::OK, body))
}

/// The response format of the book's API for a single record.
#[derive(Clone, Copy)]
struct Answer;

impl Format for Answer {
    fn name(self) -> &'static str {
        "book"
    }

    fn add_record(self, record: &Record<&[u8]>, _: &Bounds, body: &mut Vec<u8>) -> Outcome<()> {
        #[derive(Serialize)]
        struct AnswerJson {
            record: RecordJson,
        }
        let record = RecordJson::from(&record.to_record());
        *body = json_line(&AnswerJson { record })?;
        Ok(())
    }
}

pub(super) fn one_record(offset: Offset) -> Read {
    Read {
        start: Start::At(offset.into()),
        scope: Scope::OneRecord,
        bytes_max: 1,
        wait: Duration::ZERO,
    }
}

pub(super) async fn producer(call: Call) -> Outcome<Response> {
    let id = (call.owner()).producer_id(parse_producer_id(&call.params.other)?)?;
    let searches = match call.head.uri.query().unwrap_or_default() {
        "" => false,
        "search=log" => true,
        _ => {
            return Err(ServerError::invalid(
                "unknown query; to search the whole log, use ?search=log",
            ));
        }
    };
    let (log, key) = (Arc::clone(&call.server.root), id.clone());
    let mut last = log.call(move |log| log.producer_last(&key)).await?;
    // Scan the log if asked to: the server's state may not cover all records.
    if last.is_none() && searches {
        let search = move |abandoned: &_| log.inspect(|engine, _| search(engine, &id, abandoned));
        last = blocking::run_long(Work::Search, &call.server.searches, search).await?;
    }
    json(&last.ok_or(ServerError::NoSuchProducer)?)
}

/// A search lets other requests run after reading this much.
const SEARCH_STEP_BYTES: usize = 32 << 10;

/// Reads the whole log, and returns a producer's last record.
fn search(engine: &dyn Engine, id: &[u8], abandoned: &Abandoned) -> Outcome<Option<ProducerLast>> {
    let (mut last, mut damage) = (None, None);
    let visit = |offset, record: Result<&Record>| match record.map(Record::producer) {
        Ok(Some(it)) if it.id == id => last = Some(ProducerLast::new(it.sequence, offset)),
        Ok(_) => {}
        Err(error) => drop(damage.get_or_insert(error)),
    };
    let offsets = engine.lowest_offset()?..engine.next_offset()?;
    let is_wanted = || abandoned.check().is_ok();
    walk(engine, offsets, SEARCH_STEP_BYTES, is_wanted, visit)?;
    abandoned.check()?;
    // If no record was found, report any damage: the damaged record may belong to this producer.
    damage
        .filter(|_| last.is_none())
        .map_or(Ok(last), |error| Err(error.into()))
}
