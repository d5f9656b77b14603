//! Reads records for a scan, and notices truncations that give their offsets to other records.

use bytes::Bytes;
use proglog::{
    Offset, Record, Result,
    embed::{ReadHistory, ScanTruncation},
};
use proglog_engine::ErrorKind;

use super::{
    Runner,
    cursor::{Cursor, after_damage, history_of},
};
use crate::guest::{Fault, Guest};

/// How many times in a row a scan retries after a concurrent truncation.
const TRUNCATIONS_MAX: u32 = 8;

/// The position of a scan, and what it knows about the records that it has returned.
pub(crate) struct ScanReader<'a> {
    pub(crate) cursor: Cursor<&'a Runner>,
    /// The offset after the highest record that was returned before the cursor's frames, or 0.
    returned_to: Offset,
    history: Option<ReadHistory>,
    truncation: ScanTruncation,
}

impl<'a> ScanReader<'a> {
    pub(crate) fn new(log: &'a Runner, from: Offset) -> Self {
        Self {
            cursor: Cursor::new(log, from),
            returned_to: Offset(0),
            history: history_of(log),
            truncation: ScanTruncation::default(),
        }
    }

    /// Reads ahead with [`read_on`]. Fails if records that the scan has returned were truncated, and new ones have
    /// taken offsets below the scan's `end`.
    pub(crate) fn fill(&mut self, end: Offset, has_start: bool) -> Result<()> {
        self.note_consumed();
        let offset = self.cursor.offset();
        let mut attempt = 0;
        loop {
            self.cursor.check_attempt(attempt)?;
            attempt += 1;
            let (history, passed, mut replaced) = (&mut self.history, self.returned_to, None);
            let filled = self.cursor.fill(|guest, next, bytes| {
                let read = |guest: &mut Guest| read_on(guest, next, bytes, has_start);
                read_and_compare(guest, read, history, passed, &mut replaced)
            });
            let is_current = self.is_read_current(offset, end, replaced);
            if matches!(is_current, Ok(true)) {
                return filled;
            }
            self.cursor.seek(offset);
            is_current?;
        }
    }

    /// Reads one record without moving the cursor. Has the errors of [`ScanReader::fill`].
    pub(crate) fn read_alone(&mut self, offset: Offset, end: Offset) -> Result<Record> {
        self.cursor.log.check_owner()?;
        self.note_consumed();
        let mut attempt = 0;
        loop {
            self.cursor.check_attempt(attempt)?;
            attempt += 1;
            let (log, passed, mut replaced) = (self.cursor.log, self.returned_to, None);
            let read = match &mut self.history {
                None => log.read(offset),
                history => log.call(|guest| {
                    read_and_compare(guest, |it| it.read(offset), history, passed, &mut replaced)
                }),
            };
            if self.is_read_current(offset, end, replaced)? {
                return read.inspect(|record| self.note(offset, record.frame()));
            }
        }
    }

    /// Call this after a read of `offset`. Returns `false` if it must be repeated, because the log was truncated.
    fn is_read_current(
        &mut self,
        offset: Offset,
        end: Offset,
        replaced: Option<Offset>,
    ) -> Result<bool> {
        let next = self
            .cursor
            .truncations
            .take()
            .into_iter()
            .chain(replaced)
            .min();
        next.inspect(|&next| self.truncation.note(next, self.returned_to));
        let log_end = || self.cursor.log.call(Guest::end).unwrap_or_default();
        match self.truncation.reused_below(|| log_end().min(end)) {
            Some(next) => Err(proglog::Error::Truncated { offset, next }),
            None => Ok(next.is_none()),
        }
    }

    /// Notes the last record that was taken from the cursor.
    fn note_consumed(&mut self) {
        if let Some(&checksum) = self.cursor.consumed().last_chunk::<8>() {
            self.note(Offset(self.cursor.offset().0.saturating_sub(1)), &checksum);
        }
    }

    /// Notes a returned record. `bytes` end with its frame.
    fn note(&mut self, offset: Offset, bytes: &[u8]) {
        self.returned_to = self.returned_to.max(offset.next());
        if let Some(history) = &mut self.history {
            history.note(offset, bytes);
        }
    }
}

/// Runs `read`. For a read-only log, then sets `replaced` to the result of [`ReadHistory::check`].
fn read_and_compare<T>(
    guest: &mut Guest,
    read: impl FnOnce(&mut Guest) -> Result<T, Fault>,
    history: &mut Option<ReadHistory>,
    passed: Offset,
    replaced: &mut Option<Offset>,
) -> Result<T, Fault> {
    let Some(history) = history else {
        return read(guest);
    };
    history.begin(guest)?;
    let found = read(guest);
    // A scan knows too few checksums to tell where a log that is shorter now was truncated.
    if !matches!(found, Err(Fault::Broken(_))) && guest.end()? >= passed {
        *replaced = history.check(guest, passed)?;
    }
    found
}

/// Returns frames starting at the next record. The result is empty at the end of the log. If records were removed from
/// the beginning, fails if the caller `has_start`, and otherwise continues at the lowest offset. Advances `next` past
/// the damage that it reports.
fn read_on(
    guest: &mut Guest,
    next: &mut Offset,
    bytes: usize,
    has_start: bool,
) -> Result<Bytes, Fault> {
    // The number of attempts is limited, because a faulty guest might always report a truncation.
    for _ in 0..TRUNCATIONS_MAX {
        match guest.read_frames(*next, bytes) {
            Err(e) if e.is(ErrorKind::OffsetOutOfRange) => {
                let lowest = guest.lowest_offset()?;
                if has_start && *next < lowest {
                    return Err(e);
                }
                *next = lowest.max(*next);
                if *next >= guest.next_offset()? {
                    return Ok(Bytes::new());
                }
            }
            Err(e) if e.is(ErrorKind::Corrupt) => {
                *next = after_damage(guest, *next)?;
                return Err(e);
            }
            read => return read,
        }
    }
    guest.read_frames(*next, bytes)
}
