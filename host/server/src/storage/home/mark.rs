//! The marker files for which a home is refused: that of an unfinished copy (see [`CopyOwner`]), and that of a newer format.

use proglog::{embed::CopyOwner, storage::FsBackend};

use super::Home;
use crate::{Error, ErrorKind, Result};

impl Home {
    /// Checks that this home is not an unfinished copy, and has no newer format. Opening a log in a directory checks
    /// that too.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Io`] if the copy is unfinished or has a newer format; any error from reading the home.
    pub fn check_finished(&self) -> Result<()> {
        self.check_format()?;
        let message = || format!("could not open {self}: {}", CopyOwner::REFUSAL);
        (self.mark()?).map_or(Ok(()), |_| Err(Error::new(ErrorKind::Io, message())))
    }

    /// Fails if this is the directory of a log with a newer format. Call it before judging or changing the log's files
    /// without opening it: they may look damaged or missing.
    pub(crate) fn check_format(&self) -> Result<()> {
        let path = self.backend.path();
        Ok(path.map_or(Ok(()), FsBackend::check_format)?)
    }

    /// Returns the content of the marker file, if it exists.
    pub(crate) fn mark(&self) -> Result<Option<Vec<u8>>> {
        self.backend.read(CopyOwner::MARK)
    }

    /// Durably marks the home as an unfinished copy, and creates its directory if missing. `writer` names the kind of
    /// copy, so that other kinds do not resume or remove it.
    pub(crate) fn set_mark(&self, writer: &str) -> Result<()> {
        if let Some((disk, path)) = self.locate(self) {
            disk.create_root(path)?;
        }
        self.backend.write(CopyOwner::MARK, writer.as_bytes())
    }

    /// Durably removes the marker file. Sync all files of the copy first.
    pub(crate) fn remove_mark(&self) -> Result<()> {
        self.backend.remove(CopyOwner::MARK)
    }

    /// Lets this process open the logs of an unfinished copy, until the result is dropped.
    pub(crate) fn admit(&self) -> Option<CopyOwner> {
        // Ignore errors: opening a log reports them.
        CopyOwner::new(self.backend.path()?).ok()
    }
}
