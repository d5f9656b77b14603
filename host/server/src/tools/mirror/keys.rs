//! Keeps a deleted key from staying alive in the copy when its tombstone was removed before it could be copied.

use std::collections::{HashMap, HashSet};

use proglog::{Clock, GapCause, Offset};

use super::{Pair, warnings::MISSED_DELETIONS};
use crate::{
    Engine, ErrorKind, Result,
    metadata::{config::Config, summary},
};

/// Each removal rewrites a segment, so beyond this many records a new copy is faster.
const REMOVED_MAX: usize = 1000;

/// The keys that have a value in the copy's records below `end`, each with the offset of that value.
#[derive(Default)]
pub(super) struct LiveKeys {
    offsets: HashMap<Vec<u8>, Offset>,
    end: Offset,
    /// When the last of those records was appended.
    appended_ms: Option<u64>,
}

impl LiveKeys {
    fn update(&mut self, copy: &dyn Engine) -> Result<()> {
        for record in copy.scan(self.end.max(copy.lowest_offset()?)) {
            let record = record?;
            match record.key() {
                Some(key) if record.value().is_empty() => self.offsets.remove(key),
                Some(key) => self.offsets.insert(key.to_vec(), record.offset()),
                None => None,
            };
            self.end = record.offset().next();
            self.appended_ms = record.appended_ms();
        }
        Ok(())
    }
}

fn is_damaged<T>(read: &Result<T>) -> bool {
    matches!(read, Err(error) if error.kind() == ErrorKind::Corrupt)
}

impl Pair {
    /// Removes the records of deleted keys from the copy, or refuses to continue it. `missed` is why the copy will lack
    /// some records. Call this before appending their gap, so that an interrupted mirror calls it again.
    pub(super) fn remove_deleted_keys(&mut self, missed: GapCause) -> Result<()> {
        let deleted = self.find_deleted_keys(missed)?;
        let Some(target) = self.target.as_ref().filter(|_| !deleted.is_empty()) else {
            return Ok(());
        };
        let may_remove = self.is_related && self.to.backend.can_rewrite();
        let (target, mut offsets) = (target.get()?, Vec::new());
        for record in target.scan(target.lowest_offset()?) {
            let record = record?;
            if record.key().is_some_and(|it| deleted.contains(it)) {
                offsets.push(record.offset());
                if !may_remove || offsets.len() > REMOVED_MAX {
                    // After a mere warning, the next run would call the copy up to date.
                    return Err(self.differs("it has keys that the original has deleted"));
                }
            }
        }
        // Remove the oldest first, so that an interruption brings back no earlier value.
        offsets.into_iter().try_for_each(|it| self.redact_copy(it))
    }

    /// Returns the copy's live keys of which the original has no record, because they were compacted.
    fn find_deleted_keys(&mut self, missed: GapCause) -> Result<HashSet<Vec<u8>>> {
        if let Some(target) = &self.target {
            self.keys.update(target.get()?)?;
        }
        let source = self.source.get()?;
        let lowest = source.lowest_offset()?;
        let mut absent: HashMap<_, _> = self
            .keys
            .offsets
            .iter()
            .map(|(key, at)| (&**key, *at))
            .collect();
        if missed == GapCause::Redacted
            || missed == GapCause::Compacted && self.keeps_new_tombstones()?
            || self.is_summarized()?
        {
            absent.retain(|_, offset| *offset >= lowest);
        }
        let (mut records, mut has_skipped) = (source.scan(lowest), false);
        while !absent.is_empty()
            && let Some(record) = records.next()
        {
            if is_damaged(&record) && !has_skipped {
                // Damage to a copied record must not stop the mirror. Only uncopied records can have newer values.
                (records, has_skipped) = (source.scan(self.next()?.max(lowest)), true);
            } else if let Some(key) = record?.key() {
                absent.remove(key);
            }
        }
        let mut deleted = HashSet::new();
        for (key, offset) in absent {
            if offset < lowest {
                // The record must stay if it has only aged out, and go if its key was deleted. Nothing tells which.
                self.warnings.insert(MISSED_DELETIONS);
            } else if let location = source.locate(offset)
                && !is_damaged(&location)
                && location?
                    .gap
                    .is_some_and(|it| it.cause == GapCause::Compacted)
            {
                deleted.insert(key.to_vec());
            }
        }
        Ok(deleted)
    }

    /// Returns whether, by the stream's setting, all uncopied tombstones are too young to be dropped.
    fn keeps_new_tombstones(&self) -> Result<bool> {
        let kept = Config::read(&self.from)?.and_then(|it| it.retention.compact_tombstone_seconds);
        let times = Clock::default().now_ms().zip(self.keys.appended_ms);
        Ok(times.is_some_and(|(now, then)| now.saturating_sub(then) / 1000 < kept.unwrap_or(0)))
    }

    /// Returns whether the original has a summary of all records below its lowest offset.
    pub(super) fn is_summarized(&self) -> Result<bool> {
        let offset = summary::describe(&self.from)?.and_then(|it| it.offset);
        Ok(offset >= Some(self.source.get()?.lowest_offset()?))
    }
}
