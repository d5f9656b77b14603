//! The [`Policy`] of a stream: tracks its state, and enforces its limits and retention.

pub(super) mod binding;
mod clustered;
pub(super) mod retention;
mod verdict;

use std::{
    io,
    ops::Range,
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use proglog::{GapCause, NewRecord, Offset, Options, Retention};
use proglog_engine::{
    joined::lost_race,
    numbers::{Revision, Rewrite},
};

pub(super) use self::clustered::{as_race, use_step};
use self::{
    clustered::Following,
    retention::{first_spared, has_earlier_segment, is_only_summary, oversized, retain},
};
use super::{
    Settings,
    config_file::{ConfigFile, Unreported},
};
use crate::{
    Engine, Error, ErrorKind, Outcome, Result, ServerError,
    limits::reserve::{INODES_PER_STREAM, Space},
    log::{
        Append, Appended, Bounds, Change, Cursor, Lives, Policy, StreamFiles, Summary, Tail,
        Verdict, flush, intact::fingerprint,
    },
    metadata::{
        checkpoint::Checkpoint,
        config::{Config, Intent},
        lost, positions,
        state::{Effect, State},
        summary,
    },
    metrics::METRICS,
    storage::home::until_won,
};

/// The minimum growth between automatic compactions. It scales with the number of segments, because each compaction
/// adds a segment.
const STEP_BYTES_PER_SEGMENT: u64 = 4 << 10;
const STEP_BYTES_MIN: u64 = 16 << 10;
/// An age that no record reaches, in milliseconds.
pub(super) const FOR_EVER_MS: u64 = 1 << 50;
/// An idle stream writes a checkpoint after this many bytes or records, even if it must open its log for that.
const IDLE_CHECKPOINT_BYTES: u64 = 256 << 10;
const IDLE_CHECKPOINT_RECORDS: u64 = 1000;
/// Up to this many new records and bytes, a joined server skips the checkpoint on close: replaying them is cheaper.
const REPLAYED_RECORDS_MAX: u64 = 24;
const REPLAYED_BYTES_MAX: u64 = 16 << 10;

pub(super) struct StreamPolicy {
    settings: Arc<Settings>,
    file: Arc<ConfigFile>,
    /// A copy of `stream.json`, refreshed at each recovery and whenever a new life (generation of offsets) begins.
    config: Arc<Config>,
    lives: Arc<Lives>,
    checkpoint: Checkpoint,
    /// The stored summary. It is invalid if a cut or retention has moved its offset out of the log's range.
    summary: Option<Arc<Summary>>,
    /// Whether the summary's file may have a change that is not durable.
    is_summary_in_doubt: bool,
    /// The approximate size of the stores and the summary.
    store_bytes: u64,
    /// `store_bytes` after the last compaction. The next is due after growing by `compaction_step_bytes`.
    compacted_bytes: u64,
    compaction_step_bytes: u64,
    /// [`Checkpoint::removed_bytes`] as of the last removal or checkpoint.
    removed_bytes: u64,
    bytes_since_retention: u64,
    /// Whether the disk was full when the current commit began.
    is_disk_full: bool,
    /// Whether a recovery must load the senders.
    needs_senders: bool,
    /// Set on a joined server, once the state is loaded.
    following: Option<Following>,
    /// Why a joined server could not store the stream's new life. Reads work, but nothing may reuse offsets.
    unbound: Option<Error>,
}

impl StreamPolicy {
    pub(super) fn new(settings: &Arc<Settings>, file: &Arc<ConfigFile>) -> Self {
        Self {
            config: file.get(),
            lives: Arc::new(file.get().lives.clone()),
            file: Arc::clone(file),
            checkpoint: Checkpoint::default(),
            summary: None,
            is_summary_in_doubt: false,
            store_bytes: 0,
            compacted_bytes: 0,
            compaction_step_bytes: step_bytes(0, 0, &settings.options),
            removed_bytes: 0,
            bytes_since_retention: 0,
            is_disk_full: false,
            settings: Arc::clone(settings),
            needs_senders: false,
            following: None,
            unbound: None,
        }
    }

    fn end(&self) -> Cursor {
        let Checkpoint { state, next, .. } = &self.checkpoint;
        self.lives.cursor(state.closed_at().unwrap_or(*next))
    }

    fn is_end(&self, cursor: Cursor) -> bool {
        cursor.offset == self.checkpoint.next && self.lives.has(cursor)
    }

    /// Returns the answer to a request with this effect, whose messages are at `offsets`.
    fn answer(&self, offsets: Range<Offset>, effect: &Effect) -> Appended {
        let state = &self.checkpoint.state;
        Appended {
            first: offsets.start,
            next: self.lives.cursor(offsets.end),
            records: 0,
            is_closed: state.closed_at().is_some(),
            producer_seq: state.last_of(effect).map(|it| it.sequence),
        }
    }

    /// Fails if the disk is full, or if the stream or its owner cannot fit another `bytes` bytes even after enforcing retention.
    fn make_space(&mut self, engine: &dyn Engine, bytes: u64) -> Outcome<()> {
        if self.is_disk_full {
            return Err(ServerError::DiskFull);
        }
        if self.must_retain_for_owner(bytes) {
            let retention = self.current_retention()?;
            self.retain(engine, &retention)?;
        }
        let bytes_max = self.settings.limits.bytes_max.unwrap_or(u64::MAX);
        let mut retention = self.config.retention.of_log();
        if self.store_bytes.saturating_add(bytes) > bytes_max {
            retention = self.current_retention()?;
            // With retention by size, also make room for this append, unless the append exceeds half the limit.
            if bytes <= bytes_max / 2 {
                retention.bytes_max = retention.bytes_max.map(|it| it.min(bytes_max - bytes));
            }
            self.retain(engine, &retention)?;
        }
        let fits = |this: &Self, freed: u64| {
            (this.store_bytes - freed).saturating_add(bytes) <= bytes_max
                && this.check_owner(bytes.saturating_sub(freed)).is_ok()
        };
        let needs_removal = |this: &Self| {
            this.exceeds(&retention) && !fits(this, 0) && fits(this, this.record_bytes())
        };
        // A stream that had always had its limits would have room now. The excess ends when that segment goes.
        if needs_removal(self)
            && has_earlier_segment(
                &self.settings,
                engine,
                self.config.retention.retain_bytes,
                &retention,
            )?
        {
            return Ok(());
        }
        // Give up the spared records rather than refuse the append.
        if needs_removal(self) {
            self.retain_from(engine, &retention, Offset(u64::MAX))?;
        }
        // As a last resort, remove the active segment too. Retention skips it, but one large append can fill the limit.
        if needs_removal(self) {
            self.remove_all(engine)?;
        }
        self.check_size(bytes)
            .and_then(|()| self.check_owner(bytes))
    }

    /// Returns the retention by which records may be removed. Another server may have just changed it.
    fn current_retention(&mut self) -> Outcome<Retention> {
        if self.following.is_some() && self.config.retention.of_log() != Retention::new() {
            self.file.refresh()?;
            self.config = self.file.get();
        }
        Ok(self.config.retention.of_log())
    }

    fn record_bytes(&self) -> u64 {
        (self.store_bytes).saturating_sub(self.summary.as_ref().map_or(0, |it| it.bytes))
    }

    fn exceeds(&self, retention: &Retention) -> bool {
        retention
            .bytes_max
            .is_some_and(|it| self.record_bytes() > it)
    }

    fn remove_all(&mut self, engine: &dyn Engine) -> Outcome<()> {
        let end = engine
            .joined()
            .map_or(self.checkpoint.next, |it| it.published());
        self.prepare(engine, Change::RemoveBefore(end))?;
        engine.truncate_before(end)?;
        self.changed(engine)
    }

    /// Fails if adding `bytes` would exceed the stream's size limit.
    fn check_size(&self, bytes: u64) -> Outcome<()> {
        (self.settings).check_size(self.store_bytes.saturating_add(bytes))
    }

    /// Fails if adding `bytes` would exceed the owner's quota.
    fn check_owner(&self, bytes: u64) -> Outcome<()> {
        (self.settings.accounts).check_room(self.file.usage.as_deref(), bytes)
    }

    /// Returns whether `bytes` more would exceed the owner's quota, and retention might free some space.
    fn must_retain_for_owner(&self, bytes: u64) -> bool {
        let retention = self.config.retention.of_log();
        retention != Retention::new()
            && (self.bytes_since_retention > 0 || self.exceeds(&retention))
            && self.check_owner(bytes).is_err()
    }

    fn set_store_bytes(&mut self, bytes: u64) {
        self.store_bytes = bytes;
        self.file
            .usage
            .iter()
            .for_each(|it| it.set(bytes + self.removed_bytes));
        self.file.note_size();
    }

    fn retain(&mut self, engine: &dyn Engine, retention: &Retention) -> Outcome<()> {
        let oversized = oversized(&self.settings, engine, retention)?;
        self.retain_from(
            engine,
            retention,
            first_spared(self.end().offset, oversized.as_ref()),
        )
    }

    fn retain_from(
        &mut self,
        engine: &dyn Engine,
        retention: &Retention,
        spared: Offset,
    ) -> Outcome<()> {
        self.bytes_since_retention = 0;
        let (retention, now_ms) = self.settings.clock.guard(retention);
        let closed_at = self.checkpoint.state.closed_at();
        if !is_only_summary(engine.lowest_offset()?, self.summary.as_deref(), closed_at) {
            self.keep_final_summary(engine, &retention, now_ms)?;
            retain(self, engine, retention, now_ms, spared)?;
        }
        self.changed(engine)
    }

    /// Moves a summary of all messages past the closing record, if that record expires. The summary would go with it.
    fn keep_final_summary(
        &mut self,
        engine: &dyn Engine,
        retention: &Retention,
        now_ms: u64,
    ) -> Outcome<()> {
        let (end, next) = (self.end().offset, self.checkpoint.next);
        let Some(age) = retention.age_max.filter(|_| end < next) else {
            return Ok(());
        };
        let first = engine.retained_from(&Retention::new().age_max(age), Some(now_ms));
        if first.map_err(|it| as_race(it.into()))? <= end {
            return Ok(());
        }
        // Read the summary after the version, because another server may have just stored it.
        let (home, lowest) = (self.file.home(), engine.lowest_offset()?);
        let version = home.version()?;
        let is_final = |it: &Summary| it.offset == Some(end) && lowest <= end;
        let Some(summary) = summary::describe(home)?.filter(is_final) else {
            return Ok(());
        };
        let content = match summary::moved(home, &summary, next) {
            // A damaged summary must not keep expired records.
            Err(error) if error.kind() == ErrorKind::Corrupt => return Ok(()),
            moved => moved?.ok_or_else(lost_race)?,
        };
        self.is_summary_in_doubt = true;
        let written = home.write_if(summary::FILE, &content, version);
        Ok(written.and(self.read_summary())?)
    }

    /// Updates the sizes after a removal, and drops a summary whose offset is now outside the log.
    fn changed(&mut self, engine: &dyn Engine) -> Outcome<()> {
        let (segments, lowest) = (engine.segments()?, engine.lowest_offset()?);
        if self.summary_offset().is_some_and(|it| it < lowest) {
            self.summary = None;
            // Ignore errors: the lowest offset never decreases, so a leftover summary stays invalid.
            let _ = until_won(|| summary::erase_below(self.file.home(), lowest));
        }
        self.checkpoint.next = engine.next_offset()?;
        if self.config.cutting.is_some() && self.summary_offset() > Some(self.checkpoint.next) {
            // After an error, `begin_life` tries again before the offsets are reused.
            self.summary
                .take_if(|_| self.file.home().backend.remove(summary::FILE).is_ok());
        }
        self.removed_bytes = self.checkpoint.removed_bytes();
        let sizes = segments.iter().map(|it| it.store_bytes);
        self.set_store_bytes(sizes.chain(self.summary.as_ref().map(|it| it.bytes)).sum());
        self.compacted_bytes = self.checkpoint.compacted_bytes.min(self.store_bytes);
        self.checkpoint.compacted_bytes = self.compacted_bytes;
        self.compaction_step_bytes =
            step_bytes(self.compacted_bytes, segments.len(), &self.settings.options);
        Ok(())
    }

    fn load_checkpoint(&self, engine: &dyn Engine) -> Result<Checkpoint> {
        let (home, own) = (self.file.home(), self.config.own_start());
        let loaded = match self.needs_senders {
            true => Checkpoint::load(engine, home, own, &[])?,
            false => Checkpoint::load_to_read(engine, home, own)?,
        };
        (self.file.has_missed_state).fetch_or(loaded.had_no_file, Relaxed);
        Ok(loaded)
    }

    fn summary_offset(&self) -> Option<Offset> {
        self.summary.as_ref()?.offset
    }

    fn read_summary(&mut self) -> Result<()> {
        if self.is_summary_in_doubt {
            summary::settle(self.file.home())?;
            self.is_summary_in_doubt = false;
        }
        self.summary = summary::describe(self.file.home())?.map(Arc::new);
        Ok(())
    }

    fn compacts_itself(&self) -> bool {
        self.config.retention.compact_tombstone_seconds.is_some()
    }

    fn refresh_config(&mut self) {
        self.config = self.file.get();
        self.checkpoint.own = self.config.own_start();
        self.lives = Arc::new(self.config.lives.clone());
    }

    fn count(&mut self, bytes: u64) {
        self.set_store_bytes(self.store_bytes + bytes);
        self.bytes_since_retention += bytes;
    }

    fn note_state_size(&self) {
        (self.settings.state_bytes_max).fetch_max(self.checkpoint.state_bytes(), Relaxed);
    }

    fn store_checkpoint(&mut self, engine: &dyn Engine) -> Result<()> {
        self.checkpoint.store(engine, self.file.home())?;
        self.refund_dropped_effects();
        Ok(())
    }

    /// Stops charging the owner for the overridden effects that storing the checkpoint has dropped.
    fn refund_dropped_effects(&mut self) {
        let removed_bytes = self.checkpoint.removed_bytes();
        if removed_bytes < self.removed_bytes {
            self.removed_bytes = removed_bytes;
            self.set_store_bytes(self.store_bytes);
        }
    }

    /// Durably marks a cut (a truncation of the log's end) as pending, so that recovery can finish it after a crash.
    fn begin_cut(&mut self, engine: &dyn Engine, end: Offset) -> Outcome<()> {
        if !self.file.home().backend.can_rewrite() {
            // The engine will refuse the cut, so no recovery could finish it.
            return Ok(());
        }
        // Check for space first: to cut, the engine must copy the segment in which the log will end.
        let segments = engine.segments()?;
        let copied = segments.iter().rfind(|it| it.base < end);
        let needed = Space {
            bytes: copied.map_or(0, |it| it.store_bytes),
            inodes: INODES_PER_STREAM,
        };
        if !self.file.home().backend.space().free.covers(needed) {
            return Err(ServerError::DiskFull);
        }
        self.store_checkpoint(engine)?;
        let intent = Intent {
            offset: end,
            record: fingerprint(engine, end)?,
        };
        Ok(self
            .file
            .update(|config| config.cutting = Some(Box::new(intent.clone())))?)
    }

    /// Like [`Policy::recover`], but reports no missing records.
    fn rebuild(&mut self, engine: &dyn Engine) -> Outcome<()> {
        self.unbound = match self.file.bind(engine, &self.settings.clock) {
            Err(error) if error.kind() == ErrorKind::Full => Some(error),
            bound => bound.map(|()| None)?,
        };
        // Another server forces a recovery when it changes the settings.
        if self.following.is_some() {
            self.file.refresh()?;
        }
        self.refresh_config();
        match self.unfinished_cut(engine)? {
            // An interrupted cut inside a gap left the log too short. Restore the gap up to `end`.
            Some(end) if engine.next_offset()? < end => {
                engine.skip_to_because(end, GapCause::Skipped)?;
            }
            Some(end) => engine.truncate_after(Offset(end.0.saturating_sub(1)))?,
            None => {}
        }
        let (home, lowest) = (self.file.home(), engine.lowest_offset()?);
        self.checkpoint = self.load_checkpoint(engine)?;
        self.following = home.is_joined().then(|| Following {
            lowest,
            ..Following::default()
        });
        // Ignore errors: a redaction tries again.
        let _ = summary::remove_leftover(home);
        self.read_summary()?;
        self.changed(engine)?;
        self.note_state_size();
        // Count all stored bytes toward the next retention run. Otherwise a stream that gets only a few appends each
        // time it is opened would never reach the threshold.
        self.bytes_since_retention = self.store_bytes;
        Ok(())
    }
}

impl Policy for StreamPolicy {
    fn recover(&mut self, engine: &dyn Engine) -> Outcome<()> {
        self.rebuild(engine)?;
        if let (Some(offsets), None) = (self.checkpoint.lost(), &self.config.cutting) {
            METRICS.report_damage(&self.file.home().to_string(), &lost::short_log(&offsets));
        }
        Ok(())
    }

    fn begin_life(&mut self, engine: &dyn Engine, end: Offset) -> Outcome<()> {
        if self.summary_offset() > Some(end) {
            if self.config.cutting.is_none() {
                summary::set_aside(self.file.home())?;
            }
            self.file.home().backend.remove(summary::FILE)?;
            self.summary = None;
            self.changed(engine)?;
        }
        if self.config.cutting.is_some() {
            positions::note_cut(self.file.home(), end)?;
        }
        if self.checkpoint.is_stale {
            self.store_checkpoint(engine)?;
        }
        self.file
            .update(|config| config.begin_life(&self.settings.clock, end))?;
        self.refresh_config();
        Ok(())
    }

    fn follow(&mut self, engine: &dyn Engine) -> Outcome<bool> {
        let Some(bytes) = self.checkpoint.follow(engine, self.file.home())? else {
            return Ok(false);
        };
        self.count(bytes);
        // If the lowest offset moved, reload the metadata: a new summary may have replaced the removed records.
        if self.following.as_ref().map(|it| it.lowest) != Some(engine.lowest_offset()?) {
            self.follow_files(engine)?;
        }
        self.changed(engine).map(|()| true)
    }

    fn is_provisional(&self) -> bool {
        self.unbound.is_some()
    }

    fn forget_from(&mut self, offset: Offset) {
        self.checkpoint.forget_from(offset);
    }

    fn begin_commit(&mut self) {
        self.is_disk_full = self.settings.reserve.refuses_appends();
    }

    fn check(
        &mut self,
        engine: Option<&dyn Engine>,
        append: &Append<'_>,
        verdict: Option<&Verdict>,
    ) -> Outcome<Option<Appended>> {
        let (state, next) = (&self.checkpoint.state, self.checkpoint.next);
        if state.is_partial {
            return Err(ServerError::Busy);
        } else if let Some(error) = &self.unbound {
            return Err(error.clone().into());
        }
        // Do not check copied records: their effects are accepted as they are.
        let records = if append.options.copied {
            &[]
        } else {
            append.records
        };
        let effect = last_effect(records, next);
        if let Some(offsets) = state.check_records(records)? {
            return Ok(Some(self.answer(offsets, &effect)));
        }
        if state.check(&effect, &self.lives)? {
            let end = self.end().offset;
            return Ok(Some(self.answer(end..end, &effect)));
        }
        if (append.expected_ends).is_some_and(|it| !it.iter().any(|&it| self.is_end(it))) {
            return Err(ServerError::NotAtEnd { next: self.end() });
        }
        if verdict.is_some() || !self.checkpoint.refusals.is_empty() {
            let (sender, unchecked) = (effect.producer.as_ref(), Verdict::default());
            self.enforce(engine, append, sender, verdict.unwrap_or(&unchecked))?;
        }
        // Skip the space check for a close-only request, so that a full stream can be closed. Also skip it if the
        // engine will refuse the append, so that no messages are removed in vain.
        if !effect.is_marker && (append.options.expected_next_offset).is_none_or(|it| it == next) {
            let bytes = append.bytes();
            match engine {
                Some(engine) => self.make_space(engine, bytes)?,
                None if self.check_size(bytes).is_err() || self.must_retain_for_owner(bytes) => {
                    return Err(ServerError::Busy);
                }
                None => self.check_owner(bytes)?,
            }
        }
        Ok(None)
    }

    fn apply(&mut self, append: &Append<'_>, mut offsets: Range<Offset>) -> Appended {
        let last = Offset(offsets.end.0.saturating_sub(1));
        let effect = last_effect(append.records, last);
        // Skip a retry that only the engine recognized. Its `offsets` are those of the first attempt, already applied.
        if offsets.end > self.checkpoint.next {
            if append.options.copied || append.records.iter().any(|it| it.appended_ms.is_some()) {
                self.file.report(Unreported::OLD_RECORDS);
            }
            self.checkpoint.apply(append, offsets.clone());
            self.count(append.bytes());
        }
        if effect.producer.is_some() {
            self.note_state_size();
        }
        if effect.is_marker && !append.options.copied {
            offsets.end = last;
        }
        self.answer(offsets, &effect)
    }

    fn state(&mut self, _: Option<&dyn Engine>) -> Outcome<&State> {
        Ok(&self.checkpoint.state)
    }

    fn require_senders(&mut self) -> bool {
        self.needs_senders = true;
        self.checkpoint.state.is_partial
    }

    fn sender_bytes(&self) -> u64 {
        self.checkpoint.memory_bytes()
    }

    fn prepare(&mut self, engine: &dyn Engine, change: Change) -> Outcome<bool> {
        if let Some(error) = &self.unbound {
            return Err(error.clone().into());
        } else if self.following.is_some() {
            return self.prepare_joined(engine, change);
        }
        if matches!(change, Change::Compact) && self.compacts_itself() {
            begin_segment(engine)?;
        }
        match change {
            // Skip a truncation that would remove no messages. A close marker does not count as a message.
            Change::CutAfter(offset) if offset.next() >= self.end().offset => return Ok(false),
            Change::CutAfter(offset) if offset.next() >= engine.lowest_offset()? => {
                self.begin_cut(engine, offset.next())?
            }
            Change::ReplaceState => self.store_checkpoint(engine)?,
            // Store the new revision first. Under the old one, a replica could upload a summary with the removed data.
            Change::WithdrawSummary | Change::Redact(_) => {
                self.checkpoint.note_change(engine, change)?;
                if let Change::Redact(offset) = change {
                    self.checkpoint.note_redaction(engine, offset)?;
                }
                self.checkpoint.revise();
                self.store_checkpoint(engine)?;
            }
            _ if self.checkpoint.note_change(engine, change)? => self.store_checkpoint(engine)?,
            _ => {}
        }
        self.is_summary_in_doubt |=
            matches!(change, Change::StoreSummary | Change::WithdrawSummary);
        Ok(true)
    }

    fn finish(&mut self, engine: &dyn Engine, change: Change) -> Outcome<()> {
        if let Change::Configure = change {
            self.refresh_config();
        }
        if self.following.is_some() {
            return self.finish_joined(engine, change);
        }
        match change {
            Change::Redact(offset) => {
                self.checkpoint.revise();
                self.checkpoint.note_redaction(engine, offset)?;
            }
            Change::Skip => self.checkpoint.revise(),
            Change::Compact => {
                self.checkpoint.revise();
                // `changed` lowers this to the present size.
                self.checkpoint.compacted_bytes = u64::MAX;
            }
            Change::StoreSummary => self.read_summary()?,
            Change::WithdrawSummary => {
                self.read_summary()?;
                // A mirror may have copied the last revision while the summary was still there.
                self.checkpoint.revise();
            }
            // A cut needs no new revision here: the recovery after it has started one.
            Change::CutAfter(_) | Change::RemoveBefore(_) => {}
            Change::ReplaceState | Change::Configure => {}
        }
        self.changed(engine)?;
        if let Change::Redact(_) | Change::Compact | Change::WithdrawSummary = change {
            self.store_checkpoint(engine)?;
        }
        Ok(())
    }

    fn needs_maintenance(&self) -> bool {
        let segment_bytes = self.settings.options.segment_bytes_max;
        let step_bytes = segment_bytes.min(self.config.retention.retain_bytes.unwrap_or(u64::MAX));
        // Retention may rewrite the checkpoint, so wait until at least the checkpoint's size has been appended.
        self.bytes_since_retention >= step_bytes.max(self.checkpoint.file_bytes)
            || self.checkpoint.is_due()
    }

    fn maintain(&mut self, engine: &dyn Engine) -> Outcome<()> {
        // Sync to release file descriptors: a full segment keeps its files open until it is synced.
        if engine.durable_offset()? < self.checkpoint.next {
            flush(engine)?;
        }
        let retention = self.current_retention()?;
        self.retain(engine, &retention)?;
        if self.checkpoint.is_due() {
            self.store_checkpoint(engine)?;
        }
        Ok(())
    }

    fn note_view(&self) {
        self.file.report(Unreported::RECORDS);
    }

    fn describe(&self, bounds: &mut Bounds) {
        let Checkpoint { state, next, .. } = &self.checkpoint;
        // Report the closure only once its record is visible: the record may still be waiting for its sync.
        bounds.closed_at = state.closed_at().filter(|_| bounds.next >= *next);
        bounds.bytes = self.record_bytes();
        bounds.inherited_below = self.config.own_start();
        bounds.summary = self.summary.clone().filter(|it| it.offset <= Some(*next));
        let (gaps, rewrite) = (self.checkpoint.revision.number, bounds.edition.rewrite);
        let summary = bounds.summary.as_ref().map(|it| it.id);
        bounds.revision = Revision::of(self.config.id, gaps, rewrite, summary);
        bounds.may_have_gaps = gaps != 0 || rewrite != Rewrite(0) || self.config.fork.is_some();
        bounds.redacted.clone_from(&self.checkpoint.redacted);
        if !Arc::ptr_eq(&bounds.lives, &self.lives) {
            bounds.lives = Arc::clone(&self.lives);
        }
    }

    fn files(&mut self) -> Outcome<&mut dyn StreamFiles> {
        Ok(self)
    }
}

impl StreamFiles for StreamPolicy {
    fn open(&mut self) -> Outcome<Box<dyn Engine>> {
        if self.settings.is_closed.load(Relaxed) {
            return Err(ServerError::NoSuchStream);
        }
        self.file.check_in_place()?;
        self.file.catch_up()?;
        let has_end = self.file.check_stores(self.settings.home.disk.as_deref())?;
        self.file.has_lost_end.fetch_or(!has_end, Relaxed);
        let engine = (self.settings).open(self.file.home(), &self.config, Offset(0))?;
        Tail::store_saved(&*engine, self.file.home())?;
        self.file.set_open(true);
        self.file.was_opened.store(true, Relaxed);
        self.file.may_lack_log.store(false, Relaxed);
        Ok(engine)
    }

    fn unfinished_cut(&self, engine: &dyn Engine) -> Outcome<Option<Offset>> {
        let config = self.file.get();
        let can_finish = || engine.joined().is_none() && self.file.home().backend.can_rewrite();
        let Some(cut) = (config.cutting.as_ref()).filter(|_| can_finish()) else {
            return Ok(None);
        };
        let next = engine.next_offset()?;
        // Another program may have finished the cut, and appended since.
        let is_unfinished = next < cut.offset
            || next > cut.offset
                && fingerprint(engine, cut.offset)?.is_none_or(|now| Some(now) == cut.record);
        Ok(is_unfinished.then_some(cut.offset))
    }

    fn unload(&mut self) {
        (self.checkpoint, self.needs_senders) = (Checkpoint::default(), false);
    }

    fn is_slow_to_load(&self) -> bool {
        self.checkpoint.unstored_bytes > IDLE_CHECKPOINT_BYTES
            || self.checkpoint.next > self.checkpoint.end.plus(IDLE_CHECKPOINT_RECORDS)
    }

    fn check_in_place(&self) -> Outcome<()> {
        Ok(self.file.check_in_place()?)
    }

    fn check_stores(&self) -> Outcome<()> {
        Ok(self
            .file
            .check_stores(self.settings.home.disk.as_deref())
            .map(drop)?)
    }

    fn set_reading(&self, is_open: bool) {
        self.file.set_open(is_open);
    }

    fn load(&mut self, engine: &dyn Engine, tail: &Tail) -> Outcome<bool> {
        if self.file.get().cutting.is_some() {
            return Ok(false);
        }
        // The tail may have what `engine` lacks. The checkpoint is stale then, and opening the log reports a real loss.
        self.rebuild(engine)?;
        if self.summary_offset() > Some(self.checkpoint.next) {
            return Ok(false);
        }
        let bytes = self
            .checkpoint
            .extend(engine, self.file.home(), tail.records());
        self.count(bytes);
        Ok(!self.checkpoint.is_stale)
    }

    fn options(&self) -> Options {
        self.settings.options_of(&self.config)
    }

    fn begin_life_in_memory(&mut self, end: Offset) -> Outcome<Arc<[u8]>> {
        let begin = |config: &mut Config| config.begin_life(&self.settings.clock, end);
        let description = self.file.update_in_memory(begin)?;
        self.refresh_config();
        Ok(description)
    }

    fn replace_description(&self, replace: &mut dyn FnMut() -> io::Result<()>) -> io::Result<()> {
        self.file.replace(replace)
    }

    fn description_stored(&mut self) {
        self.file.mark_stored();
    }

    fn follow_metadata(&mut self, engine: &dyn Engine) -> Outcome<()> {
        self.follow_files(engine)
    }

    fn needs_compaction(&self) -> bool {
        let grown = self.store_bytes.saturating_sub(self.compacted_bytes);
        let step = self.compaction_step_bytes;
        // Compact earlier if the stream would reach a size limit before the next full step.
        let is_short = || self.check_size(step).is_err() || self.check_owner(step).is_err();
        self.compacts_itself() && (grown >= step || grown >= step / 16 && is_short())
    }

    fn close(&mut self, engine: &dyn Engine) -> Outcome<()> {
        self.file.check_same_directory()?;
        self.file.set_open(false);
        let Checkpoint {
            end,
            next,
            unstored_bytes,
            ..
        } = self.checkpoint;
        let is_cheap_to_replay = self.following.is_some()
            && next <= end.plus(REPLAYED_RECORDS_MAX)
            && unstored_bytes <= REPLAYED_BYTES_MAX;
        let is_due = end != next && !is_cheap_to_replay || self.checkpoint.is_stale;
        let stored = is_due.then(|| {
            if self.require_senders() {
                self.checkpoint = self.load_checkpoint(engine)?;
            }
            self.store_checkpoint(engine)
        });
        self.unload();
        Ok(stored.unwrap_or(Ok(()))?)
    }
}

/// Returns the effect that the last of `records` has when stored at `offset`.
fn last_effect(records: &[NewRecord<'_>], offset: Offset) -> Effect {
    (records.last()).map_or_else(Effect::default, |it| Effect::of_new(it, offset, Offset(0)))
}

/// Returns how much a stream must grow before its next automatic compaction. `bytes` is its size after the last one.
fn step_bytes(bytes: u64, segments: usize, options: &Options) -> u64 {
    let least = STEP_BYTES_MIN.max(segments as u64 * STEP_BYTES_PER_SEGMENT);
    bytes.max(least.min(options.segment_bytes_max))
}

/// Ends the active segment unless it is empty, so that its records can be compacted or removed.
pub(super) fn begin_segment(engine: &dyn Engine) -> Result<()> {
    // Retention starts a new segment when the active one reaches a quarter of the maximum age. These values trigger
    // that without removing anything.
    let retention = Retention::new().age_max(Duration::from_millis(FOR_EVER_MS));
    engine.enforce_retention_with(&retention, Some(FOR_EVER_MS))
}
