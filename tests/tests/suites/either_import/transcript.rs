//! Makes random calls, with good and bad arguments, and describes their results.

use std::{
    fmt::Debug,
    fs,
    ops::Bound,
    path::Path,
    sync::atomic::{AtomicU64, Ordering::SeqCst},
    time::Duration,
};

use fastrand::Rng;
use futures_lite::future::block_on;

use super::api::{
    AppendOptions, Clock, Consumer, Drafts, Durability, Gap, GapCause, Header, Log, NewRecord,
    Offset, Options, Position, Retention, maintain::Compaction,
};

const STEPS: usize = 250;
const NAMES: [&str; 3] = ["a", "b", ""];
const NOW_MS: u64 = 1_800_000_000_000;

pub(crate) fn of_random_calls(rng: &mut Rng) -> Vec<String> {
    let root = tempfile::tempdir().unwrap();
    let directory = root.path().join("log");
    let options = Options::new()
        .segment_bytes_max(rng.u64(200..2000))
        .record_bytes_max(500)
        .durability(Durability::Written)
        .clock(Clock::custom(|| NOW_MS));
    let open = || Log::open(&directory, options.clone()).unwrap();
    let mut log = open();
    let mut subscription = log.subscribe(Offset(0));
    let mut consumers = [None, None];
    let mut lines = Vec::new();
    for _ in 0..STEPS {
        // Whether a log remembers a producer whose records were removed depends on when it first needed the producers.
        lines.push(describe("producer_last", log.producer_last("p")));
        let line = match rng.u8(..50) {
            0..5 => describe("try_next", (subscription.try_next(), subscription.offset())),
            5 => {
                subscription.seek(any_offset(&log, rng));
                describe("seek", subscription.offset())
            }
            6 => {
                lines.push(describe("close", log.clone().close()));
                lines.extend((0..4).map(|_| call(&log, &options, rng)));
                lines.extend(subscription.by_ref().map(|it| describe("next", it)));
                lines.push(consume(&log, &mut consumers, rng));
                consumers = [None, None];
                drop((log, subscription));
                lines.extend(rng.bool().then(|| damage(&directory, &options, rng)));
                log = open();
                subscription = log.subscribe(any_offset(&log, rng));
                describe("open", log.recovery_report())
            }
            7 => {
                log.sync().unwrap();
                let reader = Log::open_read_only(&directory, options.clone()).unwrap();
                describe("read-only", call(&reader, &options, rng))
            }
            8..18 => consume(&log, &mut consumers, rng),
            _ => call(&log, &options, rng),
        };
        lines.push(format!(
            "{line} {}..{}",
            log.lowest_offset(),
            log.next_offset()
        ));
    }
    let root = root.path().to_str().unwrap();
    lines.iter().map(|line| line.replace(root, "")).collect()
}

/// Appends to a log with its own retention, while the clock moves and at last jumps.
pub(crate) fn of_retention(rng: &mut Rng) -> Vec<String> {
    static CLOCK_MS: AtomicU64 = AtomicU64::new(0);
    const MINUTE_MS: u64 = 60_000;
    CLOCK_MS.store(NOW_MS, SeqCst);
    let mut retention = Retention::new();
    retention.bytes_max = [None, Some(3000), Some(20_000)][rng.usize(..3)];
    // No record is ever near the limit, where the real time that has passed would decide after the jump.
    retention.age_max = (rng.u8(..4) > 0).then(|| Duration::from_secs(60 * rng.u64(10..40) + 30));
    let mut options = Options::new()
        .retention(retention)
        .durability(Durability::Written)
        .clock(Clock::custom(|| CLOCK_MS.load(SeqCst)));
    if rng.bool() {
        options = options.segment_bytes_max(rng.u64(500..5000));
    }
    let directory = tempfile::tempdir().unwrap();
    let mut log = Log::open(&directory, options.clone()).unwrap();
    let mut lines = Vec::new();
    for step in 1..=STEPS / 2 {
        let minutes = if step == STEPS / 2 {
            5000
        } else {
            [0, 0, 1, 7][rng.usize(..4)]
        };
        CLOCK_MS.fetch_add(minutes * MINUTE_MS, SeqCst);
        let value = vec![b'v'; rng.usize(..700)];
        match rng.u8(..20) {
            0 => {
                log.close().unwrap();
                log = Log::open(&directory, options.clone()).unwrap();
            }
            1 => log.skip_to(log.next_offset() + 3).unwrap(),
            2..4 => _ = block_on(log.append_async(&value)).unwrap(),
            4..7 => {
                _ = log
                    .append_batch_with([&value; 3], Durability::Synced)
                    .unwrap()
            }
            7..10 => {}
            _ => _ = log.append(&value).unwrap(),
        }
        // The native log enforces its retention in the background, so compare only what is left after a request.
        // The first one may end by beginning a segment, which leaves the second one more to remove.
        let [_, enforced] = [(); 2].map(|()| log.enforce_retention());
        lines.push(describe(
            "retention",
            (enforced, log.clock_ahead().is_some(), log.segments()),
        ));
    }
    lines
}

fn describe(name: &str, result: impl Debug) -> String {
    format!("{name}: {result:?}")
}

/// Returns an offset in the log or just outside it.
fn any_offset(log: &Log, rng: &mut Rng) -> Offset {
    Offset(rng.u64(log.lowest_offset().0.saturating_sub(2)..log.next_offset().0 + 3))
}

/// Makes a call of one of the consumers, or opens it.
fn consume(log: &Log, consumers: &mut [Option<Consumer>; 2], rng: &mut Rng) -> String {
    let who = rng.usize(..consumers.len());
    let Some(consumer) = &mut consumers[who] else {
        let opened = log.consumer(NAMES[who]);
        return describe(
            "consumer",
            opened.map(|it| consumers[who].insert(it).offset()),
        );
    };
    match rng.u8(..10) {
        0 => describe("drop", consumers[who].take()),
        1 => {
            consumer.seek(any_offset(log, rng));
            describe("seek", consumer)
        }
        2..5 => describe("commit", (consumer.commit(), log.consumers())),
        _ => describe(
            "consume",
            [(); 3].map(|()| (consumer.try_next(), consumer.offset())),
        ),
    }
}

fn call(log: &Log, options: &Options, rng: &mut Rng) -> String {
    let (at, other) = (any_offset(log, rng), any_offset(log, rng));
    let value = vec![b'v'; [0, 5, 60, 600][rng.usize(..13) / 4]];
    let (key, headers) = ([rng.u8(b'a'..b'e')], [Header::new("name", "value")]);
    let record = NewRecord::new(&value).key(&key);
    let record = match rng.u8(..6) {
        0 => record.producer("p", rng.u64(..30)),
        1 => record
            .headers(&headers)
            .timestamp_ms(NOW_MS + rng.u64(..50)),
        2 => NewRecord::new(&value),
        _ => record,
    };
    let batch = vec![record; rng.usize(..4)];
    let how = match rng.u8(..5) {
        0 => AppendOptions::new().expected_next_offset(at),
        1 => Durability::Synced.into(),
        _ => AppendOptions::new(),
    };
    let drafts = Drafts::new(&batch, at, options).map_or(vec![1, 2, 3], |drafts| {
        let mut bytes = vec![0; usize::try_from(drafts.bytes()).unwrap()];
        drafts.write(&mut bytes);
        bytes
    });
    let retention = Retention::new()
        .bytes_max(rng.u64(1000..6000))
        .remove_consumed(rng.bool());
    let name = NAMES[rng.usize(..NAMES.len())];
    match rng.u8(..64) {
        0..10 => describe("append_with", log.append_with(record, how)),
        10..18 => describe("append_batch_with", log.append_batch_with(batch, how)),
        18..22 => describe(
            "append_batch_async",
            block_on(log.append_batch_async(batch, how)),
        ),
        22 => describe("append_drafts", log.append_drafts(&mut drafts.clone(), how)),
        23..26 => describe("append_verbatim", log.append_verbatim(&drafts, how)),
        26 => describe("skip_to", log.skip_to(at + rng.u64(..9))),
        27 => describe("sync", log.sync().map(|()| log.durable_offset())),
        28 => describe("producer_last", log.producer_last(&"p"[..rng.usize(..2)])),
        29..33 => describe("read", log.read(at)),
        33..35 => {
            let frames = log.read_batch(at, rng.usize(..500));
            describe("read_batch", frames.map(Vec::from_iter))
        }
        35 => {
            let (mut buffer, bytes_max) = (Vec::new(), rng.usize(..300));
            let read = match rng.bool() {
                true => log.read_batch_into(at, bytes_max, &mut buffer),
                false => log.read_unchecked_into(at, bytes_max, &mut buffer),
            };
            describe("read_into", read.map(|bytes| &buffer[..bytes]))
        }
        36..44 => {
            let mut bound =
                |at| [Bound::Included(at), Bound::Excluded(at), Bound::Unbounded][rng.usize(..3)];
            let mut scan = log.scan((bound(at), bound(other)));
            let back_part = rng.u8(..3);
            let next = || match rng.u8(..2) < back_part {
                true => scan.next_back(),
                false => scan.next(),
            };
            describe("scan", Vec::from_iter(std::iter::from_fn(next)))
        }
        44 => {
            let scan = log.scan_from_time(NOW_MS + rng.u64(..50));
            describe("scan_from_time", scan.map(Vec::from_iter))
        }
        45 => describe("first_since", log.first_since(NOW_MS + rng.u64(..50))),
        46 => describe("locate", log.locate(at)),
        47 => describe("segments", log.segments()),
        48 => describe("truncate_before", log.truncate_before(at.min(other))),
        49 if rng.bool() => {
            let expected = [log.next_offset(), other][rng.usize(..2)];
            describe(
                "truncate_after_if",
                log.truncate_after_if(at.max(other), expected),
            )
        }
        49 => describe("truncate_after", log.truncate_after(at.max(other))),
        50 if rng.u8(..4) == 0 => describe("reset", log.reset()),
        51 => {
            let compaction = Compaction::new().tombstones_kept(Duration::ZERO);
            describe("compact", log.compact(&compaction))
        }
        52..54 => describe("redact", log.redact(at)),
        54 => {
            let gaps = Vec::from_iter(Gap::of(at..=at + 1, GapCause::Compacted));
            describe("apply_gaps", log.apply_gaps(&gaps))
        }
        55 => describe("retained_from", log.retained_from(&retention, None)),
        56 => describe(
            "enforce_retention_with",
            log.enforce_retention_with(&retention, None),
        ),
        57 => describe("reserve", log.reserve(rng.u64(..5000))),
        58 => {
            // In the last segment, a damaged length can end within space that only one engine has preallocated.
            let last = log.segments().last().map(|it| it.base);
            let places = log.verify().map(|report| {
                Vec::from_iter(report.damage().map(|it| {
                    let place = (it.segment, it.first..=it.last, it.position, it.bytes);
                    let reason = (Some(it.segment) != last).then_some(it.reason);
                    (place, it.bytes_only, reason)
                }))
            });
            describe("verify", places)
        }
        59 => describe("consumer", log.consumer(name)),
        60 => describe("consumers", log.consumers()),
        61 => describe("remove_consumer", log.remove_consumer(name)),
        62 => {
            let position = log.read(at).map(|it| Position::after(&it));
            describe(
                "resume",
                position.and_then(|it| Ok((it, log.resume(it)?.offset()))),
            )
        }
        _ => describe("check_poisoned", log.check_poisoned()),
    }
}

/// Flips a bit in a store or removes the store's end, and perhaps repairs the log.
fn damage(directory: &Path, options: &Options, rng: &mut Rng) -> String {
    let files = fs::read_dir(directory)
        .unwrap()
        .map(|it| it.unwrap().path());
    let mut stores = Vec::from_iter(files.filter(|it| it.extension().unwrap() == "store"));
    stores.sort();
    let store = &stores[rng.usize(..stores.len())];
    let mut bytes = fs::read(store).unwrap();
    let at = rng.usize(..=bytes.len());
    match bytes.get_mut(at) {
        Some(byte) if rng.bool() => *byte ^= 4,
        _ => bytes.truncate(at),
    }
    fs::write(store, bytes).unwrap();
    let plan = Log::plan_repair(directory, options.clone());
    let repair = rng.bool().then(|| Log::repair(directory, options.clone()));
    describe("repair", (plan, repair))
}
