//! Tracks a stream's *lives*: generation numbers that distinguish the old and the new record when an offset is reused.

use proglog::Offset;
use proglog_engine::numbers::Life;
use serde::{Deserialize, Serialize};

/// The maximum number of lives stored for a stream. Beyond that, cursors of the oldest life are refused.
const LIVES_MAX: usize = 1000;

/// A reader's place in a stream: the next offset to read, and the life of the preceding record.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct Cursor {
    pub(crate) life: Life,
    pub(crate) offset: Offset,
}

impl From<Offset> for Cursor {
    fn from(offset: Offset) -> Self {
        Self {
            life: Life::ANY,
            offset,
        }
    }
}

/// The lives of a stream. A new life begins wherever offsets that clients have seen may be reused: at the stream's
/// creation, at a fork, at a cut, and at the first append after the server starts. Each life has a higher number and a
/// higher start offset than the previous life.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Lives {
    begun: Vec<Begun>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Begun {
    number: Life,
    /// The offset of the first record in this life.
    start: Offset,
}

impl Lives {
    /// Begins a life at `start`. `number` must exceed all earlier numbers. A stream's first life always starts at 0.
    pub(crate) fn begin(&mut self, number: Life, start: Offset) {
        self.begun.retain(|life| life.start < start);
        self.begun.push(Begun { number, start });
        if self.begun.len() > LIVES_MAX {
            self.begun.remove(0);
        }
        self.begun[0].start = Offset(0);
        self.begun.shrink_to_fit();
    }

    pub(crate) fn latest(&self) -> Life {
        self.begun.last().map_or(Life::ANY, |life| life.number)
    }

    /// Returns the cursor of a reader that has all records below this offset.
    pub(crate) fn cursor(&self, offset: Offset) -> Cursor {
        let later = self.begun.partition_point(|life| life.start < offset);
        let life = self
            .begun
            .get(later.saturating_sub(1))
            .map_or(Life::ANY, |it| it.number);
        Cursor { life, offset }
    }

    /// Returns whether a cursor is still valid: no offset below it has been reused since its reader saw that offset.
    pub(crate) fn has(&self, cursor: Cursor) -> bool {
        cursor.life == Life::ANY
            || cursor.offset == Offset(0)
            || cursor == self.cursor(cursor.offset)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cut_refuses_the_cursors_above_it_only() {
        let mut lives = Lives::default();
        lives.begin(Life(7), Offset(0));
        let cursors = [2, 3, 4].map(|offset| lives.cursor(Offset(offset)));
        lives.begin(Life(9), Offset(3));
        assert_eq!(cursors.map(|it| lives.has(it)), [true, true, false]);
        assert_eq!(lives.cursor(Offset(4)).life, Life(9));
        assert!(lives.has(Offset(4).into()));
    }

    #[test]
    fn a_refused_cursor_stays_refused_when_old_lives_are_dropped() {
        let mut lives = Lives::default();
        lives.begin(Life(7), Offset(0));
        let (cut, mut cursors) = (lives.cursor(Offset(2)), Vec::new());
        for n in 1..=1500 {
            lives.begin(Life(100 + n), Offset(n));
            cursors.push(lives.cursor(Offset(n + 1)));
            assert!(!lives.has(cut));
        }
        assert_eq!(
            cursors.iter().filter(|&&it| lives.has(it)).count(),
            LIVES_MAX
        );
    }
}
