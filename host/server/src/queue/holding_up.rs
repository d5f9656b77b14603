//! Lets a thread of the runtime wait for a disk, without stopping the server if the disk hangs.

use std::{
    sync::{LazyLock, Mutex},
    thread::{self, Builder, JoinHandle},
    time::Duration,
};

use tokio::runtime::Handle;

use crate::lock;

/// The longest time that other requests wait because a thread is blocked.
const WAKE_EVERY: Duration = Duration::from_millis(10);

/// The runtime of the thread that has the right now.
static HELD_UP: Mutex<Option<Handle>> = Mutex::new(None);
static WATCHER: LazyLock<Option<JoinHandle<()>>> =
    LazyLock::new(|| Builder::new().spawn(watch).ok());

/// The right to block a thread of the runtime without a replacement. That saves waking another thread, about 30 µs of an
/// append. Only one thread has the right at a time.
pub(super) struct HoldingUp(());

impl HoldingUp {
    pub(super) fn take(runtime: &Handle) -> Option<Self> {
        let watcher = WATCHER.as_ref()?;
        let mut held_up = lock(&HELD_UP);
        held_up.is_none().then(|| {
            *held_up = Some(runtime.clone());
            watcher.thread().unpark();
            Self(())
        })
    }
}

impl Drop for HoldingUp {
    fn drop(&mut self) {
        *lock(&HELD_UP) = None;
    }
}

/// The blocked thread may be the one that was polling all sockets and timers, while the others sleep. An empty task wakes
/// one of them, which then takes over.
fn watch() {
    loop {
        thread::sleep(WAKE_EVERY);
        let held_up = lock(&HELD_UP).clone();
        match held_up {
            Some(runtime) => drop(runtime.spawn(async {})),
            None => thread::park(),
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
                if let Some(_holding) = HoldingUp::take(&Handle::current()) {
                    return fired.recv_timeout(Duration::from_secs(30));
                }
            }
        });
        assert_eq!(runtime.block_on(blocked).unwrap(), Ok(()));
    }
}
