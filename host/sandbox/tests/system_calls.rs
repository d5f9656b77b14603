//! Tests the sandbox when writes or directory syncs fail, or file descriptors run out. These tests need a process of
//! their own, because they replace functions of the C library and use up all descriptors.
#![cfg(all(target_os = "linux", target_env = "gnu"))]

use std::{cell::Cell, fs, iter, path::Path, sync::Mutex, time::Duration};

use proglog::{
    Durability, GapCause, Log, NewRecord, Next, Offset, Options, storage::MemoryBackend,
};
use proglog_engine::{lock, native::NativeLog};
use proglog_sandbox::{Engine, ErrorKind, Mode, Result, WasmLog};
use rustix::{
    io::Errno,
    process::{Resource, getrlimit, setrlimit},
};
use tempfile::tempdir;

type Outcome = Result<(), Box<dyn std::error::Error>>;

/// Lets one test run at a time.
static ALONE: Mutex<()> = Mutex::new(());

thread_local! {
    /// How many directory syncs this thread has made, and the number of the one that fails.
    static SYNCS: Cell<u32> = const { Cell::new(0) };
    static FAILING: Cell<Option<u32>> = const { Cell::new(None) };
    static NEXT_WRITE_FAILS: Cell<bool> = const { Cell::new(false) };
    static NEXT_TRUNCATION_ERROR: Cell<Option<Errno>> = const { Cell::new(None) };
}

#[allow(unsafe_code, reason = "sets the C library's `errno`")]
fn fail_with(error: Errno) -> i8 {
    unsafe extern "C" {
        safe fn __errno_location() -> *mut i32;
    }
    // SAFETY: the C library returns a valid pointer to this thread's `errno`.
    unsafe { *__errno_location() = error.raw_os_error() };
    -1
}

#[allow(unsafe_code, reason = "replaces a function of the C library")]
#[unsafe(no_mangle)]
unsafe extern "C" fn pwrite64(fd: i32, bytes: *const u8, len: usize, at: i64) -> isize {
    unsafe extern "C" {
        fn __pwrite64(fd: i32, bytes: *const u8, len: usize, at: i64) -> isize;
    }
    if NEXT_WRITE_FAILS.take() {
        return fail_with(Errno::IO).into();
    }
    // SAFETY: this is the replaced function, with the caller's arguments.
    unsafe { __pwrite64(fd, bytes, len, at) }
}

#[allow(unsafe_code, reason = "replaces a function of the C library")]
#[unsafe(no_mangle)]
extern "C" fn fsync(fd: i32) -> i32 {
    let is_directory = Path::new(&format!("/proc/self/fd/{fd}")).is_dir();
    if is_directory && FAILING.get() == Some(SYNCS.replace(SYNCS.get() + 1)) {
        return fail_with(Errno::IO).into();
    }
    0
}

#[allow(unsafe_code, reason = "replaces a function of the C library")]
#[unsafe(no_mangle)]
extern "C" fn ftruncate64(fd: i32, bytes: i64) -> i32 {
    // SAFETY: the caller keeps its descriptor open during the call.
    let file = unsafe { std::os::fd::BorrowedFd::borrow_raw(fd) };
    // rustix makes the system call without the C library.
    let truncate = || rustix::fs::ftruncate(file, bytes.cast_unsigned()).err();
    let error = NEXT_TRUNCATION_ERROR.take().or_else(truncate);
    error.map_or(0, |error| fail_with(error).into())
}

/// Runs `work`, and fails its directory sync with this number. Returns `None` if `work` makes fewer syncs.
fn with_failing_sync<T>(number: u32, work: impl FnOnce() -> T) -> Option<T> {
    SYNCS.set(0);
    FAILING.set(Some(number));
    let result = work();
    FAILING.set(None);
    assert!(SYNCS.get() > 0, "the directory was never synced");
    (SYNCS.get() > number).then_some(result)
}

fn put(log: &dyn Engine, value: &str) -> Result<Offset> {
    Ok(log.append_batch(&[NewRecord::new(value)])?.start)
}

fn open(is_wasm: bool, path: &Path, options: Options) -> Result<Box<dyn Engine>> {
    Ok(match is_wasm {
        true => Box::new(WasmLog::open(path, Mode::Write, options)?),
        false => Box::new(NativeLog::open(path, options)?),
    })
}

fn segments_of(records: u64) -> Options {
    Options::new().index_bytes_max(12 * records)
}

#[test]
fn inherited_and_new_names_are_synced_before_a_record_is_acknowledged() -> Outcome {
    let (_alone, directory) = (lock(&ALONE), tempdir()?);
    // A writer was killed before it had synced the names of its new segment.
    for name in ["0.store", "0.index"] {
        fs::write(directory.path().join(name), "")?;
    }
    let open = || WasmLog::open(&directory, Mode::Write, segments_of(1));
    assert!(with_failing_sync(0, open).unwrap().is_err());
    let log = open()?;
    put(&log, "a")?;
    assert!(with_failing_sync(0, || put(&log, "b")).unwrap().is_err());
    Ok(())
}

#[test]
fn nothing_is_appended_to_a_store_that_recovery_has_replaced() -> Outcome {
    let _alone = lock(&ALONE);
    let options = Options::new().durability(Durability::Written);
    let files = MemoryBackend::new();
    let killed = Log::open_on(files.clone(), options.clone())?;
    killed.append("first")?;
    for number in 0.. {
        let directory = tempdir()?;
        let path = |name| directory.path().join(name);
        fs::write(path("0.store"), files.get("0.store").unwrap())?;
        fs::write(path("0.index"), "")?;
        // The link makes recovery replace the store with a copy.
        fs::hard_link(path("0.store"), path("backup"))?;
        let open = || WasmLog::open(&directory, Mode::Write, options.clone());
        let Some(opened) = with_failing_sync(number, open) else {
            break;
        };
        let offset = put(&opened.or_else(|_| open())?, "written")?;
        assert_eq!(open()?.read(offset)?.value(), b"written");
    }
    Ok(())
}

#[test]
fn a_redaction_can_be_repeated_after_a_failed_sync() -> Outcome {
    let _alone = lock(&ALONE);
    for number in 0.. {
        let directory = tempdir()?;
        let log = WasmLog::open(&directory, Mode::Write, segments_of(2))?;
        let secret = put(&log, "secret")?;
        put(&log, "b").and_then(|_| put(&log, "c"))?;
        let Some(redacted) = with_failing_sync(number, || log.redact(secret)) else {
            break;
        };
        assert!(redacted.is_err(), "sync {number}");
        // This fails if the first attempt has taken effect.
        let _ = log.redact(secret);
        assert_ne!(log.generation(), 0, "sync {number}");
        assert_eq!(log.read(secret).unwrap_err().kind(), ErrorKind::Gap);
    }
    Ok(())
}

#[test]
fn a_failed_truncation_leaves_no_gap() -> Outcome {
    let _alone = lock(&ALONE);
    for is_wasm in [false, true] {
        for number in 0.. {
            let directory = tempdir()?;
            let log = &*open(is_wasm, directory.path(), segments_of(2))?;
            (0..3).try_for_each(|_| put(log, "old").map(drop))?;
            if with_failing_sync(number, || log.truncate_after(Offset(0))).is_none() {
                break;
            }
            for offset in 0..put(log, "new")?.0 {
                assert_eq!(log.read(Offset(offset))?.value(), b"old");
            }
        }
    }
    Ok(())
}

#[test]
fn a_truncation_that_never_began_is_not_reported_and_hides_no_loss() -> Outcome {
    let _alone = lock(&ALONE);
    for is_reset in [false, true] {
        let directory = tempdir()?;
        let log = WasmLog::open(&directory, Mode::Write, Options::new())?;
        put(&log, "a").and_then(|_| put(&log, "b"))?;
        log.append_batch_with(&[NewRecord::new("lost")], Durability::Buffered.into())?;
        let mut subscription = log.subscribe(Offset(3));
        NEXT_WRITE_FAILS.set(true);
        match is_reset {
            true => log.reset().unwrap_err(),
            false => log.truncate_after(Offset(0)).unwrap_err(),
        };
        assert_eq!(put(&log, "new")?, Offset(3));
        let next = subscription.next_timeout(Duration::ZERO)?;
        assert!(matches!(next, Next::Record(record) if record.value() == b"new"));
    }
    Ok(())
}

#[test]
fn a_failed_cut_into_a_gap_is_not_taken_for_another_log() -> Outcome {
    static REPORTED: Mutex<String> = Mutex::new(String::new());
    let _alone = lock(&ALONE);
    for number in 0.. {
        let directory = tempdir()?;
        let log = NativeLog::open(directory.path(), Options::new())?;
        log.report_to(Box::new(|line: &str| lock(&REPORTED).push_str(line)));
        put(&log, "a")?;
        log.skip_to_because(Offset(9), GapCause::Skipped)?;
        put(&log, "b")?;
        if with_failing_sync(number, || log.truncate_after(Offset(4))).is_none() {
            break;
        }
        put(&log, "new")?;
    }
    let reported = lock(&REPORTED);
    assert!(reported.contains("was opened again"), "{reported}");
    assert!(!reported.contains("another log"), "{reported}");
    Ok(())
}

#[test]
fn a_log_is_reopened_after_a_failed_reset() -> Outcome {
    let _alone = lock(&ALONE);
    for is_wasm in [false, true] {
        for number in 0.. {
            let directory = tempdir()?;
            let log = &*open(is_wasm, directory.path(), Options::new())?;
            put(log, "old")?;
            if with_failing_sync(number, || log.reset()).is_none() {
                break;
            }
            assert_eq!(log.read(put(log, "new")?)?.value(), b"new");
        }
    }
    Ok(())
}

#[test]
fn a_synced_record_survives_an_earlier_lack_of_descriptors() -> Outcome {
    let _alone = lock(&ALONE);
    let mut limit = getrlimit(Resource::Nofile);
    limit.current = Some(256);
    setrlimit(Resource::Nofile, limit)?;
    for free in 0..4 {
        let (directory, any) = (tempdir()?, tempfile::tempfile()?);
        let options = Options::new().segment_bytes_max(1000);
        let log = WasmLog::open(&directory, Mode::Write, options.clone())?;
        put(&log, "a")?;
        let mut taken = Vec::from_iter(iter::from_fn(|| any.try_clone().ok()));
        taken.truncate(taken.len() - free);
        let _ = put(&log, &"x".repeat(2000));
        drop(taken);
        let offset = put(&log, "synced")?;
        drop(log);
        let next = Log::open(&directory, options)?.next_offset();
        assert_eq!(next, offset.next(), "with {free} free");
    }
    Ok(())
}

#[test]
fn a_second_opening_syncs_the_parent_if_the_first_could_not() -> Outcome {
    let (_alone, parent) = (lock(&ALONE), tempdir()?);
    // An empty parent would have its own name synced first.
    fs::write(parent.path().join("other"), "")?;
    let open = || proglog::storage::FsBackend::open(parent.path().join("log"));
    for _ in 0..2 {
        assert!(with_failing_sync(0, open).unwrap().is_err());
    }
    open()?;
    Ok(())
}

/// Makes a write fail, so that the next change reopens the log.
fn fail_an_append(log: &dyn Engine) {
    NEXT_WRITE_FAILS.set(true);
    let appended = log.append_batch_with(&[NewRecord::new("failed")], Durability::Written.into());
    appended.unwrap_err();
}

#[test]
fn a_reopening_hides_no_truncation_from_a_subscription() -> Outcome {
    let _alone = lock(&ALONE);
    let mut missed = Vec::new();
    for is_wasm in [false, true] {
        for number in 0.. {
            let directory = tempdir()?;
            let log = &*open(is_wasm, directory.path(), Options::new())?;
            (0..3).try_for_each(|_| put(log, "old").map(drop))?;
            let [mut subscription, mut moved] = [3, 2].map(|it| log.subscribe(Offset(it)));
            let cut = || log.truncate_after(Offset(0));
            match number {
                0 => cut().map(|()| fail_an_append(log))?,
                1 => {
                    fail_an_append(log);
                    cut()?;
                }
                _ if with_failing_sync(number - 2, cut).is_none() => break,
                _ => {}
            }
            let is_cut = log.append_batch(&[NewRecord::new("new"); 3])?.start < Offset(3);
            let next = subscription.next_timeout(Duration::ZERO);
            if is_cut && !next.is_err_and(|e| e.kind() == ErrorKind::OffsetOutOfRange) {
                missed.push((is_wasm, number));
            }
            for (subscription, to) in [(&mut subscription, 1), (&mut moved, 3)] {
                subscription.seek(Offset(to));
                let next = subscription.next_timeout(Duration::ZERO)?;
                assert!(matches!(next, Next::Record(record) if record.offset().0 == to));
            }
        }
    }
    assert_eq!(missed, []);
    Ok(())
}

#[test]
fn an_idle_subscription_learns_of_a_truncation_between_two_reopenings() -> Outcome {
    let _alone = lock(&ALONE);
    for (is_wasm, fails) in [(false, false), (false, true), (true, false)] {
        let directory = tempdir()?;
        let log = &*open(is_wasm, directory.path(), segments_of(1))?;
        (0..3).try_for_each(|_| put(log, "old").map(drop))?;
        let mut subscription = log.subscribe(Offset(3));
        fail_an_append(log);
        put(log, "old")?;
        let truncate = || log.truncate_after(Offset(1));
        match fails {
            true => assert!(with_failing_sync(0, truncate).unwrap().is_err()),
            false => truncate().map(|()| fail_an_append(log))?,
        }
        std::thread::sleep(proglog_engine::reopening::PAUSE);
        (0..4).try_for_each(|_| put(log, "new").map(drop))?;
        // This truncation does not affect the subscription, and must not hide the first one.
        log.truncate_after(Offset(4))?;
        let error = subscription.next_timeout(Duration::ZERO).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::OffsetOutOfRange);
    }
    Ok(())
}

#[test]
fn a_scan_does_not_continue_in_a_failed_log_whose_successor_is_closed() -> Outcome {
    let _alone = lock(&ALONE);
    for is_wasm in [false, true] {
        let directory = tempdir()?;
        let log = &*open(is_wasm, directory.path(), Options::new())?;
        let scan = log.scan(put(log, "secret")?);
        fail_an_append(log);
        put(log, "new")?;
        log.redact(Offset(0))?;
        log.close_anyway()?;
        let found = Vec::from_iter(scan.map(|it| it.map(|it| it.offset().0).map_err(|e| e.kind())));
        assert!(
            matches!(found[..], [Ok(1) | Err(ErrorKind::Closed)]),
            "{found:?}"
        );
    }
    Ok(())
}

#[test]
fn no_error_of_a_file_becomes_a_trap() -> Outcome {
    let _alone = lock(&ALONE);
    for errno in [Errno::ROFS, Errno::STALE, Errno::TXTBSY, Errno::UCLEAN] {
        let directory = tempdir()?;
        let log = WasmLog::open(&directory, Mode::Write, Options::new())?;
        // After some syncs the log preallocates space, which closing cuts off.
        (0..20).try_for_each(|_| log.append("synced").map(drop))?;
        NEXT_TRUNCATION_ERROR.set(Some(errno));
        let error = Box::new(log).close().unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Io, "{error}");
    }
    Ok(())
}

#[test]
fn each_open_file_takes_one_descriptor() -> Outcome {
    let (_alone, directory) = (lock(&ALONE), tempdir()?);
    let options = segments_of(1).durability(Durability::Written);
    let log = WasmLog::open(&directory, Mode::Write, options)?;
    (0..50).try_for_each(|_| log.append("a").map(drop))?;
    log.sync()?;
    assert_eq!(log.scan(Offset(0)).count(), 50);
    let targets =
        fs::read_dir("/proc/self/fd")?.filter_map(|it| fs::read_link(it.ok()?.path()).ok());
    let path = directory.path().canonicalize()?;
    let files = targets.filter(|it| it.parent() == Some(&path)).count();
    // 32 sealed segments and the active one, with two files each.
    assert!((34..=66).contains(&files), "{files}");
    Ok(())
}
