//! Implements [`Engine`] for a log in the database. What the runs never ask for fails as unsupported.

use std::{
    any::Any,
    ops::Range,
    sync::{
        Arc, Mutex, MutexGuard,
        atomic::{AtomicBool, Ordering::SeqCst},
    },
    time::Duration,
};

use proglog::{
    AppendOptions, Durability, GapCause, NewRecord, Offset, Options, ProducerLast, Record,
    Retention,
    embed::Sequencer,
    format::{Frame, Frames},
    maintain::{Compacted, Compaction},
    report::{Location, Report, SegmentSummary},
};
use proglog_engine::{
    Subscription,
    blocks::{Following, gap_until, locate},
    copy::joined,
    gap_error,
    joined::{Edition, JoinedLog, Mark, Precondition, Rewritable, Tip, lost_race},
    numbers::{Cut, FilesVersion, LogId, LogVersion, Reloads, Rewrite},
};

use super::{database::Row, home::MemoryHome, writer::Writer};
use crate::{Engine, Error, ErrorKind, Result, lock};

pub(super) struct MemoryLog {
    home: MemoryHome,
    options: Options,
    writer: Mutex<Writer>,
    /// True until the first [`Engine::check`], which then needs no statement.
    is_new: AtomicBool,
}

impl MemoryLog {
    pub(super) fn new(home: MemoryHome, row: Row, options: Options) -> Self {
        Self {
            writer: Mutex::new(Writer::new(Arc::clone(&home.connection), row)),
            home,
            options,
            is_new: AtomicBool::new(true),
        }
    }

    fn writer(&self) -> MutexGuard<'_, Writer> {
        lock(&self.writer)
    }

    /// Returns the frames from `offset` to the end that this server has caught up with.
    fn frames_from(&self, offset: Offset) -> Result<Vec<Frame>> {
        let check = |writer: &Writer| match writer.has_same_history() {
            true => check_range(offset, writer.lowest..writer.head.next()),
            false => Err(lost_race()),
        };
        let writer = &mut *self.writer();
        check(writer)?;
        if !self.home.connection.caches_frames {
            writer.fetch("read")?;
            check(writer)?;
        }
        let row = &writer.latest;
        let frames = row.frames.iter().take(row.index(writer.head.next()));
        Ok((frames.skip(row.index(offset)).map(|it| it.0.clone())).collect())
    }
}

impl Engine for MemoryLog {
    fn append_batch_with(
        &self,
        records: &[NewRecord<'_>],
        options: AppendOptions,
    ) -> Result<Range<Offset>> {
        let (writer, sequencer) = (&mut *self.writer(), Sequencer::new(self.options.clone()));
        let (offsets, frames) = sequencer.encode(records, options, writer.next(), 0)?;
        writer.buffer(frames.checked_from(offsets.start)?)?;
        if options.durability != Some(Durability::Buffered) {
            writer.flush()?;
        }
        Ok(offsets)
    }

    fn append_frames(&self, frames: Frames) -> Result<()> {
        let writer = &mut *self.writer();
        writer.buffer(frames.checked_from(writer.next())?)?;
        writer.flush()
    }

    fn read(&self, offset: Offset) -> Result<Record> {
        match self.frames_from(offset)?.swap_remove(0) {
            Frame::Record(record) => Ok(record),
            Frame::Gap(gap) => Err(gap_error(gap, offset)),
        }
    }

    fn read_batch(&self, from: Offset, bytes_max: usize) -> Result<Frames> {
        let (mut batch, mut bytes) = (Vec::new(), 0);
        if from != self.published() {
            let frames = self.frames_from(from)?.into_iter();
            for frame in frames.skip_while(|it| matches!(it, Frame::Gap(_))) {
                bytes += frame.bytes().len();
                batch.extend((batch.is_empty() || bytes <= bytes_max).then_some(frame));
            }
        }
        Ok(Frames::new(joined(&batch)))
    }

    fn locate(&self, offset: Offset) -> Result<Location> {
        Ok(locate(&self.frames_from(offset)?, offset))
    }

    fn subscribe(&self, from: Offset) -> Box<dyn Subscription + Send + '_> {
        let ask = || self.refresh().map(|()| false);
        Box::new(Following::new(self, &self.home, ask, from))
    }

    fn truncate_before(&self, offset: Offset) -> Result<()> {
        if offset <= self.lowest_offset()? {
            return Ok(());
        }
        self.writer().rewrite(|row| {
            check_range(offset, Offset(0)..row.next().next())?;
            let count = row.index(offset);
            Arc::make_mut(&mut row.frames).drain(..count);
            row.lowest = row.lowest.max(offset);
            Ok(())
        })
    }

    fn truncate_after(&self, offset: Offset) -> Result<()> {
        if offset.next() >= self.published() {
            return Ok(());
        }
        self.writer().rewrite(|row| {
            check_range(offset.next(), row.lowest..row.next())?;
            let count = row.index(offset.next());
            Arc::make_mut(&mut row.frames).truncate(count);
            row.edition.cut = Cut(fastrand::u64(1..));
            begin_edition(row);
            Ok(())
        })
    }

    fn lowest_offset(&self) -> Result<Offset> {
        Ok(self.writer().lowest)
    }

    fn next_offset(&self) -> Result<Offset> {
        Ok(self.writer().next())
    }

    fn durable_offset(&self) -> Result<Offset> {
        Ok(self.published())
    }

    fn segments(&self) -> Result<Vec<SegmentSummary>> {
        let Writer { lowest, head, .. } = &*self.writer();
        let whole = SegmentSummary::new(*lowest, head.next(), head.bytes());
        Ok(vec![whole])
    }

    fn sync(&self) -> Result<()> {
        self.writer().flush()
    }

    fn refresh(&self) -> Result<()> {
        self.writer().fetch("look").map(drop)
    }

    fn check(&self) -> Option<Result<()>> {
        let is_new = self.is_new.swap(false, SeqCst);
        Some(if is_new { Ok(()) } else { self.refresh() })
    }

    fn generation(&self) -> u64 {
        self.writer().generation
    }

    fn joined(&self) -> Option<&dyn JoinedLog> {
        Some(self)
    }

    fn close(self: Box<Self>) -> Result<()> {
        self.close_anyway()
    }

    fn close_anyway(&self) -> Result<()> {
        self.writer().has_lost = false;
        self.sync()
    }

    fn recovery_report(&self) -> Result<Report> {
        Ok(Report::default())
    }

    fn producer_last(&self, _: &[u8]) -> Result<Option<ProducerLast>> {
        unsupported()
    }

    fn reset(&self) -> Result<()> {
        unsupported()
    }

    fn skip_to_because(&self, _: Offset, _: GapCause) -> Result<()> {
        unsupported()
    }

    fn compact(&self, _: &Compaction) -> Result<Compacted> {
        unsupported()
    }

    fn enforce_retention(&self) -> Result<()> {
        unsupported()
    }

    fn enforce_retention_with(&self, _: &Retention, _: Option<u64>) -> Result<()> {
        unsupported()
    }

    fn verify(&self) -> Result<Report> {
        unsupported()
    }
}

impl JoinedLog for MemoryLog {
    fn identity(&self) -> LogId {
        LogId(self.writer().head.id)
    }

    fn look(&self) -> Result<Tip> {
        let writer = &mut *self.writer();
        let (now_ms, row) = (writer.fetch("look")?, &writer.latest);
        Ok(Tip {
            lowest: row.lowest,
            next: row.next(),
            version: LogVersion(row.version),
            idle: Duration::from_millis(now_ms - row.used_ms),
            now_ms,
            reloads: Reloads(row.reloads ^ (row.edition.era.0 & 0xffff) as u16),
            has_ended: row.has_ended,
            edition: row.edition,
        })
    }

    fn published(&self) -> Offset {
        self.writer().head.next()
    }

    fn catch_up(&self) -> Result<bool> {
        let writer = &mut *self.writer();
        writer.catch_up().map(|()| writer.head.has_ended)
    }

    fn begin_turn(&self) {
        self.writer().is_confirmed = false;
    }

    fn can_send(&self) -> bool {
        let (writer, stamp) = (self.writer(), |it: &Row| (it.edition.era, it.version));
        writer.can_send() && stamp(&writer.head) == stamp(&writer.latest)
    }

    fn send_all(&self, logs: &[&dyn JoinedLog]) -> bool {
        let mut are_known = true;
        for &log in logs {
            let mut writer = (log as &dyn Any).downcast_ref::<Self>().unwrap().writer();
            let mark = (!writer.buffered.is_empty()).then_some(Mark::Use);
            are_known &= !writer.can_send() || writer.send(mark);
        }
        are_known
    }

    fn confirm(&self) -> Result<()> {
        let writer = &mut *self.writer();
        writer.flush()?;
        match writer.is_confirmed {
            true => Ok(()),
            false => writer.store(None),
        }
    }

    /// Does nothing, because no writer reserves a log here.
    fn end_turn(&self) {}

    fn mark(&self, mark: Mark, version: Option<LogVersion>) -> Result<()> {
        let writer = &mut *self.writer();
        writer.flush()?;
        match version.is_none_or(|it| it == LogVersion(writer.head.version)) {
            true => writer.store(Some(mark)),
            false => Err(lost_race()),
        }
    }

    fn erase(&self) -> Result<()> {
        unsupported()
    }

    fn rewritable(&self) -> Option<&dyn Rewritable> {
        Some(self)
    }
}

impl Rewritable for MemoryLog {
    fn edition(&self) -> Edition {
        self.writer().head.edition
    }

    fn redact_if(&self, offset: Offset, precondition: Precondition<'_>) -> Result<bool> {
        self.read(offset)?;
        precondition()?;
        let gap = gap_until(offset, offset.next(), GapCause::Redacted)?.remove(0);
        self.writer().rewrite(|row| {
            check_range(offset, row.lowest..row.next())?;
            let index = row.index(offset);
            if let Frame::Gap(gap) = row.frames[index].0 {
                return Err(gap_error(gap, offset));
            }
            Arc::make_mut(&mut row.frames)[index].0 = gap;
            begin_edition(row);
            Ok(())
        })?;
        Ok(true)
    }

    fn compact_if(&self, _: &Compaction, _: Offset, _: Precondition<'_>) -> Result<Compacted> {
        unsupported()
    }

    fn remove_file_if(&self, file: &str, FilesVersion(version): FilesVersion) -> Result<()> {
        self.home.replace_if(file, None, version)
    }
}

fn begin_edition(row: &mut Row) {
    row.edition.rewrite = Rewrite(fastrand::u64(1..));
    row.version += 1;
    row.reloads += 1;
    row.files_version += 1;
}

fn check_range(offset: Offset, offsets: Range<Offset>) -> Result<()> {
    let error = proglog::Error::OffsetOutOfRange {
        offset,
        lowest: offsets.start,
        next: offsets.end,
    };
    (offsets.contains(&offset).then_some(())).ok_or_else(|| error.into())
}

fn unsupported<T>() -> Result<T> {
    let message = "the storage in memory cannot do this";
    Err(Error::new(ErrorKind::Unsupported, message))
}
