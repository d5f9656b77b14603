//! Makes sure that a removal has the disk space that it needs, before it changes anything.

use std::{io, sync::Arc};

use crate::{
    Access, Backend, BackendFile, Error, Offset,
    error::BoxedError,
    file_names::store_name,
    format::ENTRY_BYTES,
    log::{
        Shared,
        append::Writer,
        segment_list::{SegmentEntry, SegmentList},
    },
    segment::CutCopy,
};

/// The space for the small files of a cut, and for rounding each file up to whole blocks.
const CUT_SPARE_BYTES: u64 = 16 << 10;

impl<B: Backend> Shared<B> {
    /// Writes the buffered records. A lack of space leaves them in the buffer, and does not poison the log.
    pub(in crate::log) fn write_out_for_removal(
        &self,
        writer: &mut Writer<B>,
    ) -> Result<(), BoxedError> {
        let written = writer.active().flush_buffer();
        written.map_err(|e| match e.is_unchanged() {
            true => self.with_bytes_needed(e, writer.active().buffered_bytes()),
            false => self.poisoned_by(e),
        })
    }

    /// Copies the part of a store that stays if the log is cut at `kept`, and reserves the space for the rest of the
    /// cut. Returns `None` if the cut copies nothing, or only after it has freed enough space itself.
    pub(super) fn copy_for_cut(
        &self,
        writer: &mut Writer<B>,
        list: &SegmentList<B>,
        kept: Offset,
    ) -> Result<Option<CutCopy<'_, B>>, BoxedError> {
        let entries = list.entries();
        let at = entries[1..].partition_point(|it| it.base < kept);
        let (entry, removed) = (&entries[at], &entries[at + 1..]);
        if entry.next.is_some_and(|next| next <= kept) {
            return Ok(None);
        }
        let (base, kept) = (entry.base, kept.max(entry.base));
        let segment = self.open_segment(entry, false)?;
        // The cut itself does not trust the index, and makes its own copy if this one does not fit.
        let position = segment.position(kept).unwrap_or(u64::MAX);
        let store_bytes = position.min(segment.store_bytes());
        // Sealing the active segment writes the index entries of its unsynced records.
        let unsynced = writer
            .active()
            .next_offset()
            .0
            .saturating_sub(self.durable().0);
        let entries = kept
            .since(base)
            .saturating_add(unsynced)
            .min(2 * self.options.index_entries_max());
        let spare_bytes = entries * ENTRY_BYTES + CUT_SPARE_BYTES;
        let needed = store_bytes + spare_bytes;
        loop {
            match CutCopy::make(&self.backend, base, store_bytes, spare_bytes) {
                Err(e) if e.is_disk_full() && self.give_back(writer)? => {}
                Err(e) if e.is_disk_full() && self.frees(removed, needed) => {
                    return Ok(None);
                }
                made => return made.map_err(|e| self.with_bytes_needed(e, needed)),
            }
        }
    }

    /// Returns whether removing these segments frees this many bytes. The active segment's files stay open for a while,
    /// and a snapshot keeps those that it shares.
    fn frees(&self, removed: &[Arc<SegmentEntry<B>>], bytes: u64) -> bool {
        let freed_by = |entry: &SegmentEntry<B>| {
            let store = self.backend.open(&store_name(entry.base), Access::Read);
            store.and_then(|it| if it.is_shared()? { Ok(0) } else { it.len() })
        };
        let sealed = removed.iter().filter(|it| it.next.is_some());
        sealed.map(|it| freed_by(it).unwrap_or(0)).sum::<u64>() >= bytes
    }

    fn give_back(&self, writer: &mut Writer<B>) -> Result<bool, BoxedError> {
        self.poison_if_failed(writer.active().release_preallocated())
    }

    /// Fails if the disk is known to have fewer than `bytes` bytes free.
    pub(in crate::log) fn require_room(
        &self,
        action: &'static str,
        bytes: u64,
    ) -> Result<(), BoxedError> {
        match self.backend.available_bytes() {
            Ok(Some(available)) if available < bytes => {
                Err(self.no_room(action, io::ErrorKind::StorageFull, bytes))
            }
            _ => Ok(()),
        }
    }

    /// Replaces a removal's error for a lack of space by one that says how much it needs.
    pub(super) fn with_bytes_needed(&self, e: BoxedError, bytes: u64) -> BoxedError {
        match &*e {
            Error::Io { source, .. } if e.is_disk_full() => {
                self.no_room(REMOVE_RECORDS, source.kind(), bytes)
            }
            _ => e,
        }
    }

    fn no_room(&self, action: &'static str, kind: io::ErrorKind, bytes: u64) -> BoxedError {
        let mut short = format!("not enough disk space: {bytes} more bytes needed");
        if let Ok(Some(available)) = self.backend.available_bytes() {
            short += &format!(", {available} available");
        }
        Error::io(action, self.backend.name(), io::Error::new(kind, short))
    }
}

/// The action in the error of a removal that has no space.
pub(super) const REMOVE_RECORDS: &str = "remove records from";
