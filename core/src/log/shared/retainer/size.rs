//! Measures a log's files. Keeps a running total, so that a new segment costs the same in a log of any length.

use std::{
    collections::VecDeque,
    io,
    sync::{Arc, Weak},
};

use super::Retainer;
use crate::{
    Error, Offset, Result,
    error::BoxedError,
    file_names::{index_name, store_name},
    log::{
        files::STATE_FILES,
        shared::{
            arrivals::RetentionCache,
            segments::{SegmentEntry, SegmentList},
            subscribers::Postponed,
        },
    },
    memory,
    options::size_limit::SizeLimit,
    segment::SegmentFiles,
    storage::{Access, Backend, BackendFile},
    sync::lock,
};

/// The sizes of the sealed segments, in the order of the list.
pub(super) struct SegmentSizes<B: Backend> {
    /// How they were measured: see [`SizeLimit::block_bytes`].
    block_bytes: Option<u64>,
    sizes: VecDeque<Size>,
    /// The segment that the last size belongs to.
    newest: Weak<SegmentEntry<B>>,
}

/// A segment's place in the running total, which also includes the segments that have been removed.
struct Size {
    base: Offset,
    total_before: u64,
    bytes: u64,
}

impl<B: Backend> Default for SegmentSizes<B> {
    fn default() -> Self {
        Self {
            block_bytes: None,
            sizes: VecDeque::new(),
            newest: Weak::new(),
        }
    }
}

impl<B: Backend> SegmentSizes<B> {
    /// Returns the size of the first `count` segments.
    fn bytes_of_first(&self, count: usize) -> u64 {
        let last = self.sizes.range(..count).next_back();
        last.map_or(0, |it| {
            it.total_before + it.bytes - self.sizes[0].total_before
        })
    }

    /// Forgets the segments that `list` does not have, and those from `replaced` on. The others begin the list.
    fn forget_outdated(&mut self, list: &SegmentList<B>, replaced: Offset) {
        while (self.sizes.pop_front_if(|it| it.base < list.lowest())).is_some() {}
        // Any other change of the list replaces the newest segment's entry, or moves it.
        let listed = (self.sizes.len().checked_sub(1)).and_then(|at| list.entries().get(at));
        if listed.is_none_or(|it| Arc::as_ptr(it) != self.newest.as_ptr()) {
            self.sizes.clear();
        }
        while self.sizes.pop_back_if(|it| it.base >= replaced).is_some() {}
        if let Some(at) = self.sizes.len().checked_sub(1) {
            self.newest = Arc::downgrade(&list.entries()[at]);
        }
    }
}

impl<B: Backend> Retainer<B> {
    /// Returns how many of the oldest segments `limit` does not keep, and the log's size without preallocated space.
    /// Leaves out the segments after the one at `newest`.
    pub(super) fn count_beyond(
        &self,
        limit: SizeLimit,
        list: &SegmentList<B>,
        newest: Offset,
        incoming_bytes: u64,
    ) -> Result<(usize, u64), BoxedError> {
        // The last segment that counts always stays.
        let last = list.bases()[1..].partition_point(|&base| base <= newest);
        // A state file that cannot be opened must not keep the limit from removing anything.
        let state_bytes = self.state_bytes(limit.block_bytes).unwrap_or(0);
        let kept_bytes =
            self.segment_bytes(&list.entries()[last], limit.block_bytes, (0, 0))? + state_bytes;
        self.with_sizes(list, limit.block_bytes, |known| {
            let bytes = known.bytes_of_first(last) + kept_bytes;
            let beyond = known.sizes.partition_point(|it| {
                let older_bytes = it.total_before - known.sizes[0].total_before;
                limit.removes(bytes.saturating_sub(older_bytes), it.bytes, incoming_bytes)
            });
            (beyond.min(last), bytes)
        })
    }

    /// Returns the size of the log's files, with their preallocated space. See [`SizeLimit::block_bytes`].
    pub(crate) fn disk_bytes(
        &self,
        list: &SegmentList<B>,
        block_bytes: Option<u64>,
    ) -> Result<u64, BoxedError> {
        let sealed = (list.sealed_bases().len()).saturating_sub(self.segments.unsealed().count());
        let mut total = self.with_sizes(list, block_bytes, |it| it.bytes_of_first(sealed))?;
        for entry in &list.entries()[sealed..] {
            let files = entry.files().clone();
            let unused = files.map_or(Ok((0, 0)), |it| it.unused_bytes())?;
            total += self.segment_bytes(entry, block_bytes, unused)?;
        }
        Ok(total + self.state_bytes(block_bytes)?)
    }

    /// Calls `ask` with the sizes of all segments of `list` but the active one. Measures only those that have changed.
    fn with_sizes<T>(
        &self,
        list: &SegmentList<B>,
        block_bytes: Option<u64>,
        ask: impl FnOnce(&SegmentSizes<B>) -> T,
    ) -> Result<T, BoxedError> {
        let (_wakes, mut known) = (Postponed::begin(), lock(&self.sizes));
        // A read-only log does not learn which segments its writer has rewritten.
        if known.block_bytes != block_bytes || self.directory.status().is_read_only() {
            known.block_bytes = block_bytes;
            known.sizes.clear();
        }
        known.forget_outdated(list, self.truncator.take_lowest_replaced());
        for entry in &list.entries()[known.sizes.len()..list.sealed_bases().len()] {
            let size = Size {
                base: entry.base,
                total_before: known
                    .sizes
                    .back()
                    .map_or(0, |it| it.total_before + it.bytes),
                bytes: self.segment_bytes(entry, block_bytes, (0, 0))?,
            };
            if known.sizes.len() == known.sizes.capacity() {
                memory::require(2 * known.sizes.len() * size_of::<Size>())?;
            }
            known.sizes.push_back(size);
            known.newest = Arc::downgrade(entry);
        }
        Ok(ask(&known))
    }

    /// Returns the size of the log's state files, such as that of its consumers.
    fn state_bytes(&self, block_bytes: Option<u64>) -> Result<u64, BoxedError> {
        let Some(block) = block_bytes else {
            return Ok(0);
        };
        let lengths = STATE_FILES.iter().map(|it| self.file_bytes(it.name));
        lengths.map(|it| Ok(it?.next_multiple_of(block))).sum()
    }

    /// Returns the size of a segment whose store and index have `unused` bytes after their contents.
    pub(super) fn segment_bytes(
        &self,
        entry: &Arc<SegmentEntry<B>>,
        block_bytes: Option<u64>,
        unused: (u64, u64),
    ) -> Result<u64, BoxedError> {
        let known = *entry.retention_cache();
        let Some(block) = block_bytes else {
            let ask = |segment: &SegmentFiles<B::File>| Ok(segment.store_bytes());
            let keep = |known: &mut RetentionCache, &bytes: &u64| {
                known.store_bytes = entry.next.and(Some(bytes));
            };
            return match known.store_bytes {
                None => match self.inspect(entry, ask, keep) {
                    Ok(bytes) => Ok(bytes.unwrap_or(0)),
                    Err(e) => Ok(self.lengths_after(e, entry.base)?.0),
                },
                Some(bytes) => Ok(bytes),
            };
        };
        let keep = |known: &mut RetentionCache, &bytes: &(u64, u64)| {
            known.disk_bytes = entry.next.and(Some(bytes));
        };
        let (store, index) = match known.disk_bytes {
            None => match self.inspect(entry, SegmentFiles::disk_bytes, keep) {
                Ok(bytes) => bytes.unwrap_or_default(),
                Err(e) => self.lengths_after(e, entry.base)?,
            },
            Some(bytes) => bytes,
        };
        Ok((store + unused.0).next_multiple_of(block) + (index + unused.1).next_multiple_of(block))
    }

    /// Returns the lengths of the files of a segment that has failed to open with `e`, because it must not keep a limit
    /// from removing anything. The index may have holes, so it counts as no longer than the store.
    fn lengths_after(&self, e: BoxedError, base: Offset) -> Result<(u64, u64), BoxedError> {
        if e.is_not_found() || e.is_would_block() || e.is_out_of_memory() {
            return Err(e);
        }
        let store = self.file_bytes(&store_name(base))?;
        Ok((store, self.file_bytes(&index_name(base))?.min(store)))
    }

    /// Returns the length of a file, or 0 if it is missing.
    fn file_bytes(&self, name: &str) -> Result<u64, BoxedError> {
        let file = self.directory.backend().open(name, Access::Read);
        match file.and_then(|it| it.len()) {
            // A directory with this name is nothing of the log.
            Err(e)
                if matches!(
                    e.kind(),
                    io::ErrorKind::NotFound | io::ErrorKind::InvalidInput
                ) =>
            {
                Ok(0)
            }
            length => length.map_err(|e| Error::io("inspect", name, e).unchanged()),
        }
    }
}
