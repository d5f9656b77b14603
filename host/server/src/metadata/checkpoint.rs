//! Holds a log's current state, and saves it in `state.json` together with the effects of removed records.
//!
//! The state results from replaying all effects in offset order, including the effects of removed records. With a
//! checkpoint, only the records after it need to be read.

mod clustered;
mod partial;
mod rewrite;

use std::{num::NonZero, ops::Range};

use proglog::{Offset, Record};
use proglog_engine::{
    blocks::{PRODUCER_WINDOW_BYTES, PRODUCER_WINDOW_FRAMES},
    joined::Mark,
};
use serde::{Deserialize, Serialize};

use super::{gaps::find_redacted, revision::StoredRevision, summary::is_redacted};
use crate::{
    Engine, Home, Result,
    log::{
        Append, Change, Redacted, flush,
        intact::{fingerprint_before, is_absent},
        rewritable,
    },
    metadata::state::{
        Effect, NO_HEADERS, Refusal, Refusals, Replay, Replayed, State, Undo, drop_overridden,
        replay,
    },
    metrics::METRICS,
};

pub(crate) const FILE: &str = "state.json";
const VERSION: u32 = 1;
/// A checkpoint is due after this many appended bytes, so that opening a log after a crash is fast.
const DUE_BYTES: u64 = 64 << 20;
/// The approximate size of a sender, in the file and in memory.
const SENDER_BYTES: u64 = 200;

#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Checkpoint {
    version: u32,
    /// The stored state covers the records below this offset.
    pub(crate) end: Offset,
    /// The fingerprint of the record before `end`. It shows whether the log still has the same records.
    last: Option<String>,
    /// The effects of removed records, in offset order. Missing in files written by the first release.
    pub(crate) removed: Option<Vec<Effect>>,
    /// The redacted offsets. Includes at least those below the log's lowest offset.
    #[serde(default, skip_serializing_if = "Redacted::is_empty")]
    pub(crate) redacted: Redacted,
    #[serde(default)]
    pub(crate) revision: StoredRevision,
    /// The size of the stores after the last compaction.
    #[serde(default)]
    pub(crate) compacted_bytes: u64,
    /// On joined servers, the latest [cut](proglog_engine::joined::Edition::cut) that the metadata files reflect.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    cut: Option<NonZero<u64>>,
    /// The backend's refusals. They exist only in this file, so a replay of the records cannot restore them.
    #[serde(default, skip_serializing_if = "Refusals::is_empty")]
    pub(crate) refusals: Refusals,
    /// Whether a snapshot read this file after the records, so that it may cover later records than the copy has.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    is_ahead: bool,
    #[serde(rename = "memory")]
    pub(crate) state: State,
    /// Whether the file describes records that the log no longer has, or has an old revision. If so, the file must be
    /// rewritten before offsets are reused.
    #[serde(skip)]
    pub(crate) is_stale: bool,
    /// Whether there was no file to read.
    #[serde(skip)]
    pub(crate) had_no_file: bool,
    /// The size of the file when it was last written.
    #[serde(skip)]
    pub(crate) file_bytes: u64,
    /// If the state is partial, the size of the effects that `removed` lacks.
    #[serde(skip)]
    unloaded_bytes: u64,
    /// The offsets that the checkpoint covered but that were missing from the log at load time.
    #[serde(skip)]
    pub(super) missing: Option<Range<Offset>>,
    /// The end of the last gap that the load met after `end`.
    #[serde(skip)]
    gap_end: Option<Offset>,
    /// The offset after the last record that `state` includes.
    #[serde(skip)]
    pub(crate) next: Offset,
    /// The approximate bytes appended since the checkpoint was last stored or loaded.
    #[serde(skip)]
    pub(crate) unstored_bytes: u64,
    /// Records below this offset are inherited from a fork's source, so their reserved headers are ignored.
    #[serde(skip)]
    pub(crate) own: Offset,
    /// On a joined server: the undo data for the running commit's effects, oldest first.
    #[serde(skip)]
    undo: Option<Vec<Undo>>,
}

impl Checkpoint {
    /// Reads the file, without replaying any records.
    pub(crate) fn read(home: &Home) -> Result<Self> {
        Ok(Self::parse(home, home.backend.read(FILE)?))
    }

    fn parse(home: &Home, content: Option<Vec<u8>>) -> Self {
        let mut this = match content
            .map(|it| home.parse_json::<Self>(FILE, &it))
            .transpose()
        {
            Ok(None) => Self {
                had_no_file: true,
                ..Self::default()
            },
            Ok(found) => found.filter(|it| it.version == VERSION).unwrap_or_default(),
            // A replay restores everything except removed records' effects.
            Err(error) => {
                METRICS.report_damage("metadata", &error);
                Self {
                    is_stale: true,
                    ..Self::default()
                }
            }
        };
        this.removed
            .get_or_insert_with(|| this.state.effects(this.end));
        this
    }

    /// Reads the file, and replays the records after the checkpoint. `adopted` lists additional effects of removed records.
    pub(crate) fn load(
        engine: &dyn Engine,
        home: &Home,
        own: Offset,
        adopted: &[Effect],
    ) -> Result<Self> {
        Self::load_with(Self::read, engine, home, own, adopted)
    }

    /// Like [`Checkpoint::load`], but may leave out the senders.
    pub(crate) fn load_to_read(engine: &dyn Engine, home: &Home, own: Offset) -> Result<Self> {
        Self::load_with(Self::read_partly, engine, home, own, &[])
    }

    fn load_with(
        read: fn(&Home) -> Result<Self>,
        engine: &dyn Engine,
        home: &Home,
        own: Offset,
        adopted: &[Effect],
    ) -> Result<Self> {
        let load = || read(home)?.replay_once(engine, home, own, adopted);
        let Some(log) = engine.joined() else {
            return load();
        };
        let mut seen_gap = None;
        // Another server may write the file at any time, so retry until the log does not change during a load.
        loop {
            let (lowest, next) = (engine.lowest_offset()?, log.published());
            let loaded = load();
            if let (Ok(loaded), Some(rewritable)) = (&loaded, rewritable(engine))
                && loaded.cut != NonZero::new(rewritable.edition().cut.0)
            {
                Self::finish_cut(engine, rewritable, home, own)?;
                continue;
            }
            // A gap may be newer than the file. The look then finds a new edition, and the caller loads again.
            // Look only once for each gap, or another server's appends would keep this loop going.
            let gap = loaded.as_ref().ok().and_then(|it| it.gap_end);
            let has_new_gap = gap > std::mem::replace(&mut seen_gap, gap);
            if has_new_gap || loaded.as_ref().is_ok_and(|it| it.missing.is_some()) {
                log.look()?;
                log.catch_up()?;
            }
            // Retry if the bounds moved: only a newer checkpoint has the effects of records removed meanwhile.
            if (lowest, next) == (engine.lowest_offset()?, log.published()) {
                let undo = Some(Vec::new());
                return loaded.map(|it| Self { undo, ..it });
            }
        }
    }

    /// Brings the file's content up to date with the log. A partial state is loaded fully if the file must be rewritten.
    fn replay_once(
        self,
        engine: &dyn Engine,
        home: &Home,
        own: Offset,
        adopted: &[Effect],
    ) -> Result<Self> {
        let load_fully = || Self::read(home)?.replay_once(engine, home, own, adopted);
        let (mut this, next) = (self, engine.next_offset()?);
        this.own = own;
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
        // Only a stream in a directory has both a stored revision and segment sizes to check it against.
        let has_revision = home.backend.path().is_some() && own != NO_HEADERS;
        let is_rewritten = has_revision && !this.revision.matches(engine, this.end.max(own))?;
        let is_revised = this.is_stale || was_cut || was_replaced || is_rewritten;
        if is_revised && this.state.is_partial {
            return load_fully();
        }
        let (lowest, mut seen_below, mut earlier) = (engine.lowest_offset()?, this.end, Vec::new());
        if this.state.unseen_below == State::all_unseen() {
            (this.state.unseen_below, seen_below) = (Offset(0), Offset(0));
        }
        let mut first = match seen_below {
            Offset(0) => search_start(engine, this.end.max(own).min(next))?,
            end => end.max(lowest),
        };
        this.state
            .note_unseen(Some(first).filter(|&it| it > seen_below));
        if was_cut || was_replaced || !adopted.is_empty() {
            // Replay the whole log. If records were replaced, keep only the effects of records that the log lacks.
            let stays = |offset| offset < next && (!was_replaced || engine.read(offset).is_err());
            this.state.rewind(stays);
            removed.retain(|it| stays(it.offset));
            removed.extend_from_slice(adopted);
            removed.sort_by_key(|it| it.offset);
            earlier.clone_from(removed);
            (this.end, this.is_stale, first) = (Offset(0), true, lowest);
        }
        let (start, state) = (this.end.max(own).max(lowest).min(next), &mut this.state);
        let inherited = replay(engine, first..start, NO_HEADERS, |it| state.remember(it))?;
        let mut earlier = earlier.into_iter().peekable();
        let found = replay(engine, start..next, own, |effect| {
            while let Some(removed) = earlier.next_if(|it| it.offset < effect.offset) {
                state.apply(removed);
            }
            state.apply(effect);
        })?;
        earlier.for_each(|effect| state.apply(effect));
        let absent_below = found.absent_below.or(inherited.absent_below);
        state.note_unseen(absent_below.filter(|&it| it > seen_below));
        state.unseen_below = state.unseen_below.min(next);
        // Joined servers must agree on the revision, so they take it from the file.
        if (is_revised || found.absent_below.is_some()) && !home.is_joined() {
            if this.state.is_partial {
                return load_fully();
            }
            this.revise();
        }
        // A file written by an earlier version may lack producers. Rewrite it to include those just found.
        this.is_stale |= seen_below < this.end && !home.is_joined();
        this.gap_end = found.absent_below;
        this.advance(next, found, home);
        // A stream checkpoints its replayed records on close. The log at `/` never closes, so count them as unstored.
        this.unstored_bytes = if own == NO_HEADERS {
            inherited.bytes
        } else {
            0
        };
        Ok(this)
    }

    /// Applies other writers' new records. Returns their size, or `None` if some were removed before they were read.
    pub(crate) fn follow(&mut self, engine: &dyn Engine, home: &Home) -> Result<Option<u64>> {
        let (from, next) = (self.next, engine.next_offset()?);
        let found = replay(engine, from..next, self.own_of_new(), |it| {
            self.state.apply(it)
        });
        let is_overtaken = from < next && engine.lowest_offset()? > from;
        let found = match found {
            Err(_) if is_overtaken && home.is_joined() => return Ok(None),
            // Only the file has the effects of a record that another server has just removed.
            Ok(found) if found.absent_below.is_some() && home.is_joined() => return Ok(None),
            found => found?,
        };
        self.state.note_unseen(found.absent_below);
        let advanced = self.advance(next, found, home);
        Ok((!is_overtaken).then_some(advanced))
    }

    /// Applies `records`, which continue after the end of `engine`. Returns their size.
    pub(crate) fn extend(
        &mut self,
        engine: &dyn Engine,
        home: &Home,
        records: impl Iterator<Item = Record>,
    ) -> u64 {
        let mut replay = Replay::new(engine, self.next, Offset(0), |it| self.state.apply(it));
        records.for_each(|it| replay.push(&it));
        let (next, found) = (replay.next, replay.found);
        self.advance(next, found, home)
    }

    /// Returns the offset from which reserved headers of new records take effect. In a stream they always do, even in a
    /// fork that has lost inherited records.
    fn own_of_new(&self) -> Offset {
        if self.own == NO_HEADERS {
            NO_HEADERS
        } else {
            Offset(0)
        }
    }

    fn advance(&mut self, next: Offset, found: Replayed, home: &Home) -> u64 {
        (found.damage.iter()).for_each(|error| METRICS.report_damage(&home.to_string(), error));
        (self.next, self.unstored_bytes) = (next, self.unstored_bytes + found.bytes);
        found.bytes
    }

    /// Applies an append stored at these offsets. Only its last record can have effects, unless the records are copies.
    pub(crate) fn apply(&mut self, append: &Append<'_>, offsets: Range<Offset>) {
        let batch =
            (append.records.first()).and_then(|it| Some((it.producer?.sequence, offsets.start)));
        let skipped = match append.options.copied && batch.is_none() {
            true => 0,
            false => append.records.len().saturating_sub(1),
        };
        for (record, offset) in append.records.iter().zip(offsets.start.0..).skip(skipped) {
            let effect = Effect {
                batch,
                ..Effect::of_new(record, Offset(offset), self.own_of_new())
            };
            (self.undo.iter_mut()).for_each(|undo| undo.push(self.state.before(&effect)));
            self.state.apply(effect);
        }
        (self.next, self.unstored_bytes) = (offsets.end, self.unstored_bytes + append.bytes());
    }

    pub(crate) fn is_due(&self) -> bool {
        self.unstored_bytes >= DUE_BYTES
    }

    /// Estimates the size that the file would have now.
    pub(crate) fn state_bytes(&self) -> u64 {
        (self.state.senders() as u64 * SENDER_BYTES).max(self.file_bytes)
    }

    pub(crate) fn memory_bytes(&self) -> u64 {
        (self.state.senders() + self.removed.as_ref().map_or(0, Vec::len)) as u64 * SENDER_BYTES
    }

    /// Returns the offsets that the log has lost since the file was written. Call this after a load.
    pub(crate) fn lost(&self) -> Option<Range<Offset>> {
        self.missing.clone().filter(|_| !self.is_ahead)
    }

    /// Writes a new fork's first checkpoint, with the inherited redacted offsets. If `has_no_producers_below` is set,
    /// the fork's first load skips the records below that offset.
    pub(crate) fn bequeath(
        redacted: Redacted,
        has_no_producers_below: Option<Offset>,
        fork: &Home,
    ) -> Result<()> {
        if !redacted.is_empty() || has_no_producers_below.is_some() {
            let first = Self {
                version: VERSION,
                end: has_no_producers_below.unwrap_or_default(),
                redacted,
                ..Self::default()
            };
            fork.write_json(FILE, &first)?;
        }
        Ok(())
    }

    /// Records `offset` as redacted, unless the log still has a record there.
    pub(crate) fn note_redaction(&mut self, engine: &dyn Engine, offset: Offset) -> Result<()> {
        if offset < engine.next_offset()? && is_absent(engine, offset) {
            self.redacted.add(&[(offset.0, offset.0)]);
        }
        Ok(())
    }

    /// Records the redaction gaps in `offsets` before that range is removed, including gaps made by other programs.
    /// Returns whether it found any.
    fn note_gaps(&mut self, engine: &dyn Engine, offsets: Range<Offset>) -> Result<bool> {
        let end = match self.revision.number {
            0 => offsets.end.min(self.own),
            _ => offsets.end.min(engine.next_offset()?),
        };
        if offsets.start >= end || self.own == NO_HEADERS {
            return Ok(false);
        }
        let found = find_redacted(engine, offsets.start..end)?;
        self.redacted.add(&found);
        Ok(!found.is_empty())
    }

    /// Begins a new revision. It is durable once the file is stored.
    pub(crate) fn revise(&mut self) {
        self.revision.renew();
        self.is_stale = true;
    }

    /// Returns the size of the removed records' effects, which counts toward the limits just as records do.
    pub(crate) fn removed_bytes(&self) -> u64 {
        self.unloaded_bytes
            + self
                .removed
                .iter()
                .flatten()
                .map(Effect::bytes)
                .sum::<u64>()
    }

    /// Saves the effects of the records that `change` may remove. Returns whether to write the file before the change.
    pub(crate) fn note_change(&mut self, engine: &dyn Engine, change: Change) -> Result<bool> {
        match change {
            Change::RemoveBefore(offset) => {
                let lowest = engine.lowest_offset()?;
                if offset <= lowest {
                    return Ok(false);
                }
                // Use `locate` to find the first kept offset: NATS lists one segment, but removes it block by block.
                let kept = engine
                    .locate(offset)
                    .map_or(offset, |it| it.segment.min(offset));
                let mut is_noted = self.note_gaps(engine, lowest..kept)?;
                // A crash may interrupt the removal, so note each segment's effects separately.
                for segment in engine.segments()?.iter().filter(|it| it.base < kept) {
                    is_noted |= self.note_removal(engine, segment.base..segment.next.min(kept))?;
                }
                // Also write if records past the checkpoint are removed, or a load would suspect lost producers.
                Ok(is_noted || kept > self.end && !self.state.is_empty())
            }
            Change::Redact(offset) => self.note_removal(engine, offset..offset.next()),
            Change::Compact => Ok(self.note_compaction(engine, engine.lowest_offset()?)),
            Change::CutAfter(_)
            | Change::Skip
            | Change::ReplaceState
            | Change::Configure
            | Change::StoreSummary
            | Change::WithdrawSummary => Ok(false),
        }
    }

    /// Keeps only the last effect of each sender whose records may be compacted. After a cut, the sender can therefore
    /// resend compacted records, but not redacted ones.
    fn note_compaction(&mut self, engine: &dyn Engine, lowest: Offset) -> bool {
        let mut last = self.state.effects(self.end);
        last.retain(Effect::may_be_compacted);
        let removed = self.removed.get_or_insert_default();
        removed.retain(|it| {
            !it.may_be_compacted() || it.offset < lowest || is_redacted(engine, it.offset)
        });
        removed.append(&mut last);
        !self.state.is_empty()
    }

    /// Saves each sender's last effect among records that are about to be removed at once. Returns whether there is any.
    fn note_removal(&mut self, engine: &dyn Engine, offsets: Range<Offset>) -> Result<bool> {
        let mut effects = Vec::new();
        if !self.state.is_empty() {
            replay(engine, offsets, self.own, |it| {
                effects.extend(Some(it).filter(|it| !it.is_none()))
            })?;
        }
        drop_overridden(&mut effects);
        let has_effects = !effects.is_empty();
        self.removed.get_or_insert_default().append(&mut effects);
        Ok(has_effects)
    }

    /// Makes the log's records durable, then writes the file durably.
    pub(crate) fn store(&mut self, engine: &dyn Engine, home: &Home) -> Result<()> {
        assert!(!self.state.is_partial, "the senders are not loaded");
        self.is_ahead = false;
        if home.is_joined() {
            return self.store_joined(engine, home);
        }
        let (lowest, end) = (engine.lowest_offset()?, self.next);
        if engine.durable_offset()? < end {
            flush(engine)?;
        }
        self.tidy(lowest);
        (self.version, self.end, self.last) = (VERSION, end, fingerprint_before(engine, end)?);
        self.revision.measure(engine)?;
        self.file_bytes = home.write_json(FILE, self)?;
        (self.is_stale, self.unstored_bytes) = (false, 0);
        Ok(())
    }

    /// Stores a refusal durably. On joined servers, this races with any append of the refused records. If the refusal
    /// wins, the appending server reads it from the file before retrying.
    pub(crate) fn refuse(
        &mut self,
        refusal: &Refusal,
        engine: &dyn Engine,
        home: &Home,
    ) -> Result<()> {
        self.store_with(std::slice::from_ref(refusal), engine, home)?;
        (engine.joined()).map_or(Ok(()), |log| log.mark(Mark::Reload, None))
    }

    /// Like [`Checkpoint::store`], and adds refusals.
    pub(crate) fn store_with(
        &mut self,
        new: &[Refusal],
        engine: &dyn Engine,
        home: &Home,
    ) -> Result<()> {
        let add = |to: &mut Self| new.iter().for_each(|it| to.refusals.add(it.clone()));
        if engine.joined().is_none() || new.is_empty() {
            add(self);
            return self.store(engine, home);
        }
        // Store the checkpoint first, so that other servers can reload it without replaying records.
        self.store(engine, home)?;
        self.refusals = Self::change_stored(home, add)?.refusals;
        Ok(())
    }

    /// Drops the senders and removed effects that are no longer needed.
    fn tidy(&mut self, lowest: Offset) {
        self.state.limit_senders();
        let removed = self.removed.get_or_insert_default();
        removed.sort_by_key(|it| it.offset);
        removed.dedup();
        // Below the lowest offset, keep only the latest effects, because no truncation can undo them.
        let mut above = removed.split_off(removed.partition_point(|it| it.offset < lowest));
        drop_overridden(removed);
        removed
            .retain(|it| it.closes || it.stream_seq.is_some() || self.state.last_of(it).is_some());
        removed.append(&mut above);
    }
}

/// Returns the offset from which to scan the records below `end` for producers. Limits the scan's bytes and frames.
fn search_start(engine: &dyn Engine, end: Offset) -> Result<Offset> {
    let (mut start, mut bytes) = (engine.lowest_offset()?, 0);
    if start < end {
        let segments = engine.segments()?;
        let first = segments.iter().rev().filter(|it| it.base < end).find(|it| {
            bytes += it.store_bytes;
            bytes >= PRODUCER_WINDOW_BYTES
        });
        start = first.map_or(start, |it| it.base.max(start));
    }
    Ok(start.max(Offset(end.0.saturating_sub(PRODUCER_WINDOW_FRAMES))))
}
