//! A growing list of numbers. One thread adds to it, and any number of threads read it without a lock.

use crate::sync::{
    OnceLock,
    atomic::{
        AtomicU64,
        Ordering::{Acquire, Relaxed, Release},
    },
};

/// Length of the first chunk ("stretch") of the list. Each later chunk is twice as long as the one before.
const FIRST: u64 = 256;
/// Enough chunks for 2^32 numbers, the most that an index can have.
const STRETCHES: usize = 26;

/// Positions of consecutive records.
#[derive(Debug, Default)]
pub(super) struct Positions {
    stretches: [OnceLock<Box<[AtomicU64]>>; STRETCHES],
    len: AtomicU64,
}

impl Positions {
    #[inline]
    pub(super) fn len(&self) -> u64 {
        self.len.load(Acquire)
    }

    #[inline]
    pub(super) fn get(&self, n: u64) -> Option<u64> {
        if n >= self.len() {
            return None;
        }
        let (stretch, at) = place(n);
        Some(self.stretches.get(stretch)?.get()?.get(at)?.load(Relaxed))
    }

    /// Returns the numbers from index `n` to the end of its chunk. The next chunk may hold more.
    pub(super) fn some_from(&self, n: u64) -> impl Iterator<Item = u64> {
        let count = usize::try_from(self.len().saturating_sub(n)).unwrap_or(usize::MAX);
        let (stretch, at) = place(n);
        let numbers = self.stretches.get(stretch).and_then(OnceLock::get);
        let numbers = numbers.and_then(|numbers| numbers.get(at..));
        let numbers = numbers.unwrap_or_default();
        let numbers = &numbers[..count.min(numbers.len())];
        numbers.iter().map(|number| number.load(Relaxed))
    }

    /// Adds a number. Only one thread may do this at a time. Returns `false` if there is no room.
    #[inline]
    pub(super) fn push(&self, position: u64) -> bool {
        let n = self.len.load(Relaxed);
        let (stretch, at) = place(n);
        let Some(numbers) = self.stretches.get(stretch) else {
            return false;
        };
        let numbers = numbers.get_or_init(|| {
            let capacity = FIRST << stretch;
            (0..capacity).map(|_| AtomicU64::new(0)).collect()
        });
        let Some(number) = numbers.get(at) else {
            return false;
        };
        number.store(position, Relaxed);
        self.len.store(n + 1, Release);
        true
    }
}

/// Returns the chunk that holds element `n`, and the element's index within that chunk.
#[inline]
fn place(n: u64) -> (usize, usize) {
    let n = n + FIRST;
    let stretch = n.ilog2() - FIRST.ilog2();
    let at = usize::try_from(n - (FIRST << stretch));
    (stretch as usize, at.unwrap_or(usize::MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_number_has_its_place() {
        let positions = Positions::default();
        for n in 0..100_000 {
            assert_eq!(positions.get(n), None);
            assert!(positions.push(n * 3));
        }
        for n in 0..100_000 {
            assert_eq!(positions.get(n), Some(n * 3));
        }
        assert_eq!(positions.len(), 100_000);
        let mut all = Vec::new();
        while all.len() < 100_000 {
            let before = all.len();
            all.extend(positions.some_from(before as u64));
            assert!(all.len() > before);
        }
        assert!(all.into_iter().eq((0..100_000).map(|n| n * 3)));
        assert_eq!(positions.some_from(100_000).next(), None);
    }
}
