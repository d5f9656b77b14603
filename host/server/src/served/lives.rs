//! Distinguishes the records that have had the same offset in a stream.

use proglog::Offset;
use serde::{Deserialize, Serialize};

/// How many lives a stream lists. Older ones are merged into the first.
const LIVES_MAX: usize = 256;

/// A reader's place in a stream: the next offset that it needs, and the life of the record before that.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Cursor {
    /// 0 matches any life.
    pub(crate) life: u64,
    pub(crate) offset: Offset,
}

impl From<Offset> for Cursor {
    fn from(offset: Offset) -> Self {
        Self { life: 0, offset }
    }
}

/// The lives of a stream. One begins wherever clients may have seen other records at the offsets that follow: at its
/// creation, at a fork, at a cut, and at the first append after the server's start. Numbers and starts both increase.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Lives {
    begun: Vec<Life>,
    /// The lives between the first and this one were merged into the first.
    merged_to: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Life {
    number: u64,
    /// The offset of its first record.
    start: Offset,
}

impl Lives {
    /// Begins a life whose number is higher than all earlier ones. The first one also covers the records before it.
    pub(crate) fn begin(&mut self, number: u64, start: Offset) {
        self.begun.retain(|life| life.start < start);
        let start = if self.begun.is_empty() {
            Offset(0)
        } else {
            start
        };
        self.begun.push(Life { number, start });
        if self.begun.len() > LIVES_MAX {
            self.merged_to = self.begun.remove(1).number;
        }
    }

    pub(crate) fn latest(&self) -> u64 {
        self.begun.last().map_or(0, |life| life.number)
    }

    /// Returns the cursor of a reader that has all records below this offset.
    pub(crate) fn cursor(&self, offset: Offset) -> Cursor {
        let life = self
            .begun
            .get(self.index_at(offset))
            .map_or(0, |life| life.number);
        Cursor { life, offset }
    }

    /// Returns whether the records below a cursor are still those that its reader got.
    pub(crate) fn has(&self, cursor: Cursor) -> bool {
        let Cursor { life, offset } = cursor;
        let current = self.cursor(offset).life;
        let was_merged = self.index_at(offset) == 0 && (current..=self.merged_to).contains(&life);
        life == 0 || offset == Offset(0) || life == current || was_merged
    }

    fn index_at(&self, offset: Offset) -> usize {
        self.begun
            .partition_point(|life| life.start < offset)
            .saturating_sub(1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cut_refuses_the_cursors_above_it_only() {
        let mut lives = Lives::default();
        lives.begin(7, Offset(0));
        let cursors = [2, 3, 4].map(|offset| lives.cursor(Offset(offset)));
        lives.begin(9, Offset(3));
        assert_eq!(cursors.map(|it| lives.has(it)), [true, true, false]);
        assert_eq!(lives.cursor(Offset(4)).life, 9);
        assert!(lives.has(Offset(4).into()));
    }

    #[test]
    fn cursors_stay_valid_when_their_lives_are_merged() {
        let (mut lives, mut cursors) = (Lives::default(), Vec::new());
        for n in 0..1000 {
            lives.begin(100 + n, Offset(n));
            cursors.push(lives.cursor(Offset(n + 1)));
        }
        assert_eq!(lives.begun.len(), LIVES_MAX);
        assert!(cursors.iter().all(|&it| lives.has(it)));
        assert!(!lives.has(Cursor {
            life: 99,
            offset: Offset(1)
        }));
        lives.begin(5000, Offset(10));
        assert_eq!(cursors.iter().filter(|&&it| lives.has(it)).count(), 10);
    }
}
