//! The named consumers of a log, as their file has them: see `FORMAT.md`, "Consumers".

use crate::{
    Error, Offset, Result,
    error::BoxedError,
    file_names::{CONSUMERS_FILE, OUTBOX_FILE},
    log::shared::cursor::{Cursor, CursorFile, Slot, take_number},
};

const SLOT_BYTES: usize = 512;
const CONSUMERS_MAX: usize = 1024;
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

    pub(super) fn slot(&self, file: &CursorFile, place: usize) -> Slot {
        let mut rest = self.passed.0.to_be_bytes().to_vec();
        rest.push(self.name.len().to_le_bytes()[0]);
        rest.extend_from_slice(self.name.as_bytes());
        file.slot(place, self.cursor, &rest)
    }

    /// Returns `None` if the place is damaged.
    fn decode(slots: [&[u8]; 2]) -> Option<Self> {
        let valid = slots.into_iter().filter_map(Self::decode_slot);
        let newest = valid.max_by_key(|it| it.cursor.recency());
        // A creation writes the second slot only after the first was synced.
        let is_unfinished = slots[1].iter().all(|&byte| byte == 0)
            && newest.as_ref().is_none_or(|it| !it.cursor.is_allocated());
        is_unfinished.then(Self::default).or(newest)
    }

    fn decode_slot(slot: &[u8]) -> Option<Self> {
        let (cursor, rest) = Cursor::decode(slot)?;
        let (passed, rest) = take_number(rest)?;
        let (&name_bytes, rest) = rest.split_first()?;
        Some(Self {
            name: str::from_utf8(rest.get(..name_bytes.into())?).ok()?.into(),
            cursor,
            passed: Offset(passed).max(cursor.offset),
            writes_due: 0,
        })
    }
}

/// The places of the file, in order.
#[derive(Clone, Debug, Default)]
pub(super) struct Table(pub(super) Vec<Entry>);

impl Table {
    pub(super) fn file() -> CursorFile {
        CursorFile::new(CONSUMERS_FILE, SLOT_BYTES, CONSUMERS_MAX)
    }

    /// Returns `None` if a consumer is lost, because both of its slots are damaged.
    pub(super) fn decode(contents: &[u8]) -> Option<Self> {
        let entries: Option<Vec<_>> = Self::file().places(contents).map(Entry::decode).collect();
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

/// Returns the file of consumers for a copy of the log that ends at `end`. `contents` must have been read after the
/// copy's first offset was known. Consumers that have gone on since then are put back to `end`.
#[cfg(not(target_family = "wasm"))]
pub(super) fn for_copy(mut contents: Vec<u8>, end: Offset) -> Vec<u8> {
    let (file, table) = (Table::file(), Table::decode(&contents).unwrap_or_default());
    for (place, mut entry) in table.0.into_iter().enumerate() {
        let Progress { next, passed } = entry.progress();
        if next <= end {
            continue;
        }
        entry.set(Progress::of(
            if passed > next { passed } else { end },
            Some(end),
        ));
        for _ in 0..2 {
            let Slot { position, bytes } = entry.slot(&file, place);
            contents.resize(contents.len().max(position + SLOT_BYTES), 0);
            contents[position..][..SLOT_BYTES].copy_from_slice(&bytes);
            entry.cursor.confirm(entry.cursor);
        }
    }
    contents
}
