//! Decides when a checkpoint begins, and runs it on the journal's thread.

use std::{
    sync::{MutexGuard, Weak, atomic::Ordering::SeqCst},
    thread,
    time::{Duration, Instant},
};

use super::{Journal, Parts, WANTED_FILE};
use crate::{
    Error, ErrorKind, Result,
    limits::reserve::{INODES_PER_STREAM, Space},
    lock,
};

/// How often the background thread checks whether a checkpoint is due.
const POLL_EVERY: Duration = Duration::from_millis(20);
/// The same while the journal fills slowly, when each wake-up would add to the cost of the few appends.
const SLOW_POLL_EVERY: Duration = Duration::from_millis(200);
/// A checkpoint begins after this time without an append to the journal.
const QUIET: Duration = Duration::from_millis(50);
/// Under load, a checkpoint begins a second after the first entry, plus this much per log. This keeps checkpoints to a
/// small share of the time.
const DELAY_PER_LOG: Duration = Duration::from_millis(1);
const DELAY_MIN: Duration = Duration::from_secs(1);
const DELAY_MAX: Duration = Duration::from_secs(20);
/// The approximate overhead of a checkpoint: a new part, and the last blocks of each log's files.
const COST_BYTES: u64 = 1 << 20;
const COST_BYTES_PER_LOG: u64 = 8 << 10;
/// A checkpoint also begins once this many new logs need directories, because delaying those saves no work.
const CREATED_MAX: usize = 1024;
/// The pause after a checkpoint that failed, or could not write every log.
const RETRY_AFTER: Duration = Duration::from_secs(2);

/// The entries since the last checkpoint began.
#[derive(Clone, Copy)]
struct Pending {
    /// The times since the first and the last of them.
    age: Duration,
    pause: Duration,
    logs: u32,
    bytes: u64,
}

impl Pending {
    /// With a [pace](super::crowd::Crowd::pace), waits until the checkpoint pays, or the pause is unusual for that pace.
    /// Released readers cannot ask for a checkpoint, so none waits beyond [`DELAY_MAX`].
    fn is_due(self, pace: Option<Duration>) -> bool {
        let pays =
            pace.is_none() || self.bytes >= COST_BYTES + COST_BYTES_PER_LOG * u64::from(self.logs);
        self.pause > pace.map_or(QUIET, |it| it.max(DELAY_MIN))
            || self.age > DELAY_MAX
            || pays && self.age > DELAY_MIN + DELAY_PER_LOG * self.logs
    }
}

impl Journal {
    /// Starts the thread that runs checkpoints for as long as the journal's directory exists.
    pub(super) fn start_checkpoints(&self) -> Result<()> {
        if self.is_simulated || self.has_thread.swap(true, SeqCst) {
            return Ok(());
        }
        let (journal, builder) = (self.this.clone(), thread::Builder::new());
        let started = builder
            .name("proglog-journal".into())
            .spawn(move || run(&journal));
        started.map(drop).map_err(|error| {
            self.has_thread.store(false, SeqCst);
            Error::new(ErrorKind::Io, format!("could not start a thread: {error}"))
        })
    }

    /// Runs a checkpoint in a simulation, where the journal has no background thread.
    pub(crate) fn tidy(&self) {
        if self.is_simulated {
            // Ignore errors: the next call tries again.
            let _ = self.checkpoint();
        }
    }

    /// Returns how long to wait before asking again, zero if a checkpoint should begin, or `None` if the thread should end.
    pub(crate) fn time_to_wait(&self) -> Option<Duration> {
        let has_writer = self.disk.identity(&self.path.join(WANTED_FILE)).is_some();
        let (pace, mut parts) = (self.crowd.pace(), lock(&self.parts));
        parts.gives_way = has_writer && self.crowd.give_way();
        if parts.claim.is_none() {
            self.has_thread.store(false, SeqCst);
            return None;
        }
        let is_slow = pace >= Some(SLOW_POLL_EVERY / 2) && parts.ended.is_empty();
        Some(match self.is_due(parts, pace) {
            true => Duration::ZERO,
            false if is_slow => SLOW_POLL_EVERY,
            false => POLL_EVERY,
        })
    }

    fn is_due(&self, parts: MutexGuard<'_, Parts>, pace: Option<Duration>) -> bool {
        // A checkpoint now would use up the space that was just freed for a removal.
        if parts.lacks_space && self.is_out_of_space() {
            return false;
        } else if parts.gives_way {
            return true;
        }
        let Some((first, last)) = parts.appended.zip(parts.used) else {
            return !parts.ended.is_empty() || !self.lingers(&parts);
        };
        let pending = Pending {
            age: first.elapsed(),
            pause: last.elapsed(),
            logs: u32::try_from(parts.dirty.len()).unwrap_or(u32::MAX),
            bytes: parts.bytes(),
        };
        let is_large = parts.created >= CREATED_MAX.max(parts.dirty.len() / 2)
            || pending.bytes > self.limits.bytes_max / 5 * 3;
        // Do not put off the checkpoint after a failure or a replay.
        let is_sound = parts.ended.is_empty() && self.failure().is_none();
        let active = parts
            .active
            .as_ref()
            .filter(|_| is_sound)
            .map(|it| it.number);
        drop(parts);
        // Honour at most one request a second, because a following mirror asks continuously.
        let is_wanted = |part| pending.age > DELAY_MIN && self.is_wanted(part);
        is_large
            || pending.is_due(pace)
            || pending.is_due(None) && (self.is_disk_tight() || active.is_none_or(is_wanted))
    }

    /// Returns whether the tails, or the inodes that are promised to new logs until a checkpoint, could run the disk short.
    fn is_disk_tight(&self) -> bool {
        !self.reserve.headroom().has(Space {
            bytes: 2 * self.limits.bytes_max,
            inodes: 2 * INODES_PER_STREAM * CREATED_MAX as u64,
        })
    }

    /// Returns whether another program waits for a part or its twin.
    fn is_wanted(&self, part: u64) -> bool {
        (part..=part + 1).any(|it| {
            self.disk
                .identity(&self.part_path(it).join(WANTED_FILE))
                .is_some()
        })
    }

    /// On a full disk, waits until a running or overdue checkpoint succeeds or runs out of space. Otherwise that
    /// checkpoint, such as the first after a start, could use up the space freed for a removal.
    pub(crate) fn wait_for_attempt(&self) {
        let began = Instant::now();
        let is_attempting = || {
            let parts = lock(&self.parts);
            self.has_thread.load(SeqCst) && !parts.ended.is_empty() && !parts.lacks_space
        };
        while is_attempting() && self.is_out_of_space() && began.elapsed() < RETRY_AFTER {
            thread::sleep(POLL_EVERY);
        }
    }

    pub(super) fn lingers(&self, parts: &Parts) -> bool {
        !self.crowd.is_dispersed()
            && !parts.gives_way
            && parts
                .used
                .is_some_and(|it| it.elapsed() < self.limits.linger)
    }
}

fn run(journal: &Weak<Journal>) {
    thread::sleep(POLL_EVERY);
    while let Some(journal) = journal.upgrade()
        && let Some(time) = journal.time_to_wait()
    {
        // Discard the error: `Journal::failure` reports it.
        let has_failed = time.is_zero() && journal.run_checkpoint(&mut || ()) != Ok(true);
        drop(journal);
        thread::sleep(if has_failed {
            RETRY_AFTER
        } else {
            time.max(POLL_EVERY)
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn many_quiet_logs_put_a_checkpoint_off_until_it_pays_or_is_late() {
        for (age_ms, pause_ms, mib, pace_ms, expected) in [
            (100, 60, 0, None, true),
            (1400, 0, 0, None, true),
            (1200, 40, 0, None, false),
            (19_000, 900, 3, Some(0), false),
            (21_000, 0, 0, Some(0), true),
            (1400, 0, 4, Some(0), true),
            (1200, 0, 4, Some(0), false),
            (1100, 1100, 0, Some(0), true),
            (9000, 7000, 0, Some(8000), false),
            (9000, 9000, 0, Some(8000), true),
        ] {
            let [age, pause] = [age_ms, pause_ms].map(Duration::from_millis);
            let pending = Pending {
                age,
                pause,
                logs: 300,
                bytes: mib << 20,
            };
            assert_eq!(
                pending.is_due(pace_ms.map(Duration::from_millis)),
                expected,
                "{age_ms} {pause_ms} {mib}"
            );
        }
    }
}
