//! Where a log is kept: in a directory, or on NATS.

mod directory;

use std::{fmt, path::Path, sync::Arc};

use proglog::{Frame, Options};
use serde::{Serialize, de::DeserializeOwned};

use crate::{Engine, Error, ErrorKind, Mode, Result};

/// The name below which a server's streams are kept.
pub(crate) const STREAMS: &str = "streams";
/// The file that makes a log a stream.
pub(crate) const CONFIG_FILE: &str = "stream.json";

/// Takes the lines that an engine has for the operator.
pub(crate) type Tell = Box<dyn Fn(&str) + Send + Sync>;

/// The place of a log, and of what a server keeps beside it: the positions of readers, and its streams.
#[derive(Clone)]
pub struct Home {
    pub(crate) keeper: Arc<dyn Keeper>,
}

/// A kind of home.
pub(crate) trait Keeper: fmt::Display + Send + Sync {
    fn open(&self, mode: Mode, options: Options, tell: Tell) -> Result<Box<dyn Engine>>;
    /// Returns the directory, if the log is in one.
    fn path(&self) -> Option<&Path> {
        None
    }
    /// Makes this process the server of the home. A directory needs nothing but the lock of its log.
    fn take_over(&self) -> Result<()> {
        Ok(())
    }
    /// Fails if another server has taken over since.
    fn check_in_charge(&self) -> Result<()> {
        Ok(())
    }
    /// Fails if these frames are too large to be appended here in one call.
    fn check_fit(&self, _frames: &[Frame]) -> Result<()> {
        Ok(())
    }
    /// Reads a small file beside the log, if it exists.
    fn read(&self, file: &str) -> Result<Option<Vec<u8>>>;
    /// Replaces a small file durably. After a crash it has either the old content or the new one.
    fn write(&self, file: &str, content: &[u8]) -> Result<()>;
    /// Returns the home of a stream, given its encoded name.
    fn stream(&self, name: &str) -> Home;
    /// Returns the homes of all streams, including discarded ones.
    fn streams(&self) -> Result<Vec<Home>>;
    /// Returns whether this is a stream that was removed, or begun and never finished.
    fn is_discarded(&self) -> Result<bool>;
    /// Returns the home in which to build the stream with this id. Write its [`CONFIG_FILE`] last, then call
    /// [`Keeper::finish`]. After a crash the stream is either complete or discarded.
    fn begin(&self, id: u64) -> Result<Home>;
    fn finish(&self, id: u64) -> Result<()>;
    /// Removes the stream with this id. Returns the home of its remains, if there are any.
    fn discard(&self, id: u64) -> Result<Option<Home>>;
    /// Deletes the remains of a discarded stream.
    fn delete(&self) -> Result<()>;
}

impl Home {
    pub(crate) fn of(keeper: impl Keeper + 'static) -> Self {
        let keeper = Arc::new(keeper);
        Self { keeper }
    }

    /// Opens the log. [`Mode::Write`] creates it if it is missing.
    ///
    /// # Errors
    ///
    /// Those of [`open`](crate::open). On NATS also [`ErrorKind::NotFound`], [`ErrorKind::Unavailable`], and
    /// [`ErrorKind::Unsupported`] if its settings would break a promise.
    pub fn open(&self, mode: Mode, options: Options) -> Result<Box<dyn Engine>> {
        self.open_telling(mode, options, |_| ())
    }

    /// Opens the log, and reports its outages like [`open_telling`](crate::open_telling).
    ///
    /// # Errors
    ///
    /// Those of [`Home::open`].
    pub fn open_telling(
        &self,
        mode: Mode,
        options: Options,
        tell: impl Fn(&str) + Send + Sync + 'static,
    ) -> Result<Box<dyn Engine>> {
        self.keeper.open(mode, options, Box::new(tell))
    }

    pub(crate) fn read_json<T: DeserializeOwned>(&self, file: &str) -> Result<Option<T>> {
        let parsed = self
            .keeper
            .read(file)?
            .map(|it| serde_json::from_slice(&it));
        parsed
            .transpose()
            .map_err(|error| self.invalid(file, &error))
    }

    pub(crate) fn write_json(&self, file: &str, content: &impl Serialize) -> Result<()> {
        let json = serde_json::to_vec(content).map_err(|error| self.invalid(file, &error))?;
        self.keeper.write(file, &json)
    }

    pub(crate) fn invalid(&self, file: &str, why: &dyn fmt::Display) -> Error {
        Error::new(ErrorKind::Io, format!("{file} in {self} is invalid: {why}"))
    }
}

impl fmt::Display for Home {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.keeper.fmt(f)
    }
}

impl fmt::Debug for Home {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.keeper.fmt(f)
    }
}
