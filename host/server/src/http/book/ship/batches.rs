//! Splits the frames of another log into batches.

use axum::body::Bytes;
use proglog::{Damaged, Frame, Frames, Offset, Record};

use crate::{Outcome, ServerError};

/// The most records in a batch. That is more than an index of the default size has room for.
const RECORDS_MAX: usize = 1 << 20;

/// Records that were appended together.
pub(super) struct Batch {
    pub(super) records: Vec<Record>,
    /// The last offset of the batch, even if its record was removed.
    last: Offset,
    /// Whether the batch is known to be complete.
    pub(super) is_whole: bool,
}

/// Splits the frames of a store into batches.
pub(super) struct Batches {
    rest: Frames,
    /// The first record of the next batch, if it was read already.
    first: Option<Record>,
    /// The lowest offset that the next frame may have.
    next: Offset,
}

impl Batches {
    pub(super) fn of(frames: Bytes) -> Self {
        Self {
            rest: Frames::new(frames),
            first: None,
            next: Offset(0),
        }
    }

    pub(super) fn next(&mut self) -> Outcome<Option<Batch>> {
        let mut batch: Option<Batch> = None;
        loop {
            let frame = match self.first.take() {
                Some(record) => Frame::Record(record),
                None => match self.frame()? {
                    Some(frame) => frame,
                    None => return Ok(batch),
                },
            };
            match (frame, &mut batch) {
                (Frame::Record(record), None) => {
                    let last = record.batch_last();
                    batch = Some(Batch {
                        is_whole: record.offset() == last,
                        records: vec![record],
                        last,
                    });
                }
                (Frame::Record(record), Some(before)) if record.offset() <= before.last => {
                    if before.records.len() == RECORDS_MAX {
                        let message = format!(
                            "a batch has more than {RECORDS_MAX} records; append smaller batches"
                        );
                        return Err(ServerError::protocol(413, "too_large", message));
                    }
                    before.is_whole = record.offset() == before.last;
                    before.records.push(record);
                }
                (Frame::Record(record), Some(before)) => {
                    before.is_whole = true;
                    self.first = Some(record);
                    return Ok(batch);
                }
                (Frame::Gap(_), None) => {}
                (Frame::Gap(gap), Some(before)) => before.is_whole |= gap.last >= before.last,
            }
            if batch.as_ref().is_some_and(|batch| batch.is_whole) {
                return Ok(batch);
            }
        }
    }

    fn frame(&mut self) -> Outcome<Option<Frame>> {
        let Some(frame) = self.rest.next_frame() else {
            return Ok(None);
        };
        let bad = |what: String| {
            ServerError::invalid(format!("{what}; send frames as they are stored in the log"))
        };
        let frame = frame.map_err(|reason| match reason {
            Damaged::Length => {
                ServerError::invalid("the body ends within a frame; send whole frames")
            }
            _ => bad(format!(
                "the frame at or after offset {} is damaged: {reason}",
                self.next
            )),
        })?;
        let (first, last) = match &frame {
            Frame::Record(record) => (record.offset(), record.offset()),
            Frame::Gap(gap) => (gap.first, gap.last),
        };
        if last < self.next || last.0 == u64::MAX {
            return Err(bad(format!(
                "offset {first} does not come after the preceding offsets in the body"
            )));
        }
        self.next = last.next();
        Ok(Some(frame))
    }
}
