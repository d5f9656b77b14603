//! Merges the gaps at the borders of sealed segments, so that removed records keep neither files nor index entries.
//!
//! A segment's first frame may be a gap that begins before its base, and those offsets need no entries:
//!
//! ```text
//!  before    0 [a][ gap ]    100 [ gap ]    200 [ gap ]    300 [ gap ][b]
//!  after     0 [a]                                         349 [ gap from 1 to 349 ][b]
//! ```
//!
//! The segments are visited highest first. One takes over the gap before it, and then the lower ones give up their parts
//! of it. So after a crash an offset may be in two gap frames with the same cause, but never in none, and the next
//! compaction continues from there.

use std::sync::Arc;

use crate::{
    Gap, Log, Offset, Result,
    error::BoxedError,
    file_names::store_name,
    format::ENTRY_BYTES,
    log::shared::segments::{SegmentEntry, SegmentList},
    segment::{Extent, Rewritten, SegmentFiles},
    steps::pause,
    storage::{Access, Backend, BackendFile, unreadable::BLOCK_BYTES},
};

impl<B: Backend> Log<B> {
    /// Merges the gaps of the sealed segments. The caller holds the rewriter's lock. A segment
    /// that cannot be read or rewritten stays as it is.
    pub(super) async fn merge_gaps(&self) -> Result<(), BoxedError> {
        let mut end = Offset(u64::MAX);
        // The manifest of a snapshot would report the files as lost.
        while !self.shared.directory.is_snapshot() {
            let list = self.shared.segments.list_owned();
            let count = list.sealed_bases().partition_point(|&base| base < end);
            let Some(at) = count.checked_sub(1) else {
                break;
            };
            end = list.bases()[at];
            if self.shared.segments.unsealed().contains(end) {
                continue;
            }
            match self.merge_segment(&list, at).await {
                Err(e) if e.is_would_block() || e.is_out_of_memory() => return Err(e),
                _ => self.shared.status.check_open()?,
            }
            self.compress_again(&list, at);
            pause().await;
        }
        Ok(())
    }

    /// Tells the compressor of the new entries, if a merge has replaced the one at the place `at` of the `old` list.
    fn compress_again(&self, old: &SegmentList<B>, at: usize) {
        let list = self.shared.segments.list_owned();
        if at > 0 && !list.has(&old.entries()[at]) {
            let (previous, mut compressor) =
                (old.bases()[at - 1], self.shared.rewriter.compressor());
            compressor.add(previous);
            list.entry_after(previous)
                .inspect(|it| compressor.add(it.base));
        }
    }

    /// Removes or shortens the segment at the place `at` as far as the next one covers it, and lets it cover earlier ones.
    async fn merge_segment(&self, list: &SegmentList<B>, at: usize) -> Result<(), BoxedError> {
        let (entry, following) = (&list.entries()[at], &list.entries()[at + 1]);
        let borders = self.borders_of(entry)?;
        if borders.head.is_none() && borders.tail.is_none() && !borders.has_only_gap {
            return Ok(());
        }
        let cover = self.shared.segments.open(following)?.leading_gap()?;
        let covered_from = cover.map_or(following.base, |gap| gap.first);
        let is_covered = |own: Gap| cover.is_some_and(|it| it.cause == own.cause);
        if borders.end < covered_from {
            // Records are missing, and the files are the evidence.
            return Ok(());
        }
        let first = borders.head.map_or(entry.base, |gap| gap.first);
        let is_needless = covered_from <= first && borders.head.is_none_or(is_covered);
        if at > 0 && borders.has_only_gap && is_needless {
            return self.shared.truncator.remove_covered(entry);
        }
        let mut extent = Extent::of(&borders.files);
        if let Some(tail) = borders.tail.filter(|&it| is_covered(it))
            && covered_from <= tail.first.max(entry.base)
            && borders.files.compressed().is_none()
        {
            extent.end = tail.first.max(entry.base);
        }
        // The log's lowest offset is the base of its first segment.
        if let Some(head) = borders.head.filter(|_| at > 0) {
            let (head, mut freed_bytes) = self.extend_back(head, &list.entries()[..at]);
            let entry_bytes = borders.entry_bytes(head.last.since(entry.base));
            freed_bytes += entry_bytes;
            if freed_bytes >= borders.files.store_bytes() {
                extent.head = Some(head).filter(|&it| Some(it) != borders.head);
                extent.base = if entry_bytes > 0 {
                    head.last
                } else {
                    entry.base
                };
            }
        }
        if extent == Extent::of(&borders.files) || !self.may_rewrite(&borders) {
            return Ok(());
        }
        self.rewrite_to(entry, borders.files, extent).await
    }

    /// Extends a gap over the ends of the `earlier` segments, as far as that is worth their rewrites. Also returns about
    /// how many bytes they can then give up.
    fn extend_back(&self, mut gap: Gap, earlier: &[Arc<SegmentEntry<B>>]) -> (Gap, u64) {
        let mut freed_bytes = 0;
        for (at, entry) in earlier.iter().enumerate().rev() {
            let Some(borders) = self.borders_of(entry).ok().filter(|it| it.end >= gap.first) else {
                break;
            };
            let first = match borders.tail {
                Some(tail) if tail.cause == gap.cause => tail.first,
                None if borders.has_only_gap => entry.base,
                _ => break,
            };
            if at > 0 && borders.has_only_gap {
                gap.first = gap.first.min(first);
                freed_bytes += 2 * BLOCK_BYTES;
                continue;
            }
            let first = first.max(entry.base);
            let entry_bytes = borders.entry_bytes(borders.end.since(first));
            if entry_bytes >= borders.files.store_bytes() && self.may_rewrite(&borders) {
                gap.first = gap.first.min(first);
                freed_bytes += entry_bytes;
            }
            break;
        }
        (gap, freed_bytes)
    }

    fn borders_of(&self, entry: &Arc<SegmentEntry<B>>) -> Result<Borders<B::File>, BoxedError> {
        let files = self.shared.segments.open(entry)?;
        let end = files.next_offset();
        let gap_at = |offset| match files.read(offset) {
            Err(e) if e.gap().is_some() || e.is_corrupt() || e.is_out_of_range() => Ok(e.gap()),
            found => found.map(|_| None),
        };
        let (head, tail) = (
            gap_at(entry.base)?,
            gap_at(Offset(end.0.saturating_sub(1)))?,
        );
        let head_bytes = head.map_or(0, |gap| gap.to_frame().len() as u64);
        Ok(Borders {
            has_only_gap: files.store_bytes() == head_bytes && head == tail,
            head,
            tail,
            end,
            files,
        })
    }

    /// Returns `false` if a snapshot shares a store with records. A copy would free no space, and would keep a redaction
    /// from reporting the snapshot.
    fn may_rewrite(&self, borders: &Borders<B::File>) -> bool {
        let name = store_name(borders.files.base());
        let open = || self.shared.directory.backend().open(&name, Access::Read);
        borders.has_only_gap || open().is_ok_and(|it| matches!(it.is_shared(), Ok(false)))
    }

    /// Durably replaces a segment by one with the same records, and another extent.
    async fn rewrite_to(
        &self,
        entry: &Arc<SegmentEntry<B>>,
        files: Arc<SegmentFiles<B::File>>,
        extent: Extent,
    ) -> Result<(), BoxedError> {
        let (shared, directory) = (&self.shared, &self.shared.directory);
        let _rewriting = shared.rewriter.begin_rewrite(entry.base);
        if files.compressed().is_none() && shared.segments.open(entry)?.compressed().is_some() {
            // The extent was chosen for plain files. The next compaction chooses again.
            return Ok(());
        }
        let backend = &*directory.begin_write()?;
        let written = Rewritten::write_as(backend, &files, extent, &[], &mut |_| None).await?;
        drop(files);
        directory.sync().inspect_err(|_| written.discard(backend))?;
        pause().await;
        let removing = shared.truncator.lock();
        if extent.base == entry.base {
            return (shared.truncator.install(&removing, backend, entry, written)).map(drop);
        }
        (shared.truncator).install_moved(&removing, backend, entry, extent.base, &written)
    }
}

/// How a sealed segment begins and ends.
struct Borders<F> {
    files: Arc<SegmentFiles<F>>,
    /// The first frame, if it is a gap.
    head: Option<Gap>,
    /// The last frame, if it is a gap.
    tail: Option<Gap>,
    /// The offset after the last frame.
    end: Offset,
    /// Whether the store is empty, or has only one gap frame.
    has_only_gap: bool,
}

impl<F: BackendFile> Borders<F> {
    /// Returns the bytes that the index would lose with this many entries, or 0 if that is less than a block.
    fn entry_bytes(&self, entries: u64) -> u64 {
        let bytes = entries * ENTRY_BYTES;
        let is_stored = self.files.compressed().is_none();
        if is_stored && bytes >= BLOCK_BYTES {
            bytes
        } else {
            0
        }
    }
}
