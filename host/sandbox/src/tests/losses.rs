//! Tests that no record is lost or overwritten without notice.

use std::{
    cell::Cell,
    panic::{AssertUnwindSafe, catch_unwind},
};

use super::*;

fn buffered() -> Options {
    Options::new().durability(Durability::Buffered)
}

fn trap(log: &WasmLog) {
    overwrite_memory(log);
    assert_eq!(log.next_offset().unwrap_err().kind(), ErrorKind::Trapped);
}

/// Asserts that exactly one sync reports the loss of `offset`, and that the offset is not reused.
fn assert_lost(log: &WasmLog, offset: Offset) {
    let error = log.sync().unwrap_err().to_string();
    assert!(
        error.contains(&format!("lost (offset {offset})")),
        "{error}"
    );
    assert_eq!(log.sync(), Ok(()));
    assert_ne!(log.generation(), 0);
    assert_eq!(
        log.locate(offset).unwrap().gap.unwrap().cause,
        GapCause::Lost
    );
    assert_eq!(put(log, &["next"]), offset.next());
}

#[test]
fn the_next_sync_or_close_reports_what_a_trap_has_lost() {
    let directory = directory();
    let log = writer(&directory, buffered());
    let offset = put(&log, &["lost"]);
    let scan = log.scan(offset);
    trap(&log);
    assert_eq!(scan.count(), 0);
    assert_lost(&log, offset);
    trap(&log);
    assert_eq!(
        Box::new(log).close().unwrap_err().kind(),
        ErrorKind::Trapped
    );
}

#[test]
fn a_call_that_changes_nothing_does_not_hide_a_later_loss() {
    let directory = directory();
    let log = writer(&directory, buffered().initial_offset(5));
    let offset = put(&log, &["lost"]);
    log.truncate_after(offset).unwrap();
    log.truncate_after(Offset(0)).unwrap_err();
    trap(&log);
    assert_lost(&log, offset);
}

#[test]
fn truncated_records_do_not_count_as_lost() {
    let directory = directory();
    let log = writer(&directory, buffered());
    put(&log, &["kept", "truncated"]);
    log.truncate_after(Offset(0)).unwrap();
    trap(&log);
    assert_eq!(put(&log, &["reset"]), Offset(1));
    log.reset().unwrap();
    trap(&log);
    assert_eq!((log.sync(), log.next_offset()), (Ok(()), Ok(Offset(0))));
}

#[cfg(unix)]
#[test]
fn a_loss_is_reported_although_the_first_restart_fails() {
    let root = directory();
    let (path, aside) = (root.path().join("log"), root.path().join("aside"));
    let log = writer(&path, buffered());
    let offset = put(&log, &["lost"]);
    fs::rename(&path, &aside).unwrap();
    trap(&log);
    fs::rename(&aside, &path).unwrap();
    assert_lost(&log, offset);
}

#[cfg(unix)]
#[test]
fn the_directory_stays_locked_while_a_trapped_log_cannot_be_opened_again() {
    let directory = directory();
    let log = writer(&directory, buffered());
    let offset = put(&log, &["lost"]);
    let (index, aside) = (
        directory.path().join("0.index"),
        directory.path().join("aside"),
    );
    fs::rename(&index, &aside).unwrap();
    fs::create_dir(&index).unwrap();
    trap(&log);
    log.sync().unwrap_err();
    fs::remove_dir(&index).unwrap();
    fs::rename(&aside, &index).unwrap();
    let other = Log::open(&directory, Options::new());
    assert!(
        matches!(other, Err(proglog::Error::Locked { .. })),
        "{other:?}"
    );
    assert_lost(&log, offset);
    drop(log);
    Log::open(&directory, Options::new()).unwrap();
}

/// Makes the guest trap as in a timer's call, of which the reopening knows nothing.
fn trap_unnoticed(log: &WasmLog) {
    overwrite_memory(log);
    runner(log).call(Guest::next_offset).unwrap_err();
}

#[test]
fn a_trap_that_no_call_has_met_leaves_a_gap_too() {
    let directory = directory();
    let log = writer(&directory, buffered());
    let end = put(&log, &["lost"]).next();
    trap_unnoticed(&log);
    let found = log.subscribe(end).next_timeout(Duration::ZERO);
    assert!(matches!(found, Ok(proglog::Next::NotYet)), "{found:?}");
    let end = put(&log, &["lost"]).next();
    trap_unnoticed(&log);
    drop(log);
    assert_eq!(writer(&directory, buffered()).next_offset(), Ok(end));
}

#[test]
fn subscriptions_learn_of_a_truncation_that_has_trapped() {
    let directory = directory();
    let log = unruly(directory.path());
    let mut subscription = log.subscribe(Offset(100));
    // This guest can locate nothing, so only the inner log gets as far as the truncation.
    let trapped = log.inner.log().unwrap().truncate_after(Offset(2));
    assert_eq!(Error::from(trapped.unwrap_err()).kind(), ErrorKind::Trapped);
    log.check().unwrap().unwrap();
    let error = subscription.next_timeout(Duration::ZERO).unwrap_err();
    assert_eq!(error.truncated_to(), Some(Offset(3)));
}

#[test]
fn a_panic_in_the_host_counts_as_a_trap() {
    let directory = directory();
    let log = writer(&directory, buffered());
    let offset = put(&log, &["lost"]);
    catch_unwind(AssertUnwindSafe(|| log.call::<()>(|_| panic!("a bug")))).unwrap_err();
    assert_lost(&log, offset);
}

#[test]
fn a_panic_of_the_clock_loses_nothing() {
    thread_local!(static NOW_MS: Cell<Option<u64>> = const { Cell::new(Some(1)) });
    let clock = Clock::custom(|| NOW_MS.get().expect("the clock is broken"));
    let directory = directory();
    let log = writer(&directory, buffered().clock(clock));
    let offset = put(&log, &["buffered"]);
    NOW_MS.set(None);
    let calls: [fn(&WasmLog); 5] = [
        |log| _ = put(log, &["small"]),
        |log| _ = put(log, &[&"large".repeat(10_000)]),
        |log| _ = log.compact(&Compaction::new()),
        |log| _ = log.enforce_retention_with(&Retention::new(), None),
        |log| _ = log.retained_from(&Retention::new(), None),
    ];
    for call in calls {
        catch_unwind(AssertUnwindSafe(|| call(&log))).unwrap_err();
        assert_eq!(log.read(offset).unwrap().value(), b"buffered");
    }
}

#[test]
fn a_log_does_not_append_to_its_hard_linked_copy() {
    let (original, copy) = (directory(), directory());
    let open = || writer(&original, Options::new());
    put(&open(), &["a", "b"]);
    // A redaction leaves an empty last segment.
    open().redact(Offset(0)).unwrap();
    let before = files(original.path());
    for name in before.keys() {
        fs::hard_link(original.path().join(name), copy.path().join(name)).unwrap();
    }
    put(&open(), &["after the copy"]);
    assert_eq!(files(copy.path()), before);
}
