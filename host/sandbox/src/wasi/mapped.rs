//! Serves a guest's small reads and writes from a memory map of the file, which saves a system call for each.
//!
//! Whatever is not plainly a success here is left to that system call. So the guest gets the same bytes and errors.

use std::{
    fs::File,
    ops::Range,
    ptr,
    sync::atomic::{Ordering::SeqCst, compiler_fence},
};

use memmap2::Advice;
use proglog::embed::system::{
    mapped::{Map, map_for_random_reads, map_to_write},
    uninterrupted,
};
use rustix::fs::{AtFlags, StatxFlags, statx};

use super::bus_error;

/// Larger reads and writes gain little, and the kernel reads ahead for them.
const READ_BYTES_MAX: usize = 16 << 10;
const WRITE_BYTES_MAX: usize = 8 << 10;
/// A file is mapped, or its length is read again, after this many reads have missed the map.
const MISSES_MAX: u32 = 32;
/// A store is mapped after this many writes without a sync. A sync makes the next write to each page slow.
const UNSYNCED_WRITES_MIN: u32 = 256;
/// Adjacent reads make the kernel read this far ahead, or behind.
const AHEAD_BYTES: usize = 256 << 10;
/// How much of a store is mapped for writing. It grows with the store.
const TAIL_BYTES_MIN: usize = 64 << 10;
const TAIL_BYTES_MAX: usize = 1 << 20;
/// The end of a map for writing stays unused. This is at least a page on every system.
const UNUSED_BYTES: usize = 64 << 10;

/// The maps of one open file.
#[derive(Default)]
pub(crate) struct Mapped {
    whole: Option<Map>,
    /// How much of `whole` the file had when it was last asked.
    readable: usize,
    misses: u32,
    last_read: Range<usize>,
    /// The map for writing, and the position of its first byte.
    tail: Option<(Map, usize)>,
    unsynced_writes: u32,
    /// Whether the store could not be mapped for writing. Another attempt might fill the disk with zeros for a moment.
    is_refused: bool,
}

impl Mapped {
    /// Fills all of `buffer` from `position` on. Returns `None` if a system call has to do that.
    #[inline]
    pub(super) fn read(&mut self, file: &File, buffer: &mut [u8], position: u64) -> Option<()> {
        let start = usize::try_from(position)
            .ok()
            .filter(|_| buffer.len() <= READ_BYTES_MAX)?;
        let end = start.checked_add(buffer.len())?;
        if end > self.readable {
            self.note_miss(file);
            return None;
        }
        let map = &self
            .whole
            .as_ref()
            .filter(|_| bus_error::is_handled())?
            .memory;
        let last = std::mem::replace(&mut self.last_read, start..end);
        if (start == last.end || end == last.start) && start / AHEAD_BYTES != end / AHEAD_BYTES {
            let from = if start == last.end {
                end
            } else {
                start.saturating_sub(AHEAD_BYTES)
            };
            let _ = map.advise_range(
                Advice::WillNeed,
                from,
                AHEAD_BYTES.min(self.readable - from),
            );
        }
        let copied = bus_error::guard(map, libc::PROT_READ, || {
            // SAFETY: the bytes are inside the map, to which no reference exists. The guard handles a fault.
            unsafe {
                ptr::copy_nonoverlapping(map.as_ptr().add(start), buffer.as_mut_ptr(), buffer.len())
            };
        });
        if copied.is_none() {
            *self = Self::default();
        }
        // If the file was shortened, the rest of its last page shows zeros, and raises no signal.
        copied.filter(|()| buffer.last() != Some(&0))
    }

    #[cold]
    fn note_miss(&mut self, file: &File) {
        self.misses = (self.misses + 1) % MISSES_MAX;
        let Some(bytes) = (self.misses == 0).then(|| length_of(file)).flatten() else {
            return;
        };
        if self.whole.as_ref().is_none_or(|it| it.memory.len() < bytes) {
            self.whole = None;
            // Leave room for the file to grow.
            self.whole = map_for_random_reads(file, bytes as u64 + bytes as u64 / 2);
        }
        self.readable = if self.whole.is_some() { bytes } else { 0 };
    }

    /// Writes all of `bytes` to a store at `position`. Returns `None` if a system call has to do that.
    ///
    /// The store grows by zeros up to `end_max`, as that of a native log does. The guest cuts them off when it seals the store.
    #[inline]
    pub(super) fn write(
        &mut self,
        file: &File,
        bytes: &[u8],
        position: u64,
        end_max: u64,
    ) -> Option<()> {
        let start = usize::try_from(position)
            .ok()
            .filter(|_| bytes.len() <= WRITE_BYTES_MAX)?;
        if self.unsynced_writes < UNSYNCED_WRITES_MIN || self.is_refused {
            self.unsynced_writes = self.unsynced_writes.saturating_add(1);
            return None;
        }
        bus_error::is_handled().then_some(())?;
        let has_room = |(map, first): &(Map, usize)| {
            let room = map.memory.len() - UNUSED_BYTES - bytes.len();
            start.checked_sub(*first).is_some_and(|at| at <= room)
        };
        if !self.tail.as_ref().is_some_and(has_room) {
            self.tail = None;
            self.tail = map_tail(file, start, end_max);
            self.is_refused = self.tail.is_none();
        }
        let (Map { memory: map, .. }, first) = self.tail.as_ref()?;
        // SAFETY: the bytes are inside the map, to which no reference exists. The guard handles a fault.
        let written = bus_error::guard(map, libc::PROT_READ | libc::PROT_WRITE, || unsafe {
            copy_in_order(bytes, map.as_mut_ptr().add(start - first));
            // Bytes after the end of a shortened file vanish without a signal, but its later pages raise one.
            map.as_ptr().add(map.len() - 1).read_volatile();
        });
        if written.is_none() {
            *self = Self::default();
        }
        written
    }

    pub(super) fn synced(&mut self) {
        self.unsynced_writes = 0;
    }
}

/// Maps a store for writing from `start` on. Also returns the position of the map's first byte.
#[cold]
fn map_tail(file: &File, start: usize, end_max: u64) -> Option<(Map, usize)> {
    // The zeros up to a later position could fill the disk, and the guest's time limit would not stop that.
    let old_bytes = length_of(file).filter(|&it| start <= it)?;
    let room = usize::try_from(end_max.saturating_sub(start as u64)).unwrap_or(usize::MAX);
    let bytes = (start.clamp(TAIL_BYTES_MIN, TAIL_BYTES_MAX) + UNUSED_BYTES).min(room);
    (bytes >= WRITE_BYTES_MAX + UNUSED_BYTES).then_some(())?;
    let map = map_to_write(file, start as u64, bytes).ok()??;
    let first = start - (map.memory.len() - bytes);
    // Prefault only the new pages, or the next sync would write clean ones again. This needs Linux 5.14.
    if let Some(new_bytes) = (start + bytes).checked_sub(old_bytes) {
        let _ = (map.memory).advise_range(Advice::PopulateWrite, old_bytes - first, new_bytes);
    }
    Some((map, first))
}

/// Copies from the first byte to the last. A kill then leaves what a short write would leave, which recovery cuts off.
///
/// # Safety
///
/// `to` must be valid for writing as many bytes, and must not overlap them.
#[inline]
unsafe fn copy_in_order(bytes: &[u8], to: *mut u8) {
    let (pieces, rest) = bytes.as_chunks::<16>();
    // SAFETY: each piece goes to its own place among those bytes.
    unsafe {
        for (n, piece) in pieces.iter().enumerate() {
            to.cast::<[u8; 16]>().add(n).write(*piece);
            compiler_fence(SeqCst);
        }
        for (n, &byte) in rest.iter().enumerate() {
            to.add(bytes.len() - rest.len() + n).write_volatile(byte);
        }
    }
}

/// Does not ask for the file's times: see [`stat_without_times`](super::system::stat_without_times).
fn length_of(file: &File) -> Option<usize> {
    let found = uninterrupted(|| statx(file, c"", AtFlags::EMPTY_PATH, StatxFlags::SIZE));
    found.ok()?.stx_size.try_into().ok()
}
