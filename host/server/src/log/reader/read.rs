//! The read shared by all protocols. Finds the start offset, reads up to the visible end, and waits for new records or
//! free memory.
//!
//! A protocol only supplies a `Format`.
//!
//! 1. The read takes the `View` that the last commit published: the visible end, the incarnations and the open engine.
//!    A read at a stream's known end needs no thread and no open log.
//! 2. It finds the start, checks the incarnation, and renders each record once it is verified. If a truncation began
//!    meanwhile, it starts again.
//! 3. The rendered bytes count toward the memory budget until they are sent. If no memory is free, the read drops them,
//!    waits and starts again. A read of more than 1 MiB reserves its memory first.
//!
//! Live readers of the same records share a *round* (`live.rs`), which waits for the next `View` and takes these steps
//! once for all of them.

use std::{
    pin::{Pin, pin},
    sync::Arc,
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
    Chunk, Format,
    body::{LARGE_BYTES, charge},
    chunk::Rendering,
};
use crate::{
    Engine, Outcome,
    limits::budget::BUDGET,
    log::{Bounds, Cursor, ServedLog, edition_of},
};

/// A chunk of up to this size is rendered from memory without a blocking thread.
const INLINE_BYTES: usize = 64 << 10;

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
    pub(super) fn can_use_tail(&self) -> bool {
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
    pub(super) fn end(self, bounds: &Bounds) -> Offset {
        match self {
            Self::Messages => bounds.end(),
            Self::OneRecord | Self::Records => bounds.next,
        }
    }
}

/// The reads of one request, from [`ServedLog::reading`].
pub(crate) struct Reading<'a, F> {
    pub(super) log: &'a Arc<ServedLog>,
    pub(super) stopping: &'a watch::Receiver<bool>,
    pub(super) format: F,
}

impl<'a, F: Format> Reading<'a, F> {
    pub(in crate::log) fn new(
        log: &'a Arc<ServedLog>,
        stopping: &'a watch::Receiver<bool>,
        format: F,
    ) -> Self {
        Self {
            log,
            stopping,
            format,
        }
    }

    /// Reads a chunk and renders it. The rendered bytes count against the memory budget until they are dropped. Waiting
    /// for records blocks no thread, and ends early when `stopping` becomes true.
    pub(crate) async fn read(&self, read: Read) -> Outcome<(Chunk, Bytes)> {
        let _in_use = self.log.in_use();
        if read.wait.is_zero() {
            if let Some((from, next)) = self.log.reader.far_behind(&read)
                && let shared = self.read_shared(&read, from, next, None::<Pin<&mut Sleep>>)
                && let Some(chunk) = Box::pin(shared).await
            {
                return Ok(chunk);
            }
            return self.read_now(&read).await;
        }
        let (_waiting, timer) = (self.log.begin_waiting(), pin!(sleep(read.wait)));
        self.read_live(read, timer).await
    }

    /// Like [`Reading::read`], but waits until `timer` fires, so that a live reader can reuse one timer for many
    /// chunks. The caller must hold the guards from [`ServedLog::in_use`] and [`ServedLog::begin_waiting`].
    pub(crate) async fn read_live(
        &self,
        mut read: Read,
        timer: Pin<&mut impl Future<Output = ()>>,
    ) -> Outcome<(Chunk, Bytes)> {
        let (from, next_min, skipped) = match (&read.start, self.log.known_bounds()) {
            (Start::At(from), Some(bounds)) => (*from, bounds.next, 0),
            _ => {
                let (chunk, body) = self.read_now(&read).await?;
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
        let shared = self.read_shared(&read, from, next_min, Some(timer));
        let (chunk, body) = match shared.await {
            Some(shared) => shared,
            None => self.read_now(&read).await?,
        };
        Ok((Chunk { skipped, ..chunk }, body))
    }

    /// Reads and renders a chunk without waiting for new records.
    pub(super) async fn read_now(&self, read: &Read) -> Outcome<(Chunk, Bytes)> {
        self.log.notice_other_writer().await?;
        let (mut reserved, format) = (None, self.format);
        if read.bytes_max > Read::BYTES_MAX
            && let bytes = Box::pin(self.log.bounds())
                .await?
                .chunk_bytes(read.bytes_max)
            && bytes > Read::BYTES_MAX
        {
            reserved = Some(BUDGET.responses(bytes).take(bytes).await?);
        }
        loop {
            let share = reserved.take();
            let charged = |(chunk, body)| (chunk, charge(body, share));
            let (chunk, body) = match self.log.reader.bounds_if_at_end(read) {
                // The last chunk of text has to deliver an incomplete character too.
                Some(bounds) if !format.is_text() || bounds.closed_at.is_none() => {
                    let end = read.scope.end(&bounds);
                    charged(Rendering::new(format, bounds, end..end, 0).finish(0)?)
                }
                _ if let Some(chunk) = self.log.reader.read_tail(read, format, INLINE_BYTES) => {
                    charged(chunk?)
                }
                _ => {
                    let read = read.clone();
                    self.log
                        .call(move |log| read_chunk(log, &read, format).map(charged))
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
}

/// Reads and renders a chunk on this thread. A chunk never mixes records from before and after a truncation.
pub(crate) fn read_chunk(
    log: &ServedLog,
    read: &Read,
    format: impl Format,
) -> Outcome<(Chunk, Vec<u8>)> {
    log.until_current(|| read_chunk_once(log, read, format))
}

fn read_chunk_once(log: &ServedLog, read: &Read, format: impl Format) -> Outcome<(Chunk, Vec<u8>)> {
    let read_from = |engine: &dyn Engine, mut bounds: Bounds, tail_start| {
        let try_read = |bounds| {
            log.reader
                .try_read(&log.label, engine, read, bounds, tail_start, format)
        };
        let mut chunk = try_read(bounds.clone());
        // Retry if the first records were removed after the bounds were published. Ask the engine only after a
        // failure, because it may wait for a sync.
        while chunk.is_err()
            && let lowest = engine.lowest_offset()?
            && lowest > bounds.lowest
        {
            bounds.lowest = lowest;
            chunk = try_read(bounds.clone());
        }
        // Records that vanished after the last confirmation may have been erased by another server's deletion. A
        // read without a cursor would silently skip them.
        let is_confirmed = |tip: Tip| tip.lowest >= bounds.lowest && !tip.has_ended;
        if bounds.lowest > Offset(0)
            && !matches!(read.start, Start::At(_))
            && let Some(clustered) = log.as_clustered()
            && !clustered.aged_tip().is_some_and(is_confirmed)
        {
            log.confirm_now(false)?;
        }
        // Retry after another server's cut, which the engine sees before the view does.
        if edition_of(engine).history() != bounds.edition.history() {
            return Err(lost_race().into());
        }
        let now = &log.view().borrow().bounds;
        let is_current =
            (now.truncations, now.is_deleted) == (bounds.truncations, bounds.is_deleted);
        Ok(chunk.transpose().filter(|_| is_current))
    };
    loop {
        let journaled = log.journaled().filter(|it| {
            read.can_use_tail() && it.load_to_read() && !log.view().borrow().tail.has_gap
        });
        if journaled.is_some()
            && let Some(chunk) = log.reader.read_tail(read, format, usize::MAX)
        {
            return chunk;
        }
        let chunk = match journaled.and_then(|it| it.beside_tail(read_from)) {
            Some(chunk) => chunk,
            None => {
                log.inspect_anyway(|engine, bounds| read_from(engine, bounds, Offset(u64::MAX)))
            }
        };
        if let Some(chunk) = chunk? {
            return chunk;
        }
    }
}
