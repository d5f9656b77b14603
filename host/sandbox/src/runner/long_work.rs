//! Runs long operations, such as compaction, in steps. Other calls can use the guest between the steps.

use std::time::{Duration, Instant};

use proglog::{
    Gap, Offset, ProducerLast, Result, Retention,
    embed::Postponed,
    maintain::{Compacted, Compaction, LeftAloneReason},
    report::Report,
};
use proglog_abi::Work;
use proglog_engine::{ErrorKind, lock};
use serde::de::DeserializeOwned;

use super::Runner;
use crate::guest::{Begun, Fault, Guest};

/// The minimum time that an operation runs before it yields, so that it makes progress even on a busy log.
const SLICE: Duration = Duration::from_millis(1);

impl Runner {
    pub(crate) fn compact(&self, compaction: &Compaction) -> Result<Compacted> {
        let now_ms = self.or_now(compaction.now_ms);
        let _alone = lock(&self.turns.rewriting);
        let begun = self.change(|guest| guest.begin_compaction(compaction, now_ms))?;
        let mut compacted: Compacted = self.complete(begun)?;
        for left_alone in &mut compacted.left_alone {
            if let LeftAloneReason::Failed(message) = &mut left_alone.reason {
                *message = self.call(|guest| Ok(guest.with_real_path(message)))?;
            }
        }
        Ok(compacted)
    }

    /// Erases a record. Returns whether a hard-linked copy of its file still contains the record.
    pub(crate) fn redact(&self, offset: Offset) -> Result<bool> {
        // While this call waits for its turn, a truncation may give the offset to another record.
        let truncations = self.subscribers.watch_truncations();
        #[cfg(test)]
        self.waits.fetch_add(1, std::sync::atomic::Ordering::SeqCst);
        let _alone = lock(&self.turns.rewriting);
        // A truncation that has failed, and may have left the record in its file, has also poisoned the log.
        let begun = self.change(|guest| match truncations.take() {
            Some(next) if next <= offset => Ok(None),
            _ => guest.begin_redaction(offset).map(Some),
        })?;
        begun.map_or(Ok(false), |begun| self.complete(begun))
    }

    pub(crate) fn truncate_before(&self, offset: Offset) -> Result<()> {
        let _alone = lock(&self.turns.removing);
        // An offset beyond the end is refused, and must remove nothing.
        self.remove_in_steps(|guest| Ok((offset <= guest.next_offset()?).then_some(offset)))?;
        self.change(|guest| guest.truncate_before(offset))
    }

    pub(crate) fn enforce_retention(&self) -> Result<()> {
        self.retain_in_steps(true)?;
        self.change(Guest::enforce_retention)
    }

    /// Enforces the log's own retention, a few segments at a time. See [`Guest::retain_briefly`].
    pub(super) fn retain_in_steps(&self, is_requested: bool) -> Result<()> {
        let step = |guest: &mut Guest| guest.retain_briefly(is_requested);
        if self.change(step)? {
            // The number of steps is limited, because a faulty guest might always report more.
            for _ in self.directory().bases().unwrap_or_default() {
                self.turns.give_way();
                if !self.change(step)? {
                    break;
                }
            }
        }
        Ok(())
    }

    pub(crate) fn enforce_retention_with(
        &self,
        retention: &Retention,
        now_ms: Option<u64>,
    ) -> Result<()> {
        let now_ms = self.or_now(now_ms);
        let _alone = lock(&self.turns.removing);
        // The guest must compress before it can tell which segments a size limit removes.
        let mut certain = retention.clone();
        certain.bytes_max.take_if(|_| self.options.compress);
        self.remove_in_steps(|guest| guest.retained_from(&certain, now_ms).map(Some))?;
        self.change(|guest| guest.enforce_retention_with(retention, now_ms))
    }

    pub(crate) fn retained_from(
        &self,
        retention: &Retention,
        now_ms: Option<u64>,
    ) -> Result<Offset> {
        let now_ms = self.or_now(now_ms);
        self.call(|guest| guest.retained_from(retention, now_ms))
    }

    /// Removes segments that end below the offset that `end` returns, with one call for each. The caller removes the rest.
    fn remove_in_steps(
        &self,
        end: impl FnOnce(&mut Guest) -> Result<Option<Offset>, Fault>,
    ) -> Result<()> {
        let bases = self.directory().bases().unwrap_or_default();
        if bases.len() > 2
            && let Some(end) = self.call(end)?
        {
            for &base in bases[1..].iter().take_while(|&&base| base < end) {
                self.change(|guest| guest.truncate_before(base))?;
                self.turns.give_way();
            }
        }
        Ok(())
    }

    pub(crate) fn apply_gaps(&self, gaps: &[Gap]) -> Result<u64> {
        let _alone = lock(&self.turns.rewriting);
        self.change(|guest| guest.apply_gaps(gaps))
    }

    pub(crate) fn truncate_after(&self, offset: Offset, expected: Option<Offset>) -> Result<()> {
        let _alone = lock(&self.turns.removing);
        let next = offset.next();
        // On a full disk, a truncation needs the space of the files that it removes.
        self.read_pool.discard_all();
        self.change(|guest| {
            let visible_end = guest.end()?;
            let end = visible_end.max(guest.appended_end);
            let truncated = guest.truncate_after(offset, expected);
            // On a full disk, a refused truncation may have removed whole segments.
            if truncated.as_ref().is_err_and(|it| it.is(ErrorKind::Io))
                && guest.poison()?.is_none()
                && let left = guest.end()?
                && left < visible_end
            {
                return self
                    .after_truncation(guest, Ok(()), left, left)
                    .and(truncated);
            }
            match next < end {
                true => self.after_truncation(guest, truncated, next, next),
                false => truncated,
            }
        })
    }

    pub(crate) fn reset(&self) -> Result<()> {
        let _alone = lock(&self.turns.removing);
        self.change(|guest| {
            let reset = guest.reset();
            self.after_truncation(guest, reset, Offset(0), self.options.initial_offset)
        })
    }

    /// Records that the records from `from` on are gone and that appends continue at `next`, unless `outcome` shows
    /// that nothing was changed. Returns `outcome`.
    fn after_truncation(
        &self,
        guest: &mut Guest,
        mut outcome: Result<(), Fault>,
        from: Offset,
        next: Offset,
    ) -> Result<(), Fault> {
        if let Err(Fault::Refused(error)) = &outcome {
            // A log hides the records before it removes any.
            let has_begun = guest.poison().and_then(|poison| {
                Ok(poison.is_some() && guest.end()? <= guest.lowest_offset()?.max(from))
            });
            match has_begun {
                Ok(false) => return outcome,
                Err(broken @ Fault::Broken(_)) => outcome = Err(broken),
                _ => self.poison(error.to_string()),
            }
        }
        guest.buffered_end = guest.buffered_end.min(from);
        guest.appended_end = Offset(0);
        guest.knows_producers = false;
        self.note_truncation(next);
        outcome
    }

    pub(crate) fn verify(&self) -> Result<Report> {
        let (_wakes, _alone) = (Postponed::begin(), lock(&self.turns.verifying));
        self.complete(self.call(|guest| guest.begin_pass(Work::Verify))?)
    }

    pub(crate) fn producer_last(&self, id: &[u8]) -> Result<Option<ProducerLast>> {
        self.find_producers()?;
        self.change(|guest| guest.producer_last(id))
    }

    /// Loads the log's producers into the guest's cache, if needed. Skips a log that takes no appends.
    pub(super) fn find_producers(&self) -> Result<()> {
        if self.check_open().is_err() || self.call(|guest| Ok(guest.knows_producers))? {
            return Ok(());
        }
        let (_wakes, _alone) = (Postponed::begin(), lock(&self.turns.finding_producers));
        self.complete(self.change(|guest| guest.begin_pass(Work::FindProducers))?)
    }

    /// Runs the steps of `begun`. Those that only read also work in a poisoned log, and the guest refuses the others.
    fn complete<T: DeserializeOwned>(&self, mut begun: Begun) -> Result<T> {
        let mut slice = Instant::now();
        loop {
            let result = self.call(|guest| {
                let result = guest.sync_hidden().and_then(|()| guest.step(&mut begun));
                result.map_err(|fault| self.notice_poison(guest, fault))
            });
            let result = result.inspect_err(|_| self.announce())?;
            if let Some(result) = result {
                // The compression has left out the segment that was being rewritten.
                self.compress_soon();
                return Ok(result);
            }
            if slice.elapsed() >= SLICE && self.turns.give_way() {
                slice = Instant::now();
            }
        }
    }
}
