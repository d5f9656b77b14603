//! Tests retention, which removes the oldest segments only while the log is too large or they are too old.
#![allow(
    clippy::cast_possible_truncation,
    reason = "test data of small numbers"
)]

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use proglog::{
    Clock, Durability, Error, Log, NewRecord, Offset, Options, Result, Retention,
    maintain::Compaction,
    storage::{Backend, MemoryBackend},
};

use crate::hooked::Hooked;

/// Each segment holds ten records.
fn options(retention: Retention) -> Options {
    Options::new()
        .segment_bytes_max(10 * 80)
        .index_bytes_max(12 * 10)
        .retention(retention)
}

fn append(log: &Log<impl Backend>, records: u64) -> Result<()> {
    for _ in 0..records {
        log.append(NewRecord::new(&[7; 40]).timestamp_ms(5))?;
    }
    Ok(())
}

fn bytes(log: &Log<impl Backend>) -> Vec<u64> {
    log.segments()
        .iter()
        .map(|segment| segment.store_bytes)
        .collect()
}

#[test]
fn the_lowest_segments_go_while_there_are_too_many_bytes() -> Result<()> {
    for bytes_max in [0, 1, 500, 1200, 5000, 1 << 40] {
        let log = Log::open_on(
            MemoryBackend::new(),
            options(Retention::new().bytes_max(bytes_max)),
        )?;
        for n in 0..100 {
            append(&log, 1)?;
            let (active, sealed) = (bytes(&log).pop().unwrap(), bytes(&log));
            let sealed: u64 = sealed[..sealed.len() - 1].iter().sum();
            assert!(sealed <= bytes_max, "{bytes_max}: {sealed}");
            // Retention removed no more than necessary: keeping one more segment would exceed `bytes_max`.
            if log.lowest_offset() > Offset(0) {
                let indexes = 12 * log.next_offset().since(log.lowest_offset());
                assert!(
                    sealed + indexes + 10 * 90 > bytes_max,
                    "{bytes_max}: {sealed}"
                );
            }
            assert!(active > 0);
            assert_eq!(log.next_offset(), Offset(n + 1));
            assert!(log.read(Offset(n)).is_ok());
        }
        log.enforce_retention()?;
        let total: u64 = bytes(&log).iter().sum();
        assert!(
            total <= bytes_max || log.segments().len() == 1,
            "{bytes_max}: {total}"
        );
        let below = Offset(log.lowest_offset().0.saturating_sub(1));
        if below < log.lowest_offset() {
            assert!(matches!(
                log.read(below),
                Err(Error::OffsetOutOfRange { .. })
            ));
        }
        assert!(log.verify()?.is_sound());
    }
    Ok(())
}

#[test]
fn as_many_bytes_as_are_kept_are_kept() -> Result<()> {
    let files = MemoryBackend::new();
    let log = Log::open_on(files.clone(), options(Retention::new()))?;
    append(&log, 35)?;
    let all = bytes(&log).iter().sum::<u64>() + 35 * 12;
    log.close()?;
    // Under so small a limit, each of the eight files is rounded up to 10 or 11 bytes.
    for (bytes_max, lowest) in [(all + 8 * 11, 0), (all - 1, 10)] {
        let kept = options(Retention::new().bytes_max(bytes_max));
        let log = Log::open_on(files.clone(), kept)?;
        log.enforce_retention()?;
        assert_eq!(log.lowest_offset(), Offset(lowest));
    }
    Ok(())
}

const HOUR: Duration = Duration::from_secs(60 * 60);
const DAY_MS: u64 = 24 * 60 * 60 * 1000;
/// A time in 2024, in milliseconds since 1970.
const THEN_MS: u64 = 20_000 * DAY_MS;

#[test]
fn segments_go_once_their_last_record_is_too_old() -> Result<()> {
    static NOW_MS: AtomicU64 = AtomicU64::new(0);
    let clock = Clock::custom(|| NOW_MS.load(Relaxed));
    let options = options(Retention::new().age_max(HOUR)).clock(clock);
    let log = Log::open_on(MemoryBackend::new(), options.clone())?;
    for n in 1..=30 {
        NOW_MS.store(n * 60_000, Relaxed);
        log.append(&[7; 40])?;
    }
    // The last record of the first segment arrived in minute 10, so the segment expires an hour later, after minute 70.
    for (minute, lowest) in [
        (30, 0),
        (70, 0),
        (71, 10),
        (80, 10),
        (81, 20),
        (90, 20),
        (91, 30),
    ] {
        NOW_MS.store(minute * 60_000, Relaxed);
        log.enforce_retention()?;
        assert_eq!(log.lowest_offset(), Offset(lowest), "minute {minute}");
    }
    assert_eq!(log.append("offsets go on")?, Offset(30));

    // Records without a timestamp are never removed. Without a clock, no records are removed.
    for clock in [clock, Clock::NONE] {
        let log = Log::open_on(MemoryBackend::new(), options.clone().clock(clock))?;
        for _ in 0..30 {
            log.append(NewRecord::new(&[7; 40]).timestamp_ms(0))?;
        }
        log.enforce_retention()?;
        assert_eq!(log.lowest_offset(), Offset(0));
    }
    Ok(())
}

/// Appends a record as an import does, keeping its original append time `appended_ms`.
fn import(log: &Log<impl Backend>, appended_ms: u64) -> Result<Offset> {
    let record = NewRecord::new(&[7; 20]).timestamp_ms(appended_ms);
    log.append(record.appended_ms(appended_ms))
}

#[test]
fn no_record_is_removed_before_its_own_time() -> Result<()> {
    let retention = Retention::new().age_max(HOUR);
    let (old_ms, wrong_ms) = (THEN_MS - 900 * DAY_MS, THEN_MS * 2);
    // Try a recent record at each offset of three segments. The others are old, or have a missing or wrong time.
    for young in 0..25 {
        for others in [[old_ms; 2], [old_ms, 0], [old_ms, wrong_ms]] {
            for young_ms in [THEN_MS - 1000, THEN_MS + 1000] {
                let files = MemoryBackend::new();
                let log = Log::open_on(files.clone(), options(Retention::new()))?;
                for n in 0..25 {
                    import(&log, if n == young { young_ms } else { others[n % 2] })?;
                }
                import(&log, old_ms)?;
                let before = log.retained_from(&retention, Some(THEN_MS))?;
                log.close()?;
                let log = Log::open_on(files, options(Retention::new()))?;
                log.enforce_retention_with(&retention, Some(THEN_MS))?;
                assert_eq!(log.lowest_offset(), before);
                assert!(before <= Offset(young as u64), "{young} among {others:?}");
                if others == [old_ms; 2] {
                    assert_eq!(before, Offset(young as u64 / 10 * 10));
                }
                log.enforce_retention_with(&retention, Some(young_ms + 3_600_001))?;
                assert_eq!(log.lowest_offset(), Offset(26), "{young} among {others:?}");
            }
        }
    }
    Ok(())
}

#[test]
fn a_time_in_the_future_counts_once_it_is_near() -> Result<()> {
    let log = Log::open_on(MemoryBackend::new(), Options::new())?;
    let retention = Retention::new().age_max(HOUR);
    for appended_ms in [THEN_MS, THEN_MS + 10 * DAY_MS, DAY_MS] {
        import(&log, appended_ms)?;
    }
    // Move the clock back and forth, so that the log's cached results do not apply.
    for (day, from) in [(0, 0), (5, 3), (10, 0), (11, 3), (0, 0)] {
        let now_ms = Some(THEN_MS + day * DAY_MS);
        assert_eq!(
            log.retained_from(&retention, now_ms)?,
            Offset(from),
            "day {day}"
        );
    }
    Ok(())
}

/// A reopened log distrusts the clock if it is far ahead of the time of the last record.
#[test]
fn imported_records_do_not_age_others_while_the_clock_is_doubted() -> Result<()> {
    let files = MemoryBackend::new();
    let options = Options::new()
        .segment_bytes_max(1)
        .clock(Clock::custom(|| THEN_MS));
    let log = Log::open_on(files.clone(), options.clone())?;
    log.append("young")?;
    for hours in 0..5 {
        import(&log, THEN_MS - 900 * DAY_MS + hours * 3_600_000)?;
    }
    log.close()?;
    let log = Log::open_on(files, options.retention(Retention::new().age_max(HOUR)))?;
    log.enforce_retention()?;
    assert!(log.clock_ahead().is_some());
    assert_eq!(log.lowest_offset(), Offset(0));
    Ok(())
}

/// A record's age is measured from its append time, not from the client's timestamp.
#[test]
fn the_times_that_clients_give_remove_and_keep_nothing() -> Result<()> {
    static NOW_MS: AtomicU64 = AtomicU64::new(THEN_MS);
    // Clients may give the time in seconds or microseconds by mistake, or send a record a month late.
    let given = |now_ms: u64| [now_ms / 1000, now_ms * 1000, now_ms - 30 * DAY_MS];
    let files = MemoryBackend::new();
    let options =
        options(Retention::new().age_max(24 * HOUR)).clock(Clock::custom(|| NOW_MS.load(Relaxed)));
    let mut log = Log::open_on(files.clone(), options.clone())?;
    for n in 0..100 {
        NOW_MS.fetch_add(3_600_000, Relaxed);
        log.append(NewRecord::new(&[7; 40]).timestamp_ms(given(NOW_MS.load(Relaxed))[n % 3]))?;
        log.enforce_retention()?;
        let kept = log.next_offset().since(log.lowest_offset());
        assert!(
            kept >= 25.min(n as u64 + 1) && kept <= 24 + 10,
            "{kept} of {n}"
        );
        if n % 7 == 0 {
            log.close()?;
            log = Log::open_on(files.clone(), options.clone())?;
        }
    }
    Ok(())
}

#[test]
fn a_record_keeps_its_own_time_and_its_arrival() -> Result<()> {
    let clock = Clock::custom(|| THEN_MS);
    let files = MemoryBackend::new();
    let log = Log::open_on(files.clone(), Options::new().clock(clock))?;
    let future_ms = THEN_MS * 1000;
    let given = [
        Some(5),
        Some(future_ms),
        None,
        Some(7),
        Some(0),
        Some(THEN_MS),
    ];
    for timestamp_ms in given {
        let mut record = NewRecord::new("x");
        record.timestamp_ms = timestamp_ms;
        log.append(record)?;
    }
    log.close()?;
    let log = Log::open_on(files, Options::new().clock(clock))?;
    log.append("later")?;
    let times: Vec<_> = log
        .scan(..)
        .map(|record| record.map(|record| (record.timestamp_ms(), record.appended_ms())))
        .collect::<Result<_>>()?;
    let then = Some(THEN_MS);
    let expected = [
        (Some(5), then),
        (Some(future_ms), then),
        (then, then),
        (Some(7), then),
        (None, None),
        (then, then),
        (then, then),
    ];
    assert_eq!(times, expected);
    // A scan from a time finds every record that has this timestamp or a later one.
    for (from_ms, first) in [(0, 0), (6, 1), (future_ms, 1), (future_ms + 1, 7)] {
        let found = log.scan_from_time(from_ms)?.next().transpose()?;
        assert_eq!(
            found.map_or(7, |record| record.offset().0),
            first,
            "{from_ms}"
        );
    }
    Ok(())
}

#[test]
fn a_clock_that_is_a_month_ahead_removes_nothing_at_first() -> Result<()> {
    static NOW_MS: AtomicU64 = AtomicU64::new(THEN_MS);
    let files = MemoryBackend::new();
    let options =
        options(Retention::new().age_max(24 * HOUR)).clock(Clock::custom(|| NOW_MS.load(Relaxed)));
    let log = Log::open_on(files.clone(), options.clone())?;
    append(&log, 50)?;
    log.enforce_retention()?;
    assert_eq!(log.clock_ahead(), None);
    log.close()?;

    // The clock is a month ahead after a restart, and after the next restart too.
    let ahead = 30 * 24 * HOUR;
    NOW_MS.store(THEN_MS + 30 * DAY_MS, Relaxed);
    for _ in 0..2 {
        let log = Log::open_on(files.clone(), options.clone())?;
        append(&log, 25)?;
        assert!(log.enforce_retention().is_err());
        assert_eq!(log.lowest_offset(), Offset(0));
        let told = log.clock_ahead().expect("the clock is ahead");
        assert!(told <= ahead && ahead < told + HOUR, "{told:?}");
        log.close()?;
    }
    // Now the clock is correct again.
    NOW_MS.store(THEN_MS + 60_000, Relaxed);
    let log = Log::open_on(files, options.clone())?;
    log.enforce_retention()?;
    assert_eq!((log.lowest_offset(), log.clock_ahead()), (Offset(0), None));
    // If the caller gives the current time, the log trusts it.
    let retention = Retention::new().age_max(24 * HOUR);
    let later_ms = THEN_MS + 29 * DAY_MS;
    assert_eq!(log.retained_from(&retention, Some(later_ms))?, Offset(50));
    log.enforce_retention_with(&retention, Some(later_ms))?;
    assert_eq!(log.lowest_offset(), Offset(50));
    Ok(())
}

/// With so few records, the active segment is never full. The log begins a new one anyway, so that old records can be
/// removed.
#[test]
fn a_log_that_gets_little_lets_go_of_its_oldest_records_too() -> Result<()> {
    static NOW_MS: AtomicU64 = AtomicU64::new(THEN_MS);
    let options = Options::new()
        .retention(Retention::new().age_max(8 * 24 * HOUR))
        .clock(Clock::custom(|| NOW_MS.load(Relaxed)));
    let log = Log::open_on(MemoryBackend::new(), options)?;
    for day in 0..100 {
        log.append("of today")?;
        log.enforce_retention()?;
        // The records of the last 8 days are kept, and older ones that are in the same segment.
        let kept = log.next_offset().since(log.lowest_offset());
        assert!(kept >= 9.min(day + 1) && kept <= 12, "{kept} on day {day}");
        assert!(log.segments().len() <= 6);
        NOW_MS.fetch_add(DAY_MS, Relaxed);
    }
    Ok(())
}

#[test]
fn what_was_compacted_counts_as_small_as_it_is() -> Result<()> {
    let log = Log::open_on(
        MemoryBackend::new(),
        options(Retention::new().bytes_max(3200)),
    )?;
    for _ in 0..30 {
        log.append(NewRecord::new(&[7; 40]).key("k"))?;
        log.compact(&Compaction::new())?;
    }
    for _ in 0..30 {
        log.append(&[7; 40])?;
    }
    assert_eq!(log.lowest_offset(), Offset(0));
    Ok(())
}

#[test]
fn a_reader_may_not() -> Result<()> {
    let files = MemoryBackend::new();
    append(&Log::open_on(files.clone(), Options::new())?, 1)?;
    let reader = Log::open_read_only_on(files, options(Retention::new().bytes_max(0)))?;
    assert!(matches!(reader.enforce_retention(), Err(Error::ReadOnly)));
    Ok(())
}

/// In a directory, a worker thread removes the segments while appends continue.
#[test]
fn the_worker_does_it() -> Result<()> {
    let directory = tempfile::tempdir().unwrap();
    let log = Log::open(directory.path(), options(Retention::new().bytes_max(2000)))?;
    append(&log, 200)?;
    let begun = Instant::now();
    loop {
        let sealed = bytes(&log);
        let sealed: u64 = sealed[..sealed.len() - 1].iter().sum();
        if sealed <= 2000 && log.lowest_offset() > Offset(100) {
            break;
        }
        assert!(begun.elapsed() < Duration::from_secs(30), "{sealed} bytes");
        std::thread::sleep(Duration::from_millis(1));
    }
    log.close()?;
    let log = Log::open(directory.path(), Options::new())?;
    assert!(log.verify()?.is_sound());
    assert_eq!(log.next_offset(), Offset(200));
    Ok(())
}

/// The worker thread also removes old segments if nothing is appended.
#[test]
fn the_worker_looks_for_old_records_by_itself() -> Result<()> {
    static NOW_MS: AtomicU64 = AtomicU64::new(THEN_MS);
    let directory = tempfile::tempdir().unwrap();
    let options = Options::new()
        .retention(Retention::new().age_max(Duration::from_secs(8)))
        .clock(Clock::custom(|| NOW_MS.load(Relaxed)));
    let log = Log::open(directory.path(), options)?;
    log.append("soon too old")?;
    NOW_MS.fetch_add(9000, Relaxed);
    let begun = Instant::now();
    while log.lowest_offset() == Offset(0) {
        assert!(
            begun.elapsed() < Duration::from_secs(30),
            "the record was not removed"
        );
        std::thread::sleep(Duration::from_millis(1));
    }
    assert_eq!(log.append("later")?, Offset(1));
    Ok(())
}

#[test]
fn segments_of_which_nothing_is_left_keep_no_others() -> Result<()> {
    let options = Options::new().segment_bytes_max(1);
    let log = Log::open_on(MemoryBackend::new(), options)?;
    // Each record has a segment of its own. The compaction removes the first four records. Three other sealed segments
    // and the active one keep theirs.
    for n in 1..=8 {
        let key = if n <= 5 { "k" } else { "" };
        let record = NewRecord::new("v").key(key).timestamp_ms(n * 1000);
        log.append(record.appended_ms(n * 1000))?;
    }
    assert_eq!(log.compact(&Compaction::new())?.segments.len(), 4);
    let retention = Retention::new().age_max(Duration::from_secs(10));
    for (now_ms, lowest) in [
        (15_000, 0),
        (15_001, 5),
        (16_001, 6),
        (17_001, 7),
        (18_001, 8),
    ] {
        log.enforce_retention_with(&retention, Some(now_ms))?;
        assert_eq!(log.lowest_offset(), Offset(lowest));
    }
    Ok(())
}

/// Returns a log that keeps an hour, its files, and a switch that lets this operation fail.
fn failing_log(
    failing: &'static str,
    now_ms: fn() -> u64,
) -> Result<(Log<Hooked>, MemoryBackend, Arc<AtomicBool>)> {
    let (files, switch) = (MemoryBackend::new(), Arc::<AtomicBool>::default());
    let fails = Arc::clone(&switch);
    let hooked = Hooked::new(files.clone(), |_, _, _| ())
        .failing(move |operation, _| operation == failing && fails.load(Relaxed));
    let options = options(Retention::new().age_max(HOUR)).clock(Clock::custom(now_ms));
    Ok((Log::open_on(hooked, options)?, files, switch))
}

#[test]
fn an_old_segment_takes_appends_if_no_new_one_can_be_created() -> Result<()> {
    static NOW_MS: AtomicU64 = AtomicU64::new(THEN_MS);
    let (log, _, fails) = failing_log("create", || NOW_MS.load(Relaxed))?;
    log.append("old")?;
    NOW_MS.fetch_add(20 * 60_000, Relaxed);
    fails.store(true, Relaxed);
    append(&log, 2)?;
    assert_eq!(log.segments().len(), 1);
    Ok(())
}

#[test]
fn a_failed_removal_at_the_close_loses_no_buffered_record() -> Result<()> {
    static NOW_MS: AtomicU64 = AtomicU64::new(THEN_MS);
    let (log, files, fails) = failing_log("remove", || NOW_MS.load(Relaxed))?;
    log.append("old")?;
    NOW_MS.fetch_add(50 * 60_000, Relaxed);
    log.enforce_retention()?;
    let offset = log.append_with("new", Durability::Buffered)?;
    NOW_MS.fetch_add(12 * 60_000, Relaxed);
    fails.store(true, Relaxed);
    assert!(matches!(log.close(), Err(Error::Poisoned { .. })));
    assert_eq!(
        Log::open_on(files, Options::new())?.read(offset)?.value(),
        b"new"
    );
    Ok(())
}

#[test]
fn a_close_removes_the_backlog_that_appends_have_left() -> Result<()> {
    let files = MemoryBackend::new();
    append(
        &Log::open_on(files.clone(), options(Retention::new()))?,
        500,
    )?;
    append(
        &Log::open_on(files.clone(), options(Retention::new().bytes_max(2000)))?,
        1,
    )?;
    assert!(
        bytes(&Log::open_read_only_on(files, Options::new())?)
            .iter()
            .sum::<u64>()
            <= 2000
    );
    Ok(())
}
