//! Appends records that are shipped from another log, their *source*, to a stream or to the log at `/`.
//!
//! Records arrive as frames in the store file format. A record's offset in its source is its *sequence*. The receiving
//! log deduplicates by each source's highest sequence, so a sender may resend or regroup records, and skip sequences.

mod batches;
mod source;
mod uploads;

use std::str::FromStr;

use axum::{
    body::Bytes,
    http::{StatusCode, header},
    response::Response,
};
use proglog::{Clock, Durability, Header, NewRecord, Offset, ProducerLast, Record};
use serde::Serialize;

pub(super) use self::uploads::Uploads;
use self::{
    batches::Batches,
    source::{Receipt, Source},
    uploads::{Assembled, Part},
};
use crate::{
    Outcome, ServerError,
    access::Owner,
    http::{
        call::{Call, append_memory},
        checks::{Batch, Checkable, batch_of},
        json,
        records::check_record,
    },
    limits::budget::{Charged, RECORDS_MAX},
    log::{Append, Appended, Commit, Cursor, Request},
    metadata::state::source_headers,
};

/// The size of the smallest frames.
const FRAME_BYTES_MIN: usize = 16;
/// This many parsed headers take about as much memory as a parsed record.
const HEADERS_PER_RECORD: u64 = 4;
/// Limits for merging small batches into one append to a stream, which amortizes the fixed cost of an append. The wasm
/// engine is fastest with at least 16 KiB of values per append.
const GROUP_BYTES_MAX: usize = 192 << 10;
const GROUP_RECORDS_MAX: usize = 4096;
/// The approximate size of the headers that a stream adds to each record.
const SOURCE_HEADERS_BYTES: usize = 60;
/// The record header that holds the original timestamp, in decimal milliseconds since 1970. Clients of the log at `/` read
/// it, because older servers gave a late record the preceding record's timestamp.
const SOURCE_TIMESTAMP_HEADER: &str = "source-timestamp-ms";
/// A record gets the header `source-timestamp-ms` only if it arrives more than this long after its timestamp. The
/// margin allows for clock skew between machines.
const ARRIVES_WITHIN_MS: u64 = 1000;

/// The result of a request that sends records.
#[derive(Serialize)]
struct Shipped {
    /// The last record that this log has received from the sending log.
    #[serde(flatten)]
    last: Option<ProducerLast>,
    /// Number of records in the request that were appended.
    appended: u64,
    /// Number of records in the request that this log had already.
    known: u64,
    /// The value of the header `:source` in a stream.
    #[serde(skip_serializing_if = "Option::is_none")]
    source: Option<String>,
}

/// The response to a part of an upload that is still incomplete.
#[derive(Serialize)]
struct Received {
    /// The byte position at which the next part must start.
    received: usize,
    /// Whether this is a joined server. Another one may hold the earlier parts, so resending this part may succeed.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    joined: bool,
}

pub(super) async fn ship(mut call: Call) -> Outcome<Response> {
    // Read the body first: refusing a request with an unread body would close the connection.
    let body = call.records_body().await?;
    let source = Source::new(&call, &call.params.other)?;
    let after = parameter(&call, "after").map(|it| Receipt::parse(&call, it));
    let part = parameter(&call, "part").map(Part::parse);
    let (after, part, (log, stream)) = (after.transpose()?, part.transpose()?, call.log()?);
    let parts = match part {
        None => vec![body],
        Some(part) => match call.server.uploads.add(&call, &source, part, body)? {
            Assembled::Complete(parts) => parts,
            Assembled::Incomplete(received) => {
                let joined = log.is_joined();
                let mut response = json(&Received { received, joined })?;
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
    let (name, is_json) = (
        source.name().map(str::to_owned),
        stream.as_ref().map(|it| it.is_json),
    );
    let mut push = Push {
        source,
        author: call.author()?,
        after,
        expected_ends: call.expected_ends()?,
        group_records_max: stream.map_or(0, |it| it.batch_records_max().min(GROUP_RECORDS_MAX)),
        frames: Bytes::new(),
        records: 0,
    };
    let owner = call.owner();
    let check = move || {
        push.frames = join(parts);
        push.records = check(&push.frames, is_json, &owner)?;
        Ok((push, memory))
    };
    let (push, memory) = call.compute(bytes, check).await?;
    let records = push.records as u64;
    let appended = match call.is_checked() && records > 0 {
        true => Box::pin(call.append_checked(&log, "append", push, memory)).await?,
        false => log.append(push, memory).await?,
    };
    let last_offset = Offset(appended.next.offset.0.saturating_sub(1));
    json(&Shipped {
        last: appended
            .producer_seq
            .map(|it| ProducerLast::new(it, last_offset)),
        appended: appended.records,
        known: records - appended.records,
        source: name,
    })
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

/// Checks all frames, so that an invalid request changes nothing. Returns the number of records in whole batches.
/// `is_json` is `None` for the log at `/`.
fn check(frames: &Bytes, is_json: Option<bool>, owner: &Owner) -> Outcome<usize> {
    let (mut batches, mut records) = (Batches::of(frames.clone()), 0);
    while let Some(batch) = batches.next()? {
        records += if batch.is_whole {
            batch.records.len()
        } else {
            0
        };
        let headers_max = RECORDS_MAX * HEADERS_PER_RECORD;
        let headers = || batch.records.iter().flat_map(Record::headers).count();
        if frames.len() as u64 > headers_max && headers() as u64 > headers_max {
            let message =
                format!("a batch has more than {headers_max} headers; append smaller batches");
            return Err(ServerError::protocol(413, "too_large", message));
        }
        for record in &batch.records {
            let names = record.headers().map(|it| it.0);
            match is_json {
                Some(is_json) => check_record(names, record.value(), is_json)?,
                None => owner.check_headers(names)?,
            }
        }
    }
    match records > 0 || frames.is_empty() {
        true => Ok(records),
        false => Err(ServerError::invalid(
            "the body contains no complete batch; send at least one batch with all its records",
        )),
    }
}

/// A request that sends records.
struct Push {
    source: Source,
    author: Option<Header>,
    after: Option<Receipt>,
    /// If the request has new records, the stream must currently end at one of these cursors.
    expected_ends: Option<Vec<Cursor>>,
    /// How many records of consecutive batches may be appended as one batch.
    group_records_max: usize,
    frames: Bytes,
    records: usize,
}

impl Request for Push {
    /// Returns `None` if the request needs several appends, which the journal does not support.
    fn journal_bytes(&self) -> Option<u64> {
        let author_bytes = self.author.as_ref().map_or(0, |it| it.value.len());
        let bytes = self.frames.len() + self.records * (SOURCE_HEADERS_BYTES + author_bytes);
        (self.records <= self.group_records_max && bytes <= GROUP_BYTES_MAX).then_some(bytes as u64)
    }

    /// Appends the records that this log does not have yet. Fails if the log has lost the record that `after` names.
    /// The result identifies the source's last record, which is durable.
    ///
    /// Batches stay together: if the frames lack the end of a batch, none of that batch is appended.
    fn run(&self, commit: &mut Commit<'_>) -> Outcome<Appended> {
        // Sync even if nothing is appended: records from an earlier request may not be durable yet.
        commit.confirm()?;
        let last = self.source.last_after(self.after.as_ref(), commit)?;
        let mut answer = Appended {
            next: last.map_or(Offset(0), |it| it.offset.next()).into(),
            producer_seq: last.map(|it| it.sequence),
            ..Appended::default()
        };
        let (mut batches, mut group, mut group_bytes, mut known) =
            (Batches::of(self.frames.clone()), Vec::new(), 0, 0);
        loop {
            let batch = batches.next()?.filter(|batch| batch.is_whole);
            let mut records = batch.map(|it| it.records).unwrap_or_default();
            let is_last = records.is_empty();
            // Skip known records one by one: after a cut, this log may have only the start of a batch.
            let is_known = |it: &Record| last.is_some_and(|last| it.offset().0 <= last.sequence);
            known += records.drain(..records.partition_point(is_known)).len();
            let (verdict, count) = (commit.verdict.as_deref(), group.len() + records.len());
            // Have the check repeated if the backend was shown a different set of records as new.
            if verdict.is_some_and(|it| count > 0 && it.known != known) {
                return Err(ServerError::Outdated(known));
            }
            let bytes: usize = records.iter().map(|it| it.frame().len()).sum();
            let is_full = count > self.group_records_max
                || verdict.is_some_and(|it| it.objection_to(count).is_some())
                || group_bytes + bytes > GROUP_BYTES_MAX;
            if let Some(newest) = group
                .last()
                .map(Record::offset)
                .filter(|_| is_full || is_last)
            {
                let appended = self.append(&group, answer.records == 0, commit)?;
                answer = Appended {
                    records: answer.records + appended.records,
                    producer_seq: Some(newest.0),
                    ..appended
                };
                group.clear();
                group_bytes = 0;
            }
            if is_last {
                return Ok(answer);
            }
            group.append(&mut records);
            group_bytes += bytes;
        }
    }
}

impl Push {
    fn append(
        &self,
        group: &[Record],
        is_first: bool,
        commit: &mut Commit<'_>,
    ) -> Outcome<Appended> {
        let now_ms = Clock::default().now_ms().unwrap_or_default();
        let headers = Vec::from_iter(group.iter().map(|record| {
            let mut headers = Vec::from_iter(record.headers().map(Header::from));
            match &self.source {
                Source::Producer(_) => headers.extend(late_header(record, now_ms)),
                Source::Named(name) => headers.extend(source_headers(name, record.offset().0)),
            }
            headers.extend(self.author.clone());
            headers
        }));
        let records = group.iter().zip(&headers).map(|(record, headers)| {
            let new = copy_of(record, headers);
            match &self.source {
                Source::Producer(id) => new.producer(id, record.offset().0),
                Source::Named(_) => new,
            }
        });
        commit.append(&Append {
            records: &Vec::from_iter(records),
            options: Durability::Synced.into(),
            expected_ends: self.expected_ends.as_deref().filter(|_| is_first),
        })
    }
}

impl Checkable for Push {
    fn batches(&self, mut known: usize) -> Outcome<Vec<Batch>> {
        let (mut batches, mut all) = (Batches::of(self.frames.clone()), Vec::new());
        while let Some(batch) = batches.next()?.filter(|it| it.is_whole) {
            if let Some(new @ [_, ..]) = batch.records.get(known..) {
                let headers_of = |it: &Record| Vec::from_iter(it.headers().map(Header::from));
                let headers = Vec::from_iter(new.iter().map(headers_of));
                let records = new.iter().zip(&headers).map(|it| copy_of(it.0, it.1));
                all.push(batch_of(records)?);
            }
            known = known.saturating_sub(batch.records.len());
        }
        Ok(all)
    }
}

fn copy_of<'a>(record: &'a Record, headers: &'a [Header]) -> NewRecord<'a> {
    let new = NewRecord::new(record.value()).key(record.key().unwrap_or_default());
    (new.headers(headers)).timestamp_ms(record.timestamp_ms().unwrap_or_default())
}

/// Returns a parameter of the request's `Content-Type`. A query parameter would instead cost a CORS preflight per
/// request, and a custom header would fail the preflight of an older server.
fn parameter<'a>(call: &'a Call, name: &str) -> Option<&'a str> {
    let content_type = call.head.headers.get(header::CONTENT_TYPE)?.to_str().ok()?;
    let mut parameters = content_type.split(';').filter_map(|it| it.split_once('='));
    let (_, value) = parameters.find(|it| it.0.trim().eq_ignore_ascii_case(name))?;
    Some(value.trim().trim_matches('"'))
}

/// Parses a parameter with three dot-separated fields. `form` describes the syntax in the error message.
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

fn late_header(record: &Record, now_ms: u64) -> Option<Header> {
    let then_ms = record.timestamp_ms()?;
    let has_it = || record.headers().any(|it| it.0 == SOURCE_TIMESTAMP_HEADER);
    (then_ms.saturating_add(ARRIVES_WITHIN_MS) < now_ms && !has_it())
        .then(|| Header::new(SOURCE_TIMESTAMP_HEADER, then_ms.to_string()))
}
