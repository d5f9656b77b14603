//! Splits the frames of another log into batches.

use axum::body::Bytes;
use proglog::{
    Damaged, Offset, Record,
    format::{Frame, Frames},
};

use crate::{Outcome, ServerError, limits::budget::RECORDS_MAX};

/// Records that were appended together.
pub(super) struct SourceBatch {
    pub(super) records: Vec<Record>,
    /// Whether the batch is known to be complete.
    pub(super) is_whole: bool,
}

pub(super) struct Batches {
    rest: Frames,
    /// The first record of the next batch, if it was read already.
    first: Option<Frame>,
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

    pub(super) fn next(&mut self) -> Outcome<Option<SourceBatch>> {
        let (mut records, mut is_whole) = (Vec::<Record>::new(), false);
        while !is_whole && let Some(frame) = self.frame()? {
            // The batch ends at this offset, even if that record was removed.
            let last = records.first().map(Record::batch_last);
            match frame {
                Frame::Gap(gap) => is_whole = last.is_some_and(|last| gap.last >= last),
                Frame::Record(_) if last.is_some_and(|last| frame.offsets().start > last) => {
                    (self.first, is_whole) = (Some(frame), true)
                }
                Frame::Record(_) if records.len() as u64 == RECORDS_MAX => {
                    // The sender cannot split a batch, so one that exceeds the memory budget runs alone instead.
                    let message = format!(
                        "a batch has more than {RECORDS_MAX} records; append smaller batches"
                    );
                    return Err(ServerError::protocol(413, "too_large", message));
                }
                Frame::Record(record) => {
                    is_whole = record.offset() == last.unwrap_or(record.batch_last());
                    records.push(record);
                }
            }
        }
        Ok((!records.is_empty()).then_some(SourceBatch { records, is_whole }))
    }

    fn frame(&mut self) -> Outcome<Option<Frame>> {
        if self.first.is_some() {
            return Ok(self.first.take());
        }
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
