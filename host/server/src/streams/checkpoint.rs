//! `state.json`: a checkpoint of a stream's state, plus the effects (state changes) of removed records.
//!
//! The state results from replaying all effects in offset order, including the effects of removed records. With a
//! checkpoint, only the records after it need to be read.

mod joined;

use std::{ops::Range, time::Instant};

use proglog::Offset;
use proglog_engine::joined::{Mark, lost_race};
use serde::{Deserialize, Serialize};

use super::{
    Stream,
    accounts::store_bytes,
    gaps::find_redacted,
    revision::Revision,
    state::{Effect, State, drop_overridden},
    summary::is_redacted,
};
use crate::{
    Engine, ErrorKind, Home, Outcome, Result, ServerError,
    home::until_won,
    metrics::METRICS,
    served::{Change, OffsetRange, Redacted, flush, sound_records},
    sha256,
};

pub(crate) const FILE: &str = "state.json";
const VERSION: u32 = 1;

#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Checkpoint {
    version: u32,
    /// The stored state covers the records below this offset.
    pub(super) end: Offset,
    /// The fingerprint of the record before `end`. It shows whether the log still has the same records.
    last: Option<String>,
    /// The effects of removed records, in offset order. Missing in files written by the first release.
    removed: Option<Vec<Effect>>,
    /// Has at least the redacted offsets below the log's lowest.
    #[serde(default, skip_serializing_if = "Redacted::is_empty")]
    pub(super) redacted: Redacted,
    #[serde(default)]
    pub(super) revision: Revision,
    /// The size of the stores after the last compaction.
    #[serde(default)]
    pub(super) compacted_bytes: u64,
    #[serde(rename = "memory")]
    pub(super) state: State,
    /// Whether the file describes records that the log no longer has, or has an old revision. If so, the file must be
    /// rewritten before offsets are reused.
    #[serde(skip)]
    pub(super) is_stale: bool,
    /// The size of the file when it was last written.
    #[serde(skip)]
    pub(super) file_bytes: u64,
    /// The offsets that the checkpoint covered but that were missing from the log at load time.
    #[serde(skip)]
    pub(super) missing: Option<Range<Offset>>,
}

impl Checkpoint {
    /// Reads the file, without replaying any records.
    fn read(home: &Home) -> Result<Self> {
        let mut this = match home.read_json::<Self>(FILE) {
            Ok(found) => found.filter(|it| it.version == VERSION).unwrap_or_default(),
            // `read_json` has reported the damage. A replay restores everything except removed records' effects.
            Err(error) if error.kind() == ErrorKind::Corrupt => Self {
                is_stale: true,
                ..Self::default()
            },
            Err(error) => return Err(error),
        };
        this.removed
            .get_or_insert_with(|| this.state.effects(this.end));
        Ok(this)
    }

    /// Reads the file, and replays the records after the checkpoint. Skips the records below `own`, which a fork
    /// inherited from its source. `adopted` lists additional effects of removed records.
    pub(super) fn load(
        engine: &dyn Engine,
        home: &Home,
        own: Offset,
        mut adopted: Vec<Effect>,
    ) -> Result<Self> {
        let (mut this, next) = (Self::read(home)?, engine.next_offset()?);
        let removed = this.removed.get_or_insert_default();
        let was_cut = this.end > next;
        let was_replaced = !was_cut
            && fingerprint_before(engine, this.end)?
                .is_some_and(|now| this.last.as_ref().is_some_and(|then| *then != now));
        this.missing = was_cut.then_some(next..this.end);
        let same_below = if was_replaced {
            engine.lowest_offset()?
        } else {
            next
        };
        this.redacted = this.redacted.below(same_below);
        // NATS rewrites nothing, and has no segments to compare.
        let is_rewritten =
            home.backend.path().is_some() && !this.revision.matches(engine, this.end.max(own))?;
        let (mut earlier, is_revised) = (
            Vec::new(),
            this.is_stale || was_cut || was_replaced || is_rewritten,
        );
        if was_cut || was_replaced || !adopted.is_empty() {
            // If records were replaced, replay the log. Keep only the effects of removed records, which it lacks.
            let stays = |offset| offset < next && (!was_replaced || engine.read(offset).is_err());
            this.state.rewind(stays);
            removed.retain(|it| stays(it.offset));
            removed.append(&mut adopted);
            removed.sort_by_key(|it| it.offset);
            earlier.clone_from(removed);
            (this.end, this.is_stale) = (Offset(0), true);
        }
        let mut earlier = earlier.into_iter().peekable();
        let start = this.end.max(own).max(engine.lowest_offset()?);
        let mut absent = next.0.saturating_sub(start.0);
        let damage = sound_records(engine, start..next, |record| {
            absent = absent.saturating_sub(1);
            while let Some(effect) = earlier.next_if(|it| it.offset < record.offset()) {
                this.state.apply(effect);
            }
            this.state.apply(Effect::of(record));
        })?;
        earlier.for_each(|effect| this.state.apply(effect));
        damage.inspect(|error| METRICS.report_damage(&home.to_string(), error));
        // Joined servers must agree on the revision, so they take it from the file.
        if (is_revised || absent > 0) && !home.is_joined() {
            this.revise();
        }
        Ok(this)
    }

    /// Gives a new fork the redacted offsets that it inherits.
    pub(super) fn bequeath(redacted: Redacted, fork: &Home) -> Result<()> {
        if !redacted.is_empty() {
            let first = Self {
                version: VERSION,
                redacted,
                ..Self::default()
            };
            fork.write_json(FILE, &first)?;
        }
        Ok(())
    }

    /// Notes a redaction, unless the log still has the record.
    pub(super) fn note_redaction(&mut self, engine: &dyn Engine, offset: Offset) -> Result<()> {
        if offset < engine.next_offset()? && is_absent(engine, offset) {
            self.redacted.add(&[(offset.0, offset.0)]);
        }
        Ok(())
    }

    /// Notes the redactions in offsets that are about to be removed, including those of other programs. Returns whether
    /// there are any.
    fn note_gaps(
        &mut self,
        engine: &dyn Engine,
        offsets: Range<Offset>,
        own: Offset,
    ) -> Result<bool> {
        let end = match self.revision.number {
            0 => offsets.end.min(own),
            _ => offsets.end.min(engine.next_offset()?),
        };
        if offsets.start >= end {
            return Ok(false);
        }
        let found = find_redacted(engine, offsets.start..end)?;
        self.redacted.add(&found);
        Ok(!found.is_empty())
    }

    /// Begins a new revision. It is durable once the file is stored.
    pub(super) fn revise(&mut self) {
        self.revision.renew();
        self.is_stale = true;
    }

    /// Returns the size of the removed records' effects. It counts toward the limits like the stores.
    pub(super) fn removed_bytes(&self) -> u64 {
        self.removed.iter().flatten().map(Effect::bytes).sum()
    }

    /// Notes the effects of the records that a change may remove. Returns whether the file must be written first.
    pub(super) fn note_change(
        &mut self,
        engine: &dyn Engine,
        own: Offset,
        change: Change,
    ) -> Result<bool> {
        match change {
            Change::RemoveBefore(offset) => {
                let lowest = engine.lowest_offset()?;
                if offset <= lowest {
                    return Ok(false);
                }
                // NATS has one segment, and removes blocks of it.
                let kept = engine
                    .locate(offset)
                    .map_or(offset, |it| it.segment.min(offset));
                let mut is_noted = self.note_gaps(engine, lowest..kept, own)?;
                // A crash may interrupt the removal, so note each segment's effects separately.
                for segment in engine.segments()?.iter().filter(|it| it.base < kept) {
                    is_noted |= self.note_removal(
                        engine,
                        segment.base.max(own)..segment.next.min(kept),
                        true,
                    )?;
                }
                Ok(is_noted)
            }
            Change::Redact(offset) => {
                self.note_removal(engine, offset.max(own)..offset.next(), false)
            }
            Change::Compact => self.note_compaction(engine),
            Change::CutAfter(_)
            | Change::Skip
            | Change::ReplaceState
            | Change::StoreSummary
            | Change::WithdrawSummary => Ok(false),
        }
    }

    /// Saves the last effect of each source, in place of its earlier ones: only shipped records have both a key and an
    /// effect. After a cut, a source may therefore send compacted records again, but no redacted one.
    fn note_compaction(&mut self, engine: &dyn Engine) -> Result<bool> {
        let (lowest, mut last) = (engine.lowest_offset()?, self.state.effects(self.end));
        last.retain(Effect::is_shipped);
        let removed = self.removed.get_or_insert_default();
        removed
            .retain(|it| !it.is_shipped() || it.offset < lowest || is_redacted(engine, it.offset));
        removed.append(&mut last);
        Ok(!self.state.is_empty())
    }

    /// Saves the effects of the records in `offsets`, before their removal. Set `whole` if the records are
    /// removed atomically; only each producer's last effect is then saved. Returns whether the file must be written.
    fn note_removal(
        &mut self,
        engine: &dyn Engine,
        offsets: Range<Offset>,
        whole: bool,
    ) -> Result<bool> {
        let mut effects = Vec::new();
        if !self.state.is_empty() {
            sound_records(engine, offsets, |record| {
                effects.extend(Some(Effect::of(record)).filter(|it| !it.is_none()));
            })?;
        }
        if whole {
            drop_overridden(&mut effects);
        }
        let has_effects = !effects.is_empty();
        self.removed.get_or_insert_default().append(&mut effects);
        Ok(has_effects)
    }

    /// Makes the log's records durable, then writes the file durably.
    pub(super) fn store(&mut self, engine: &dyn Engine, home: &Home) -> Result<()> {
        if home.is_joined() {
            return self.store_joined(engine, home);
        }
        let (lowest, end) = (engine.lowest_offset()?, engine.next_offset()?);
        if engine.durable_offset()? < end {
            flush(engine)?;
        }
        self.tidy(lowest);
        (self.version, self.end, self.last) = (VERSION, end, fingerprint_before(engine, end)?);
        self.revision.measure(engine)?;
        self.file_bytes = home.write_json(FILE, self)?;
        self.is_stale = false;
        Ok(())
    }

    /// Drops the producers and removed effects that are no longer needed.
    fn tidy(&mut self, lowest: Offset) {
        self.state.limit_producers();
        let removed = self.removed.get_or_insert_default();
        removed.sort_by_key(|it| it.offset);
        removed.dedup();
        // Below the lowest offset, keep only the latest effects, because no truncation can undo them.
        let mut above = removed.split_off(removed.partition_point(|it| it.offset < lowest));
        drop_overridden(removed);
        removed.retain(|it| {
            it.closes
                || it.stream_seq.is_some()
                || it
                    .producer
                    .as_ref()
                    .is_some_and(|it| self.state.last_seq(&it.id).is_some())
        });
        removed.append(&mut above);
    }
}

impl Stream {
    /// Returns the effects of the records that were removed. An export needs them besides the records.
    pub(crate) fn removed_effects(&self) -> Result<Vec<Effect>> {
        Ok(Checkpoint::read(&self.file.home)?
            .removed
            .unwrap_or_default())
    }

    /// Stores the effects of the source's removed records, and its redacted offsets, in this copy of the stream. Ignores
    /// those at offsets where the copy has a record.
    pub(crate) fn adopt_effects(&self, effects: &[Effect], redacted: &Redacted) -> Outcome<()> {
        let (log, home, own) = (self.log(), &self.file.home, self.file.get().own_start());
        let adopt = |engine: &dyn Engine| {
            let (lowest, next) = (engine.lowest_offset()?, engine.next_offset()?);
            let is_wanted = |it: &&Effect| {
                (own..next).contains(&it.offset) && !it.is_none() && is_absent(engine, it.offset)
            };
            let effects = Vec::from_iter(effects.iter().filter(is_wanted).cloned());
            if let Err(error) = self.check_room_for_effects(engine, &effects) {
                return Ok(Err(error));
            }
            let mut redacted = Vec::from(redacted.clone());
            redacted.retain(|&it| has_no_record(engine, lowest, it));
            let loaded = Checkpoint::load(engine, home, own, effects);
            // Another server has removed records that the replay needs.
            if engine.lowest_offset()? != lowest {
                return Err(lost_race());
            }
            let mut checkpoint = loaded?;
            checkpoint.redacted.add(&redacted);
            checkpoint.store(engine, home).map(Ok)
        };
        until_won(|| {
            let tip = log
                .is_joined()
                .then(|| log.confirm(Instant::now(), false))
                .transpose()?;
            log.mutate(Change::ReplaceState, adopt)?.transpose()?;
            // A server that has appended meanwhile may write a later checkpoint without the effects.
            tip.map_or(Ok(()), |tip| log.mark(Mark::Reload, Some(tip.version)))
        })
    }

    /// Fails unless the stream and its owner have room for more effects.
    fn check_room_for_effects(&self, engine: &dyn Engine, effects: &[Effect]) -> Outcome<()> {
        let more: u64 = effects.iter().map(Effect::bytes).sum();
        let stored = store_bytes(engine)? + Checkpoint::read(&self.file.home)?.removed_bytes();
        match self.settings.limits.bytes_max {
            Some(bytes_max) if more > 0 && stored + more > bytes_max => {
                Err(ServerError::StreamFull { bytes_max })
            }
            _ => (self.settings.accounts).check_room(self.file.usage.as_ref(), more),
        }
    }
}

fn is_absent(engine: &dyn Engine, offset: Offset) -> bool {
    let read = engine.read(offset);
    read.is_err_and(|it| matches!(it.kind(), ErrorKind::Gap | ErrorKind::OffsetOutOfRange))
}

/// Returns whether all offsets of a range are below `lowest` or in gaps.
fn has_no_record(engine: &dyn Engine, lowest: Offset, (first, last): OffsetRange) -> bool {
    let mut offset = Offset(first).max(lowest);
    while offset.0 <= last {
        match engine.locate(offset).ok().and_then(|it| it.gap) {
            Some(gap) => offset = gap.next().max(offset.next()),
            None => return false,
        }
    }
    true
}

/// Returns the hash of a record, or `None` if it is missing, removed or damaged.
pub(super) fn fingerprint(engine: &dyn Engine, offset: Offset) -> Result<Option<String>> {
    match engine.read(offset) {
        Ok(record) => Ok(Some(sha256(record.frame()))),
        Err(error)
            if matches!(
                error.kind(),
                ErrorKind::Gap | ErrorKind::OffsetOutOfRange | ErrorKind::Corrupt
            ) =>
        {
            Ok(None)
        }
        Err(error) => Err(error),
    }
}

fn fingerprint_before(engine: &dyn Engine, end: Offset) -> Result<Option<String>> {
    end.0
        .checked_sub(1)
        .map_or(Ok(None), |last| fingerprint(engine, Offset(last)))
}
