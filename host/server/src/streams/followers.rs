//! Wakes the requests that wait for a change below their prefixes, and no others.

use std::{
    collections::HashMap,
    ops::Range,
    sync::{
        Arc, Mutex,
        atomic::{AtomicUsize, Ordering::SeqCst},
    },
    time::Instant,
};

use tokio::sync::Notify;

use crate::lock;

type ByAddress = HashMap<usize, Arc<Notify>>;

#[derive(Default)]
pub(crate) struct Followers {
    /// The followers of each prefix. A follower of one name counts as a follower of that prefix.
    by_prefix: Mutex<HashMap<Vec<u8>, ByAddress>>,
    count: AtomicUsize,
}

/// Notes every change in its ranges, until it is dropped.
pub(crate) struct Follower {
    all: Arc<Followers>,
    prefixes: Vec<Vec<u8>>,
    changed: Arc<Notify>,
    pub(crate) added: Instant,
}

impl Followers {
    pub(super) fn add(self: &Arc<Self>, names: &[Range<Vec<u8>>]) -> Follower {
        let follower = Follower {
            all: Arc::clone(self),
            prefixes: names.iter().map(|it| it.start.clone()).collect(),
            changed: Arc::default(),
            added: Instant::now(),
        };
        let mut by_prefix = lock(&self.by_prefix);
        for prefix in &follower.prefixes {
            let followers = by_prefix.entry(prefix.clone()).or_default();
            followers.insert(follower.key(), Arc::clone(&follower.changed));
        }
        self.count.fetch_add(1, SeqCst);
        follower
    }

    pub(super) fn is_empty(&self) -> bool {
        self.count.load(SeqCst) == 0
    }

    /// Wakes the followers of the stream with this name. Returns whether it has any.
    pub(super) fn wake(&self, name: &str) -> bool {
        if self.is_empty() {
            return false;
        }
        let by_prefix = lock(&self.by_prefix);
        let found = (0..=name.len()).filter_map(|it| by_prefix.get(&name.as_bytes()[..it]));
        let woken = found
            .flat_map(HashMap::values)
            .inspect(|it| it.notify_one());
        woken.count() > 0
    }

    pub(super) fn wake_all(&self) {
        let by_prefix = lock(&self.by_prefix);
        (by_prefix.values().flat_map(HashMap::values)).for_each(|it| it.notify_one());
    }
}

impl Follower {
    /// Waits for a change since the last call, or since this follower was added.
    pub(crate) async fn changed(&self) {
        self.changed.notified().await;
    }

    fn key(&self) -> usize {
        Arc::as_ptr(&self.changed).addr()
    }
}

impl Drop for Follower {
    fn drop(&mut self) {
        let mut by_prefix = lock(&self.all.by_prefix);
        for prefix in &self.prefixes {
            let is_last = by_prefix.get_mut(prefix).is_some_and(|followers| {
                followers.remove(&self.key());
                followers.is_empty()
            });
            if is_last {
                by_prefix.remove(prefix);
            }
        }
        self.all.count.fetch_sub(1, SeqCst);
    }
}
