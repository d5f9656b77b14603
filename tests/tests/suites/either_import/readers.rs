//! A reader never skips, or keeps, records without being told.

use std::{fs, path::Path, thread, time::Duration};

use futures_lite::{StreamExt, future::block_on};
use proglog::maintain::Compaction;
use tempfile::{TempDir, tempdir};

use super::api::{
    Clock, Durability, Error, Log, NewRecord, Next, Offset, Options, Record, Result, Subscription,
};

/// Without times, equal values make equal records.
fn options(segment_records: u64) -> Options {
    let options = Options::new().index_bytes_max(12 * segment_records);
    options.clock(Clock::NONE)
}

/// Appends a record for each letter.
fn put(log: &Log, letters: &str) -> Result<()> {
    for letter in letters.as_bytes().chunks(1) {
        log.append_with(letter, Durability::Buffered)?;
    }
    log.sync()
}

fn log_of(letters: &str, segment_records: u64) -> Result<(TempDir, Log)> {
    let directory = tempdir().unwrap();
    let log = Log::open(&directory, options(segment_records))?;
    put(&log, letters)?;
    Ok((directory, log))
}

fn reader(directory: impl AsRef<Path>) -> Result<Log> {
    Log::open_read_only(directory, Options::new())
}

fn describe(found: Result<Record>) -> String {
    match found {
        Ok(record) => String::from_utf8_lossy(record.value()).into_owned(),
        Err(Error::Truncated { next, .. }) => format!("<cut {next}>"),
        Err(Error::OffsetOutOfRange { lowest, .. }) => format!("<lowest {lowest}>"),
        Err(error) => panic!("{error}"),
    }
}

fn text(records: impl Iterator<Item = Result<Record>>) -> String {
    records.map(describe).collect()
}

/// Returns what a consumer gets that follows truncations.
fn drain(log: &Log, subscription: &mut Subscription) -> String {
    log.refresh().unwrap();
    let mut seen = String::new();
    loop {
        seen += &describe(match subscription.try_next() {
            Ok(Next::Record(record)) => Ok(record),
            Ok(_) => return seen,
            Err(error) => {
                if let Error::Truncated { next, .. } = error {
                    subscription.seek(next);
                }
                Err(error)
            }
        });
    }
}

#[test]
fn a_subscription_reports_replaced_records_at_their_first_offset() -> Result<()> {
    // The same length, longer, shorter, the same last record, nothing new, and the same records again.
    let changes = [
        ("VWXY", "<cut 2>VWXY"),
        ("VWXYZ", "<cut 2>VWXYZ"),
        ("V", "<cut 2>V"),
        ("VWXf", "<cut 2>VWXf"),
        ("", "<cut 2>"),
        ("cdefg", "g"),
    ];
    for segment_records in [1, 4, 100] {
        for (new, expected) in changes {
            let (directory, log) = log_of("abcdef", segment_records)?;
            let reader = reader(&directory)?;
            let [mut all, mut from_end] = [0, 6].map(|it| reader.subscribe(Offset(it)));
            assert_eq!(drain(&reader, &mut all), "abcdef");
            log.truncate_after(Offset(1))?;
            put(&log, new)?;
            assert_eq!(drain(&reader, &mut all), expected);
            assert_eq!(drain(&reader, &mut from_end), expected);
            log.reset()?;
            put(&log, "0123456")?;
            assert_eq!(drain(&reader, &mut all), "<cut 0>0123456");
        }
    }
    Ok(())
}

#[test]
fn a_distant_truncation_is_reported_a_little_too_low_at_most() -> Result<()> {
    let (directory, log) = log_of(&"a".repeat(8000), 3000)?;
    let reader = reader(&directory)?;
    let [mut all, from_end] = [0, 8000].map(|it| reader.subscribe(Offset(it)));
    assert_eq!(drain(&reader, &mut all).len(), 8000);
    log.truncate_after(Offset(1999))?;
    put(&log, &"b".repeat(6000))?;
    for mut subscription in [all, from_end] {
        match subscription.next_timeout(Duration::from_secs(60)) {
            Err(Error::Truncated { next, .. }) => {
                assert!((1200..=2000).contains(&next.0), "{next}")
            }
            found => panic!("{found:?}"),
        }
    }
    Ok(())
}

#[test]
fn a_subscription_reports_records_that_took_the_offsets_of_a_gap() -> Result<()> {
    let (directory, log) = log_of("a", 100)?;
    log.skip_to(Offset(3))?;
    let reader = reader(&directory)?;
    let mut subscription = reader.subscribe(Offset(0));
    assert_eq!(drain(&reader, &mut subscription), "a");
    log.truncate_after(Offset(0))?;
    put(&log, "XYZ")?;
    assert_eq!(drain(&reader, &mut subscription), "<cut 1>XYZ");
    Ok(())
}

#[test]
#[cfg(unix)]
fn a_subscription_reports_a_restore() -> Result<()> {
    let root = tempdir().unwrap();
    let [path, copy, old] = ["log", "copy", "old"].map(|it| root.path().join(it));
    let log = Log::open(&path, options(2))?;
    put(&log, "abc")?;
    log.snapshot(&copy)?;
    put(&log, "de")?;
    log.close()?;
    let reader = reader(&path)?;
    let mut subscription = reader.subscribe(Offset(0));
    assert_eq!(drain(&reader, &mut subscription), "abcde");
    fs::rename(&path, old).unwrap();
    fs::rename(copy, &path).unwrap();
    put(&Log::open(&path, options(2))?, "XYZ")?;
    assert_eq!(drain(&reader, &mut subscription), "<cut 3>XYZ");
    Ok(())
}

#[test]
fn other_removals_are_no_truncation() -> Result<()> {
    let removals: [fn(&Log) -> Result<()>; 3] = [
        |log| log.redact(Offset(2)).map(drop),
        |log| log.compact(&Compaction::new()).map(drop),
        |log| log.truncate_before(Offset(3)),
    ];
    for remove in removals {
        let (directory, log) = log_of("", 3)?;
        let keyed = |letter| NewRecord::new(letter).key("k");
        log.append_batch(["a", "b", "c"].map(keyed))?;
        let reader = reader(&directory)?;
        let (mut subscription, mut scan) = (reader.subscribe(Offset(0)), reader.scan(Offset(0)..));
        assert_eq!(drain(&reader, &mut subscription), "abc");
        assert_eq!(text(scan.by_ref().take(3)), "abc");
        log.append(keyed("d"))?;
        remove(&log)?;
        assert_eq!(drain(&reader, &mut subscription), "d");
        assert_eq!(text(scan), "d");
    }
    Ok(())
}

#[test]
fn a_subscription_past_the_end_begins_with_a_truncation() -> Result<()> {
    let (directory, log) = log_of("abc", 100)?;
    let logs = [log.clone(), reader(&directory)?];
    let subscriptions = logs.each_ref().map(|log| {
        let mut moved = log.subscribe(Offset(0));
        moved.seek(Offset(5));
        [log.subscribe(Offset(5)), moved]
    });
    put(&log, "XYZ")?;
    // An offset that only the reader's outdated view lacks is fine.
    assert_eq!(drain(&logs[1], &mut logs[1].subscribe(Offset(5))), "Z");
    for (log, subscriptions) in logs.iter().zip(subscriptions) {
        for mut subscription in subscriptions {
            assert_eq!(drain(log, &mut subscription), "<cut 3>XYZ");
        }
    }
    Ok(())
}

#[test]
fn seeking_backwards_does_not_hide_a_truncation() -> Result<()> {
    let (directory, log) = log_of("abcd", 100)?;
    let logs = [log.clone(), reader(&directory)?];
    let subscriptions = logs.each_ref().map(|log| log.subscribe(Offset(4)));
    log.truncate_after(Offset(0))?;
    put(&log, "XYZ")?;
    for (log, mut subscription) in logs.iter().zip(subscriptions) {
        subscription.seek(Offset(3));
        assert_eq!(drain(log, &mut subscription), "<cut 1>XYZ");
    }
    Ok(())
}

#[test]
fn only_a_scan_without_a_start_skips_removed_records() -> Result<()> {
    let (directory, log) = log_of("abcdef", 2)?;
    let logs = [log.clone(), reader(&directory)?];
    let scans = logs.each_ref().map(|log| {
        let mut scans = [log.scan(Offset(1)..), log.scan(..)];
        scans.iter_mut().for_each(|it| drop(it.next()));
        (scans, log.scan_from_time(0).unwrap())
    });
    log.truncate_before(Offset(4))?;
    for (log, ([from_one, open], by_time)) in logs.iter().zip(scans) {
        log.refresh()?;
        assert_eq!([text(from_one), text(open)], ["<lowest 4>", "ef"]);
        assert_eq!(text(by_time), "<lowest 4>");
        assert_eq!(text(log.scan(Offset(2)..)), "<lowest 4>");
        assert_eq!(text(log.scan(Offset(0)..Offset(2))), "<lowest 4>");
        assert_eq!(text(log.scan(Offset(2)..).rev()), "fe<lowest 4>");
        assert_eq!(text(log.scan(Offset(4)..).rev()), "fe");
        assert_eq!(text(log.scan(..Offset(5)).rev()), "e");
    }
    Ok(())
}

#[test]
fn a_scan_does_not_mix_truncated_records_with_their_successors() -> Result<()> {
    let (directory, log) = log_of("abcde", 100)?;
    let logs = [log.clone(), reader(&directory)?];
    let scans = logs.each_ref().map(|log| {
        let (mut forwards, mut backwards) = (log.scan(..), log.scan(..).rev());
        assert_eq!(text(forwards.by_ref().take(3)), "abc");
        assert_eq!(text(backwards.by_ref().take(1)), "e");
        (forwards, backwards)
    });
    log.truncate_after(Offset(0))?;
    put(&log, "WXYZ")?;
    for (log, (forwards, backwards)) in logs.iter().zip(scans) {
        log.refresh()?;
        // A read-only scan has too few checksums to know that "a" has stayed.
        for seen in [text(forwards), text(backwards)] {
            assert!(
                seen == "<cut 1>" || log.is_read_only() && seen == "<cut 0>",
                "{seen}"
            );
        }
    }
    Ok(())
}

#[test]
fn a_reader_sees_unsynced_records_only_if_it_asks_for_them() -> Result<()> {
    let (directory, log) = log_of("", 3)?;
    let written = Options::new().durability(Durability::Written);
    let (synced, all) = (
        reader(&directory)?,
        Log::open_read_only(&directory, written)?,
    );
    let mut subscription = synced.subscribe(Offset(0));
    // The index entry of a segment's first record is all zeros.
    log.append("a")?;
    log.append_with("b", Durability::Written)?;
    assert_eq!(drain(&synced, &mut subscription), "a");
    assert_eq!(text(reader(&directory)?.scan(..)), "a");
    assert!(matches!(
        synced.read(Offset(1)),
        Err(Error::OffsetOutOfRange { .. })
    ));
    assert_eq!(synced.read_batch(Offset(0), 1 << 20)?.count(), 1);
    all.refresh()?;
    assert_eq!(text(all.scan(..)), "ab");
    let copy = tempdir().unwrap();
    assert_eq!(synced.snapshot(&copy)?, Offset(0)..Offset(2));
    assert_eq!(synced.verify()?.segments[0].records, 2);
    put(&log, "cd")?;
    assert_eq!(drain(&synced, &mut subscription), "bcd");
    log.append_with("e", Durability::Written)?;
    log.close()?;
    assert_eq!(drain(&synced, &mut subscription), "e");
    Ok(())
}

#[test]
fn without_a_writer_a_reader_sees_the_records_that_the_index_has_lost() -> Result<()> {
    for index_bytes in [Some(0), Some(24), None] {
        let (directory, log) = log_of("abcd", 100)?;
        log.close()?;
        let index = directory.path().join("0.index");
        match index_bytes {
            Some(bytes) => fs::write(&index, &fs::read(&index).unwrap()[..bytes]).unwrap(),
            None => fs::remove_file(index).unwrap(),
        }
        let reader = reader(&directory)?;
        let mut subscription = reader.subscribe(Offset(0));
        assert_eq!(drain(&reader, &mut subscription), "abcd");
        let log = Log::open(&directory, options(100))?;
        log.append_with("e", Durability::Written)?;
        assert_eq!(drain(&reader, &mut subscription), "");
    }
    Ok(())
}

#[test]
fn the_stream_of_a_read_only_log_polls() -> Result<()> {
    let (directory, log) = log_of("", 100)?;
    let reader = reader(&directory)?;
    let mut stream = reader.subscribe(Offset(0)).into_stream();
    for letter in ["a", "b"] {
        let mut next = stream.next();
        let mut appending = None;
        // Append only once the stream is waiting.
        let found = block_on(std::future::poll_fn(|context| {
            let polled = std::pin::Pin::new(&mut next).poll(context);
            let log = log.clone();
            appending.get_or_insert_with(|| thread::spawn(move || log.append(letter)));
            polled
        }));
        assert_eq!(describe(found.unwrap()), letter);
        appending.unwrap().join().unwrap()?;
    }
    Ok(())
}
