//! The [`Policy`] of the log at `/`: remembers the producers of its records, and enforces its retention.
//!
//! This log has no reserved headers, and may have other records after its engine has reopened it. The state is loaded only when
//! a producer or a removal needs it, and catches up with the log before each use.

use std::{
    mem,
    ops::Range,
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use proglog::{Offset, Retention, embed::AgeClock};
use proglog_engine::{joined::lost_race, numbers::Cut};
use tokio::time::Instant;

use super::{
    Ownership, Settings, Streams,
    policy::retention::{first_spared, oversized, retain},
};
use crate::{
    Engine, Outcome, lock,
    log::{
        Append, Appended, Change, Policy, ServedLog, Verdict, edition_of,
        intact::fingerprint_before, rewritable,
    },
    metadata::{
        checkpoint::{self, Checkpoint},
        positions,
        state::{Effect, NO_HEADERS, State, record_sender},
    },
};

/// The longest time between two runs of retention by age while a joined server rests.
const PAUSE_MAX: Duration = Duration::from_secs(6 * 60 * 60);

struct RootPolicy {
    settings: Arc<Settings>,
    checkpoint: Option<Checkpoint>,
    /// Used to detect that a reopened log has lost records. `seen` is an offset with the fingerprint of the record
    /// before it. `appended` is the effect of the latest append by a producer since then.
    seen: (Offset, Option<String>),
    appended: Option<Effect>,
    /// Whether the state must be loaded at each recovery.
    is_needed: bool,
    retention: Retention,
    /// Set at the first recovery, before anything is appended.
    age_clock: Option<AgeClock>,
    is_clock_doubted: bool,
    bytes_since_retention: u64,
}

impl Streams {
    /// Makes the server enforce `retention` on the log at `/`, in [`Streams::tidy`] and as the log grows. The server
    /// remembers the producers of removed records, which the log's own retention setting does not. Open the log with
    /// segments of about an eighth of a size limit. If the limit is below the streams' segment size, a segment that is large
    /// for it stays until newer records fill the limit.
    #[must_use]
    pub fn with_root_retention(mut self, retention: Retention) -> Self {
        self.root_retention = retention;
        self
    }

    pub(crate) fn serve_root(&self, engine: Arc<Box<dyn Engine>>) -> Arc<ServedLog> {
        let policy = Box::new(RootPolicy {
            settings: Arc::clone(&self.settings),
            checkpoint: None,
            seen: (Offset(0), None),
            appended: None,
            is_needed: false,
            retention: self.root_retention.clone(),
            age_clock: None,
            is_clock_doubted: false,
            bytes_since_retention: 0,
        });
        let log = ServedLog::shared(engine, policy, self.home().clone());
        *lock(&self.root) = Arc::downgrade(&log);
        log
    }

    pub(super) fn retain_root(&self) {
        let root = lock(&self.root).upgrade();
        let Some(root) = root.filter(|_| self.root_retention != Retention::new()) else {
            return;
        };
        if self.checker().catalog().is_resting() {
            // Let the storage sleep. Records may then stay an eighth of their age longer.
            let pause =
                (self.root_retention.age_max).map_or(Duration::MAX, |it| (it / 8).min(PAUSE_MAX));
            if lock(&self.root_retained).elapsed() < pause {
                return;
            }
            *lock(&self.root_retained) = Instant::now();
        }
        match &self.ownership {
            Ownership::Standalone(standalone) => standalone.maintain(&root),
            Ownership::Clustered(_) => root.maintain(true),
        }
    }
}

impl RootPolicy {
    /// Returns the state, brought up to date with the log's last record.
    fn current(&mut self, engine: &dyn Engine) -> Outcome<&mut Checkpoint> {
        let (home, next) = (&self.settings.home, engine.next_offset()?);
        // Joined servers catch up only between commits. Without a state, report a lost race, so the retry loads it.
        if home.is_joined() {
            self.is_needed = true;
            return Ok(self.checkpoint.as_mut().ok_or_else(lost_race)?);
        }
        let is_replaced = |it: Effect| {
            let now = engine.read(it.offset);
            now.is_ok_and(|now| Effect::of(&now, NO_HEADERS).producer != it.producer)
        };
        let was_cut = self.appended.take().is_some_and(is_replaced)
            || fingerprint_before(engine, self.seen.0.min(next))?
                .is_some_and(|now| Some(now) != self.seen.1);
        let checkpoint = match (self.checkpoint.take()).filter(|it| it.next <= next && !was_cut) {
            Some(checkpoint) => checkpoint,
            None => Checkpoint::load(engine, home, NO_HEADERS, &[])?,
        };
        let checkpoint = self.checkpoint.insert(checkpoint);
        checkpoint.follow(engine, home)?;
        self.seen = seen_at(engine, checkpoint.next)?;
        Ok(checkpoint)
    }

    fn store(&mut self, engine: &dyn Engine) -> Outcome<()> {
        let settings = Arc::clone(&self.settings);
        let checkpoint = self.current(engine)?;
        checkpoint.store(engine, &settings.home)?;
        (settings.state_bytes_max).fetch_max(checkpoint.file_bytes, Relaxed);
        Ok(())
    }

    /// Returns whether the state has senders but no file yet, or its file is far behind.
    fn must_store(&self) -> bool {
        self.checkpoint.as_ref().is_some_and(|it| match it.end {
            Offset(0) => !it.state.is_empty(),
            _ => it.is_due(),
        })
    }
}

impl Policy for RootPolicy {
    fn recover(&mut self, engine: &dyn Engine) -> Outcome<()> {
        let (home, clock) = (&self.settings.home, &self.settings.clock);
        if self.age_clock.is_none() && self.retention.age_max.is_some() {
            self.age_clock = Some(age_clock_of(engine, clock.uptime())?);
        }
        (self.checkpoint, self.appended) = (None, None);
        // Keep an existing file current, so that later loads replay little. Skip an unreadable file or record: appends without a
        // producer do not need it, and other appends report the error.
        let has_file = matches!(home.backend.read_start(checkpoint::FILE, 0), Ok(Some(_)));
        if self.is_needed || has_file || edition_of(engine).cut != Cut(0) {
            let checkpoint = match Checkpoint::load(engine, home, NO_HEADERS, &[]) {
                Err(error) if error.as_failed_read().is_some() => return Ok(()),
                loaded => loaded?,
            };
            (self.settings.state_bytes_max).fetch_max(checkpoint.state_bytes(), Relaxed);
            self.seen = seen_at(engine, checkpoint.next)?;
            self.checkpoint = Some(checkpoint);
        }
        Ok(())
    }

    fn follow(&mut self, engine: &dyn Engine) -> Outcome<bool> {
        match &mut self.checkpoint {
            Some(it) => Ok(it.follow(engine, &self.settings.home)?.is_some()),
            None => Ok(!self.is_needed),
        }
    }

    fn state(&mut self, engine: Option<&dyn Engine>) -> Outcome<&State> {
        Ok(&self.current(engine.ok_or(crate::ServerError::Busy)?)?.state)
    }

    fn check(
        &mut self,
        engine: Option<&dyn Engine>,
        append: &Append<'_>,
        _: Option<&Verdict>,
    ) -> Outcome<Option<Appended>> {
        if (append.records.first()).is_none_or(|it| it.producer.is_none()) {
            return Ok(None);
        }
        let state = self.state(engine)?;
        match append.options.copied {
            true => Ok(None),
            false => Ok(state.check_records(append.records)?.map(Appended::at)),
        }
    }

    /// The log's own file may still have records that damage has taken, whereas clients get their sequence from the state.
    fn knows_producer_of(&self, append: &Append<'_>) -> bool {
        let producer = append.records.first().and_then(|it| it.producer);
        self.settings.home.backend.path().is_some()
            && (self.checkpoint.as_ref().zip(producer))
                .is_some_and(|(it, producer)| it.state.last(&record_sender(producer.id)).is_some())
    }

    fn apply(&mut self, append: &Append<'_>, offsets: Range<Offset>) -> Appended {
        self.bytes_since_retention += append.bytes();
        if let Some(checkpoint) = &mut self.checkpoint
            && checkpoint.next == offsets.start
        {
            checkpoint.apply(append, offsets.clone());
            if let Some(last) = append.records.last().filter(|it| it.producer.is_some()) {
                self.appended = Some(Effect::of_new(last, Offset(offsets.end.0 - 1), NO_HEADERS));
            }
        }
        Appended::at(offsets)
    }

    fn forget_from(&mut self, offset: Offset) {
        self.checkpoint
            .iter_mut()
            .for_each(|it| it.forget_from(offset));
    }

    fn begin_life(&mut self, engine: &dyn Engine, end: Offset) -> Outcome<()> {
        let Some(checkpoint) = &self.checkpoint else {
            return Ok(());
        };
        // If the directory was replaced, plain appends continue, but this server must not touch its metadata files.
        if self.settings.home.backend.check_in_charge().is_ok() {
            positions::note_cut(&self.settings.home, end)?;
        }
        if checkpoint.is_stale {
            self.store(engine)?;
        }
        Ok(())
    }

    fn prepare(&mut self, engine: &dyn Engine, change: Change) -> Outcome<bool> {
        if change.is_rewrite() && rewritable(engine).is_some() {
            let home = self.settings.home.clone();
            self.current(engine)?
                .prepare_rewrite(engine, &home, change)?;
            return Ok(true);
        }
        let must_store = match change {
            Change::RemoveBefore(offset) if offset <= engine.lowest_offset()? => false,
            Change::RemoveBefore(_) | Change::Redact(_) | Change::Compact => {
                (self.current(engine)?).note_change(engine, change)?
            }
            // Store first if a producer's last record is damaged: the replay after the cut could not restore it.
            Change::CutAfter(last) => {
                self.must_store()
                    || self.checkpoint.as_ref().is_some_and(|it| {
                        let mut offsets = it.state.record_producers().map(|(_, it)| it.offset);
                        offsets.any(|at| (it.end..=last).contains(&at) && engine.read(at).is_err())
                    })
            }
            _ => matches!(change, Change::ReplaceState) || self.must_store(),
        };
        if must_store {
            self.store(engine)?;
        }
        Ok(true)
    }

    fn needs_maintenance(&self) -> bool {
        let step_bytes = self.settings.options.segment_bytes_max;
        self.must_store()
            || self.retention.bytes_max.is_some() && self.bytes_since_retention >= step_bytes
    }

    fn maintain(&mut self, engine: &dyn Engine) -> Outcome<()> {
        self.bytes_since_retention = 0;
        let (clock, mut retention) = (&self.settings.clock, self.retention.clone());
        let now_ms = clock.wall_ms();
        if let Some(age_clock) = &mut self.age_clock {
            retention = age_clock.guard(&retention, now_ms, clock.uptime());
            let ahead = age_clock.ahead();
            if !mem::replace(&mut self.is_clock_doubted, ahead.is_some())
                && let Some(days) = ahead.map(|it| it.as_secs() / (24 * 60 * 60))
            {
                let unit = if days == 1 { "day" } else { "days" };
                tracing::warn!(
                    "the clock jumped {days} {unit} ahead; retention by age is paused for an hour"
                );
            }
        }
        // A limit that has room for any segment is strict, because it protects the disk.
        let oversized = match retention.bytes_max < Some(self.settings.options.segment_bytes_max) {
            true => oversized(&self.settings, engine, &retention)?,
            false => None,
        };
        let spared = first_spared(engine.next_offset()?, oversized.as_ref());
        retain(self, engine, retention, now_ms, spared)?;
        match self.must_store() {
            true => self.store(engine),
            false => Ok(()),
        }
    }
}

fn age_clock_of(engine: &dyn Engine, uptime: Duration) -> Outcome<AgeClock> {
    // An offset in a gap gets the time of the record before the gap.
    let appended_ms = |mut offset| loop {
        match engine.read(offset) {
            Ok(record) => return record.appended_ms(),
            Err(_) => offset = Offset(engine.locate(offset).ok()?.gap?.first.0.checked_sub(1)?),
        }
    };
    let offsets = engine.lowest_offset()?..engine.next_offset()?;
    Ok(AgeClock::of_log(offsets, appended_ms, uptime))
}

fn seen_at(engine: &dyn Engine, end: Offset) -> Outcome<(Offset, Option<String>)> {
    Ok((end, fingerprint_before(engine, end)?))
}

#[cfg(test)]
mod tests {
    use proglog::{Clock, GapCause, Log, Options};

    use super::*;

    #[test]
    fn a_record_between_two_wide_gaps_reveals_a_jump_of_the_clock() {
        const NOW_MS: u64 = 1_893_456_000_000;
        let directory = tempfile::tempdir().unwrap();
        let log = Log::open(&directory, Options::new().clock(Clock::custom(|| NOW_MS))).unwrap();
        log.skip_to_because(Offset(1000), GapCause::Skipped)
            .unwrap();
        log.append("only").unwrap();
        log.skip_to_because(Offset(1_000_000), GapCause::Skipped)
            .unwrap();
        let mut clock = age_clock_of(&log, Duration::ZERO).unwrap();
        clock.now_ms(2 * NOW_MS, Duration::ZERO);
        assert!(clock.ahead().is_some());
    }
}
