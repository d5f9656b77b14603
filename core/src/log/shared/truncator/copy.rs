//! Makes sure that a truncation has the disk space that it needs, before it changes anything.

use std::sync::Arc;

use super::Truncator;
use crate::{
    Offset, Result,
    error::BoxedError,
    file_names::store_name,
    format::ENTRY_BYTES,
    log::shared::{
        segments::{SegmentEntry, SegmentList},
        writer::WriterState,
    },
    segment::CutCopy,
    storage::{Access, Backend, BackendFile},
};

/// The space for the small files of a cut, and for rounding each file up to whole blocks.
const CUT_SPARE_BYTES: u64 = 16 << 10;

/// Where the disk space for a cut comes from.
pub(super) enum CutSpace<'a, B: Backend> {
    /// From this copy, or the cut needs none.
    Reserved(Option<CutCopy<'a, B>>),
    /// From the later segments, which a cut at this offset removes without a copy.
    AfterCutAt(Offset),
}

impl<B: Backend> Truncator<B> {
    /// Copies the part of a store that stays if the log is cut at `kept`, and reserves the space for the rest of the
    /// cut.
    pub(super) fn copy_for_cut<'a>(
        &self,
        backend: &'a B,
        writer: &mut WriterState<B>,
        list: &SegmentList<B>,
        kept: Offset,
    ) -> Result<CutSpace<'a, B>, BoxedError> {
        let entries = list.entries();
        let at = entries[1..].partition_point(|it| it.base < kept);
        let (entry, removed) = (&entries[at], &entries[at + 1..]);
        if entry.next.is_some_and(|next| next <= kept) {
            return Ok(CutSpace::Reserved(None));
        }
        let (base, kept) = (entry.base, kept.max(entry.base));
        let segment = self.segments.open(entry)?;
        if segment.compressed().is_some() {
            return Ok(CutSpace::Reserved(None));
        }
        // The cut itself does not trust the index, and makes its own copy if this one does not fit.
        let position = segment.position(kept).unwrap_or(u64::MAX);
        let store_bytes = position.min(segment.store_bytes());
        // Sealing the active segment writes the index entries of its unsynced records.
        let unsynced = writer
            .active()
            .next_offset()
            .0
            .saturating_sub(self.commit.durable().0);
        let entries = kept
            .since(base)
            .saturating_add(unsynced)
            .min(2 * self.directory.options().index_entries_max());
        let spare_bytes = entries * ENTRY_BYTES + CUT_SPARE_BYTES;
        let needed = store_bytes + spare_bytes;
        let mut release_preallocated =
            || (self.directory).write(|_| writer.active().release_preallocated());
        loop {
            match CutCopy::make(backend, base, store_bytes, spare_bytes) {
                Err(e) if e.is_disk_full() && release_preallocated()? => {}
                Err(e) if e.is_disk_full() && self.frees(removed, needed) => {
                    return Ok(match segment.next_offset() {
                        end if kept < end => CutSpace::AfterCutAt(end),
                        _ => CutSpace::Reserved(None),
                    });
                }
                Err(e) => return Err(self.directory.with_bytes_needed(e, needed)),
                Ok(copy) => return Ok(CutSpace::Reserved(copy)),
            }
        }
    }

    /// Returns whether removing these segments frees this many bytes, unless a reader has them open. The active segment's
    /// files stay open for a while, and a snapshot keeps those that it shares.
    fn frees(&self, removed: &[Arc<SegmentEntry<B>>], bytes: u64) -> bool {
        let freed_by = |entry: &SegmentEntry<B>| {
            let store = self
                .directory
                .backend()
                .open(&store_name(entry.base), Access::Read);
            store.and_then(|it| if it.is_shared()? { Ok(0) } else { it.len() })
        };
        let sealed = removed.iter().filter(|it| it.next.is_some());
        sealed.map(|it| freed_by(it).unwrap_or(0)).sum::<u64>() >= bytes
    }
}
