//! Appends records that are shipped from another log, their *source*, to a stream or to the log at `/`.
//!
//! They arrive as frames in the store file format. A record's offset in its source is its *sequence*. The log knows
//! each source's highest sequence, so a sender may repeat records, group them otherwise, and skip sequences.

mod batches;
mod source;
mod uploads;

use std::{str::FromStr, sync::Arc};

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
    budget::{Charged, Share},
    home::until_won,
    http::{
        call::{Call, append_memory},
        durable::expected_ends,
        json,
        records::check_record,
    },
    posted::PostedRecord,
    served::{Append, Appended, Cursor, ServedLog},
};

/// The size of the smallest frames.
const FRAME_BYTES_MIN: usize = 16;
/// A stream joins small batches up to these sizes, because each append costs as much as many records. The sandbox is
/// fastest with at least 64 KiB of values.
const GROUP_BYTES_MAX: usize = 192 << 10;
const GROUP_RECORDS_MAX: usize = 4096;
/// A request of up to this size is parsed at once, and joins the stream's other appends.
const QUEUED_BYTES_MAX: usize = 32 << 10;
/// The record header that holds the original timestamp, in decimal milliseconds since 1970. Clients of the log at `/` read
/// it, because older servers gave a late record the preceding record's timestamp.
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
    /// The value of the header `:source` in a stream.
    #[serde(skip_serializing_if = "Option::is_none")]
    source: Option<String>,
}

/// The answer to a part that does not complete its frames.
#[derive(Serialize)]
struct Received {
    /// The position of the next part.
    received: usize,
    /// Whether another server may have more parts, so that it is worth sending the same part again.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    joined: bool,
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
    let mut memory = append_memory(bytes, bytes / FRAME_BYTES_MIN).await?;
    let expected_ends = stream.as_ref().map(|_| expected_ends(&call.head.headers));
    let push = Push {
        source,
        after,
        expected_ends: expected_ends.transpose()?.flatten(),
        is_json: stream.as_ref().map(|it| it.is_json),
        group_records_max: stream.map_or(0, |it| it.batch_records_max().min(GROUP_RECORDS_MAX)),
    };
    let (in_use, mut parts) = (log.in_use(), parts);
    if bytes <= QUEUED_BYTES_MAX && push.is_json.is_some() {
        let frames = join(parts);
        if let Some(shipped) = push.try_in_queue(&log, &frames, memory).await? {
            return json(&shipped);
        }
        parts = vec![Charged(frames.into(), None)];
        memory = append_memory(bytes, bytes / FRAME_BYTES_MIN).await?;
    }
    let shipped = log.call(move |log| {
        let (_held, frames) = ((memory, in_use), join(parts));
        push.check(&frames)?;
        let shipped = until_won(|| push.append_new(log, frames.clone()));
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

/// A request that sends records, apart from its frames.
struct Push {
    source: Source,
    after: Option<Receipt>,
    /// Where the stream may end, if the request has new records.
    expected_ends: Option<Vec<Cursor>>,
    /// `None` for the log at `/`.
    is_json: Option<bool>,
    /// How many records of consecutive batches may be appended as one batch.
    group_records_max: usize,
}

impl Push {
    /// Checks all frames, so that an invalid request changes nothing.
    fn check(&self, frames: &Bytes) -> Outcome<()> {
        let (mut batches, mut has_whole) = (Batches::of(frames.clone()), false);
        while let Some(batch) = batches.next()? {
            has_whole |= batch.is_whole;
            self.check_records(&batch.records)?;
        }
        match has_whole || frames.is_empty() {
            true => Ok(()),
            false => Err(ServerError::invalid(
                "the body contains no complete batch; send at least one batch with all its records",
            )),
        }
    }

    fn check_records(&self, records: &[Record]) -> Outcome<()> {
        let Some(is_json) = self.is_json else {
            return Ok(());
        };
        (records.iter())
            .try_for_each(|it| check_record(it.headers().map(|it| it.0), it.value(), is_json))
    }

    /// Appends a few records like any other append, so that they share its syncs. Returns `None`, and appends nothing,
    /// unless all are new and the stream has the record of `after`.
    async fn try_in_queue(
        &self,
        log: &Arc<ServedLog>,
        frames: &Bytes,
        memory: Share,
    ) -> Outcome<Option<Shipped>> {
        let (mut batches, mut records) = (Batches::of(frames.clone()), Vec::new());
        while let Some(mut batch) = batches.next()? {
            if !batch.is_whole || records.len() + batch.records.len() > self.group_records_max {
                return Ok(None);
            }
            records.append(&mut batch.records);
        }
        let after = self.after.as_ref().map(|it| it.sequence_of(&self.source));
        let Some(first) = records.first().filter(|_| after != Some(None)) else {
            return Ok(None);
        };
        self.check_records(&records)?;
        let mut request = self.request(&records, self.expected_ends.clone());
        request.expected_sequence = Some(after.flatten()..Some(first.offset().0));
        let mut shipped = self.shipped(None);
        match log.append(request, memory).await {
            Err(ServerError::ProducerGap { .. }) => return Ok(None),
            appended => shipped.count(&records, &appended?),
        }
        Ok(Some(shipped))
    }

    /// Appends the records of `frames` that this log does not have yet, unless it has lost the record of `after`. All
    /// records counted in the result are durable.
    ///
    /// Batches stay together: if `frames` lacks the end of a batch, none of that batch is appended.
    fn append_new(&self, log: &ServedLog, frames: Bytes) -> Outcome<Shipped> {
        let (mut batches, mut expected_ends) = (Batches::of(frames), self.expected_ends.clone());
        log.commit(0, |commit| {
            // Sync even if nothing is appended: records from an earlier request may not be durable yet.
            let after = self.after.as_ref();
            let last =
                commit.confirm(|engine, policy| self.source.last_after(after, engine, policy))?;
            let (mut shipped, mut group, mut group_bytes) = (self.shipped(last), Vec::new(), 0);
            loop {
                let batch = batches.next()?.filter(|batch| batch.is_whole);
                let mut records = batch.map(|it| it.records).unwrap_or_default();
                let is_last = records.is_empty();
                // A cut may have left the first records of a batch here.
                let is_known =
                    |it: &Record| last.is_some_and(|last| it.offset().0 <= last.sequence);
                shipped.known += records.drain(..records.partition_point(is_known)).len() as u64;
                let bytes: usize = records.iter().map(|it| it.frame().len()).sum();
                let is_full = group.len() + records.len() > self.group_records_max
                    || group_bytes + bytes > GROUP_BYTES_MAX;
                if !group.is_empty() && (is_full || is_last) {
                    let appended = commit.append(&self.request(&group, expected_ends.take()))?;
                    shipped.count(&group, &appended);
                    group.clear();
                    group_bytes = 0;
                }
                if is_last {
                    return Ok(shipped);
                }
                group.append(&mut records);
                group_bytes += bytes;
            }
        })?
    }

    fn request(&self, records: &[Record], expected_ends: Option<Vec<Cursor>>) -> Append {
        let now_ms =
            (self.is_json.is_none()).then(|| Clock::default().now_ms().unwrap_or_default());
        let posted = |record: &Record| {
            let mut posted = PostedRecord {
                value: record.value().to_vec(),
                key: record.key().unwrap_or_default().to_vec(),
                headers: record.headers().map(Header::from).collect(),
                timestamp_ms: Some(record.timestamp_ms().unwrap_or_default()),
                ..PostedRecord::default()
            };
            (posted.headers).extend(now_ms.and_then(|now_ms| late_header(record, now_ms)));
            self.source.sign(&mut posted, record.offset().0);
            posted
        };
        Append {
            records: records.iter().map(posted).collect(),
            options: Durability::Synced.into(),
            expected_ends,
            expected_sequence: None,
        }
    }

    fn shipped(&self, last: Option<ProducerLast>) -> Shipped {
        Shipped {
            last,
            source: self.source.name().map(str::to_owned),
            ..Shipped::default()
        }
    }
}

impl Shipped {
    fn count(&mut self, records: &[Record], appended: &Appended) {
        let sequence = records.last().map_or(0, |it| it.offset().0);
        self.last = Some(ProducerLast::new(
            sequence,
            Offset(appended.next.offset.0 - 1),
        ));
        self.appended += records.len() as u64;
    }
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

fn late_header(record: &Record, now_ms: u64) -> Option<Header> {
    let then_ms = record.timestamp_ms()?;
    let has_it = || record.headers().any(|it| it.0 == SOURCE_TIMESTAMP_HEADER);
    (then_ms.saturating_add(ARRIVES_WITHIN_MS) < now_ms && !has_it())
        .then(|| Header::new(SOURCE_TIMESTAMP_HEADER, then_ms.to_string()))
}
