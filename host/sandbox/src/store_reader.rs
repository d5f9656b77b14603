//! Reads intact records straight from a log's files, without the guest.
//!
//! The guest runs one call at a time, so a read through it would wait for a running sync and for all other readers.
//! This reader only follows an index entry to its frame, and goes on while frames have the right checksum and the next
//! offset. It leaves everything else to the guest: gaps, damage, records without a checksum or an index entry, errors.

use std::{
    ops::Range,
    sync::{
        LazyLock, Mutex,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
};

use proglog::{Access, Backend, BackendFile, FsBackend, FsFile, Offset, Record};
use proglog_engine::lock;

use super::directory::GuestDir;

/// How many bytes are read at a time. They stay in the processor's cache while they are verified and copied.
const PIECE_BYTES: usize = 96 << 10;
/// The size of the first read if the caller wants only few records.
const PIECE_BYTES_MIN: usize = 4 << 10;
/// Larger frames are left to the guest, whose memory is limited.
const FRAME_BYTES_MAX: usize = 1 << 20;
const LENGTH_BYTES: usize = 8;
/// An index entry is a `u32`, the offset minus the base, and a `u64`, the position.
const ENTRY_BYTES: usize = 12;

/// How many more reads may begin in this process. Each has up to two files open, so together they take at most a
/// thirty-second of the descriptors.
static READS_FREE: LazyLock<AtomicU64> = LazyLock::new(|| {
    #[cfg(unix)]
    let descriptors = rustix::process::getrlimit(rustix::process::Resource::Nofile).current;
    // Windows cannot replace a file that is open, so there only the guest opens files.
    #[cfg(not(unix))]
    let descriptors = Some(0);
    AtomicU64::new(descriptors.unwrap_or(u64::MAX) / 64)
});

/// One of [`READS_FREE`], returned on drop.
struct Slot(());

impl Slot {
    fn take() -> Option<Self> {
        let taken = READS_FREE.fetch_update(Relaxed, Relaxed, |free| free.checked_sub(1));
        taken.ok().map(|_| Self(()))
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        READS_FREE.fetch_add(1, Relaxed);
    }
}

#[derive(Default)]
pub(super) struct StoreReader {
    /// The base offsets of the segments in ascending order, and [`GuestDir::names_made`] before they were listed.
    bases: Mutex<Option<(Vec<Offset>, u64)>>,
}

impl StoreReader {
    /// Implements [`Engine::visit_records`](crate::Engine::visit_records), up to the end of one segment.
    pub(super) fn visit(
        &self,
        directory: &GuestDir,
        offsets: Range<Offset>,
        bytes_hint: usize,
        visit: &mut dyn FnMut(&Record<&[u8]>) -> bool,
    ) -> Option<()> {
        let _slot = Slot::take()?;
        let base = self.base_of(directory, offsets.start)?;
        let (store, mut position) = open_at(directory.host(), base, offsets.start)?;
        // Guess that a few records are small: live readers mostly want just one.
        let records = usize::try_from(offsets.end.0.saturating_sub(offsets.start.0)).ok()?;
        let mut piece_bytes = (records.saturating_mul(PIECE_BYTES_MIN).min(bytes_hint))
            .clamp(PIECE_BYTES_MIN, PIECE_BYTES);
        let (mut next, mut piece) = (offsets.start, Vec::new());
        while next < offsets.end {
            piece.resize(piece_bytes, 0);
            let read = store.read_at(&mut piece, position).ok()?;
            directory.count_read(read);
            let mut rest = &piece[..read];
            while let Ok(record) = &Record::first_in(rest) {
                rest = &rest[record.frame().len()..];
                let is_next = next < offsets.end && record.offset() == next && record.is_checked();
                (is_next && visit(record)).then_some(())?;
                next = next.next();
            }
            // Continue only if the piece ends within a frame, and the file does not.
            let frame_bytes = frame_bytes(rest)?;
            (frame_bytes > rest.len() && read == piece_bytes).then_some(())?;
            position += (read - rest.len()) as u64;
            piece_bytes = piece_bytes
                .max(frame_bytes)
                .max(bytes_hint.min(PIECE_BYTES));
        }
        Some(())
    }

    /// Returns the base offset of the segment that holds `offset`.
    fn base_of(&self, directory: &GuestDir, offset: Offset) -> Option<Offset> {
        let (mut known, names_made) = (lock(&self.bases), directory.names_made());
        known.take_if(|(_, listed_at)| *listed_at != names_made);
        if known.is_none() {
            let names = directory.host().list().ok()?;
            let base = |name: &String| name.strip_suffix(".store")?.parse().ok().map(Offset);
            let mut bases: Vec<_> = names.iter().filter_map(base).collect();
            bases.sort_unstable();
            *known = Some((bases, names_made));
        }
        let (bases, _) = known.as_ref()?;
        bases[..bases.partition_point(|base| *base <= offset)]
            .last()
            .copied()
    }
}

/// Opens a segment's store, and returns it with the position that the index has for `offset`.
fn open_at(files: &FsBackend, base: Offset, offset: Offset) -> Option<(FsFile, u64)> {
    let open = |suffix: &str| files.open(&format!("{base}.{suffix}"), Access::Read);
    let (index, number) = (open("index").ok()?, u32::try_from(offset.0 - base.0).ok()?);
    let mut entry = [0; ENTRY_BYTES];
    let read = index.read_at(&mut entry, u64::from(number) * ENTRY_BYTES as u64);
    let (found, position) = entry.split_first_chunk()?;
    (read.ok()? == entry.len() && u32::from_be_bytes(*found) == number).then_some(())?;
    // A rewrite replaces the index first, and then the store. The two belong together if no new store was waiting after
    // the index was opened, and the index still has its name after the store was opened.
    let is_rewritten =
        !open("store.rewritten").is_err_and(|it| it.kind() == std::io::ErrorKind::NotFound);
    let store = open("store").ok()?;
    let is_pair = !is_rewritten && !index.is_removed().ok()? && files.is_in_place().ok()?;
    is_pair.then_some((store, u64::from_be_bytes(position.try_into().ok()?)))
}

/// Returns the size of the frame that begins with `head`, or the size of its length if that is incomplete. Returns
/// `None` above [`FRAME_BYTES_MAX`].
fn frame_bytes(head: &[u8]) -> Option<usize> {
    let length = head.first_chunk().map_or(0, |it| u64::from_be_bytes(*it));
    let bytes = usize::try_from(length).ok()?.checked_add(LENGTH_BYTES)?;
    (bytes <= FRAME_BYTES_MAX).then_some(bytes)
}
