//! Keeps an outbox or a queue working on a small or full disk.
//!
//! * Any log may be shipped or consumed one day, so appends leave a margin of disk space for cursors.
//! * An append that would use the margin removes the consumed records, or else fails before it changes anything.
//! * Only whole segments can be removed, so an outbox or a queue begins them early on a disk that cannot hold a full one.

use std::{sync::Arc, time::Duration};

use super::{
    commit::GroupCommit,
    consumers::Consumers,
    directory::Directory,
    outbox::{OUTBOX_BYTES, Outbox},
    scheduler::Scheduler,
    segments::Segments,
    truncator::Truncator,
    writer::{Writer, WriterGuard, WriterState},
};
use crate::{
    Error, Offset, Result,
    error::BoxedError,
    file_names::store_name,
    format::ENTRY_BYTES,
    index::PREPARED_BYTES_MIN,
    segment::{SegmentFiles, probe_space},
    storage::{Access, Backend, BackendFile, unreadable::BLOCK_BYTES},
    sync::thread,
};

/// The margin is this part of the log's size, within these limits.
const MARGIN_PART: u64 = 64;
const MARGIN_BYTES_MIN: u64 = 32 << 10;
const MARGIN_BYTES_MAX: u64 = 512 << 10;
/// Appends use this part of the free space before they check it again. An early segment has at least that size.
const FREE_PART: u64 = 8;
/// Only this many of the newest segments count towards the log's size.
const MEASURED_SEGMENTS_MAX: usize = 64;

/// Checks the free disk space before appends, and frees some if it can.
pub(crate) struct DiskSpace<B: Backend> {
    scheduler: Arc<Scheduler<B>>,
    truncator: Arc<Truncator<B>>,
    commit: Arc<GroupCommit<B>>,
    writer: Arc<Writer<B>>,
    consumers: Arc<Consumers<B>>,
    outbox: Arc<Outbox<B>>,
    segments: Arc<Segments<B>>,
    directory: Arc<Directory<B>>,
}

impl<B: Backend> DiskSpace<B> {
    pub(crate) fn new(
        scheduler: &Arc<Scheduler<B>>,
        truncator: &Arc<Truncator<B>>,
        consumers: &Arc<Consumers<B>>,
    ) -> Self {
        let (commit, writer) = (truncator.commit(), truncator.commit().writer());
        Self {
            scheduler: Arc::clone(scheduler),
            truncator: Arc::clone(truncator),
            commit: Arc::clone(commit),
            writer: Arc::clone(writer),
            consumers: Arc::clone(consumers),
            outbox: Arc::clone(consumers.outbox()),
            segments: Arc::clone(writer.segments()),
            directory: Arc::clone(writer.directory()),
        }
    }

    /// Returns `writer` if the disk has space for `records` records totalling `bytes` bytes. Returns `None` after
    /// freeing space: the caller must retry. May mark the active segment as full.
    pub(crate) fn with_space<'a>(
        &self,
        mut writer: WriterGuard<'a, B>,
        records: u64,
        bytes: u64,
    ) -> Result<Option<WriterGuard<'a, B>>, BoxedError> {
        if writer.may_skip_space_check(bytes) {
            return Ok(Some(writer));
        }
        let unsealed = self.segments.unsealed().count();
        match self.check_space(&mut writer, records, bytes) {
            // Sealing frees the space that was prepared in earlier segments.
            Err(e) if e.is_disk_full() && unsealed > 0 => {
                drop(writer);
                self.commit.seal_to_fewer_than(unsealed).map(|()| None)
            }
            Err(e) if e.is_disk_full() && self.consumed_below(true).is_some() => {
                drop(writer);
                self.remove_consumed(true)?;
                self.check_space(&mut *self.writer.lock()?, records, bytes)?;
                Ok(None)
            }
            checked => checked.map(|()| Some(writer)),
        }
    }

    /// Fails if the append would use the margin. Otherwise sets the position of the next check.
    fn check_space(
        &self,
        writer: &mut WriterState<B>,
        records: u64,
        bytes: u64,
    ) -> Result<(), BoxedError> {
        let had_space = writer.begin_space_check();
        // Opening may have found no space to store the source of these records.
        let is_drained = self.outbox.store_if_shipped()? || self.is_queue();
        // A quota does not show in the free space, and some backends report none. So an outbox or a queue probes after opening.
        let must_probe = is_drained && !had_space;
        let active = writer.active();
        let (base, next, end) = (active.base(), active.next_offset(), active.store_bytes());
        let file_bytes = match active.files().prepared_to() {
            u64::MAX => end - active.buffered_bytes(),
            prepared => prepared,
        };
        // Index entries are written at the next sync, or when their segment is sealed. Each index takes whole blocks.
        let entries = next.since(self.commit.durable()).min(u32::MAX.into());
        let used =
            end + entries * ENTRY_BYTES + self.segments.unsealed().count() as u64 * BLOCK_BYTES;
        let free =
            (self.directory.available_bytes().saturating_add(file_bytes)).saturating_sub(used);
        let wanted = bytes + records * ENTRY_BYTES;
        let left = free.saturating_sub(wanted);
        // Mapping may have taken the margin; reserved and other prepared space is there to be used up.
        let may_use_up = !active.is_mapped() || end + bytes <= active.reserved_to();
        let is_prepared = may_use_up && end + bytes <= file_bytes;
        // The index may prepare this much at any sync.
        let index_bytes = PREPARED_BYTES_MIN + 2 * next.since(base) * ENTRY_BYTES;
        let mut unchecked = left.saturating_sub(index_bytes) / FREE_PART;
        if !is_prepared && (must_probe || left < MARGIN_BYTES_MAX) {
            // Let the disk decide: ext4 takes more than it reports from root, and XFS creates no file near its end.
            let backend = self.directory.begin_write()?;
            let probe = |bytes| probe_space(&*backend, base, bytes);
            // If other files have taken the cursor's space, a refusal helps only a log that can free some.
            let options = self.directory.options();
            let can_shrink =
                is_drained || options.compress || options.retention.bytes_max.is_some();
            if can_shrink || free >= OUTBOX_BYTES || probe(OUTBOX_BYTES).is_ok() {
                let margin = self.margin_bytes();
                let probed = probe((used + wanted + margin).saturating_sub(file_bytes));
                probed.map_err(|e| Error::io("append to", backend.name(), e))?;
                unchecked = margin / FREE_PART;
            }
        }
        let is_small = end.saturating_add(free) < self.small_disk_bytes();
        if is_drained && is_small && free > 0 && end >= (free / FREE_PART).max(MARGIN_BYTES_MIN) {
            active.mark_full();
        }
        writer.allow_growth_to((end + bytes + unchecked).next_multiple_of(BLOCK_BYTES));
        Ok(())
    }

    /// Removes the consumed records that need not stay for a resend: the full segments, or all on a full disk.
    pub(crate) fn trim_consumed(&self) -> Result<(), BoxedError> {
        if self.consumed_below(true).is_none() {
            return Ok(());
        }
        if self.is_disk_full() {
            return self.remove_consumed(true);
        }
        // In an outbox, segments that were begun early stay until they add up to a full one.
        let stay = self.consumed_below(false).is_none()
            || !self.is_queue()
                && self.directory.available_bytes() < self.small_disk_bytes()
                && self.log_bytes() < self.directory.options().segment_bytes_max;
        if stay {
            return Ok(());
        }
        self.remove_consumed(false)
    }

    /// Removes the segments below all stored cursors.
    pub(crate) fn remove_consumed(&self, with_active: bool) -> Result<(), BoxedError> {
        let removing = self.truncator.lock();
        // Remove the earlier segments first, because replacing the active one needs space.
        for with_active in [false, with_active] {
            if let Some(below) = self.consumed_below(with_active) {
                if below > self.segments.list().active().base {
                    self.seal_to_free_space()?;
                }
                let files = Arc::clone(self.writer.lock()?.active().files());
                let files = (cfg!(unix) && self.scheduler.worker().is_running()).then_some(files);
                self.truncator.remove_segments_before(&removing, below)?;
                if cfg!(unix)
                    && let Some(files) = files
                {
                    self.close_if_removed(files);
                }
            }
        }
        Ok(())
    }

    /// Waits until the background threads have let go of a removed segment's files, because their space is free only once they are closed.
    /// Gives up after a while, since a reader may have them too.
    fn close_if_removed(&self, files: Arc<SegmentFiles<B::File>>) {
        let is_removed = files.base() < self.segments.list().lowest();
        for _ in 0..500 {
            if !is_removed || Arc::strong_count(&files) == 1 {
                break;
            }
            thread::sleep(Duration::from_millis(1));
        }
        drop(files);
    }

    /// Frees all prepared space by sealing the segments. Creates no file: the next append begins a new segment.
    pub(crate) fn seal_to_free_space(&self) -> Result<(), BoxedError> {
        let leader = self.commit.lead();
        let mut writer = self.writer.lock()?;
        leader.seal_all()?;
        self.writer.flush_for_removal(&mut writer)?;
        let active = writer.active();
        if active.next_offset() == active.base() {
            return Ok(());
        }
        active.mark_full();
        self.directory.sync_new_files()?;
        (self.directory).write(|_| active.files().seal(true))
    }

    /// Returns the offset below which segments can be removed, if there are any.
    fn consumed_below(&self, with_active: bool) -> Option<Offset> {
        if !self.is_queue() && self.outbox.lock().is_none() {
            return None;
        }
        let (list, cursor) = (self.segments.list_owned(), self.consumers.consumed_below()?);
        let below = match with_active && cursor == list.next_offset() {
            true => cursor,
            false => list.entry_of(cursor)?.base,
        };
        (below > list.lowest()).then_some(below)
    }

    fn is_queue(&self) -> bool {
        self.directory.options().retention.remove_consumed
    }

    /// Returns whether little more than the margin is left.
    pub(crate) fn is_disk_full(&self) -> bool {
        let half = self.directory.available_bytes() / 2;
        half < MARGIN_BYTES_MAX && half < self.margin_bytes()
    }

    /// Returns the space below which a full segment and its index may not fit.
    fn small_disk_bytes(&self) -> u64 {
        let segment_bytes = self.directory.options().segment_bytes_max.min(u64::MAX / 2);
        segment_bytes + segment_bytes / 2
    }

    fn margin_bytes(&self) -> u64 {
        (self.log_bytes() / MARGIN_PART).clamp(MARGIN_BYTES_MIN, MARGIN_BYTES_MAX)
    }

    fn log_bytes(&self) -> u64 {
        let bytes_of = |base| {
            self.directory
                .backend()
                .open(&store_name(base), Access::Read)?
                .len()
        };
        let list = self.segments.list_owned();
        let newest = list.bases().iter().rev().take(MEASURED_SEGMENTS_MAX);
        newest.map(|&base| bytes_of(base).unwrap_or(0)).sum()
    }
}
