//! Runs a log in a wasm module under wasmtime.
//!
//! Start with [`sandboxed::Log`], which has the API of [`proglog::Log`]. [`WasmLog`] is the same sandbox as an
//! [`Engine`] that reopens itself after a failure, as the server needs.

mod changes;
mod closing;
mod cursor;
mod descriptors;
mod guest;
mod guest_log;
mod lazy;
mod long_work;
mod read_pool;
mod removals;
pub mod sandboxed;
mod scan;
mod store_reader;
mod subscription;
#[cfg(test)]
#[allow(unsafe_code, reason = "as in `module`")]
mod tests;
mod timer;
mod turns;
mod wasi;

use std::{
    iter,
    ops::Range,
    path::Path,
    sync::atomic::{AtomicU64, Ordering::Relaxed},
    time::Duration,
};

use proglog::{
    NewRecord, Offset, Options, Record, Retention,
    format::Frames,
    report::Location,
    storage::{Backend, Limitation},
};
pub use proglog_engine::{Engine, Error, ErrorKind, Mode, Records, Result, Subscription};
use proglog_engine::{
    forward,
    outage::OutageReporter,
    reopening::{OpenLog, Reopening},
    scan::until_error,
};

#[doc(hidden)]
pub use self::read_pool::disable_read_pools;
use self::{
    guest::{Contract, Fault, Guest, GuestOpener},
    guest_log::{GuestLog, Runner},
    removals::Removals,
    scan::WasmScan,
    store_reader::StoreReader,
    subscription::WasmSubscription,
};

/// How many guests of this process were discarded and restarted.
#[doc(hidden)]
pub static RESTARTS: AtomicU64 = AtomicU64::new(0);

/// A log that runs in a sandbox: a wasm module that can access the log's directory and nothing else. It has no clock,
/// no environment and no network, and its memory and time are limited.
///
/// The log is `Send` and `Sync`. Threads that append at the same time share a sync, and other calls run during it.
/// On a writable log, threads that often wait for each other in [`Engine::read`] get read-only instances of their own.
/// Otherwise calls run one at a time. On a writable log, long operations (compaction, redaction, removal of old segments, verification,
/// producer search) run in steps, and other calls can run between the steps.
///
/// A module that traps, returns
/// invalid data or exceeds its time limit is discarded, and the log is reopened in a new instance. The interrupted call
/// fails with [`ErrorKind::Trapped`]. If buffered records were lost, their offsets become a gap, and the next `sync` or
/// `close` fails too. Opening or reopening a log takes milliseconds.
///
/// After a failed write or sync, the log is reopened before its next change. A forked child
/// must open a writable log again, as [`proglog::Log::open`] describes.
///
/// ```
/// use proglog::{NewRecord, Offset, Options};
/// use proglog_sandbox::{Engine, Mode, WasmLog};
///
/// # let directory = tempfile::tempdir()?;
/// # let directory = directory.path();
/// let log = WasmLog::open(directory, Mode::Write, Options::new())?;
/// let offsets = log.append_batch(&[NewRecord::new("hello")])?;
/// assert_eq!(offsets, Offset(0)..Offset(1));
/// assert_eq!(log.read(Offset(0))?.value(), b"hello");
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
pub struct WasmLog {
    inner: Reopening<GuestOpener>,
    mode: Mode,
    /// The next offset that a read-only log had when it was last observed.
    observed_end: AtomicU64,
}

/// Limits on the resources of a module.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Limits {
    /// Maximum size of the memory of all instances of a log, in bytes, at most 4 GiB. An append needs a few times the
    /// size of its records. Random reads cache up to 512 KiB of positions for each open segment, so with a small limit,
    /// also lower [`Options::open_segments_max`].
    pub memory_bytes_max: u64,
    /// Maximum duration of a call, which is checked ten times a second. Opening, verifying, compacting and enforcing
    /// retention may take longer, in proportion to the size of the directory.
    pub call_timeout: Duration,
}

impl Limits {
    /// Returns the default limits for these options. The memory limit is four times the maximum record size, clamped to
    /// between 1 GiB and 4 GiB. The call timeout is one minute.
    #[must_use]
    pub fn of(options: &Options) -> Self {
        let records_bytes = options.record_bytes_max.saturating_mul(4);
        Self {
            memory_bytes_max: records_bytes.clamp(1 << 30, 1 << 32),
            call_timeout: Duration::from_secs(60),
        }
    }
}

impl WasmLog {
    /// Opens the log in a directory. In [`Mode::Write`] the directory is created if it is missing, and it stays locked
    /// until the log is closed or dropped. In [`Mode::Read`] nothing is ever written.
    ///
    /// A thread named `proglog-sync` implements [`Options::sync_interval`]; it starts on first use.
    /// [`Options::retention`] is enforced by each append that begins a new segment, before it returns. With a maximum
    /// age, it is also enforced on opening, and from time to time by a thread named `proglog-retain`.
    /// [`Options::verify`] has no effect, because it applies only to memory-mapped files, which the module does not
    /// use. [`Options::open_segments_max`] is limited to 64.
    ///
    /// # Errors
    ///
    /// Returns the errors of [`proglog::Log::open`] and [`proglog::Log::open_read_only`], and [`ErrorKind::Trapped`] if
    /// the module cannot be run.
    pub fn open(directory: impl AsRef<Path>, mode: Mode, options: Options) -> Result<Self> {
        let limits = Limits::of(&options);
        Self::open_with_limits(directory, mode, options, limits)
    }

    /// Opens the log like [`WasmLog::open`], but with the given limits instead of those of [`Limits::of`].
    ///
    /// # Errors
    ///
    /// Returns the errors of [`WasmLog::open`].
    pub fn open_with_limits(
        directory: impl AsRef<Path>,
        mode: Mode,
        options: Options,
        limits: Limits,
    ) -> Result<Self> {
        if mode == Mode::Write {
            Self::check_options(&options)?;
            proglog::storage::FsBackend::make_directory(directory.as_ref())?;
        }
        Self::open_existing(directory.as_ref(), mode, options, limits)
    }

    /// Appends one record, like [`proglog::Log::append`]. Returns its offset once the record is as durable as
    /// [`Options::durability`] requires. [`Engine`] has the methods for batches and for other options.
    ///
    /// # Errors
    ///
    /// Those of [`Engine::append_batch`].
    ///
    /// # Example
    ///
    /// ```
    /// # let directory = tempfile::tempdir()?;
    /// use proglog::Options;
    /// use proglog_sandbox::{Engine, Mode, WasmLog};
    ///
    /// let log = WasmLog::open(&directory, Mode::Write, Options::new())?;
    /// let offset = log.append("paid")?;
    /// assert_eq!(log.read(offset)?.value(), b"paid");
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn append<'a>(&self, record: impl Into<NewRecord<'a>>) -> Result<Offset> {
        Ok(self.append_batch(&[record.into()])?.start)
    }

    /// Fails if this engine cannot open a log with these options. Call it before creating a log's directory.
    #[doc(hidden)]
    pub fn check_options(options: &Options) -> Result<()> {
        options.validate()?;
        let (initial, max) = (options.initial_offset, i64::MAX);
        if initial.0 > max.cast_unsigned() {
            let message = format!(
                "initial_offset {initial} is above the wasm engine's maximum of {max}; use the native engine"
            );
            return Err(Error::new(ErrorKind::InvalidArgument, message));
        }
        Ok(())
    }

    /// Like [`WasmLog::open_with_limits`], but fails if the directory is missing.
    #[doc(hidden)]
    pub fn open_existing(
        directory: &Path,
        mode: Mode,
        options: Options,
        limits: Limits,
    ) -> Result<Self> {
        let opener = GuestOpener::of_log(directory, &options, limits, Contract::Engine)?;
        Self::open_with(opener, mode, options)
    }

    fn open_with(opener: GuestOpener, mode: Mode, options: Options) -> Result<Self> {
        Ok(Self {
            inner: Reopening::open(opener, mode, options)?,
            mode,
            observed_end: AtomicU64::default(),
        })
    }

    #[doc(hidden)]
    pub fn report_to(&self, reporter: OutageReporter) {
        self.inner.report_to(reporter);
    }

    /// Returns a function that reports how often this log has called the exports `append` and `read`, in that order.
    /// The function keeps working after the log has been moved into a server.
    #[cfg(feature = "test-guests")]
    #[doc(hidden)]
    pub fn call_counter(&self) -> impl Fn() -> [u64; 2] + use<> {
        let counts = std::sync::Arc::clone(&self.inner.opener().call_counts);
        move || counts.get()
    }

    fn removals(&self) -> &Removals {
        &self.inner.opener().removals
    }

    /// Returns a number that increases whenever records that the host has read earlier may be outdated.
    #[inline]
    fn version(&self) -> u64 {
        self.removals().count() + self.inner.generation()
    }

    /// Returns the log's next offset. If a read-only log has become shorter, reports the truncation to subscriptions.
    fn observe_end(&self, guest: &mut Guest) -> Result<Offset, Fault> {
        let end = guest.end()?;
        if self.mode == Mode::Read && end.0 < self.observed_end.swap(end.0, Relaxed) {
            self.removals().note_truncation(end);
        }
        Ok(end)
    }

    /// Returns whether a [`sandboxed::Log`] is closed, and fails if it is poisoned. Either way it gets no more records.
    fn has_ended(&self) -> Result<bool> {
        match self.inner.opener().contract {
            Contract::Engine => Ok(false),
            Contract::Library => self.work(Runner::has_ended),
        }
    }

    fn call<T>(&self, call: impl FnOnce(&mut Guest) -> Result<T, Fault>) -> Result<T> {
        self.inner.log()?.call(call)
    }

    fn work<T>(&self, work: impl FnOnce(&Runner) -> Result<T>) -> Result<T> {
        work(&self.inner.log()?.runner)
    }

    fn changing_work<T>(&self, work: impl FnOnce(&Runner) -> Result<T>) -> Result<T> {
        self.inner.change(|log| work(&log.runner))
    }
}

impl Engine for WasmLog {
    forward!(lifecycle);
    forward!(to Self::call {
        fn read_batch(from: Offset, bytes_max: usize) -> Frames;
        fn first_since(timestamp_ms: u64) -> Offset;
        fn locate(offset: Offset) -> Location;
    });
    forward!(to Self::work {
        fn read(offset: Offset) -> Record;
        fn retained_from(retention: &Retention, now_ms: Option<u64>) -> Offset;
    });
    forward!(summaries to Self::call);
    forward!(retention to Self::changing_work);
    forward!(long work to Self::work, Self::changing_work);

    fn truncate_after(&self, offset: Offset) -> Result<()> {
        let truncate = |log: &GuestLog| log.runner.truncate_after(offset);
        self.inner.truncate(offset.next(), truncate)
    }

    fn reset(&self) -> Result<()> {
        self.inner.truncate(Offset(0), |log| log.runner.reset())
    }

    fn refresh(&self) -> Result<()> {
        if self.mode == Mode::Write {
            return self.call(Guest::refresh);
        }
        self.call(|guest| self.observe_end(guest))?;
        // A guest is confined to the directory that was opened for it, so a replaced directory needs a new guest.
        let is_replaced =
            |log: &GuestLog| matches!(log.runner.directory.host().is_in_place(), Ok(false));
        self.inner.reopen_reader_if(is_replaced)?;
        self.call(|guest| {
            // The guest does not report whether the writer has removed anything.
            self.removals().note();
            guest.refresh()?;
            self.observe_end(guest).map(drop)
        })?;
        self.inner.opener().changes.note();
        Ok(())
    }

    fn append_frames(&self, frames: Frames) -> Result<()> {
        self.inner.change(|log| log.append_frames(&frames))
    }

    fn visit_records(
        &self,
        offsets: Range<Offset>,
        bytes_hint: usize,
        visit: &mut dyn FnMut(&Record<&[u8]>) -> bool,
    ) {
        StoreReader::visit(self, offsets, bytes_hint, visit);
    }

    fn scan(&self, from: Offset) -> Records<'_> {
        match WasmScan::new(self, from) {
            Ok(scan) => until_error(scan.fuse()),
            Err(error) => Box::new(iter::once(Err(error))),
        }
    }

    fn subscribe(&self, from: Offset) -> Box<dyn Subscription + Send + '_> {
        Box::new(WasmSubscription::new(self, from))
    }

    fn clock_ahead(&self) -> Option<Duration> {
        self.call(|guest| Ok(guest.clock_ahead())).ok()?
    }

    fn bytes_read(&self) -> Option<u64> {
        Some(self.inner.log().ok()?.runner.directory.bytes_read())
    }

    fn memory_bytes(&self) -> u64 {
        let log = self.inner.log();
        log.map_or(0, |log| log.runner.memory_bytes.load(Relaxed))
    }

    fn limitations(&self) -> Vec<Limitation> {
        let log = self.inner.log();
        log.map_or(Vec::new(), |log| log.runner.directory.host().limitations())
    }

    fn generation(&self) -> u64 {
        self.inner.generation() + self.inner.opener().restarts.load(Relaxed)
    }
}

impl Drop for WasmLog {
    fn drop(&mut self) {
        // Close only a healthy log, so that dropping never starts a new guest. Ignore errors: callers who need them use
        // `close`.
        if let Some(log) = self.inner.take().filter(GuestLog::is_healthy) {
            let _ = log.close();
        }
    }
}
