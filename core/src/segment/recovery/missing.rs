//! Finds records that are missing in the store, although the index or the next segment shows that they existed.

use super::{End, Scan, Scanned};
use crate::{
    Offset,
    error::{BoxedError, Damaged},
    format::{ENTRY_BYTES, LENGTH_BYTES, RECORD_BYTES_LIMIT},
    index::{Index, bytes_in_memory},
    memory,
    report::Damage,
    storage::BackendFile,
};

impl<F: BackendFile> Scan<'_, F> {
    /// Adds the missing records after the last record that was found. In a sealed segment, all records up to the next
    /// segment must exist. In the last segment, the index shows which records existed.
    pub(super) fn missing_records(
        &self,
        scanned: &mut Scanned,
        end: End,
    ) -> Result<(), BoxedError> {
        let first = scanned.next;
        let next = match end {
            End::Sealed { gap_from, .. } => gap_from,
            End::MayBeTorn { .. } => {
                self.take_entries_past_end(scanned)?;
                scanned.next
            }
        };
        if first < next {
            memory::reserve(&mut scanned.damage, 1)?;
            scanned.damage.push(Damage {
                segment: self.base,
                first,
                last: Offset(next.0 - 1),
                position: scanned.end,
                bytes: 0,
                reason: Damaged::Missing,
                bytes_only: false,
            });
        }
        Ok(())
    }

    /// Copies to `scanned` the index entries of records past the end of the store. Copies them unchanged, so that the
    /// index file need not be rewritten: a crash during a rewrite could lose them.
    ///
    /// Copies nothing if the index disagrees with the records in the store, because it then belongs to another store.
    fn take_entries_past_end(&self, scanned: &mut Scanned) -> Result<(), BoxedError> {
        let held = entries_of(scanned);
        let Some(index) = self.index else {
            return Ok(());
        };
        if index.entries() <= held
            || self.base.plus(held) != scanned.next
            || !self.tells_what_was_found(index, scanned)?
        {
            return Ok(());
        }
        let (length, end) = (self.window.length(), scanned.end);
        let ends_in_damage = scanned.ends_in_damage();
        let mut before = None;
        index.read_entries_while(&mut scanned.entries, |position| {
            match before.replace(position) {
                Some(before) => may_follow(before, position),
                // If the store ends in damage, it is unknown where the first missing record started, so accept any
                // position past the end.
                None => position >= length && (position == end || ends_in_damage),
            }
        })?;
        if held == 0 && index.is_lone(entries_of(scanned))? {
            scanned.entries.clear();
        }
        scanned.next = self.base.plus(entries_of(scanned));
        Ok(())
    }

    /// Returns whether the index has the right entry of every valid record that was found. Entries of damaged records
    /// are not compared.
    fn tells_what_was_found(
        &self,
        index: &Index<F>,
        scanned: &Scanned,
    ) -> Result<bool, BoxedError> {
        let held = entries_of(scanned);
        let mut n = 0;
        loop {
            let rest = scanned.entries.get(bytes_in_memory(n)..);
            n += index.agreeing(n, rest.unwrap_or_default())?;
            if n >= held {
                return Ok(true);
            }
            let offset = self.base.plus(n);
            let at = scanned
                .damage
                .partition_point(|damage| damage.last < offset);
            // Skip damage that loses no record.
            let mut from = scanned.damage[at..].iter();
            match from.find(|damage| !damage.bytes_only) {
                Some(damage) if damage.first <= offset => {
                    n = damage.last.next().since(self.base);
                }
                _ => return Ok(false),
            }
        }
    }
}

fn entries_of(scanned: &Scanned) -> u64 {
    scanned.entries.len() as u64 / ENTRY_BYTES
}

/// Returns whether consecutive records can have the positions `before` and `position`. The two may be equal if the
/// first record was lost.
fn may_follow(before: u64, position: u64) -> bool {
    let shortest = before.saturating_add(LENGTH_BYTES as u64);
    let longest = shortest.saturating_add(RECORD_BYTES_LIMIT);
    position == before || (shortest..=longest).contains(&position)
}
