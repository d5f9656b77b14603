//! Finds out which batches in a store are complete.

use super::{End, Scanned};
use crate::{Damaged, Offset, format::Layout, report::TornTail};

/// A checkpoint that the scan can roll back to.
#[derive(Clone, Copy)]
pub(super) struct Mark {
    position: u64,
    next: Offset,
    entries: usize,
    records: u64,
    unchecked_records: u64,
    damage: usize,
    /// Whether this position is in the middle of a batch.
    in_batch: bool,
}

impl Mark {
    pub(super) fn of(scanned: &Scanned) -> Self {
        Self {
            position: scanned.end,
            next: scanned.next,
            entries: scanned.entries.len(),
            records: scanned.records,
            unchecked_records: scanned.unchecked_records,
            damage: scanned.damage.len(),
            in_batch: false,
        }
    }

    pub(super) fn drops_records(self, scanned: &Scanned) -> bool {
        self.next < scanned.next
    }

    /// Returns the first offset of the first damage after this checkpoint that is due to a failed read.
    pub(super) fn unreadable_after(self, scanned: &Scanned) -> Option<Offset> {
        let mut later = scanned.damage.iter().skip(self.damage);
        Some(later.find(|it| it.reason == Damaged::Unreadable)?.first)
    }

    /// Turns everything after this checkpoint into a torn tail. The records in it belong to an incomplete batch, or
    /// follow space that was never written.
    pub(super) fn cut(self, scanned: &mut Scanned, base: Offset, length: u64) {
        // A truncation can leave an incomplete batch too, but the store then ends with its last record.
        let is_torn_write = scanned.torn_tail.is_some() && scanned.damage.len() == self.damage;
        scanned.drops_visible_records = scanned.records > self.records && !is_torn_write;
        scanned.torn_tail = Some(TornTail {
            segment: base,
            position: self.position,
            bytes: length - self.position,
            records: scanned.records - self.records,
            zeros: false,
            sealed: false,
        });
        scanned.end = self.position;
        scanned.next = self.next;
        scanned.entries.truncate(self.entries);
        scanned.records = self.records;
        scanned.unchecked_records = self.unchecked_records;
        scanned.damage.truncate(self.damage);
        scanned.forget_gaps_after(self.position);
        scanned.ends_in_batch = self.in_batch;
        scanned.unknown_from = None;
    }
}

/// Tracks the batches during a scan, to find out at the end which part of the store is incomplete.
pub(super) struct Batches {
    /// The first offset that the index does not confirm as synced. `None` in a sealed segment, which drops no records.
    confirmed: Option<Offset>,
    /// The checkpoint at offset `confirmed`. The scan never rolls back past it, even within a batch: a truncation can
    /// deliberately keep part of a batch, and the index then confirms only that part.
    vouched_mark: Option<Mark>,
    /// The batch that is not complete yet: the state at its start, and its last offset.
    pub(super) open: Option<(Mark, Offset)>,
    /// Bad bytes that no complete batch has followed yet. They may be an unsynced write that a power cut lost.
    holed: Option<Hole>,
    /// The checkpoint before the first unwritten space or, if that space is inside a batch, before the batch.
    unwritten: Option<Mark>,
}

struct Hole {
    mark: Mark,
    /// The first lost record.
    first: Offset,
    /// The offset after the last lost record.
    next: Offset,
}

impl Batches {
    pub(super) fn new(end: End) -> Self {
        Self {
            confirmed: match end {
                End::MayBeTorn { confirmed } => Some(confirmed),
                End::Sealed { .. } => None,
            },
            vouched_mark: None,
            open: None,
            holed: None,
            unwritten: None,
        }
    }

    pub(super) fn record(&mut self, layout: &Layout, before: &Scanned) {
        let here = self.pass(Mark::of(before));
        let last = layout.batch_last();
        let continues = self.open.filter(|&(_, open)| open == last);
        let start = continues.map_or(here, |(mark, _)| mark);
        self.open = (layout.offset < last).then_some((start, last));
        if self.open.is_none()
            && self
                .holed
                .as_ref()
                .is_some_and(|h| h.next <= layout.batch_first())
        {
            // A later batch is complete, so the bad bytes before it are damage, not a torn write.
            self.holed = None;
        }
    }

    /// Notes a gap that ends before offset `next`. Inside a batch, its offsets stand in for the batch's records, so it
    /// can complete the batch. Outside a batch, it counts as a single record.
    pub(super) fn gap(&mut self, next: Offset, before: &Scanned) {
        let here = self.pass(Mark::of(before));
        let start = self.open.map_or(here, |(mark, _)| mark);
        self.open = self.open.filter(|&(_, last)| next <= last);
        if self.open.is_none() {
            // A gap is only written after everything before it was complete. So the bad bytes before it are damage.
            self.holed.take_if(|hole| hole.next <= start.next);
        }
    }

    pub(super) fn damage(&mut self, before: Mark, next: Offset) {
        let here = self.pass(before);
        let mark = self.open.take().map_or(here, |(mark, _)| mark);
        let first = before.next;
        if self.confirmed.is_some_and(|confirmed| first < confirmed) {
            self.holed = None;
        } else if let Some(hole) = &mut self.holed {
            hole.next = next;
        } else {
            self.holed = Some(Hole { mark, first, next });
        }
    }

    /// Skips bytes that belong to no record. An open batch continues after them.
    pub(super) fn bytes(&mut self, before: Mark) {
        self.pass(before);
    }

    /// Notes that space after the state `before` was never written. Everything that follows was written later than the
    /// bytes that are missing there, so none of it was acknowledged as synced.
    pub(super) fn unwritten(&mut self, before: Mark, next: Offset) {
        let here = self.pass(before);
        if self.unwritten.is_none() {
            let mark = self.open.map_or(here, |(mark, _)| mark);
            self.unwritten = self.unvouched(mark);
        }
        self.damage(before, next);
    }

    /// Notes that the scan has reached a torn tail.
    pub(super) fn torn_tail(&mut self, before: Mark) {
        self.pass(before);
    }

    /// Notes damage up to the end of the store. No batch continues after it.
    pub(super) fn damage_to_end(&mut self) {
        self.open = None;
        self.holed = None;
    }

    pub(super) fn has_unwritten(&self) -> bool {
        self.unwritten.is_some()
    }

    /// Returns the checkpoint to roll back to, if any. Everything after it belongs to the torn tail.
    pub(super) fn incomplete_from(&self) -> Option<Mark> {
        let hole = self
            .holed
            .as_ref()
            .filter(|hole| {
                self.confirmed
                    .is_some_and(|confirmed| hole.first >= confirmed)
            })
            .map(|hole| hole.mark);
        let open = self.open.map(|(mark, _)| mark);
        let first = |a: Mark, b: Mark| if b.position < a.position { b } else { a };
        let batch = hole.or(open).and_then(|mark| self.unvouched(mark));
        [self.unwritten, batch].into_iter().flatten().reduce(first)
    }

    /// Sets `in_batch` on a checkpoint, and saves it as `vouched_mark` if the confirmed records end there.
    fn pass(&mut self, mut here: Mark) -> Mark {
        here.in_batch = self.open.is_some();
        if self.confirmed == Some(here.next) {
            self.vouched_mark.get_or_insert(here);
        }
        here
    }

    /// Returns the later of `mark` and `vouched_mark`, so that a rollback never drops confirmed records.
    fn unvouched(&self, mark: Mark) -> Option<Mark> {
        if mark.next >= self.confirmed? {
            Some(mark)
        } else {
            self.vouched_mark
        }
    }
}
