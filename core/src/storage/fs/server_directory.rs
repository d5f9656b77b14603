//! All that the core knows about a server's directory, and about unfinished copies.
//!
//! ```text
//! proglog.unfinished          marks an unfinished copy, which only its owner may open
//! streams/.journal/           may hold the streams' newest records, so only its owner may write to them
//! streams/.journal/wanted     asks the owner to remove the journal
//! streams/NAME/stream.json    marks the log in NAME as a stream
//! ```
//!
//! Under WASI a log's parent directories are out of reach, so the host makes these checks.

use std::{
    io,
    path::{Path, PathBuf},
    sync::{Mutex, MutexGuard, PoisonError},
};

use super::system::uninterrupted;
#[cfg(not(target_os = "wasi"))]
use super::system::{exists, is_dir};
#[cfg(not(target_os = "wasi"))]
use crate::{Error, error::BoxedError};

/// Names that a copy of a server's directory can contain besides a log's files, each with an optional `.suffix`.
#[cfg(not(target_os = "wasi"))]
pub(crate) const COPIED: [&str; 8] = [
    "streams",
    "stream.json",
    "state.json",
    "summary",
    "readers.json",
    "positions.json",
    "clock.json",
    "expired.json",
];

/// The `streams` directories whose journal belongs to this process.
static JOURNALS: Owned = Owned(Mutex::new(Vec::new()));
/// The directories of the unfinished copies that this process writes.
#[cfg(not(target_os = "wasi"))]
static COPIES: Owned = Owned(Mutex::new(Vec::new()));

/// Lets this process write to a server's streams although their journal exists. Only a server needs this.
///
/// A stream's newest records may exist only in the journal, so another writer would reuse their offsets.
/// [`DirectoryLock::acquire`](super::DirectoryLock::acquire) therefore refuses a directory that has a
/// [`JournalOwner::DIRECTORY`] as a sibling, and either contains a `stream.json` or is in a directory named `streams`.
#[derive(Debug)]
pub struct JournalOwner(PathBuf);

impl JournalOwner {
    /// The name of the journal, in the directory that holds the streams.
    pub const DIRECTORY: &str = ".journal";

    /// Lets this process write to the logs in the directory `streams`, until the result is dropped.
    ///
    /// # Errors
    ///
    /// The directory cannot be found.
    pub fn new(streams: impl AsRef<Path>) -> io::Result<Self> {
        JOURNALS.add(streams.as_ref()).map(Self)
    }
}

impl Drop for JournalOwner {
    fn drop(&mut self) {
        JOURNALS.remove(&self.0);
    }
}

/// Lets this process open the logs of an unfinished copy. [`Unfinished`](crate::embed::Unfinished) already holds a
/// `CopyOwner`, so create one only if you write the marker file yourself.
///
/// Otherwise [`FsBackend`](super::FsBackend) refuses to open a directory that contains the file [`CopyOwner::MARK`], or
/// any log in that directory's `streams` subdirectory.
#[cfg(not(target_os = "wasi"))]
#[derive(Debug)]
pub struct CopyOwner(PathBuf);

#[cfg(not(target_os = "wasi"))]
impl CopyOwner {
    /// The name of the file that marks a copy as unfinished. It must be durable before the copy's first file is created,
    /// and be removed only when all of them are durable.
    pub const MARK: &str = "proglog.unfinished";
    /// Why a marked copy is refused, and what to do.
    pub const REFUSAL: &str =
        "it is an unfinished copy; wait for the command that writes it, or run that command again";

    /// Lets this process open the copy in `directory`, until the result is dropped.
    ///
    /// # Errors
    ///
    /// The directory cannot be found.
    pub fn new(directory: impl AsRef<Path>) -> io::Result<Self> {
        COPIES.add(directory.as_ref()).map(Self)
    }
}

#[cfg(not(target_os = "wasi"))]
impl Drop for CopyOwner {
    fn drop(&mut self) {
        COPIES.remove(&self.0);
    }
}

/// Returns whether a log is a stream whose journal exists and does not belong to this process.
#[cfg(not(target_os = "wasi"))]
pub(crate) fn has_foreign_journal(log: &Path) -> bool {
    // Check twice, because the journal's owner may have removed the journal in the meantime.
    has_journal(log) && !JOURNALS.contains(&log.join("..")) && has_journal(log)
}

/// Asks a stream's running server to remove its journal, and waits briefly for that. A busy server ignores the request.
/// The caller must not hold the log's lock, which the server may need.
#[cfg(not(target_family = "wasm"))]
pub(super) fn wait_for_journal(log: &Path) {
    use std::time::{Duration, Instant};

    const WAIT_MAX: Duration = Duration::from_secs(3);
    const POLL_EVERY: Duration = Duration::from_millis(20);

    let journal = log.join("..").join(JournalOwner::DIRECTORY);
    let (request, began) = (journal.join("wanted"), Instant::now());
    let is_running = || {
        matches!(
            super::DirectoryLock::acquire(&journal),
            Err(Error::Locked { .. })
        )
    };
    while has_foreign_journal(log) {
        if began.elapsed() > WAIT_MAX {
            // Ignore errors: the request goes with the journal. Any other waiting writer asks again.
            let _ = uninterrupted(|| std::fs::remove_file(&request));
            return;
        }
        let is_asked = exists(&request)
            || is_running()
                && (super::FsBackend::create_file(&request, 0o666).is_ok() || exists(&request));
        if !is_asked {
            return;
        }
        std::thread::sleep(POLL_EVERY);
    }
}

/// Returns whether a log is a stream whose journal has anything in it, or is locked by a running server.
#[cfg(not(target_os = "wasi"))]
pub(super) fn has_journal(log: &Path) -> bool {
    let journal = log.join("..").join(JournalOwner::DIRECTORY);
    // A stream that is only in the journal has no `stream.json` yet.
    let is_stream = || exists(&log.join("stream.json")) || is_in_streams(log);
    is_dir(&journal) && !super::system::is_empty_and_unlocked(&journal) && is_stream()
}

/// Fails if a log is an unfinished copy, or a stream in one, and this process does not write that copy.
#[cfg(not(target_os = "wasi"))]
pub(super) fn check_finished(log: &Path) -> Result<(), BoxedError> {
    let is_foreign = |copy: &Path| exists(&copy.join(CopyOwner::MARK)) && !COPIES.contains(copy);
    if is_foreign(log) || is_foreign(&log.join("..").join("..")) && is_in_streams(log) {
        let refusal = io::Error::other(CopyOwner::REFUSAL);
        return Err(Error::io("open", super::show(log), refusal));
    }
    Ok(())
}

/// Returns whether `directory` is an unfinished copy, or a stream in one, whoever writes that copy.
#[cfg(not(target_os = "wasi"))]
pub(crate) fn is_in_unfinished_copy(directory: &Path) -> bool {
    // `streams` may be a symbolic link, out of which `..` does not lead back.
    let above = directory.ancestors().nth(2).unwrap_or(directory);
    let marks = [directory, above, &directory.join("../..")].map(|it| it.join(CopyOwner::MARK));
    marks.iter().any(|it| exists(it))
}

#[cfg(not(target_os = "wasi"))]
fn is_in_streams(log: &Path) -> bool {
    uninterrupted(|| log.join("..").canonicalize()).is_ok_and(|it| it.ends_with("streams"))
}

/// The canonical paths of directories that this process owns, once for each owner.
struct Owned(Mutex<Vec<PathBuf>>);

impl Owned {
    fn add(&self, directory: &Path) -> io::Result<PathBuf> {
        let canonical = uninterrupted(|| directory.canonicalize())?;
        self.paths().push(canonical.clone());
        Ok(canonical)
    }

    fn remove(&self, canonical: &Path) {
        let mut paths = self.paths();
        if let Some(at) = paths.iter().position(|it| it == canonical) {
            paths.swap_remove(at);
        }
    }

    #[cfg(not(target_os = "wasi"))]
    fn contains(&self, directory: &Path) -> bool {
        uninterrupted(|| directory.canonicalize()).is_ok_and(|it| self.paths().contains(&it))
    }

    fn paths(&self) -> MutexGuard<'_, Vec<PathBuf>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
