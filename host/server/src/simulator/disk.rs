//! A [`Volume`] as the server's [`Disk`], and as the [`Backend`] of its logs.

use std::{
    fmt,
    hash::{DefaultHasher, Hash, Hasher},
    io,
    path::{Path, PathBuf},
    sync::{Arc, Mutex, MutexGuard, Weak},
    time::{Duration, Instant},
};

use proglog::{
    Log, Offset, Options,
    embed::LogEnd,
    storage::{Access, Backend, BackendFile},
    testing::{FaultBackend, FaultFile},
};
use proglog_engine::{native::NativeLog, outage::OutageReporter, reopening::Opener};

use super::{
    plan::Plan,
    volume::{RESERVE, RESERVE_SCALE, Volume},
};
use crate::{
    Engine, Error, ErrorKind, Mode, Result,
    limits::reserve::DiskSpace,
    lock,
    storage::home::{
        SharedStores,
        disk::{Disk, Guard, Identity, SyncAll},
    },
};

/// How many bytes the engine writes to test the disk.
const PROBE_BYTES: u64 = 64 << 10;

#[derive(Clone)]
pub(super) struct SimulatedDisk(Arc<Mutex<Volume>>);

impl SimulatedDisk {
    pub(super) fn new(plan: &Plan) -> Self {
        let mut volume = Volume::new(plan.has_shared_sync);
        volume.inodes = plan.has_inodes.then_some(100_000);
        volume.seems_large = plan.seems_large;
        Self(Arc::new(Mutex::new(volume)))
    }

    pub(super) fn volume(&self) -> MutexGuard<'_, Volume> {
        lock(&self.0)
    }

    fn directory(&self, path: &Path) -> io::Result<LogDirectory> {
        let number = self.volume().find(path)?;
        Ok(LogDirectory {
            disk: self.clone(),
            path: path.to_owned(),
            number,
            files: self.volume().directories[number].files.clone(),
            lock: Mutex::default(),
        })
    }

    fn parent<'a>(&self, path: &'a Path) -> io::Result<(LogDirectory, &'a str)> {
        let name = path.file_name().unwrap().to_str().unwrap();
        Ok((self.directory(path.parent().unwrap())?, name))
    }

    /// Opens a file for a change that the next sync of the whole file system makes durable.
    fn open_unsynced(&self, path: &Path, access: Access) -> io::Result<File> {
        let (directory, name) = self.parent(path)?;
        let file = directory.open(name, access)?;
        if let Some(unsynced) = &mut self.volume().unsynced {
            unsynced.push((file.directory, file.file.clone()));
        }
        Ok(file)
    }

    fn open_core(&self, path: &Path, mode: Mode, options: Options) -> Result<Log<LogDirectory>> {
        if mode == Mode::Read {
            let directory = self.directory(path).map_err(failed)?;
            return Ok(Log::open_read_only_on(directory, options.as_stored())?);
        }
        let number = self.volume().find(path).map_err(failed)?;
        if self.volume().directories[number].writer.strong_count() > 0 {
            return Err(Error::new(ErrorKind::Locked, "the log has a writer"));
        }
        let (directory, writer) = (self.directory(path).map_err(failed)?, Arc::new(()));
        self.volume().directories[number].writer = Arc::downgrade(&writer);
        *lock(&directory.lock) = Some(writer);
        Ok(Log::open_on(directory, options)?)
    }

    /// Copies the stores and indexes of a log with `write`.
    fn copy_segments(
        &self,
        from: &Path,
        to: &Path,
        write: fn(&Self, &Path, &[u8]) -> io::Result<()>,
    ) -> io::Result<()> {
        let files = self.volume().files(from)?;
        for name in files.list()? {
            if name.ends_with(".store") || name.ends_with(".index") {
                write(self, &to.join(&name), &files.get(&name).unwrap())?;
            }
        }
        Ok(())
    }
}

fn copy_failed(source: io::Error) -> proglog::Error {
    proglog::Error::Io {
        action: "copy",
        file: "a log".to_owned(),
        source,
    }
}

fn failed(error: io::Error) -> Error {
    Error::new(ErrorKind::Io, error.to_string())
}

impl Disk for SimulatedDisk {
    fn open_log(
        &self,
        path: &Path,
        mode: Mode,
        options: Options,
        report: OutageReporter,
    ) -> Result<Box<dyn Engine>> {
        if mode == Mode::Read {
            return Ok(Box::new(self.open_core(path, mode, options)?));
        }
        let (disk, path) = (self.clone(), path.to_owned());
        let log = NativeLog::open_with(LogOpener { disk, path }, options)?;
        log.report_to(report);
        Ok(Box::new(log))
    }

    fn snapshot_log(&self, from: &Path, to: &Path) -> Result<()> {
        self.volume().create(to, true).map_err(failed)?;
        self.copy_segments(from, to, Self::write).map_err(failed)?;
        self.sync_directory(to).map_err(failed)?;
        Ok(self.open_core(to, Mode::Write, Options::new())?.close()?)
    }

    fn copy_log(&self, from: &Path, to: &Path, _: &SharedStores) -> proglog::Result<Offset> {
        (self.copy_segments(from, to, Self::write_unsynced)).map_err(copy_failed)?;
        let directory = self.directory(to).map_err(copy_failed)?;
        Ok(Log::open_read_only_on(directory, Options::new().as_stored())?.next_offset())
    }

    fn complete_copy(&self, _: &Path, to: &Path, syncs: bool) -> proglog::Result<()> {
        if !syncs {
            return Ok(());
        }
        let names = self.volume().files(to).and_then(|it| it.list());
        let mut files = names.map_err(copy_failed)?;
        files.retain(|it| !it.ends_with('/'));
        (files.iter().try_for_each(|it| self.sync(&to.join(it))))
            .and_then(|()| self.sync_directory(to))
            .map_err(copy_failed)
    }

    fn read(&self, file: &Path) -> io::Result<Vec<u8>> {
        self.volume().check_readable(file)?;
        let (directory, name) = self.parent(file)?;
        let content = directory.files.get(name);
        content.ok_or_else(|| io::ErrorKind::NotFound.into())
    }

    fn salvage(&self, file: &Path) -> Vec<u8> {
        let (directory, name) = self.parent(file).unwrap();
        let mut content = directory.files.get(name).unwrap_or_default();
        if let Some((_, bytes)) = self.volume().unreadable.clone().filter(|it| it.0 == file) {
            content[bytes].fill(0);
        }
        content
    }

    fn names(&self, path: &Path) -> io::Result<Vec<String>> {
        self.directory(path)?.list()
    }

    fn has_more_than(&self, _: &Path, _: usize) -> bool {
        self.volume().seems_large
    }

    /// A hash of the contents, since these files have no times. Unlike on a real disk, it also reveals flipped bits.
    fn stamp(&self, path: &Path, counts: fn(&str) -> bool) -> io::Result<u64> {
        let (files, mut hasher) = (self.volume().files(path)?, DefaultHasher::new());
        for name in files.list()?.into_iter().filter(|it| counts(it)) {
            (files.get(&name), name).hash(&mut hasher);
        }
        Ok(hasher.finish())
    }

    fn birth(&self, _: &Path) -> u64 {
        0
    }

    fn write(&self, file: &Path, mut content: &[u8]) -> io::Result<()> {
        let (directory, name) = self.parent(file)?;
        let file = directory.open(name, Access::Create)?;
        if !file.is_empty()? {
            file.set_len(0)?;
        }
        if name.starts_with(RESERVE) {
            file.change(content.len() as u64, || Ok(()))?;
            content = &content[..content.len() / RESERVE_SCALE];
        }
        file.write_at(content, 0)?;
        file.sync()
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        let ((directory, old), (target, new)) = (self.parent(from)?, self.parent(to)?);
        let rename = |old: &str, new: &str| match target.number == directory.number {
            true => directory.rename(old, new),
            false => directory.move_to(old, &target, new),
        };
        if self.volume().find(from).is_err() {
            return rename(old, new);
        }
        if (self.volume().files(to)).is_ok_and(|files| !files.list().unwrap().is_empty()) {
            return Err(io::ErrorKind::DirectoryNotEmpty.into());
        }
        rename(&format!("{old}/"), &format!("{new}/"))
    }

    fn remove_file(&self, file: &Path) -> io::Result<()> {
        let (directory, name) = self.parent(file)?;
        directory.remove(name)
    }

    fn create_directory(&self, path: &Path) -> io::Result<()> {
        self.volume().find(path.parent().unwrap())?;
        self.volume().create(path, false).map(drop)
    }

    fn create_root(&self, path: &Path) -> Result<()> {
        self.volume().create(path, true).map(drop).map_err(failed)
    }

    fn sync_directory(&self, path: &Path) -> io::Result<()> {
        self.directory(path)?.sync_directory()
    }

    fn remove_directory(&self, path: &Path) -> io::Result<()> {
        for below in self.subdirectories(path)? {
            self.remove_directory(&below)?;
        }
        // A real file system may use any order. Use the reverse order, which removes metadata before records.
        let directory = self.directory(path)?;
        for name in directory.list()?.iter().rev() {
            directory.remove(name)?;
        }
        let (parent, name) = self.parent(path)?;
        parent.remove(&format!("{name}/"))
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        let path = Path::new(path.to_str().unwrap().trim_end_matches('/'));
        let is_directory = self.volume().find(path).is_ok();
        match is_directory {
            true => self.remove_directory(path),
            false => self.remove_file(path),
        }
    }

    fn subdirectories(&self, path: &Path) -> io::Result<Vec<PathBuf>> {
        let names = self.volume().files(path)?.list()?;
        let names = names.iter().filter_map(|name| name.strip_suffix('/'));
        let mut paths: Vec<_> = names.map(|name| path.join(name)).collect();
        // Sort by directory number, because some names are random and runs must be deterministic.
        paths.sort_by_cached_key(|path| self.identity(path));
        Ok(paths)
    }

    fn identity(&self, path: &Path) -> Option<Identity> {
        let number = self.volume().find(path);
        match number {
            Ok(number) => Some((1, number as u64)),
            Err(_) => self.read(path).ok().map(|_| (1, u64::MAX)),
        }
    }

    fn exists(&self, path: &Path) -> io::Result<bool> {
        self.volume().look()?;
        Ok(self.identity(path).is_some())
    }

    fn space(&self, _: &Path) -> DiskSpace {
        self.volume().space()
    }

    fn log_end(&self, path: &Path, bytes_max: usize) -> Result<Option<(LogEnd, Vec<u8>)>> {
        let directory = self.directory(path).map_err(failed)?;
        if self.volume().directories[directory.number]
            .writer
            .strong_count()
            > 0
        {
            return Ok(None);
        }
        Ok(LogEnd::find(&directory, bytes_max)?)
    }

    fn inspect_log(&self, path: &Path) -> Result<Box<dyn Engine>> {
        Ok(Box::new(self.open_core(
            path,
            Mode::Read,
            Options::new(),
        )?))
    }

    fn write_unsynced(&self, file: &Path, content: &[u8]) -> io::Result<()> {
        let file = self.open_unsynced(file, Access::Create)?;
        if !file.is_empty()? {
            file.set_len(0)?;
        }
        file.write_at(content, 0)
    }

    fn append(&self, file: &Path, position: u64, content: &[u8]) -> io::Result<()> {
        let file = self.open_unsynced(file, Access::Write)?;
        match file.len()? == position {
            true => file.write_at(content, position),
            false => Err(io::Error::other("the file has another length")),
        }
    }

    fn truncate(&self, file: &Path, bytes: u64) -> io::Result<()> {
        self.open_unsynced(file, Access::Write)?.set_len(bytes)
    }

    fn sync(&self, path: &Path) -> io::Result<()> {
        if let Ok(directory) = self.directory(path) {
            return directory.sync_directory();
        }
        let (directory, name) = self.parent(path)?;
        directory.open(name, Access::Write)?.sync()
    }

    fn file_system(&self, path: &Path) -> Option<SyncAll> {
        self.volume().unsynced.as_ref()?;
        let (disk, path) = (self.clone(), path.to_owned());
        Some(Box::new(move || disk.volume().sync_all(&path)))
    }

    fn is_mounted_apart(&self, _: &Path) -> bool {
        false
    }

    fn own_journal(&self, _: &Path) -> io::Result<Guard> {
        Ok(Box::new(()))
    }

    fn lock_log(&self, path: &Path) -> Option<Guard> {
        let (mut volume, reader) = (self.volume(), Arc::new(()));
        let number = volume.find(path).ok()?;
        let writer = &mut volume.directories[number].writer;
        (writer.strong_count() == 0).then(|| *writer = Arc::downgrade(&reader))?;
        Some(Box::new(reader))
    }

    fn lock_directory(&self, _: &Path) -> Result<Guard> {
        Ok(Box::new(()))
    }
}

/// Lets the real engine open a log again after a failure.
struct LogOpener {
    disk: SimulatedDisk,
    path: PathBuf,
}

impl Opener for LogOpener {
    type Log = Log<LogDirectory>;

    fn directory(&self) -> &Path {
        &self.path
    }

    fn open(&self, mode: Mode, options: &Options) -> Result<Self::Log> {
        self.disk.open_core(&self.path, mode, options.clone())
    }

    fn require_log(&self) -> Result<()> {
        self.disk.directory(&self.path).map(drop).map_err(failed)
    }

    fn require_quiet(&self) -> Result<()> {
        Ok(())
    }

    fn probe(&self) -> Result<()> {
        let probed = self.disk.volume().change(0, PROBE_BYTES, || Ok(()));
        probed.map_err(failed)
    }

    fn now(&self) -> Instant {
        tokio::time::Instant::now().into_std() + self.disk.volume().waited
    }

    fn sleep(&self, duration: Duration) {
        self.disk.volume().waited += duration;
    }
}

/// An open directory. Like the core's `FsBackend`, it looks up files by path, so lookups fail after the directory is
/// moved. Files that are already open keep working.
struct LogDirectory {
    disk: SimulatedDisk,
    path: PathBuf,
    number: usize,
    files: FaultBackend,
    lock: Mutex<Option<Arc<()>>>,
}

impl LogDirectory {
    fn volume(&self) -> io::Result<MutexGuard<'_, Volume>> {
        let volume = self.disk.volume();
        match volume.find(&self.path)? == self.number {
            true => Ok(volume),
            false => Err(io::ErrorKind::NotFound.into()),
        }
    }

    /// Moves a synced file to another directory. Each name changes durably only when its directory is synced.
    fn move_to(&self, old: &str, target: &Self, new: &str) -> io::Result<()> {
        let content = self.files.get(old).ok_or(io::ErrorKind::NotFound)?;
        self.volume()?.change(self.number, 0, || {
            self.files.remove(old)?;
            let file = target.files.open(".moving", Access::Create)?;
            file.set_len(0)?;
            file.write_at(&content, 0)?;
            file.sync()?;
            target.files.rename(".moving", new)
        })
    }
}

impl Backend for LogDirectory {
    type File = File;

    fn name(&self) -> String {
        self.path.display().to_string()
    }

    fn list(&self) -> io::Result<Vec<String>> {
        drop(self.volume()?);
        self.files.list()
    }

    fn open(&self, name: &str, access: Access) -> io::Result<File> {
        let (mut volume, files) = (self.volume()?, self.files.clone());
        volume.check_readable(&self.path.join(name))?;
        let file = match files.open(name, Access::Read) {
            Err(_) if access == Access::Create => {
                volume.add_entry(self.number, || files.open(name, access))?
            }
            opened => opened?,
        };
        let links = &mut volume.directories[self.number].links;
        let link = Arc::downgrade(links.entry(name.to_owned()).or_default());
        let disk = self.disk.clone();
        Ok(File {
            disk,
            directory: self.number,
            file,
            link,
        })
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        let mut volume = self.volume()?;
        volume.change(self.number, 0, || self.files.remove(name))?;
        volume.directories[self.number].links.remove(name);
        Ok(())
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        let mut volume = self.volume()?;
        volume.change(self.number, 0, || self.files.rename(from, to))?;
        let links = &mut volume.directories[self.number].links;
        let link = links.remove(from).unwrap_or_default();
        links.insert(to.to_owned(), link);
        Ok(())
    }

    fn cut(&self, name: &str, bytes: u64) -> io::Result<()> {
        let (copy, mut content) = (
            format!("{name}.cut"),
            self.disk.read(&self.path.join(name))?,
        );
        content.truncate(bytes.try_into().unwrap());
        self.disk.write(&self.path.join(&copy), &content)?;
        self.rename(&copy, name)?;
        self.sync_directory()
    }

    fn available_bytes(&self) -> io::Result<Option<u64>> {
        Ok(self.disk.volume().free_bytes())
    }

    fn sync_directory(&self) -> io::Result<()> {
        self.disk.volume().syncs += 1;
        (self.disk.volume()).change(self.number, 0, || self.files.sync_directory())
    }

    fn release(&self) {
        lock(&self.lock).take();
    }
}

struct File {
    disk: SimulatedDisk,
    directory: usize,
    file: FaultFile,
    link: Weak<()>,
}

impl File {
    /// Runs `change`, and charges the disk for any growth of the file to the length `bytes`.
    fn change(&self, bytes: u64, change: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
        let growth_bytes = bytes.saturating_sub(self.file.len()?);
        self.disk
            .volume()
            .change(self.directory, growth_bytes, change)
    }
}

impl BackendFile for File {
    fn len(&self) -> io::Result<u64> {
        self.file.len()
    }

    fn read_at(&self, buffer: &mut [u8], position: u64) -> io::Result<usize> {
        self.file.read_at(buffer, position)
    }

    fn write_at(&self, bytes: &[u8], position: u64) -> io::Result<()> {
        let end = position + bytes.len() as u64;
        let written = self.change(end, || self.file.write_at(bytes, position));
        if let Err(error) = &written
            && error.kind() == io::ErrorKind::StorageFull
        {
            let end = self.file.len()? + self.disk.volume().free_bytes().unwrap_or(0);
            let fitting = usize::try_from(end.saturating_sub(position)).unwrap();
            self.file.write_at(&bytes[..fitting], position)?;
        }
        written
    }

    fn set_len(&self, bytes: u64) -> io::Result<()> {
        self.change(bytes, || self.file.set_len(bytes))
    }

    fn sync(&self) -> io::Result<()> {
        self.disk.volume().syncs += 1;
        self.disk.volume().sync(self.directory, &self.file)
    }

    fn is_removed(&self) -> io::Result<bool> {
        Ok(self.link.strong_count() == 0)
    }
}

impl fmt::Debug for LogDirectory {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.path.fmt(f)
    }
}

impl fmt::Debug for File {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a simulated file")
    }
}
