//! The native engine, which opens a log again after a failure.

use std::{
    iter,
    num::NonZero,
    ops::Range,
    path::{Path, PathBuf},
    sync::{
        Arc, Mutex, MutexGuard, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard,
        atomic::{AtomicBool, AtomicU64, Ordering::SeqCst},
    },
    thread,
    time::{Duration, Instant},
};

use proglog::{
    AppendOptions, Compacted, Compaction, Durability, FileAccess, Frames, FsBackend, GapCause,
    Limitation, Location, Log, NewRecord, Next, Offset, Options, ProducerLast, Record, Report,
    Retention, SegmentReport, SegmentSummary,
};

use crate::{
    Engine, Error, ErrorKind, Records, Result, Subscription,
    outage::{
        Found, Outage, OutageReporter, Poison, Promised, as_unknown, probe, require_log,
        require_quiet,
    },
};

/// How long running calls may keep the log locked while it is being opened again.
const LOCKED_MAX: Duration = Duration::from_secs(2);
/// How long to sleep between two checks of a condition for which there is no signal.
const LOOK_AGAIN: Duration = Duration::from_millis(10);

/// Opens a log for reading. Its files are not mapped; see [`NativeLog`].
pub fn open_to_read(directory: &Path, options: Options) -> Result<Log> {
    let files = FsBackend::open_read_only(directory)?.file_access(FileAccess::Calls);
    Ok(Log::open_read_only_on(files, options)?)
}

fn open_to_write(directory: &Path, options: Options) -> Result<Log> {
    // Check the options before a directory is created.
    options.validate()?;
    let files = FsBackend::open(directory)?.file_access(FileAccess::Calls);
    Ok(Log::open_files(files, options)?)
}

/// A log in a directory, open for writing. Its files are not mapped, so that a failing disk causes an error and not a
/// signal.
///
/// If a failure poisons the log, the failed call returns the error. The next call that changes the log opens it again.
/// Until that succeeds, reads use the log opened read-only.
pub struct NativeLog {
    directory: PathBuf,
    options: Options,
    outage: Outage,
    state: RwLock<State>,
    /// How many logs were open here before the current one. Changed only while `state` is locked for writing.
    generation: AtomicU64,
    /// Held while the log is opened again, or closed.
    reopening: Mutex<()>,
    /// Whether every append waits for a sync.
    syncs_all: AtomicBool,
}

struct State {
    /// Shared with running calls. `None` once the log is closed.
    log: Option<Arc<Log>>,
    /// Why the log takes no appends, if it failed.
    poison: Option<Poison>,
    /// The last generation that began without some records that had been synced, and its next offset at that time.
    shortened: Option<(u64, Offset)>,
}

impl State {
    fn log(&self) -> Result<Arc<Log>> {
        let log = self.log.as_ref();
        log.map(Arc::clone)
            .ok_or_else(|| proglog::Error::Closed.into())
    }
}

impl NativeLog {
    pub fn open(directory: &Path, options: Options) -> Result<Self> {
        let log = open_to_write(directory, options.clone())?;
        Ok(Self {
            directory: directory.to_owned(),
            options,
            outage: Outage::new(directory),
            state: RwLock::new(State {
                log: Some(Arc::new(log)),
                poison: None,
                shortened: None,
            }),
            generation: AtomicU64::default(),
            reopening: Mutex::default(),
            syncs_all: AtomicBool::default(),
        })
    }

    pub fn report_to(&self, tell: OutageReporter) {
        self.outage.report_to(tell);
    }

    /// Returns the current log, for calls that change nothing.
    fn log(&self) -> Result<Arc<Log>> {
        self.state().log()
    }

    /// Makes a call that changes the log. Opens the log again first if it failed before.
    fn change<T>(&self, call: impl FnOnce(&Log) -> Result<T>) -> Result<T> {
        let writable = {
            let state = self.state();
            match &state.poison {
                None => Some(state.log()?),
                Some(_) => None,
            }
        };
        let log = match writable {
            Some(log) => log,
            None => self.reopen()?,
        };
        call(&log).map_err(|error| self.note(&log, error))
    }

    /// Notes whether an error poisoned the log, and returns the error for the caller.
    fn note(&self, log: &Arc<Log>, error: Error) -> Error {
        if !matches!(error.kind(), ErrorKind::Io | ErrorKind::Poisoned) {
            return error;
        }
        if poison_of(log).is_some() {
            let mut state = self.state_mut();
            let is_here = state.log.as_ref().is_some_and(|it| Arc::ptr_eq(it, log));
            if state.poison.is_none() && is_here {
                state.poison = Some(self.outage.poison(&error));
            }
        }
        self.outage.failed(&error);
        as_unknown(error)
    }

    /// Opens the log again, unless another thread has done so, or the last attempt was too recent.
    fn reopen(&self) -> Result<Arc<Log>> {
        let _reopening = self.lock_reopening();
        let Some(mut poison) = self.state().poison.clone() else {
            return self.log();
        };
        if !poison.is_to_be_tried() {
            return Err(poison.error());
        }
        match self.open_again(&mut poison) {
            Ok((log, found)) => {
                let log = Arc::new(log);
                let mut state = self.state_mut();
                let generation = self.replace(&mut state, Arc::clone(&log));
                state.poison = None;
                if let Found::Another { next, .. } = found {
                    state.shortened = Some((generation, next));
                }
                drop(state);
                self.outage.reopened(&poison, found);
                Ok(log)
            }
            Err(error) => {
                poison.not_reopened(&error);
                let error = poison.error();
                self.state_mut().poison = Some(poison);
                Err(error)
            }
        }
    }

    fn open_again(&self, poison: &mut Poison) -> Result<(Log, Found)> {
        require_log(&self.directory)?;
        let failed = self.log()?;
        let promised = poison.promised.get_or_insert_with(|| {
            let durable = failed.durable_offset();
            let last = Promised::last_offset(durable).and_then(|last| failed.read(last).ok());
            let next = failed.next_offset();
            Promised {
                durable,
                next,
                last,
            }
        });
        if !failed.is_read_only() {
            // Reads use this log while the failed one is closed, which happens when its last running call ends.
            let reader = open_to_read(&self.directory, self.options.clone())?;
            self.replace(&mut self.state_mut(), Arc::new(reader));
        }
        drop(failed);
        require_quiet(&self.directory)?;
        let deadline = Instant::now() + LOCKED_MAX;
        let log = loop {
            match open_to_write(&self.directory, self.options.clone()) {
                Err(e) if e.kind() == ErrorKind::Locked && Instant::now() < deadline => {
                    thread::sleep(LOOK_AGAIN);
                }
                opened => break opened?,
            }
        };
        let found = promised.found(log.next_offset(), |offset| log.read(offset).ok());
        if let Found::Lost { .. } = found
            && poison.keeps_offsets
        {
            log.skip_to_because(promised.next, GapCause::Lost)?;
        }
        Ok((log, found))
    }

    /// Replaces the current log, and returns the generation of the new one.
    fn replace(&self, state: &mut State, log: Arc<Log>) -> u64 {
        state.log = Some(log);
        self.generation.fetch_add(1, SeqCst) + 1
    }

    /// Checks without appending, as far as possible, whether an append would succeed.
    fn check_now(&self) -> Result<()> {
        let log = self.log()?;
        // Notice a failure that happened in the background.
        if let Some(error) = poison_of(&log) {
            self.note(&log, error);
        }
        drop(log);
        if self.state().poison.is_some() {
            self.reopen()?;
        }
        if self.outage.is_on() {
            probe(&self.directory)?;
        }
        Ok(())
    }

    /// Closes the log after waiting for running calls.
    fn close_now(&self, keeps_offsets: bool) -> Result<()> {
        if let Some(poison) = &mut self.state_mut().poison {
            poison.close(keeps_offsets);
        }
        if self.state().poison.is_some() {
            // Opening the log again syncs the records that were written and may not be durable yet.
            self.reopen()?;
        }
        let _reopening = self.lock_reopening();
        let Some(mut log) = self.state_mut().log.take() else {
            return Ok(());
        };
        loop {
            match Arc::try_unwrap(log) {
                Ok(log) => return Ok(log.close()?),
                Err(shared) => log = shared,
            }
            thread::sleep(LOOK_AGAIN);
        }
    }

    fn lock_reopening(&self) -> MutexGuard<'_, ()> {
        self.reopening
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }

    fn state(&self) -> RwLockReadGuard<'_, State> {
        self.state.read().unwrap_or_else(PoisonError::into_inner)
    }

    fn state_mut(&self) -> RwLockWriteGuard<'_, State> {
        self.state.write().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Returns the error that poisoned the log, if there is one. The log returns it to every subscription.
fn poison_of(log: &Log) -> Option<Error> {
    match log.subscribe(Offset(u64::MAX)).try_next() {
        Err(e @ proglog::Error::Poisoned { .. }) => Some(e.into()),
        _ => None,
    }
}

impl Engine for NativeLog {
    fn append_batch(&self, records: &[NewRecord<'_>]) -> Result<Range<Offset>> {
        self.append_batch_with(records, AppendOptions::new())
    }

    fn append_batch_with(
        &self,
        records: &[NewRecord<'_>],
        options: AppendOptions,
    ) -> Result<Range<Offset>> {
        let durability = options.durability.unwrap_or(self.options.durability);
        let offsets = self.change(|log| {
            let offsets = log.append_batch_with(records.iter().copied(), options)?;
            // Read the flag after the append: the call that set the flag has synced everything appended before.
            if durability != Durability::Synced && self.syncs_all.load(SeqCst) {
                log.sync()?;
            }
            Ok(offsets)
        })?;
        self.outage.appended();
        Ok(offsets)
    }

    fn producer_last(&self, id: &[u8]) -> Result<Option<ProducerLast>> {
        self.change(|log| Ok(log.producer_last(id)?))
    }

    fn read(&self, offset: Offset) -> Result<Record> {
        Ok(self.log()?.read(offset)?)
    }

    fn read_batch(&self, from: Offset, bytes_max: usize) -> Result<Frames> {
        Ok(self.log()?.read_batch(from, bytes_max)?)
    }

    fn scan(&self, from: Offset) -> Records<'_> {
        let log = match self.log() {
            Ok(log) => log,
            Err(e) => return Box::new(iter::once(Err(e))),
        };
        if from != log.next_offset()
            && let Err(e @ proglog::Error::OffsetOutOfRange { .. }) = log.read(from)
        {
            return Box::new(iter::once(Err(e.into())));
        }
        Box::new(Following::new(self, from))
    }

    fn subscribe(&self, from: Offset) -> Box<dyn Subscription + Send + '_> {
        Box::new(Following::new(self, from))
    }

    fn truncate_before(&self, offset: Offset) -> Result<()> {
        self.change(|log| Ok(log.truncate_before(offset)?))
    }

    fn truncate_after(&self, offset: Offset) -> Result<()> {
        self.change(|log| Ok(log.truncate_after(offset)?))
    }

    fn reset(&self) -> Result<()> {
        self.change(|log| Ok(log.reset()?))
    }

    fn append_frames(&self, frames: Frames) -> Result<()> {
        self.change(|log| Ok(log.append_frames(frames.clone())?))
    }

    fn skip_to_because(&self, next: Offset, cause: GapCause) -> Result<()> {
        self.change(|log| Ok(log.skip_to_because(next, cause)?))
    }

    fn compact(&self, compaction: &Compaction) -> Result<Compacted> {
        self.change(|log| Ok(log.compact(compaction)?))
    }

    fn redact(&self, offset: Offset) -> Result<bool> {
        self.change(|log| Ok(log.redact(offset)?))
    }

    fn first_since(&self, timestamp_ms: u64) -> Result<Offset> {
        Engine::first_since(&*self.log()?, timestamp_ms)
    }

    fn durability(&self) -> Durability {
        self.options.durability
    }

    fn enforce_retention(&self) -> Result<()> {
        self.change(|log| Ok(log.enforce_retention()?))
    }

    fn enforce_retention_with(&self, retention: &Retention, now_ms: Option<u64>) -> Result<()> {
        self.change(|log| Ok(log.enforce_retention_with(retention, now_ms)?))
    }

    fn lowest_offset(&self) -> Result<Offset> {
        Ok(self.log()?.lowest_offset())
    }

    fn next_offset(&self) -> Result<Offset> {
        Ok(self.log()?.next_offset())
    }

    fn durable_offset(&self) -> Result<Offset> {
        Ok(self.log()?.durable_offset())
    }

    /// Syncs the log. Does not open a failed log again, because that would not sync the records appended to it.
    fn sync(&self) -> Result<()> {
        let log = {
            let state = self.state();
            match &state.poison {
                Some(poison) => return Err(poison.error()),
                None => state.log()?,
            }
        };
        log.sync().map_err(|e| self.note(&log, e.into()))
    }

    fn recovery_report(&self) -> Result<Report> {
        Ok(self.log()?.recovery_report())
    }

    fn verify(&self) -> Result<Report> {
        Ok(self.log()?.verify()?)
    }

    fn verify_with(
        &self,
        threads_max: NonZero<usize>,
        seen: &mut dyn FnMut(&SegmentReport),
    ) -> Result<Report> {
        Ok(self.log()?.verify_with(threads_max, seen)?)
    }

    fn retained_from(&self, retention: &Retention, now_ms: Option<u64>) -> Result<Offset> {
        Ok(self.log()?.retained_from(retention, now_ms)?)
    }

    fn clock_ahead(&self) -> Option<Duration> {
        self.log().ok()?.clock_ahead()
    }

    fn limitations(&self) -> Vec<Limitation> {
        self.log().map_or(Vec::new(), |log| log.limitations())
    }

    fn segments(&self) -> Result<Vec<SegmentSummary>> {
        Ok(self.log()?.segments())
    }

    fn locate(&self, offset: Offset) -> Result<Location> {
        Ok(self.log()?.locate(offset)?)
    }

    fn refresh(&self) -> Result<()> {
        Ok(self.log()?.refresh()?)
    }

    fn close(self: Box<Self>) -> Result<()> {
        self.close_now(false)
    }

    fn check(&self) -> Option<Result<()>> {
        Some(self.check_now())
    }

    fn sync_from_now_on(&self) -> Result<()> {
        self.syncs_all.store(true, SeqCst);
        self.sync()
    }

    fn close_anyway(&self) -> Result<()> {
        self.close_now(true)
    }

    fn generation(&self) -> u64 {
        self.generation.load(SeqCst)
    }
}

/// Reads the records from some offset on. If the log is opened again, continues in the new one.
struct Following<'a> {
    log: &'a NativeLog,
    generation: u64,
    next: Offset,
    /// `None` if the log was already closed.
    records: Option<proglog::Subscription>,
    /// Whether an error ended the iteration.
    is_ended: bool,
}

impl<'a> Following<'a> {
    fn new(log: &'a NativeLog, next: Offset) -> Self {
        let state = log.state();
        Self {
            log,
            generation: log.generation(),
            next,
            records: state.log.as_ref().map(|log| log.subscribe(next)),
            is_ended: false,
        }
    }

    /// If the log was opened again, continues in the new one.
    #[cold]
    fn move_on(&mut self) -> Result<()> {
        let state = self.log.state();
        let before = std::mem::replace(&mut self.generation, self.log.generation());
        let Some(log) = &state.log else {
            return Ok(());
        };
        self.records = Some(log.subscribe(self.next));
        match state.shortened {
            Some((generation, next)) if generation > before && next < self.next => {
                self.is_ended = true;
                let offset = self.next;
                Err(proglog::Error::Truncated { offset, next }.into())
            }
            _ => Ok(()),
        }
    }

    /// Returns the next record, waiting at most `wait` for it. `None` means that the log failed or is being replaced,
    /// and the record may come in the next log.
    fn find(&mut self, wait: Duration) -> Result<Option<Next>> {
        if self.is_ended {
            return Ok(Some(Next::Ended));
        }
        if self.generation != self.log.generation() {
            self.move_on()?;
        }
        let Some(records) = &mut self.records else {
            return Ok(Some(Next::Ended));
        };
        let found = match wait {
            Duration::ZERO => records.try_next(),
            wait => records.next_timeout(wait),
        };
        self.next = records.offset();
        match found {
            Ok(Next::Ended) if self.log.state().log.is_some() => Ok(None),
            Err(proglog::Error::Poisoned { .. }) => Ok(None),
            Ok(found) => Ok(Some(found)),
            Err(e) => {
                self.is_ended = !matches!(e, proglog::Error::Corrupt { .. });
                Err(e.into())
            }
        }
    }
}

/// Returns the existing records up to the first error. If records are truncated in the meantime, continues with those
/// that are left.
impl Iterator for Following<'_> {
    type Item = Result<Record>;

    fn next(&mut self) -> Option<Self::Item> {
        loop {
            let error = match self.find(Duration::ZERO) {
                Ok(Some(Next::Record(record))) => return Some(Ok(record)),
                Ok(None) if self.generation != self.log.generation() => continue,
                Ok(_) => return None,
                Err(error) => error,
            };
            self.is_ended = true;
            match self.log.lowest_offset() {
                Ok(lowest) if error.kind() == ErrorKind::OffsetOutOfRange => {
                    self.seek(self.next.max(lowest));
                }
                _ => return Some(Err(error)),
            }
        }
    }
}

impl Subscription for Following<'_> {
    fn next_timeout(&mut self, timeout: Duration) -> Result<Next> {
        let deadline = Instant::now().checked_add(timeout);
        loop {
            let left = deadline.map_or(Duration::MAX, |deadline| {
                deadline.saturating_duration_since(Instant::now())
            });
            match self.find(left)? {
                Some(found) => return Ok(found),
                None if left.is_zero() => return Ok(Next::NotYet),
                None => thread::sleep(LOOK_AGAIN.min(left)),
            }
        }
    }

    fn offset(&self) -> Offset {
        self.next
    }

    fn seek(&mut self, to: Offset) {
        self.next = to;
        self.is_ended = false;
        if let Some(records) = &mut self.records {
            records.seek(to);
        }
    }
}
