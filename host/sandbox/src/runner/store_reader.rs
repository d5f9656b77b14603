//! Reads intact records straight from a log's files, without the guest.
//!
//! The guest runs one call at a time, so a read through it would wait for appends and for all other readers.
//! This reader only follows an index entry to its frame, and continues while frames have valid checksums and
//! consecutive offsets. The guest handles the rest: gaps, damage, records without a checksum or an index entry, errors.
//!
//! Reading through the guest instead costs 29 % of the rate in the `apart` benchmark of `make bench-server`.

use std::{
    ops::Range,
    sync::{LazyLock, Mutex, atomic::Ordering::Relaxed},
};

use proglog::{
    Offset, Record,
    format::{ENTRY_BYTES, decode_entry},
    storage::{Access, Backend, BackendFile, FsBackend, FsFile},
};
use proglog_engine::{lock, visit::visit_pieces};

use super::{Runner, descriptors::DescriptorBudget};
use crate::wasi::GuestDir;

/// The file descriptors for all concurrent reads in this process. Each read opens up to two files.
static DESCRIPTORS: LazyLock<DescriptorBudget> = LazyLock::new(|| DescriptorBudget::fraction(32));

#[derive(Default)]
pub(super) struct StoreReader {
    /// The sorted base offsets of the segments, and the number of changes to the directory for which the list is valid.
    bases: Mutex<Option<(Vec<Offset>, u64)>>,
}

impl Runner {
    /// Implements [`Engine::visit_records`](crate::Engine::visit_records), up to the end of one segment.
    pub(crate) fn visit_records(
        &self,
        offsets: Range<Offset>,
        bytes_hint: usize,
        visit: &mut dyn FnMut(&Record<&[u8]>) -> bool,
    ) -> Option<()> {
        let _descriptors = DESCRIPTORS.take(2)?;
        let (version, directory) = (self.version(), self.directory());
        // Skip a failed log, because its files may hold records that it has discarded.
        (!self.has_ended().ok()?).then_some(())?;
        let base = (self.store_reader).base_of(&directory, version, offsets.start)?;
        let (store, position) = open_at(directory.host(), base, offsets.start)?;
        let bytes_read = directory.read_counter();
        let visit = &mut |record: &Record<&[u8]>| self.version() == version && visit(record);
        visit_pieces(offsets, bytes_hint, visit, |piece, buffer| {
            buffer.resize(piece.bytes_max, 0);
            let read = store.read_at(buffer, position.checked_add(piece.distance)?);
            read.ok()
                .inspect(|&bytes| _ = bytes_read.fetch_add(bytes as u64, Relaxed))
        });
        Some(())
    }
}

impl StoreReader {
    /// Returns the base offset of the segment that holds `offset`.
    fn base_of(&self, directory: &GuestDir, version: u64, offset: Offset) -> Option<Offset> {
        let (mut known, changes) = (lock(&self.bases), directory.names_made() + version);
        known.take_if(|(_, listed_at)| *listed_at != changes);
        if known.is_none() {
            *known = Some((directory.bases().ok()?, changes));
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
    let mut entry = [0; _];
    let read = index.read_at(&mut entry, u64::from(number) * ENTRY_BYTES);
    let (found, position) = decode_entry(entry);
    (read.ok()? == entry.len() && found == number).then_some(())?;
    // Check that the index and the store belong together. A rewrite replaces the index, then renames `store.rewritten`
    // to the store. So `store.rewritten` reveals a rewrite in progress, and a removed index reveals a later one.
    let has = |suffix| !open(suffix).is_err_and(|it| it.kind() == std::io::ErrorKind::NotFound);
    // On Windows, that file becomes `store.next` first.
    let is_rewritten =
        has("store.rewritten") || !proglog::embed::system::MOVES_OPEN_FILES && has("store.next");
    let store = open("store").ok()?;
    let is_pair = !is_rewritten && !index.is_removed().ok()? && files.is_in_place().ok()?;
    is_pair.then_some((store, position))
}
