//! The calls that only [`sandboxed::Log`](crate::sandboxed::Log) makes.

use std::ops::Range;

use proglog::{AppendOptions, Drafts, Gap, NewRecord, Offset, maintain::Repair};
use proglog_abi::Expected;

use super::{BATCH_BYTES_MAX, Guest, Result, promise_of};
use crate::Mode;

/// How often a repair, or the rewrite of all segments, may read or write the whole log.
const REWRITE_SCANS: u64 = 8;

impl Guest {
    /// Like [`Guest::append_batch`], but the log remembers a producer's batch as long as that of an awaited append.
    pub(crate) fn append_awaited(
        &mut self,
        records: &[NewRecord<'_>],
        how: AppendOptions,
        now_ms: u64,
    ) -> Result<Offset> {
        if records.first().is_none_or(|it| it.producer.is_none()) {
            return self.append_batch(records, how, now_ms);
        }
        let (ptr, len) = self.put_entries(records, now_ms)?;
        let expected = Expected(how.expected_next_offset).encode();
        let params = (self.handle, ptr, len, promise_of(how), expected);
        let result = self.call(|exports| &exports.append_awaited, params)?;
        Ok(self.end_append(result, records.len() as u64, how)?.start)
    }

    pub(crate) fn append_drafts(
        &mut self,
        drafts: &[u8],
        how: AppendOptions,
    ) -> Result<Range<Offset>> {
        let (ptr, len) = self.put(drafts)?;
        let expected = Expected(how.expected_next_offset).encode();
        let params = (self.handle, ptr, len, promise_of(how), expected);
        let result = self.call(|exports| &exports.append_drafts, params)?;
        self.end_append(result, Drafts::count(drafts), how)
    }

    /// Appends drafts unchanged, like [`proglog::Log::append_verbatim`].
    pub(crate) fn append_unchanged(
        &mut self,
        drafts: &[u8],
        how: AppendOptions,
    ) -> Result<Option<Range<Offset>>> {
        let first = self.next_offset()?.max(self.appended_end);
        if how.expected_next_offset.is_some_and(|it| it != first) {
            return Ok(None);
        }
        let (ptr, len) = self.put(drafts)?;
        let params = (self.handle, ptr, len, promise_of(how));
        let result = match self.call(|exports| &exports.append_verbatim, params)? {
            0 => return self.release_large_request().map(|()| None),
            1.. => first.0.cast_signed(),
            status => status.into(),
        };
        self.end_append(result, Drafts::count(drafts), how)
            .map(Some)
    }

    pub(crate) fn apply_gaps(&mut self, gaps: &[Gap]) -> Result<u64> {
        let numbers = |gap: &Gap| [gap.first.0, gap.last.0, gap.cause.code().into()];
        let bytes = Vec::from_iter(gaps.iter().flat_map(numbers).flat_map(u64::to_le_bytes));
        let (ptr, len) = self.put(&bytes)?;
        let params = (self.handle, ptr, len);
        let result = self.scan(REWRITE_SCANS, |exports| &exports.apply_gaps, params)?;
        self.release_large_request()?;
        Ok(self.checked(result)?.cast_unsigned())
    }

    /// Returns bytes of a store, like [`proglog::Log::read_unchecked_into`].
    pub(crate) fn read_store(&mut self, from: Offset, bytes_max: usize) -> Result<&[u8]> {
        let at = self.offset_arg(from)?;
        let bytes_max = i32::try_from(bytes_max.min(BATCH_BYTES_MAX)).unwrap_or(i32::MAX);
        let params = (self.handle, at, bytes_max);
        let result = self.call(|exports| &exports.read_unchecked, params)?;
        self.bytes(result)
    }

    pub(crate) fn reserve(&mut self, bytes: u64) -> Result<()> {
        let params = (self.handle, i64::try_from(bytes).unwrap_or(i64::MAX));
        // Each extension of the time limit counts the zeros that were written so far.
        let result = self.scan(REWRITE_SCANS, |exports| &exports.reserve, params)?;
        self.nothing(result)
    }

    /// Closes the log, but keeps it open for reading.
    pub(crate) fn stop_writing(&mut self) -> Result<()> {
        self.done(|exports| &exports.stop_writing, self.handle)?;
        (self.has_stopped, self.buffered_end) = (true, None);
        Ok(())
    }

    /// Repairs the log, or only plans that in [`Mode::Read`]. The guest must have no log open.
    pub(crate) fn repair(&mut self, mode: Mode) -> Result<Repair> {
        let params = self.open_params(mode)?;
        let result = self.scan(REWRITE_SCANS, |exports| &exports.repair, params)?;
        self.json(result)
    }
}
