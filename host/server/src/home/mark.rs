//! The marker file of an unfinished copy, in any home: see [`CopyOwner`].

use proglog::CopyOwner;

use super::{Home, disk::failed};
use crate::{Error, ErrorKind, Result};

impl Home {
    /// Checks that this home is not an unfinished copy. Opening a log in a directory checks that too.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Io`] if the copy is unfinished; any error from reading the home.
    pub fn check_finished(&self) -> Result<()> {
        let message = || format!("could not open {self}: {}", CopyOwner::REFUSAL);
        (self.mark()?).map_or(Ok(()), |_| Err(Error::new(ErrorKind::Io, message())))
    }

    /// Returns the content of the mark.
    pub(crate) fn mark(&self) -> Result<Option<Vec<u8>>> {
        self.backend.read(CopyOwner::MARK)
    }

    /// Marks the home as an unfinished copy, durably. Creates its directory if that is missing. The name of the `writer`
    /// keeps other kinds of copies from continuing or removing this one.
    pub(crate) fn set_mark(&self, writer: &str) -> Result<()> {
        if let Some((disk, path)) = self.disk.as_ref().zip(self.backend.path()) {
            let path = std::path::absolute(path).unwrap_or_else(|_| path.to_owned());
            let missing = path
                .ancestors()
                .take_while(|it| disk.identity(it).is_none());
            let parents: Vec<_> = missing.filter_map(|it| it.parent()).collect();
            (disk.create_directory(&path))
                .and_then(|()| parents.iter().try_for_each(|it| disk.sync_directory(it)))
                .map_err(|error| failed("create", &path, &error))?;
        }
        self.backend.write(CopyOwner::MARK, writer.as_bytes())
    }

    /// Removes the mark durably. All files of the copy must be durable.
    pub(crate) fn remove_mark(&self) -> Result<()> {
        self.backend.remove(CopyOwner::MARK)
    }

    /// Lets this process open the logs of a marked directory, until the result is dropped.
    pub(crate) fn admit(&self) -> Option<CopyOwner> {
        // Ignore errors: opening a log reports them.
        CopyOwner::new(self.backend.path()?).ok()
    }
}
