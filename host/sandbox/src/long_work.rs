//! Runs long operations, such as compaction, in steps. Other calls can use the guest between the steps.

use std::{
    ops::Range,
    sync::atomic::Ordering::Relaxed,
    time::{Duration, Instant},
};

use proglog::{
    Gap, Offset, ProducerLast, Retention,
    embed::AgeClock,
    format::{STORE_SUFFIX, base_in_name},
    maintain::{Compacted, Compaction, LeftAloneReason},
    report::Report,
    storage::Backend,
};
use proglog_abi::Work;
use proglog_engine::lock;
use serde::de::DeserializeOwned;

use super::{
    guest::{Begun, Fault, Guest},
    guest_log::Runner,
};
use crate::{Mode, Result};

/// The minimum time that an operation runs before it yields, so that it makes progress even on a busy log.
const SLICE: Duration = Duration::from_millis(1);

impl Runner {
    pub(super) fn compact(&self, compaction: &Compaction) -> Result<Compacted> {
        let now_ms = self.or_now(compaction.now_ms);
        let _alone = lock(&self.turns.rewriting);
        let mut compacted: Compacted =
            self.run(|guest| guest.begin_compaction(compaction, now_ms))?;
        for left_alone in &mut compacted.left_alone {
            if let LeftAloneReason::Failed(message) = &mut left_alone.reason {
                *message = self.call(|guest| Ok(guest.with_real_path(message)))?;
            }
        }
        Ok(compacted)
    }

    /// Erases a record. Returns whether a hard-linked copy of its file still contains the record.
    pub(super) fn redact(&self, offset: Offset) -> Result<bool> {
        // While this call waits for its turn, a truncation may give the offset to another record.
        let truncations = self.opener.removals.watch();
        let _alone = lock(&self.turns.rewriting);
        let begun = self.call(|guest| match truncations.take() {
            Some(next) if next <= offset => match self.poison.get() {
                // The truncation may have failed and left the record in its file.
                Some(error) => Err(Fault::Refused(error.clone())),
                None => Ok(None),
            },
            _ => guest.begin_redaction(offset).map(Some),
        })?;
        let is_shared = begun.map_or(Ok(false), |begun| self.finish(begun))?;
        self.after_roll();
        Ok(is_shared)
    }

    pub(super) fn truncate_before(&self, offset: Offset) -> Result<()> {
        let _alone = lock(&self.turns.removing);
        // An offset beyond the end is refused, and must remove nothing.
        self.remove_in_steps(|guest| Ok((offset <= guest.next_offset()?).then_some(offset)))?;
        self.change(|guest| guest.truncate_before(offset))
    }

    /// Like [`Runner::enforce_guarded`], but fails if distrust of the clock has kept expired records.
    pub(super) fn enforce_retention(&self) -> Result<()> {
        let now_ms = self.or_now(None);
        let guarded = self.call(|guest| guest.retention_at(now_ms))?;
        self.enforce_retention_with(&guarded, now_ms)?;
        let mut by_age = Retention::new();
        by_age.age_max = self.options.retention.age_max;
        let has_expired =
            |guest: &mut Guest| Ok(guest.retained_from(&by_age, now_ms)? > guest.lowest_offset()?);
        if guarded.age_max != by_age.age_max && self.call(has_expired)? {
            return Err(AgeClock::distrusted().into());
        }
        Ok(())
    }

    /// Enforces the log's retention, for a timer or a close. Does not trust a clock that jumps ahead.
    pub(super) fn enforce_guarded(&self) -> Result<()> {
        let now_ms = self.or_now(None);
        let guarded = self.call(|guest| guest.retention_at(now_ms))?;
        self.enforce_retention_with(&guarded, now_ms)
    }

    pub(super) fn enforce_retention_with(
        &self,
        retention: &Retention,
        now_ms: Option<u64>,
    ) -> Result<()> {
        let now_ms = self.or_now(now_ms);
        let _alone = lock(&self.turns.removing);
        self.remove_in_steps(|guest| guest.retained_from(retention, now_ms).map(Some))?;
        self.change(|guest| guest.enforce_retention_with(retention, now_ms))
    }

    pub(super) fn retained_from(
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
        let bases = self.bases();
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

    /// Enforces the log's retention after a segment has ended. Leaves most of a large backlog to the next ones, as the
    /// core does.
    pub(super) fn after_roll(&self) {
        const REMOVED_MAX: usize = 16;
        if self.options.retention == Retention::new() {
            return;
        }
        let now_ms = self.or_now(None);
        self.in_background(|guest| {
            let retention = guest.retention_at(now_ms)?;
            let (end, due) = (
                self.bases().get(REMOVED_MAX).copied(),
                &self.is_retention_due,
            );
            due.store(true, Relaxed);
            match end {
                Some(end) if guest.retained_from(&retention, now_ms)? > end => {
                    guest.truncate_before(end)
                }
                _ => (guest.enforce_retention_with(&retention, now_ms))
                    .map(|()| due.store(false, Relaxed)),
            }
        });
    }

    /// Removes what [`Runner::after_roll`] has left, before a close. An error matters only if it poisons the log.
    pub(super) fn enforce_if_due(&self) {
        if self.options.retention != Retention::new() && self.is_retention_due.swap(false, Relaxed)
        {
            // Sync first, so that a failed removal loses no record.
            let _ = self.sync().and_then(|()| self.enforce_guarded());
        }
    }

    pub(super) fn apply_gaps(&self, gaps: &[Gap]) -> Result<u64> {
        let _alone = lock(&self.turns.rewriting);
        let removed = self.change(|guest| guest.apply_gaps(gaps))?;
        if removed > 0 {
            self.after_roll();
        }
        Ok(removed)
    }

    /// Ends the active segment if a new record would keep its first one from expiring in time, as the core does.
    pub(super) fn check_age(&self) {
        let age_max = self.options.retention.age_max;
        let Some((age_max, now_ms)) = age_max.and_then(|it| Some((it, self.or_now(None)?))) else {
            return;
        };
        if lock(&self.young_ms).contains(&now_ms) {
            return;
        }
        let base = self.bases().pop().unwrap_or_default();
        let span_ms = u64::try_from(age_max.as_millis() / 4).unwrap_or(u64::MAX);
        let mut began_ms = None;
        self.in_background(|guest| match guest.appended_ms(base)? {
            Some(first_ms) if now_ms > first_ms.saturating_add(span_ms) => guest.roll(),
            first_ms => {
                began_ms = first_ms.filter(|&ms| ms <= now_ms);
                Ok(())
            }
        });
        let until_ms = began_ms.unwrap_or(now_ms).saturating_add(span_ms);
        *lock(&self.young_ms) = now_ms..until_ms.saturating_add(1);
        if began_ms.is_none() {
            // This also ends an old segment whose first record has no plausible time.
            self.after_roll();
        }
    }

    /// Returns the base offsets of the segments, lowest first.
    pub(super) fn bases(&self) -> Vec<Offset> {
        // Use the files' names, because the guest would open every segment to list it.
        let names = self.directory.host().list().unwrap_or_default();
        let base = |name: &String| base_in_name(name, STORE_SUFFIX);
        let mut bases: Vec<Offset> = names.iter().filter_map(base).collect();
        bases.sort_unstable();
        bases
    }

    pub(super) fn truncate_after(&self, offset: Offset) -> Result<()> {
        let _alone = lock(&self.turns.removing);
        let next = offset.next();
        // An older segment may become the active one.
        *lock(&self.young_ms) = 0..0;
        // On a full disk, a truncation needs the space of the files that it removes.
        self.read_pool.discard_all();
        self.change(|guest| {
            let end = guest.end()?.max(guest.appended_end);
            let truncated = guest.truncate_after(offset);
            match next < end {
                true => self.note_truncation(guest, truncated, next..end, next),
                false => truncated,
            }
        })
    }

    pub(super) fn reset(&self) -> Result<()> {
        let _alone = lock(&self.turns.removing);
        self.change(|guest| {
            let end = guest.end()?.max(guest.appended_end);
            let reset = guest.reset();
            self.note_truncation(guest, reset, Offset(0)..end, self.options.initial_offset)
        })
    }

    /// Records that the records at `removed` are gone and that appends continue at `next`, unless `outcome` shows
    /// that nothing was changed. Returns `outcome`.
    fn note_truncation(
        &self,
        guest: &mut Guest,
        mut outcome: Result<(), Fault>,
        removed: Range<Offset>,
        next: Offset,
    ) -> Result<(), Fault> {
        if let Err(Fault::Refused(error)) = &outcome {
            // A log hides the records before it removes any.
            let has_begun = guest.is_poisoned().and_then(|is_poisoned| {
                Ok(is_poisoned && guest.end()? <= guest.lowest_offset()?.max(removed.start))
            });
            match has_begun {
                Ok(false) => return outcome,
                Err(broken @ Fault::Broken(_)) => outcome = Err(broken),
                _ => _ = self.poison.set(error.clone()),
            }
        }
        guest.buffered_end = guest.buffered_end.min(Some(removed.start));
        guest.appended_end = Offset(0);
        guest.knows_producers = false;
        let removals = &self.opener.removals;
        match outcome {
            Err(Fault::Broken(_)) => *lock(&removals.interrupted_at) = Some(removed.end),
            _ => removals.note_truncation(next),
        }
        outcome
    }

    pub(super) fn verify(&self) -> Result<Report> {
        let _alone = lock(&self.turns.verifying);
        self.run(|guest| guest.begin_pass(Work::Verify))
    }

    pub(super) fn producer_last(&self, id: &[u8]) -> Result<Option<ProducerLast>> {
        self.find_producers()?;
        self.change(|guest| guest.producer_last(id))
    }

    /// Loads the log's producers into the guest's cache, if needed. Skips a log that takes no appends.
    pub(super) fn find_producers(&self) -> Result<()> {
        if self.check_open().is_err() || self.call(|guest| Ok(guest.knows_producers))? {
            return Ok(());
        }
        let _alone = lock(&self.turns.finding_producers);
        self.run(|guest| guest.begin_pass(Work::FindProducers))
    }

    fn run<T: DeserializeOwned>(
        &self,
        begin: impl FnOnce(&mut Guest) -> Result<Begun, Fault>,
    ) -> Result<T> {
        self.finish(self.call(begin)?)
    }

    fn finish<T: DeserializeOwned>(&self, mut begun: Begun) -> Result<T> {
        let mut slice = Instant::now();
        loop {
            let step = |guest: &mut Guest| guest.step(&mut begun);
            let result = match self.directory.mode() {
                Mode::Read => self.call(step)?,
                Mode::Write => self.change(step)?,
            };
            if let Some(result) = result {
                return Ok(result);
            }
            if slice.elapsed() >= SLICE && self.turns.give_way() {
                slice = Instant::now();
            }
        }
    }
}
