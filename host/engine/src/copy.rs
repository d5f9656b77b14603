//! Copies frames from one engine to another, byte for byte.

use std::ops::Range;

use proglog::{
    Gap, Offset,
    format::{Frame, Frames},
};

use super::scan::{READ_BYTES, next_frame};
use crate::{Engine, Error, ErrorKind, Result};

/// Reads frames from the start of `offsets`. Stops at the first batch boundary after about a megabyte, or at the end of
/// the range.
pub fn read_portion(log: &dyn Engine, offsets: Range<Offset>) -> Result<Vec<Frame>> {
    let (mut next, end) = (offsets.start, offsets.end);
    let (mut portion, mut bytes, mut batch_end) = (Vec::new(), 0, next);
    let mut frames = Frames::default();
    while next < end && (bytes < READ_BYTES || next < batch_end) {
        if frames.is_empty() {
            // Check for a gap first, because `read_batch` would skip a leading gap.
            frames = match log.locate(next)?.gap {
                Some(gap) => Frames::new(gap.to_frame()),
                None => log.read_batch(next, READ_BYTES)?,
            };
        }
        let frame = next_frame(&mut frames, next)?;
        let frame = match frame.filter(|frame| frame.offsets().contains(&next)) {
            Some(Frame::Gap(gap)) => {
                Gap::of(next..=gap.last.min(Offset(end.0 - 1)), gap.cause).map(Frame::Gap)
            }
            other => other,
        };
        let frame = frame.ok_or_else(|| {
            let message = format!("record {next} was removed during the copy; try again");
            Error::new(ErrorKind::OffsetOutOfRange, message)
        })?;
        if let Frame::Record(record) = &frame {
            batch_end = record.batch_last().next();
        }
        next = frame.offsets().end;
        bytes += frame.bytes().len();
        portion.push(frame);
    }
    Ok(portion)
}

/// Copies about a megabyte of frames from `source` to the end of `target`, stopping before offset `end`. Returns the
/// number of records copied.
pub fn copy_portion(source: &dyn Engine, target: &dyn Engine, end: Offset) -> Result<u64> {
    let portion = read_portion(source, target.next_offset()?..end)?;
    target.append_frames(Frames::new(joined(&portion)))?;
    let records = portion.iter().filter(|it| matches!(it, Frame::Record(_)));
    Ok(records.count() as u64)
}

pub fn joined(frames: &[Frame]) -> Vec<u8> {
    frames.iter().map(Frame::bytes).collect::<Vec<_>>().concat()
}
