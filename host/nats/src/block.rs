//! A block is a run of consecutive log frames, stored in one NATS message. A frame that is too large for a message is
//! a block of its own, split across several messages. See core/FORMAT.md for the format.

use bytes::Bytes;
use proglog::{
    Offset,
    format::{Frame, Frames},
};
use proglog_engine::blocks::frames_from;
pub(super) use proglog_engine::blocks::records;

use super::{message::Message, random};
use crate::{Error, ErrorKind, Result, copy::joined};

/// The last token of a block's subject.
pub(super) const SUBJECT: &str = "frames";
/// Takes the place of [`SUBJECT`] in the block that [ends](Head::is_end) a log.
const END_SUBJECT: &str = "end";
/// JetStream stores at most this many messages atomically.
pub(super) const BATCH_MESSAGES_MAX: u64 = 1000;
/// The header's version field: `WHOLE` if the message holds a whole block, `PART` if the block is split.
const WHOLE: u64 = 1;
const PART: u64 = 2;
/// The number of random low bits in the header's ninth field. The higher bits hold [`Head::reloads`].
const RANDOM_BITS: u32 = 48;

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
    /// The JetStream sequence number of the block's last message.
    pub(super) sequence: u64,
    /// The number of messages in the block, minus one.
    pub(super) splits: u64,
    pub(super) first: Offset,
    pub(super) next: Offset,
    pub(super) bytes: u64,
    /// Running totals of bytes and frames, including this block.
    pub(super) total_bytes: u64,
    pub(super) total_frames: u64,
    /// The highest record timestamp and the highest append time in the log, up to and including this block.
    pub(super) latest_ms: u64,
    pub(super) appended_ms: u64,
    /// How many more messages of the same batch follow. Readers see this block only once the whole batch is stored.
    pub(super) following: u64,
    /// Whether this empty block marks the log as deleted. No joined server publishes after it.
    pub(super) is_end: bool,
    /// A wrapping counter. When it changes, joined servers reload the log's metadata.
    pub(super) reloads: u16,
}

impl Head {
    /// Reads the header of any message of a block. Returns `None` if another program published the message.
    pub(super) fn of(message: &Message) -> Result<Option<Self>> {
        if message.header.is_empty() {
            return Ok(None);
        }
        let why = "its header is invalid, or was written by a newer proglog";
        Self::parse(message)
            .map(Some)
            .ok_or_else(|| damaged(message, why))
    }

    fn parse(message: &Message) -> Option<Self> {
        let numbers = message.header.split(' ').map(|it| it.parse().ok());
        let numbers: Vec<u64> = numbers.collect::<Option<_>>()?;
        let (&common, rest) = numbers.split_first_chunk()?;
        let [
            version,
            first,
            next,
            total_bytes,
            total_frames,
            latest_ms,
            appended_ms,
            following,
            unique,
        ] = common;
        let (bytes, before, after) = match (version, rest) {
            (WHOLE, []) => (message.payload.len() as u64, 0, 0),
            (PART, &[bytes, before, after]) if before < message.sequence => (bytes, before, after),
            _ => return None,
        };
        let splits = before.checked_add(after)?;
        (first <= next && after <= following && splits < BATCH_MESSAGES_MAX).then_some(Self {
            sequence: message.sequence.checked_add(after)?,
            splits,
            first: Offset(first),
            next: Offset(next),
            bytes,
            total_bytes,
            total_frames,
            latest_ms,
            appended_ms,
            following,
            is_end: message.subject == END_SUBJECT,
            reloads: (unique >> RANDOM_BITS).try_into().ok()?,
        })
    }

    /// Returns the sequence of the block's first message.
    pub(super) fn start(&self) -> u64 {
        self.sequence - self.splits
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
                splits: 0,
                first: before.next,
                bytes: 0,
                is_end: false,
                ..before
            },
            frames: Vec::new(),
        }
    }

    /// Decodes a block from `messages`, which must not be empty. Checks the checksum and offset of every frame.
    pub(super) fn of(messages: &[Message], head: Head) -> Result<Self> {
        let message = &messages[0];
        let payload = match messages {
            [whole] => whole.payload.clone(),
            parts => Vec::from_iter(parts.iter().map(|it| &*it.payload))
                .concat()
                .into(),
        };
        if payload.len() as u64 != head.bytes {
            return Err(damaged(message, "a part of its record is missing"));
        }
        let frames = Frames::new(payload).checked_from(head.first);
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

    pub(super) fn from(&self, offset: Offset) -> &[Frame] {
        frames_from(&self.frames, offset)
    }

    /// Updates `head` so that the block spans enough messages of at most `payload_bytes_max` bytes each.
    pub(super) fn split(&mut self, payload_bytes_max: u64) {
        let head = &mut self.head;
        let splits = head.bytes.saturating_sub(1) / payload_bytes_max;
        (head.sequence, head.splits) = (head.start() + splits, splits);
    }

    /// Encodes the block. Each header includes a random number, so that the writer can recognize its own message.
    pub(super) fn to_messages(&self) -> impl Iterator<Item = Message> {
        let (head, payload) = (self.head, Bytes::from(joined(&self.frames)));
        (0..=head.splits).map(move |before| {
            let after = head.splits - before;
            let (version, count) = match head.splits {
                0 => (WHOLE, 9),
                _ => (PART, 12),
            };
            let numbers = [
                version,
                head.first.0,
                head.next.0,
                head.total_bytes,
                head.total_frames,
                head.latest_ms,
                head.appended_ms,
                head.following.saturating_add(after),
                u64::from(head.reloads) << RANDOM_BITS | random() >> u16::BITS,
                head.bytes,
                before,
                after,
            ];
            let position = |part| {
                let position = payload.len() as u64 * part / (head.splits + 1);
                usize::try_from(position).unwrap_or(payload.len())
            };
            Message {
                sequence: head.start() + before,
                subject: if head.is_end { END_SUBJECT } else { SUBJECT }.to_owned(),
                header: Vec::from_iter(numbers[..count].iter().map(u64::to_string)).join(" "),
                payload: payload.slice(position(before)..position(before + 1)),
            }
        })
    }
}

fn damaged(message: &Message, why: &str) -> Error {
    let sequence = message.sequence;
    let what = format!("message {sequence} of the log's NATS stream cannot be read: {why}");
    Error::new(ErrorKind::Corrupt, what)
}

#[cfg(test)]
mod tests {
    use proglog::{Log, Options, storage::MemoryBackend};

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
        let sound = block.to_messages().next().unwrap();
        let read = |it: &Message| Block::of(std::slice::from_ref(it), Head::of(it)?.unwrap());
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
