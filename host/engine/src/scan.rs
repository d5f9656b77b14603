//! Scans a log on another machine, one batch of frames at a time.

use std::iter;

use proglog::{
    Offset, Record,
    format::{Frame, Frames},
};

use crate::{Error, ErrorKind, Result};

/// An iterator over the records of a scan.
pub type Records<'a> = Box<dyn Iterator<Item = Result<Record>> + 'a>;

/// How many bytes of records are requested at once.
pub const READ_BYTES: usize = 1 << 20;

/// Implements [`Engine::scan`](crate::Engine::scan) with a function that reads a batch.
pub(crate) fn scan_batches<'a>(
    from: Offset,
    read_batch: impl Fn(Offset, usize) -> Result<Frames> + 'a,
) -> Records<'a> {
    let (mut next, mut frames) = (from, Frames::default());
    let read = move || loop {
        match next_frame(&mut frames, next)? {
            Some(Frame::Gap(gap)) => next = gap.next(),
            Some(Frame::Record(record)) => {
                next = record.offset().next();
                return Ok(Some(record));
            }
            None => {
                frames = read_batch(next, READ_BYTES)?;
                if frames.is_empty() {
                    return Ok(None);
                }
            }
        }
    };
    until_error(iter::repeat_with(read).map_while(Result::transpose).fuse())
}

/// Ends a scan after its first error, without reading any further.
pub fn until_error<'a>(mut records: impl Iterator<Item = Result<Record>> + 'a) -> Records<'a> {
    let mut failed = false;
    Box::new(iter::from_fn(move || {
        let record = if failed { None } else { records.next() }?;
        failed = record.is_err();
        Some(record)
    }))
}

/// Takes the next frame, which is expected to begin at or after offset `from`.
#[inline]
pub(crate) fn next_frame(frames: &mut Frames, from: Offset) -> Result<Option<Frame>> {
    let frame = frames.next_frame().transpose();
    frame.map_err(|reason| damaged(from, reason))
}

pub fn damaged(from: Offset, reason: proglog::Damaged) -> Error {
    let message = format!("a record at or after offset {from} arrived damaged: {reason}");
    Error::new(ErrorKind::Corrupt, message)
}
