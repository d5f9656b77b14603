//! The file system operations on a server's directory. The simulator substitutes a version that injects failures.

use std::{
    fs::{self, File},
    io::{self, Read, Write},
    path::{Path, PathBuf},
    thread,
    time::{Duration, SystemTime},
};

use proglog::{
    Offset, Options,
    embed::{JournalOwner, LogEnd, Unfinished, system},
    storage::{DirectoryLock, FsBackend, FsFile},
};
pub(crate) use proglog_engine::failed;
use proglog_engine::{
    home::DiskSpace,
    native::{files_to_read, open_to_read},
    outage::OutageReporter,
};

use super::SharedStores;
pub(crate) use crate::system::{Identity, SyncAll};
use crate::{
    Engine, EngineKind, Mode, Result, hash,
    storage::{files::remove_lone_marker, foreign},
    system::{created, file_system_sync, inode_of, open_to_change},
};

/// Holds a directory lock or ownership of a journal until it is dropped.
pub(crate) type Guard = Box<dyn Send>;

/// The number of attempts, 10 ms apart, to take a lock that another program may hold briefly.
const LOCK_ATTEMPTS: u32 = 50;

/// Files, directories and the logs in them. A new or changed name is durable only after [`Disk::sync_directory`].
pub(crate) trait Disk: Send + Sync {
    /// Fails if [`Disk::open_log`] would refuse these options.
    fn check_options(&self, options: &Options) -> Result<()> {
        Ok(options.validate()?)
    }
    /// Opens the log in an existing directory. [`Mode::Write`] creates the log durably if it is missing.
    fn open_log(
        &self,
        path: &Path,
        mode: Mode,
        options: Options,
        report: OutageReporter,
    ) -> Result<Box<dyn Engine>>;
    /// Copies a log, which may be in use, durably to a new directory. The copy has no manifest.
    fn snapshot_log(&self, from: &Path, to: &Path) -> Result<()>;
    /// Copies a log to a directory within an unfinished copy, and returns its next offset. Syncs nothing.
    fn copy_log(&self, from: &Path, to: &Path, shared: &SharedStores) -> proglog::Result<Offset>;
    /// Copies file ownership from the directory `from` to its copy `to`. If `syncs` is set, also syncs the copy.
    fn complete_copy(&self, from: &Path, to: &Path, syncs: bool) -> proglog::Result<()>;
    fn read(&self, file: &Path) -> io::Result<Vec<u8>>;
    /// Returns what the file system knows of a file, without following a symbolic link. The simulator has no answer.
    fn metadata(&self, _file: &Path) -> Option<fs::Metadata> {
        None
    }
    /// Returns the [foreign](foreign::metadata_files) files in a directory that are named like metadata files.
    fn foreign_files(&self, _directory: &Path) -> Vec<&'static str> {
        Vec::new()
    }
    /// Like [`Disk::read`], but may stop after this many bytes.
    fn read_start(&self, file: &Path, _bytes: usize) -> io::Result<Vec<u8>> {
        self.read(file)
    }
    /// Reads a file, and fills its unreadable blocks with zeros.
    fn salvage(&self, file: &Path) -> Vec<u8>;
    /// Returns the names in a directory.
    fn names(&self, path: &Path) -> io::Result<Vec<String>>;
    /// Returns whether a directory has more than `count` names, without reading them all.
    fn has_more_than(&self, path: &Path, count: usize) -> bool;
    /// Returns a hash of the names, sizes and modification times of those files in a directory that count.
    fn stamp(&self, path: &Path, counts: fn(&str) -> bool) -> io::Result<u64>;
    /// Returns when a file was created, or else its inode. A copy gets another time, but may reuse the inode.
    fn birth(&self, file: &Path) -> u64;
    /// Creates or overwrites a file, and syncs its content.
    fn write(&self, file: &Path, content: &[u8]) -> io::Result<()>;
    /// Like [`Disk::write`], for a file that only its owner may read.
    fn write_secret(&self, file: &Path, content: &[u8]) -> io::Result<()> {
        self.write(file, content)
    }
    /// Renames a file or a directory.
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;
    fn remove_file(&self, file: &Path) -> io::Result<()>;
    /// Creates a directory, unless it exists. Fails if its parent is missing.
    fn create_directory(&self, path: &Path) -> io::Result<()>;
    /// Durably creates the directory of a server or of a copy, and its missing parents.
    fn create_root(&self, path: &Path) -> Result<()>;
    fn sync_directory(&self, path: &Path) -> io::Result<()>;
    /// Removes a directory with everything in it.
    fn remove_directory(&self, path: &Path) -> io::Result<()>;
    /// Removes a file, or a directory with everything in it.
    fn remove(&self, path: &Path) -> io::Result<()>;
    fn subdirectories(&self, path: &Path) -> io::Result<Vec<PathBuf>>;
    /// Returns `None` if nothing is at this path.
    fn identity(&self, path: &Path) -> Option<Identity>;
    /// Unlike [`Disk::identity`], distinguishes a disk error from a missing file.
    fn exists(&self, path: &Path) -> io::Result<bool>;
    fn space(&self, path: &Path) -> DiskSpace;

    /// Returns the end of a closed log, as [`LogEnd::find`] does, or `None` if another writer has the log open.
    fn log_end(
        &self,
        path: &Path,
        unconfirmed_bytes_max: usize,
    ) -> Result<Option<(LogEnd, Vec<u8>)>>;
    /// Opens a log read-only with the native engine. The log must not need recovery.
    fn inspect_log(&self, path: &Path) -> Result<Box<dyn Engine>>;
    /// Creates or overwrites a file, without syncing it.
    fn write_unsynced(&self, file: &Path, content: &[u8]) -> io::Result<()>;
    /// Appends to a file without syncing it. Fails unless the file has `position` bytes and no other hard link.
    fn append(&self, file: &Path, position: u64, content: &[u8]) -> io::Result<()>;
    /// Shortens a file without syncing it.
    fn truncate(&self, file: &Path, bytes: u64) -> io::Result<()>;
    /// Syncs a file or a directory.
    fn sync(&self, path: &Path) -> io::Result<()>;
    /// Returns a function that syncs the whole file system of `path`, or `None` if `syncfs` is missing or unreliable.
    fn file_system(&self, path: &Path) -> Option<SyncAll>;
    /// Returns whether a directory is a symbolic link, or is on another file system than its parent.
    fn is_mounted_apart(&self, path: &Path) -> bool;
    /// Lets this process open the logs in `streams` even though their journal exists.
    fn own_journal(&self, streams: &Path) -> io::Result<Guard>;
    fn lock_directory(&self, path: &Path) -> Result<Guard>;
    /// Keeps writers out of a closed log. Returns `None` at once if one has it open.
    fn lock_log(&self, path: &Path) -> Option<Guard>;
}

/// The real file system. Logs on it are opened with the given engine.
pub(crate) struct FileSystem(pub(crate) EngineKind);

impl Disk for FileSystem {
    fn check_options(&self, options: &Options) -> Result<()> {
        self.0.check_options(options)
    }

    fn open_log(
        &self,
        path: &Path,
        mode: Mode,
        options: Options,
        report: OutageReporter,
    ) -> Result<Box<dyn Engine>> {
        super::open::open_existing(self.0, path, mode, options, report)
    }

    fn snapshot_log(&self, from: &Path, to: &Path) -> Result<()> {
        let copy = Unfinished::begin(from, to)?;
        Unfinished::copy_log(from, copy.path())?;
        Unfinished::complete_log(from, copy.path(), true)?;
        Ok(copy.finish()?)
    }

    fn copy_log(&self, from: &Path, to: &Path, shared: &SharedStores) -> proglog::Result<Offset> {
        Ok(Unfinished::copy_log_with(from, to, &|from, to| shared.copy(from, to))?.end)
    }

    fn complete_copy(&self, from: &Path, to: &Path, syncs: bool) -> proglog::Result<()> {
        Unfinished::complete_log(from, to, syncs)
    }

    fn read(&self, file: &Path) -> io::Result<Vec<u8>> {
        with_current(file, |it| fs::read(it))
    }

    fn metadata(&self, file: &Path) -> Option<fs::Metadata> {
        with_current(file, |it| fs::symlink_metadata(it)).ok()
    }

    fn foreign_files(&self, directory: &Path) -> Vec<&'static str> {
        foreign::metadata_files(directory)
    }

    fn read_start(&self, file: &Path, bytes: usize) -> io::Result<Vec<u8>> {
        // For a whole file, use `read`, which allocates the right buffer size up front.
        if bytes == usize::MAX {
            return self.read(file);
        }
        let (mut file, mut start) = (
            with_current(file, |it| File::open(it))?.take(bytes as u64),
            Vec::new(),
        );
        file.read_to_end(&mut start).map(|_| start)
    }

    fn salvage(&self, file: &Path) -> Vec<u8> {
        const BLOCK_BYTES: usize = 4096;
        let Ok(mut file) = with_current(file, |it| File::open(it)) else {
            return Vec::new();
        };
        let bytes = file.metadata().ok().and_then(|it| it.len().try_into().ok());
        let mut content = vec![0; bytes.unwrap_or(0)];
        for (block, position) in content
            .chunks_mut(BLOCK_BYTES)
            .zip((0..).step_by(BLOCK_BYTES))
        {
            let found = io::Seek::seek(&mut file, io::SeekFrom::Start(position));
            if found.and_then(|_| file.read_exact(block)).is_err() {
                block.fill(0);
            }
        }
        content
    }

    fn names(&self, path: &Path) -> io::Result<Vec<String>> {
        let name = |entry: fs::DirEntry| entry.file_name().to_string_lossy().into_owned();
        let names: io::Result<_> = fs::read_dir(path)?.map(|it| it.map(name)).collect();
        names.map(system::current_names)
    }

    fn has_more_than(&self, path: &Path, count: usize) -> bool {
        fs::read_dir(path).is_ok_and(|mut it| it.nth(count).is_some())
    }

    fn stamp(&self, path: &Path, counts: fn(&str) -> bool) -> io::Result<u64> {
        let mut stamp = 0_u64;
        for entry in fs::read_dir(path)? {
            let entry = entry?;
            let name = entry.file_name();
            if !name.to_str().is_some_and(counts) {
                continue;
            }
            let found = system::entry_metadata(&entry)?;
            let numbers = [found.len(), nanoseconds(found.modified()?)].map(u64::to_be_bytes);
            // A sum does not depend on the order of the names.
            stamp = stamp.wrapping_add(hash(
                &[name.as_encoded_bytes(), numbers.as_flattened()].concat(),
            ));
        }
        Ok(stamp)
    }

    fn birth(&self, file: &Path) -> u64 {
        let created = fs::metadata(file).ok().and_then(|it| created(file, &it));
        created.map_or_else(|| self.identity(file).map_or(0, |it| it.1), nanoseconds)
    }

    fn write(&self, file: &Path, content: &[u8]) -> io::Result<()> {
        let mut file = create(file)?;
        file.write_all(content)?;
        system::sync_all(&file)
    }

    fn write_secret(&self, file: &Path, content: &[u8]) -> io::Result<()> {
        // Remove any old file, which would keep its permissions. If that fails, so does the creation below.
        let _ = fs::remove_file(file);
        let mut file = FsBackend::create_file(file, 0o600)?;
        file.write_all(content)?;
        system::sync_all(&file)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        system::rename(from, to)
    }

    fn remove_file(&self, file: &Path) -> io::Result<()> {
        system::remove_file(system::current_path(file).as_path())
    }

    fn create_directory(&self, path: &Path) -> io::Result<()> {
        FsBackend::create_directory(path)
    }

    fn create_root(&self, path: &Path) -> Result<()> {
        remove_lone_marker(path);
        Ok(FsBackend::make_directory(path)?)
    }

    fn sync_directory(&self, path: &Path) -> io::Result<()> {
        system::sync_directory(path)
    }

    fn remove_directory(&self, path: &Path) -> io::Result<()> {
        system::remove_dir_all(path)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        let path = &system::current_path(path);
        match fs::symlink_metadata(path)?.is_dir() {
            true => system::remove_dir_all(path),
            false => system::remove_file(path),
        }
    }

    fn subdirectories(&self, path: &Path) -> io::Result<Vec<PathBuf>> {
        let mut paths = Vec::new();
        for entry in fs::read_dir(path)? {
            let entry = entry?;
            let path = system::entry_path(path, entry.file_name());
            if entry.file_type().is_ok_and(|it| it.is_dir()) || path.is_dir() {
                paths.push(path);
            }
        }
        Ok(paths)
    }

    fn identity(&self, path: &Path) -> Option<Identity> {
        with_current(path, system::identity_of_target).ok()
    }

    fn exists(&self, path: &Path) -> io::Result<bool> {
        path.try_exists()
    }

    fn space(&self, path: &Path) -> DiskSpace {
        let (mut space, found) = (
            DiskSpace::UNLIMITED,
            system::space(path).unwrap_or_default(),
        );
        if let Some(bytes) = found.bytes {
            (space.free.bytes, space.total.bytes) = (bytes.free, bytes.total);
        }
        if let Some(inodes) = found.inodes {
            (space.free.inodes, space.total.inodes) = (inodes.free, inodes.total);
        }
        space
    }

    fn log_end(
        &self,
        path: &Path,
        unconfirmed_bytes_max: usize,
    ) -> Result<Option<(LogEnd, Vec<u8>)>> {
        let Ok(_lock) = DirectoryLock::acquire(path) else {
            return Ok(None);
        };
        Ok(LogEnd::find(&files_to_read(path)?, unconfirmed_bytes_max)?)
    }

    fn inspect_log(&self, path: &Path) -> Result<Box<dyn Engine>> {
        let options = Options::new().open_segments_max(std::num::NonZero::<u8>::MIN);
        Ok(Box::new(open_to_read(path, options)?))
    }

    fn write_unsynced(&self, file: &Path, content: &[u8]) -> io::Result<()> {
        create(file)?.write_all(content)
    }

    fn append(&self, file: &Path, position: u64, content: &[u8]) -> io::Result<()> {
        let mut file = open_to_change(file, File::options().append(true))?;
        let found = file.metadata()?;
        let is_shared = match inode_of(&found) {
            Some((_, links)) => links > 1,
            None => system::has_other_names(&file)?,
        };
        if found.len() != position || is_shared || !found.is_file() {
            return Err(io::Error::other("another program has changed the file"));
        }
        file.write_all(content)?;
        // Start writing back now. If all data waited for the checkpoint's sync, the journal's commits would queue
        // behind it.
        FsFile::begin_write_back(&file, position..position + content.len() as u64);
        Ok(())
    }

    fn truncate(&self, file: &Path, bytes: u64) -> io::Result<()> {
        open_to_change(file, File::options().write(true))?.set_len(bytes)
    }

    fn sync(&self, path: &Path) -> io::Result<()> {
        match path.is_dir() {
            true => self.sync_directory(path),
            false => system::sync_data(&open_to_change(path, File::options().write(true))?, path),
        }
    }

    fn file_system(&self, path: &Path) -> Option<SyncAll> {
        file_system_sync(path)
    }

    fn is_mounted_apart(&self, path: &Path) -> bool {
        let device = |path: Option<&Path>| Some(self.identity(path?)?.0);
        path.is_symlink() || device(Some(path)).is_some_and(|it| Some(it) != device(path.parent()))
    }

    fn own_journal(&self, streams: &Path) -> io::Result<Guard> {
        Ok(Box::new(JournalOwner::new(streams)?))
    }

    fn lock_log(&self, path: &Path) -> Option<Guard> {
        Some(Box::new(DirectoryLock::acquire(path).ok()?))
    }

    fn lock_directory(&self, path: &Path) -> Result<Guard> {
        for _ in 1..LOCK_ATTEMPTS {
            match DirectoryLock::acquire(path) {
                Err(proglog::Error::Locked { .. }) => thread::sleep(Duration::from_millis(10)),
                locked => return Ok(Box::new(locked?)),
            }
        }
        Ok(Box::new(DirectoryLock::acquire(path)?))
    }
}

/// Repeats a call for a missing store or index with the file that stands for it, as [`Disk::names`] has listed that.
fn with_current<T>(file: &Path, call: impl Fn(&Path) -> io::Result<T>) -> io::Result<T> {
    let is_of_segment = || {
        file.extension()
            .is_some_and(|it| it == "store" || it == "index")
    };
    match call(file) {
        Err(error) if error.kind() == io::ErrorKind::NotFound && is_of_segment() => {
            call(&system::current_path(file))
        }
        done => done,
    }
}

fn nanoseconds(time: SystemTime) -> u64 {
    let since = time
        .duration_since(SystemTime::UNIX_EPOCH)
        .unwrap_or_default();
    since.as_nanos().try_into().unwrap_or(u64::MAX)
}

/// Creates a file with the same owner as its directory, or truncates the existing file.
fn create(file: &Path) -> io::Result<File> {
    let new = || FsBackend::create_file(file, 0o666);
    match new() {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
        created => return created,
    }
    // Recreate an empty file: it may still belong to root, if a command was killed before changing its owner.
    let is_empty = fs::symlink_metadata(file).is_ok_and(|it| it.is_file() && it.len() == 0);
    match open_to_change(file, File::options().write(true).truncate(true)) {
        Ok(opened) if !is_empty => Ok(opened),
        Err(error) if error.kind() != io::ErrorKind::PermissionDenied => Err(error),
        _ => fs::remove_file(file).and_then(|()| new()),
    }
}
