//! Finds the rows that have changed since a cursor.
//!
//! A cursor is a run and a position. It names only stored positions, so a kill cannot take back a change that a client has
//! seen. If a later run began before that position, the catalog was restored, and the cursor is unusable.
//!
//! A reset goes by names, because a busy stream keeps moving to a later position. A second *pass* over the names covers what
//! has changed during the first, unless that fits into one page.

mod cursor;

use std::{iter, ops::Range};

use proglog_engine::catalog::{Change, Changes, Removal, Since, no_changes};

use self::cursor::{Cursor, Pass, Round};
use super::{
    CatalogState, OwnCatalog, Stage,
    file::Occasion,
    index::{Index, Name, text, within},
};
use crate::{Result, lock};

/// The most rows that one page visits in either order.
const VISITED_MAX: usize = 20_000;

/// Changed names, with their positions.
type Found<'a> = Vec<(u64, &'a Name)>;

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
            Since::Now => Some(Cursor {
                position: index.position,
                ..Cursor::default()
            }),
            Since::Cursor(text) => Cursor::parse(text).filter(|it| state.accepts(it)),
        };
        let (is_reset, is_compared) = (from.is_none(), state.stage == Stage::Compared);
        let mut cursor = from.unwrap_or_else(|| Cursor {
            pass: Some(Pass::new(Round::First, index.position)),
            ..Cursor::default()
        });
        // A comparison may add streams to the names that the pass has left behind.
        if let Some(pass) = &mut cursor.pass
            && !(is_compared && [run, !run].contains(&cursor.run))
        {
            pass.round = pass.round.min(Round::Further);
        }
        let was_resetting = cursor.pass.is_some();
        let found = index.advance(&mut cursor, names, count, is_compared);
        let streams = found.iter().filter_map(|it| self.change_of(&state, it.1));
        let streams = streams.collect();
        let is_up_to_date = cursor.position == index.position && is_compared;
        cursor.pass.take_if(|_| is_up_to_date);
        drop(state);
        // Ignore errors: the cursor then works until the server stops.
        let _ = self.store(Occasion::Cursor(cursor.seen));
        let stored = lock(&self.stored).position.filter(|&it| it >= cursor.seen);
        cursor.position = stored.map_or(cursor.position, |it| it.min(cursor.position));
        cursor.run = if stored.is_some() { run } else { !run };
        Ok(Changes {
            streams,
            cursor: cursor.to_string(),
            is_reset,
            is_up_to_date,
            ends_reset: was_resetting && cursor.pass.is_none() && !is_up_to_date,
        })
    }

    /// Returns the cursor for a page with an unreadable stream, which the next start must know to name again. Until that is
    /// stored, cursors work only in this run.
    pub(in crate::streams) fn pass_unreadable(&self, cursor: String) -> String {
        if self.store(Occasion::Routine).is_ok() {
            return cursor;
        }
        lock(&self.stored).position = None;
        let run = !lock(&self.state).time.runs.last().map_or(0, |it| it.id);
        Cursor::parse(&cursor).map_or(cursor, |it| Cursor { run, ..it }.to_string())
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
        // A reset needs no removals from before its beginning.
        let first = cursor.pass.as_ref().filter(|it| it.round == Round::First);
        let (runs, needed) = (
            &self.time.runs,
            first.map_or(cursor.position, |it| it.began),
        );
        let at = runs.iter().position(|it| it.id == cursor.run);
        let is_of_this_run = runs.last().is_some_and(|it| it.id == !cursor.run);
        let later = at.and_then(|it| runs.get(it + 1));
        (at.is_some() || is_of_this_run)
            && needed >= self.index.horizon
            && cursor.seen <= later.map_or(self.index.position, |it| it.after)
    }
}

impl Index {
    /// Returns the changes of one page, and moves `cursor` past them.
    fn advance(
        &self,
        cursor: &mut Cursor,
        names: &[Range<Vec<u8>>],
        count: usize,
        is_compared: bool,
    ) -> Found<'_> {
        let has_begun = |it: &mut Pass| it.round == Round::First || !it.last_name.is_empty();
        let mut pass = match cursor.pass.take_if(has_begun) {
            Some(pass) => pass,
            None => {
                let (found, reached) = self.changes(names, cursor.position, count);
                if cursor.pass.is_none() || reached == self.position {
                    // If more follows, store all. A row that has left the visited positions would return there after a kill.
                    let last = match reached < self.position {
                        true => self.position,
                        false => found.last().map_or(0, |it| it.0),
                    };
                    cursor.seen = cursor.seen.max(cursor.position).max(last);
                    cursor.position = reached;
                    return found;
                }
                let round = if is_compared {
                    Round::Last
                } else {
                    Round::Further
                };
                Pass::new(round, self.position)
            }
        };
        let (found, has_more) = self.continue_pass(&mut pass, names, cursor.position, count);
        cursor.seen = (found.iter().map(|it| it.0)).fold(cursor.seen.max(pass.began), u64::max);
        if has_more {
            cursor.pass = Some(pass);
        } else {
            cursor.position = pass.began;
            cursor.pass = (pass.round != Round::Last).then(|| Pass::new(Round::Further, 0));
        }
        found
    }

    /// Returns the next names that have changed after `position`, and whether the pass has more pages.
    fn continue_pass(
        &self,
        pass: &mut Pass,
        names: &[Range<Vec<u8>>],
        position: u64,
        count: usize,
    ) -> (Found<'_>, bool) {
        let (first, is_first) = (
            [&pass.last_name[..], &[0]].concat(),
            pass.round == Round::First,
        );
        let by_name = names.iter().filter(|it| it.end > first).flat_map(|names| {
            let names = &(&names.start).max(&first)[..]..&names.end[..];
            let rows = within(self.rows(), names.clone());
            let mut rows = rows
                .map(|(name, it)| (name, it.position, it.facts.is_deleted))
                .peekable();
            let removed = within(&self.removed, names).take_while(move |_| !is_first);
            let mut removed = removed
                .map(|(name, it)| (name, it.position, true))
                .peekable();
            iter::from_fn(move || {
                removed
                    .next_if(|it| rows.peek().is_none_or(|row| it < row))
                    .or_else(|| rows.next())
            })
        });
        let mut found = Vec::new();
        for (visited, (name, at, is_removed)) in by_name.enumerate() {
            let is_news = at > position && !(is_first && is_removed);
            if visited == VISITED_MAX || is_news && found.len() == count {
                return (found, true);
            }
            found.extend(is_news.then_some((at, name)));
            name[..].clone_into(&mut pass.last_name);
        }
        (found, false)
    }

    /// Returns the first changes after `position`, in order, and the position up to which there are no others.
    fn changes(&self, names: &[Range<Vec<u8>>], position: u64, count: usize) -> (Found<'_>, u64) {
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
            if is_wanted(change.1) {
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
            all.extend(Some(own).filter(|it| it.0 > position));
        }
        (found, reached)
    }
}
