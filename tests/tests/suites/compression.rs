//! Compares a log that compresses its segments with a plain twin, natively and in the sandbox.

use std::{
    collections::BTreeMap,
    fs,
    path::Path,
    sync::atomic::{AtomicBool, Ordering::SeqCst},
    thread,
    time::{Duration, Instant},
};

use proglog::{
    Clock, Durability, Gap, GapCause, Header, NewRecord, Offset, Options, Record, Retention,
    embed::Compressed, maintain::Compaction, storage::FsBackend,
};
use tempfile::tempdir;

const MIB: u64 = 1 << 20;

fn contents(directory: &Path) -> BTreeMap<String, Vec<u8>> {
    let content = |it: fs::DirEntry| {
        let name = it.file_name().into_string().unwrap();
        (name, fs::read(it.path()).unwrap())
    };
    let files = fs::read_dir(directory).unwrap().flatten().map(content);
    files.filter(|it| it.0 != "proglog.lock").collect()
}

fn is_compressed(directory: &Path, base: Offset) -> bool {
    let files = FsBackend::open_read_only(directory).unwrap();
    Compressed::open(&files, base).unwrap().is_some()
}

fn line(n: u64) -> String {
    format!(
        "INFO [worker-{}] request {n} was served from the cache",
        n % 7
    )
}

/// Returns a value that is empty, text, random, or larger than a block.
fn some_value(random: &mut fastrand::Rng) -> Vec<u8> {
    match random.u8(..40) {
        0 | 1 => Vec::new(),
        2 => line(random.u64(..)).repeat(random.usize(1000..3000)).into(),
        3..8 => Vec::from_iter((0..random.usize(..5000)).map(|_| random.u8(..))),
        _ => line(random.u64(..999)).repeat(random.usize(1..30)).into(),
    }
}

fn shown(record: proglog::Result<Record>) -> Result<Vec<u8>, String> {
    (record.map(|it| it.frame().to_vec())).map_err(|e| e.to_string())
}

macro_rules! tests_of {
    ($engine:ident, $log:ty) => {
        mod $engine {
            use super::*;

            type Log = $log;

            /// Does the operation that `seed` stands for, and returns its result.
            fn operate(log: &Log, seed: u64, step: u64) -> String {
                let mut random = fastrand::Rng::with_seed(seed);
                let (lowest, next) = (log.lowest_offset(), log.next_offset());
                let offset = Offset(random.u64(lowest.0..=next.0));
                let to = offset.plus(random.u64(..200)).min(next);
                match random.u8(..100) {
                    0..45 => {
                        let values = (0..random.usize(1..40)).map(|_| some_value(&mut random));
                        let (values, headers) = (Vec::from_iter(values), [Header::new("by", "me")]);
                        let records = (0..).zip(&values).map(|(n, value)| {
                            let record = NewRecord::new(value).appended_ms(1000 + step * 10);
                            let record = record.timestamp_ms(900 + step * 10 + random.u64(..150));
                            match seed % 4 {
                                0 => record.key(["a", "b", "c"][random.usize(..3)]),
                                1 => record.producer("p", step * 100 + n).headers(&headers),
                                _ => record,
                            }
                        });
                        format!("{:?}", log.append_batch(Vec::from_iter(records)))
                    }
                    45..55 => format!("{:?}", (shown(log.read(offset)), log.locate(offset))),
                    55..60 => format!("{:?}", Vec::from_iter(log.scan(offset..to).map(shown))),
                    60..65 => format!(
                        "{:?}",
                        Vec::from_iter(log.scan(offset..to).rev().map(shown))
                    ),
                    65..70 => {
                        let frames = log.read_batch(offset, random.usize(1..200_000));
                        // A batch may end early where the bytes are not contiguous in memory.
                        format!(
                            "{:?}",
                            frames.map(|mut it| it.next().map(|it| it.unwrap().frame().to_vec()))
                        )
                    }
                    70..75 => format!("{:?}", log.first_since(random.u64(..1000 + step * 11))),
                    75..83 => format!("{:?}", log.redact(offset)),
                    83..86 => {
                        let last = next.0.saturating_sub(random.u64(..300)).max(lowest.0);
                        format!("{:?}", log.truncate_after(Offset(last)))
                    }
                    86 => format!("{:?}", log.truncate_before(offset)),
                    87..90 => {
                        let offsets = [3, 2000, 100_000][random.usize(..3)];
                        format!("{:?}", log.skip_to(next.plus(offsets)))
                    }
                    90..93 => {
                        let gaps = Vec::from_iter(Gap::of(offset..=to, GapCause::Compacted));
                        format!("{:?}", log.apply_gaps(&gaps))
                    }
                    93 if seed % 4 == 0 => format!("{:?}", log.reset()),
                    _ => format!("{:?}", (log.segments(), log.producer_last(b"p"))),
                }
            }

            #[test]
            fn a_compressed_log_gives_the_results_of_its_plain_twin() {
                let mut compressed_segments = 0;
                for seed in proglog_seeds::take(3) {
                    let mut random = fastrand::Rng::with_seed(seed);
                    let directories = [tempdir().unwrap(), tempdir().unwrap()];
                    let [plain, small] = directories.each_ref().map(|it| it.path());
                    let options = (Options::new().clock(Clock::NONE))
                        .durability(Durability::Written)
                        .segment_bytes_max([20_000, 150_000, 400_000][(seed % 3) as usize]);
                    for round in 0..8 {
                        let twins = [(plain, false), (small, true)].map(|(directory, compress)| {
                            Log::open(directory, options.clone().compress(compress)).unwrap()
                        });
                        for step in round * 30..(round + 1) * 30 {
                            let operation = random.u64(..);
                            let [a, b] = twins.each_ref().map(|it| operate(it, operation, step));
                            assert!(a == b, "seed {seed}, step {step}: {a:.500}, not {b:.500}");
                        }
                        let segments = twins[1].segments();
                        twins.into_iter().for_each(|it| it.close().unwrap());
                        for segment in segments
                            .iter()
                            .rev()
                            .skip(1)
                            .filter(|it| it.store_bytes > 0)
                        {
                            assert!(
                                is_compressed(small, segment.base),
                                "seed {seed}: {segment:?}"
                            );
                            compressed_segments += 1;
                        }
                        let [a, b] = [plain, small].map(|it| {
                            let reader = Log::open_read_only(it, Options::new()).unwrap();
                            (
                                reader.verify().unwrap(),
                                Vec::from_iter(reader.scan(..).map(shown)),
                            )
                        });
                        assert_eq!(a.0, b.0, "seed {seed}");
                        assert!(a.1 == b.1, "seed {seed}");
                    }
                    let log = proglog::Log::open(small, Options::new()).unwrap();
                    log.decompress(&|_, _| ()).unwrap();
                    log.close().unwrap();
                    assert!(contents(plain) == contents(small), "seed {seed}");

                    // A compaction comes last, because which segments it merges depends on their size on the disk.
                    let log = proglog::Log::open(small, Options::new()).unwrap();
                    for sealed in log.segments().iter().rev().skip(1) {
                        log.compress_segment(sealed.base).unwrap();
                    }
                    log.close().unwrap();
                    let [a, b] = [plain, small].map(|directory| {
                        let log = Log::open(directory, options.clone()).unwrap();
                        log.compact(&Compaction::new().now_ms(5000)).unwrap();
                        assert!(log.verify().unwrap().is_sound(), "seed {seed}");
                        Vec::from_iter(log.scan(..).map(shown))
                    });
                    assert!(a == b, "seed {seed}");
                }
                assert!(compressed_segments > 10);
            }

            #[test]
            fn segments_are_compressed_in_the_background_and_the_limit_counts_that() {
                let (directory, limit) = (tempdir().unwrap(), 4 * MIB);
                let options = (Options::new()
                    .durability(Durability::Written)
                    .compress(true))
                .retention(Retention::new().bytes_max(limit));
                let log = Log::open(&directory, options).unwrap();
                let deadline = Instant::now() + Duration::from_secs(120);
                for first in (0..140_000).step_by(20_000) {
                    for n in (first..first + 20_000).step_by(100) {
                        log.append_batch(&Vec::from_iter((n..n + 100).map(line)))
                            .unwrap();
                    }
                    let segments = log.segments();
                    let mut sealed = segments.iter().rev().skip(1).peekable();
                    while let Some(segment) = sealed.peek() {
                        assert!(Instant::now() < deadline, "{segment:?} stays plain");
                        match is_compressed(directory.path(), segment.base) {
                            true => drop(sealed.next()),
                            false => thread::sleep(Duration::from_millis(5)),
                        }
                    }
                }
                let plain_bytes: u64 = log.segments().iter().map(|it| it.store_bytes).sum();
                assert_eq!(log.lowest_offset(), Offset(0));
                assert!(plain_bytes > 2 * limit && log.disk_bytes().unwrap() < limit / 2);
            }

            #[test]
            fn readers_and_snapshots_miss_nothing_beside_a_compressing_writer() {
                let (root, records) = (tempdir().unwrap(), 30_000);
                let directory = root.path().join("log");
                let options = Options::new().compress(true).segment_bytes_max(100_000);
                let log = Log::open(&directory, options).unwrap();
                let is_done = AtomicBool::new(false);
                let is_whole = |log: &Log, at_least: Offset| {
                    let right = |(n, it): (u64, proglog::Result<Record>)| {
                        assert_eq!(it.unwrap().value(), line(n).as_bytes());
                    };
                    assert!((0..).zip(log.scan(..)).map(right).count() as u64 >= at_least.0);
                };
                thread::scope(|scope| {
                    scope.spawn(|| {
                        for n in (0..records).step_by(50) {
                            log.append_batch(&Vec::from_iter((n..n + 50).map(line)))
                                .unwrap();
                        }
                        is_done.store(true, SeqCst);
                    });
                    let follower = Log::open_read_only(&directory, Options::new()).unwrap();
                    while !is_done.load(SeqCst) {
                        let (acknowledged, copy) = (log.durable_offset(), root.path().join("copy"));
                        follower.refresh().unwrap();
                        is_whole(&follower, acknowledged);
                        follower.snapshot(&copy).unwrap();
                        is_whole(&Log::open(&copy, Options::new()).unwrap(), acknowledged);
                        fs::remove_dir_all(copy).unwrap();
                    }
                });
                is_whole(&log, Offset(records));
            }
        }
    };
}

tests_of!(native, proglog::Log);
tests_of!(sandboxed, proglog_sandbox::sandboxed::Log);
