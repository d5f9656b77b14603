//! The layer between the module's exports and the log: handles, buffers, results and errors.

mod consumers;
mod host_sync;
mod native_host;
mod retention;
mod steps;
#[cfg(test)]
mod tests;

use std::{fmt::Display, io, time::Duration};

use proglog::{
    AppendOptions, Clock, Drafts, Durability, Error, Gap, GapCause, Log, NewRecord, Offset,
    Options, Record, Retention,
    embed::{
        ExternalSync,
        memory::{self, OutOfMemory},
    },
    format::Frames,
    maintain::Compaction,
    report::SegmentSummary,
    storage::{Backend, Limitation},
};
use serde::Serialize;

use self::{retention::with_retention, steps::Begun};
use crate::{
    Buffers, Storage,
    abi::{self, Conflict, ErrorFields, Expected, Flags, Promise, Span, Status},
};

/// The highest offset that a record can get. The next offset must still fit into an `i64` result.
const OFFSET_LAST: i64 = i64::MAX - 1;

/// The `read_batch` buffer is freed before the next read if it is larger than this.
const BLOCK_BYTES_KEPT: usize = 4 << 20;

/// An estimate of the memory that an empty log takes.
const LOG_BYTES: usize = 16 << 10;
/// An estimate of how often a log's name is copied into paths and messages.
const NAME_COPIES: usize = 16;

/// The open logs and buffers of a module instance. No argument can make its functions panic.
pub struct Session<S: Storage> {
    /// The open logs. There are only a few, so a handle is found by a linear search.
    logs: Vec<OpenLog<S>>,
    /// Dropped after the logs, because it may hold their locks.
    storage: S,
    /// Handles are not reused, so that the handle of a closed log stays invalid.
    next_handle: i32,
    /// The retention of the next log that is opened.
    retention: Retention,
    buffers: Buffers,
    result: Held,
    /// The memory of the last `read` or `read_batch`, reused by the next one.
    block: Vec<u8>,
    last_failure: Option<Box<Failure>>,
    last_conflict: [u8; 16],
}

struct OpenLog<S: Storage> {
    handle: i32,
    name: String,
    read_only: bool,
    durability: Durability,
    log: Log<S::Backend>,
    begun: Vec<Begun>,
    /// Whether synced appends leave their sync to the host.
    defers_syncs: bool,
    /// The sync that the host is making.
    host_sync: Option<ExternalSync<S::Backend>>,
}

/// The last result. Its bytes are valid until the next call.
enum Held {
    Record(Record),
    Bytes(Vec<u8>),
}

/// Bytes passed by a caller.
#[derive(Clone, Copy)]
pub enum Input<'a> {
    /// Bytes in a buffer from `alloc`.
    Buffer(Span),
    /// A borrowed slice, which need not come from `alloc`.
    Bytes(&'a [u8]),
}

impl std::fmt::Debug for Input<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Buffer(span) => f.debug_tuple("Buffer").field(span).finish(),
            Self::Bytes(_) => f.debug_tuple("Bytes").finish_non_exhaustive(),
        }
    }
}

/// The reason why a call failed. Functions return it in a `Box`, because a pointer is cheaper to return than the whole
/// value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Failure {
    /// The status that the call returns.
    pub status: Status,
    /// The message for `last_error`.
    pub message: String,
    /// The details for `last_conflict`, if this is a conflict.
    pub conflict: Option<Conflict>,
    /// The details for `last_error_fields`.
    pub fields: Option<ErrorFields>,
}

impl<S: Storage> Session<S> {
    /// Returns a session without open logs.
    pub fn new(storage: S) -> Self {
        Self {
            storage,
            logs: Vec::new(),
            next_handle: 1,
            retention: Retention::new(),
            buffers: Buffers::default(),
            result: Held::Bytes(Vec::new()),
            block: Vec::new(),
            last_failure: None,
            last_conflict: [0; 16],
        }
    }

    /// Returns the storage of the logs.
    pub fn storage(&mut self) -> &mut S {
        &mut self.storage
    }

    /// Returns the buffers that the caller may write to.
    pub fn buffers(&mut self) -> &mut Buffers {
        &mut self.buffers
    }

    /// Frees a buffer.
    ///
    /// # Errors
    ///
    /// The buffer did not come from `alloc`.
    pub fn dealloc(&mut self, buffer: Span) -> Result<(), Box<Failure>> {
        if self.buffers.dealloc(buffer) {
            Ok(())
        } else {
            Err(not_a_buffer(buffer))
        }
    }

    /// Opens a log, and returns its handle, which is at least 1. A numeric option of 0 selects its default.
    ///
    /// # Errors
    ///
    /// An argument is invalid, or the log cannot be opened.
    pub fn open(
        &mut self,
        name: Input<'_>,
        flags: i32,
        segment_bytes_max: i64,
        index_bytes_max: i64,
        record_bytes_max: i64,
        initial_offset: i64,
    ) -> Result<i32, Box<Failure>> {
        memory::reserve(&mut self.logs, 1)?;
        let name = self.name_of(name)?;
        let numbers = [
            segment_bytes_max,
            index_bytes_max,
            record_bytes_max,
            initial_offset,
        ];
        // Check the options before the storage creates anything for the log.
        let (options, read_only) = options_of(flags, numbers)?;
        let options = with_retention(options, &self.retention);
        let durability = options.durability;
        if !read_only {
            self.require_no_writer(&name)?;
        }
        let handle = self.next_handle;
        let next_handle = handle
            .checked_add(1)
            .ok_or_else(|| invalid("no handle is left"))?;
        let files = self.storage.open(&name, read_only)?;
        let log = if read_only {
            Log::open_read_only_on(files, options)?
        } else {
            Log::open_on(files, options)?
        };
        self.logs.push(OpenLog {
            handle,
            name,
            read_only,
            durability,
            log,
            begun: Vec::new(),
            defers_syncs: false,
            host_sync: None,
        });
        self.next_handle = next_handle;
        Ok(handle)
    }

    /// Returns the name of a log that is about to be opened, if there is memory for that.
    fn name_of(&self, name: Input<'_>) -> Result<String, Box<Failure>> {
        let name = bytes_of(name, &self.buffers)?;
        let bytes = name.len().saturating_mul(NAME_COPIES);
        memory::require_lasting(bytes.saturating_add(LOG_BYTES))?;
        let name = std::str::from_utf8(name);
        Ok(name
            .map_err(|_| invalid("the log's name is not UTF-8"))?
            .to_owned())
    }

    fn require_no_writer(&self, name: &str) -> Result<(), Box<Failure>> {
        if (self.logs.iter()).any(|open| !open.read_only && open.name == name) {
            let directory = name.to_owned();
            return Err(Error::Locked { directory }.into());
        }
        Ok(())
    }

    /// Appends a record that has only a value, and returns its offset. The timestamp is also the time of arrival; 0
    /// means none. For `promise` and `expected` see [`Promise`] and [`Expected`].
    ///
    /// # Errors
    ///
    /// An argument is invalid, or the log returns an error.
    pub fn append(
        &mut self,
        handle: i32,
        value: Input<'_>,
        timestamp_ms: i64,
        promise: i32,
        expected: i64,
    ) -> Result<i64, Box<Failure>> {
        let open = open_log(&self.logs, handle)?;
        require_room(&open.log, 1)?;
        let value = bytes_of(value, &self.buffers)?;
        let timestamp_ms = unsigned("timestamp_ms", timestamp_ms)?;
        let options = open.append_options(promise, expected)?;
        let mut record = NewRecord::new(value).timestamp_ms(timestamp_ms);
        // A log with an age limit has a clock, which must not give the record another time.
        record.appended_ms = Some(0);
        if open.is_deferred(options) {
            return result(open.log.append_deferred(&[record], options)?.start);
        }
        result(open.log.append_with(record, options)?)
    }

    /// Appends all records of a [request](abi::put_entry) or none, and returns the offset of the first. If there are no
    /// records, returns the next offset. For `promise` and `expected` see [`Promise`] and [`Expected`].
    ///
    /// # Errors
    ///
    /// An argument is invalid, or the log returns an error.
    pub fn append_batch(
        &mut self,
        handle: i32,
        request: Input<'_>,
        promise: i32,
        expected: i64,
    ) -> Result<i64, Box<Failure>> {
        self.append_entries(handle, request, promise, expected, false)
    }

    #[inline(always)]
    fn append_entries(
        &mut self,
        handle: i32,
        request: Input<'_>,
        promise: i32,
        expected: i64,
        is_awaited: bool,
    ) -> Result<i64, Box<Failure>> {
        let open = open_log(&self.logs, handle)?;
        let request = bytes_of(request, &self.buffers)?;
        let entries = abi::decode_entries(request)?;
        require_room(&open.log, entries.len() as u64)?;
        let options = open.append_options(promise, expected)?;
        let records = entries.iter().map(abi::Entry::record);
        let is_synced = options.durability == Some(Durability::Synced);
        if is_awaited && (!is_synced || open.is_deferred(options)) {
            let records = Vec::from_iter(records);
            return result(open.log.append_awaited(&records, options)?.start);
        }
        if open.is_deferred(options) {
            let records = Vec::from_iter(records);
            return result(open.log.append_deferred(&records, options)?.start);
        }
        result(open.log.append_batch_with(records, options)?.start)
    }

    /// Atomically appends the [drafts](proglog::Drafts) in a buffer from `alloc`, and returns the offset of the first.
    /// For `promise` and `expected` see [`Promise`] and [`Expected`].
    ///
    /// # Errors
    ///
    /// An argument is invalid, or the log returns an error.
    pub fn append_drafts(
        &mut self,
        handle: i32,
        drafts: Span,
        promise: i32,
        expected: i64,
    ) -> Result<i64, Box<Failure>> {
        let open = open_log(&self.logs, handle)?;
        let options = open.append_options(promise, expected)?;
        let drafts = self
            .buffers
            .get_mut(drafts)
            .ok_or_else(|| not_a_buffer(drafts))?;
        // Avoid counting the drafts unless offsets are about to run out: their size in bytes is a cheap upper bound.
        if require_room(&open.log, drafts.len() as u64).is_err() {
            require_room(&open.log, Drafts::count(drafts))?;
        }
        result(open.log.append_drafts(drafts, options)?.start)
    }

    /// Calls [`Log::append_verbatim`]. Returns 1 if the drafts were appended, else 0.
    ///
    /// # Errors
    ///
    /// An argument is invalid, or the log returns an error.
    pub fn append_verbatim(
        &mut self,
        handle: i32,
        drafts: Input<'_>,
        promise: i32,
    ) -> Result<i32, Box<Failure>> {
        let open = open_log(&self.logs, handle)?;
        let options = open.append_options(promise, -1)?;
        let drafts = bytes_of(drafts, &self.buffers)?;
        // Return 0 in a browser, which never sends drafts, so that the code below is compiled out. Also return 0 near
        // the highest offset, so that the caller falls back to an export that checks the exact record count.
        if cfg!(target_os = "unknown") || require_room(&open.log, drafts.len() as u64).is_err() {
            return Ok(0);
        }
        if open.is_deferred(options) {
            return Ok(open.log.append_verbatim_deferred(drafts, options)?.into());
        }
        Ok(open.log.append_verbatim(drafts, options)?.is_some().into())
    }

    /// Calls [`Log::append_frames`].
    ///
    /// # Errors
    ///
    /// An argument is invalid, or the log returns an error.
    pub fn append_frames(&mut self, handle: i32, frames: Input<'_>) -> Result<(), Box<Failure>> {
        let log = log(&self.logs, handle)?;
        let frames = bytes_of(frames, &self.buffers)?;
        memory::require(frames.len())?;
        let frames = Frames::new(frames.to_vec());
        // Check that each frame's end offset fits into an `i64`. A gap frame can span any number of offsets.
        let mut rest = frames.clone();
        while let Some(Ok(frame)) = rest.next_frame() {
            result(frame.offsets().end)?;
        }
        Ok(log.append_frames(frames)?)
    }

    /// Returns the last record of a producer: `u64` LE sequence, `u64` LE offset. Returns no bytes if the producer is
    /// unknown.
    ///
    /// # Errors
    ///
    /// An argument is invalid, or the log returns an error.
    pub fn producer_last(&mut self, handle: i32, id: Input<'_>) -> Result<&[u8], Box<Failure>> {
        let id = bytes_of(id, &self.buffers)?;
        let last = log(&self.logs, handle)?.producer_last(id)?;
        let bytes = last.map_or(Vec::new(), |last| {
            [last.sequence.to_le_bytes(), last.offset.0.to_le_bytes()].concat()
        });
        Ok(self.hold(Held::Bytes(bytes)))
    }

    /// Returns a record's frame.
    ///
    /// # Errors
    ///
    /// An argument is invalid, or the log returns an error.
    pub fn read(&mut self, handle: i32, offset: i64) -> Result<&[u8], Box<Failure>> {
        let (log, offset) = (log(&self.logs, handle)?, offset_arg(offset)?);
        // A browser's reads take far longer than an allocation, so its module leaves this code out.
        if cfg!(target_os = "wasi")
            && let Some(bytes) = log.try_read_into(offset, &mut self.block)
        {
            return Ok(&self.block[..bytes]);
        }
        let record = log.read(offset)?;
        Ok(self.hold(Held::Record(record)))
    }

    /// Returns consecutive frames from an offset on, or no bytes at the end of the log.
    ///
    /// # Errors
    ///
    /// An argument is invalid, or the log returns an error.
    pub fn read_batch(
        &mut self,
        handle: i32,
        from: i64,
        bytes_max: i32,
    ) -> Result<&[u8], Box<Failure>> {
        let bytes_max = self.begin_block(bytes_max)?;
        let log = log(&self.logs, handle)?;
        let bytes = log.read_batch_into(offset_arg(from)?, bytes_max, &mut self.block)?;
        Ok(&self.block[..bytes])
    }

    /// Frees the last result before a read into `block`, and returns the argument `bytes_max`.
    fn begin_block(&mut self, bytes_max: i32) -> Result<usize, Box<Failure>> {
        self.result = Held::Bytes(Vec::new());
        if self.block.len() > BLOCK_BYTES_KEPT {
            self.block = Vec::new();
        }
        usize::try_from(bytes_max)
            .map_err(|_| invalid(format_args!("bytes_max is {bytes_max}; give 0 or more")))
    }

    /// Calls [`Log::truncate_before`].
    ///
    /// # Errors
    ///
    /// An argument is invalid, or the log returns an error.
    pub fn truncate_before(&mut self, handle: i32, offset: i64) -> Result<(), Box<Failure>> {
        Ok(log(&self.logs, handle)?.truncate_before(offset_arg(offset)?)?)
    }

    /// Calls [`Log::truncate_after`].
    ///
    /// # Errors
    ///
    /// An argument is invalid, or the log returns an error.
    pub fn truncate_after(&mut self, handle: i32, offset: i64) -> Result<(), Box<Failure>> {
        Ok(log(&self.logs, handle)?.truncate_after(offset_arg(offset)?)?)
    }

    /// Calls [`Log::truncate_after_if`].
    ///
    /// # Errors
    ///
    /// An argument is invalid, or the log returns an error.
    pub fn truncate_after_if(
        &self,
        handle: i32,
        offset: i64,
        expected: i64,
    ) -> Result<(), Box<Failure>> {
        let expected = Offset(unsigned("expected", expected)?);
        Ok(log(&self.logs, handle)?.truncate_after_if(offset_arg(offset)?, expected)?)
    }

    /// Calls [`Log::reset`].
    ///
    /// # Errors
    ///
    /// The handle is invalid, or the log returns an error.
    pub fn reset(&mut self, handle: i32) -> Result<(), Box<Failure>> {
        Ok(log(&self.logs, handle)?.reset()?)
    }

    /// Calls [`Log::skip_to_because`]. `cause` is the numeric code of a [`GapCause`].
    ///
    /// # Errors
    ///
    /// An argument is invalid, or the log returns an error.
    pub fn skip_to(&mut self, handle: i32, next: i64, cause: i32) -> Result<(), Box<Failure>> {
        let next = Offset(unsigned("next", next)?);
        let cause = GapCause::of(cause.cast_unsigned());
        Ok(log(&self.logs, handle)?.skip_to_because(next, cause)?)
    }

    /// Calls [`Log::compact`], and returns the result as JSON. `memory_bytes_max` 0 means the default. `now_ms` 0 means
    /// that the time is unknown.
    ///
    /// # Errors
    ///
    /// An argument is invalid, or the log returns an error.
    pub fn compact(
        &mut self,
        handle: i32,
        memory_bytes_max: i64,
        tombstones_kept_ms: i64,
        now_ms: i64,
    ) -> Result<&[u8], Box<Failure>> {
        let log = open_log(&self.logs, handle)?.to_rewrite()?;
        let compacted = log.compact(&compaction(memory_bytes_max, tombstones_kept_ms, now_ms)?)?;
        self.hold_json(&compacted)
    }

    /// Calls [`Log::enforce_retention_with`], with a size limit that counts only stores. A limit of 0 means no limit.
    /// `now_ms` 0 means that the time is unknown.
    ///
    /// # Errors
    ///
    /// An argument is invalid, or the log returns an error.
    pub fn enforce_retention(
        &mut self,
        handle: i32,
        bytes_max: i64,
        age_max_ms: i64,
        now_ms: i64,
    ) -> Result<(), Box<Failure>> {
        let log = log(&self.logs, handle)?;
        let retention = retention(bytes_max, age_max_ms)?.of_stores();
        Ok(log.enforce_retention_with(&retention, set("now_ms", now_ms)?)?)
    }

    /// Begins a new segment, unless the active one is empty.
    ///
    /// # Errors
    ///
    /// The handle is invalid, or the log returns an error.
    pub fn roll(&mut self, handle: i32) -> Result<(), Box<Failure>> {
        Ok(log(&self.logs, handle)?.roll()?)
    }

    /// Calls [`Log::retained_from`], with the arguments of [`Session::enforce_retention`].
    ///
    /// # Errors
    ///
    /// An argument is invalid, or the log returns an error.
    pub fn retained_from(
        &self,
        handle: i32,
        bytes_max: i64,
        age_max_ms: i64,
        now_ms: i64,
    ) -> Result<i64, Box<Failure>> {
        let log = log(&self.logs, handle)?;
        let retention = retention(bytes_max, age_max_ms)?.of_stores();
        result(log.retained_from(&retention, set("now_ms", now_ms)?)?)
    }

    /// Returns the offset of the first record that [`Log::scan_from_time`] finds, or the next offset.
    ///
    /// # Errors
    ///
    /// An argument is invalid, or the log returns an error.
    pub fn first_since(&self, handle: i32, timestamp_ms: i64) -> Result<i64, Box<Failure>> {
        let log = log(&self.logs, handle)?;
        result(log.first_since(unsigned("timestamp_ms", timestamp_ms)?)?)
    }

    /// Calls [`Log::redact`]. Returns 1 if a copy still has the record, else 0.
    ///
    /// # Errors
    ///
    /// An argument is invalid, or the log returns an error.
    pub fn redact(&self, handle: i32, offset: i64) -> Result<i32, Box<Failure>> {
        let log = open_log(&self.logs, handle)?.to_rewrite()?;
        Ok(log.redact(offset_arg(offset)?)?.into())
    }

    /// Calls [`Log::apply_gaps`]. A gap is three `u64` LE: its first offset, its last offset, and its cause's number.
    ///
    /// # Errors
    ///
    /// An argument is invalid, or the log returns an error.
    pub fn apply_gaps(&self, handle: i32, gaps: Input<'_>) -> Result<i64, Box<Failure>> {
        let log = open_log(&self.logs, handle)?.to_rewrite()?;
        let (numbers, odd) = bytes_of(gaps, &self.buffers)?.as_chunks();
        let gap = |numbers: &[[u8; 8]]| {
            let [first, last, cause] = <[_; 3]>::try_from(numbers).ok()?.map(u64::from_le_bytes);
            Gap::of(
                Offset(first)..=Offset(last),
                GapCause::of(cause.try_into().ok()?),
            )
        };
        // The list grows by doubling.
        memory::require(numbers.len().saturating_mul(size_of::<Gap>()))?;
        let gaps: Option<Vec<_>> = numbers.chunks(3).map(gap).collect();
        let gaps = (gaps.filter(|_| odd.is_empty())).ok_or_else(|| {
            invalid("a gap is invalid; give its first offset, its last offset and its cause")
        })?;
        result(Offset(log.apply_gaps(&gaps)?))
    }

    /// Calls [`Log::sync`].
    ///
    /// # Errors
    ///
    /// The handle is invalid, or the log returns an error.
    pub fn sync(&mut self, handle: i32) -> Result<(), Box<Failure>> {
        Ok(log(&self.logs, handle)?.sync()?)
    }

    /// Calls [`Log::refresh`].
    ///
    /// # Errors
    ///
    /// The handle is invalid, or the log returns an error.
    pub fn refresh(&mut self, handle: i32) -> Result<(), Box<Failure>> {
        Ok(log(&self.logs, handle)?.refresh()?)
    }

    /// Closes a log, and cancels its unfinished work. `handle` is invalid afterwards, even if this returns an error.
    ///
    /// # Errors
    ///
    /// The handle is invalid, or the log returns an error.
    pub fn close(&mut self, handle: i32) -> Result<(), Box<Failure>> {
        let place = self.logs.iter().position(|open| open.handle == handle);
        let place = place.ok_or_else(|| not_open(handle))?;
        let OpenLog { log, begun, .. } = self.logs.swap_remove(place);
        drop(begun);
        Ok(log.close()?)
    }

    /// Calls [`Log::lowest_offset`].
    ///
    /// # Errors
    ///
    /// The handle is invalid, or the offset does not fit into a result.
    pub fn lowest_offset(&self, handle: i32) -> Result<i64, Box<Failure>> {
        result(log(&self.logs, handle)?.lowest_offset())
    }

    /// Calls [`Log::next_offset`].
    ///
    /// # Errors
    ///
    /// The handle is invalid, or the offset does not fit into a result.
    pub fn next_offset(&self, handle: i32) -> Result<i64, Box<Failure>> {
        result(log(&self.logs, handle)?.next_offset())
    }

    /// Calls [`Log::durable_offset`].
    ///
    /// # Errors
    ///
    /// The handle is invalid, or the offset does not fit into a result.
    pub fn durable_offset(&self, handle: i32) -> Result<i64, Box<Failure>> {
        result(log(&self.logs, handle)?.durable_offset())
    }

    /// Returns 1 if the log cannot sync its directory, else 0.
    ///
    /// # Errors
    ///
    /// The handle is invalid.
    pub fn limitations(&self, handle: i32) -> Result<i32, Box<Failure>> {
        let limitations = log(&self.logs, handle)?.limitations();
        Ok(limitations.contains(&Limitation::DirectorySync).into())
    }

    /// Returns the segment and byte position of `offset`, plus its gap if it is in one. See [`abi::place_of`].
    ///
    /// # Errors
    ///
    /// An argument is invalid, or the log returns an error.
    pub fn locate(&mut self, handle: i32, offset: i64) -> Result<&[u8], Box<Failure>> {
        let place = log(&self.logs, handle)?.locate(offset_arg(offset)?)?;
        Ok(self.hold(Held::Bytes(abi::place_bytes(place))))
    }

    /// Returns [`Log::recovery_report`] as JSON.
    ///
    /// # Errors
    ///
    /// The handle is invalid.
    pub fn recovery_report(&mut self, handle: i32) -> Result<&[u8], Box<Failure>> {
        let report = json(log(&self.logs, handle)?.recovery_report_ref())?;
        Ok(self.hold(Held::Bytes(report)))
    }

    /// Returns [`Log::verify`] as JSON.
    ///
    /// # Errors
    ///
    /// The handle is invalid, or the log returns an error.
    pub fn verify(&mut self, handle: i32) -> Result<&[u8], Box<Failure>> {
        let report = log(&self.logs, handle)?.verify()?;
        self.hold_json(&report)
    }

    /// Returns [`Log::segments`] as JSON.
    ///
    /// # Errors
    ///
    /// The handle is invalid.
    pub fn segments(&mut self, handle: i32) -> Result<&[u8], Box<Failure>> {
        let log = log(&self.logs, handle)?;
        memory::require(log.segment_count() * size_of::<SegmentSummary>())?;
        let segments = log.segments();
        self.hold_json(&segments)
    }

    /// Stores the failure of a call for `last_error` and `last_conflict`, and returns its status.
    pub fn fail(&mut self, failure: Box<Failure>) -> Status {
        let status = failure.status;
        if status == Status::Io {
            // The call may have lacked memory, so free what earlier results hold.
            (self.result, self.block) = (Held::Bytes(Vec::new()), Vec::new());
        }
        if let Some(conflict) = &failure.conflict {
            self.last_conflict = conflict.encode();
        }
        self.last_failure = Some(failure);
        status
    }

    /// Returns the message of the last call that failed.
    pub fn last_error(&self) -> &str {
        self.last_failure
            .as_ref()
            .map_or("", |failure| &failure.message)
    }

    /// Returns the most recent [`Conflict`], encoded.
    pub fn last_conflict(&self) -> &[u8] {
        &self.last_conflict
    }

    fn hold_json(&mut self, value: &impl Serialize) -> Result<&[u8], Box<Failure>> {
        Ok(self.hold(Held::Bytes(json(value)?)))
    }

    fn hold(&mut self, result: Held) -> &[u8] {
        self.result = result;
        match &self.result {
            Held::Record(record) => record.frame(),
            Held::Bytes(bytes) => bytes,
        }
    }
}

impl Failure {
    /// Returns a failure that is not a [`Conflict`].
    #[cold]
    pub(crate) fn new(status: Status, message: impl Into<String>) -> Box<Self> {
        Box::new(Self {
            status,
            message: message.into(),
            conflict: None,
            fields: None,
        })
    }
}

impl From<Error> for Box<Failure> {
    #[cold]
    fn from(error: Error) -> Self {
        Box::new(Failure {
            status: Status::of(&error),
            message: error.to_string(),
            conflict: Conflict::of(&error),
            fields: native_host::fields_of(&error),
        })
    }
}

impl From<OutOfMemory> for Box<Failure> {
    #[cold]
    fn from(error: OutOfMemory) -> Self {
        Error::from(error).into()
    }
}

fn bytes_of<'a>(input: Input<'a>, buffers: &'a Buffers) -> Result<&'a [u8], Box<Failure>> {
    match input {
        Input::Bytes(bytes) => Ok(bytes),
        Input::Buffer(span) => buffers.get(span).ok_or_else(|| not_a_buffer(span)),
    }
}

fn log<S: Storage>(logs: &[OpenLog<S>], handle: i32) -> Result<&Log<S::Backend>, Box<Failure>> {
    open_log(logs, handle).map(|open| &open.log)
}

fn open_log<S: Storage>(logs: &[OpenLog<S>], handle: i32) -> Result<&OpenLog<S>, Box<Failure>> {
    let open = logs.iter().find(|open| open.handle == handle);
    open.ok_or_else(|| not_open(handle))
}

impl<S: Storage> OpenLog<S> {
    /// Decodes the arguments `promise` and `expected` of an append.
    fn append_options(&self, promise: i32, expected: i64) -> Result<AppendOptions, Box<Failure>> {
        let promise = Promise::decode(promise)
            .ok_or_else(|| invalid(format_args!("promise {promise} is invalid; give 0 to 7")))?;
        let expected = Expected::decode(expected).ok_or_else(|| {
            invalid(format_args!(
                "expected {expected} is invalid; give an offset, or -1 for any"
            ))
        })?;
        let mut options = AppendOptions::from(promise.durability.unwrap_or(self.durability));
        options.copied = promise.copied;
        options.expected_next_offset = expected.0;
        Ok(options)
    }
}

/// Decodes the arguments of `open`. Returns the options, and whether the log is only read.
fn options_of(flags: i32, numbers: [i64; 4]) -> Result<(Options, bool), Box<Failure>> {
    let [
        segment_bytes_max,
        index_bytes_max,
        record_bytes_max,
        initial_offset,
    ] = numbers;
    let Flags {
        read_only,
        durability,
    } = Flags::decode(flags & !(Flags::LIMITS | Flags::COMPRESS | Flags::QUEUE))
        .ok_or_else(|| invalid(format_args!("flags {flags:#x} have unknown bits")))?;
    let mut options = Options::new().durability(durability).clock(Clock::NONE);
    options = options.compress_on_request(flags & Flags::COMPRESS != 0);
    options.retention.remove_consumed = flags & Flags::QUEUE != 0;
    Flags::apply_limits(flags, &mut options);
    if let Some(bytes) = set("segment_bytes_max", segment_bytes_max)? {
        options = options.segment_bytes_max(bytes);
    }
    if let Some(bytes) = set("index_bytes_max", index_bytes_max)? {
        options = options.index_bytes_max(bytes);
    }
    if let Some(bytes) = set("record_bytes_max", record_bytes_max)? {
        options = options.record_bytes_max(bytes);
    }
    if let Some(offset) = set("initial_offset", initial_offset)? {
        options = options.initial_offset(offset);
    }
    options.validate()?;
    Ok((options, read_only))
}

/// Refuses records if the log's next offset would no longer fit into an `i64` result.
fn require_room<B: Backend>(log: &Log<B>, records: u64) -> Result<(), Box<Failure>> {
    let next = log.next_offset();
    match next.0.checked_add(records).map(Offset).map(result) {
        Some(Ok(_)) => Ok(()),
        _ => Err(invalid(format_args!(
            "appending {records} at offset {next} would exceed offset {OFFSET_LAST}, the highest that the wasm \
             engine supports; use the native engine for such a log"
        ))),
    }
}

fn offset_arg(offset: i64) -> Result<Offset, Box<Failure>> {
    Ok(Offset(unsigned("offset", offset)?))
}

fn unsigned(name: &str, number: i64) -> Result<u64, Box<Failure>> {
    u64::try_from(number).map_err(|_| invalid(format_args!("{name} is {number}; give 0 or more")))
}

fn compaction(
    memory_bytes_max: i64,
    tombstones_kept_ms: i64,
    now_ms: i64,
) -> Result<Compaction, Box<Failure>> {
    let kept_ms = unsigned("tombstones_kept_ms", tombstones_kept_ms)?;
    let mut compaction = Compaction::new().tombstones_kept(Duration::from_millis(kept_ms));
    if let Some(bytes) = set("memory_bytes_max", memory_bytes_max)? {
        compaction = compaction.memory_bytes_max(bytes.min(abi::COMPACT_MEMORY_BYTES_MAX));
    }
    compaction.now_ms = set("now_ms", now_ms)?;
    Ok(compaction)
}

fn json(value: &impl Serialize) -> Result<Vec<u8>, Box<Failure>> {
    let mut json = JsonBuffer(Vec::new());
    // Only a lack of memory can make this fail, because all keys of maps are text.
    serde_json::to_writer(&mut json, value).map_err(|_| OutOfMemory)?;
    Ok(json.0)
}

/// A buffer that returns an error if it cannot grow.
struct JsonBuffer(Vec<u8>);

impl io::Write for JsonBuffer {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        memory::reserve(&mut self.0, bytes.len())?;
        self.0.extend_from_slice(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn retention(bytes_max: i64, age_max_ms: i64) -> Result<Retention, Box<Failure>> {
    let mut retention = Retention::new();
    retention.bytes_max = set("bytes_max", bytes_max)?;
    retention.age_max = set("age_max_ms", age_max_ms)?.map(Duration::from_millis);
    Ok(retention)
}

/// Returns a number, or `None` if it is 0, which means the default.
fn set(name: &str, number: i64) -> Result<Option<u64>, Box<Failure>> {
    Ok(Some(unsigned(name, number)?).filter(|&number| number != 0))
}

fn result(offset: Offset) -> Result<i64, Box<Failure>> {
    i64::try_from(offset.0).map_err(|_| {
        invalid(format_args!(
            "offset {offset} is higher than {}, the highest that the wasm engine supports; use the native \
             engine for such a log",
            i64::MAX
        ))
    })
}

#[cold]
fn invalid(message: impl Display) -> Box<Failure> {
    Failure::new(Status::InvalidArgument, message.to_string())
}

fn not_open(handle: i32) -> Box<Failure> {
    invalid(format_args!("{handle} is not the handle of an open log"))
}

fn not_a_buffer(span: Span) -> Box<Failure> {
    invalid(format_args!(
        "{} bytes at {:#x} are not in a buffer from alloc",
        span.len, span.ptr
    ))
}
