//! The memory of a list of segments, which later lists use again.
//!
//! Readers use a list without a lock, so each roll needs another. Copying all entries would make appends slower with
//! every segment. So a list that is dropped leaves its memory behind, and a later list only applies the changes since.

use std::{mem, sync::Arc};

use super::SegmentEntry;
use crate::{
    Offset,
    storage::Backend,
    sync::{Mutex, lock},
};

/// How many dropped lists are kept. More than one, because other threads may keep a list for a while.
const SPARES_MAX: usize = 3;

/// The entries of a list. All lists that share `spares` differ only by rolls, and by removals from the front.
#[derive(Debug)]
pub(super) struct Slots<B: Backend> {
    arrays: Arrays<B>,
    spares: Arc<Mutex<Vec<Arrays<B>>>>,
}

#[derive(Debug)]
struct Arrays<B: Backend> {
    /// The base offset of each entry, for binary search.
    bases: Vec<Offset>,
    entries: Vec<Arc<SegmentEntry<B>>>,
    /// How many entries at the front are those of removed segments.
    removed: usize,
}

impl<B: Backend> Default for Arrays<B> {
    fn default() -> Self {
        Self {
            bases: Vec::new(),
            entries: Vec::new(),
            removed: 0,
        }
    }
}

impl<B: Backend> Slots<B> {
    pub(super) fn new() -> Self {
        Self {
            arrays: Arrays::default(),
            spares: Arc::default(),
        }
    }

    #[inline]
    pub(super) fn bases(&self) -> &[Offset] {
        &self.arrays.bases[self.arrays.removed..]
    }

    #[inline]
    pub(super) fn entries(&self) -> &[Arc<SegmentEntry<B>>] {
        &self.arrays.entries[self.arrays.removed..]
    }

    #[inline]
    pub(super) fn last(&self) -> &Arc<SegmentEntry<B>> {
        &self.arrays.entries[self.arrays.entries.len() - 1]
    }

    pub(super) fn push(&mut self, entry: Arc<SegmentEntry<B>>) {
        #[cfg(all(test, not(shuttle)))]
        tests::PUSHED.set(tests::PUSHED.get() + 1);
        self.arrays.bases.push(entry.base);
        self.arrays.entries.push(entry);
    }

    /// Returns a copy without the first `count` entries, and without the last one.
    pub(super) fn sealed_from(&self, count: usize) -> Self {
        let wanted = &self.entries()[count..self.entries().len() - 1];
        let mut arrays = lock(&self.spares).pop().unwrap_or_default();
        let lowest = self.bases()[count];
        arrays.removed = arrays.bases.partition_point(|&base| base < lowest);
        let kept = arrays.entries.len() - arrays.removed;
        let ends = (arrays.entries.last()).zip(wanted.get(kept.wrapping_sub(1)));
        if !ends.is_some_and(|(spare, wanted)| Arc::ptr_eq(spare, wanted)) {
            arrays.removed = arrays.entries.len();
        }
        // Move the entries only after half of them were removed, so that a removal takes constant time on average.
        if 2 * arrays.removed >= arrays.entries.len() {
            let removed = mem::take(&mut arrays.removed);
            arrays.bases.drain(..removed);
            arrays.entries.drain(..removed);
        }
        let spares = Arc::clone(&self.spares);
        let mut copy = Self { arrays, spares };
        for entry in &wanted[copy.entries().len()..] {
            copy.push(Arc::clone(entry));
        }
        copy
    }
}

impl<B: Backend> Drop for Slots<B> {
    fn drop(&mut self) {
        // The active segment's entry would keep its files open.
        self.arrays.bases.pop();
        self.arrays.entries.pop();
        let mut spares = lock(&self.spares);
        if spares.len() < SPARES_MAX {
            spares.push(mem::take(&mut self.arrays));
        }
    }
}

#[cfg(all(test, not(shuttle)))]
mod tests {
    use std::cell::Cell;

    use crate::{Log, Offset, Options, storage::MemoryBackend};

    thread_local! {
        pub(super) static PUSHED: Cell<u64> = const { Cell::new(0) };
    }

    #[test]
    fn rolls_and_removals_copy_few_entries_even_while_lists_are_held() {
        const ROLLS: u64 = 2000;
        let options = Options::new().segment_bytes_max(1);
        let log = Log::open_on(MemoryBackend::new(), options).unwrap();
        let (mut held, mut lowest) = (None, 0);
        for n in 0..ROLLS {
            log.append("a").unwrap();
            if n % 3 == 0 {
                held = Some((log.shared.segments.list_owned(), lowest..=n));
            }
            if n > 500 && n % 2 == 0 {
                lowest += 2;
                log.truncate_before(Offset(lowest)).unwrap();
            }
            let current = (log.shared.segments.list_owned(), lowest..=n);
            for (list, bases) in held.iter().chain([&current]) {
                assert!(list.bases().iter().map(|it| it.0).eq(bases.clone()));
                assert!(list.entries().iter().map(|it| it.base.0).eq(bases.clone()));
            }
        }
        assert!(PUSHED.get() < 10 * ROLLS, "{}", PUSHED.get());
    }
}
