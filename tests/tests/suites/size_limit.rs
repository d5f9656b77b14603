//! Tests that `Retention::bytes_max` bounds a real directory, natively and in the sandbox.

use std::{
    fs,
    path::Path,
    sync::atomic::{AtomicBool, Ordering::SeqCst},
    thread,
    time::Duration,
};

use proglog::{
    Durability::{self, Buffered, Synced, Written},
    Gap, GapCause, NewRecord, Offset, Options, Retention,
    maintain::Compaction,
};
use tempfile::tempdir;

const MIB: u64 = 1 << 20;

fn limited(bytes_max: u64, durability: Durability) -> Options {
    let retention = Retention::new().bytes_max(bytes_max);
    Options::new().durability(durability).retention(retention)
}

/// Returns the size of a directory's files, in blocks of 4 KiB.
fn usage(directory: impl AsRef<Path>) -> u64 {
    let mut paths = Vec::from_iter(
        fs::read_dir(directory)
            .unwrap()
            .map(|it| it.unwrap().path()),
    );
    // The log shrinks at its front and grows at its end. Measured from the end, it never seems larger than it was.
    paths.sort_by_key(|it| {
        let base = it.file_name()?.to_str()?.split('.').next()?;
        base.parse::<u64>().ok().map(|base| u64::MAX - base)
    });
    let lengths = paths.iter().filter_map(|it| it.metadata().ok());
    lengths.map(|it| it.len().next_multiple_of(4096)).sum()
}

/// Returns the largest size that a directory has while `work` runs.
fn peak_during(directory: &Path, work: impl FnOnce() + Send) -> u64 {
    thread::scope(|scope| {
        let (work, mut peak) = (scope.spawn(work), 0);
        while !work.is_finished() {
            peak = peak.max(usage(directory));
            thread::yield_now();
        }
        peak
    })
}

/// Returns a batch of 500 sensor readings, which take about 35 KB, and a sixth of that compressed.
fn readings(batch: u64) -> Vec<String> {
    let reading = |n| {
        format!(
            r#"{{"sensor":{},"temp":21.{},"v":3.3}}"#,
            n % 100,
            n * 7919 % 97
        )
    };
    Vec::from_iter((batch * 500..(batch + 1) * 500).map(reading))
}

macro_rules! tests_of {
    ($engine:ident, $log:ty) => {
        mod $engine {
            use super::*;

            type Log = $log;

            #[test]
            fn a_full_log_takes_between_three_quarters_and_nine_eighths_of_its_limit() {
                // The limit, the size of a value, the records in a batch, and the durability.
                for (limit, bytes, records, durability) in [
                    (MIB, 0, 50, Buffered),
                    (MIB, 40, 1, Written),
                    (MIB, 40, 20, Synced),
                    (MIB, 10_000, 1, Written),
                    (MIB, 700_000, 1, Written),
                    (3 * MIB, 40, 5000, Synced),
                    (8 * MIB, 300, 1, Written),
                    (64 * MIB, 64 << 10, 16, Written),
                ] {
                    let (directory, value) = (tempdir().unwrap(), vec![7; bytes]);
                    let log = Log::open(&directory, limited(limit, durability)).unwrap();
                    let batch = vec![NewRecord::new(&value); records];
                    let batch_bytes = (records * (bytes + 50)) as u64;
                    let (batches, mut lowest) = (3 * limit / batch_bytes + 3, u64::MAX);
                    let peak = peak_during(directory.path(), || {
                        for n in 0..batches {
                            log.append_batch(batch.iter().copied()).unwrap();
                            if n % (batches / 50 + 1) == 0 && log.lowest_offset() > Offset(0) {
                                lowest = lowest.min(log.disk_bytes().unwrap());
                            }
                        }
                    });
                    log.close().unwrap();
                    let case = format!("{records} of {bytes} under {limit}: {lowest} to {peak}");
                    assert!(peak <= limit + limit / 8 + batch_bytes, "{case}");
                    assert!((limit / 4 * 3..u64::MAX).contains(&lowest), "{case}");
                    assert!(usage(&directory) >= limit / 4 * 3, "{case}");
                }
            }

            #[test]
            fn many_writers_and_a_compaction_keep_the_limit() {
                let directory = tempdir().unwrap();
                let log = Log::open(&directory, limited(MIB, Written)).unwrap();
                let (is_done, value) = (AtomicBool::new(false), [1; 3000]);
                let write = || {
                    for n in 0..400 {
                        log.append(NewRecord::new(&value).key(&format!("{}", n % 350)))
                            .unwrap();
                    }
                    is_done.store(true, SeqCst);
                };
                let peak = peak_during(directory.path(), || {
                    thread::scope(|scope| {
                        (0..8).for_each(|_| drop(scope.spawn(write)));
                        while !is_done.load(SeqCst) {
                            log.compact(&Compaction::new()).unwrap();
                        }
                    });
                });
                assert!(peak <= MIB + MIB / 8 + 4096, "{peak}");
            }

            #[test]
            fn a_writer_that_outruns_the_compression_keeps_the_limit() {
                let (directory, limit) = (tempdir().unwrap(), 8 * MIB);
                let log = Log::open(&directory, limited(limit, Written).compress(true)).unwrap();
                let value = Vec::from_iter((0..10_000).map(|_| fastrand::u8(..64)));
                let write = || (0..6000).for_each(|_| _ = log.append(&value).unwrap());
                let peak = peak_during(directory.path(), write);
                assert!(peak <= limit + limit / 8 + 10_100, "{peak}");
            }

            #[test]
            fn a_burst_that_fits_compressed_is_kept_whole() {
                for (writers, compacts) in [(1, false), (4, false), (1, true)] {
                    let directory = tempdir().unwrap();
                    let log =
                        Log::open(&directory, limited(2 * MIB, Buffered).compress(true)).unwrap();
                    let write = || {
                        (0..160 / writers).for_each(|n| _ = log.append_batch(&readings(n)).unwrap())
                    };
                    let peak = peak_during(directory.path(), || {
                        thread::scope(|scope| {
                            let writers = Vec::from_iter((0..writers).map(|_| scope.spawn(write)));
                            while compacts && !writers[0].is_finished() {
                                log.compact(&Compaction::new()).unwrap();
                            }
                        });
                    });
                    let plain_bytes: u64 = log.segments().iter().map(|it| it.store_bytes).sum();
                    log.close().unwrap();
                    assert!(plain_bytes > 4 * MIB && peak <= 2 * MIB + MIB / 4, "{peak}");
                    let log = Log::open_read_only(&directory, Options::new()).unwrap();
                    assert_eq!(log.scan(..).flatten().count(), 80_000);
                }
            }

            #[test]
            fn a_limit_that_is_given_later_compresses_first() {
                let calls: [fn(&Log) -> proglog::Result<()>; 3] = [
                    |log| log.enforce_retention(),
                    |log| log.enforce_retention_with(&Retention::new().bytes_max(MIB), None),
                    |log| log.append_batch(&readings(0)).map(drop),
                ];
                for call in calls {
                    // The last segment alone is larger than the limit.
                    let directory = tempdir().unwrap();
                    let plain = Options::new()
                        .durability(Buffered)
                        .segment_bytes_max(1_200_000);
                    let log = Log::open(&directory, plain).unwrap();
                    while log.segments().get(2).is_none_or(|it| it.store_bytes < MIB) {
                        log.append_batch(&readings(log.next_offset().0)).unwrap();
                    }
                    log.close().unwrap();
                    let log = Log::open(&directory, limited(MIB, Written).compress(true)).unwrap();
                    call(&log).unwrap();
                    log.close().unwrap();
                    assert!(directory.path().join("0.store").exists() && usage(&directory) <= MIB);
                }
            }

            #[test]
            fn segments_that_a_snapshot_shares_do_not_hold_appends_or_the_limit_back() {
                let root = tempdir().unwrap();
                let directory = root.path().join("log");
                let log = Log::open(&directory, limited(MIB, Written)).unwrap();
                (0..40).for_each(|n| _ = log.append_batch(&readings(n)).unwrap());
                log.snapshot(root.path().join("snapshot")).unwrap();
                log.close().unwrap();
                let log = Log::open(&directory, limited(MIB, Written).compress(true)).unwrap();
                let write = || (0..60).for_each(|n| _ = log.append_batch(&readings(n)).unwrap());
                let peak = peak_during(&directory, write);
                assert!(peak <= MIB + MIB / 8 + 40_000, "{peak}");
                assert!(log.lowest_offset() <= Offset(20_000));
            }

            #[test]
            fn a_segment_size_above_the_limit_gives_way_to_it() {
                let directory = tempdir().unwrap();
                let options = limited(MIB, Written).segment_bytes_max(10 * MIB);
                let log = Log::open(&directory, options).unwrap();
                let write = || (0..500).for_each(|_| _ = log.append(&[1; 10_000]).unwrap());
                let peak = peak_during(directory.path(), write);
                log.close().unwrap();
                assert!(peak <= MIB + MIB / 8 + 10_100, "{peak}");
                assert!(usage(&directory) >= MIB / 4 * 3);
            }

            #[test]
            fn the_file_of_the_consumers_counts() {
                let directory = tempdir().unwrap();
                let log = Log::open(&directory, limited(MIB, Written)).unwrap();
                (0..300).for_each(|n| _ = log.consumer(&format!("consumer {n}")).unwrap());
                (0..200).for_each(|_| _ = log.append(&[1; 10_000]).unwrap());
                log.close().unwrap();
                assert!((MIB / 4 * 3..=MIB).contains(&usage(&directory)));
                let log = Log::open_read_only(&directory, Options::new()).unwrap();
                assert_eq!(log.disk_bytes().unwrap(), usage(&directory));
            }

            #[test]
            fn segments_of_a_chosen_size_do_not_outrun_the_limit() {
                let directory = tempdir().unwrap();
                let options = limited(MIB, Written).segment_bytes_max(100_000);
                let log = Log::open(&directory, options).unwrap();
                let write = || (0..2000).for_each(|_| _ = log.append(&[1; 10_000]).unwrap());
                let peak = peak_during(directory.path(), write);
                assert!(peak <= MIB + 400_000, "{peak}");
            }

            #[test]
            fn segments_that_a_compaction_has_emptied_count() {
                let directory = tempdir().unwrap();
                let log = Log::open(&directory, limited(MIB, Written)).unwrap();
                for round in 1..=200 {
                    log.append(NewRecord::new(&[1; 30_000]).key("kitchen"))
                        .unwrap();
                    if round % 5 == 0 {
                        log.compact(&Compaction::new()).unwrap();
                    }
                }
                log.close().unwrap();
                assert!(usage(&directory) <= MIB);
            }

            #[test]
            fn many_tiny_segments_make_room_for_full_ones() {
                let (directory, limit) = (tempdir().unwrap(), 16 * MIB);
                let tiny = Options::new().durability(Buffered).segment_bytes_max(1);
                let log = Log::open(&directory, tiny).unwrap();
                (0..600).for_each(|_| _ = log.append("small").unwrap());
                log.close().unwrap();
                let log = Log::open(&directory, limited(limit, Written)).unwrap();
                let write = || (0..300).for_each(|_| _ = log.append(&[1; 100_000]).unwrap());
                let peak = peak_during(directory.path(), write);
                assert!(peak <= limit + limit / 8 + 100_000, "{peak}");
            }

            #[test]
            #[cfg(unix)]
            fn the_holes_of_an_index_do_not_count() {
                let directory = tempdir().unwrap();
                let log = Log::open(&directory, limited(16 * MIB, Buffered)).unwrap();
                log.append(NewRecord::new("rare").key("cellar")).unwrap();
                // The indexes of these records are longer than the limit.
                for _ in 0..15 {
                    let first = log.next_offset();
                    for _ in 0..10 {
                        let batch = vec![NewRecord::new("1").key("kitchen"); 10_000];
                        log.append_batch(batch).unwrap();
                    }
                    // A compaction would also merge the emptied segments, and remove their indexes.
                    let gap = Gap::of(first..=first.plus(99_998), GapCause::Compacted);
                    log.apply_gaps(&Vec::from_iter(gap)).unwrap();
                }
                assert!(usage(&directory) > 16 * MIB && log.disk_bytes().unwrap() < 4 * MIB);
                assert_eq!(log.read(Offset(0)).unwrap().value(), b"rare");
            }

            #[test]
            fn a_log_shrinks_when_records_arrive_and_not_when_it_is_opened() {
                let directory = tempdir().unwrap();
                let batch = || vec![NewRecord::new(&[7; 40]); 100];
                let small = Options::new()
                    .durability(Buffered)
                    .segment_bytes_max(128 << 10);
                let log = Log::open(&directory, small).unwrap();
                (0..140).for_each(|_| _ = log.append_batch(batch()).unwrap());
                log.close().unwrap();
                assert!(usage(&directory) > MIB);

                // An age limit makes a log enforce its retention when it is opened.
                let retention = Retention::new().bytes_max(MIB);
                let options =
                    Options::new().retention(retention.age_max(Duration::from_secs(9999)));
                Log::open(&directory, options.clone())
                    .unwrap()
                    .close()
                    .unwrap();
                let log = Log::open(&directory, options).unwrap();
                assert_eq!(log.lowest_offset(), Offset(0));
                (0..10).for_each(|_| _ = log.append_batch(batch()).unwrap());
                log.close().unwrap();
                assert!((MIB / 4 * 3..=MIB).contains(&usage(&directory)));
            }

            #[test]
            fn a_log_knows_its_size_and_is_cut_down_to_any_other() {
                let directory = tempdir().unwrap();
                let options = Options::new()
                    .durability(Written)
                    .segment_bytes_max(100_000);
                let log = Log::open(&directory, options).unwrap();
                (0..30_000).for_each(|_| _ = log.append("21.5").unwrap());
                log.close().unwrap();
                let log = Log::open(&directory, Options::new()).unwrap();
                let bytes = log.disk_bytes().unwrap();
                assert_eq!(bytes, usage(&directory));
                let (fits, less) = (
                    Retention::new().bytes_max(bytes),
                    Retention::new().bytes_max(bytes - 1),
                );
                assert_eq!(log.retained_from(&fits, None).unwrap(), Offset(0));
                assert_eq!(
                    log.retained_from(&less.clone().of_stores(), None).unwrap(),
                    Offset(0)
                );
                let second = log.segments()[1].base;
                log.enforce_retention_with(&less, None).unwrap();
                assert_eq!(log.lowest_offset(), second);
            }

            #[test]
            fn a_rewrite_succeeds_while_retention_removes_its_record() {
                let directory = tempdir().unwrap();
                let log = Log::open(&directory, limited(32 << 10, Written)).unwrap();
                for _ in 0..150 {
                    log.append(&[7; 3000]).unwrap();
                    let oldest = log.lowest_offset();
                    let gaps = Vec::from_iter(Gap::of(oldest..=oldest, GapCause::Redacted));
                    log.apply_gaps(&gaps).unwrap();
                }
                assert!(log.lowest_offset() > Offset(0));
            }
        }
    };
}

tests_of!(native, proglog::Log);
tests_of!(sandboxed, proglog_sandbox::sandboxed::Log);
