//! Reads a log in a guest record by record.

use proglog::{Frames, Offset, Record};

use super::{
    WasmLog,
    guest::{Fault, Guest},
};
use crate::{Error, ErrorKind, Result};

/// Number of bytes requested at a time. Small enough that both copies of the data, the guest's and the host's, fit in
/// the CPU cache.
const SCAN_BYTES: usize = 256 << 10;

/// How many times in a row a scan retries after a concurrent truncation.
const TRUNCATIONS_MAX: u32 = 8;

/// An iterator over the records of a [`WasmLog`]. The caller must stop at its end or its first error.
pub(super) struct WasmScan<'a> {
    log: &'a WasmLog,
    next: Offset,
    /// Frames from the guest, which has verified their checksums. The scan validates each frame as it reads it.
    frames: Frames,
    began: bool,
}

impl<'a> WasmScan<'a> {
    pub(super) fn new(log: &'a WasmLog, from: Offset) -> Self {
        Self {
            log,
            next: from,
            frames: Frames::default(),
            began: false,
        }
    }

    /// Returns frames starting at the next record. The result is empty at the end of the log.
    fn read_on(&mut self) -> Result<Frames> {
        let log = self.log;
        // The log may have been truncated since the last read. If so, continue at the new lowest offset, or stop if the
        // scan is past the new end. The number of attempts is limited, because a faulty guest might always report a
        // truncation.
        for _ in 0..TRUNCATIONS_MAX {
            let next = self.next;
            match log.call(|guest| guest.read_unchecked(next, SCAN_BYTES)) {
                Err(e) if e.kind() == ErrorKind::OffsetOutOfRange && self.began => {
                    let lowest = log.call(Guest::lowest_offset)?;
                    if lowest > next {
                        self.next = lowest;
                    } else if next >= log.call(Guest::next_offset)? {
                        return Ok(Frames::default());
                    }
                }
                read => return read,
            }
        }
        let next = self.next;
        log.call(|guest| guest.read_unchecked(next, SCAN_BYTES))
    }

    /// Discards the guest after it returned an invalid record, and returns the error to report.
    #[cold]
    fn broke(&self) -> Error {
        let next = self.next;
        let reason = format!("it returned an invalid record at offset {next}");
        let broken: Result<()> = self.log.call(|_| Err(Fault::Broken(reason.clone())));
        broken
            .err()
            .unwrap_or_else(|| Error::new(ErrorKind::Trapped, reason))
    }
}

impl Iterator for WasmScan<'_> {
    type Item = Result<Record>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.frames.is_empty() {
            match self.read_on() {
                Ok(frames) => self.frames = frames,
                Err(e) => return Some(Err(e)),
            }
        }
        self.began = true;
        Some(match self.frames.next()? {
            // Record offsets must increase, though they may skip gaps.
            Ok(record) if record.offset() >= self.next => {
                self.next = record.offset().next();
                Ok(record)
            }
            _ => Err(self.broke()),
        })
    }
}
