//! A block is a run of consecutive log frames, stored in one NATS message. See docs/scaling.md for the format.

use proglog::{Frame, Frames, Offset, Record};

use super::{jet_stream::Message, random};
use crate::{Error, ErrorKind, Result, copy::joined};

/// The last token of a block's subject.
pub(super) const SUBJECT: &str = "frames";
const VERSION: u64 = 1;

#[derive(Clone)]
pub(super) struct Block {
    pub(super) head: Head,
    /// Empty in a marker block, which only stores the log's next offset.
    pub(super) frames: Vec<Frame>,
}

/// A block's metadata, which places the block in its log. Offsets, totals and times never decrease from one block to
/// the next, so blocks can be searched by any of them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Head {
    pub(super) sequence: u64,
    pub(super) first: Offset,
    pub(super) next: Offset,
    pub(super) bytes: u64,
    /// Running totals of bytes and frames, including this block.
    pub(super) total_bytes: u64,
    pub(super) total_frames: u64,
    /// The highest record timestamp and the highest append time in the log, up to and including this block.
    pub(super) latest_ms: u64,
    pub(super) appended_ms: u64,
    /// How many more blocks of the same batch follow. Readers see this block only once the whole batch is stored.
    pub(super) following: u64,
}

impl Head {
    /// Reads the header of a message. Returns `None` if another program published the message.
    pub(super) fn of(message: &Message) -> Result<Option<Self>> {
        if message.header.is_empty() {
            return Ok(None);
        }
        let numbers = message.header.split(' ').map(|it| it.parse().ok());
        let numbers: Vec<u64> = numbers.collect::<Option<_>>().unwrap_or_default();
        match numbers[..] {
            [
                VERSION,
                first,
                next,
                total_bytes,
                total_frames,
                latest_ms,
                appended_ms,
                following,
                _,
            ] if first <= next => Ok(Some(Self {
                sequence: message.sequence,
                first: Offset(first),
                next: Offset(next),
                bytes: message.payload.len() as u64,
                total_bytes,
                total_frames,
                latest_ms,
                appended_ms,
                following,
            })),
            _ => Err(damaged(
                message,
                "its header is invalid, or was written by a newer proglog",
            )),
        }
    }

    /// Returns the running total of bytes before this block.
    pub(super) fn position(&self) -> u64 {
        self.total_bytes.saturating_sub(self.bytes)
    }
}

impl Block {
    /// Returns an empty block that directly follows `before`.
    pub(super) fn after(before: Head) -> Self {
        Self {
            head: Head {
                sequence: before.sequence + 1,
                first: before.next,
                bytes: 0,
                ..before
            },
            frames: Vec::new(),
        }
    }

    /// Reads a message, and checks the checksum and offset of every frame.
    pub(super) fn of(message: &Message, head: Head) -> Result<Self> {
        let frames = Frames::new(message.payload.clone()).checked_from(head.first);
        let misplaced = || damaged(message, "its records' offsets do not match its header");
        let frames = frames.map_err(|error| match error {
            proglog::Error::Conflict { .. } => misplaced(),
            error => damaged(message, &error.to_string()),
        })?;
        if frames.last().map_or(head.first, |it| it.offsets().end) != head.next {
            return Err(misplaced());
        }
        Ok(Self { head, frames })
    }

    pub(super) fn push(&mut self, frame: Frame, now_ms: u64) {
        let (head, bytes) = (&mut self.head, frame.bytes().len() as u64);
        head.next = frame.offsets().end;
        head.bytes += bytes;
        head.total_bytes = head.total_bytes.saturating_add(bytes);
        head.total_frames = head.total_frames.saturating_add(1);
        if let Frame::Record(record) = &frame {
            head.latest_ms = head.latest_ms.max(record.timestamp_ms().unwrap_or(0));
            // Clamp to now: a copied record with a future append time would block retention until that time.
            let appended_ms = record.appended_ms().map_or(now_ms, |ms| ms.min(now_ms));
            head.appended_ms = head.appended_ms.max(appended_ms);
        }
        self.frames.push(frame);
    }

    /// Returns the frame that contains `offset`, and all later frames of the block.
    pub(super) fn from(&self, offset: Offset) -> &[Frame] {
        &self.frames[self.frames.partition_point(|it| it.offsets().end <= offset)..]
    }

    /// Encodes the block. The header includes a random number, so that the writer can recognize its own message.
    pub(super) fn to_message(&self) -> Message {
        let head = &self.head;
        let numbers = [
            VERSION,
            head.first.0,
            head.next.0,
            head.total_bytes,
            head.total_frames,
            head.latest_ms,
            head.appended_ms,
            head.following,
            random(),
        ];
        Message {
            sequence: head.sequence,
            subject: SUBJECT.to_owned(),
            header: numbers.map(|it| it.to_string()).join(" "),
            payload: joined(&self.frames).into(),
        }
    }
}

/// Returns the records in `frames`, skipping gaps.
pub(super) fn records(frames: &[Frame]) -> impl Iterator<Item = Record> {
    frames.iter().filter_map(|frame| match frame {
        Frame::Record(record) => Some(record.clone()),
        Frame::Gap(_) => None,
    })
}

fn damaged(message: &Message, why: &str) -> Error {
    let sequence = message.sequence;
    let what = format!("message {sequence} of the log's NATS stream cannot be read: {why}");
    Error::new(ErrorKind::Corrupt, what)
}

#[cfg(test)]
mod tests {
    use proglog::{Log, MemoryBackend, Options};

    use super::*;

    #[test]
    fn no_changed_message_gives_other_records() {
        let log = Log::open_on(MemoryBackend::new(), Options::new()).unwrap();
        log.append_batch(["one", "two", "three"]).unwrap();
        log.redact(Offset(1)).unwrap();
        let mut block = Block::after(Head::default());
        let frames = log.read_batch(Offset(0), 1 << 20).unwrap();
        for frame in frames.checked_from(Offset(0)).unwrap() {
            block.push(frame, 7);
        }
        let sound = block.to_message();
        let read = |message: &Message| Block::of(message, Head::of(message)?.unwrap());
        assert_eq!(read(&sound).unwrap().head, block.head);
        for bit in 0..sound.payload.len() * 8 {
            let mut flipped = sound.payload.to_vec();
            flipped[bit / 8] ^= 1 << (bit % 8);
            for payload in [flipped.into(), sound.payload.slice(..bit / 8)] {
                let changed = Message {
                    payload,
                    ..sound.clone()
                };
                assert_eq!(read(&changed).err().unwrap().kind(), ErrorKind::Corrupt);
            }
        }
        for start in [
            "2 0 3", "1 1 3", "1 0 2", "1 4 3", "1 0", "1 0 -3", "1 0 3 3",
        ] {
            let header = sound.header.replacen("1 0 3", start, 1);
            assert!(
                read(&Message {
                    header,
                    ..sound.clone()
                })
                .is_err(),
                "{start}"
            );
        }
    }
}
