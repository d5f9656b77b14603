//! A model of a log. It predicts what the log holds after each step, and what it may hold after it was stopped.

use std::{
    fmt,
    ops::{Range, RangeInclusive},
};

use proglog::{Durability, Error, Log, NewRecord, Offset};

use crate::{
    sabotage::Disk,
    workload::{Step, key_of},
};

/// A producer's batch, saved so that it can be resent.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Sent {
    pub(crate) producer: &'static str,
    first_sequence: u64,
    pub(crate) values: Vec<Vec<u8>>,
    /// The actual or expected offset of the batch's first record.
    pub(crate) first: u64,
}

impl Sent {
    pub(crate) fn append(&self, log: &Log<Disk>) -> proglog::Result<Range<Offset>> {
        let records = self.values.iter().zip(self.first_sequence..);
        log.append_batch(records.map(|(value, sequence)| {
            NewRecord::new(value)
                .key(key_of(value))
                .timestamp_ms(5)
                .appended_ms(5)
                .producer(self.producer, sequence)
        }))
    }

    pub(crate) fn next(&self) -> u64 {
        self.first + self.values.len() as u64
    }
}

/// The content of a log.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Held {
    pub(crate) lowest: u64,
    /// The value of each offset from `lowest` on, or `None` if the offset is in a gap.
    pub(crate) values: Vec<Option<Vec<u8>>>,
    /// The offsets at which the log may end without cutting a batch: for each batch, the offset after its last record.
    pub(crate) ends: Vec<u64>,
    /// The batches that a truncation has split, each from its first offset to the offset after the cut. If a second
    /// truncation of such a batch is interrupted, any prefix of the batch may remain.
    pub(crate) cut: Vec<RangeInclusive<u64>>,
    /// The producers' batches that no truncation has reached. Their records may have been removed.
    pub(crate) sent: Vec<Sent>,
    /// The next sequence number. It counts all records that appends have tried to write.
    pub(crate) sequences: u64,
}

impl Held {
    pub(crate) fn next(&self) -> u64 {
        self.lowest + self.values.len() as u64
    }

    pub(crate) fn append(&mut self, values: &[Vec<u8>]) {
        self.values.extend(values.iter().cloned().map(Some));
        self.ends.push(self.next());
    }

    /// Returns `values` as the next batch to send, from producer `a` or `b`.
    pub(crate) fn send(&mut self, values: &[Vec<u8>]) -> Sent {
        let first_sequence = self.sequences;
        self.sequences += values.len() as u64;
        Sent {
            producer: ["a", "b"][first_sequence as usize / 2 % 2],
            first_sequence,
            values: values.to_vec(),
            first: self.next(),
        }
    }

    fn skip_to(&mut self, next: u64) {
        self.values.resize((next - self.lowest) as usize, None);
        self.ends.push(next);
    }

    /// Returns whether `offset` has a record or is outside the log. Returns `false` if it is in a gap.
    fn has_record(&self, offset: u64) -> bool {
        let n = offset.checked_sub(self.lowest);
        let value = n.and_then(|n| self.values.get(n as usize));
        value.is_none_or(Option::is_some)
    }

    /// Returns the first offset of the gap that ends with `last`. If `last` has a record, returns the offset after it.
    fn gap_to(&self, last: u64) -> u64 {
        let before = &self.values[..=(last - self.lowest) as usize];
        let gone = before.iter().rev().take_while(|value| value.is_none());
        last + 1 - gone.count() as u64
    }

    /// Updates the model to match `log` after a compaction. Fails if the compaction removed a record that it must keep,
    /// or kept one that it must remove.
    fn compacted(&mut self, log: &Log<Disk>) -> Result<(), String> {
        let mut found = self.clone();
        for (offset, value) in (self.lowest..).zip(&mut found.values) {
            if matches!(log.read(Offset(offset)), Err(Error::Gap { .. })) {
                *value = None;
            }
        }
        if !self.may_become(&found) {
            return Err(format!("{:?} became {:?}", self.values, found.values));
        }
        let active = log.segments().last().map_or(0, |last| last.base.0);
        let sealed = active.saturating_sub(self.lowest) as usize;
        for (n, value) in found.values.iter().enumerate().take(sealed) {
            if value.is_some() && self.is_obsolete(n, &self.values) {
                return Err(format!(
                    "the compaction must remove the value with index {n} from {:?}",
                    found.values
                ));
            }
        }
        *self = found;
        Ok(())
    }

    /// Returns whether the log has every record of `sent`.
    fn has_all_of(&self, sent: &Sent) -> bool {
        sent.first >= self.lowest
            && sent.next() <= self.next()
            && (sent.first..sent.next())
                .all(|offset| self.values[(offset - self.lowest) as usize].is_some())
    }

    /// Drops the batches from `self.sent` that have lost a record.
    pub(crate) fn forget_removed(&mut self) {
        let sent = std::mem::take(&mut self.sent);
        let kept = sent.into_iter().filter(|sent| self.has_all_of(sent));
        self.sent = kept.collect();
    }

    /// Returns whether an entry of `values` after index `n` has the same key as `self.values[n]`.
    fn is_obsolete(&self, n: usize, values: &[Option<Vec<u8>>]) -> bool {
        let key = self.values[n]
            .as_deref()
            .map(key_of)
            .filter(|key| !key.is_empty());
        let later = values.iter().skip(n + 1).flatten();
        key.is_some_and(|key| later.into_iter().any(|later| key_of(later) == key))
    }

    /// Returns whether compacting this log, or a prefix of it, may result in `found`.
    fn may_become(&self, found: &Self) -> bool {
        let beginning = &self.values[(found.lowest - self.lowest) as usize..];
        let skipped = self.values.len() - beginning.len();
        let is_same = |(n, now): (usize, &Option<Vec<u8>>)| match (&beginning[n], now) {
            (before, now) if before == now => true,
            (Some(value), None) => {
                let end = skipped + found.values.len();
                let is_deletion = value.is_empty()
                    && !found.values[..n]
                        .iter()
                        .flatten()
                        .any(|older| key_of(older) == key_of(value));
                is_deletion || self.is_obsolete(n + skipped, &self.values[..end])
            }
            _ => false,
        };
        found.values.len() <= beginning.len() && found.values.iter().enumerate().all(is_same)
    }

    pub(crate) fn lengths(&self) -> Vec<Option<usize>> {
        let length = |value: &Option<Vec<u8>>| value.as_ref().map(Vec::len);
        self.values.iter().map(length).collect()
    }

    /// Updates the model after a successful step. Takes the lowest offset from `log`, because truncations and retention
    /// remove only whole segments.
    pub(crate) fn after(
        &mut self,
        step: &Step,
        sent: Option<Sent>,
        log: &Log<Disk>,
        retained_bytes: Option<u64>,
    ) -> Result<(), String> {
        match step {
            Step::Append(values) => {
                self.append(values);
                self.sent.extend(sent);
            }
            Step::TruncateAfter(offset) => {
                let next = offset + 1;
                self.values.truncate((next - self.lowest) as usize);
                self.sent.retain(|sent| sent.next() <= next);
                let whole = self.ends.contains(&next);
                self.ends.retain(|&end| end < next);
                if !whole {
                    let first = self.ends.last().copied().unwrap_or(self.lowest);
                    self.cut.push(first..=next);
                }
                self.ends.push(next);
            }
            Step::Reset => {
                *self = Self {
                    sequences: self.sequences,
                    ..Self::default()
                }
            }
            Step::SkipTo(next) => self.skip_to(*next),
            Step::Compact => self.compacted(log)?,
            Step::Redact(offset) => self.values[(offset - self.lowest) as usize] = None,
            Step::Sync | Step::TruncateBefore(_) | Step::Reopen | Step::Reserve(_) => {}
        }
        let (lowest, next) = (log.lowest_offset().0, log.next_offset().0);
        let most = match step {
            Step::TruncateBefore(offset) => *offset,
            Step::Append(_) | Step::SkipTo(_) | Step::Redact(_) | Step::Reopen
                if retained_bytes.is_some() =>
            {
                next
            }
            _ => self.lowest,
        };
        if next != self.next() || lowest < self.lowest || lowest > most {
            return Err(format!(
                "{self:?} after {step:?}, but the log has {lowest}..{next}"
            ));
        }
        self.values.drain(..(lowest - self.lowest) as usize);
        self.lowest = lowest;
        Ok(())
    }
}

/// A workload's state at the crash. `held` is the log's content after the last completed step, and `in_step` is the
/// interrupted step, if any.
#[derive(Clone)]
pub(crate) struct Stopped {
    pub(crate) held: Held,
    pub(crate) in_step: Option<Step>,
    /// The offset that `Log::durable_offset` returned after the last completed step.
    pub(crate) durable: u64,
    pub(crate) durability: Durability,
    /// The batch that a producer was sending when the workload was stopped.
    pub(crate) sending: Option<Sent>,
    pub(crate) retained_bytes: Option<u64>,
}

impl Stopped {
    /// Returns whether the crash interrupted a truncation, and `next` is in a batch that an earlier truncation split.
    fn is_being_cut(&self, next: u64) -> bool {
        matches!(self.in_step, Some(Step::TruncateAfter(_)))
            && self.held.cut.iter().any(|batch| batch.contains(&next))
    }

    /// Returns whether the log may hold `found` after the stop. All records below offset `kept` must survive.
    pub(crate) fn may_hold(&self, found: &Held, kept: u64) -> bool {
        let mut most = self.held.clone();
        let mut lowest_max = most.lowest;
        let mut kept = kept;
        match &self.in_step {
            Some(Step::Append(values)) => {
                most.append(values);
                if self.retained_bytes.is_some() {
                    lowest_max = most.next();
                }
            }
            Some(Step::TruncateBefore(offset)) => lowest_max = *offset,
            Some(Step::TruncateAfter(offset)) => {
                most.ends.push(offset + 1);
                // If a truncation ends within a gap, it first removes the whole gap frame. Then it writes a new one for
                // the offsets that stay.
                if (most.lowest..most.next()).contains(offset) && !most.has_record(offset + 1) {
                    let gap = most.gap_to(*offset);
                    most.ends.extend(gap..=*offset);
                    kept = kept.min(gap);
                }
                kept = kept.min(offset + 1);
            }
            Some(Step::SkipTo(next)) => {
                most.skip_to(*next);
                if self.retained_bytes.is_some() {
                    lowest_max = most.next();
                }
            }
            // Retention follows the segment that a redaction ends, and a close finishes it.
            Some(Step::Redact(_) | Step::Reopen) if self.retained_bytes.is_some() => {
                lowest_max = most.next()
            }
            Some(Step::Reset) if found.lowest == 0 && found.values.is_empty() => return true,
            Some(Step::Reset) => kept = 0,
            None
            | Some(
                Step::Sync | Step::Reopen | Step::Reserve(_) | Step::Compact | Step::Redact(_),
            ) => {}
        }
        let next = found.next();
        (most.lowest..=lowest_max).contains(&found.lowest)
            && next >= kept
            && (next == found.lowest || most.ends.contains(&next) || self.is_being_cut(next))
            && match self.in_step {
                Some(Step::Compact) => most.may_become(found),
                Some(Step::Redact(offset)) => {
                    let offset = (offset - most.lowest) as usize;
                    let values = ((found.lowest - most.lowest) as usize..).zip(&found.values);
                    let mut same = values.map(|(n, value)| {
                        *value == most.values[n] || (n == offset && value.is_none())
                    });
                    same.all(|is_same| is_same)
                }
                _ => {
                    most.values[(found.lowest - most.lowest) as usize..].starts_with(&found.values)
                }
            }
    }
}

impl fmt::Debug for Stopped {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Held { lowest, ends, .. } = &self.held;
        write!(
            f,
            "held from {lowest} on values of {:?} bytes in batches that end before {ends:?}, {} durable, ",
            self.held.lengths(),
            self.durable
        )?;
        match &self.in_step {
            Some(Step::Append(values)) => {
                let lengths: Vec<_> = values.iter().map(Vec::len).collect();
                write!(f, "in an append of {lengths:?}")
            }
            step => write!(f, "in {step:?}"),
        }
    }
}
