//! A log's home in PostgreSQL: a row of `proglog.logs`, which owns the log's files and blocks.
//!
//! A stream is built in a *pending* row, which is a lease on its name. Another server can always erase that row, and
//! then the builder can no longer finish. Servers wait before erasing only to let a running creation finish.

use std::{
    fmt,
    sync::{Arc, Mutex},
    thread,
    time::{Duration, Instant},
};

use proglog::{Frame, Offset, Options};
use proglog_engine::{
    Engine, Error, ErrorKind, Mode, Result,
    catalog::Catalog,
    home::{CONFIG_FILE, HomeBackend, JoinedHome, STREAMS, Wake, Watching},
    joined::lost_race,
    lock,
    outage::OutageReporter,
    random,
};

use crate::{
    PostgresDatabase,
    block::Block,
    files::{self, Condition},
    log::{PostgresLog, check_size},
    lookup::{File, Found, Head, Lookup, Place, SMALL_BYTES},
    pool::Transaction,
};

/// Marks the log at `/` as prepared by [`JoinedHome::join`]. Copying a stream in removes this file, so that the next
/// server to start prepares again.
const JOINED_FILE: &str = "joined";
/// A marker file of the log at `/`, written when a server first starts. Mirroring into the logs is then refused.
const SERVED_FILE: &str = "served";
const NAME_BYTES_MAX: usize = 400;
/// PostgreSQL's size limit for a column value.
const FILE_BYTES_MAX: u64 = 1 << 30;
/// How long a pending row must stay unchanged before another server erases it.
const LEASE_MS: u64 = 5000;
const RETRY_AFTER: Duration = Duration::from_millis(10);

#[derive(Clone)]
pub(crate) struct PostgresHome {
    pub(crate) database: PostgresDatabase,
    pub(crate) place: Place,
    /// The random id of the joined server that uses this home, or 0.
    member: u64,
    role: Role,
    preload: Arc<Mutex<Preload>>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Role {
    /// The home of the log that currently has this home's name, regardless of its id.
    Named,
    /// The home of the stream with this id.
    Pinned(u64),
    /// The home of the log with this id, while that log is being created.
    Leased(u64),
}

/// The data needed to open a stream, prefetched in one statement. The stream's next statement discards the preload, so
/// that the server never sees older data after newer data.
#[derive(Default)]
struct Preload {
    log: Option<(Head, Vec<Block>)>,
    files: Option<Vec<File>>,
    /// Counts the stream's statements, so that a preload is dropped if another statement ran meanwhile.
    statements: u64,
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
        database.query("SELECT $1", &[&name])?;
    }
    Ok(Arc::new(home))
}

impl PostgresHome {
    fn with(&self, role: Role, preload: Preload) -> Self {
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
                format!("there is no log at {self}; `proglog append` creates one")
            }
            (Role::Named, true) => {
                format!("there is no stream at {self}; `proglog create` creates one")
            }
            _ => format!("{self} was deleted"),
        };
        Error::new(ErrorKind::NotFound, message)
    }

    /// Notifies watchers that this process has changed the log, and discards the preload.
    pub(crate) fn announce(&self, is_metadata: bool) {
        self.drop_preload();
        self.database
            .notices
            .announce(&self.place, self.member, is_metadata);
    }

    /// Discards the [`Preload`]. Must be called after each statement for this log.
    pub(crate) fn drop_preload(&self) {
        let preload = &mut *lock(&self.preload);
        (preload.log, preload.files) = (None, None);
        preload.statements += 1;
    }

    fn owns(&self, head: &Head) -> bool {
        match self.role {
            Role::Named => !head.is_pending,
            Role::Pinned(id) => !head.is_pending && head.stream_id == Some(id),
            Role::Leased(id) => head.id == id,
        }
    }

    pub(crate) fn find(&self, lookup: &Lookup) -> Result<Option<Found>> {
        let found = self.database.lookups.find(&self.place, lookup);
        self.drop_preload();
        Ok(found?.filter(|it| self.owns(&it.head)))
    }

    fn find_file(&self, file: &str, bytes: u64) -> Result<Vec<File>> {
        let (file, file_bytes) = (Some(file.to_owned()), Some(bytes));
        let found = self.find(&Lookup {
            file,
            file_bytes,
            ..Lookup::default()
        })?;
        Ok(found.map(|it| it.files).unwrap_or_default())
    }

    /// Reads the log's head. For a server's stream, also prefetches the last blocks and the start of each file.
    fn load(&self) -> Result<Option<Found>> {
        let mut lookup = Lookup::default();
        if self.is_joined() && self.is_stream() {
            (lookup.block_bytes, lookup.file_bytes) = (SMALL_BYTES, Some(SMALL_BYTES));
        }
        Ok(self.find(&lookup)?.filter(|it| it.head.version > 0))
    }

    /// Returns the log's head and its last blocks, from the preload if possible.
    fn find_log(&self) -> Result<Option<(Head, Vec<Block>)>> {
        let mut preload = lock(&self.preload);
        if let Some(log) = preload.log.take().filter(|_| self.role != Role::Named) {
            return Ok(Some(log));
        }
        let statements = preload.statements;
        drop(preload);
        Ok(self.load()?.map(|found| {
            let mut preload = lock(&self.preload);
            preload.files = Some(found.files).filter(|_| preload.statements == statements + 1);
            (found.head, found.blocks)
        }))
    }

    /// Locks the row that has this home's name.
    fn lock_row(&self, transaction: &mut Transaction<'_>) -> Result<Option<Head>> {
        const SQL: &str = "SELECT * FROM proglog.logs WHERE server = $1 AND name = $2 FOR UPDATE";
        let row = transaction
            .query(SQL, &[&&*self.place.server, &&*self.place.name])?
            .pop();
        row.map(|it| Head::of(&it, transaction.epoch())).transpose()
    }

    /// Inserts the log's row, unless the name is taken. A stream's row starts as pending, with an empty log.
    fn insert(&self, id: Option<u64>, stream_id: Option<u64>) -> Result<Option<Head>> {
        const SQL: &str = "
            INSERT INTO proglog.logs (id, stream_id, server, name, is_pending, version)
            SELECT coalesce($2, hashtextextended($4, 0)), $3, $4, $5, $3 IS NOT NULL, ($3 IS NOT NULL)::int
            FROM proglog.check_epoch($1) ON CONFLICT DO NOTHING RETURNING *, $1 AS epoch";
        let (Place { server, name }, pool) = (&self.place, &self.database.pool);
        let row = pool
            .commit(SQL, &[&id, &stream_id, &&**server, &&**name])?
            .pop();
        row.map(|it| Head::of(&it, it.get("epoch")?)).transpose()
    }

    /// Returns the home's own row. For a log at `/`, creates the row if it is missing.
    fn own_head(&self) -> Result<Head> {
        let mut found = self.find(&Lookup::default())?;
        if found.is_none() && !self.is_stream() {
            self.insert(None, None)?;
            found = self.find(&Lookup::default())?;
        }
        Ok(found.ok_or_else(|| self.missing())?.head)
    }

    /// Sets the log's initial offset, unless the log is already initialized.
    fn start_log(&self, first: Offset) -> Result<(Head, Vec<Block>)> {
        const SQL: &str = "
            UPDATE proglog.logs SET version = version + 1, lowest = $2, next = $2 WHERE id = $1 AND version = is_pending::int";
        self.database.query(SQL, &[&self.own_head()?.id, &first])?;
        Ok((self.own_head()?, Vec::new()))
    }

    pub(crate) fn replace(
        &self,
        file: &str,
        content: Option<&[u8]>,
        version: Option<u64>,
    ) -> Result<()> {
        let write = |condition| {
            let written = files::write(&self.database.pool, &self.place, file, content, condition);
            self.announce(true);
            written
        };
        match (version, self.role) {
            (Some(version), _) => write(Condition::Version(version))?
                .then_some(())
                .ok_or_else(lost_race),
            (None, Role::Leased(id)) => write(Condition::Lease(id))?
                .then_some(())
                .ok_or_else(|| self.missing()),
            (None, _) => {
                while !write(Condition::Version(files::version(&self.own_head()?)))? {}
                Ok(())
            }
        }
    }

    /// Erases the log with this home's name if its head meets `condition`. Returns whether the log was erased.
    pub(crate) fn erase_where(&self, condition: impl Fn(&Head) -> bool) -> Result<bool> {
        let erased = self
            .database
            .erase(|it| Ok(self.lock_row(it)?.filter(&condition).map(|it| it.id)));
        self.announce(true);
        erased
    }

    /// Waits until this home's name is free, erasing a pending row whose creation stalls. Fails if the stream exists.
    fn clear_name(&self) -> Result<()> {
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
                self.erase_where(|it| it.is_pending && it.id == head.id)?;
            }
            thread::sleep(RETRY_AFTER);
        }
        Ok(())
    }
}

/// Returns the fetched prefix of the file `name`, or `Some(None)` if the file does not exist. Returns `None` if more
/// must be fetched to cover `bytes`.
fn start_of(files: &[File], name: &str, bytes: u64) -> Option<Option<Vec<u8>>> {
    let Some(file) = files.iter().find(|it| it.name == name) else {
        return Some(None);
    };
    let read = file.start.as_ref().map_or(0, Vec::len) as u64;
    (read >= file.bytes.min(bytes)).then(|| file.start.clone())
}

impl HomeBackend for PostgresHome {
    fn open(&self, mode: Mode, options: Options, _: OutageReporter) -> Result<Box<dyn Engine>> {
        options.validate()?;
        let first = options.initial_offset;
        let (head, blocks) = match self.find_log()? {
            Some((head, _)) if head.is_pending && head.next < first => self.start_log(first)?,
            Some(found) => found,
            None if mode == Mode::Write && !self.is_stream() => self.start_log(first)?,
            None => return Err(self.missing()),
        };
        Ok(Box::new(PostgresLog::new(
            self.clone(),
            head,
            blocks,
            mode,
            options,
        )))
    }

    fn take_over(&self) -> Result<()> {
        let message = match (self.is_joined(), self.is_stream()) {
            (true, false) if self.read(SERVED_FILE)?.is_some() => return Ok(()),
            (true, false) => return self.write(SERVED_FILE, b""),
            (false, _) => "servers always share their logs in PostgreSQL; use `Home::to_joined`",
            (_, true) => {
                "this is the name of a stream; give the name of its server, without /streams/"
            }
        };
        Err(Error::new(ErrorKind::InvalidArgument, message))
    }

    fn check_in_charge(&self) -> Result<()> {
        Ok(())
    }

    fn check_may_mirror(&self) -> Result<()> {
        if self.stream("").read(SERVED_FILE)?.is_none() {
            return Ok(());
        }
        let message = format!(
            "servers have used {self}, and a copy would undo their changes; mirror to a new name"
        );
        Err(Error::new(ErrorKind::Locked, message))
    }

    fn can_rewrite(&self) -> bool {
        true
    }

    fn check_fit(&self, frames: &[Frame]) -> Result<()> {
        check_size(frames).map(drop)
    }

    fn read_start(&self, file: &str, bytes: usize) -> Result<Option<Vec<u8>>> {
        let bytes = FILE_BYTES_MAX.min(bytes as u64);
        let preloaded = match self.role {
            Role::Pinned(_) => lock(&self.preload)
                .files
                .as_ref()
                .map(|it| start_of(it, file, bytes)),
            // Preload the log too, because a server opens it right after reading the configuration.
            Role::Named if file == CONFIG_FILE && self.is_joined() && self.is_stream() => {
                let Some(found) = self.load()? else {
                    return Ok(None);
                };
                let preload = &mut *lock(&self.preload);
                preload.log = Some((found.head, found.blocks));
                Some(start_of(preload.files.insert(found.files), file, bytes))
            }
            _ => None,
        };
        let small = match preloaded {
            Some(small) => small,
            None => start_of(&self.find_file(file, bytes.min(SMALL_BYTES))?, file, bytes),
        };
        small.map_or_else(
            || Ok(self.find_file(file, bytes)?.pop().and_then(|it| it.start)),
            Ok,
        )
    }

    fn write(&self, file: &str, content: &[u8]) -> Result<()> {
        self.replace(file, Some(content), None)
    }

    fn remove(&self, file: &str) -> Result<()> {
        self.replace(file, None, None)
    }

    fn stream(&self, name: &str) -> Arc<dyn HomeBackend> {
        let mut home = self.with(Role::Named, Preload::default());
        home.place.name = name.into();
        Arc::new(home)
    }

    fn streams(&self) -> Result<Vec<Arc<dyn HomeBackend>>> {
        const SQL: &str = "SELECT name FROM proglog.logs WHERE server = $1 AND name > $2 ORDER BY name LIMIT 10000";
        let (mut homes, mut last) = (Vec::new(), String::new());
        loop {
            let rows = self.database.query(SQL, &[&self.place.path(), &last])?;
            if rows.is_empty() {
                return Ok(homes);
            }
            for row in rows {
                last = row.get("name")?;
                homes.push(self.stream(&last));
            }
        }
    }

    fn is_discarded(&self) -> Result<bool> {
        let found = self
            .database
            .lookups
            .find(&self.place, &Lookup::default())?;
        Ok(found.is_some_and(|it| it.head.is_pending))
    }

    fn begin(&self, stream_id: u64) -> Result<Arc<dyn HomeBackend>> {
        // Outside a server, the new stream is a copy that shares the original's stream id, so pick a random log id.
        let id = if self.is_joined() {
            stream_id
        } else {
            random()
        };
        if !self.is_joined() && self.stream("").read(JOINED_FILE)?.is_some() {
            self.stream("").remove(JOINED_FILE)?;
        }
        let insert = || self.insert(Some(id), Some(stream_id));
        let head = match insert()? {
            Some(head) => head,
            None => self
                .clear_name()
                .and_then(|()| insert())?
                .ok_or_else(lost_race)?,
        };
        let log = Some((head, Vec::new()));
        Ok(Arc::new(self.with(
            Role::Leased(id),
            Preload {
                log,
                ..Preload::default()
            },
        )))
    }

    fn discard(&self, _: u64) -> Result<Option<Arc<dyn HomeBackend>>> {
        self.erase_where(|it| self.owns(it)).map(|_| None)
    }

    /// Undoes an unfinished creation. Does nothing unless this home owns the pending row.
    fn delete(&self) -> Result<()> {
        self.erase_where(|it| it.is_pending && self.owns(it))
            .map(drop)
    }

    fn watch(&self, with_streams: bool, wake: Wake) -> Option<Watching> {
        self.database
            .notices
            .watch(&self.place, self.member, with_streams, wake)
    }

    fn to_joined(&self) -> Option<Arc<dyn HomeBackend>> {
        let mut home = self.with(Role::Named, Preload::default());
        home.member = random().max(1);
        Some(Arc::new(home))
    }

    fn joined(&self) -> Option<&dyn JoinedHome> {
        self.is_joined().then_some(self)
    }
}

impl JoinedHome for PostgresHome {
    fn join(&self, prepare: &dyn Fn() -> Result<()>) -> Result<()> {
        if self.read(JOINED_FILE)?.is_none() {
            prepare()?;
            self.write(JOINED_FILE, b"")?;
        }
        Ok(())
    }

    fn era(&self) -> u64 {
        self.database.pool.epoch()
    }

    fn pinned(&self, id: u64) -> Arc<dyn HomeBackend> {
        let mut own = lock(&self.preload);
        let log = own.log.take().filter(|it| it.0.stream_id == Some(id));
        let files = own.files.take().filter(|_| log.is_some());
        Arc::new(self.with(
            Role::Pinned(id),
            Preload {
                log,
                files,
                statements: 0,
            },
        ))
    }

    fn version(&self) -> Result<u64> {
        match self.own_head() {
            Err(error) if error.kind() == ErrorKind::NotFound && self.role == Role::Named => Ok(0),
            head => Ok(files::version(&head?)),
        }
    }

    fn changed_after(&self, file: &str, version: u64) -> Result<Option<u64>> {
        let now = self.find_file(file, 0)?.pop().map_or(0, |it| it.version);
        Ok(Some(now).filter(|it| *it != version))
    }

    fn write_if(&self, file: &str, content: &[u8], version: u64) -> Result<()> {
        self.replace(file, Some(content), Some(version))
    }

    fn erase_if(&self, version: u64) -> Result<()> {
        let is_erased = self.erase_where(|it| files::version(it) == version)?;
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

impl fmt::Display for PostgresHome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.database, self.place.path())
    }
}
