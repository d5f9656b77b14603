//! Truncation: removes whole segments from the front, any number of records from the end, or all records.

use std::sync::{Arc, TryLockError};

use super::skip::is_wide;
#[cfg(doc)]
use crate::Options;
use crate::log::{
    Log, Shared, append::Writer, commit::Leading, open::keep_sealed, segment_list::SegmentList,
    subscribers::Postponed,
};
use crate::{
    Backend, Durability, Error, Gap, Offset, Result,
    error::BoxedError,
    format::GAP_FRAME_BYTES_MAX,
    segment::{
        CutCopy, Segment, create_gap_segment, remove_files, remove_index, remove_store,
        require_unheld, sync_directory,
    },
    sync::MutexGuard,
};

/// The guard of the lock `Shared::removing`.
pub(in crate::log) type Removing<'a> = (MutexGuard<'a, ()>, Postponed);

impl<B: Backend> Log<B> {
    /// Removes the segments in which all records are below `offset`, the lowest first. Only whole segments are removed,
    /// so some records below `offset` may remain. Offsets are not reused, even if the log is empty afterwards. The
    /// removal is durable when this returns. If a crash interrupts it, some of these segments may remain.
    ///
    /// Appends, syncs and reads continue while the files are removed.
    ///
    /// # Errors
    ///
    /// [`Error::OffsetOutOfRange`] when `offset` is above the next offset; [`Error::Io`], which may poison
    /// the log; [`Error::ReadOnly`], [`Error::Poisoned`].
    ///
    /// # Example
    ///
    /// ```
    /// # use proglog::{Log, MemoryBackend, Offset, Options};
    /// # let log = Log::open_on(MemoryBackend::new(), Options::new().segment_bytes_max(100))?;
    /// for n in 0..10 {
    ///     log.append(&format!("a record of some {n} bytes"))?;
    /// }
    /// log.truncate_before(Offset(7))?;
    /// assert!(log.lowest_offset() > Offset(0) && log.lowest_offset() <= Offset(7));
    /// assert_eq!(log.next_offset(), Offset(10));
    /// # Ok::<(), proglog::Error>(())
    /// ```
    pub fn truncate_before(&self, offset: Offset) -> Result<()> {
        self.shared.finish_awaited();
        Ok(self.shared.truncate_before(offset)?)
    }

    /// Removes every record above `offset`. The next append gets the offset after `offset`. The removal is durable when
    /// this returns. If a crash interrupts it, the lowest of these records may remain. If `offset` lies in a
    /// [gap](Gap), the log may then also end before the gap.
    ///
    /// In a directory, this needs disk space for a copy of what stays of the last segment, because readers may have
    /// that file mapped. Without that space it fails, says how much it needs, and changes nothing.
    ///
    /// # Errors
    ///
    /// [`Error::OffsetOutOfRange`] when `offset` is more than one below the lowest offset; [`Error::Io`], which may
    /// poison the log; [`Error::ReadOnly`], [`Error::Poisoned`].
    ///
    /// # Example
    ///
    /// ```
    /// # use proglog::{Log, MemoryBackend, Offset, Options};
    /// # let log = Log::open_on(MemoryBackend::new(), Options::new())?;
    /// log.append_batch(["a", "b", "c"])?;
    /// log.truncate_after(Offset(0))?;
    /// assert_eq!(log.append("d")?, Offset(1));
    /// # Ok::<(), proglog::Error>(())
    /// ```
    pub fn truncate_after(&self, offset: Offset) -> Result<()> {
        self.shared.finish_awaited();
        Ok(self.shared.truncate_after(offset)?)
    }

    /// Removes every record. The next append gets [`Options::initial_offset`]. The removal is durable when this
    /// returns. If a crash interrupts it, the lowest records may remain.
    ///
    /// # Errors
    ///
    /// [`Error::Io`], which may poison the log; [`Error::ReadOnly`], [`Error::Poisoned`].
    ///
    /// # Example
    ///
    /// ```
    /// # use proglog::{Log, MemoryBackend, Offset, Options};
    /// # let log = Log::open_on(MemoryBackend::new(), Options::new())?;
    /// log.append_batch(["a", "b"])?;
    /// log.reset()?;
    /// assert_eq!(log.append("c")?, Offset(0));
    /// # Ok::<(), proglog::Error>(())
    /// ```
    pub fn reset(&self) -> Result<()> {
        self.shared.finish_awaited();
        Ok(self.shared.reset()?)
    }
}

impl<B: Backend> Shared<B> {
    /// Waits for a running removal, and keeps others from beginning.
    pub(in crate::log) fn removing(&self) -> Removing<'_> {
        let wakes = Postponed::begin();
        let removing = self.removing.lock().unwrap_or_else(|poisoned| {
            // Unlisted segments may still have their files, so another removal could leave a hole.
            self.poison_with("a thread panicked while removing or verifying segments".to_owned());
            poisoned.into_inner()
        });
        (removing, wakes)
    }

    /// Like [`Shared::removing`], but returns `None` instead of waiting.
    pub(in crate::log) fn try_removing(&self) -> Option<Removing<'_>> {
        match self.removing.try_lock() {
            Ok(removing) => return Some((removing, Postponed::begin())),
            Err(TryLockError::WouldBlock) => return None,
            Err(TryLockError::Poisoned(_)) => {}
        }
        Some(self.removing())
    }

    pub(in crate::log) fn truncate_before(&self, offset: Offset) -> Result<(), BoxedError> {
        self.check_writable()?;
        self.remove_segments_before(&self.removing(), offset)
    }

    /// Takes the segments below `offset` off the list, and then removes their files while appends continue. Choose
    /// `offset` under `removing`, because a cut gives offsets to other records.
    pub(in crate::log) fn remove_segments_before(
        &self,
        _removing: &Removing<'_>,
        offset: Offset,
    ) -> Result<(), BoxedError> {
        if offset > self.writer()?.active().next_offset() {
            return Err(self.segments.load().out_of_range(offset));
        }
        self.seal_for_removal(&|active| active.end == offset)?;
        let count_in =
            |list: &SegmentList<B>| list.bases()[1..].partition_point(|&next| next <= offset);
        let list = self.segments.load_full();
        require_unheld(&self.backend, &list.bases()[..count_in(&list)])?;
        drop(list);
        // The segment that stays must have a durable name before the others lose theirs.
        self.poison_if_failed(sync_directory(&self.backend))?;
        let writer = self.writer()?;
        let list = self.segments.load_full();
        let count = count_in(&list);
        self.segments.store(Arc::new(list.without_first(count)));
        drop(writer);
        self.opened.close_first(&list, count);
        // A failure must poison the log: the next removal would skip the remaining files, and leave a hole.
        let bases = list.bases()[..count].iter().copied();
        self.poison_if_failed(remove_files(&self.backend, bases))
    }

    pub(in crate::log) fn truncate_after(&self, offset: Offset) -> Result<(), BoxedError> {
        self.check_writable()?;
        let _removing = self.removing();
        let leading = self.lead();
        let mut writer = self.writer()?;
        let next = offset.next();
        let list = self.segments.load_full();
        if next < list.lowest() {
            return Err(list.out_of_range(offset));
        }
        if next >= writer.active().next_offset() {
            return Ok(());
        }
        self.write_out_for_removal(&mut writer)?;
        leading.seal_all()?;
        // If `next` falls inside a gap, remove the whole gap frame, because a frame cannot be split. A shorter gap
        // frame takes its place.
        let gap = self.gap_around(&mut writer, &list, next)?;
        let kept = gap.map_or(next, |gap| gap.first);
        let untouched = list.bases()[1..].partition_point(|&base| base < kept);
        // Open the new last segment while it is still sealed. This rebuilds a lost index, without which recovery would
        // take an incomplete batch at its end for a torn tail.
        let last = &list.entries()[untouched];
        let ends_at = match last.next {
            Some(_) => Some(self.open_segment(last, false)?.next_offset()),
            None => None,
        };
        let copy = self.copy_for_cut(&mut writer, &list, kept)?;
        require_unheld(&self.backend, &list.bases()[untouched..])?;
        let truncated = self.truncate_to(&mut writer, &list, next, gap, ends_at, copy);
        self.poison_if_failed(truncated.and_then(|()| self.renew_source(next)))
    }

    fn truncate_to(
        &self,
        writer: &mut Writer<B>,
        list: &SegmentList<B>,
        next: Offset,
        gap: Option<Gap>,
        ends_at: Option<Offset>,
        copy: Option<CutCopy<'_, B>>,
    ) -> Result<(), BoxedError> {
        copy.as_ref().map_or(Ok(()), CutCopy::free_spare)?;
        writer.active().files().seal_best_effort_checked()?;
        let kept = gap.map_or(next, |gap| gap.first);
        self.durable_is(self.durable().min(next));
        self.subscribers.truncated_to(next);
        list.hide_from(next);
        let closed = self.opened.close();
        // Remove the highest segment first, so that a crash leaves no segment missing between others.
        let mut bases = list.sealed_bases().to_vec();
        let mut last = writer.active().base();
        let mut removed = Vec::new();
        while last >= kept
            && let Some(below) = bases.pop()
        {
            removed.push(last);
            last = below;
        }
        remove_files(&self.backend, removed)?;
        let mut opened = Segment::cut(
            &self.backend,
            last,
            kept.max(last),
            ends_at,
            copy,
            &self.options,
        )?;
        let first = opened.segment.next_offset();
        let left = gap.map(|gap| Gap::new(gap.first.max(first), next, gap.cause));
        let (wide, among_records) = match left {
            Some(gap) if is_wide(gap, &self.options) => (Some(gap), None),
            left => (None, left),
        };
        let begin = among_records.map_or(next, |gap| gap.first);
        let takes_it = among_records.is_none_or(|gap| {
            let bytes_max = GAP_FRAME_BYTES_MAX as u64;
            // An empty segment (`first == last`) must take the frame, because a new segment would have the same base.
            first == last || opened.segment.has_room_for(gap.offsets(), bytes_max)
        });
        if begin > first || !opened.takes_appends || !takes_it {
            opened.segment.seal()?;
            bases.push(last);
            if let Some(gap) = wide {
                create_gap_segment(&self.backend, gap)?;
                bases.push(gap.last);
            }
            opened.segment = Segment::create(&self.backend, begin, &self.options)?;
            sync_directory(&self.backend)?;
            if begin > first && left.is_none() {
                keep_sealed(&self.backend, &bases, begin, &self.options)?;
            }
        }
        let mut active = opened.segment;
        if let Some(gap) = among_records {
            active.append_encoded(&gap.to_frame(), gap.next(), Durability::Synced, false)?;
            active.sync()?;
            active.files().publish(next);
        }
        self.segments
            .store(Arc::new(SegmentList::new(&bases, active.files())?));
        self.subscribers.truncated_to(next);
        writer.replace_after_removal(active);
        drop(closed);
        self.continue_timestamps(writer)
    }

    /// Returns the gap that contains both `next` and the offset before it, if there is one.
    fn gap_around(
        &self,
        writer: &mut Writer<B>,
        list: &SegmentList<B>,
        next: Offset,
    ) -> Result<Option<Gap>, BoxedError> {
        if next == list.lowest() {
            return Ok(None);
        }
        let active = writer.active();
        let (segment, end) = (active.files(), active.next_offset());
        if segment.next_offset() < next {
            // The gap may still be waiting for its sync, and cannot be read until then.
            self.sync_new_files()?;
            self.poison_unless_unchanged(segment.sync(end, true))?;
            self.durable_is(end);
            self.publish(segment, end);
        }
        let last = Offset(next.0 - 1);
        let mut found = self.read_as_it_is(list, last);
        if let Err(e) = &found
            && let Error::Corrupt { segment, .. } = **e
        {
            // A wrong index entry also looks like a damaged record, so rebuild the index and read again.
            match list.entry_of(segment).filter(|entry| entry.next.is_some()) {
                Some(entry) => drop(self.open_segment(entry, true)?),
                None => drop(self.prove_writer(writer)?),
            }
            found = self.read_as_it_is(list, last);
        }
        Ok(match found {
            Err(e) if matches!(*e, Error::Io { .. }) => return Err(e),
            Err(e) => e.gap().filter(|gap| gap.next() > next),
            Ok(_) => None,
        })
    }

    pub(in crate::log) fn reset(&self) -> Result<(), BoxedError> {
        self.check_writable()?;
        let _removing = self.removing();
        let leading = self.lead();
        let mut writer = self.writer()?;
        self.write_out_for_removal(&mut writer)?;
        require_unheld(&self.backend, self.segments.load().bases())?;
        let reset = self.remove_and_begin(&leading, &mut writer);
        self.poison_if_failed(reset.and_then(|()| self.renew_source(self.options.initial_offset)))
    }

    fn remove_and_begin(
        &self,
        leading: &Leading<'_, B>,
        writer: &mut Writer<B>,
    ) -> Result<(), BoxedError> {
        // Seal the segments that are not sealed yet. Otherwise a crash could leave a torn segment with others after it.
        leading.seal_all()?;
        let first = self.options.initial_offset;
        let closed = self.opened.close();
        let list = self.segments.load_full();
        self.subscribers.truncated_to(first);
        list.hide_from(Offset(0));
        let lowest = list.lowest();
        let others = list.entries()[1..].iter().rev();
        remove_files(&self.backend, others.map(|entry| entry.base))?;
        // Remove only the store for now. An index without a store signals to readers that a reset is in progress.
        remove_store(&self.backend, lowest)?;
        self.durable_is(first);
        let active = Segment::create(&self.backend, first, &self.options)?;
        sync_directory(&self.backend)?;
        if lowest != first {
            remove_index(&self.backend, lowest)?;
        }
        self.segments
            .store(Arc::new(SegmentList::new(&[], active.files())?));
        self.subscribers.truncated_to(first);
        writer.replace_after_removal(active);
        drop(closed);
        #[cfg(not(all(target_arch = "wasm32", target_os = "unknown")))]
        self.reset_cursor(first);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use crate::{Durability, Gap, GapCause, Log, MemoryBackend, Offset, Options, Result};

    #[test]
    fn a_truncation_into_a_gap_that_waits_for_its_sync_leaves_no_damage() -> Result<()> {
        let log = Log::open_on(MemoryBackend::new(), Options::new())?;
        log.append_batch(["a", "b"])?;
        let gap = Gap::new(Offset(2), Offset(9), GapCause::Skipped);
        let mut writer = log.shared.writer()?;
        (writer.active()).append_encoded(&gap.to_frame(), gap.next(), Durability::Synced, false)?;
        drop(writer);
        log.truncate_after(Offset(4))?;
        assert_eq!(log.verify()?.damage().next(), None);
        Ok(())
    }
}
