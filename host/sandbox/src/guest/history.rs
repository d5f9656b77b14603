//! Lets a [`ReadHistory`](proglog::embed::ReadHistory) compare its records with a guest's read-only log.

use std::{
    ops::Range,
    sync::atomic::{AtomicU32, Ordering::Relaxed},
};

use proglog::{Offset, embed::HistorySource, format::Frame};
use proglog_engine::ErrorKind;

use super::{Fault, Guest, Result};

pub(super) fn next_guest_number() -> u32 {
    static GUESTS: AtomicU32 = AtomicU32::new(0);
    GUESTS.fetch_add(1, Relaxed)
}

impl HistorySource for Guest {
    type Error = Fault;

    /// Includes the guest's number, because a new guest may have found other files than the one before it.
    fn version(&mut self) -> Result<u64> {
        let result = self.call(|exports| &exports.replacements, self.handle)?;
        Ok(u64::from(self.number) << 32 ^ self.checked(result)?.cast_unsigned())
    }

    fn offsets(&mut self) -> Result<Range<Offset>> {
        Ok(self.lowest_offset()?..self.end()?)
    }

    fn frame(&mut self, offset: Offset) -> Result<Option<Frame>> {
        let found = match self.read(offset) {
            Err(e) if e.is(ErrorKind::Gap) => self.locate(offset).map(|it| it.gap.map(Frame::Gap)),
            read => read.map(|record| Some(Frame::Record(record))),
        };
        match found {
            Err(e) if e.is(ErrorKind::Corrupt) || e.is(ErrorKind::OffsetOutOfRange) => Ok(None),
            found => found,
        }
    }
}
