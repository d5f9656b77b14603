//! Recognizes the part to which a position belongs.

use std::{io, path::Path};

use base64::{Engine as _, prelude::BASE64_URL_SAFE_NO_PAD};
use proglog_server::positions::FilePosition;

use crate::{
    name::hash,
    part::{OpenPart, Part, now_ns},
};

/// How many bytes at the start of a part, and before the position, are hashed.
pub(crate) const WINDOW_BYTES: u64 = 1024;
const PREVIOUS_BYTES: u64 = 2 * WINDOW_BYTES - 1;
/// The length of a mark as text.
pub(crate) const TEXT_BYTES: usize = 96;
/// The number of low bits of a sequence that hold the byte position. The high bits hold the part number.
pub(crate) const POSITION_BITS: u32 = 44;

/// A byte position in a part, with a fingerprint that identifies the part after a rename or a copy.
///
/// The hashes decide whether the position may be used in a file. The other fields choose among files with equal
/// beginnings, and among the candidates for the next part.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Mark {
    /// Not serialized with the mark, because the record's sequence contains it.
    pub(crate) position: u64,
    head: u64,
    tail: u64,
    /// The device number is not stored, because it may change at a reboot.
    pub(crate) inode: u64,
    created_ns: u64,
    /// An upper bound on the time when the last line was written.
    pub(crate) modified_ns: u64,
    /// A time at which this part or an earlier one was the current file. Later parts were created after this time,
    /// unless rotation truncated that file and reused it.
    pub(crate) current_ns: u64,
    current_created_ns: u64,
    /// The hash of the naming scheme under which a part was last found, or 0.
    pub(crate) scheme: u64,
    /// The previous part's `head` hash, with its low bits ([`PREVIOUS_BYTES`]) replaced by the number of bytes hashed.
    previous: u64,
}

/// The bytes that a mark covers.
pub(crate) struct Window {
    head: Vec<u8>,
    pub(crate) tail: Vec<u8>,
}

impl Mark {
    /// Returns the mark of a file that has no lines in the log. `current` is the file as it was at `since_ns`.
    pub(crate) fn at_start(current: Option<&Part>, since_ns: u64) -> Self {
        let written = current.filter(|it| it.bytes > 0);
        let mark = Self {
            modified_ns: written.map_or(since_ns, |it| it.modified_ns.saturating_sub(1)),
            current_ns: since_ns,
            current_created_ns: current.map_or(0, |it| it.created_ns),
            ..Self::default()
        };
        current.map_or(mark, |current| mark.moved_to(current))
    }

    /// Returns the serialized fields, in their stored order.
    fn stored_fields(&mut self) -> [&mut u64; 9] {
        [
            &mut self.head,
            &mut self.tail,
            &mut self.inode,
            &mut self.created_ns,
            &mut self.modified_ns,
            &mut self.current_ns,
            &mut self.current_created_ns,
            &mut self.scheme,
            &mut self.previous,
        ]
    }

    pub(crate) fn parse(text: &str, position: u64) -> Option<Self> {
        let bytes = BASE64_URL_SAFE_NO_PAD.decode(text).ok()?;
        let (mut mark, mut values) = (Self::default(), bytes.as_chunks().0.iter());
        for field in mark.stored_fields() {
            *field = u64::from_be_bytes(*values.next()?);
        }
        Some(Self { position, ..mark })
    }

    pub(crate) fn of(stored: &FilePosition) -> Option<Self> {
        Self::parse(&stored.mark, split_sequence(stored.sequence).1)
    }

    pub(crate) fn to_text(mut self) -> String {
        let fields = self.stored_fields().map(|it| it.to_be_bytes());
        BASE64_URL_SAFE_NO_PAD.encode(fields.as_flattened())
    }

    /// Returns this mark with the inode and creation time of `part`.
    pub(crate) fn moved_to(self, part: &Part) -> Self {
        Self {
            inode: part.identity.1,
            created_ns: part.created_ns,
            ..self
        }
    }

    /// Returns the mark at the start of the next part.
    pub(crate) fn in_next_part(self) -> Self {
        let previous = self.head & !PREVIOUS_BYTES | self.position.min(WINDOW_BYTES);
        Self {
            position: 0,
            previous,
            ..self
        }
    }

    /// Returns whether a file with these first bytes may be the part before the marked one.
    pub(crate) fn has_previous_head(&self, head: &[u8]) -> bool {
        let bytes = usize::try_from(self.previous & PREVIOUS_BYTES).unwrap_or_default();
        let head = head.get(..bytes).filter(|it| !it.is_empty());
        head.is_some_and(|it| (hash(it) ^ self.previous) & !PREVIOUS_BYTES == 0)
    }

    pub(crate) fn is_in_first_part(&self) -> bool {
        self.previous & PREVIOUS_BYTES == 0
    }

    /// Returns whether the marked part and the previous part have different head hashes.
    pub(crate) fn has_distinct_previous(&self) -> bool {
        (self.head ^ self.previous) & !PREVIOUS_BYTES != 0
    }

    /// Returns the mark of a later position. `current` is the file at the followed path.
    pub(crate) fn advanced(
        self,
        (part, position): (&Part, u64),
        window: &Window,
        current: Option<&Part>,
    ) -> Self {
        let current = current.filter(|it| it.is_same_file(part));
        let written = part.has_time_of_lines().then_some(part.modified_ns);
        Self {
            position,
            head: hash(&window.head),
            tail: hash(&window.tail),
            modified_ns: written.map_or(self.modified_ns, |it| it.min(now_ns())),
            current_ns: current.map_or(self.current_ns, |it| {
                it.modified_ns.max(it.created_ns).min(now_ns())
            }),
            current_created_ns: current.map_or(self.current_created_ns, |it| it.created_ns),
            ..self.moved_to(part)
        }
    }

    /// Returns a key that orders the marks of one file, from earlier to later lines.
    pub(crate) fn age(&self) -> (u64, u64) {
        (self.modified_ns, self.position)
    }

    /// Returns whether the position is so early that another part could easily begin with the same lines.
    pub(crate) fn is_short(&self) -> bool {
        self.position <= 2 * WINDOW_BYTES
    }

    /// Returns whether `part` has the marked inode and creation time. Does not compare content.
    pub(crate) fn is_of(&self, part: &Part) -> bool {
        self.inode == part.identity.1 && (self.created_ns == part.created_ns || self.is_undated())
    }

    /// Returns whether the marked file's creation time is unknown, as in the marks of static binaries up to 0.6.0.
    pub(crate) fn is_undated(&self) -> bool {
        self.inode != 0 && self.created_ns == 0
    }

    /// Like [`Mark::is_of`], for the file that is at a path now.
    pub(crate) fn is_of_file_at(&self, path: &Path) -> bool {
        Part::readable_at(path).is_some_and(|it| self.is_of(&it))
    }

    /// Returns whether the creation time of `part` allows it to come after the marked part.
    pub(crate) fn may_precede(&self, part: &Part) -> bool {
        part.is_created_since(self.current_ns) || self.was_current(part)
    }

    /// Returns whether `part` was the current file when the followed path was last read.
    pub(crate) fn was_current(&self, part: &Part) -> bool {
        part.created_ns == self.current_created_ns || self.is_undated()
    }

    /// Returns whether a part was modified after the marked lines were.
    pub(crate) fn precedes(&self, part: &Part) -> bool {
        let created_ns = if self.is_undated() {
            0
        } else {
            part.created_ns
        };
        (part.modified_ns, created_ns) > (self.modified_ns, self.created_ns)
    }

    /// Returns whether `head` matches the start of the marked part. Pass at least [`WINDOW_BYTES`], or the whole file.
    pub(crate) fn has_head(&self, head: &[u8]) -> bool {
        let bytes = usize::try_from(self.position.min(WINDOW_BYTES)).unwrap_or_default();
        // As in `Window::read`, the last delimiter may be missing.
        let is_with = |delimiter| hash(&[head, &[delimiter]].concat()) == self.head;
        match head.get(..bytes) {
            Some(head) => hash(head) == self.head,
            None => head.len() + 1 == bytes && (is_with(b'\n') || is_with(0)),
        }
    }

    /// Returns whether a file can be read and has the marked content.
    pub(crate) fn is_in(&self, part: &Part, delimiter: u8) -> bool {
        let window = part.open().and_then(|it| self.window_in(&it, delimiter));
        matches!(window, Ok(Some(_)))
    }

    /// Returns the part's bytes that the mark covers, or `None` if their hashes do not match.
    pub(crate) fn window_in(&self, part: &OpenPart, delimiter: u8) -> io::Result<Option<Window>> {
        let window = Window::read(part, self.position, delimiter)?;
        let is_same = (hash(&window.head), hash(&window.tail)) == (self.head, self.tail);
        Ok((self.position == 0 || is_same).then_some(window))
    }
}

impl Window {
    pub(crate) fn read(part: &OpenPart, position: u64, delimiter: u8) -> io::Result<Self> {
        let bytes = position.min(WINDOW_BYTES);
        let read = |from: u64| {
            let mut read = part.read(from, bytes)?;
            // Add a missing final delimiter: proglog's first release stored positions as if it were there.
            if from + bytes == part.part.bytes + 1 {
                read.push(delimiter);
            }
            io::Result::Ok(read)
        };
        let (head, tail) = (read(0)?, read(position - bytes)?);
        Ok(Self { head, tail })
    }
}

/// Returns the number of the part, and the position in it.
pub(crate) fn split_sequence(sequence: u64) -> (u64, u64) {
    (
        sequence >> POSITION_BITS,
        sequence & ((1 << POSITION_BITS) - 1),
    )
}

#[cfg(test)]
mod tests {
    use super::{Mark, Part, TEXT_BYTES, hash};

    #[test]
    fn the_mark_of_an_earlier_static_binary_matches_its_file() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let dated = |created_ns| Part {
            created_ns,
            ..Part::readable_at(file.path()).unwrap()
        };
        let [earlier, present] = [0, 5].map(|it| Mark::at_start(Some(&dated(it)), 9));
        assert!(earlier.is_of(&dated(5)) && earlier.may_precede(&dated(5)));
        assert!(present.is_of(&dated(5)) && !present.is_of(&dated(6)));
    }

    #[test]
    fn the_stored_form_stays() {
        let text = "AAAAAAAAAAEAAAAAAAAAAgAAAAAAAAADAAAAAAAAAAQAAAAAAAAABQAAAAAAAAAGAAAAAAAAAAcAAAAAAAAACAAAAAAAAAAJ";
        let mark = Mark::parse(text, 9).unwrap();
        assert_eq!(
            (mark.head, mark.tail, mark.inode, mark.created_ns),
            (1, 2, 3, 4)
        );
        assert_eq!((mark.modified_ns, mark.current_ns, mark.scheme), (5, 6, 8));
        assert_eq!((&*mark.to_text(), text.len()), (text, TEXT_BYTES));
        assert_eq!(hash(b""), 0xe3b0_c442_98fc_1c14);
        assert_eq!(Mark::parse("", 9), None);
    }
}
