//! The read loop shared by all protocols. Finds the start offset, reads up to the visible end, and waits for new
//! records or free memory.

use std::{
    ops::Range,
    sync::{Arc, atomic::Ordering::SeqCst},
    time::Duration,
};

use axum::body::Bytes;
use proglog::{Frame, Offset, Record};
use tokio::{
    sync::watch,
    time::{sleep, timeout},
};

use super::{Bounds, Cursor, ServedLog, View};
use crate::{
    Engine, Error, ErrorKind, Outcome, Result, ServerError, blocking,
    budget::{BUDGET, Charged, Share},
    metrics::{Counted, METRICS},
};

/// How often to poll for records that the embedding program has appended directly to the engine.
const POLL_EVERY: Duration = Duration::from_millis(50);

/// A request for records.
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
    /// The largest `bytes_max`.
    pub(crate) const BYTES_MAX: usize = 1 << 20;
}

/// Where a read begins.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Start {
    Beginning,
    End,
    At(Cursor),
    /// The first record with this timestamp or a later one.
    Since(u64),
    /// This many offsets before the end.
    Last(u64),
    /// The position of a named reader.
    Reader(String),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Scope {
    /// Only the record at the start offset. The read fails if that offset has no record.
    OneRecord,
    Records,
    /// The messages of a stream: all records except a final record that only marks the closure.
    Messages,
}

/// The result of a read.
pub(crate) struct Chunk {
    /// Empty once the chunk is rendered.
    pub(crate) frames: Vec<Frame>,
    pub(crate) is_empty: bool,
    pub(crate) from: Offset,
    /// Where the next read begins.
    pub(crate) next: Cursor,
    /// The number of offsets that were removed before the named reader read them.
    pub(crate) skipped: u64,
    pub(crate) bounds: Bounds,
}

impl Chunk {
    pub(crate) fn records(&self) -> impl Iterator<Item = &Record> {
        self.frames.iter().filter_map(|frame| match frame {
            Frame::Record(record) => Some(record),
            Frame::Gap(_) => None,
        })
    }

    pub(crate) fn is_at_end(&self) -> bool {
        self.next.offset >= self.bounds.end()
    }

    /// Returns whether the reader has reached the end of a closed stream.
    pub(crate) fn is_last(&self) -> bool {
        self.is_at_end() && self.bounds.closed_at.is_some()
    }

    fn empty(from: Offset, bounds: Bounds) -> Self {
        let next = bounds.lives.cursor(from);
        Self {
            frames: Vec::new(),
            is_empty: true,
            from,
            next,
            skipped: 0,
            bounds,
        }
    }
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
        mut read: Read,
        stopping: &watch::Receiver<bool>,
        render: impl Fn(&Chunk) -> Outcome<Vec<u8>> + Clone + Send + 'static,
    ) -> Outcome<(Chunk, Bytes)> {
        let _in_use = self.in_use();
        let (mut reserved, mut skipped) = (None, 0);
        loop {
            let (request, render, share) = (read.clone(), render.clone(), reserved.take());
            let (mut chunk, body) = match self.empty_at_end(&read) {
                Some(chunk) => rendered(chunk, render, share)?,
                None => {
                    self.call(move |log| rendered(log.read_chunk(&request)?, render, share))
                        .await?
                }
            };
            let has_ended = read.scope == Scope::Messages && chunk.is_last();
            match body {
                _ if chunk.is_empty && !has_ended && !read.wait.is_zero() => {
                    // Resume from `chunk.from`, not `chunk.next`. If the log were truncated inside the gap between the
                    // two, `chunk.next` would be rejected even though the reader's position is still valid.
                    let from = chunk.bounds.lives.cursor(chunk.from);
                    (read.start, skipped) = (Start::At(from), chunk.skipped);
                    self.wait(&chunk.bounds, read.wait, stopping.clone()).await;
                    read.wait = Duration::ZERO;
                }
                Ok(body) => {
                    chunk.skipped += skipped;
                    return Ok((chunk, body));
                }
                // Wait for memory, then read again. That is cheaper than holding the records during the wait.
                Err(bytes) => reserved = Some(BUDGET.responses(bytes).take(bytes).await?),
            }
        }
    }

    /// Returns an empty chunk if the read starts at the end of a stream. Needs no blocking thread and no open log.
    fn empty_at_end(&self, read: &Read) -> Option<Chunk> {
        let bounds = self
            .known_bounds()
            .filter(|it| !it.is_deleted && read.scope != Scope::OneRecord)?;
        let end = read.scope.end(&bounds);
        let is_at_end = match read.start {
            Start::End => true,
            Start::At(cursor) => cursor.offset == end && bounds.lives.has(cursor),
            _ => false,
        };
        is_at_end.then(|| Chunk::empty(end, bounds))
    }

    /// Reads a chunk without waiting for new records. A chunk never mixes records from before and after a truncation.
    pub(crate) fn read_chunk(&self, read: &Read) -> Outcome<Chunk> {
        loop {
            let chunk = self.inspect(|engine, mut bounds| {
                let (cuts, lowest) = (bounds.cuts, engine.lowest_offset()?);
                bounds.lowest = lowest;
                let chunk = self.try_read(engine, read, bounds);
                // Retry if retention removed the first records during the read.
                let is_outrun = chunk.is_err() && engine.lowest_offset()? > lowest;
                Ok((!is_outrun && self.view.borrow().bounds.cuts == cuts).then_some(chunk))
            })?;
            if let Some(chunk) = chunk {
                return chunk;
            }
        }
    }

    fn try_read(&self, engine: &dyn Engine, read: &Read, bounds: Bounds) -> Outcome<Chunk> {
        if bounds.is_deleted {
            return Err(ServerError::NoSuchStream);
        }
        let end = read.scope.end(&bounds);
        let offsets = bounds.lowest.min(end)..end;
        let mut skipped = 0;
        let from = match &read.start {
            Start::Beginning => offsets.start,
            Start::End => end,
            Start::At(cursor) if !bounds.lives.has(*cursor) => {
                return Err(ServerError::UnknownOffset { offsets });
            }
            Start::At(cursor) => cursor.offset,
            Start::Since(ms) => engine.first_since(*ms)?.min(end),
            Start::Last(count) => Offset(bounds.end().0.saturating_sub(*count)).max(offsets.start),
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
                    let error = proglog::Error::OffsetOutOfRange {
                        offset: from,
                        lowest: offsets.start,
                        next: end,
                    }
                    .into();
                    ServerError::NoSuchRecord { error, offsets }
                }
            });
        }
        let frames = match read.scope {
            Scope::OneRecord => engine
                .read(from)
                .map(|record| (vec![Frame::Record(record)], from.next())),
            _ => read_frames(engine, from..end, read.bytes_max),
        };
        let (frames, next) = match frames {
            Err(error) if error.kind() == ErrorKind::Corrupt => {
                let offset = past_gaps(engine, from);
                if self.reported_damage.swap(offset.0, SeqCst) != offset.0 {
                    METRICS.report_damage(&self.label, &error);
                }
                let next = bounds.lives.cursor(offset.next().min(end));
                return Err(ServerError::Damaged { error, next });
            }
            frames => frames?,
        };
        let next = bounds.lives.cursor(next);
        Ok(Chunk {
            is_empty: frames.is_empty(),
            frames,
            from,
            next,
            skipped,
            bounds,
        })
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

    /// Waits until the log grows beyond `seen`, is truncated or is deleted.
    async fn wait(
        self: &Arc<Self>,
        seen: &Bounds,
        wait: Duration,
        mut stopping: watch::Receiver<bool>,
    ) {
        let _waiting = Counted::new(&METRICS.readers_waiting);
        let mut view = self.view.subscribe();
        if self.is_shared && !self.is_polled.swap(true, SeqCst) {
            tokio::spawn(Arc::clone(self).poll());
        }
        let has_changed = |View { bounds, .. }: &View| {
            bounds.next > seen.next || bounds.cuts != seen.cuts || bounds.is_deleted
        };
        let changed = async {
            tokio::select! {
                biased;
                _ = view.wait_for(has_changed) => {}
                Ok(_) = stopping.wait_for(|stopping| *stopping) => {}
            }
        };
        // Ignore the timeout: the caller reads again in either case.
        let _ = timeout(wait, changed).await;
    }

    /// Polls a shared engine for new records and publishes its end, for as long as any request is waiting.
    async fn poll(self: Arc<Self>) {
        loop {
            sleep(POLL_EVERY).await;
            let log = Arc::clone(&self);
            // Ignore errors: the requests report them when they read again.
            let _ = blocking::spawn(move || log.publish(&crate::lock(&log.writer))).await;
            self.is_polled.store(false, SeqCst);
            if self.waiting() == 0 || self.is_polled.swap(true, SeqCst) {
                return;
            }
        }
    }
}

/// Renders a chunk, and charges the result to the `reserved` memory or to memory that is free now. If neither is
/// enough, returns the number of bytes that the caller must wait for.
fn rendered(
    mut chunk: Chunk,
    render: impl Fn(&Chunk) -> Outcome<Vec<u8>>,
    reserved: Option<Share>,
) -> Outcome<(Chunk, Result<Bytes, usize>)> {
    let mut body = render(&chunk)?;
    chunk.frames = Vec::new();
    body.shrink_to_fit();
    let (bytes, pool) = (body.len(), BUDGET.responses(body.len()));
    let reserved = reserved.filter(|share| share.num_permits() >= bytes.min(pool.size));
    let share = reserved.or_else(|| pool.try_take(bytes)).ok_or(bytes);
    Ok((
        chunk,
        share.map(|share| Bytes::from_owner(Charged(body, Some(share)))),
    ))
}

/// Returns the first frames in a range of offsets, and the offset after them. Stops before a damaged record, and fails
/// only if the very first record is damaged.
fn read_frames(
    engine: &dyn Engine,
    offsets: Range<Offset>,
    bytes_max: usize,
) -> Result<(Vec<Frame>, Offset)> {
    let (mut frames, mut next, mut bytes) = (Vec::new(), offsets.start, 0);
    // An engine's read stops at the end of a segment, so keep reading until `bytes_max` is nearly reached.
    while next < offsets.end && (bytes == 0 || bytes < bytes_max - bytes_max / 8) {
        let mut batch = match engine.read_batch(next, bytes_max.saturating_sub(bytes)) {
            Ok(batch) if bytes == 0 || bytes + batch.as_bytes().len() <= bytes_max => batch,
            Err(error) if bytes == 0 => return Err(error),
            _ => break,
        };
        if batch.is_empty() {
            // All records up to the end were removed.
            return Ok((frames, offsets.end.min(engine.next_offset()?).max(next)));
        }
        bytes += batch.as_bytes().len();
        while let Some(frame) = batch.next_frame() {
            let frame = frame.map_err(|reason| proglog_engine::scan::damaged(next, reason))?;
            if frame.offsets().start >= offsets.end {
                return Ok((frames, offsets.end));
            }
            next = frame.offsets().end.min(offsets.end);
            frames.push(frame);
        }
    }
    Ok((frames, next))
}

/// Returns the first offset at or after `offset` that is not in a gap.
fn past_gaps(engine: &dyn Engine, mut offset: Offset) -> Offset {
    while let Some(gap) = engine.locate(offset).ok().and_then(|it| it.gap) {
        offset = gap.next().max(offset.next());
    }
    offset
}

/// Calls `visit` for each undamaged record in a range of offsets. Returns the error of the first damaged record, if
/// any.
pub(crate) fn sound_records(
    engine: &dyn Engine,
    offsets: Range<Offset>,
    mut visit: impl FnMut(&Record),
) -> Result<Option<Error>> {
    let (mut next, end) = (
        offsets.start.max(engine.lowest_offset()?),
        offsets.end.min(engine.next_offset()?),
    );
    let mut damage = None;
    while next < end {
        next = match read_frames(engine, next..end, Read::BYTES_MAX) {
            Ok((frames, after)) => {
                for frame in &frames {
                    if let Frame::Record(record) = frame {
                        visit(record);
                    }
                }
                after.max(next.next())
            }
            Err(error) if error.kind() == ErrorKind::Corrupt => {
                damage.get_or_insert(error);
                past_gaps(engine, next).next()
            }
            Err(error) => return Err(error),
        };
    }
    Ok(damage)
}
