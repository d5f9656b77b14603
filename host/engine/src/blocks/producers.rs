//! Searches a log's records for their producers.

use std::{iter, ops::Range};

use proglog::{Offset, Record, embed::Sequencer};

use crate::{Error, ErrorKind, Result};

/// How far back from a log's end to search for producers, in bytes and in frames. See core/FORMAT.md.
pub const PRODUCER_WINDOW_BYTES: u64 = 256 << 20;
pub const PRODUCER_WINDOW_FRAMES: u64 = 1_000_000;

/// The reasons why a search has skipped records.
#[derive(Default)]
pub struct Skipped {
    /// Whether records were removed before the search reached them.
    pub is_overtaken: bool,
    pub damage: Option<Error>,
}

/// Passes the undamaged records within `offsets` to `sequencer`. `lowest` returns the log's lowest offset. `read`
/// returns a chunk of records, and the offset at which to continue.
pub fn find_producers(
    sequencer: &mut Sequencer,
    offsets: Range<Offset>,
    lowest: impl Fn() -> Offset,
    read: impl Fn(Offset) -> Result<(Vec<Record>, Offset)>,
) -> Result<Skipped> {
    let (mut next, end) = (offsets.start, offsets.end);
    let (mut skipped, mut outcome) = (Skipped::default(), Ok(()));
    let portions = iter::from_fn(|| {
        let mut found = Vec::new();
        match (next < end).then(|| read(next))? {
            Ok(portion) => (found, next) = portion,
            Err(_) if next < lowest() => (next, skipped.is_overtaken) = (lowest(), true),
            Err(error) if error.kind() == ErrorKind::Corrupt => {
                (next, skipped.damage) = (next.next(), Some(error))
            }
            Err(error) => (next, outcome) = (end, Err(error)),
        }
        Some(found)
    });
    sequencer.remember(portions.flatten().filter(|it| it.offset() < end));
    outcome.map(|()| skipped)
}
