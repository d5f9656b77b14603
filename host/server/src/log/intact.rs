//! Iterates over a log's *sound* (undamaged) records, skipping gaps and damage.

use std::{cell::OnceCell, ops::Range};

use proglog::{
    Offset, Record,
    format::{Frame, Frames},
};
use proglog_engine::scan::damaged;

use crate::{Engine, Error, ErrorKind, Result, sha256};

const BATCH_BYTES: usize = 1 << 20;

/// Returns the first offset at or after `offset` that is not in a gap.
pub(crate) fn past_gaps(engine: &dyn Engine, mut offset: Offset) -> Offset {
    while let Some(gap) = engine.locate(offset).ok().and_then(|it| it.gap) {
        offset = gap.next().max(offset.next());
    }
    offset
}

/// Calls `visit` for each undamaged record in a range of offsets. Returns the error of the first damaged record, if
/// any. Fails if the disk does not deliver a record, because that one may be intact.
pub fn sound_records(
    engine: &dyn Engine,
    offsets: Range<Offset>,
    mut visit: impl FnMut(&Record),
) -> Result<Option<Error>> {
    let offsets =
        offsets.start.max(engine.lowest_offset()?)..offsets.end.min(engine.next_offset()?);
    let (mut damage, failed) = (None, OnceCell::new());
    let visit = |_, record: Result<&Record>| match record {
        Ok(record) => visit(record),
        Err(error) if let Some(error) = error.as_failed_read() => drop(failed.set(error)),
        Err(error) => drop(damage.get_or_insert(error)),
    };
    let is_wanted = || failed.get().is_none();
    walk(engine, offsets, BATCH_BYTES, is_wanted, visit)?;
    failed.into_inner().map_or(Ok(damage), Err)
}

/// Returns `None` for a damaged record. Fails for one that the disk does not deliver, like [`sound_records`].
pub(crate) fn unless_damaged<T>(read: Result<T>) -> Result<Option<T>> {
    match read {
        Err(error) if let Some(error) = error.as_failed_read() => Err(error),
        Err(error) if error.kind() == ErrorKind::Corrupt => Ok(None),
        read => read.map(Some),
    }
}

/// Calls `visit` for each record in `offsets`, with its offset and either the record or a corruption error. If the
/// range ends in a gap, the last error may be for an offset beyond the range.
pub(crate) fn walk(
    engine: &dyn Engine,
    offsets: Range<Offset>,
    batch_bytes: usize,
    is_wanted: impl Fn() -> bool,
    mut visit: impl FnMut(Offset, Result<&Record>),
) -> Result<()> {
    let (mut next, end) = (offsets.start, offsets.end);
    let mut frames = Frames::default();
    while next < end {
        let error = match frames.next_frame() {
            Some(Ok(frame)) => {
                match &frame {
                    Frame::Record(record) if record.offset() < end => {
                        visit(record.offset(), Ok(record))
                    }
                    _ => {}
                }
                next = frame.offsets().end;
                continue;
            }
            Some(Err(reason)) => damaged(next, reason),
            None if !is_wanted() => break,
            None => match engine.read_batch(next, batch_bytes) {
                Ok(batch) if batch.is_empty() => break,
                Ok(batch) => {
                    frames = batch;
                    continue;
                }
                Err(error) if error.kind() == ErrorKind::Corrupt => error,
                Err(error) => return Err(error),
            },
        };
        let offset = past_gaps(engine, next);
        visit(offset, Err(error));
        (next, frames) = (offset.next(), Frames::default());
    }
    Ok(())
}

/// Reads a record. Returns `None` if it is missing or removed.
pub(crate) fn read_if_present(engine: &dyn Engine, offset: Offset) -> Result<Option<Record>> {
    match engine.read(offset) {
        Err(error) if matches!(error.kind(), ErrorKind::Gap | ErrorKind::OffsetOutOfRange) => {
            Ok(None)
        }
        read => read.map(Some),
    }
}

pub(crate) fn is_absent(engine: &dyn Engine, offset: Offset) -> bool {
    matches!(read_if_present(engine, offset), Ok(None))
}

pub(crate) fn is_damaged(engine: &dyn Engine, offset: Offset) -> Result<bool> {
    Ok(unless_damaged(read_if_present(engine, offset))?.is_none())
}

/// Reads a record. Returns `None` if it is missing, removed or damaged.
pub(crate) fn read_sound(engine: &dyn Engine, offset: Offset) -> Result<Option<Record>> {
    Ok(unless_damaged(read_if_present(engine, offset))?.flatten())
}

/// Returns the hash of a sound record.
pub(crate) fn fingerprint(engine: &dyn Engine, offset: Offset) -> Result<Option<String>> {
    Ok(read_sound(engine, offset)?.map(|it| sha256(it.frame())))
}

/// Returns the [`fingerprint`] of the record before `end`, used to detect that a log was cut or replaced.
pub(crate) fn fingerprint_before(engine: &dyn Engine, end: Offset) -> Result<Option<String>> {
    (end.0.checked_sub(1)).map_or(Ok(None), |last| fingerprint(engine, Offset(last)))
}

/// Returns the size of a log's stores.
pub(crate) fn store_bytes(log: &dyn Engine) -> Result<u64> {
    Ok(log.segments()?.iter().map(|it| it.store_bytes).sum())
}

/// Fails if the segment that holds `offset` is damaged, because a redaction could not rewrite that segment.
pub(crate) fn check_segment(engine: &dyn Engine, offset: Offset) -> Result<()> {
    let segment = engine.segments()?.into_iter().rfind(|it| it.base <= offset);
    let offsets = segment.map_or(offset..offset, |it| it.base..it.next);
    sound_records(engine, offsets, |_| ())?.map_or(Ok(()), Err)
}
