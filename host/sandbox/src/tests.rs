//! Tests with guests that behave well and guests that do not.

use std::{
    collections::BTreeMap,
    fs,
    ops::Range,
    path::Path,
    sync::{Arc, atomic::Ordering::Relaxed},
    time::{Duration, Instant},
};

use proglog::{
    Clock, Durability, GapCause, Header, Log, NewRecord, Offset, Options, Record, Retention,
    format::Frames, maintain::Compaction,
};
use proglog_engine::lock;
use tempfile::TempDir;

use super::*;
use crate::{
    guest::{Fault, Guest, Sandbox, module::GuestModule},
    runner::Runner,
};

fn directory() -> TempDir {
    tempfile::tempdir().unwrap()
}

/// Loads a guest of `tests/guests/`, which build.rs compiled.
macro_rules! guest {
    ($name:literal) => {{
        // SAFETY: build.rs created these bytes with the compiler of the same wasmtime version.
        unsafe {
            GuestModule::load(include_bytes!(concat!(
                env!("OUT_DIR"),
                "/",
                $name,
                ".cwasm"
            )))
        }
    }};
}

#[cfg(target_os = "linux")]
mod alone;
mod concurrent;
mod damage;
#[cfg(all(target_os = "linux", target_env = "gnu"))]
mod disk;
#[cfg(all(target_os = "linux", target_env = "gnu"))]
mod group_commit;
#[cfg(target_os = "linux")]
mod idle;
mod long_work;
mod losses;
mod maintenance;
#[cfg(target_os = "linux")]
mod mapped;
mod memory;
mod options;
mod outages;
// Windows has no read-only instances.
#[cfg(unix)]
mod read_pool;
mod readers;
#[cfg(target_os = "linux")]
mod signals;
mod skipping;
mod threads;
mod visits;
mod waking;

/// Opens a log with a guest that exports the right functions and misbehaves in them.
fn unruly(directory: &Path) -> WasmLog {
    open_guest(guest!("unruly").unwrap(), directory)
}

fn open_guest(module: GuestModule, directory: &Path) -> WasmLog {
    let options = Options::new();
    let limits = Limits::of(&options);
    WasmLog::open_module(module, directory, Mode::Write, options, limits).unwrap()
}

impl WasmLog {
    fn open_module(
        module: GuestModule,
        directory: &Path,
        mode: Mode,
        options: Options,
        limits: Limits,
    ) -> Result<Self> {
        // These guests create no files, and a directory without a store is not reopened.
        fs::write(directory.join("0.store"), "").unwrap();
        Self::open_in(
            Sandbox::with_module(module, directory, limits),
            mode,
            options,
        )
    }
}

/// Only for tests of the time limit, because a busy machine can delay any call for this long.
fn unruly_with_short_timeout(directory: &Path) -> WasmLog {
    let (module, options) = (guest!("unruly").unwrap(), Options::new());
    let limits = Limits {
        call_timeout: Duration::from_millis(300),
        ..Limits::of(&options)
    };
    WasmLog::open_module(module, directory, Mode::Write, options, limits).unwrap()
}

fn writer(directory: impl AsRef<Path>, options: Options) -> WasmLog {
    WasmLog::open(directory, Mode::Write, options).unwrap()
}

/// Appends each value on its own, and returns the last offset.
fn put(log: &dyn Engine, values: &[&str]) -> Offset {
    let append = |_, value| log.append_batch(&[NewRecord::new(value)]).unwrap().start;
    values.iter().fold(Offset(0), append)
}

/// Destroys the guest's state, so that its next call traps.
fn overwrite_memory(log: &WasmLog) {
    let runner = runner(log);
    let mut guest = lock(&runner.guest);
    guest.as_mut().unwrap().overwrite_memory(0xa5);
}

fn runner(log: &WasmLog) -> Arc<Runner> {
    Arc::clone(log.inner.log().unwrap().runner().unwrap())
}

/// Makes the main guest trap in a call of this thread.
fn trap(log: &WasmLog) {
    let trapped = log.call(|guest| {
        guest.overwrite_memory(0xa5);
        guest.next_offset()
    });
    assert_eq!(trapped.unwrap_err().kind(), ErrorKind::Trapped);
}

/// Writes a record to the store, and leaves it waiting for a sync that never ends.
fn write_unpublished(log: &WasmLog, value: &str) -> Offset {
    let written = log.call(|guest| {
        let (offset, _) = guest.append(&[value.into()], Durability::Synced.into(), 0)?;
        guest.begin_sync()?;
        Ok(offset)
    });
    written.unwrap()
}

/// Asserts that a call broke the guest, that the error says so, and that a new guest replaced it.
fn assert_discarded<T>(log: &WasmLog, result: Result<T>, reason: &str) {
    let Err(error) = result else {
        panic!("it succeeded")
    };
    assert_eq!(error.kind(), ErrorKind::Trapped, "{error}");
    let message = error.to_string();
    assert!(message.contains(reason), "{message}");
    assert!(!message.contains("lost"), "{message}");
    assert!(message.contains("opened again"), "{message}");
    // This guest's `clock_ahead` counts its own calls, so 1 shows that the guest is new.
    assert_eq!(
        log.clock_ahead(),
        Some(Duration::from_millis(1)),
        "after: {message}"
    );
}

#[test]
fn records_come_back() {
    let directory = directory();
    let log = WasmLog::open(directory.path(), Mode::Write, Options::new()).unwrap();
    let headers = [Header::new("trace", "4bf9")];
    let records = [
        NewRecord::new("one"),
        NewRecord::new("two")
            .key("k")
            .headers(&headers)
            .timestamp_ms(4_000_000_000_000),
        NewRecord::new("").timestamp_ms(0),
    ];
    assert_eq!(log.append_batch(&records), Ok(Offset(0)..Offset(3)));
    assert_eq!(
        log.append_batch(&[NewRecord::new("four")]),
        Ok(Offset(3)..Offset(4))
    );
    assert_eq!(log.append_batch(&[]), Ok(Offset(4)..Offset(4)));

    let two = log.read(Offset(1)).unwrap();
    assert_eq!(
        (two.value(), two.key(), two.timestamp_ms()),
        (&b"two"[..], Some(&b"k"[..]), Some(4_000_000_000_000))
    );
    assert_eq!(two.headers().collect::<Vec<_>>(), [("trace", &b"4bf9"[..])]);
    assert!(
        log.read(Offset(0))
            .unwrap()
            .timestamp_ms()
            .is_some_and(|ms| ms > 1_700_000_000_000)
    );
    assert_eq!(log.read(Offset(2)).unwrap().timestamp_ms(), None);
    assert!(log.read(Offset(3)).unwrap().timestamp_ms().is_some());

    let mut values = Vec::new();
    for record in log.read_batch(Offset(0), 1 << 20).unwrap() {
        values.push(record.unwrap().value().to_vec());
    }
    assert_eq!(values, [&b"one"[..], b"two", b"", b"four"]);
    assert!(log.read_batch(Offset(4), 1 << 20).unwrap().is_empty());

    assert_eq!(
        log.read(Offset(4)).unwrap_err().kind(),
        ErrorKind::OffsetOutOfRange
    );
    assert_eq!(
        log.read(Offset(u64::MAX)).unwrap_err().kind(),
        ErrorKind::OffsetOutOfRange
    );
    assert_eq!(log.durable_offset(), Ok(Offset(4)));
    assert_eq!(log.locate(Offset(0)).unwrap().position, 0);
    assert_eq!(log.segments().unwrap().len(), 1);
    assert!(log.verify().unwrap().is_sound());
    log.reset().unwrap();
    assert_eq!(log.next_offset(), Ok(Offset(0)));
}

#[test]
fn a_compacted_log_reads_as_in_the_native_engine() {
    let directory = directory();
    let options = || Options::new().segment_bytes_max(1000);
    let log = Log::open(directory.path(), options()).unwrap();
    for n in 0..100 {
        let key = format!("{}", n * n % 31);
        log.append(NewRecord::new(&format!("value {n}")).key(&key))
            .unwrap();
    }
    log.skip_to(Offset(200)).unwrap();
    log.append("last").unwrap();
    assert!(
        log.compact(&proglog::maintain::Compaction::new())
            .unwrap()
            .records_removed
            > 60
    );
    log.close().unwrap();
    let native: Box<dyn Engine> =
        Box::new(Log::open_read_only(directory.path(), options()).unwrap());
    let wasm: Box<dyn Engine> =
        Box::new(WasmLog::open(directory.path(), Mode::Read, options()).unwrap());
    let outcome = |read: Result<Record>| {
        read.map(|record| record.frame().to_vec())
            .map_err(|e| (e.kind(), e.to_string()))
    };
    let (mut gaps, mut between) = (0, 0);
    for offset in (0..=201).map(Offset) {
        let read = outcome(native.read(offset));
        gaps += u32::from(
            read.as_ref()
                .is_err_and(|(kind, _)| *kind == ErrorKind::Gap),
        );
        assert_eq!(outcome(wasm.read(offset)), read);
        assert_eq!(wasm.locate(offset), native.locate(offset));
        for bytes_max in [1, 300, 1 << 20] {
            let batch = |log: &dyn Engine| log.read_batch(offset, bytes_max).unwrap();
            let (expected, found) = (batch(&*native), batch(&*wasm));
            assert_eq!(found.as_bytes(), expected.as_bytes());
            let records: Vec<_> = found.map(|r| r.unwrap().offset().0).collect();
            between += records
                .windows(2)
                .filter(|pair| pair[1] > pair[0] + 1)
                .count();
        }
        let scanned = |log: &dyn Engine| -> Vec<_> { log.scan(offset).map(outcome).collect() };
        assert_eq!(scanned(&*wasm), scanned(&*native), "{offset}");
    }
    assert!(gaps > 160 && between > 50, "{gaps} {between}");
    assert_eq!(wasm.verify(), native.verify());
}

#[test]
fn the_same_calls_leave_the_same_bytes_as_the_native_log() {
    let (wasm, native) = (directory(), directory());
    let options = || Options::new().segment_bytes_max(4096).clock(Clock::NONE);
    let engines: [Box<dyn Engine>; 2] = [
        Box::new(WasmLog::open(wasm.path(), Mode::Write, options()).unwrap()),
        Box::new(Log::open(native.path(), options()).unwrap()),
    ];
    for log in engines {
        for n in 0..200_u32 {
            let value = n.to_string().repeat(n as usize % 40);
            log.append_batch(&[NewRecord::new(&value), NewRecord::new("x").key(&value)])
                .unwrap();
        }
        // Also cover large batches, which the host encodes instead of the guest.
        let large = vec![7; 30_000];
        let headers = [Header::new("trace", "4bf9"), Header::new("", "")];
        for timestamp_ms in [0, 1_700_000_000_000, 1_600_000_000_000, 5] {
            let records = [
                NewRecord::new(&large).timestamp_ms(timestamp_ms),
                NewRecord::new("x").headers(&headers).key("k"),
                NewRecord::new(&large),
            ];
            log.append_batch(&records).unwrap();
        }
        log.truncate_before(Offset(100)).unwrap();
        log.close().unwrap();
    }
    let files = files(wasm.path());
    assert!(files.len() > 4, "{:?}", files.keys());
    assert_eq!(files, self::files(native.path()));
}

fn files(directory: &Path) -> BTreeMap<String, Vec<u8>> {
    let entries = fs::read_dir(directory).unwrap().map(Result::unwrap);
    entries
        .map(|entry| {
            (
                entry.file_name().into_string().unwrap(),
                fs::read(entry.path()).unwrap(),
            )
        })
        .collect()
}

#[test]
fn opening_takes_milliseconds() {
    // Prefer a file system in memory: each opening syncs, which takes much longer on a busy disk.
    let directory = tempfile::tempdir_in("/dev/shm").unwrap_or_else(|_| directory());
    let open = || WasmLog::open(directory.path(), Mode::Write, Options::new()).unwrap();
    // Time the first open separately, because it loads the module.
    let began = Instant::now();
    drop(open());
    let first = began.elapsed();
    let mut times = Vec::new();
    for _ in 0..50 {
        let began = Instant::now();
        let log = open();
        times.push(began.elapsed());
        drop(log);
    }
    times.sort();
    println!(
        "the first opening took {first:?}, others {:?} in the median",
        times[25]
    );
    assert!(times[25] < Duration::from_millis(20), "{times:?}");
}

#[test]
fn a_scan_gives_what_is_there_and_goes_on_where_the_log_begins() {
    let directory = directory();
    let options = Options::new().segment_bytes_max(64 << 10);
    let log = WasmLog::open(directory.path(), Mode::Write, options).unwrap();
    let values: Vec<String> = (0..2000_u32).map(|n| n.to_string().repeat(100)).collect();
    for values in values.chunks(100) {
        let records: Vec<_> = values.iter().map(NewRecord::new).collect();
        log.append_batch(&records).unwrap();
    }
    // Larger than a single read of the scan.
    let large = vec![1; 3 << 20];
    log.append_batch(&[NewRecord::new(&large)]).unwrap();
    log.append_batch(&[NewRecord::new("last")]).unwrap();
    let mut expected: Vec<&[u8]> = values.iter().map(String::as_bytes).collect();
    expected.extend([&large[..], b"last"]);
    for from in [0, 1, 1234, 1999, 2000, 2001, 2002] {
        let seen: Vec<_> = log.scan(Offset(from as u64)).map(Result::unwrap).collect();
        let seen: Vec<_> = seen.iter().map(Record::value).collect();
        assert_eq!(seen, expected[from..]);
    }
    for from in [2003, u64::MAX] {
        let error = log.scan(Offset(from)).next().unwrap().unwrap_err();
        assert_eq!(error.kind(), ErrorKind::OffsetOutOfRange);
    }

    let mut scan = log.scan(Offset(0));
    assert_eq!(scan.next().unwrap().unwrap().offset(), Offset(0));
    log.truncate_before(Offset(1500)).unwrap();
    let error = scan.next().unwrap().unwrap_err();
    assert_eq!(error.kind(), ErrorKind::OffsetOutOfRange);
    assert!(scan.next().is_none());
    let error = log.scan(Offset(0)).next().unwrap().unwrap_err();
    assert_eq!(error.kind(), ErrorKind::OffsetOutOfRange);
}

#[test]
fn a_scan_of_a_log_that_always_begins_later_ends() {
    let directory = directory();
    let log = open_guest(guest!("receding").unwrap(), directory.path());
    let mut scan = log.scan(Offset(3));
    assert_eq!(scan.next().unwrap().unwrap().value(), b"x");
    let error = scan.next().unwrap().unwrap_err();
    assert_eq!(error.kind(), ErrorKind::OffsetOutOfRange);
    assert!(scan.next().is_none());
    let inner = log.inner.log().unwrap();
    let scanned = Vec::from_iter(sandboxed::Log::scan(&inner, ..));
    assert!(matches!(
        scanned[..],
        [Err(proglog::Error::OffsetOutOfRange { .. })]
    ));
}

#[test]
fn an_append_can_choose_its_durability() {
    let directory = directory();
    let log = WasmLog::open(directory.path(), Mode::Write, Options::new()).unwrap();
    let records = [NewRecord::new("a"), NewRecord::new("b").key("k")];
    let (one, both) = (&records[..1], &records[..]);
    for (records, next) in [(one, 1), (both, 3), (both, 5)] {
        let offsets = log.append_batch_with(records, Durability::Buffered.into());
        assert_eq!(offsets.unwrap().end, Offset(next));
        assert_eq!(log.durable_offset(), Ok(Offset(0)));
    }
    log.append_batch(one).unwrap();
    assert_eq!(log.durable_offset(), Ok(Offset(6)));
    log.append_batch_with(both, Durability::Buffered.into())
        .unwrap();
    overwrite_memory(&log);
    let error = log.next_offset().unwrap_err().to_string();
    assert!(
        error.contains("buffered are lost (offsets 6 to 7)"),
        "{error}"
    );
}

#[test]
fn the_timer_syncs_buffered_and_written_records() {
    let directory = directory();
    let interval = Duration::from_millis(50);
    let options = Options::new().sync_interval(interval);
    let log = WasmLog::open(directory.path(), Mode::Write, options).unwrap();
    let mut next = 0;
    for durability in [
        Durability::Buffered,
        Durability::Written,
        Durability::Buffered,
    ] {
        let began = Instant::now();
        for _ in 0..3 {
            let records = [NewRecord::new("in"), NewRecord::new("time")];
            let offsets = log.append_batch_with(&records, durability.into()).unwrap();
            next = offsets.end.0;
        }
        threads::wait_until(|| log.durable_offset().unwrap() >= Offset(next));
        assert!(began.elapsed() >= interval, "{:?}", began.elapsed());
    }

    // If the guest breaks during a timer's sync, the next append reopens the log, and the next sync reports the loss.
    let (records, first) = ([NewRecord::new("x")], runner(&log));
    loop {
        log.append_batch_with(&records, Durability::Buffered.into())
            .unwrap();
        let is_overwritten = log.call(|guest| {
            // If this thread was delayed, the timer has synced the record.
            let awaits_timer = guest.durable_offset()? < guest.next_offset()?;
            if awaits_timer {
                guest.append_batch(&records, Durability::Buffered.into(), 0)?;
                guest.overwrite_memory(0xa5);
            }
            Ok(awaits_timer)
        });
        if is_overwritten.unwrap() {
            break;
        }
    }
    threads::wait_until(|| first.has_trapped());
    assert_eq!(log.append_batch(&records).unwrap().start, first.lost_end());
    let error = log.sync().unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Trapped);
    assert!(error.to_string().contains("are lost"), "{error}");
    log.append_batch(&records).unwrap();

    // Neither closing nor dropping the log waits for the interval.
    drop(log);
    let options = Options::new().sync_interval(Duration::from_secs(3600));
    let log = WasmLog::open(directory.path(), Mode::Write, options).unwrap();
    log.append_batch_with(&records, Durability::Written.into())
        .unwrap();
    let began = Instant::now();
    Box::new(log).close().unwrap();
    assert!(began.elapsed() < Duration::from_secs(120));
}

#[test]
fn a_guest_that_traps_is_replaced() {
    let directory = directory();
    let log = unruly(directory.path());
    assert_discarded(&log, log.read(Offset(0)), "panicked: no more");
    assert_discarded(&log, log.read(Offset(2)), "stack");
    // The new guest works until it gets another request that breaks it.
    assert_eq!(log.read(Offset(3)).unwrap().value(), b"x");
}

#[test]
fn a_guest_that_does_not_return_is_stopped() {
    let directory = directory();
    let log = unruly_with_short_timeout(directory.path());
    let began = Instant::now();
    assert_discarded(&log, log.read(Offset(1)), "it took more than 300ms");
    assert!(
        began.elapsed() < Duration::from_secs(10),
        "{:?}",
        began.elapsed()
    );
    // Verifying gets extra time to read the directory: one second for each 10 MiB.
    fs::File::create(directory.path().join("large"))
        .unwrap()
        .set_len(15 << 20)
        .unwrap();
    let began = Instant::now();
    assert_discarded(&log, log.verify(), "it took more than 300ms");
    assert!(
        began.elapsed() > Duration::from_millis(1300),
        "{:?}",
        began.elapsed()
    );
}

#[test]
fn a_guest_that_lies_is_replaced() {
    let directory = directory();
    let log = unruly(directory.path());
    assert_discarded(&log, log.read(Offset(4)), "outside its memory");
    assert_discarded(&log, log.read(Offset(5)), "outside its memory");
    assert_discarded(&log, log.read(Offset(6)), "length does not fit");
    assert_discarded(&log, log.read(Offset(7)), "record 3 instead of record 7");
    assert_discarded(&log, log.read(Offset(8)), "-77");
    assert_discarded(&log, log.read(Offset(10)), "message that cannot be read");
    assert_discarded(
        &log,
        log.read_batch(Offset(3), 1),
        "invalid record at offset 4",
    );
    assert_discarded(
        &log,
        log.read_batch(Offset(5), 1),
        "invalid record at offset 5",
    );
    let mut scan = log.scan(Offset(3));
    assert_eq!(scan.next().unwrap().unwrap().value(), b"x");
    let lied = scan.next().unwrap();
    assert!(scan.next().is_none());
    drop(scan);
    assert_discarded(&log, lied, "invalid record at offset 4");
    assert_discarded(
        &log,
        log.truncate_before(Offset(0)),
        "5 instead of a status",
    );
    assert_discarded(&log, log.truncate_after(Offset(200)), "not a status");
    assert_discarded(&log, log.lowest_offset(), "not a status");
    assert_discarded(&log, log.locate(Offset(0)), "an invalid location");
    assert_discarded(&log, log.producer_last(b"a"), "not 16 bytes");
    assert_discarded(&log, log.producer_last(b"ab"), "fields that cannot be read");
    assert_discarded(&log, log.segments(), "report that cannot be read");
    assert_discarded(
        &log,
        log.compact(&Compaction::new()),
        "report that cannot be read",
    );
    assert_discarded(&log, log.enforce_retention(), "5 instead of a status");
    let from = log.retained_from(&Retention::new(), None);
    assert_discarded(&log, from, "not a status");
    assert_discarded(
        &log,
        log.append_batch(&[NewRecord::new("x")]),
        "message that cannot be read",
    );
    let large = vec![0; 1 << 20];
    assert_discarded(
        &log,
        log.append_batch(&[NewRecord::new(&large)]),
        "buffer outside its memory",
    );
}

#[test]
fn a_guest_that_refuses_is_kept() {
    let directory = directory();
    let log = unruly(directory.path());
    let error = log.read(Offset(9)).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::InvalidArgument);
    assert_eq!(error.to_string(), "it is in a bad mood");
    let batch = [NewRecord::new("x"), NewRecord::new("y")];
    assert_eq!(log.append_batch(&batch), Err(error));
    assert_eq!(log.generation(), 0);
}

#[test]
fn a_guest_has_no_more_files_open_than_it_may() {
    let directory = directory();
    let log = unruly(directory.path());
    let most = u64::from(wasi::OPEN_FILES_MAX);
    assert_eq!(log.first_since(0), Ok(Offset(most)));
    // The guest closed one file, so it can open one more.
    assert_eq!(log.first_since(0), Ok(Offset(1)));
}

#[test]
fn an_incompatible_module_is_refused() {
    let directory = directory();
    let module = guest!("future").unwrap();
    let options = Options::new();
    let limits = Limits::of(&options);
    let opened = WasmLog::open_module(module, directory.path(), Mode::Write, options, limits);
    let error = opened.err().unwrap();
    assert_eq!(error.kind(), ErrorKind::Trapped);
    assert!(
        error.to_string().contains("could not be started"),
        "{error}"
    );

    let refused = guest!("reaching").err().unwrap();
    assert!(refused.contains("sock_accept"), "{refused}");
}

#[test]
fn acknowledged_records_outlive_a_guest() {
    let directory = directory();
    let log = WasmLog::open(directory.path(), Mode::Write, Options::new()).unwrap();
    for n in 0..10_u64 {
        let offset = log
            .append_batch(&[NewRecord::new(&n.to_string())])
            .unwrap()
            .start;
        assert_eq!(offset, Offset(n));
        overwrite_memory(&log);
        let error = log.append_batch(&[NewRecord::new("lost")]).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Trapped, "{error}");
        for n in 0..=n {
            assert_eq!(
                log.read(Offset(n)).unwrap().value(),
                n.to_string().as_bytes()
            );
        }
        assert_eq!(log.next_offset(), Ok(Offset(n + 1)));
    }
    Box::new(log).close().unwrap();
    let log = Log::open(directory.path(), Options::new()).unwrap();
    assert_eq!(log.next_offset(), Offset(10));
}

#[test]
fn memory_is_limited() {
    let directory = directory();
    let options = Options::new();
    let limits = Limits {
        memory_bytes_max: 12 << 20,
        ..Limits::of(&options)
    };
    let log = WasmLog::open_with_limits(directory.path(), Mode::Write, options, limits).unwrap();
    log.append_batch(&[NewRecord::new("kept")]).unwrap();

    // The guest has no memory for this request.
    let larger = vec![b'x'; 15 << 20];
    let error = log.append_batch(&[NewRecord::new(&larger)]).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::TooLarge, "{error}");
    assert!(error.to_string().contains("12582912"), "{error}");
    // This record fits into the guest's memory twice: in the request, and in its frame.
    let large = vec![b'x'; 4 << 20];
    log.append_batch(&[NewRecord::new(&large)]).unwrap();

    assert_eq!(log.read(Offset(0)).unwrap().value(), b"kept");
    let next = log.next_offset().unwrap();
    assert_eq!(
        log.append_batch(&[NewRecord::new("more")]).unwrap().start,
        next
    );
    assert_eq!(log.read(next).unwrap().value(), b"more");
}

#[test]
fn a_batch_of_too_many_tiny_records_is_refused_without_a_trap() {
    let (directory, options) = (directory(), Options::new());
    let limits = Limits {
        memory_bytes_max: 12 << 20,
        ..Limits::of(&options)
    };
    let log = WasmLog::open_with_limits(directory.path(), Mode::Write, options, limits).unwrap();
    let append = |count| log.append_batch(&vec![NewRecord::new(""); count]);
    for count in [100_000, 200_000] {
        let error = append(count).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::InvalidArgument, "{error}");
    }
    assert_eq!(append(10_000), Ok(Offset(0)..Offset(10_000)));
}

#[test]
fn memory_that_a_large_record_leaves_behind_is_reported() {
    let directory = directory();
    let log = WasmLog::open(directory.path(), Mode::Write, Options::new()).unwrap();
    log.append_batch(&[NewRecord::new("small")]).unwrap();
    assert!(log.memory_bytes() < 1 << 20, "{}", log.memory_bytes());
    log.append_batch(&[NewRecord::new(&vec![1; 8 << 20])])
        .unwrap();
    assert!(log.memory_bytes() >= 8 << 20, "{}", log.memory_bytes());
}

#[test]
fn one_writer_at_a_time_whatever_the_engine() {
    let directory = directory();
    let kind = |opened: Result<WasmLog>| opened.err().map(|error| error.kind());
    let open = |mode| WasmLog::open(directory.path(), mode, Options::new());
    let log = open(Mode::Write).unwrap();
    assert_eq!(kind(open(Mode::Write)), Some(ErrorKind::Locked));
    assert!(matches!(
        Log::open(directory.path(), Options::new()),
        Err(proglog::Error::Locked { .. })
    ));
    assert_eq!(kind(open(Mode::Read)), None);
    drop(log);
    let native = Log::open(directory.path(), Options::new()).unwrap();
    assert_eq!(kind(open(Mode::Write)), Some(ErrorKind::Locked));
    drop(native);
    assert_eq!(kind(open(Mode::Write)), None);
}

#[test]
fn bytes_read_are_counted() {
    let directory = directory();
    let log = WasmLog::open(directory.path(), Mode::Write, Options::new()).unwrap();
    let value = vec![b'a'; 1 << 20];
    for _ in 0..3 {
        log.append_batch(&[NewRecord::new(&value)]).unwrap();
    }
    let before = log.bytes_read().unwrap();
    log.verify().unwrap();
    let read = log.bytes_read().unwrap() - before;
    assert!((3 << 20..5 << 20).contains(&read), "{read}");
}

#[test]
fn reading_writes_nothing() {
    let directory = directory();
    let options = || Options::new().clock(Clock::NONE);
    let log = WasmLog::open(directory.path(), Mode::Write, options()).unwrap();
    log.append_batch(&[NewRecord::new("one"), NewRecord::new("two")])
        .unwrap();
    Box::new(log).close().unwrap();
    // Leave what a crash would leave: a torn tail, and an index padded with zeros.
    let append = |name: &str, bytes: &[u8]| {
        let path = directory.path().join(name);
        fs::write(&path, [fs::read(&path).unwrap(), bytes.to_vec()].concat()).unwrap();
    };
    append("0.store", &[0, 0, 0, 0, 0, 0, 0, 40, 1, 2]);
    append("0.index", &[0; 48]);
    let before = files(directory.path());

    let log = WasmLog::open(directory.path(), Mode::Read, options()).unwrap();
    assert_eq!(log.read(Offset(1)).unwrap().value(), b"two");
    assert_eq!(log.next_offset(), Ok(Offset(2)));
    let refused = log.append_batch(&[NewRecord::new("three")]).unwrap_err();
    assert_eq!(refused.kind(), ErrorKind::ReadOnly);
    assert_eq!(log.reset().unwrap_err().kind(), ErrorKind::ReadOnly);
    assert_eq!(
        log.truncate_before(Offset(2)).unwrap_err().kind(),
        ErrorKind::ReadOnly
    );
    log.verify().unwrap();
    Box::new(log).close().unwrap();
    assert_eq!(files(directory.path()), before);

    let missing = directory.path().join("missing");
    assert!(WasmLog::open(&missing, Mode::Read, options()).is_err());
    assert!(!missing.exists());
}

#[test]
fn a_reader_follows_a_writer() {
    let directory = directory();
    let open = |mode| WasmLog::open(directory.path(), mode, Options::new()).unwrap();
    let (writer, reader) = (open(Mode::Write), open(Mode::Read));
    for n in 0..3 {
        writer.append_batch(&[NewRecord::new("x")]).unwrap();
        reader.refresh().unwrap();
        assert_eq!(reader.read(Offset(n)).unwrap().value(), b"x");
    }
}

#[test]
fn options_are_checked_before_a_directory_is_made() {
    let directory = directory();
    let path = directory.path().join("log");
    for options in [
        Options::new().segment_bytes_max(0),
        Options::new().index_bytes_max(0),
        Options::new().record_bytes_max(0),
        Options::new().index_bytes_max(1),
        Options::new().record_bytes_max(u64::MAX),
        Options::new().initial_offset(u64::MAX),
    ] {
        let error = WasmLog::open(&path, Mode::Write, options.clone())
            .err()
            .unwrap();
        assert_eq!(error.kind(), ErrorKind::InvalidArgument, "{error}");
        assert_eq!(error, options.validate().unwrap_err().into());
        assert!(!path.exists());
    }
    let beyond = Options::new().initial_offset(1 << 63);
    let error = WasmLog::open(&path, Mode::Write, beyond).err().unwrap();
    assert_eq!(error.kind(), ErrorKind::InvalidArgument, "{error}");
    assert!(
        error.to_string().contains("use the native engine"),
        "{error}"
    );
    assert!(!path.exists());
    let log = WasmLog::open(&path, Mode::Write, Options::new().initial_offset(40)).unwrap();
    assert_eq!(
        log.append_batch(&[NewRecord::new("x")]),
        Ok(Offset(40)..Offset(41))
    );
}

#[test]
fn offsets_beyond_the_guests_are_refused_as_by_the_native_log() {
    type Open = fn(&Path, Mode) -> Box<dyn Engine>;
    for records in [0, 3] {
        let (wasm, native) = (directory(), directory());
        let records = vec![NewRecord::new("x"); records];
        let open: [Open; 2] = [
            |at, mode| Box::new(WasmLog::open(at, mode, Options::new()).unwrap()),
            |at, mode| match mode {
                Mode::Write => Box::new(Log::open(at, Options::new()).unwrap()),
                Mode::Read => Box::new(Log::open_read_only(at, Options::new()).unwrap()),
            },
        ];
        let [found, expected] =
            [(open[0], wasm.path()), (open[1], native.path())].map(|(open, at)| {
                let mut outcomes = Vec::new();
                for mode in [Mode::Write, Mode::Read] {
                    let log = open(at, mode);
                    if mode == Mode::Write {
                        log.append_batch(&records).unwrap();
                    }
                    for offset in [1 << 63, u64::MAX - 1].map(Offset) {
                        outcomes.push(log.read(offset).map(drop));
                        outcomes.push(log.read_batch(offset, 1).map(drop));
                        outcomes.push(log.locate(offset).map(drop));
                        outcomes.push(log.truncate_before(offset));
                        outcomes.push(log.truncate_after(offset));
                    }
                    assert_eq!(log.next_offset(), Ok(Offset(records.len() as u64)));
                    log.close().unwrap();
                }
                outcomes
            });
        assert_eq!(found, expected);
        assert_eq!(
            found[0].as_ref().unwrap_err().kind(),
            ErrorKind::OffsetOutOfRange
        );
    }
}

#[test]
fn offsets_above_the_guests_maximum_are_not_assigned() {
    let directory = directory();
    let initial = i64::MAX.cast_unsigned() - 1;
    let options = Options::new().initial_offset(initial);
    let log = WasmLog::open(directory.path(), Mode::Write, options).unwrap();
    let refused = log
        .append_batch(&[NewRecord::new("x"), NewRecord::new("y")])
        .unwrap_err();
    assert_eq!(refused.kind(), ErrorKind::InvalidArgument, "{refused}");
    assert!(
        refused.to_string().contains("use the native engine"),
        "{refused}"
    );
    assert_eq!(log.next_offset(), Ok(Offset(initial)));
    let offsets = log.append_batch(&[NewRecord::new("x")]).unwrap();
    assert_eq!(log.read(offsets.start).unwrap().value(), b"x");
    assert_eq!(log.next_offset(), Ok(offsets.end));
    Box::new(log).close().unwrap();

    // Append records beyond the guest's last offset with the native engine. The guest must not remove them.
    let native = Log::open(directory.path(), Options::new()).unwrap();
    native
        .append_batch([NewRecord::new("y"), NewRecord::new("z")])
        .unwrap();
    native.close().unwrap();
    let log = WasmLog::open(directory.path(), Mode::Write, Options::new()).unwrap();
    let last = Offset(initial + 2);
    for refused in [log.read(last).map(drop), log.truncate_after(last)] {
        let refused = refused.unwrap_err();
        assert_eq!(refused.kind(), ErrorKind::InvalidArgument, "{refused}");
        assert!(
            refused.to_string().contains("use the native engine"),
            "{refused}"
        );
    }
    Box::new(log).close().unwrap();
    let native = Log::open(directory.path(), Options::new()).unwrap();
    assert_eq!(native.read(last).unwrap().value(), b"z");
}

#[cfg(unix)]
#[test]
fn closing_says_so_when_it_could_not() {
    let directory = directory();
    let store = directory.path().join("0.store");
    let moved = directory.path().join("moved");
    let broken = || {
        let log = WasmLog::open(directory.path(), Mode::Write, Options::new()).unwrap();
        log.append_batch(&[NewRecord::new("kept")]).unwrap();
        overwrite_memory(&log);
        // Make reopening fail by replacing the store with a symbolic link, which the sandbox rejects.
        fs::rename(&store, &moved).unwrap();
        std::os::unix::fs::symlink(&moved, &store).unwrap();
        let error = log.sync().unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Trapped, "{error}");
        assert!(
            error.to_string().contains("opening the log again failed"),
            "{error}"
        );
        log
    };
    let mend = || fs::rename(&moved, &store).unwrap();

    let error = Box::new(broken()).close().unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Trapped, "{error}");
    assert!(error.to_string().contains("0.store"), "{error}");
    mend();

    let log = broken();
    mend();
    assert_eq!(Box::new(log).close(), Ok(()));
    let log = Log::open(directory.path(), Options::new()).unwrap();
    assert_eq!(log.next_offset(), Offset(2));
}

#[test]
fn a_log_is_used_from_many_threads() {
    let directory = directory();
    let options = Options::new().durability(Durability::Written);
    let log = WasmLog::open(directory.path(), Mode::Write, options).unwrap();
    std::thread::scope(|scope| {
        for _ in 0..4 {
            scope.spawn(|| {
                for _ in 0..50 {
                    let offset = log.append_batch(&[NewRecord::new("x")]).unwrap().start;
                    assert_eq!(log.read(offset).unwrap().value(), b"x");
                }
            });
        }
    });
    assert_eq!(log.next_offset(), Ok(Offset(200)));
}
