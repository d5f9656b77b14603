//! Reads a log in a guest record by record.

use bytes::Bytes;
use proglog::{Offset, Record};

use super::{
    WasmLog,
    cursor::Cursor,
    guest::{Fault, Guest},
};
use crate::{ErrorKind, Result};

/// How many times in a row a scan retries after a concurrent truncation.
const TRUNCATIONS_MAX: u32 = 8;

/// An iterator over the records of a [`WasmLog`]. The caller must stop at its end or its first error.
pub(super) struct WasmScan<'a>(Cursor<&'a WasmLog>);

impl<'a> WasmScan<'a> {
    /// Fails if the log is closed, or cannot be read at `from`.
    pub(super) fn new(log: &'a WasmLog, from: Offset) -> Result<Self> {
        let mut cursor = Cursor::new(log, from);
        log.inner.log()?;
        cursor.fill(|guest, _, bytes| guest.read_unchecked(from, bytes))?;
        Ok(Self(cursor))
    }
}

impl Iterator for WasmScan<'_> {
    type Item = Result<Record>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.0.has_frames()
            && let record @ Some(_) = self.0.take()
        {
            return record;
        }
        match self.0.fill(read_on) {
            Ok(()) => self.0.take(),
            Err(e) => Some(Err(e)),
        }
    }
}

/// Returns frames starting at the next record. The result is empty at the end of the log.
pub(super) fn read_on(guest: &mut Guest, next: &mut Offset, bytes: usize) -> Result<Bytes, Fault> {
    // The log may have been truncated since the last read. If so, continue at the new lowest offset, or stop if the
    // scan is past the new end. The number of attempts is limited, because a faulty guest might always report a
    // truncation.
    for _ in 0..TRUNCATIONS_MAX {
        match guest.read_unchecked(*next, bytes) {
            Err(e) if e.is(ErrorKind::OffsetOutOfRange) => {
                *next = guest.lowest_offset()?.max(*next);
                if *next >= guest.next_offset()? {
                    return Ok(Bytes::new());
                }
            }
            read => return read,
        }
    }
    guest.read_unchecked(*next, bytes)
}
