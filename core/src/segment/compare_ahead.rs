//! Syncs unsealed stores and compares them with the disk, while recovery is still busy with earlier ones.

use std::{collections::VecDeque, io, slice};

use super::{
    files::open_file,
    recovery::{SECTOR_BYTES, zeros_from},
};
use crate::{
    Offset,
    file_names::store_name,
    storage::{Access, Backend, BackendFile, PendingComparison},
    store::StoreFile,
};

/// How many comparisons run ahead. With two, one can use the disk while the other uses the CPU.
const RUNNING_MAX: usize = 2;
/// A smaller store is not worth a thread.
const STORE_BYTES_MIN: u64 = 1 << 20;

/// The comparisons of the segments that recovery will reach next. Dropping this waits for them, so that none outlives
/// the directory's lock.
pub(crate) struct CompareAhead<'a, B> {
    backend: &'a B,
    waiting: slice::Iter<'a, Offset>,
    running: VecDeque<(Offset, PendingComparison)>,
}

impl<'a, B: Backend> CompareAhead<'a, B> {
    /// `bases` are segments with empty indexes, in the order of their recovery.
    pub(crate) fn new(backend: &'a B, bases: &'a [Offset]) -> Self {
        Self {
            backend,
            waiting: bases.iter(),
            running: VecDeque::new(),
        }
    }

    /// Waits for the comparison of segment `base`, if one was begun, and begins later ones. Call this before scanning
    /// or changing the store. Recovery must use the result, because no later sync reports the same failure again.
    pub(crate) fn finish(&mut self, base: Offset) -> Option<io::Result<bool>> {
        // Wasm has no threads.
        if cfg!(target_family = "wasm") {
            return None;
        }
        let pending = self.running.pop_front_if(|(first, _)| *first == base);
        let compared = pending.map(|(_, wait)| wait());
        while self.running.len() < RUNNING_MAX
            && let Some(&later) = self.waiting.next()
        {
            if let Some(pending) = self.begin(later) {
                self.running.push_back((later, pending));
            }
        }
        compared
    }

    /// Ignores errors: nothing has been synced yet, and recovery will take the same steps.
    fn begin(&self, base: Offset) -> Option<PendingComparison> {
        let name = store_name(base);
        let file = open_file(self.backend, &name, Access::Write).ok()?;
        // Recovery copies a store that has a second name, and another log may still be appending to it.
        if file.len().ok()? < STORE_BYTES_MIN || file.is_shared().ok()? {
            return None;
        }
        let store = StoreFile::new(file, name).ok()?;
        let zeros_from = zeros_from(&store).ok().filter(|&it| it > 0)?;
        store.begin_sync_and_compare(0..compared_end(&store, zeros_from))
    }
}

impl<B> Drop for CompareAhead<'_, B> {
    fn drop(&mut self) {
        // These segments are about to be removed, or the open has failed and the next one compares them again.
        for (_, wait) in self.running.drain(..) {
            let _ = wait();
        }
    }
}

/// Returns the position up to which recovery compares a store with the disk, given the result of [`zeros_from`].
pub(super) fn compared_end<F: BackendFile>(store: &StoreFile<F>, zeros_from: u64) -> u64 {
    zeros_from.next_multiple_of(SECTOR_BYTES).min(store.len())
}
