//! Memory that a caller may write to.

use std::{cell::Cell, ops::Range};

use proglog::embed::memory;

use crate::abi::{BUFFER_BYTES_MAX, Span};

/// The buffers that `alloc` returned. Addresses from a caller are used only to find bytes in these buffers, so no
/// address can cause an unsafe access.
#[derive(Default)]
pub struct Buffers {
    /// Sorted by address.
    buffers: Vec<Buffer>,
    /// The index of the buffer that was last looked up. Callers mostly use the same one again.
    recent: Cell<usize>,
}

impl std::fmt::Debug for Buffers {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Buffers")
            .field("buffers", &self.buffers.len())
            .finish_non_exhaustive()
    }
}

struct Buffer {
    ptr: u32,
    /// Not a `Box`, because moving a `Box` invalidates the address through which the caller writes.
    bytes: Vec<u8>,
}

impl Buffers {
    /// Returns a buffer of zeros. `None` if there is no memory for it, if `len` is 0, or if it is more than 1 GiB.
    pub fn alloc(&mut self, len: u32) -> Option<Span> {
        if len == 0 || len > BUFFER_BYTES_MAX {
            return None;
        }
        let bytes_len = usize::try_from(len).ok()?;
        let mut bytes = Vec::new();
        memory::reserve(&mut self.buffers, 1).ok()?;
        memory::require_lasting(bytes_len).ok()?;
        bytes.try_reserve_exact(bytes_len).ok()?;
        // Fill by doubling, because in the browser's module a single `resize` would write the bytes one by one.
        bytes.resize(bytes_len.min(64), 0);
        while bytes.len() < bytes_len {
            bytes.extend_from_within(..bytes.len().min(bytes_len - bytes.len()));
        }
        let ptr = self.address(&mut bytes)?;
        let at = self.buffers.partition_point(|buffer| buffer.ptr < ptr);
        self.buffers.insert(at, Buffer { ptr, bytes });
        self.recent.set(at);
        Some(Span { ptr, len })
    }

    /// Frees a buffer. Returns `false` if it did not come from [`Buffers::alloc`].
    pub fn dealloc(&mut self, span: Span) -> bool {
        match self.place(span.ptr) {
            Some(at) if self.buffers[at].is(span) => {
                self.buffers.remove(at);
                true
            }
            _ => false,
        }
    }

    /// Returns the bytes of a span if they are all in one buffer. An empty span may have any address.
    #[must_use]
    pub fn get(&self, span: Span) -> Option<&[u8]> {
        if span.len == 0 {
            return Some(&[]);
        }
        let buffer = &self.buffers[self.place(span.ptr)?];
        buffer.bytes.get(buffer.range(span)?)
    }

    /// Returns the same bytes as [`Buffers::get`], for writing.
    pub fn get_mut(&mut self, span: Span) -> Option<&mut [u8]> {
        if span.len == 0 {
            return Some(&mut []);
        }
        let at = self.place(span.ptr)?;
        let buffer = &mut self.buffers[at];
        let range = buffer.range(span)?;
        buffer.bytes.get_mut(range)
    }

    /// Returns the index of the last buffer that starts at or before `ptr`.
    fn place(&self, ptr: u32) -> Option<usize> {
        let recent = self.recent.get();
        if self
            .buffers
            .get(recent)
            .is_some_and(|buffer| buffer.holds(ptr))
        {
            return Some(recent);
        }
        let at = self
            .buffers
            .partition_point(|buffer| buffer.ptr <= ptr)
            .checked_sub(1)?;
        self.recent.set(at);
        Some(at)
    }

    #[cfg(target_arch = "wasm32")]
    #[allow(
        clippy::ptr_arg,
        reason = "a slice's pointer is valid only for its borrow"
    )]
    #[allow(clippy::unused_self, reason = "it is used where addresses are wider")]
    fn address(&self, bytes: &mut Vec<u8>) -> Option<u32> {
        u32::try_from(bytes.as_mut_ptr().expose_provenance()).ok()
    }

    /// Returns a fake address just after the last buffer, because real addresses do not fit in a `u32` on this target.
    #[cfg(not(target_arch = "wasm32"))]
    fn address(&self, _bytes: &mut [u8]) -> Option<u32> {
        const FIRST: u32 = 1 << 16;
        let end = |last: &Buffer| u32::try_from(last.bytes.len()).ok()?.checked_add(last.ptr);
        match self.buffers.last() {
            Some(last) => end(last)?.checked_next_multiple_of(16),
            None => Some(FIRST),
        }
    }
}

impl Buffer {
    fn is(&self, span: Span) -> bool {
        self.ptr == span.ptr && self.bytes.len() as u64 == u64::from(span.len)
    }

    /// Returns the span's range in this buffer. The range may go beyond the end of the buffer.
    fn range(&self, span: Span) -> Option<Range<usize>> {
        let start = usize::try_from(span.ptr.checked_sub(self.ptr)?).ok()?;
        Some(start..start.checked_add(usize::try_from(span.len).ok()?)?)
    }

    fn holds(&self, ptr: u32) -> bool {
        ptr.checked_sub(self.ptr)
            .is_some_and(|at| u64::from(at) < self.bytes.len() as u64)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_alloc_gave_can_be_reached() {
        let mut buffers = Buffers::default();
        let first = buffers.alloc(100).unwrap();
        let second = buffers.alloc(50).unwrap();
        assert_eq!(buffers.get(first).unwrap(), [0; 100]);
        buffers
            .get_mut(Span {
                ptr: first.ptr + 10,
                len: 3,
            })
            .unwrap()
            .copy_from_slice(b"abc");
        assert_eq!(
            buffers
                .get(Span {
                    ptr: first.ptr + 11,
                    len: 2
                })
                .unwrap(),
            b"bc"
        );
        assert_eq!(buffers.get(second).unwrap(), [0; 50]);

        for (ptr, len) in [
            (0, 1),
            (first.ptr - 1, 2),
            (first.ptr, 101),
            (first.ptr + 100, 1),
            (second.ptr + 49, 2),
            (second.ptr, u32::MAX),
            (u32::MAX, 1),
            (u32::MAX, u32::MAX),
        ] {
            assert_eq!(buffers.get(Span { ptr, len }), None, "{ptr} {len}");
        }
        assert_eq!(buffers.get(Span { ptr: 12, len: 0 }).unwrap(), b"");
    }

    #[test]
    fn a_buffer_is_given_back_once_and_whole() {
        let mut buffers = Buffers::default();
        let (a, b, c) = (
            buffers.alloc(16).unwrap(),
            buffers.alloc(16).unwrap(),
            buffers.alloc(16).unwrap(),
        );
        assert!(!buffers.dealloc(Span { len: 15, ..b }));
        assert!(!buffers.dealloc(Span {
            ptr: b.ptr + 1,
            len: 15
        }));
        assert!(buffers.dealloc(b));
        assert!(!buffers.dealloc(b));
        assert_eq!(buffers.get(b), None);
        assert!(buffers.get(a).is_some() && buffers.get(c).is_some());
        assert!(buffers.dealloc(c) && buffers.dealloc(a));
        assert!(!buffers.dealloc(a));
    }

    #[test]
    fn empty_and_enormous_buffers_are_refused() {
        let mut buffers = Buffers::default();
        for len in [0, BUFFER_BYTES_MAX + 1, u32::MAX] {
            assert_eq!(buffers.alloc(len), None, "{len}");
        }
    }
}
