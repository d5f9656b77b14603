//! The simulated time, and the jumps of the wall clock.

use std::cell::Cell;

pub(super) const SECOND_MS: u64 = 1000;
pub(super) const HOUR_MS: u64 = 3600 * SECOND_MS;
pub(super) const DAY_MS: u64 = 24 * HOUR_MS;
/// Time passes in multiples of this, apart from a millisecond for each step. No deadline is near such a multiple, so
/// nothing expires in the middle of a request.
pub(super) const TICK_MS: u64 = 11 * SECOND_MS;
/// The true time when a run begins.
pub(super) const START_MS: u64 = 1_800_000_000_000;

thread_local! {
    static WALL_MS: Cell<u64> = const { Cell::new(0) };
}

/// The server's wall clock.
pub(super) fn wall_ms() -> u64 {
    WALL_MS.get()
}

pub(super) struct Time {
    /// The true time.
    pub(super) now_ms: u64,
    /// How far the wall clock is ahead of `now_ms`.
    pub(super) skew_ms: i64,
    jumps: Vec<Jump>,
    /// Whether the server may have seen its wall clock jump.
    pub(super) has_jumped: bool,
    /// Whether `clock.json` may be lost, in which case the server accepts a clock jump without delay.
    pub(super) is_unguarded: bool,
    /// The time of the server's last restart or fault.
    pub(super) undisturbed_ms: u64,
}

struct Jump {
    at_ms: u64,
    ms: i64,
    /// The earliest true time at which the server may accept the jump.
    believed_ms: u64,
}

impl Time {
    pub(super) fn new() -> Self {
        WALL_MS.set(START_MS);
        Self {
            now_ms: START_MS,
            skew_ms: 0,
            jumps: Vec::new(),
            has_jumped: false,
            is_unguarded: false,
            undisturbed_ms: START_MS,
        }
    }

    pub(super) fn pass(&mut self, ms: u64) {
        self.now_ms += ms;
        WALL_MS.set(self.now_ms.strict_add_signed(self.skew_ms));
    }

    /// Returns the time until the `ticks`-th next tick boundary.
    pub(super) fn until_tick_ms(&self, ticks: u64) -> u64 {
        ticks * TICK_MS - (self.now_ms - START_MS) % TICK_MS
    }

    pub(super) fn jump(&mut self, ms: i64) {
        // After a backward jump, a forward jump may land on a time that the server already trusts.
        let is_doubted = ms.unsigned_abs() > DAY_MS && self.jumps.iter().all(|it| it.ms > 0);
        self.jumps.push(Jump {
            at_ms: self.now_ms,
            ms,
            believed_ms: self.now_ms + if is_doubted { HOUR_MS } else { 0 },
        });
        (self.skew_ms, self.has_jumped) = (self.skew_ms + ms, true);
        self.pass(0);
    }

    /// Records a server start. Forward jumps look like downtime, so the server may now trust those before the last one.
    pub(super) fn restart(&mut self) {
        self.undisturbed_ms = self.now_ms;
        let last = self.jumps.iter().rposition(|jump| jump.ms > 0);
        for jump in &mut self.jumps[..last.unwrap_or(0)] {
            jump.believed_ms = jump.believed_ms.min(self.now_ms);
        }
    }

    /// Sets the wall clock to the true time.
    pub(super) fn correct(&mut self) {
        self.jump(-self.skew_ms);
    }

    /// Returns whether the wall clock was set back by more than a day since the true time `born_ms`.
    pub(super) fn was_corrected_since(&self, born_ms: u64) -> bool {
        (self.jumps.iter()).any(|jump| born_ms <= jump.at_ms && jump.ms < -DAY_MS.cast_signed())
    }

    /// Returns the highest age that the server may compute for something created at the true time `born_ms`.
    pub(super) fn age_max_ms(&self, born_ms: u64) -> u64 {
        let counts = |jump: &&Jump| {
            born_ms <= jump.at_ms && (self.is_unguarded || jump.believed_ms <= self.now_ms)
        };
        let jumps = self.jumps.iter().filter(counts);
        self.now_ms - born_ms + jumps.map(|jump| jump.ms.max(0).unsigned_abs()).sum::<u64>()
    }

    /// The lower bound that corresponds to `age_max_ms`. It is 0 once the clock has jumped.
    pub(super) fn age_min_ms(&self, born_ms: u64) -> u64 {
        if self.has_jumped {
            0
        } else {
            self.now_ms - born_ms
        }
    }
}
