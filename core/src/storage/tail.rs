//! Memory that one writer fills while any number of threads read it, without a lock.

mod region;

use std::{fmt, io, slice, sync::Arc};

use self::region::Owner;
pub(crate) use self::region::Region;
use crate::storage::Views;

/// A block of memory that is filled once, from its start on. Filled bytes that readers can see never change. Records
/// are encoded directly into it.
///
/// The memory is on the heap ([`Tail::heap`]) or part of a mapped file ([`BackendFile::map_tail`]).
///
/// [`BackendFile::map_tail`]: crate::storage::BackendFile::map_tail
pub struct Tail {
    memory: Arc<Region>,
    /// The writer's copy of the region's frozen length.
    filled: usize,
    /// The position in the file that the memory was mapped for. `None` on the heap.
    position: Option<u64>,
    /// Called each time bytes are filled in, if heap memory simulates a mapped file.
    on_fill: Option<OnFill>,
}

type OnFill = Box<dyn FnMut(usize, &[u8]) + Send + Sync>;

impl Tail {
    /// Allocates a tail on the heap.
    ///
    /// # Errors
    ///
    /// The memory cannot be allocated.
    pub fn heap(capacity: usize) -> io::Result<Self> {
        Region::heap(capacity).map(Self::of)
    }

    /// Allocates a tail on the heap that simulates a mapped file. Each time bytes are filled in, it calls `on_fill`
    /// with their index in the tail and the bytes. Tests use this to simulate crashes of a log with mapped files, on a
    /// backend that cannot map files.
    ///
    /// # Errors
    ///
    /// The memory cannot be allocated.
    pub fn standing_for(
        capacity: usize,
        on_fill: impl FnMut(usize, &[u8]) + Send + Sync + 'static,
    ) -> io::Result<Self> {
        let mut tail = Self::heap(capacity)?;
        tail.on_fill = Some(Box::new(on_fill));
        Ok(tail)
    }

    /// Creates a tail from a writable map. Its first `filled` bytes are in use already, and end at `position` of the
    /// file.
    #[cfg(any(target_os = "linux", target_os = "android"))]
    pub(crate) fn mapped(
        map: crate::storage::fs::system::mapped::Map,
        filled: usize,
        position: u64,
    ) -> Self {
        Self {
            filled,
            position: Some(position),
            ..Self::of(Region::mapped(map, filled))
        }
    }

    fn of(memory: Region) -> Self {
        Self {
            memory: Arc::new(memory),
            filled: 0,
            position: None,
            on_fill: None,
        }
    }

    /// Returns whether a backend has mapped the position that it was asked for. A tail of another position could cover
    /// records that readers hold.
    pub(crate) fn is_at(&self, position: u64) -> bool {
        self.position.is_none_or(|mapped| mapped == position)
    }

    /// Returns the size of the memory in bytes.
    #[inline]
    #[must_use]
    pub fn capacity(&self) -> usize {
        self.memory.capacity()
    }

    pub(crate) fn filled(&self) -> usize {
        self.filled
    }

    /// Returns the part of the memory that is not filled yet.
    #[inline]
    pub(crate) fn spare(&mut self) -> &mut [u8] {
        let spare = self.capacity() - self.filled;
        // SAFETY: `filled` is at most the capacity, and the memory is initialised and writable. No shared reference goes
        // beyond `filled`, the frozen length. `&mut self` makes this the only slice for writing.
        unsafe { slice::from_raw_parts_mut(self.memory.start.add(self.filled), spare) }
    }

    /// Marks the next `bytes` bytes as filled. The caller has written them.
    #[inline]
    pub(crate) fn fill(&mut self, bytes: usize) {
        let from = self.filled;
        assert!(bytes <= self.capacity() - from, "no room in the tail");
        self.filled += bytes;
        self.memory.freeze(self.filled);
        if let Some(on_fill) = &mut self.on_fill {
            on_fill(from, &self.memory.prefix(self.filled)[from..]);
        }
    }

    /// Marks the first `bytes` bytes as filled, because the file holds them already.
    pub(crate) fn begin_at(&mut self, bytes: usize) {
        assert!(
            bytes >= self.filled && bytes <= self.capacity(),
            "outside the tail"
        );
        self.filled = bytes;
        self.memory.freeze(bytes);
    }

    /// Returns the filled bytes from index `from` on.
    pub(crate) fn filled_from(&self, from: usize) -> &[u8] {
        &self.memory.prefix(self.filled)[from..]
    }

    /// Returns views for readers, which show the filled part as it grows.
    pub(crate) fn views(&self) -> Views {
        Views::of(Arc::clone(&self.memory))
    }

    /// Returns a handle that keeps the pages mapped, even if another thread takes the tail.
    pub(crate) fn pages(&self) -> Pages {
        Pages(Arc::clone(&self.memory))
    }

    /// Returns the tail emptied, so that its heap memory can be used again. Returns `None` if a reader still has a
    /// slice of it, or if the memory belongs to a file.
    pub(crate) fn reuse(mut self) -> Option<Self> {
        // Fails while a reader has a slice, because the slice keeps a reference to the memory.
        let memory = Arc::get_mut(&mut self.memory)?;
        memory.freeze(0);
        self.filled = 0;
        (self.on_fill.is_none() && matches!(memory.owner, Owner::Heap)).then_some(self)
    }
}

impl fmt::Debug for Tail {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Tail")
            .field("filled", &self.filled)
            .field("capacity", &self.capacity())
            .finish_non_exhaustive()
    }
}

/// The pages of a [`Tail`].
pub(crate) struct Pages(Arc<Region>);

impl Pages {
    /// Prefaults a mapped file for writing, from index `from` on, in steps while `is_wanted` returns `true`. Changes no
    /// byte, but dirties the pages. So pass a `from` after any clean pages, or the next sync writes them again.
    pub(crate) fn populate_while(&self, from: u64, is_wanted: impl Fn() -> bool) {
        #[cfg(target_os = "linux")]
        if let (Owner::Mapped { _map: map }, Ok(from)) = (&self.0.owner, usize::try_from(from)) {
            const STEP_BYTES: usize = 256 << 10;
            let map = &map.memory;
            let steps = (from..map.len()).step_by(STEP_BYTES);
            for at in steps.take_while(|_| is_wanted()) {
                let bytes = STEP_BYTES.min(map.len() - at);
                // Ignore errors: `MADV_POPULATE_WRITE` needs Linux 5.14, and the file may have been truncated.
                let _ = map.advise_range(memmap2::Advice::PopulateWrite, at, bytes);
            }
        }
        #[cfg(not(target_os = "linux"))]
        let _ = (&self.0, from, is_wanted);
    }
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use std::{cell::Cell, fs};

    use super::Tail;

    #[test]
    fn views_show_only_filled_bytes_and_prevent_reuse() {
        let mut tail = Tail::heap(16).unwrap();
        let views = tail.views();
        let held = [b"ab", b"cd"].map(|bytes| {
            assert_eq!(views.slice(tail.filled()..16, 16, 16), None);
            tail.spare()[..2].copy_from_slice(bytes);
            tail.fill(2);
            views.slice(0..16, 16, 16).unwrap()
        });
        drop(views);
        assert!(tail.reuse().is_none());
        assert_eq!(held, ["ab", "abcd"]);
    }

    #[test]
    fn populating_ends_on_request_and_survives_a_cut_of_the_file() {
        let file = tempfile::NamedTempFile::new().unwrap();
        file.as_file().set_len(4 << 20).unwrap();
        let memory = memmap2::MmapRaw::map_raw(file.as_file()).unwrap();
        let share = crate::storage::fs::system::AddressShare::take(4 << 20).unwrap();
        let mut tail = Tail::mapped(
            crate::storage::fs::system::mapped::Map::new(memory, share),
            0,
            0,
        );
        let pages = tail.pages();
        tail.spare()[..5].copy_from_slice(b"frame");
        drop(tail);
        file.as_file().set_len(5).unwrap();
        let steps = Cell::new(0);
        pages.populate_while(0, || steps.replace(steps.get() + 1) < 3);
        assert_eq!(steps.get(), 4);
        assert_eq!(fs::read(file.path()).unwrap(), b"frame");
    }
}
