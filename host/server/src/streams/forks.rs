//! Finds the forks of a stream without going through all streams, which would hold up every request.

use std::{
    collections::HashMap,
    sync::{Arc, Mutex, Weak},
};

use super::Config;
use crate::lock;

/// The forks of each source, keyed by the source's id. May have forks that are not served, such as a second copy.
#[derive(Default)]
pub(super) struct Forks(Mutex<HashMap<u64, Vec<Weak<Config>>>>);

impl Forks {
    /// Does nothing unless the stream is a fork.
    pub(super) fn add(&self, stream: &Arc<Config>) {
        if let Some(fork) = &stream.fork {
            let mut all = lock(&self.0);
            all.entry(fork.id).or_default().push(Arc::downgrade(stream));
        }
    }

    pub(super) fn remove(&self, stream: &Arc<Config>) {
        let mut all = lock(&self.0);
        if let Some(fork) = &stream.fork
            && let Some(forks) = all.get_mut(&fork.id)
        {
            forks.retain(|it| it.strong_count() > 0 && it.as_ptr() != Arc::as_ptr(stream));
            if forks.is_empty() {
                all.remove(&fork.id);
            }
        }
    }

    /// Returns up to `count` of a stream's newest forks, oldest first.
    pub(super) fn latest(&self, source: &Config, count: usize) -> Vec<Weak<Config>> {
        let all = lock(&self.0);
        let forks = all.get(&source.id).map_or(&[][..], Vec::as_slice);
        forks[forks.len().saturating_sub(count)..].to_vec()
    }
}
