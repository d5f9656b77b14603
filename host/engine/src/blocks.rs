//! Code for the engines that store a log in NATS or PostgreSQL, as *blocks*: runs of consecutive frames.

mod following;
mod producers;

use proglog::{Gap, GapCause, NewRecord, Offset, Record, format::Frame, report::Location};

pub use self::{
    following::Following,
    producers::{PRODUCER_WINDOW_BYTES, PRODUCER_WINDOW_FRAMES, Skipped, find_producers},
};
use crate::{Error, ErrorKind, Result};

/// Returns the records in `frames`, skipping gaps.
pub fn records(frames: &[Frame]) -> impl Iterator<Item = Record> {
    frames.iter().filter_map(|frame| match frame {
        Frame::Record(record) => Some(record.clone()),
        Frame::Gap(_) => None,
    })
}

/// Returns the frame that contains `offset`, and all later ones.
pub fn frames_from(block: &[Frame], offset: Offset) -> &[Frame] {
    &block[block.partition_point(|it| it.offsets().end <= offset)..]
}

/// Locates `offset` in `block`. Reports the block as the segment, because truncation removes whole blocks.
pub fn locate(block: &[Frame], offset: Offset) -> Location {
    let rest = frames_from(block, offset);
    let before = &block[..block.len() - rest.len()];
    Location {
        segment: block[0].offsets().start,
        position: before.iter().map(|it| it.bytes().len() as u64).sum(),
        gap: match rest[0] {
            Frame::Gap(gap) => Some(gap),
            Frame::Record(_) => None,
        },
    }
}

/// Returns a gap frame that covers `first..next`, or no frames if that range is empty.
pub fn gap_until(first: Offset, next: Offset, cause: GapCause) -> Result<Vec<Frame>> {
    if next < first || next.0 == u64::MAX {
        let message =
            format!("cannot skip to offset {next}; give an offset from {first} to 2^64-2");
        return Err(Error::new(ErrorKind::InvalidArgument, message));
    }
    let last = next.0.checked_sub(1).map(Offset);
    let gap = last.and_then(|last| Gap::of(first..=last, cause));
    Ok(gap.map(Frame::Gap).into_iter().collect())
}

/// Returns whether `batch` may be a retry: its producer has already reached the batch's sequence number in `frames`.
pub fn may_repeat<'a>(
    batch: &[NewRecord<'_>],
    frames: impl DoubleEndedIterator<Item = &'a Frame>,
) -> bool {
    let Some(new) = batch.iter().find_map(|it| it.producer) else {
        return false;
    };
    let last = frames.rev().find_map(|frame| match frame {
        Frame::Record(record) => record.producer().filter(|it| it.id == new.id),
        Frame::Gap(_) => None,
    });
    last.is_some_and(|it| it.sequence >= new.sequence)
}
