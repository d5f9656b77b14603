//! Copies the directory of a log, a stream or a server, with all that a restore needs.
//!
//! `capture` selects the streams, and `log` reads each of them. Both serve the two outputs, `directory` and `archive`.

pub(crate) mod archive;
mod capture;
mod directory;
mod held;
mod log;
mod room;
mod times;

use std::{
    path::{Path, PathBuf},
    sync::Arc,
};

use proglog::{CopyOwner, Offset, Options, Unfinished};

pub use self::capture::CopiedStreams;
use self::{capture::Capture, room::Room, times::Times};
pub(crate) use self::{
    directory::DirectoryWriter,
    log::{Source, readers_moved_back},
    room::{can_link, space_of},
};
use crate::{
    Error, ErrorKind, Home, Mode, Result,
    log::READERS_FILE,
    storage::{directory::ServerDirectory, files},
    tools::backlog::check_server,
};

/// The content of the file that marks a copy as unfinished, if the destination already had files.
const MARK: &str = "snapshot\n";

/// Copies the directory of a log, a stream or a server to a missing or empty directory. The source may be in use. Each
/// log is a point-in-time copy with its metadata, and has all records acknowledged before this call. On return, the
/// copy is durable and can replace the original. Until then it is marked as [`Unfinished`].
///
/// # Errors
///
/// Those of [`DirectoryCopy::begin`], [`DirectoryCopy::copy_log`] and [`DirectoryCopy::copy_streams`].
///
/// # Example
///
/// ```
/// # mod proglog_host { pub use {proglog_engine::*, proglog_server::*}; }
/// # let root = tempfile::tempdir()?;
/// # let (server, backup) = (root.path().join("data"), root.path().join("backup"));
/// # proglog::Log::open(&server, proglog::Options::new())?.close()?;
/// let copied = proglog_host::snapshot(&server, &backup)?;
/// assert!(copied.damaged.is_empty());
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
pub fn snapshot(from: &Path, to: &Path) -> Result<CopiedStreams> {
    let mut copy = DirectoryCopy::begin(from, to)?;
    copy.add_manifest();
    copy.copy_log()?;
    let copied = copy.copy_streams(&|_, _| ())?;
    copy.finish().map(|()| copied)
}

/// Copies all streams from a server's directory to `copy`, which must have no streams. [`snapshot`] also copies the log
/// at `/`. Returns the number of streams copied.
///
/// # Errors
///
/// [`ErrorKind::InvalidArgument`] if `copy` has streams. Those of [`DirectoryCopy::copy_streams`]; `copy` then stays
/// marked as unfinished. [`ErrorKind::Corrupt`] if the copy is whole, but has a damaged stream.
pub fn snapshot_streams(server: &Path, copy: &Path) -> Result<u64> {
    check_server(server)?;
    let mut copy = DirectoryCopy::within(Source::at(server), copy)?;
    // Skip `positions.json`: the caller copied the log earlier, so the positions may now be beyond the copy's end.
    let (from, to) = (&copy.capture.source.home, copy.home());
    let copied = files::with(files::COPIED);
    for file in copied.filter(|it| it.is(files::OF_SERVER) || it.name == READERS_FILE) {
        from.copy_file(file.name, &to)?;
    }
    let copied = copy.copy_streams(&|_, _| ())?;
    copy.finish()?;
    (copied.damaged.into_iter().next()).map_or(Ok(copied.streams), Err)
}

/// The steps of a [`snapshot`], for a program that shows its progress, or changes the copy before it is finished.
pub struct DirectoryCopy {
    capture: Capture,
    writer: Box<DirectoryWriter>,
    to: PathBuf,
    /// `None` if the directory already had files. Such a directory is never removed on error.
    unfinished: Option<Unfinished>,
    _admission: Option<CopyOwner>,
    lacks_streams: bool,
}

impl DirectoryCopy {
    /// Begins copying `from`, like [`Unfinished::begin`]. Dropping the returned value removes the copy.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::InvalidArgument`] if the destination is refused; the errors of [`wait_for_stream`](crate::journal::wait_for_stream).
    pub fn begin(from: &Path, to: &Path) -> Result<Self> {
        let capture = Capture::begin(from)?;
        files::remove_lone_marker(to);
        let unfinished = Unfinished::begin(from, to)?;
        let to = unfinished.path().to_owned();
        Ok(Self::new(capture, to, Some(unfinished)))
    }

    /// Begins a copy in a directory that may have files.
    pub(crate) fn within(from: Source, to: &Path) -> Result<Self> {
        let home = Home::on_disk(Arc::clone(&from.disk), to.to_owned());
        from.home.check_format()?;
        ServerDirectory(&home).check_formats(None)?;
        let (mark, streams) = (home.mark()?, ServerDirectory(&home).scan()?);
        let identity = |path| from.disk.identity(path);
        let is_own = identity(to).is_some_and(|it| Some(it) == identity(&from.path));
        if is_own || mark.as_deref() != Some(MARK.as_bytes()) && !streams.is_empty() {
            let message = format!("{home} has streams; give a directory without any");
            return Err(Error::new(ErrorKind::InvalidArgument, message));
        }
        if mark.is_none() {
            home.set_mark(MARK)?;
        }
        // Delete the streams of an interrupted attempt: some may no longer exist in the source.
        streams.iter().try_for_each(|it| it.home.backend.delete())?;
        Ok(Self::new(Capture::new(from), to.to_owned(), None))
    }

    fn new(capture: Capture, to: PathBuf, unfinished: Option<Unfinished>) -> Self {
        let home = Home::on_disk(Arc::clone(&capture.source.disk), to.clone());
        let mut writer = Box::<DirectoryWriter>::default();
        writer.room = Room::beside(&capture.source.home, &home);
        writer.has_manifest = capture.manifest.is_some();
        Self {
            _admission: unfinished.is_none().then(|| home.admit()).flatten(),
            capture,
            writer,
            to,
            unfinished,
            lacks_streams: false,
        }
    }

    /// Lets the copy finish without the streams whose newest changes a running server cannot write to their files.
    /// [`CopiedStreams::damaged`] then has an error for each.
    pub fn leave_out_unwritten(&mut self) {
        self.capture.skips_unwritten = true;
    }

    /// Gives the copy a manifest, by which a restore recognizes missing parts.
    #[doc(hidden)]
    pub fn add_manifest(&mut self) {
        self.capture.add_manifest();
        self.writer.has_manifest = true;
    }

    /// Returns the copy's current path, which may be temporary.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.to
    }

    /// Copies the directory's own log and its metadata files, durably.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Io`], also if the copy would use the disk reserve of the source's server; [`ErrorKind::Conflict`] if
    /// a stream is truncated or summarized during every attempt.
    pub fn copy_log(&mut self) -> Result<()> {
        self.writer.copy_log(&self.capture.source, &self.to)
    }

    /// Copies only the metadata files, durably, for a log that the caller has written to [`DirectoryCopy::path`].
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Io`].
    pub fn copy_metadata(&mut self) -> Result<()> {
        let end = match self.home().open(Mode::Read, Options::new().as_stored()) {
            Err(error) if error.kind() == ErrorKind::InvalidArgument => Offset(0),
            log => log?.next_offset()?,
        };
        let from = &self.capture.source;
        let metadata = from.metadata(Times::default())?;
        let mut out = self.writer.log(from, &self.to, true);
        from.complete(&mut out, metadata, end).map(drop)
    }

    /// Copies a server's streams durably. First waits until the records in its [journal](crate::journal) reach the
    /// streams' files. Calls `progress(done, total)` after each stream.
    ///
    /// # Errors
    ///
    /// Those of [`wait_for_stream`](crate::journal::wait_for_stream) and [`DirectoryCopy::copy_log`]. If some streams fail for another reason than
    /// [damage](CopiedStreams::damaged), the others are still copied, and the destination stays marked as unfinished.
    pub fn copy_streams(&mut self, progress: &(dyn Fn(u64, u64) + Sync)) -> Result<CopiedStreams> {
        self.lacks_streams = true;
        let (copied, failures) = self.capture.streams(|capture, streams| {
            self.writer
                .copy_streams(&capture.source, streams, &self.to, progress)
        })?;
        let Some(first) = failures.first() else {
            self.lacks_streams = false;
            return Ok(copied);
        };
        self.write_manifest()?;
        self.move_to_destination()?;
        self.unfinished
            .take()
            .into_iter()
            .for_each(Unfinished::keep);
        let message = format!(
            "{first}; the copy lacks {} of the streams, so it is refused unless you remove {}",
            failures.len(),
            self.to.join(CopyOwner::MARK).display()
        );
        Err(Error::new(first.kind(), message))
    }

    /// Moves the copy to its final path. Other processes cannot open it until [`DirectoryCopy::finish`].
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Io`].
    pub fn move_to_destination(&mut self) -> Result<()> {
        if let Some(unfinished) = &mut self.unfinished {
            unfinished.move_to_destination()?;
            unfinished.path().clone_into(&mut self.to);
        }
        Ok(())
    }

    /// Durably marks the copy as finished, so that other programs can open it.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Io`]; [`ErrorKind::InvalidArgument`] after [`DirectoryCopy::copy_streams`] has failed.
    pub fn finish(self) -> Result<()> {
        if self.lacks_streams {
            let message = format!("{} lacks streams; copy it again", self.to.display());
            return Err(Error::new(ErrorKind::InvalidArgument, message));
        }
        self.write_manifest()?;
        match self.unfinished {
            Some(unfinished) => Ok(unfinished.finish()?),
            // Leave a mark with other content in place: the caller has set it.
            None if self.home().mark()?.as_deref() != Some(MARK.as_bytes()) => Ok(()),
            None => self.home().remove_mark(),
        }
    }

    /// Lists the files as they are now, because the caller may have changed the copy.
    fn write_manifest(&self) -> Result<()> {
        (self.capture.manifest.clone()).map_or(Ok(()), |it| it.write_to(&self.home()))
    }

    fn home(&self) -> Home {
        Home::on_disk(Arc::clone(&self.capture.source.disk), self.to.clone())
    }
}
