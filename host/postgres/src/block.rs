//! A block is a run of consecutive frames, stored in one row. The frames are the same as in a store file.

use bytes::Bytes;
use proglog::{
    Gap, GapCause, Offset,
    format::{Frame, Frames},
};
use proglog_engine::{Error, ErrorKind, Result};

/// The maximum size of a block with more than one frame. Every read fetches whole blocks.
pub(crate) const BLOCK_BYTES_MAX: u64 = 64 << 10;

#[derive(Clone)]
pub(crate) struct Block {
    pub(crate) first: Offset,
    pub(crate) next: Offset,
    pub(crate) frames: Bytes,
}

impl Block {
    /// Returns the run of undamaged frames that includes `offset`. For an undamaged block, returns all frames.
    pub(crate) fn frames_around(&self, offset: Offset) -> Result<Vec<Frame>> {
        self.parse().or_else(|error| {
            let sound = self.sound_frames();
            let mut runs = sound.chunk_by(|one, next| one.offsets().end == next.offsets().start);
            let run = runs.find(|run| run.iter().any(|it| it.offsets().contains(&offset)));
            run.map(<[_]>::to_vec)
                .ok_or_else(|| unreadable(offset, &error))
        })
    }

    /// Returns the intact frames, with gaps in place of damage. A gap's cause is `Redacted` at `redacted`, else `Lost`.
    pub(crate) fn salvage(&self, redacted: Offset) -> Vec<Frame> {
        let gaps = |first: Offset, next: Offset| {
            let [start, end] = [redacted, redacted.next()].map(|it| it.max(first).min(next));
            let parts = [
                (first, start, GapCause::Lost),
                (start, end, GapCause::Redacted),
                (end, next, GapCause::Lost),
            ];
            let parts = parts.into_iter().filter(|it| it.0 < it.1);
            parts
                .filter_map(|(first, next, cause)| Gap::of(first..=Offset(next.0 - 1), cause))
                .map(Frame::Gap)
        };
        let (mut frames, mut next) = (Vec::new(), self.first);
        for frame in self.sound_frames() {
            frames.extend(gaps(next, frame.offsets().start));
            next = frame.offsets().end;
            frames.push(frame);
        }
        frames.extend(gaps(next, self.next));
        frames
    }

    /// Returns the frames whose checksums are correct, and whose offsets ascend within the block's range.
    fn sound_frames(&self) -> Vec<Frame> {
        let (mut frames, mut sound) = (Frames::new(self.frames.clone()), Vec::<Frame>::new());
        for frame in std::iter::from_fn(|| frames.next_frame()).flatten() {
            let is_checked = !matches!(&frame, Frame::Record(record) if !record.is_checked());
            let first = sound.last().map_or(self.first, |it| it.offsets().end);
            if is_checked && first <= frame.offsets().start && frame.offsets().end <= self.next {
                sound.push(frame);
            }
        }
        sound
    }

    /// Checks the checksum and the offset of every frame.
    pub(crate) fn parse(&self) -> Result<Vec<Frame>> {
        let why = match Frames::new(self.frames.clone()).checked_from(self.first) {
            Ok(frames)
                if frames
                    .last()
                    .is_some_and(|it| it.offsets().end == self.next) =>
            {
                return Ok(frames);
            }
            Ok(_) | Err(proglog::Error::Conflict { .. }) => "it has other offsets".to_owned(),
            Err(error) => error.to_string(),
        };
        Err(damaged(self.first, &why))
    }
}

pub(crate) fn damaged(offset: Offset, why: &str) -> Error {
    let message = format!(
        "the row of proglog.blocks with offset {offset} cannot be read: {why}; restore it from a backup"
    );
    Error::new(ErrorKind::Corrupt, message)
}

/// Adds advice to the error of a [`damaged`] row: redact the unreadable record at `offset`.
pub(crate) fn unreadable(offset: Offset, of_row: &Error) -> Error {
    let message = format!("{of_row}, or give up record {offset} with `proglog redact`");
    Error::new(ErrorKind::Corrupt, message)
}

pub(crate) fn bytes_of(blocks: &[Block]) -> usize {
    blocks.iter().map(|it| it.frames.len()).sum()
}
