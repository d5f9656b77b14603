//! Transfers the state of removed records when a log is copied record by record.

use std::{collections::HashSet, ops::Range};

use proglog::Offset;
use proglog_engine::joined::{Mark, lost_race};

use crate::{
    Engine, Home, Outcome, Result,
    log::{
        Change, Cursor, OffsetRange, ServedLog,
        intact::{is_absent, store_bytes},
    },
    metadata::{
        checkpoint::Checkpoint,
        state::{Effect, NO_HEADERS, Refusal, drop_overridden, replay},
    },
    storage::home::until_won,
    streams::{CopiedState, Stream, policy::as_race},
};

/// Returns the state that a copy of the offsets in `copied` needs. `stream` is `None` for the log at `/`.
pub(crate) fn removed_effects(
    log: &ServedLog,
    stream: Option<&Stream>,
    copied: Range<Offset>,
) -> Outcome<CopiedState> {
    let home = log.home();
    let own = own_start(stream);
    let find = |engine: &dyn Engine, _| {
        let end = engine.next_offset()?;
        let latest = match log.with_state(|it| it.effects(end)) {
            // Load the state read-only, so that a log that cannot be written can still be exported.
            Err(_) if !log.is_joined() => {
                let loaded = Checkpoint::load(engine, home, own, &[])?;
                loaded.state.effects(loaded.next)
            }
            latest => latest?,
        };
        Ok(CopiedState::find(engine, home, own, latest, &copied)?)
    };
    let mut found = until_won(|| log.inspect_anyway(find).map_err(as_race))?;
    if let Some(stream) = stream
        && let Some((bounds, bytes)) = stream.read_summary()?
        && let Some(summary) = bounds.summary
    {
        found.summary = Some((stream.summary_offset(&summary)?, bytes));
    }
    Ok(found)
}

/// Imports `state` into `log`, which is a copy of the log that it came from.
pub(crate) fn adopt_effects(
    log: &ServedLog,
    stream: Option<&Stream>,
    state: &CopiedState,
    mut ends: Option<&[Cursor]>,
) -> Outcome<()> {
    let home = log.home();
    let own = own_start(stream);
    let adopt = |engine: &dyn Engine| {
        let wanted = state.wanted_by(engine, own)?;
        match stream.map(|it| it.check_room_for_state(engine, &wanted)) {
            Some(Err(error)) => Ok(Err(error)),
            _ => wanted.store(engine, home, own).map(Ok),
        }
    };
    until_won(|| {
        let tip = log.confirm_now(false)?;
        log.mutate_at(&log.pause_maintenance(), ends, Change::ReplaceState, adopt)?
            .transpose()?;
        // The condition held when the change took effect, so a retry must not report that it failed.
        ends = None;
        // Retry if another server has appended meanwhile: it may write a later checkpoint without the effects.
        tip.map_or(Ok(()), |tip| {
            log.clustered()?.mark(Mark::Reload, Some(tip.version))
        })
    })?;
    let summary = stream.zip(state.summary.as_ref());
    summary.map_or(Ok(()), |(it, (end, bytes))| it.adopt_summary(*end, bytes))
}

impl CopiedState {
    /// Returns the refusals, and the effects of the records that are removed, damaged or below `copied`. `latest` has the
    /// effects that reproduce the log's present state.
    pub(crate) fn find(
        engine: &dyn Engine,
        home: &Home,
        own: Offset,
        mut latest: Vec<Effect>,
        copied: &Range<Offset>,
    ) -> Result<Self> {
        let (earlier, mut effects) = (engine.lowest_offset()?..copied.start, Vec::new());
        let last = latest.last().cloned().unwrap_or_default();
        if last.offset >= copied.end {
            // Records after the copied range have changed the state, so replay to find the earlier state.
            replay(engine, earlier.clone(), own, |effect| {
                if effects.len() == effects.capacity() {
                    drop_overridden(&mut effects);
                    effects.reserve(effects.len());
                }
                effects.push(effect);
            })?;
            drop_overridden(&mut effects);
        }
        let stored = Checkpoint::read(home)?;
        effects.extend(stored.removed.unwrap_or_default());
        let noted: HashSet<_> = effects.iter().map(|it| it.offset).collect();
        // The record that set `Stream-Seq` is unknown, so place the effect just before the copied range.
        if last.stream_seq.is_some() && last.offset < copied.end && !earlier.is_empty() {
            let effect = Effect {
                offset: Offset(copied.start.0 - 1),
                stream_seq: last.stream_seq,
                ..Effect::default()
            };
            // Insert it first: replayed after a closure at the same offset, it would reopen the stream.
            effects.insert(0, effect);
        }
        let is_left_out = |offset| offset < copied.start || engine.read(offset).is_err();
        latest.retain(|it| !noted.contains(&it.offset) && is_left_out(it.offset));
        effects.append(&mut latest);
        effects.retain(|it| it.offset < copied.end);
        effects.sort_by_key(|it| it.offset);
        Ok(Self {
            effects,
            refusals: stored.refusals.0,
            ..Self::default()
        })
    }

    /// Returns the state that the copy in `engine` needs in its checkpoint. Omits offsets where it has a record.
    pub(crate) fn wanted_by(&self, engine: &dyn Engine, own: Offset) -> Result<Self> {
        let (lowest, next) = (engine.lowest_offset()?, engine.next_offset()?);
        let is_wanted = |it: &&Effect| {
            let counts = it.offset >= own && !it.is_none() || it.is_of_record_producer();
            counts && it.offset < next && is_absent(engine, it.offset)
        };
        let mut wanted = Self::default();
        (wanted.effects).extend(self.effects.iter().filter(is_wanted).cloned());
        if own != NO_HEADERS {
            let mut redacted = Vec::from(self.redacted.clone());
            redacted.retain(|&it| has_no_record(engine, lowest, it));
            (wanted.redacted, wanted.refusals) = (redacted.into(), self.refusals.clone());
        }
        Ok(wanted)
    }

    /// Adds all but the summary to a copy's checkpoint.
    pub(crate) fn store(&self, engine: &dyn Engine, home: &Home, own: Offset) -> Result<()> {
        let lowest = engine.lowest_offset()?;
        let loaded = Checkpoint::load(engine, home, own, &self.effects);
        // Retry if another server has removed records during the replay.
        if engine.lowest_offset()? != lowest {
            return Err(lost_race());
        }
        let mut checkpoint = loaded?;
        checkpoint.redacted.add(self.redacted.ranges());
        checkpoint.store_with(&self.refusals, engine, home)
    }
}

fn own_start(stream: Option<&Stream>) -> Offset {
    stream.map_or(NO_HEADERS, |it| it.file.get().own_start())
}

impl Stream {
    /// Fails unless the stream and its owner have room for more effects and refusals.
    fn check_room_for_state(&self, engine: &dyn Engine, new: &CopiedState) -> Outcome<()> {
        let stored = Checkpoint::read(self.file.home())?;
        let refusals = new.refusals.iter().chain(&stored.refusals.0);
        let effects = new.effects.iter().map(Effect::bytes);
        let more = effects.chain(refusals.map(Refusal::bytes)).sum();
        self.check_room(store_bytes(engine)? + stored.removed_bytes(), more)
    }
}

/// Returns whether all offsets of a range are below `lowest` or in gaps.
fn has_no_record(engine: &dyn Engine, lowest: Offset, (first, last): OffsetRange) -> bool {
    crate::log::intact::past_gaps(engine, Offset(first).max(lowest)).0 > last
}
