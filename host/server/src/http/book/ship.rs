//! Appends records that are shipped from another log, their *source*, to a stream or to the log at `/`.
//!
//! They arrive as frames in the store file format. A record's offset in its source is its *sequence*. The log knows
//! each source's highest sequence, so a sender may repeat records, group them otherwise, and skip sequences.

mod batches;
mod source;
mod uploads;

use std::str::FromStr;

use axum::{
    body::Bytes,
    http::{StatusCode, header},
    response::Response,
};
use proglog::{Clock, Durability, Header, Offset, ProducerLast, Record};
use serde::Serialize;

pub(in crate::http) use self::uploads::Uploads;
use self::{
    batches::Batches,
    source::{Receipt, Source},
    uploads::{Part, Upload},
};
use crate::{
    Outcome, ServerError,
    budget::Charged,
    http::{
        call::{Call, append_memory},
        json,
        records::check_record,
    },
    posted::PostedRecord,
    served::{Append, ServedLog},
};

/// The size of the smallest frames.
const FRAME_BYTES_MIN: usize = 16;
/// The record header that holds the original timestamp, in decimal milliseconds since 1970. Clients read this header
/// because older servers gave a late record the preceding record's timestamp.
const SOURCE_TIMESTAMP_HEADER: &str = "source-timestamp-ms";
/// A record gets the header `source-timestamp-ms` only if it arrives more than this long after its timestamp. The
/// margin allows for clock skew between machines.
const ARRIVES_WITHIN_MS: u64 = 1000;

/// The result of a request that sends records.
#[derive(Debug, Default, PartialEq, Eq, Serialize)]
pub(super) struct Shipped {
    /// The last record that this log has received from the sending log.
    #[serde(flatten)]
    last: Option<ProducerLast>,
    /// Number of records in the request that were appended.
    appended: u64,
    /// Number of records in the request that this log had already.
    known: u64,
}

/// The answer to a part that does not complete its frames.
#[derive(Serialize)]
struct Received {
    /// The position of the next part.
    received: usize,
}

pub(in crate::http) async fn ship(mut call: Call) -> Outcome<Response> {
    // Read the body first: refusing a request with an unread body would close the connection.
    let body = call.records_body().await?;
    let source = Source::new(&call, call.param("id"))?;
    let after = parameter(&call, "after").map(|it| Receipt::parse(&call, it));
    let part = parameter(&call, "part").map(Part::parse);
    let (after, part, (log, stream)) = (after.transpose()?, part.transpose()?, call.log()?);
    let parts = match part {
        None => vec![body],
        Some(part) => match call.server.uploads.add(&call, &source, part, body)? {
            Upload::Complete(parts) => parts,
            Upload::Incomplete(received) => {
                let mut response = json(&Received { received })?;
                *response.status_mut() = StatusCode::ACCEPTED;
                return Ok(response);
            }
        },
    };
    let bytes = parts.iter().map(|it| it.0.len()).sum();
    if let Some(stream) = stream.as_ref().filter(|_| bytes > 0) {
        call.review(stream, bytes).await?;
    }
    let memory = append_memory(bytes, bytes / FRAME_BYTES_MIN).await?;
    let (in_use, is_json) = (log.in_use(), stream.map(|it| it.is_json));
    let shipped = log.call(move |log| {
        let (_held, frames) = ((memory, in_use), join(parts));
        check(&frames, is_json)?;
        let shipped = append_new(log, &source, after.as_ref(), frames);
        log.maintain(false);
        shipped
    });
    json(&shipped.await?)
}

fn join(parts: Vec<Charged>) -> Bytes {
    match <[Charged; 1]>::try_from(parts) {
        Ok([body]) => Bytes::from_owner(body),
        Err(parts) => {
            let slices: Vec<&[u8]> = parts.iter().map(AsRef::as_ref).collect();
            slices.concat().into()
        }
    }
}

/// Checks all frames, so that an invalid request changes nothing. `is_json` is `None` for the log at `/`.
fn check(frames: &Bytes, is_json: Option<bool>) -> Outcome<()> {
    let (mut batches, mut has_whole) = (Batches::of(frames.clone()), false);
    while let Some(batch) = batches.next()? {
        has_whole |= batch.is_whole;
        if let Some(is_json) = is_json {
            for record in &batch.records {
                check_record(record.headers().map(|it| it.0), record.value(), is_json)?;
            }
        }
    }
    match has_whole || frames.is_empty() {
        true => Ok(()),
        false => Err(ServerError::invalid(
            "the body contains no complete batch; send at least one batch with all its records",
        )),
    }
}

/// Appends the records of `frames` that this log does not have yet, unless it has lost the record of `after`. All
/// records counted in the result are durable.
///
/// Batches stay together: if `frames` lacks the end of a batch, none of that batch is appended.
fn append_new(
    log: &ServedLog,
    source: &Source,
    after: Option<&Receipt>,
    frames: Bytes,
) -> Outcome<Shipped> {
    let (mut batches, now_ms) = (
        Batches::of(frames),
        Clock::default().now_ms().unwrap_or_default(),
    );
    log.commit(0, |commit| {
        // Sync even if nothing is appended: records from an earlier request may not be durable yet.
        let last = commit.confirm(|engine, policy| source.last_after(after, engine, policy))?;
        let mut shipped = Shipped {
            last,
            ..Shipped::default()
        };
        while let Some(batch) = batches.next()?.filter(|batch| batch.is_whole) {
            // A cut may have left the first records of a batch here.
            let is_known = |it: &Record| shipped.last.is_some_and(|l| it.offset().0 <= l.sequence);
            let known = batch.records.partition_point(is_known);
            let new = &batch.records[known..];
            shipped.known += known as u64;
            if new.is_empty() {
                continue;
            }
            let appended = commit.append(&Append {
                records: new.iter().map(|it| posted(it, source, now_ms)).collect(),
                options: Durability::Synced.into(),
                expected_end: None,
            })?;
            let sequence = new.last().map_or(0, |it| it.offset().0);
            let offset = Offset(appended.next.offset.0 - 1);
            shipped.last = Some(ProducerLast::new(sequence, offset));
            shipped.appended += new.len() as u64;
        }
        Ok(shipped)
    })?
}

fn posted(record: &Record, source: &Source, now_ms: u64) -> PostedRecord {
    let mut posted = PostedRecord {
        value: record.value().to_vec(),
        key: record.key().unwrap_or_default().to_vec(),
        headers: headers(record, now_ms),
        timestamp_ms: Some(record.timestamp_ms().unwrap_or_default()),
        ..PostedRecord::default()
    };
    source.sign(&mut posted, record.offset().0);
    posted
}

/// Returns a parameter of the request's `Content-Type`. In the query, it would cost a browser a CORS preflight for each
/// request. In a header of its own, browsers would not send the request to an older server.
fn parameter<'a>(call: &'a Call, name: &str) -> Option<&'a str> {
    let content_type = call.head.headers.get(header::CONTENT_TYPE)?.to_str().ok()?;
    let mut parameters = content_type.split(';').filter_map(|it| it.split_once('='));
    let (_, value) = parameters.find(|it| it.0.trim().eq_ignore_ascii_case(name))?;
    Some(value.trim().trim_matches('"'))
}

/// Splits a parameter at its dots into three fields, and parses them. `form` is for the error message.
fn fields<A: FromStr, B: FromStr>(text: &str, form: &str) -> Outcome<(A, B, B)> {
    let parse = || {
        let (first, rest) = text.split_once('.')?;
        let (second, third) = rest.split_once('.')?;
        Some((
            first.parse().ok()?,
            second.parse().ok()?,
            third.parse().ok()?,
        ))
    };
    parse().ok_or_else(|| ServerError::invalid(format!("{text:?} is invalid; give {form}")))
}

fn headers(record: &Record, now_ms: u64) -> Vec<Header> {
    let headers = record.headers().map(Header::from);
    let late = record
        .timestamp_ms()
        .filter(|then_ms| then_ms.saturating_add(ARRIVES_WITHIN_MS) < now_ms);
    let has = record
        .headers()
        .any(|(name, _)| name == SOURCE_TIMESTAMP_HEADER);
    let source = late
        .filter(|_| !has)
        .map(|ms| Header::new(SOURCE_TIMESTAMP_HEADER, ms.to_string()));
    headers.chain(source).collect()
}
