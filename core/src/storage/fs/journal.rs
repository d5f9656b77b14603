//! Keeps other writers out of a server's streams while the server's journal exists.

use std::{
    io,
    path::{Path, PathBuf},
    sync::{Mutex, MutexGuard, PoisonError},
};

/// The `streams` directories whose journal belongs to this process.
static OWNED: Mutex<Vec<PathBuf>> = Mutex::new(Vec::new());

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
        let streams = streams.as_ref().canonicalize()?;
        owned().push(streams.clone());
        Ok(Self(streams))
    }
}

impl Drop for JournalOwner {
    fn drop(&mut self) {
        let mut owned = owned();
        if let Some(at) = owned.iter().position(|it| *it == self.0) {
            owned.swap_remove(at);
        }
    }
}

/// Returns whether a log is a stream whose journal exists and does not belong to this process.
#[cfg(not(target_os = "wasi"))]
pub(super) fn is_foreign_beside(log: &Path) -> bool {
    is_beside(log)
        && !(log.join("..").canonicalize()).is_ok_and(|it| owned().contains(&it))
        // Check again, because the journal's owner may have removed the journal in the meantime.
        && is_beside(log)
}

/// Returns whether a log is a stream whose journal exists.
#[cfg(not(target_os = "wasi"))]
pub(super) fn is_beside(log: &Path) -> bool {
    let streams = log.join("..");
    // A stream that is only in the journal has no `stream.json` yet.
    let is_stream = || {
        log.join("stream.json").exists()
            || streams
                .canonicalize()
                .is_ok_and(|it| it.ends_with("streams"))
    };
    is_in_use(&streams.join(JournalOwner::DIRECTORY)) && is_stream()
}

/// Returns whether a journal has anything in it, or a running server holds its lock.
#[cfg(not(target_os = "wasi"))]
fn is_in_use(journal: &Path) -> bool {
    journal.is_dir() && !super::system::is_empty_and_unlocked(journal)
}

fn owned() -> MutexGuard<'static, Vec<PathBuf>> {
    OWNED.lock().unwrap_or_else(PoisonError::into_inner)
}
