//! Finds the rows that have changed since a cursor.
//!
//! A cursor is a run and a position. It names only stored positions, so a kill cannot take back a change that a client has
//! seen. If a later run began before that position, the catalog was restored, and the cursor is unusable.

use std::{fmt, ops::Range};

use proglog_engine::catalog::{Change, Changes, Removal, Since, no_changes};

use super::{
    CatalogState, OwnCatalog, Stage,
    file::Occasion,
    index::{Index, Name, text, within},
};
use crate::{Result, lock};

/// The most rows that one page visits in either order.
const VISITED_MAX: usize = 20_000;

#[derive(Clone, Copy)]
struct Cursor {
    /// The run's id. Its complement if the position is not stored: the cursor is then unusable after this run.
    run: u64,
    position: u64,
    /// The position at which a reset began. Its caller needs no earlier removals.
    reset_at: u64,
}

impl OwnCatalog {
    pub(super) fn find_changes(
        &self,
        names: &[Range<Vec<u8>>],
        since: Since<'_>,
        count: usize,
    ) -> Result<Changes> {
        if self.server.disk.is_none() {
            return Err(no_changes());
        }
        let state = self.current();
        let (index, run) = (&state.index, state.time.runs.last().map_or(0, |it| it.id));
        let from = match since {
            Since::Beginning => None,
            Since::Now => Some((index.position, 0)),
            Since::Cursor(text) => (Cursor::parse(text).filter(|it| state.accepts(it)))
                .map(|it| (it.position, it.reset_at)),
        };
        let (position, reset_at) = from.unwrap_or((0, index.position));
        let (found, reached) = index.changes(names, position, reset_at, count);
        // Store all that was visited if more follows. The next page could not advance otherwise.
        let last = if reached < index.position {
            reached
        } else {
            found.last().map_or(0, |it| it.0)
        };
        let needed = last.max(position).max(reset_at);
        let streams = found.iter().filter_map(|it| self.change_of(&state, it.1));
        let streams = streams.collect();
        let is_up_to_date = reached == index.position && state.stage == Stage::Compared;
        drop(state);
        // Ignore errors: the cursor then works until the server stops.
        let _ = self.store(Occasion::Cursor(needed));
        let stored = lock(&self.stored).position.filter(|&it| it >= needed);
        let position = stored.map_or(reached, |it| it.min(reached));
        let cursor = Cursor {
            run: if stored.is_some() { run } else { !run },
            position,
            reset_at: if position < reset_at { reset_at } else { 0 },
        };
        Ok(Changes {
            streams,
            cursor: cursor.to_string(),
            is_reset: from.is_none(),
            is_up_to_date,
        })
    }

    fn change_of(&self, state: &CatalogState, name: &Name) -> Option<Change> {
        match state.index.rows().get(name) {
            Some(row) if row.facts.is_deleted => {
                let can_expire = row.facts.ttl.is_some() || row.facts.expires_ms.is_some();
                Some(Change::Removed(
                    text(name),
                    (!can_expire).then_some(Removal::Deleted),
                ))
            }
            Some(row) => {
                let mut entry = self.entry(state, name, row)?;
                // Name a removal only once it is durable.
                entry.log = None;
                Some(Change::Present(entry))
            }
            None => Some(Change::Removed(
                text(name),
                state.index.removed.get(name)?.cause,
            )),
        }
    }
}

impl CatalogState {
    fn accepts(&self, cursor: &Cursor) -> bool {
        let (runs, last) = (&self.time.runs, cursor.position.max(cursor.reset_at));
        let at = runs.iter().position(|it| it.id == cursor.run);
        let is_of_this_run = runs.last().is_some_and(|it| it.id == !cursor.run);
        let later = at.and_then(|it| runs.get(it + 1));
        (at.is_some() || is_of_this_run)
            && (self.index.horizon..=later.map_or(self.index.position, |it| it.after))
                .contains(&last)
    }
}

impl Index {
    /// Returns the first changes after `position`, in order, and the position up to which there are no others.
    fn changes(
        &self,
        names: &[Range<Vec<u8>>],
        position: u64,
        reset_at: u64,
        count: usize,
    ) -> (Vec<(u64, &Name)>, u64) {
        let is_news = |&(at, name): &(u64, &Name)| {
            let is_present = || self.rows().get(name).is_some_and(|it| !it.facts.is_deleted);
            at > position && (at > reset_at || is_present())
        };
        let is_wanted = |name: &[u8]| {
            let at = names.partition_point(|it| *it.end <= *name);
            names.get(at).is_some_and(|it| *it.start <= *name)
        };
        let mut by_name = names.iter().flat_map(|names| {
            let names = &names.start[..]..&names.end[..];
            let rows = within(self.rows(), names.clone()).map(|it| (it.1.position, it.0));
            rows.chain(within(&self.removed, names).map(|it| (it.1.position, it.0)))
        });
        let mut by_position = self
            .by_position
            .range(position + 1..)
            .map(|it| (*it.0, it.1));
        // Walk both orders in step. The cost is then that of the shorter one: the caller's streams, or all changes.
        let (mut found, mut all, mut reached) = (Vec::new(), Vec::<(u64, _)>::new(), position);
        for _ in 0..VISITED_MAX {
            let Some(change) = by_position.next() else {
                return (found, self.position);
            };
            if is_wanted(change.1) && is_news(&change) {
                if found.len() == count {
                    break;
                }
                found.push(change);
            }
            reached = change.0;
            let Some(own) = by_name.next() else {
                all.sort_unstable();
                let reached = all.get(count).map_or(self.position, |_| all[count - 1].0);
                all.truncate(count);
                return (all, reached);
            };
            all.extend(Some(own).filter(is_news));
        }
        (found, reached)
    }
}

impl Cursor {
    fn parse(text: &str) -> Option<Self> {
        let mut numbers = text.split('-').map(|it| u64::from_str_radix(it, 16).ok());
        let cursor = Self {
            run: numbers.next()??,
            position: numbers.next()??,
            reset_at: numbers.next()??,
        };
        numbers.next().is_none().then_some(cursor)
    }
}

impl fmt::Display for Cursor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:x}-{:x}-{:x}", self.run, self.position, self.reset_at)
    }
}
