//! Reads the records of one journal part, even if its files are damaged or missing. Writes nothing.
//!
//! Normal log recovery is not enough. It needs all files, and after a power cut it may mistake everything after a block
//! of zeros for a torn tail. In a part, each batch is synced before the next is written. So only the last batch can be
//! torn, and bad bytes before it are damage.

use std::{
    collections::BTreeSet,
    io::{self, ErrorKind::NotFound},
    path::Path,
};

use proglog::{
    Offset, Record,
    format::{ENTRY_BYTES, INDEX_SUFFIX, STORE_SUFFIX, base_in_name, decode_entry},
};

use super::entry::{Entry, RECORD_BYTES_MIN};
use crate::{
    Error,
    storage::home::disk::{Disk, failed},
};

/// An upper bound on the size of a journal record. Limits the cost of a search.
const RECORD_BYTES_MAX: usize = 1 << 20;

/// The condition of a part.
#[derive(Default)]
pub(super) struct Findings {
    /// The total size of the undamaged records.
    pub(super) bytes: u64,
    /// Whether any durable records were lost.
    pub(super) is_damaged: bool,
    /// The first failure to list the part or to read a store. A later attempt may find more records.
    pub(super) unreadable: Option<Error>,
    /// Whether the last records may be only in the operating system's memory.
    pub(super) is_unconfirmed: bool,
    /// The offset after the last undamaged record.
    next: Offset,
}

impl Findings {
    pub(super) fn is_sound(&self) -> bool {
        !self.is_damaged && self.unreadable.is_none()
    }
}

/// Calls `visit` for each surviving entry of the part's durable batches, in order.
pub(super) fn read_part(
    disk: &dyn Disk,
    path: &Path,
    visit: &mut dyn FnMut(Entry<'_>),
) -> Findings {
    let mut found = Findings::default();
    let names = twice(|| disk.names(path));
    let base_of =
        |name: &String| base_in_name(name, STORE_SUFFIX).or(base_in_name(name, INDEX_SUFFIX));
    let mut bases: BTreeSet<_> = names.iter().flatten().filter_map(base_of).collect();
    if let Err(error) = &names {
        found.unreadable = Some(failed("read", path, error));
        bases.insert(Offset(0));
    }
    while let Some(base) = bases.pop_first() {
        // Read the index first, so that it is not ahead of the store of a running server.
        let index = disk.read(&path.join(format!("{base}.index")));
        let index = index.unwrap_or_default();
        let file = path.join(format!("{base}.store"));
        let store = twice(|| disk.read(&file)).unwrap_or_else(|error| {
            if error.kind() == NotFound {
                found.is_damaged |= !index.is_empty();
                return Vec::new();
            }
            found
                .unreadable
                .get_or_insert(failed("read", &file, &error));
            disk.salvage(&file)
        });
        let segment = StoredSegment { base, store, index };
        segment.read(bases.is_empty(), &mut found, visit);
        if names.is_err() && found.next > base {
            bases.insert(found.next);
        }
    }
    found
}

fn twice<T>(read: impl Fn() -> io::Result<T>) -> io::Result<T> {
    read().or_else(|_| read())
}

struct StoredSegment {
    base: Offset,
    store: Vec<u8>,
    index: Vec<u8>,
}

impl StoredSegment {
    fn read(&self, is_last: bool, found: &mut Findings, visit: &mut dyn FnMut(Entry<'_>)) {
        found.is_damaged |= self.base > found.next;
        let mut accept = |batch: &mut Vec<(Record<&[u8]>, bool)>| {
            for (record, is_certain) in batch.drain(..) {
                found.is_damaged |= record.offset() != found.next;
                found.is_unconfirmed = self.confirmed(record.offset()).is_none();
                found.next = record.offset().next();
                found.bytes += record.frame().len() as u64;
                Entry::of(&record, is_certain)
                    .into_iter()
                    .for_each(&mut *visit);
            }
        };
        let (mut position, mut next, mut is_certain) = (0, self.base, true);
        let mut batch: Vec<(Record<&[u8]>, bool)> = Vec::new();
        while let Some((at, record)) = self.next_record(position, next) {
            if batch
                .last()
                .is_some_and(|(it, _)| it.batch_last() < record.offset())
            {
                accept(&mut batch);
            }
            is_certain =
                is_certain && at == position || self.confirmed(record.offset()) == Some(at);
            (position, next) = (at + record.frame().len(), record.offset().next());
            batch.push((record, is_certain));
        }
        if let Some((last, _)) = batch.last() {
            let is_whole =
                last.batch_remaining() == 0 && batch.len() >= last.batch_records() as usize;
            if is_whole || !is_last || self.confirmed(last.offset()).is_some() {
                accept(&mut batch);
            }
        }
        let first_missing = found.next.max(self.base);
        found.is_damaged |= self.confirmed(first_missing).is_some();
    }

    /// Looks up an offset's position in the index. The first entry is all zeros and so looks like unwritten space. It
    /// is trusted only if it is the sole entry, or the second entry is valid.
    fn confirmed(&self, offset: Offset) -> Option<usize> {
        let number = u32::try_from(offset.0.checked_sub(self.base.0)?).ok()?;
        if number == 0 {
            let is_alone = self.index.len() as u64 == ENTRY_BYTES;
            return (is_alone || self.confirmed(offset.next()).is_some()).then_some(0);
        }
        let (found, position) = decode_entry(*self.index.as_chunks().0.get(number as usize)?);
        position.try_into().ok().filter(|_| found == number)
    }

    /// Finds the first undamaged record from byte `position` on with an offset of at least `next`, and its position.
    fn next_record(&self, position: usize, next: Offset) -> Option<(usize, Record<&[u8]>)> {
        let with_offset = |at: usize, offset| {
            let record = Record::first_in(self.store.get(at..)?).ok()?;
            (record.is_checked() && record.offset() == offset).then_some((at, record))
        };
        let by_index = || {
            let places =
                (next.0..u64::MAX).map_while(|it| Some((self.confirmed(Offset(it))?, Offset(it))));
            let mut later = places.filter(|(at, _)| *at > position);
            later.find_map(|(at, offset)| with_offset(at, offset))
        };
        let by_search = || {
            let end = self.store.iter().rposition(|&it| it != 0)?;
            (position + 1..end).find_map(|at| {
                let bytes = &self.store[at..self.store.len().min(at + RECORD_BYTES_MAX)];
                let record = Record::first_in(bytes).ok()?;
                let skipped = record.offset().0.checked_sub(next.0)?;
                let is_possible = record.is_checked()
                    && skipped <= ((at - position) / RECORD_BYTES_MIN) as u64
                    // Reject stream records nested inside an entry. Unlike entries, they have timestamps.
                    && record.latest_ms().is_none()
                    && Entry::of(&record, false).is_some();
                is_possible.then_some((at, record))
            })
        };
        with_offset(position, next)
            .or_else(by_index)
            .or_else(by_search)
    }
}
