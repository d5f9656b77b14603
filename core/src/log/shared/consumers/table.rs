//! The named consumers of a log, as their file has them: see `FORMAT.md`, "Consumers".

use crate::{
    Error, Offset, Result,
    error::BoxedError,
    file_names::{CONSUMERS_FILE, OUTBOX_FILE},
    log::shared::cursor::{Cursor, CursorFile, Slot, take_number},
    storage::{unreadable::STAND_IN, zeros},
};

const SLOT_BYTES: usize = 512;
const CONSUMERS_MAX: usize = 1024;
pub(crate) const FILE_BYTES_MAX: usize = 2 * SLOT_BYTES * CONSUMERS_MAX;
const NAME_BYTES_MAX: usize = u8::MAX as usize;

/// How far a consumer has read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Progress {
    /// The offset at which the consumer continues.
    pub next: Offset,
    /// The offset that it has reached. This is above `next` if a truncation to `next` must still be reported to it.
    pub passed: Offset,
}

impl Progress {
    /// Returns the progress of a reader at `offset`, which has not learned of the `truncation` yet.
    #[must_use]
    pub fn of(offset: Offset, truncation: Option<Offset>) -> Self {
        Self {
            next: truncation.map_or(offset, |next| next.min(offset)),
            passed: offset,
        }
    }
}

/// A place in the file.
#[derive(Clone, Debug, Default)]
pub(super) struct Entry {
    /// Empty if the place is free.
    pub(super) name: String,
    pub(super) cursor: Cursor,
    passed: Offset,
    /// How many of its two slots must still be written.
    pub(super) writes_due: u8,
}

impl Entry {
    pub(super) fn progress(&self) -> Progress {
        Progress::of(self.passed, Some(self.cursor.offset))
    }

    pub(super) fn set(&mut self, progress: Progress) {
        // After a move back, damage to one slot must not bring back the higher offset.
        let writes = match progress.next < self.cursor.offset {
            true => 2,
            false => u8::from(progress != self.progress()),
        };
        self.writes_due = self.writes_due.max(writes);
        (self.cursor.offset, self.passed) = (progress.next, progress.passed);
    }

    pub(super) fn free(&mut self) {
        self.assign("", Offset(0));
    }

    /// Gives the place to a consumer that begins at `offset`.
    fn assign(&mut self, name: &str, offset: Offset) {
        self.set(Progress::of(offset, None));
        (self.name, self.writes_due) = (name.to_owned(), 2);
    }

    /// Encodes the next write, in a table of which the first `allocated` places have both slots.
    pub(super) fn slot(&self, file: &CursorFile, place: usize, allocated: usize) -> Slot {
        let mut rest = self.passed.0.to_be_bytes().to_vec();
        rest.push(self.name.len().to_le_bytes()[0]);
        rest.extend_from_slice(self.name.as_bytes());
        rest.extend((allocated as u64).to_be_bytes());
        file.slot(place, self.cursor, &rest)
    }

    /// Returns `None` if the place is damaged. Another slot may show that it `was_allocated`.
    fn decode(slots: [&[u8]; 2], was_allocated: bool) -> Option<Self> {
        let valid = slots.into_iter().filter_map(Self::decode_slot);
        let newest = valid.map(|it| it.0).max_by_key(|it| it.cursor.recency());
        // A creation writes the second slot only after the first was synced.
        let [is_first_blank, is_second_blank] = slots.map(zeros::all);
        let is_free = match &newest {
            Some(newest) => is_second_blank && !newest.cursor.is_allocated(),
            None => is_second_blank || is_first_blank && slots[1].iter().all(|&it| it == STAND_IN),
        };
        (is_free && !was_allocated).then(Self::default).or(newest)
    }

    /// Returns the entry in a slot, and how many places were allocated when it was written.
    fn decode_slot(slot: &[u8]) -> Option<(Self, u64)> {
        let (cursor, rest) = Cursor::decode(slot)?;
        let (passed, rest) = take_number(rest)?;
        let (&name_bytes, rest) = rest.split_first()?;
        let (name, rest) = rest.split_at_checked(name_bytes.into())?;
        let entry = Self {
            name: str::from_utf8(name).ok()?.into(),
            cursor,
            passed: Offset(passed).max(cursor.offset),
            writes_due: 0,
        };
        Some((entry, take_number(rest)?.0))
    }
}

/// The places of the file, in order.
#[derive(Clone, Debug, Default)]
pub(super) struct Table(pub(super) Vec<Entry>);

impl Table {
    pub(super) fn file() -> CursorFile {
        CursorFile::new(CONSUMERS_FILE, SLOT_BYTES, CONSUMERS_MAX)
    }

    /// Returns `None` if a consumer may be lost, because both of its slots are damaged or missing.
    pub(super) fn decode(contents: &[u8]) -> Option<Self> {
        let entries: Option<Vec<_>> = Self::decode_places(contents)?.into_iter().collect();
        let mut table = Self::default();
        for mut entry in entries? {
            // A failed creation may have left the name in a second place.
            match table.find(&entry.name) {
                Some(other) if other.cursor.recency() < entry.cursor.recency() => other.free(),
                Some(_) => entry.free(),
                None => {}
            }
            table.0.push(entry);
        }
        Some(table)
    }

    /// Returns each place, unless it is damaged. Returns `None` if no slot is valid.
    fn decode_places(contents: &[u8]) -> Option<Vec<Option<Entry>>> {
        let file = Self::file();
        let slots = file.places(contents).flatten();
        let allocated = slots.filter_map(Entry::decode_slot).map(|it| it.1).max()?;
        let places = (0..).zip(file.places(contents));
        let mut entries = Vec::from_iter(places.map(|(n, it)| Entry::decode(it, n < allocated)));
        if (entries.len() as u64) < allocated {
            entries.push(None);
        }
        Some(entries)
    }

    /// Returns how many of the first places have both slots.
    pub(super) fn allocated(&self) -> usize {
        let entries = self.0.iter();
        entries.take_while(|it| it.cursor.is_allocated()).count()
    }

    /// Returns a file with both slots of each place.
    fn encode(mut self) -> Vec<u8> {
        let (file, places, mut contents) = (Self::file(), self.0.len(), Vec::new());
        for (place, entry) in self.0.iter_mut().enumerate() {
            for _ in 0..2 {
                entry.slot(&file, place, places).put_into(&mut contents);
                entry.cursor.confirm(entry.cursor);
            }
        }
        contents
    }

    pub(super) fn consumers(&mut self) -> impl Iterator<Item = &mut Entry> {
        self.0.iter_mut().filter(|it| !it.name.is_empty())
    }

    pub(super) fn find(&mut self, name: &str) -> Option<&mut Entry> {
        self.consumers().find(|it| it.name == name)
    }

    /// Adds a consumer that begins at `lowest`.
    pub(super) fn add(&mut self, name: &str, lowest: Offset) -> Result<(), BoxedError> {
        if !(1..=NAME_BYTES_MAX).contains(&name.len()) || name.contains(char::is_control) {
            let advice = "a consumer's name must have 1 to 255 bytes, and no control characters";
            return Err(Error::invalid(advice.to_owned()));
        }
        if name == OUTBOX_FILE {
            let advice = "belongs to shipping; give the consumer another name";
            return Err(Error::invalid(format!("the name {name} {advice}")));
        }
        if self.0.len() < CONSUMERS_MAX && self.0.iter().all(|it| !it.name.is_empty()) {
            self.0.push(Entry::default());
        }
        let free = self.0.iter_mut().find(|it| it.name.is_empty());
        let advice = "the log has 1024 consumers, which is the limit; remove one first";
        free.map(|it| it.assign(name, lowest))
            .ok_or_else(|| Error::invalid(advice.to_owned()))
    }

    /// Gives up the consumers that are being created, because only they need disk space. Returns whether there were any.
    pub(super) fn drop_unallocated(&mut self) -> bool {
        let new = (self.0.iter_mut()).filter(|it| it.writes_due > 0 && !it.cursor.is_allocated());
        new.map(std::mem::take).count() > 0
    }
}

/// Returns whether the contents of a file of consumers have lost none.
pub(crate) fn is_intact(contents: &[u8]) -> bool {
    Table::decode(contents).is_some()
}

pub(crate) fn has_spares(contents: &[u8]) -> bool {
    Table::file().has_spares(contents)
}

/// Returns a file with the consumers that are intact in `contents`.
pub(crate) fn repaired(contents: &[u8]) -> Vec<u8> {
    let places = Table::decode_places(contents).unwrap_or_default();
    let entries = places.into_iter().flatten();
    Table(entries.filter(|it| !it.name.is_empty()).collect()).encode()
}

/// Returns the file of consumers for a copy of the log that ends at `end`. Consumers that have gone on since then are
/// put back to `end`.
pub(crate) fn for_copy(contents: Vec<u8>, end: Offset) -> Vec<u8> {
    let is_ahead = |entry: &Entry| entry.cursor.offset > end;
    let Some(mut table) = Table::decode(&contents).filter(|it| it.0.iter().any(is_ahead)) else {
        return contents;
    };
    for entry in table.0.iter_mut().filter(|it| is_ahead(it)) {
        let Progress { next, passed } = entry.progress();
        let passed = if passed > next { passed } else { end };
        entry.set(Progress::of(passed, Some(end)));
    }
    table.encode()
}
