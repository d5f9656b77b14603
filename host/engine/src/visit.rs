//! Verifies the bytes of a store in one pass, for [`Engine::visit_records`](crate::Engine::visit_records).

use std::ops::Range;

use proglog::{Offset, Record};

/// How many bytes are read at a time. They stay in the processor's cache while they are verified and copied.
const PIECE_BYTES: usize = 96 << 10;
/// The size of the first read, per requested record. A live reader usually wants one small record.
const PIECE_BYTES_MIN: usize = 4 << 10;
/// A visit stops at any frame above this size, so that a damaged length prefix cannot cause a huge allocation.
const FRAME_BYTES_MAX: usize = 1 << 20;
const LENGTH_BYTES: usize = 8;

/// A request to read raw, unverified bytes from a store file.
pub struct Piece {
    /// The offset of the first record to read.
    pub from: Offset,
    /// The distance in bytes from the visit's first frame to the frame of `from`.
    pub distance: u64,
    pub bytes_max: usize,
}

/// Visits records until one has a bad checksum or a non-consecutive offset. `read` copies a piece to the start of the
/// buffer, and returns its size. A short read marks the end of the store.
pub fn visit_pieces(
    offsets: Range<Offset>,
    bytes_hint: usize,
    visit: &mut dyn FnMut(&Record<&[u8]>) -> bool,
    mut read: impl FnMut(&Piece, &mut Vec<u8>) -> Option<usize>,
) {
    let records = usize::try_from(offsets.end.0.saturating_sub(offsets.start.0));
    let guess = records.map_or(usize::MAX, |it| it.saturating_mul(PIECE_BYTES_MIN));
    let mut piece = Piece {
        from: offsets.start,
        distance: 0,
        bytes_max: guess.min(bytes_hint).clamp(PIECE_BYTES_MIN, PIECE_BYTES),
    };
    let mut buffer = Vec::new();
    while piece.from < offsets.end
        && let Some(bytes) = read(&piece, &mut buffer)
    {
        let mut rest = &buffer[..bytes];
        while let Ok(record) = &Record::first_in(rest) {
            let is_next = piece.from < offsets.end && record.offset() == piece.from;
            if !(is_next && record.is_checked() && visit(record)) {
                return;
            }
            (rest, piece.from) = (&rest[record.frame().len()..], piece.from.next());
        }
        // Continue only if the piece ends mid-frame and the store may have more bytes.
        let is_cut = |&frame_bytes: &usize| frame_bytes > rest.len() && bytes == piece.bytes_max;
        let Some(frame_bytes) = frame_bytes(rest).filter(is_cut) else {
            return;
        };
        piece.distance += (bytes - rest.len()) as u64;
        piece.bytes_max = (piece.bytes_max.max(frame_bytes)).max(bytes_hint.min(PIECE_BYTES));
    }
}

/// Returns the size of the frame that begins with `head`, or the size of a length prefix if the prefix is incomplete.
/// Returns `None` above [`FRAME_BYTES_MAX`].
fn frame_bytes(head: &[u8]) -> Option<usize> {
    let length = head.first_chunk().map_or(0, |it| u64::from_be_bytes(*it));
    let bytes = usize::try_from(length).ok()?.checked_add(LENGTH_BYTES)?;
    (bytes <= FRAME_BYTES_MAX).then_some(bytes)
}
