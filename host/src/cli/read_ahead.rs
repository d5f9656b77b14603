//! Looks up records and gaps at increasing offsets. Reads ahead, because each read of a remote log costs a request.

use proglog::{
    Gap, Offset, Record,
    format::{Frame, Frames},
};
use proglog_engine::{Engine, Result, gap_error, scan::READ_BYTES};

#[derive(Default)]
pub(crate) struct ReadAhead {
    frame: Option<Frame>,
    later: Frames,
}

impl ReadAhead {
    /// Like [`Engine::read`].
    pub(crate) fn read(&mut self, log: &dyn Engine, offset: Offset) -> Result<Record> {
        match self.frame_at(log, offset) {
            Some(Frame::Record(record)) => Ok(record.clone()),
            Some(Frame::Gap(gap)) => Err(gap_error(*gap, offset)),
            None => log.read(offset),
        }
    }

    /// Returns the gap that contains `offset`, like [`Engine::locate`].
    pub(crate) fn gap(&mut self, log: &dyn Engine, offset: Offset) -> Result<Option<Gap>> {
        match self.frame_at(log, offset) {
            Some(Frame::Gap(gap)) => Ok(Some(*gap)),
            _ => Ok(log.locate(offset)?.gap),
        }
    }

    /// Returns whether `offset` is below the log's lowest offset, and is not part of a known gap.
    pub(crate) fn is_removed(&mut self, log: &dyn Engine, offset: Offset) -> Result<bool> {
        Ok(!matches!(self.frame_at(log, offset), Some(Frame::Gap(_)))
            && log.lowest_offset()? > offset)
    }

    /// Returns the frame that covers `offset`, or `None` on any error. Callers then query the log for the exact error.
    fn frame_at(&mut self, log: &dyn Engine, offset: Offset) -> Option<&Frame> {
        let mut is_fresh = false;
        let is_passed = |it: &Frame| it.offsets().end <= offset;
        while self.frame.as_ref().is_none_or(is_passed) {
            self.frame = self.later.next_frame().and_then(Result::ok);
            if self.frame.is_none() {
                if std::mem::replace(&mut is_fresh, true) {
                    return None;
                }
                self.later = log.read_batch(offset, READ_BYTES).ok()?;
            }
        }
        self.frame
            .as_ref()
            .filter(|it| it.offsets().contains(&offset))
    }
}
