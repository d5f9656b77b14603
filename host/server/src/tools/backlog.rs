//! Lets other processes wait until a checkpoint has moved a server's journal records to the streams' files.

use std::{
    cell::LazyCell,
    collections::{BTreeMap, BTreeSet},
    fs,
    path::{Path, PathBuf},
    sync::OnceLock,
    thread,
    time::{Duration, Instant},
};

use proglog::format::{INDEX_SUFFIX, base_in_name};
use proglog_engine::home::STREAMS;

use crate::{
    Error, ErrorKind, Home, Result,
    log::Observer,
    storage::{
        directory::{Entry, ServerDirectory},
        home::directory_name,
    },
};

/// How long a reader waits for the checkpoint of a running server.
pub const WAIT_MAX: Duration = Duration::from_secs(120);
/// A wait is reported after this time.
const REPORT_AFTER: Duration = Duration::from_secs(3);
const POLL_EVERY: Duration = Duration::from_millis(20);

static REPORT: OnceLock<fn(&str)> = OnceLock::new();

/// Sets the function that gets a message whenever this process has waited three seconds for a checkpoint. Only the
/// first call has an effect.
pub fn report_waits_to(report: fn(&str)) {
    REPORT.get_or_init(|| report);
}

/// Waits until a stream's directory has all records that its server acknowledged before this call. The directory need
/// not exist yet. Returns at once if the journal has no entries for it, or if it is not a stream's directory.
///
/// # Errors
///
/// [`ErrorKind::Locked`] if the records are in the journal of a stopped server: call [`checkpoint`](crate::journal::checkpoint).
/// [`ErrorKind::Io`] if the server cannot write the stream, or has not done so within [`WAIT_MAX`].
pub fn wait_for_stream(directory: &Path) -> Result<()> {
    match Backlog::of_stream(directory)? {
        Some(backlog) if backlog.has_entries() != Some(false) => backlog.wait(),
        _ => Ok(()),
    }
}

/// Asks a stream's server, if it has one, to write the newest records to the stream's directory soon. Does not wait.
pub fn ask_for_checkpoint(directory: &Path) {
    if let Ok(Some(backlog)) = Backlog::of_stream(directory) {
        backlog.ask();
    }
}

/// Checks that a server's streams can be read without a call of [`checkpoint`](crate::journal::checkpoint). Does not wait.
///
/// # Errors
///
/// [`ErrorKind::Locked`] if records are in the journal, and the server is stopped. [`ErrorKind::Io`], also if the
/// journal has vanished.
pub fn check_server(server: &Path) -> Result<()> {
    Observer::check_present(server)?;
    Backlog::of_server(server)?.map_or(Ok(()), |it| it.wait_for_checkpoint(|| false))
}

/// Like [`wait_for_stream`], but only if a checkpoint has not yet created all files of the stream.
pub(crate) fn wait_for_files(directory: &Path) -> Result<()> {
    match has_index(directory) {
        true => Ok(()),
        false => wait_for_stream(directory),
    }
}

/// The records that were in a journal when this value was created, for one stream or for all.
pub(crate) struct Backlog {
    journal: Observer,
    pub(crate) server: PathBuf,
    /// The name of the stream's directory, or `None` for all streams.
    stream: Option<String>,
    /// The newest part at creation. Parts are removed in order, so the wait is over once this part is gone.
    last_part: Option<u64>,
}

impl Backlog {
    /// Returns `None` unless the directory is a server's, and has a journal.
    pub(crate) fn of_server(server: &Path) -> Result<Option<Self>> {
        Self::new(server, &server.join(STREAMS), None)
    }

    /// Returns `None` unless the parent of `directory` contains a journal. `directory` itself need not exist.
    pub(crate) fn of_stream(directory: &Path) -> Result<Option<Self>> {
        let path = directory.canonicalize().ok().or_else(|| {
            let missing = std::path::absolute(directory).ok()?;
            let streams = missing.parent()?.canonicalize().ok()?;
            Some(streams.join(missing.file_name()?))
        });
        let name = path.as_ref().and_then(|it| it.file_name()?.to_str());
        let Some((streams, name)) = path.as_ref().and_then(|it| it.parent()).zip(name) else {
            return Ok(None);
        };
        let server = streams.parent().unwrap_or(streams);
        Self::new(server, streams, Some(name.to_owned()))
    }

    fn new(server: &Path, streams: &Path, stream: Option<String>) -> Result<Option<Self>> {
        let journal = Observer::new(streams);
        if !journal.exists() {
            return Ok(None);
        }
        Ok(Some(Self {
            last_part: journal.last_part()?,
            server: server.to_owned(),
            journal,
            stream,
        }))
    }

    fn includes(&self, name: &str) -> bool {
        self.stream.is_none() || self.stream == directory_name(name)
    }

    /// Reads the whole journal, and returns whether it has entries of these streams now. `None` if it is damaged or cannot
    /// be read.
    fn has_entries(&self) -> Option<bool> {
        Some(self.journal.names()?.iter().any(|it| self.includes(it)))
    }

    /// Waits until the records are in their streams' directories. Has the errors of [`wait_for_stream`].
    pub(crate) fn wait(&self) -> Result<()> {
        self.wait_for_checkpoint(|| true)?;
        self.check_none_carried()
    }

    /// Waits until a checkpoint has written all streams that it can. Calls `go_on` meanwhile, and stops early if that
    /// returns `false`.
    pub(crate) fn wait_for_checkpoint(&self, mut go_on: impl FnMut() -> bool) -> Result<()> {
        let (began, server) = (Instant::now(), self.server.display());
        let (seconds_max, mut report) = (WAIT_MAX.as_secs(), REPORT.get());
        while self.is_pending() {
            if !self.journal.is_in_use() {
                if self.has_entries() == Some(false) {
                    break;
                }
                // Check again: a running server may have removed and recreated its journal meanwhile.
                if !self.journal.is_in_use() && self.is_pending() {
                    let message = format!(
                        "the newest records are in the journal of a stopped server; start the server, or run \
                         `proglog checkpoint {server}`; if its disk is read-only, do that on a copy from `cp -a`"
                    );
                    return Err(Error::new(ErrorKind::Locked, message));
                }
            }
            if began.elapsed() > WAIT_MAX {
                let message = format!(
                    "the server has not written the newest records from its journal to their streams within \
                     {seconds_max} seconds; read them by URL, or stop the server and run `proglog checkpoint {server}`"
                );
                return Err(Error::new(ErrorKind::Io, message));
            }
            if let Some(report) = report.take_if(|_| began.elapsed() > REPORT_AFTER) {
                report(&format!(
                    "waiting up to {seconds_max} seconds for the server of {server} to write the newest records from \
                     its journal to their streams"
                ));
            }
            if !go_on() {
                break;
            }
            self.ask();
            thread::sleep(POLL_EVERY);
        }
        Ok(())
    }

    fn ask(&self) {
        self.last_part
            .inspect(|&it| self.journal.ask_for_checkpoint(it));
    }

    /// Returns whether the records still await a checkpoint.
    pub(crate) fn is_pending(&self) -> bool {
        self.last_part.is_some_and(|it| self.journal.has_part(it))
    }

    /// Returns the names of the streams whose records the last checkpoint has left in the journal.
    pub(crate) fn carried(&self) -> Result<Vec<String>> {
        // A part is still pending after the wait only if it has no entries for these streams.
        if self.is_pending() {
            return Ok(Vec::new());
        }
        let mut names = self.journal.carried()?;
        names.retain(|it| self.includes(it));
        Ok(names)
    }

    pub(crate) fn check_none_carried(&self) -> Result<()> {
        let names = self.carried()?;
        names.first().map_or(Ok(()), |it| Err(self.not_written(it)))
    }

    /// Returns the error for a stream that [`Backlog::carried`] has named.
    pub(crate) fn not_written(&self, name: &str) -> Error {
        let message = format!(
            "the server cannot write the stream {name:?}, so its newest changes are only in the journal; remove the \
             cause that the server logs, and run `proglog checkpoint {}`",
            self.server.display()
        );
        Error::new(ErrorKind::Io, message)
    }
}

/// Waits for a server's [`Backlog`]. Returns the streams whose files are complete, and an error for each other name.
pub(crate) fn written_streams(server: &Home) -> Result<(Vec<Home>, BTreeMap<String, Error>)> {
    let (mut errors, mut unwritten) = (BTreeMap::new(), BTreeSet::new());
    if let Some(backlog) = server.backend.path().map_or(Ok(None), Backlog::of_server)? {
        backlog.wait_for_checkpoint(|| true)?;
        for name in backlog.carried()? {
            errors.insert(name.clone(), backlog.not_written(&name));
            unwritten
                .extend(crate::metadata::config::home_of(server, &name).map(|it| it.to_string()));
        }
    }
    let mut homes = created_streams(server)?;
    homes.retain(|it| !unwritten.contains(&it.to_string()));
    Ok((homes, errors))
}

/// Returns the homes of a server's streams, except those whose files a checkpoint is still creating. After a wait for
/// the [`Backlog`], this omits only streams that were created later or could not be written.
pub(crate) fn created_streams(server: &Home) -> Result<Vec<Home>> {
    let homes = |entries: Vec<Entry>| Vec::from_iter(entries.into_iter().map(|it| it.home));
    let Some(path) = server.backend.path() else {
        return ServerDirectory(server).scan().map(homes);
    };
    let mut homes = homes(ServerDirectory(server).streams()?);
    // Examine the directories before the journal: a stream leaves the journal only when its files are complete.
    let lacks_index = |home: &mut Home| home.backend.path().is_some_and(|it| !has_index(it));
    let mut doubtful: Vec<_> = homes.extract_if(.., lacks_index).collect();
    let journaled = LazyCell::new(|| {
        let names = Observer::new(&path.join(STREAMS)).names();
        let directories = names.iter().flatten().filter_map(|it| directory_name(it));
        directories.collect::<BTreeSet<_>>()
    });
    doubtful.retain(|home| {
        let name = home.backend.path().and_then(|it| it.file_name()?.to_str());
        !name.is_some_and(|it| journaled.contains(it))
    });
    homes.append(&mut doubtful);
    Ok(homes)
}

/// Returns whether a checkpoint is still creating the files of a stream.
pub(crate) fn is_being_created(directory: &Path) -> bool {
    let is_journaled = || Backlog::of_stream(directory).ok()??.has_entries();
    !has_index(directory) && is_journaled() == Some(true)
}

/// Returns whether a directory has an index, which is the last file that a new stream gets.
pub(crate) fn has_index(directory: &Path) -> bool {
    let is_index = |file: fs::DirEntry| {
        base_in_name(&file.file_name().to_string_lossy(), INDEX_SUFFIX).is_some()
    };
    directory.join("0.index").exists()
        || fs::read_dir(directory).is_ok_and(|files| files.flatten().any(is_index))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use proglog::{Log, NewRecord, Options};

    use super::created_streams;
    use crate::{EngineKind, Home};

    #[test]
    fn only_streams_that_a_checkpoint_is_creating_are_left_out() {
        let server = tempfile::tempdir().unwrap();
        let streams = server.path().join("streams");
        drop(Log::open(streams.join("complete"), Options::new()).unwrap());
        for name in ["%4eew", "damaged", "voided"] {
            fs::create_dir(streams.join(name)).unwrap();
            fs::write(streams.join(name).join("stream.json"), "").unwrap();
        }
        let part = Log::open(streams.join(".journal/1"), Options::new()).unwrap();
        for (kind, name) in [
            ('D', "complete"),
            ('D', "New"),
            ('D', "voided"),
            ('V', "voided"),
        ] {
            let key = format!("{kind}{:016x}{name}", 0);
            part.append(NewRecord::new("").key(&key)).unwrap();
        }
        let homes = created_streams(&Home::directory(EngineKind::Native, server.path())).unwrap();
        let mut paths: Vec<_> = homes.iter().filter_map(|it| it.backend.path()).collect();
        paths.sort();
        assert_eq!(
            paths,
            ["complete", "damaged", "voided"].map(|it| streams.join(it))
        );
    }
}
