//! Implements [`HomeBackend`] and [`JoinedHome`] for a home in PostgreSQL.

use std::sync::Arc;

use proglog::{Options, format::Frame};
use proglog_engine::{
    Engine, Error, ErrorKind, Mode, Result,
    catalog::{Catalog, LIFE_MAX},
    home::{CONFIG_FILE, HomeBackend, JoinedHome, Wake, Watching},
    joined::lost_race,
    lock,
    numbers::{Era, FilesVersion, Life, StreamId},
    outage::OutageReporter,
    random,
};

use crate::{
    erasure::Selection,
    files,
    home::{PostgresHome, Preload, Role},
    log::{PostgresLog, check_size},
    lookup::{File, Found, Lookup, SMALL_BYTES},
    pool::Lane,
};

/// Marks the log at `/` as prepared by [`JoinedHome::join`]. Copying a stream in removes this file, so that the next
/// server to start prepares again.
const JOINED_FILE: &str = "joined";
/// A marker file of the log at `/`, written when a server first starts. Mirroring into the logs is then refused.
const SERVED_FILE: &str = "served";
/// PostgreSQL's size limit for a column value.
const FILE_BYTES_MAX: u64 = 1 << 30;

impl HomeBackend for PostgresHome {
    fn open(&self, mode: Mode, options: Options, _: OutageReporter) -> Result<Box<dyn Engine>> {
        options.validate()?;
        let first = options.initial_offset;
        let found = match self.find_log()? {
            Some(Found { head, .. }) if head.is_pending && head.next < first => {
                self.start_log(first)?
            }
            Some(found) => found,
            None if mode == Mode::Write && !self.is_stream() => self.start_log(first)?,
            None => return Err(self.missing()),
        };
        Ok(Box::new(PostgresLog::new(
            self.clone(),
            found,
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
                let unread = lock(&self.preload).unread.take();
                let Some(mut found) = unread.map_or_else(|| self.load(), |it| Ok(Some(*it)))?
                else {
                    return Ok(None);
                };
                let preload = &mut *lock(&self.preload);
                let files = std::mem::take(&mut found.files);
                preload.log = Some(found);
                Some(start_of(preload.files.insert(files), file, bytes))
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
            let rows = self.database.read(SQL, &[&self.place.path(), &last])?;
            if rows.is_empty() {
                return Ok(homes);
            }
            for row in rows {
                last = row.get("name")?;
                homes.push(self.stream(&last));
            }
        }
    }

    fn has_server(&self) -> Result<bool> {
        Ok(self.read(SERVED_FILE)?.is_some() || self.count()? > 0)
    }

    fn is_discarded(&self) -> Result<bool> {
        let found = self
            .database
            .lookups
            .find(&self.place, &Lookup::default())?;
        Ok(found.is_some_and(|it| it.head.is_pending))
    }

    fn begin(&self, StreamId(stream_id): StreamId) -> Result<Arc<dyn HomeBackend>> {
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
        let found = match insert()? {
            Some(found) => found,
            None => self
                .clear_name()
                .and_then(|()| insert())?
                .ok_or_else(lost_race)?,
        };
        let (epoch, log) = (found.head.epoch, Some(found));
        Ok(Arc::new(self.with(
            Role::Leased { id, epoch },
            Preload {
                log,
                ..Preload::default()
            },
        )))
    }

    fn discard(&self, _: StreamId) -> Result<Option<Arc<dyn HomeBackend>>> {
        self.erase(Selection::of_role(self.role)).map(|_| None)
    }

    /// Undoes an unfinished creation. Does nothing unless this home owns the pending row.
    fn delete(&self) -> Result<()> {
        match self.role {
            Role::Leased { id, .. } => self.erase(Selection::of_pending(id)).map(drop),
            _ => Ok(()),
        }
    }

    fn watch(&self, with_streams: bool, wake: Wake) -> Option<Watching> {
        self.database
            .notices
            .watch(&self.place, self.member, with_streams, wake)
    }

    fn last_life(&self) -> Result<Life> {
        // The view also answers a role that may read only the tables.
        const SQL: &str = "
            SELECT coalesce(greatest(max(last_value), (SELECT max(life) FROM proglog.removals WHERE life <= $1)), 0) AS life
            FROM pg_sequences WHERE schemaname = $2 AND sequencename IN ('last_life', 'unnoted_life')";
        let schema = &self.database.pool.options.schema;
        Ok(Life(
            self.database.read(SQL, &[&LIFE_MAX.0, schema])?[0].get("life")?,
        ))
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

    fn era(&self) -> Era {
        Era(self.database.pool.epoch())
    }

    fn issue_life(&self, after: Life, _: &dyn Fn(Life) -> Life) -> Result<Life> {
        // A life of the clock need not be durable, because the clock moves on during a crash.
        const SQL: &str = "
            SELECT life, CASE WHEN life <= proglog.life_by_clock() THEN set_config('synchronous_commit', 'off', true) END
            FROM proglog.issue_life(proglog.check_epoch($1, true), $2) life";
        let pool = &self.database.pool;
        let (rows, _) = pool.retry(|| pool.call(Lane::Write, false, SQL, &[&after.0]))?;
        // The counter does not follow a life above `LIFE_MAX`.
        Ok(Life(after.0.saturating_add(1).max(rows[0].get("life")?)))
    }

    fn preload(&self, names: &[String]) -> Result<Vec<Option<Arc<dyn HomeBackend>>>> {
        self.preload_streams(names)
    }

    fn pinned(&self, StreamId(id): StreamId) -> Arc<dyn HomeBackend> {
        let mut own = lock(&self.preload);
        let log = own.log.take().filter(|it| it.head.stream_id == Some(id));
        let files = own.files.take().filter(|_| log.is_some());
        Arc::new(self.with(
            Role::Pinned(id),
            Preload {
                log,
                files,
                ..Preload::default()
            },
        ))
    }

    fn version(&self) -> Result<FilesVersion> {
        match self.own_row() {
            Err(error) if error.kind() == ErrorKind::NotFound && self.role == Role::Named => {
                Ok(FilesVersion(0))
            }
            found => Ok(FilesVersion(files::version(&found?.head))),
        }
    }

    fn changed_after(
        &self,
        file: &str,
        FilesVersion(version): FilesVersion,
    ) -> Result<Option<FilesVersion>> {
        let now = self.find_file(file, 0)?.pop().map_or(0, |it| it.version);
        Ok(Some(now).filter(|it| *it != version).map(FilesVersion))
    }

    fn write_if(
        &self,
        file: &str,
        content: &[u8],
        FilesVersion(version): FilesVersion,
    ) -> Result<()> {
        self.replace(file, Some(content), Some(version))
    }

    fn remove_if(&self, file: &str, FilesVersion(version): FilesVersion) -> Result<()> {
        self.replace(file, None, Some(version))
    }

    fn erase_if(&self, FilesVersion(version): FilesVersion) -> Result<()> {
        let is_erased = self.erase(Selection::of_version(version))?;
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

/// Returns the fetched prefix of the file `name`, or `Some(None)` if the file does not exist. Returns `None` if more
/// must be fetched to cover `bytes`.
fn start_of(files: &[File], name: &str, bytes: u64) -> Option<Option<Vec<u8>>> {
    let Some(file) = files.iter().find(|it| it.name == name) else {
        return Some(None);
    };
    let read = file.start.as_ref().map_or(0, Vec::len) as u64;
    (read >= file.bytes.min(bytes)).then(|| file.start.clone())
}
