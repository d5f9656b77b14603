//! Scans a log and skips damaged records.

use std::ops::Range;

use proglog::{Offset, Record};
use proglog_engine::{Engine, ErrorKind, Records, Result};

use crate::cli::offsets::Stretch;

/// Iterates over the records in a range of offsets, and skips damaged ones.
pub(crate) struct SkipDamaged<'a> {
    log: &'a dyn Engine,
    offsets: Range<Offset>,
    scan: Option<Records<'a>>,
    /// The offsets that were skipped.
    pub(crate) damaged: Vec<Stretch>,
}

impl<'a> SkipDamaged<'a> {
    pub(crate) fn new(log: &'a dyn Engine, offsets: Range<Offset>) -> Self {
        Self {
            log,
            offsets,
            scan: None,
            damaged: Vec::new(),
        }
    }

    fn skip(&mut self, offset: Offset) {
        match self.damaged.last_mut() {
            Some(before) if before.last.next() == offset => before.last = offset,
            _ => self.damaged.push(Stretch::of(offset..offset.next())),
        }
    }
}

impl Iterator for SkipDamaged<'_> {
    type Item = Result<Record>;

    fn next(&mut self) -> Option<Result<Record>> {
        while self.offsets.start < self.offsets.end {
            let (log, start) = (self.log, self.offsets.start);
            match self.scan.get_or_insert_with(|| log.scan(start)).next()? {
                Ok(record) => {
                    self.offsets.start = record.offset().next();
                    return (record.offset() < self.offsets.end).then_some(Ok(record));
                }
                Err(error) if error.kind() == ErrorKind::Corrupt => {
                    // If `start` is in a gap before the damage, skip only the gap. The next scan finds the damage.
                    let gap = log.locate(start).ok().and_then(|place| place.gap);
                    if gap.is_none() {
                        self.skip(start);
                    }
                    self.offsets.start = gap.map_or(start, |gap| gap.last).next();
                    self.scan = None;
                }
                Err(error) => return Some(Err(error)),
            }
        }
        None
    }
}
