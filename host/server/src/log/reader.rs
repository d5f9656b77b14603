//! The reading side of a served log.

mod body;
mod chunk;
mod last;
mod live;
mod positions;
mod read;
mod text;

use std::{
    ops::Range,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicU64, Ordering::SeqCst},
    },
};

use proglog::{Offset, format::Frame};

pub use self::last::first_of_last;
use self::{chunk::Rendering, live::Audience, text::Text};
pub(crate) use self::{
    chunk::{Chunk, Format, Stored},
    positions::{FILE as READERS_FILE, Position, ReaderQuota, Readers, store_position},
    read::{Read, Scope, Start, read_chunk},
};
pub(super) use self::{live::Waiting, read::Reading};
use super::{Bounds, Cursor, locked::out_of_range, view::Published};
use crate::{
    Engine, ErrorKind, Home, Outcome, ServerError, log::intact::past_gaps, metrics::METRICS,
};

/// The fewest records for which a read is shared with other readers. Sharing costs a task.
const SHARED_RECORDS_MIN: u64 = 16;

/// The state that reads use. It has no access to the writer, so its methods never take the writer's lock.
pub(crate) struct Reader {
    pub(super) view: Published,
    pub(crate) positions: Readers,
    /// The shared reads and waiting readers. Allocated on first use.
    audience: OnceLock<Box<Audience>>,
    /// The offset of the damaged record that was last reported.
    reported_damage: AtomicU64,
}

impl Reader {
    pub(super) fn new(view: Published, home: Home) -> Self {
        Self {
            view,
            positions: Readers::new(home),
            audience: OnceLock::new(),
            reported_damage: AtomicU64::new(u64::MAX),
        }
    }

    pub(super) fn audience(&self) -> &Audience {
        self.audience.get_or_init(Box::default)
    }

    /// Returns how many requests wait for new records.
    pub(crate) fn waiting(&self) -> usize {
        self.audience.get().map_or(0, |it| it.waiting())
    }

    /// Returns whether a chunk is still valid: no record was removed since, and the log had reached `next_min` when it
    /// was read.
    pub(crate) fn is_current(&self, chunk: &Chunk, next_min: Offset) -> bool {
        let (then, now) = (&chunk.bounds, &self.view.borrow().bounds);
        (then.truncations, then.revision) == (now.truncations, now.revision)
            && !now.is_deleted
            && now.lowest <= chunk.from
            && then.next >= next_min
    }

    /// Returns a message read's start and the log's end, if they are far enough apart to make sharing worthwhile.
    fn far_behind(&self, read: &Read) -> Option<(Cursor, Offset)> {
        let bounds = self
            .view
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

    /// Returns the bounds if the read starts at the end of a stream. It then needs no blocking thread and no open log.
    fn bounds_if_at_end(&self, read: &Read) -> Option<Bounds> {
        let bounds = self
            .view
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
        let bounds = self.view.known_bounds()?;
        let (offsets, skipped) = self.offsets_of(None, read, &bounds).ok()??;
        let view = self.view.borrow();
        if view.tail.start()? > offsets.start
            || view.bounds.truncations != bounds.truncations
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
        let text = (format.is_text()).then(|| self.text_after(None, bounds.lowest..offsets.start));
        let mut chunk = Rendering::new(format, bounds, offsets, read.bytes_max);
        if let Some(text) = text {
            chunk.begin_text(text.ok()?);
        }
        Some(
            chunk
                .add_frames(frames)
                .and_then(|()| chunk.finish(skipped)),
        )
    }

    /// Calls [`Text::after`]. Without an engine, fails if a record that it needs is not in the tail.
    fn text_after(
        &self,
        engine: Option<&dyn Engine>,
        earlier: Range<Offset>,
    ) -> Outcome<(Text, Vec<u8>)> {
        Text::after(earlier, |offset| {
            let (mut frames, _) = self.view.borrow().tail.read(offset..offset.next(), 0);
            let record = match frames.next_frame() {
                Some(Ok(Frame::Record(record))) => Ok(record),
                _ => engine.ok_or(ServerError::Busy)?.read(offset),
            };
            match record {
                Ok(record) => Ok(Some(text::end_of(record.value()).to_vec())),
                Err(error) => match error.kind() {
                    ErrorKind::Gap | ErrorKind::OffsetOutOfRange | ErrorKind::Corrupt => Ok(None),
                    _ => Err(error.into()),
                },
            }
        })
    }

    /// Returns the offsets that a read may return, and the number of offsets that its named reader has missed. `files`
    /// and a result of `None` mean the same as in [`Reader::start_of_last`].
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
            Start::At(cursor) if read.scope == Scope::Messages && bounds.is_end(*cursor) => end,
            Start::At(cursor) => cursor.offset,
            Start::Since(ms) => files.ok_or(ServerError::Bug)?.0.first_since(*ms)?.min(end),
            Start::Last(count) => match self.start_of_last(*count, read.scope, bounds, files)? {
                Some(first) => first.clamp(offsets.start, end),
                None => return Ok(None),
            },
            Start::Reader(name) => {
                let position = self
                    .positions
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
    /// checkpoint has moved the needed records out of the tail. `label` names the log in a report of damage.
    fn try_read(
        &self,
        label: &str,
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
        let text = (format.is_text()).then(|| self.text_after(Some(engine), bounds.lowest..from));
        let mut chunk = Rendering::new(format, bounds, from..end, read.bytes_max);
        if let Some(text) = text {
            chunk.begin_text(text?);
        }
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
                METRICS.report_damage(label, error);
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
}
