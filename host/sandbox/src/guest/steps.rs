//! Runs long operations, such as compaction, in a guest: step by step, within an overall time limit.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use proglog::{Offset, maintain::Compaction};
use proglog_abi::Work;
use serde::de::DeserializeOwned;

use super::{Fault, Guest, Result, SCAN_BYTES_PER_SECOND_MIN, maintain::time_arg};

/// The guest's memory limit is divided by this value to get the memory available for compaction keys.
const COMPACT_MEMORY_PART: u64 = 4;

/// A long operation, such as a compaction, that is in progress in a guest.
pub(crate) struct Begun {
    work: Work,
    guest: Arc<()>,
    /// The maximum number of passes that the operation makes over the log.
    scans: u64,
    /// The remaining time budget for the steps. Other calls between the steps do not count.
    time_left: Duration,
}

impl Guest {
    pub(crate) fn begin_compaction(
        &mut self,
        compaction: &Compaction,
        now_ms: Option<u64>,
    ) -> Result<Begun> {
        // Pass at least 1, because the guest reads 0 as "use the default".
        let memory_bytes_max = compaction
            .memory_bytes_max
            .min(self.sandbox.limits.memory_bytes_max / COMPACT_MEMORY_PART)
            .max(1);
        // Round up, so that tombstones are kept for at least the given time.
        let kept_ms = compaction.tombstones_kept.as_nanos().div_ceil(1_000_000);
        let numbers = [
            i64::try_from(memory_bytes_max).unwrap_or(i64::MAX),
            i64::try_from(kept_ms).unwrap_or(i64::MAX),
            time_arg(now_ms),
        ];
        let scans = |bytes| compaction_scans(bytes, memory_bytes_max);
        self.begin(Work::Compact, numbers, scans)
    }

    pub(crate) fn begin_redaction(&mut self, offset: Offset) -> Result<Begun> {
        let at = self.offset_arg(offset)?;
        self.begin(Work::Redact, [at, 0, 0], |_| 1)
    }

    /// Begins work that takes no arguments and reads the log once.
    pub(crate) fn begin_pass(&mut self, work: Work) -> Result<Begun> {
        self.begin(work, [0; 3], |_| 1)
    }

    /// Starts `work` and sets its time budget. `scans` maps the log's size in bytes to the number of passes needed.
    fn begin(
        &mut self,
        work: Work,
        [a, b, c]: [i64; 3],
        scans: impl FnOnce(u64) -> u64,
    ) -> Result<Begun> {
        self.done(
            |exports| &exports.begin,
            (self.handle, work as i32, a, b, c),
        )?;
        let bytes = self.store.data().directory.bytes();
        let scans = scans(bytes);
        let more = Duration::from_secs(scans.saturating_mul(bytes / SCAN_BYTES_PER_SECOND_MIN));
        Ok(Begun {
            work,
            guest: Arc::clone(&self.identity),
            scans,
            time_left: self.sandbox.limits.call_timeout.saturating_add(more),
        })
    }

    /// Runs one step of `begun`. Returns the operation's result, or `None` if more steps remain.
    pub(crate) fn step<T: DeserializeOwned>(&mut self, begun: &mut Begun) -> Result<Option<T>> {
        if !Arc::ptr_eq(&begun.guest, &self.identity) {
            let message = "the wasm module was discarded during another call, and this one is unfinished; repeat it";
            return Err(self.sandbox.trapped(message.to_owned()).into());
        }
        let (began, params) = (Instant::now(), (self.handle, begun.work as i32));
        let result = self.long_call(begun.scans, |exports| &exports.step, params)?;
        if self.bytes(result)?.is_empty() {
            let timeout = self.sandbox.limits.call_timeout;
            let left = begun.time_left.checked_sub(began.elapsed());
            begun.time_left =
                left.ok_or_else(|| Fault::Broken(format!("it took more than {timeout:?}")))?;
            return Ok(None);
        }
        begun.guest = Arc::default();
        self.knows_producers |= begun.work == Work::FindProducers;
        self.json(result).map(Some)
    }

    pub(crate) fn has_work(&self) -> bool {
        Arc::strong_count(&self.identity) > 1
    }
}

/// Returns the maximum number of passes that a compaction makes over a log of `bytes` bytes. Each pass handles enough
/// keys to fill at least half of `memory_bytes_max`. In memory, a key takes at most four times the combined size of its
/// record and index entry.
pub(crate) fn compaction_scans(bytes: u64, memory_bytes_max: u64) -> u64 {
    /// The memory for the smallest key, in bytes. A pass handles at least one key, however low the limit is.
    const KEY_BYTES_MIN: u64 = 128;
    let parts = bytes.saturating_mul(8) / memory_bytes_max.max(KEY_BYTES_MIN);
    // Add one pass for the final, partial set of keys, and two passes to read and write the surviving records.
    parts + 3
}
