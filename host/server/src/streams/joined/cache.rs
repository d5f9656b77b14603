//! Evicts unused streams from memory. A joined server also bounds their number: each new stream evicts an unused one, by the
//! second-chance algorithm.

use std::{
    collections::{HashMap, VecDeque},
    sync::{Arc, Mutex, Weak, atomic::Ordering::SeqCst},
    time::Instant,
};

use crate::{
    budget::BUDGET,
    lock,
    streams::{Stream, Streams, sole::catalog::OwnCatalog},
};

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
        let mut named = self.named();
        if let Some(cached) = named.get(&stream.config.name) {
            return Arc::clone(cached);
        }
        named.insert(&stream);
        drop(named);
        if let Some(cache) = &self.cache {
            cache.enqueue(&stream);
            self.make_room(cache);
        }
        stream
    }

    /// Frees the memory that evicted streams have left.
    pub(in crate::streams) fn shrink_cache(&self) {
        self.named().shrink();
        (self.cache.iter()).for_each(|it| lock(&it.queue).retain(|it| it.0.strong_count() > 0));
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
            if is_busy && attempt < ATTEMPTS_MAX / 2 || !self.evict(&stream) {
                cache.enqueue(&stream);
            }
        }
    }

    /// Evicts a stream unless it is in use or has work left. Returns whether it was evicted.
    pub(in crate::streams) fn evict(&self, stream: &Arc<Stream>) -> bool {
        let (name, log, own) = (&stream.config.name, stream.awake_log(), self.own_catalog());
        // One reference is the cache's, and one is this thread's.
        let is_unused = || {
            Arc::strong_count(stream) == 2
                && stream
                    .awake_log()
                    .is_none_or(|it| Arc::strong_count(it) == 1)
        };
        if !is_unused() || log.is_some_and(|it| it.needs_compaction()) {
            return false;
        }
        // A single server closes the log first: the next request could not open it otherwise.
        let stamp = own.and_then(|own| {
            log.inspect(|it| it.close_if_unused());
            self.final_stamp(own, stream)
        });
        let mut named = self.named();
        let is_pinned = self
            .cache
            .as_ref()
            .is_some_and(|it| lock(&it.pins).contains_key(name));
        if !named.has(stream) || !is_unused() || is_pinned {
            return false;
        }
        if let Some(own) = own {
            let Some(is_settled) = stream.is_settled_at_rest().filter(|_| !stream.must_stay())
            else {
                return false;
            };
            own.release(stream, is_settled, stamp);
        }
        named.remove(name);
        drop(named);
        // Ignore errors: the storage has all that was acknowledged.
        let _ = log.map(|it| it.close());
        true
    }

    /// Returns the stamp of a closed stream's files, if this server may have changed them. A stream that was only read keeps
    /// its stamp, so that the next comparison sees what another program has written meanwhile.
    pub(in crate::streams) fn final_stamp(&self, own: &OwnCatalog, stream: &Stream) -> Option<u64> {
        let file = &stream.file;
        let has_changed = file.was_opened.load(SeqCst)
            || own.with_row(&stream.config.name, |it| it.stamp == 0)?;
        let is_whole = stream.is_erased()
            || stream.awake_log().is_some_and(|it| it.is_stored())
            || !file.was_opened.load(SeqCst) && stream.is_settled_at_rest().is_some();
        (has_changed && is_whole && !file.may_differ() && !file.is_log_lost.load(SeqCst))
            .then(|| self.stamp_of(file.home()))?
    }
}

impl Stream {
    /// Returns whether a single server must keep the stream in memory: for [`Streams::tidy`] to see it, or because its name does
    /// not lead to its files.
    fn must_stay(&self) -> bool {
        let is_emptied = self.is_deleted() && self.is_empty.load(SeqCst);
        (self.is_leaving() || self.is_marked_expired()) && !is_emptied
            || self.file.with(|it| it.redacting.is_some())
            || self.file.may_differ()
            || self.file.is_log_lost.load(SeqCst)
            || !self.is_in_place()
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
