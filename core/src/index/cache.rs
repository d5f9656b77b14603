//! A cache of positions from an index file that is not mapped.
//!
//! Pages are filled once and never evicted, so readers share them without a lock. They are freed with the index.

use super::{ENTRY, ENTRY_BYTES, bytes_in_memory, decode_entry};
use crate::{
    error::BoxedError,
    memory,
    sync::{
        OnceLock,
        atomic::{AtomicU32, Ordering::Relaxed},
    },
};

/// The number of records that a page serves.
const PAGE_RECORDS: u32 = 256;
/// The most pages of one index. With their slots they take less than 512 KiB, as the crate's documentation promises.
const PAGES_MAX: u64 = 480;
/// How many lookups allocate nothing. Opening a log or searching for a time reads a few records too.
const UNCACHED_LOOKUPS: u32 = 32;

/// The positions of records that were read singly, and of their neighbours.
#[derive(Default)]
pub(super) struct PositionCache {
    lookups: AtomicU32,
    /// Page *n* uses slot *n* modulo [`PAGES_MAX`], unless another page took it first.
    slots: OnceLock<Vec<OnceLock<Page>>>,
}

impl PositionCache {
    /// Returns the positions of entry `n` and of the next one, if there is one. Only the file's first `entries` entries
    /// are used. Calls `read` at most once. Returns `None` if the entry is not cached, and cannot be.
    #[inline]
    pub(super) fn get(
        &self,
        n: u64,
        entries: u64,
        read: impl FnOnce(&mut [u8], u64) -> Result<usize, BoxedError>,
    ) -> Result<Option<(u64, Option<u64>)>, BoxedError> {
        let Some(slot) = self.slot(n, entries) else {
            return Ok(None);
        };
        if let Some(page) = slot.get() {
            return Ok(page.get(n));
        }
        // Read outside `get_or_init`, so that no thread waits for another's read.
        let page = Page::read(n - n % u64::from(PAGE_RECORDS), entries, read)?;
        let found = page.get(n);
        let _ = slot.set(page);
        Ok(found)
    }

    /// Notes a lookup that bypassed the cache, which cancels out one that tried it. A scan makes one of each for every
    /// chunk, so it does not make the cache allocate.
    pub(super) fn note_bypass(&self) {
        let _ = (self.lookups).try_update(Relaxed, Relaxed, |lookups| lookups.checked_sub(1));
    }

    #[inline]
    fn slot(&self, n: u64, entries: u64) -> Option<&OnceLock<Page>> {
        if self.slots.get().is_none() {
            if self.lookups.fetch_add(1, Relaxed) < UNCACHED_LOOKUPS {
                return None;
            }
            let pages = entries.div_ceil(PAGE_RECORDS.into()).min(PAGES_MAX);
            let (pages, mut slots) = (usize::try_from(pages).ok()?, Vec::new());
            let bytes = pages * size_of::<OnceLock<Page>>();
            memory::reserve_lasting(bytes, &mut || slots.try_reserve_exact(pages)).ok()?;
            slots.resize_with(pages, OnceLock::new);
            let _ = self.slots.set(slots);
        }
        let at = usize::try_from(n / u64::from(PAGE_RECORDS) % PAGES_MAX).ok()?;
        self.slots.get()?.get(at)
    }
}

/// The positions of consecutive entries.
struct Page {
    first_entry: u64,
    first_position: u64,
    /// Each position minus the first. Includes the next page's first entry, where this page's last frame ends.
    distances: Box<[u32]>,
}

impl Page {
    /// Reads a page. It ends early at an entry that is evidently wrong, unwritten or unreadable.
    #[cold]
    fn read(
        first_entry: u64,
        entries: u64,
        read: impl FnOnce(&mut [u8], u64) -> Result<usize, BoxedError>,
    ) -> Result<Self, BoxedError> {
        let mut bytes = [0; (PAGE_RECORDS as usize + 1) * ENTRY];
        let wanted = bytes_in_memory(entries - first_entry).min(bytes.len());
        let filled = read(&mut bytes[..wanted], first_entry * ENTRY_BYTES)?;
        let stored = bytes[..filled].as_chunks().0;
        let first_position = stored.first().map_or(0, |&entry| decode_entry(entry).1);
        let mut distances = Vec::new();
        let mut reserve = || distances.try_reserve_exact(stored.len());
        if memory::reserve_lasting(stored.len() * size_of::<u32>(), &mut reserve).is_ok() {
            distances.extend(stored.iter().zip(first_entry..).map_while(|(&entry, n)| {
                let (relative, position) = decode_entry(entry);
                let distance = u32::try_from(position.checked_sub(first_position)?).ok()?;
                (u64::from(relative) == n).then_some(distance)
            }));
        }
        Ok(Self {
            first_entry,
            first_position,
            distances: distances.into(),
        })
    }

    #[inline]
    fn get(&self, n: u64) -> Option<(u64, Option<u64>)> {
        let at = usize::try_from(n.checked_sub(self.first_entry)?).ok()?;
        let position = |at: usize| Some(self.first_position + u64::from(*self.distances.get(at)?));
        Some((position(at)?, position(at + 1)))
    }
}
