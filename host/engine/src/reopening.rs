//! Reopens a log after a failed write or sync. The native and wasm engines share this module.
//!
//! The call that fails returns its error. The next call that changes the log reopens it first, at most once per
//! [`PAUSE`]. Until reopening succeeds, reads go to the failed log, or to the same directory opened read-only. They
//! fail if an interrupted reset has left nothing to open.
//!
//! A trap of the wasm module says nothing about the disk, so the call that meets it reopens the log at once. The next
//! sync or close reports the records that it has lost.

mod directory;
mod following;

use std::{
    collections::BTreeMap,
    ops::Range,
    path::Path,
    sync::{
        Arc, Mutex, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard,
        atomic::{AtomicBool, AtomicU64, Ordering::SeqCst},
    },
    thread,
    time::{Duration, Instant},
};

use proglog::{
    AppendOptions, Durability, GapCause, NewRecord, Offset, Options, Record,
    embed::system::OwningProcess, report::Location,
};

pub use self::following::Followed;
pub(crate) use self::following::check_start;
use crate::{
    Error, ErrorKind, Mode, Result, lock,
    outage::{Outage, OutageReporter, Recovered, cause_of, describe_offsets},
};

/// The minimum time between two attempts to reopen a log.
pub const PAUSE: Duration = Duration::from_secs(1);
/// How long to wait for the directory lock, which the failed log holds until its running calls end.
const LOCKED_MAX: Duration = Duration::from_secs(2);
/// How often to poll when waiting for a condition that sends no notification.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Opens the log in one directory. [`Reopening`] accesses files and the clock only through this trait. The default
/// methods use the real file system and clock.
pub trait Opener: Send + Sync {
    type Log: OpenLog;

    fn directory(&self) -> &Path;
    /// Opens the log. Must not create the directory, which may have been moved or unmounted.
    fn open(&self, mode: Mode, options: &Options) -> Result<Self::Log>;
    /// Closes a log that [has trapped](OpenLog::has_trapped), although calls may still wait for a sync. Keeps its lock
    /// on the directory for the next log that is opened for writing.
    fn take_over(&self, _trapped: &Self::Log) {}
    /// Releases the lock of [`Opener::take_over`], if no log has got it.
    fn unlock(&self) {}
    /// Fails if the directory no longer contains a log. Opening such a directory would create an empty log.
    fn require_log(&self) -> Result<()> {
        directory::require_log(self.directory())
    }
    /// Returns whether the directory is known to have no store, as in the middle of a reset.
    fn has_no_store(&self) -> bool {
        directory::has_no_store(self.directory())
    }
    /// Fails if another program is changing the log's files, for example to restore a backup.
    fn require_quiet(&self) -> Result<()> {
        directory::require_quiet(self.directory())
    }
    /// Fails if the disk does not accept writes.
    fn probe(&self) -> Result<()> {
        directory::probe(self.directory())
    }
    fn now(&self) -> Instant {
        Instant::now()
    }
    fn sleep(&self, duration: Duration) {
        thread::sleep(duration);
    }
}

/// One open instance of a log, used until it fails or is closed. Dropping it releases the directory's lock.
pub trait OpenLog: Send + Sync {
    fn append(&self, records: &[NewRecord<'_>], options: AppendOptions) -> Result<Range<Offset>>;
    fn skip_to_because(&self, next: Offset, cause: GapCause) -> Result<()>;
    fn sync(&self) -> Result<()>;
    fn read(&self, offset: Offset) -> Result<Record>;
    fn locate(&self, offset: Offset) -> Result<Location>;
    fn lowest_offset(&self) -> Result<Offset>;
    fn next_offset(&self) -> Result<Offset>;
    fn durable_offset(&self) -> Result<Offset>;
    /// Fails if the log takes no more appends. Called before every change, so it must be cheap.
    fn check_poisoned(&self) -> Result<()>;
    /// Returns whether the log is poisoned because its wasm module was discarded. Must be cheap too.
    fn has_trapped(&self) -> bool {
        false
    }
    fn close(self) -> Result<()>;
}

/// How to handle the offsets of lost records when the log is reopened.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum LostOffsets {
    /// Leaves a gap, because readers may have seen the records.
    Skip,
    /// Reuses the offsets for later records. Used when a command exits: the command reports the log's next offset, and
    /// its next run continues from that offset.
    Reuse,
}

/// A log that is reopened after a failure. Calls run concurrently if the underlying log supports concurrency.
pub struct Reopening<O: Opener> {
    /// The process that has opened the log for writing.
    owner: Option<OwningProcess>,
    state: RwLock<State<O::Log>>,
    opener: O,
    options: Options,
    outage: Outage,
    /// How many times the log was replaced. Changed only while `state` is locked for writing.
    generation: AtomicU64,
    /// The earliest time of the next attempt to reopen. Locked while the log is reopened or closed.
    retry_at: Mutex<Option<Instant>>,
    /// Whether every append waits for a sync.
    syncs_all: AtomicBool,
    /// If a truncation has failed halfway, the lowest offset at which the log may now end. Otherwise `u64::MAX`.
    truncated_from: AtomicU64,
    /// Held from the start of a truncation until it is recorded. Lock it before `state`.
    truncating: Mutex<()>,
}

struct State<L> {
    /// Shared with running calls. `None` once the log is closed, and while it is reopened after a reset left no store.
    log: Option<Arc<L>>,
    poison: Option<Poison>,
    /// The lowest next offset of each generation that reuses offsets, because its files were replaced or it was truncated.
    shortened: BTreeMap<u64, Offset>,
    /// The generation of the last log that was opened to take changes. Earlier logs are outdated.
    changed_in: u64,
    /// The offsets of the buffered records that a trap has last lost, until a sync or close reports them.
    lost: Option<Range<Offset>>,
}

/// The reason the log rejects appends. It applies until the log is reopened.
#[derive(Clone)]
struct Poison {
    cause: String,
    is_trap: bool,
    /// Why the last attempt to reopen failed.
    refusal: Option<String>,
    /// The records that the failed log had acknowledged. Set when that log is replaced by a read-only log.
    acknowledged: Option<Acknowledged>,
}

/// The records that a log had acknowledged before it failed.
#[derive(Clone)]
struct Acknowledged {
    durable: Offset,
    next: Offset,
    /// The last durable record, if it was readable. Used to detect whether the log was replaced by a different log of
    /// the same length.
    last: Option<Record>,
}

impl<O: Opener> Reopening<O> {
    pub fn open(opener: O, mode: Mode, options: Options) -> Result<Self> {
        options.validate()?;
        Ok(Self {
            owner: (mode == Mode::Write).then(OwningProcess::default),
            state: RwLock::new(State {
                log: Some(Arc::new(opener.open(mode, &options)?)),
                poison: None,
                shortened: BTreeMap::new(),
                changed_in: 0,
                lost: None,
            }),
            outage: Outage::new(opener.directory()),
            opener,
            options,
            generation: AtomicU64::default(),
            retry_at: Mutex::default(),
            syncs_all: AtomicBool::default(),
            truncated_from: AtomicU64::new(u64::MAX),
            truncating: Mutex::default(),
        })
    }

    pub fn report_to(&self, reporter: OutageReporter) {
        self.outage.report_to(reporter);
    }

    /// Returns whether this is a forked child's copy of a writable log.
    #[inline]
    pub fn is_inherited(&self) -> bool {
        self.owner.is_some_and(|it| !it.is_current())
    }

    /// Fails if the log [is inherited](Self::is_inherited). Every call must pass this before it takes a lock.
    #[inline]
    pub fn check_owner(&self) -> proglog::Result<()> {
        self.owner.map_or(Ok(()), OwningProcess::check)
    }

    pub fn opener(&self) -> &O {
        &self.opener
    }

    pub fn durability(&self) -> Durability {
        self.options.durability
    }

    pub fn generation(&self) -> u64 {
        self.generation.load(SeqCst)
    }

    /// Records a truncation for the subscriptions that have not moved to the reopened log yet.
    fn note_truncation(&self, next: Offset) {
        let (mut state, generation) = (self.state_mut(), self.generation());
        let lowest = state.shortened.entry(generation).or_insert(next);
        *lowest = next.min(*lowest);
    }

    /// Returns the current log, for calls that change nothing.
    pub fn log(&self) -> Result<Arc<O::Log>> {
        self.check_owner()?;
        self.state().log()
    }

    /// Runs `call`, which changes nothing. After a trap, it runs in the reopened log, unless reopening has failed.
    #[inline]
    pub fn query<T>(&self, call: impl FnOnce(&O::Log) -> Result<T>) -> Result<T> {
        self.check_owner()?;
        let mut state = self.state();
        if state.has_trapped() && state.poison.as_ref().is_none_or(|it| it.refusal.is_none()) {
            drop(state);
            let _ = self.reopen();
            state = self.state();
        }
        let log = state.log();
        drop(state);
        let result = call(&*log?);
        result.map_err(|e| self.recover_from(e))
    }

    /// Reopens the log after a trap that no call has met, such as one of a timer.
    pub fn notice_trap(&self) {
        let _ = self.query(|_| Ok(()));
    }

    /// Returns the current log, unless a call has reported that it failed.
    pub fn writable(&self) -> Result<Arc<O::Log>> {
        self.check_owner()?;
        let state = self.state();
        match &state.poison {
            Some(poison) => Err(poison.error()),
            None => state.log(),
        }
    }

    pub fn append(&self, records: &[NewRecord<'_>], how: AppendOptions) -> Result<Range<Offset>> {
        let durability = how.durability.unwrap_or(self.options.durability);
        let offsets = self.change(|log| {
            let offsets = log.append(records, how)?;
            // Read `syncs_all` after the append. If the flag is set after this read, `sync_from_now_on` syncs these
            // records.
            if durability != Durability::Synced && self.syncs_all.load(SeqCst) {
                log.sync()?;
            }
            Ok(offsets)
        })?;
        self.outage.appended();
        Ok(offsets)
    }

    /// Runs `call`, which changes the log. Reopens the log first if an earlier call reported a failure.
    pub fn change<T>(&self, call: impl FnOnce(&O::Log) -> Result<T>) -> Result<T> {
        let healthy = self.writable().ok().filter(|log| !log.has_trapped());
        let result = self.run(&healthy.map_or_else(|| self.reopen(), Ok)?, call);
        result.map_err(|e| self.recover_from(e))
    }

    /// Like [`Reopening::change`], for a call that removes all records at or above `from`. If it fails halfway, these
    /// records do not count as lost.
    fn truncate(&self, from: Offset, call: impl FnOnce(&O::Log) -> Result<()>) -> Result<()> {
        self.change(|log| {
            let _truncating = lock(&self.truncating);
            let kept = kept_by_cut(log, from)?;
            // A log hides the records before it removes any.
            let has_begun = || Ok::<_, Error>(log.next_offset()? <= log.lowest_offset()?.max(from));
            call(log).inspect_err(|error| {
                let may_have_cut = match log.has_trapped() {
                    true => error.kind() == ErrorKind::Trapped,
                    false => log.check_poisoned().is_err() && has_begun().unwrap_or(true),
                };
                if may_have_cut {
                    self.truncated_from.fetch_min(kept.0, SeqCst);
                }
            })
        })
    }

    /// Syncs the log. Does not reopen it after a failed write or sync, because syncing the reopened log would not make
    /// the failed log's records durable.
    pub fn sync(&self) -> Result<()> {
        self.reopen_if_trapped()?;
        let synced = self.run(&self.writable()?, OpenLog::sync);
        synced.map_err(|e| self.recover_from(e))?;
        self.report_loss()
    }

    pub fn sync_from_now_on(&self) -> Result<()> {
        self.syncs_all.store(true, SeqCst);
        self.sync()
    }

    /// Makes a best-effort check that an append would succeed, without appending anything.
    pub fn check(&self) -> Result<()> {
        self.notice_background_failure();
        self.change(|_| Ok(()))?;
        if self.outage.is_on() {
            self.opener.probe()?;
        }
        Ok(())
    }

    /// Waits for running calls and closes the log. Fails if records are lost and no gap shows it.
    pub fn close(&self, lost_offsets: LostOffsets) -> Result<()> {
        if self.is_inherited() {
            return Ok(());
        }
        // Find a module that is broken, and let its replacement do the closing. If that fails, so does the attempt below.
        let _ = self.query(OpenLog::next_offset);
        let _ = self.reopen_if_trapped();
        let _reopening = lock(&self.retry_at);
        if lost_offsets == LostOffsets::Skip {
            self.notice_background_failure();
        }
        // Reopen a failed log first, because reopening syncs records that were written but may not be durable.
        let reopened = self.reopen_now(lost_offsets);
        self.opener.unlock();
        let closed = self.take().map_or(Ok(()), OpenLog::close);
        match reopened? {
            Recovered::Lost(lost) if lost_offsets == LostOffsets::Reuse => {
                let lost = describe_offsets(&lost);
                let message = format!(
                    "an earlier write or sync failed, and records that were not yet synced are lost ({lost})"
                );
                Err(Error::new(ErrorKind::Poisoned, message))
            }
            _ => closed.and_then(|()| self.report_loss()),
        }
    }

    /// Waits for running calls to finish, then takes ownership of the log. Later calls fail. Returns `None` if the log
    /// is closed or inherited.
    pub fn take(&self) -> Option<O::Log> {
        self.check_owner().ok()?;
        let mut state = self.state_mut();
        state.poison = None;
        let mut log = state.log.take()?;
        drop(state);
        loop {
            match Arc::try_unwrap(log) {
                Ok(log) => return Some(log),
                Err(shared) => log = shared,
            }
            self.opener.sleep(POLL_INTERVAL);
        }
    }

    /// Records a failure that no call has reported, such as one of the sync timer, so that the log gets reopened.
    fn notice_background_failure(&self) {
        let _ = self.log().and_then(|log| self.run(&log, |_| Ok(())));
    }

    /// Runs `call` unless the log is already poisoned. Records any failure.
    fn run<T>(&self, log: &Arc<O::Log>, call: impl FnOnce(&O::Log) -> Result<T>) -> Result<T> {
        if let Err(error) = log.check_poisoned() {
            self.record_failure(log, &error);
            return Err(Poison::of(&error, log.has_trapped()).error());
        }
        call(log).map_err(|error| {
            self.record_failure(log, &error);
            if error.kind() != ErrorKind::Poisoned {
                return error;
            }
            if log.has_trapped() {
                let message = "the wasm module was discarded during another call; this one may or may not have been carried out";
                return Error::new(ErrorKind::Trapped, message);
            }
            // Report the outcome as unknown: the failed write may have been part of this call.
            let message = format!(
                "a write or sync failed ({}); this call may or may not have been carried out, and the next append \
                 opens the log again",
                cause_of(&error)
            );
            Error::new(ErrorKind::Poisoned, message)
        })
    }

    #[cold]
    fn record_failure(&self, log: &Arc<O::Log>, error: &Error) {
        if let Err(poisoned) = log.check_poisoned() {
            let mut state = self.state_mut();
            if state.log.as_ref().is_some_and(|it| Arc::ptr_eq(it, log)) {
                state
                    .poison
                    .get_or_insert_with(|| Poison::of(&poisoned, log.has_trapped()));
            }
        }
        if error.kind().leaves_outcome_unknown() {
            self.outage.failed(error);
        }
    }

    /// Reopens the log if `error` is a trap, and adds the outcome to its message.
    #[cold]
    fn recover_from(&self, error: Error) -> Error {
        if error.kind() != ErrorKind::Trapped || self.owner.is_none() {
            return error;
        }
        if let Err(refusal) = self.reopen_if_trapped() {
            return error.with_advice(&format!("opening the log again failed: {refusal}"));
        }
        if self.writable().is_err() {
            return error;
        }
        let lost = self.state().lost.clone();
        (lost.iter().map(describe_loss))
            .fold(error, |error, loss| error.with_advice(&loss))
            .with_advice("the log was opened again and can be used")
    }

    fn reopen_if_trapped(&self) -> Result<()> {
        self.check_owner()?;
        let has_trapped = self.state().has_trapped();
        has_trapped.then(|| self.reopen()).transpose().map(drop)
    }

    /// Fails once after a trap has lost records. The call that met the trap may not have come from their appender.
    fn report_loss(&self) -> Result<()> {
        let has_lost = self.state().lost.is_some();
        let lost = has_lost.then(|| self.state_mut().lost.take()).flatten();
        lost.map_or(Ok(()), |lost| {
            let error = Error::new(
                ErrorKind::Trapped,
                "the wasm module was discarded during an earlier call",
            );
            Err(error.with_advice(&describe_loss(&lost)))
        })
    }

    /// Reopens the log, unless another thread has done so or the last attempt after a failed write was too recent.
    #[cold]
    fn reopen(&self) -> Result<Arc<O::Log>> {
        self.check_owner()?;
        let mut retry_at = lock(&self.retry_at);
        if self.log().is_ok_and(|log| log.has_trapped()) {
            self.notice_background_failure();
        }
        let is_trap = self.state().poison.as_ref().map(|poison| poison.is_trap);
        if is_trap.is_some_and(|it| it || retry_at.is_none_or(|at| at <= self.opener.now())) {
            let reopened = self.reopen_now(LostOffsets::Skip);
            if is_trap == Some(false) {
                *retry_at = Some(self.opener.now() + PAUSE);
            }
            reopened?;
            self.state_mut().changed_in = self.generation();
        }
        self.writable()
    }

    /// Reopens the log if it has failed. The caller holds `retry_at`.
    fn reopen_now(&self, lost_offsets: LostOffsets) -> Result<Recovered> {
        let Some(mut poison) = self.state().poison.clone() else {
            return Ok(Recovered::All);
        };
        let opened = self.open_and_compare(&mut poison, lost_offsets);
        let mut state = self.state_mut();
        let (log, recovered, next) = match opened {
            Ok(opened) => opened,
            Err(error) => {
                poison.refusal = Some(cause_of(&error));
                return Err(state.poison.insert(poison).error());
            }
        };
        let _read_only = self.replace(&mut state, log);
        state.poison = None;
        self.truncated_from.store(u64::MAX, SeqCst);
        let is_shorter = poison.acknowledged.is_some_and(|it| next < it.next);
        if is_shorter || matches!(recovered, Recovered::AnotherLog { .. }) {
            state.shortened.insert(self.generation(), next);
        }
        drop(state);
        self.outage.reopened(&poison.cause, recovered.clone());
        Ok(recovered)
    }

    /// Releases the failed log, opens the directory for writing, and finds out which records survived. Also returns
    /// the next offset of the opened log.
    fn open_and_compare(
        &self,
        poison: &mut Poison,
        lost_offsets: LostOffsets,
    ) -> Result<(O::Log, Recovered, Offset)> {
        let opener = &self.opener;
        if poison.is_trap {
            // Wait until a truncation that has trapped is recorded.
            drop(lock(&self.truncating));
        }
        opener.require_log()?;
        let acknowledged = match &mut poison.acknowledged {
            Some(acknowledged) => acknowledged,
            none => {
                let acknowledged = Acknowledged::by(&*self.log()?);
                // Let go of the failed log, which then unlocks the directory once its running calls end.
                let was_truncating = self.truncated_from.load(SeqCst) != u64::MAX;
                let failed = if was_truncating && opener.has_no_store() {
                    // A read-only log would wait for the end of the reset, which only a writer can complete.
                    self.state_mut().log.take()
                } else {
                    let read_only = opener.open(Mode::Read, &self.options.clone().as_stored())?;
                    self.replace(&mut self.state_mut(), read_only)
                };
                if let Some(failed) = failed.filter(|_| poison.is_trap) {
                    opener.take_over(&failed);
                }
                none.insert(acknowledged)
            }
        };
        if !poison.is_trap {
            opener.require_quiet()?;
        }
        let deadline = opener.now() + LOCKED_MAX;
        let log = loop {
            match opener.open(Mode::Write, &self.options) {
                Err(e) if e.kind() == ErrorKind::Locked && opener.now() < deadline => {
                    opener.sleep(POLL_INTERVAL);
                }
                opened => break opened?,
            }
        };
        // Read this only now: the failed log has released the directory, so all its truncations have ended.
        let truncated_from = Offset(self.truncated_from.load(SeqCst));
        let recovered = acknowledged.compare(&log, truncated_from)?;
        // Record the loss first. If the gap is written but not synced, the next attempt will find nothing missing.
        if let (true, Recovered::Lost(lost)) = (poison.is_trap, &recovered) {
            self.state_mut().lost = Some(lost.clone());
        }
        if matches!(recovered, Recovered::Lost(_)) && lost_offsets == LostOffsets::Skip {
            log.skip_to_because(acknowledged.next, GapCause::Lost)?;
        }
        let next = log.next_offset()?;
        Ok((log, recovered, next))
    }

    /// Begins a new generation. Returns the old log, which should be dropped after `state` is unlocked.
    fn replace(&self, state: &mut State<O::Log>, log: O::Log) -> Option<Arc<O::Log>> {
        self.generation.fetch_add(1, SeqCst);
        state.log.replace(Arc::new(log))
    }

    fn state(&self) -> RwLockReadGuard<'_, State<O::Log>> {
        self.state.read().unwrap_or_else(PoisonError::into_inner)
    }

    fn state_mut(&self) -> RwLockWriteGuard<'_, State<O::Log>> {
        self.state.write().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Returns the lowest offset at which the log ends during a cut at `from`. A cut into a gap removes the whole gap before
/// it writes a shorter one.
fn kept_by_cut(log: &impl OpenLog, from: Offset) -> Result<Offset> {
    let gap = log
        .next_offset()
        .and_then(|next| match from.0.checked_sub(1) {
            Some(last) if from < next => Ok(log.locate(Offset(last))?.gap),
            _ => Ok(None),
        });
    match gap {
        Ok(Some(gap)) if gap.next() > from => Ok(gap.first),
        Err(e) if e.kind() == ErrorKind::Trapped => Err(e),
        // The cut handles or reports any other error itself.
        _ => Ok(from),
    }
}

fn describe_loss(lost: &Range<Offset>) -> String {
    let lost = describe_offsets(lost);
    format!("records acknowledged as buffered are lost ({lost})")
}

impl<L: OpenLog> State<L> {
    fn has_trapped(&self) -> bool {
        match &self.poison {
            Some(poison) => poison.is_trap,
            None => self.log.as_ref().is_some_and(|log| log.has_trapped()),
        }
    }

    fn log(&self) -> Result<Arc<L>> {
        let log = self.log.clone();
        log.ok_or_else(|| match &self.poison {
            Some(poison) => poison.error(),
            None => proglog::Error::Closed.into(),
        })
    }

    fn shortened_since(&self, generation: u64) -> Option<Offset> {
        self.shortened.range(generation + 1..).map(|it| *it.1).min()
    }

    fn is_closed(&self) -> bool {
        self.log.is_none() && self.poison.is_none()
    }
}

impl Poison {
    fn of(error: &Error, is_trap: bool) -> Self {
        Self {
            cause: cause_of(error),
            is_trap,
            refusal: None,
            acknowledged: None,
        }
    }

    /// Returns the error used to reject a change without attempting it.
    fn error(&self) -> Error {
        let refusal = self.refusal.as_ref().map_or(String::new(), |cause| {
            format!(", and the log could not be opened again: {cause}")
        });
        if self.is_trap {
            let message = format!("{}{refusal}; nothing was appended", self.cause);
            return Error::new(ErrorKind::Trapped, message);
        }
        let message = format!(
            "an earlier write or sync failed ({}){refusal}; nothing was appended; try again in a second",
            self.cause
        );
        Error::new(ErrorKind::Poisoned, message)
    }
}

impl Acknowledged {
    /// Queries the failed log for its acknowledged records. If the queries fail, treats the log as empty, so that
    /// reopening can proceed.
    fn by(log: &impl OpenLog) -> Self {
        let durable = log.durable_offset().unwrap_or_default();
        let last = durable.0.checked_sub(1).map(Offset);
        Self {
            durable,
            next: log.next_offset().unwrap_or(durable),
            last: last.and_then(|last| log.read(last).ok()),
        }
    }

    fn compare(&self, reopened: &impl OpenLog, truncated_from: Offset) -> Result<Recovered> {
        let (next, expected) = (reopened.next_offset()?, self.next);
        let differs = |last: &Record| {
            let found = reopened.read(last.offset());
            found.is_ok_and(|found| found.frame() != last.frame())
        };
        if next < self.durable.min(truncated_from) || self.last.as_ref().is_some_and(differs) {
            Ok(Recovered::AnotherLog { next, expected })
        } else if next < expected.min(truncated_from) {
            Ok(Recovered::Lost(next..expected))
        } else {
            Ok(Recovered::All)
        }
    }
}
