//! Lets long work run in steps, so that a wasm module, which has one thread, can take other calls in between.
//!
//! Such work is an `async` function, and each poll of its future is a step. It waits for nothing, so it needs neither a
//! runtime nor a waker. Between two steps it holds no lock that a read or an append needs.

use std::{
    future::poll_fn,
    mem,
    pin::pin,
    task::{Context, Poll, Waker},
};

/// How many bytes of records a step reads or copies.
const STEP_BYTES: u64 = 256 << 10;
/// A per-record overhead that counts towards `STEP_BYTES`, so that a step of many small records stays short.
const RECORD_BYTES: u64 = 128;

/// Polls `work` to completion.
pub(crate) fn finish<T>(work: impl Future<Output = T>) -> T {
    let mut work = pin!(work);
    loop {
        if let Poll::Ready(result) = work.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
            return result;
        }
    }
}

/// Ends the current step by yielding once.
pub(crate) fn pause() -> impl Future<Output = ()> {
    let mut has_paused = false;
    poll_fn(move |_| match mem::replace(&mut has_paused, true) {
        true => Poll::Ready(()),
        false => Poll::Pending,
    })
}

/// The bytes that the running step has handled.
#[derive(Default)]
pub(crate) struct Step(u64);

impl Step {
    /// Counts a record. If the step is now full, resets the count and returns `true`.
    pub(crate) fn is_full_after(&mut self, record_bytes: u64) -> bool {
        self.0 += record_bytes + RECORD_BYTES;
        self.0 >= STEP_BYTES && mem::take(&mut self.0) > 0
    }
}
