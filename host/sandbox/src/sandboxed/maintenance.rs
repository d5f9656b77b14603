//! The methods that remove records, and check or copy the log.

use std::{num::NonZero, ops::Range, path::Path, time::Duration};

use proglog::{
    Gap, Offset, Result, Retention,
    embed::Unfinished,
    maintain::{Compacted, Compaction},
    report::{Report, SegmentReport},
};

use super::Log;
use crate::{guest::Guest, runner::Runner};

/// # Removing, verifying and copying
impl Log {
    /// Removes the segments below `offset`, like [`proglog::Log::truncate_before`].
    ///
    /// # Errors
    ///
    /// Those of [`proglog::Log::truncate_before`].
    pub fn truncate_before(&self, offset: Offset) -> Result<()> {
        self.change(|runner| runner.truncate_before(offset))
    }

    /// Removes every record above `offset`, like [`proglog::Log::truncate_after`].
    ///
    /// # Errors
    ///
    /// Those of [`proglog::Log::truncate_after`].
    pub fn truncate_after(&self, offset: Offset) -> Result<()> {
        self.change(|runner| runner.truncate_after(offset, None))
    }

    /// Removes every record above `offset` if the log ends as expected, like [`proglog::Log::truncate_after_if`].
    ///
    /// # Errors
    ///
    /// Those of [`proglog::Log::truncate_after_if`].
    pub fn truncate_after_if(&self, offset: Offset, expected_next_offset: Offset) -> Result<()> {
        self.change(|runner| runner.truncate_after(offset, Some(expected_next_offset)))
    }

    /// Removes every record, like [`proglog::Log::reset`].
    ///
    /// # Errors
    ///
    /// Those of [`proglog::Log::reset`].
    pub fn reset(&self) -> Result<()> {
        self.change(Runner::reset)
    }

    /// Removes records that later ones have replaced, like [`proglog::Log::compact`].
    ///
    /// # Errors
    ///
    /// Those of [`proglog::Log::compact`].
    pub fn compact(&self, compaction: &Compaction) -> Result<Compacted> {
        self.change(|runner| runner.compact(compaction))
    }

    /// Permanently erases one record, like [`proglog::Log::redact`].
    ///
    /// # Errors
    ///
    /// Those of [`proglog::Log::redact`].
    pub fn redact(&self, offset: Offset) -> Result<bool> {
        self.change(|runner| runner.redact(offset))
    }

    /// Permanently erases the records in `gaps`, like [`proglog::Log::apply_gaps`]. Other calls wait meanwhile.
    ///
    /// # Errors
    ///
    /// Those of [`proglog::Log::apply_gaps`].
    pub fn apply_gaps(&self, gaps: &[Gap]) -> Result<u64> {
        self.change(|runner| runner.apply_gaps(gaps))
    }

    /// Applies the log's retention now, like [`proglog::Log::enforce_retention`].
    ///
    /// # Errors
    ///
    /// Those of [`proglog::Log::enforce_retention`].
    pub fn enforce_retention(&self) -> Result<()> {
        self.change(Runner::enforce_retention)
    }

    /// Applies another retention, like [`proglog::Log::enforce_retention_with`].
    ///
    /// # Errors
    ///
    /// Those of [`proglog::Log::enforce_retention_with`].
    pub fn enforce_retention_with(&self, retention: &Retention, now_ms: Option<u64>) -> Result<()> {
        self.change(|runner| runner.enforce_retention_with(retention, now_ms))
    }

    /// Returns where the log would begin after a retention, like [`proglog::Log::retained_from`].
    ///
    /// # Errors
    ///
    /// Those of [`proglog::Log::retained_from`].
    pub fn retained_from(&self, retention: &Retention, now_ms: Option<u64>) -> Result<Offset> {
        self.runner()?.retained_from(retention, now_ms)
    }

    /// Returns how many bytes the log takes on the disk, like [`proglog::Log::disk_bytes`].
    ///
    /// # Errors
    ///
    /// Those of [`proglog::Log::disk_bytes`].
    pub fn disk_bytes(&self) -> Result<u64> {
        self.runner()?.call(Guest::disk_bytes)
    }

    /// Returns how far a distrusted clock is ahead, like [`proglog::Log::clock_ahead`].
    #[must_use]
    pub fn clock_ahead(&self) -> Option<Duration> {
        self.ask(Guest::clock_ahead)?
    }

    /// Checks every byte of every segment, like [`proglog::Log::verify`].
    ///
    /// # Errors
    ///
    /// Those of [`proglog::Log::verify`].
    pub fn verify(&self) -> Result<Report> {
        self.runner()?.verify()
    }

    /// Checks the log and passes each segment's result to `seen`, like [`proglog::Log::verify_with`].
    /// It uses one thread, and calls `seen` only after the whole check.
    ///
    /// # Errors
    ///
    /// Those of [`proglog::Log::verify_with`].
    pub fn verify_with(
        &self,
        threads_max: NonZero<usize>,
        seen: impl FnMut(&SegmentReport),
    ) -> Result<Report> {
        let _ = threads_max;
        let report = self.verify()?;
        report.segments.iter().for_each(seen);
        Ok(report)
    }

    /// Copies the log into another directory, like [`proglog::Log::snapshot`].
    /// The copy is made outside the sandbox, which cannot reach that directory.
    ///
    /// # Errors
    ///
    /// Those of [`proglog::Log::snapshot`].
    pub fn snapshot(&self, directory: impl AsRef<Path>) -> Result<Range<Offset>> {
        if !self.is_read_only() {
            self.sync()?;
        }
        let own = &self.handle.runner.sandbox.directory;
        proglog::embed::wait_for_journal(own, &proglog::Options::new())?;
        Unfinished::snapshot(own, directory.as_ref())
    }
}
