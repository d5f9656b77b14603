//! Runs a log in a wasm module under wasmtime.

mod directory;
mod engine;
mod files;
mod guest;
mod guest_stderr;
#[allow(
    unsafe_code,
    reason = "wasmtime cannot know that machine code is its compiler's"
)]
mod module;
mod opening;
mod scan;
mod subscription;
#[cfg(test)]
#[allow(unsafe_code, reason = "as in `module`")]
mod tests;
mod ticker;
mod timer;
mod wasi;

use std::{
    ops::Range,
    path::Path,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{
            AtomicBool, AtomicU64,
            Ordering::{Relaxed, SeqCst},
        },
    },
    time::Duration,
};

use proglog::{AppendOptions, Durability, NewRecord, Offset, Options, Retention};
use proglog_engine::{
    Engine, Error, ErrorKind, Mode, Records, Result, Subscription,
    outage::{self, Found, Outage, OutageReporter, Poison, Promised, as_unknown, offsets, probe},
};

use self::{
    guest::{Fault, Guest},
    module::GuestModule,
    opening::{OpenWith, Opening, Place},
    timer::SyncTimer,
};

/// How often a module of this process was discarded and started again.
#[doc(hidden)]
pub static RESTARTS: AtomicU64 = AtomicU64::new(0);

/// A log that runs in a sandbox: a wasm module that can access the log's directory and nothing else. It has no clock,
/// no environment and no network, and its memory and time are limited.
///
/// It is `Send` and `Sync`; calls run one at a time. A module that traps, returns invalid data or exceeds its time is
/// discarded, and the log is opened again in a new one. That call then fails with [`ErrorKind::Trapped`]. Opening a
/// log, even again, takes milliseconds.
///
/// After a failed write or sync the next call that changes the log opens it again first; see `proglog_host::open`.
///
/// ```
/// use proglog::{NewRecord, Offset, Options};
/// # mod proglog_host { pub use {proglog_engine::*, proglog_sandbox::*}; }
/// use proglog_host::{Engine, Mode, WasmLog};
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
    shared: Arc<Shared>,
    /// `None` if no [`Options::sync_interval`] is set.
    timer: Option<SyncTimer>,
}

/// State shared by the log's callers and its timer.
struct Shared {
    guest: Mutex<State>,
    opening: Opening,
    outage: Outage,
    /// Number of times that the log was opened again.
    generation: AtomicU64,
    /// The growth of the guest's memory, as of its last call.
    memory_bytes: AtomicU64,
    /// Whether every append waits for a sync.
    syncs_all: AtomicBool,
    /// Whether some records may exist only in the guest's memory.
    buffered: AtomicBool,
    /// The error that broke the guest during background work. The next append returns it.
    unreported_error: Mutex<Option<Error>>,
}

/// Must be the first field of [`Shared`], so that the guest is dropped before the directory is unlocked.
enum State {
    Open(Box<Guest>),
    /// A write or sync failed. This guest answers reads until the log is opened again in a new one.
    Poisoned(Box<Guest>, Poison),
    /// The last guest broke, and no new one could be opened yet.
    Broken,
    Closed,
}

/// Limits on the resources of a module.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Limits {
    /// Maximum size of the module's memory in bytes, at most 4 GiB. An append needs a few times the bytes of its
    /// records.
    pub memory_bytes_max: u64,
    /// Maximum duration of a call. Opening, verifying, compacting and enforcing retention may take longer, in
    /// proportion to the size of the directory.
    pub call_timeout: Duration,
}

impl Limits {
    /// Returns the limits that suit a log with these options: memory for four of the largest records, but at least 1
    /// GiB and at most 4 GiB, and one minute for a call.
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
    /// The thread `proglog-sync` takes care of [`Options::sync_interval`]; it starts when it is first needed.
    /// [`Options::retention`] is enforced by each append that begins a new segment, before it returns.
    /// [`Options::verify`] has no effect, because it concerns mapped files, and a module maps none.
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
        let module = GuestModule::log().map_err(|reason| not_started(&reason))?;
        Self::open_module(module.clone(), directory.as_ref(), mode, options, limits)
    }

    fn open_module(
        module: GuestModule,
        directory: &Path,
        mode: Mode,
        options: Options,
        limits: Limits,
    ) -> Result<Self> {
        // Refuse invalid options before a directory is created.
        options.validate()?;
        let with = OpenWith::new(directory.to_owned(), mode, &options)?;
        let opening = Opening {
            module,
            place: Mutex::new(Place::open(directory, mode)?),
            with,
            options,
            limits,
        };
        let guest = opening.start()?;
        let sync_interval = opening.options.sync_interval;
        let shared = Arc::new(Shared {
            guest: Mutex::new(State::Open(guest)),
            buffered: (opening.with.flags.durability == Durability::Buffered).into(),
            outage: Outage::new(directory),
            generation: AtomicU64::default(),
            memory_bytes: AtomicU64::default(),
            syncs_all: AtomicBool::default(),
            opening,
            unreported_error: Mutex::default(),
        });
        let for_timer = Arc::clone(&shared);
        let sync = Arc::new(move || for_timer.sync_in_time());
        Ok(Self {
            shared,
            timer: sync_interval.map(|interval| SyncTimer::new(interval, sync)),
        })
    }

    #[doc(hidden)]
    pub fn report_to(&self, tell: OutageReporter) {
        self.shared.outage.report_to(tell);
    }

    fn append(&self, records: &[NewRecord<'_>], how: AppendOptions) -> Result<Range<Offset>> {
        if how.durability == Some(Durability::Buffered) {
            self.shared.buffered.store(true, Relaxed);
        }
        let shared = &*self.shared;
        let options = &shared.opening.options;
        let sandbox = shared.opening.place().sandbox;
        let is_all_kept = options.retention == Retention::new();
        if (self.timer.is_some() || !is_all_kept)
            && let Some(error) = self.shared.unreported_error().take()
        {
            return Err(error);
        }
        let durability = how.durability.unwrap_or(options.durability);
        let (first, has_rolled) = self.change(|guest| {
            let names_made = sandbox.names_made();
            let first = guest.append_batch(records, how, options)?;
            let is_synced = durability == Durability::Synced;
            if !is_synced && shared.syncs_all.load(SeqCst) {
                guest.sync()?;
            }
            if is_synced {
                shared.opening.check_in_place().map_err(Fault::Refused)?;
            }
            Ok((first, sandbox.names_made() != names_made))
        })?;
        shared.outage.appended();
        if has_rolled && !is_all_kept {
            self.shared.in_passing(|guest| {
                guest.enforce_retention_cautiously(&options.retention, options.clock)
            });
        }
        if let Some(timer) = &self.timer
            && durability != Durability::Synced
            && !records.is_empty()
        {
            timer.appended();
        }
        Ok(first..first.plus(records.len() as u64))
    }

    /// Makes a call that changes the log. Opens the log again first if it failed before.
    fn change<T>(&self, call: impl FnOnce(&mut Guest) -> Result<T, Fault>) -> Result<T> {
        self.shared.change(call)
    }

    fn call<T>(&self, call: impl FnOnce(&mut Guest) -> Result<T, Fault>) -> Result<T> {
        self.shared.call(call)
    }

    fn shut(&self, keeps_offsets: bool) -> Result<()> {
        if let Some(timer) = &self.timer {
            timer.stop();
        }
        self.shared.shut(keeps_offsets)
    }
}

#[cfg(test)]
impl WasmLog {
    /// Puts the log into the state that it has after `error` poisoned it.
    pub(crate) fn fail(&self, error: &Error) {
        let mut state = self.shared.state();
        *state = match std::mem::replace(&mut *state, State::Broken) {
            State::Open(guest) => State::Poisoned(guest, self.shared.outage.poison(error)),
            _ => panic!("it failed before"),
        };
        self.shared.outage.failed(error);
    }
}

impl Shared {
    /// Syncs the log when the timer asks for it.
    fn sync_in_time(&self) {
        self.in_passing(Guest::sync);
    }

    /// Makes a call in the background, whose error no caller would see. If the guest breaks, the next append returns
    /// the error. If the log refuses the call, the log is poisoned, and later calls report that themselves.
    fn in_passing(&self, call: impl FnOnce(&mut Guest) -> Result<(), Fault>) {
        if let Err(error) = self.call(call)
            && error.kind() == ErrorKind::Trapped
        {
            *self.unreported_error() = Some(error);
        }
    }

    fn unreported_error(&self) -> MutexGuard<'_, Option<Error>> {
        self.unreported_error
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }

    /// Calls the guest. Starts a new one first if the last one broke.
    fn call<T>(&self, call: impl FnOnce(&mut Guest) -> Result<T, Fault>) -> Result<T> {
        self.call_in(&mut self.state(), call)
    }

    fn call_in<T>(
        &self,
        state: &mut State,
        call: impl FnOnce(&mut Guest) -> Result<T, Fault>,
    ) -> Result<T> {
        // Mark the guest as broken during the call, because it cannot be trusted if the call panics.
        let (mut guest, poison) = match std::mem::replace(state, State::Broken) {
            State::Open(guest) => (guest, None),
            State::Poisoned(guest, poison) => (guest, Some(poison)),
            State::Broken => (self.opening.start()?, None),
            State::Closed => {
                *state = State::Closed;
                return Err(proglog::Error::Closed.into());
            }
        };
        let result = match call(&mut guest) {
            Err(Fault::Broken(reason)) => {
                let given = guest.given();
                drop(guest);
                let (error, reopened) = self.trapped(&reason, self.open_after_trap(given));
                if let Some(guest) = reopened {
                    *state = State::Open(Box::new(guest));
                }
                return Err(error);
            }
            Err(Fault::Refused(error)) => Err(error),
            Ok(result) => Ok(result),
        };
        self.memory_bytes.store(guest.grown_bytes(), Relaxed);
        *state = match poison {
            None => State::Open(guest),
            Some(poison) => State::Poisoned(guest, poison),
        };
        result
    }

    /// Opens the log in a new guest after the last one broke. `given` is the offset after the last record that the
    /// broken guest appended.
    fn open_after_trap(&self, given: Option<Offset>) -> Result<(Guest, Found), Fault> {
        let mut guest = self.opening.open()?;
        RESTARTS.fetch_add(1, Relaxed);
        self.generation.fetch_add(1, Relaxed);
        // Only buffered records can be lost, because all others are in the files.
        let is_buffered = self.buffered.load(Relaxed);
        let found = match given.filter(|_| is_buffered) {
            Some(next) => guest.keep(&Promised {
                durable: Offset(0),
                next,
                last: None,
            })?,
            None => Found::All,
        };
        Ok((guest, found))
    }

    fn trapped(
        &self,
        reason: &str,
        reopened: Result<(Guest, Found), Fault>,
    ) -> (Error, Option<Guest>) {
        let (then, guest) = match reopened {
            Ok((guest, found)) => {
                let lost = match found {
                    Found::Lost { first, last } => format!(
                        "Records acknowledged as buffered are lost ({})",
                        offsets(first, last)
                    ),
                    _ if self.opening.with.flags.read_only => "Nothing is lost".to_owned(),
                    _ => "No acknowledged record is lost".to_owned(),
                };
                let then = format!("{lost}; the log was opened again and can be used");
                (then, Some(guest))
            }
            Err(fault) => {
                let (lost, error) = (self.what_may_be_lost(), fault.into_error());
                let then = format!(
                    "{lost}; opening the log again failed, and the next call will retry it: {error}"
                );
                (then, None)
            }
        };
        let message = format!("the wasm module was discarded: {reason}. {then}");
        (Error::new(ErrorKind::Trapped, message), guest)
    }

    fn broke_on_closing(&self, reason: &str) -> Error {
        let lost = self.what_may_be_lost();
        let message = format!("the wasm module was discarded on closing: {reason}. {lost}");
        Error::new(ErrorKind::Trapped, message)
    }

    fn what_may_be_lost(&self) -> &'static str {
        match (
            self.opening.with.flags.read_only,
            self.buffered.load(Relaxed),
        ) {
            (true, _) => "Nothing is lost",
            (false, true) => "Buffered records appended since the last sync may be lost",
            (false, false) => "No acknowledged record is lost",
        }
    }

    /// Makes a call that changes the log. Opens the log again first if a failure poisoned it.
    fn change<T>(&self, call: impl FnOnce(&mut Guest) -> Result<T, Fault>) -> Result<T> {
        let mut state = self.state();
        self.reopen(&mut state)?;
        let changed = self.call_in(&mut state, call);
        changed.map_err(|error| self.note(&mut state, error))
    }

    /// Notes whether an error poisoned the log, and returns the error for the caller.
    fn note(&self, state: &mut State, error: Error) -> Error {
        match error.kind() {
            ErrorKind::Io | ErrorKind::Poisoned => {}
            ErrorKind::Trapped => {
                self.outage.failed(&error);
                return error;
            }
            _ => return error,
        }
        if self.poison_of(state).is_some() || self.opening.check_in_place().is_err() {
            *state = match std::mem::replace(state, State::Broken) {
                State::Open(guest) => State::Poisoned(guest, self.outage.poison(&error)),
                other => other,
            };
        }
        self.outage.failed(&error);
        as_unknown(error)
    }

    /// Returns the error that poisoned the log, if there is one.
    fn poison_of(&self, state: &mut State) -> Option<Error> {
        let (nothing, how) = (&[], Durability::Buffered.into());
        let options = &self.opening.options;
        let appended = self.call_in(state, |guest| guest.append_batch(nothing, how, options));
        appended
            .err()
            .filter(|error| error.kind() == ErrorKind::Poisoned)
    }

    /// Opens the log again if it is poisoned, unless the last attempt was too recent.
    fn reopen(&self, state: &mut State) -> Result<()> {
        let State::Poisoned(failed, poison) = state else {
            return Ok(());
        };
        if !poison.is_to_be_tried() {
            return Err(poison.error());
        }
        match self.opening.open_again(failed, poison) {
            Ok((guest, found)) => {
                self.generation.fetch_add(1, Relaxed);
                self.outage.reopened(poison, found);
                *state = State::Open(guest);
                Ok(())
            }
            Err(error) => {
                poison.not_reopened(&error);
                Err(poison.error())
            }
        }
    }

    /// Checks without appending, as far as possible, whether an append would succeed.
    fn check(&self) -> Result<()> {
        let mut state = self.state();
        // Notice a failure that happened in the background.
        if let Some(error) = self.poison_of(&mut state) {
            self.note(&mut state, error);
        }
        self.reopen(&mut state)?;
        drop(state);
        if self.outage.is_on() {
            probe(&self.opening.with.directory)?;
        }
        Ok(())
    }

    fn state(&self) -> MutexGuard<'_, State> {
        // A panic during a call leaves `State::Broken`, which later calls can handle.
        self.guest.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Closes the log in its guest, so that the next opening need not recover it. If the last guest broke, this starts
    /// a new one.
    fn shut(&self, keeps_offsets: bool) -> Result<()> {
        let mut state = self.state();
        if let State::Poisoned(_, poison) = &mut *state {
            poison.close(keeps_offsets);
        }
        // Opening the log again syncs the records that were written and may not be durable yet.
        let reopened = self.reopen(&mut state);
        let mut guest = match std::mem::replace(&mut *state, State::Closed) {
            State::Open(guest) => guest,
            State::Poisoned(..) => return reopened,
            State::Broken => self.opening.start()?,
            State::Closed => return Ok(()),
        };
        guest.close().map_err(|fault| match fault {
            Fault::Refused(error) => error,
            Fault::Broken(reason) => self.broke_on_closing(&reason),
        })
    }
}

impl Drop for WasmLog {
    fn drop(&mut self) {
        // Errors cannot be returned here, and nobody should wait for a new guest. Callers who need to know use `close`.
        if let Some(timer) = &self.timer {
            timer.stop();
        }
        if !matches!(*self.shared.state(), State::Broken | State::Poisoned(..)) {
            let _ = self.shared.shut(true);
        }
    }
}

impl Fault {
    /// Returns the error for a fault that occurred while a guest was started.
    fn into_error(self) -> Error {
        match self {
            Self::Refused(error) => error,
            Self::Broken(reason) => not_started(&reason),
        }
    }
}

fn not_started(reason: &str) -> Error {
    if option_env!("PROGLOG_MODULES") == Some("none") {
        let message = "this program was built without the wasm module (`make dev` or PROGLOG_MODULES=none); use \
                       `--engine native`, or build it with `make run`";
        return Error::new(ErrorKind::Trapped, message);
    }
    Error::new(
        ErrorKind::Trapped,
        format!(
            "the wasm module could not be started: {reason}. It needs memory that can be made executable, and 4 GiB of \
             address space; the native engine (`--engine native`) needs neither"
        ),
    )
}

fn invalid(message: String) -> Error {
    Error::new(ErrorKind::InvalidArgument, message)
}
