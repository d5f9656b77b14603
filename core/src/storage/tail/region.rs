//! Memory whose beginning is read while the rest may still change.

use std::{io, mem::ManuallyDrop, ptr, slice};

use bytes::Bytes;

use crate::{
    memory,
    sync::atomic::{
        AtomicUsize,
        Ordering::{Acquire, Release},
    },
};

/// A block of initialised memory. Shared references cover only bytes that are final, and a [`Tail`](super::Tail)
/// borrows only bytes after those.
pub(crate) struct Region {
    pub(super) start: *mut u8,
    capacity: usize,
    /// No byte before this index is written through `start` any more. At most `capacity`.
    frozen: AtomicUsize,
    pub(super) owner: Owner,
}

/// The allocation or mapping that owns a region's memory.
pub(super) enum Owner {
    Heap,
    Immutable {
        _bytes: Bytes,
    },
    #[cfg(unix)]
    Mapped {
        _map: crate::storage::fs::system::mapped::Map,
    },
}

// SAFETY: the memory is not bound to a thread. Only one `Tail` writes to it, through `&mut` and above `frozen`. Readers
// stay below `frozen`, whose release and acquire order the writes before the reads.
unsafe impl Send for Region {}
// SAFETY: as for `Send`.
unsafe impl Sync for Region {}

impl Region {
    /// Allocates at least `capacity` zeros, of which none is frozen.
    pub(super) fn heap(capacity: usize) -> io::Result<Self> {
        let mut bytes = Vec::new();
        memory::reserve_lasting(capacity, &mut || bytes.try_reserve_exact(capacity))?;
        bytes.resize(bytes.capacity(), 0_u8);
        let mut bytes = ManuallyDrop::new(bytes);
        Ok(Self {
            start: bytes.as_mut_ptr(),
            capacity: bytes.len(),
            frozen: 0.into(),
            owner: Owner::Heap,
        })
    }

    pub(crate) fn immutable(bytes: Bytes) -> Self {
        Self {
            start: bytes.as_ptr().cast_mut(),
            capacity: bytes.len(),
            frozen: bytes.len().into(),
            owner: Owner::Immutable { _bytes: bytes },
        }
    }

    /// Wraps a mapped file, whose first `frozen` bytes will not be written through this map.
    #[cfg(unix)]
    pub(crate) fn mapped(map: crate::storage::fs::system::mapped::Map, frozen: usize) -> Self {
        assert!(frozen <= map.memory.len(), "outside the map");
        Self {
            start: map.memory.as_mut_ptr(),
            capacity: map.memory.len(),
            frozen: frozen.into(),
            owner: Owner::Mapped { _map: map },
        }
    }

    #[inline]
    pub(crate) fn address(&self) -> usize {
        self.start.addr()
    }

    #[inline]
    pub(crate) fn capacity(&self) -> usize {
        self.capacity
    }

    /// Sets the frozen length, which must be at most the capacity. It may fall only while the region is not shared.
    #[inline]
    pub(super) fn freeze(&self, bytes: usize) {
        self.frozen.store(bytes, Release);
    }

    /// Returns the first `bytes` bytes, as far as they are frozen. A mapped file can also change through system calls,
    /// so the caller must know that the file has these bytes, and that the log leaves them alone while they are in use.
    #[inline]
    pub(crate) fn prefix(&self, bytes: usize) -> &[u8] {
        let bytes = bytes.min(self.frozen.load(Acquire));
        // SAFETY: the bytes are inside the memory, which lives as long as `self`, and no `Tail` borrows them again. For
        // what others can do to a mapped file, see `FileAccess::Mapped`.
        unsafe { slice::from_raw_parts(self.start, bytes) }
    }

    /// Fills `buffer` from index `at` on, or returns `None` if those bytes are not all frozen. Makes no reference to the
    /// memory, so it suits a file that may be rewritten in place.
    #[inline]
    pub(crate) fn copy_to(&self, buffer: &mut [u8], at: usize) -> Option<()> {
        let is_inside = at.checked_add(buffer.len())? <= self.frozen.load(Acquire);
        // SAFETY: the bytes are inside the frozen part, which no mutable reference such as `buffer` covers.
        is_inside.then(|| unsafe {
            ptr::copy_nonoverlapping(self.start.add(at), buffer.as_mut_ptr(), buffer.len());
        })
    }
}

impl Drop for Region {
    fn drop(&mut self) {
        if matches!(self.owner, Owner::Heap) {
            // SAFETY: `Region::heap` took the memory from a vector of this capacity, and nothing else frees it.
            drop(unsafe { Vec::from_raw_parts(self.start, 0, self.capacity) });
        }
    }
}
