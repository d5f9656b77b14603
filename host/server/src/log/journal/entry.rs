//! The records of the journal. Their key is a letter for the kind, the log's id in 16 hexadecimal digits, and the log's
//! name. docs/internals/journal.md describes them.

use std::{
    borrow::Cow,
    collections::{BTreeMap, BTreeSet, HashMap},
    ops::Range,
    sync::{Arc, LazyLock},
};

use proglog::{Header, NewRecord, Offset, Record};
use proglog_engine::numbers::StreamId;

use super::Membership;
use crate::log::{Tail, tail::Piece};

/// The value has the frames of one append.
const FRAMES: u8 = b'F';
/// The value is the content of the log's configuration file.
const DESCRIPTION: u8 = b'D';
/// Makes all earlier entries for the log's name obsolete. If the id is not 0, also deletes the log with that id.
const VOID: u8 = b'V';
/// A copy of an entry in the previous part. The rest of the key is the original's offset, a colon, and its key.
const COPY: u8 = b'C';
const ID_DIGITS: usize = 16;
/// The approximate size of a record without its key and value.
const RECORD_BYTES: usize = 30;
/// A lower bound on the size of a journal record.
pub(super) const RECORD_BYTES_MIN: usize = 32;
/// Marks an entry that has a copy in the part's twin.
static COPIED: LazyLock<[Header; 1]> = LazyLock::new(|| [Header::new("copied", "")]);

pub(super) fn key(id: StreamId, name: &str) -> Box<str> {
    format!("{id:016x}{name}").into()
}

impl Membership {
    pub(crate) fn name(&self) -> &str {
        &self.key[ID_DIGITS..]
    }
}

/// Entries that are about to be appended.
#[derive(Default)]
pub(super) struct Entries {
    bytes: Vec<u8>,
    /// The key and the value of each entry, in `bytes`, and whether it needs a copy.
    ranges: Vec<(Range<usize>, Range<usize>, bool)>,
}

impl Entries {
    /// Adds an append. Set `needs_copy` if it creates the log, so that it survives whenever the description does.
    pub(super) fn frames(&mut self, log: &Membership, frames: &[u8], needs_copy: bool) {
        self.push(FRAMES, &log.key, frames, needs_copy);
    }

    pub(super) fn description(&mut self, log: &Membership, description: &[u8]) {
        self.push(DESCRIPTION, &log.key, description, true);
    }

    /// Adds entries for a log's whole tail.
    pub(super) fn tail(&mut self, log: &Membership, tail: &Tail) {
        (tail.description.iter()).for_each(|it| self.description(log, it));
        for piece in &tail.pieces {
            let may_be_creation = tail.description.is_some() && piece.offsets.start == Offset(0);
            self.frames(log, &piece.frames, may_be_creation);
        }
    }

    pub(super) fn void(&mut self, name: &str) {
        self.push(VOID, &key(StreamId(0), name), &[], true);
    }

    pub(super) fn deletion(&mut self, log: &Membership) {
        self.push(VOID, &log.key, &[], true);
    }

    fn push(&mut self, kind: u8, key: &str, value: &[u8], needs_copy: bool) {
        let start = self.bytes.len();
        self.bytes.push(kind);
        self.bytes.extend_from_slice(key.as_bytes());
        let middle = self.bytes.len();
        self.bytes.extend_from_slice(value);
        self.ranges
            .push((start..middle, middle..self.bytes.len(), needs_copy));
    }

    /// Returns the copies to write to a part's twin. `first` is the offset of these entries in the part itself.
    pub(super) fn copies(&self, first: Offset) -> Self {
        let mut copies = Self::default();
        for ((key, value, _), offset) in self.ranges.iter().zip(first.0..).filter(|(it, _)| it.2) {
            let key = format!(
                "{offset}:{}",
                String::from_utf8_lossy(&self.bytes[key.clone()])
            );
            copies.push(COPY, &key, &self.bytes[value.clone()], false);
        }
        copies
    }

    pub(super) fn is_empty(&self) -> bool {
        self.ranges.is_empty()
    }

    /// Returns the approximate size of the entries in the journal.
    pub(super) fn bytes(&self) -> u64 {
        (self.bytes.len() + self.ranges.len() * RECORD_BYTES) as u64
    }

    pub(super) fn records(&self) -> Vec<NewRecord<'_>> {
        let record = |(key, value, needs_copy): &(Range<usize>, Range<usize>, bool)| {
            let record = NewRecord::new(&self.bytes[value.clone()]).key(&self.bytes[key.clone()]);
            record.headers(if *needs_copy { &*COPIED } else { &[] })
        };
        self.ranges.iter().map(record).collect()
    }
}

pub(super) struct Entry<'a> {
    kind: u8,
    id: StreamId,
    name: Cow<'a, str>,
    value: Cow<'a, [u8]>,
    /// The entry's offset in its part. For a copy, that of the original.
    pub(super) offset: Offset,
    pub(super) is_copy: bool,
    pub(super) has_copy: bool,
    /// `false` if the record was found by scanning past damage. It could then be bytes inside a client's message.
    pub(super) is_certain: bool,
}

/// One log's entries in the journal, after a replay.
#[derive(Default)]
pub(crate) struct ReplayedLog {
    pub(crate) id: StreamId,
    pub(crate) tail: Tail,
}

impl<'a> Entry<'a> {
    /// Returns `None` if the record is not a journal entry.
    pub(super) fn of(record: &'a Record<&[u8]>, is_certain: bool) -> Option<Self> {
        let (mut key, mut offset) = (str::from_utf8(record.key()?).ok()?, record.offset());
        let copy = key.strip_prefix(char::from(COPY));
        if let Some(copy) = copy {
            let (original, rest) = copy.split_once(':')?;
            (key, offset) = (rest, Offset(original.parse().ok()?));
        }
        let (id, name) = key.get(1..)?.split_at_checked(ID_DIGITS)?;
        Some(Self {
            kind: key.as_bytes()[0],
            id: StreamId(u64::from_str_radix(id, 16).ok()?),
            name: name.into(),
            value: record.value().into(),
            offset,
            is_copy: copy.is_some(),
            has_copy: record.headers().next().is_some(),
            is_certain,
        })
    }

    pub(super) fn into_owned(self) -> Entry<'static> {
        Entry {
            name: self.name.into_owned().into(),
            value: self.value.into_owned().into(),
            ..self
        }
    }

    /// Updates the ids of pending deletions, keyed by log name. Any later entry for a name ends its pending deletion.
    pub(super) fn update_deleted(&self, deleted: &mut BTreeMap<String, StreamId>) {
        if self.is_certain && (self.kind != VOID || self.id == StreamId(0)) {
            deleted.remove(&*self.name);
        } else if self.is_certain {
            deleted.insert(self.name.to_string(), self.id);
        }
    }

    /// Returns whether the entry holds records or a description for a log in `names`.
    pub(super) fn adds_to(&self, names: &BTreeSet<&str>) -> bool {
        self.kind != VOID && names.contains(&*self.name)
    }

    /// Updates `names`, the set of logs whose directories a replay may have to write or remove.
    pub(super) fn update_names(&self, names: &mut BTreeSet<String>) {
        if self.kind == VOID && self.id == StreamId(0) {
            names.remove(&*self.name);
        } else if !names.contains(&*self.name) {
            names.insert(self.name.to_string());
        }
    }

    /// Applies the entry to the logs replayed so far.
    pub(super) fn replay(&self, logs: &mut HashMap<String, ReplayedLog>) {
        let name = &*self.name;
        // An uncertain entry may only add records, and never to a log with a different id.
        let is_other = |log: &ReplayedLog| log.id != self.id;
        if !self.is_certain && (self.kind != FRAMES || logs.get(name).is_some_and(is_other)) {
            return;
        }
        if self.kind == VOID {
            logs.remove(name);
            return;
        }
        let new = ReplayedLog {
            id: self.id,
            tail: Tail::default(),
        };
        let log = match logs.get_mut(name) {
            Some(log) if log.id == self.id => log,
            // If the id changes without a void entry, the earlier creation failed.
            Some(log) => {
                *log = new;
                log
            }
            None => logs.entry(name.to_owned()).or_insert(new),
        };
        let value = &*self.value;
        if self.kind == DESCRIPTION {
            log.tail.description = Some(Arc::from(value));
        } else if self.kind == FRAMES
            && let Ok(first) = Record::first_in(value)
        {
            log.tail.insert(Piece {
                offsets: first.offset()..first.batch_last().next(),
                frames: value.into(),
            });
        }
    }
}
