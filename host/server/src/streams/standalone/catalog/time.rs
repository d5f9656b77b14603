//! The catalog's two clocks, which go on across restarts and never go back, and its list of the server's runs.

use std::{mem, sync::Arc, time::Duration};

use proglog_engine::catalog::{CHECK_WITHIN, Recovery};
use serde::{Deserialize, Serialize};

use super::row::milliseconds;
use crate::{
    random,
    streams::clock::{HOUR_MS, ServerClock},
};

/// A cursor from an earlier run than these is unusable.
const RUNS_MAX: usize = 256;
/// A smaller difference between two clocks is no jump.
const JUMP_MS_MIN: u64 = 1000;

pub(super) struct Time {
    clock: Arc<ServerClock>,
    /// The readings at the start of this run, corrected for jumps since then.
    origin: Readings,
    /// Every stream counts as used at this time, because earlier uses may have been lost.
    pub(super) uses_known_from_ms: u64,
    /// Oldest first. The last is this run.
    pub(super) runs: Vec<Run>,
}

/// The readings of all clocks at one moment.
#[derive(Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Readings {
    pub(super) now_ms: u64,
    check_ms: u64,
    wall_ms: u64,
    trusted_ms: u64,
    /// The latest time that the wall clock has shown.
    wall_ms_max: u64,
    /// The longest stop that `now_ms` has counted since the last uses were in doubt.
    stop_ms_max: u64,
}

#[derive(Clone, Copy, Serialize, Deserialize)]
pub(super) struct Run {
    pub(super) id: u64,
    /// The last position of the run before.
    pub(super) after: u64,
    /// When the run began, and how long clients had to wait for it. `None` for the first run, and for a command.
    pub(super) recovery_ms: Option<(u64, u64)>,
}

impl Time {
    pub(super) fn new(clock: Arc<ServerClock>) -> Self {
        Self {
            clock,
            origin: Readings::default(),
            uses_known_from_ms: 0,
            runs: Vec::new(),
        }
    }

    /// Begins this run. `last` has the last stored readings, and whether they are from a clean stop.
    pub(super) fn resume(&mut self, last: Option<(Readings, bool)>, after: u64) {
        let wall_ms = self.clock.wall_ms().saturating_sub(self.uptime_ms());
        self.origin = last.map_or_else(Readings::default, |it| it.0);
        let outage_ms = wall_ms.saturating_sub(self.origin.wall_ms);
        // If the clock was behind during the last run, count only from the latest time that it has shown.
        let stop_ms = wall_ms
            .checked_sub(self.origin.wall_ms_max)
            .map_or(outage_ms, |it| it.min(outage_ms));
        self.origin.now_ms += stop_ms;
        self.origin.stop_ms_max = last.map_or(0, |_| self.origin.stop_ms_max.max(stop_ms));
        self.set_wall_clock(wall_ms);
        let outage_ms = last.map(|(_, is_clean)| if is_clean { outage_ms } else { u64::MAX });
        self.runs.drain(..self.runs.len().saturating_sub(RUNS_MAX));
        self.runs.push(Run {
            id: random(),
            after,
            recovery_ms: outage_ms.map(|it| (self.origin.now_ms, it)),
        });
    }

    /// Returns the time for last uses. It counts each stop by the wall clock, and ignores that clock while the server runs.
    pub(super) fn now_ms(&self) -> u64 {
        self.origin.now_ms + self.uptime_ms()
    }

    /// Returns the time of a check after `delay`. This clock jumps ahead with the trusted one, since records then get older.
    pub(super) fn check_ms_after(&mut self, delay: Duration) -> u64 {
        let uptime_ms = self.uptime_ms();
        let (origin, trusted_ms) = (
            &mut self.origin,
            self.clock.now_ms().saturating_sub(uptime_ms),
        );
        if trusted_ms.abs_diff(origin.trusted_ms) > JUMP_MS_MIN {
            origin.check_ms += trusted_ms.saturating_sub(origin.trusted_ms);
            origin.trusted_ms = trusted_ms;
        }
        origin.check_ms + uptime_ms + milliseconds(delay.min(CHECK_WITHIN))
    }

    /// Returns the time until the trusted clock shows `time_ms`.
    pub(super) fn until(&self, time_ms: u64) -> Duration {
        Duration::from_millis(time_ms.saturating_sub(self.clock.now_ms()))
    }

    /// Returns whether the wall clock has jumped. The readings must then be stored, or the next start would count the jump.
    pub(super) fn follow_wall_clock(&mut self) -> bool {
        let wall_ms = self.clock.wall_ms().saturating_sub(self.uptime_ms());
        let has_jumped = wall_ms.abs_diff(self.origin.wall_ms) > 60 * JUMP_MS_MIN;
        if has_jumped {
            self.set_wall_clock(wall_ms);
        }
        has_jumped
    }

    fn set_wall_clock(&mut self, wall_ms: u64) {
        let back_ms = mem::replace(&mut self.origin.wall_ms, wall_ms).saturating_sub(wall_ms);
        // The clock was probably wrong at a start, and has made a stop look too long.
        if back_ms.min(self.origin.stop_ms_max) > HOUR_MS / 2 {
            (self.uses_known_from_ms, self.origin.stop_ms_max) = (self.now_ms(), 0);
        }
    }

    pub(super) fn readings(&mut self) -> Readings {
        self.origin.wall_ms_max = self.origin.wall_ms_max.max(self.clock.wall_ms());
        Readings {
            now_ms: self.now_ms(),
            check_ms: self.check_ms_after(Duration::ZERO),
            wall_ms: self.clock.wall_ms(),
            trusted_ms: self.clock.now_ms(),
            ..self.origin
        }
    }

    pub(super) fn recoveries(&self) -> Vec<Recovery> {
        let now_ms = self.now_ms();
        let recovery = |(began_ms, outage_ms): (u64, u64)| Recovery {
            age: Duration::from_millis(now_ms.saturating_sub(began_ms)),
            outage: Duration::from_millis(outage_ms),
        };
        let times = self.runs.iter().filter_map(|it| it.recovery_ms);
        times.map(recovery).collect()
    }

    fn uptime_ms(&self) -> u64 {
        milliseconds(self.clock.uptime())
    }
}
