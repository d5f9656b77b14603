//! The part of the model that ignores segments, whose boundaries depend on gaps, hard links and failures.
//!
//! After a change from this file, the model still predicts offsets, records and the errors of changes. It no longer
//! predicts files, positions, producers or the results of operations that read several records.

use std::{
    collections::{BTreeMap, HashMap},
    fmt,
};

use proglog_engine::Engine;

use super::{Model, Outcome, Segment, Stored};

/// The offsets and records of a log. An offset without a record is in a gap.
#[derive(Clone, PartialEq, Eq)]
pub struct Contents {
    /// The lowest offset.
    pub lowest: u64,
    /// The offset of the next record.
    pub next: u64,
    /// The frames of the records, by offset.
    pub frames: BTreeMap<u64, Vec<u8>>,
}

impl Contents {
    /// Reads a whole log.
    ///
    /// # Panics
    ///
    /// Panics if the log cannot be read, or returns its records out of order.
    #[must_use]
    pub fn of(log: &dyn Engine) -> Self {
        let lowest = log.lowest_offset().expect("the lowest offset");
        let records = log.scan(lowest).map(|it| it.expect("a readable record"));
        let frames = Vec::from_iter(records.map(|it| (it.offset().0, it.frame().to_vec())));
        assert!(frames.is_sorted_by(|a, b| a.0 < b.0), "offsets must ascend");
        Self {
            lowest: lowest.0,
            next: log.next_offset().expect("the next offset").0,
            frames: frames.into_iter().collect(),
        }
    }

    /// Checks what a failed call has left, if it was to change the log from `before` to `after`. Offsets from `durable`
    /// on may be lost.
    ///
    /// # Panics
    ///
    /// Panics if something durable is lost, a record is in neither state, or only a part of a batch was appended.
    pub fn assert_between(&self, before: &Self, after: &Self, durable: u64) {
        let check = |holds: bool, what: &str| {
            assert!(
                holds,
                "a failed call {what}\n found: {self:?}\nbefore: {before:?}\n after: {after:?}\ndurable: {durable}"
            );
        };
        let mut kept = before.frames.range(..durable).filter(|&it| after.has(it));
        check(kept.all(|it| self.has(it)), "lost a record");
        let is_known = |it| before.has(it) || after.has(it);
        check(self.frames.iter().all(is_known), "left an unknown record");
        let added = |state: &Self| state.frames.range(before.next..).count();
        check([0, added(after)].contains(&added(self)), "split a batch");
        let ends = durable.min(before.next).min(after.next)..=before.next.max(after.next);
        check(ends.contains(&self.next), "left a wrong next offset");
    }

    fn has(&self, (offset, frame): (&u64, &Vec<u8>)) -> bool {
        self.frames.get(offset) == Some(frame)
    }
}

/// Shows each record as its offset and the end of its checksum.
impl fmt::Debug for Contents {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}..{}:", self.lowest, self.next)?;
        self.frames.iter().try_for_each(|(offset, frame)| {
            write!(f, " {offset}#{}", hex::encode(&frame[frame.len() - 2..]))
        })
    }
}

impl Model {
    /// Returns what the log must contain.
    #[must_use]
    pub fn contents(&self) -> Contents {
        let frames = self
            .records()
            .map(|it| (it.fields.offset, it.frame.clone()));
        Contents {
            lowest: self.lowest(),
            next: self.next(),
            frames: frames.collect(),
        }
    }

    /// Continues from what a log contains, after a call with several legal outcomes.
    pub fn adopt(&mut self, contents: &Contents) {
        self.segments = vec![Segment {
            base: contents.lowest,
            next: contents.next,
            records: contents.frames.values().map(|it| Stored::of(it)).collect(),
        }];
    }

    /// Removes exactly the offsets below `lowest`, which is at most the next offset.
    pub fn begin_at(&mut self, lowest: u64) {
        self.remove(|record| record.fields.offset < lowest);
        self.segments.retain(|segment| segment.next >= lowest);
        self.segments[0].base = self.lowest().max(lowest);
    }

    /// Leaves a gap up to `next`.
    ///
    /// # Errors
    ///
    /// Fails if the log is already past `next`.
    pub fn skip_to(&mut self, next: u64) -> Outcome {
        if next < self.next() {
            return Err("invalid_argument");
        }
        self.active_mut().next = next;
        Ok(None)
    }

    /// Replaces a record by a gap.
    ///
    /// # Errors
    ///
    /// Fails like a read of the record.
    pub fn redact(&mut self, offset: u64) -> Outcome {
        self.find(offset)?;
        self.remove(|record| record.fields.offset == offset);
        Ok(None)
    }

    /// Removes each record below `end` whose key has a later record.
    pub fn compact(&mut self, end: u64) {
        let keys = self
            .records()
            .map(|it| (it.fields.key.clone(), it.fields.offset));
        let latest: HashMap<_, _> = keys.collect();
        self.remove(|Stored { fields, .. }| {
            !fields.key.is_empty() && fields.offset < end.min(latest[&fields.key])
        });
    }

    fn records(&self) -> impl Iterator<Item = &Stored> {
        self.segments.iter().flat_map(|segment| &segment.records)
    }

    fn remove(&mut self, is_removed: impl Fn(&Stored) -> bool) {
        for segment in &mut self.segments {
            segment.records.retain(|record| !is_removed(record));
        }
    }
}
