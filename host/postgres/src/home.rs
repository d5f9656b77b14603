//! A log's home in PostgreSQL: a row of `proglog.logs`, which owns the log's files and blocks.
//!
//! A stream is built in a *pending* row, which is a lease on its name. Another server can always erase that row, and
//! then the builder can no longer finish. Servers wait before erasing only to let a running creation finish.

use std::{
    fmt, mem,
    sync::{Arc, Mutex},
    thread,
    time::{Duration, Instant},
};

use proglog::Offset;
use proglog_engine::{
    Error, ErrorKind, Result,
    home::{HomeBackend, STREAMS},
    joined::lost_race,
    lock,
};

use crate::{
    PostgresDatabase,
    erasure::Selection,
    files::{self, Condition},
    lookup::{File, Found, Head, Lookup, Place},
    value::{Row, array},
};

const NAME_BYTES_MAX: usize = 400;
/// How long a pending row must stay unchanged before another server erases it.
const LEASE_MS: u64 = 5000;
const RETRY_AFTER: Duration = Duration::from_millis(10);

#[derive(Clone)]
pub(crate) struct PostgresHome {
    pub(crate) database: PostgresDatabase,
    pub(crate) place: Place,
    /// The random id of the joined server that uses this home, or 0.
    pub(crate) member: u64,
    pub(crate) role: Role,
    pub(crate) preload: Arc<Mutex<Preload>>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Role {
    /// The home of the log that currently has this home's name, regardless of its id.
    Named,
    /// The home of the stream with this id.
    Pinned(u64),
    /// The home of the log with this id, while that log is being created. The creation began in this epoch.
    Leased { id: u64, epoch: u64 },
}

/// The data needed to open a stream, prefetched in one statement. The stream's next statement discards the preload, so
/// that the server never sees older data after newer data.
#[derive(Default)]
pub(crate) struct Preload {
    /// The result of a shared statement. The first read of the configuration moves it to `log` and `files`.
    pub(crate) unread: Option<Box<Found>>,
    pub(crate) log: Option<Found>,
    pub(crate) files: Option<Vec<File>>,
    /// Counts the stream's statements, so that a preload is dropped if another statement ran meanwhile.
    pub(crate) statements: u64,
}

/// Returns the home of the log called `name`, which may be `SERVER/streams/STREAM`.
pub fn home(database: &PostgresDatabase, name: &str) -> Result<Arc<dyn HomeBackend>> {
    let parts = Vec::from_iter(name.split('/').filter(|part| !matches!(*part, "" | ".")));
    let (server, stream) = match &parts[..] {
        [server @ .., STREAMS, stream] if !server.is_empty() => (server.join("/"), *stream),
        _ => (parts.join("/"), ""),
    };
    if server.is_empty()
        || server.len().max(stream.len()) > NAME_BYTES_MAX
        || name.contains(char::is_control)
    {
        let message = format!(
            "a log in PostgreSQL needs a name of 1 to {NAME_BYTES_MAX} bytes without control characters, such as {database}/orders"
        );
        return Err(Error::new(ErrorKind::InvalidArgument, message));
    }
    let home = PostgresHome {
        database: database.clone(),
        place: Place {
            server: server.into(),
            name: stream.into(),
        },
        member: 0,
        role: Role::Named,
        preload: Arc::default(),
    };
    // Check now that the database can encode the name, so that it cannot fail a statement shared with other logs.
    if !name.is_ascii() {
        database.read("SELECT $1", &[&name])?;
    }
    Ok(Arc::new(home))
}

impl PostgresHome {
    pub(crate) fn with(&self, role: Role, preload: Preload) -> Self {
        let preload = Arc::new(Mutex::new(preload));
        Self {
            role,
            preload,
            ..self.clone()
        }
    }

    pub(crate) fn is_joined(&self) -> bool {
        self.member != 0
    }

    pub(crate) fn is_stream(&self) -> bool {
        self.place.is_stream()
    }

    pub(crate) fn missing(&self) -> Error {
        let message = match (self.role, self.is_stream()) {
            (Role::Named, false) => {
                format!(
                    "there is no log at {self}; `proglog serve` or `proglog append` creates one"
                )
            }
            (Role::Named, true) => {
                format!("there is no stream at {self}; `proglog create` creates one")
            }
            _ => format!("{self} was deleted"),
        };
        Error::new(ErrorKind::NotFound, message)
    }

    /// Notifies watchers that this process has changed the log, and discards the preload. Other processes get a notice
    /// only if `is_heard`.
    pub(crate) fn announce(&self, is_heard: bool, is_metadata: bool) {
        self.drop_preload();
        (self.database.notices).announce(&self.place, self.member, is_metadata, is_heard);
    }

    /// Announces a change of metadata whose statement returns `is_heard`. A failed one may have been committed.
    pub(crate) fn announce_commit(&self, rows: &Result<Vec<Row>>) {
        let is_heard = |rows: &Vec<Row>| rows.iter().any(|it| it.get("is_heard") != Ok(false));
        self.announce(rows.as_ref().map_or(true, is_heard), true);
    }

    /// Discards the [`Preload`]. Must be called after each statement for this log.
    pub(crate) fn drop_preload(&self) {
        let preload = &mut *lock(&self.preload);
        (preload.unread, preload.log, preload.files) = (None, None, None);
        preload.statements += 1;
    }

    pub(crate) fn owns(&self, head: &Head) -> bool {
        match self.role {
            Role::Named => !head.is_pending,
            Role::Pinned(id) => !head.is_pending && head.stream_id == Some(id),
            Role::Leased { id, .. } => head.id == id,
        }
    }

    pub(crate) fn find(&self, lookup: &Lookup) -> Result<Option<Found>> {
        self.database.pool.note_use();
        let found = self.database.lookups.find(&self.place, lookup);
        self.drop_preload();
        Ok(found?.filter(|it| self.owns(&it.head)))
    }

    pub(crate) fn find_file(&self, file: &str, bytes: u64) -> Result<Vec<File>> {
        let (file, file_bytes) = (Some(file.to_owned()), Some(bytes));
        let found = self.find(&Lookup {
            file,
            file_bytes,
            ..Lookup::default()
        })?;
        Ok(found.map(|it| it.files).unwrap_or_default())
    }

    /// Reads the log's head. For a server's stream, also prefetches the last blocks and the start of each file.
    pub(crate) fn load(&self) -> Result<Option<Found>> {
        let lookup = (self.is_joined() && self.is_stream()).then(Lookup::to_open);
        Ok(self
            .find(&lookup.unwrap_or_default())?
            .filter(|it| it.head.version > 0))
    }

    /// Does the work of `JoinedHome::preload`.
    pub(crate) fn preload_streams(
        &self,
        names: &[String],
    ) -> Result<Vec<Option<Arc<dyn HomeBackend>>>> {
        if names.is_empty() {
            return Ok(Vec::new());
        }
        let lookups = array(names, |name| {
            let (server, name) = (self.place.server.clone(), name.as_str().into());
            (Place { server, name }, Lookup::to_open())
        });
        self.database.pool.note_use();
        let found = self.database.lookups.find_all(&lookups)?;
        let homes = found.into_iter().zip(lookups).map(|(found, (place, _))| {
            let unread = Some(
                found
                    .filter(|it| !it.head.is_pending && it.head.version > 0)?
                    .into(),
            );
            let home = self.with(
                Role::Named,
                Preload {
                    unread,
                    ..Preload::default()
                },
            );
            Some(Arc::new(Self { place, ..home }) as _)
        });
        Ok(homes.collect())
    }

    /// Returns the log's head and its last blocks, from the preload if possible.
    pub(crate) fn find_log(&self) -> Result<Option<Found>> {
        let mut preload = lock(&self.preload);
        if let Some(log) = preload.log.take().filter(|_| self.role != Role::Named) {
            return Ok(Some(log));
        }
        let statements = preload.statements;
        drop(preload);
        Ok(self.load()?.map(|mut found| {
            let (mut preload, files) = (lock(&self.preload), mem::take(&mut found.files));
            preload.files = (preload.statements == statements + 1).then_some(files);
            found
        }))
    }

    /// Inserts the log's row, unless the name is taken. A stream's row starts as pending, with an empty log.
    pub(crate) fn insert(&self, id: Option<u64>, stream_id: Option<u64>) -> Result<Option<Found>> {
        const SQL: &str = "
            INSERT INTO proglog.logs (id, stream_id, server, name, is_pending, version)
            SELECT coalesce($2, hashtextextended($4, 0)), $3, $4, $5, $3 IS NOT NULL, ($3 IS NOT NULL)::int
            FROM proglog.check_epoch($1, true) WHERE $3 IS NULL OR proglog.check_room()
            ON CONFLICT DO NOTHING RETURNING *, $1 AS epoch";
        let (Place { server, name }, pool) = (&self.place, &self.database.pool);
        let asked = Instant::now();
        let row = pool
            .commit(SQL, &[&id, &stream_id, &&**server, &&**name])?
            .pop();
        let head = row.map(|it| Head::of(&it, it.get("epoch")?)).transpose()?;
        Ok(head.map(|head| Found {
            head,
            asked,
            now_ms: head.used_ms,
            blocks: Vec::new(),
            files: Vec::new(),
        }))
    }

    /// Returns the home's own row. For a log at `/`, creates the row if it is missing.
    pub(crate) fn own_row(&self) -> Result<Found> {
        let mut found = self.find(&Lookup::default())?;
        if found.is_none() && !self.is_stream() {
            self.insert(None, None)?;
            found = self.find(&Lookup::default())?;
        }
        found.ok_or_else(|| self.missing())
    }

    /// Sets the log's initial offset, unless the log is already initialized.
    pub(crate) fn start_log(&self, first: Offset) -> Result<Found> {
        const SQL: &str = "
            UPDATE proglog.logs SET version = version + 1, lowest = $2, next = $2 WHERE id = $1 AND version = is_pending::int";
        self.database
            .query(SQL, &[&self.own_row()?.head.id, &first])?;
        self.own_row()
    }

    pub(crate) fn replace(
        &self,
        file: &str,
        content: Option<&[u8]>,
        version: Option<u64>,
    ) -> Result<()> {
        let write = |condition| files::write(self, file, content, condition);
        match (version, self.role) {
            (Some(version), _) => write(Condition::Version(version))?
                .then_some(())
                .ok_or_else(lost_race),
            (None, Role::Leased { id, epoch }) => write(Condition::Lease(id ^ epoch))?
                .then_some(())
                .ok_or_else(|| self.missing()),
            (None, _) => {
                while !write(Condition::Version(files::version(&self.own_row()?.head)))? {}
                Ok(())
            }
        }
    }

    /// Waits until this home's name is free, erasing a pending row whose creation stalls. Fails if the stream exists.
    pub(crate) fn clear_name(&self) -> Result<()> {
        let (began, database) = (Instant::now(), &self.database);
        while let Some(Found { head, now_ms, .. }) =
            database.lookups.find(&self.place, &Lookup::default())?
        {
            if !head.is_pending && !self.is_joined() {
                let message = format!("a log already exists at {self}; choose another name");
                return Err(Error::new(ErrorKind::InvalidArgument, message));
            } else if !head.is_pending || began.elapsed() > Duration::from_millis(2 * LEASE_MS) {
                return Err(lost_race());
            } else if !self.is_joined() || now_ms.abs_diff(head.used_ms) >= LEASE_MS {
                self.erase(Selection::of_pending(head.id))?;
            }
            thread::sleep(RETRY_AFTER);
        }
        Ok(())
    }
}

impl fmt::Display for PostgresHome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.database, self.place.path())
    }
}
