//! Loads the table of producers from the log.
//!
//! The table has no file of its own. On first use it is rebuilt from the producer ids and sequences of the records at
//! the end of the log. After that, appends keep it up to date under the writer's lock.

mod window;

use std::{ops::Range, sync::Arc};

use self::window::{WINDOW, first_in};
use super::{
    producer_table::{ProducerTable, TableBuilder},
    reader::Reader,
    segments::Segments,
    writer::{Writer, WriterGuard},
};
use crate::{
    Error, Offset, Result,
    error::BoxedError,
    steps::{finish, pause},
    storage::Backend,
    sync::{Mutex, lock},
};

/// The number of bytes that are read at a time while searching the log for producers.
const READ_BYTES: usize = 256 << 10;

/// Searches the log for each producer's last records, and gives the result to the writer.
pub(crate) struct Producers<B: Backend> {
    /// Held by the thread that searches, so that other appends wait for its result.
    searching: Mutex<()>,
    reader: Arc<Reader<B>>,
    writer: Arc<Writer<B>>,
    segments: Arc<Segments<B>>,
}

impl<B: Backend> Producers<B> {
    pub(crate) fn new(reader: &Arc<Reader<B>>, writer: &Arc<Writer<B>>) -> Self {
        Self {
            searching: Mutex::default(),
            reader: Arc::clone(reader),
            writer: Arc::clone(writer),
            segments: Arc::clone(writer.segments()),
        }
    }

    /// Locks the writer. If the last producers are not known yet, finds them in the log first.
    pub(crate) fn lock_writer(&self) -> Result<WriterGuard<'_, B>, BoxedError> {
        loop {
            let mut writer = self.writer.lock()?;
            if writer.producers().is_some() {
                return Ok(writer);
            }
            drop(writer);
            // Do not hold the writer's lock while reading the log. Reading may need that lock to rebuild an index, and
            // other threads can append in the meantime. Threads that append records of a producer wait here instead.
            let _searching = lock(&self.searching);
            let mut writer = self.writer.lock()?;
            if writer.producers().is_some() {
                return Ok(writer);
            }
            let removals = writer.removals();
            drop(writer);
            let found = finish(self.search())?;
            self.writer.lock()?.set_producers(found, removals);
        }
    }

    /// Loads the table in steps, between which the log can be used, unless the writer has it already.
    pub(crate) async fn load(&self) -> Result<(), BoxedError> {
        let removals_if_unknown = || {
            let mut writer = self.writer.lock()?;
            Ok::<_, BoxedError>(writer.producers().is_none().then(|| writer.removals()))
        };
        if let Some(removals) = removals_if_unknown()? {
            let found = self.search().await?;
            let mut writer = self.writer.lock()?;
            // An append between two steps may have loaded the producers. Do not overwrite that newer state.
            if writer.producers().is_none() {
                writer.set_producers(found, removals);
            }
        }
        Ok(())
    }

    /// Returns the offsets of each producer's last batch, lowest first. Searches the log if the producers are not known
    /// yet.
    pub(crate) async fn last_batches(&self) -> Result<Vec<Range<Offset>>, BoxedError> {
        let known = self
            .writer
            .lock()?
            .producers()
            .map(|found| found.last_batches());
        match known {
            Some(last) => Ok(last),
            None => Ok(self.search().await?.last_batches()),
        }
    }

    /// Finds the last producers by reading the end of the log. Damaged records are skipped.
    pub(crate) async fn search(&self) -> Result<ProducerTable, BoxedError> {
        let next = self.segments.list().next_offset();
        let mut found = TableBuilder::default();
        let mut at = self.window_start(next, WINDOW)?;
        let mut read_bytes = READ_BYTES;
        while at < next {
            pause().await;
            if self.segments.list().bases().binary_search(&at).is_ok() {
                // End the batch at a segment boundary. It can be incomplete here if its last records were truncated.
                found.end_batch();
            }
            match self
                .reader
                .in_segment(at, |segment| segment.read_batch(at, read_bytes))
            {
                Ok(frames) => {
                    read_bytes = READ_BYTES;
                    for record in frames {
                        if let Ok(record) = &record {
                            if record.offset() != at {
                                // A batch does not continue after a gap either.
                                found.end_batch();
                                at = record.offset();
                            }
                            if record.producer().is_some() {
                                found.reserve()?;
                            }
                            found.note(record);
                        }
                        at = at.next();
                    }
                }
                Err(e) if e.is_missing() => {
                    let after = self.segments.after_damage(&e).unwrap_or(next);
                    at = after.max(at.next());
                }
                Err(e) if let Error::Corrupt { position, .. } = *e => {
                    // Many records in a row may be damaged, so read one at a time until a sound one is found.
                    read_bytes = 0;
                    at = self.after_bad_bytes(at, position)?;
                }
                Err(e) if let Error::Gap { next, .. } = *e => {
                    found.end_batch();
                    at = next;
                }
                // The records were truncated in the meantime.
                Err(e)
                    if let Error::OffsetOutOfRange { lowest, .. } = *e
                        && at < lowest =>
                {
                    at = lowest
                }
                Err(e) if e.is_out_of_range() => break,
                Err(e) => return Err(e),
            }
        }
        Ok(found.finish())
    }

    /// Returns the first offset after `damaged` that lies outside the damaged region at `bad_position`.
    fn after_bad_bytes(&self, damaged: Offset, bad_position: u64) -> Result<Offset, BoxedError> {
        let after = self.reader.in_segment(damaged, |segment| {
            let is_in_it = |offset| segment.position(offset).is_ok_and(|it| it <= bad_position);
            let end = segment.next_offset().max(damaged.next());
            Ok(first_in(damaged.next()..end, |offset| !is_in_it(offset)))
        });
        match after {
            // The record is gone by now. The caller's next read finds out where to continue.
            Err(e) if !matches!(*e, Error::Io { .. }) => Ok(damaged.next()),
            after => after,
        }
    }
}
