//! Finds the forks of a stream without going through all streams, which would hold up every request.

use std::{
    collections::HashMap,
    sync::{Arc, Mutex, Weak},
};

use super::Stream;
use crate::lock;

/// The forks of each source, keyed by the source's id. May have forks that are not served, such as a second copy.
#[derive(Default)]
pub(super) struct Forks(Mutex<HashMap<u64, Vec<Weak<Stream>>>>);

impl Forks {
    /// Does nothing unless the stream is a fork.
    pub(super) fn add(&self, stream: &Arc<Stream>) {
        if let Some(fork) = &stream.config.fork {
            let mut all = lock(&self.0);
            all.entry(fork.id).or_default().push(Arc::downgrade(stream));
        }
    }

    pub(super) fn remove(&self, stream: &Arc<Stream>) {
        let mut all = lock(&self.0);
        if let Some(fork) = &stream.config.fork
            && let Some(forks) = all.get_mut(&fork.id)
        {
            forks.retain(|it| it.strong_count() > 0 && it.as_ptr() != Arc::as_ptr(stream));
            if forks.is_empty() {
                all.remove(&fork.id);
            }
        }
    }

    pub(super) fn any(&self, source: &Stream, accepts: impl Fn(&Arc<Stream>) -> bool) -> bool {
        // The last fork nearly always decides, and `accepts` must run outside the lock.
        let last =
            (lock(&self.0).get(&source.config.id)).map(|it| it.last().and_then(Weak::upgrade));
        last.is_some_and(|it| it.iter().any(&accepts) || self.of(source).iter().any(&accepts))
    }

    pub(super) fn of(&self, source: &Stream) -> Vec<Arc<Stream>> {
        let all = lock(&self.0);
        let forks = all.get(&source.config.id).into_iter().flatten();
        forks.filter_map(Weak::upgrade).collect()
    }
}
