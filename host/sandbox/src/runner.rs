//! A log that is open in the sandbox. Serializes the calls into its guest, and does the work that needs threads.
//!
//! Only the first guest can write. If it breaks, the log is poisoned, and later guests only read the files.

mod append;
mod background;
mod closing;
mod consumer;
pub(crate) mod cursor;
mod descriptors;
mod long_work;
mod read_pool;
pub(crate) mod scan;
mod store_reader;
pub(crate) mod subscription;
mod timer;
mod turns;

use std::{
    panic::{AssertUnwindSafe, catch_unwind, resume_unwind},
    sync::{
        Arc, Mutex, MutexGuard, OnceLock,
        atomic::{
            AtomicBool, AtomicU64,
            Ordering::{Relaxed, SeqCst},
            fence,
        },
    },
};

use proglog::{
    Error, Offset, Options, Result,
    embed::{AppendQueue, Claims, Postponed, Subscribers, system::OwningProcess, wait_for_journal},
    storage::FsBackend,
};
use proglog_engine::{ErrorKind, Mode, lock};

pub use self::read_pool::disable_read_pools;
use self::{
    append::PendingAppend, background::Timers, read_pool::ReadPool, store_reader::StoreReader,
    turns::Turns,
};
use crate::{
    guest::{Fault, Guest, Sandbox},
    wasi::{GuestDir, MemoryShare, Reclaim},
};

/// How many guests of this process were discarded.
pub static RESTARTS: AtomicU64 = AtomicU64::new(0);

/// Shared by a log, its subscriptions and its timers.
pub(crate) struct Runner {
    pub(crate) sandbox: Sandbox,
    pub(crate) options: Options,
    pub(crate) mode: Mode,
    /// The main guest, or `None` from when it has broken until the next call.
    pub(crate) guest: Mutex<Option<Box<Guest>>>,
    pub(crate) read_pool: Arc<ReadPool>,
    pub(crate) turns: Turns,
    /// A refresh replaces that of a read-only log if another directory has taken its path.
    directory: Mutex<GuestDir>,
    /// The process that has opened the log.
    process: OwningProcess,
    timers: Timers,
    pub(crate) awaited: AppendQueue<PendingAppend>,
    /// Their wakers are user code, so wake them without a lock, or hold a [`Postponed`] guard.
    pub(crate) subscribers: Arc<Subscribers>,
    /// The names of the consumers that are in use.
    claims: Claims,
    store_reader: StoreReader,
    /// See [`Runner::version`].
    removals: Arc<AtomicU64>,
    /// The memory of all guests.
    pub(crate) total_memory_bytes: Arc<AtomicU64>,
    /// How much the memory of all guests has grown. Not updated during long work, such as a compaction.
    pub(crate) grown_bytes: AtomicU64,
    /// The time of the latest append, in milliseconds since 1970.
    appended_ms: AtomicU64,
    /// The next offset that a read-only log had when it was last observed.
    observed_end: AtomicU64,
    /// The [`Guest::buffered_end`] of a guest that has broken, or 0.
    lost_end: AtomicU64,
    poison: OnceLock<Poison>,
    is_closed: AtomicBool,
    /// How often a subscription or a redaction has begun to wait.
    #[cfg(test)]
    pub(crate) waits: AtomicU64,
}

/// Why a log takes no more changes.
struct Poison {
    cause: String,
    is_trap: bool,
}

impl Runner {
    /// Opens the log in the sandbox's directory, which must exist. `locked` is that directory, if its lock is held already.
    pub(crate) fn open(
        sandbox: Sandbox,
        mode: Mode,
        options: Options,
        locked: Option<Arc<FsBackend>>,
    ) -> Result<Arc<Self>> {
        let removals = Arc::default();
        let directory = match locked {
            Some(host) => GuestDir::of(host, &sandbox.directory, mode, Arc::clone(&removals))?,
            None => open_directory(&sandbox, mode, &options, &removals)?,
        };
        let runner = Arc::new_cyclic(|runner| Self {
            timers: Timers::new(runner, mode, &options),
            sandbox,
            options,
            mode,
            guest: Mutex::default(),
            read_pool: Arc::default(),
            turns: Turns::default(),
            directory: Mutex::new(directory.clone()),
            process: OwningProcess::default(),
            awaited: AppendQueue::default(),
            subscribers: Arc::default(),
            claims: Claims::default(),
            store_reader: StoreReader::default(),
            removals,
            total_memory_bytes: Arc::default(),
            grown_bytes: AtomicU64::default(),
            appended_ms: AtomicU64::default(),
            observed_end: AtomicU64::default(),
            lost_end: AtomicU64::default(),
            poison: OnceLock::new(),
            is_closed: AtomicBool::default(),
            #[cfg(test)]
            waits: AtomicU64::default(),
        });
        let guest = runner.start_main(&directory, runner.time_for_age())?;
        *lock(&runner.guest) = Some(guest);
        runner.start_retention();
        runner.compress_soon();
        runner.close_unused_files_later();
        Ok(runner)
    }

    pub(crate) fn directory(&self) -> GuestDir {
        lock(&self.directory).clone()
    }

    /// Fails in a forked child's copy of a writable log. Every call must pass this before it takes a lock.
    #[inline]
    pub(crate) fn check_owner(&self) -> Result<()> {
        match self.mode {
            Mode::Write => self.process.check(),
            Mode::Read => Ok(()),
        }
    }

    /// Returns `now_ms`, or else the clock's time. The clock is user code, so the caller must not hold the guest's lock.
    fn or_now(&self, now_ms: Option<u64>) -> Option<u64> {
        now_ms.or_else(|| self.options.clock.now_ms())
    }

    /// Returns the clock's time if the guest needs it for an age limit.
    fn time_for_age(&self) -> Option<u64> {
        let age_max = self.options.retention.age_max;
        age_max.filter(|_| self.mode == Mode::Write)?;
        self.or_now(None)
    }

    /// Returns a number that increases whenever records that the host has read earlier may be outdated. Load it before
    /// reading the data that it is to validate.
    #[inline]
    fn version(&self) -> u64 {
        self.removals.load(SeqCst)
    }

    /// Records that any records may have been removed.
    pub(crate) fn note_removal(&self) {
        self.removals.fetch_add(1, SeqCst);
    }

    /// Records that the offsets from `next` on will be reused. Call it before releasing the guest's lock.
    fn note_truncation(&self, next: Offset) {
        self.subscribers.notify_truncated(next);
        self.note_removal();
    }

    /// Wakes the subscriptions after a change that they find without the guest's lock.
    #[cold]
    fn announce(&self) {
        fence(SeqCst);
        self.subscribers.wake();
    }

    #[inline]
    pub(crate) fn check_poisoned(&self) -> Result<()> {
        self.poison.get().map_or(Ok(()), |poison| {
            let cause = poison.cause.clone();
            Err(Error::Poisoned { cause })
        })
    }

    /// Returns whether the log was poisoned because its guest broke.
    #[inline]
    pub(crate) fn has_trapped(&self) -> bool {
        self.poison.get().is_some_and(|poison| poison.is_trap)
    }

    /// Returns the offset after the buffered records that a trap may have lost, or 0.
    pub(crate) fn lost_end(&self) -> Offset {
        Offset(self.lost_end.load(SeqCst))
    }

    /// Makes all later changes fail. The caller wakes the subscriptions.
    pub(crate) fn poison(&self, cause: String) {
        let is_trap = false;
        let _ = self.poison.set(Poison { cause, is_trap });
        // A failed removal may have hidden records without touching their files.
        self.note_removal();
    }

    /// Calls the guest, and discards it if it breaks.
    #[inline]
    pub(crate) fn call<T>(&self, call: impl FnOnce(&mut Guest) -> Result<T, Fault>) -> Result<T> {
        self.call_locked(self.turns.lock(&self.guest), call)
    }

    #[inline]
    fn call_locked<T>(
        &self,
        mut slot: MutexGuard<'_, Option<Box<Guest>>>,
        call: impl FnOnce(&mut Guest) -> Result<T, Fault>,
    ) -> Result<T> {
        let guest = match &mut *slot {
            Some(guest) => guest,
            none => none.insert(self.start_replacement()?),
        };
        let result = match catch_unwind(AssertUnwindSafe(|| call(guest))) {
            Ok(Ok(result)) => Ok(result),
            Ok(Err(Fault::Refused(error))) => Err(*error),
            Ok(Err(Fault::Broken(reason))) => return Err(self.discard(slot, &reason)),
            Err(panic) => {
                self.discard(slot, "a thread panicked");
                resume_unwind(panic)
            }
        };
        self.read_pool.discard_outdated(self.version());
        if guest.has_idle_files() {
            self.note_use();
        }
        // Do not report memory during a long operation, or the server would close other logs to offset the spike.
        if !guest.has_work() {
            let grown_bytes = self.total_memory_bytes.load(Relaxed) - guest.initial_bytes();
            self.grown_bytes.store(grown_bytes, Relaxed);
        }
        result
    }

    /// Runs a call other than an append that changes the log, and then wakes the subscriptions.
    pub(crate) fn change<T>(&self, call: impl FnOnce(&mut Guest) -> Result<T, Fault>) -> Result<T> {
        let call = |guest: &mut Guest| guest.sync_hidden().and_then(|()| call(guest));
        (self.change_quietly(self.time_for_age(), call)).inspect(|_| self.subscribers.wake())
    }

    /// Runs a call that changes the log, unless the log is poisoned. Wakes the subscriptions only after a failure.
    #[inline]
    fn change_quietly<T>(
        &self,
        now_ms: Option<u64>,
        call: impl FnOnce(&mut Guest) -> Result<T, Fault>,
    ) -> Result<T> {
        let slot = self.turns.lock(&self.guest);
        self.check_poisoned()?;
        self.call_locked(slot, |guest| {
            let result = guest.retaining(now_ms, call);
            result.map_err(|fault| self.notice_poison(guest, fault))
        })
        .inspect_err(|_| self.announce())
    }

    /// Poisons the log if `fault` has poisoned the guest's. Returns the fault to report.
    #[cold]
    fn notice_poison(&self, guest: &mut Guest, fault: Fault) -> Fault {
        if !fault.is(ErrorKind::Io) && !fault.is(ErrorKind::Poisoned) {
            return fault;
        }
        match (guest.poison(), self.directory().sync_failure()) {
            (Err(broken), _) => return broken,
            (Ok(Some(cause)), _) => self.poison(cause),
            (Ok(None), Some(e)) => {
                let directory = self.sandbox.directory.display();
                self.poison(format!("could not sync directory {directory}: {e}"));
            }
            (Ok(None), None) => {}
        }
        fault
    }

    /// Discards a guest that has broken, and returns the error for its call.
    #[cold]
    fn discard(&self, mut slot: MutexGuard<'_, Option<Box<Guest>>>, reason: &str) -> Error {
        let message = format!("the wasm module was discarded: {reason}");
        if let Some(guest) = slot.take()
            && self.mode == Mode::Write
        {
            self.lost_end.fetch_max(guest.buffered_end.0, SeqCst);
            let (cause, is_trap) = (message.clone(), true);
            let _ = self.poison.set(Poison { cause, is_trap });
        }
        RESTARTS.fetch_add(1, Relaxed);
        self.note_removal();
        self.read_pool.discard_all();
        self.grown_bytes.store(0, Relaxed);
        drop(slot);
        self.announce();
        self.sandbox.trapped(message)
    }

    /// Starts a guest that only reads, in place of one that has broken. Recovery is left to the next open.
    #[cold]
    fn start_replacement(&self) -> Result<Box<Guest>> {
        match self.mode {
            Mode::Write => self.start_main(&self.read_only_directory()?, None),
            Mode::Read => self.start_main(&self.directory(), None),
        }
    }

    fn start_main(&self, directory: &GuestDir, now_ms: Option<u64>) -> Result<Box<Guest>> {
        let pool = Arc::clone(&self.read_pool);
        let reclaim: Reclaim = Box::new(move || pool.discard_all());
        self.start(directory, Some(reclaim), now_ms).map(Box::new)
    }

    fn start(
        &self,
        directory: &GuestDir,
        reclaim: Option<Reclaim>,
        now_ms: Option<u64>,
    ) -> Result<Guest> {
        let bytes_max = self.sandbox.limits.memory_bytes_max;
        let memory = MemoryShare::new(&self.total_memory_bytes, bytes_max, reclaim);
        // The read-only guests of a writable log need all that it has published, synced or not.
        let options = match directory.mode() == self.mode {
            true => self.options.clone(),
            false => self.options.clone().as_stored(),
        };
        Guest::open(&self.sandbox, directory, &options, memory, now_ms)
            .map_err(|fault| self.sandbox.start_error(fault))
    }

    fn read_only_directory(&self) -> Result<GuestDir> {
        self.directory().read_only(&self.sandbox.directory)
    }

    /// Lets a read-only log see the writer's changes.
    pub(crate) fn refresh(&self) -> Result<()> {
        if self.mode == Mode::Write {
            return Ok(());
        }
        let _wakes = Postponed::begin();
        self.call(|guest| self.observe_end(guest))?;
        // A guest is confined to the directory that was opened for it, so a replaced directory needs a new guest.
        if matches!(self.directory().host().is_in_place(), Ok(false)) {
            let directory =
                open_directory(&self.sandbox, self.mode, &self.options, &self.removals)?;
            let guest = self.start_main(&directory, None)?;
            let mut slot = self.turns.lock(&self.guest);
            (*slot, *lock(&self.directory)) = (Some(guest), directory);
            self.note_removal();
        }
        self.call(|guest| {
            // The guest does not report whether the writer has removed anything.
            self.note_removal();
            guest.refresh()?;
            self.observe_end(guest).map(drop)
        })?;
        self.subscribers.wake();
        Ok(())
    }

    /// Returns the log's next offset. If a read-only log has become shorter, reports the truncation to subscriptions.
    fn observe_end(&self, guest: &mut Guest) -> Result<Offset, Fault> {
        let end = guest.end()?;
        if self.mode == Mode::Read && end.0 < self.observed_end.swap(end.0, Relaxed) {
            self.note_truncation(end);
        }
        Ok(end)
    }
}

fn open_directory(
    sandbox: &Sandbox,
    mode: Mode,
    options: &Options,
    removals: &Arc<AtomicU64>,
) -> Result<GuestDir> {
    if mode == Mode::Read {
        wait_for_journal(&sandbox.directory, options)?;
    }
    GuestDir::open(&sandbox.directory, mode, Arc::clone(removals))
}
