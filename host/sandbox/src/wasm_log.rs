//! The sandbox as an [`Engine`] that reopens its log after a failure, as the native engine does.

use std::{
    ops::Range,
    path::Path,
    sync::{Arc, Mutex, atomic::Ordering::Relaxed},
    time::Duration,
};

use proglog::{
    AppendOptions, GapCause, NewRecord, Next, Offset, Options, Record,
    format::Frames,
    report::{Location, Report, SegmentSummary},
    storage::{Backend, FsBackend, Limitation},
};
use proglog_engine::{
    Engine, Mode, Records, Result, Subscription, forward, lock,
    native::fallible,
    outage::OutageReporter,
    reopening::{Followed, OpenLog, Opener, Reopening},
};

use crate::{
    guest::{Fault, Guest, Limits, Sandbox},
    runner::Runner,
    sandboxed::{self, Log},
};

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
/// fails with [`ErrorKind::Trapped`](crate::ErrorKind::Trapped). If buffered records were lost, their offsets become a gap, and the next `sync` or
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
    pub(crate) inner: Reopening<SandboxOpener>,
}

impl WasmLog {
    /// Opens the log in a directory. In [`Mode::Write`] the directory is created if it is missing, and it stays locked
    /// until the log is closed or dropped. In [`Mode::Read`] nothing is ever written.
    ///
    /// [`Options::verify`] has no effect, because the module checks every record that it
    /// reads. [`Options::open_segments_max`] is limited to 64.
    ///
    /// # Errors
    ///
    /// Returns the errors of [`proglog::Log::open`] and [`proglog::Log::open_read_only`], and [`ErrorKind::Trapped`](crate::ErrorKind::Trapped) if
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
            FsBackend::make_directory(directory.as_ref())?;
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
        Ok(Sandbox::check_options(options)?)
    }

    /// Like [`WasmLog::open_with_limits`], but fails if the directory is missing.
    #[doc(hidden)]
    pub fn open_existing(
        directory: &Path,
        mode: Mode,
        options: Options,
        limits: Limits,
    ) -> Result<Self> {
        Self::open_in(Sandbox::new(directory, &options, limits)?, mode, options)
    }

    pub(crate) fn open_in(sandbox: Sandbox, mode: Mode, options: Options) -> Result<Self> {
        let locked = Mutex::default();
        let inner = Reopening::open(SandboxOpener { sandbox, locked }, mode, options)?;
        Ok(Self { inner })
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
        let counts = Arc::clone(&self.inner.opener().sandbox.call_counts);
        move || counts.get()
    }

    fn query<T>(&self, call: impl FnOnce(&Log) -> proglog::Result<T>) -> Result<T> {
        self.inner.query(|log| Ok(call(log)?))
    }

    fn change<T>(&self, call: impl FnOnce(&Log) -> proglog::Result<T>) -> Result<T> {
        self.inner.change(|log| Ok(call(log)?))
    }

    /// Asks the guest itself, because the methods of [`Log`] that cannot fail would hide a trap.
    pub(crate) fn call<T>(&self, call: impl FnOnce(&mut Guest) -> Result<T, Fault>) -> Result<T> {
        self.inner.query(|log| ask(log, call))
    }
}

impl Engine for WasmLog {
    forward!(lifecycle);
    forward!(reads to Self::query);
    forward!(retention to Self::change);
    forward!(long work to Self::query, Self::change);
    forward!(to Self::change { fn append_frames(frames: Frames) -> (); });
    forward!(to Self::call {
        fn lowest_offset() -> Offset;
        fn next_offset() -> Offset;
        fn durable_offset() -> Offset;
        fn segments() -> Vec<SegmentSummary>;
    });

    fn recovery_report(&self) -> Result<Report> {
        self.query(|log| Ok(log.recovery_report()))
    }

    fn truncate_after(&self, offset: Offset) -> Result<()> {
        (self.inner).truncate_followed(offset.next(), |log| log.truncate_after(offset))
    }

    fn reset(&self) -> Result<()> {
        self.inner.truncate_followed(Offset(0), Log::reset)
    }

    fn visit_records(
        &self,
        offsets: Range<Offset>,
        bytes_hint: usize,
        visit: &mut dyn FnMut(&Record<&[u8]>) -> bool,
    ) {
        // Do not hold the log while `visit` runs, because closing or reopening it would wait for this call.
        let runner = (self.inner.writable()).and_then(|log| Ok(Arc::clone(log.runner()?)));
        if let Ok(runner) = runner {
            runner.visit_records(offsets, bytes_hint, visit);
        }
    }

    fn scan(&self, from: Offset) -> Records<'_> {
        self.inner.scan(from)
    }

    fn subscribe(&self, from: Offset) -> Box<dyn Subscription + Send + '_> {
        self.inner.subscribe(from)
    }

    fn clock_ahead(&self) -> Option<Duration> {
        self.call(Guest::clock_ahead).ok()?
    }

    fn bytes_read(&self) -> Option<u64> {
        Some(
            self.inner
                .log()
                .ok()?
                .runner()
                .ok()?
                .directory()
                .bytes_read(),
        )
    }

    fn memory_bytes(&self) -> u64 {
        let grown = |log: Arc<Log>| Ok(log.runner()?.grown_bytes.load(Relaxed));
        self.inner.log().and_then(grown).unwrap_or(0)
    }

    fn limitations(&self) -> Vec<Limitation> {
        self.inner.log().map_or(Vec::new(), |log| log.limitations())
    }

    fn generation(&self) -> u64 {
        self.inner.generation()
    }
}

fn ask<T>(log: &Log, call: impl FnOnce(&mut Guest) -> Result<T, Fault>) -> Result<T> {
    Ok(log.runner()?.call(call)?)
}

impl Drop for WasmLog {
    fn drop(&mut self) {
        // Leave a gap for the records that a trap has lost.
        self.inner.notice_trap();
    }
}

pub(crate) struct SandboxOpener {
    pub(crate) sandbox: Sandbox,
    /// The directory from a trap until the log is open again. Another writer would reuse the offsets of lost records.
    locked: Mutex<Option<Arc<FsBackend>>>,
}

impl Opener for SandboxOpener {
    type Log = Log;

    fn directory(&self) -> &Path {
        &self.sandbox.directory
    }

    fn open(&self, mode: Mode, options: &Options) -> Result<Log> {
        let open = |locked| {
            Log::of(Runner::open(
                self.sandbox.clone(),
                mode,
                options.clone(),
                locked,
            )?)
        };
        if mode == Mode::Read {
            return Ok(open(None)?);
        }
        let mut locked = lock(&self.locked);
        locked.take_if(|files| matches!(files.is_in_place(), Ok(false)));
        Ok(open(locked.clone()).inspect(|_| *locked = None)?)
    }

    fn take_over(&self, trapped: &Log) {
        *lock(&self.locked) = trapped.runner().ok().and_then(|it| it.hand_over());
    }

    fn unlock(&self) {
        lock(&self.locked).take().inspect(|files| files.release());
    }
}

#[doc(hidden)]
impl OpenLog for Log {
    forward!(to fallible {
        fn skip_to_because(next: Offset, cause: GapCause) -> ();
        fn sync() -> ();
        fn read(offset: Offset) -> Record;
        fn locate(offset: Offset) -> Location;
        fn check_poisoned() -> ();
    });
    forward!(to ask {
        fn lowest_offset() -> Offset;
        fn durable_offset() -> Offset;
    });

    fn next_offset(&self) -> Result<Offset> {
        // The reopened log must not reuse the offsets of buffered records, even if no guest can be started now.
        match (ask(self, Guest::end), self.runner()?.lost_end()) {
            (Ok(end), lost_end) => Ok(end.max(lost_end)),
            (Err(error), Offset(0)) => Err(error),
            (Err(_), lost_end) => Ok(lost_end),
        }
    }

    fn append(&self, records: &[NewRecord<'_>], how: AppendOptions) -> Result<Range<Offset>> {
        Ok(self.runner()?.append(records, how)?)
    }

    fn has_trapped(&self) -> bool {
        self.runner().is_ok_and(|runner| runner.has_trapped())
    }

    fn close(self) -> Result<()> {
        Ok(Log::close(self)?)
    }
}

#[doc(hidden)]
impl Followed for Log {
    type Subscription = sandboxed::Subscription;

    fn subscribe(&self, from: Offset) -> Self::Subscription {
        Log::subscribe(self, from)
    }

    fn resubscribe(&self, from: Offset) -> Self::Subscription {
        Log::resubscribe(self, from)
    }

    #[inline]
    fn try_next(subscription: &mut Self::Subscription) -> Result<Next> {
        Ok(subscription.try_next()?)
    }
}
