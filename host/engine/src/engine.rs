//! The interface that all engines implement.

use std::{
    num::NonZero,
    ops::{Not, Range},
    time::Duration,
};

use proglog::{
    AppendOptions, Durability, Gap, GapCause, NewRecord, Next, Offset, ProducerLast, Record,
    Retention,
    format::Frames,
    maintain::{Compacted, Compaction},
    report::{Location, Report, SegmentReport, SegmentSummary},
    storage::Limitation,
};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::{
    Error, ErrorKind, Result,
    scan::{Records, scan_batches},
};

/// A log in a directory, run by any engine. Methods that are not documented here have the same behavior, durability and
/// errors as the [`proglog::Log`] methods of the same name.
#[expect(missing_docs, reason = "documented on proglog::Log")]
pub trait Engine: Send + Sync {
    fn append_batch(&self, records: &[NewRecord<'_>]) -> Result<Range<Offset>> {
        self.append_batch_with(records, AppendOptions::new())
    }
    fn append_batch_with(
        &self,
        records: &[NewRecord<'_>],
        options: AppendOptions,
    ) -> Result<Range<Offset>>;
    /// Appends the frames of another log, like [`proglog::Log::append_frames`]. Fails unless the engine
    /// supports it.
    fn append_frames(&self, frames: Frames) -> Result<()> {
        let _ = frames;
        let message = "this engine cannot append frames; use the native engine";
        Err(Error::new(ErrorKind::Unsupported, message))
    }
    fn producer_last(&self, id: &[u8]) -> Result<Option<ProducerLast>>;
    /// Returns a producer's id as stored in records. It differs from `id` only on a server that is accessed with a
    /// user's token.
    fn stored_producer_id(&self, id: &[u8]) -> Result<Vec<u8>> {
        Ok(id.to_vec())
    }
    fn read(&self, offset: Offset) -> Result<Record>;
    fn read_batch(&self, from: Offset, bytes_max: usize) -> Result<Frames>;
    /// Calls `visit` with each verified record in `offsets`, in order, until `visit` returns
    /// `false`. This is the fastest way to read many records. `offsets` must lie within the log, and `bytes_hint` is
    /// the number of bytes that the caller expects to read.
    ///
    /// The engine may stop before any record, even the first: at a gap, at damage, or where it has no fast path.
    /// [`Engine::read_batch`] continues from there, and reports any error.
    ///
    /// A visit counts as one read: it may include records that are removed after it has begun.
    fn visit_records(
        &self,
        offsets: Range<Offset>,
        bytes_hint: usize,
        visit: &mut dyn FnMut(&Record<&[u8]>) -> bool,
    ) {
        let _ = (offsets, bytes_hint, visit);
    }
    /// Iterates over the records from `from` to the end of the log, including records appended during the scan. Unlike
    /// [`proglog::Log::scan`], this scan fails if `from` is past the end of the log, and ends after the first error.
    fn scan(&self, from: Offset) -> Records<'_> {
        scan_batches(from, |from, bytes_max| self.read_batch(from, bytes_max))
    }
    /// Subscribes to existing and future records, starting at `from`. On the native and wasm engines, appends wake the
    /// subscription. On a log opened read-only it polls, like a [`proglog::Subscription`].
    fn subscribe(&self, from: Offset) -> Box<dyn Subscription + Send + '_>;
    fn truncate_before(&self, offset: Offset) -> Result<()>;
    fn truncate_after(&self, offset: Offset) -> Result<()>;
    fn reset(&self) -> Result<()>;
    fn skip_to_because(&self, next: Offset, cause: GapCause) -> Result<()>;
    fn compact(&self, compaction: &Compaction) -> Result<Compacted>;
    /// Erases one record, like [`proglog::Log::redact`]. Fails unless the engine supports it.
    fn redact(&self, offset: Offset) -> Result<bool> {
        let _ = offset;
        let message = "this engine cannot redact records";
        Err(Error::new(ErrorKind::InvalidArgument, message))
    }
    /// Redacts a record like [`Engine::redact`], and lists the copies of the log that still contain the record.
    ///
    /// # Errors
    ///
    /// Returns the errors of [`Engine::redact`].
    fn redact_and_list(&self, offset: Offset) -> Result<Copies> {
        Ok(Copies {
            are_left: self.redact(offset)?,
            ..Copies::default()
        })
    }
    /// Returns a server stream's removed effects as JSON. These are state changes (to the stream's producers, or to
    /// whether it is closed) made by records that have since been removed. A copy of the stream needs these effects as
    /// well as the records. Returns `None` if the log is not a stream or has no removed effects.
    fn removed_effects(&self) -> Result<Option<String>> {
        Ok(None)
    }
    /// Like [`Engine::removed_effects`], for a partial copy that holds only the offsets in `copied`. If `copied` ends
    /// before the log does, the server may have to read all records below `copied.end`.
    fn effects_for(&self, copied: Range<Offset>) -> Result<Option<String>> {
        let _ = copied;
        self.removed_effects()
    }
    /// Stores the source stream's [removed effects](Engine::removed_effects) (state changes made by removed records) in
    /// this copy. Call this after copying the records. Does nothing for logs that are not streams.
    fn adopt_effects(&self, effects: &str) -> Result<()> {
        let _ = effects;
        Ok(())
    }
    /// Sends a request to `/v1/positions`, and returns the response. Fails unless the log is on a server.
    #[doc(hidden)]
    fn exchange_positions(&self, request: &Value) -> Result<Value> {
        let _ = request;
        Err(Error::new(
            ErrorKind::Unsupported,
            "the log is not on a server",
        ))
    }
    /// Returns the default durability of appends.
    fn durability(&self) -> Durability {
        Durability::Synced
    }
    /// Returns the offset of the first record with this timestamp or a later one; see [`proglog::Log::scan_from_time`].
    /// Returns the log's next offset if no record matches.
    fn first_since(&self, timestamp_ms: u64) -> Result<Offset> {
        for record in self.scan(self.lowest_offset()?) {
            let record = record?;
            if record.timestamp_ms() >= Some(timestamp_ms) {
                return Ok(record.offset());
            }
        }
        self.next_offset()
    }
    fn enforce_retention(&self) -> Result<()>;
    fn enforce_retention_with(&self, retention: &Retention, now_ms: Option<u64>) -> Result<()>;
    /// Returns the offset at which the log would begin after applying `retention`. Engines that cannot compute this
    /// offset use the default implementation, which returns the lowest offset.
    fn retained_from(&self, retention: &Retention, now_ms: Option<u64>) -> Result<Offset> {
        let _ = (retention, now_ms);
        self.lowest_offset()
    }
    fn clock_ahead(&self) -> Option<Duration> {
        None
    }
    fn lowest_offset(&self) -> Result<Offset>;
    fn next_offset(&self) -> Result<Offset>;
    fn durable_offset(&self) -> Result<Offset>;
    fn sync(&self) -> Result<()>;
    fn recovery_report(&self) -> Result<Report>;
    fn verify(&self) -> Result<Report>;
    /// Verifies the log like [`proglog::Log::verify_with`]. A single-threaded engine calls `seen` for each segment only
    /// after verifying the whole log.
    fn verify_with(
        &self,
        threads_max: NonZero<usize>,
        seen: &mut dyn FnMut(&SegmentReport),
    ) -> Result<Report> {
        let _ = threads_max;
        let report = self.verify()?;
        report.segments.iter().for_each(seen);
        Ok(report)
    }
    /// Returns how many bytes of the log's files the engine has read so far, including reads by a call that is still
    /// running on another thread. Returns `None` if the engine does not count reads.
    fn bytes_read(&self) -> Option<u64> {
        None
    }
    /// Returns how many bytes of memory the engine holds between calls, excluding the small buffers that every open log
    /// has. Closing the log frees this memory. Never waits for a running call.
    fn memory_bytes(&self) -> u64 {
        0
    }
    fn limitations(&self) -> Vec<Limitation> {
        Vec::new()
    }
    fn segments(&self) -> Result<Vec<SegmentSummary>>;
    fn locate(&self, offset: Offset) -> Result<Location>;
    fn refresh(&self) -> Result<()>;
    fn close(self: Box<Self>) -> Result<()>;
    /// Closes the log even if it is still in use: running calls finish first, and later ones fail. Engines that do not
    /// support this use the default implementation, which only syncs the log.
    ///
    /// If a failed write has lost unsynced records and no call has reopened the log since, [`Engine::close`] fails.
    /// This method instead marks their offsets as a gap, and succeeds.
    fn close_anyway(&self) -> Result<()> {
        self.sync()
    }
    /// Syncs the log, and makes every later append wait for a sync, regardless of the requested durability. Engines
    /// that do not support this use the default implementation, which only syncs the log once.
    fn sync_from_now_on(&self) -> Result<()> {
        self.sync()
    }
    /// Makes a best-effort check that an append would succeed, without appending anything. Reopens a failed log, as an
    /// append would. Returns `None` if the engine has no such check.
    fn check(&self) -> Option<Result<()>> {
        None
    }
    /// Returns a number that changes when the log is opened again after a failure. Records that were appended before
    /// the change, and not synced by then, may be lost.
    fn generation(&self) -> u64 {
        0
    }
    /// Returns the interface for sharing this log with other servers, or `None` if the log is not shared.
    #[doc(hidden)]
    fn joined(&self) -> Option<&dyn crate::joined::JoinedLog> {
        None
    }
}

/// Returns the error for reading an offset in a gap.
pub fn gap_error(gap: Gap, offset: Offset) -> Error {
    Error::from(proglog::Error::Gap {
        offset,
        cause: gap.cause,
        first: gap.first,
        next: gap.next(),
    })
}

/// Reads a log's records from a given offset, and waits for new ones. See [`proglog::Subscription`] for how the methods
/// behave.
#[expect(missing_docs, reason = "documented on proglog::Subscription")]
pub trait Subscription {
    fn next_timeout(&mut self, timeout: Duration) -> Result<Next>;
    fn offset(&self) -> Offset;
    fn seek(&mut self, to: Offset);
}

/// The copies of a log that still contain a redacted record.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Copies {
    /// Whether any copy is known to exist. Snapshots count, but cannot be listed: they are detected only by hard links.
    #[serde(rename = "copies_left")]
    pub are_left: bool,
    /// The names of the streams on the same server that still contain the record.
    #[serde(rename = "copies_in", default, skip_serializing_if = "Vec::is_empty")]
    pub streams: Vec<String>,
    /// Whether the summary of the stream, or of a fork, was withdrawn because it may contain the record.
    #[serde(
        rename = "summary_withdrawn",
        default,
        skip_serializing_if = "Not::not"
    )]
    pub is_summary_withdrawn: bool,
    /// Whether the records that the withdrawn summary covered were already removed. If so, the application must restore
    /// the state that the summary held.
    #[serde(rename = "history_gone", default, skip_serializing_if = "Not::not")]
    pub is_history_gone: bool,
}

impl Copies {
    #[doc(hidden)]
    pub fn new(are_left: bool, streams: Vec<String>) -> Self {
        Self {
            are_left,
            streams,
            ..Self::default()
        }
    }
}

/// Whether a log is opened for writing or read-only.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mode {
    /// Opens the log for reading and appending. Creates the directory if it is missing. Only one writer can have the
    /// log open.
    Write,
    /// Opens the log for reading only, even while a writer has it open. Never writes anything.
    Read,
}
