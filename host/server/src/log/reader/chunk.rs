//! Renders frames into the body of a response, in one pass and without a list of records in between.

use std::ops::Range;

use proglog::{
    Gap, Offset, Record,
    format::{Frame, Frames},
};
use proglog_engine::scan::damaged;

use super::{
    body::{LARGE_BYTES, enlarge},
    text::{Text, incomplete_bytes},
};
use crate::{
    Engine, Outcome,
    log::{Bounds, Cursor},
};

/// A body that outgrows this size gets room for a whole chunk at once, so that it is not copied again and again.
const SMALL_BODY_BYTES: usize = 16 << 10;

/// The result of a read, apart from its body.
#[derive(Clone)]
pub(crate) struct Chunk {
    pub(crate) is_empty: bool,
    pub(crate) from: Offset,
    /// Where the next read begins.
    pub(crate) next: Cursor,
    /// The number of offsets that were removed before the named reader read them.
    pub(crate) skipped: u64,
    pub(crate) bounds: Bounds,
}

impl Chunk {
    pub(crate) fn is_at_end(&self) -> bool {
        self.next.offset >= self.bounds.end()
    }

    /// Returns whether the reader has reached the end of a closed stream.
    pub(crate) fn is_last(&self) -> bool {
        self.is_at_end() && self.bounds.closed_at.is_some()
    }
}

/// How a protocol writes a chunk into a body.
pub(crate) trait Format: Copy + Send + Sync + 'static {
    /// Identifies the format. Live readers share a body if their formats have the same name.
    fn name(self) -> &'static str;
    fn add_record(self, record: &Record<&[u8]>, bounds: &Bounds, body: &mut Vec<u8>)
    -> Outcome<()>;
    /// Whether the body is rendered ahead of time, in which case no reader may ever fetch it.
    fn is_early(self) -> bool {
        false
    }
    /// Whether the values are joined into [text](super::text). A chunk is then valid UTF-8, unless its first record is not.
    fn is_text(self) -> bool {
        false
    }
    fn add_gap(self, _gap: Gap, _body: &mut Vec<u8>) {}
    /// Completes the body after the last frame.
    fn finish(self, _chunk: &Chunk, body: Vec<u8>) -> Outcome<Vec<u8>> {
        Ok(body)
    }
}

/// The format of a store: the frames, unchanged.
#[derive(Clone, Copy)]
pub(crate) struct Stored;

impl Format for Stored {
    fn name(self) -> &'static str {
        "stored"
    }

    fn add_record(self, record: &Record<&[u8]>, _: &Bounds, body: &mut Vec<u8>) -> Outcome<()> {
        body.extend_from_slice(record.frame());
        Ok(())
    }

    fn add_gap(self, gap: Gap, body: &mut Vec<u8>) {
        body.extend_from_slice(&gap.to_frame());
    }
}

/// A chunk that is being rendered.
pub(super) struct Rendering<F> {
    format: F,
    bounds: Bounds,
    from: Offset,
    /// The offsets that may still be added.
    left: Range<Offset>,
    /// The total size of the frames that were added.
    bytes: usize,
    /// The limit on `bytes`. The first frame is added even if it is larger.
    bytes_max: usize,
    is_full: bool,
    body: Vec<u8>,
    /// Set while the body is valid text.
    text: Option<Text>,
}

impl<F: Format> Rendering<F> {
    pub(super) fn new(format: F, bounds: Bounds, offsets: Range<Offset>, bytes_max: usize) -> Self {
        Self {
            format,
            bounds,
            from: offsets.start,
            left: offsets,
            bytes: 0,
            bytes_max,
            is_full: false,
            body: Vec::new(),
            text: None,
        }
    }

    /// Begins a chunk of text with the result of [`Text::after`].
    pub(super) fn begin_text(&mut self, (text, incomplete): (Text, Vec<u8>)) {
        (self.text, self.body) = (Some(text), incomplete);
    }

    /// Adds the engine's frames until the chunk is complete. An unreadable frame ends the chunk early, or is an error
    /// if the chunk is still empty.
    pub(super) fn add_from(&mut self, engine: &dyn Engine) -> Outcome<()> {
        // An engine's read stops at the end of a segment, so keep reading.
        while self.wants_more() {
            let (next, room) = (self.left.start, self.bytes_max.saturating_sub(self.bytes));
            let mut added = Ok(());
            engine.visit_records(self.left.clone(), room, &mut |record| {
                self.add_record(record)
                    .map_err(|error| added = Err(error))
                    .is_ok_and(|()| !self.is_full)
            });
            added?;
            if self.is_full || self.left.start > next {
                continue;
            }
            match engine.read_batch(next, room) {
                // All records up to the end were removed.
                Ok(frames) if frames.is_empty() => {
                    self.left.start = self.left.end.min(engine.next_offset()?).max(next);
                    break;
                }
                Ok(frames) => {
                    self.add_gaps_before(&frames, engine);
                    self.add_frames(frames)?;
                }
                Err(error) if self.bytes == 0 => return Err(error.into()),
                Err(_) => break,
            }
        }
        Ok(())
    }

    /// Adds the gaps between the chunk's last frame and `frames`, which an engine's read has skipped.
    fn add_gaps_before(&mut self, frames: &Frames, engine: &dyn Engine) {
        let first = (self.bytes > 0).then(|| frames.clone().next_frame()?.ok());
        let end = first
            .flatten()
            .map_or(self.left.start, |it| it.offsets().start);
        while self.left.start < end.min(self.left.end)
            && let Some(gap) = engine.locate(self.left.start).ok().and_then(|it| it.gap)
            && let last = gap.last.min(Offset(self.left.end.0 - 1))
            && let Some(gap) = Gap::of(self.left.start..=last, gap.cause)
            && self.admit(gap.to_frame().len(), gap.next())
        {
            self.format.add_gap(gap, &mut self.body);
        }
    }

    /// Like [`Rendering::add_from`], but leaves out the offsets from `end` on.
    pub(super) fn add_below(&mut self, engine: &dyn Engine, end: Offset) -> Outcome<()> {
        let all = self.left.end;
        self.left.end = end.min(all);
        let added = self.add_from(engine);
        self.left.end = all;
        added
    }

    /// Returns the offsets and the number of bytes that may still be added, or `None` if the chunk is complete.
    pub(super) fn wanted(&self) -> Option<(Range<Offset>, usize)> {
        let room = self.bytes_max.saturating_sub(self.bytes);
        self.wants_more().then(|| (self.left.clone(), room))
    }

    /// Verifies and adds `frames` until the chunk is complete. They must start where the chunk ends. A damaged frame
    /// ends the chunk early, or is an error if the chunk is still empty.
    pub(super) fn add_frames(&mut self, mut frames: Frames) -> Outcome<()> {
        while !self.is_full
            && let Some(frame) = frames.next_frame()
        {
            match frame {
                Ok(frame) if frame.offsets().start >= self.left.end => {
                    self.left.start = self.left.end;
                    break;
                }
                Ok(Frame::Record(record)) => self.add_record(&record.as_borrowed())?,
                Ok(Frame::Gap(gap)) if self.admit(gap.to_frame().len(), gap.next()) => {
                    self.format.add_gap(gap, &mut self.body);
                }
                Err(reason) if self.bytes == 0 => return Err(damaged(self.from, reason).into()),
                Ok(Frame::Gap(_)) | Err(_) => self.is_full = true,
            }
        }
        Ok(())
    }

    /// Adds a verified record, unless the chunk is full.
    #[inline(always)]
    pub(super) fn add_record(&mut self, record: &Record<&[u8]>) -> Outcome<()> {
        let before = (self.bytes, self.left.start);
        match self.admit(record.frame().len(), record.offset().next()) {
            true if self.text.is_some() => self.add_text(record, before),
            true => self.format.add_record(record, &self.bounds, &mut self.body),
            false => Ok(()),
        }
    }

    /// Adds an admitted record. If it makes the text invalid and is not the first, ends the chunk as it was `before`.
    fn add_text(&mut self, record: &Record<&[u8]>, before: (usize, Offset)) -> Outcome<()> {
        let (is_last, body) = (self.is_last(), &mut self.body);
        if let Some(text) = &mut self.text {
            text.continue_at(record.offset(), body);
        }
        let body_bytes = body.len();
        self.format.add_record(record, &self.bounds, body)?;
        let invalid = self.text.take_if(|it| !it.validate(body, is_last));
        if invalid.is_some() && before.0 > 0 {
            body.truncate(body_bytes);
            ((self.bytes, self.left.start), self.is_full) = (before, true);
        }
        Ok(())
    }

    fn is_last(&self) -> bool {
        self.bounds.closed_at.is_some() && self.left.start >= self.bounds.end()
    }

    pub(super) fn finish(mut self, skipped: u64) -> Outcome<(Chunk, Vec<u8>)> {
        if self.format.is_text() && !self.is_last() {
            (self.body).truncate(self.body.len() - incomplete_bytes(&self.body));
        }
        let chunk = Chunk {
            is_empty: self.bytes == 0,
            from: self.from,
            next: self.bounds.lives.cursor(self.left.start),
            skipped,
            bounds: self.bounds,
        };
        let body = self.format.finish(&chunk, self.body)?;
        Ok((chunk, body))
    }

    /// Returns whether another read is worth its cost: offsets are left, and the chunk is not nearly full.
    fn wants_more(&self) -> bool {
        let has_room =
            self.bytes == 0 || self.bytes < self.bytes_max - self.bytes_max.min(LARGE_BYTES) / 8;
        has_room && !self.is_full && !self.left.is_empty()
    }

    /// Counts a frame that ends before the offset `next`. Returns `false` if it does not fit.
    #[inline(always)]
    fn admit(&mut self, frame_bytes: usize, next: Offset) -> bool {
        let bytes = self.bytes + frame_bytes;
        if bytes > self.bytes_max && self.bytes > 0 {
            self.is_full = true;
            return false;
        }
        if bytes > SMALL_BODY_BYTES && self.bytes <= SMALL_BODY_BYTES {
            enlarge(&mut self.body, self.bounds.chunk_bytes(self.bytes_max));
        }
        (self.bytes, self.left.start) = (bytes, next.min(self.left.end));
        true
    }
}
