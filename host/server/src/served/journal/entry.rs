//! The records of the journal. Their key is a letter for the kind, the log's id in 16 hexadecimal digits, and the log's
//! name. docs/journal.md describes them.

use std::{
    collections::{BTreeSet, HashMap},
    ops::Range,
    sync::Arc,
};

use proglog::{Frames, NewRecord, Record};

use super::Member;
use crate::served::{Tail, tail::Piece};

/// The value has the frames of one append.
const FRAMES: u8 = b'F';
/// The value is the content of the log's configuration file.
const DESCRIPTION: u8 = b'D';
/// All earlier entries with this name are obsolete.
const VOID: u8 = b'V';
const ID_DIGITS: usize = 16;
/// The approximate size of a record without its key and value.
const RECORD_BYTES: usize = 30;

pub(super) fn key(id: u64, name: &str) -> Box<str> {
    format!("{id:016x}{name}").into()
}

impl Member {
    pub(in crate::served) fn name(&self) -> &str {
        &self.key[ID_DIGITS..]
    }
}

/// Entries that are about to be appended.
#[derive(Default)]
pub(in crate::served) struct Entries {
    bytes: Vec<u8>,
    /// The key and the value of each entry, in `bytes`.
    ranges: Vec<(Range<usize>, Range<usize>)>,
}

impl Entries {
    pub(in crate::served) fn frames(&mut self, log: &Member, frames: &[u8]) {
        self.push(FRAMES, &log.key, frames);
    }

    pub(in crate::served) fn description(&mut self, log: &Member, description: &[u8]) {
        self.push(DESCRIPTION, &log.key, description);
        self.repeat_last();
    }

    pub(super) fn void(&mut self, name: &str) {
        self.push(VOID, &key(0, name), &[]);
        self.repeat_last();
    }

    fn push(&mut self, kind: u8, key: &str, value: &[u8]) {
        let start = self.bytes.len();
        self.bytes.push(kind);
        self.bytes.extend_from_slice(key.as_bytes());
        let middle = self.bytes.len();
        self.bytes.extend_from_slice(value);
        self.ranges.push((start..middle, middle..self.bytes.len()));
    }

    /// Writes the last entry twice, because damage to it would affect more than one append.
    fn repeat_last(&mut self) {
        self.ranges.extend(self.ranges.last().cloned());
    }

    pub(super) fn is_empty(&self) -> bool {
        self.ranges.is_empty()
    }

    /// Returns the approximate size of the entries in the journal.
    pub(super) fn bytes(&self) -> u64 {
        let sizes = self
            .ranges
            .iter()
            .map(|(key, value)| key.len() + value.len() + RECORD_BYTES);
        sizes.sum::<usize>() as u64
    }

    pub(super) fn records(&self) -> Vec<NewRecord<'_>> {
        let record = |(key, value): &(Range<usize>, Range<usize>)| {
            NewRecord::new(&self.bytes[value.clone()]).key(&self.bytes[key.clone()])
        };
        self.ranges.iter().map(record).collect()
    }
}

/// A record of the journal.
pub(crate) struct Entry<'a> {
    kind: u8,
    id: u64,
    name: &'a str,
    record: &'a Record,
}

/// One log's entries in the journal, after a replay.
pub(crate) struct Replayed {
    pub(crate) id: u64,
    pub(crate) tail: Tail,
}

impl<'a> Entry<'a> {
    /// Returns `None` if the record is no entry.
    pub(crate) fn of(record: &'a Record) -> Option<Self> {
        let (&kind, key) = record.key()?.split_first()?;
        let (id, name) = str::from_utf8(key).ok()?.split_at_checked(ID_DIGITS)?;
        Some(Self {
            kind,
            id: u64::from_str_radix(id, 16).ok()?,
            name,
            record,
        })
    }

    /// Applies the entry to the names of the logs that have entries before it.
    pub(super) fn update_names(&self, names: &mut BTreeSet<String>) {
        if self.kind == VOID {
            names.remove(self.name);
        } else if !names.contains(self.name) {
            names.insert(self.name.to_owned());
        }
    }

    /// Applies the entry to the logs that the entries before it have given.
    pub(crate) fn replay(&self, logs: &mut HashMap<String, Replayed>) {
        if self.kind == VOID {
            logs.remove(self.name);
            return;
        }
        let new = Replayed {
            id: self.id,
            tail: Tail::default(),
        };
        let log = match logs.get_mut(self.name) {
            Some(log) if log.id == self.id => log,
            // Another id without a void entry between follows a creation that failed.
            Some(log) => {
                *log = new;
                log
            }
            None => logs.entry(self.name.to_owned()).or_insert(new),
        };
        let value = self.record.value();
        if self.kind == DESCRIPTION {
            log.tail.description = Some(Arc::from(value));
        } else if self.kind == FRAMES
            && let Some(Ok(first)) = Frames::new(self.record.value_bytes()).next()
        {
            log.tail.insert(Piece {
                offsets: first.offset()..first.batch_last().next(),
                frames: value.into(),
            });
        }
    }
}
