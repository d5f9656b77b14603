//! The methods that remove records at either end of a log. `shared/truncator.rs` does the work.

#[cfg(doc)]
use crate::{Error, Gap, Options};
use crate::{Log, Offset, Result, storage::Backend};

/// # Truncating
impl<B: Backend> Log<B> {
    /// Removes the segments in which all records are below `offset`, the lowest first. Only whole segments are removed,
    /// so some records below `offset` may remain. Offsets are not reused, even if the log is empty afterwards. The
    /// removal is durable when this returns. If a crash interrupts it, some of these segments may remain.
    ///
    /// Appends, syncs and reads continue while the files are removed.
    ///
    /// # Errors
    ///
    /// [`Error::OffsetOutOfRange`] when `offset` is above the next offset; [`Error::Io`], which may poison
    /// the log; [`Error::ReadOnly`], [`Error::Poisoned`].
    ///
    /// [`Error::Io`] if the disk cannot read records that may have a producer, which the log must remember. Nothing is
    /// removed then. Try again, or repair the log.
    ///
    /// # Example
    ///
    /// ```
    /// # use proglog::{Log, Offset, Options, storage::MemoryBackend};
    /// # let log = Log::open_on(MemoryBackend::new(), Options::new().segment_bytes_max(100))?;
    /// for n in 0..10 {
    ///     log.append(&format!("a record of some {n} bytes"))?;
    /// }
    /// log.truncate_before(Offset(7))?;
    /// assert!(log.lowest_offset() > Offset(0) && log.lowest_offset() <= Offset(7));
    /// assert_eq!(log.next_offset(), Offset(10));
    /// # Ok::<(), proglog::Error>(())
    /// ```
    pub fn truncate_before(&self, offset: Offset) -> Result<()> {
        self.shared.finish_queued_async()?;
        Ok(self.shared.truncator.truncate_before(offset)?)
    }

    /// Removes every record above `offset`. The next append gets the offset after `offset`. The removal is durable when
    /// this returns. If a crash interrupts it, the lowest of these records may remain. If `offset` lies in a
    /// [gap](Gap), the log may then also end before the gap.
    ///
    /// In a directory, this needs disk space for a copy of what stays of the last segment, because readers may have
    /// that file mapped. Without that space it fails, says how much it needs, and the log stays usable. It changes
    /// nothing then, unless the later segments were large enough for the copy: it has removed those, and a reader that
    /// has them open keeps their space. Repeat the call once that reader has let go.
    ///
    /// # Errors
    ///
    /// [`Error::OffsetOutOfRange`] when `offset` is more than one below the lowest offset; [`Error::Io`], which may
    /// poison the log; [`Error::ReadOnly`], [`Error::Poisoned`].
    ///
    /// # Example
    ///
    /// ```
    /// # use proglog::{Log, Offset, Options, storage::MemoryBackend};
    /// # let log = Log::open_on(MemoryBackend::new(), Options::new())?;
    /// log.append_batch(["a", "b", "c"])?;
    /// log.truncate_after(Offset(0))?;
    /// assert_eq!(log.append("d")?, Offset(1));
    /// # Ok::<(), proglog::Error>(())
    /// ```
    pub fn truncate_after(&self, offset: Offset) -> Result<()> {
        self.shared.finish_queued_async()?;
        Ok(self.shared.truncator.truncate_after(offset, None)?)
    }

    /// Like [`Log::truncate_after`], but only if the next record would get `expected_next_offset`. So an undo does not
    /// remove records that another thread has appended since you looked. Only offsets are compared, so it does not
    /// notice a truncation that as many appends have followed.
    ///
    /// # Errors
    ///
    /// [`Error::Conflict`], and those of [`Log::truncate_after`].
    ///
    /// # Example
    ///
    /// ```
    /// # use proglog::{Error, Log, Offset, Options, storage::MemoryBackend};
    /// # let log = Log::open_on(MemoryBackend::new(), Options::new())?;
    /// log.append_batch(["title", "mine", "another thread's"])?;
    /// assert!(matches!(log.truncate_after_if(Offset(0), Offset(2)), Err(Error::Conflict { .. })));
    /// log.truncate_after_if(Offset(1), Offset(3))?;
    /// assert_eq!(log.next_offset(), Offset(2));
    /// # Ok::<(), proglog::Error>(())
    /// ```
    pub fn truncate_after_if(&self, offset: Offset, expected_next_offset: Offset) -> Result<()> {
        self.shared.finish_queued_async()?;
        Ok((self.shared.truncator).truncate_after(offset, Some(expected_next_offset))?)
    }

    /// Removes every record. The next append gets [`Options::initial_offset`]. The removal is durable when this
    /// returns. If a crash interrupts it, the lowest records may remain.
    ///
    /// # Errors
    ///
    /// [`Error::Io`], which may poison the log; [`Error::ReadOnly`], [`Error::Poisoned`].
    ///
    /// # Example
    ///
    /// ```
    /// # use proglog::{Log, Offset, Options, storage::MemoryBackend};
    /// # let log = Log::open_on(MemoryBackend::new(), Options::new())?;
    /// log.append_batch(["a", "b"])?;
    /// log.reset()?;
    /// assert_eq!(log.append("c")?, Offset(0));
    /// # Ok::<(), proglog::Error>(())
    /// ```
    pub fn reset(&self) -> Result<()> {
        self.shared.finish_queued_async()?;
        Ok(self.shared.truncator.reset()?)
    }
}

#[cfg(test)]
mod tests {
    use crate::{Durability, Gap, GapCause, Log, Offset, Options, Result, storage::MemoryBackend};

    #[test]
    fn a_truncation_into_a_gap_that_waits_for_its_sync_leaves_no_damage() -> Result<()> {
        let log = Log::open_on(MemoryBackend::new(), Options::new())?;
        log.append_batch(["a", "b"])?;
        let gap = Gap::new(Offset(2), Offset(9), GapCause::Skipped);
        let mut writer = log.shared.writer.lock()?;
        (writer.active()).append_encoded(&gap.to_frame(), gap.next(), Durability::Synced, false)?;
        drop(writer);
        log.truncate_after(Offset(4))?;
        assert_eq!(log.verify()?.damage().next(), None);
        Ok(())
    }
}
