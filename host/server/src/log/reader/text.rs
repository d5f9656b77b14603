//! Keeps the characters of a text stream whole, although a writer may split one between two records.
//!
//! A chunk leaves out a last character that is incomplete. The next chunk finds these bytes again in the records before it,
//! so a reader needs no state besides its offset.

use std::ops::Range;

use proglog::Offset;

use crate::Outcome;

/// The most bytes that an incomplete character can have.
const INCOMPLETE_BYTES_MAX: usize = 3;
/// How many records are searched for them. Some may be tombstones.
const EARLIER_RECORDS_MAX: usize = 16;

/// Validates the body of a chunk as UTF-8, while records are added to it.
#[derive(Default)]
pub(super) struct Text {
    valid_bytes: usize,
    /// The offset after the last record.
    next: Offset,
    /// Whether the preceding record is gone, and with it the beginning of a split character.
    lacks_beginning: bool,
}

impl Text {
    /// Returns the state of a chunk that follows the `earlier` offsets, and the incomplete character with which it begins.
    /// `end_of` returns [`end_of`] a record's value, or `None` if the record is gone.
    pub(super) fn after(
        earlier: Range<Offset>,
        mut end_of: impl FnMut(Offset) -> Outcome<Option<Vec<u8>>>,
    ) -> Outcome<(Self, Vec<u8>)> {
        let (mut text, mut bytes) = (Self::default(), Vec::new());
        text.next = earlier.end;
        for offset in (0..earlier.end.0)
            .rev()
            .take(EARLIER_RECORDS_MAX)
            .map(Offset)
        {
            let end = (offset >= earlier.start).then(|| end_of(offset));
            let Some(end) = end.transpose()?.flatten() else {
                text.lacks_beginning = true;
                break;
            };
            bytes.splice(..0, end);
            if bytes.len() >= INCOMPLETE_BYTES_MAX || !bytes.iter().all(is_continuation) {
                break;
            }
        }
        bytes.drain(..bytes.len() - incomplete_bytes(&bytes));
        Ok((text, bytes))
    }

    /// Prepares `body` for the record at `offset`. Leaves out a character that has lost a part to a gap.
    pub(super) fn continue_at(&mut self, offset: Offset, body: &mut Vec<u8>) {
        if offset > self.next {
            body.truncate(self.valid_bytes);
            self.lacks_beginning = true;
        }
        self.next = offset.next();
    }

    /// Returns whether `body`, which has grown since the last call, is valid. Unless it `is_final`, its last character
    /// may be incomplete.
    pub(super) fn validate(&mut self, body: &mut Vec<u8>, is_final: bool) -> bool {
        if self.lacks_beginning {
            let added = body[self.valid_bytes..].iter().take(INCOMPLETE_BYTES_MAX);
            let orphans = added.take_while(|it| is_continuation(it)).count();
            body.drain(self.valid_bytes..self.valid_bytes + orphans);
            self.lacks_beginning = body.len() == self.valid_bytes;
        }
        let error = str::from_utf8(&body[self.valid_bytes..]).err();
        self.valid_bytes = error.map_or(body.len(), |it| self.valid_bytes + it.valid_up_to());
        error.is_none_or(|it| it.error_len().is_none() && !is_final)
    }
}

/// Returns the part of a value that can belong to an incomplete character.
pub(super) fn end_of(value: &[u8]) -> &[u8] {
    &value[value.len().saturating_sub(INCOMPLETE_BYTES_MAX)..]
}

/// Returns how many bytes at the end of `text` begin a character that they do not complete.
pub(super) fn incomplete_bytes(text: &[u8]) -> usize {
    let last = end_of(text).utf8_chunks().last();
    let invalid = last.map_or(&[][..], |it| it.invalid());
    match str::from_utf8(invalid) {
        Err(error) if error.error_len().is_none() => invalid.len(),
        _ => 0,
    }
}

fn is_continuation(byte: &u8) -> bool {
    byte & 0xc0 == 0x80
}
