//! A growing list of numbers. One thread adds to it, and any number of threads read it without a lock.

use crate::{
    memory::{self, OutOfMemory},
    sync::{
        OnceLock,
        atomic::{
            AtomicU64,
            Ordering::{Acquire, Relaxed, Release},
        },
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

    /// Makes room for `more` numbers, as far as the list can grow. Only the thread that adds numbers may do this.
    pub(super) fn reserve(&self, more: u64) -> Result<(), OutOfMemory> {
        let len = self.len.load(Relaxed);
        if more == 0 {
            return Ok(());
        }
        let (last, _) = place(len + more.min(FIRST << STRETCHES) - 1);
        let stretches = self.stretches.iter().enumerate().take(last + 1);
        for (stretch, slot) in stretches.skip(place(len).0) {
            if slot.get().is_none() {
                let count = usize::try_from(FIRST << stretch).map_err(|_| OutOfMemory)?;
                let (bytes, mut numbers) = (count.saturating_mul(size_of::<u64>()), Vec::new());
                memory::reserve_lasting(bytes, &mut || numbers.try_reserve_exact(count))?;
                numbers.resize_with(count, || AtomicU64::new(0));
                let _ = slot.set(numbers.into());
            }
        }
        Ok(())
    }

    /// Adds a number. Only one thread may do this at a time. Returns `false` if no room is [reserved](Self::reserve).
    #[inline]
    pub(super) fn push(&self, position: u64) -> bool {
        let n = self.len.load(Relaxed);
        let (stretch, at) = place(n);
        let numbers = self.stretches.get(stretch).and_then(OnceLock::get);
        let Some(number) = numbers.and_then(|numbers| numbers.get(at)) else {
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
        assert!(!positions.push(0));
        positions.reserve(100_000).unwrap();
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
