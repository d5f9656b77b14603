//! Compares `Log::scan_from_time` and backward scans with a search through all records.
//!
//! PROGLOG_TIMES_ROUNDS is the number of logs, PROGLOG_SEED the first seed.

use std::fs;

use fastrand::Rng;
use proglog::{
    Clock, Error, Log, NewRecord, Offset, Options,
    storage::{Backend, FileAccess, FsBackend, MemoryBackend},
};
use proglog_tests::{seeds, subject::files_of};
use tempfile::TempDir;

const ROUNDS: u64 = 100;
/// A record that a scan returned: its offset, and its timestamp if it has one. The outer `Option` is `None` for a
/// damaged record.
type Given = (u64, Option<Option<u64>>);

#[test]
fn scans_by_time_and_backward_find_what_a_search_through_all_finds() {
    seeds::for_each("TIMES", ROUNDS, |rng| {
        let options = Options::new()
            .clock(Clock::NONE)
            .initial_offset(rng.u64(..3) * 1000)
            .index_bytes_max(12 * rng.u64(1..30));
        let backend = MemoryBackend::new();
        let given = append(&backend, &options, rng);
        if rng.bool() {
            damage(&backend, rng);
        }
        let log = Log::open_on(backend.clone(), options.clone()).unwrap();
        check(&log, &given, rng);
        log.close().unwrap();

        let directory = TempDir::new().unwrap();
        for (name, bytes) in files_of(&backend) {
            fs::write(directory.path().join(name), bytes).unwrap();
        }
        let files = FsBackend::open(directory.path()).unwrap();
        let log = Log::open_on(files.file_access(FileAccess::Mapped), options.clone()).unwrap();
        check(&log, &given, rng);
        log.close().unwrap();
        let log = Log::open_read_only(directory.path(), options).unwrap();
        check(&log, &given, rng);
    });
}

/// Appends records with timestamps of all kinds, and returns the timestamps.
fn append(backend: &MemoryBackend, options: &Options, rng: &mut Rng) -> Vec<Option<u64>> {
    let mut log = Log::open_on(backend.clone(), options.clone()).unwrap();
    let mut expected = Vec::new();
    let mut latest = 0;
    // Do not append too many records without a timestamp in a row. A reopened log searches only its last 64 records for
    // the latest timestamp.
    let mut since_latest = 0;
    let kind = rng.u8(..5);
    for _ in 0..rng.u64(..150) {
        let given = match kind {
            // Use few different timestamps, in order.
            0 => Some(latest + rng.u64(..2)),
            // Use timestamps in any order.
            1 => Some(rng.u64(1..50)),
            2 if since_latest < 40 => rng.bool().then(|| latest + rng.u64(..20)),
            3 if since_latest < 40 => (rng.u8(..10) == 0).then(|| rng.u64(1..100)),
            4 if since_latest < 60 => None,
            _ => Some(latest + 1),
        };
        let gets = given.filter(|&given| given > 0);
        since_latest = if gets.is_some() { 0 } else { since_latest + 1 };
        latest = gets.unwrap_or(0).max(latest);
        let record = NewRecord::new("value");
        log.append(match given {
            Some(given) => record.timestamp_ms(given),
            None => record,
        })
        .unwrap();
        expected.push(gets);
        if rng.u8(..30) == 0 {
            log.close().unwrap();
            log = Log::open_on(backend.clone(), options.clone()).unwrap();
        }
    }
    log.close().unwrap();
    expected
}

/// Flips some bits in the stores.
fn damage(backend: &MemoryBackend, rng: &mut Rng) {
    for (name, mut bytes) in files_of(backend) {
        if name.ends_with(".store") && !bytes.is_empty() && rng.bool() {
            for _ in 0..rng.usize(1..6) {
                let at = rng.usize(..bytes.len());
                bytes[at] ^= 1 << rng.u8(..8);
            }
            backend.insert(name, bytes);
        }
    }
}

fn check<B: Backend>(log: &Log<B>, appended: &[Option<u64>], rng: &mut Rng) {
    let lowest = log.lowest_offset().0;
    let read: Vec<Given> = (lowest..log.next_offset().0)
        .map(|offset| match log.read(Offset(offset)) {
            Ok(record) => {
                let n = usize::try_from(offset - lowest).unwrap();
                assert_eq!(record.timestamp_ms(), appended[n], "record {offset}");
                (offset, Some(record.timestamp_ms()))
            }
            Err(Error::Corrupt { .. }) => (offset, None),
            Err(e) => panic!("{e}"),
        })
        .collect();
    assert!(read.len() <= appended.len());

    let forward: Vec<Given> = log.scan(..).map(given).collect();
    check_held(&forward, &read);
    let mut backward: Vec<Given> = log.scan(..).rev().map(given).collect();
    backward.reverse();
    check_held(&backward, &read);
    for _ in 0..10 {
        from_both_ends(log, &read, rng);
    }

    // For each sound record with a timestamp, find the latest timestamp up to that record.
    let latest_up_to = |&(offset, read): &Given| {
        let so_far = &appended[..=usize::try_from(offset - lowest).unwrap()];
        read.flatten()
            .and_then(|_| so_far.iter().flatten().max().copied())
    };
    let latest_ms: Vec<Option<u64>> = read.iter().map(latest_up_to).collect();
    let latest = appended.iter().flatten().max().copied().unwrap_or(0);
    for timestamp_ms in 0..=(latest + 2).min(300) {
        let is_before = |latest_ms: &Option<u64>| latest_ms.is_some_and(|ms| ms < timestamp_ms);
        let before = latest_ms.iter().rposition(is_before);
        let first = before.map_or(0, |before| before + 1);
        let found: Vec<Given> = log
            .scan_from_time(timestamp_ms)
            .unwrap()
            .map(given)
            .collect();
        let found_first = found.first().map(|(offset, _)| *offset);
        let expected_first = read.get(first).map(|(offset, _)| *offset);
        assert_eq!(
            found_first, expected_first,
            "from {timestamp_ms} in {read:?}"
        );
        check_held(&found, &read[first..]);
    }
}

/// Checks that a scan returned the same records as single reads. The scan may have fewer errors, because it reports a
/// range of offsets missing between segments only once.
fn check_held(scanned: &[Given], read: &[Given]) {
    let sound = |given: &[Given]| -> Vec<Given> {
        let sound = given.iter().filter(|(_, found)| found.is_some());
        sound.copied().collect()
    };
    assert_eq!(sound(scanned), sound(read));
    for (offset, found) in scanned {
        assert!(read.contains(&(*offset, *found)));
    }
    assert_eq!(scanned.is_empty(), read.is_empty());
}

/// Checks that a scan returns each record once, if it is read from both ends.
fn from_both_ends<B: Backend>(log: &Log<B>, read: &[Given], rng: &mut Rng) {
    let (Some((first, _)), Some((last, _))) = (read.first(), read.last()) else {
        return;
    };
    let from = rng.u64(*first..=*last);
    let to = rng.u64(from..=*last + 1);
    let mut scan = log.scan(Offset(from)..Offset(to));
    let (mut front, mut back) = (Vec::new(), Vec::new());
    loop {
        let (end, next) = if rng.bool() {
            (&mut front, scan.next())
        } else {
            (&mut back, scan.next_back())
        };
        match next {
            Some(record) => end.push(given(record)),
            None => break,
        }
    }
    assert!(scan.next().is_none() && scan.next_back().is_none());
    front.extend(back.into_iter().rev());
    let sound = |given: &[Given]| -> Vec<Given> {
        let in_range = given
            .iter()
            .filter(|(offset, found)| found.is_some() && (from..to).contains(offset));
        in_range.copied().collect()
    };
    assert_eq!(sound(&front), sound(read), "{from} to {to}");
    assert!(
        front.windows(2).all(|pair| pair[0].0 < pair[1].0),
        "{front:?}"
    );
}

fn given(record: Result<proglog::Record, Error>) -> Given {
    match record {
        Ok(record) => (record.offset().0, Some(record.timestamp_ms())),
        Err(Error::Corrupt { offset, .. }) => (offset.0, None),
        Err(e) => panic!("{e}"),
    }
}
