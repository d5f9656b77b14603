//! A log that is open in the sandbox. Serializes calls, and replaces a guest that breaks.

use std::{
    ops::Range,
    path::Path,
    sync::{
        Arc, Mutex, MutexGuard, OnceLock,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use proglog::{
    AppendOptions, Durability, GapCause, NewRecord, Offset, Options, Record, Retention,
    embed::{Postponed, retention_interval},
    format::Frames,
    report::Location,
    storage::Backend,
};
use proglog_engine::{
    failed, forward, lock,
    outage::describe_offsets,
    reopening::{OpenLog, Opener},
};

use super::{
    RESTARTS,
    cursor::Closed,
    guest::group_commit::Ticket,
    guest::{Contract, Fault, Guest, GuestOpener},
    read_pool::ReadPool,
    store_reader::StoreReader,
    timer::Timer,
    turns::Turns,
    wasi::GuestDir,
    wasi::{MemoryShare, Reclaim},
};
use crate::{Error, ErrorKind, Mode, Result};

pub(super) struct GuestLog {
    timer: Option<Timer>,
    /// Removes the records that expire while the log is idle.
    retainer: Option<Timer>,
    pub(super) runner: Arc<Runner>,
    pub(super) store_reader: StoreReader,
}

/// An append that may still need its sync: see [`GuestLog::finish_append`].
pub(super) struct PendingAppend<T = Range<Offset>> {
    output: T,
    ticket: Option<Ticket>,
    has_rolled: bool,
}

/// Runs calls in the guest. Shared by the log and its timers.
pub(super) struct Runner {
    /// The main guest, or `None` if it broke and a replacement could not be started.
    pub(super) guest: Mutex<Option<Box<Guest>>>,
    pub(super) read_pool: Arc<ReadPool>,
    /// The memory of all guests.
    pub(super) total_memory_bytes: Arc<AtomicU64>,
    pub(super) turns: Turns,
    pub(super) directory: GuestDir,
    pub(super) opener: GuestOpener,
    pub(super) options: Options,
    /// A copy of [`Guest::buffered_end`] that outlives a discarded guest. 0 means that nothing is buffered.
    buffered_end: AtomicU64,
    /// The offsets of the buffered records that were last lost with a guest. The next sync or close reports them.
    lost: Mutex<Option<Range<Offset>>>,
    /// The time of the latest append, in milliseconds since 1970.
    appended_ms: AtomicU64,
    /// The times at which an append need not check the active segment's age, in milliseconds since 1970.
    pub(super) young_ms: Mutex<Range<u64>>,
    /// How much the memory of all guests has grown. Not updated during long work, such as a compaction.
    pub(super) memory_bytes: AtomicU64,
    /// Whether a segment has ended since retention was last enforced in full.
    pub(super) is_retention_due: AtomicBool,
    /// Whether [`Runner::close_but_read`] has ended.
    pub(super) is_closed: AtomicBool,
    /// The error that poisoned the guest's log.
    pub(super) poison: OnceLock<Error>,
    /// The error that broke the guest during background work. The next append returns it.
    pub(super) unreported: Mutex<Option<Error>>,
}

impl Opener for GuestOpener {
    type Log = GuestLog;

    fn directory(&self) -> &Path {
        &self.directory
    }

    fn open(&self, mode: Mode, options: &Options) -> Result<GuestLog> {
        if mode == Mode::Read {
            proglog::embed::wait_for_journal(&self.directory, options)?;
        }
        let runner = Arc::new(Runner {
            guest: Mutex::default(),
            read_pool: Arc::default(),
            total_memory_bytes: Arc::default(),
            turns: Turns::default(),
            directory: GuestDir::open(&self.directory, mode, Arc::clone(&self.removals.count))?,
            opener: self.clone(),
            options: options.clone(),
            buffered_end: AtomicU64::default(),
            lost: Mutex::default(),
            appended_ms: AtomicU64::default(),
            young_ms: Mutex::default(),
            memory_bytes: AtomicU64::default(),
            is_retention_due: AtomicBool::default(),
            is_closed: AtomicBool::default(),
            poison: OnceLock::new(),
            unreported: Mutex::default(),
        });
        // Start the first guest.
        runner.call(|_| Ok(()))?;
        if mode == Mode::Write
            && options.retention.age_max.is_some()
            && let Some(now_ms) = runner.or_now(None)
        {
            runner.in_background(|guest| guest.age_clock(now_ms).map(drop));
        }
        let timer = options.sync_interval.map(|interval| {
            let runner = Arc::clone(&runner);
            Timer::new("proglog-sync", interval, move || {
                runner.report_later(runner.sync())
            })
        });
        let age_max = options.retention.age_max.filter(|_| mode == Mode::Write);
        Ok(GuestLog {
            timer,
            retainer: age_max.map(|age_max| start_retainer(Arc::clone(&runner), age_max)),
            runner,
            store_reader: StoreReader::default(),
        })
    }
}

fn start_retainer(runner: Arc<Runner>, age_max: Duration) -> Timer {
    // Records may have expired while the log was closed.
    runner.after_roll();
    let enforce = move || {
        let enforced = (runner.check_open()).and_then(|()| runner.enforce_guarded());
        runner.report_later(enforced);
    };
    let timer = Timer::new("proglog-retain", retention_interval(age_max), enforce).repeating();
    timer.arm();
    timer
}

impl GuestLog {
    pub(super) fn call<T>(&self, call: impl FnOnce(&mut Guest) -> Result<T, Fault>) -> Result<T> {
        self.runner.call(call)
    }

    /// Runs `call`, which appends, and waits for the sync that it returns.
    pub(super) fn extend<T>(
        &self,
        call: impl FnOnce(&mut Guest) -> Result<(T, Option<Ticket>), Fault>,
    ) -> Result<T> {
        self.finish_append(self.begin_extending(call)?)
    }

    #[inline]
    fn begin_extending<T>(
        &self,
        call: impl FnOnce(&mut Guest) -> Result<(T, Option<Ticket>), Fault>,
    ) -> Result<PendingAppend<T>> {
        let runner = &self.runner;
        let has_retention = runner.options.retention != Retention::new();
        if (self.timer.is_some() || has_retention)
            && let Some(error) = lock(&runner.unreported).take()
        {
            return Err(error);
        }
        runner.check_age();
        let ((output, ticket), has_rolled) = runner.change_quietly(|guest| {
            let names_made = runner.directory.names_made();
            let appended = call(guest);
            let has_rolled = runner.directory.names_made() != names_made;
            if has_rolled {
                runner.is_retention_due.store(true, Relaxed);
            }
            Ok((appended?, has_rolled))
        })?;
        if ticket.is_none() {
            runner.opener.changes.note();
        }
        Ok(PendingAppend {
            output,
            ticket,
            has_rolled,
        })
    }

    /// Appends records with `append`, which also takes the time. Does not wait for their sync.
    #[inline]
    pub(super) fn begin_append(
        &self,
        records: &[NewRecord<'_>],
        how: AppendOptions,
        append: impl FnOnce(&mut Guest, &[NewRecord<'_>], AppendOptions, u64) -> Result<Offset, Fault>,
    ) -> Result<PendingAppend> {
        if records.first().is_some_and(|it| it.producer.is_some()) {
            self.runner.find_producers()?;
        }
        let appended_ms = &self.runner.appended_ms;
        let before_ms = appended_ms.load(Relaxed);
        let mut now_ms = self.runner.or_now(None).unwrap_or(0);
        let pending = self.begin_extending(|guest| {
            // Keep the times in order if another append has overtaken this one since it read the clock.
            let latest_ms = appended_ms.load(Relaxed);
            if latest_ms != before_ms {
                now_ms = now_ms.max(latest_ms);
            }
            appended_ms.store(now_ms, Relaxed);
            let (first, ticket) =
                guest.with_ticket(how, |guest, how| append(guest, records, how, now_ms))?;
            Ok((first..first + records.len() as u64, ticket))
        })?;
        if !records.is_empty() {
            self.sync_later(how.durability);
        }
        Ok(pending)
    }

    /// Waits for an append's sync. Enforces retention if the append has started a new segment.
    #[inline]
    pub(super) fn finish_append<T>(&self, pending: PendingAppend<T>) -> Result<T> {
        if let Some(ticket) = &pending.ticket {
            self.runner.wait_for_sync(ticket)?;
        }
        if pending.has_rolled {
            self.runner.after_roll();
            // Try again if its thread could not be started.
            self.retainer.iter().for_each(Timer::arm);
        }
        Ok(pending.output)
    }

    pub(super) fn append_frames(&self, frames: &Frames) -> Result<()> {
        self.extend(|guest| {
            guest.sync_hidden()?;
            guest.append_frames(frames)?;
            Ok(((), None))
        })
    }

    /// Returns whether a guest is running and its log is not poisoned.
    pub(super) fn is_healthy(&self) -> bool {
        self.check_poisoned().is_ok() && lock(&self.runner.guest).is_some()
    }

    #[inline]
    pub(super) fn sync_later(&self, durability: Option<Durability>) {
        if let Some(timer) = &self.timer
            && durability.unwrap_or(self.runner.options.durability) != Durability::Synced
        {
            timer.arm();
        }
    }
}

impl OpenLog for GuestLog {
    forward!(to Self::call {
        fn read(offset: Offset) -> Record;
        fn locate(offset: Offset) -> Location;
        fn lowest_offset() -> Offset;
        fn durable_offset() -> Offset;
    });

    fn next_offset(&self) -> Result<Offset> {
        // Even if no guest can be started, the reopened log must not reuse the offsets of buffered records.
        let next = self.call(Guest::next_offset);
        next.or_else(|error| self.runner.buffered_end().ok_or(error))
    }

    fn append(&self, records: &[NewRecord<'_>], how: AppendOptions) -> Result<Range<Offset>> {
        self.finish_append(self.begin_append(records, how, Guest::append_batch)?)
    }

    fn skip_to_because(&self, next: Offset, cause: GapCause) -> Result<()> {
        self.extend(|guest| {
            guest.sync_hidden()?;
            guest.skip_to(next, cause)?;
            Ok(((), None))
        })?;
        self.sync_later(None);
        Ok(())
    }

    fn sync(&self) -> Result<()> {
        self.runner.sync()?;
        self.runner.report_loss()
    }

    fn check_poisoned(&self) -> Result<()> {
        self.runner.check_poisoned()
    }

    /// Closes the log cleanly, so that it can be reopened without recovery. If the previous guest broke, starts a new
    /// guest to do the closing.
    fn close(self) -> Result<()> {
        let Self {
            timer,
            retainer,
            runner,
            ..
        } = self;
        drop((timer, retainer));
        runner.enforce_if_due();
        // If the guest breaks here, its replacement does the closing.
        let end = runner.call(Guest::end).or_else(|_| runner.call(Guest::end));
        let closed = runner.close();
        runner.directory.host().release();
        if let Some(for_cursors) = lock(&runner.opener.closed).upgrade() {
            let _ = for_cursors.set(Closed::new(&runner, end.unwrap_or_default()));
        }
        closed.and_then(|()| runner.report_loss())
    }
}

impl Runner {
    /// Returns `now_ms`, or else the clock's time. The clock is user code, so the caller must hold no lock.
    pub(super) fn or_now(&self, now_ms: Option<u64>) -> Option<u64> {
        now_ms.or_else(|| self.options.clock.now_ms())
    }

    #[inline]
    pub(super) fn check_poisoned(&self) -> Result<()> {
        match (self.poison.get(), self.directory.sync_failure()) {
            (Some(error), _) => Err(error.clone()),
            // This failure outlives the guest, and would keep every replacement from starting.
            (None, Some(e)) => Err(failed("sync directory", &self.opener.directory, e)),
            (None, None) => Ok(()),
        }
    }

    /// Calls the guest, and replaces it if it breaks.
    pub(super) fn call<T>(&self, call: impl FnOnce(&mut Guest) -> Result<T, Fault>) -> Result<T> {
        self.call_locked(self.turns.lock(&self.guest), call)
    }

    pub(super) fn call_locked<T>(
        &self,
        mut slot: MutexGuard<'_, Option<Box<Guest>>>,
        call: impl FnOnce(&mut Guest) -> Result<T, Fault>,
    ) -> Result<T> {
        // Empty the slot during the call, so that a panic discards the guest.
        let mut guest = self.take_or_start(&mut slot)?;
        let result = call(&mut guest);
        let buffered_end = guest.buffered_end.unwrap_or_default();
        self.buffered_end.store(buffered_end.0, Relaxed);
        let result = match result {
            Ok(result) => Ok(result),
            Err(Fault::Refused(error)) => Err(error),
            Err(Fault::Broken(reason)) => {
                let _wakes = Postponed::begin();
                drop(guest);
                let outcome = self.restart(&mut slot, &reason);
                drop(slot);
                let message = format!("the wasm module was discarded: {reason}. {outcome}");
                return Err(Error::new(ErrorKind::Trapped, message));
            }
        };
        self.read_pool.discard_outdated(&self.opener.removals);
        // Do not report memory during a long operation, or the server would close other logs to offset the spike.
        if !guest.has_work() {
            let grown_bytes = self.total_memory_bytes.load(Relaxed) - guest.initial_bytes();
            self.memory_bytes.store(grown_bytes, Relaxed);
        }
        *slot = Some(guest);
        result
    }

    /// Runs a call other than an append that may change the log, and then wakes the subscriptions.
    pub(super) fn change<T>(&self, call: impl FnOnce(&mut Guest) -> Result<T, Fault>) -> Result<T> {
        self.change_quietly(|guest| guest.sync_hidden().and_then(|()| call(guest)))
            .inspect(|_| self.opener.changes.note())
    }

    /// Runs a call that may poison the log. If the log becomes poisoned, stores the error in `poison`. Wakes the
    /// subscriptions only after a failure.
    fn change_quietly<T>(&self, call: impl FnOnce(&mut Guest) -> Result<T, Fault>) -> Result<T> {
        self.call(|guest| {
            let result = call(guest);
            if let Err(Fault::Refused(error)) = &result
                && error.kind().leaves_outcome_unknown()
                && guest.is_poisoned()?
            {
                let _ = self.poison.set(error.clone());
                // A failed removal may have hidden records without touching their files.
                self.opener.removals.note();
            }
            result
        })
        .inspect_err(|_| self.opener.changes.note())
    }

    /// Waits until all records are on stable storage.
    pub(super) fn sync(&self) -> Result<()> {
        self.wait_for_sync(&self.call(|guest| Ok(guest.sync_ticket()))?)
    }

    /// Waits for a sync, or makes it. The guest is not locked while the disk works.
    fn wait_for_sync(&self, ticket: &Ticket) -> Result<()> {
        ticket.wait(|| {
            if let Some(store) = self.sync_step(|guest| guest.begin_sync(ticket))? {
                let errno = store.run();
                self.sync_step(|guest| guest.end_sync(ticket, errno))?;
            }
            self.opener.changes.note();
            Ok(())
        })
    }

    fn sync_step<T>(&self, step: impl FnOnce(&mut Guest) -> Result<T, Fault>) -> Result<T> {
        let mut has_guest = false;
        let outcome = self.change_quietly(|guest| {
            has_guest = true;
            step(guest)
        });
        // The reason why no new guest starts would not tell the caller that its records may be stored.
        outcome.map_err(|e| {
            if has_guest {
                e
            } else {
                Ticket::guest_discarded()
            }
        })
    }

    /// Runs a background call without returning its error. If the guest breaks or the log is poisoned, a later call
    /// reports the failure.
    pub(super) fn in_background(&self, call: impl FnOnce(&mut Guest) -> Result<(), Fault>) {
        self.report_later(self.change(call));
    }

    fn report_later(&self, outcome: Result<()>) {
        // If another call has broken the guest, that call has reported it.
        if let Err(error) = outcome
            && error.kind() == ErrorKind::Trapped
            && error != Ticket::guest_discarded()
        {
            *lock(&self.unreported) = Some(error);
        }
    }

    fn close(&self) -> Result<()> {
        let mut guest = self.take_or_start(&mut lock(&self.guest))?;
        guest.close().map_err(|fault| match fault {
            Fault::Refused(error) => error,
            Fault::Broken(reason) => {
                let loss = self.possible_loss(guest.buffered_end);
                let message = format!("the wasm module was discarded on closing: {reason}. {loss}");
                Error::new(ErrorKind::Trapped, message)
            }
        })
    }

    /// Starts a guest, and returns it with the offsets of any records that were lost with the previous one. These
    /// offsets become a gap. Only buffered records can be lost, since all others are in the files.
    fn start(&self) -> Result<(Box<Guest>, Option<Range<Offset>>), Fault> {
        let pool = Arc::clone(&self.read_pool);
        let reclaim: Reclaim = Box::new(move || pool.discard_all());
        if self.only_reads_after_trap() {
            let directory = self.directory.read_only();
            let directory = directory.map_err(|e| {
                Fault::Refused(failed("open directory", &self.opener.directory, &e))
            })?;
            return Ok((Box::new(self.open_guest(&directory, Some(reclaim))?), None));
        }
        let mut guest = Box::new(self.open_guest(&self.directory, Some(reclaim))?);
        let mut gap = None;
        if let Some(end) = self.buffered_end()
            && let lost = (guest.next_offset()?..end)
            && !lost.is_empty()
        {
            *lock(&self.lost) = Some(lost.clone());
            guest.skip_to(end, GapCause::Lost)?;
            gap = Some(lost);
        }
        let mut interrupted_at = lock(&self.opener.removals.interrupted_at);
        if interrupted_at.is_some() && self.directory.mode() == Mode::Write {
            let end = guest.end()?;
            if interrupted_at.take().is_some_and(|before| end < before) {
                self.opener.removals.note_truncation(end);
            }
        }
        // Recovery may have found records that had not been published.
        self.opener.changes.note();
        Ok((guest, gap))
    }

    /// Returns whether a trap has poisoned the log for good. A new guest then leaves recovery to the next open.
    fn only_reads_after_trap(&self) -> bool {
        self.opener.contract == Contract::Library && self.poison.get().is_some()
    }

    /// Opens a guest for the [`ReadPool`], if there are enough memory and file descriptors.
    pub(super) fn open_reader(&self) -> Option<Guest> {
        self.open_guest(&self.directory.read_only().ok()?, None)
            .ok()
    }

    fn open_guest(&self, directory: &GuestDir, reclaim: Option<Reclaim>) -> Result<Guest, Fault> {
        let bytes_max = self.opener.limits.memory_bytes_max;
        let memory = MemoryShare::new(&self.total_memory_bytes, bytes_max, reclaim);
        // The read-only guests of a writable log need all that it has published, synced or not.
        let options = match directory.mode() == self.directory.mode() {
            true => self.options.clone(),
            false => self.options.clone().as_stored(),
        };
        Guest::open(&self.opener, directory, &options, memory)
    }

    fn take_or_start(&self, slot: &mut Option<Box<Guest>>) -> Result<Box<Guest>> {
        if let Some(guest) = slot.take() {
            return Ok(guest);
        }
        // A panic has discarded the previous guest.
        if self.guest.is_poisoned() {
            self.guest.clear_poison();
            self.note_discarded("a thread panicked");
        }
        Ok(self.start().map_err(Fault::into_start_error)?.0)
    }

    /// Replaces a broken guest, and describes the outcome.
    fn restart(&self, slot: &mut Option<Box<Guest>>, reason: &str) -> String {
        self.note_discarded(reason);
        if self.only_reads_after_trap() {
            let loss = self.possible_loss(self.buffered_end());
            return format!("{loss}; open the log again before appending");
        }
        match self.start().map_err(Fault::into_start_error) {
            Ok((guest, lost)) => {
                *slot = Some(guest);
                let loss = lost.map_or_else(|| self.possible_loss(None).to_owned(), describe_loss);
                format!("{loss}; the log was opened again and can be used")
            }
            Err(error) => {
                let loss = self.possible_loss(self.buffered_end());
                format!(
                    "{loss}; opening the log again failed, and the next call will retry it: {error}"
                )
            }
        }
    }

    /// Poisons the log for a reason that the guest does not know.
    pub(super) fn poison_with(&self, cause: String) {
        let _ = self.poison.set(proglog::Error::Poisoned { cause }.into());
        self.opener.changes.note();
    }

    fn note_discarded(&self, reason: &str) {
        if self.opener.contract == Contract::Library && self.directory.mode() == Mode::Write {
            self.poison_with(format!("the wasm module was discarded: {reason}"));
        }
        RESTARTS.fetch_add(1, Relaxed);
        self.opener.restarts.fetch_add(1, Relaxed);
        self.opener.removals.note();
        self.read_pool.discard_outdated(&self.opener.removals);
        self.memory_bytes.store(0, Relaxed);
    }

    fn buffered_end(&self) -> Option<Offset> {
        Some(Offset(self.buffered_end.load(Relaxed))).filter(|end| end.0 > 0)
    }

    /// Fails once after records were lost. The call that broke the guest may not have come from their appender.
    fn report_loss(&self) -> Result<()> {
        lock(&self.lost).take().map_or(Ok(()), |lost| {
            let loss = describe_loss(lost);
            let message = format!("the wasm module was discarded during an earlier call. {loss}");
            Err(Error::new(ErrorKind::Trapped, message))
        })
    }

    fn possible_loss(&self, buffered_end: Option<Offset>) -> &'static str {
        match (self.directory.mode(), buffered_end) {
            (Mode::Read, _) => "Nothing is lost",
            (Mode::Write, Some(_)) => "Buffered records appended since the last sync may be lost",
            (Mode::Write, None) => "No acknowledged record is lost",
        }
    }
}

impl Drop for Runner {
    fn drop(&mut self) {
        // The log was closed or reopened.
        self.opener.changes.note();
    }
}

fn describe_loss(lost: Range<Offset>) -> String {
    let lost = describe_offsets(&lost);
    format!("Records acknowledged as buffered are lost ({lost})")
}
