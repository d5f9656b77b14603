//! Tracks the records that a log must contain, and checks them when the log is reopened.

use crate::process::{Found, Seen, Task, key_of};

/// The records that a log has to hold.
#[derive(Clone, Debug, Default)]
pub(crate) struct Held {
    lowest: u64,
    /// The id (see `value_of`) of the record at each offset, starting at `lowest`. `None` is a gap.
    numbers: Vec<Option<u64>>,
    /// All records below this offset were acknowledged as durable.
    promised: u64,
    /// The batch boundaries, which are the only offsets at which a recovered log may end.
    ends: Vec<u64>,
}

impl Held {
    pub(crate) fn lowest(&self) -> u64 {
        self.lowest
    }

    pub(crate) fn next(&self) -> u64 {
        self.lowest + self.numbers.len() as u64
    }

    /// Updates the expected records after a successful task. Returns an error if the log does not have the expected
    /// offsets.
    pub(crate) fn after(&mut self, task: &Task, seen: &Seen) -> Result<(), String> {
        match task {
            Task::Append { numbers, synced } => {
                self.append(numbers);
                if *synced {
                    self.promised = self.next();
                }
            }
            Task::Sync => self.promised = self.next(),
            Task::Close => {
                self.promised = self.next();
                return Ok(());
            }
            Task::TruncateAfter(offset) => self.end_at(offset + 1),
            Task::TruncateBefore(offset) if (self.lowest..=*offset).contains(&seen.lowest) => {
                self.begin_at(seen.lowest);
            }
            Task::Verify if !seen.damaged.is_empty() => {
                return Err(format!("these offsets are damaged: {:?}", seen.damaged));
            }
            Task::Compact => return self.after_stop(Some(task), seen),
            _ => {}
        }
        if (seen.lowest, seen.next) == (self.lowest, self.next()) {
            return Ok(());
        }
        Err(format!(
            "after {task:?} the log has {}..{}, not {}..{}",
            seen.lowest,
            seen.next,
            self.lowest,
            self.next()
        ))
    }

    /// Checks the records of a reopened log, and adopts them as the expected state. `in_task` is the interrupted task,
    /// if any. Returns an error if a durable record is missing or an unexpected one is present.
    pub(crate) fn after_stop(&mut self, in_task: Option<&Task>, seen: &Seen) -> Result<(), String> {
        let mut most = self.clone();
        let mut lowest_max = self.lowest;
        match in_task {
            Some(Task::Append { numbers, .. }) => most.append(numbers),
            Some(Task::TruncateBefore(offset)) => lowest_max = *offset,
            Some(Task::TruncateAfter(offset)) => {
                // The log may end before the gap: truncating inside a gap removes it, then rewrites the part to keep.
                let gap = most.gap_before(offset + 1);
                most.promised = most.promised.min(gap);
                most.ends.extend(gap..self.next());
            }
            _ => {}
        }
        if !(most.lowest..=lowest_max).contains(&seen.lowest) {
            return Err(format!(
                "the log begins at {}, not at {}",
                seen.lowest, most.lowest
            ));
        }
        if seen.next < most.promised {
            return Err(format!(
                "the log ends at {}, but records below {} were promised",
                seen.next, most.promised
            ));
        }
        if seen.next > seen.lowest && !most.ends.contains(&seen.next) {
            return Err(format!(
                "the log ends at {}, in the middle of a batch",
                seen.next
            ));
        }
        most.begin_at(seen.lowest);
        let compacts = matches!(in_task, Some(Task::Compact));
        for (at, found) in seen.records.iter().enumerate() {
            most.numbers[at] = match (most.numbers[at], found) {
                (Some(number), Found::Record(found)) if number == *found => Some(number),
                (Some(number), Found::Gap) if compacts && most.is_obsolete(number) => None,
                (None, Found::Gap) => None,
                (held, found) => {
                    let offset = most.lowest + at as u64;
                    return Err(format!(
                        "offset {offset} had {held:?}, and now has {found:?}"
                    ));
                }
            };
        }
        most.end_at(seen.next);
        // Records below the log's durable offset count as promised too.
        most.promised = most.promised.max(seen.durable);
        *self = most;
        Ok(())
    }

    fn append(&mut self, numbers: &[u64]) {
        self.numbers.extend(numbers.iter().copied().map(Some));
        self.ends.push(self.next());
    }

    fn begin_at(&mut self, lowest: u64) {
        let removed = usize::try_from(lowest - self.lowest).expect("there are few records");
        self.numbers.drain(..removed);
        self.lowest = lowest;
    }

    fn end_at(&mut self, next: u64) {
        let kept = usize::try_from(next - self.lowest).expect("there are few records");
        self.numbers.truncate(kept);
        self.promised = self.promised.min(next);
        self.ends.retain(|&end| end < next);
        self.ends.push(next);
    }

    /// Returns the first offset of the gap that contains this offset, or the offset itself if it is in no gap.
    fn gap_before(&self, mut offset: u64) -> u64 {
        let is_gap = |offset: u64| {
            let at = usize::try_from(offset.checked_sub(self.lowest)?).ok()?;
            Some(self.numbers.get(at)?.is_none())
        };
        if is_gap(offset) == Some(true) {
            while offset > 0 && is_gap(offset - 1) == Some(true) {
                offset -= 1;
            }
        }
        offset
    }

    /// Whether a later record has the same key.
    fn is_obsolete(&self, number: u64) -> bool {
        let later = self.numbers.iter().rev().flatten();
        let mut later = later.take_while(|&&later| later != number);
        later.any(|&later| key_of(later) == key_of(number))
    }
}
