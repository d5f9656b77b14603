//! The cursor of a shipped log, and the sources of its records: see `FORMAT.md`, "Shipping".

mod source;
mod state;

use std::sync::Arc;

pub use self::source::{Receipt, SourceId};
use self::state::OutboxState;
#[cfg(not(all(target_arch = "wasm32", target_os = "unknown")))]
pub(crate) use self::state::{OUTBOX_BYTES, OUTBOX_COPY, OUTBOX_FILE};
use super::{directory::Directory, segments::Segments};
use crate::{
    Error, Offset, Result,
    error::BoxedError,
    storage::Backend,
    sync::{
        Mutex, MutexGuard, lock,
        thread::{self, ThreadId},
    },
};

/// Keeps track of which records were delivered.
pub(crate) struct Outbox<B: Backend> {
    /// Held by the thread that ships the log, for the whole call.
    shipping: Mutex<()>,
    /// `None` until the log is first shipped.
    state: Mutex<Option<OutboxState>>,
    segments: Arc<Segments<B>>,
    directory: Arc<Directory<B>>,
}

impl<B: Backend> Outbox<B> {
    pub(crate) fn new(segments: &Arc<Segments<B>>) -> Self {
        Self {
            shipping: Mutex::default(),
            state: Mutex::default(),
            segments: Arc::clone(segments),
            directory: Arc::clone(segments.directory()),
        }
    }

    /// Reads the outbox of a log that is being opened for writing, and begins a new source: the directory may be a
    /// restored copy, whose original has gone on to use the next offsets.
    pub(crate) fn load(&self) -> Result<(), BoxedError> {
        *self.lock() = OutboxState::load(self.directory.backend())?;
        match self.renew_source(self.segments.list().next_offset()) {
            // The log must open on a full disk. The new source is then stored before anything is appended or shipped.
            Err(e) if e.is_disk_full() => Ok(()),
            renewed => renewed,
        }
    }

    /// Waits until no other thread ships the log. Fails if the calling thread does. Call it without any lock of the log.
    pub(crate) fn begin_shipping(&self) -> Result<MutexGuard<'_, ()>, BoxedError> {
        if self.lock().as_ref().and_then(|it| it.shipper) == Some(thread::current().id()) {
            let advice =
                "a log cannot be shipped from within its own delivery; ship it again afterwards";
            return Err(Error::invalid(advice.to_owned()));
        }
        Ok(lock(&self.shipping))
    }

    pub(crate) fn set_shipper(&self, shipper: Option<ThreadId>) {
        if let Some(outbox) = &mut *self.lock() {
            outbox.shipper = shipper;
        }
    }

    /// Returns the offset below which all records were delivered, or `None` if the log was never shipped.
    pub(crate) fn cursor(&self) -> Result<Option<Offset>, BoxedError> {
        match &*self.lock() {
            Some(outbox) => Ok(Some(outbox.cursor())),
            None => OutboxState::cursor_in(self.directory.backend()),
        }
    }

    pub(crate) fn lock(&self) -> MutexGuard<'_, Option<OutboxState>> {
        lock(&self.state)
    }

    /// Locks the outbox. Fails if the log is closed or poisoned.
    pub(crate) fn lock_if_open(&self) -> Result<MutexGuard<'_, Option<OutboxState>>, BoxedError> {
        let outbox = self.lock();
        self.directory.status().check_open()?;
        Ok(outbox)
    }

    /// Changes the outbox, which is created at first, and makes the change durable.
    pub(crate) fn update<T>(
        &self,
        change: impl FnOnce(&mut OutboxState) -> T,
    ) -> Result<T, BoxedError> {
        let mut outbox = self.lock_if_open()?;
        let outbox = match &mut *outbox {
            Some(outbox) => outbox,
            none => {
                let lowest = self.segments.list().lowest();
                none.insert(OutboxState::create(
                    self.directory.backend(),
                    lowest,
                    self.directory.options().clock,
                )?)
            }
        };
        let changed = change(outbox);
        (self.directory).write_retryable(|backend| outbox.store(backend))?;
        Ok(changed)
    }

    /// Makes the outbox durable. Returns `false` if the log was never shipped.
    pub(crate) fn store_if_shipped(&self) -> Result<bool, BoxedError> {
        let is_shipped = self.lock().is_some();
        is_shipped.then(|| self.update(|_| ())).transpose()?;
        Ok(is_shipped)
    }

    /// Gives the records from `next` on a new source, if the log has ever been shipped. The caller holds the writer.
    pub(crate) fn renew_source(&self, next: Offset) -> Result<(), BoxedError> {
        // A browser's log never has an outbox. Returning here keeps its code out of the download.
        if cfg!(target_os = "unknown") {
            return Ok(());
        }
        let Some(outbox) = &mut *self.lock() else {
            return Ok(());
        };
        let (held, clock) = (
            self.segments.list().lowest()..next,
            self.directory.options().clock,
        );
        outbox.renew(held, clock);
        (self.directory).write_retryable(|backend| outbox.store_twice(backend))
    }

    /// Moves the cursor up to the first offset after a reset, so that shipping does not report the lower ones as removed.
    /// [`Outbox::renew_source`] then stores it.
    pub(crate) fn reset_cursor(&self, first: Offset) {
        if let Some(outbox) = &mut *self.lock() {
            outbox.skip_to(first);
        }
    }

    /// Makes a running shipment read its records again.
    pub(crate) fn count_rewrite(&self) {
        if let Some(outbox) = &mut *self.lock() {
            outbox.removals += 1;
        }
    }

    /// Stores the progress of an interrupted shipment when the log is closed, even if it is poisoned.
    pub(crate) fn store_cursor(&self, outbox: &mut OutboxState) -> Result<(), BoxedError> {
        if outbox.stored_cursor() == outbox.cursor() {
            return Ok(());
        }
        // The cursor says nothing about other files that have taken the log's place.
        if let Some(active) = &*self.segments.list().active().files() {
            active.check_in_place()?;
        }
        // The seal that follows must not repeat a failed sync of the directory.
        outbox
            .store(self.directory.backend())
            .map_err(|e| match e.is_unchanged() {
                true => e,
                false => self.directory.status().poison_with_error(e),
            })
    }
}
