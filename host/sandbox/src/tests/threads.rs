//! Runs calls on other threads, so that a call that hangs fails its test.

use std::{
    sync::Arc,
    thread::{self, JoinHandle},
    time::{Duration, Instant},
};

use crate::WasmLog;

/// Only a hanging test waits this long.
const WAIT_MAX: Duration = Duration::from_secs(120);

pub(super) fn spawn<T: Send + 'static>(
    log: &Arc<WasmLog>,
    call: impl FnOnce(&WasmLog) -> T + Send + 'static,
) -> JoinHandle<T> {
    let log = Arc::clone(log);
    thread::spawn(move || call(&log))
}

#[track_caller]
pub(super) fn join<T>(call: JoinHandle<T>) -> T {
    wait_until(|| call.is_finished());
    call.join().unwrap()
}

#[track_caller]
pub(super) fn wait_until(condition: impl Fn() -> bool) {
    assert!(comes_true(condition), "the test hangs");
}

pub(super) fn comes_true(condition: impl Fn() -> bool) -> bool {
    let began = Instant::now();
    while !condition() && began.elapsed() < WAIT_MAX {
        thread::sleep(Duration::from_millis(1));
    }
    condition()
}
