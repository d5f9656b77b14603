//! The calls that remove or repair records in one step. The guest enforces its log's retention itself.

use std::{
    sync::LazyLock,
    time::{Duration, Instant},
};

use proglog::{Gap, Offset, Retention, maintain::Repair};
use proglog_abi::{Expected, REMOVE_CONSUMED, Span};
use proglog_engine::Mode;

use super::{Guest, Result, returned};

/// How often a repair, or the rewrite of all segments, may read or write the whole log.
const REWRITE_SCANS: u64 = 8;
/// Compression may take as long as this many reads of the same bytes.
const COMPRESSION_SCANS: u64 = 8;

/// Encodes a time for the guest, which reads 0 as unknown.
pub(super) fn time_arg(now_ms: Option<u64>) -> i64 {
    now_ms.map_or(0, |ms| i64::try_from(ms.max(1)).unwrap_or(i64::MAX))
}

/// Encodes the limits of size and age for the guest, which reads 0 as no limit.
fn limits_of(retention: &Retention) -> (i64, i64) {
    // Pass an actual limit of 0 as 1. This removes the same segments, because no store file is one byte long and every
    // segment is soon older than a millisecond. A limit above `i64::MAX` can never be reached.
    let bound = |it: Option<u128>| it.map_or(0, |it| i64::try_from(it.max(1)).unwrap_or(0));
    (
        bound(retention.bytes_max.map(u128::from)),
        bound(retention.age_max.map(|age| age.as_millis())),
    )
}

impl Guest {
    /// Passes the retention of the options to the guest, before it opens the log. An age limit needs the time.
    pub(super) fn set_retention(&mut self, now_ms: Option<u64>) -> Result<()> {
        let mut retention = self.options.retention.clone();
        retention.age_max = now_ms.and(retention.age_max);
        let params = limits_of(&retention);
        self.store.data_mut().files.mapped_to_max = Some(self.options.prepared_store_bytes_max());
        let result = self.call(|exports| &exports.set_retention, params)?;
        let ptr = u32::try_from(self.checked(result)?);
        let ptr = ptr.map_err(|_| returned("an address outside its memory"))?;
        self.times = retention.age_max.map(|_| Span { ptr, len: 16 });
        self.set_time(now_ms)
    }

    /// Stores the wall time and a monotonic time for the guest, which has no clock. It compares them to notice a jump.
    #[inline]
    fn set_time(&mut self, now_ms: Option<u64>) -> Result<()> {
        static START: LazyLock<Instant> = LazyLock::new(Instant::now);
        if let (Some(times), Some(now_ms)) = (self.times, now_ms) {
            let running_ms = u64::try_from(START.elapsed().as_millis()).unwrap_or(u64::MAX);
            let both = [now_ms, running_ms].map(u64::to_le_bytes);
            self.span_mut(times)?.copy_from_slice(both.as_flattened());
        }
        Ok(())
    }

    /// Runs calls that change the log. They may enforce its retention, for which they need the time, and more of it.
    #[inline]
    pub(crate) fn retaining<T>(
        &mut self,
        now_ms: Option<u64>,
        call: impl FnOnce(&mut Self) -> Result<T>,
    ) -> Result<T> {
        self.set_time(now_ms)?;
        self.store.data_mut().scans_left =
            u64::from(self.options.retention != Retention::new()) + self.compression_scans();
        let result = call(self);
        self.store.data_mut().scans_left = 0;
        result
    }

    /// Returns the extensions of the time limit for a call that may compress: to close the log, to keep its size limit,
    /// or to free a full disk.
    #[inline]
    pub(super) fn compression_scans(&self) -> u64 {
        u64::from(self.options.compress) * COMPRESSION_SCANS
    }

    /// Removes a few of the segments that the log's retention no longer keeps. Returns whether more may be left. Set
    /// `is_requested` for a step of [`Guest::enforce_retention`].
    pub(crate) fn retain_briefly(&mut self, is_requested: bool) -> Result<bool> {
        let params = (self.handle, if is_requested { 2 } else { 0 });
        let scans = 1 + self.compression_scans();
        let result = self.long_call(scans, |exports| &exports.retain, params)?;
        Ok(self.checked(result.into())? > 0)
    }

    pub(crate) fn enforce_retention(&mut self) -> Result<()> {
        let scans = 1 + self.compression_scans();
        let result = self.long_call(scans, |exports| &exports.retain, (self.handle, 1))?;
        self.nothing(result)
    }

    pub(crate) fn enforce_retention_with(
        &mut self,
        retention: &Retention,
        now_ms: Option<u64>,
    ) -> Result<()> {
        let params = self.params_of(retention, now_ms);
        if !retention.is_of_stores() {
            return self.limit_disk(params, retention, true).map(drop);
        }
        let result = self.long_call(1, |exports| &exports.enforce_retention, params)?;
        self.nothing(result)
    }

    /// Returns the offset at which the log would begin after [`Guest::enforce_retention_with`].
    pub(crate) fn retained_from(
        &mut self,
        retention: &Retention,
        now_ms: Option<u64>,
    ) -> Result<Offset> {
        let params = self.params_of(retention, now_ms);
        if !retention.is_of_stores() {
            return self.limit_disk(params, retention, false);
        }
        let result = self.long_call(1, |exports| &exports.retained_from, params)?;
        self.offset(result)
    }

    fn limit_disk(
        &mut self,
        params: (i32, i64, i64, i64),
        retention: &Retention,
        removes: bool,
    ) -> Result<Offset> {
        let how = i32::from(removes) | (REMOVE_CONSUMED * i32::from(retention.remove_consumed));
        let params = (params.0, params.1, params.2, params.3, how);
        let scans = 1 + self.compression_scans();
        let result = self.long_call(scans, |exports| &exports.limit_disk, params)?;
        self.offset(result)
    }

    pub(crate) fn disk_bytes(&mut self) -> Result<u64> {
        let result = self.long_call(1, |exports| &exports.disk_bytes, self.handle)?;
        Ok(self.checked(result)?.cast_unsigned())
    }

    /// Compresses about one block. Returns `false` if there is nothing to do now.
    pub(crate) fn compress_briefly(&mut self) -> Result<bool> {
        let result = self.long_call(1, |exports| &exports.compress, self.handle)?;
        Ok(self.checked(result.into())? > 0)
    }

    fn params_of(&self, retention: &Retention, now_ms: Option<u64>) -> (i32, i64, i64, i64) {
        let (bytes_max, age_max_ms) = limits_of(retention);
        (self.handle, bytes_max, age_max_ms, time_arg(now_ms))
    }

    /// Returns how far the clock is ahead, like [`proglog::Log::clock_ahead`].
    pub(crate) fn clock_ahead(&mut self) -> Result<Option<Duration>> {
        let result = self.call(|exports| &exports.clock_ahead, self.handle)?;
        let ahead_ms = self.checked(result)?.cast_unsigned();
        Ok((ahead_ms > 0).then(|| Duration::from_millis(ahead_ms)))
    }

    pub(crate) fn truncate_before(&mut self, offset: Offset) -> Result<()> {
        if i64::try_from(offset.0).is_err() {
            // Do a no-op truncation (before offset 0) first, so that `ReadOnly` takes precedence over
            // `OffsetOutOfRange`, as in the native engine.
            self.done(|exports| &exports.truncate_before, (self.handle, 0))?;
        }
        let at = self.offset_arg(offset)?;
        // After a crash, the log first searches its last records for producers.
        let result = self.long_call(1, |exports| &exports.truncate_before, (self.handle, at))?;
        self.nothing(result)
    }

    pub(crate) fn truncate_after(
        &mut self,
        offset: Offset,
        expected: Option<Offset>,
    ) -> Result<()> {
        // Clamp to `i64::MAX`. Call `next_offset` first, which fails if the log has records above that offset.
        let at = i64::try_from(offset.0).or_else(|_| self.next_offset().map(|_| i64::MAX))?;
        // The segment that is cut may have to be decompressed.
        let result = match expected {
            None => self.long_call(1, |exports| &exports.truncate_after, (self.handle, at))?,
            expected => {
                let params = (self.handle, at, Expected(expected).encode());
                self.long_call(1, |exports| &exports.truncate_after_if, params)?
            }
        };
        self.nothing(result)
    }

    pub(crate) fn reset(&mut self) -> Result<()> {
        self.done(|exports| &exports.reset, self.handle)
    }

    pub(crate) fn apply_gaps(&mut self, gaps: &[Gap]) -> Result<u64> {
        let numbers = |gap: &Gap| [gap.first.0, gap.last.0, gap.cause.code().into()];
        let bytes = Vec::from_iter(gaps.iter().flat_map(numbers).flat_map(u64::to_le_bytes));
        let (ptr, len) = self.put(&bytes)?;
        let params = (self.handle, ptr, len);
        let result = self.long_call(REWRITE_SCANS, |exports| &exports.apply_gaps, params)?;
        self.release_large_request()?;
        Ok(self.checked(result)?.cast_unsigned())
    }

    pub(crate) fn reserve(&mut self, bytes: u64) -> Result<()> {
        let params = (self.handle, i64::try_from(bytes).unwrap_or(i64::MAX));
        // Each extension of the time limit counts the zeros that were written so far.
        let result = self.long_call(REWRITE_SCANS, |exports| &exports.reserve, params)?;
        self.nothing(result)
    }

    /// Repairs the log, or only plans that in [`Mode::Read`]. The guest must have no log open.
    pub(crate) fn repair(&mut self, mode: Mode) -> Result<Repair> {
        self.set_retention(None)?;
        let params = self.open_params(mode)?;
        let result = self.long_call(REWRITE_SCANS, |exports| &exports.repair, params)?;
        self.json(result)
    }
}
