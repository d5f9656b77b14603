//! Tests that the limits of `Options::retention` hold on every engine, however a segment ends.

use std::{
    sync::atomic::{AtomicU64, Ordering::SeqCst},
    time::Duration,
};

use proglog::{Clock, Durability, GapCause, NewRecord, Next, Offset, Options, Retention};
use proglog_engine::{Engine, ErrorKind, Mode};
use proglog_tests::subject::{MAPPED, SUBJECTS, Subject};

const NOW_MS: u64 = 1_800_000_000_000;
const HOUR_MS: u64 = 3_600_000;
const DAY_MS: u64 = 24 * HOUR_MS;

fn for_each_engine(test: impl Fn(&dyn Subject)) {
    for kind in SUBJECTS.into_iter().chain([MAPPED]) {
        println!("{}", kind.name);
        test(&*kind.subject());
    }
}

/// Opens the log, calls `work`, and closes the log. Returns the sizes of its stores then.
fn run(subject: &dyn Subject, options: &Options, work: impl FnOnce(&dyn Engine)) -> Vec<u64> {
    let options = options.clone().durability(Durability::Written);
    let log = subject.open(Mode::Write, options).unwrap();
    work(&*log);
    log.close().unwrap();
    let log = subject.open(Mode::Read, Options::new()).unwrap();
    Vec::from_iter(log.segments().unwrap().iter().map(|it| it.store_bytes))
}

fn append(log: &dyn Engine, bytes: usize) -> Offset {
    let value = vec![1; bytes];
    log.append_batch(&[NewRecord::new(&value)]).unwrap().start
}

fn skip_to(log: &dyn Engine, next: Offset) {
    log.skip_to_because(next, GapCause::Skipped).unwrap();
}

fn limited(bytes_max: u64) -> Options {
    Options::new().retention(Retention::new().bytes_max(bytes_max))
}

#[test]
fn a_program_that_appends_and_closes_keeps_its_size_limit() {
    for_each_engine(|subject| {
        for _ in 0..10 {
            let options = limited(3000).segment_bytes_max(1000);
            let stores = run(subject, &options, |log| _ = append(log, 900));
            assert!(stores.iter().sum::<u64>() <= 4000, "{stores:?}");
        }
    });
}

#[test]
fn the_size_limit_holds_if_segments_end_before_they_are_full() {
    let ends: [fn(&dyn Engine); 2] = [
        |log| _ = log.redact(append(log, 10)).unwrap(),
        |log| skip_to(log, log.next_offset().unwrap().plus(5000)),
    ];
    for end in ends {
        for_each_engine(|subject| {
            let stores = run(subject, &limited(3000).segment_bytes_max(1000), |log| {
                for _ in 0..10 {
                    append(log, 800);
                    end(log);
                }
            });
            assert!(stores.iter().sum::<u64>() <= 4000, "{stores:?}");
        });
    }
}

#[test]
fn a_limit_below_the_default_segment_size_needs_no_other_option() {
    // The limit, the size of a record, and the bytes that may stay.
    for (limit, bytes, kept) in [
        (100_000, 1000, 70_000..100_000),
        (100_000, 110_000, 100_000..230_000),
        (1000, 100, 1000..8200),
    ] {
        for_each_engine(|subject| {
            let stores = run(subject, &limited(limit), |log| {
                for _ in 0..(limit.max(4000) * 3).div_ceil(bytes).max(5) {
                    append(log, usize::try_from(bytes).unwrap());
                }
            });
            assert!(
                kept.contains(&stores.iter().sum::<u64>()),
                "{limit}: {stores:?}"
            );
        });
    }
}

#[test]
fn a_large_segment_stays_until_newer_records_fill_a_small_limit() {
    for_each_engine(|subject| {
        let fill =
            |records| move |log: &dyn Engine| (0..records).for_each(|_| _ = append(log, 1000));
        let large = run(subject, &Options::new(), fill(500))[0];
        assert_eq!(run(subject, &limited(100_000), fill(60))[0], large);
        run(subject, &limited(100_000), |log| {
            let retention = Retention::new().bytes_max(100_000);
            assert_eq!(log.retained_from(&retention, None).unwrap(), Offset(0));
            log.enforce_retention_with(&retention, None).unwrap();
        });
        assert_eq!(run(subject, &limited(100_000), |_| ())[0], large);
        let stores = run(subject, &limited(100_000), fill(40));
        assert!(
            (70_000..100_000).contains(&stores.iter().sum::<u64>()),
            "{stores:?}"
        );
    });
}

#[test]
fn other_limits_do_not_change_the_size_of_segments() {
    for options in [
        limited(2 << 30),
        limited(32 << 20).segment_bytes_max(32 << 20),
    ] {
        for_each_engine(|subject| {
            let fill = |log: &dyn Engine| (0..9).for_each(|_| _ = append(log, 1 << 20));
            assert_eq!(run(subject, &options, fill).len(), 1);
        });
    }
}

fn an_hour(clock: fn() -> u64) -> Options {
    let retention = Retention::new().age_max(Duration::from_millis(HOUR_MS));
    Options::new()
        .retention(retention)
        .clock(Clock::custom(clock))
}

#[test]
fn a_new_record_does_not_keep_an_expired_one() {
    static CLOCK: AtomicU64 = AtomicU64::new(NOW_MS);
    let options = an_hour(|| CLOCK.load(SeqCst));
    for_each_engine(|subject| {
        run(subject, &options, |log| {
            // One record a minute, of which those of the last 75 minutes may stay.
            for _ in 0..200 {
                CLOCK.fetch_add(HOUR_MS / 60, SeqCst);
                append(log, 10);
            }
            log.enforce_retention().unwrap();
            assert!((124..140).contains(&log.lowest_offset().unwrap().0));
        });
        CLOCK.fetch_add(2 * HOUR_MS, SeqCst);
        let stores = run(subject, &options, |log| _ = append(log, 10));
        assert!(stores.iter().sum::<u64>() < 60, "{stores:?}");
    });
}

#[test]
fn records_from_the_future_do_not_stop_retention_by_age() {
    static CLOCK: AtomicU64 = AtomicU64::new(NOW_MS);
    for wrong in [1, 100] {
        for_each_engine(|subject| {
            run(subject, &an_hour(|| CLOCK.load(SeqCst)), |log| {
                let record = NewRecord::new("from a wrong clock").appended_ms(2 * NOW_MS);
                log.append_batch(&vec![record; wrong]).unwrap();
                let old = append(log, 10);
                for _ in 0..20 {
                    CLOCK.fetch_add(HOUR_MS / 10, SeqCst);
                    log.enforce_retention().unwrap();
                    append(log, 10);
                }
                assert!(log.lowest_offset().unwrap() > old);
            });
        });
    }
}

#[test]
fn a_request_fails_if_a_distrusted_clock_keeps_expired_records() {
    let options = an_hour(|| NOW_MS + 90 * DAY_MS);
    for_each_engine(|subject| {
        run(subject, &an_hour(|| NOW_MS), |log| _ = append(log, 10));
        // Neither the close nor a later run begins to trust the clock.
        for _ in 0..2 {
            run(subject, &options, |log| {
                let error = log.enforce_retention().unwrap_err();
                assert_eq!(error.kind(), ErrorKind::InvalidArgument);
                assert!(error.to_string().contains("enforce_retention_with"));
                append(log, 10);
                assert_eq!(log.lowest_offset().unwrap(), Offset(0));
            });
        }
        run(subject, &options, |log| {
            log.enforce_retention_with(&options.retention, None)
                .unwrap();
            assert_eq!(log.lowest_offset().unwrap(), Offset(1));
            log.enforce_retention().unwrap();
        });
    });
}

#[test]
fn a_request_succeeds_if_a_distrusted_clock_calls_nothing_expired() {
    let week = Retention::new().age_max(Duration::from_millis(7 * DAY_MS));
    let options = an_hour(|| NOW_MS + 3 * DAY_MS).retention(week);
    for_each_engine(|subject| {
        run(subject, &an_hour(|| NOW_MS), |log| _ = append(log, 10));
        run(subject, &options, |log| {
            log.enforce_retention().unwrap();
            assert!(log.clock_ahead().is_some());
            assert_eq!(log.lowest_offset().unwrap(), Offset(0));
        });
    });
}

#[test]
fn one_run_with_a_wrong_clock_neither_empties_the_log_nor_stops_retention() {
    static CLOCK: AtomicU64 = AtomicU64::new(0);
    let options = an_hour(|| CLOCK.load(SeqCst));
    for (wrong_run, wrong_ms) in [(0, 2 * NOW_MS), (2, 2 * NOW_MS), (0, 5000), (2, 5000)] {
        for_each_engine(|subject| {
            // One record every half hour.
            for n in 0..8 {
                let right_ms = NOW_MS + n * HOUR_MS / 2;
                CLOCK.store(if n == wrong_run { wrong_ms } else { right_ms }, SeqCst);
                run(subject, &options, |log| {
                    append(log, 10);
                    let enforced = log.enforce_retention();
                    let lowest = log.lowest_offset().unwrap().0;
                    // Only a record that seems to be from 1970 may go early.
                    let is_wrong_gone = wrong_ms < NOW_MS && lowest == wrong_run + 1;
                    assert!(lowest <= n.saturating_sub(2) || is_wrong_gone);
                    assert!(
                        n < 7 || enforced.is_ok() && lowest == 5,
                        "{wrong_ms}: {lowest}"
                    );
                });
            }
        });
    }
}

#[test]
fn a_search_by_time_is_right_once_a_wrong_time_is_removed() {
    static CLOCK: AtomicU64 = AtomicU64::new(0);
    let options = Options::new()
        .segment_bytes_max(500)
        .clock(Clock::custom(|| CLOCK.load(SeqCst)));
    // The records with a wrong time, and their own timestamp. Without one, the log's clock is wrong.
    let cases = [
        (0..1, None),
        (3..15, None),
        (10..11, Some(NOW_MS * 1000)),
        (10..11, Some(u64::MAX)),
    ];
    for ((wrong, own_ms), redacts) in cases.into_iter().zip([true, false, false, true]) {
        let check = |log: &dyn Engine| {
            for n in [50, 30, 60, 59, 41] {
                assert_eq!(log.first_since(NOW_MS + n).unwrap(), Offset(n));
            }
        };
        let fill = |log: &dyn Engine, offsets: std::ops::Range<u64>| {
            for n in offsets {
                let mut record = NewRecord::new("x");
                CLOCK.store(NOW_MS + n, SeqCst);
                match own_ms {
                    _ if !wrong.contains(&n) => {}
                    Some(_) => record.timestamp_ms = own_ms,
                    None => CLOCK.store(2 * NOW_MS + n, SeqCst),
                }
                log.append_batch(&[record]).unwrap();
            }
        };
        for_each_engine(|subject| {
            run(subject, &options, |log| fill(log, 0..40));
            run(subject, &options, |log| {
                fill(log, 40..60);
                // Its timestamp is late enough, so the search does not skip the wrong record.
                assert_eq!(log.first_since(NOW_MS + 50).unwrap(), Offset(wrong.start));
                match redacts {
                    true => _ = log.redact(Offset(wrong.start)).unwrap(),
                    false => log.truncate_before(Offset(30)).unwrap(),
                }
                check(log);
            });
            check(&*subject.open(Mode::Read, Options::new()).unwrap());
        });
    }
}

#[test]
fn an_import_of_old_records_does_not_get_a_segment_for_each() {
    for_each_engine(|subject| {
        let stores = run(subject, &an_hour(|| NOW_MS), |log| {
            for _ in 0..100 {
                let record = NewRecord::new("old").appended_ms(NOW_MS - HOUR_MS / 2);
                log.append_batch(&[record]).unwrap();
            }
        });
        assert!(stores.len() <= 4, "{stores:?}");
    });
}

/// A reader that continues at the offset of the truncation must not be told that it has missed records.
#[test]
fn a_truncation_into_a_wide_gap_removes_the_records_before_it() {
    for offset in [1, 5000, 9998].map(Offset) {
        for_each_engine(|subject| {
            let check = |log: &dyn Engine| {
                assert_eq!(log.lowest_offset().unwrap(), Offset(1));
                let next = log.subscribe(offset).next_timeout(Duration::ZERO);
                assert!(matches!(next, Ok(Next::Record(it)) if it.offset() == Offset(10_000)));
                assert!(log.verify().unwrap().is_sound());
            };
            run(subject, &Options::new(), |log| {
                append(log, 10);
                skip_to(log, Offset(10_000));
                append(log, 10);
                log.truncate_before(offset).unwrap();
                check(log);
            });
            run(subject, &Options::new(), check);
        });
    }
}
