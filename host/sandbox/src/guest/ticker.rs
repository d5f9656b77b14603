//! Advances wasmtime's epoch, so that a guest call that exceeds its time limit is interrupted.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering::SeqCst},
    },
    thread::{self, Thread},
    time::Duration,
};

use wasmtime::Engine;

/// The interval at which the engine's epoch increases while calls are running.
const TICK: Duration = Duration::from_millis(100);
/// The ticker thread parks once the number of idle ticks exceeds this value. The delay avoids having to wake the thread
/// for each call when calls are frequent.
const IDLE_TICKS: u32 = 4;
/// The number of call counters. Threads are assigned to them in turn.
const COUNTERS: usize = 32;

static NEXT_COUNTER: AtomicUsize = AtomicUsize::new(0);

thread_local! {
    static COUNTER: usize = NEXT_COUNTER.fetch_add(1, SeqCst) % COUNTERS;
}

/// Advances the engines' epochs while calls are running. After a few idle ticks, its thread sleeps until the next call.
pub(crate) struct Ticker {
    shared: Arc<Calls>,
    thread: Thread,
}

#[derive(Default)]
struct Calls {
    counters: [Counter; COUNTERS],
    asleep: AtomicBool,
}

/// Counts the calls of some threads. Aligned to a pair of cache lines, which CPUs fetch together.
#[derive(Default)]
#[repr(align(128))]
struct Counter {
    begun: AtomicU64,
    ended: AtomicU64,
}

/// A guard that marks a call as running until the guard is dropped.
pub(crate) struct Call<'a> {
    counter: &'a Counter,
}

impl Ticker {
    pub(crate) fn start(engines: Vec<Engine>) -> std::io::Result<Self> {
        let shared = Arc::<Calls>::default();
        let of_thread = Arc::clone(&shared);
        let spawned = thread::Builder::new()
            .name("proglog-ticker".to_owned())
            .spawn(move || of_thread.run(&engines))?;
        let thread = spawned.thread().clone();
        Ok(Self { shared, thread })
    }

    /// Registers a running call.
    pub(crate) fn call(&self) -> Call<'_> {
        let shared = &*self.shared;
        let counter = &shared.counters[COUNTER.with(|it| *it)];
        counter.begun.fetch_add(1, SeqCst);
        // No wakeup is lost: either this thread sees `asleep`, or the ticker sees the new `begun` before it parks.
        if shared.asleep.load(SeqCst) {
            self.thread.unpark();
        }
        Call { counter }
    }
}

impl Drop for Call<'_> {
    fn drop(&mut self) {
        self.counter.ended.fetch_add(1, SeqCst);
    }
}

/// Returns the number of epochs after which a call has exceeded `timeout`.
pub(crate) fn epochs(timeout: Duration) -> u64 {
    let ticks = timeout.as_nanos().div_ceil(TICK.as_nanos());
    // Limit the number to 13 years, because wasmtime adds it to the current epoch without checking for overflow.
    let ticks = u32::try_from(ticks).unwrap_or(u32::MAX);
    // Add one, because the next tick may follow immediately.
    u64::from(ticks) + 1
}

impl Calls {
    fn run(&self, engines: &[Engine]) {
        let mut seen = 0;
        let mut idle_ticks = 0;
        loop {
            thread::sleep(TICK);
            engines.iter().for_each(Engine::increment_epoch);
            let begun = self.begun();
            idle_ticks += 1;
            if begun != seen || !self.is_idle() {
                idle_ticks = 0;
            }
            seen = begun;
            if idle_ticks > IDLE_TICKS {
                self.sleep(begun);
                idle_ticks = 0;
            }
        }
    }

    fn begun(&self) -> u64 {
        self.counters.iter().map(|it| it.begun.load(SeqCst)).sum()
    }

    fn is_idle(&self) -> bool {
        // Read `ended` first. In the other order, one call could begin and another end between the reads, and a running
        // call would be missed.
        let ended: u64 = self.counters.iter().map(|it| it.ended.load(SeqCst)).sum();
        self.begun() == ended
    }

    /// Parks the thread until more than `seen` calls have begun.
    fn sleep(&self, seen: u64) {
        self.asleep.store(true, SeqCst);
        while self.begun() == seen {
            thread::park();
        }
        self.asleep.store(false, SeqCst);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_running_call_is_seen_whichever_thread_began_it() {
        let shared = Arc::<Calls>::default();
        let thread = thread::current();
        let ticker = Ticker { shared, thread };
        for calls in 1..=2 * COUNTERS as u64 {
            let call = thread::scope(|scope| scope.spawn(|| ticker.call()).join().unwrap());
            assert!(!ticker.shared.is_idle());
            drop(call);
            assert!(ticker.shared.is_idle());
            assert_eq!(ticker.shared.begun(), calls);
        }
        let counters = ticker.shared.counters.iter();
        assert!(counters.filter(|it| it.begun.load(SeqCst) > 0).count() > 1);
    }
}
