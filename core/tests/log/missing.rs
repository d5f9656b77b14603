//! If the last store is cut short, its index still proves that the missing records existed. They are reported as
//! damage, and their offsets are not reused. An index that belongs to another store proves nothing.
#![allow(
    clippy::cast_possible_truncation,
    reason = "test data of small numbers"
)]

use std::ops::Range;

use proglog::{
    Damaged, Durability, Error, Log, NewRecord, Offset, Options, Result,
    storage::{Access, Backend, BackendFile, MemoryBackend},
    testing::{Fault, FaultBackend},
};

use super::hooked::{Hooked, Moment};

const RECORDS: u64 = 9;

fn options() -> Options {
    Options::new().clock(proglog::Clock::NONE)
}

/// Returns the store and the index of a closed log. Its records have different lengths, and the last three are a batch.
fn closed() -> Result<(Vec<u8>, Vec<u8>)> {
    let files = MemoryBackend::new();
    let log = Log::open_on(files.clone(), options())?;
    for n in 0..RECORDS - 3 {
        log.append(&value(n))?;
    }
    log.append_batch((RECORDS - 3..RECORDS).map(|n| NewRecord::new(leaked(n))))?;
    log.close()?;
    let bytes = |name| files.get(name).unwrap_or_default();
    Ok((bytes("0.store"), bytes("0.index")))
}

fn value(n: u64) -> Vec<u8> {
    vec![n as u8; 10 * n as usize]
}

fn leaked(n: u64) -> &'static [u8] {
    value(n).leak()
}

fn directory(store: &[u8], index: &[u8]) -> MemoryBackend {
    let files = MemoryBackend::new();
    files.insert("0.store", store);
    files.insert("0.index", index);
    files
}

/// Returns the position of each record according to the index.
fn positions(index: &[u8]) -> Vec<usize> {
    let position = |entry: &[u8]| u64::from_be_bytes(*entry.last_chunk().unwrap()) as usize;
    index.chunks(12).map(position).collect()
}

fn index_of(entries: impl IntoIterator<Item = (u32, u64)>) -> Vec<u8> {
    let bytes = |(offset, position): (u32, u64)| {
        let offset = offset.to_be_bytes().into_iter();
        offset.chain(position.to_be_bytes())
    };
    entries.into_iter().flat_map(bytes).collect()
}

/// Returns two versions of `index`: unchanged, and padded with zeros as after a kill.
fn padded(index: &[u8]) -> [Vec<u8>; 2] {
    [index.to_vec(), [index, &[0; 5000]].concat()]
}

/// Checks that the log has the offsets `all`, that those in `lost` are damaged, and that the others can be read.
fn assert_holds<B: Backend>(log: &Log<B>, all: Range<u64>, lost: &Range<u64>, what: &str) {
    assert_eq!(
        log.lowest_offset()..log.next_offset(),
        offsets(&all),
        "{what}"
    );
    for n in all {
        let read = log.read(Offset(n));
        let batch = log.read_batch(Offset(n), 1 << 20);
        if lost.contains(&n) {
            for error in [read.err(), batch.err()] {
                let Some(Error::Corrupt { offset, .. }) = error else {
                    panic!("{what}: record {n} is lost, but reading it gave {error:?}")
                };
                assert_eq!(offset, Offset(n), "{what}");
            }
        } else if n < RECORDS {
            assert_eq!(read.unwrap().value(), value(n), "{what}");
        } else {
            assert_eq!(read.unwrap().value(), b"after", "{what}");
        }
    }
    let report = log.verify().unwrap();
    let damage: Vec<_> = report
        .damage()
        .flat_map(|damage| damage.first.0..=damage.last.0)
        .collect();
    assert_eq!(damage, lost.clone().collect::<Vec<_>>(), "{what}");
    // Allow a torn tail only if it is all zeros, because some tests overwrite the lost records with zeros.
    assert!(report.torn_tail().is_none_or(|tail| tail.zeros), "{what}");
}

fn offsets(range: &Range<u64>) -> Range<Offset> {
    Offset(range.start)..Offset(range.end)
}

/// Opens the log read-only and for writing, several times. Each time, the lost records must be reported, and no offset
/// may be used twice.
fn tells_what_is_lost(files: &MemoryBackend, lost: &Range<u64>, what: &str) -> Result<()> {
    let (store, index) = (files.get("0.store"), files.get("0.index"));
    let log = Log::open_read_only_on(files.clone(), options())?;
    assert_holds(&log, 0..RECORDS, lost, what);
    assert!(!log.recovery_report().is_sound(), "{what}");
    drop(log);
    assert_eq!(
        (files.get("0.store"), &files.get("0.index")),
        (store.clone(), &index),
        "{what}"
    );

    // Open the log twice without closing it, as if the process was killed.
    for _ in 0..2 {
        std::mem::forget(Log::open_on(files.clone(), options())?);
    }
    let mut next = RECORDS;
    for _ in 0..2 {
        let log = Log::open_on(files.clone(), options())?;
        assert_eq!(log.append("after")?, Offset(next), "{what}");
        next += 1;
        assert_holds(&log, 0..next, lost, what);
        let found = log.scan(..).filter(Result::is_ok).count() as u64;
        assert_eq!(found, next - (lost.end - lost.start), "{what}");
        assert_eq!(
            log.scan(..).rev().filter(Result::is_ok).count() as u64,
            found,
            "{what}"
        );
        log.close()?;
    }
    assert_eq!(files.list().unwrap().len(), 4, "{what}: one more segment");
    assert_eq!(files.get("0.store"), store, "{what}");
    let log = Log::open_read_only_on(files.clone(), options())?;
    assert_holds(&log, 0..next, lost, what);
    Ok(())
}

#[test]
fn a_store_that_was_cut_between_two_records_is_damaged() -> Result<()> {
    let (store, index) = closed()?;
    for (first, &end) in positions(&index).iter().enumerate() {
        for index in padded(&index) {
            let what = format!("{first} records left, an index of {} bytes", index.len());
            let files = directory(&store[..end], &index);
            tells_what_is_lost(&files, &(first as u64..RECORDS), &what)?;
            let log = Log::open_read_only_on(directory(&store[..end], &index), options())?;
            assert!(
                matches!(
                    log.read(Offset(RECORDS - 1)),
                    Err(Error::Corrupt {
                        reason: Damaged::Missing,
                        segment: Offset(0),
                        ..
                    })
                ),
                "{what}"
            );
        }
    }
    Ok(())
}

/// The index has entries for the record that was cut and for all records after it. So all of them are damage.
#[test]
fn a_store_that_was_cut_within_a_record_is_damaged_from_there_to_the_last_entry() -> Result<()> {
    let (store, index) = closed()?;
    let positions = positions(&index);
    let within = |length: &usize| !positions.contains(length);
    for length in (0..store.len()).filter(within).step_by(3) {
        let first = positions.partition_point(|&position| position <= length) as u64 - 1;
        for index in padded(&index) {
            // Cut the store, or replace the end of it by zeros.
            let zeros = [&store[..length], &[0; 40]].concat();
            for store in [&store[..length], &zeros] {
                let what = format!("{length} of {} bytes", store.len());
                let files = directory(store, &index);
                let log = Log::open_read_only_on(files.clone(), options())?;
                assert_holds(&log, 0..RECORDS, &(first..RECORDS), &what);
                drop(log);
                for next in RECORDS..RECORDS + 2 {
                    let log = Log::open_on(files.clone(), options())?;
                    assert_eq!(log.append("after")?, Offset(next), "{what}");
                    assert_holds(&log, 0..next + 1, &(first..RECORDS), &what);
                    log.close()?;
                }
            }
        }
    }
    Ok(())
}

#[test]
fn a_damaged_record_before_the_cut_is_no_reason_to_doubt_the_index() -> Result<()> {
    let (mut store, index) = closed()?;
    let positions = positions(&index);
    // Damage two adjacent records, so that only the index knows where the second one starts.
    store[positions[2]..positions[4]].fill(0xa5);
    for remade in [false, true] {
        let files = directory(&store, &index);
        if remade {
            files.insert("0.index", []);
            Log::open_on(files.clone(), options())?.close()?;
            assert_ne!(files.get("0.index"), Some(index.clone()));
        }
        files.insert("0.store", &store[..positions[6]]);
        let log = Log::open_on(files, options())?;
        assert_eq!(log.append("after")?, Offset(RECORDS));
        let damage: Vec<_> = log
            .verify()?
            .damage()
            .map(|d| (d.first.0, d.last.0))
            .collect();
        assert_eq!(damage, [(2, 3), (6, RECORDS - 1)]);
        assert_eq!(log.read(Offset(5))?.value(), value(5));
    }
    // Cut the store where the damage begins. In a rebuilt index, the entries of all damaged records have this position.
    let files = directory(&store, &[]);
    Log::open_on(files.clone(), options())?.close()?;
    files.insert("0.store", &store[..positions[2]]);
    let log = Log::open_on(files, options())?;
    assert_eq!(log.append("after")?, Offset(RECORDS));
    Ok(())
}

#[test]
fn an_index_that_is_not_the_stores_vouches_for_nothing_past_its_end() -> Result<()> {
    let (store, sound) = closed()?;
    let starts: Vec<u64> = positions(&sound).iter().map(|&at| at as u64).collect();
    let end = starts[5];
    let entries = |change: &dyn Fn(u32, u64) -> (u32, u64)| {
        index_of(
            (0..)
                .zip(starts.iter().copied())
                .map(|(n, at)| change(n, at)),
        )
    };
    let with = |more: &[(u32, u64)]| [&sound[..60], &index_of(more.iter().copied())].concat();
    let mut flipped = sound.clone();
    flipped[12 * 2 + 11] ^= 1;
    let lies = [
        (
            "has entries only for records in the store",
            sound[..60].to_vec(),
        ),
        ("has no entries", Vec::new()),
        ("has only zeros", vec![0; 108]),
        ("has only ones", vec![0xff; 108]),
        (
            "is text",
            b"this file is no index at all, but long enough to be one".to_vec(),
        ),
        (
            "has a wrong bit in the entry of an existing record",
            flipped,
        ),
        (
            "has positions that are off by one",
            entries(&|n, at| (n, at + u64::from(n > 0))),
        ),
        (
            "begins at another position",
            entries(&|n, at| (n, at + end)),
        ),
        ("has wrong offsets", entries(&|n, at| (n + 1, at))),
        ("has position 0 in all entries", entries(&|n, _| (n, 0))),
        (
            "has the position of the store's end in all entries",
            entries(&|n, _| (n, end)),
        ),
        (
            "has the highest position in all entries",
            entries(&|n, _| (n, u64::MAX)),
        ),
        ("goes on past the end", with(&[(5, end + 1)])),
        (
            "goes on far past the end",
            with(&[(5, 1 << 40), (6, (1 << 40) + 40)]),
        ),
        ("goes on before the end", with(&[(5, end - 8)])),
        ("goes on with a gap", with(&[(6, end)])),
        ("goes on with zeros", with(&[(0, 0), (0, 0)])),
        (
            "goes on after zeros",
            with(&[(0, 0), (6, starts[6]), (7, starts[7])]),
        ),
    ];
    for (what, index) in lies {
        for index in padded(&index) {
            let files = directory(&store[..end as usize], &index);
            let log = Log::open_read_only_on(files.clone(), options())?;
            assert!(
                log.recovery_report().is_sound() && log.verify()?.is_sound(),
                "{what}"
            );
            assert_eq!(log.next_offset(), Offset(5), "{what}");
            drop(log);
            let log = Log::open_on(files.clone(), options())?;
            assert_eq!(log.append("after")?, Offset(5), "{what}");
            assert!(log.verify()?.is_sound(), "{what}");
            log.close()?;
            assert_eq!(files.list().unwrap().len(), 2, "{what}");
        }
    }
    Ok(())
}

/// The store ends with a damaged record and an incomplete batch, which is a torn tail. Any index entries for the batch
/// have wrong positions, so they do not prove that its records were synced. Their offsets may be reused.
#[test]
fn an_index_that_is_wrong_about_a_torn_tail_vouches_for_nothing_after_it() -> Result<()> {
    let (mut store, sound) = closed()?;
    let starts = positions(&sound);
    store[starts[5] + 20] ^= 1;
    store.truncate(starts[8] + 4);
    let far = 1 << 40;
    for more in [vec![], vec![(6, far)], vec![(6, far), (7, far + 40)]] {
        for index in padded(&[&sound[..12 * 6], &index_of(more.clone())].concat()) {
            let files = directory(&store, &index);
            let log = Log::open_read_only_on(files.clone(), options())?;
            let report = log.recovery_report();
            let damage: Vec<_> = report.damage().map(|d| (d.first.0, d.last.0)).collect();
            assert_eq!(damage, [(5, 5)], "{more:?}");
            let tail = report
                .torn_tail()
                .expect("the incomplete batch is a torn tail");
            assert_eq!((tail.position, tail.records), (starts[6] as u64, 2));
            assert_eq!(log.next_offset(), Offset(6), "{more:?}");
            drop(log);
            let log = Log::open_on(files, options())?;
            assert_eq!(log.append("after")?, Offset(6), "{more:?}");
        }
    }
    Ok(())
}

/// Only the index entries before the first invalid one count as proof that a record existed.
#[test]
fn the_leading_entries_vouch_and_no_others() -> Result<()> {
    let (store, sound) = closed()?;
    let starts = positions(&sound);
    let end = starts[5];
    let next = starts[6] as u64;
    let with =
        |entry: (u32, u64)| [&sound[..12 * 7], &index_of([entry]), &sound[12 * 8..]].concat();
    let cases = [
        ("zeros", with((0, 0))),
        ("another offset", with((8, starts[7] as u64))),
        ("a lower position", with((7, next - 1))),
        (
            "a position that leaves no room for a record",
            with((7, next + 7)),
        ),
        (
            "a position that is further away than the longest record",
            with((7, next + (1 << 30) + 9)),
        ),
        ("the highest position", with((7, u64::MAX))),
        ("a part of an entry", sound[..12 * 7 + 5].to_vec()),
    ];
    for (what, index) in cases {
        let files = directory(&store[..end], &index);
        let log = Log::open_on(files, options())?;
        assert_eq!(log.append("after")?, Offset(7), "{what}");
        let damage: Vec<_> = log
            .verify()?
            .damage()
            .map(|d| (d.first.0, d.last.0))
            .collect();
        assert_eq!(damage, [(5, 6)], "{what}");
    }
    Ok(())
}

#[test]
fn a_lone_entry_of_zeros_vouches_only_where_no_space_was_prepared() -> Result<()> {
    for (bytes, lost) in [
        (0, 0),
        (5, 0),
        (12, 1),
        (24, 1),
        (25, 0),
        (36, 0),
        (1024, 0),
    ] {
        let log = Log::open_on(directory(&[], &vec![0; bytes]), options())?;
        assert_eq!(log.append("after")?, Offset(lost), "{bytes} bytes");
        assert_eq!(log.verify()?.is_sound(), lost == 0, "{bytes} bytes");
    }
    Ok(())
}

/// The book's program writes its index to mapped memory at once, but collects up to 4 KiB of records in a buffer before
/// it writes them to the store. So if it is killed, the index has entries for records that the store does not have, and
/// zeros after them. These records had been acknowledged, so they are reported as lost.
#[test]
fn what_the_books_program_had_in_its_buffer_is_told_as_lost() -> Result<()> {
    let (mut store, mut starts) = (Vec::new(), Vec::new());
    for n in 0_u8..200 {
        starts.push((u32::from(n), store.len() as u64));
        let mut record = vec![0x0a, 50];
        record.extend([n; 50]);
        match n {
            0 => {}
            1..128 => record.extend([0x10, n]),
            _ => record.extend([0x10, n, 1]),
        }
        store.extend((record.len() as u64).to_be_bytes());
        store.extend(record);
    }
    let mut index = index_of(starts.iter().copied());
    index.resize(1 << 20, 0);
    for flushed in [0, 4096, 8192] {
        let whole = starts.iter().filter(|&&(_, at)| at + 62 < flushed).count() as u64;
        let files = directory(&store[..flushed as usize], &index);
        for more in 0..3 {
            let log = Log::open_on(files.clone(), options())?;
            assert_eq!(log.append("after")?, Offset(200 + more), "{flushed}");
            let damage: Vec<_> = log
                .verify()?
                .damage()
                .map(|d| (d.first.0, d.last.0))
                .collect();
            let lost = damage.iter().flat_map(|&(first, last)| first..=last);
            assert!(lost.eq(whole..200), "{flushed} bytes: {damage:?}");
            for n in 0..whole {
                assert_eq!(log.read(Offset(n))?.value(), [n as u8; 50]);
            }
            std::mem::forget(log);
        }
        assert_eq!(
            files.list().unwrap(),
            ["0.index", "0.store", "200.index", "200.store"]
        );
    }
    Ok(())
}

/// The index has entries for a million records, and the store is empty. Opening the log may take time and memory only
/// in proportion to the size of the index.
#[test]
fn a_long_lie_is_paid_for_in_bytes_of_the_index() -> Result<()> {
    let records = 1_000_000;
    let index = index_of((0..records).map(|n| (n, 10 * u64::from(n))));
    let files = directory(&[], &index);
    let started = std::time::Instant::now();
    let log = Log::open_on(files.clone(), options())?;
    assert_eq!(log.append("after")?, Offset(u64::from(records)));
    assert_eq!(
        log.scan(..).count(),
        2,
        "one error for all missing records, and one record"
    );
    println!("{:?}", started.elapsed());
    assert_eq!(files.get("0.index").map(|now| now == index), Some(true));
    Ok(())
}

#[test]
fn missing_records_can_be_truncated() -> Result<()> {
    let (store, index) = closed()?;
    let cut = &store[..positions(&index)[5]];
    for last in 0..RECORDS {
        let files = directory(cut, &index);
        let log = Log::open_on(files.clone(), options())?;
        log.append("goes")?;
        log.truncate_after(Offset(last))?;
        let lost = 5..(last + 1).max(5);
        assert_holds(&log, 0..last + 1, &lost, &format!("after {last}"));
        assert_eq!(log.append("instead")?, Offset(last + 1));
        std::mem::forget(log);
        let log = Log::open_on(files.clone(), options())?;
        assert_eq!(log.read(Offset(last + 1))?.value(), b"instead");
        assert_eq!(log.verify()?.is_sound(), lost.is_empty(), "after {last}");
        if !lost.is_empty() {
            assert_eq!(files.get("0.store").as_deref(), Some(cut), "after {last}");
        }
    }
    let log = Log::open_on(directory(cut, &index), options())?;
    log.truncate_before(Offset(RECORDS))?;
    assert!(log.verify()?.is_sound());
    assert_eq!(log.append("after")?, Offset(RECORDS));
    Ok(())
}

/// Crashes at every file operation of an open, an append and a truncation. Records that were already missing must still
/// be reported as lost afterwards.
#[test]
fn no_crash_gives_their_offsets_again() -> Result<()> {
    let mut states = 0;
    for padding in [0, 600] {
        for stop in 0.. {
            let disk = FaultBackend::new();
            let log = Log::open_on(disk.clone(), options())?;
            for n in 0..60 {
                log.append_with(&value(n % 9), Durability::Written)?;
            }
            log.close()?;
            let index = disk.open("0.index", Access::Write).unwrap();
            let mut entry = [0; 12];
            index.read_at(&mut entry, 12 * 40).unwrap();
            index.set_len(12 * 60 + padding).unwrap();
            index.sync().unwrap();
            let store = disk.open("0.store", Access::Write).unwrap();
            let end = u64::from_be_bytes(*entry.last_chunk().unwrap());
            store.set_len(end).unwrap();
            store.sync().unwrap();

            let failing = disk.operations() + stop;
            disk.fail(failing, Fault::Half);
            let stopped = (|| {
                let log = Log::open_on(disk.clone(), options())?;
                log.append("after")?;
                log.truncate_after(Offset(50))
            })();
            for state in disk.power_cuts(40, stop).chain([disk.killed()]) {
                let log = Log::open_on(state, options())?;
                let next = log.next_offset().0;
                assert!((51..=61).contains(&next), "{stop}: {next}");
                assert!(stopped.is_err() || next == 51, "{stop}: {next}");
                let damage = log.verify()?;
                let first = damage.damage().next().map(|damage| damage.first);
                assert_eq!(first, Some(Offset(40)), "{stop}: {damage:?}");
                assert_eq!(log.append("again")?, Offset(next));
                states += 1;
            }
            // The log tolerates some failed operations, so success alone does not end the loop. Stop only when the
            // calls finish before the injected fault.
            if stopped.is_ok() && disk.operations() <= failing {
                let store = disk.get("0.store").map(|store| store.len() as u64);
                assert_eq!(store, Some(end), "the truncation must not extend the store");
                break;
            }
        }
    }
    println!("{states} states");
    assert!(states > 30, "{states}");
    Ok(())
}

/// Wraps `files` in a backend for a reader. To simulate a concurrent writer, the backend runs `change` after
/// `operations` file operations. Also returns the `Moment` that counts them.
fn beside(
    files: MemoryBackend,
    operations: u64,
    change: impl FnOnce() + Send + 'static,
) -> (Hooked, Moment) {
    let moment = Moment::default();
    moment.set(operations, change);
    let passing = moment.clone();
    let hooked = Hooked::new(files, move |operation, _, _| {
        let reads = ["list", "open to read", "len", "read", "is removed"];
        assert!(
            reads.contains(&operation),
            "it only reads, but: {operation}"
        );
        passing.pass();
    });
    (hooked, moment)
}

/// A change that a writer makes to its log.
type Act = fn(&Log<MemoryBackend>) -> Result<()>;

const ACTS: [Act; 5] = [
    |log| log.append_batch(["more", "and more"]).map(drop),
    |log| log.truncate_after(Offset(2)),
    |log| {
        log.truncate_after(Offset(2))?;
        log.append("instead").map(drop)
    },
    Log::reset,
    |log| {
        log.reset()?;
        log.append("anew").map(drop)
    },
];

/// A reader reads the index before the store, and checks that they match. So a concurrent writer can never make it
/// report records as missing from the store.
#[test]
fn a_reader_beside_a_writer_misses_nothing() -> Result<()> {
    for (number, act) in ACTS.into_iter().enumerate() {
        for moment in 0.. {
            let files = MemoryBackend::new();
            let log = Log::open_on(files.clone(), options())?;
            for n in 0..6 {
                log.append(&value(n))?;
            }
            // This record gets no index entry yet, so the segment has to be scanned.
            log.append_with("written", Durability::Written)?;
            let (files, changes) = beside(files, moment, move || {
                act(&log).unwrap();
                std::mem::forget(log);
            });
            let what = format!("act {number} at moment {moment}");
            let reader = Log::open_read_only_on(files, options())?;
            assert!(reader.recovery_report().is_sound(), "{what}");
            let report = reader.verify()?;
            assert!(report.is_sound(), "{what}: {report:?}");
            reader.refresh()?;
            assert!(reader.verify()?.is_sound(), "{what}");
            for record in reader.scan(..) {
                record?;
            }
            if !changes.is_over() {
                assert!(moment > 20, "{what}");
                break;
            }
        }
    }
    Ok(())
}

/// The book's program writes index entries some time before it writes their records. A reader must find the records
/// once they are written.
#[test]
fn what_was_missing_is_found_when_it_is_there() -> Result<()> {
    let (store, index) = closed()?;
    let end = positions(&index)[4];
    let files = directory(&store[..end], &index);
    let reader = Log::open_read_only_on(files.clone(), options())?;
    assert_holds(&reader, 0..RECORDS, &(4..RECORDS), "cut");
    reader.refresh()?;
    assert_holds(&reader, 0..RECORDS, &(4..RECORDS), "refreshed");
    let file = files.open("0.store", Access::Write).unwrap();
    file.write_at(&store[end..], end as u64).unwrap();
    reader.refresh()?;
    assert_holds(&reader, 0..RECORDS, &(0..0), "whole");
    Ok(())
}
