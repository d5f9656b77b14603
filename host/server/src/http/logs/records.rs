//! Reads, appends and removes records.

use std::{sync::Arc, time::Duration};

use axum::{
    Extension,
    extract::{RawPathParams, RawQuery, Request, State},
    http::{HeaderMap, HeaderName, HeaderValue, StatusCode, header},
    response::{IntoResponse, Response},
};
use proglog::{AppendOptions, Compacted, Compaction, Durability, Frame, Frames, GapCause, Offset};
use serde::Serialize;

use super::{AnyLog, LINES, Start};
use crate::{
    Copies, Engine, Token,
    access::Right,
    http::{
        GET_BODY, RecordJson, Server, ServerState, json,
        problem::Problem,
        query::{Query, since_ms},
        read_body,
        streams::StreamServer,
    },
    posted::PostedRecord,
    streams::is_reserved,
};

/// Where to go on after the records of an answer.
pub(in crate::http) const NEXT_OFFSET: HeaderName = HeaderName::from_static("next-offset");
/// The largest number of records in one request.
const RECORDS_MAX: usize = 100_000;
/// Maximum number of bytes read from the log at once.
const BYTES_MAX: u64 = 1 << 20;
/// The longest wait. It is shorter than the time that running requests have when the server stops.
const WAIT_MAX_MS: u64 = 5000;

pub(super) async fn read(
    State(state): State<StreamServer>,
    params: RawPathParams,
    RawQuery(query): RawQuery,
    headers: HeaderMap,
) -> Result<Response, Problem> {
    let log = AnyLog::find(&state, &params)?;
    let mut query = Query::parse(query)?;
    let starts = [
        query.number("from")?.map(|from| Start::At(Offset(from))),
        query
            .take("since")
            .map(|text| since_ms(&text))
            .transpose()?
            .map(Start::Since),
        query.number("last")?.map(Start::Last),
        query.take("reader").map(Start::Reader),
    ];
    let bytes_max = query
        .number("bytes_max")?
        .unwrap_or(BYTES_MAX)
        .min(BYTES_MAX);
    let wait_ms = query
        .number("wait_ms")?
        .unwrap_or_default()
        .min(WAIT_MAX_MS);
    query.end()?;
    let mut starts = starts.into_iter().flatten();
    let (Some(start), None) = (starts.next(), starts.next()) else {
        return Err(Problem::bad_request(
            "say where to begin: from=OFFSET, since=TIME, last=N or reader=NAME; one of them",
        ));
    };
    let from = start.offset(&log, &state).await?;
    let as_lines = headers
        .get_all(header::ACCEPT)
        .iter()
        .any(|accept| accept.as_bytes().starts_with(LINES.as_bytes()));
    let bytes_max = usize::try_from(bytes_max).unwrap_or(usize::MAX);
    let read = ReadRecords {
        from,
        bytes_max,
        wait: Duration::from_millis(wait_ms),
        as_lines,
    };
    records(&state.server, &log, read).await
}

/// Which records to answer with, and how.
pub(in crate::http) struct ReadRecords {
    pub(in crate::http) from: Offset,
    pub(in crate::http) bytes_max: usize,
    /// How long to wait if there are none yet.
    pub(in crate::http) wait: Duration,
    /// As lines of JSON, not as they are stored.
    pub(in crate::http) as_lines: bool,
}

/// Answers with records. Waits while too much memory is in use by other answers.
pub(in crate::http) async fn records(
    server: &Server,
    log: &AnyLog,
    read: ReadRecords,
) -> Result<Response, Problem> {
    let ReadRecords {
        from,
        bytes_max,
        as_lines,
        ..
    } = read;
    let (mut taken, mut wait) = (None, Some(read.wait).filter(|wait| !wait.is_zero()));
    loop {
        let (end, frames) = log.frames(server, from, bytes_max).await?;
        // The log may end with removed records.
        let end = end.max(from);
        if frames.as_bytes().is_empty()
            && let Some(wait) = wait.take()
        {
            log.wait(server, end, wait).await;
            continue;
        }
        let (body, next) = match as_lines {
            _ if frames.as_bytes().is_empty() => (Vec::new(), Some(end)),
            true => lines(frames, from)?,
            false => (frames.as_bytes().to_vec(), None),
        };
        match server.answers.body(body, taken.take()) {
            Ok(body) => {
                let content_type = match as_lines {
                    true => LINES,
                    false => "application/octet-stream",
                };
                let next = next.map(|next| (NEXT_OFFSET, HeaderValue::from(next.0)));
                let head = [(header::CONTENT_TYPE, content_type)];
                return Ok((head, next.into_iter().collect::<HeaderMap>(), body).into_response());
            }
            // Do not keep the records while waiting for memory: reading them again costs less.
            Err(needed) => taken = Some(server.answers.take(needed).await?),
        }
    }
}

/// Returns the records as lines of JSON, and the offset after them.
fn lines(mut frames: Frames, from: Offset) -> Result<(Vec<u8>, Option<Offset>), Problem> {
    let (mut lines, mut next) = (Vec::new(), from);
    while let Some(frame) = frames.next_frame() {
        match frame.map_err(|reason| Problem::damaged(next, reason))? {
            Frame::Gap(gap) => next = gap.next(),
            Frame::Record(record) => {
                next = record.offset().next();
                serde_json::to_writer(&mut lines, &RecordJson::from(&record))
                    .map_err(|_| Problem::bug())?;
                lines.push(b'\n');
            }
        }
    }
    Ok((lines, Some(next)))
}

pub(super) async fn append(
    State(state): State<StreamServer>,
    params: RawPathParams,
    request: Request,
) -> Result<Response, Problem> {
    #[derive(Serialize)]
    struct AppendedJson {
        offset: Offset,
        next_offset: Offset,
    }
    let (parts, body) = request.into_parts();
    let server = &state.server;
    server.refuse_other_origins(&parts.headers)?;
    let log = AnyLog::find(&state, &params)?;
    let mut query = Query::parse(parts.uri.query().map(str::to_owned))?;
    let mut options = AppendOptions::new();
    options.expected_next_offset = query.number("expected_next_offset")?.map(Offset);
    options.durability = query
        .take("durability")
        .map(|it| durability(&it))
        .transpose()?;
    options.copied = query.flag("copied")?;
    let skip_to = query.number("skip_to")?.map(Offset);
    let cause = query
        .number("cause")?
        .unwrap_or(GapCause::Skipped.code().into());
    query.end()?;
    if let Some(token) = parts.extensions.get::<Arc<Token>>()
        && (options.copied || skip_to.is_some())
        && !token.allows(Right::Admin, log.name())
    {
        return Err(Problem::forbidden(token, Right::Admin, log.name()));
    }
    if let Some(next) = skip_to {
        let cause = GapCause::of(u32::try_from(cause).unwrap_or(u32::MAX));
        let skip = move |engine: &dyn Engine| engine.skip_to_because(next, cause);
        log.remove(server, skip).await?;
    }
    let body = read_body(&parts.headers, body, server.post_body, &server.room).await?;
    let records = server
        .parse(body, move |body| {
            let mut records = posted_lines(body)?;
            if !options.copied {
                records.iter_mut().for_each(|it| it.appended_ms = None);
            }
            let mut headers = records.iter().flat_map(|it| &it.headers);
            match headers.find(|it| !options.copied && is_reserved(&it.name)) {
                Some(header) => Err(Problem::bad_request(format!(
                    "the header {:?} is reserved for the server; choose a name that does not begin with a colon",
                    header.name
                ))),
                None => Ok(records),
            }
        })
        .await?;
    let appended = log.append(server, records, options).await?;
    let told = AppendedJson {
        offset: appended.start,
        next_offset: appended.end,
    };
    Ok(json(StatusCode::OK, &told))
}

/// Parses a record from each line.
fn posted_lines(body: &[u8]) -> Result<Vec<PostedRecord>, Problem> {
    let mut records = Vec::new();
    for (line, number) in body.split(|&byte| byte == b'\n').zip(1..) {
        if line.trim_ascii().is_empty() {
            continue;
        }
        if records.len() == RECORDS_MAX {
            return Err(Problem::bad_request(format!(
                "the body has more than {RECORDS_MAX} records; send them in several requests"
            )));
        }
        let record = serde_json::from_slice(line).map_err(|error| {
            Problem::bad_request(format!(
                "line {number}: {error}; send lines of JSON like {{\"value\":\"<base64>\"}}"
            ))
        })?;
        records.push(record);
    }
    Ok(records)
}

pub(in crate::http) fn durability(name: &str) -> Result<Durability, Problem> {
    match name {
        "synced" => Ok(Durability::Synced),
        "written" => Ok(Durability::Written),
        "buffered" => Ok(Durability::Buffered),
        _ => Err(Problem::bad_request(
            "unknown durability; give synced, written or buffered",
        )),
    }
}

pub(super) async fn remove(
    State(state): State<StreamServer>,
    params: RawPathParams,
    RawQuery(query): RawQuery,
    token: Option<Extension<Arc<Token>>>,
    headers: HeaderMap,
) -> Result<Response, Problem> {
    #[derive(Serialize)]
    struct RemovedJson {
        lowest_offset: Offset,
        next_offset: Offset,
        #[serde(flatten)]
        copies: Option<Copies>,
    }
    state.server.refuse_other_origins(&headers)?;
    let log = AnyLog::find(&state, &params)?;
    let mut query = Query::parse(query)?;
    let (before, after) = (query.number("before")?, query.number("after")?);
    let offset = query.number("offset")?;
    query.end()?;
    let mut copies = match (before, after, offset) {
        (Some(before), None, None) => {
            let cut = move |engine: &dyn Engine| engine.truncate_before(Offset(before));
            log.remove(&state.server, cut).await.map(|()| None)?
        }
        (None, Some(after), None) => {
            truncate_after(&state, &log, Offset(after)).await?;
            None
        }
        (None, None, Some(offset)) => Some(redact(&state, &log, Offset(offset)).await?),
        _ => {
            return Err(Problem::bad_request(
                "say what to remove: before=OFFSET, after=OFFSET, or offset=OFFSET for one record; one of them",
            ));
        }
    };
    if let (Some(copies), Some(Extension(token))) = (&mut copies, token) {
        copies.streams.retain(|name| token.knows(name));
    }
    let bounds = |engine: &dyn Engine| Ok((engine.lowest_offset()?, engine.next_offset()?));
    let (lowest_offset, next_offset) = log.with(&state.server, bounds).await?;
    let removed = RemovedJson {
        lowest_offset,
        next_offset,
        copies,
    };
    Ok(json(StatusCode::OK, &removed))
}

async fn truncate_after(state: &StreamServer, log: &AnyLog, offset: Offset) -> Result<(), Problem> {
    match log {
        AnyLog::Own(_) => {
            let cut = move |engine: &dyn Engine| engine.truncate_after(offset);
            log.remove(&state.server, cut).await?;
        }
        AnyLog::Stream(stream) => {
            let of = Arc::clone(stream);
            let cut = move || of.truncate_after(offset).map_err(Problem::from);
            ServerState::run_in(&stream.calls, cut).await?;
        }
    }
    let readers = Arc::clone(log.readers(state));
    log.with(&state.server, move |engine| {
        Ok(readers.cut(engine.next_offset()?)?)
    })
    .await
}

/// Removes one record for good, also from the forks of a stream.
async fn redact(state: &StreamServer, log: &AnyLog, offset: Offset) -> Result<Copies, Problem> {
    match log {
        AnyLog::Own(_) => {
            log.remove(&state.server, move |engine| engine.redact_and_list(offset))
                .await
        }
        AnyLog::Stream(stream) => {
            let (of, streams) = (Arc::clone(stream), Arc::clone(&state.streams));
            let redact = move || streams.redact(&of, offset).map_err(Problem::from);
            ServerState::run_in(&stream.calls, redact).await
        }
    }
}

pub(super) async fn compact(
    State(state): State<StreamServer>,
    params: RawPathParams,
    request: Request,
) -> Result<Response, Problem> {
    let (parts, body) = request.into_parts();
    let server = &state.server;
    server.refuse_other_origins(&parts.headers)?;
    let log = AnyLog::find(&state, &params)?;
    let body = read_body(&parts.headers, body, GET_BODY, &server.room).await?;
    let compaction: Compaction = match &*body.bytes {
        [] => Compaction::new(),
        bytes => serde_json::from_slice(bytes).map_err(|error| {
            Problem::bad_request(format!("the body is not a compaction's settings: {error}"))
        })?,
    };
    let compacted: Compacted = log
        .remove(server, move |engine| engine.compact(&compaction))
        .await?;
    Ok(json(StatusCode::OK, &compacted))
}
