//! The calls for consumers and positions.

use proglog::{Offset, Position, embed::Progress, report::ConsumerSummary};

use super::{Guest, Result, group_commit::Ticket, returned};

impl Guest {
    /// Adds a consumer unless it exists, and returns its progress.
    pub(crate) fn open_consumer(&mut self, name: &str) -> Result<Progress> {
        let (ptr, len) = self.put(name.as_bytes())?;
        let result = self.call(|exports| &exports.open_consumer, (self.handle, ptr, len))?;
        let numbers = proglog_abi::pair(self.bytes(result)?);
        let [next, passed] = numbers.ok_or_else(|| returned("no offsets for a consumer"))?;
        Ok(Progress::of(Offset(passed), Some(Offset(next))))
    }

    /// Moves a consumer, and returns the sync that makes this durable.
    pub(crate) fn begin_commit(&mut self, name: &str, progress: Progress) -> Result<Ticket> {
        // Only a seek past the end leads to such an offset.
        let passed = i64::try_from(progress.passed.0).unwrap_or(i64::MAX);
        let next = self.offset_arg(progress.next)?;
        let (ptr, len) = self.put(name.as_bytes())?;
        self.done(
            |exports| &exports.commit,
            (self.handle, ptr, len, next, passed),
        )?;
        Ok(self.consumer_syncs.ticket())
    }

    /// Makes all commits so far durable. A queue may then remove segments.
    pub(crate) fn sync_commits(&mut self) -> Result<()> {
        self.consumer_syncs.count_begun();
        let result = self.long_call(1, |exports| &exports.sync_commits, self.handle)?;
        self.nothing(result)
    }

    pub(crate) fn consumers(&mut self) -> Result<Vec<ConsumerSummary>> {
        let result = self.call(|exports| &exports.consumers, self.handle)?;
        self.json(result)
    }

    pub(crate) fn remove_consumer(&mut self, name: &str) -> Result<bool> {
        let (ptr, len) = self.put(name.as_bytes())?;
        let params = (self.handle, ptr, len);
        let result = self.long_call(1, |exports| &exports.remove_consumer, params)?;
        Ok(self.checked(result.into())? > 0)
    }

    pub(crate) fn check_position(&mut self, position: Position) -> Result<()> {
        let Ok(offset) = i64::try_from(position.offset().0) else {
            let (offset, next) = (position.offset(), self.lowest_offset()?);
            return Err(proglog::Error::Truncated { offset, next }.into());
        };
        let params = (self.handle, offset, position.checksum().cast_signed());
        self.done(|exports| &exports.check_position, params)
    }
}
