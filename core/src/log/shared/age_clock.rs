//! The clock for retention by age. It does not trust a wall clock that jumps ahead.

use std::{iter, ops::Range, time::Duration};

use crate::{Error, Offset, Retention};

/// A wall clock is trusted at once if it is at most this far ahead of the expected time.
pub(super) const AHEAD_MAX_MS: u64 = 24 * 60 * 60 * 1000;
/// A wall clock that is ahead by more than [`AHEAD_MAX_MS`] is trusted after it has kept its new time for this long.
const DOUBTED_MS: u64 = 60 * 60 * 1000;
/// The search for a log's last arrival time tries this many offsets one by one, and then doubles its steps.
const SINGLE_STEPS: u64 = 64;

/// The clock that retention uses to compute the age of records. It does not trust a wall clock that jumps ahead.
///
/// The clock keeps an expected time: the last time it trusted, plus the time that has passed since then. A wall clock
/// that is more than a day ahead of the expected time may be wrong, as on a machine that has just started. It may also
/// be right, if the log was not used for a long time. The expected time is therefore used until the wall clock has kept
/// its new time for an hour. A wall clock that goes back is trusted at once, because that only makes records younger.
///
/// [`Log::enforce_retention`](crate::Log::enforce_retention) uses a clock of its own. Create one if you pass the time
/// to [`Log::enforce_retention_with`](crate::Log::enforce_retention_with). Times are in milliseconds since 1970-01-01
/// UTC. `running` is the time that has passed on a monotonic clock since any fixed moment.
///
/// ```
/// use std::time::Duration;
/// use proglog::{Offset, embed::AgeClock};
/// const DAY_MS: u64 = 24 * 60 * 60 * 1000;
/// let minutes = |minutes: u64| Duration::from_secs(60 * minutes);
/// // The log's only record is from day 100, and the machine's clock says day 130.
/// let mut clock = AgeClock::of_log(Offset(0)..Offset(1), |_| Some(100 * DAY_MS), minutes(0));
/// assert_eq!(clock.now_ms(130 * DAY_MS, minutes(0)), 100 * DAY_MS);
/// assert_eq!(clock.ahead(), Some(Duration::from_millis(30 * DAY_MS)));
/// assert_eq!(clock.now_ms(130 * DAY_MS + 3_600_000, minutes(60)), 130 * DAY_MS + 3_600_000);
/// assert_eq!(clock.ahead(), None);
/// ```
#[derive(Clone, Debug, Default)]
pub struct AgeClock {
    believed: Option<Reading>,
    /// The first reading after the wall clock jumped ahead. It is `None` while the wall clock is trusted.
    doubted: Option<Reading>,
}

/// The time on the wall clock and on the monotonic clock at the same moment.
#[derive(Clone, Copy, Debug)]
struct Reading {
    wall_ms: u64,
    running: Duration,
}

impl Reading {
    /// Returns what the wall clock should show when the monotonic clock shows `running`.
    fn at(self, running: Duration) -> u64 {
        let passed = running.saturating_sub(self.running).as_millis();
        let passed_ms = u64::try_from(passed).unwrap_or(u64::MAX);
        self.wall_ms.saturating_add(passed_ms)
    }
}

impl AgeClock {
    /// Creates the clock for a log that was just opened and has records at these offsets. `appended_ms` returns [when
    /// the log received](crate::Record::appended_ms) the record at an offset, if that is known. It is called for a few
    /// offsets only.
    ///
    /// The expected time starts at the arrival time of the log's last record. However, if the log's final hour of
    /// records follows a jump of more than a day, those times may come from a wrong clock. The jump is then subtracted.
    #[must_use]
    pub fn of_log(
        offsets: Range<Offset>,
        mut appended_ms: impl FnMut(Offset) -> Option<u64>,
        running: Duration,
    ) -> Self {
        let (lowest, next) = (offsets.start.0, offsets.end.0);
        // An earlier time than the last one is still useful: at worst, a correct clock is distrusted for an hour.
        let earlier = |&at: &u64| {
            let step = if next - at < SINGLE_STEPS {
                1
            } else {
                next - at
            };
            (at > lowest).then(|| at.saturating_sub(step).max(lowest))
        };
        let mut from_last = iter::successors(earlier(&next), earlier);
        let Some((last, last_ms)) = from_last.find_map(|at| Some((at, appended_ms(Offset(at))?)))
        else {
            return Self::default();
        };
        // Find the first record of the last hour, and the time of the record before it.
        let (mut low, mut high) = (lowest, last);
        let (mut before_ms, mut first_ms) = (None, last_ms);
        while low < high {
            let middle = low + (high - low) / 2;
            match appended_ms(Offset(middle)) {
                Some(ms) if ms < last_ms.saturating_sub(DOUBTED_MS) => {
                    before_ms = Some(ms);
                    low = middle + 1;
                }
                found => {
                    first_ms = found.unwrap_or(first_ms);
                    high = middle;
                }
            }
        }
        let wall_ms = match before_ms {
            Some(before_ms) if first_ms.saturating_sub(before_ms) > AHEAD_MAX_MS => {
                before_ms + last_ms.saturating_sub(first_ms)
            }
            _ => last_ms,
        };
        Self {
            believed: Some(Reading { wall_ms, running }),
            doubted: None,
        }
    }

    pub(super) fn has_expected_time(&self) -> bool {
        self.believed.is_some()
    }

    /// Returns the current time for computing ages: `wall_ms` if the wall clock is trusted, else the expected time.
    pub fn now_ms(&mut self, wall_ms: u64, running: Duration) -> u64 {
        let read = Reading { wall_ms, running };
        let expected_ms = self.believed.map(|believed| believed.at(running));
        if let Some(expected_ms) = expected_ms
            && wall_ms > expected_ms.saturating_add(AHEAD_MAX_MS)
        {
            let says_the_same =
                |doubted: &Reading| wall_ms.abs_diff(doubted.at(running)) <= AHEAD_MAX_MS;
            let doubted = self.doubted.filter(says_the_same).unwrap_or(read);
            if running.saturating_sub(doubted.running) < Duration::from_millis(DOUBTED_MS) {
                self.doubted = Some(doubted);
                return expected_ms;
            }
        }
        *self = Self {
            believed: Some(read),
            doubted: None,
        };
        wall_ms
    }

    /// Reads the clock like [`AgeClock::now_ms`], and returns the retention to enforce at the time `wall_ms`. While the
    /// wall clock is not trusted, `age_max` is extended by the size of the jump. Simply enforcing `retention` at the
    /// expected time would be unsafe: records that arrived since the jump would seem to be from the future, and
    /// retention ignores such arrival times.
    ///
    /// ```
    /// use std::time::Duration;
    /// use proglog::{Offset, Retention, embed::AgeClock};
    /// let days = |days: u64| Duration::from_secs(days * 24 * 60 * 60);
    /// let mut clock = AgeClock::of_log(Offset(0)..Offset(1), |_| Some(1), days(0));
    /// let guarded = clock.guard(&Retention::new().age_max(days(7)), 1 + 30 * 86_400_000, days(0));
    /// assert_eq!(guarded.age_max, Some(days(37)));
    /// ```
    pub fn guard(&mut self, retention: &Retention, wall_ms: u64, running: Duration) -> Retention {
        let ahead = Duration::from_millis(wall_ms - self.now_ms(wall_ms, running));
        Retention {
            age_max: retention.age_max.map(|age| age.saturating_add(ahead)),
            ..*retention
        }
    }

    /// Returns how far the wall clock is ahead of the expected time, or `None` if the wall clock is trusted.
    #[must_use]
    pub fn ahead(&self) -> Option<Duration> {
        let (doubted, believed) = self.doubted.zip(self.believed)?;
        let ahead_ms = doubted.wall_ms.saturating_sub(believed.at(doubted.running));
        Some(Duration::from_millis(ahead_ms))
    }

    /// Returns the error for a request to enforce retention, if [`AgeClock::guard`] has kept expired records.
    pub(super) fn distrusted() -> Error {
        Error::InvalidArgument(
            "expired records were kept, because the clock is more than a day ahead of the time that the log expects; \
             if the clock is right, call enforce_retention_with, which trusts it"
                .to_owned(),
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: u64 = 60 * 60 * 1000;
    const DAY: u64 = 24 * HOUR;
    /// The correct time in these tests.
    const NOW: u64 = 20_000 * DAY;

    /// Creates the clock for a log whose records arrived at these times; 0 stands for an unknown time.
    fn clock_of(appended_ms: &[u64]) -> AgeClock {
        let at = |offset: Offset| appended_ms[usize::try_from(offset.0 - 7).unwrap()];
        let offsets = Offset(7)..Offset(7 + appended_ms.len() as u64);
        AgeClock::of_log(
            offsets,
            |offset| Some(at(offset)).filter(|&ms| ms > 0),
            ms(0),
        )
    }

    fn ms(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    #[test]
    fn a_clock_that_is_far_ahead_is_believed_after_an_hour() {
        let mut clock = clock_of(&[NOW - DAY, NOW]);
        assert_eq!(clock.now_ms(NOW + DAY, ms(0)), NOW + DAY);
        assert_eq!(clock.ahead(), None);

        for ahead in [DAY + 1, 30 * DAY, 3650 * DAY] {
            let mut clock = clock_of(&[NOW - DAY, NOW]);
            for passed in [0, HOUR / 2, HOUR - 1] {
                assert_eq!(clock.now_ms(NOW + ahead + passed, ms(passed)), NOW + passed);
                assert_eq!(clock.ahead(), Some(ms(ahead)));
            }
            let later = NOW + ahead + HOUR;
            assert_eq!(clock.now_ms(later, ms(HOUR)), later);
            assert_eq!(clock.ahead(), None);
        }
    }

    #[test]
    fn the_hour_begins_anew_where_the_clock_says_something_else() {
        let mut clock = clock_of(&[NOW]);
        assert_eq!(clock.now_ms(NOW + 30 * DAY, ms(0)), NOW);
        let other = NOW + 60 * DAY;
        assert_eq!(clock.now_ms(other, ms(HOUR - 1)), NOW + HOUR - 1);
        assert_eq!(clock.now_ms(other, ms(HOUR)), NOW + HOUR);
        assert_eq!(clock.now_ms(other, ms(2 * HOUR)), other);

        // The clock is corrected, and jumps ahead again later.
        let mut clock = clock_of(&[NOW]);
        assert_eq!(clock.now_ms(NOW + 30 * DAY, ms(0)), NOW);
        assert_eq!(clock.now_ms(NOW + 1, ms(1)), NOW + 1);
        assert_eq!(clock.ahead(), None);
        assert_eq!(clock.now_ms(NOW + 30 * DAY, ms(HOUR)), NOW + HOUR);
    }

    #[test]
    fn a_clock_that_goes_back_is_followed_at_once() {
        let mut clock = clock_of(&[NOW, 3000 * NOW]);
        assert_eq!(clock.now_ms(NOW, ms(0)), NOW);
        assert_eq!(clock.now_ms(NOW - 30 * DAY, ms(1)), NOW - 30 * DAY);
        // The clock was 30 days behind. Even the jump to the right time is only trusted after an hour.
        assert_eq!(clock.now_ms(NOW, ms(2)), NOW - 30 * DAY + 1);
        assert_eq!(clock.now_ms(NOW, ms(HOUR + 2)), NOW);
    }

    #[test]
    fn a_jump_that_the_log_has_known_for_less_than_an_hour_is_no_proof() {
        let ahead = NOW + 30 * DAY;
        // The log was closed, and opened again with the same wrong clock.
        let mut clock = clock_of(&[NOW - DAY, NOW - 1, NOW, ahead, ahead + 5]);
        assert_eq!(clock.now_ms(ahead + 9, ms(0)), NOW + 5);
        let mut clock = clock_of(&[NOW - DAY, NOW, 0, ahead, 0, ahead + 5, 0, 0]);
        assert_eq!(clock.now_ms(ahead + 9, ms(0)), NOW);
        // The clock has kept the new time for more than an hour.
        let mut clock = clock_of(&[NOW, ahead, ahead + HOUR + 1]);
        assert_eq!(clock.now_ms(ahead + 2 * HOUR, ms(0)), ahead + 2 * HOUR);
        // No older record contradicts the clock.
        let mut clock = clock_of(&[ahead, ahead + 5]);
        assert_eq!(clock.now_ms(ahead + 9, ms(0)), ahead + 9);
    }

    #[test]
    fn without_a_record_the_clock_is_believed() {
        for appended_ms in [&[][..], &[0, 0]] {
            assert_eq!(clock_of(appended_ms).now_ms(NOW, ms(0)), NOW);
        }
    }
}
