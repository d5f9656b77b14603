//! If a log opens without a scan, it holds exactly what a scan would find, even if someone changed the files of its
//! last segment.
//!
//! `PROGLOG_REST_ROUNDS` is the number of logs to test, and `PROGLOG_SEED` is the first seed.
#![allow(
    clippy::cast_possible_truncation,
    reason = "test data of small numbers"
)]

use std::{collections::BTreeMap, fs, ops::Range};

use proglog::{
    Clock, Log, Offset, Options, Result,
    storage::{Backend, FileAccess, FsBackend, MemoryBackend},
};

const ENTRY_BYTES: usize = 12;

type Files = BTreeMap<String, Vec<u8>>;

#[test]
fn what_opens_without_a_scan_holds_what_a_scan_finds() {
    let rounds = proglog_seeds::variable("REST", "ROUNDS").unwrap_or(600);
    let (mut without_scan, mut before_zeros) = (0, 0);
    for seed in proglog_seeds::take(rounds) {
        let random = &mut fastrand::Rng::with_seed(seed);
        let options = Options::new()
            .clock(Clock::NONE)
            .segment_bytes_max([300, 1500, 1 << 20][random.usize(..3)])
            .initial_offset([0, 0, 7, 300][random.usize(..4)]);
        let mut files = written(random, &options).unwrap();
        spoil(random, &mut files);
        let Some(to_scan) = to_be_scanned(&files) else {
            continue;
        };
        let lengths = files.iter().map(|(name, bytes)| (name, bytes.len()));
        let what = format!("seed {seed}: {:?}", lengths.collect::<Vec<_>>());
        let (found, false) = opened(&files, &options, &what) else {
            continue;
        };
        let (found_by_scan, true) = opened(&to_scan, &options, &what) else {
            panic!("there was no scan, {what}");
        };
        assert_eq!(found, found_by_scan, "{what}");
        without_scan += 1;
        before_zeros += u64::from(files[&last(&files, "store")].ends_with(&[0; 100]));
    }
    println!("{without_scan} of {rounds} without a scan, {before_zeros} of them before zeros");
    assert!(without_scan >= rounds / 8 && before_zeros >= rounds / 10);
}

/// Copies the files while the log is open but nothing is appended. This is what a `kill -9` leaves.
#[test]
fn a_log_killed_between_two_appends_opens_without_a_scan() {
    for access in [FileAccess::Mapped, FileAccess::Calls] {
        let [directory, killed] = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let files = FsBackend::open(directory.path()).unwrap();
        let log = Log::open_on(files.file_access(access), Options::new()).unwrap();
        let mut appended = 0;
        for records in [1, 1, 7000, 1] {
            log.append_batch((0..records).map(|_| "a value")).unwrap();
            appended += records;
            let copy = killed.path().join(appended.to_string());
            fs::create_dir(&copy).unwrap();
            for file in fs::read_dir(directory.path()).unwrap() {
                let file = file.unwrap();
                fs::copy(file.path(), copy.join(file.file_name())).unwrap();
            }
            let reader = Log::open_read_only(&copy, Options::new()).unwrap();
            let found = Log::open(&copy, Options::new()).unwrap();
            for log in [reader.recovery_report(), found.recovery_report()] {
                // The first index entry is all zeros. On its own it looks like preallocated space, which forces a scan.
                assert!(appended == 1 || log.segments.is_empty(), "{log:?}");
            }
            assert_eq!(found.next_offset(), Offset(appended));
            assert_eq!(found.durable_offset(), Offset(appended));
            assert_eq!(found.append("more").unwrap(), Offset(appended));
            found.close().unwrap();
            let closed = Log::open(&copy, Options::new()).unwrap();
            assert_eq!(closed.next_offset(), Offset(appended + 1));
            assert!(closed.recovery_report().segments.is_empty());
        }
    }
}

/// Applies random steps to a log, and returns its files as a kill would leave them.
fn written(random: &mut fastrand::Rng, options: &Options) -> Result<Files> {
    let disk = MemoryBackend::new();
    let mut log = Log::open_on(disk.clone(), options.clone())?;
    for _ in 0..random.usize(1..13) {
        match random.u8(..12) {
            0..6 => drop(log.append(&value(random))?),
            6 | 7 => {
                let values: Vec<_> = (0..random.usize(2..5)).map(|_| value(random)).collect();
                log.append_batch(&values)?;
            }
            8 => log.skip_to(log.next_offset().plus([1, 3, 40][random.usize(..3)]))?,
            9 => {
                let (lowest, next) = (log.lowest_offset().0, log.next_offset().0);
                if next > lowest {
                    log.truncate_after(Offset(random.u64(lowest..next)))?;
                }
            }
            kind => {
                let next = log.next_offset().0;
                log.close()?;
                if kind == 10 {
                    append_as_the_book(&disk, next, &value(random));
                }
                log = Log::open_on(disk.clone(), options.clone())?;
            }
        }
    }
    Ok(files_of(&disk))
}

fn value(random: &mut fastrand::Rng) -> Vec<u8> {
    let below = [1, 40, 200, 900][random.usize(..4)];
    let length = random.usize(..below);
    let first = random.usize(..256);
    match random.u8(..3) {
        0 => vec![0; length],
        _ => (0..length).map(|n| (first + n) as u8).collect(),
    }
}

/// Appends a record without a checksum, as the book's program does.
fn append_as_the_book(disk: &MemoryBackend, offset: u64, value: &[u8]) {
    let files = files_of(disk);
    let (store_name, index_name) = (last(&files, "store"), last(&files, "index"));
    let (mut store, mut index) = (files[&store_name].clone(), files[&index_name].clone());
    // Avoid an empty value at offset 0: it encodes as eight zeros, which a scan accepts only before another record.
    let value = if offset == 0 && value.is_empty() {
        b"x"
    } else {
        value
    };
    let value = &value[..value.len().min(127)];
    let mut record = Vec::new();
    if !value.is_empty() {
        record.extend([0x0a, value.len() as u8]);
        record.extend(value);
    }
    if offset > 0 {
        record.push(0x10);
        let mut rest = offset;
        while rest > 127 {
            record.push(rest as u8 | 128);
            rest >>= 7;
        }
        record.push(rest as u8);
    }
    index.extend(((index.len() / ENTRY_BYTES) as u32).to_be_bytes());
    index.extend((store.len() as u64).to_be_bytes());
    store.extend((record.len() as u64).to_be_bytes());
    store.extend(record);
    disk.insert(store_name, store);
    disk.insert(index_name, index);
}

/// Changes the last segment's files at random: makes them longer or shorter, or overwrites parts of them with zeros.
fn spoil(random: &mut fastrand::Rng, files: &mut Files) {
    let (store_name, index_name) = (last(files, "store"), last(files, "index"));
    let (mut store, mut index) = (files[&store_name].clone(), files[&index_name].clone());
    let begins: Vec<usize> = index
        .as_chunks::<ENTRY_BYTES>()
        .0
        .iter()
        .map(|entry| u64::from_be_bytes(entry[4..].try_into().unwrap()) as usize)
        .collect();
    for _ in 0..random.usize(1..4) {
        let (bytes, entries) = (store.len(), index.len() / ENTRY_BYTES);
        // Choose the start of a frame or any other position.
        let mut position = || match random.bool() {
            true if !begins.is_empty() => begins[random.usize(..begins.len())].min(bytes),
            _ => random.usize(..=bytes),
        };
        let (from, to) = (position(), position());
        match random.u8(..12) {
            0..5 => store.resize(bytes + random.usize(1..=2000), 0),
            5 => store[from..].fill(0),
            6 => store.truncate(from),
            7 => store[from..to.max(from)].fill(0),
            8 => index.truncate(random.usize(..=entries) * ENTRY_BYTES),
            9 => {
                let from = random.usize(..=entries);
                let to = random.usize(from..=entries);
                index[from * ENTRY_BYTES..to * ENTRY_BYTES].fill(0);
            }
            10 => {
                index.extend((entries as u32).to_be_bytes());
                index.extend(((bytes + random.usize(..60)) as u64).to_be_bytes());
            }
            _ => index.clear(),
        }
    }
    files.insert(store_name, store);
    files.insert(index_name, index);
}

/// Returns `files` with a byte added to the last index, so that the segment looks unclosed and is scanned. Returns
/// `None` if that index is empty, because the added byte would also mark the earlier segments as sealed.
fn to_be_scanned(files: &Files) -> Option<Files> {
    let mut files = files.clone();
    let index = files.get_mut(&last(&files, "index"))?;
    let is_begun = !index.is_empty();
    index.push(0);
    is_begun.then_some(files)
}

/// Everything that is compared between a log that was scanned and one that was not.
#[derive(Debug, PartialEq)]
struct Seen {
    to_be_read: Held,
    to_be_written: Held,
    /// The stores after the log was opened. `None` if the log is damaged, because it is then unknown where the damaged
    /// bytes end and the prepared zeros begin.
    stores: Option<Files>,
    appended: Offset,
    batch: Range<Offset>,
    then: Held,
    again: Held,
}

/// Opens the log, appends to it, and opens it again. Also returns whether the last segment was scanned the first time.
fn opened(files: &Files, options: &Options, what: &str) -> (Seen, bool) {
    let disk = MemoryBackend::new();
    for (name, bytes) in files {
        disk.insert(name.clone(), bytes.clone());
    }
    let open = || Log::open_on(disk.clone(), options.clone()).unwrap();
    let to_be_read = held(&Log::open_read_only_on(disk.clone(), options.clone()).unwrap());
    let log = open();
    let mut stores = files_of(&disk);
    // Ignore a store that was created by opening the log. Without a scan, the log may begin a new segment because it
    // cannot tell whether the last one takes appends.
    stores.retain(|name, _| name.ends_with(".store") && files.contains_key(name));
    let is_sound = log.verify().unwrap().is_sound();
    let report = log.recovery_report();
    let is_scanned = report
        .segments
        .last()
        .is_some_and(|scanned| last(files, "store") == format!("{}.store", scanned.base));
    let seen = Seen {
        to_be_read,
        to_be_written: held(&log),
        stores: is_sound.then_some(stores),
        appended: log.append("more").unwrap(),
        batch: log.append_batch(["a", "b"]).unwrap(),
        then: held(&log),
        again: {
            drop(log);
            held(&open())
        },
    };
    assert!(seen.to_be_read.durable <= seen.to_be_written.next, "{what}");
    assert_eq!(seen.appended, seen.to_be_written.next, "{what}");
    assert_eq!(seen.again, seen.then, "{what}");
    let before = &seen.to_be_written.records;
    assert!(seen.then.records.starts_with(before), "{what}");
    (seen, is_scanned)
}

#[derive(Debug, PartialEq)]
struct Held {
    lowest: Offset,
    next: Offset,
    durable: Offset,
    /// For each offset, a description of the record or the error message.
    records: Vec<String>,
}

fn held(log: &Log<MemoryBackend>) -> Held {
    let (lowest, next) = (log.lowest_offset(), log.next_offset());
    let read = |offset| match log.read(Offset(offset)) {
        Ok(record) => {
            let value = record.value();
            let sum: u64 = value.iter().map(|&byte| u64::from(byte)).sum();
            format!("{} bytes of the sum {sum}", value.len())
        }
        Err(e) => e.to_string(),
    };
    Held {
        lowest,
        next,
        durable: log.durable_offset(),
        records: (lowest.0..next.0).map(read).collect(),
    }
}

fn files_of(disk: &MemoryBackend) -> Files {
    let names = disk.list().unwrap().into_iter();
    names
        .map(|name| (name.clone(), disk.get(&name).unwrap()))
        .collect()
}

/// Returns the file name of the last segment's store or index.
fn last(files: &Files, kind: &str) -> String {
    let bases = files.keys().filter_map(|name| name.strip_suffix(".store"));
    let base = bases.filter_map(|base| base.parse::<u64>().ok()).max();
    format!("{}.{kind}", base.expect("a segment"))
}
