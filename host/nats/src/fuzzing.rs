//! Checks the invariants of block encoding, for `make fuzz`.

use proglog::{Offset, format::Frames};

use crate::{
    ErrorKind,
    block::{BATCH_MESSAGES_MAX, Block, Head, SUBJECT, records},
    copy::joined,
    message::Message,
};

/// Returns the header for a log's first block, built from `frames`. If `is_split`, the block spans two messages.
pub fn header_for(frames: &[u8], is_split: bool) -> String {
    let mut block = Block::after(Head::default());
    for frame in Frames::new(frames.to_vec())
        .checked_from(Offset(0))
        .unwrap()
    {
        block.push(frame, 7);
    }
    if is_split {
        block.split(block.head.bytes - 1);
    }
    block.to_messages().next().unwrap().header
}

/// Returns whether `header` and `payload` (all parts, concatenated) decode to a block. If so, asserts that the block
/// survives splitting and decoding again, and that its frames cover all its offsets.
pub fn check(header: &str, payload: &[u8]) -> bool {
    let message = Message {
        sequence: BATCH_MESSAGES_MAX,
        subject: SUBJECT.to_owned(),
        header: header.to_owned(),
        payload: payload.to_vec().into(),
    };
    let read_once = Head::of(&message)
        .and_then(|head| head.map(|it| Block::of(&[message], it)).transpose())
        .inspect_err(|it| assert_eq!(it.kind(), ErrorKind::Corrupt));
    let Ok(Some(block)) = read_once else {
        return false;
    };
    let (head, mut copy) = (block.head, block.clone());
    (copy.head.bytes, copy.head.following) = (joined(&block.frames).len() as u64, 0);
    let bytes_max = (copy.head.bytes / (head.splits + 2)).max(copy.head.bytes / 500 + 1);
    copy.split(bytes_max);
    let parts = Vec::from_iter(copy.to_messages());
    for (part, following) in parts.iter().rev().zip(0..) {
        let expected = Head {
            following,
            ..copy.head
        };
        assert_eq!(Head::of(part), Ok(Some(expected)));
        assert!(part.payload.len() as u64 <= bytes_max);
    }
    assert!(parts.len() == 1 || Block::of(&parts[1..], copy.head).is_err());
    let again = Block::of(&parts, copy.head).unwrap();
    let frames = |it: &Block| Vec::from_iter(records(&it.frames).map(|it| it.frame().to_vec()));
    assert_eq!(frames(&again), frames(&block));
    let (mut next, mut following) = (head.first, Block::after(head));
    for frame in &block.frames {
        assert_eq!(block.from(next)[0].offsets(), next..frame.offsets().end);
        next = frame.offsets().end;
        following.push(frame.clone(), 7);
    }
    assert!(next == head.next && block.from(next).is_empty());
    assert!(following.head.total_bytes >= head.total_bytes);
    true
}

#[test]
fn a_written_block_has_the_properties() {
    let log =
        proglog::Log::open_on(proglog::storage::MemoryBackend::new(), Default::default()).unwrap();
    log.append_batch(["one", "two"]).unwrap();
    let frames = log.read_batch(Offset(0), 1 << 20).unwrap();
    for is_split in [false, true] {
        let header = header_for(frames.as_bytes(), is_split);
        assert!(check(&header, frames.as_bytes()) && !check(&header, &frames.as_bytes()[1..]));
    }
}
