//! The sealed segments that wait for their compression.

use std::{
    collections::VecDeque,
    ops::RangeInclusive,
    sync::{Arc, Weak},
};

use crate::{
    Offset,
    error::BoxedError,
    log::shared::segments::{SegmentEntry, SegmentList},
    memory,
    storage::Backend,
};

/// How many postponed segments are tried again at a time. Each success adds one more. So the end of a segment costs
/// little while a snapshot shares thousands, and all of them are compressed once it is deleted.
const RETRIED_MAX: usize = 32;

/// The base offsets of the segments that may need compression. Some may have left the log since.
pub(super) struct Backlog<B: Backend> {
    /// The segments to try, in ascending order.
    due: Vec<Offset>,
    /// The segments whose compression has failed, and may succeed later.
    postponed: VecDeque<Offset>,
    /// The last segment that was taken from the log's list.
    newest: Weak<SegmentEntry<B>>,
}

impl<B: Backend> Default for Backlog<B> {
    fn default() -> Self {
        Self {
            due: Vec::new(),
            postponed: VecDeque::new(),
            newest: Weak::new(),
        }
    }
}

impl<B: Backend> Backlog<B> {
    /// Adds the segments that have ended since the last call. Begins anew after a truncation, which reuses offsets.
    pub(super) fn update(&mut self, list: &SegmentList<B>) -> Result<(), BoxedError> {
        let sealed = list.sealed_bases();
        let known = match self.newest.upgrade().filter(|it| list.has(it)) {
            Some(newest) => sealed.partition_point(|&base| base <= newest.base),
            None => {
                *self = Self::default();
                0
            }
        };
        if known < sealed.len() {
            memory::reserve(&mut self.due, sealed.len() - known + RETRIED_MAX)?;
            self.retry();
            self.due.extend_from_slice(&sealed[known..]);
            self.newest = Arc::downgrade(&list.entries()[sealed.len() - 1]);
        }
        Ok(())
    }

    /// Returns the newest segment among `bases` that is due.
    pub(super) fn newest_in(&self, bases: &RangeInclusive<Offset>) -> Option<Offset> {
        let count = self.due.partition_point(|base| base <= bases.end());
        (self.due[..count].last().copied()).filter(|base| base >= bases.start())
    }

    /// Makes a segment due again, because its compression was cancelled or its files have changed.
    pub(super) fn add(&mut self, base: Offset) {
        if self.newest.upgrade().is_some_and(|it| base <= it.base)
            && let Err(at) = self.due.binary_search(&base)
        {
            self.due.insert(at, base);
        }
    }

    /// Records the end of a segment's compression. If it `may_succeed_later`, a later [`Backlog::retry`] repeats it.
    pub(super) fn end(&mut self, base: Offset, may_succeed_later: bool) {
        if let Ok(at) = self.due.binary_search(&base) {
            self.due.remove(at);
        }
        match may_succeed_later {
            true => self.postponed.push_back(base),
            false => self.retry_one(),
        }
    }

    /// Makes postponed segments due again, first those that have waited longest.
    pub(super) fn retry(&mut self) {
        (0..RETRIED_MAX).for_each(|_| self.retry_one());
    }

    fn retry_one(&mut self) {
        if let Some(base) = self.postponed.pop_front() {
            self.add(base);
        }
    }
}
