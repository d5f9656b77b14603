//! A file in which the test's writer records the start and the end of its operations. Readers check their results
//! against it. It is unrelated to the server's journal.

use std::{
    fs::{File, OpenOptions},
    io::{Read, Write},
    ops::Range,
    path::Path,
};

/// A journal entry. Each cut starts a new *generation* of records, which reuse the removed offsets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Entry {
    /// The writer is about to remove all records from an offset on.
    CutBegins { from: u64 },
    /// The cut is complete. The next record gets the offset `next`.
    CutEnds { next: u64 },
    /// The writer is about to remove the segments below an offset.
    RemovalBegins { before: u64 },
    /// The segments are removed, and the log now starts at `lowest`.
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

/// The journal's file, and the state built from the entries read so far.
pub(crate) struct Journal {
    /// The writer's handle for appending, or `None` in a reader. Reads use `file`, which has its own position.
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

    /// Reads the new entries, and returns the updated state.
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

/// The state of the log according to the journal.
#[derive(Clone, Debug, Default)]
pub(crate) struct Told {
    /// The first offset removed by each cut. `cuts[n]` starts generation `n + 1`.
    pub cuts: Vec<u64>,
    /// Whether the last cut is still in progress.
    pub is_cutting: bool,
    /// The `before` offset of each `RemovalBegins` entry.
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
                    // The writer was killed during the previous cut, so disregard that cut. The new one starts at the
                    // recovered log's end, and thus covers whatever was really removed.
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

    /// Returns the generation of a record appended now, provided that no cut is in progress.
    pub(crate) fn generation(&self) -> u64 {
        self.cuts.len() as u64
    }

    /// Returns the oldest generation that a record at this offset can belong to.
    pub(crate) fn oldest(&self, offset: u64) -> u64 {
        let over = self.cuts.len() - usize::from(self.is_cutting);
        let cut = self.cuts[..over].iter().rposition(|&from| from <= offset);
        cut.map_or(0, |cut| cut as u64 + 1)
    }

    /// Whether the record at `offset` may have been removed since the snapshot `before`.
    pub(crate) fn may_have_removed(&self, before: &Self, offset: u64) -> bool {
        let cuts = &self.cuts[before.cuts.len() - usize::from(before.is_cutting)..];
        let removals = &self.removals[before.removals.len() - usize::from(before.is_removing)..];
        cuts.iter().any(|&from| from <= offset) || removals.iter().any(|&first| first > offset)
    }

    /// Whether anything was removed since the snapshot `before`.
    pub(crate) fn has_removed_since(&self, before: &Self) -> bool {
        !self.is_uncut_since(before)
            || before.is_removing
            || self.removals.len() > before.removals.len()
    }

    /// Whether no cut has run since the snapshot `before`.
    pub(crate) fn is_uncut_since(&self, before: &Self) -> bool {
        !before.is_cutting && self.cuts.len() == before.cuts.len()
    }

    /// Whether a cut after `generation` removed the end of `batch` but kept its start.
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
