//! Bounds the number of streams in memory: each new stream evicts an unused one, by the second-chance algorithm.

use std::{
    collections::{HashMap, VecDeque},
    sync::{Arc, Mutex, Weak},
    time::Instant,
};

use super::Clustered;
use crate::{limits::budget::BUDGET, lock, streams::Stream};

/// The most eviction attempts per insertion. Recently used streams are spared only in the first half of the attempts.
const ATTEMPTS_MAX: usize = 16;

#[derive(Default)]
pub(in crate::streams) struct Cache {
    /// The candidates for eviction, each with the time at which it was queued.
    queue: Mutex<VecDeque<(Weak<Stream>, Instant)>>,
    /// The number of pins on each name.
    pins: Mutex<HashMap<String, usize>>,
}

/// A guard that prevents the named stream's eviction from the cache.
pub(crate) struct Pin(Arc<Cache>, String);

impl Clustered {
    /// Keeps the stream in the cache. Hold the guard from before [`Clustered::confirm`] until after [`Clustered::get`],
    /// which would report an evicted stream as missing.
    #[must_use]
    pub(crate) fn pin(&self, name: &str) -> Pin {
        *lock(&self.cache.pins).entry(name.to_owned()).or_default() += 1;
        Pin(Arc::clone(&self.cache), name.to_owned())
    }

    /// Caches a stream and returns the cached value. An existing entry wins, because only the storage knows which is
    /// newer.
    pub(super) fn cache(&self, stream: Arc<Stream>) -> Arc<Stream> {
        let mut named = self.registry.named();
        if let Some(cached) = named.get(&stream.config.name) {
            return Arc::clone(cached);
        }
        named.insert(&stream);
        drop(named);
        self.cache.enqueue(&stream);
        self.make_room();
        stream
    }

    /// Frees the memory that evicted streams have left.
    pub(super) fn shrink_cache(&self) {
        self.registry.named().shrink();
        lock(&self.cache.queue).retain(|it| it.0.strong_count() > 0);
    }

    fn make_room(&self) {
        for attempt in 0..ATTEMPTS_MAX {
            let Some((stream, queued)) = self.cache.take_surplus() else {
                return;
            };
            let Some(stream) = stream.upgrade().filter(|it| self.registry.is_named(it)) else {
                continue;
            };
            // Count only recent uses: every stream is used just after it is queued, by the request that loaded it.
            let is_busy =
                (stream.awake_log()).is_some_and(|it| it.activity.idle() < queued.elapsed() / 2);
            if is_busy && attempt < ATTEMPTS_MAX / 2 || !self.evict(&stream) {
                self.cache.enqueue(&stream);
            }
        }
    }

    /// Evicts a stream unless it is in use or has work left. Returns whether it was evicted.
    pub(super) fn evict(&self, stream: &Arc<Stream>) -> bool {
        let (name, log) = (&stream.config.name, stream.awake_log());
        if !stream.is_unreferenced() || log.is_some_and(|it| it.needs_compaction()) {
            return false;
        }
        let mut named = self.registry.named();
        let is_pinned = lock(&self.cache.pins).contains_key(name);
        if !named.has(stream) || !stream.is_unreferenced() || is_pinned {
            return false;
        }
        named.remove(name);
        drop(named);
        // Ignore errors: the storage has all that was acknowledged.
        let _ = log.map(|it| it.close());
        true
    }
}

impl Cache {
    fn enqueue(&self, stream: &Arc<Stream>) {
        lock(&self.queue).push_back((Arc::downgrade(stream), Instant::now()));
    }

    fn take_surplus(&self) -> Option<(Weak<Stream>, Instant)> {
        let mut queue = lock(&self.queue);
        (queue.len() > BUDGET.cached_streams_max).then(|| queue.pop_front())?
    }
}

impl Drop for Pin {
    fn drop(&mut self) {
        let mut pins = lock(&self.0.pins);
        match pins.get_mut(&self.1) {
            Some(count @ 2..) => *count -= 1,
            _ => drop(pins.remove(&self.1)),
        }
    }
}
