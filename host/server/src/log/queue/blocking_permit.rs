//! Lets a runtime thread block on disk I/O without stalling the whole server if the disk hangs.
//!
//! Using `block_in_place` instead costs 8 % of throughput and 23 % more CPU time in `make bench-server` (`1-client`).

use std::{
    sync::{
        Arc, Mutex, OnceLock, Weak,
        atomic::{AtomicBool, Ordering::SeqCst},
    },
    thread::Builder,
    time::Duration,
};

use tokio::runtime::Handle;

use crate::{lock, system::Alarm};

/// The longest time for which one use of the permit can delay other requests.
const WAKE_EVERY: Duration = Duration::from_millis(10);

static IS_TAKEN: AtomicBool = AtomicBool::new(false);
/// The runtime of every thread that has ever taken the permit.
static RUNTIMES: Mutex<Vec<Weak<Handle>>> = Mutex::new(Vec::new());
/// Runs while the permit is held.
static ALARM: OnceLock<Arc<Alarm>> = OnceLock::new();

thread_local! {
    /// Registers this thread's runtime until the thread ends.
    static RUNTIME: Arc<Handle> = {
        let runtime = Arc::new(Handle::current());
        let mut runtimes = lock(&RUNTIMES);
        runtimes.retain(|it| it.strong_count() > 0);
        runtimes.push(Arc::downgrade(&runtime));
        runtime
    };
}

/// Permission to block a runtime thread without first moving its tasks to another thread. Only one thread has it at a time.
pub(super) struct BlockingPermit(());

impl BlockingPermit {
    pub(super) fn take() -> Option<Self> {
        RUNTIME.with(|_| ());
        let permit = (!IS_TAKEN.swap(true, SeqCst)).then(|| Self(()))?;
        ALARM.get().or_else(start_watcher)?.set_running(true);
        Some(permit)
    }
}

impl Drop for BlockingPermit {
    fn drop(&mut self) {
        ALARM.get().inspect(|it| it.set_running(false));
        IS_TAKEN.store(false, SeqCst);
    }
}

/// Returns `None` if descriptors or threads are short. The permit's next holder then tries again.
fn start_watcher() -> Option<&'static Arc<Alarm>> {
    let alarm = Arc::new(Alarm::new(WAKE_EVERY).ok()?);
    let watched = Arc::clone(&alarm);
    Builder::new().spawn(move || watch(&watched)).ok()?;
    Some(ALARM.get_or_init(|| alarm))
}

/// While the permit is held, wakes another runtime thread by spawning an empty task. The blocked thread may have been
/// polling all sockets and timers, so another thread must take that over.
fn watch(alarm: &Alarm) {
    loop {
        alarm.wait();
        for runtime in lock(&RUNTIMES).iter().filter_map(Weak::upgrade) {
            runtime.spawn(async {});
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::channel;

    use tokio::{runtime::Builder, time::sleep};

    use super::*;

    #[test]
    fn timers_go_on_while_the_thread_that_polled_them_is_blocked() {
        let runtime = Builder::new_multi_thread()
            .worker_threads(2)
            .enable_all()
            .build()
            .unwrap();
        let (fire, fired) = channel();
        runtime.spawn(async move {
            sleep(Duration::from_millis(400)).await;
            fire.send(())
        });
        let blocked = runtime.spawn(async move {
            loop {
                sleep(Duration::from_millis(100)).await;
                if let Some(_permit) = BlockingPermit::take() {
                    return fired.recv_timeout(Duration::from_secs(30));
                }
            }
        });
        assert_eq!(runtime.block_on(blocked).unwrap(), Ok(()));
    }
}
