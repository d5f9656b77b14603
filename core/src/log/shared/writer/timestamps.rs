//! Restores the log's latest timestamp, which new frames must store. Each timestamped frame stores the maximum so far,
//! so the last such frame is enough.

use std::io::ErrorKind::{InvalidInput, NotFound, PermissionDenied};

use super::{Writer, WriterState};
use crate::{Error, Offset, Result, error::BoxedError, storage::Backend};

/// How many records are searched at once, so that a log without timestamps opens quickly too.
const RECORDS_READ_MAX: u64 = 64;
/// The whole search ends after this many records or bytes, because all appends wait for it.
const SEARCH_RECORDS_MAX: u64 = 10_000;
const SEARCH_BYTES_MAX: u64 = 64 << 20;

impl<B: Backend> Writer<B> {
    /// Searches the last records. Leaves the rest of the search to the first append that has a timestamp.
    pub(crate) fn restore_timestamp(&self, writer: &mut WriterState<B>) -> Result<(), BoxedError> {
        writer.unsearched_to = self.segments.list().next_offset();
        match self.search_timestamp(writer, RECORDS_READ_MAX) {
            Err(e) if e.is_would_block() || e.is_directory_unsynced() => Err(e),
            _ => Ok(()),
        }
    }

    /// Returns whether a new record with this `timestamp_ms` is stored with a timestamp.
    #[inline]
    pub(crate) fn gets_timestamp(&self, timestamp_ms: Option<u64>) -> bool {
        timestamp_ms.map_or(self.directory.options().clock.exists(), |ms| ms != 0)
    }

    /// Completes the search.
    #[cold]
    pub(crate) fn require_timestamp(&self, writer: &mut WriterState<B>) -> Result<(), BoxedError> {
        self.search_timestamp(writer, u64::MAX)
    }

    fn search_timestamp(
        &self,
        writer: &mut WriterState<B>,
        records_max: u64,
    ) -> Result<(), BoxedError> {
        writer.lacks_timestamp = true;
        let list = self.segments.list();
        let (mut end, mut read, mut bytes) = (list.next_offset().min(writer.unsearched_to), 0, 0);
        while let Some(last) = end.0.checked_sub(1).map(Offset)
            && let Some(entry) = list.entry_of(last)
            && read < SEARCH_RECORDS_MAX
            && (bytes < SEARCH_BYTES_MAX || read < RECORDS_READ_MAX)
        {
            if read == records_max {
                return Ok(());
            }
            read += 1;
            end = match self.segments.read_without_rebuild(&list, last) {
                Ok(record) if let Some(latest_ms) = record.latest_ms() => {
                    writer.active().advance_timestamp(latest_ms);
                    break;
                }
                // The book's program has written this log, and it stores no timestamps.
                Ok(record) if !record.is_checked() && read >= RECORDS_READ_MAX => break,
                Ok(record) => {
                    bytes += record.frame().len() as u64;
                    last
                }
                Err(e) if e.is_missing() => self.segments.open(entry)?.next_offset().min(last),
                Err(e) => match &*e {
                    Error::Gap { first, .. } => *first,
                    Error::Io { source, .. } => match source.kind() {
                        // A segment that will never open must not stop all appends.
                        NotFound | PermissionDenied | InvalidInput => entry.base,
                        _ => return Err(e),
                    },
                    _ => last,
                },
            };
        }
        writer.lacks_timestamp = false;
        Ok(())
    }
}
