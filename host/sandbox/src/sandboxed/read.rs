//! The methods that read records by offset, and describe the log.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use proglog::{
    Durability, Offset, Record, Result,
    format::Frames,
    report::{Location, Report, SegmentSummary},
    storage::{Backend, Limitation},
};
use proglog_engine::Mode;

use super::Log;
use crate::guest::{Fault, Guest};

/// # Reading and inspecting
impl Log {
    /// Reads a record, like [`proglog::Log::read`].
    ///
    /// # Errors
    ///
    /// Those of [`proglog::Log::read`].
    pub fn read(&self, offset: Offset) -> Result<Record> {
        self.runner()?.read(offset)
    }

    /// Reads consecutive records, like [`proglog::Log::read_batch`]. Returns at most 64 MiB, or one larger record.
    ///
    /// # Errors
    ///
    /// Those of [`proglog::Log::read_batch`].
    pub fn read_batch(&self, from: Offset, bytes_max: usize) -> Result<Frames> {
        self.runner()?
            .call(|guest| guest.read_batch(from, bytes_max))
    }

    /// Reads consecutive records into `buffer`, like [`proglog::Log::read_batch_into`].
    ///
    /// # Errors
    ///
    /// Those of [`proglog::Log::read_batch_into`].
    pub fn read_batch_into(
        &self,
        from: Offset,
        bytes_max: usize,
        buffer: &mut Vec<u8>,
    ) -> Result<usize> {
        Ok(copy_into(
            self.read_batch(from, bytes_max)?.as_bytes(),
            buffer,
        ))
    }

    /// Copies a store's bytes without a check, like [`proglog::Log::read_unchecked_into`].
    ///
    /// # Errors
    ///
    /// Those of [`proglog::Log::read_unchecked_into`].
    pub fn read_unchecked_into(
        &self,
        from: Offset,
        bytes_max: usize,
        buffer: &mut Vec<u8>,
    ) -> Result<usize> {
        (self.runner()?).call(|guest| Ok(copy_into(guest.read_unchecked(from, bytes_max)?, buffer)))
    }

    /// Finds the first record since a time, like [`proglog::Log::first_since`].
    ///
    /// # Errors
    ///
    /// Those of [`proglog::Log::first_since`].
    pub fn first_since(&self, timestamp_ms: u64) -> Result<Offset> {
        self.runner()?.call(|guest| guest.first_since(timestamp_ms))
    }

    /// Returns where a record is stored, like [`proglog::Log::locate`].
    ///
    /// # Errors
    ///
    /// Those of [`proglog::Log::locate`].
    pub fn locate(&self, offset: Offset) -> Result<Location> {
        self.runner()?.call(|guest| guest.locate(offset))
    }

    /// Lets a read-only log see the writer's changes, like [`proglog::Log::refresh`].
    ///
    /// # Errors
    ///
    /// Those of [`proglog::Log::refresh`].
    pub fn refresh(&self) -> Result<()> {
        self.runner()?.refresh()
    }

    /// Returns the first offset, like [`proglog::Log::lowest_offset`].
    #[must_use]
    pub fn lowest_offset(&self) -> Offset {
        remember(&self.handle.lowest, self.ask(Guest::lowest_offset))
    }

    /// Returns the offset after the last record, like [`proglog::Log::next_offset`].
    #[must_use]
    pub fn next_offset(&self) -> Offset {
        remember(&self.handle.next, self.ask(Guest::end))
    }

    /// Returns the offset below which records are on stable storage, like [`proglog::Log::durable_offset`].
    #[must_use]
    pub fn durable_offset(&self) -> Offset {
        // After a trap, a guest would count all records that are in the files.
        let asked = self.ask(Guest::durable_offset);
        let asked = asked.filter(|_| !self.handle.runner.has_trapped());
        let known = remember(&self.handle.durable, asked);
        // A remembered offset may be from before a truncation.
        asked.unwrap_or_else(|| known.min(self.next_offset()))
    }

    /// Describes each segment, like [`proglog::Log::segments`]. Returns none if the module has no memory for the list, or cannot be started
    /// after a trap.
    #[must_use]
    pub fn segments(&self) -> Vec<SegmentSummary> {
        self.ask(Guest::segments).unwrap_or_default()
    }

    /// Returns what recovery found when the log was opened, like [`proglog::Log::recovery_report`].
    #[must_use]
    pub fn recovery_report(&self) -> Report {
        self.handle.recovery_report.clone()
    }

    /// Returns which guarantees the log's storage cannot give, like [`proglog::Log::limitations`].
    #[must_use]
    pub fn limitations(&self) -> Vec<Limitation> {
        (self.runner()).map_or(Vec::new(), |runner| runner.directory().host().limitations())
    }

    /// Returns whether the log was opened for reading only, like [`proglog::Log::is_read_only`].
    #[must_use]
    pub fn is_read_only(&self) -> bool {
        self.handle.runner.mode == Mode::Read
    }

    /// Returns the default durability of appends, like [`proglog::Log::durability`].
    #[must_use]
    pub fn durability(&self) -> Durability {
        self.handle.runner.options.durability
    }

    /// Checks whether a write, a sync or the module has failed, like [`proglog::Log::check_poisoned`].
    ///
    /// # Errors
    ///
    /// Those of [`proglog::Log::check_poisoned`].
    pub fn check_poisoned(&self) -> Result<()> {
        self.runner()?.check_poisoned()
    }

    /// Asks the guest for a method that cannot fail. If the guest traps, asks its replacement.
    pub(super) fn ask<T>(&self, question: fn(&mut Guest) -> Result<T, Fault>) -> Option<T> {
        let ask = || self.runner().ok()?.call(question).ok();
        ask().or_else(ask)
    }
}

/// Returns the offset that a guest has told, or else the last one.
fn remember(known: &AtomicU64, asked: Option<Offset>) -> Offset {
    let offset = asked.inspect(|it| known.store(it.0, Relaxed));
    offset.unwrap_or_else(|| Offset(known.load(Relaxed)))
}

fn copy_into(bytes: &[u8], buffer: &mut Vec<u8>) -> usize {
    buffer.clear();
    buffer.extend_from_slice(bytes);
    bytes.len()
}
