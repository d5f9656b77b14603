//! The methods that describe a log's state and its files.

#[cfg(doc)]
use crate::{Error, Gap};
use crate::{
    Log, Offset, Result,
    report::{Location, Report, SegmentSummary},
    storage::{Backend, Limitation},
};

/// # Inspecting
impl<B: Backend> Log<B> {
    /// Returns a summary of each segment, lowest offset first. Opens the segments that are not open yet. If the files
    /// of a segment cannot be opened, its `store_bytes` is 0.
    ///
    /// ```
    /// # use proglog::{Log, Offset, Options, storage::MemoryBackend};
    /// # let log = Log::open_on(MemoryBackend::new(), Options::new().segment_bytes_max(100))?;
    /// log.append(&[b'x'; 80])?;
    /// log.append(&[b'y'; 80])?;
    /// let bases: Vec<Offset> = log.segments().iter().map(|segment| segment.base).collect();
    /// assert_eq!(bases, [Offset(0), Offset(1)]); // 0.store, 1.store
    /// # Ok::<(), proglog::Error>(())
    /// ```
    #[must_use]
    pub fn segments(&self) -> Vec<SegmentSummary> {
        self.shared.reader.summaries()
    }

    /// Returns the length of [`Log::segments`], so that a wasm module can check that it has memory for them.
    #[cfg(feature = "internals")]
    #[doc(hidden)]
    #[must_use]
    pub fn segment_count(&self) -> usize {
        self.shared.segments.list().entries().len()
    }

    /// Returns where a record is stored: its segment, and its position in that segment's store.
    ///
    /// # Errors
    ///
    /// [`Error::OffsetOutOfRange`], [`Error::Io`]; [`Error::Corrupt`] if the record is missing from all segments. The
    /// call succeeds for other damaged records and for offsets in a [gap](Gap).
    ///
    /// # Example
    ///
    /// ```
    /// # use proglog::{Log, Offset, Options, storage::MemoryBackend};
    /// # let log = Log::open_on(MemoryBackend::new(), Options::new())?;
    /// log.append_batch(["a", "b"])?;
    /// let (first, second) = (log.locate(Offset(0))?, log.locate(Offset(1))?);
    /// assert_eq!((first.segment, first.position), (Offset(0), 0));
    /// assert_eq!(second.position, log.read(Offset(0))?.frame().len() as u64);
    /// # Ok::<(), proglog::Error>(())
    /// ```
    pub fn locate(&self, offset: Offset) -> Result<Location> {
        let found = self.shared.reader.in_segment(offset, |segment| {
            // Read the record first. If the index is not verified, only a successful read shows that its entry is
            // right.
            let gap = match segment.read(offset) {
                Err(e) if e.is_corrupt() && !segment.is_index_verified() => return Err(e),
                Err(e) => e.gap(),
                Ok(_) => None,
            };
            Ok(Location {
                segment: segment.base(),
                position: segment.position(offset)?,
                gap,
            })
        });
        match found {
            // The frame of this gap is at the start of the next segment.
            Err(e) if let Some(gap) = e.gap() => {
                let list = self.shared.segments.list();
                let after = list.entry_after(offset);
                Ok(Location {
                    segment: after.map_or(gap.next(), |entry| entry.base),
                    position: 0,
                    gap: Some(gap),
                })
            }
            found => Ok(found?),
        }
    }

    /// Returns the results of the recovery scan that ran when the log was opened. The report is empty after a clean
    /// close. A writer usually scans only the records that were not known to be synced. Damage in other records is found
    /// when they are read, or by [`Log::verify`].
    ///
    /// ```
    /// use proglog::{Log, Offset, Options, storage::MemoryBackend};
    /// let files = MemoryBackend::new();
    /// let log = Log::open_on(files.clone(), Options::new())?;
    /// log.append("whole")?;
    /// log.close()?;
    /// let mut store = files.get("0.store").unwrap_or_default();
    /// let whole = store.len() as u64;
    /// store.extend(b"half a record"); // as left by a process that was killed while writing
    /// files.insert("0.store", store);
    ///
    /// let log = Log::open_on(files, Options::new())?;
    /// let report = log.recovery_report();
    /// let tail = report.torn_tails().next().expect("it was cut off");
    /// assert_eq!((tail.position, tail.bytes), (whole, 13));
    /// # Ok::<(), proglog::Error>(())
    /// ```
    #[must_use]
    pub fn recovery_report(&self) -> Report {
        self.shared.report.clone()
    }

    /// Like [`Log::recovery_report`], without a copy, for which a wasm module may have no memory.
    #[cfg(feature = "internals")]
    #[doc(hidden)]
    #[must_use]
    pub fn recovery_report_ref(&self) -> &Report {
        &self.shared.report
    }

    /// Returns which guarantees the log's storage cannot give: see [`Limitation`].
    ///
    /// ```
    /// # let directory = tempfile::tempdir()?;
    /// # let directory = directory.path();
    /// use proglog::{Log, Options};
    /// let log = Log::open(directory, Options::new())?;
    /// for limitation in log.limitations() {
    ///     eprintln!("note: {limitation}");
    /// }
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    #[must_use]
    pub fn limitations(&self) -> Vec<Limitation> {
        self.shared.directory.backend().limitations()
    }

    /// Returns whether the log was opened for reading only.
    #[must_use]
    pub fn is_read_only(&self) -> bool {
        self.shared.status.is_read_only()
    }

    /// Returns the default durability of appends: see [`Options::durability`](crate::Options::durability()).
    #[must_use]
    pub fn durability(&self) -> crate::Durability {
        self.shared.directory.options().durability
    }

    /// Checks whether a write or sync has failed, including one in the background. Takes no lock.
    ///
    /// # Errors
    ///
    /// [`Error::Poisoned`]: the log takes no appends until it is opened again.
    ///
    /// # Example
    ///
    /// ```
    /// # use proglog::{Log, Options, storage::MemoryBackend};
    /// let log = Log::open_on(MemoryBackend::new(), Options::new())?;
    /// log.check_poisoned()?;
    /// # Ok::<(), proglog::Error>(())
    /// ```
    pub fn check_poisoned(&self) -> Result<()> {
        self.shared.status.check_owner()?;
        // Notice an append that has panicked. Shuttle's mutex cannot be asked.
        #[cfg(not(all(test, shuttle)))]
        self.shared.writer.detect_panic();
        Ok(self.shared.status.check_poisoned()?)
    }
}
