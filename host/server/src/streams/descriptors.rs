//! Keeps open streams from using up the file descriptors of the process.

use std::{
    cmp::Reverse,
    sync::{Arc, Weak},
};

use super::Named;
use crate::{Home, lock, metrics::METRICS};

/// The file descriptors of an open stream, and its share of those that connections and reads need.
const PER_STREAM: u64 = 12;

pub(super) struct Descriptors {
    streams: Weak<Named>,
    /// How many streams may be open. `None` for no limit.
    open_max: Option<u64>,
}

impl Descriptors {
    pub(super) fn new(server: &Home, streams: &Arc<Named>) -> Self {
        let descriptors = crate::descriptors_max().filter(|_| server.backend.path().is_some());
        Self {
            streams: Arc::downgrade(streams),
            open_max: descriptors.map(|count| count / PER_STREAM),
        }
    }

    /// If the limit is reached, closes the streams that were used longest ago. Hold no stream's lock while calling this.
    pub(super) fn make_room(&self) {
        let open = || METRICS.streams_open.get().unsigned_abs();
        let open_max = self.open_max.filter(|&max| open() >= max);
        let (Some(open_max), Some(streams)) = (open_max, self.streams.upgrade()) else {
            return;
        };
        let mut streams: Vec<_> = lock(&streams).values().cloned().collect();
        streams.retain(|it| it.is_open());
        streams.sort_by_cached_key(|it| Reverse(it.unused()));
        // Close several, so that not every opening has to search.
        let wanted = open_max - (open_max / 8).min(32);
        for stream in streams.iter().take_while(|_| open() >= wanted) {
            // Ignore errors: the stream is recovered when it is opened again.
            let _ = stream.close_if_unused();
        }
    }
}
