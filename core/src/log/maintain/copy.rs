//! Appends the frames of another log, byte for byte.

use super::skip::is_wide;
use crate::{
    Backend, Durability, Error, Frame, Frames, Log, Offset, Result, log::subscribers::Postponed,
};

impl<B: Backend> Log<B> {
    /// Appends frames of another log as they are, so that this log becomes an exact copy. Unlike a normal append, this
    /// preserves batches that contain gaps. The first frame must have this log's next offset. Pass each batch in one
    /// call, and append nothing else meanwhile.
    ///
    /// The frames are on stable storage when this returns. After a crash or an I/O error the log may have only a prefix
    /// of them: continue at its next offset.
    ///
    /// # Errors
    ///
    /// Those of [`Frames::checked_from`], and nothing is appended then. Otherwise those of [`Log::append_batch`].
    ///
    /// # Example
    ///
    /// ```
    /// # use proglog::{Log, MemoryBackend, Offset, Options};
    /// # let log = Log::open_on(MemoryBackend::new(), Options::new())?;
    /// # let copy = Log::open_on(MemoryBackend::new(), Options::new())?;
    /// log.append_batch(["a", "b", "c"])?;
    /// log.redact(Offset(1))?;
    /// copy.append_frames(log.read_batch(Offset(0), 1 << 20)?)?;
    /// assert_eq!(copy.read(Offset(2))?.frame(), log.read(Offset(2))?.frame());
    /// # Ok::<(), proglog::Error>(())
    /// ```
    pub fn append_frames(&self, frames: Frames) -> Result<()> {
        self.shared.finish_awaited();
        self.shared.check_writable()?;
        let frames = frames.checked_from(self.next_offset())?;
        let mut rest = frames.as_slice();
        while let [first, later @ ..] = rest {
            let last = match first {
                Frame::Gap(gap) if is_wide(*gap, &self.shared.options) => {
                    self.skip_to_because(gap.next(), gap.cause)?;
                    rest = later;
                    continue;
                }
                Frame::Gap(gap) => gap.last,
                Frame::Record(record) => record.batch_last(),
            };
            let continues = |frame: &&Frame| match frame {
                Frame::Gap(gap) => gap.first <= last && !is_wide(*gap, &self.shared.options),
                Frame::Record(record) => record.is_in_batch_to(last),
            };
            let batch;
            (batch, rest) = rest.split_at(1 + later.iter().take_while(continues).count());
            let (start, end) = (first.offsets().start, batch[batch.len() - 1].offsets().end);
            self.append_to_one_segment(batch, start, end)?;
            if end <= last {
                // Seal the segment, because recovery would drop an incomplete batch at the end of the active one.
                self.seal_with(start).map_err(|e| match *e {
                    // Closing the log has sealed the segment.
                    Error::Closed => e,
                    _ => self.shared.poisoned_by(e),
                })?;
            }
        }
        self.sync()
    }

    fn append_to_one_segment(&self, frames: &[Frame], start: Offset, end: Offset) -> Result<()> {
        let shared = &self.shared;
        let bytes = frames.iter().map(|frame| frame.bytes().len() as u64).sum();
        let _wakes = Postponed::begin();
        let mut writer = loop {
            if let Some(writer) = shared.with_room(shared.writer()?, end.since(start), bytes)? {
                break writer;
            }
        };
        let next_offset = writer.active().next_offset();
        if next_offset != start {
            return Err(Error::Conflict {
                expected: start,
                next_offset,
            });
        }
        writer.forget_producers();
        let active = writer.active();
        for frame in frames {
            let next = frame.offsets().end;
            let appended = active.append_encoded(&frame.bytes(), next, Durability::Buffered, false);
            shared.poison_if_failed(appended)?;
            if let Frame::Record(record) = frame {
                active.advance_timestamp(record.latest_ms().unwrap_or(0));
            }
        }
        shared.wait_for_durability(writer, start..end, bytes, Durability::Buffered)?;
        Ok(())
    }
}
