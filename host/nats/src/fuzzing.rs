//! The properties of blocks, for `make fuzz`.

use proglog::{Frames, Offset};

use crate::{
    ErrorKind,
    block::{Block, Head, SUBJECT, records},
    jet_stream::Message,
};

/// Returns the header of a log's first block, if that has these frames.
pub fn header_for(frames: &[u8]) -> String {
    let mut block = Block::after(Head::default());
    for frame in Frames::new(frames.to_vec())
        .checked_from(Offset(0))
        .unwrap()
    {
        block.push(frame, 7);
    }
    block.to_message().header
}

/// Returns whether a message is a block. A block survives a round trip, and has a frame for each of its offsets. Any
/// other message is foreign or corrupt.
pub fn check(header: &str, payload: &[u8]) -> bool {
    let read = |message: &Message| {
        Head::of(message)?
            .map(|it| Block::of(message, it))
            .transpose()
    };
    let message = Message {
        sequence: 1,
        subject: SUBJECT.to_owned(),
        header: header.to_owned(),
        payload: payload.to_vec().into(),
    };
    let read_once = read(&message).inspect_err(|it| assert_eq!(it.kind(), ErrorKind::Corrupt));
    let Ok(Some(block)) = read_once else {
        return false;
    };
    let (head, again) = (block.head, read(&block.to_message()).unwrap().unwrap());
    assert_eq!(
        Head {
            bytes: head.bytes,
            ..again.head
        },
        head
    );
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
    let log = proglog::Log::open_on(proglog::MemoryBackend::new(), Default::default()).unwrap();
    log.append_batch(["one", "two"]).unwrap();
    let frames = log.read_batch(Offset(0), 1 << 20).unwrap();
    let header = header_for(frames.as_bytes());
    assert!(check(&header, frames.as_bytes()) && !check(&header, &frames.as_bytes()[1..]));
}
