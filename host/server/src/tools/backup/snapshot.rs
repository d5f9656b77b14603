//! Copies the directory of a log, a stream or a server, with all that a restore needs.
//!
//! `capture` selects the streams, and `log` reads each of them. Both serve the two outputs, `directory` and `archive`.

pub(crate) mod archive;
mod capture;
mod directory;
mod log;
mod room;
mod times;

use std::{
    path::{Path, PathBuf},
    sync::Arc,
};

use proglog::{
    Offset, Options,
    embed::{CopyOwner, Unfinished},
};

pub use self::capture::CopiedStreams;
use self::{capture::Capture, room::Room, times::Times};
pub(crate) use self::{
    directory::DirectoryWriter,
    log::{Source, readers_moved_back},
    room::{can_link, space_of},
};
use crate::{Error, ErrorKind, Home, Mode, Result, storage::files};

/// Copies the directory of a log, a stream or a server to a missing or empty directory. The source may be in use. Each
/// log is a point-in-time copy with its metadata, and has all records acknowledged before it began. Once finished,
/// the copy is durable and can replace the original. Until then it is marked as [`Unfinished`].
pub struct DirectoryCopy {
    capture: Capture,
    writer: Box<DirectoryWriter>,
    to: PathBuf,
    /// `None` on a simulated disk, and once an incomplete copy is kept.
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

    /// Begins a copy in an empty directory of a simulated disk.
    #[cfg(test)]
    pub(crate) fn within(from: Source, to: &Path) -> Result<Self> {
        Home::on_disk(Arc::clone(&from.disk), to.to_owned()).set_mark("snapshot\n")?;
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
        self.capture.damage = self.writer.copy_log(&self.capture.source, &self.to)?;
        Ok(())
    }

    /// Copies only the state and metadata files, durably, for a log that the caller has written to [`DirectoryCopy::path`].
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
        Unfinished::copy_state(&from.path, &self.to, end)?;
        from.complete(&mut out, metadata, end)?;
        self.capture.damage = from.damaged_state(&out);
        Ok(())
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
