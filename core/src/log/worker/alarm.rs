//! Wakes the workers of idle logs for their timed tasks: retention by age, and the sync interval. All logs of the
//! process share one thread for that, which runs only while an alarm is set.

use std::{
    collections::BTreeMap,
    sync::{Arc, PoisonError, Weak},
    time::Duration,
};

use crate::{
    FsBackend,
    log::Shared,
    sync::{Condvar, Instant, Mutex, MutexGuard, thread},
};

/// The pause after a worker's thread could not be started.
const RETRY_AFTER: Duration = Duration::from_secs(1);

crate::sync::statics! {
    static ALARMS: Mutex<Alarms> = Mutex::new(Alarms {
        logs: BTreeMap::new(),
        count: 0,
        has_thread: false,
    });
    static CHANGED: Condvar = Condvar::new();
}

struct Alarms {
    logs: BTreeMap<Key, Weak<Shared<FsBackend>>>,
    count: u64,
    has_thread: bool,
}

/// The time and the number of an alarm.
type Key = (Instant, u64);

/// An alarm that is set. Dropping it cancels it.
pub(super) struct Alarm(Key);

impl Alarm {
    /// Wakes the log's worker after `wait`. Returns `None` if no thread can be started for that.
    pub(super) fn set(log: &Arc<Shared<FsBackend>>, wait: Duration) -> Option<Self> {
        let mut alarms = alarms();
        let key = (Instant::now().checked_add(wait)?, alarms.count);
        if !alarms.has_thread {
            thread::Builder::new()
                .name("proglog-alarm".to_owned())
                .spawn(ring)
                .ok()?;
            alarms.has_thread = true;
        }
        alarms.count += 1;
        alarms.logs.insert(key, Arc::downgrade(log));
        CHANGED.notify_one();
        Some(Self(key))
    }
}

impl Drop for Alarm {
    fn drop(&mut self) {
        if alarms().logs.remove(&self.0).is_some() {
            CHANGED.notify_one();
        }
    }
}

fn ring() {
    let mut locked = alarms();
    while let Some(first) = locked.logs.first_entry() {
        let wait = first.key().0.saturating_duration_since(Instant::now());
        if !wait.is_zero() {
            let woken = CHANGED.wait_timeout(locked, wait);
            locked = woken.unwrap_or_else(PoisonError::into_inner).0;
            continue;
        }
        let log = first.remove();
        // A worker holds its own lock while it sets an alarm.
        drop(locked);
        while log
            .upgrade()
            .is_some_and(|log| !log.wake_worker(|_| ()) && !log.worker.is_stopped())
        {
            thread::sleep(RETRY_AFTER);
        }
        locked = alarms();
    }
    locked.has_thread = false;
}

fn alarms() -> MutexGuard<'static, Alarms> {
    ALARMS.lock().unwrap_or_else(PoisonError::into_inner)
}
