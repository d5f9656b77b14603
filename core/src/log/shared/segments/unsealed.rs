//! The full segments that wait to be sealed. Sealing syncs a segment, and trims its files to their contents.

use std::{collections::VecDeque, sync::Arc};

use crate::{
    Offset,
    segment::{Segment, SegmentFiles},
    storage::Backend,
    sync::{
        Mutex,
        atomic::{
            AtomicUsize,
            Ordering::{Acquire, Release},
        },
        lock,
    },
};

/// The maximum number of segments that wait to be sealed. After a crash, opening the log has to scan all of them.
pub(crate) const UNSEALED_MAX: usize = 16;

/// The segments before the active one that are not sealed yet, lowest first. The writer adds them, and the leader of
/// the group commit seals them.
pub(crate) struct UnsealedSegments<B: Backend> {
    queue: Mutex<VecDeque<Unsealed<B>>>,
    count: AtomicUsize,
}

/// The files of a full segment, and the offset after its last record.
type Unsealed<B> = (Arc<SegmentFiles<<B as Backend>::File>>, Offset);

impl<B: Backend> UnsealedSegments<B> {
    pub(super) fn new() -> Self {
        Self {
            queue: Mutex::default(),
            count: 0.into(),
        }
    }

    /// Queues a segment that takes no more appends, and calls `replace_list`, in one step. So no thread takes the
    /// segment for sealed because it is listed as full, or seals it while it is listed as active.
    pub(crate) fn push(&self, segment: &Segment<B>, replace_list: impl FnOnce()) {
        let mut queue = lock(&self.queue);
        queue.push_back((Arc::clone(segment.files()), segment.next_offset()));
        self.count.store(queue.len(), Release);
        replace_list();
    }

    pub(crate) fn oldest(&self) -> Option<Unsealed<B>> {
        lock(&self.queue).front().cloned()
    }

    pub(super) fn pop_oldest(&self) {
        let mut queue = lock(&self.queue);
        queue.pop_front();
        self.count.store(queue.len(), Release);
    }

    pub(crate) fn contains(&self, base: Offset) -> bool {
        lock(&self.queue).iter().any(|it| it.0.base() == base)
    }

    pub(crate) fn count(&self) -> usize {
        self.count.load(Acquire)
    }
}
