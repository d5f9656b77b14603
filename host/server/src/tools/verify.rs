//! Checks and repairs the metadata files that a server keeps beside its logs, such as `stream.json`. `proglog verify` and
//! `proglog repair` use this.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use percent_encoding::percent_decode_str;
use proglog::{
    Offset, Options,
    embed::{STATE_FILES, StateFile},
    storage::FsBackend,
};
use proglog_engine::home::STREAMS;
use serde::{
    Serialize,
    de::{DeserializeOwned, IgnoredAny},
};

use super::commands::direct::DirectStreams;
use crate::{
    EngineKind, Error, ErrorKind, Home, Mode, Result,
    log::{Observer, intact::sound_records},
    metadata::{config::Config, lost, manifest, summary},
    storage::{
        directory::{Entry, ServerDirectory},
        files, foreign,
        home::{
            CONFIG_FILE, corrected, directory_name,
            disk::{FileSystem, failed},
        },
    },
    tools::{
        backlog::{wait_for_files, wait_for_stream, written_streams},
        commands::offline::accept_end,
        journal,
        strays::Strays,
    },
};

/// A file that cannot be used.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct DamagedFile {
    /// The name of the file in the log's directory. `files` stands for a stream's missing or unreadable files, and
    /// `end` for the end of a log that is shorter than its metadata says.
    pub file: &'static str,
    /// A description of the damage.
    pub reason: String,
    /// A description of what a repair loses.
    pub loses: &'static str,
}

const JOURNAL: &str = "streams/.journal";
/// Stand in [`DamagedFile::file`] for a stream's files that are missing or unreadable, and for the end of its log.
const FILES: &str = "files";
const END: &str = "end";
pub(crate) const DISK: FileSystem = FileSystem(EngineKind::Native);

impl DamagedFile {
    /// Describes the state files among the `names` that the core has found damaged in a log's directory.
    #[must_use]
    pub fn of_state(directory: &Path, names: &[String]) -> Vec<Self> {
        let files = STATE_FILES
            .iter()
            .filter(|it| names.iter().any(|name| name == it.name));
        let describe = |file: &StateFile| {
            let error = home_at(directory).damaged(file.name, &"it is damaged or missing");
            Self::new(file.name, &error, file.loses)
        };
        files.map(describe).collect()
    }

    fn new(file: &'static str, error: &Error, loses: &'static str) -> Self {
        let reason = error.to_string();
        Self {
            file,
            reason,
            loses,
        }
    }
}

/// Returns the directories of a server's streams, sorted, including those whose `stream.json` is damaged, but not
/// the deleted ones that have no records left. First waits until they have all records that the server has acknowledged.
///
/// # Errors
///
/// [`ErrorKind::Io`] if they cannot be listed, and the errors of [`wait_for_stream`].
pub fn stream_directories(server: &Path) -> Result<Vec<PathBuf>> {
    let (directories, unwritten) = written_directories(server, true)?;
    unwritten.into_iter().next().map_or(Ok(directories), Err)
}

/// Like [`stream_directories`], but also succeeds if the server cannot write some streams. Returns an error for each.
/// Leaves out stray logs, except, `for_repair`, those that a repair can turn into streams.
pub fn written_directories(server: &Path, for_repair: bool) -> Result<(Vec<PathBuf>, Vec<Error>)> {
    let (mut directories, mut unwritten) = (Vec::new(), Vec::new());
    if server.join(STREAMS).is_dir() {
        let server = home_at(server);
        let ((homes, errors), strays) = (written_streams(&server)?, Strays::of(&server));
        unwritten.extend(errors.into_values());
        for entry in homes.into_iter().map(|home| Entry { home }) {
            if (for_repair && entry.name().is_some() || !strays.contains(&entry))
                && Config::of_log(&entry.home).map_or(true, |it| it.is_some_and(|it| !it.is_erased))
            {
                directories.extend(entry.path().map(Path::to_owned));
            }
        }
    }
    directories.sort();
    Ok((directories, unwritten))
}

/// Returns whether a log is the one at `/` of a server that has streams.
pub fn has_streams(log: &Home) -> bool {
    let entries = ServerDirectory(log).scan().unwrap_or_default();
    entries.iter().any(|it| it.is_discarded() == Ok(false))
}

/// Returns a warning for each log below `streams/` that is not a stream. Returns none if that directory cannot be read.
pub fn stray_warnings(server: &Path) -> Vec<String> {
    Strays::of(&home_at(server)).warnings().unwrap_or_default()
}

/// Runs `read` on one of the [`stream_directories`] of a server that may be running. Returns `None` if the server
/// removes the stream before `read` is done, because the outcome of `read` is then unreliable.
///
/// # Errors
///
/// Those of `read`. If the stream exists only in the journal so far, also those of [`wait_for_stream`].
pub fn unless_removed<T, E: From<Error>>(
    directory: &Path,
    read: impl FnOnce() -> std::result::Result<T, E>,
) -> std::result::Result<Option<T>, E> {
    // Hold the directory open, so that its inode number cannot be reused.
    let held = match FsBackend::open_read_only(directory) {
        Err(proglog::Error::Io { source, .. }) if source.kind() == io::ErrorKind::NotFound => {
            return Ok(None);
        }
        held => held.map_err(Error::from)?,
    };
    let is_erased =
        || matches!(Config::read_if_whole(&home_at(directory)), Ok(Some(it)) if it.is_erased);
    let is_removed = || is_erased() || matches!(held.is_in_place(), Ok(false));
    // Wait for the files: the stream may have been recreated since the listing.
    let read = wait_for_files(directory)
        .map_err(E::from)
        .and_then(|()| read());
    (!is_removed()).then_some(read).transpose()
}

/// Returns the damaged metadata files in a log's directory. With `is_stream`, these also count as damage: a missing
/// `stream.json` or last store, a file that cannot be read, and a log that is shorter than its metadata says.
///
/// # Errors
///
/// [`ErrorKind::Io`] if the log or a file has a newer format. If the stream exists only in the journal
/// so far, also the errors of [`wait_for_stream`].
pub fn verify(directory: &Path, is_stream: bool) -> Result<Vec<DamagedFile>> {
    FsBackend::check_format(directory)?;
    wait_for_files(directory)?;
    let journal = Observer::new(&directory.join(STREAMS));
    let loses = "the appends that only its missing or unreadable bytes had";
    let mut damaged = Vec::from_iter(
        journal
            .unreadable(directory)
            .map(|it| DamagedFile::new(JOURNAL, &it, loses)),
    );
    let (home, lost) = (
        home_at(directory),
        is_stream.then(|| lost_files(directory)).flatten(),
    );
    for file in files::with(files::COPIED).filter(|it| is_stream || has_file(directory, it.name)) {
        match (file.check)(&home, file.name) {
            Err(error) if error.kind() == ErrorKind::Corrupt => {
                damaged.push(DamagedFile::new(file.name, &error, file.loses));
            }
            Err(_) if lost.is_some() => {}
            checked => checked?,
        }
    }
    if is_stream && lost.is_none() {
        let loses = "the missing records; clients that had them must begin again";
        damaged.extend(lost::lost_end(&DISK, &home).map(|it| DamagedFile::new(END, &it, loses)));
    }
    damaged.extend(lost);
    Ok(damaged)
}

/// Returns a sentence for each log that a snapshot lacks, wholly or in part.
pub fn missing_from_snapshot(directory: &Path) -> Result<Vec<String>> {
    Ok(manifest::lacks(&home_at(directory))?
        .unwrap_or_default()
        .into_values()
        .collect())
}

/// Returns the paths of the streams and files in a snapshot that its manifest does not list, and that a restore skips.
pub fn unlisted_in_snapshot(directory: &Path) -> Result<Vec<String>> {
    Ok(Vec::from_iter(manifest::outdated(&home_at(directory))?))
}

/// Returns whether a log's directory has a metadata file with this name, and not another program's file.
pub fn has_file(directory: &Path, name: &str) -> bool {
    directory.join(name).exists() && !foreign::metadata_files(directory).contains(&name)
}

/// Fails if a directory has other programs' files that a server there would take for its own.
pub fn check_servable(directory: &Path) -> Result<()> {
    foreign::require_none(directory, &foreign::metadata_files(directory))
}

/// Fails if a directory has another program's file that a writer would take for a store.
pub fn check_writable(directory: &Path) -> Result<()> {
    foreign::require_no_store(&DISK, directory)
}

/// Returns whether a file is named like an index, but has no store and belongs to another program.
pub fn is_foreign_index(directory: &Path, name: &str) -> bool {
    foreign::is_index(&DISK, directory, name)
}

/// Returns a sentence for each stream that has vanished from a server's directory, or has lost a file that a stream need not have.
pub fn missing_from_server(directory: &Path) -> Result<Vec<String>> {
    let losses = crate::streams::standalone::catalog::find_losses(&home_at(directory))?;
    Ok(losses.into_iter().map(|it| it.sentence).collect())
}

/// Gives up what [`missing_from_server`] finds. No server may be using the directory.
pub fn accept_losses(directory: &Path) -> Result<()> {
    DirectStreams::open(home_at(directory), Mode::Write)?.close_after(DirectStreams::accept_losses)
}

/// Runs `repair` on a directory. If that is a snapshot, its manifest then has the new files, and still shows what is missing.
pub fn with_manifest<T>(directory: &Path, repair: impl FnOnce() -> T) -> Result<T> {
    manifest::amend(directory, true, repair)
}

/// Returns the damage if a stream lacks its last store, or has a file that cannot be read.
#[must_use]
pub fn lost_files(directory: &Path) -> Option<DamagedFile> {
    let find = || {
        lost::missing_store(&DISK, &home_at(directory))
            .or_else(|| lost::unreadable_file(&DISK, directory, 1))
    };
    // Look twice: a running server may have been replacing the last segment.
    let error = find().and_then(|_| find())?;
    Some(DamagedFile::new(
        FILES,
        &error,
        "any records and metadata in the files that stay missing or unreadable",
    ))
}

/// Mends what [`lost_files`] finds, so that the stream's log can be repaired. Returns whether nothing was lost. No server
/// may be using the directory.
///
/// # Errors
///
/// [`ErrorKind::Io`], for example if a file belongs to another user.
pub fn repair_files(directory: &Path) -> Result<bool> {
    lost::mend_files(&DISK, &home_at(directory), directory)
}

/// Copies a damaged file to `FILE.damaged-N`, and then removes the original. `stream.json` is instead rebuilt from its
/// readable parts, and a journal is emptied into its streams as far as it can be read. No server may be using the directory.
///
/// # Errors
///
/// [`ErrorKind::Io`], and the errors of [`wait_for_stream`].
pub fn repair(directory: &Path, damaged: &DamagedFile) -> Result<()> {
    FsBackend::check_format(directory)?;
    wait_for_stream(directory)?;
    let (home, file) = (home_at(directory), damaged.file);
    match file {
        JOURNAL => return journal::repair(directory),
        FILES => return repair_files(directory).map(drop),
        END => return accept_end(&home),
        _ => {}
    }
    let content = home.backend.read(file)?;
    let mut copies = (1..).map(|n| format!("{file}.damaged-{n}"));
    let copy = copies.find(|it| !directory.join(it).exists());
    if let Some((content, copy)) = content.as_ref().zip(copy) {
        home.backend.write(&copy, content)?;
    }
    if file == CONFIG_FILE {
        let content = content.unwrap_or_default();
        return match corrected::<Config>(&content) {
            Some(sound) => home.backend.write(file, &sound),
            None => salvage(directory, &content)?.write(&home),
        };
    }
    let path = directory.join(file);
    fs::remove_file(&path).map_err(|error| failed("remove", &path, &error))
}

/// Copies the metadata files, damaged or not, from one log directory to another.
///
/// # Errors
///
/// [`ErrorKind::Io`]. If the stream exists only in the journal so far, also the errors of [`wait_for_stream`].
pub fn copy(from: &Path, to: &Path) -> Result<()> {
    wait_for_files(from)?;
    files::with(files::COPIED).try_for_each(|it| home_at(from).copy_file(it.name, &home_at(to)))
}

/// Returns whether the stream in this directory has a summary.
#[must_use]
pub fn has_summary(directory: &Path) -> bool {
    directory.join(summary::FILE).is_file() && has_file(directory, summary::FILE)
}

pub(crate) fn home_at(directory: &Path) -> Home {
    Home::directory(EngineKind::Native, directory)
}

/// Rebuilds a configuration from the readable fields of a damaged file. Omits fields such as expiry and retention,
/// because a wrong value there could make the server remove messages.
fn salvage(directory: &Path, damaged: &[u8]) -> Result<Config> {
    fn member<T: DeserializeOwned>(json: &[u8], name: &str) -> Option<T> {
        let key = format!("\"{name}\":");
        let at = json
            .windows(key.len())
            .position(|it| it == key.as_bytes())?;
        serde_json::Deserializer::from_slice(&json[at + key.len()..])
            .into_iter()
            .next()?
            .ok()
    }
    let path = directory
        .canonicalize()
        .unwrap_or_else(|_| directory.to_owned());
    let encoded = path.file_name().unwrap_or_default().to_string_lossy();
    // Outside `streams/`, as in a copy of one stream, the directory's name need not match the stream's.
    let is_alone = !(path.parent()).is_some_and(|it| it.ends_with(STREAMS));
    let name = member::<String>(damaged, "name")
        .filter(|it| directory_name(it).is_some_and(|it| is_alone || it == encoded));
    let name = name.unwrap_or_else(|| {
        percent_decode_str(&encoded)
            .decode_utf8_lossy()
            .into_owned()
    });
    let content_type = match member::<String>(damaged, "content_type") {
        Some(content_type) => content_type,
        None if has_only_json(directory)? => "application/json".to_owned(),
        None => "application/octet-stream".to_owned(),
    };
    let mut config = Config::new(&name, &content_type);
    config.id = member(damaged, "id").unwrap_or(config.id);
    config.owner = member(damaged, "owner");
    config.fork = member(damaged, "fork");
    config.own_start = member(damaged, "own_start");
    config.is_deleted = member(damaged, "is_deleted").unwrap_or_default();
    config.is_erased = member(damaged, "is_erased").unwrap_or_default();
    config.was_repaired = true;
    Ok(config)
}

fn has_only_json(directory: &Path) -> Result<bool> {
    let (log, mut is_json) = (
        home_at(directory).open(Mode::Read, Options::new().as_stored())?,
        None,
    );
    sound_records(&*log, Offset(0)..Offset(u64::MAX), |record| {
        if !record.value().is_empty() && is_json != Some(false) {
            is_json = Some(serde_json::from_slice::<IgnoredAny>(record.value()).is_ok());
        }
    })?;
    Ok(is_json == Some(true))
}
