//! Opens the log that the command line names: a directory, a URL, or a log in a cluster.

pub(crate) mod cluster;
pub(crate) mod engine;
mod guarded;
mod nats;
mod postgres;
mod root;
pub(crate) mod streams;

use std::{
    collections::BTreeSet,
    env, fs,
    io::{self, IsTerminal},
    path::{Path, PathBuf},
    process::ExitCode,
};

use proglog::{
    Backend, Durability, FsBackend, Offset, Options, Report,
    format::{INDEX_SUFFIX, STORE_SUFFIX, base_in_name},
};
use proglog_engine::{
    home::{CONFIG_FILE, STREAMS},
    native::files_to_read,
};
use proglog_follow::Destination;
use proglog_host::{
    CopiedStreams, DirectoryCopy, Engine, ErrorKind, Home, Mode, RemoteAccess, RemoteLog,
    journal::wait_for_stream,
    metadata::{check_not_closed, is_json_stream, takes_only_json},
};

use crate::cli::{
    cluster::Cluster,
    failure::{Done, Failure},
    open::{engine::EngineArgs, guarded::GuardedStream},
    output::{findings::verify_advice, note, progress::Progress},
    text::count,
    url::url_in,
};

impl EngineArgs {
    /// Fails unless the log is in a local directory. Called by verbs that access the log's files directly.
    pub(crate) fn require_files(&self, directory: &Path) -> Result<(), Failure> {
        let advice = match url_in(directory) {
            Some(_) => "give its directory, on the server's machine",
            None if self.is_in_cluster(directory) => {
                "`proglog mirror DIR --from URL` copies a log from NATS or PostgreSQL"
            }
            None => return Ok(()),
        };
        Err(Failure::usage(format!(
            "this command works on the files of a log; {advice}"
        )))
    }

    /// Fails if `directory` has no log. Called by verbs that must not create a log.
    pub(crate) fn require_log(&self, directory: &Path) -> Result<(), Failure> {
        match self.open_to_read(directory) {
            Err(failure) if !self.is_remote(directory) => Err(failure.needing_log(directory)),
            opened => Ok(opened?.close()?),
        }
    }

    /// Opens a log for reading. Another process may be writing to it. For a stream's directory, first waits until the
    /// server has moved the stream's records out of its journal.
    pub(crate) fn open_to_read(&self, directory: &Path) -> Result<Box<dyn Engine>, Failure> {
        self.wait_for_journal(directory)?;
        self.open_without_waiting(directory)
    }

    /// Waits for the server's journal, then runs `verb`. Returns a "removed or replaced" error instead of the verb's
    /// result if `directory` was replaced meanwhile, or if it was removed and the verb failed.
    pub(crate) fn while_in_place(&self, directory: &Path, verb: impl FnOnce() -> Done) -> Done {
        self.wait_for_journal(directory)?;
        // Keep the directory open, so that a replacement cannot reuse its inode.
        let held = (!self.is_remote(directory)).then(|| files_to_read(directory));
        let done = verb();
        let has_succeeded = done.as_ref().is_ok_and(|it| *it == ExitCode::SUCCESS);
        match held {
            Some(Ok(held))
                if matches!(held.is_in_place(), Ok(false))
                    && (!has_succeeded || directory.exists()) =>
            {
                Err(removed(directory))
            }
            _ => done,
        }
    }

    /// If the log is a stream's directory, waits until it has all records that the server has acknowledged.
    fn wait_for_journal(&self, directory: &Path) -> Result<(), Failure> {
        match self.is_remote(directory) {
            true => Ok(()),
            false => Ok(wait_for_stream(directory)?),
        }
    }

    /// Like [`EngineArgs::open_to_read`], but does not wait for the server's journal.
    pub(crate) fn open_without_waiting(
        &self,
        directory: &Path,
    ) -> Result<Box<dyn Engine>, Failure> {
        if let Some(url) = url_in(directory) {
            return Ok(open_remote(url, Mode::Read, Options::new())?);
        }
        if !self.is_in_cluster(directory) {
            require_directory(directory)?;
        }
        let name = directory.display();
        let opened = self.home(directory)?.open(Mode::Read, Options::new());
        opened.map_err(|error| match error.kind() {
            // The options are valid, so this error means that the directory has no log.
            ErrorKind::InvalidArgument => match *indexes_without_store(directory) {
                [] => Failure::no_log(directory),
                [base, ..] => Failure::new(
                    "not_found",
                    format!(
                        "{name} has {base}.index but no {base}.store, so the records are missing; restore the store from a \
                         backup, or begin a new log with `proglog append {name}`"
                    ),
                ),
            },
            _ => error.into(),
        })
    }

    /// Opens a log for appending, and creates its directory if it is missing. Warns on standard error about file system
    /// limitations, removed torn tails and damage.
    pub(crate) fn open_to_write(
        &self,
        directory: &Path,
        options: Options,
    ) -> Result<Box<dyn Engine>, Failure> {
        Ok(self.open_destination(directory, options)?.0.log)
    }

    /// Like [`EngineArgs::open_to_write`], but also returns the log's home, and whether it is a stream that takes only
    /// JSON. Refuses a closed stream, as its server would.
    pub(crate) fn open_to_append(
        &self,
        directory: &Path,
        options: Options,
    ) -> Result<(Destination, bool), Failure> {
        let (to, is_json) = self.open_destination(directory, options)?;
        self.refuse_closed(directory, &*to.log)?;
        Ok((to, is_json))
    }

    /// Fails if `log` is a closed stream. Does nothing for a server's URL, because the server checks that itself.
    pub(crate) fn refuse_closed(&self, directory: &Path, log: &dyn Engine) -> Result<(), Failure> {
        if self.is_stream_in_cluster(directory)
            || !self.is_remote(directory) && directory.join(CONFIG_FILE).exists()
        {
            check_not_closed(&self.metadata_home(directory)?, log)?;
        }
        Ok(())
    }

    pub(crate) fn is_stream_in_cluster(&self, log: &Path) -> bool {
        self.is_in_cluster(log) && log.iter().any(|it| it == STREAMS)
    }

    fn open_destination(
        &self,
        directory: &Path,
        options: Options,
    ) -> Result<(Destination, bool), Failure> {
        if let Some(url) = url_in(directory) {
            let log = open_remote(url, Mode::Write, options)?;
            let is_json = log.is_json();
            return Ok((Destination { log, home: None }, is_json));
        }
        let (mut log, home) =
            self.open_in_home(directory, |home| home.open(Mode::Write, options))?;
        // Opening a `Remover` has a side effect that is needed here: if the database lost commits, it starts a new life
        // (incarnation) of the stream, so that clients can detect that offsets are reused.
        if self.is_stream_in_cluster(directory) && self.remover(directory)?.is_some() {
            log = Box::new(GuardedStream::new(log, home.clone()));
        }
        let home = Some(home);
        Ok((Destination { log, home }, self.takes_only_json(directory)?))
    }

    /// Returns whether a log in a directory or in a cluster is a stream whose messages must be JSON.
    pub(crate) fn takes_only_json(&self, log: &Path) -> Result<bool, Failure> {
        match self.is_in_cluster(log) {
            true => {
                Ok(self.is_stream_in_cluster(log) && takes_only_json(&self.metadata_home(log)?)?)
            }
            false => Ok(is_json_stream(log)),
        }
    }

    /// Like [`EngineArgs::open_to_write`], but for removing records. On NATS, uses `Durability::Written`, so it also
    /// works on clusters that do not sync writes.
    pub(crate) fn open_to_remove(&self, directory: &Path) -> Result<Box<dyn Engine>, Failure> {
        let durability = match self.is_in_cluster(directory) {
            true => Durability::Written,
            false => Durability::Synced,
        };
        self.open_to_write(directory, Options::new().durability(durability))
    }

    /// Does the work of [`EngineArgs::open_to_write`] for a log in a directory or in a cluster.
    fn open_in_home(
        &self,
        directory: &Path,
        open: impl FnOnce(&Home) -> proglog_host::Result<Box<dyn Engine>>,
    ) -> Result<(Box<dyn Engine>, Home), Failure> {
        let mut without_store = Vec::new();
        if !self.is_in_cluster(directory) && directory.exists() {
            require_directory(directory)?;
            without_store = indexes_without_store(directory);
        }
        let home = self.home(directory)?;
        let log = open(&home).map_err(Failure::of_options)?;
        if !self.is_in_cluster(directory) {
            proglog_host::metadata::mark_changed(directory);
        }
        for base in without_store {
            note(&format!(
                "removed {base}.index, because there is no {base}.store; if the store was lost, its records are missing"
            ));
        }
        for limitation in log.limitations() {
            note(&limitation.to_string());
        }
        note_recovery(directory, &log.recovery_report()?);
        Ok((log, home))
    }
}

fn open_remote(url: &str, mode: Mode, options: Options) -> Result<Box<RemoteLog>, Failure> {
    let log = RemoteLog::open(url, mode, options, &remote_access()?);
    Ok(Box::new(log.map_err(Failure::of_options)?))
}

/// Reads the credentials for a server from environment variables.
pub(crate) fn remote_access() -> Result<RemoteAccess, Failure> {
    let file = proglog_engine::secret::of_variable;
    if file("PROGLOG_CERT").is_some() != file("PROGLOG_KEY").is_some() {
        return Err(Failure::usage(
            "PROGLOG_CERT and PROGLOG_KEY belong together; set both or neither",
        ));
    }
    Ok(RemoteAccess {
        token: env::var("PROGLOG_TOKEN").ok(),
        authorities: file("PROGLOG_CA"),
        certificate: file("PROGLOG_CERT").zip(file("PROGLOG_KEY")),
    })
}

pub(crate) fn removed(directory: &Path) -> Failure {
    let name = directory.display();
    let message = format!("{name} was removed or replaced; run the command again");
    Failure::new("not_found", message)
}

/// Returns the base offsets of indexes that have entries but no store. Such an index remains if a segment's removal was
/// interrupted, or if the store was deleted or not copied.
pub(crate) fn indexes_without_store(directory: &Path) -> Vec<Offset> {
    let has_entries =
        |base| fs::metadata(directory.join(format!("{base}.index"))).is_ok_and(|it| it.len() > 0);
    let names = file_names(directory);
    let bases = names
        .iter()
        .filter_map(|name| base_in_name(name, INDEX_SUFFIX));
    let alone = bases.filter(|base| !names.contains(&format!("{base}.store")));
    let mut alone: Vec<Offset> = alone.filter(|&base| has_entries(base)).collect();
    alone.sort_unstable();
    alone
}

/// Lists the files of a directory. Returns an empty set if the directory cannot be read.
fn file_names(directory: &Path) -> BTreeSet<String> {
    let files = FsBackend::open_read_only(directory).ok();
    let names = files.and_then(|files| files.list().ok());
    names
        .into_iter()
        .flat_map(proglog::system::current_names)
        .collect()
}

/// Fails if `directory` is missing or is not a directory.
pub(crate) fn require_directory(directory: &Path) -> Result<(), Failure> {
    match fs::metadata(directory) {
        Ok(found) if found.is_dir() => Ok(()),
        Ok(_) => Err(Failure::new(
            "invalid_argument",
            format!(
                "{} is a file; give the directory that holds the log",
                directory.display()
            ),
        )),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Err(Failure::no_log(directory)),
        Err(error) => Err(Failure::io("open", directory, &error)),
    }
}

/// Opens a log for a server, like [`EngineArgs::open_to_write`]. The engine also prints a note on standard error when
/// appends start to fail and when they work again.
pub(crate) fn open_to_serve(
    engine: &EngineArgs,
    directory: &Path,
    options: Options,
    joins: bool,
) -> Result<(Box<dyn Engine>, Home), Failure> {
    let open = |home: &Home| home.open_telling(Mode::Write, options, note);
    let (log, home) = if joins || engine.cluster(directory) == Some(Cluster::Postgres) {
        let joined = engine.home(directory)?.to_joined();
        let home = joined.map_err(Failure::of_options)?;
        (open(&home).map_err(Failure::of_options)?, home)
    } else {
        let opened = engine.open_in_home(directory, open);
        match engine.is_in_cluster(directory) {
            true => opened?,
            false => opened.map_err(|it| it.with_owner_advice(directory))?,
        }
    };
    if io::stderr().is_terminal() {
        note_if_new(&*log, directory);
    }
    Ok((log, home))
}

/// Remembers a directory's state before a log is opened in it, so that a failed command can remove the empty log that
/// it created.
pub(crate) struct Rollback {
    directory: PathBuf,
    had_log: bool,
    /// The directories that do not exist yet: `directory` first, then its parents.
    missing: Vec<PathBuf>,
}

impl Rollback {
    pub(crate) fn before(directory: &Path) -> Self {
        let above = directory.ancestors();
        let above = above.filter(|path| !path.as_os_str().is_empty());
        let missing = above.take_while(|path| !path.exists());
        Self {
            directory: directory.to_owned(),
            had_log: file_names(directory).iter().any(|name| is_of_segment(name)),
            missing: missing.map(Path::to_owned).collect(),
        }
    }

    /// Removes the log and its directories if they were created after [`Rollback::before`] and the log is still empty.
    /// Call this after a failure, once the log is closed.
    pub(crate) fn restore(&self) {
        if self.had_log || !self.directory.is_dir() {
            return;
        }
        // Lock the log. If another writer holds the lock, leave the log in place.
        let Ok(files) = FsBackend::open_existing(&self.directory) else {
            return;
        };
        let names = files.list().unwrap_or_default();
        let made: Vec<&String> = names.iter().filter(|name| is_of_segment(name)).collect();
        let bytes =
            |name: &String| fs::metadata(self.directory.join(name)).map(|found| found.len());
        if made.iter().any(|name| !matches!(bytes(name), Ok(0))) {
            return;
        }
        for name in made {
            let _ = files.remove(name);
        }
        if !self.missing.is_empty() {
            let _ = files.remove_directory();
        }
        drop(files);
        for directory in &self.missing {
            // Ignore errors: a directory that is not empty should stay.
            let _ = fs::remove_dir(directory);
        }
    }
}

fn is_of_segment(name: &str) -> bool {
    let base = base_in_name(name, STORE_SUFFIX);
    base.or_else(|| base_in_name(name, INDEX_SUFFIX)).is_some()
}

/// Prints a note if a log is new, in case its name was mistyped. Called by long-running commands.
pub(crate) fn note_if_new(log: &dyn Engine, directory: &Path) {
    if log.next_offset() == Ok(Offset(0)) {
        note(&format!("{} is a new log", directory.display()));
    }
}

fn note_recovery(directory: &Path, report: &Report) {
    for tail in report.torn_tails() {
        if tail.sealed || tail.zeros || tail.bytes == 0 {
            continue;
        }
        let records = match tail.records {
            0 => String::new(),
            records => format!(" (including {})", count(records, "whole record")),
        };
        note(&format!(
            "removed {}{records} that an unclean stop left in segment {} after the last complete append",
            count(tail.bytes, "byte"),
            tail.segment
        ));
    }
    if report.damage().next().is_some() {
        note(&format!(
            "part of the log is damaged; {}",
            verify_advice(directory)
        ));
    }
}

/// Begins a copy of a log's directory. If the destination is refused, the failure has the kind `exists`.
pub(crate) fn begin_copy(source: &Path, destination: &Path) -> Result<DirectoryCopy, Failure> {
    DirectoryCopy::begin(source, destination).map_err(|error| match error.kind() {
        ErrorKind::InvalidArgument => Failure::new("exists", error.to_string()),
        _ => error.into(),
    })
}

/// Copies a server's streams, with a progress bar.
pub(crate) fn copy_streams(copy: &mut DirectoryCopy) -> Result<CopiedStreams, Failure> {
    Ok(Progress::of_items("streams", |done| {
        copy.copy_streams(done)
    })?)
}
