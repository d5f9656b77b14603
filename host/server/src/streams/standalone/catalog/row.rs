//! A stream's row in the catalog, and how it follows the stream.

use std::{
    mem,
    sync::{Arc, Weak, atomic::Ordering::SeqCst},
    time::Duration,
};

use proglog::Offset;
use proglog_engine::{
    catalog::{CHECK_WITHIN, End, RETAIN_EVERY},
    numbers::{Life, StreamId},
};

use super::{CatalogState, Event, Inventory, Stage};
use crate::{
    metadata::{
        config::{Config, OwnerKey},
        lost::Removals,
    },
    streams::{Stream, accounts::Usage, config_file::Unreported, policy::use_step, stream::end_of},
};

pub(in crate::streams) struct Row {
    /// The place of the stream's last change in the order of all changes.
    pub(super) position: u64,
    pub(in crate::streams) id: StreamId,
    pub(super) life: Life,
    pub(in crate::streams) facts: Arc<Facts>,
    pub(in crate::streams) end: Option<End>,
    pub(in crate::streams) usage: Option<Arc<Usage>>,
    /// The last use, by [`Time::now_ms`](super::time::Time::now_ms).
    pub(super) used_ms: u64,
    /// The last use as it is stored. It is rounded up, so that few uses need a write.
    pub(super) stored_use_ms: u64,
    /// The time of the next check, by [`Time::check_ms_after`](super::time::Time::check_ms_after).
    pub(super) check_ms: u64,
    /// A hash of the sizes and times of the stream's files. 0 while this server is changing them.
    pub(in crate::streams) stamp: u64,
    pub(super) inventory: Inventory,
    /// The stream, while it is in memory.
    pub(super) stream: Weak<Stream>,
    /// Whether the stream has begun a life in this run.
    pub(super) is_settled: bool,
    /// Whether a check is running.
    pub(super) is_taken: bool,
    pub(in crate::streams) is_damaged: bool,
    pub(super) must_be_read: bool,
}

/// The settings of a stream. All rows with the same settings share them.
pub(in crate::streams) struct Facts {
    /// See [`Config::template`].
    pub(super) template: Arc<str>,
    pub(in crate::streams) owner: Option<OwnerKey>,
    /// The name and the id of a fork's source.
    pub(in crate::streams) source: Option<(String, StreamId)>,
    pub(super) ttl: Option<Duration>,
    pub(in crate::streams) expires_ms: Option<u64>,
    /// The age at which retention removes records.
    pub(in crate::streams) age: Option<Duration>,
    /// Whether the stream removes old records by itself.
    pub(super) has_retention: bool,
    pub(in crate::streams) is_deleted: bool,
    /// Whether a redaction must be finished, or the records of a deleted stream must be erased.
    pub(super) is_unfinished: bool,
    pub(in crate::streams) was_repaired: bool,
}

/// What an edit of a row needs.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::streams) enum Update {
    None,
    Store,
    /// The stream must be named as changed. After a kill, the comparison would find that change again.
    Name,
    NameAndStore,
}

impl Facts {
    pub(super) fn of(template: Arc<str>) -> Self {
        let config: Config = serde_json::from_str(&template).unwrap_or_default();
        Self {
            template,
            ttl: config.expiry.ttl_seconds.map(Duration::from_secs),
            expires_ms: config.expiry.at_ms(),
            age: config.retention.of_log().age_max,
            has_retention: config.retention != Default::default(),
            is_deleted: config.is_deleted,
            is_unfinished: config.is_deleted && !config.is_erased
                || config.has_unfinished_redaction(),
            was_repaired: config.was_repaired,
            source: config.fork.map(|it| (it.from, it.id)),
            owner: config.owner,
        }
    }
}

impl Row {
    pub(super) fn new(id: StreamId, facts: Arc<Facts>) -> Self {
        Self {
            position: 0,
            id,
            life: Life(0),
            facts,
            end: None,
            usage: None,
            used_ms: 0,
            stored_use_ms: 0,
            check_ms: u64::MAX,
            stamp: 0,
            inventory: Inventory::default(),
            stream: Weak::new(),
            is_settled: false,
            is_taken: false,
            is_damaged: false,
            must_be_read: false,
        }
    }

    /// Returns whether the row describes this stream in its present life, and with its present settings.
    pub(super) fn is_of(&self, config: &Config, template: &str) -> bool {
        (self.id, self.life) == (config.id, config.lives.latest())
            && *self.facts.template == *template
            && !self.is_damaged
    }

    /// Returns whether the stream was removed or replaced since its inventory was made.
    pub(super) fn is_among(&self, removals: &Removals) -> bool {
        removals
            .get(&self.id)
            .is_some_and(|it| it.exceed(self.inventory.removals))
    }

    pub(super) fn set_stamp(&mut self, stamp: u64) -> Update {
        // A start does not name a stream whose stamp is right.
        let stamp = if self.must_be_read { 0 } else { stamp };
        match mem::replace(&mut self.stamp, stamp) == stamp {
            true => Update::None,
            false => Update::Store,
        }
    }

    /// Drops all that the row knows of the stream's files.
    pub(super) fn forget_files(&mut self) -> Update {
        (self.end, self.stamp, self.is_settled) = (None, 0, false);
        Update::NameAndStore
    }

    fn set_end(&mut self, end: Option<End>) -> Update {
        self.must_be_read &= end.is_none();
        match mem::replace(&mut self.end, end) {
            before if before == end => Update::None,
            // Keep the stamp if the end was only unknown. An append begins a new life then, which changes the files.
            // Store the new position, because a start does not name a stream whose stamp is right.
            None if self.stamp != 0 => Update::NameAndStore,
            _ => Update::Name.and(self.set_stamp(0)),
        }
    }

    fn set_use(&mut self, used_ms: u64) -> Update {
        self.used_ms = self.used_ms.max(used_ms);
        match self.facts.ttl {
            Some(ttl) if self.used_ms > self.stored_use_ms => {
                let step = use_step(ttl.as_secs()).min(CHECK_WITHIN);
                self.stored_use_ms = self.used_ms + milliseconds(step);
                Update::Store
            }
            _ => Update::None,
        }
    }
}

impl Update {
    fn and(self, other: Self) -> Self {
        match (self, other) {
            (Self::Name, Self::Store) | (Self::Store, Self::Name) => Self::NameAndStore,
            _ => self.max(other),
        }
    }
}

impl CatalogState {
    pub(super) fn idle(&self, row: &Row) -> Duration {
        let used_ms = row.used_ms.max(self.time.uses_known_from_ms);
        Duration::from_millis(self.time.now_ms().saturating_sub(used_ms))
    }

    pub(super) fn apply(&mut self, event: Event) {
        match event {
            Event::Loaded(stream, is_changed) => {
                stream.upgrade().inspect(|it| self.connect(it, is_changed));
            }
            Event::Damaged(name) => self
                .index
                .edit(&name, |row| match row.stream.strong_count() {
                    0 if !mem::replace(&mut row.is_damaged, true) => row.forget_files(),
                    _ => Update::None,
                }),
            Event::LostEnd(name, id) => self.index.edit(&name, |row| {
                if row.id == id {
                    row.inventory = row.inventory.without_end();
                }
                Update::Store
            }),
            Event::Removed(name, cause) => {
                let row = self.index.remove(&name, cause, self.time.now_ms());
                row.inspect(|it| _ = self.expired.remove(&(it.id, it.life)));
            }
        }
    }

    fn connect(&mut self, stream: &Arc<Stream>, is_changed: bool) {
        let (config, name) = (stream.current(), &stream.config.name);
        let facts = self.index.facts(&config.template());
        let is_same = |it: &Row| it.is_of(&config, &facts.template);
        if is_changed || !self.index.get(name).is_some_and(is_same) {
            let mut row = Row::new(config.id, facts);
            row.life = config.lives.latest();
            let is_continued = !is_changed || stream.is_replayed.load(SeqCst);
            if let Some(old) = self
                .index
                .get(name)
                .filter(|it| it.id == row.id && is_continued)
            {
                row.inventory = old.inventory.with_stream();
            } else if let Some(old) = self.index.get(name).filter(|_| stream.is_new) {
                row.inventory = old.inventory.of_successor();
            }
            // A replay is no use, or a server that keeps crashing would keep its streams for ever.
            let is_known = |it: &&Row| (it.id, it.facts.ttl) == (row.id, row.facts.ttl);
            let known = self
                .index
                .get(name)
                .filter(is_known)
                .filter(|_| stream.is_replayed.load(SeqCst));
            match known {
                Some(known) => {
                    stream.set_idle(self.idle(known));
                    (row.used_ms, row.stored_use_ms) = (known.used_ms, known.stored_use_ms);
                }
                None => _ = row.set_use(self.time.now_ms()),
            }
            self.index.insert(name, row, self.time.now_ms());
            // The records of any other stream may be old.
            let is_new = stream.is_new && config.fork.is_none();
            self.schedule(name, !is_new);
        }
        self.index.edit(name, |row| {
            row.usage.clone_from(&stream.file.usage);
            row.stream = Arc::downgrade(stream);
            Update::None
        });
        if stream.known_bounds().is_some() {
            stream.file.report(Unreported::RECORDS);
        }
        if stream.is_marked_expired() {
            self.schedule(name, false);
        }
        self.update(stream);
    }

    /// Copies what has changed in a stream to its row.
    pub(super) fn update(&mut self, stream: &Arc<Stream>) {
        let name = &stream.config.name;
        let is_own = |it: &&Row| it.stream.as_ptr() == Arc::as_ptr(stream);
        let Some(row) = self.index.get(name).filter(is_own) else {
            return;
        };
        let (unreported, next) = (stream.file.take_unreported(), row.end.map(reach));
        let (idle, before) = (
            stream.unused_for().unwrap_or_default(),
            Arc::clone(&row.facts),
        );
        let config = unreported.has(Unreported::CONFIG).then(|| stream.current());
        let facts = config.as_ref().map(|it| self.index.facts(&it.template()));
        let facts = facts.filter(|it| !Arc::ptr_eq(it, &before));
        let end = (unreported.has(Unreported::RECORDS))
            .then(|| stream.known_bounds().as_ref().map(end_of));
        let has_grown = end.is_some_and(|it| it.map(reach) != next);
        let has_old_records = facts.is_some() || unreported.has(Unreported::OLD_RECORDS);
        if facts.as_ref().is_some_and(|it| it.is_deleted) {
            self.expired.remove(&stream.id_and_life());
        }
        self.index.now_ms = self.time.now_ms();
        let used_ms = self.index.now_ms.saturating_sub(milliseconds(idle));
        self.index.edit(name, |row| {
            let mut update = end.map_or(Update::None, |it| row.set_end(it));
            if let Some(config) = &config {
                let is_same = mem::replace(&mut row.life, config.lives.latest()) == row.life;
                update = update.and(if is_same { Update::None } else { Update::Store });
            }
            if let Some(facts) = facts {
                (row.facts, row.stamp, row.stored_use_ms) = (facts, 0, 0);
                return Update::NameAndStore.and(row.set_use(used_ms));
            }
            match stream.was_used() {
                true => update.and(row.set_use(used_ms)),
                false => update,
            }
        });
        if has_old_records || has_grown && before.age.is_some() {
            self.schedule(name, has_old_records);
        }
    }

    /// Treats a stream as if another program had just used and changed it.
    pub(super) fn outdate(&mut self, name: &str) {
        let (now_ms, is_starting) = (self.time.now_ms(), self.stage < Stage::Compared);
        self.index.now_ms = now_ms;
        self.index.edit(name, |row| {
            let stream = row.stream.upgrade();
            let mut used = Update::None;
            if !stream
                .as_ref()
                .is_some_and(|it| is_starting && it.is_replayed.load(SeqCst))
            {
                stream.iter().for_each(|it| it.log().activity.touch());
                used = row.set_use(now_ms);
            }
            if let Some(bounds) = stream.and_then(|it| it.known_bounds()) {
                return (row.set_end(Some(end_of(&bounds))).and(row.set_stamp(0))).and(used);
            }
            row.usage.iter().for_each(|it| it.forget_size());
            row.forget_files()
        });
        self.schedule(name, true);
    }

    /// Moves a stream's next check forward, to the first time at which it could have work.
    pub(super) fn schedule(&mut self, name: &str, may_have_old_records: bool) {
        let Some(row) = self.index.get(name) else {
            return;
        };
        let (facts, idle) = (&row.facts, self.idle(row));
        let has_expired = self.expired.contains(&(row.id, row.life));
        let delays = [
            self.until_expiry(row),
            (has_expired || facts.is_deleted || facts.is_unfinished).then_some(Duration::ZERO),
            // Retention ends the active segment when its first record has a quarter of the age.
            facts.age.map(|age| match may_have_old_records {
                true => RETAIN_EVERY,
                false => (age / 4).max(RETAIN_EVERY).saturating_sub(idle),
            }),
        ];
        if let Some(delay) = delays.into_iter().flatten().min() {
            let check_ms = self.time.check_ms_after(delay);
            self.index.edit(name, |row| {
                row.check_ms = row.check_ms.min(check_ms);
                Update::None
            });
        }
    }

    /// Returns the time until a stream expires, unless it is used or has grace.
    fn until_expiry(&self, row: &Row) -> Option<Duration> {
        let by_ttl = (row.facts.ttl).map(|it| it.saturating_sub(self.idle(row)));
        let by_time = (row.facts.expires_ms).map(|it| self.time.until(it));
        by_ttl.into_iter().chain(by_time).min()
    }
}

/// Returns a value that every append changes.
fn reach(end: End) -> (Offset, bool) {
    (end.next, end.is_closed)
}

pub(super) fn milliseconds(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}
