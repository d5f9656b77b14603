//! Read-only memory that many threads share without a common reference counter.

use std::{
    cell::Cell,
    fmt,
    ops::Range,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
};

use bytes::Bytes;

/// The number of reference counters, roughly the number of concurrent readers. Each thread always uses the same one.
#[cfg(not(target_family = "wasm"))]
const VIEWS: usize = 8;
#[cfg(target_family = "wasm")]
const VIEWS: usize = 1;

/// A mapped file, as [`BackendFile::map`](crate::BackendFile::map) returns it. Records are slices of it, which keep the
/// file mapped.
pub struct Views {
    views: [Bytes; VIEWS],
}

/// Puts each counter on a cache line of its own. Otherwise threads that read the same file would slow each other down.
#[repr(align(128))]
struct Aligned<T>(Arc<T>);

impl<T: AsRef<[u8]>> AsRef<[u8]> for Aligned<T> {
    fn as_ref(&self) -> &[u8] {
        (*self.0).as_ref()
    }
}

impl Views {
    /// Creates views of this memory.
    #[must_use]
    pub fn new<T: AsRef<[u8]> + Send + Sync + 'static>(memory: T) -> Self {
        let memory = Arc::new(memory);
        Self {
            views: std::array::from_fn(|_| Bytes::from_owner(Aligned(Arc::clone(&memory)))),
        }
    }

    /// Returns the length of the memory in bytes.
    #[must_use]
    pub fn len(&self) -> usize {
        self.views[0].len()
    }

    /// Returns whether the memory is empty.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns a part of the memory, which keeps the whole memory alive.
    pub(crate) fn slice(&self, range: Range<usize>) -> Bytes {
        self.views[this_thread()].slice(range)
    }

    /// Returns the memory. Bytes past the end of the file must not be read.
    pub(crate) fn bytes(&self) -> &[u8] {
        &self.views[0]
    }
}

impl fmt::Debug for Views {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Views")
            .field("bytes", &self.len())
            .finish_non_exhaustive()
    }
}

/// Returns the index of the view that this thread uses.
fn this_thread() -> usize {
    static NEXT: AtomicUsize = AtomicUsize::new(0);
    thread_local! {
        static NUMBER: Cell<usize> = const { Cell::new(usize::MAX) };
    }
    NUMBER.with(|number| {
        if number.get() == usize::MAX {
            let next = NEXT.fetch_add(1, Ordering::Relaxed);
            number.set(next.checked_rem(VIEWS).unwrap_or(0));
        }
        number.get()
    })
}
