//! The consumers of a log: those with a name, and the outbox. Everything that removes records asks or tells them here.
//!
//! A change is made in memory, and stored afterwards. One thread at a time stores the changes of all, with one sync,
//! and holds no lock meanwhile.

mod claims;
mod table;

use std::{
    io,
    sync::{Arc, PoisonError},
};

use self::table::{Entry, Table};
pub(crate) use self::table::{FILE_BYTES_MAX, for_copy, has_spares, is_intact, repaired};
pub use self::{claims::Claims, table::Progress};
use super::{
    cursor::{Cursor, CursorFile},
    directory::Directory,
    outbox::Outbox,
    segments::Segments,
    subscribers::Postponed,
};
use crate::{
    Error, Offset, Result,
    error::BoxedError,
    file_names::{CONSUMERS_FILE, OUTBOX_FILE},
    log::files::repair_file,
    report::ConsumerSummary,
    storage::Backend,
    sync::{Condvar, Mutex, MutexGuard, lock},
};

/// Keeps the cursors of a log's consumers.
pub(crate) struct Consumers<B: Backend> {
    pub(crate) claims: Claims,
    cursors: Mutex<Cursors>,
    round_ended: Condvar,
    file: CursorFile,
    outbox: Arc<Outbox<B>>,
    segments: Arc<Segments<B>>,
    directory: Arc<Directory<B>>,
}

struct Cursors {
    /// `None` if the file is damaged.
    table: Option<Table>,
    /// How many rounds of writes have succeeded. A round writes one slot of each changed cursor.
    rounds: u64,
    is_storing: bool,
}

impl<B: Backend> Consumers<B> {
    pub(crate) fn new(outbox: &Arc<Outbox<B>>, segments: &Arc<Segments<B>>) -> Self {
        Self {
            claims: Claims::default(),
            cursors: Mutex::new(Cursors {
                table: Some(Table::default()),
                rounds: 0,
                is_storing: false,
            }),
            round_ended: Condvar::new(),
            file: Table::file(),
            outbox: Arc::clone(outbox),
            segments: Arc::clone(segments),
            directory: Arc::clone(segments.directory()),
        }
    }

    pub(crate) fn outbox(&self) -> &Arc<Outbox<B>> {
        &self.outbox
    }

    /// Reads the cursors of a log that is being opened for writing.
    pub(crate) fn load(&self) -> Result<(), BoxedError> {
        self.outbox.load()?;
        self.load_named()
    }

    fn load_named(&self) -> Result<(), BoxedError> {
        let table = self.read_table()?;
        lock(&self.cursors).table = table;
        // The log is shorter than a cursor if it has lost records, or a crash has interrupted a reset.
        self.before_truncation(self.segments.list().next_offset())?;
        // Write all used places again: those in the page cache may not be durable, or one of their slots may be damaged.
        for entry in lock(&self.cursors)
            .table
            .iter_mut()
            .flat_map(|it| &mut it.0)
        {
            let is_used = entry.cursor.is_allocated() || !entry.name.is_empty();
            entry.writes_due = entry.writes_due.max(is_used.into());
        }
        match self.store() {
            // The log must open on a full disk.
            Err(e) if e.needs_space() => Ok(()),
            stored => stored,
        }
    }

    /// Returns `None` if the file is damaged.
    fn read_table(&self) -> Result<Option<Table>, BoxedError> {
        let contents = self.file.read(self.directory.backend())?;
        Ok(contents.map_or_else(|| Some(Table::default()), |it| Table::decode(&it)))
    }

    /// Durably adds a consumer at the lowest offset, unless it exists. The caller keeps removals out.
    pub(crate) fn add(&self, name: &str) -> Result<(), BoxedError> {
        let allocated = self.change(|table| match table.find(name) {
            Some(_) => Ok(table.allocated()),
            None => (table.add(name, self.segments.list().lowest())).map(|()| table.allocated()),
        })?;
        self.store()?;
        // Record a new place in the first one, so that a shortened file is detected.
        self.change(|table| {
            if table.allocated() > allocated {
                table.0[0].writes_due = 2;
            }
            Ok(())
        })?;
        self.store()
    }

    /// Returns the progress of a consumer that was added and stored.
    pub(crate) fn progress(&self, name: &str) -> Result<Progress, BoxedError> {
        let found = self.change(|table| Ok(table.find(name).map(|it| it.progress())))?;
        let no_space = io::ErrorKind::StorageFull.into();
        found.ok_or_else(|| {
            self.file
                .failed("write", self.directory.backend(), no_space)
        })
    }

    /// Moves a consumer in memory. The caller holds the writer, so that no truncation is under way.
    pub(crate) fn set(&self, name: &str, progress: Progress) -> Result<(), BoxedError> {
        let missing =
            || Error::invalid(format!("the log has no consumer \"{name}\"; open it first"));
        self.change(|table| {
            table
                .find(name)
                .map(|it| it.set(progress))
                .ok_or_else(missing)
        })
    }

    /// Durably removes a consumer, and returns whether it existed.
    pub(crate) fn remove(&self, name: &str) -> Result<bool, BoxedError> {
        if name == OUTBOX_FILE {
            return self.outbox.remove();
        }
        if name == CONSUMERS_FILE && lock(&self.cursors).table.is_none() {
            return self.remove_damaged().map(|()| true);
        }
        let removed = self.change(|table| Ok(table.find(name).map(Entry::free).is_some()))?;
        self.store().map(|()| removed)
    }

    /// Gives up the consumers whose cursors are damaged, as a repair does. The caller keeps removals out.
    fn remove_damaged(&self) -> Result<(), BoxedError> {
        let repair = |backend: &B| repair_file(backend, CONSUMERS_FILE);
        self.directory.write_retryable(repair)?;
        self.load_named()
    }

    /// Durably moves the consumers back that have passed `next`. Call it with the writer, before any record is removed.
    pub(crate) fn before_truncation(&self, next: Offset) -> Result<(), BoxedError> {
        if let Some(table) = &mut lock(&self.cursors).table {
            for entry in table.consumers().filter(|it| it.cursor.offset > next) {
                entry.set(Progress::of(entry.progress().passed, Some(next)));
            }
        }
        self.store()
    }

    /// Returns all consumers, ordered by name. A read-only log reads them from the files.
    pub(crate) fn list(&self) -> Result<Vec<ConsumerSummary>, BoxedError> {
        let mut cursors = self.with_table(|table| {
            let named = table.consumers();
            Vec::from_iter(named.map(|it| (it.name.clone(), it.cursor.offset)))
        })?;
        let outbox = self.outbox.cursor()?;
        cursors.extend(outbox.map(|it| (OUTBOX_FILE.to_owned(), it.offset)));
        let list = self.segments.list();
        let mut summaries: Vec<ConsumerSummary> = Vec::new();
        for (name, offset) in cursors {
            let lag = (list.next_offset().0).saturating_sub(offset.max(list.lowest()).0);
            let at = summaries.partition_point(|it| it.name < name);
            summaries.insert(at, ConsumerSummary { name, offset, lag });
        }
        Ok(summaries)
    }

    /// Returns the offset below which all consumers have durably committed. Returns `None` if there is no consumer, or if
    /// one of them is unknown because of damage.
    pub(crate) fn consumed_below(&self) -> Option<Offset> {
        // A read-only log removes nothing, and only predicts what a writer would.
        let offset_of = match self.directory.status().is_read_only() {
            true => Cursor::stored,
            false => Cursor::durable,
        };
        let named = self.with_table(|table| table.consumers().map(|it| offset_of(it.cursor)).min());
        let outbox = self.outbox.cursor().ok()?.map(offset_of);
        named.ok()?.into_iter().chain(outbox).min()
    }

    /// Waits until all changes so far are durable.
    pub(crate) fn store(&self) -> Result<(), BoxedError> {
        let _wakes = Postponed::begin();
        let mut cursors = lock(&self.cursors);
        let entries = cursors.table.iter().flat_map(|it| &it.0);
        let writes_due = entries.map(|it| it.writes_due).max().unwrap_or(0);
        let wanted = cursors.rounds + u64::from(cursors.is_storing) + u64::from(writes_due);
        while cursors.rounds < wanted {
            cursors = match cursors.is_storing {
                true => (self.round_ended.wait(cursors)).unwrap_or_else(PoisonError::into_inner),
                false => self.store_round(cursors).map(|()| lock(&self.cursors))?,
            };
        }
        Ok(())
    }

    fn store_round(&self, mut cursors: MutexGuard<'_, Cursors>) -> Result<(), BoxedError> {
        let (mut slots, mut written) = (Vec::new(), Vec::new());
        let allocated = cursors.table.as_ref().map_or(0, Table::allocated);
        let is_new = (cursors.table.iter().flat_map(|it| &it.0)).all(|it| it.cursor.is_new());
        let entries = cursors.table.iter_mut().flat_map(|it| &mut it.0);
        for (place, entry) in entries.enumerate().filter(|it| it.1.writes_due > 0) {
            entry.writes_due -= 1;
            slots.push(entry.slot(&self.file, place, allocated));
            written.push((place, entry.cursor));
        }
        cursors.is_storing = true;
        drop(cursors);
        let _round = Round(self);
        let stored = match slots.is_empty() {
            true => Ok(()),
            false => self.directory.write_retryable(|backend| {
                self.segments.check_in_place()?;
                self.file.write(backend, &slots, is_new)
            }),
        };
        let mut cursors = lock(&self.cursors);
        cursors.rounds += u64::from(stored.is_ok());
        let Some(table) = &mut cursors.table else {
            return stored;
        };
        for (place, cursor) in written {
            match stored {
                Ok(()) => table.0[place].cursor.confirm(cursor),
                Err(_) => table.0[place].writes_due = 2,
            }
        }
        match stored {
            Err(e) if e.needs_space() && table.drop_unallocated() => Ok(()),
            stored => stored,
        }
    }

    /// Changes the table of a log that takes changes.
    fn change<T>(
        &self,
        change: impl FnOnce(&mut Table) -> Result<T, BoxedError>,
    ) -> Result<T, BoxedError> {
        self.directory.status().check_open()?;
        change(
            lock(&self.cursors)
                .table
                .as_mut()
                .ok_or_else(|| self.damaged())?,
        )
    }

    fn with_table<T>(&self, ask: impl FnOnce(&mut Table) -> T) -> Result<T, BoxedError> {
        let answer = match self.directory.status().is_read_only() {
            true => self.read_table()?.as_mut().map(ask),
            false => lock(&self.cursors).table.as_mut().map(ask),
        };
        answer.ok_or_else(|| self.damaged())
    }

    fn damaged(&self) -> BoxedError {
        let advice = "it is damaged; repair the log, or remove the consumer \"proglog.consumers\", and each lost consumer begins again at the oldest record";
        let damaged = io::Error::new(io::ErrorKind::InvalidData, advice);
        self.file.failed("read", self.directory.backend(), damaged)
    }
}

/// Ends a round of writes when it is dropped, even in a panic.
struct Round<'a, B: Backend>(&'a Consumers<B>);

impl<B: Backend> Drop for Round<'_, B> {
    fn drop(&mut self) {
        lock(&self.0.cursors).is_storing = false;
        self.0.round_ended.notify_all();
    }
}
