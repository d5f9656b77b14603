//! Keeps readers and writers out of a copy until it is complete.

use std::{
    io,
    path::{Path, PathBuf},
    sync::{Mutex, MutexGuard, PoisonError},
};

use super::show;
use crate::{Error, error::BoxedError};

/// The directories of the unfinished copies that this process writes.
static OWNED: Mutex<Vec<PathBuf>> = Mutex::new(Vec::new());

/// Lets this process open the logs of an unfinished copy. [`Unfinished`](crate::Unfinished) already holds a
/// `CopyOwner`, so create one only if you write the marker file yourself.
///
/// Otherwise [`FsBackend`](super::FsBackend) refuses to open a directory that contains the file [`CopyOwner::MARK`], or
/// any log in that directory's `streams` subdirectory.
#[derive(Debug)]
pub struct CopyOwner(PathBuf);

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
        let directory = directory.as_ref().canonicalize()?;
        owned().push(directory.clone());
        Ok(Self(directory))
    }
}

impl Drop for CopyOwner {
    fn drop(&mut self) {
        let mut owned = owned();
        if let Some(at) = owned.iter().position(|it| *it == self.0) {
            owned.swap_remove(at);
        }
    }
}

/// Fails if a log is an unfinished copy, or a stream in one, and this process does not write that copy.
pub(super) fn check_finished(log: &Path) -> Result<(), BoxedError> {
    let is_foreign = |copy: &Path| {
        copy.join(CopyOwner::MARK).exists()
            && !copy.canonicalize().is_ok_and(|it| owned().contains(&it))
    };
    let streams = log.join("..");
    let is_stream = || (streams.canonicalize()).is_ok_and(|it| it.ends_with("streams"));
    if is_foreign(log) || is_foreign(&streams.join("..")) && is_stream() {
        let refusal = io::Error::other(CopyOwner::REFUSAL);
        return Err(Error::io("open", show(log), refusal));
    }
    Ok(())
}

fn owned() -> MutexGuard<'static, Vec<PathBuf>> {
    OWNED.lock().unwrap_or_else(PoisonError::into_inner)
}
