//! Appends records that another log sends, in the frames of its stores.

use std::ops::Range;

use axum::body::Bytes;
use proglog::{
    AppendOptions, Damaged, Durability, Frame, Frames, Header, NewRecord, Offset, ProducerLast,
    Record,
};
use serde::Serialize;

use super::{own::Health, problem::Problem};
use crate::{Engine, Result};

/// The name of the header that contains a record's timestamp, in decimal milliseconds since 1970. Clients read it
/// because older servers gave a record that arrived late the timestamp of the record before it.
const SOURCE_TIMESTAMP_HEADER: &str = "source-timestamp-ms";
/// A record gets the header `source-timestamp-ms` only if it arrives more than this after its timestamp. The clocks of
/// two machines may differ by this much.
const ARRIVES_WITHIN_MS: u64 = 1000;

/// The result of a request that sends records.
#[derive(Debug, Default, PartialEq, Eq, Serialize)]
pub(super) struct Shipped {
    /// The source's last record in this log.
    #[serde(flatten)]
    last: Option<ProducerLast>,
    /// Number of records in the request that were appended.
    appended: u64,
    /// Number of records in the request that this log had already.
    known: u64,
}

/// Appends the records of `frames` that this log does not have yet. The producer of a record becomes `source`, the log
/// that it comes from, and its sequence becomes its offset there. All records counted in the result are durable.
///
/// Batches stay together: if the end of a batch is missing in `frames`, none of it is appended.
pub(super) fn ship(
    engine: &dyn Engine,
    health: &Health,
    source: &[u8],
    frames: &Bytes,
    now_ms: u64,
) -> Result<Shipped, Problem> {
    let mut shipped = Shipped {
        last: engine.producer_last(source)?,
        ..Shipped::default()
    };
    let mut batches = Batches::of(frames.clone());
    // Check all frames before appending anything, so that an invalid request changes nothing.
    let mut whole = 0;
    while let Some(batch) = batches.next()? {
        whole += u64::from(batch.is_whole);
    }
    if whole == 0 && !frames.is_empty() {
        return Err(Problem::bad_request(
            "the body contains no complete batch; send at least one batch with all its records",
        ));
    }
    let mut batches = Batches::of(frames.clone());
    while let Some(batch) = batches.next()?.filter(|batch| batch.is_whole) {
        let records = batch.records.len() as u64;
        let sequence = batch.last.0;
        if shipped.last.is_some_and(|last| sequence <= last.sequence) {
            shipped.known += records;
            continue;
        }
        let appended = append(engine, source, &batch.records, now_ms);
        health.note(&appended);
        let offsets = appended?;
        shipped.last = Some(ProducerLast::new(sequence, Offset(offsets.end.0 - 1)));
        shipped.appended += records;
    }
    let synced = engine.sync();
    health.note(&synced);
    synced?;
    Ok(shipped)
}

fn append(
    engine: &dyn Engine,
    source: &[u8],
    records: &[Record],
    now_ms: u64,
) -> Result<Range<Offset>> {
    let headers: Vec<Vec<Header>> = records
        .iter()
        .map(|record| headers(record, now_ms))
        .collect();
    let records: Vec<NewRecord<'_>> = records
        .iter()
        .zip(&headers)
        .map(|(record, headers)| {
            NewRecord::new(record.value())
                .key(record.key().unwrap_or_default())
                .headers(headers)
                .timestamp_ms(record.timestamp_ms().unwrap_or_default())
                .producer(source, record.offset().0)
        })
        .collect();
    // The caller syncs once for all batches.
    engine.append_batch_with(&records, AppendOptions::from(Durability::Buffered))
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

/// Returns the last record in this log that came from `source`. If the log no longer remembers the producer, because
/// too many other records followed, this reads the whole log.
pub(super) fn find_last(
    engine: &dyn Engine,
    source: &[u8],
) -> Result<Option<ProducerLast>, Problem> {
    if let Some(last) = engine.producer_last(source)? {
        return Ok(Some(last));
    }
    let mut found = None;
    for record in engine.scan(engine.lowest_offset()?) {
        let record = record?;
        if let Some(producer) = record.producer().filter(|producer| producer.id == source) {
            found = Some(ProducerLast::new(producer.sequence, record.offset()));
        }
    }
    Ok(found)
}

/// Records that were appended together.
struct Batch {
    records: Vec<Record>,
    /// The last offset of the batch, even if its record was removed.
    last: Offset,
    /// Whether it is certain that no other record of the batch follows.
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

    fn next(&mut self) -> Result<Option<Batch>, Problem> {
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

    fn frame(&mut self) -> Result<Option<Frame>, Problem> {
        let Some(frame) = self.rest.next_frame() else {
            return Ok(None);
        };
        let bad = |what: String| {
            Problem::bad_request(format!("{what}; send frames as they are stored in the log"))
        };
        let frame = frame.map_err(|reason| match reason {
            Damaged::Length => {
                Problem::bad_request("the body ends within a frame; send whole frames")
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
                "offset {first} does not come after the offsets before it in the body"
            )));
        }
        self.next = last.next();
        Ok(Some(frame))
    }
}
