//! The methods that apply retention. `shared/retainer.rs` does the work.

use std::time::Duration;

#[cfg(doc)]
use crate::{Error, Options, Record};
use crate::{
    Log, Offset, Result, Retention,
    error::BoxedError,
    log::shared::{retries::Retries, segments::SegmentList},
    storage::{Backend, unreadable::BLOCK_BYTES},
};

/// # Retention
impl<B: Backend> Log<B> {
    /// Removes the segments that [`Options::retention`] no longer keeps, the lowest first, as [`Log::truncate_before`]
    /// does. The log does this by itself after a segment has ended, at the latest when it is closed. A log opened by
    /// `Log::open` also does it from time to time, because records get older even if nothing is appended. Appends
    /// continue meanwhile, unless the size limit has no room for their next segment.
    ///
    /// After [`Log::open_on`] there is no thread for this. The append that begins a segment then removes a few
    /// segments. Later ones, or the close, remove the rest.
    ///
    /// The age of a record counts from the time when [the log received it](Record::appended_ms). If the clock is more
    /// than a day ahead of the expected time, it may be wrong, and the log waits before it trusts the clock: see
    /// `AgeClock` and [`Log::clock_ahead`].
    ///
    /// # Errors
    ///
    /// [`Error::InvalidArgument`] if expired segments remain because the clock is not trusted yet, as in a log that was
    /// opened more than a day after its last append. The size limit is still enforced, and the log stays usable. If the
    /// clock is right, call [`Log::enforce_retention_with`].
    ///
    /// [`Error::Io`], which poisons the log if it occurs while segments are removed; [`Error::ReadOnly`],
    /// [`Error::Poisoned`].
    ///
    /// # Example
    ///
    /// ```
    /// # use proglog::{Log, Offset, Options, Retention, storage::MemoryBackend};
    /// let week = std::time::Duration::from_secs(7 * 24 * 60 * 60);
    /// let retention = Retention::new().bytes_max(10 << 30).age_max(week);
    /// let log = Log::open_on(MemoryBackend::new(), Options::new().retention(retention))?;
    /// log.enforce_retention()?;
    /// # Ok::<(), proglog::Error>(())
    /// ```
    pub fn enforce_retention(&self) -> Result<()> {
        self.shared.finish_queued_async()?;
        Ok(self.shared.retainer.enforce_on_request()?)
    }

    /// Removes segments like [`Log::enforce_retention`], but applies `retention` instead of [`Options::retention`].
    /// `now_ms` is the current time in milliseconds since 1970-01-01 UTC; `None` takes it from [`Options::clock`]. The
    /// time is trusted, however far ahead it is. Unless the size limit is the log's own, segments are removed until the
    /// files fit, or only the active one is left.
    ///
    /// # Errors
    ///
    /// [`Error::Io`], [`Error::ReadOnly`] and [`Error::Poisoned`], as for [`Log::enforce_retention`].
    ///
    /// # Example
    ///
    /// ```
    /// # use proglog::{Log, Offset, Options, storage::MemoryBackend};
    /// # let log = Log::open_on(MemoryBackend::new(), Options::new().segment_bytes_max(100))?;
    /// use proglog::Retention;
    /// for n in 0..10 {
    ///     log.append(&format!("a record of some {n} bytes"))?;
    /// }
    /// log.enforce_retention_with(&Retention::new().bytes_max(200), None)?;
    /// let bytes: u64 = log.segments().iter().map(|segment| segment.store_bytes).sum();
    /// assert!(bytes <= 200 && log.lowest_offset() > Offset(0));
    /// # Ok::<(), proglog::Error>(())
    /// ```
    pub fn enforce_retention_with(&self, retention: &Retention, now_ms: Option<u64>) -> Result<()> {
        self.shared.finish_queued_async()?;
        let now_ms = now_ms.or_else(|| self.shared.directory.options().clock.now_ms());
        Ok(self.shared.retainer.enforce_with(retention, now_ms)?)
    }

    /// Returns the lowest offset that the log would have after [`Log::enforce_retention_with`]. Changes nothing, so it
    /// also works on a log that was opened read-only. Each segment counts with its present size, so a log that
    /// [compresses](Options::compress()) may keep more.
    ///
    /// # Errors
    ///
    /// [`Error::Io`].
    ///
    /// # Example
    ///
    /// ```
    /// # use proglog::{Log, NewRecord, Offset, Options, Retention, storage::MemoryBackend};
    /// # let log = Log::open_on(MemoryBackend::new(), Options::new())?;
    /// let hour = std::time::Duration::from_secs(3600);
    /// log.append(NewRecord::new("old").timestamp_ms(1_700_000_000_000).appended_ms(1_700_000_000_000))?;
    /// let retention = Retention::new().age_max(hour);
    /// assert_eq!(log.retained_from(&retention, Some(1_700_000_000_000))?, Offset(0));
    /// assert_eq!(log.retained_from(&retention, Some(1_700_003_600_001))?, Offset(1));
    /// # Ok::<(), proglog::Error>(())
    /// ```
    pub fn retained_from(&self, retention: &Retention, now_ms: Option<u64>) -> Result<Offset> {
        let now_ms = now_ms.or_else(|| self.shared.directory.options().clock.now_ms());
        let retainer = &self.shared.retainer;
        self.measure(&|list| {
            let from = retainer.retained_from(list, retention, now_ms);
            from.map(|it| it.0)
        })
        .map(Offset)
    }

    /// Returns how many bytes the log takes on the disk: its stores and indexes with their preallocated space, and
    /// its small files, such as that of the consumers. Each is rounded up to blocks of 4 KiB.
    /// [`Retention::bytes_max`](Retention::bytes_max()) limits this number. Temporary files do not count, nor do those
    /// that a repair has kept.
    ///
    /// # Errors
    ///
    /// [`Error::Io`].
    ///
    /// # Example
    ///
    /// ```
    /// # use proglog::{Log, Options, storage::MemoryBackend};
    /// # let log = Log::open_on(MemoryBackend::new(), Options::new())?;
    /// log.append(&[7; 100_000])?;
    /// assert!(log.disk_bytes()? > 100_000);
    /// # Ok::<(), proglog::Error>(())
    /// ```
    pub fn disk_bytes(&self) -> Result<u64> {
        self.measure(&|list| self.shared.retainer.disk_bytes(list, Some(BLOCK_BYTES)))
    }

    /// Calls `ask` with the list of segments, and again if it fails because the list has changed.
    fn measure(&self, ask: &dyn Fn(&SegmentList<B>) -> Result<u64, BoxedError>) -> Result<u64> {
        self.shared.status.check_owner()?;
        let (shared, mut retries) = (&self.shared, Retries::default());
        loop {
            let list = shared.segments.list_owned();
            match ask(&list) {
                Err(e) if shared.reader.should_retry(&list, Some(&e), &mut retries)? => {}
                found => return Ok(found?),
            }
        }
    }

    /// Like [`Log::enforce_retention_with`], for a user who calls it again and again in place of giving the log its own
    /// retention. It keeps the segments and the preallocated space small enough for the size limit. Only the wasm module
    /// uses this.
    #[cfg(feature = "internals")]
    #[doc(hidden)]
    pub fn enforce_retention_regularly(
        &self,
        mut retention: Retention,
        now_ms: Option<u64>,
    ) -> Result<()> {
        use crate::options::size_limit::{SegmentSize, SizeRule};
        /// With less, each preallocation would cost more than it saves.
        const PREPARED_BYTES_MIN: u64 = 32 << 10;

        retention.size_rule = SizeRule::Regular;
        self.enforce_retention_with(&retention, now_ms)?;
        let Some(bytes_max) = retention.bytes_max else {
            return Ok(());
        };
        let directory = &self.shared.directory;
        let size = SegmentSize::for_limit(bytes_max, directory.options());
        let prepared_max = (size.bytes() / 2).max(PREPARED_BYTES_MIN);
        directory.limit_preallocation(prepared_max);
        let active = (self.shared.segments).open(self.shared.segments.list().active())?;
        let is_due = active.file_bytes() >= size.bytes() || active.unused_bytes()?.0 > prepared_max;
        if !is_due || directory.options().segment_bytes_max <= size.store_bytes {
            return Ok(());
        }
        drop(active);
        match self.roll().map_err(BoxedError::from) {
            // Retention is the way to free space, so it must succeed on a full disk, also after a failed write.
            Err(e) if e.is_disk_full() || matches!(*e, crate::Error::Poisoned { .. }) => Ok(()),
            rolled => Ok(rolled?),
        }
    }

    /// Removes a few expired segments, as an append does, and returns whether another call may remove more. Set
    /// `is_requested` for a step of [`Log::enforce_retention`]. Only the wasm module uses this.
    #[cfg(feature = "internals")]
    #[doc(hidden)]
    pub fn enforce_retention_briefly(&self, is_requested: bool) -> Result<bool> {
        Ok(self.shared.retainer.enforce_briefly(is_requested)?)
    }

    /// Seals the full segments, and closes the files of all but the active one. A read-only log closes those that it has
    /// not read since the last call, and its last segment if that was removed. Only the wasm module uses this.
    #[cfg(feature = "internals")]
    #[doc(hidden)]
    pub fn close_idle_files(&self) -> Result<()> {
        if self.is_read_only() {
            self.shared.reader.close_unused_files();
            return Ok(());
        }
        drop(self.shared.writer.lock()?);
        self.shared.commit.lead().seal_all()?;
        drop(self.shared.segments.close_sealed());
        Ok(())
    }

    /// Seals the active segment, unless it is empty, so that retention can remove it. Only the wasm module uses this.
    #[cfg(feature = "internals")]
    #[doc(hidden)]
    pub fn roll(&self) -> Result<()> {
        self.shared.finish_queued_async()?;
        self.shared.status.check_writable()?;
        // On a full disk, this keeps the buffered records, whereas a failed sync would poison the log.
        let writer = &self.shared.writer;
        writer.flush_for_removal(&mut *writer.lock()?)?;
        // A roll makes all records visible, so deferred appends need their sync first.
        self.sync()?;
        Ok(self.shared.commit.seal_for_removal(&|_| true)?)
    }

    /// Returns how far [`Options::clock`] is ahead of the time that [`Log::enforce_retention`] last used, or `None` if
    /// the clock is trusted. After a large jump ahead, the clock is distrusted for an hour.
    #[must_use]
    pub fn clock_ahead(&self) -> Option<Duration> {
        self.shared.status.check_owner().ok()?;
        self.shared.retainer.clock_ahead()
    }
}
