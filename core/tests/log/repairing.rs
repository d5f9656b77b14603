//! Tests repairs: after each flipped bit, and with a crash at each step of the repair.
#![allow(
    clippy::cast_possible_truncation,
    reason = "test data of small numbers"
)]

use std::{collections::BTreeMap, time::Duration};

use proglog::{
    Clock, Damaged, Error, GapCause, Log, NewRecord, Offset, Options, Result,
    maintain::{Compaction, Repair},
    storage::{Access, Backend, BackendFile, MemoryBackend},
    testing::{Fault, FaultBackend},
};

fn options() -> Options {
    Options::new().segment_bytes_max(200).clock(Clock::NONE)
}

type Files = BTreeMap<String, Vec<u8>>;

fn files<B: Backend>(backend: &B) -> Files {
    let names = backend.list().unwrap();
    let read = |name: String| {
        let file = backend.open(&name, Access::Read).unwrap();
        let mut bytes = vec![0; file.len().unwrap() as usize];
        let mut read = 0;
        while read < bytes.len() {
            read += file.read_at(&mut bytes[read..], read as u64).unwrap();
        }
        (name, bytes)
    };
    names.into_iter().map(read).collect()
}

/// Writes the files to stable storage.
fn put<B: Backend>(backend: &B, files: &Files) {
    for (name, bytes) in files {
        let file = backend.open(name, Access::Create).unwrap();
        file.write_at(bytes, 0).unwrap();
        file.sync().unwrap();
    }
    backend.sync_directory().unwrap();
}

fn memory(files: &Files) -> MemoryBackend {
    let backend = MemoryBackend::new();
    put(&backend, files);
    backend
}

/// The result of reading an offset.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Held {
    Frame(Vec<u8>),
    Gap(GapCause),
}

/// Reads every offset of a log. Panics if the log is damaged.
fn held<B: Backend>(backend: B) -> BTreeMap<u64, Held> {
    let log = Log::open_read_only_on(backend, options()).unwrap();
    assert!(log.verify().unwrap().is_sound());
    let offsets = log.lowest_offset().0..log.next_offset().0;
    offsets
        .map(|offset| match log.read(Offset(offset)) {
            Ok(record) => (offset, Held::Frame(record.frame().to_vec())),
            Err(Error::Gap { cause, .. }) => (offset, Held::Gap(cause)),
            Err(error) => panic!("{offset}: {error}"),
        })
        .collect()
}

/// Returns the files of a log with batches, keys, compacted records and skipped offsets.
fn written() -> Result<Files> {
    let backend = MemoryBackend::new();
    let log = Log::open_on(backend.clone(), options())?;
    for round in 0..6 {
        let value = format!("value {round}");
        log.append(NewRecord::new(&value).key("often"))?;
        log.append_batch([NewRecord::new(&value).key("also"), NewRecord::new("stays")])?;
        log.append(&value)?;
    }
    log.compact(&Compaction::new().tombstones_kept(Duration::ZERO))?;
    log.skip_to(Offset(40))?;
    log.append("forty")?;
    log.append_batch(["one", "two"])?;
    assert!(log.segments().len() > 4, "{:?}", log.segments());
    assert!(log.verify()?.gaps().compacted > 3);
    log.close()?;
    Ok(files(&backend))
}

#[test]
fn each_flipped_bit_loses_its_own_record_and_no_other() -> Result<()> {
    let sound = written()?;
    let before = held(memory(&sound));
    let log = Log::open_read_only_on(memory(&sound), options())?;
    let places: Vec<(u64, u64, u64)> = before
        .keys()
        .map(|&offset| {
            let place = log.locate(Offset(offset)).unwrap();
            (offset, place.segment.0, place.position)
        })
        .collect();
    let mut lost_gaps = 0;
    for (name, bytes) in sound.iter().filter(|(name, _)| name.ends_with(".store")) {
        let base: u64 = name.strip_suffix(".store").unwrap().parse().unwrap();
        for bit in 0..bytes.len() * 8 {
            let at = (bit / 8) as u64;
            let what = format!("bit {bit} of {name}");
            let in_store = places.iter().filter(|place| place.1 == base);
            let start = in_store.clone().filter(|place| place.2 <= at);
            let start = start.map(|place| place.2).max().unwrap();
            let own = in_store.filter(|place| place.2 == start);
            let own: Vec<u64> = own.map(|place| place.0).collect();

            let mut files_now = sound.clone();
            files_now.get_mut(name).unwrap()[bit / 8] ^= 1 << (bit % 8);
            let backend = memory(&files_now);
            let log = Log::open_read_only_on(backend.clone(), options())?;
            assert!(!log.verify()?.is_sound(), "{what}");
            let repair = Log::repair_on(backend.clone(), options())?;
            let told = repair
                .lost
                .iter()
                .flat_map(|lost| lost.first.0..=lost.last.0);
            assert_eq!(told.collect::<Vec<_>>(), own, "{what}: {repair:?}");
            let mut expected = before.clone();
            for offset in &own {
                let was = expected.insert(*offset, Held::Gap(GapCause::Lost)).unwrap();
                lost_gaps += u64::from(matches!(was, Held::Gap(_)));
            }
            assert_eq!(held(backend.clone()), expected, "{what}");
            // Only the damaged frame is kept, at its position.
            let end = places
                .iter()
                .filter(|place| place.1 == base && place.2 > at);
            let end = end.map(|place| place.2 as usize).min();
            let mut kept = files_now[name][..end.unwrap_or(bytes.len())].to_vec();
            kept[..start as usize].fill(0);
            assert_eq!(
                backend.get(&format!("{name}.damaged-1")),
                Some(kept),
                "{what}"
            );
            for (other, bytes) in sound.iter().filter(|(other, _)| *other != name) {
                if other.ends_with(".store") {
                    assert_eq!(backend.get(other).as_ref(), Some(bytes), "{what}: {other}");
                }
            }
        }
    }
    assert!(lost_gaps > 0);
    Ok(())
}

/// Returns three variants of the files, each with several kinds of damage.
fn damaged() -> Result<[Files; 3]> {
    let mut files_now = written()?;
    let stores: Vec<String> = {
        let names = files_now.keys().filter(|name| name.ends_with(".store"));
        let mut bases: Vec<u64> = names
            .map(|name| name.strip_suffix(".store").unwrap().parse().unwrap())
            .collect();
        bases.sort_unstable();
        bases.iter().map(|base| format!("{base}.store")).collect()
    };
    files_now.remove(&stores[1]);
    files_now.get_mut(&stores[2]).unwrap()[40] ^= 1;
    let cut = files_now.get_mut(&stores[3]).unwrap();
    cut.truncate(cut.len() - 5);
    let last = stores.last().unwrap();
    let mut last_torn = files_now.clone();
    last_torn.get_mut(last).unwrap().extend_from_slice(b"torn");
    let mut last_flipped = last_torn.clone();
    last_flipped.get_mut(last).unwrap()[30] ^= 4;
    let mut last_cut = files_now;
    let cut = last_cut.get_mut(last).unwrap();
    cut.truncate(cut.len() - 3);
    Ok([last_torn, last_flipped, last_cut])
}

#[test]
fn a_crash_at_any_step_leaves_what_can_be_repaired_and_keeps_all_bytes() -> Result<()> {
    let mut states = 0;
    for damaged in damaged()? {
        let whole = memory(&damaged);
        let repair = Log::repair_on(whole.clone(), options())?;
        assert!(
            repair.rewritten.len() >= 3 || repair.set_aside.len() == 1,
            "{repair:?}"
        );
        assert!(!repair.made.is_empty(), "{repair:?}");
        let mut kept = files(&whole);
        kept.retain(|name, _| name.contains(".damaged-"));
        assert!(kept.len() >= 2, "{repair:?}");
        let expected = held(whole);
        for step in 0.. {
            for fault in [Fault::Error, Fault::Half, Fault::Full] {
                let disk = FaultBackend::new();
                put(&disk, &damaged);
                disk.fail(disk.operations() + step, fault);
                let done = Log::repair_on(disk.clone(), options());
                disk.heal();
                let what = format!("step {step}, {fault:?}: {done:?}");
                check_crashed(&disk.killed(), &kept, &expected, &what);
                for cut in disk.power_cuts(40, step) {
                    check_crashed(&cut, &kept, &expected, &what);
                    states += 1;
                }
            }
            let disk = FaultBackend::new();
            put(&disk, &damaged);
            let before = disk.operations();
            Log::repair_on(disk.clone(), options())?;
            if before + step > disk.operations() {
                break;
            }
        }
    }
    assert!(states > 1000, "{states}");
    Ok(())
}

/// `kept` has the files with the removed bytes after a repair without a crash.
fn check_crashed(disk: &FaultBackend, kept: &Files, expected: &BTreeMap<u64, Held>, what: &str) {
    let again: Result<Repair> = Log::repair_on(disk.clone(), options());
    let again = again.unwrap_or_else(|error| panic!("{error}; {what}"));
    assert_eq!(&held(disk.clone()), expected, "{again:?}; {what}");
    let now = files(disk);
    for (name, bytes) in kept {
        let stem = name.trim_end_matches(|it: char| it.is_ascii_digit());
        let is_kept = (now.iter()).any(|(other, now)| other.starts_with(stem) && now == bytes);
        assert!(
            is_kept,
            "the bytes of {name} were not kept; {again:?}; {what}"
        );
    }
    assert!(
        Log::repair_on(disk.clone(), options()).unwrap().is_empty(),
        "{what}"
    );
}

/// The last record's length is damaged, and points into the preallocated zeros after it. Once the repair has cut off
/// the zeros, the length points past the end of the store, which is a different error. The repair must report the
/// original error.
#[test]
fn what_is_lost_is_told_for_the_reason_it_was_found_for() -> Result<()> {
    let backend = MemoryBackend::new();
    let log = Log::open_on(backend.clone(), options())?;
    for _ in 0..3 {
        log.append("a record")?;
    }
    let at = log.locate(Offset(2))?.position as usize;
    log.close()?;
    let mut store = backend.get("0.store").unwrap();
    store.resize(150, 0);
    store[at + 7] += 20;
    store[at + 8] = 0xff;
    backend.insert("0.store", store);
    let plan = Log::plan_repair_on(backend.clone(), options())?;
    let repair = Log::repair_on(backend, options())?;
    for told in [plan, repair] {
        let lost: Vec<_> = told.lost.iter().map(|l| (l.first, l.reason)).collect();
        assert_eq!(lost, [(Offset(2), Damaged::Malformed)]);
    }
    Ok(())
}

/// A repair trims the prepared space off the last store before it looks for the records after the damage.
#[test]
fn the_plan_is_right_if_a_byte_was_cut_out_before_prepared_space() -> Result<()> {
    let backend = MemoryBackend::new();
    let log = Log::open_on(backend.clone(), Options::new().clock(Clock::NONE))?;
    for _ in 0..26 {
        log.append("")?;
    }
    log.close()?;
    let sound = files(&backend);
    let summary = |repair: &Repair| {
        let lost = repair.lost.iter().map(|it| {
            let bytes = it.bytes.as_ref().map(|kept| (kept.position, kept.bytes));
            (it.first, it.last, it.reason, bytes)
        });
        let set_aside = repair.set_aside.iter();
        let set_aside = set_aside.map(|it| (it.reason, it.bytes.position, it.bytes.bytes));
        (lost.collect::<Vec<_>>(), set_aside.collect::<Vec<_>>())
    };
    for at in 0..sound["0.store"].len() {
        let mut store = sound["0.store"].clone();
        store.remove(at);
        // A length that has moved by one byte can end in these zeros.
        store.resize(4096, 0);
        let backend = memory(&sound);
        backend.insert("0.store", store);
        let plan = Log::plan_repair_on(backend.clone(), options())?;
        let repair = Log::repair_on(backend, options())?;
        assert_eq!(summary(&plan), summary(&repair), "without byte {at}");
    }
    Ok(())
}

#[test]
fn a_repair_with_nothing_to_do_changes_nothing() -> Result<()> {
    let backend = memory(&written()?);
    // Damage the last record. The repair replaces it by a gap, so the log then ends with a gap.
    let log = Log::open_on(backend.clone(), options())?;
    log.append("to be damaged")?;
    log.close()?;
    let mut before = files(&backend);
    let last = before
        .keys()
        .filter_map(|name| name.strip_suffix(".store")?.parse::<u64>().ok());
    let last = format!("{}.store", last.max().unwrap());
    let store = before.get_mut(&last).unwrap();
    *store.last_mut().unwrap() ^= 1;
    let backend = memory(&before);
    assert_eq!(
        Log::repair_on(backend.clone(), options())?.offsets_lost(),
        1
    );
    let repaired = files(&backend);
    for _ in 0..2 {
        assert!(Log::repair_on(backend.clone(), options())?.is_empty());
        assert_eq!(files(&backend), repaired);
    }
    Ok(())
}

#[cfg(unix)]
#[test]
fn a_directory_in_the_way_of_a_kept_store_is_passed_over() -> Result<()> {
    let root = tempfile::tempdir().unwrap();
    let directory = root.path();
    let log = Log::open(directory, options())?;
    log.append_batch(["a", "b", "c"])?;
    log.close()?;
    let store = directory.join("0.store");
    let mut bytes = std::fs::read(&store).unwrap();
    let in_b = bytes.len() / 2;
    bytes[in_b] ^= 1;
    std::fs::write(&store, bytes).unwrap();
    std::fs::create_dir_all(directory.join("0.store.damaged-1/within")).unwrap();
    let in_the_way = directory.join("0.store.rewritten");
    std::fs::create_dir(&in_the_way).unwrap();
    let refused = Log::repair(directory, options()).unwrap_err().to_string();
    assert!(
        refused.contains("0.store.rewritten") && refused.contains("remove or rename it"),
        "{refused}"
    );
    std::fs::remove_dir(in_the_way).unwrap();
    let repair = Log::repair(directory, options())?;
    let kept = repair.lost[0].bytes.as_ref().unwrap();
    assert_eq!(kept.file.as_deref(), Some("0.store.damaged-2"));
    Ok(())
}

#[test]
fn a_first_entry_that_leads_to_zeros_costs_no_intact_record() -> Result<()> {
    let backend = MemoryBackend::new();
    let log = Log::open_on(backend.clone(), options())?;
    for value in ["damaged", "one", "two"] {
        log.append(value)?;
    }
    log.close()?;
    let mut files = files(&backend);
    let store = files.get_mut("0.store").unwrap();
    store[12] ^= 1;
    store.resize(4096, 0);
    files.get_mut("0.index").unwrap().truncate(2 * 12);
    for bit in 0..16 {
        files.get_mut("0.index").unwrap()[4..12].copy_from_slice(&(1_u64 << bit).to_be_bytes());
        let backend = memory(&files);
        let repair = Log::repair_on(backend.clone(), options())?;
        assert_eq!(repair.offsets_lost(), 1, "{bit}: {repair:?}");
        let log = Log::open_on(backend, options())?;
        assert_eq!(log.read(Offset(2))?.value(), b"two");
    }
    Ok(())
}

/// Returns a log of three segments. Its first record was damaged, and is lost after a repair. Also returns the first
/// store from before the repair, which is what releases up to 0.7.0 kept.
fn repaired(second: NewRecord<'_>) -> Result<(MemoryBackend, Vec<u8>)> {
    let backend = MemoryBackend::new();
    let log = Log::open_on(backend.clone(), Options::new().clock(Clock::NONE))?;
    log.append("damaged")?;
    log.append(second)?;
    log.close()?;
    let log = Log::open_on(backend.clone(), options())?;
    log.append(&[2; 150])?;
    log.append(&[3; 150])?;
    log.close()?;
    let mut store = backend.get("0.store").unwrap();
    store[12] ^= 1;
    backend.insert("0.store", store.clone());
    assert_eq!(
        Log::repair_on(backend.clone(), options())?.offsets_lost(),
        1
    );
    Ok((backend, store))
}

#[test]
fn a_redaction_reports_a_kept_file_only_if_it_may_have_the_record() -> Result<()> {
    let long = Vec::from_iter((0..600_000_u32).map(|n| (n % 251) as u8));
    for record in [
        NewRecord::new("SECRET"),
        NewRecord::new("").key("SECRET"),
        NewRecord::new(&[0; 100]),
        NewRecord::new(&long),
    ] {
        let is_reported = |name: &str, change: &dyn Fn(&mut Vec<u8>)| {
            let (backend, mut store) = repaired(record)?;
            change(&mut store);
            backend.insert(name, store);
            let log = Log::open_on(backend, options())?;
            assert!(!log.redact(Offset(3))? || name.starts_with("summary"));
            log.redact(Offset(1))
        };
        assert!(!is_reported("notes.txt", &|_| ())?);
        for name in [
            "0.store.damaged-7",
            "5.store.damaged-journal",
            "summary.damaged-0",
        ] {
            assert!(is_reported(name, &|_| ())?, "{name}");
        }
        // The copy itself may be damaged, as when the record was restored from a backup after the repair.
        assert!(is_reported("0.store.damaged-1", &|store| store[38] ^= 1)?);
    }
    // The copy may span two reads, and its checksum may be what is damaged.
    for before in (256 << 10) - 70..(256 << 10) + 2 {
        let (backend, _) = repaired(NewRecord::new("SECRET"))?;
        backend.insert(
            "0.store.damaged-2",
            [&vec![0; before][..], b"SECRET"].concat(),
        );
        assert!(
            Log::open_on(backend, options())?.redact(Offset(1))?,
            "{before}"
        );
    }
    Ok(())
}

#[test]
fn kept_files_are_removed_with_their_segments() -> Result<()> {
    type Removal = fn(&Log<MemoryBackend>) -> Result<()>;
    let removals: [(Removal, &[u64]); 6] = [
        (|log| log.truncate_before(Offset(1)), &[0, 3, 9]),
        (|log| log.truncate_before(Offset(3)), &[3, 9]),
        (|log| log.truncate_before(Offset(4)), &[]),
        (|log| log.truncate_after(Offset(2)), &[0]),
        (
            |log| {
                log.truncate_before(Offset(3))
                    .and_then(|()| log.truncate_after(Offset(2)))
            },
            &[],
        ),
        (Log::reset, &[]),
    ];
    let others = [
        "0.store.damaged-",
        "0.store.damaged-journal",
        "notes.damaged-1",
    ];
    for (remove, left) in removals {
        let (backend, store) = repaired(NewRecord::new("SECRET"))?;
        // Segment 9 stands for one that was dropped with a torn tail.
        for name in others
            .iter()
            .chain(&["3.store.damaged-12", "9.store.damaged-1"])
        {
            backend.insert(*name, store.clone());
        }
        remove(&Log::open_on(backend.clone(), options())?)?;
        let (foreign, kept): (Vec<_>, Vec<_>) = (files(&backend).into_keys())
            .filter(|name| name.contains(".damaged-"))
            .partition(|name| others.contains(&&**name));
        let bases = kept.iter().map(|name| name[..1].parse::<u64>().unwrap());
        assert_eq!(Vec::from_iter(bases), left);
        assert_eq!(foreign, others);
    }
    Ok(())
}
