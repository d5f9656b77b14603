//! Copies the directory of a log, a stream or a server, with all that a restore needs.
//!
//! The copy is marked as unfinished until it is durable, so its files can be written in any order and share one sync.

pub(crate) mod archive;
mod held;
pub(in crate::streams) mod log;
mod room;
mod times;

use std::{
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::SeqCst},
    },
};

use proglog::{CopyOwner, Offset, Options, Unfinished};
use proglog_engine::home::STREAMS;

pub(crate) use self::room::{can_link, space_freed_by, space_of};
pub(crate) use self::{held::OUTBOX_FILE, log::readers_moved_back};
use self::{
    log::{Full, LogCopy, Metadata, Target},
    room::Room,
};
use super::backlog::{check_server, wait_for_stream, written_streams};
use crate::{
    EngineKind, Error, ErrorKind, Home, Mode, Result, blocking,
    home::{
        CONFIG_FILE, SharedStores, directory_name,
        disk::{Disk, FileSystem, failed},
    },
    reserve::Space,
    served::READERS_FILE,
    streams::{
        METADATA_FILES, clock,
        metadata::{
            lost,
            manifest::{self, Lacks, Snapshot},
        },
        sole::{catalog::find_losses, removal::files::complete_trace},
    },
};

/// Up to this many streams are synced one by one. A sync of the whole file system would wait for other programs too.
pub(crate) const SYNCED_SINGLY_MAX: usize = if cfg!(test) { 1 } else { 8 };
/// The number of copying threads when streams share one sync, and when each stream syncs separately.
const THREADS_SHARING: usize = 4;
const THREADS_SYNCING: usize = 32;
/// What the copy of a small stream takes.
const STREAM_SPACE: Space = Space {
    bytes: 16 << 10,
    inodes: 5,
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
    let disk = Arc::new(FileSystem(EngineKind::Native));
    let mut copy = DirectoryCopy::within(disk, server, copy)?;
    // Skip `positions.json`: the caller copied the log earlier, so the positions may now be beyond the copy's end.
    let (from, to) = (copy.home(&copy.from), copy.home(&copy.to));
    for file in (METADATA_FILES.iter()).filter(|it| it.is_of_server || it.name == READERS_FILE) {
        from.copy_file(file.name, &to)?;
    }
    let copied = copy.copy_streams(&|_, _| ())?;
    copy.finish()?;
    (copied.damaged.into_iter().next()).map_or(Ok(copied.streams), Err)
}

/// The steps of a [`snapshot`], for a program that shows its progress, or changes the copy before it is finished.
pub struct DirectoryCopy {
    disk: Arc<dyn Disk>,
    from: PathBuf,
    to: PathBuf,
    /// `None` if the directory already had files. Such a directory is never removed on error.
    unfinished: Option<Unfinished>,
    _admission: Option<CopyOwner>,
    lacks_streams: bool,
    may_lack_unwritten: bool,
    /// Set if the copy gets a manifest. Has what the source lacks, if that is a snapshot too.
    lacked: Option<Lacks>,
    shared: Box<SharedStores>,
    /// Set if the copy is on the disk of the source's server.
    room: Option<Box<Room>>,
}

/// The result of [`DirectoryCopy::copy_streams`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct CopiedStreams {
    /// The number of streams in the copy.
    pub streams: u64,
    /// An error for each stream that has a damaged, missing or unreadable file. These streams are copied as far as they can
    /// be read, without repair.
    pub damaged: Vec<Error>,
}

impl DirectoryCopy {
    /// Begins copying `from`, like [`Unfinished::begin`]. Dropping the returned value removes the copy.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::InvalidArgument`] if the destination is refused; the errors of [`wait_for_stream`].
    pub fn begin(from: &Path, to: &Path) -> Result<Self> {
        check_server(from)?;
        wait_for_stream(from)?;
        let unfinished = Unfinished::begin(from, to)?;
        let [source, copy] =
            [from, unfinished.path()].map(|it| Home::directory(EngineKind::Native, it));
        Ok(Self {
            room: Room::beside(&source, &copy).map(Box::new),
            shared: Box::default(),
            disk: Arc::new(FileSystem(EngineKind::Native)),
            from: proglog::FsBackend::anchored(from),
            to: unfinished.path().to_owned(),
            unfinished: Some(unfinished),
            lacked: manifest::lacks(&source)?
                .filter(|it| !it.is_empty() || !from.join(CONFIG_FILE).exists()),
            _admission: None,
            lacks_streams: false,
            may_lack_unwritten: false,
        })
    }

    /// Begins a copy in a directory that may have files.
    pub(crate) fn within(disk: Arc<dyn Disk>, from: &Path, to: &Path) -> Result<Self> {
        let home = Home::on_disk(Arc::clone(&disk), to.to_owned());
        let mark = home.mark()?;
        let is_own = disk
            .identity(to)
            .is_some_and(|it| Some(it) == disk.identity(from));
        if is_own || mark.as_deref() != Some(MARK.as_bytes()) && !home.streams()?.is_empty() {
            let message = format!("{home} has streams; give a directory without any");
            return Err(Error::new(ErrorKind::InvalidArgument, message));
        }
        if mark.is_none() {
            home.set_mark(MARK)?;
        }
        // Delete the streams of an interrupted attempt: some may no longer exist in the source.
        (home.streams()?.iter()).try_for_each(|it| it.backend.delete())?;
        Ok(Self {
            disk: Arc::clone(&disk),
            from: from.to_owned(),
            to: to.to_owned(),
            unfinished: None,
            lacked: None,
            _admission: home.admit(),
            room: Room::beside(&Home::on_disk(Arc::clone(&disk), from.to_owned()), &home)
                .map(Box::new),
            shared: Box::default(),
            lacks_streams: false,
            may_lack_unwritten: false,
        })
    }

    /// Lets the copy finish without the streams whose newest changes a running server cannot write to their files.
    /// [`CopiedStreams::damaged`] then has an error for each.
    pub fn leave_out_unwritten(&mut self) {
        self.may_lack_unwritten = true;
    }

    /// Gives the copy of a server a manifest, by which a restore recognizes missing parts.
    #[doc(hidden)]
    pub fn add_manifest(&mut self) {
        if [STREAMS, clock::FILE]
            .iter()
            .any(|it| self.disk.identity(&self.from.join(it)).is_some())
        {
            self.lacked.get_or_insert_default();
        }
    }

    fn write_manifest(&self) -> Result<()> {
        let home = self.home(&self.to);
        (Snapshot::at(&home).zip(self.lacked.clone()))
            .map_or(Ok(()), |(it, lacked)| it.write_manifest(lacked))
    }

    /// Lets the copy use the reserve of the source's server. A restore must work on a disk that is nearly full.
    pub(crate) fn without_reserve(mut self) -> Self {
        self.room = None;
        self
    }

    /// Copies one stream durably, to a new directory among the streams of an unfinished copy.
    pub(crate) fn copy_stream(disk: Arc<dyn Disk>, from: &Path, to: &Path) -> Result<()> {
        let copy = LogCopy {
            disk: &*disk,
            home: Home::on_disk(Arc::clone(&disk), from.to_owned()),
            from,
            to: Target::Directory(to.to_owned()),
            syncs: true,
            has_sign: false,
            full: &Full::new(),
            shared: &SharedStores::default(),
            room: None,
        };
        let gone = || {
            Error::new(
                ErrorKind::NotFound,
                format!("{} was removed", from.display()),
            )
        };
        copy.copy_stream()?.ok_or_else(gone).map(drop)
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
        self.check_room(&[&self.from])?;
        self.log(&self.from, &self.to, true, &Full::new()).copy()
    }

    /// Copies only the metadata files, durably, for a log that the caller has written to [`DirectoryCopy::path`].
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Io`].
    pub fn copy_metadata(&mut self) -> Result<()> {
        let end = match self.home(&self.to).open(Mode::Read, Options::new()) {
            Err(error) if error.kind() == ErrorKind::InvalidArgument => Offset(0),
            log => log?.next_offset()?,
        };
        let metadata = Metadata::read(&self.home(&self.from))?;
        self.log(&self.from, &self.to, true, &Full::new())
            .write_metadata(metadata, end)
            .map(drop)
    }

    /// Copies a server's streams durably. First waits until the records in its [journal](crate::journal) reach the
    /// streams' files. Calls `progress(done, total)` after each stream.
    ///
    /// # Errors
    ///
    /// Those of [`wait_for_stream`] and [`DirectoryCopy::copy_log`]. If some streams fail for another reason than
    /// [damage](CopiedStreams::damaged), the others are still copied, and the destination stays marked as unfinished.
    pub fn copy_streams(&mut self, progress: &(dyn Fn(u64, u64) + Sync)) -> Result<CopiedStreams> {
        self.lacks_streams = true;
        let Selected {
            streams,
            mut damaged,
            unwritten: mut failures,
        } = Selected::of(&self.home(&self.from), self.lacked.as_mut())?;
        if self.may_lack_unwritten {
            damaged.extend(failures.drain(..).map(not_copied));
        }
        self.check_room(&Vec::from_iter(
            streams.iter().filter_map(|it| it.backend.path()),
        ))?;
        let mut copied = CopiedStreams {
            streams: 0,
            damaged,
        };
        for outcome in self.copy_each(streams, progress)? {
            match outcome {
                Ok(damage) => {
                    copied.streams += 1;
                    copied.damaged.extend(damage);
                }
                Err(error) => failures.push(error),
            }
        }
        complete_trace(&self.home(&self.from), &self.home(&self.to))?;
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
            None if self.home(&self.to).mark()?.as_deref() != Some(MARK.as_bytes()) => Ok(()),
            None => self.home(&self.to).remove_mark(),
        }
    }

    fn home(&self, path: &Path) -> Home {
        Home::on_disk(Arc::clone(&self.disk), path.to_owned())
    }

    fn check_room(&self, logs: &[&Path]) -> Result<()> {
        let (Some(room), disk) = (&self.room, &*self.disk) else {
            return Ok(());
        };
        let are_linked = logs.iter().take(3).any(|it| can_link(disk, it, &self.to));
        room.check(space_of(disk, logs.iter().copied(), are_linked))
    }

    fn log<'a>(&'a self, from: &'a Path, to: &Path, syncs: bool, full: &'a Full) -> LogCopy<'a> {
        LogCopy {
            disk: &*self.disk,
            home: self.home(from),
            from,
            to: Target::Directory(to.to_owned()),
            syncs,
            full,
            has_sign: self.lacked.is_some(),
            shared: &self.shared,
            room: self.room.as_deref(),
        }
    }

    /// Copies streams durably. For each stream that still exists, returns any damage or copy error. The whole call
    /// fails if the disk is full or a shared sync fails.
    fn copy_each(
        &self,
        streams: Vec<Home>,
        progress: &(dyn Fn(u64, u64) + Sync),
    ) -> Result<Vec<Result<Option<Error>>>> {
        if streams.is_empty() {
            return Ok(Vec::new());
        }
        let [from, to] = [&self.from, &self.to].map(|it| it.join(STREAMS));
        (self.disk.create_directory(&to)).map_err(|error| failed("create", &to, &error))?;
        // Open the file system before the first write, or its sync could miss write-back errors.
        let sync_all = (streams.len() > SYNCED_SINGLY_MAX).then(|| self.disk.file_system(&to));
        let sync_all = sync_all.flatten();
        let syncs = sync_all.is_none();
        let threads = if syncs {
            THREADS_SYNCING
        } else {
            THREADS_SHARING
        };
        let (all, done, full) = (streams.len() as u64, AtomicU64::new(0), Full::new());
        let outcomes = blocking::map(streams, threads, |home| {
            // The server has gone on writing since the first check.
            if let Some(Err(error)) = self.room.as_ref().map(|it| it.check(STREAM_SPACE)) {
                full.get_or_init(|| error);
            }
            let from = home.backend.path().filter(|_| full.get().is_none())?;
            let copy = self.log(
                from,
                &proglog::system::entry_path(&to, from.file_name()?),
                syncs,
                &full,
            );
            let outcome = copy.copy_stream().transpose();
            progress(done.fetch_add(1, SeqCst) + 1, all);
            outcome
        });
        full.into_inner().map_or(Ok(()), Err)?;
        (sync_all.map_or(Ok(()), |sync| sync())).map_err(|error| failed("sync", &to, &error))?;
        self.disk.complete_copy(&from, &to, true)?;
        (self.disk.sync_directory(&self.to)).map_err(|error| failed("sync", &self.to, &error))?;
        Ok(outcomes.into_iter().flatten().collect())
    }
}

/// The streams of a server that can be copied.
struct Selected {
    streams: Vec<Home>,
    damaged: Vec<Error>,
    /// An error for each stream whose newest changes are only in the journal.
    unwritten: Vec<Error>,
}

impl Selected {
    /// Waits for the server's journal, and adds the streams that a copy will lack to `lacked`.
    fn of(source: &Home, lacked: Option<&mut Lacks>) -> Result<Self> {
        let mut damaged = Vec::new();
        let (streams, unwritten) = written_streams(source)?;
        let (mut left_out, unwritten): (Vec<_>, Vec<_>) = unwritten.into_iter().unzip();
        damaged.extend(
            lacked
                .as_ref()
                .and_then(|it| manifest::require_none(source, it).err()),
        );
        for loss in find_losses(source)? {
            damaged.push(lost::vanished(&loss.sentence));
            left_out.extend(loss.is_hidden.then_some(loss.name));
        }
        // A restore must not silently discard these streams, which the server may have again by then.
        if let Some(lacked) = lacked {
            lacked.extend(left_out.iter().filter_map(|name| {
                Some((
                    directory_name(name)?,
                    format!("stream {name:?} could not be copied whole from its server"),
                ))
            }));
            lacked.extend(manifest::inherited_lacks(source));
        }
        Ok(Self {
            streams,
            damaged,
            unwritten,
        })
    }
}

fn not_copied(error: Error) -> Error {
    Error::new(error.kind(), format!("{error}; it was not copied"))
}
