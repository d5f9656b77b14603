//! Redaction removes the bytes of one record.

use std::sync::PoisonError;

use crate::log::Log;
use crate::{
    Access, Backend, BackendFile, Error, GapCause, Offset, Result, error::BoxedError,
    segment::store_name,
};

impl<B: Backend> Log<B> {
    /// Removes one record for good, for example because it holds personal data. No file of the log has its bytes
    /// afterwards, and a [gap](crate::Gap) with the cause [`GapCause::Redacted`] takes its place. The removal is
    /// durable when this returns; after a crash, the record is there or removed.
    ///
    /// Returns whether a copy still has the record: a [snapshot](Log::snapshot) shares the stores of sealed segments
    /// where the file system has hard links. Redact it there too. The disk may keep the bytes until it needs the space
    /// for other files.
    ///
    /// This rewrites the record's segment, and takes the space of a copy meanwhile. If the record is in the active
    /// segment, a new one is begun. Appends and reads continue.
    ///
    /// # Errors
    ///
    /// The errors of [`Log::read`] if the record cannot be read; [`Error::Corrupt`] if its segment is damaged: see
    /// `Log::repair`; [`Error::Io`], [`Error::ReadOnly`], [`Error::Poisoned`].
    ///
    /// # Example
    ///
    /// ```
    /// # use proglog::{Error, GapCause, Log, MemoryBackend, Offset, Options};
    /// # let log = Log::open_on(MemoryBackend::new(), Options::new())?;
    /// log.append_batch(["order", "the customer's address", "payment"])?;
    /// log.redact(Offset(1))?;
    /// assert!(matches!(log.read(Offset(1)), Err(Error::Gap { cause: GapCause::Redacted, .. })));
    /// assert_eq!(log.scan(..).count(), 2);
    /// # Ok::<(), Error>(())
    /// ```
    pub fn redact(&self, offset: Offset) -> Result<bool> {
        let shared = &self.shared;
        shared.check_writable()?;
        // Only one thread at a time rewrites segments.
        let _compacting = shared
            .compacting
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        self.read(offset)?;
        // Only sealed segments can be rewritten.
        self.seal_with(offset)?;
        let list = shared.segments.load_full();
        let entry = list
            .entry_of(offset)
            .ok_or_else(|| list.out_of_range(offset))?;
        let name = store_name(entry.base);
        let is_shared = shared
            .backend
            .open(&name, Access::Read)
            .and_then(|store| store.is_shared())
            .map_err(|e| Error::io("open", name, e))?;
        // If another thread has truncated the record in the meantime, it is gone as well.
        shared.rewrite(entry, &[], &mut |other| {
            (other == offset).then_some(GapCause::Redacted)
        })?;
        Ok(is_shared)
    }

    /// Seals the segment of a record.
    pub(super) fn seal_with(&self, offset: Offset) -> Result<(), BoxedError> {
        let shared = &self.shared;
        let leading = shared.lead();
        let mut writer = shared.writer()?;
        let sealed = leading.seal_all().and_then(|()| {
            if offset < writer.active().base() {
                return Ok(());
            }
            shared.roll(&mut writer)?;
            leading.seal_all()
        });
        shared.poison_if_failed(sealed)
    }
}
