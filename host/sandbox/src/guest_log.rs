//! A log that is open in the sandbox. Serializes calls, and replaces a guest that breaks.

use std::{
    ops::Range,
    path::Path,
    sync::{
        Arc, Mutex, OnceLock,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
};

use proglog::{AppendOptions, Durability, GapCause, NewRecord, Offset, Options, Record, Retention};
use proglog_engine::{
    forward, lock,
    outage::describe_offsets,
    reopening::{OpenLog, Opener},
};

use super::{
    RESTARTS,
    directory::GuestDir,
    guest::{Fault, Guest, GuestOpener},
    store_reader::StoreReader,
    timer::SyncTimer,
    turns::Turns,
};
use crate::{Error, ErrorKind, Mode, Result};

pub(super) struct GuestLog {
    timer: Option<SyncTimer>,
    pub(super) runner: Arc<Runner>,
    pub(super) store_reader: StoreReader,
}

/// Runs calls in the guest. Shared by the log and its sync timer.
pub(super) struct Runner {
    /// `None` if the last guest broke and a replacement could not be started.
    pub(super) guest: Mutex<Option<Box<Guest>>>,
    pub(super) turns: Turns,
    pub(super) directory: GuestDir,
    opener: GuestOpener,
    options: Options,
    /// How much the guest's memory has grown. Not updated during long work, such as a compaction.
    pub(super) memory_bytes: AtomicU64,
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
        let runner = Arc::new(Runner {
            guest: Mutex::default(),
            turns: Turns::default(),
            directory: GuestDir::open(&self.directory, mode)?,
            opener: self.clone(),
            options: options.clone(),
            memory_bytes: AtomicU64::default(),
            poison: OnceLock::new(),
            unreported: Mutex::default(),
        });
        // Start the first guest.
        runner.call(|_| Ok(()))?;
        let timer = options.sync_interval.map(|interval| {
            let runner = Arc::clone(&runner);
            SyncTimer::new(interval, move || runner.in_background(Guest::sync))
        });
        Ok(GuestLog {
            timer,
            runner,
            store_reader: StoreReader::default(),
        })
    }
}

impl GuestLog {
    pub(super) fn call<T>(&self, call: impl FnOnce(&mut Guest) -> Result<T, Fault>) -> Result<T> {
        self.runner.call(call)
    }

    /// Runs `call`, which appends. Enforces retention if the append started a new segment.
    pub(super) fn extend<T>(&self, call: impl FnOnce(&mut Guest) -> Result<T, Fault>) -> Result<T> {
        let runner = &self.runner;
        let has_retention = runner.options.retention != Retention::new();
        if (self.timer.is_some() || has_retention)
            && let Some(error) = lock(&runner.unreported).take()
        {
            return Err(error);
        }
        let names_made = runner.directory.names_made();
        let appended = runner.change(call)?;
        if has_retention && runner.directory.names_made() != names_made {
            runner.in_background(|guest| runner.remove_some_expired(guest));
        }
        Ok(appended)
    }

    /// Returns whether a guest is running and its log is not poisoned.
    pub(super) fn is_healthy(&self) -> bool {
        self.check_poisoned().is_ok() && lock(&self.runner.guest).is_some()
    }

    fn sync_later(&self, durability: Durability) {
        if let Some(timer) = &self.timer
            && durability != Durability::Synced
        {
            timer.arm();
        }
    }
}

impl OpenLog for GuestLog {
    forward!(to Self::call {
        fn read(offset: Offset) -> Record;
        fn next_offset() -> Offset;
        fn durable_offset() -> Offset;
    });

    fn append(&self, records: &[NewRecord<'_>], how: AppendOptions) -> Result<Range<Offset>> {
        if records.first().is_some_and(|it| it.producer.is_some()) {
            self.runner.find_producers()?;
        }
        let first = self.extend(|guest| guest.append_batch(records, how))?;
        if !records.is_empty() {
            self.sync_later(how.durability.unwrap_or(self.runner.options.durability));
        }
        Ok(first..first.plus(records.len() as u64))
    }

    fn skip_to_because(&self, next: Offset, cause: GapCause) -> Result<()> {
        self.runner.change(|guest| guest.skip_to(next, cause))?;
        self.sync_later(self.runner.options.durability);
        Ok(())
    }

    fn sync(&self) -> Result<()> {
        self.runner.change(Guest::sync)
    }

    fn check_poisoned(&self) -> Result<()> {
        self.runner.poison.get().cloned().map_or(Ok(()), Err)
    }

    /// Closes the log cleanly, so that it can be reopened without recovery. If the previous guest broke, starts a new
    /// guest to do the closing.
    fn close(self) -> Result<()> {
        let Self { timer, runner, .. } = self;
        drop(timer);
        let mut guest = runner.take_or_start(&mut lock(&runner.guest))?;
        guest.close().map_err(|fault| match fault {
            Fault::Refused(error) => error,
            Fault::Broken(reason) => {
                let loss = runner.possible_loss(guest.buffered_end);
                let message = format!("the wasm module was discarded on closing: {reason}. {loss}");
                Error::new(ErrorKind::Trapped, message)
            }
        })
    }
}

impl Runner {
    /// Calls the guest, and replaces it if it breaks.
    pub(super) fn call<T>(&self, call: impl FnOnce(&mut Guest) -> Result<T, Fault>) -> Result<T> {
        let mut slot = self.turns.lock(&self.guest);
        // Empty the slot during the call, so that a panic discards the guest.
        let mut guest = self.take_or_start(&mut slot)?;
        let result = match call(&mut guest) {
            Ok(result) => Ok(result),
            Err(Fault::Refused(error)) => Err(error),
            Err(Fault::Broken(reason)) => {
                let buffered_end = guest.buffered_end;
                drop(guest);
                self.memory_bytes.store(0, Relaxed);
                let outcome = self.restart(&mut slot, buffered_end);
                let message = format!("the wasm module was discarded: {reason}. {outcome}");
                return Err(Error::new(ErrorKind::Trapped, message));
            }
        };
        // Do not report memory during a long operation, or the server would close other logs to offset the spike.
        if !guest.has_work() {
            self.memory_bytes.store(guest.grown_bytes(), Relaxed);
        }
        *slot = Some(guest);
        result
    }

    /// Runs a call that may poison the log. If the log becomes poisoned, stores the error in `poison`.
    pub(super) fn change<T>(&self, call: impl FnOnce(&mut Guest) -> Result<T, Fault>) -> Result<T> {
        self.call(|guest| {
            let result = call(guest);
            if let Err(Fault::Refused(error)) = &result
                && error.kind().leaves_outcome_unknown()
                && guest.is_poisoned()?
            {
                let _ = self.poison.set(error.clone());
            }
            result
        })
    }

    /// Runs a background call without returning its error. If the guest breaks or the log is poisoned, a later call
    /// reports the failure.
    fn in_background(&self, call: impl FnOnce(&mut Guest) -> Result<(), Fault>) {
        if let Err(error) = self.change(call)
            && error.kind() == ErrorKind::Trapped
        {
            *lock(&self.unreported) = Some(error);
        }
    }

    fn start(&self) -> Result<Box<Guest>, Fault> {
        Guest::open(&self.opener, &self.directory, &self.options).map(Box::new)
    }

    fn take_or_start(&self, slot: &mut Option<Box<Guest>>) -> Result<Box<Guest>> {
        let guest = slot.take().map_or_else(|| self.start(), Ok);
        guest.map_err(Fault::into_start_error)
    }

    /// Replaces a broken guest, and describes the outcome. Only buffered records can be lost, since all others are in
    /// the files. The offsets of lost records become a gap.
    fn restart(&self, slot: &mut Option<Box<Guest>>, buffered_end: Option<Offset>) -> String {
        RESTARTS.fetch_add(1, Relaxed);
        self.opener.restarts.fetch_add(1, Relaxed);
        let restarted = self.start().and_then(|mut guest| {
            let mut loss = self.possible_loss(None).to_owned();
            if let Some(end) = buffered_end
                && let lost = (guest.next_offset()?..end)
                && !lost.is_empty()
            {
                guest.skip_to(end, GapCause::Lost)?;
                let lost = describe_offsets(&lost);
                loss = format!("Records acknowledged as buffered are lost ({lost})");
            }
            *slot = Some(guest);
            Ok(loss)
        });
        match restarted.map_err(Fault::into_start_error) {
            Ok(loss) => format!("{loss}; the log was opened again and can be used"),
            Err(error) => {
                let loss = self.possible_loss(buffered_end);
                format!(
                    "{loss}; opening the log again failed, and the next call will retry it: {error}"
                )
            }
        }
    }

    fn possible_loss(&self, buffered_end: Option<Offset>) -> &'static str {
        match (self.directory.mode(), buffered_end) {
            (Mode::Read, _) => "Nothing is lost",
            (Mode::Write, Some(_)) => "Buffered records appended since the last sync may be lost",
            (Mode::Write, None) => "No acknowledged record is lost",
        }
    }
}
