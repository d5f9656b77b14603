//! Scans a log on another machine, one batch of frames at a time.

use proglog::{Frame, Frames, Offset, Record};

use crate::{Engine, Error, ErrorKind, Records, Result};

/// How many bytes of records are requested at once.
pub const READ_BYTES: usize = 1 << 20;

/// Implements [`Engine::scan`] with [`Engine::read_batch`].
pub fn scan_batches(log: &dyn Engine, from: Offset) -> Records<'_> {
    Box::new(BatchScan {
        log,
        next: from,
        frames: None,
        ended: false,
    })
}

pub fn damaged(from: Offset, reason: proglog::Damaged) -> Error {
    let message = format!("a record at or after offset {from} arrived damaged: {reason}");
    Error::new(ErrorKind::Corrupt, message)
}

struct BatchScan<'a> {
    log: &'a dyn Engine,
    next: Offset,
    frames: Option<Frames>,
    ended: bool,
}

impl Iterator for BatchScan<'_> {
    type Item = Result<Record>;

    fn next(&mut self) -> Option<Result<Record>> {
        while !self.ended {
            let Some(frame) = self.frames.as_mut().and_then(Frames::next_frame) else {
                match self.log.read_batch(self.next, READ_BYTES) {
                    Ok(frames) if frames.as_bytes().is_empty() => self.ended = true,
                    Ok(frames) => self.frames = Some(frames),
                    Err(error) => {
                        self.ended = true;
                        return Some(Err(error));
                    }
                }
                continue;
            };
            match frame {
                Ok(Frame::Gap(gap)) => self.next = gap.next(),
                Ok(Frame::Record(record)) => {
                    self.next = record.offset().next();
                    return Some(Ok(record));
                }
                Err(reason) => {
                    self.ended = true;
                    return Some(Err(damaged(self.next, reason)));
                }
            }
        }
        None
    }
}
