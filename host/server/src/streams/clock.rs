//! The clock that all streams of a server use for retention by age and for expiry.

pub(super) mod trace;

use std::{mem, sync::Mutex, time::Duration};

use proglog::{Offset, Retention, embed::AgeClock};
use proglog_engine::{
    catalog::LIFE_MAX,
    home::JoinedHome,
    numbers::{Era, Life},
};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use self::trace::Trace;
use crate::{Home, Result, lock};

pub(crate) const FILE: &str = "clock.json";
pub(super) const HOUR_MS: u64 = 60 * 60 * 1000;
/// The start of 2020. A life (a generation of offsets) is numbered by the hundredths of a second since then, so that
/// life numbers increase across restarts.
const LIVES_SINCE_MS: u64 = 1_577_836_800_000;
const LEAP_MAX: u64 = 1_000_003;
/// Joined servers on NATS leap by less than this unless they are far ahead of the clock. All inherit a leap, so restarts would add them up.
const SMALL_LEAP_MAX: u64 = 1000;

/// A wall clock that distrusts forward jumps: see [`AgeClock`]. `clock.json` preserves the trusted time and the
/// [`Trace`] of removed streams across restarts.
pub(crate) struct ServerClock {
    wall: proglog::Clock,
    started: Instant,
    is_joined: bool,
    readings: Mutex<Readings>,
    pub(super) trace: Mutex<Trace>,
}

struct Readings {
    guard: AgeClock,
    stored: Option<Times>,
    last_life: Life,
    /// Added to this run's first life number if the clock is behind the stored life numbers. Otherwise a server
    /// restored from a snapshot would reuse the numbers that were issued after the snapshot.
    leap: u64,
    /// The storage era in which `leap` was chosen. Used only by joined servers.
    era: Era,
}

/// The content of `clock.json`.
#[derive(Serialize, Deserialize)]
pub(crate) struct ClockFile {
    #[serde(flatten)]
    times: Times,
    /// `None` if the file was written by an earlier version or by joined servers.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) trace: Option<Trace>,
    /// In a copy of joined servers' data, their last life if that was ahead of the clock.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    joined_life: Option<Life>,
}

impl ClockFile {
    /// Returns the file's `content` for a copy of `server`, which lacks the removals that only a shared storage knows.
    pub(crate) fn content_for_copy(server: &Home, content: Vec<u8>) -> Result<Vec<u8>> {
        let life = server.backend.last_life()?;
        let wall_ms = proglog::Clock::default().now_ms().unwrap_or_default();
        match server.parse_json::<Self>(FILE, &content) {
            Ok(mut file) if life > file.trace_at(wall_ms).forgotten_life => {
                file.joined_life = Some(life);
                server.seal(FILE, &file)
            }
            _ => Ok(content),
        }
    }

    /// Returns whether the file records the removal of the stream with this name and this last life.
    pub(crate) fn has_removal(&self, name: &str, life: Life) -> bool {
        (self.trace.as_ref()).is_some_and(|it| it.has_exactly(name, life))
    }

    fn trace_at(&self, wall_ms: u64) -> Trace {
        // Estimate when the previous server stopped: it rewrote the file every hour while it ran.
        let stopped_ms = wall_ms.min(self.times.wall_ms.saturating_add(HOUR_MS));
        let mut trace = (self.trace.clone()).unwrap_or_else(|| Trace::after(life_at(stopped_ms)));
        self.joined_life.inspect(|&it| trace.add_unnamed(it));
        trace
    }
}

#[derive(Clone, Copy, Serialize, Deserialize)]
struct Times {
    trusted_ms: u64,
    wall_ms: u64,
}

impl ServerClock {
    pub(crate) fn load(server: &Home, wall: proglog::Clock) -> Self {
        // Without the file, trust the current wall time. The caller may override it with `resume_from`.
        let wall_ms = wall.now_ms().unwrap_or_default();
        let (stored, mut trace) = match server.read_json::<ClockFile>(FILE) {
            Ok(None) => (None, Trace::default()),
            Ok(Some(file)) => (Some(file.times), file.trace_at(wall_ms)),
            Err(_) => (None, Trace::after(life_at(wall_ms))),
        };
        // Ignore errors: the clock bounds all lives but those of a burst.
        if !server.is_joined()
            && let Ok(life) = server.backend.last_life()
        {
            trace.add_unnamed(life);
        }
        // Trust the stored wall time once the clock is an hour past it, even if the server was stopped for that hour.
        let trusted_ms = match stored {
            Some(it) if wall_ms > it.wall_ms.saturating_add(HOUR_MS) => it.wall_ms,
            Some(it) => it.trusted_ms,
            None => wall_ms,
        };
        let readings = Mutex::new(Readings {
            guard: guard_from(trusted_ms),
            stored,
            last_life: trace.last_life(),
            leap: wall_ms % LEAP_MAX,
            era: Era(0),
        });
        Self {
            wall,
            started: Instant::now(),
            is_joined: server.is_joined(),
            readings,
            trace: Mutex::new(trace),
        }
    }

    /// Uses a record's timestamp as the last trusted time when `clock.json` is missing.
    pub(super) fn resume_from(&self, trusted_ms: Option<u64>) {
        if let Some(trusted_ms) = trusted_ms {
            lock(&self.readings).guard = guard_from(trusted_ms);
        }
    }

    pub(super) fn wall_ms(&self) -> u64 {
        self.wall.now_ms().unwrap_or_default()
    }

    /// Returns the trusted time in milliseconds since 1970.
    pub(super) fn now_ms(&self) -> u64 {
        lock(&self.readings)
            .guard
            .now_ms(self.wall_ms(), self.started.elapsed())
    }

    /// Returns the retention limits that are safe to enforce now, and the current wall time: see [`AgeClock::guard`].
    pub(super) fn guard(&self, retention: &Retention) -> (Retention, u64) {
        let (guard, wall_ms) = (&mut lock(&self.readings).guard, self.wall_ms());
        (
            guard.guard(retention, wall_ms, self.started.elapsed()),
            wall_ms,
        )
    }

    pub(super) fn uptime(&self) -> Duration {
        self.started.elapsed()
    }

    pub(super) fn is_stored(&self) -> bool {
        lock(&self.readings).stored.is_some()
    }

    /// Writes `clock.json` if it is missing, or if its wall time differs from the current one by more than an hour, or
    /// if the trace has changed.
    pub(super) fn store(&self, server: &Home) -> Result<()> {
        let now = Times {
            trusted_ms: self.now_ms(),
            wall_ms: self.wall_ms(),
        };
        let stored = lock(&self.readings).stored;
        let current = stored.filter(|it| it.wall_ms.abs_diff(now.wall_ms) <= HOUR_MS);
        let has_changed = mem::take(&mut lock(&self.trace).is_unstored);
        if current.is_none() || has_changed {
            let times = current.unwrap_or(now);
            let trace = (!self.is_joined).then(|| lock(&self.trace).clone());
            let file = ClockFile {
                times,
                trace,
                joined_life: None,
            };
            let written = server.write_json(FILE, &file);
            written.inspect_err(|_| lock(&self.trace).is_unstored |= has_changed)?;
            lock(&self.readings).stored = Some(times);
        }
        Ok(())
    }

    /// Records that any stream created before now may have been removed.
    pub(super) fn forget_removals(&self) {
        let life = life_at(self.wall_ms());
        lock(&self.trace).add_unnamed(life);
        self.note_life(life);
    }

    /// Returns a new life number that is higher than both `after` and every number returned so far.
    pub(crate) fn next_life(&self, after: Life) -> Life {
        let by_time = life_at(self.wall_ms());
        let readings = &mut *lock(&self.readings);
        let (after, leap) = (after.max(readings.last_life), mem::take(&mut readings.leap));
        readings.last_life = if by_time > after {
            by_time
        } else if self.is_joined && after.0 - by_time.0 < 10 * SMALL_LEAP_MAX {
            Life(after.0 + 1 + leap % SMALL_LEAP_MAX)
        } else {
            Life(after.0 + 1 + leap)
        };
        readings.last_life
    }

    /// Asks the storage of joined servers for a life. Only NATS takes it from this clock.
    pub(super) fn life_from(&self, storage: &dyn JoinedHome, after: Life) -> Result<Life> {
        storage.issue_life(after, &|after| {
            self.note_era(storage.era());
            self.next_life(after)
        })
    }

    /// Handles a new storage era like a restart: the storage may have lost other servers' latest life numbers.
    fn note_era(&self, era: Era) {
        let readings = &mut *lock(&self.readings);
        if mem::replace(&mut readings.era, era) != era {
            readings.leap = crate::random() % LEAP_MAX;
        }
    }

    /// Notes a life number from an earlier run of the server, so that new numbers are higher.
    pub(super) fn note_life(&self, life: Life) {
        let last = &mut lock(&self.readings).last_life;
        *last = life.max(*last);
    }
}

fn life_at(wall_ms: u64) -> Life {
    Life(wall_ms.saturating_sub(LIVES_SINCE_MS) / 10).min(LIFE_MAX)
}

fn guard_from(trusted_ms: u64) -> AgeClock {
    AgeClock::of_log(
        Offset(0)..Offset(1),
        |_| Some(trusted_ms),
        Default::default(),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_joined_server_leaps_little_for_a_small_lead() {
        const NOW_MS: u64 = LIVES_SINCE_MS + HOUR_MS;
        let directory = tempfile::tempdir().unwrap();
        let home = Home::directory(crate::EngineKind::Native, directory.path());
        for (is_joined, lead, leap) in [(true, 0, 300), (true, 50_000, 5300), (false, 0, 5300)] {
            let mut clock = ServerClock::load(&home, proglog::Clock::custom(|| NOW_MS));
            (clock.is_joined, clock.readings.get_mut().unwrap().leap) = (is_joined, 5300);
            let after = life_at(NOW_MS).0 + lead;
            assert_eq!(clock.next_life(Life(after)), Life(after + 1 + leap));
        }
    }
}
