//! Compacts a log while other threads append, read and truncate. Readers must get each surviving record exactly once,
//! in order and unchanged.
#![allow(
    clippy::cast_possible_truncation,
    reason = "test data of small numbers"
)]

use std::{
    collections::BTreeSet,
    ops::Range,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering::SeqCst},
        mpsc::channel,
    },
    thread,
    time::{Duration, Instant},
};

use proglog::{
    Durability, Error, Log, NewRecord, Offset, Options, Record, Result,
    maintain::{Compaction, LeftAloneReason},
    storage::{Access, Backend, BackendFile, MemoryBackend},
};

use super::hooked::{Hooked, Moment};

const RECORDS: u64 = 30_000;
const KEYS: u64 = 200;

fn options() -> Options {
    Options::new()
        .segment_bytes_max(20_000)
        .durability(Durability::Written)
}

fn value(offset: u64) -> String {
    format!("value of {offset}")
}

/// Returns the key of a record. Every hundredth record has no key, so it is never removed.
fn key(offset: u64) -> String {
    match offset % 100 {
        0 => String::new(),
        _ => format!("key {}", offset * 7 % KEYS),
    }
}

fn check<F: AsRef<[u8]>>(record: &Record<F>, seen: &mut BTreeSet<u64>) {
    let offset = record.offset().0;
    assert!(
        seen.last().is_none_or(|&last| last < offset),
        "record {offset} appeared again"
    );
    assert_eq!(record.value(), value(offset).as_bytes());
    assert_eq!(record.key().unwrap_or_default(), key(offset).as_bytes());
    seen.insert(offset);
}

/// The offsets that a reader found when it read all records below offset `below`.
struct Seen {
    who: &'static str,
    below: u64,
    offsets: BTreeSet<u64>,
}

fn scans<B: Backend>(
    who: &'static str,
    log: &Log<B>,
    refresh: impl Fn(),
    done: &AtomicBool,
) -> Vec<Seen> {
    let mut all = Vec::new();
    for n in 0.. {
        let is_last = done.load(SeqCst);
        refresh();
        let below = log.next_offset().0;
        let mut offsets = BTreeSet::new();
        if n % 2 == 0 {
            let mut scan = log.scan(..Offset(below));
            while let Some(record) = scan.next_borrowed() {
                check(&record.unwrap(), &mut offsets);
            }
        } else {
            let mut next = Offset(0);
            while next.0 < below {
                let batch = log.read_batch(next, 3000).unwrap();
                if batch.is_empty() {
                    break;
                }
                for record in batch {
                    let record = record.unwrap();
                    check(&record, &mut offsets);
                    next = record.offset().next();
                }
            }
        }
        all.push(Seen {
            who,
            below,
            offsets,
        });
        if is_last {
            return all;
        }
    }
    all
}

/// Reads the log from start to end and then continues with new records, as a subscriber does.
fn follow<B: Backend>(log: &Log<B>, done: &AtomicBool) -> Seen {
    let mut offsets = BTreeSet::new();
    let mut next = Offset(0);
    loop {
        let is_last = done.load(SeqCst);
        for record in log.scan(next..) {
            let record = record.unwrap();
            check(&record, &mut offsets);
            next = record.offset().next();
        }
        if is_last {
            return Seen {
                who: "follower",
                below: RECORDS,
                offsets,
            };
        }
    }
}

#[test]
fn readers_see_each_record_that_stays_once_and_in_order() -> Result<()> {
    let directory = tempfile::tempdir().unwrap();
    let log = Log::open(directory.path(), options())?;
    let done = AtomicBool::new(false);
    let compactions = AtomicU64::new(0);
    let begun = Instant::now();
    let seen = thread::scope(|scope| {
        let reading = [
            scope.spawn(|| scans("scan", &log, || (), &done)),
            scope.spawn(|| {
                // Opens the directory read-only, as another process would.
                let reader = Log::open_read_only(directory.path(), options()).unwrap();
                scans("reader", &reader, || reader.refresh().unwrap(), &done)
            }),
            scope.spawn(|| {
                let every = || drop(Log::open_read_only(directory.path(), options()).unwrap());
                let reader = Log::open_read_only(directory.path(), options()).unwrap();
                let refresh = || {
                    every();
                    reader.refresh().unwrap();
                };
                scans("another reader", &reader, refresh, &done)
            }),
            scope.spawn(|| vec![follow(&log, &done)]),
        ];
        scope.spawn(|| {
            while !done.load(SeqCst) {
                let compacted = log.compact(&Compaction::new()).unwrap();
                assert_eq!(compacted.left_alone, []);
                compactions.fetch_add(1, SeqCst);
            }
        });
        for offset in 0..RECORDS {
            let (key, value) = (key(offset), value(offset));
            log.append(NewRecord::new(&value).key(&key)).unwrap();
        }
        while compactions.load(SeqCst) < 3 && begun.elapsed() < Duration::from_secs(60) {
            thread::yield_now();
        }
        done.store(true, SeqCst);
        reading
            .map(|reading| reading.join().unwrap())
            .into_iter()
            .flatten()
            .collect::<Vec<_>>()
    });
    log.compact(&Compaction::new())?;
    let stays: Vec<u64> = log
        .scan(..)
        .map(|record| record.unwrap().offset().0)
        .collect();
    assert!(stays.len() < RECORDS as usize / 10, "{}", stays.len());
    for Seen {
        who,
        below,
        offsets,
    } in &seen
    {
        let missed: Vec<_> = stays
            .iter()
            .filter(|offset| *offset < below && !offsets.contains(offset))
            .collect();
        assert!(
            missed.is_empty(),
            "the {who} missed {missed:?} of those below {below}"
        );
    }
    println!(
        "{} compactions, {} readings, {} records stay, {:?}",
        compactions.into_inner(),
        seen.len(),
        stays.len(),
        begun.elapsed()
    );
    assert!(log.verify()?.is_sound());
    log.close()?;
    let log = Log::open(directory.path(), Options::new())?;
    assert!(
        log.scan(..)
            .map(|record| record.unwrap().offset().0)
            .eq(stays)
    );
    Ok(())
}

/// Returns a log with small segments and five keys. Each key has twelve records.
///
/// The returned `Moment` advances each time the log is about to create a `.rewritten` file.
fn with_moment() -> Result<(MemoryBackend, Moment, Arc<Log<Hooked>>)> {
    let (files, moment) = (MemoryBackend::new(), Moment::default());
    let passing = moment.clone();
    let hooked = Hooked::new(files.clone(), move |operation, file, _| {
        if operation == "create" && file.ends_with(".rewritten") {
            passing.pass();
        }
    });
    let log = Log::open_on(hooked, options().segment_bytes_max(200))?;
    for n in 0..60_u64 {
        log.append(NewRecord::new(&value(n)).key(&format!("{}", n % 5)))?;
    }
    Ok((files, moment, Arc::new(log)))
}

/// Returns the offsets in `offsets` that have a record. The others must be in a gap.
fn there<B: Backend>(log: &Log<B>, offsets: Range<u64>) -> Vec<u64> {
    let is_there = |offset: &u64| match log.read(Offset(*offset)) {
        Ok(_) => true,
        Err(Error::Gap { .. }) => false,
        Err(e) => panic!("{offset}: {e}"),
    };
    offsets.filter(is_there).collect()
}

/// If the log is truncated during a compaction, an older record can become the latest one of its key. The compaction
/// must keep it, and must not bring back the truncated records.
#[test]
fn a_truncation_meanwhile_keeps_what_it_made_the_latest() -> Result<()> {
    let mut kept = 0;
    for moment in 0.. {
        let (files, at, log) = with_moment()?;
        let (sender, found) = channel();
        let truncating = Arc::clone(&log);
        at.set(moment, move || {
            truncating.truncate_after(Offset(29)).unwrap();
            sender.send(there(&truncating, 0..30)).unwrap();
        });
        let compacted = log.compact(&Compaction::new())?;
        if !at.is_over() {
            assert!(moment > 10, "{moment}");
            break;
        }
        let was_there = found.recv().unwrap();
        kept += was_there.iter().filter(|&&offset| offset >= 25).count();
        assert_eq!(there(&log, 0..30), was_there, "{moment}");
        // The last moments are those in which only gaps are left to merge.
        assert!(
            !compacted.left_alone.is_empty() || was_there.is_empty(),
            "{moment}"
        );
        let left = compacted.left_alone.iter();
        assert!(
            left.into_iter()
                .all(|left| left.reason == LeftAloneReason::Truncated)
        );
        assert_eq!(log.append("more")?, Offset(30), "{moment}");
        drop(log);
        let names = files.list().unwrap();
        assert!(
            !names.iter().any(|name| name.contains("rewritten")),
            "{names:?}"
        );
        let log = Log::open_on(files, options())?;
        assert_eq!(log.next_offset(), Offset(31), "{moment}: {names:?}");
        assert!(log.verify()?.is_sound(), "{moment}");
        assert_eq!(there(&log, 0..30), was_there, "{moment}");
    }
    assert!(kept > 0);
    Ok(())
}

/// If the log is truncated or reset during a compaction, new segments can have the same file names as old ones. The
/// compaction must not replace the new records with the old ones.
#[test]
fn what_is_begun_anew_meanwhile_is_not_replaced() -> Result<()> {
    for moment in 0..4 {
        for act in [
            |log: &Log<Hooked>| log.reset(),
            |log: &Log<Hooked>| log.truncate_after(Offset(0)),
        ] {
            let (files, at, log) = with_moment()?;
            let acting = Arc::clone(&log);
            at.set(moment, move || {
                act(&acting).unwrap();
                for n in acting.next_offset().0..60 {
                    acting.append(&format!("anew {n}")).unwrap();
                }
            });
            let compacted = log.compact(&Compaction::new())?;
            assert!(at.is_over() && !compacted.left_alone.is_empty());
            drop(log);
            let log = Log::open_on(files, options())?;
            assert!(log.verify()?.is_sound());
            for n in 1..60 {
                let record = log.read(Offset(n))?;
                assert_eq!(record.value(), format!("anew {n}").as_bytes(), "{moment}");
            }
        }
    }
    Ok(())
}

/// If a record is damaged after the compaction has read its key, the compaction must not copy it, and must report the
/// segment.
#[test]
fn damage_is_found_while_it_would_be_copied() -> Result<()> {
    for position in [12, 40, 100] {
        let (files, at, log) = with_moment()?;
        let store = files.open("0.store", Access::Write).unwrap();
        at.set(0, move || {
            let mut byte = [0];
            store.read_at(&mut byte, position).unwrap();
            store.write_at(&[byte[0] ^ 1], position).unwrap();
        });
        let compacted = log.compact(&Compaction::new())?;
        assert_eq!(compacted.left_alone.len(), 1, "{position}");
        assert_eq!(compacted.left_alone[0].base, Offset(0), "{position}");
        assert_eq!(
            compacted.left_alone[0].reason,
            LeftAloneReason::Damaged,
            "{position}"
        );
        assert!(compacted.segments.len() > 3, "{position}");
        assert!(!log.verify()?.is_sound(), "{position}");
    }
    Ok(())
}
