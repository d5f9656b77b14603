//! Read-only memory that many threads share without a common reference counter.

use std::{cell::Cell, fmt, ops::Range, sync::Arc};

use bytes::Bytes;

use crate::{
    storage::tail::Region,
    sync::{
        Mutex, OnceLock,
        atomic::{AtomicUsize, Ordering},
    },
};

/// The number of reference counters, roughly the number of concurrent readers. Each thread always uses the same one.
#[cfg(not(target_family = "wasm"))]
const VIEWS: usize = 8;
#[cfg(target_family = "wasm")]
const VIEWS: usize = 1;

/// A mapped file, as [`BackendFile::map`](crate::storage::BackendFile::map) returns it. Records are slices of it, which keep the
/// file mapped.
pub struct Views {
    region: Arc<Region>,
    views: [OnceLock<Box<View>>; VIEWS],
    /// A second map of the file, for which the kernel does not read ahead.
    #[cfg(unix)]
    random: Option<Box<Self>>,
}

/// Cached prefixes of the memory, so that a read need not allocate.
struct View {
    /// All bytes that were final at the first read. A sealed store needs no others.
    first: Bytes,
    /// Renewed whenever a read passes its end. No reader waits for this lock.
    latest: Mutex<Bytes>,
    _padding: Padding,
}

/// Keeps counters and locks on different cache lines. Otherwise threads that read the same file would slow each other
/// down.
type Padding = [u8; 128];

/// The owner of the first `bytes` bytes of a region.
struct Prefix {
    region: Arc<Region>,
    bytes: usize,
    _padding: Padding,
}

impl AsRef<[u8]> for Prefix {
    fn as_ref(&self) -> &[u8] {
        self.region.prefix(self.bytes)
    }
}

impl Views {
    /// Creates views of this memory.
    #[must_use]
    pub fn new<T: AsRef<[u8]> + Send + Sync + 'static>(memory: T) -> Self {
        Self::of(Arc::new(Region::immutable(Bytes::from_owner(memory))))
    }

    pub(crate) fn of(region: Arc<Region>) -> Self {
        Self {
            region,
            views: [const { OnceLock::new() }; VIEWS],
            #[cfg(unix)]
            random: None,
        }
    }

    #[cfg(unix)]
    pub(crate) fn with_random(mut self, random: Option<Self>) -> Self {
        self.random = random.map(Box::new);
        self
    }

    /// Returns the same bytes for reads that should fetch only their own pages from the disk.
    #[inline]
    pub(crate) fn random(&self) -> &Self {
        #[cfg(unix)]
        if let Some(random) = &self.random {
            return random;
        }
        self
    }

    /// Returns the views for a single record at index `at`. The kernel reads ahead only if this thread's last record
    /// lay nearby.
    #[inline]
    pub(crate) fn for_record_at(&self, at: usize) -> &Self {
        const NEAR_BYTES: usize = 32 << 10;
        crate::sync::thread_local! {
            static LAST: Cell<usize> = const { Cell::new(0) };
        }
        let is_far = cfg!(unix) && {
            let address = self.region.address().wrapping_add(at);
            LAST.with(|last| last.replace(address)).abs_diff(address) > NEAR_BYTES
        };
        if is_far { self.random() } else { self }
    }

    /// Returns the length of the memory in bytes.
    #[must_use]
    pub fn len(&self) -> usize {
        self.region.capacity()
    }

    /// Returns whether the memory is empty.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns `range` of the memory, as far as it is frozen, or `None` if that is empty. The result may also end at any
    /// index from `end_min` on, if that saves an allocation. It keeps the whole memory alive.
    ///
    /// The frozen bytes before `final_to` must never change again. No reference is made to later ones.
    #[inline]
    pub(crate) fn slice(
        &self,
        range: Range<usize>,
        end_min: usize,
        final_to: usize,
    ) -> Option<Bytes> {
        let view = self.views[this_thread()].get_or_init(|| {
            Box::new(View {
                first: self.prefix(final_to),
                latest: Mutex::default(),
                _padding: [0; _],
            })
        });
        if end_min <= view.first.len() {
            return part(&view.first, range);
        }
        self.slice_of_latest(view, range, end_min, final_to)
    }

    fn slice_of_latest(
        &self,
        view: &View,
        range: Range<usize>,
        end_min: usize,
        final_to: usize,
    ) -> Option<Bytes> {
        let Ok(mut latest) = view.latest.try_lock() else {
            return part(&self.prefix(final_to), range);
        };
        if latest.len() < end_min.min(final_to) {
            *latest = self.prefix(final_to);
        }
        part(&latest, range)
    }

    /// Like [`Views::slice`], but caches nothing. So the bytes may change once the result is dropped.
    #[cold]
    pub(crate) fn slice_uncached(&self, range: Range<usize>) -> Option<Bytes> {
        part(&self.prefix(range.end), range)
    }

    fn prefix(&self, bytes: usize) -> Bytes {
        Bytes::from_owner(Prefix {
            region: Arc::clone(&self.region),
            bytes,
            _padding: [0; _],
        })
    }

    /// See [`Region::copy_to`]. Bytes past the end of the file must not be read.
    #[inline]
    pub(crate) fn copy_to(&self, buffer: &mut [u8], at: usize) -> Option<()> {
        self.region.copy_to(buffer, at)
    }
}

/// Returns as much of `range` as `bytes` has, if any.
#[inline]
fn part(bytes: &Bytes, range: Range<usize>) -> Option<Bytes> {
    let end = range.end.min(bytes.len());
    (range.start < end).then(|| bytes.slice(range.start..end))
}

impl fmt::Debug for Views {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Views")
            .field("bytes", &self.len())
            .finish_non_exhaustive()
    }
}

/// Returns the index of the view that this thread uses.
#[inline]
fn this_thread() -> usize {
    crate::sync::statics! { static NEXT: AtomicUsize = AtomicUsize::new(0); }
    crate::sync::thread_local! {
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
