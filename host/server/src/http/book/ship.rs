//! Appends records shipped from another log. They arrive as frames in the store file format.

use axum::{body::Bytes, response::Response};
use proglog::{Clock, Damaged, Durability, Frame, Frames, Header, Offset, ProducerLast, Record};
use serde::Serialize;

use super::parse_producer_id;
use crate::{
    Outcome, ServerError,
    http::{
        call::{Call, append_memory},
        json,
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

pub(in crate::http) async fn ship(mut call: Call) -> Outcome<Response> {
    let source = parse_producer_id(call.param("id"))?;
    let body = call.records_body().await?;
    let memory = append_memory(body.0.len(), body.0.len() / FRAME_BYTES_MIN).await?;
    let shipped = call.server.root.call(move |log| {
        let _memory = memory;
        append_new(log, &source, &Bytes::from_owner(body))
    });
    json(&shipped.await?)
}

/// Appends the records of `frames` that this log does not have yet. `source` is the id of the sending log, and becomes
/// each record's producer id. The record's offset in the sending log becomes its sequence. All records counted in the
/// result are durable.
///
/// Batches stay together: if `frames` lacks the end of a batch, none of that batch is appended.
fn append_new(log: &ServedLog, source: &[u8], frames: &Bytes) -> Outcome<Shipped> {
    let mut batches = Batches::of(frames.clone());
    // Check all frames before appending anything, so that an invalid request changes nothing.
    let mut whole = 0;
    while let Some(batch) = batches.next()? {
        whole += u64::from(batch.is_whole);
    }
    if whole == 0 && !frames.is_empty() {
        return Err(ServerError::invalid(
            "the body contains no complete batch; send at least one batch with all its records",
        ));
    }
    let (mut batches, now_ms) = (
        Batches::of(frames.clone()),
        Clock::default().now_ms().unwrap_or_default(),
    );
    log.commit(0, |commit| {
        let last = log.inspect(|engine, _| {
            let last = engine.producer_last(source)?;
            // Sync even if nothing is appended: records from an earlier request may not be durable yet.
            commit.owe(Durability::Synced, engine);
            Ok(last)
        })?;
        let mut shipped = Shipped {
            last,
            ..Shipped::default()
        };
        while let Some(batch) = batches.next()?.filter(|batch| batch.is_whole) {
            let (count, sequence) = (batch.records.len() as u64, batch.last.0);
            if shipped.last.is_some_and(|last| sequence <= last.sequence) {
                shipped.known += count;
                continue;
            }
            let records = batch
                .records
                .iter()
                .map(|record| posted(record, source, now_ms))
                .collect();
            let appended = commit.append(&Append {
                records,
                options: Durability::Synced.into(),
                expected_end: None,
            })?;
            shipped.last = Some(ProducerLast::new(
                sequence,
                Offset(appended.next.offset.0 - 1),
            ));
            shipped.appended += count;
        }
        Ok(shipped)
    })?
}

fn posted(record: &Record, source: &[u8], now_ms: u64) -> PostedRecord {
    PostedRecord {
        value: record.value().to_vec(),
        key: record.key().unwrap_or_default().to_vec(),
        headers: headers(record, now_ms),
        timestamp_ms: Some(record.timestamp_ms().unwrap_or_default()),
        producer: Some((source.to_vec(), record.offset().0)),
        ..PostedRecord::default()
    }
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

/// Records that were appended together.
struct Batch {
    records: Vec<Record>,
    /// The last offset of the batch, even if its record was removed.
    last: Offset,
    /// Whether the batch is known to be complete.
    is_whole: bool,
}

/// Splits the frames of a store into batches.
struct Batches {
    rest: Frames,
    /// The first record of the next batch, if it was read already.
    first: Option<Record>,
    /// The lowest offset that the next frame may have.
    next: Offset,
}

impl Batches {
    fn of(frames: Bytes) -> Self {
        Self {
            rest: Frames::new(frames),
            first: None,
            next: Offset(0),
        }
    }

    fn next(&mut self) -> Outcome<Option<Batch>> {
        let mut batch: Option<Batch> = None;
        loop {
            let frame = match self.first.take() {
                Some(record) => Frame::Record(record),
                None => match self.frame()? {
                    Some(frame) => frame,
                    None => return Ok(batch),
                },
            };
            match (frame, &mut batch) {
                (Frame::Record(record), None) => {
                    let last = record.batch_last();
                    batch = Some(Batch {
                        is_whole: record.offset() == last,
                        records: vec![record],
                        last,
                    });
                }
                (Frame::Record(record), Some(before)) if record.offset() <= before.last => {
                    before.is_whole = record.offset() == before.last;
                    before.records.push(record);
                }
                (Frame::Record(record), Some(before)) => {
                    before.is_whole = true;
                    self.first = Some(record);
                    return Ok(batch);
                }
                (Frame::Gap(_), None) => {}
                (Frame::Gap(gap), Some(before)) => before.is_whole |= gap.last >= before.last,
            }
            if batch.as_ref().is_some_and(|batch| batch.is_whole) {
                return Ok(batch);
            }
        }
    }

    fn frame(&mut self) -> Outcome<Option<Frame>> {
        let Some(frame) = self.rest.next_frame() else {
            return Ok(None);
        };
        let bad = |what: String| {
            ServerError::invalid(format!("{what}; send frames as they are stored in the log"))
        };
        let frame = frame.map_err(|reason| match reason {
            Damaged::Length => {
                ServerError::invalid("the body ends within a frame; send whole frames")
            }
            _ => bad(format!(
                "the frame at or after offset {} is damaged: {reason}",
                self.next
            )),
        })?;
        let (first, last) = match &frame {
            Frame::Record(record) => (record.offset(), record.offset()),
            Frame::Gap(gap) => (gap.first, gap.last),
        };
        if last < self.next || last.0 == u64::MAX {
            return Err(bad(format!(
                "offset {first} does not come after the preceding offsets in the body"
            )));
        }
        self.next = last.next();
        Ok(Some(frame))
    }
}
