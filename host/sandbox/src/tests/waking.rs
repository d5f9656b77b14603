//! Tests that a writable log wakes subscriptions that wait without a timeout.

use std::sync::atomic::Ordering::SeqCst;

use proglog::Next;

use super::{
    threads::{join, spawn, wait_until},
    *,
};

/// Runs `change` once two subscriptions wait at the end of a log, and checks the value that each of them gets.
/// `None` means that the subscription has ended.
#[track_caller]
fn assert_wakes(expected: Result<Option<&str>, ErrorKind>, change: impl FnOnce(&WasmLog)) {
    let directory = directory();
    let log = Arc::new(writer(&directory, Options::new()));
    let end = put(&*log, &["a", "b"]).next();
    let wait = move |log: &WasmLog| log.subscribe(end).next_timeout(Duration::MAX);
    let subscriptions = [spawn(&log, wait), spawn(&log, wait)];
    wait_until(|| runner(&log).waits.load(SeqCst) >= 2);
    change(&log);
    for subscription in subscriptions {
        let next = join(subscription);
        let found = match &next {
            Ok(Next::Record(record)) => Ok(Some(str::from_utf8(record.value()).unwrap())),
            Ok(Next::Ended) => Ok(None),
            Ok(Next::NotYet) => panic!("the subscription stopped waiting"),
            Err(error) => Err(error.kind()),
        };
        assert_eq!(found, expected);
    }
}

#[test]
fn an_append_wakes_subscriptions() {
    for durability in [
        Durability::Buffered,
        Durability::Written,
        Durability::Synced,
    ] {
        assert_wakes(Ok(Some("new")), |log| {
            log.append_batch_with(&["new".into()], durability.into())
                .unwrap();
        });
    }
}

#[test]
fn copied_frames_wake_subscriptions() {
    let directory = directory();
    let source = writer(&directory, Options::new());
    let frames = source
        .read_batch(put(&source, &["a", "b", "new"]), 1)
        .unwrap();
    assert_wakes(Ok(Some("new")), |log| log.append_frames(frames).unwrap());
}

#[test]
fn a_truncation_wakes_subscriptions() {
    let truncated = Err(ErrorKind::OffsetOutOfRange);
    assert_wakes(truncated, |log| log.truncate_after(Offset(0)).unwrap());
    assert_wakes(truncated, |log| log.reset().unwrap());
}

#[test]
fn closing_wakes_subscriptions() {
    assert_wakes(Ok(None), |log| log.close_anyway().unwrap());
}

#[test]
fn a_reopening_wakes_subscriptions() {
    assert_wakes(Ok(Some("recovered")), |log| {
        write_unpublished(log, "recovered");
        runner(log).poison("could not sync 0.store".to_owned());
        log.check().unwrap().unwrap();
    });
}

#[test]
fn a_new_guest_wakes_subscriptions() {
    assert_wakes(Ok(Some("recovered")), |log| {
        write_unpublished(log, "recovered");
        trap(log);
    });
}
