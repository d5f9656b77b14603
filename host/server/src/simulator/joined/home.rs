//! A log's home in the [`Database`]. A stream is built in a pending row, which another server may erase.

use std::{
    fmt,
    sync::{Arc, atomic::Ordering::SeqCst},
};

use proglog::Options;
use proglog_engine::{
    catalog::{Catalog, Keys},
    home::{CONFIG_FILE, HomeBackend, JoinedHome},
    joined::lost_race,
    numbers::{Era, FilesVersion, Life, StreamId},
    outage::OutageReporter,
};

use super::{
    database::{Bug, Connection, Database, File, Row, missing},
    log::MemoryLog,
};
use crate::{Engine, Mode, Result, lock};

#[derive(Clone)]
pub(super) struct MemoryHome {
    pub(super) connection: Arc<Connection>,
    /// Empty for the log at `/`.
    name: String,
    role: Role,
}

#[derive(Clone, Copy, PartialEq)]
enum Role {
    /// The home of whichever log has the name.
    Named,
    Pinned(u64),
    /// The home of a stream while it is being created. The lease ends with its era, because the pending row may have
    /// lost records.
    Leased {
        id: u64,
        era: u64,
    },
}

impl MemoryHome {
    pub(super) fn new(connection: Arc<Connection>) -> Self {
        Self {
            connection,
            name: String::new(),
            role: Role::Named,
        }
    }

    fn with(&self, role: Role) -> Arc<dyn HomeBackend> {
        Arc::new(Self {
            role,
            ..self.clone()
        })
    }

    fn owns(&self, row: &Row) -> bool {
        match self.role {
            Role::Named => !row.is_pending,
            Role::Pinned(id) => !row.is_pending && row.id == id,
            Role::Leased { id, .. } => row.id == id,
        }
    }

    /// Reads from this home's row. Returns `None` if it has no row.
    fn find<T>(&self, statement: &'static str, read: impl FnOnce(&Row) -> T) -> Result<Option<T>> {
        self.connection.query(statement, |it| {
            Ok(it.rows.get(&self.name).filter(|it| self.owns(it)).map(read))
        })
    }

    /// Replaces or removes a file, if the row meets `condition`. Otherwise fails as a lost race.
    fn replace_where(
        &self,
        file: &str,
        content: Option<&[u8]>,
        condition: impl FnOnce(&Row) -> bool,
    ) -> Result<()> {
        self.connection.commit("write", |database| {
            let (row, now_ms) = (database.rows.get_mut(&self.name), database.now_ms);
            let row = row.filter(|it| condition(it)).ok_or_else(lost_race)?;
            // The clock keeps a version from repeating after lost commits.
            row.files_version = (row.files_version + 1).max(now_ms * 1000);
            if let Some(keys) = content.filter(|_| file == CONFIG_FILE).map(Keys::of) {
                let check_ms = keys.check_in.map(|it| now_ms + it.as_secs() * 1000);
                // An earlier check keeps its time, but gets another ticket.
                let earlier_ms = row.check_ms.map(|it| it - 1);
                row.check_ms = check_ms.into_iter().chain(earlier_ms).min();
                row.keys = Some(Arc::new(keys));
                if std::mem::take(&mut row.is_pending) {
                    row.used_ms = now_ms;
                }
            }
            let (version, content) = (row.files_version, content.map(Arc::from));
            row.files.insert(file.to_owned(), File { version, content });
            Ok(())
        })
    }

    pub(super) fn replace_if(
        &self,
        file: &str,
        content: Option<&[u8]>,
        version: u64,
    ) -> Result<()> {
        self.replace_where(file, content, |it| it.files_condition() == version)
    }

    fn replace(&self, file: &str, content: Option<&[u8]>) -> Result<()> {
        loop {
            let replaced = match self.role {
                Role::Leased { id, era } => {
                    let is_careless = lock(&self.connection.database).bug == Some(Bug::KeepsLease);
                    let is_leased =
                        |it: &Row| it.id == id && (it.edition.era == Era(era) || is_careless);
                    self.replace_where(file, content, is_leased)
                }
                _ => {
                    let version = self.find("version", Row::files_condition)?;
                    self.replace_if(file, content, version.ok_or_else(missing)?)
                }
            };
            match self.role {
                _ if replaced != Err(lost_race()) => return replaced,
                Role::Leased { .. } => return Err(missing()),
                _ => {}
            }
        }
    }

    /// Erases the log that has this home's name, if it meets `condition`. Returns whether it was erased.
    pub(super) fn erase_where(&self, condition: impl FnOnce(&Row) -> bool) -> Result<bool> {
        self.connection.commit("erase", |it| {
            let is_met = it.rows.get(&self.name).is_some_and(condition);
            if is_met {
                it.erase(&self.name);
            }
            Ok(is_met)
        })
    }

    /// Returns the homes of the streams that `selects` accepts.
    pub(super) fn homes(&self, selects: fn(&Row) -> bool) -> Result<Vec<Arc<dyn HomeBackend>>> {
        self.connection.query("homes", |it| {
            let rows = it
                .rows
                .iter()
                .filter(|it| !it.0.is_empty() && selects(it.1));
            Ok(rows.map(|it| self.stream(it.0)).collect())
        })
    }
}

impl HomeBackend for MemoryHome {
    fn open(&self, _: Mode, options: Options, _: OutageReporter) -> Result<Box<dyn Engine>> {
        if self.name.is_empty() {
            self.connection
                .commit("insert", |it| Ok(it.insert("", 1)))?;
        }
        let mut row = self.find("open", Row::clone)?.ok_or_else(missing)?;
        if row.is_pending && row.next() < options.initial_offset {
            row = self.connection.commit("start", |it| {
                let row = it.log(row.id)?;
                row.lowest = options.initial_offset;
                Ok(row.clone())
            })?;
        }
        Ok(Box::new(MemoryLog::new(self.clone(), row, options)))
    }

    fn take_over(&self) -> Result<()> {
        Ok(())
    }

    fn check_in_charge(&self) -> Result<()> {
        Ok(())
    }

    fn can_rewrite(&self) -> bool {
        true
    }

    fn read_start(&self, file: &str, bytes: usize) -> Result<Option<Vec<u8>>> {
        let start = |row: &Row| row.file(file).map(|it| it[..bytes.min(it.len())].to_vec());
        Ok(self.find("file", start)?.flatten())
    }

    fn remove(&self, file: &str) -> Result<()> {
        self.replace(file, None)
    }

    fn write(&self, file: &str, content: &[u8]) -> Result<()> {
        self.replace(file, Some(content))
    }

    fn stream(&self, name: &str) -> Arc<dyn HomeBackend> {
        Arc::new(Self {
            name: name.to_owned(),
            ..Self::new(Arc::clone(&self.connection))
        })
    }

    fn streams(&self) -> Result<Vec<Arc<dyn HomeBackend>>> {
        self.homes(|_| true)
    }

    fn is_discarded(&self) -> Result<bool> {
        let is_pending =
            |it: &Database| Ok(it.rows.get(&self.name).is_some_and(|it| it.is_pending));
        self.connection.query("pending", is_pending)
    }

    /// Erases another server's pending row at once: that server is dead, or stands still until this request ends.
    fn begin(&self, StreamId(id): StreamId) -> Result<Arc<dyn HomeBackend>> {
        let insert = || (self.connection).commit("insert", |it| Ok(it.insert(&self.name, id)));
        match insert()? || self.erase_where(|it| it.is_pending)? && insert()? {
            true => Ok(self.with(Role::Leased {
                id,
                era: self.era().0,
            })),
            false => Err(lost_race()),
        }
    }

    fn discard(&self, _: StreamId) -> Result<Option<Arc<dyn HomeBackend>>> {
        self.erase_where(|it| self.owns(it)).map(|_| None)
    }

    fn delete(&self) -> Result<()> {
        (self.erase_where(|it| it.is_pending && self.owns(it))).map(drop)
    }

    fn joined(&self) -> Option<&dyn JoinedHome> {
        Some(self)
    }
}

impl JoinedHome for MemoryHome {
    /// Prepares nothing, because no single server has owned this home.
    fn join(&self, _: &dyn Fn() -> Result<()>) -> Result<()> {
        Ok(())
    }

    fn era(&self) -> Era {
        Era(self.connection.era.load(SeqCst))
    }

    fn issue_life(&self, after: Life, by_clock: &dyn Fn(Life) -> Life) -> Result<Life> {
        self.connection.commit("life", |it| {
            Ok(it.issue_life(after).unwrap_or_else(|| by_clock(after)))
        })
    }

    fn pinned(&self, StreamId(id): StreamId) -> Arc<dyn HomeBackend> {
        self.with(Role::Pinned(id))
    }

    fn version(&self) -> Result<FilesVersion> {
        let version = self.find("version", Row::files_condition)?;
        (version.or((self.role == Role::Named).then_some(0)))
            .ok_or_else(missing)
            .map(FilesVersion)
    }

    fn changed_after(
        &self,
        file: &str,
        FilesVersion(version): FilesVersion,
    ) -> Result<Option<FilesVersion>> {
        let now = self.find("changed", |row| row.files.get(file).map(|it| it.version))?;
        Ok(Some(now.flatten().unwrap_or(0))
            .filter(|it| *it != version)
            .map(FilesVersion))
    }

    fn write_if(
        &self,
        file: &str,
        content: &[u8],
        FilesVersion(version): FilesVersion,
    ) -> Result<()> {
        self.replace_if(file, Some(content), version)
    }

    fn remove_if(&self, file: &str, FilesVersion(version): FilesVersion) -> Result<()> {
        self.replace_if(file, None, version)
    }

    fn erase_if(&self, FilesVersion(version): FilesVersion) -> Result<()> {
        let is_erased = self.erase_where(|it| it.files_condition() == version)?;
        is_erased.then_some(()).ok_or_else(lost_race)
    }

    /// Does nothing, because each append extends the lease.
    fn renew(&self) -> Result<()> {
        Ok(())
    }

    fn catalog(&self) -> &dyn Catalog {
        self
    }
}

impl fmt::Display for MemoryHome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "memory/{}", self.name)
    }
}
