//! Implements [`Engine`] for a log in PostgreSQL.

mod block_rows;
mod reader;
mod retention;
mod rewrite;
mod writer;

use std::{ops::Range, sync::Mutex};

use proglog::{
    AppendOptions, Durability, GapCause, NewRecord, Offset, Options, ProducerLast, Record,
    Retention,
    format::{Frame, Frames},
    maintain::{Compacted, Compaction},
    report::{Location, Report, SegmentSummary},
};
use proglog_engine::{
    Engine, Error, ErrorKind, Mode, Result, Subscription,
    blocks::{Following, frames_from, gap_until, locate},
    gap_error,
    joined::{JoinedLog, Rewritable},
    lock,
};

pub(crate) use self::writer::check_size;
use self::{reader::Seen, writer::Writer};
use crate::{home::PostgresHome, lookup::Found};

pub(crate) struct PostgresLog {
    pub(crate) home: PostgresHome,
    pub(crate) id: u64,
    pub(crate) options: Options,
    /// Whether a joined server writes the log and handles lost races. If not, changes are unbuffered and retried here.
    is_joined: bool,
    /// The writer, or the error that writes return if the log is read-only or closed. Lock it before `seen`.
    writer: Mutex<Result<Writer>>,
    seen: Mutex<Seen>,
}

impl PostgresLog {
    pub(crate) fn new(home: PostgresHome, found: Found, mode: Mode, options: Options) -> Self {
        let writer = match mode {
            Mode::Write => Ok(Writer::new(found.head)),
            Mode::Read => Err(proglog::Error::ReadOnly.into()),
        };
        Self {
            is_joined: home.is_joined() && mode == Mode::Write,
            home,
            id: found.head.id,
            options,
            writer: Mutex::new(writer),
            seen: Mutex::new(Seen::new(found)),
        }
    }

    /// Fails if the log is read-only or closed.
    pub(crate) fn check_writable(&self) -> Result<()> {
        self.with_writer(|_| Ok(()))
    }
}

impl Engine for PostgresLog {
    fn append_batch_with(
        &self,
        records: &[NewRecord<'_>],
        options: AppendOptions,
    ) -> Result<Range<Offset>> {
        let may_buffer = options.durability == Some(Durability::Buffered);
        self.change(may_buffer, |writer| writer.append(self, records, options))
    }

    fn append_frames(&self, frames: Frames) -> Result<()> {
        self.change(false, |writer| {
            writer.buffer(self, frames.clone().checked_from(writer.next())?)
        })
    }

    fn skip_to_because(&self, next: Offset, cause: GapCause) -> Result<()> {
        self.change(false, |writer| {
            writer.buffer(self, gap_until(writer.next(), next, cause)?)
        })
    }

    fn producer_last(&self, id: &[u8]) -> Result<Option<ProducerLast>> {
        let mut writer = lock(&self.writer);
        let mut unused = None;
        let known = writer.as_mut().map_or(&mut unused, |it| &mut it.producers);
        Ok(self.producers(known, self.head())?.producer_last(id)?)
    }

    fn read(&self, offset: Offset) -> Result<Record> {
        match &frames_from(&self.frames_around(offset)?, offset)[0] {
            Frame::Record(record) => Ok(record.clone()),
            Frame::Gap(gap) => Err(gap_error(*gap, offset)),
        }
    }

    fn read_batch(&self, from: Offset, bytes_max: usize) -> Result<Frames> {
        self.batch(from, bytes_max)
    }

    fn subscribe(&self, from: Offset) -> Box<dyn Subscription + Send + '_> {
        let ask = || self.refresh_once().map(|()| !self.is_joined);
        Box::new(Following::new(self, &self.home, ask, from))
    }

    fn first_since(&self, timestamp_ms: u64) -> Result<Offset> {
        self.search_time(timestamp_ms)
    }

    fn truncate_before(&self, offset: Offset) -> Result<()> {
        self.remove_before(offset)
    }

    fn truncate_after(&self, offset: Offset) -> Result<()> {
        self.cut(offset.next())
    }

    fn reset(&self) -> Result<()> {
        self.clear()
    }

    fn compact(&self, compaction: &Compaction) -> Result<Compacted> {
        self.compact_if(compaction, Offset(u64::MAX), &|| Ok(()))
    }

    fn redact(&self, offset: Offset) -> Result<bool> {
        self.redact_if(offset, &|| Ok(()))
    }

    fn verify(&self) -> Result<Report> {
        let message =
            "cannot verify a log in PostgreSQL; `proglog export` reads and checks every record";
        Err(Error::new(ErrorKind::Unsupported, message))
    }

    fn enforce_retention(&self) -> Result<()> {
        self.enforce_retention_with(&self.options.retention, None)
    }

    fn enforce_retention_with(&self, retention: &Retention, now_ms: Option<u64>) -> Result<()> {
        self.fetch_head()?;
        self.remove_before(self.first_retained(retention, now_ms)?)
    }

    fn retained_from(&self, retention: &Retention, now_ms: Option<u64>) -> Result<Offset> {
        self.first_retained(retention, now_ms)
    }

    fn lowest_offset(&self) -> Result<Offset> {
        Ok(self.head().lowest)
    }

    fn next_offset(&self) -> Result<Offset> {
        let seen = lock(&self.seen);
        Ok(seen.buffered_next.unwrap_or(seen.head.next))
    }

    fn durable_offset(&self) -> Result<Offset> {
        Ok(self.head().next)
    }

    fn sync(&self) -> Result<()> {
        self.with_writer(|writer| writer.flush(self))
    }

    fn check(&self) -> Option<Result<()>> {
        // Skip the refresh on a stream's first check, which directly follows opening: the head was just read.
        let is_new = std::mem::take(&mut lock(&self.seen).is_new) && self.home.is_stream();
        Some(
            self.check_writable()
                .and_then(|()| if is_new { Ok(()) } else { self.check_head() }),
        )
    }

    fn memory_bytes(&self) -> u64 {
        lock(&self.seen).memory_bytes()
    }

    fn generation(&self) -> u64 {
        lock(&self.seen).generation
    }

    fn joined(&self) -> Option<&dyn JoinedLog> {
        self.is_joined.then_some(self)
    }

    /// Returns an empty report: PostgreSQL recovers its tables itself.
    fn recovery_report(&self) -> Result<Report> {
        Ok(Report::default())
    }

    /// Returns the whole log as one segment.
    fn segments(&self) -> Result<Vec<SegmentSummary>> {
        let head = self.head();
        Ok(vec![SegmentSummary::new(
            head.lowest,
            head.next,
            head.bytes,
        )])
    }

    fn locate(&self, offset: Offset) -> Result<Location> {
        Ok(locate(&self.frames_around(offset)?, offset))
    }

    fn refresh(&self) -> Result<()> {
        self.fetch_head().map(drop)
    }

    fn close(self: Box<Self>) -> Result<()> {
        self.close_anyway()
    }

    fn close_anyway(&self) -> Result<()> {
        let closed = Err(proglog::Error::Closed.into());
        let Ok(mut writer) = std::mem::replace(&mut *lock(&self.writer), closed) else {
            return Ok(());
        };
        // Send the waiting notices now, because the program may be about to exit.
        if !self.is_joined {
            self.home.database.notices.send();
        }
        writer.close(self)
    }
}

impl Drop for PostgresLog {
    fn drop(&mut self) {
        // Ignore errors: callers who need them use `close`.
        let _ = self.close_anyway();
    }
}
