//! Bounds [`Streams::named`] on a joined server. Each new stream evicts an unused one, by the second-chance algorithm.

use std::{
    collections::{HashMap, VecDeque},
    sync::{Arc, Mutex, Weak},
    time::{Duration, Instant},
};

use crate::{Streams, budget::BUDGET, lock, streams::Stream};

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

impl Streams {
    /// Keeps the stream in the cache. Hold the guard from before [`Streams::confirm`] until after [`Streams::get`],
    /// which would report an evicted stream as missing. Returns `None` on a single server.
    #[must_use]
    pub(crate) fn pin(&self, name: &str) -> Option<Pin> {
        let cache = self.cache.as_ref()?;
        *lock(&cache.pins).entry(name.to_owned()).or_default() += 1;
        Some(Pin(Arc::clone(cache), name.to_owned()))
    }

    /// Caches a stream and returns the cached value. An existing entry wins, because only the storage knows which is
    /// newer.
    pub(in crate::streams) fn cache(&self, stream: Arc<Stream>) -> Arc<Stream> {
        let name = stream.config.name.clone();
        let cached = Arc::clone(self.named().get_or_insert(name, Arc::clone(&stream)));
        if let Some(cache) = self
            .cache
            .as_ref()
            .filter(|_| Arc::ptr_eq(&cached, &stream))
        {
            cache.enqueue(&stream);
            self.make_room(cache);
        }
        cached
    }

    /// Evicts the streams that no request has used for this long. They may have expired, or been deleted elsewhere.
    pub(in crate::streams) fn evict_unused(&self, time: Duration) {
        let Some(cache) = &self.cache else { return };
        let queued = lock(&cache.queue).clone();
        for stream in queued.into_iter().filter_map(|it| it.0.upgrade()) {
            if stream.unused_for() > Some(time) && !self.is_stopping() {
                self.evict(cache, &stream);
            }
        }
        lock(&cache.queue).retain(|it| it.0.strong_count() > 0);
    }

    fn make_room(&self, cache: &Cache) {
        for attempt in 0..ATTEMPTS_MAX {
            let Some((stream, queued)) = cache.take_surplus() else {
                return;
            };
            let Some(stream) = stream.upgrade().filter(|it| self.is_named(it)) else {
                continue;
            };
            // Count only recent uses: every stream is used just after it is queued, by the request that loaded it.
            let is_busy = (stream.awake_log()).is_some_and(|it| it.idle() < queued.elapsed() / 2);
            if is_busy && attempt < ATTEMPTS_MAX / 2 || !self.evict(cache, &stream) {
                cache.enqueue(&stream);
            }
        }
    }

    /// Evicts a stream unless it is in use or due for compaction. Returns whether it was evicted.
    fn evict(&self, cache: &Cache, stream: &Arc<Stream>) -> bool {
        let (name, log) = (&stream.config.name, stream.log());
        // One reference is the cache's, and one is this thread's.
        let is_unused = || Arc::strong_count(stream) == 2 && Arc::strong_count(&log) == 2;
        if !is_unused() || log.needs_compaction() {
            return false;
        }
        let mut named = self.named();
        let is_cached = named.get(name).is_some_and(|it| Arc::ptr_eq(it, stream));
        if !is_cached || !is_unused() || lock(&cache.pins).contains_key(name) {
            return false;
        }
        named.remove(name);
        drop(named);
        // Ignore errors: the storage has all that was acknowledged.
        let _ = log.close();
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
