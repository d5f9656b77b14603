//! Tests that options and limits take effect, and that their extreme values work.

use std::{cell::Cell, num::NonZero};

use super::*;

#[test]
fn extreme_options_give_the_same_records_on_both_engines() {
    let base = || {
        Options::new()
            .durability(Durability::Buffered)
            .clock(Clock::NONE)
    };
    let everything = Retention::new().bytes_max(u64::MAX).age_max(Duration::MAX);
    for options in [
        base()
            .segment_bytes_max(1)
            .open_segments_max(NonZero::<u8>::MIN),
        base().segment_bytes_max(u64::MAX).index_bytes_max(u64::MAX),
        base().record_bytes_max(1),
        base().record_bytes_max(1 << 30),
        base().sync_interval(Duration::ZERO),
        base().sync_interval(Duration::MAX),
        base()
            .durability(Durability::Synced)
            .prepare_bytes_max(u64::MAX),
        base().clock(Clock::custom(|| 0)),
        base()
            .clock(Clock::custom(|| u64::MAX))
            .retention(everything),
    ] {
        let [wasm, native] = maintenance::both(&options).map(|(directory, log)| {
            let append = |bytes| log.append_batch(&[NewRecord::new(&vec![7; bytes])]);
            let appended = [0, 1, 20_000, 1, 1, 1].map(append);
            log.enforce_retention().unwrap();
            log.close().unwrap();
            (appended, files(directory.path()))
        });
        assert_eq!(wasm.0, native.0, "{options:?}");
        assert!(wasm.1 == native.1, "{options:?}");
    }
}

#[test]
fn the_highest_limits_mean_none() {
    let directory = directory();
    let limits = Limits {
        memory_bytes_max: u64::MAX,
        call_timeout: Duration::MAX,
    };
    let log = WasmLog::open_with_limits(&directory, Mode::Write, Options::new(), limits).unwrap();
    // A deadline can overflow only after the first epoch.
    let (module, _) = log.inner.opener().sandbox.module.choose();
    module.module().engine().increment_epoch();
    assert_eq!(put(&log, &["a"]), Offset(0));
    assert_eq!(log.compact(&Compaction::new()).unwrap().records_removed, 0);
}

#[test]
fn too_little_memory_fails_the_opening() {
    let directory = directory();
    let mut limits = Limits::of(&Options::new());
    limits.memory_bytes_max = 0;
    let opened = WasmLog::open_with_limits(&directory, Mode::Write, Options::new(), limits);
    assert_eq!(opened.err().unwrap().kind(), ErrorKind::Trapped);
}

// By default, macOS allows a process too few file descriptors.
#[cfg(not(target_os = "macos"))]
#[test]
fn open_segments_leave_enough_files_for_appends() {
    let directory = directory();
    let options = Options::new().segment_bytes_max(1);
    let log = writer(&directory, options.open_segments_max(NonZero::<u8>::MAX));
    for n in 0..140 {
        assert_eq!(put(&log, &["a"]), Offset(n));
        log.read(Offset(n.saturating_sub(1))).unwrap();
    }
}

#[test]
fn preallocation_is_limited() {
    for (bytes_max, expected) in [(0, 0..=0), (8192, 1..=8192)] {
        let directory = directory();
        let log = writer(&directory, Options::new().prepare_bytes_max(bytes_max));
        put(&log, &["a"; 10]);
        let file = fs::metadata(directory.path().join("0.store")).unwrap();
        let prepared = file.len() - log.segments().unwrap()[0].store_bytes;
        assert!(expected.contains(&prepared), "{prepared}");
    }
}

#[test]
fn retention_distrusts_a_clock_that_jumps() {
    thread_local!(static DAY: Cell<u64> = const { Cell::new(0) });
    let options = Options::new()
        .clock(Clock::custom(|| DAY.get() * 86_400_000))
        .retention(Retention::new().age_max(Duration::from_secs(7 * 86_400)));
    let directory = directory();
    DAY.set(100);
    let log = writer(&directory, options.clone());
    put(&log, &["kept"]);
    log.skip_to_because(Offset(100), GapCause::Skipped).unwrap();
    DAY.set(200);
    let check = |log: WasmLog| {
        log.enforce_retention().unwrap_err();
        assert!(log.read(Offset(0)).is_ok() && log.clock_ahead().is_some());
    };
    check(log);
    check(writer(&directory, options));
}
