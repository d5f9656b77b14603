//! Tests a log's files in a browser: names, spare files, and recovery from a crash at any step.

mod browser;
#[path = "opfs/failures.rs"]
mod failures;
#[path = "opfs/newer_format.rs"]
mod newer_format;

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
};

use proglog::{
    Error, Log, NewRecord, Offset, Options, Result,
    maintain::Compaction,
    storage::{Access, Backend, BackendFile, FsBackend},
    testing::{Fault, FaultBackend},
};
use proglog_wasm::opfs::{Manifest, Opfs};

use crate::browser::{Browser, FaultHandle, is_io, read_all};

type OpfsLog = Log<Opfs<FaultHandle>>;

/// Disables timestamps. With them, 1 checksum in 256 would end in a zero byte, which tests mistake for preallocation.
fn without_clock() -> Options {
    Options::new().clock(proglog::Clock::NONE)
}

fn options() -> Options {
    without_clock().segment_bytes_max(200).index_bytes_max(480)
}

/// The expected contents of a log: values by offset.
type Held = BTreeMap<u64, Vec<u8>>;

/// A step of the script: an operation on the log, and its effect on the expected contents.
type Step = (
    &'static str,
    fn(&OpfsLog) -> Result<()>,
    fn(&mut Held, u64) -> u64,
);

fn value(n: u64) -> Vec<u8> {
    let length = usize::try_from(n % 7 * 9).unwrap();
    format!("{n:0>length$}").into_bytes()
}

fn append(log: &OpfsLog) -> Result<()> {
    let n = log.next_offset().0;
    let value = value(n);
    log.append(NewRecord::new(&value).key(["a", "b"][usize::try_from(n % 2).unwrap()]))?;
    Ok(())
}

fn refused(source: io::Error) -> Error {
    let (action, file) = ("tidy", String::new());
    Error::Io {
        action,
        file,
        source,
    }
}

fn hold_next(held: &mut Held, next: u64) -> u64 {
    held.insert(next, value(next));
    next + 1
}

const APPEND: Step = ("append", append, hold_next);
const BATCH: Step = (
    "append a batch",
    |log| {
        let n = log.next_offset().0;
        let values: Vec<_> = (n..n + 4).map(value).collect();
        let records: Vec<_> = values.iter().map(NewRecord::new).collect();
        log.append_batch(records).map(drop)
    },
    |held, next| (0..4).fold(next, |next, _| hold_next(held, next)),
);
const TRUNCATE_BEFORE: Step = (
    "truncate before",
    |log| {
        let to = log.segments_to_keep();
        log.truncate_before(to)
    },
    // How many records are removed depends on the segment boundaries, so only the remaining ones are compared.
    |_, next| next,
);
const TRUNCATE_AFTER: Step = (
    "truncate after",
    |log| {
        let last = Offset(log.next_offset().0 - 6);
        log.truncate_after(last)
    },
    |held, next| {
        held.retain(|&offset, _| offset < next - 5);
        next - 5
    },
);
const COMPACT: Step = (
    "compact",
    |log| {
        let compacted = log.compact(&Compaction::new())?;
        match &*compacted.left_alone {
            [] => Ok(()),
            left => Err(refused(io::Error::other(format!("{left:?}")))),
        }
    },
    |_, next| next,
);
const SKIP: Step = (
    "skip",
    |log| {
        let to = Offset(log.next_offset().0 + 10);
        log.skip_to(to)
    },
    |_, next| next + 10,
);
const REDACT: Step = (
    "redact",
    |log| log.redact(Offset(log.next_offset().0 - 2)).map(drop),
    |_, next| next,
);
const SYNC: Step = ("sync", |log| log.sync(), |_, next| next);

trait SegmentsToKeep {
    fn segments_to_keep(&self) -> Offset;
}

impl SegmentsToKeep for OpfsLog {
    fn segments_to_keep(&self) -> Offset {
        Offset(self.lowest_offset().0 + (self.next_offset().0 - self.lowest_offset().0) / 3)
    }
}

fn script() -> Vec<Step> {
    let mut script = vec![APPEND; 9];
    script.extend([
        BATCH,
        APPEND,
        TRUNCATE_BEFORE,
        APPEND,
        BATCH,
        TRUNCATE_AFTER,
    ]);
    script.extend([APPEND, APPEND, BATCH, COMPACT, APPEND, SKIP, APPEND, BATCH]);
    script.extend([TRUNCATE_BEFORE, APPEND, SYNC, TRUNCATE_AFTER, APPEND]);
    script.extend([BATCH, REDACT, APPEND]);
    script
}

/// Runs the script until a step fails. Returns the failed step, if any, and the expected contents and next offset
/// before and after it.
fn run(browser: &Browser) -> (Option<&'static str>, [(Held, u64); 2]) {
    let mut before = (Held::new(), 0);
    let log = match browser.log(&options()) {
        Ok(log) => log,
        Err(e) => {
            assert!(is_io(&e), "{e}");
            return (Some("open"), [before.clone(), before]);
        }
    };
    for (name, change, hold) in script() {
        let mut after = before.clone();
        after.1 = hold(&mut after.0, before.1);
        if let Err(e) = change(&log).and_then(|()| browser.files.erase().map_err(refused)) {
            assert!(is_io(&e), "{name}: {e}");
            drop(log);
            return (Some(name), [before, after]);
        }
        before = after;
    }
    match log.close() {
        Ok(()) => (None, [before.clone(), before]),
        Err(_) => (Some("close"), [before.clone(), before]),
    }
}

/// Checks that the log opens after a crash, has all acknowledged records, and accepts appends.
fn is_sound(disk: FaultBackend, what: &str, [before, after]: &[(Held, u64); 2]) {
    let browser = Browser::on(disk).unwrap_or_else(|e| panic!("{what}: {e}"));
    let log = browser.log(&options()).unwrap();
    let next = log.next_offset().0;
    let (least, most) = (before.1.min(after.1), before.1.max(after.1));
    assert!(
        (least..=most).contains(&next),
        "{what}: {next}, {least} to {most}"
    );
    for offset in log.lowest_offset().0..next {
        let read = log.read(Offset(offset));
        match read {
            Ok(record) => assert_eq!(record.value(), value(offset), "{what}: {offset}"),
            // The offset was compacted or skipped. Compaction keeps the latest record of each key.
            Err(Error::Gap { .. }) => {}
            Err(e) => panic!("{what}: {e}"),
        }
    }
    let report = log.verify().unwrap();
    assert!(report.is_sound(), "{what}: {report:?}");
    for _ in 0..6 {
        append(&log).unwrap();
    }
    log.close().unwrap();
    // The log must not create more browser files, because a power cut could lose them.
    assert_eq!(
        browser.disk.list().unwrap(),
        ["0", "manifest-0", "manifest-1", "manifest-2"],
        "{what}"
    );
}

#[test]
fn a_log_is_sound_wherever_it_is_stopped() {
    let whole = Browser::on(FaultBackend::new()).unwrap();
    let (stopped, _) = run(&whole);
    assert_eq!(stopped, None);
    let operations = whole.disk.operations();
    assert!(operations > 300, "{operations}");
    let mut steps = BTreeMap::new();
    for at in 0..operations {
        let fault = if at % 2 == 0 {
            Fault::Error
        } else {
            Fault::Half
        };
        let disk = FaultBackend::new();
        disk.fail(at, fault);
        let Ok(browser) = Browser::on(disk.clone()) else {
            is_sound(disk.killed(), "killed at first", &Default::default());
            continue;
        };
        let (stopped, held) = run(&browser);
        let what = format!("{} at {at}", stopped.unwrap_or("done"));
        *steps.entry(stopped).or_insert(0) += 1;
        is_sound(disk.killed(), &format!("killed, {what}"), &held);
        for (n, state) in disk.power_cuts(12, at).enumerate() {
            is_sound(state, &format!("without power ({n}), {what}"), &held);
        }
    }
    println!("{operations} operations, stopped in {steps:?}");
    assert!(steps.len() > 7, "{steps:?}");
}

#[test]
fn what_is_there_is_what_the_file_system_would_have() {
    let browser = Browser::on(FaultBackend::new()).unwrap();
    browser.calls.bytes_max.set(Some(7));
    let temporary = tempfile::tempdir().unwrap();
    let native = Log::open_on(FsBackend::open(temporary.path()).unwrap(), options()).unwrap();
    let log = browser.log(&options()).unwrap();
    let record = |n: u64| ["x", "", "a value of some length"][usize::try_from(n % 3).unwrap()];
    for n in 0..60 {
        assert_eq!(
            log.append(record(n)).unwrap(),
            native.append(record(n)).unwrap()
        );
    }
    log.truncate_before(Offset(20)).unwrap();
    native.truncate_before(Offset(20)).unwrap();
    log.truncate_after(Offset(50)).unwrap();
    native.truncate_after(Offset(50)).unwrap();
    log.close().unwrap();
    native.close().unwrap();
    let mut natively: Vec<_> = std::fs::read_dir(temporary.path())
        .unwrap()
        .map(|entry| {
            let entry = entry.unwrap();
            let name = entry.file_name().into_string().unwrap();
            (name, std::fs::read(entry.path()).unwrap())
        })
        .collect();
    natively.sort();
    assert_eq!(browser.directory(), natively);

    // The native log can also be imported into a browser.
    let other = Browser::on(FaultBackend::new()).unwrap();
    for (name, bytes) in &natively {
        other
            .files
            .import(name)
            .unwrap()
            .write_at(bytes, 0)
            .unwrap();
    }
    assert!(other.files.list().unwrap().is_empty());
    let stopped = Browser::on(other.disk.killed()).unwrap();
    assert!(stopped.files.list().unwrap().is_empty());
    other.files.finish_import().unwrap();
    assert_eq!(other.directory(), natively);
    let disk = other.disk.power_cut(1);
    let other = Browser::on(disk).unwrap();
    let log = other.log(&options()).unwrap();
    assert_eq!(log.next_offset(), Offset(51));
    assert_eq!(log.append("goes on").unwrap(), Offset(51));
}

#[test]
fn a_durable_append_is_a_write_a_flush_and_an_entry() {
    let browser = Browser::on(FaultBackend::new()).unwrap();
    let log = browser.log(&Options::new()).unwrap();
    log.append("first").unwrap();
    let calls = || (browser.calls.writes.get(), browser.calls.flushes.get());
    let (writes, flushes) = calls();
    for _ in 0..100 {
        log.append("another").unwrap();
    }
    let (writes_after, flushes_after) = calls();
    println!(
        "100 durable appends: {} writes, {} flushes",
        writes_after - writes,
        flushes_after - flushes
    );
    // Each append writes the store and the index, but flushes only the store. The first append allocated the space.
    assert_eq!((writes_after - writes, flushes_after - flushes), (200, 100));
    log.append_batch(["a", "b", "c"]).unwrap();
    assert_eq!(calls(), (writes_after + 2, flushes_after + 1));
    // When the store has to grow, the manifest is written to two copies, and one of them is flushed.
    let large = vec![b'x'; 100_000];
    log.append(&large).unwrap();
    assert_eq!(calls(), (writes_after + 7, flushes_after + 3));
}

#[test]
fn the_first_record_is_durable_after_four_flushes() {
    let browser = Browser::on(FaultBackend::new()).unwrap();
    let log = browser.log(&without_clock()).unwrap();
    browser.files.erase_leftovers().unwrap();
    append(&log).unwrap();
    // The first manifest, the store's blocks, the record, and the index's blocks.
    assert_eq!(browser.calls.flushes.get(), 4);
    for disk in browser.disk.power_cuts(30, 0) {
        is_sound(disk, "first", &[(Held::new(), 1), (Held::new(), 1)]);
    }
}

#[test]
fn an_empty_log_keeps_its_initial_offset_in_a_power_cut() {
    let browser = Browser::on(FaultBackend::new()).unwrap();
    let _log = browser.log(&options().initial_offset(7_u64)).unwrap();
    for disk in browser.disk.power_cuts(8, 0) {
        is_sound(disk, "empty", &[(Held::new(), 7), (Held::new(), 7)]);
    }
}

#[test]
fn opening_erases_an_interrupted_removal_and_then_reads_little() {
    for bytes in [10, 2 << 20] {
        let browser = Browser::on(FaultBackend::new()).unwrap();
        for (name, bytes) in [("removed", vec![b's'; bytes]), ("kept", vec![b'k'])] {
            let file = browser.files.open(name, Access::Create).unwrap();
            file.write_at(&bytes, 0).unwrap();
        }
        browser.files.remove("removed").unwrap();

        let browser = Browser::on(browser.disk.killed()).unwrap();
        browser.files.erase_leftovers().unwrap();
        assert!(!browser.disk.get("0").unwrap().contains(&b's'));

        let browser = Browser::on(browser.disk.killed()).unwrap();
        browser.files.erase_leftovers().unwrap();
        assert!(browser.calls.read_bytes.get() < 400_000);
        assert_eq!(browser.directory(), [("kept".to_owned(), vec![b'k'])]);
    }
}

/// Kills an idle log of twenty records. Returns the reopened browser, and the number of trailing zeros in the store.
fn killed_at_rest() -> (Browser, usize) {
    let browser = Browser::on(FaultBackend::new()).unwrap();
    let log = browser.log(&without_clock()).unwrap();
    for n in 0..20 {
        log.append(&value(n)).unwrap();
    }
    let killed = Browser::on(browser.disk.killed()).unwrap();
    let (_, store) = killed.directory().swap_remove(1);
    let zeros = store.iter().rev().take_while(|&&byte| byte == 0).count();
    (killed, zeros)
}

#[test]
fn a_log_that_is_killed_at_rest_opens_without_a_scan() {
    let (browser, zeros) = killed_at_rest();
    assert!(zeros > 60_000, "{zeros}");
    let log = browser.log(&Options::new()).unwrap();
    assert!(log.recovery_report().segments.is_empty());
    assert_eq!(log.next_offset(), Offset(20));
    assert_eq!(log.durable_offset(), Offset(20));
    let (name, store) = browser.directory().swap_remove(1);
    assert_eq!(name, "0.store");
    assert_ne!(store.last(), Some(&0));
    log.append(&value(20)).unwrap();
    for offset in 0..21 {
        assert_eq!(log.read(Offset(offset)).unwrap().value(), value(offset));
    }
    assert!(log.verify().unwrap().is_sound());
}

#[test]
fn what_stands_in_space_that_was_prepared_is_found_by_a_scan() {
    // A complete but unflushed record is kept. Any other bytes are a torn tail.
    for (bytes, kept) in [(None, 21), (Some(*b"stray"), 20)] {
        for from_end in [true, false] {
            let (browser, zeros) = killed_at_rest();
            let store = browser.files.open("0.store", Access::Write).unwrap();
            let end = store.len().unwrap() - zeros as u64;
            match bytes {
                Some(bytes) if from_end => store.write_at(&bytes, end + zeros as u64 - 5).unwrap(),
                Some(bytes) => store.write_at(&bytes, end).unwrap(),
                None => {
                    let other = Browser::on(FaultBackend::new()).unwrap();
                    let log = other.log(&without_clock()).unwrap();
                    for n in 0..21 {
                        log.append(&value(n)).unwrap();
                    }
                    drop(log);
                    let (_, whole) = other.directory().swap_remove(1);
                    let at = usize::try_from(end).unwrap();
                    store.write_at(&whole[at..], end).unwrap();
                }
            }
            drop(store);
            let log = browser.log(&Options::new()).unwrap();
            assert_eq!(log.recovery_report().segments.len(), 1, "{bytes:?}");
            assert_eq!(log.next_offset(), Offset(kept), "{bytes:?}");
            assert_eq!(log.append("next").unwrap(), Offset(kept));
            assert!(log.verify().unwrap().is_sound());
        }
    }
}

#[test]
fn who_tells_of_more_than_was_asked_is_not_believed() {
    let browser = Browser::on(FaultBackend::new()).unwrap();
    let log = browser.log(&options()).unwrap();
    append(&log).unwrap();
    browser.calls.lies.set(true);
    assert!(matches!(log.append("lost"), Err(Error::Io { .. })));
    drop(log);
    assert!(browser.log(&options()).is_err());
    browser.calls.lies.set(false);
    let log = browser.log(&options()).unwrap();
    assert_eq!(log.next_offset(), Offset(1));
    assert_eq!(log.read(Offset(0)).unwrap().value(), value(0));
}

#[test]
fn a_failed_read_is_not_the_end_of_a_file() {
    let browser = Browser::on(FaultBackend::new()).unwrap();
    let log = browser.log(&options()).unwrap();
    for _ in 0..5 {
        append(&log).unwrap();
    }
    browser.calls.reads_nothing.set(true);
    assert!(matches!(
        log.truncate_after(Offset(3)),
        Err(Error::Io { .. })
    ));
    drop(log);
    assert!(browser.log(&options()).is_err());
    browser.calls.reads_nothing.set(false);
    let log = browser.log(&options()).unwrap();
    // The last record may be lost, but all earlier ones must survive.
    assert!(log.next_offset() >= Offset(4));
    for n in 0..4 {
        assert_eq!(log.read(Offset(n)).unwrap().value(), value(n));
    }
}

/// Returns a file's bytes without the trailing zeros that a crash leaves.
fn written(bytes: &[u8]) -> &[u8] {
    let last = bytes.iter().rposition(|&byte| byte != 0);
    &bytes[..last.map_or(0, |last| last + 1)]
}

#[test]
fn old_bytes_do_not_come_back_under_another_name() {
    let browser = Browser::on(FaultBackend::new()).unwrap();
    for n in 0..40 {
        let file = browser.files.open("a", Access::Create).unwrap();
        assert!(file.is_empty().unwrap());
        file.write_at(b"old bytes", 0).unwrap();
        file.sync().unwrap();
        browser.files.sync_directory().unwrap();
        if n % 2 == 0 {
            browser.files.open("b", Access::Create).unwrap();
            browser.files.rename("b", "a").unwrap();
            assert!(file.is_removed().unwrap());
            // An open handle still reads the old contents.
            assert_eq!(read_all(&file), b"old bytes");
        }
        drop(file);
        browser.files.remove("a").unwrap();
        for state in browser.disk.power_cuts(16, n) {
            let after = Browser::on(state).unwrap();
            for (name, bytes) in after.directory() {
                assert!(
                    name == "b" || written(&bytes) == b"old bytes" || n % 2 == 0,
                    "{name} {:?}",
                    written(&bytes)
                );
            }
            let made = after.files.open("c", Access::Create).unwrap();
            assert!(made.is_empty().unwrap());
        }
        browser.files.sync_directory().unwrap();
    }
}

#[test]
fn the_bytes_of_removed_records_are_erased() {
    let secret = |n: u64| format!("secret {n:04} {}", "x".repeat(700));
    let mut random = proglog_seeds::first() + 1;
    let mut below = move |end: u64| {
        random = random.wrapping_mul(6_364_136_223_846_793_005) | 1;
        (random >> 33) % end
    };
    let options = without_clock().segment_bytes_max(6000);
    let mut browser = Browser::on(FaultBackend::new()).unwrap();
    let (mut log, mut appended) = (browser.log(&options).unwrap(), 0);
    for round in 0..60 {
        for _ in 0..6 {
            let (value, key) = (secret(appended), below(40).to_string());
            log.append(NewRecord::new(&value).key(&key)).unwrap();
            appended += 1;
        }
        let recent = Offset(log.next_offset().0 - 2 - below(4));
        match round % 6 {
            0 | 1 => drop(log.redact(recent).unwrap()),
            2 => log.truncate_after(recent).unwrap(),
            3 => drop(log.compact(&Compaction::new()).unwrap()),
            4 if round % 4 == 0 => log.reset().unwrap(),
            _ => log.truncate_before(log.segments_to_keep()).unwrap(),
        }
        if below(3) == 0 {
            // Kill the worker and reopen: `erase` must also clear the bytes that were removed before the kill.
            browser = Browser::on(browser.disk.killed()).unwrap();
            log = browser.log(&options).unwrap();
        }
        browser.files.erase().unwrap();
        let numbers_in = |bytes: &[u8]| -> BTreeSet<String> {
            let text = String::from_utf8_lossy(bytes);
            let after = text.split("secret ").skip(1);
            after.map(|it| it.chars().take(4).collect()).collect()
        };
        let records = log.scan(..).map(Result::unwrap);
        let held: BTreeSet<_> = records.flat_map(|it| numbers_in(it.value())).collect();
        for disk in browser.disk.power_cuts(3, round) {
            let mut stored = numbers_in(&disk.get("0").unwrap());
            // Ignore text that does not parse, because a block boundary can split a number.
            stored.retain(|it| it.parse::<u64>().is_ok() && !held.contains(it));
            assert_eq!(stored, BTreeSet::new(), "round {round}");
        }
    }
}

#[test]
fn a_name_that_comes_back_has_its_bytes() {
    for n in 0..20 {
        // Use tiny sectors, so that a power cut can tear a manifest.
        let browser = Browser::on(FaultBackend::with_sector_bytes(8)).unwrap();
        let names = ["a", "b", "c", "d"];
        for name in names {
            let file = browser.files.open(name, Access::Create).unwrap();
            file.write_at(name.as_bytes(), 0).unwrap();
            file.sync().unwrap();
        }
        browser.files.sync_directory().unwrap();
        for name in names {
            browser.files.remove(name).unwrap();
            // The removal is not durable yet, so a new file must not reuse the removed file's blocks.
            browser.files.open("other", Access::Create).unwrap();
            browser.files.remove("other").unwrap();
            for state in browser.disk.power_cuts(32, n) {
                let after = Browser::on(state).unwrap();
                for (name, bytes) in after.directory() {
                    let expected = if name == "other" { "" } else { &name };
                    assert_eq!(written(&bytes), expected.as_bytes(), "{name}");
                }
            }
        }
    }
}

#[test]
fn who_reads_a_file_that_is_cut_keeps_it() {
    let browser = Browser::on(FaultBackend::new()).unwrap();
    let file = browser.files.open("a", Access::Create).unwrap();
    file.write_at(b"0123456789", 0).unwrap();
    browser.files.cut("a", 7).unwrap();
    assert_eq!(read_all(&file), b"0123456789");
    assert!(file.is_removed().unwrap());
    let cut = browser.files.open("a", Access::Read).unwrap();
    assert_eq!(read_all(&cut), b"0123456");
    drop((file, cut));
    browser.files.cut("a", 3).unwrap();
    assert_eq!(browser.directory(), [("a".to_owned(), b"012".to_vec())]);
}

#[test]
fn a_full_disk_is_told_and_what_was_acknowledged_stays() {
    for room_bytes in (0..300).step_by(7) {
        let browser = Browser::on(FaultBackend::new()).unwrap();
        let log = browser.log(&options()).unwrap();
        for _ in 0..10 {
            append(&log).unwrap();
        }
        browser.calls.room_bytes.set(Some(room_bytes));
        let error = (0..2000).find_map(|_| append(&log).err()).unwrap();
        assert!(
            matches!(&error, Error::Io { source, .. } if source.kind() == io::ErrorKind::QuotaExceeded),
            "{error}"
        );
        let acknowledged = log.next_offset();
        drop(log);
        let log = browser.log(&options()).unwrap();
        assert!(log.next_offset() >= acknowledged);
        for offset in 0..acknowledged.0 {
            let record = log.read(Offset(offset)).unwrap();
            assert_eq!(record.value(), value(offset));
        }
        // Truncation must work on a full disk, because it is the way to free space.
        log.truncate_before(Offset(6)).unwrap();
        browser.calls.room_bytes.set(None);
        for _ in 0..10 {
            append(&log).unwrap();
        }
    }
}

/// Builds the layout of version 1: one browser file per log file, plus empty spare files.
fn of_version_1(files: &[(String, Vec<u8>)], spares: u32) -> FaultBackend {
    let disk = FaultBackend::new();
    let mut manifest = Manifest {
        generation: 9,
        ..Manifest::default()
    };
    let write = |name: String, bytes: &[u8]| {
        let file = disk.open(&name, Access::Create).unwrap();
        file.write_at(bytes, 0).unwrap();
        file.sync().unwrap();
    };
    for (number, (name, bytes)) in (spares..).zip(files) {
        manifest.numbered.push((name.clone(), number));
        write(number.to_string(), bytes);
    }
    (0..spares).for_each(|number| write(number.to_string(), b""));
    (0..3).for_each(|copy| write(format!("manifest-{copy}"), &manifest.encode()));
    disk.sync_directory().unwrap();
    disk
}

#[test]
fn a_log_of_version_1_is_whole_wherever_its_opening_stops() {
    let browser = Browser::on(FaultBackend::new()).unwrap();
    let log = browser.log(&options()).unwrap();
    for _ in 0..30 {
        append(&log).unwrap();
    }
    log.close().unwrap();
    let files = browser.directory();
    assert!(files.len() > 6, "{}", files.len());
    for spares in [0, 2] {
        let whole = Browser::on(of_version_1(&files, spares)).unwrap();
        assert_eq!(whole.directory(), files);
        assert_eq!(whole.disk.list().unwrap().len(), 4);
        for at in 0..whole.disk.operations() {
            let disk = of_version_1(&files, spares);
            disk.fail(disk.operations() + at, Fault::Half);
            drop(Browser::on(disk.clone()));
            let states = disk.power_cuts(4, at).chain([disk.killed()]);
            for state in states {
                let after = Browser::on(state).unwrap_or_else(|e| panic!("{at}: {e}"));
                assert_eq!(after.directory(), files, "{at}");
                let log = after.log(&options()).unwrap();
                assert_eq!(log.next_offset(), Offset(30));
                append(&log).unwrap();
            }
        }
    }
}

#[test]
fn a_log_of_version_1_opens_where_a_power_cut_took_the_names_of_new_files() {
    let browser = Browser::on(FaultBackend::new()).unwrap();
    let log = browser.log(&options()).unwrap();
    for _ in 0..30 {
        append(&log).unwrap();
    }
    log.close().unwrap();
    let mut files = browser.directory();
    files.sort_by_key(|(name, _)| name.split('.').next().unwrap().parse::<u64>().unwrap());
    let disk = of_version_1(&files, 2);
    let (last, others) = files
        .len()
        .checked_sub(2)
        .map(|n| files.split_at(n))
        .map(|(a, b)| (b, a))
        .unwrap();
    for number in 0..last.len() {
        disk.remove(&(2 + others.len() + number).to_string())
            .unwrap();
    }
    let after = Browser::on(disk).unwrap();
    let log = after.log(&options()).unwrap();
    let next = log.next_offset().0;
    assert!((20..30).contains(&next), "{next}");
    for n in 0..next {
        assert_eq!(log.read(Offset(n)).unwrap().value(), value(n));
    }
    append(&log).unwrap();
}

#[test]
fn space_is_used_again_and_given_back() {
    let browser = Browser::on(FaultBackend::new()).unwrap();
    let options = Options::new()
        .segment_bytes_max(1 << 20)
        .clock(proglog::Clock::NONE);
    let log = browser.log(&options).unwrap();
    let bytes = || browser.disk.open("0", Access::Read).unwrap().len().unwrap();
    let record = vec![b'x'; 100_000];
    let fill = |megabytes: u64| {
        for _ in 0..megabytes * 10 {
            log.append(&record).unwrap();
        }
    };
    fill(30);
    let full = bytes();
    assert!(full < 36 << 20, "{full}");
    // Remove the oldest segments while appending new ones.
    for _ in 0..30 {
        fill(1);
        log.truncate_before(Offset(log.next_offset().0 - 290))
            .unwrap();
    }
    assert!(bytes() < full + (4 << 20), "{}", bytes());
    log.truncate_before(Offset(log.next_offset().0 - 20))
        .unwrap();
    assert!(bytes() < 12 << 20, "{}", bytes());
    for offset in log.lowest_offset().0..log.next_offset().0 {
        assert_eq!(log.read(Offset(offset)).unwrap().value(), record);
    }
    fill(1);
    assert!(log.verify().unwrap().is_sound());
    log.reset().unwrap();
    assert!(bytes() < 4 << 20, "{}", bytes());
}

#[test]
fn a_small_log_is_small_once_it_is_closed_and_whole_wherever_that_stops() {
    let with_records = |disk: &FaultBackend| {
        let browser = Browser::on(disk.clone()).unwrap();
        let log = browser.log(&without_clock()).unwrap();
        (0..5).for_each(|_| append(&log).unwrap());
        log.close().unwrap();
        browser
    };
    let disk = FaultBackend::new();
    let browser = with_records(&disk);
    let first = disk.operations();
    browser.files.close();
    let closing = first..disk.operations();
    let bytes = || disk.open("0", Access::Read).unwrap().len().unwrap();
    assert!(bytes() <= 8 << 10, "{}", bytes());
    with_records(&disk).files.close();
    assert!(bytes() <= 8 << 10, "{}", bytes());

    let held = [(Held::new(), 5), (Held::new(), 5)];
    for (at, fault) in closing.flat_map(|at| [(at, Fault::Error), (at, Fault::Half)]) {
        let disk = FaultBackend::new();
        disk.fail(at, fault);
        with_records(&disk).files.close();
        is_sound(disk.killed(), &format!("killed at {at}"), &held);
        for state in disk.power_cuts(12, at) {
            is_sound(state, &format!("without power at {at}"), &held);
        }
    }
}

#[test]
fn an_undo_reads_little_however_long_the_log_is() {
    let browser = Browser::on(FaultBackend::new()).unwrap();
    let log = browser.log(&without_clock()).unwrap();
    for _ in 0..10 {
        log.append_batch(vec![&[7; 40]; 10_000]).unwrap();
    }
    for _ in 0..3 {
        let last = log.append("undone").unwrap();
        let before = browser.calls.read_bytes.get();
        log.truncate_after_if(Offset(last.0 - 1), last.next())
            .unwrap();
        let bytes = browser.calls.read_bytes.get() - before;
        assert!(bytes < 200_000, "{bytes}");
        browser.files.erase().unwrap();
    }
    let report = log.verify().unwrap();
    assert!(report.is_sound() && report.records() == 100_000);
}

#[test]
fn a_cut_file_and_its_reader_keep_their_blocks_whichever_ends_first() {
    let bytes = Vec::from_iter((0..30_000_u32).map(|it| it.to_le_bytes()[0] | 1));
    for (kept, ends_reader) in [0, 4096, 10_000]
        .into_iter()
        .flat_map(|it| [(it, false), (it, true)])
    {
        let browser = Browser::on(FaultBackend::new()).unwrap();
        let reader = browser.files.open("a", Access::Create).unwrap();
        reader.write_at(&bytes, 0).unwrap();
        browser.files.cut("a", kept as u64).unwrap();
        let cut = browser.files.open("a", Access::Write).unwrap();
        cut.write_at(&[2; 9000], kept as u64).unwrap();
        let (stays, expected) = if ends_reader {
            drop(reader);
            (cut, [&bytes[..kept], &[2; 9000]].concat())
        } else {
            drop(cut);
            browser.files.remove("a").unwrap();
            (reader, bytes.clone())
        };
        browser.files.erase().unwrap();
        let other = browser.files.open("b", Access::Create).unwrap();
        other.write_at(&vec![4; 200_000], 0).unwrap();
        assert_eq!(read_all(&stays), expected, "{kept}");
    }
}

#[test]
fn removed_space_is_given_back_without_further_space_and_wherever_that_stops() {
    let options = without_clock().segment_bytes_max(1 << 20);
    let record = |n: u8| vec![n + 1; 300_000];
    let filled = |disk: &FaultBackend| {
        let browser = Browser::on(disk.clone()).unwrap();
        let log = browser.log(&options).unwrap();
        (0..18).for_each(|n| _ = log.append(&record(n)).unwrap());
        browser.calls.room_bytes.set(Some(0));
        log
    };
    let disk = FaultBackend::new();
    let (log, first) = (filled(&disk), disk.operations());
    log.truncate_before(Offset(12)).unwrap();
    let bytes = disk.open("0", Access::Read).unwrap().len().unwrap();
    assert!(bytes < 3_500_000, "{bytes}");
    for at in (first..disk.operations()).step_by(3) {
        let disk = FaultBackend::new();
        disk.fail(at, Fault::Half);
        let _ = filled(&disk).truncate_before(Offset(12));
        for state in [disk.killed(), disk.power_cut(at)] {
            state.heal();
            let log = Browser::on(state).unwrap().log(&options).unwrap();
            for n in 12..18 {
                assert!(
                    log.read(Offset(n.into())).unwrap().value() == record(n),
                    "{at}"
                );
            }
        }
    }
}
