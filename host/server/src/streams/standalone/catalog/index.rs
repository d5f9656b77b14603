//! The catalog's rows in memory: by name, by their last change, by their next check, and by their source.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    mem,
    ops::{Bound, Range},
    sync::Arc,
};

use proglog_engine::{catalog::Removal, numbers::StreamId};
use serde::{Deserialize, Serialize};

use super::row::{Facts, Row, Update};
use crate::streams::clock::HOUR_MS;

/// How long the name of a removed stream is kept. Names are forgotten in daily steps.
const REMOVAL_KEPT_MS: u64 = 7 * 24 * HOUR_MS;
const REMOVALS_MAX: usize = 100_000;

pub(super) type Name = Arc<[u8]>;

#[derive(Default)]
pub(in crate::streams) struct Index {
    rows: BTreeMap<Name, Box<Row>>,
    pub(super) removed: BTreeMap<Name, RemovedRow>,
    /// The names of all rows and removals.
    pub(super) by_position: BTreeMap<u64, Name>,
    by_check: BTreeSet<(u64, Name)>,
    /// Each fork, with the id of its source.
    by_source: BTreeSet<(StreamId, Name)>,
    facts: HashMap<Arc<str>, Arc<Facts>>,
    /// The streams that have vanished, or lost a file.
    pub(super) lost: BTreeSet<Name>,
    /// The names whose rows or removals the file lacks.
    pub(super) unstored: BTreeSet<Name>,
    /// The position of the last change. Positions follow the time, so that a cursor does not count others' changes.
    pub(super) position: u64,
    pub(super) now_ms: u64,
    /// The position of the last removal that was forgotten.
    pub(super) horizon: u64,
    /// When to search for old removals again.
    forget_ms: u64,
    /// Whether the file has names that it should no longer keep, or a loss that has ended. Damage to the later rows would bring that back.
    pub(super) has_forgotten: bool,
}

#[derive(Clone, Copy, Serialize, Deserialize)]
pub(super) struct RemovedRow {
    pub(super) position: u64,
    removed_ms: u64,
    pub(super) cause: Option<Removal>,
}

impl Index {
    pub(in crate::streams) fn get(&self, name: &str) -> Option<&Row> {
        self.rows.get(name.as_bytes()).map(Box::as_ref)
    }

    pub(super) fn rows(&self) -> &BTreeMap<Name, Box<Row>> {
        &self.rows
    }

    pub(super) fn forks_of(&self, source: StreamId) -> impl Iterator<Item = (&Name, &Row)> {
        let from = self.by_source.range((source, Name::default())..);
        let names = from.take_while(move |it| it.0 == source);
        names.filter_map(|(_, name)| Some((name, &**self.rows.get(name)?)))
    }

    /// Returns the shared facts of a [template](crate::metadata::config::Config::template).
    pub(super) fn facts(&mut self, template: &str) -> Arc<Facts> {
        if let Some(facts) = self.facts.get(template) {
            return Arc::clone(facts);
        }
        if self.facts.len() == self.facts.capacity() {
            self.facts.retain(|_, it| Arc::strong_count(it) > 1);
            self.facts.reserve(self.facts.len());
        }
        let facts = Arc::new(Facts::of(template.into()));
        (self.facts).insert(Arc::clone(&facts.template), Arc::clone(&facts));
        facts
    }

    /// Adds or replaces a row, as a change.
    pub(super) fn insert(&mut self, name: &str, mut row: Row, now_ms: u64) {
        self.now_ms = now_ms;
        row.position = self.next_position();
        self.has_forgotten |= !has_loss(&row) && self.lost.contains(name.as_bytes());
        let name = self.put(name, row);
        self.unstored.insert(name);
    }

    /// Adds or replaces a row at its own position.
    pub(super) fn put(&mut self, name: &str, row: Row) -> Name {
        self.take(name);
        let name = Name::from(name.as_bytes());
        self.position = self.position.max(row.position);
        self.by_position.insert(row.position, Arc::clone(&name));
        set_key(&mut self.by_check, &name, None, check_of(&row));
        set_key(&mut self.by_source, &name, None, source_of(&row));
        self.lost.extend(has_loss(&row).then(|| Arc::clone(&name)));
        self.rows.insert(Arc::clone(&name), Box::new(row));
        name
    }

    /// Replaces a row by a removal, as a change. Does nothing if there is no such row.
    pub(super) fn remove(
        &mut self,
        name: &str,
        cause: Option<Removal>,
        now_ms: u64,
    ) -> Option<Row> {
        self.has_forgotten |= has_loss(self.get(name)?);
        self.now_ms = now_ms;
        let (row, position) = (self.take(name), self.next_position());
        let removed = RemovedRow {
            position,
            removed_ms: now_ms,
            cause,
        };
        let name = self.put_removal(name, removed);
        self.unstored.insert(name);
        row
    }

    pub(super) fn put_removal(&mut self, name: &str, removed: RemovedRow) -> Name {
        self.take(name);
        let name = Name::from(name.as_bytes());
        self.position = self.position.max(removed.position);
        self.by_position.insert(removed.position, Arc::clone(&name));
        self.removed.insert(Arc::clone(&name), removed);
        name
    }

    fn take(&mut self, name: &str) -> Option<Row> {
        if let Some(removed) = self.removed.remove(name.as_bytes()) {
            self.by_position.remove(&removed.position);
        }
        let (name, row) = self.rows.remove_entry(name.as_bytes())?;
        self.lost.remove(&name);
        self.by_position.remove(&row.position);
        check_of(&row).inspect(|&it| _ = self.by_check.remove(&(it, Arc::clone(&name))));
        source_of(&row).inspect(|&it| _ = self.by_source.remove(&(it, name)));
        Some(*row)
    }

    /// Changes a row, if it exists, and keeps the indexes in step.
    pub(super) fn edit(&mut self, name: &str, edit: impl FnOnce(&mut Row) -> Update) {
        let position = self.next_position();
        let Some(row) = self.rows.get_mut(name.as_bytes()) else {
            return;
        };
        let (Some(name), check, source) = (
            self.by_position.get(&row.position).cloned(),
            check_of(row),
            source_of(row),
        ) else {
            return;
        };
        let update = edit(row);
        match has_loss(row) {
            true => _ = self.lost.insert(Arc::clone(&name)),
            false => self.has_forgotten |= self.lost.remove(&name),
        }
        set_key(&mut self.by_check, &name, check, check_of(row));
        set_key(&mut self.by_source, &name, source, source_of(row));
        if update >= Update::Name {
            self.by_position
                .remove(&mem::replace(&mut row.position, position));
            self.by_position.insert(position, Arc::clone(&name));
            self.position = position;
        }
        if let Update::Store | Update::NameAndStore = update {
            self.unstored.insert(name);
        }
    }

    /// Takes back the rounding of last uses that would lie in the future.
    pub(super) fn limit_uses(&mut self, now_ms: u64) {
        (self.rows.values_mut()).for_each(|it| it.used_ms = it.used_ms.min(now_ms));
    }

    /// Reduces the inventories to their losses, because another program may have removed files on purpose.
    pub(super) fn distrust_inventories(&mut self) {
        for (name, row) in &mut self.rows {
            if row.inventory != row.inventory.only_losses() {
                row.inventory = row.inventory.only_losses();
                self.unstored.insert(Arc::clone(name));
            }
        }
    }

    fn next_position(&self) -> u64 {
        (self.position + 1).max(self.now_ms.saturating_mul(1000).min(1 << 62))
    }

    /// Returns up to `count` rows whose checks are due, and marks them as taken.
    pub(super) fn take_due(&mut self, now_ms: u64, count: usize) -> Vec<Name> {
        let due = self.by_check.iter().take_while(|it| it.0 <= now_ms);
        let names = Vec::from_iter(due.take(count).map(|it| Arc::clone(&it.1)));
        for name in &names {
            self.edit(&text(name), |row| {
                (row.check_ms, row.is_taken) = (u64::MAX, true);
                Update::None
            });
        }
        names
    }

    /// Forgets the removals that are too old or too many.
    pub(super) fn forget_removals(&mut self, now_ms: u64) {
        if now_ms < self.forget_ms && self.removed.len() <= REMOVALS_MAX {
            return;
        }
        let mut all = Vec::from_iter(self.removed.iter().map(|it| (*it.1, Arc::clone(it.0))));
        all.sort_by_key(|it| it.0.position);
        let old = all.partition_point(|it| it.0.removed_ms + REMOVAL_KEPT_MS <= now_ms);
        let surplus = (all.len() > REMOVALS_MAX).then(|| all.len() - REMOVALS_MAX / 10 * 9);
        for (removed, name) in &all[..old.max(surplus.unwrap_or(0))] {
            self.take(&text(name));
            self.horizon = self.horizon.max(removed.position);
            self.has_forgotten = true;
        }
        self.forget_ms = now_ms + 24 * HOUR_MS;
    }
}

/// Moves a name within an order. A name without a key is not in it.
fn set_key<K: Copy + Ord>(
    order: &mut BTreeSet<(K, Name)>,
    name: &Name,
    old: Option<K>,
    new: Option<K>,
) {
    if old != new {
        old.inspect(|&it| _ = order.remove(&(it, Arc::clone(name))));
        order.extend(new.map(|it| (it, Arc::clone(name))));
    }
}

fn has_loss(row: &Row) -> bool {
    row.inventory.lost != 0 && !row.facts.is_deleted
}

fn check_of(row: &Row) -> Option<u64> {
    Some(row.check_ms).filter(|&it| it < u64::MAX && !row.is_taken)
}

fn source_of(row: &Row) -> Option<StreamId> {
    row.facts.source.as_ref().map(|it| it.1)
}

/// Returns the entries whose names are in a range, which must not be reversed.
pub(super) fn within<'a, T>(
    map: &'a BTreeMap<Name, T>,
    names: Range<&[u8]>,
) -> impl Iterator<Item = (&'a Name, &'a T)> + use<'a, T> {
    map.range::<[u8], _>((Bound::Included(names.start), Bound::Excluded(names.end)))
}

pub(super) fn text(name: &[u8]) -> String {
    String::from_utf8_lossy(name).into_owned()
}
