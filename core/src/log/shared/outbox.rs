//! The consumer that ships a log: its cursor, and the sources of its records: see `FORMAT.md`, "Shipping".

mod source;
mod state;

use std::sync::{Arc, TryLockError};

pub use self::source::{Receipt, SourceId};
#[cfg(not(all(target_arch = "wasm32", target_os = "unknown")))]
pub(crate) use self::state::OUTBOX_BYTES;
pub(super) use self::state::OutboxState;
pub(crate) use self::state::{FILE_BYTES, has_spares, is_intact, unshipped_from};
use super::{cursor::Cursor, directory::Directory, segments::Segments, subscribers::Postponed};
use crate::{
    Error, Offset, Result,
    error::BoxedError,
    file_names::OUTBOX_FILE,
    segment::{remove_file, sync_directory},
    storage::Backend,
    sync::{
        Mutex, MutexGuard,
        atomic::{AtomicBool, Ordering::Relaxed},
        lock,
        thread::{self, ThreadId},
    },
};

/// A browser's log never has an outbox. Testing this keeps its code out of the download.
const IS_SUPPORTED: bool = cfg!(not(target_os = "unknown"));

/// Keeps track of which records were delivered.
pub(crate) struct Outbox<B: Backend> {
    /// Held by the thread that ships the log, for the whole call.
    shipping: Mutex<()>,
    /// `None` until the log is first shipped.
    state: Mutex<Option<OutboxState>>,
    /// Whether the file was damaged when the log was opened.
    was_damaged: AtomicBool,
    segments: Arc<Segments<B>>,
    directory: Arc<Directory<B>>,
}

impl<B: Backend> Outbox<B> {
    pub(crate) fn new(segments: &Arc<Segments<B>>) -> Self {
        Self {
            shipping: Mutex::default(),
            state: Mutex::default(),
            was_damaged: false.into(),
            segments: Arc::clone(segments),
            directory: Arc::clone(segments.directory()),
        }
    }

    /// Reads the outbox of a log that is being opened for writing, and begins a new source: the directory may be a
    /// restored copy, whose original has gone on to use the next offsets.
    pub(crate) fn load(&self) -> Result<(), BoxedError> {
        if !IS_SUPPORTED {
            return Ok(());
        }
        let loaded = OutboxState::load(self.directory.backend())?;
        self.was_damaged.store(loaded.is_err(), Relaxed);
        *self.lock() = loaded.unwrap_or_default();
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

    /// Returns the cursor, or `None` if the log was never shipped.
    pub(crate) fn cursor(&self) -> Result<Option<Cursor>, BoxedError> {
        let is_unknown = self.directory.status().is_read_only() || self.was_damaged.load(Relaxed);
        Ok(match &*self.lock() {
            Some(outbox) => Some(outbox.cursor()),
            None if IS_SUPPORTED && is_unknown => {
                OutboxState::load(self.directory.backend())??.map(|it| it.cursor())
            }
            None => None,
        })
    }

    /// Durably forgets that the log was shipped, and returns whether it was.
    pub(crate) fn remove(&self) -> Result<bool, BoxedError> {
        let turn = self.shipping.try_lock();
        if matches!(turn, Err(TryLockError::WouldBlock)) {
            let name = OUTBOX_FILE.to_owned();
            return Err(Error::ConsumerInUse { name }.into());
        }
        let _wakes = Postponed::begin();
        let mut outbox = self.lock_if_open()?;
        if outbox.is_some() || self.was_damaged.load(Relaxed) {
            // A manifest would report the file as lost.
            self.directory.end_snapshot()?;
        }
        let was_shipped = outbox.take().is_some() | self.was_damaged.swap(false, Relaxed);
        let remove = |it: &B| remove_file(it, OUTBOX_FILE).and_then(|()| sync_directory(it));
        self.directory.write(remove).map(|()| was_shipped)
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
                // Do not overwrite a damaged file.
                OutboxState::load(self.directory.backend())??;
                none.insert(OutboxState::create(lowest, self.directory.options().clock))
            }
        };
        let changed = change(outbox);
        (self.directory).write_retryable(|backend| outbox.store(backend))?;
        Ok(changed)
    }

    /// Makes the outbox durable. Returns `false` if the log was never shipped.
    pub(crate) fn store_if_shipped(&self) -> Result<bool, BoxedError> {
        let Some(outbox) = &mut *self.lock() else {
            return Ok(false);
        };
        (self.directory).write_retryable(|backend| outbox.store(backend))?;
        Ok(true)
    }

    /// Gives the records from `next` on a new source, if the log has ever been shipped. The caller holds the writer.
    pub(crate) fn renew_source(&self, next: Offset) -> Result<(), BoxedError> {
        if !IS_SUPPORTED {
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
        if outbox.cursor().stored() == outbox.cursor().offset {
            return Ok(());
        }
        self.segments.check_in_place()?;
        // The seal that follows must not repeat a failed sync of the directory.
        outbox
            .store(self.directory.backend())
            .map_err(|e| match e.is_unchanged() {
                true => e,
                false => self.directory.status().poison_with_error(e),
            })
    }
}
