//! The file system operations on a server's directory. The simulator substitutes a version that injects failures.

use std::{
    fs::{self, File},
    io::{self, Write},
    path::{Path, PathBuf},
};

use proglog::Options;
use proglog_engine::{native::open_to_read, outage::OutageReporter};

use crate::{Engine, EngineKind, Mode, Result};

/// The device and inode numbers of a directory.
pub(crate) type Identity = (u64, u64);

/// Files, directories and the logs in them. A new or changed name is durable only after [`Disk::sync_directory`].
pub(crate) trait Disk: Send + Sync {
    /// Opens a log. [`Mode::Write`] creates it durably if it is missing.
    fn open_log(
        &self,
        path: &Path,
        mode: Mode,
        options: Options,
        report: OutageReporter,
    ) -> Result<Box<dyn Engine>>;
    /// Copies a log, which may be in use, durably to a new directory.
    fn snapshot_log(&self, from: &Path, to: &Path) -> Result<()>;
    fn read(&self, file: &Path) -> io::Result<Vec<u8>>;
    /// Creates or overwrites a file, and syncs its content.
    fn write(&self, file: &Path, content: &[u8]) -> io::Result<()>;
    /// Renames a file or a directory within its parent.
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;
    fn remove_file(&self, file: &Path) -> io::Result<()>;
    /// Creates a directory and its missing parents.
    fn create_directory(&self, path: &Path) -> io::Result<()>;
    fn sync_directory(&self, path: &Path) -> io::Result<()>;
    /// Removes a directory with everything in it.
    fn remove_directory(&self, path: &Path) -> io::Result<()>;
    fn subdirectories(&self, path: &Path) -> io::Result<Vec<PathBuf>>;
    /// Returns `None` if nothing is at this path.
    fn identity(&self, path: &Path) -> Option<Identity>;
    fn free_bytes(&self, path: &Path) -> Option<u64>;
}

/// The real file system. Logs on it are opened with the given engine.
pub(super) struct FileSystem(pub(super) EngineKind);

impl Disk for FileSystem {
    fn open_log(
        &self,
        path: &Path,
        mode: Mode,
        options: Options,
        report: OutageReporter,
    ) -> Result<Box<dyn Engine>> {
        crate::open_telling(self.0, path, mode, options, report)
    }

    fn snapshot_log(&self, from: &Path, to: &Path) -> Result<()> {
        open_to_read(from, Options::new())?.snapshot(to)?;
        Ok(())
    }

    fn read(&self, file: &Path) -> io::Result<Vec<u8>> {
        fs::read(file)
    }

    fn write(&self, file: &Path, content: &[u8]) -> io::Result<()> {
        let mut file = File::create(file)?;
        file.write_all(content)?;
        file.sync_all()
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        fs::rename(from, to)
    }

    fn remove_file(&self, file: &Path) -> io::Result<()> {
        fs::remove_file(file)
    }

    fn create_directory(&self, path: &Path) -> io::Result<()> {
        fs::create_dir_all(path)
    }

    fn sync_directory(&self, path: &Path) -> io::Result<()> {
        // Only Unix needs this sync. Other systems cannot open a directory as a file.
        match cfg!(unix) {
            true => File::open(path)?.sync_all(),
            false => Ok(()),
        }
    }

    fn remove_directory(&self, path: &Path) -> io::Result<()> {
        fs::remove_dir_all(path)
    }

    fn subdirectories(&self, path: &Path) -> io::Result<Vec<PathBuf>> {
        let entries = fs::read_dir(path)?.map(|entry| Ok(entry?.path()));
        let mut paths: Vec<_> = entries.collect::<io::Result<_>>()?;
        paths.retain(|path| path.is_dir());
        Ok(paths)
    }

    fn identity(&self, path: &Path) -> Option<Identity> {
        #[cfg(unix)]
        use std::os::unix::fs::MetadataExt;
        #[cfg(unix)]
        return fs::metadata(path).ok().map(|it| (it.dev(), it.ino()));
        // A constant is enough outside Unix, where a directory that is in use cannot be renamed.
        #[cfg(not(unix))]
        path.exists().then_some((0, 0))
    }

    fn free_bytes(&self, _path: &Path) -> Option<u64> {
        // Some file systems report no size.
        #[cfg(unix)]
        if let Some(disk) = rustix::fs::statvfs(_path).ok().filter(|it| it.f_blocks > 0) {
            return disk.f_bavail.checked_mul(disk.f_frsize);
        }
        None
    }
}
