//! Appends frames that are already encoded: drafts, another log's frames, and the gaps of skipped offsets.

use std::ops::Range;

use super::{Appender, conditional::PendingAppend};
use crate::{
    AppendOptions, Durability, Error, Gap, GapCause, Offset, Result,
    error::BoxedError,
    format::{Frame, GAP_FRAME_BYTES_MAX},
    log::shared::{subscribers::Postponed, truncator::is_wide, writer::WriterGuard},
    segment::{Segment, create_gap_segment},
    storage::Backend,
};

impl<B: Backend> Appender<B> {
    /// See [`Log::append_verbatim`](crate::Log::append_verbatim). Leaves a sync to [`Appender::finish_append`].
    pub(crate) fn begin_verbatim(
        &self,
        drafts: &[u8],
        options: AppendOptions,
    ) -> Result<Option<PendingAppend<B>>, BoxedError> {
        let durability = self.durability(options);
        let bytes = drafts.len() as u64;
        loop {
            let mut writer = self.writer.lock()?;
            let next = writer.active().next_offset();
            let is_expected = options.expected_next_offset.is_none_or(|it| it == next);
            let Some(drafts) = writer.active().verbatim(drafts).filter(|_| is_expected) else {
                return Ok(None);
            };
            if writer.lacks_timestamp() && drafts.latest_ms > 0 {
                self.writer.require_timestamp(&mut writer)?;
                continue;
            }
            self.writer.check_age(&mut writer, drafts.latest_ms > 0);
            if let Some(mut writer) = self.with_room(writer, drafts.records, bytes)? {
                let before = writer.active().store_bytes();
                let appended = writer.active().append_verbatim(&drafts, durability);
                let offsets = match appended {
                    Ok(offsets) => offsets,
                    Err(e) => return Err(self.writer.fail_append(e, writer, before)),
                };
                return self
                    .leave_pending(writer, offsets, bytes, durability)
                    .map(Some);
            }
        }
    }

    /// Appends frames, which cover these offsets, to one segment. Does not sync them. Also reserves the memory for
    /// `later` more frames, so that a lack of it usually refuses the first batch of a call, not a later one.
    pub(crate) fn append_frames(
        &self,
        frames: &[Frame],
        offsets: Range<Offset>,
        later: u64,
    ) -> Result<()> {
        let Range { start, end } = offsets;
        let bytes = frames.iter().map(|frame| frame.bytes().len() as u64).sum();
        let _wakes = Postponed::begin();
        let has_producer =
            (frames.iter()).any(|it| matches!(it, Frame::Record(it) if it.producer().is_some()));
        let mut writer = loop {
            let mut writer = self.writer.lock()?;
            if has_producer && !writer.takes_producers {
                drop(writer);
                self.producers.prepare_append()?;
                continue;
            }
            self.writer.check_age(&mut writer, true);
            if let Some(writer) = self.with_room(writer, end.since(start), bytes)? {
                break writer;
            }
        };
        let next_offset = writer.active().next_offset();
        if next_offset != start {
            return Err(Error::Conflict {
                expected: start,
                next_offset,
            });
        }
        writer.active().reserve_entries(end.since(start) + later)?;
        let active = writer.active();
        self.directory.write(|_| {
            for frame in frames {
                let next = frame.offsets().end;
                active.append_encoded(&frame.bytes(), next, Durability::Buffered, false)?;
                if let Frame::Record(record) = frame {
                    active.advance_timestamp(record.latest_ms().unwrap_or(0));
                }
            }
            Ok(())
        })?;
        if has_producer {
            writer.forget_producers();
        }
        self.wait_for_durability(writer, start..end, bytes, Durability::Buffered)?;
        Ok(())
    }

    pub(crate) fn skip_to(&self, next: Offset, cause: GapCause) -> Result<(), BoxedError> {
        let _wakes = Postponed::begin();
        loop {
            let mut writer = self.writer.lock()?;
            let Some(gap) = gap_to(next, cause, writer.active())? else {
                return Ok(());
            };
            if is_wide(gap, self.directory.options()) {
                drop(writer);
                if self.skip_far(next, cause)? {
                    return self.scheduler.catch_up();
                }
                continue;
            }
            let bytes_max = GAP_FRAME_BYTES_MAX as u64;
            if let Some(writer) = self.with_room(writer, gap.offsets(), bytes_max)? {
                return self.append_gap(writer, gap);
            }
        }
    }

    /// Appends a gap frame to the active segment, in the same way as a record.
    fn append_gap(&self, mut writer: WriterGuard<'_, B>, gap: Gap) -> Result<(), BoxedError> {
        let durability = self.directory.options().durability;
        writer.active().reserve_entries(gap.offsets())?;
        let mapped = writer.may_map();
        let before = writer.active().store_bytes();
        let append = |_: &B| {
            (writer.active()).append_encoded(&gap.to_frame(), gap.next(), durability, mapped)
        };
        let offsets = self.directory.write(append)?;
        let bytes = writer.active().store_bytes() - before;
        self.wait_for_durability(writer, offsets, bytes, durability)
            .map(drop)
    }

    /// Skips offsets by writing a segment that holds only the gap. Returns `false` if others have appended in the
    /// meantime, so that the gap no longer needs a segment of its own.
    fn skip_far(&self, next: Offset, cause: GapCause) -> Result<bool, BoxedError> {
        let leader = self.commit.lead();
        let mut writer = self.writer.lock()?;
        let gap = gap_to(next, cause, writer.active())?;
        let Some(gap) = gap.filter(|&gap| is_wide(gap, self.directory.options())) else {
            return Ok(false);
        };
        self.segments.list().require_memory_to_copy()?;
        self.directory.end_snapshot()?;
        // The gap's segment is created with a non-empty index, which recovery takes as proof that all earlier segments
        // were sealed.
        leader.seal_with_active(&mut writer)?;
        let has_rolled = self.directory.write(|backend| {
            create_gap_segment(backend, gap)?;
            self.writer.roll(&mut writer, Some(gap))
        })?;
        debug_assert!(has_rolled, "no segment is unsealed");
        self.commit.set_durable(gap.next());
        Ok(true)
    }
}

/// Returns the gap from the end of the active segment to `next`, or `None` if no offset lies between them.
fn gap_to<B: Backend>(
    next: Offset,
    cause: GapCause,
    active: &Segment<B>,
) -> Result<Option<Gap>, BoxedError> {
    let given = active.next_offset();
    if next < given {
        return Err(Error::invalid(format!(
            "cannot skip to offset {next}: the log's next offset is already {given}"
        )));
    }
    if next.0 == u64::MAX {
        return Err(Error::invalid(format!(
            "offset {next} leaves no offset for a record; give a lower one"
        )));
    }
    Ok((given < next).then(|| Gap::new(given, next, cause)))
}
