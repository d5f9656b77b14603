//! The read shared by all protocols. Finds the start offset, reads up to the visible end, and waits for new records or
//! free memory.

use std::{
    ops::Range,
    pin::{Pin, pin},
    sync::{Arc, atomic::Ordering::SeqCst},
    time::Duration,
};

use axum::body::Bytes;
use proglog::Offset;
use proglog_engine::joined::{Tip, lost_race};
use tokio::{
    sync::watch,
    time::{Sleep, sleep},
};

use super::{
    Bounds, Chunk, Cursor, Format, ServedLog,
    body::{LARGE_BYTES, charge},
    chunk::Rendering,
    edition_of,
    writer::out_of_range,
};
use crate::{
    Engine, Error, ErrorKind, Outcome, ServerError, budget::BUDGET, metrics::METRICS,
    sound::past_gaps,
};

/// A chunk of up to this size is rendered from memory without a blocking thread.
const INLINE_BYTES: usize = 64 << 10;
/// The fewest records for which a read is shared with other readers. Sharing costs a task.
const SHARED_RECORDS_MIN: u64 = 16;

#[derive(Clone)]
pub(crate) struct Read {
    pub(crate) start: Start,
    pub(crate) scope: Scope,
    /// The maximum total size of the frames to read. The first frame is returned even if it is larger.
    pub(crate) bytes_max: usize,
    /// How long to wait at the end of the log.
    pub(crate) wait: Duration,
}

impl Read {
    /// The usual `bytes_max`. A larger read reserves its memory before it begins.
    pub(crate) const BYTES_MAX: usize = LARGE_BYTES;

    /// Returns whether the read can use the in-memory tail, instead of needing all records in the engine.
    fn can_use_tail(&self) -> bool {
        self.scope != Scope::OneRecord && !matches!(self.start, Start::Since(_))
    }

    /// Returns whether a live reader has nothing to receive from this chunk, and more may follow.
    pub(super) fn must_wait_after(&self, chunk: &Chunk) -> bool {
        chunk.is_empty && !(self.scope == Scope::Messages && chunk.is_last())
    }
}

/// Where a read begins.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Start {
    Beginning,
    End,
    At(Cursor),
    /// The first record with this timestamp or a later one.
    Since(u64),
    /// This many records or messages before the end. A record that only closes the stream does not count.
    Last(u64),
    /// The position of a named reader.
    Reader(String),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Scope {
    /// Only the record at the start offset. The read fails if that offset has no record.
    OneRecord,
    Records,
    /// The messages of a stream: all records except a final record that only marks the closure.
    Messages,
}

impl Scope {
    fn end(self, bounds: &Bounds) -> Offset {
        match self {
            Self::Messages => bounds.end(),
            Self::OneRecord | Self::Records => bounds.next,
        }
    }
}

impl ServedLog {
    /// Reads a chunk and renders it. The rendered bytes count against the memory budget until they are dropped. Waiting
    /// for records blocks no thread, and ends early when `stopping` becomes true.
    pub(crate) async fn read(
        self: &Arc<Self>,
        read: Read,
        stopping: &watch::Receiver<bool>,
        format: impl Format,
    ) -> Outcome<(Chunk, Bytes)> {
        let _in_use = self.in_use();
        if read.wait.is_zero() {
            if let Some((from, next)) = self.far_behind(&read)
                && let shared =
                    self.read_shared(&read, from, next, stopping, format, None::<Pin<&mut Sleep>>)
                && let Some(chunk) = Box::pin(shared).await
            {
                return Ok(chunk);
            }
            return self.read_now(&read, format).await;
        }
        let (_waiting, timer) = (self.begin_waiting(), pin!(sleep(read.wait)));
        self.read_live(read, stopping, format, timer).await
    }

    /// Returns a message read's start and the log's end, if they are far enough apart to make sharing worthwhile.
    fn far_behind(&self, read: &Read) -> Option<(Cursor, Offset)> {
        let bounds = self
            .known_bounds()
            .filter(|_| read.scope == Scope::Messages)?;
        let from = match read.start {
            Start::Beginning => bounds.lives.cursor(bounds.lowest),
            Start::At(from) => from,
            _ => return None,
        };
        (bounds.next.0.saturating_sub(from.offset.0) >= SHARED_RECORDS_MIN)
            .then_some((from, bounds.next))
    }

    /// Like [`ServedLog::read`], but waits until `timer` fires, so that a live reader can reuse one timer for many
    /// chunks. The caller must hold the guards from [`ServedLog::in_use`] and [`ServedLog::begin_waiting`].
    pub(crate) async fn read_live(
        self: &Arc<Self>,
        mut read: Read,
        stopping: &watch::Receiver<bool>,
        format: impl Format,
        timer: Pin<&mut impl Future<Output = ()>>,
    ) -> Outcome<(Chunk, Bytes)> {
        let (from, next_min, skipped) = match (&read.start, self.known_bounds()) {
            (Start::At(from), Some(bounds)) => (*from, bounds.next, 0),
            _ => {
                let (chunk, body) = self.read_now(&read, format).await?;
                if !read.must_wait_after(&chunk) {
                    return Ok((chunk, body));
                }
                // Resume from `chunk.from`, not `chunk.next`. If the log were truncated inside the gap between the
                // two, `chunk.next` would be rejected even though the reader's position is still valid.
                let from = chunk.bounds.lives.cursor(chunk.from);
                (from, chunk.bounds.next, chunk.skipped)
            }
        };
        read.start = Start::At(from);
        let shared = self.read_shared(&read, from, next_min, stopping, format, Some(timer));
        let (chunk, body) = match shared.await {
            Some(shared) => shared,
            None => self.read_now(&read, format).await?,
        };
        Ok((Chunk { skipped, ..chunk }, body))
    }

    /// Reads and renders a chunk without waiting for new records.
    pub(super) async fn read_now(
        self: &Arc<Self>,
        read: &Read,
        format: impl Format,
    ) -> Outcome<(Chunk, Bytes)> {
        let mut reserved = None;
        if read.bytes_max > Read::BYTES_MAX
            && let bytes = Box::pin(self.bounds()).await?.chunk_bytes(read.bytes_max)
            && bytes > Read::BYTES_MAX
        {
            reserved = Some(BUDGET.responses(bytes).take(bytes).await?);
        }
        loop {
            let share = reserved.take();
            let charged = |(chunk, body)| (chunk, charge(body, share));
            let (chunk, body) = match self.bounds_if_at_end(read) {
                Some(bounds) => {
                    let end = read.scope.end(&bounds);
                    charged(Rendering::new(format, bounds, end..end, 0).finish(0)?)
                }
                None if let Some(chunk) = self.read_tail(read, format, INLINE_BYTES) => {
                    charged(chunk?)
                }
                None => {
                    let read = read.clone();
                    self.call(move |log| log.read_chunk(&read, format).map(charged))
                        .await?
                }
            };
            match body {
                Ok(body) => return Ok((chunk, body)),
                // Wait for memory, then read again. That is cheaper than holding the records during the wait.
                Err(bytes) => reserved = Some(BUDGET.responses(bytes).take(bytes).await?),
            }
        }
    }

    /// Returns the bounds if the read starts at the end of a stream. It then needs no blocking thread and no open log.
    fn bounds_if_at_end(&self, read: &Read) -> Option<Bounds> {
        let bounds = self
            .known_bounds()
            .filter(|it| !it.is_deleted && read.scope != Scope::OneRecord)?;
        let end = read.scope.end(&bounds);
        let is_at_end = match read.start {
            Start::End => true,
            Start::At(cursor) => cursor.offset == end && bounds.lives.has(cursor),
            _ => false,
        };
        is_at_end.then_some(bounds)
    }

    /// Reads and renders a chunk on this thread. A chunk never mixes records from before and after a truncation.
    pub(crate) fn read_chunk(&self, read: &Read, format: impl Format) -> Outcome<(Chunk, Vec<u8>)> {
        self.until_current(|| self.read_chunk_once(read, format))
    }

    fn read_chunk_once(&self, read: &Read, format: impl Format) -> Outcome<(Chunk, Vec<u8>)> {
        let read_from = |engine: &dyn Engine, mut bounds: Bounds, tail_start| {
            let mut chunk = self.try_read(engine, read, bounds.clone(), tail_start, format);
            // Retry if the first records were removed after the bounds were published. Ask the engine only after a
            // failure, because it may wait for a sync.
            while chunk.is_err()
                && let lowest = engine.lowest_offset()?
                && lowest > bounds.lowest
            {
                bounds.lowest = lowest;
                chunk = self.try_read(engine, read, bounds.clone(), tail_start, format);
            }
            // Records that vanished after the last confirmation may have been erased by another server's deletion. A
            // read without a cursor would silently skip them.
            let is_confirmed = |tip: Tip| tip.lowest >= bounds.lowest && !tip.has_ended;
            if bounds.lowest > Offset(0)
                && !matches!(read.start, Start::At(_))
                && !self.aged_tip().is_some_and(is_confirmed)
            {
                self.confirm_now(false)?;
            }
            // Retry after another server's cut, which the engine sees before the view does.
            if edition_of(engine).history() != bounds.edition.history() {
                return Err(lost_race().into());
            }
            let now = &self.view.borrow().bounds;
            let is_current = (now.cuts, now.is_deleted) == (bounds.cuts, bounds.is_deleted);
            Ok(chunk.transpose().filter(|_| is_current))
        };
        loop {
            let is_journaled =
                read.can_use_tail() && self.load_to_read() && !self.view.borrow().tail.has_gap;
            if is_journaled && let Some(chunk) = self.read_tail(read, format, usize::MAX) {
                return chunk;
            }
            let chunk = match is_journaled.then(|| self.beside_tail(read_from)).flatten() {
                Some(chunk) => chunk,
                None => self
                    .inspect_anyway(|engine, bounds| read_from(engine, bounds, Offset(u64::MAX))),
            };
            if let Some(chunk) = chunk? {
                return chunk;
            }
        }
    }

    /// Reads a chunk from memory. Returns `None` unless it lies in the tail and has at most `bytes_max` bytes.
    fn read_tail(
        &self,
        read: &Read,
        format: impl Format,
        bytes_max: usize,
    ) -> Option<Outcome<(Chunk, Vec<u8>)>> {
        let may_take_long = matches!(read.start, Start::Reader(_) | Start::Last(_));
        if !read.can_use_tail() || may_take_long && bytes_max < usize::MAX {
            return None;
        }
        let bounds = self.known_bounds()?;
        let (offsets, skipped) = self.offsets_of(None, read, &bounds).ok()??;
        let view = self.view.borrow();
        if view.tail.start()? > offsets.start
            || view.bounds.cuts != bounds.cuts
            || view.tail.has_gap
        {
            return None;
        }
        let (frames, next) = view
            .tail
            .read(offsets.clone(), read.bytes_max.min(bytes_max));
        drop(view);
        if next < offsets.end && bytes_max < read.bytes_max {
            return None;
        }
        let mut chunk = Rendering::new(format, bounds, offsets, read.bytes_max);
        Some(
            chunk
                .add_frames(frames)
                .and_then(|()| chunk.finish(skipped)),
        )
    }

    /// Returns the offsets that a read may return, and the number of offsets that its named reader has missed. `files`
    /// and a result of `None` mean the same as in [`ServedLog::start_of_last`].
    fn offsets_of(
        &self,
        files: Option<(&dyn Engine, Offset)>,
        read: &Read,
        bounds: &Bounds,
    ) -> Outcome<Option<(Range<Offset>, u64)>> {
        if bounds.is_deleted {
            return Err(ServerError::NoSuchStream);
        }
        let end = read.scope.end(bounds);
        let offsets = bounds.lowest.min(end)..end;
        let mut skipped = 0;
        let from = match &read.start {
            Start::Beginning => offsets.start,
            Start::End => end,
            Start::At(cursor) if !bounds.lives.has(*cursor) => {
                return Err(ServerError::UnknownOffset { offsets });
            }
            Start::At(cursor) => cursor.offset,
            Start::Since(ms) => files.ok_or(ServerError::Bug)?.0.first_since(*ms)?.min(end),
            Start::Last(count) => match self.start_of_last(*count, read.scope, bounds, files)? {
                Some(first) => first.clamp(offsets.start, end),
                None => return Ok(None),
            },
            Start::Reader(name) => {
                let position = self
                    .readers
                    .get(name)?
                    .map_or(offsets.start, |it| it.offset);
                skipped = offsets.start.0.saturating_sub(position.0);
                position.clamp(offsets.start, end)
            }
        };
        if !offsets.contains(&from) && (from != end || read.scope == Scope::OneRecord) {
            return Err(match read.scope {
                Scope::Messages if from < offsets.start => ServerError::Removed { offsets },
                Scope::Messages => ServerError::UnknownOffset { offsets },
                Scope::OneRecord | Scope::Records => {
                    let error = out_of_range(from, offsets.start, end);
                    ServerError::NoSuchRecord { error, offsets }
                }
            });
        }
        Ok(Some((from..end, skipped)))
    }

    /// Reads the offsets below `tail_start` from the engine, and the rest from the tail. Returns `None` if a concurrent
    /// checkpoint has moved the needed records out of the tail.
    fn try_read(
        &self,
        engine: &dyn Engine,
        read: &Read,
        bounds: Bounds,
        tail_start: Offset,
        format: impl Format,
    ) -> Outcome<Option<(Chunk, Vec<u8>)>> {
        let offsets = self.offsets_of(Some((engine, tail_start)), read, &bounds)?;
        let Some((Range { start: from, end }, skipped)) = offsets else {
            return Ok(None);
        };
        let lives = Arc::clone(&bounds.lives);
        let mut chunk = Rendering::new(format, bounds, from..end, read.bytes_max);
        let added = match read.scope {
            Scope::OneRecord => (engine.read(from).map_err(ServerError::from))
                .and_then(|record| chunk.add_record(&record.as_borrowed())),
            Scope::Records | Scope::Messages => chunk.add_below(engine, tail_start),
        };
        if let Err(ServerError::Log(error)) = &added
            && error.kind() == ErrorKind::Corrupt
        {
            let offset = past_gaps(engine, from);
            if self.reported_damage.swap(offset.0, SeqCst) != offset.0 {
                METRICS.report_damage(&self.label, error);
            }
            let (error, next) = (error.clone(), lives.cursor(offset.next().min(end)));
            return Err(ServerError::Damaged { error, next });
        }
        added?;
        if let Some((offsets, room)) = chunk.wanted().filter(|(it, _)| it.start >= tail_start) {
            let view = self.view.borrow();
            if view.tail.start().is_none_or(|it| it > offsets.start) {
                return Ok(None);
            }
            let (frames, _) = view.tail.read(offsets, room);
            drop(view);
            chunk.add_frames(frames)?;
        }
        chunk.finish(skipped).map(Some)
    }

    /// Adds the log's range of visible offsets to an `OffsetOutOfRange` error.
    pub(crate) fn with_bounds(&self, error: Error, engine: &dyn Engine) -> ServerError {
        match (error.kind(), self.visible(engine)) {
            (ErrorKind::OffsetOutOfRange, Ok((lowest, next))) => ServerError::NoSuchRecord {
                error,
                offsets: lowest..next,
            },
            _ => error.into(),
        }
    }
}
