//! Checks that retention distrusts a clock that jumps ahead, even if the log does not end with an arrival time.

use std::{
    sync::atomic::{AtomicU64, Ordering::Relaxed},
    time::Duration,
};

use proglog::{Clock, Log, NewRecord, Offset, Options, Result, Retention, storage::MemoryBackend};

const DAY_MS: u64 = 24 * 60 * 60 * 1000;

fn kept_for_a_week(now_ms: fn() -> u64) -> Options {
    let retention = Retention::new().age_max(Duration::from_millis(7 * DAY_MS));
    Options::new()
        .retention(retention)
        .clock(Clock::custom(now_ms))
}

#[test]
fn a_new_log_without_threads_distrusts_a_jump() -> Result<()> {
    static DAY: AtomicU64 = AtomicU64::new(100);
    let log = Log::open_on(
        MemoryBackend::new(),
        kept_for_a_week(|| DAY.load(Relaxed) * DAY_MS),
    )?;
    log.append("young")?;
    DAY.store(130, Relaxed);
    assert!(log.enforce_retention().is_err());
    assert_eq!(log.lowest_offset(), Offset(0));
    Ok(())
}

#[test]
fn a_log_that_ends_in_a_gap_or_without_times_distrusts_a_jump() -> Result<()> {
    for (first, untimed, skipped) in [(0, 0, 100), (1 << 30, 0, 1 << 40), (0, 200, 0)] {
        let files = MemoryBackend::new();
        let log = Log::open_on(files.clone(), kept_for_a_week(|| 100 * DAY_MS))?;
        log.skip_to(Offset(first))?;
        log.append("young")?;
        log.append_batch(vec![NewRecord::new("untimed").timestamp_ms(0); untimed])?;
        log.skip_to(log.next_offset().plus(skipped))?;
        log.close()?;
        let log = Log::open_on(files, kept_for_a_week(|| 130 * DAY_MS))?;
        // A segment that ends in many records without a time does not expire before a later one.
        assert_eq!(log.enforce_retention().is_err(), untimed == 0);
        assert!(log.clock_ahead().is_some(), "{untimed}, {skipped}");
        assert_eq!(log.read(Offset(first))?.value(), b"young");
    }
    Ok(())
}
