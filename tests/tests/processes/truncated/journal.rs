//! The writer's journal. The writer notes in this file what it is about to do and what it has done. The readers use
//! these notes to check what they see.

use std::{
    fs::{File, OpenOptions},
    io::{Read, Write},
    ops::Range,
    path::Path,
};

/// A note. A removal at the end of the log begins a new generation of records, which get the removed offsets again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Entry {
    /// The writer is about to remove all records from an offset on.
    CutBegins { from: u64 },
    /// The writer has removed these records. The next one gets this offset.
    CutEnds { next: u64 },
    /// The writer is about to remove the segments below an offset.
    RemovalBegins { before: u64 },
    /// The writer has removed these segments. This is the new lowest offset.
    RemovalEnds { lowest: u64 },
    /// All records below this offset were written to the operating system, but perhaps not synced.
    Written { next: u64 },
    /// All records below this offset are on stable storage.
    Synced { next: u64 },
}

const ENTRY_BYTES: usize = 9;

impl Entry {
    fn encode(self) -> [u8; ENTRY_BYTES] {
        let (kind, number) = match self {
            Self::CutBegins { from } => (0, from),
            Self::CutEnds { next } => (1, next),
            Self::RemovalBegins { before } => (2, before),
            Self::RemovalEnds { lowest } => (3, lowest),
            Self::Written { next } => (4, next),
            Self::Synced { next } => (5, next),
        };
        let mut bytes = [kind; ENTRY_BYTES];
        bytes[1..].copy_from_slice(&number.to_be_bytes());
        bytes
    }

    fn decode(bytes: [u8; ENTRY_BYTES]) -> Self {
        let [kind, number @ ..] = bytes;
        let number = u64::from_be_bytes(number);
        match kind {
            0 => Self::CutBegins { from: number },
            1 => Self::CutEnds { next: number },
            2 => Self::RemovalBegins { before: number },
            3 => Self::RemovalEnds { lowest: number },
            4 => Self::Written { next: number },
            5 => Self::Synced { next: number },
            _ => panic!("{bytes:?} is no entry"),
        }
    }
}

/// The journal's file, and the notes that were read from it.
pub(crate) struct Journal {
    /// The file, opened for appending. Only the writer has it. Notes are read through `file`, which has a position of
    /// its own.
    appended: Option<File>,
    file: File,
    unread: Vec<u8>,
    told: Told,
}

impl Journal {
    pub(crate) fn create(path: &Path) -> Self {
        let appended = OpenOptions::new().append(true).create(true).open(path);
        Self {
            appended: Some(appended.unwrap()),
            ..Self::open(path)
        }
    }

    pub(crate) fn open(path: &Path) -> Self {
        Self {
            appended: None,
            file: File::open(path).unwrap(),
            unread: Vec::new(),
            told: Told::default(),
        }
    }

    pub(crate) fn tell(&mut self, entry: Entry) {
        let file = self.appended.as_mut().expect("the writer");
        file.write_all(&entry.encode()).unwrap();
    }

    /// Reads the new notes, and returns what all notes say.
    pub(crate) fn read(&mut self) -> &Told {
        self.file.read_to_end(&mut self.unread).unwrap();
        let (entries, rest) = self.unread.as_chunks();
        for &entry in entries {
            self.told.take(Entry::decode(entry));
        }
        self.unread = rest.to_vec();
        &self.told
    }
}

/// What the notes say about the log.
#[derive(Clone, Debug, Default)]
pub(crate) struct Told {
    /// For each removal at the end, the first offset that it removed. After the first one, the records are of
    /// generation 1.
    pub cuts: Vec<u64>,
    /// Whether the last removal at the end is still going on.
    pub is_cutting: bool,
    /// For each removal at the beginning, the offset below which it removed segments.
    pub removals: Vec<u64>,
    pub is_removing: bool,
    /// The lowest offset of the log.
    pub lowest: u64,
    /// All records below this offset are written.
    pub written: u64,
    pub synced: u64,
    entries: u64,
}

impl Told {
    fn take(&mut self, entry: Entry) {
        self.entries += 1;
        match entry {
            Entry::CutBegins { from } => {
                if let Some(killed) = self.cuts.last_mut().filter(|_| self.is_cutting) {
                    // The writer was killed during the last removal. The new removal begins where the log ended then,
                    // so it covers what the last one removed.
                    *killed = u64::MAX;
                }
                self.cuts.push(from);
                self.is_cutting = true;
            }
            Entry::CutEnds { next } => {
                self.is_cutting = false;
                self.is_removing = false;
                self.written = next;
                self.synced = self.synced.min(next);
                self.lowest = self.lowest.min(next);
            }
            Entry::RemovalBegins { before } => {
                self.removals.push(before);
                self.is_removing = true;
            }
            Entry::RemovalEnds { lowest } => {
                self.is_removing = false;
                self.lowest = lowest;
            }
            Entry::Written { next } => self.written = next,
            Entry::Synced { next } => self.synced = next,
        }
    }

    pub(crate) fn has_written(&self) -> bool {
        self.entries > 2
    }

    /// Returns the generation of a record that is appended now, if no removal at the end is going on.
    pub(crate) fn generation(&self) -> u64 {
        self.cuts.len() as u64
    }

    /// Returns the oldest generation that a record at this offset can belong to.
    pub(crate) fn oldest(&self, offset: u64) -> u64 {
        let over = self.cuts.len() - usize::from(self.is_cutting);
        let cut = self.cuts[..over].iter().rposition(|&from| from <= offset);
        cut.map_or(0, |cut| cut as u64 + 1)
    }

    /// Whether a record at this offset may have been removed after the notes `before`.
    pub(crate) fn may_have_removed(&self, before: &Self, offset: u64) -> bool {
        let cuts = &self.cuts[before.cuts.len() - usize::from(before.is_cutting)..];
        let removals = &self.removals[before.removals.len() - usize::from(before.is_removing)..];
        cuts.iter().any(|&from| from <= offset) || removals.iter().any(|&first| first > offset)
    }

    /// Whether anything was removed after the notes `before`.
    pub(crate) fn has_removed_since(&self, before: &Self) -> bool {
        !self.is_uncut_since(before)
            || before.is_removing
            || self.removals.len() > before.removals.len()
    }

    /// Whether nothing was removed at the end of the log after the notes `before`.
    pub(crate) fn is_uncut_since(&self, before: &Self) -> bool {
        !before.is_cutting && self.cuts.len() == before.cuts.len()
    }

    /// Whether a removal after this generation has cut this batch in two, so that only its beginning is left.
    pub(crate) fn is_cut_in(&self, generation: u64, batch: &Range<u64>) -> bool {
        let later = usize::try_from(generation).unwrap();
        self.cuts[later..]
            .iter()
            .any(|from| batch.contains(from) && batch.start != *from)
    }

    pub(crate) fn summary(&self) -> String {
        let Self { cuts, removals, .. } = self;
        format!(
            "{} cuts at the end, {} removals at the beginning, {} entries",
            cuts.len(),
            removals.len(),
            self.entries
        )
    }
}
