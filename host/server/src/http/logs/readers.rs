//! Says what a log holds, and keeps the positions of its readers.

use std::{sync::Arc, time::Duration};

use axum::{
    extract::{RawPathParams, RawQuery, Request, State},
    http::{HeaderMap, StatusCode},
    response::{IntoResponse, Response},
};
use proglog::{Location, Offset, ProducerLast, Retention, SegmentSummary};
use serde::{Deserialize, Serialize};

use super::AnyLog;
use crate::{
    http::{
        GET_BODY, json,
        problem::Problem,
        query::{Query, since_ms},
        read_body,
        request::parse_producer_id,
        streams::{StreamServer, parse_offset},
    },
    posted::{Fields, Object, WholeNumber},
    streams::{Position, Readers},
};

/// What a log holds, and who reads it.
#[derive(Serialize)]
struct InfoJson {
    lowest_offset: Offset,
    next_offset: Offset,
    durable_offset: Offset,
    segments: Vec<SegmentSummary>,
    readers: Vec<ReaderJson>,
    #[serde(skip_serializing_if = "Option::is_none")]
    producer: Option<ProducerLast>,
    #[serde(skip_serializing_if = "Option::is_none")]
    retained_from: Option<Offset>,
    #[serde(skip_serializing_if = "Option::is_none")]
    location: Option<Location>,
    #[serde(skip_serializing_if = "Option::is_none")]
    first_since: Option<Offset>,
}

/// A reader's position in a log.
#[derive(Serialize)]
struct ReaderJson {
    reader: String,
    offset: Offset,
    told_ms: u64,
    /// How many offsets the log has from there on.
    lag: u64,
}

impl ReaderJson {
    fn new(reader: String, position: Position, next: Offset) -> Self {
        let Position { offset, told_ms } = position;
        Self {
            reader,
            offset,
            told_ms,
            lag: next.0.saturating_sub(offset.0),
        }
    }
}

pub(super) async fn info(
    State(state): State<StreamServer>,
    params: RawPathParams,
    RawQuery(query): RawQuery,
) -> Result<Response, Problem> {
    let log = AnyLog::find(&state, &params)?;
    let mut query = Query::parse(query)?;
    let locate = query.number("locate")?.map(Offset);
    let producer = query
        .take("producer")
        .map(|id| parse_producer_id(&id))
        .transpose()?;
    let since = query.take("since").map(|it| since_ms(&it)).transpose()?;
    let mut retention = Retention::new();
    retention.bytes_max = query.number("retain_bytes")?;
    retention.age_max = query.number("retain_seconds")?.map(Duration::from_secs);
    query.end()?;
    let readers = Arc::clone(log.readers(&state));
    let of = log.clone();
    let told = log.with(&state.server, move |engine| {
        let (next, end) = (of.unsynced().end(engine)?, of.end_of_messages(engine)?);
        let readers = readers.all()?.into_iter();
        Ok(InfoJson {
            lowest_offset: engine.lowest_offset()?,
            next_offset: next,
            durable_offset: engine.durable_offset()?,
            segments: engine.segments()?,
            readers: readers
                .map(|(name, at)| ReaderJson::new(name, at, end))
                .collect(),
            producer: match producer {
                Some(id) => engine.producer_last(&id)?,
                None => None,
            },
            location: match locate {
                Some(offset) => {
                    let location = engine.locate(offset);
                    Some(location.map_err(|error| Problem::of(error, engine))?)
                }
                None => None,
            },
            first_since: since.map(|ms| engine.first_since(ms)).transpose()?,
            retained_from: match retention == Retention::new() {
                true => None,
                false => Some(engine.retained_from(&retention, None)?),
            },
        })
    });
    Ok(json(StatusCode::OK, &told.await?))
}

pub(super) async fn reader(
    State(state): State<StreamServer>,
    params: RawPathParams,
) -> Result<Response, Problem> {
    let log = AnyLog::find(&state, &params)?;
    let name = reader_in(&params);
    let Some(position) = position_of(log.readers(&state), name.clone()).await? else {
        return Err(no_such_reader());
    };
    let of = log.clone();
    let end = log.with(&state.server, move |engine| Ok(of.end_of_messages(engine)?));
    let told = ReaderJson::new(name, position, end.await?);
    Ok(json(StatusCode::OK, &told))
}

pub(super) async fn keep_reader(
    State(state): State<StreamServer>,
    params: RawPathParams,
    request: Request,
) -> Result<Response, Problem> {
    /// An offset as a number, or as text in the form that streams return.
    #[derive(Deserialize)]
    #[serde(untagged)]
    enum Given {
        Number(WholeNumber),
        Text(String),
    }
    #[derive(Deserialize)]
    #[serde(deny_unknown_fields)]
    struct PositionRequest {
        offset: Given,
    }
    impl Fields for PositionRequest {
        const EXPECTED: &'static str = "an object with `offset`";
    }
    let (parts, body) = request.into_parts();
    state.server.refuse_other_origins(&parts.headers)?;
    let log = AnyLog::find(&state, &params)?;
    let body = read_body(&parts.headers, body, GET_BODY, &state.server.room).await?;
    let Object::<PositionRequest>(request) = serde_json::from_slice(&body.bytes).map_err(|_| {
        Problem::bad_request(
            "send the offset after the last record that was handled, as {\"offset\":42}",
        )
    })?;
    let offset = match request.offset {
        Given::Number(offset) => Offset(offset.0),
        Given::Text(text) => parse_offset(&text)?,
    };
    let next = log
        .with(&state.server, |engine| Ok(engine.next_offset()?))
        .await?;
    if offset > next {
        let message = format!(
            "the log ends before {next}; give the offset after the last record that was handled"
        );
        return Err(Problem::new(
            StatusCode::CONFLICT,
            "offset_out_of_range",
            message,
        ));
    }
    log.readers(&state)
        .set(reader_in(&params), Some(offset))
        .await?;
    Ok(StatusCode::NO_CONTENT.into_response())
}

pub(super) async fn forget_reader(
    State(state): State<StreamServer>,
    params: RawPathParams,
    headers: HeaderMap,
) -> Result<StatusCode, Problem> {
    state.server.refuse_other_origins(&headers)?;
    let log = AnyLog::find(&state, &params)?;
    log.readers(&state).set(reader_in(&params), None).await?;
    Ok(StatusCode::NO_CONTENT)
}

fn reader_in(params: &RawPathParams) -> String {
    let found = params.iter().find(|(param, _)| *param == "reader");
    found.map_or(String::new(), |(_, name)| name.to_owned())
}

fn no_such_reader() -> Problem {
    let message = "this reader has told no position; send one with PUT";
    Problem::new(StatusCode::NOT_FOUND, "reader_not_found", message)
}

/// Returns the position of a reader, or `None` if it has told none.
pub(super) async fn position_of(
    readers: &Arc<Readers>,
    name: String,
) -> Result<Option<Position>, Problem> {
    let readers = Arc::clone(readers);
    let found =
        tokio::task::spawn_blocking(move || readers.all().map(|all| all.get(&name).copied()));
    Ok(found.await.map_err(|_| Problem::bug())??)
}
