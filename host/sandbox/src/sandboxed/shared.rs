//! Passes a log's calls to the sandbox, and converts their errors.

use std::{
    io,
    ops::Range,
    panic::{AssertUnwindSafe, catch_unwind},
    path::Path,
    sync::{Arc, atomic::AtomicU64},
};

use proglog::{
    AppendOptions, Error, NewRecord, Offset, Result,
    embed::{AppendQueue, AppendTarget, Postponed},
    report::Report,
};

use crate::{
    Engine, ErrorKind, Mode, WasmLog,
    guest::Guest,
    guest_log::{GuestLog, PendingAppend},
};

/// The state that a log shares with its background threads.
pub(super) struct Shared {
    /// The guest of a writable log. Changes go straight to it, because `wasm` would reopen the log after a failure.
    /// Dropped first, because `wasm` waits for that.
    pub(super) writer: Option<Arc<GuestLog>>,
    pub(super) wasm: Arc<WasmLog>,
    pub(super) awaited: AppendQueue<PendingAppend>,
    pub(super) recovery_report: Report,
    /// The offsets that were last returned, for when no guest can be started.
    pub(super) lowest: AtomicU64,
    pub(super) next: AtomicU64,
    pub(super) durable: AtomicU64,
}

impl Shared {
    pub(super) fn new(wasm: WasmLog) -> crate::Result<Self> {
        Ok(Self {
            awaited: AppendQueue::default(),
            recovery_report: wasm.recovery_report()?,
            lowest: wasm.lowest_offset()?.0.into(),
            next: wasm.next_offset()?.0.into(),
            durable: wasm.durable_offset()?.0.into(),
            writer: Some(wasm.inner.log()?).filter(|_| wasm.mode == Mode::Write),
            wasm: Arc::new(wasm),
        })
    }

    pub(super) fn directory(&self) -> &Path {
        &self.wasm.inner.opener().directory
    }

    #[cold]
    pub(super) fn error(&self, error: crate::Error) -> Error {
        error.into_log_error(self.directory())
    }

    /// Runs a call that works on any log, even a closed or poisoned one.
    #[inline]
    pub(super) fn inspect<T>(&self, call: impl FnOnce(&GuestLog) -> crate::Result<T>) -> Result<T> {
        self.wasm.inner.check_owner()?;
        let result = match &self.writer {
            Some(log) => call(log),
            // A refresh replaces the guest of a read-only log if its directory was replaced.
            None => self.wasm.inner.log().and_then(|log| call(&log)),
        };
        result.map_err(|e| self.error(e))
    }

    /// Runs a call that changes the log, after the awaited appends have ended.
    pub(super) fn change<T>(&self, call: impl FnOnce(&GuestLog) -> crate::Result<T>) -> Result<T> {
        self.finish_queued()?;
        self.write(call)
    }

    /// Ends the awaited appends.
    pub(super) fn finish_queued(&self) -> Result<()> {
        self.wasm.inner.check_owner()?;
        self.awaited.finish(self);
        Ok(())
    }

    /// Runs an append after the awaited ones. It can share their sync.
    #[inline]
    pub(super) fn append<T>(&self, call: impl FnOnce(&GuestLog) -> crate::Result<T>) -> Result<T> {
        if self.awaited.bytes() != 0 {
            self.wasm.inner.check_owner()?;
            self.awaited.append_queued(self);
        }
        self.write(call)
    }

    /// Runs a call that changes the log, unless the log is poisoned.
    #[inline]
    pub(super) fn write<T>(&self, call: impl FnOnce(&GuestLog) -> crate::Result<T>) -> Result<T> {
        let _wakes = Postponed::begin();
        self.inspect(|log| {
            log.runner.check_poisoned().map_err(|e| e.as_poison())?;
            call(log).map_err(|e| match e.kind() {
                // After another thread's trap, the call has reached a guest that only reads.
                ErrorKind::ReadOnly => log.runner.check_open().err().unwrap_or(e),
                _ => e,
            })
        })
    }

    pub(super) fn close(&self) -> Result<()> {
        // A forked child must not trim or unlock its parent's files, nor wait for the threads that the fork has lost.
        if self.wasm.inner.is_inherited() {
            return Ok(());
        }
        let _wakes = Postponed::begin();
        self.finish_queued()?;
        self.inspect(|log| log.runner.close_but_read())
    }

    /// Carries out the awaited appends. Poisons the log if a clock or a waker panics, so that no future waits for ever.
    pub(super) fn finish_awaited(&self) {
        if catch_unwind(AssertUnwindSafe(|| self.awaited.finish(self))).is_err() {
            if let Some(log) = &self.writer {
                log.runner
                    .poison_with("a thread panicked while doing background work".to_owned());
            }
            self.awaited.abandon();
        }
    }
}

impl AppendTarget for Shared {
    type Pending = PendingAppend;

    fn begin(&self, records: &[NewRecord<'_>], how: AppendOptions) -> Result<PendingAppend> {
        self.write(|log| {
            if log.runner.has_ended()? {
                log.runner.check_open()?;
            }
            log.begin_append(records, how, Guest::append_awaited)
        })
    }

    fn finish(&self, pending: PendingAppend) -> Result<Range<Offset>> {
        self.inspect(|log| log.finish_append(pending))
    }

    fn refusal(&self, source: io::Error) -> Error {
        self.inspect(|log| log.runner.check_open())
            .err()
            .unwrap_or_else(|| Error::Io {
                action: "append to",
                file: self.directory().display().to_string(),
                source,
            })
    }
}
