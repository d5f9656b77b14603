//! Memory that one writer fills while any number of threads read it, without a lock.

use std::{fmt, io, mem::ManuallyDrop, slice, sync::Arc};

use bytes::Bytes;

/// A block of memory that is filled once, from its start on. Filled bytes that readers can see never change. Records
/// are encoded directly into it.
///
/// The memory is on the heap ([`Tail::heap`]) or part of a mapped file ([`BackendFile::map_tail`]).
///
/// [`BackendFile::map_tail`]: crate::BackendFile::map_tail
pub struct Tail {
    memory: Arc<Memory>,
    filled: usize,
    /// All of the memory. Only the filled part is ever read through this view.
    view: Bytes,
    /// Called each time bytes are filled in, if heap memory simulates a mapped file.
    on_fill: Option<OnFill>,
}

type OnFill = Box<dyn FnMut(usize, &[u8]) + Send + Sync>;

/// A block of memory and its owner, which frees it.
struct Memory {
    start: *mut u8,
    capacity: usize,
    owner: Owner,
}

enum Owner {
    Heap,
    /// Unmaps the memory when it is dropped.
    #[cfg(any(target_os = "linux", target_os = "android"))]
    Mapped {
        _map: memmap2::MmapRaw,
        _share: crate::system::AddressShare,
    },
}

// SAFETY: the memory is not bound to a thread. It is written only through the one `Tail` (by `&mut`), and only in parts
// of which no reader has a slice yet. Handing a slice to a reader orders the writes before the reads.
unsafe impl Send for Memory {}
// SAFETY: as for `Send`.
unsafe impl Sync for Memory {}

impl Drop for Memory {
    fn drop(&mut self) {
        if matches!(self.owner, Owner::Heap) {
            // SAFETY: `Tail::heap` took the memory from a vector of this capacity, and nothing else frees it.
            drop(unsafe { Vec::from_raw_parts(self.start, 0, self.capacity) });
        }
    }
}

/// Keeps the memory alive while readers hold slices of it.
struct Held(Arc<Memory>);

impl AsRef<[u8]> for Held {
    fn as_ref(&self) -> &[u8] {
        // SAFETY: the memory lives as long as `self`, and all of it is initialised. This is called once, to make the
        // view of the whole memory. After that, readers get slices of filled parts only, which no one writes to.
        unsafe { slice::from_raw_parts(self.0.start, self.0.capacity) }
    }
}

impl Tail {
    /// Allocates a tail on the heap.
    ///
    /// # Errors
    ///
    /// The memory cannot be allocated.
    pub fn heap(capacity: usize) -> io::Result<Self> {
        let mut bytes = Vec::new();
        bytes
            .try_reserve_exact(capacity)
            .map_err(|_| io::ErrorKind::OutOfMemory)?;
        bytes.resize(capacity, 0_u8);
        let mut bytes = ManuallyDrop::new(bytes);
        Ok(Self::of(Memory {
            start: bytes.as_mut_ptr(),
            capacity: bytes.capacity(),
            owner: Owner::Heap,
        }))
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

    /// Creates a tail from the memory of a mapped file, of which the first `filled` bytes are in use already.
    #[cfg(any(target_os = "linux", target_os = "android"))]
    pub(crate) fn mapped(
        map: memmap2::MmapRaw,
        share: crate::system::AddressShare,
        filled: usize,
    ) -> Self {
        let mut tail = Self::of(Memory {
            start: map.as_mut_ptr(),
            capacity: map.len(),
            owner: Owner::Mapped {
                _map: map,
                _share: share,
            },
        });
        tail.filled = filled;
        tail
    }

    fn of(memory: Memory) -> Self {
        let memory = Arc::new(memory);
        let view = Bytes::from_owner(Held(Arc::clone(&memory)));
        Self {
            memory,
            filled: 0,
            view,
            on_fill: None,
        }
    }

    /// Returns the size of the memory in bytes.
    #[must_use]
    pub fn capacity(&self) -> usize {
        self.memory.capacity
    }

    pub(crate) fn filled(&self) -> usize {
        self.filled
    }

    /// Returns the part of the memory that is not filled yet.
    #[inline]
    pub(crate) fn spare(&mut self) -> &mut [u8] {
        let spare = self.capacity() - self.filled;
        // SAFETY: the slice is inside the memory, which is initialised. No reader has a slice of this part: readers get
        // slices of filled parts, and a filled part becomes spare again only when no reader has a slice left (see
        // `reuse`). `&mut self` makes this the only slice for writing.
        unsafe { slice::from_raw_parts_mut(self.memory.start.add(self.filled), spare) }
    }

    /// Marks the next `bytes` bytes as filled. The caller has written them.
    #[inline]
    pub(crate) fn fill(&mut self, bytes: usize) {
        let from = self.filled;
        assert!(bytes <= self.capacity() - from, "no room in the tail");
        self.filled += bytes;
        if let Some(on_fill) = &mut self.on_fill {
            on_fill(from, &self.view[from..from + bytes]);
        }
    }

    /// Marks the first `bytes` bytes as filled, because the file holds them already.
    pub(crate) fn begin_at(&mut self, bytes: usize) {
        assert!(
            bytes >= self.filled && bytes <= self.capacity(),
            "outside the tail"
        );
        self.filled = bytes;
    }

    /// Returns the filled bytes from index `from` on.
    pub(crate) fn filled_from(&self, from: usize) -> &[u8] {
        &self.view[from..self.filled]
    }

    /// Returns all of the memory, for readers. They may slice only the part that they know to be filled.
    pub(crate) fn view(&self) -> Bytes {
        self.view.clone()
    }

    /// Returns a handle that keeps the pages mapped, even if another thread takes the tail.
    pub(crate) fn pages(&self) -> Pages {
        Pages(Arc::clone(&self.memory))
    }

    /// Returns the tail emptied, so that its heap memory can be used again. Returns `None` if a reader still has a
    /// slice of it, or if the memory belongs to a file.
    pub(crate) fn reuse(self) -> Option<Self> {
        let Self {
            memory,
            view,
            on_fill,
            ..
        } = self;
        drop(view);
        // Fails while a reader has a slice, because the slice keeps a reference to the memory.
        let memory = Arc::into_inner(memory)?;
        let is_heap = on_fill.is_none() && matches!(memory.owner, Owner::Heap);
        is_heap.then(|| Self::of(memory))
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
pub(crate) struct Pages(Arc<Memory>);

impl Pages {
    /// Prefaults a mapped file for writing, from index `from` on, in steps while `is_wanted` returns `true`. Changes no
    /// byte, but dirties the pages. So pass a `from` after any clean pages, or the next sync writes them again.
    pub(crate) fn populate_while(&self, from: u64, is_wanted: impl Fn() -> bool) {
        #[cfg(target_os = "linux")]
        if let (Owner::Mapped { _map: map, .. }, Ok(from)) = (&self.0.owner, usize::try_from(from))
        {
            const STEP_BYTES: usize = 256 << 10;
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
    fn populating_ends_on_request_and_survives_a_cut_of_the_file() {
        let file = tempfile::NamedTempFile::new().unwrap();
        file.as_file().set_len(4 << 20).unwrap();
        let share = crate::system::AddressShare::take(4 << 20).unwrap();
        let mut tail = Tail::mapped(memmap2::MmapRaw::map_raw(file.as_file()).unwrap(), share, 0);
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
