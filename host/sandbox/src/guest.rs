//! An instance of the module with one open log, and the calls into it.
//!
//! The module is not trusted: everything it returns is checked before use.

#[cfg(feature = "test-guests")]
mod call_counts;
mod calls;
pub(crate) mod group_commit;
mod history;
mod host_sync;
mod library;
#[allow(
    unsafe_code,
    reason = "wasmtime cannot know that machine code is its compiler's"
)]
pub(crate) mod module;
mod steps;
mod ticker;

use std::{
    num::NonZero,
    ops::Range,
    path::{Path, PathBuf},
    sync::{Arc, Mutex, OnceLock, Weak, atomic::AtomicU64},
    time::{Duration, Instant},
};

use bytes::Bytes;
use proglog::{
    AppendOptions, Clock, Damaged, Drafts, Durability, GapCause, NewRecord, Offset, Options,
    ProducerLast, Record, Retention,
    embed::{AgeClock, system::AddressShare},
    format::Frames,
    report::{Location, Report, SegmentSummary},
    storage::{Access, Backend, BackendFile, FsBackend},
};
use proglog_abi::{self as abi, Expected, Flags, Promise, Span};
use proglog_engine::failed;
use wasmtime::{Memory, Store, Trap, UpdateDeadline};

pub(super) use self::steps::Begun;
#[cfg(test)]
pub(super) use self::steps::compaction_scans;
use self::{
    calls::{Exports, OpenParams},
    group_commit::{GroupCommit, Ticket},
    module::{GuestModule, ticker},
};
use super::{
    Limits,
    changes::Changes,
    cursor::Closed,
    removals::Removals,
    wasi::{GUEST_PATH, GuestDir, MemoryShare, State},
};
use crate::{Error, ErrorKind, Mode};

/// The settings and state shared by all guests of one log.
#[derive(Clone)]
pub(super) struct GuestOpener {
    pub(super) module: GuestModule,
    pub(super) directory: PathBuf,
    pub(super) limits: Limits,
    pub(super) contract: Contract,
    pub(super) restarts: Arc<AtomicU64>,
    pub(super) removals: Arc<Removals>,
    pub(super) changes: Arc<Changes>,
    /// Set when the log is closed. The cursors own it, so that a closed log without readers keeps no file open.
    pub(super) closed: Arc<Mutex<Weak<OnceLock<Closed>>>>,
    #[cfg(feature = "test-guests")]
    pub(super) call_counts: Arc<call_counts::CallCounts>,
}

impl GuestOpener {
    /// Returns an opener for the log's own module. Fails if that cannot be loaded, or does not support the options.
    pub(super) fn of_log(
        directory: &Path,
        options: &Options,
        limits: Limits,
        contract: Contract,
    ) -> crate::Result<Self> {
        crate::WasmLog::check_options(options)?;
        let module = GuestModule::log().map_err(|e| Fault::Broken(e).into_start_error())?;
        Ok(Self::new(module.clone(), directory, limits, contract))
    }

    pub(super) fn new(
        module: GuestModule,
        directory: &Path,
        limits: Limits,
        contract: Contract,
    ) -> Self {
        Self {
            module,
            directory: FsBackend::anchored(directory),
            limits,
            contract,
            restarts: Arc::default(),
            removals: Arc::default(),
            changes: Arc::default(),
            closed: Arc::default(),
            #[cfg(feature = "test-guests")]
            call_counts: Arc::default(),
        }
    }
}

/// Whose documentation a log follows.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Contract {
    /// That of [`WasmLog`](crate::WasmLog), which takes changes again after a trap.
    Engine,
    /// That of [`proglog::Log`]: a trap poisons the log, errors have their fields, and a closed log can be read.
    Library,
}

/// Maximum number of sealed segments that a guest keeps open. They take half of the files that it may open.
const OPEN_SEGMENTS_MAX: NonZero<u8> = NonZero::new(64).unwrap();
const _: () = assert!(4 * OPEN_SEGMENTS_MAX.get() as u32 <= super::wasi::OPEN_FILES_MAX);
/// Maximum number of bytes of frames that are requested at once.
const BATCH_BYTES_MAX: usize = 64 << 20;
/// If a batch's values total at least this many bytes, the host encodes the frames and the guest writes them verbatim.
const VERBATIM_BYTES_MIN: usize = 16 << 10;
/// Replaces `VERBATIM_BYTES_MIN` for a batch that is synced at once.
const SYNCED_VERBATIM_BYTES_MIN: usize = 1 << 10;
/// Assumed minimum speed of a disk, in bytes per second. Used to extend the time limit of calls that read the whole
/// directory.
const SCAN_BYTES_PER_SECOND_MIN: u64 = 10 << 20;

/// The reason why a call failed.
#[derive(Debug)]
pub(super) enum Fault {
    /// The log refused the call. The guest still works.
    Refused(Error),
    /// The guest trapped or returned invalid data, and must not be called again.
    Broken(String),
}

impl Fault {
    /// Returns whether the log refused the call with this kind of error.
    pub(super) fn is(&self, kind: ErrorKind) -> bool {
        matches!(self, Self::Refused(error) if error.kind() == kind)
    }

    /// Converts a fault that occurred during guest startup into an error.
    pub(super) fn into_start_error(self) -> Error {
        let reason = match self {
            Self::Refused(error) => return error,
            Self::Broken(reason) => reason,
        };
        if option_env!("PROGLOG_MODULES") == Some("none") {
            let message = "this program was built without the wasm module (`make dev` or PROGLOG_MODULES=none); use \
                           `--engine native`, or build it with `make run`";
            return Error::new(ErrorKind::Trapped, message);
        }
        let message = format!(
            "the wasm module could not be started: {reason}. It needs executable memory; \
             the native engine (`--engine native`) does not"
        );
        Error::new(ErrorKind::Trapped, message)
    }
}

/// Returns the fault of a guest that returned invalid data.
fn returned(what: impl std::fmt::Display) -> Fault {
    Fault::Broken(format!("it returned {what}"))
}

/// Encodes a time for the guest. 0 means unknown.
fn time_arg(now_ms: Option<u64>) -> i64 {
    i64::try_from(now_ms.unwrap_or(0)).unwrap_or(i64::MAX)
}

fn promise_of(how: AppendOptions) -> i32 {
    let (durability, copied) = (how.durability, how.copied);
    Promise { durability, copied }.encode()
}

type Result<T, E = Fault> = std::result::Result<T, E>;

pub(super) struct Guest {
    store: Store<State>,
    _address_space: Option<AddressShare>,
    memory: Memory,
    exports: Exports,
    #[cfg(feature = "test-guests")]
    call_counts: Arc<call_counts::CallCounts>,
    limits: Limits,
    /// The log's options without the clock, which is user code and must not run under the guest's lock.
    options: Options,
    /// The size of the memory right after instantiation.
    initial_bytes: usize,
    /// A buffer from the guest's `alloc`, reused for requests. Empty until first needed.
    request: Span,
    /// The path of the guest's directory on the host.
    directory: PathBuf,
    /// The guest's handle of the open log.
    handle: i32,
    /// The offset after the last buffered record. `None` after a sync.
    pub(super) buffered_end: Option<Offset>,
    /// The value of `buffered_end` when the latest sync began.
    syncing_end: Option<Offset>,
    /// The offset after the last record of a synced append, which the log shows only after its sync. 0 after a
    /// truncation.
    pub(super) appended_end: Offset,
    commit: Arc<GroupCommit>,
    /// The sync for which the latest synced append waits. Readers must not see its records before that.
    hidden_until: Option<Ticket>,
    opened_at: Instant,
    /// Created when the log is opened. A replacement guest creates it on first use.
    age_clock: Option<AgeClock>,
    /// Identifies this guest. Unfinished work holds a clone, so that a replacement guest cannot continue the work.
    identity: Arc<()>,
    /// Differs from that of every other recent guest of the process.
    number: u32,
    has_error_fields: bool,
    /// Whether [`Guest::stop_writing`] has made all records durable.
    has_stopped: bool,
    /// Whether the guest has searched the log for its producers since the last truncation.
    pub(super) knows_producers: bool,
}

impl Guest {
    /// How many consecutive gaps the host steps over in one call. A faulty guest might report gaps without end.
    pub(super) const GAPS_SKIPPED_MAX: u32 = 1 << 16;

    /// Instantiates the module and opens the log in it.
    pub(super) fn open(
        opener: &GuestOpener,
        directory: &GuestDir,
        options: &Options,
        memory: MemoryShare,
    ) -> Result<Self> {
        let mut guest = Self::instantiate(opener, directory, options, memory)?;
        let params = guest.open_params(directory.mode())?;
        let opened = guest.scan(1, |exports| &exports.open, params)?;
        guest.handle = match guest.checked(opened.into())? {
            1.. => opened,
            _ => return Err(returned("no handle for the log that it opened")),
        };
        guest.done(|exports| &exports.defer_syncs, guest.handle)?;
        Ok(guest)
    }

    /// Instantiates the module, and opens no log.
    pub(super) fn instantiate(
        opener: &GuestOpener,
        directory: &GuestDir,
        options: &Options,
        memory: MemoryShare,
    ) -> Result<Self> {
        let GuestOpener { module, limits, .. } = opener;
        let broken = |e: anyhow::Error| Fault::Broken(format!("{e:#}"));
        let state =
            State::new(directory.clone(), memory).map_err(|e| Fault::Broken(e.to_string()))?;
        let (module, _address_space) = module.choose();
        let mut store = Store::new(module.module().engine(), state);
        store.limiter(|state| &mut state.limits);
        store.epoch_deadline_callback(|mut context| {
            let state = context.data_mut();
            let Some(scans_left) = state.scans_left.checked_sub(1) else {
                return Err(Trap::Interrupt.into());
            };
            state.scans_left = scans_left;
            let more = state.directory.bytes() / SCAN_BYTES_PER_SECOND_MIN;
            Ok(UpdateDeadline::Continue(ticker::epochs(
                Duration::from_secs(more),
            )))
        });
        // Instantiation runs code of the module, so it gets the time limit of a call.
        store.set_epoch_deadline(ticker::epochs(limits.call_timeout));
        let call = ticker().map_err(Fault::Broken)?.call();
        let instance = module.instantiate(&mut store).map_err(broken)?;
        let memory = instance
            .get_memory(&mut store, "memory")
            .ok_or_else(|| Fault::Broken("it exports no memory".to_owned()))?;
        store.data_mut().memory = Some(memory);
        // Initialize the module's C library, if the module exports `_initialize`.
        if let Ok(initialize) = instance.get_typed_func::<(), ()>(&mut store, "_initialize") {
            initialize.call(&mut store, ()).map_err(broken)?;
        }
        drop(call);
        let exports = Exports::of(&instance, &mut store).map_err(broken)?;
        let mut guest = Self {
            initial_bytes: memory.data_size(&store),
            store,
            _address_space,
            memory,
            exports,
            #[cfg(feature = "test-guests")]
            call_counts: Arc::clone(&opener.call_counts),
            limits: *limits,
            options: (options.clone().clock(Clock::NONE))
                .open_segments_max(options.open_segments_max.min(OPEN_SEGMENTS_MAX)),
            request: Span::default(),
            directory: opener.directory.clone(),
            handle: 0,
            buffered_end: None,
            syncing_end: None,
            appended_end: Offset(0),
            commit: Arc::default(),
            hidden_until: None,
            opened_at: Instant::now(),
            age_clock: None,
            identity: Arc::default(),
            number: history::next_guest_number(),
            has_error_fields: opener.contract == Contract::Library,
            has_stopped: false,
            knows_producers: false,
        };
        let version = guest.call(|exports| &exports.abi_version, ())?;
        if version != abi::VERSION {
            return Err(Fault::Broken(format!(
                "its ABI has version {version}, not {}",
                abi::VERSION
            )));
        }
        Ok(guest)
    }

    /// Returns how many file descriptors a read-only guest may need: two for each segment, and for the directory.
    pub(super) fn descriptors_max(options: &Options) -> u64 {
        let sealed = options.open_segments_max.min(OPEN_SEGMENTS_MAX).get();
        // Add the active segment, and one that is being opened.
        2 * (u64::from(sealed) + 2) + 2
    }

    fn open_params(&mut self, mode: Mode) -> Result<OpenParams> {
        let (ptr, len) = self.put(GUEST_PATH.as_bytes())?;
        // Clamp: the ABI takes an `i64`. The guest reads 0 as "use the default", but validated limits are never 0.
        let limit = |bytes: u64| i64::try_from(bytes).unwrap_or(i64::MAX);
        let options = &self.options;
        let flags = Flags {
            read_only: mode == Mode::Read,
            durability: options.durability,
        };
        Ok((
            ptr,
            len,
            flags.encode() | Flags::limits(options),
            limit((options.reduced_segment_bytes()).unwrap_or(options.segment_bytes_max)),
            limit(options.index_bytes_max),
            limit(options.record_bytes_max),
            options.initial_offset.0.cast_signed(),
        ))
    }

    /// Appends all records or none, and returns the offset of the first. A `now_ms` of 0 means unknown. A synced
    /// append must then wait for a [sync](Guest::sync_ticket).
    pub(super) fn append_batch(
        &mut self,
        records: &[NewRecord<'_>],
        how: AppendOptions,
        now_ms: u64,
    ) -> Result<Offset> {
        let promise = promise_of(how);
        if let Some(first) = self.append_verbatim(records, how, promise, now_ms)? {
            return Ok(first);
        }
        let expected = Expected(how.expected_next_offset).encode();
        let result = if let [record] = records
            && record.key.is_empty()
            && record.headers.is_empty()
            && record.producer.is_none()
            && let [timestamp_ms, 0] = abi::times(record, now_ms)
            && let Ok(timestamp_ms) = i64::try_from(timestamp_ms)
        {
            // Use the simpler `append` export for a single record without key, headers or producer.
            let (ptr, len) = self.put(record.value)?;
            let params = (self.handle, ptr, len, timestamp_ms, promise, expected);
            self.call(|exports| &exports.append, params)?
        } else {
            let (ptr, len) = self.put_entries(records, now_ms)?;
            let params = (self.handle, ptr, len, promise, expected);
            self.call(|exports| &exports.append_batch, params)?
        };
        Ok(self.end_append(result, records.len() as u64, how)?.start)
    }

    /// Takes the result of an export that has appended `records` records, and returns their offsets.
    #[inline]
    fn end_append(
        &mut self,
        result: i64,
        records: u64,
        how: AppendOptions,
    ) -> Result<Range<Offset>> {
        self.release_large_request()?;
        let first = self.offset(result)?;
        if records > 0 {
            self.appended(first + records, how.durability);
        }
        Ok(first..first + records)
    }

    /// Appends a large batch as frames encoded by the host, which saves the guest from copying and checksumming.
    /// Returns `None` if nothing was appended. The caller then falls back to a normal append, which reports any error.
    ///
    /// Encoding in the guest instead costs 11 % of the rate in the `batches-64` benchmark of `make bench-server`.
    fn append_verbatim(
        &mut self,
        records: &[NewRecord<'_>],
        how: AppendOptions,
        promise: i32,
        now_ms: u64,
    ) -> Result<Option<Offset>> {
        let bytes = records.iter().map(|record| record.value.len());
        let bytes_min = match how.durability.unwrap_or(self.options.durability) {
            Durability::Synced if records.len() > 1 => SYNCED_VERBATIM_BYTES_MIN,
            _ => VERBATIM_BYTES_MIN,
        };
        if bytes.fold(0, usize::saturating_add) < bytes_min || records[0].producer.is_some() {
            return Ok(None);
        }
        let first = self.next_offset()?.max(self.appended_end);
        let is_expected = how.expected_next_offset.is_none_or(|it| it == first);
        let mut timed = records.to_vec();
        for record in &mut timed {
            record.timestamp_ms.get_or_insert(now_ms);
            record.appended_ms.get_or_insert(now_ms);
        }
        let (true, Ok(drafts)) = (is_expected, Drafts::new(&timed, first, &self.options)) else {
            return Ok(None);
        };
        let request = self.request(drafts.bytes())?;
        drafts.write(self.span_mut(request)?);
        let (ptr, len) = (request.ptr.cast_signed(), request.len.cast_signed());
        let params = (self.handle, ptr, len, promise);
        let result = self.call(|exports| &exports.append_verbatim, params)?;
        self.release_large_request()?;
        if self.checked(result.into())? == 0 {
            return Ok(None);
        }
        self.appended(first.plus(records.len() as u64), how.durability);
        Ok(Some(first))
    }

    pub(super) fn append_frames(&mut self, frames: &Frames) -> Result<()> {
        let (ptr, len) = self.put(frames.as_bytes())?;
        let result = self.call(|exports| &exports.append_frames, (self.handle, ptr, len))?;
        self.release_large_request()?;
        self.nothing(result)?;
        self.buffered_end.take_if(|_| !frames.is_empty());
        Ok(())
    }

    /// Copies records into the request buffer, and returns their address and length.
    fn put_entries(&mut self, records: &[NewRecord<'_>], now_ms: u64) -> Result<(i32, i32)> {
        let bytes = records.iter().map(|it| abi::entry_bytes(it, now_ms));
        let request = self.request(bytes.sum())?;
        let mut out = self.span_mut(request)?;
        for record in records {
            abi::put_entry(record, now_ms, &mut out);
        }
        Ok((request.ptr.cast_signed(), request.len.cast_signed()))
    }

    /// Copies bytes into the request buffer, and returns their address and length.
    fn put(&mut self, bytes: &[u8]) -> Result<(i32, i32)> {
        let request = self.request(bytes.len() as u64)?;
        self.span_mut(request)?.copy_from_slice(bytes);
        Ok((request.ptr.cast_signed(), request.len.cast_signed()))
    }

    fn appended(&mut self, end: Offset, durability: Option<Durability>) {
        match durability.unwrap_or(self.options.durability) {
            Durability::Buffered => self.buffered_end = self.buffered_end.max(Some(end)),
            Durability::Synced => self.appended_end = self.appended_end.max(end),
            Durability::Written => {}
        }
    }

    /// Returns whether the log is poisoned. The ABI has no such query, so this tries an empty append, which a poisoned
    /// log refuses.
    pub(super) fn is_poisoned(&mut self) -> Result<bool> {
        match self.append_batch(&[], Durability::Buffered.into(), 0) {
            Ok(_) => Ok(false),
            Err(Fault::Refused(error)) => Ok(error.kind() == ErrorKind::Poisoned),
            Err(broken) => Err(broken),
        }
    }

    pub(super) fn producer_last(&mut self, id: &[u8]) -> Result<Option<ProducerLast>> {
        let (ptr, len) = self.put(id)?;
        let result = self.scan(1, |exports| &exports.producer_last, (self.handle, ptr, len))?;
        let last = self.bytes(result)?;
        match abi::pair(last) {
            Some([sequence, offset]) => Ok(Some(ProducerLast::new(sequence, Offset(offset)))),
            None if last.is_empty() => Ok(None),
            None => Err(returned("a `producer_last` result that is not 16 bytes")),
        }
    }

    /// Returns the size of the guest's memory right after instantiation.
    pub(super) fn initial_bytes(&self) -> u64 {
        self.initial_bytes as u64
    }

    pub(super) fn read(&mut self, offset: Offset) -> Result<Record> {
        let at = self.offset_arg(offset)?;
        let result = self.call(|exports| &exports.read, (self.handle, at))?;
        // The guest has verified the checksum, so check only what makes the record safe to use.
        let (frame, mut end) = (self.bytes(result)?, 0);
        let record = Record::next_in(frame, &mut end).filter(|_| end == frame.len());
        let record = (record.unwrap_or(Err(Damaged::Length)))
            .map_err(|damaged| returned(format!("a damaged record: {damaged}")))?;
        if record.offset() != offset {
            let what = format!("record {} instead of record {offset}", record.offset());
            return Err(returned(what));
        }
        Ok(record.to_record())
    }

    /// Reads frames like [`Guest::read_batch`], but does not check them.
    pub(super) fn read_unchecked(&mut self, from: Offset, bytes_max: usize) -> Result<Bytes> {
        let at = self.offset_arg(from)?;
        let bytes_max = i32::try_from(bytes_max.min(BATCH_BYTES_MAX)).unwrap_or(i32::MAX);
        let params = (self.handle, at, bytes_max);
        let result = self.call(|exports| &exports.read_batch, params)?;
        Ok(Bytes::copy_from_slice(self.bytes(result)?))
    }

    pub(super) fn read_batch(&mut self, from: Offset, bytes_max: usize) -> Result<Frames> {
        let frames = self.read_unchecked(from, bytes_max)?;
        let (mut expected, mut at) = (from, 0);
        while let Some(record) = Record::next_in(&frames, &mut at) {
            // Record offsets must increase, though they may skip gaps.
            let Some(record) = record.ok().filter(|record| record.offset() >= expected) else {
                return Err(returned(format!("an invalid record at offset {expected}")));
            };
            expected = record.offset().next();
        }
        Ok(Frames::new(frames))
    }

    pub(super) fn truncate_before(&mut self, offset: Offset) -> Result<()> {
        if i64::try_from(offset.0).is_err() {
            // Do a no-op truncation (before offset 0) first, so that `ReadOnly` takes precedence over
            // `OffsetOutOfRange`, as in the native engine.
            self.done(|exports| &exports.truncate_before, (self.handle, 0))?;
        }
        let at = self.offset_arg(offset)?;
        self.done(|exports| &exports.truncate_before, (self.handle, at))
    }

    pub(super) fn truncate_after(&mut self, offset: Offset) -> Result<()> {
        // Clamp to `i64::MAX`. Call `next_offset` first, which fails if the log has records above that offset.
        let at = i64::try_from(offset.0).or_else(|_| self.next_offset().map(|_| i64::MAX))?;
        self.done(|exports| &exports.truncate_after, (self.handle, at))
    }

    pub(super) fn reset(&mut self) -> Result<()> {
        self.done(|exports| &exports.reset, self.handle)
    }

    pub(super) fn skip_to(&mut self, next: Offset, cause: GapCause) -> Result<()> {
        let Ok(to) = i64::try_from(next.0) else {
            let message =
                format!("offset {next} is above the wasm engine's maximum; use the native engine");
            return Err(Fault::Refused(
                proglog::Error::InvalidArgument(message).into(),
            ));
        };
        let cause = cause.code().cast_signed();
        self.done(|exports| &exports.skip_to, (self.handle, to, cause))?;
        self.appended(next, None);
        Ok(())
    }

    pub(super) fn enforce_retention_with(
        &mut self,
        retention: &Retention,
        now_ms: Option<u64>,
    ) -> Result<()> {
        let params = self.retention_args(retention, now_ms)?;
        let result = self.scan(1, |exports| &exports.enforce_retention, params)?;
        self.nothing(result)
    }

    pub(super) fn roll(&mut self) -> Result<()> {
        let result = self.scan(1, |exports| &exports.roll, self.handle)?;
        self.nothing(result)
    }

    pub(super) fn first_since(&mut self, timestamp_ms: u64) -> Result<Offset> {
        // Clamp: the ABI takes an `i64`.
        let timestamp_ms = i64::try_from(timestamp_ms).unwrap_or(i64::MAX);
        let result = self.scan(
            1,
            |exports| &exports.first_since,
            (self.handle, timestamp_ms),
        )?;
        self.offset(result)
    }

    /// Returns the offset at which the log would begin after [`Guest::enforce_retention_with`].
    pub(super) fn retained_from(
        &mut self,
        retention: &Retention,
        now_ms: Option<u64>,
    ) -> Result<Offset> {
        let params = self.retention_args(retention, now_ms)?;
        let result = self.scan(1, |exports| &exports.retained_from, params)?;
        self.offset(result)
    }

    /// Returns the log's configured retention for the time `now_ms`. Uses an [`AgeClock`] to avoid removing records too
    /// early if the host's clock is wrong.
    pub(super) fn retention_at(&mut self, now_ms: Option<u64>) -> Result<Retention> {
        let retention = self.options.retention.clone();
        let Some(wall_ms) = retention.age_max.and(now_ms) else {
            return Ok(retention);
        };
        let running = self.opened_at.elapsed();
        Ok(self.age_clock(wall_ms)?.guard(&retention, wall_ms, running))
    }

    /// Returns the age clock. The first call creates it from the log's records, or from `wall_ms` if they have no times.
    pub(super) fn age_clock(&mut self, wall_ms: u64) -> Result<&mut AgeClock> {
        if let Some(clock) = self.age_clock.take() {
            return Ok(self.age_clock.insert(clock));
        }
        let (offsets, running) = (self.lowest_offset()?..self.end()?, self.opened_at.elapsed());
        let (mut broken, mut has_times) = (None, false);
        let appended_ms = |offset| match broken.is_none().then(|| self.appended_ms(offset))? {
            Ok(appended_ms) => appended_ms.inspect(|_| has_times = true),
            Err(Fault::Refused(_)) => None,
            Err(fault) => {
                broken = Some(fault);
                None
            }
        };
        let mut clock = AgeClock::of_log(offsets, appended_ms, running);
        if !has_times {
            clock.now_ms(wall_ms, running);
        }
        broken.map_or(Ok(self.age_clock.insert(clock)), Err)
    }

    /// Returns a record's arrival time. An offset in a gap gets the time of the record before the gap.
    pub(super) fn appended_ms(&mut self, mut offset: Offset) -> Result<Option<u64>> {
        for _ in 0..Self::GAPS_SKIPPED_MAX {
            match self.read(offset) {
                Err(e) if e.is(ErrorKind::Gap) => {}
                read => return Ok(read?.appended_ms()),
            }
            match self.locate(offset)?.gap {
                Some(gap) if gap.first.0 > 0 => offset = Offset(gap.first.0 - 1),
                _ => break,
            }
        }
        Ok(None)
    }

    /// Returns how far the clock is ahead, like [`proglog::Log::clock_ahead`].
    pub(super) fn clock_ahead(&self) -> Option<Duration> {
        self.age_clock.as_ref()?.ahead()
    }

    fn retention_args(
        &mut self,
        retention: &Retention,
        now_ms: Option<u64>,
    ) -> Result<(i32, i64, i64, i64)> {
        let mut bytes_max = retention.bytes_max;
        if let Some(limit) = bytes_max.filter(|_| bytes_max == self.options.retention.bytes_max)
            && self.options.reduced_segment_bytes().is_some()
        {
            // The module does not know that large segments are spared, so give it the size of all that stay.
            let mut segments = self.segments()?;
            // A segment that the module could not open has the size 0. Too small a sum would remove records.
            let files = self.store.data().directory.host();
            for segment in segments
                .iter_mut()
                .filter(|it| it.store_bytes == 0 && it.next > it.base)
            {
                let name = format!("{}.store", segment.base);
                let bytes = files.open(&name, Access::Read).and_then(|it| it.len());
                let path = self.directory.join(name);
                segment.store_bytes =
                    bytes.map_err(|e| Fault::Refused(failed("open", &path, &e)))?;
            }
            let sizes = || segments.iter().rev().map(|it| it.store_bytes);
            let kept = Retention::segments_kept::<Fault>(limit, true, sizes().map(Ok))?;
            bytes_max = Some(sizes().take(kept).fold(0, u64::saturating_add));
        }
        // The guest reads 0 as "no limit", so pass an actual limit of 0 as 1. This removes the same segments, because
        // no store file is one byte long and every segment is soon older than a millisecond. A limit above `i64::MAX`
        // can never be reached, so pass it as 0.
        let bound = |it: Option<u128>| it.map_or(0, |it| i64::try_from(it.max(1)).unwrap_or(0));
        Ok((
            self.handle,
            bound(bytes_max.map(u128::from)),
            bound(retention.age_max.map(|age| age.as_millis())),
            time_arg(now_ms),
        ))
    }

    pub(super) fn refresh(&mut self) -> Result<()> {
        self.done(|exports| &exports.refresh, self.handle)
    }

    pub(super) fn close(&mut self) -> Result<()> {
        self.done(|exports| &exports.close, self.handle)
    }

    pub(super) fn lowest_offset(&mut self) -> Result<Offset> {
        let result = self.call(|exports| &exports.lowest_offset, self.handle)?;
        self.offset(result)
    }

    pub(super) fn next_offset(&mut self) -> Result<Offset> {
        let result = self.call(|exports| &exports.next_offset, self.handle)?;
        self.offset(result)
    }

    /// Like [`Guest::next_offset`], but returns `u64::MAX` if the offset is too high for the module to report.
    pub(super) fn end(&mut self) -> Result<Offset> {
        match self.next_offset() {
            Err(e) if e.is(ErrorKind::InvalidArgument) => Ok(Offset(u64::MAX)),
            next => next,
        }
    }

    pub(super) fn durable_offset(&mut self) -> Result<Offset> {
        let result = self.call(|exports| &exports.durable_offset, self.handle)?;
        self.offset(result)
    }

    pub(super) fn locate(&mut self, offset: Offset) -> Result<Location> {
        let at = self.offset_arg(offset)?;
        let result = self.call(|exports| &exports.locate, (self.handle, at))?;
        abi::place_of(self.bytes(result)?).ok_or_else(|| returned("an invalid location"))
    }

    pub(super) fn recovery_report(&mut self) -> Result<Report> {
        let result = self.call(|exports| &exports.recovery_report, self.handle)?;
        self.json(result)
    }

    pub(super) fn segments(&mut self) -> Result<Vec<SegmentSummary>> {
        let result = self.call(|exports| &exports.segments, self.handle)?;
        self.json(result)
    }

    #[cfg(all(test, target_os = "linux", target_env = "gnu"))]
    pub(super) fn sync_counter(&self) -> Arc<AtomicU64> {
        Arc::clone(&self.store.data().files.guest_syncs)
    }

    #[cfg(test)]
    pub(super) fn overwrite_memory(&mut self, byte: u8) {
        self.memory.data_mut(&mut self.store).fill(byte);
    }
}
