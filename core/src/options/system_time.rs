//! The system's time in milliseconds.
//!
//! Reading the clock takes a third of the time of a small append, and thousands of appends in a row get the same
//! millisecond. So a thread caches its last reading for as long as the processor's time-stamp counter proves that the
//! millisecond is not over. The result is the one that the clock would give, except that a clock adjustment is noticed
//! up to 1 ms late.

use std::{
    cell::Cell,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

/// The longest time between two ticks of the counter, in nanoseconds. Real counters tick at 1 GHz or faster.
const TICK_NS_MAX: u32 = 2;
/// The cached reading expires this many nanoseconds before its millisecond ends, because out-of-order execution may
/// read the counter slightly early.
const MARGIN_NS: u32 = 2_000;

/// A reading of the clock.
#[derive(Clone, Copy)]
struct Reading {
    ms: u64,
    /// The counter just before the clock was read.
    ticks: u64,
    /// A lower bound on the number of ticks until the millisecond ends.
    ticks_left: u32,
}

thread_local! {
    static LAST: Cell<Reading> = const { Cell::new(Reading { ms: 0, ticks: 0, ticks_left: 0 }) };
}

/// Returns the milliseconds since 1970. A clock that is set before 1970 gives 0, which means "no timestamp".
pub(crate) fn now_ms() -> u64 {
    let (last, ticks) = (LAST.get(), counter::ticks());
    if last.holds_at(ticks) {
        return last.ms;
    }
    read_clock(ticks)
}

#[inline(never)]
fn read_clock(ticks: u64) -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH);
    let reading = Reading::new(since.unwrap_or_default(), ticks);
    if counter::is_steady() {
        LAST.set(reading);
    }
    reading.ms
}

impl Reading {
    fn new(since: Duration, ticks: u64) -> Self {
        let left_ns = 1_000_000 - since.subsec_nanos() % 1_000_000;
        Self {
            // Avoid `as_millis`: its 128-bit division takes as long as reading the clock.
            ms: since.as_secs().saturating_mul(1000) + u64::from(since.subsec_millis()),
            ticks,
            ticks_left: left_ns.saturating_sub(MARGIN_NS) / TICK_NS_MAX,
        }
    }

    /// Returns whether this reading is certain to be still current when the counter shows `ticks`.
    fn holds_at(self, ticks: u64) -> bool {
        ticks.wrapping_sub(self.ticks) < u64::from(self.ticks_left)
    }
}

#[cfg(target_arch = "x86_64")]
mod counter {
    use std::{
        arch::x86_64::{__cpuid, _rdtsc},
        sync::LazyLock,
    };

    #[allow(unsafe_code, reason = "the instruction has no safe function")]
    pub(super) fn ticks() -> u64 {
        // SAFETY: every x86-64 processor has this instruction, which changes no memory.
        unsafe { _rdtsc() }
    }

    /// Returns whether the counter ticks at a constant rate, also while the processor sleeps ("invariant TSC").
    pub(super) fn is_steady() -> bool {
        const POWER_MANAGEMENT: u32 = 0x8000_0007;
        static IS_STEADY: LazyLock<bool> = LazyLock::new(|| {
            __cpuid(0x8000_0000).eax >= POWER_MANAGEMENT
                && __cpuid(POWER_MANAGEMENT).edx & 1 << 8 != 0
        });
        *IS_STEADY
    }
}

/// A stub for other architectures, where `now_ms` reads the clock every time.
#[cfg(not(target_arch = "x86_64"))]
mod counter {
    pub(super) fn ticks() -> u64 {
        0
    }

    pub(super) fn is_steady() -> bool {
        false
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reading_holds_only_within_its_millisecond() {
        let reading = Reading::new(Duration::new(7, 3_400_000), 1_000);
        assert_eq!(reading.ms, 7_003);
        assert!(reading.holds_at(1_000) && reading.holds_at(290_000));
        // The slowest counter ticks 300,000 times in the rest of the millisecond.
        assert!(!reading.holds_at(301_000));
        // The counter of another processor may be behind.
        assert!(!reading.holds_at(999));
        assert!(!Reading::new(Duration::new(7, 3_999_000), 1_000).holds_at(1_000));
    }

    #[test]
    fn the_time_lies_between_two_readings_of_the_clock() {
        let exact_ms = || UNIX_EPOCH.elapsed().unwrap().as_millis();
        for _ in 0..200_000 {
            let (before, now, after) = (exact_ms(), now_ms(), exact_ms());
            assert!(
                (before..=after).contains(&now.into()),
                "{before} {now} {after}"
            );
        }
    }
}
