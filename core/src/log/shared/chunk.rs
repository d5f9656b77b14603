//! Read-ahead for scans and subscriptions.

use std::{ops::Range, sync::Arc};

use bytes::Bytes;

use super::segments::{RemovalWatch, Segments};
use crate::{
    Offset, Result,
    error::BoxedError,
    format::Layout,
    segment::SegmentFiles,
    storage::{Backend, prefetch},
};

/// Bytes of a segment's store that were read ahead.
pub(crate) struct Chunk<B: Backend> {
    segment: Arc<SegmentFiles<B::File>>,
    bytes: Bytes,
    /// The index in `bytes` at which the next frame starts.
    at: usize,
    watch: RemovalWatch,
}

impl<B: Backend> Chunk<B> {
    /// Reads bytes of a store ahead, starting with the record `from`. Reads about `bytes_max` bytes, or all remaining
    /// bytes if they are already in memory.
    pub(crate) fn read(
        segments: &Segments<B>,
        from: Offset,
        bytes_max: usize,
    ) -> Result<Chunk<B>, BoxedError> {
        let watch = segments.watch();
        let list = segments.list();
        let entry = list.entry_of(from);
        let entry = entry.ok_or_else(|| list.out_of_range(from, list.next_offset()))?;
        let segment = segments.open(entry)?;
        let bytes = segment.chunk(from, bytes_max)?;
        Ok(Chunk {
            segment,
            bytes,
            at: 0,
            watch,
        })
    }

    pub(crate) fn bytes(&self) -> &Bytes {
        &self.bytes
    }

    /// Returns the bytes up to the end of the last frame that was consumed.
    pub(crate) fn consumed(&self) -> &[u8] {
        &self.bytes[..self.at]
    }

    /// Consumes the next frame and returns `(chunk bytes, frame range, layout)`. Returns `None` unless the frame is a
    /// valid record at `offset` and is still in the log.
    #[cfg_attr(not(target_os = "unknown"), inline(always))]
    pub(crate) fn next(&mut self, offset: Offset) -> Option<(&Bytes, Range<usize>, Layout)> {
        let Chunk {
            segment,
            bytes,
            at,
            watch,
        } = self;
        if offset >= segment.next_offset() || watch.is_stale() {
            return None;
        }
        let start = *at;
        let (layout, frame_bytes) = segment.layout_in(&bytes[start..], offset)?;
        *at = start + frame_bytes;
        prefetch::after(bytes, start..*at);
        Some((bytes, start..*at, layout))
    }

    /// Skips gap frames, starting with one for `offset`. Returns the offset after the gaps.
    pub(crate) fn after_gaps(&mut self, mut offset: Offset) -> Offset {
        while offset < self.segment.next_offset()
            && !self.watch.is_stale()
            && let Some((gap, frame_bytes)) = self.segment.gap_in(&self.bytes[self.at..], offset)
        {
            self.at += frame_bytes;
            offset = gap.next();
        }
        offset
    }
}
