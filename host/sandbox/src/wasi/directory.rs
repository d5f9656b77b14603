//! The one directory that a guest can access, and what the guest may do there.
//!
//! The host holds the directory's lock while a log is open for writing. The guest decides when to sync the directory, as
//! a native log does. New files get the same owner as the log's other files.

use std::{
    any::Any,
    io,
    ops::Range,
    path::Path,
    sync::{
        Arc, Mutex, OnceLock,
        atomic::{
            AtomicBool, AtomicU64,
            Ordering::{Relaxed, SeqCst},
        },
    },
};

use cap_std::fs::{DirEntry, OpenOptions};
use proglog::{
    Offset,
    embed::Compressed,
    embed::system::uninterrupted,
    format::{FORMAT_FILE, STORE_SUFFIX, base_in_name},
    storage::{Access, Backend, BackendFile, FsBackend},
};
use proglog_engine::{Mode, lock};
use wasi_common::{
    Error, ErrorExt, WasiDir,
    dir::{OpenResult, ReaddirCursor, ReaddirEntity},
    file::{FdFlags, FileType, Filestat, OFlags},
    snapshots::preview_1::types::Errno,
    sync::{Dir, ambient_authority},
};

use super::{
    file::{GuestFile, stat_of, type_of},
    files::{OpenFile, for_guest},
    system,
    write_back::WriteBack,
};

/// The directory exposed to a guest. The guest can access regular files by bare file name, but not links or
/// subdirectories. In [`Mode::Read`] the guest cannot write.
#[derive(Clone)]
pub(crate) struct GuestDir {
    shared: Arc<Directory>,
}

struct Directory {
    mode: Mode,
    entries: Dir,
    /// The names in the directory when the guest began to list them.
    listing: Mutex<Vec<ReaddirEntity>>,
    /// The most recently opened file, held until [`GuestDir::take_opened`] is called.
    opened: Mutex<Option<OpenFile>>,
    /// Number of bytes that guests have read from the files.
    bytes_read: Arc<AtomicU64>,
    /// Number of times that a file was created or renamed.
    names_made: AtomicU64,
    /// Whether all names are durable. False at first, because an earlier writer may have been killed before its sync.
    is_synced: AtomicBool,
    sync_failure: OnceLock<io::Error>,
    is_revoked: Arc<AtomicBool>,
    /// Counts the attempts to remove or replace a file.
    removals: Arc<AtomicU64>,
    /// Performs the operations that the guest cannot do itself, such as syncing the directory. In [`Mode::Write`] it
    /// also holds the directory's lock. Dropped last, because Windows can remove the directory only then.
    host: Arc<FsBackend>,
}

/// The minimum size assumed for each file when computing a call's time limit. Even a small file takes time to open, and
/// perhaps to rewrite and sync.
const FILE_BYTES_MIN: u64 = 1 << 20;

impl GuestDir {
    /// Opens the directory. In [`Mode::Write`] it is locked.
    pub(crate) fn open(
        directory: &Path,
        mode: Mode,
        removals: Arc<AtomicU64>,
    ) -> proglog::Result<Self> {
        let host = match mode {
            Mode::Write => FsBackend::open_existing(directory)?,
            Mode::Read => FsBackend::open_read_only(directory)?,
        };
        Self::of(Arc::new(host), directory, mode, removals)
    }

    /// Like [`GuestDir::open`], for a directory that `host` has opened already.
    pub(crate) fn of(
        host: Arc<FsBackend>,
        directory: &Path,
        mode: Mode,
        removals: Arc<AtomicU64>,
    ) -> proglog::Result<Self> {
        let entries = uninterrupted(|| Dir::open_ambient_dir(directory, ambient_authority()));
        let entries = entries.map_err(|e| not_opened(directory, e))?;
        Ok(Self::new(mode, host, entries, removals))
    }

    /// Returns the same directory, whose path is `directory`, for another guest that can only read it.
    pub(crate) fn read_only(&self, directory: &Path) -> proglog::Result<Self> {
        let Directory { host, entries, .. } = &*self.shared;
        let entries = entries.try_clone().map_err(|e| not_opened(directory, e))?;
        Ok(Self::new(
            Mode::Read,
            Arc::clone(host),
            entries,
            Arc::default(),
        ))
    }

    fn new(mode: Mode, host: Arc<FsBackend>, entries: Dir, removals: Arc<AtomicU64>) -> Self {
        Self {
            shared: Arc::new(Directory {
                mode,
                host,
                entries,
                listing: Mutex::default(),
                opened: Mutex::default(),
                bytes_read: Arc::default(),
                names_made: AtomicU64::default(),
                is_synced: AtomicBool::new(false),
                sync_failure: OnceLock::new(),
                is_revoked: Arc::default(),
                removals,
            }),
        }
    }

    pub(crate) fn mode(&self) -> Mode {
        self.shared.mode
    }

    pub(crate) fn host(&self) -> &Arc<FsBackend> {
        &self.shared.host
    }

    /// Refuses all further writes, also to files that are open, so that the lock can be released while a guest lives.
    /// The caller holds the guest's lock.
    pub(crate) fn revoke(&self) {
        self.shared.is_revoked.store(true, Relaxed);
    }

    /// Handles the guest's `fd_sync` on the directory. A failed sync is never retried.
    pub(crate) fn sync(&self) -> Errno {
        let shared = &*self.shared;
        if shared.mode == Mode::Read {
            return Errno::Rofs;
        }
        if !shared.is_synced.swap(true, Relaxed)
            && let Err(e) = shared.host.sync_directory()
        {
            let _ = shared.sync_failure.set(e);
        }
        // Return no other error numbers than these, because the guest would conclude that syncs are not supported.
        match self.sync_failure().map(io::Error::kind) {
            None => Errno::Success,
            Some(io::ErrorKind::StorageFull) => Errno::Nospc,
            Some(io::ErrorKind::QuotaExceeded) => Errno::Dquot,
            Some(_) => Errno::Io,
        }
    }

    pub(crate) fn sync_failure(&self) -> Option<&io::Error> {
        self.shared.sync_failure.get()
    }

    pub(crate) fn read_counter(&self) -> Arc<AtomicU64> {
        Arc::clone(&self.shared.bytes_read)
    }

    pub(crate) fn take_opened(&self) -> Option<OpenFile> {
        lock(&self.shared.opened).take()
    }

    pub(crate) fn bytes_read(&self) -> u64 {
        self.shared.bytes_read.load(Relaxed)
    }

    /// Returns how many times guests have created or renamed a file.
    pub(crate) fn names_made(&self) -> u64 {
        self.shared.names_made.load(Relaxed)
    }

    /// Returns the base offsets of the segments, lowest first. The guest would open every segment to list it.
    pub(crate) fn bases(&self) -> io::Result<Vec<Offset>> {
        let names = self.shared.host.list()?;
        let mut bases =
            Vec::from_iter(names.iter().filter_map(|it| base_in_name(it, STORE_SUFFIX)));
        bases.sort_unstable();
        Ok(bases)
    }

    /// Returns the total size of all files in bytes, counting each file as at least [`FILE_BYTES_MIN`]. Adds the plain
    /// size of compressed stores, which decides how long they take.
    pub(crate) fn bytes(&self) -> u64 {
        let entries = self.shared.read_entries().unwrap_or_default();
        let found = entries
            .iter()
            .flat_map(|it| uninterrupted(|| it.metadata()));
        let is_marked = entries.iter().any(|it| it.file_name() == FORMAT_FILE);
        let bases = is_marked.then(|| self.bases().ok()).flatten();
        let compressed = (bases.into_iter().flatten())
            .filter_map(|base| Compressed::open(&*self.shared.host, base).ok()?);
        let sizes = found.map(|it| it.len().max(FILE_BYTES_MIN));
        sizes.chain(compressed.map(|it| it.plain_bytes())).sum()
    }
}

impl Directory {
    fn may_write(&self) -> Result<(), Error> {
        match self.mode {
            Mode::Read => Err(Errno::Rofs.into()),
            Mode::Write if self.is_revoked.load(Relaxed) => Err(Errno::Rofs.into()),
            Mode::Write if self.is_moved()? => Err(Errno::Stale.into()),
            Mode::Write => Ok(()),
        }
    }

    /// Returns whether a writable directory was moved or replaced, so that a restart would not find its files.
    fn is_moved(&self) -> Result<bool, Error> {
        let in_place = || self.host.is_in_place().map_err(for_guest);
        Ok(self.mode == Mode::Write && !in_place()?)
    }

    /// Records an attempt to create or rename a file. Even a failed attempt may have taken effect.
    fn note_new_name(&self) {
        self.is_synced.store(false, Relaxed);
        self.names_made.fetch_add(1, Relaxed);
    }

    /// Records an attempt to remove or replace a file, which is how a log removes records.
    fn note_removal(&self) {
        self.is_synced.store(false, Relaxed);
        self.removals.fetch_add(1, SeqCst);
    }

    fn read_entries(&self) -> io::Result<Vec<DirEntry>> {
        uninterrupted(|| self.entries.entries()?.collect())
    }

    /// Returns the metadata of a file, without following a link, or else of the directory.
    fn stat(&self, name: Option<&str>) -> Result<Filestat, Error> {
        let metadata = uninterrupted(|| match name {
            Some(name) => self.entries.symlink_metadata(name),
            None => self.entries.dir_metadata(),
        });
        Ok(stat_of(&metadata.map_err(for_guest)?))
    }

    fn list(&self) -> Result<Vec<ReaddirEntity>, Error> {
        let mut entities = Vec::new();
        let mut add = |name, filetype| {
            let number = entities.len() as u64 + 1;
            entities.push(ReaddirEntity {
                next: ReaddirCursor::from(number),
                // Use any nonzero inode. The guest ignores it, but its C library would stat each file with inode 0.
                inode: number,
                name,
                filetype,
            });
        };
        add(".".to_owned(), FileType::Directory);
        add("..".to_owned(), FileType::Directory);
        for entry in self.read_entries()? {
            let file_type = type_of(uninterrupted(|| entry.file_type())?);
            // Skip names that are not Unicode: the guest cannot represent them, and log files never have such names.
            if let Ok(name) = entry.file_name().into_string() {
                add(name, file_type);
            }
        }
        Ok(entities)
    }

    /// Returns whether a regular file exists. Fails for other kinds of files: opening a pipe could block, and a link
    /// could lead outside the directory.
    fn has_file(&self, path: &str) -> Result<bool, Error> {
        match self.stat(Some(path)) {
            Ok(stat) if stat.filetype == FileType::RegularFile => Ok(true),
            Ok(_) => Err(Error::invalid_argument().context("not a regular file")),
            Err(e) if matches!(e.downcast_ref(), Some(Errno::Noent)) => Ok(false),
            Err(e) => Err(e),
        }
    }
}

#[async_trait::async_trait]
impl WasiDir for GuestDir {
    fn as_any(&self) -> &dyn Any {
        self
    }

    async fn open_file(
        &self,
        _symlink_follow: bool,
        path: &str,
        oflags: OFlags,
        read: bool,
        write: bool,
        fdflags: FdFlags,
    ) -> Result<OpenResult, Error> {
        let shared = &*self.shared;
        let makes = oflags.contains(OFlags::CREATE);
        let writes = write || makes || oflags.contains(OFlags::TRUNCATE);
        if path == "." {
            // The guest opens "." to list the directory.
            return if writes {
                Err(Errno::Isdir.into())
            } else {
                Ok(OpenResult::Dir(Box::new(self.clone())))
            };
        }
        require_plain(path)?;
        if writes {
            shared.may_write()?;
        }
        match shared.has_file(path)? {
            true if oflags.contains(OFlags::EXCLUSIVE) => return Err(Error::exist()),
            true => {}
            false if makes => {
                let created = shared.host.open(path, Access::Create);
                shared.note_new_name();
                created.map_err(for_guest)?;
            }
            false => return Err(Errno::Noent.into()),
        }
        if !fdflags.is_empty() || oflags.contains(OFlags::DIRECTORY) {
            return Err(Errno::Notsup.into());
        }
        let mut options = OpenOptions::new();
        options.read(read).write(writes);
        options.truncate(oflags.contains(OFlags::TRUNCATE));
        let file = uninterrupted(|| shared.entries.open_with(path, &options));
        let file = file.map(cap_std::fs::File::into_std);
        #[cfg(unix)]
        let file = file.and_then(proglog::embed::system::off_standard_streams);
        let file = Arc::new(shared.host.adopt(file.map_err(for_guest)?, path));
        let is_revoked = Arc::clone(&shared.is_revoked);
        *lock(&shared.opened) = Some(OpenFile {
            file: Arc::clone(&file),
            store_base: base_in_name(path, STORE_SUFFIX),
            write_back: WriteBack::default(),
            mapped: system::Mapped::default(),
            reads: read,
            writes: write,
            is_revoked: Arc::clone(&is_revoked),
            bytes_read: Arc::clone(&shared.bytes_read),
        });
        Ok(OpenResult::File(Box::new(GuestFile { file, is_revoked })))
    }

    async fn readdir(
        &self,
        cursor: ReaddirCursor,
    ) -> Result<Box<dyn Iterator<Item = Result<ReaddirEntity, Error>> + Send>, Error> {
        let listed = usize::try_from(u64::from(cursor)).unwrap_or(usize::MAX);
        let mut listing = lock(&self.shared.listing);
        if listed == 0 {
            *listing = self.shared.list().map_err(for_guest)?;
        }
        // Cap the entries copied per call. The guest takes only what fits its buffer, and calls again for the rest.
        const ENTITIES_MAX: usize = 4096;
        let rest = listing.iter().skip(listed).take(ENTITIES_MAX);
        let rest: Vec<_> = rest.cloned().collect();
        Ok(Box::new(rest.into_iter().map(Ok)))
    }

    async fn unlink_file(&self, path: &str) -> Result<(), Error> {
        require_plain(path)?;
        self.shared.may_write()?;
        let removed = system::remove(&self.shared.entries, &self.shared.host, path);
        self.shared.note_removal();
        removed.map_err(for_guest)
    }

    async fn rename(&self, from: &str, to_dir: &dyn WasiDir, to: &str) -> Result<(), Error> {
        require_plain(from)?;
        require_plain(to)?;
        let shared = &*self.shared;
        shared.may_write()?;
        // Any `GuestDir` is this directory, because a guest has only one.
        if !to_dir.as_any().is::<Self>() {
            return Err(Errno::Notcapable.into());
        }
        if !shared.has_file(from)? {
            return Err(Errno::Noent.into());
        }
        shared.has_file(to)?;
        let renamed = system::rename(&shared.entries, &shared.host, from, to);
        shared.note_new_name();
        shared.note_removal();
        renamed.map_err(for_guest)
    }

    async fn get_filestat(&self) -> Result<Filestat, Error> {
        self.shared.stat(None)
    }

    async fn get_path_filestat(&self, path: &str, _follow: bool) -> Result<Filestat, Error> {
        if path == "." {
            return self.get_filestat().await;
        }
        // By these paths, the guest asks for `Backend::available_bytes` and `Backend::may_have_writer`.
        let size = match path {
            "proglog.space/available" => {
                let available = self.shared.host.available_bytes().map_err(for_guest)?;
                Some(available.ok_or(Errno::Noent)?)
            }
            "proglog.lock/free" => Some((!self.shared.host.may_have_writer()).into()),
            _ => None,
        };
        if let Some(size) = size {
            return Ok(Filestat {
                device_id: 0,
                inode: 0,
                filetype: FileType::RegularFile,
                nlink: 0,
                size,
                atim: None,
                mtim: None,
                ctim: None,
            });
        }
        // By this path, the guest asks for `Backend::is_held`.
        if let Some(name) = path.strip_suffix("/removable") {
            require_plain(name)?;
            let is_held = self.shared.host.is_held(name);
            return Err(if is_held { Errno::Busy } else { Errno::Noent }.into());
        }
        let (path, compared) = split_comparison(path).map_or((path, None), |it| (it.0, Some(it.1)));
        require_plain(path)?;
        if let Some(bytes) = compared {
            self.shared.may_write()?;
            // The guest's time limit cannot interrupt a comparison. After a refusal, it copies the file.
            const COMPARED_BYTES_MAX: u64 = 1 << 30;
            if bytes.end.saturating_sub(bytes.start) > COMPARED_BYTES_MAX
                || !self.shared.has_file(path)?
            {
                return Err(Errno::Noent.into());
            }
            // Open the file again, so that the guest's own descriptor still reports a failed write.
            let file = self.shared.host.open(path, Access::Write);
            let is_durable = file.and_then(|file| file.sync_and_compare(bytes));
            if !is_durable.map_err(for_guest)? {
                return Err(Errno::Noent.into());
            }
        }
        // Report the file as missing if the directory was moved. The log stats its file after each sync, so the sync
        // then fails, as it does in the native engine.
        if self.shared.is_moved()? {
            return Err(Errno::Noent.into());
        }
        if let Some(stat) = system::stat_without_times(&self.shared.entries, path) {
            return Ok(stat);
        }
        self.shared.stat(Some(path))
    }
}

fn not_opened(directory: &Path, source: io::Error) -> proglog::Error {
    proglog::Error::Io {
        action: "open directory",
        file: directory.display().to_string(),
        source,
    }
}

/// Parses `{name}/durable-{start}-{end}`, the path by which a guest asks for [`BackendFile::sync_and_compare`].
fn split_comparison(path: &str) -> Option<(&str, Range<u64>)> {
    let (name, bytes) = path.split_once("/durable-")?;
    let (start, end) = bytes.split_once('-')?;
    Some((name, start.parse().ok()?..end.parse().ok()?))
}

/// Refuses any path that is not the plain name of a file in the directory.
fn require_plain(path: &str) -> Result<(), Error> {
    if matches!(path, "" | "." | "..")
        || path.contains(['/', '\\', '\0'])
        || !system::is_file_name(path)
    {
        return Err(Errno::Notcapable.into());
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::fs;

    use tempfile::TempDir;
    use wiggle::run_in_dummy_executor as run;

    use super::*;

    fn sandbox(mode: Mode) -> (TempDir, GuestDir) {
        let directory = tempfile::tempdir().unwrap();
        let sandbox = GuestDir::open(directory.path(), mode, Arc::default()).unwrap();
        (directory, sandbox)
    }

    fn open(sandbox: &GuestDir, path: &str, oflags: OFlags, write: bool) -> Result<(), Errno> {
        errno(run(sandbox.open_file(true, path, oflags, true, write, FdFlags::empty())).unwrap())
    }

    fn errno<T>(result: Result<T, Error>) -> Result<(), Errno> {
        result
            .map(drop)
            .map_err(|error| error.downcast().expect("an errno"))
    }

    fn names(sandbox: &GuestDir) -> Vec<String> {
        let entries = run(sandbox.readdir(ReaddirCursor::from(0)))
            .unwrap()
            .ok()
            .unwrap();
        let mut names = entries
            .map(|entry| entry.ok().unwrap().name)
            .collect::<Vec<_>>();
        names.sort();
        names
    }

    #[test]
    fn only_plain_names_are_taken() {
        let (directory, sandbox) = sandbox(Mode::Write);
        let outside = directory.path().with_extension("outside");
        fs::write(&outside, "secret").unwrap();
        let outside_name = outside.file_name().unwrap().to_str().unwrap();
        fs::create_dir(directory.path().join("sub")).unwrap();
        fs::write(directory.path().join("sub/file"), "").unwrap();
        let paths = [
            format!("../{outside_name}"),
            outside.to_str().unwrap().to_owned(),
            "..".to_owned(),
            String::new(),
            "sub/file".to_owned(),
            "./0.store".to_owned(),
            "0.store/".to_owned(),
            "0.store/durable-0".to_owned(),
            format!("../{outside_name}/durable-0-1"),
            "a\\b".to_owned(),
            "a\0b".to_owned(),
        ];
        for path in &paths {
            for oflags in [OFlags::empty(), OFlags::CREATE] {
                assert_eq!(
                    open(&sandbox, path, oflags, true),
                    Err(Errno::Notcapable),
                    "{path}"
                );
            }
            let stat = errno(run(sandbox.get_path_filestat(path, true)).unwrap());
            assert_eq!(stat, Err(Errno::Notcapable), "{path}");
            let removed = errno(run(sandbox.unlink_file(path)).unwrap());
            assert_eq!(removed, Err(Errno::Notcapable), "{path}");
        }
        assert_eq!(fs::read(&outside).unwrap(), b"secret");
        fs::remove_file(outside).unwrap();
    }

    #[test]
    fn only_regular_files_are_opened() {
        let (directory, sandbox) = sandbox(Mode::Write);
        fs::create_dir(directory.path().join("0.store")).unwrap();
        assert_eq!(
            open(&sandbox, "0.store", OFlags::empty(), false),
            Err(Errno::Inval)
        );
        #[cfg(unix)]
        {
            let elsewhere = tempfile::NamedTempFile::new().unwrap();
            let link = directory.path().join("link");
            std::os::unix::fs::symlink(elsewhere.path(), &link).unwrap();
            assert_eq!(
                open(&sandbox, "link", OFlags::empty(), false),
                Err(Errno::Inval)
            );
            assert_eq!(
                open(&sandbox, "link", OFlags::CREATE, true),
                Err(Errno::Inval)
            );
            let dangling = directory.path().join("dangling");
            std::os::unix::fs::symlink(elsewhere.path().with_extension("made"), dangling).unwrap();
            assert_eq!(
                open(&sandbox, "dangling", OFlags::CREATE, true),
                Err(Errno::Inval)
            );
            let socket = directory.path().join("socket");
            let _listener = std::os::unix::net::UnixListener::bind(socket).unwrap();
            assert_eq!(
                open(&sandbox, "socket", OFlags::empty(), false),
                Err(Errno::Inval)
            );
            assert!(!elsewhere.path().with_extension("made").exists());
        }
    }

    #[cfg(unix)]
    #[test]
    fn special_files_are_listed_with_their_type_but_not_opened() {
        let (directory, sandbox) = sandbox(Mode::Write);
        let path = |name| directory.path().join(name);
        let elsewhere = tempfile::NamedTempFile::new().unwrap();
        fs::write(path("0.store"), "").unwrap();
        fs::create_dir(path("1.store")).unwrap();
        std::os::unix::fs::symlink(elsewhere.path(), path("2.store")).unwrap();
        std::os::unix::fs::symlink(path("nowhere"), path("3.store")).unwrap();
        let mkfifo = std::process::Command::new("mkfifo")
            .arg(path("4.store"))
            .status();
        assert!(mkfifo.unwrap().success());

        let types = [
            ("0.store", FileType::RegularFile),
            ("1.store", FileType::Directory),
            ("2.store", FileType::SymbolicLink),
            ("3.store", FileType::SymbolicLink),
            // WASI has no file type for a pipe.
            ("4.store", FileType::Unknown),
        ];
        let entries = run(sandbox.readdir(ReaddirCursor::from(0)))
            .unwrap()
            .ok()
            .unwrap();
        let mut listed = entries
            .map(|entry| entry.ok().unwrap())
            .map(|entry| (entry.name, entry.filetype))
            .collect::<Vec<_>>();
        listed.sort_by(|a, b| a.0.cmp(&b.0));
        let expected = types.map(|(name, filetype)| (name.to_owned(), filetype));
        assert_eq!(listed[2..], expected);

        for (name, filetype) in types {
            for follow in [false, true] {
                let stat = run(sandbox.get_path_filestat(name, follow)).unwrap();
                assert_eq!(stat.ok().unwrap().filetype, filetype, "{name}");
            }
            if filetype == FileType::RegularFile {
                continue;
            }
            // Opening a pipe would block until its other end is opened.
            for (oflags, write) in [
                (OFlags::empty(), false),
                (OFlags::empty(), true),
                (OFlags::CREATE, true),
                (OFlags::TRUNCATE, true),
                (OFlags::DIRECTORY, false),
            ] {
                assert_eq!(
                    open(&sandbox, name, oflags, write),
                    Err(Errno::Inval),
                    "{name} with {oflags:?}"
                );
            }
        }
        assert!(!path("nowhere").exists());
    }

    #[test]
    fn the_directory_opens_as_itself_and_is_listed() {
        let (directory, sandbox) = sandbox(Mode::Write);
        open(&sandbox, "0.store", OFlags::CREATE, true).unwrap();
        let opened = sandbox.open_file(true, ".", OFlags::DIRECTORY, true, false, FdFlags::empty());
        let Ok(OpenResult::Dir(listed)) = run(opened).unwrap() else {
            panic!("no directory")
        };
        let escape = listed.open_file(true, "../x", OFlags::CREATE, true, true, FdFlags::empty());
        assert_eq!(errno(run(escape).unwrap()), Err(Errno::Notcapable));
        assert_eq!(names(&sandbox), [".", "..", "0.store"]);
        assert_eq!(open(&sandbox, ".", OFlags::CREATE, true), Err(Errno::Isdir));

        // A listing continues where it stopped, even if files were created or removed since.
        let rest = run(listed.readdir(ReaddirCursor::from(2)))
            .unwrap()
            .ok()
            .unwrap();
        fs::remove_file(directory.path().join("0.store")).unwrap();
        assert_eq!(rest.count(), 1);
    }

    #[cfg(target_os = "linux")]
    #[test]
    fn a_name_that_is_not_unicode_is_skipped() {
        use std::{ffi::OsStr, os::unix::ffi::OsStrExt};

        let (directory, sandbox) = sandbox(Mode::Write);
        fs::write(directory.path().join(OsStr::from_bytes(b"\xff.store")), "").unwrap();
        open(&sandbox, "0.store", OFlags::CREATE, true).unwrap();
        assert_eq!(names(&sandbox), [".", "..", "0.store"]);
    }

    #[test]
    fn files_are_made_and_removed_only_to_write() {
        let (directory, sandbox) = sandbox(Mode::Write);
        open(&sandbox, "0.store", OFlags::CREATE, true).unwrap();
        open(&sandbox, "0.store", OFlags::CREATE, true).unwrap();
        let exclusive = OFlags::CREATE | OFlags::EXCLUSIVE;
        assert_eq!(
            open(&sandbox, "0.store", exclusive, true),
            Err(Errno::Exist)
        );
        assert_eq!(
            open(&sandbox, "1.store", OFlags::empty(), true),
            Err(Errno::Noent)
        );

        let reader = GuestDir::open(directory.path(), Mode::Read, Arc::default()).unwrap();
        assert_eq!(open(&reader, "0.store", OFlags::empty(), false), Ok(()));
        assert_eq!(
            open(&reader, "0.store", OFlags::empty(), true),
            Err(Errno::Rofs)
        );
        assert_eq!(
            open(&reader, "0.store", OFlags::TRUNCATE, false),
            Err(Errno::Rofs)
        );
        assert_eq!(
            open(&reader, "1.store", OFlags::CREATE, false),
            Err(Errno::Rofs)
        );
        assert_eq!(
            errno(run(reader.unlink_file("0.store")).unwrap()),
            Err(Errno::Rofs)
        );
        assert_eq!(
            errno(run(reader.create_dir("d")).unwrap()),
            Err(Errno::Notsup)
        );
        assert_eq!(names(&reader), [".", "..", "0.store"]);

        assert_eq!(errno(run(sandbox.unlink_file("0.store")).unwrap()), Ok(()));
        assert_eq!(
            errno(run(sandbox.unlink_file("0.store")).unwrap()),
            Err(Errno::Noent)
        );
        assert_eq!(
            errno(run(sandbox.create_dir("d")).unwrap()),
            Err(Errno::Notsup)
        );
        assert_eq!(names(&sandbox), [".", ".."]);
    }

    #[test]
    fn only_regular_files_are_renamed_and_only_here_to_write() {
        let (directory, sandbox) = sandbox(Mode::Write);
        let rename = |sandbox: &GuestDir, from: &str, to: &str| {
            errno(run(sandbox.rename(from, sandbox, to)).unwrap())
        };
        fs::write(directory.path().join("0.store.cut"), "short").unwrap();
        fs::write(directory.path().join("0.store"), "long").unwrap();
        fs::create_dir(directory.path().join("sub")).unwrap();

        let reader = GuestDir::open(directory.path(), Mode::Read, Arc::default()).unwrap();
        assert_eq!(rename(&reader, "0.store", "1.store"), Err(Errno::Rofs));
        for (from, to) in [("0.store", "../x"), ("0.store", "sub/x"), ("../x", "x")] {
            assert_eq!(rename(&sandbox, from, to), Err(Errno::Notcapable));
        }
        assert_eq!(rename(&sandbox, "sub", "x"), Err(Errno::Inval));
        assert_eq!(rename(&sandbox, "0.store", "sub"), Err(Errno::Inval));
        assert_eq!(rename(&sandbox, "1.store", "0.store"), Err(Errno::Noent));

        assert_eq!(rename(&sandbox, "0.store.cut", "0.store"), Ok(()));
        assert_eq!(names(&sandbox), [".", "..", "0.store", "sub"]);
        let bytes = fs::read(directory.path().join("0.store")).unwrap();
        assert_eq!(bytes, b"short");
    }

    #[cfg(unix)]
    #[test]
    fn nothing_is_made_in_a_directory_that_took_the_name() {
        let (directory, sandbox) = sandbox(Mode::Write);
        let moved = directory.path().with_extension("moved");
        fs::rename(directory.path(), &moved).unwrap();
        let make = || open(&sandbox, "0.store", OFlags::CREATE, true);
        assert_eq!(make(), Err(Errno::Stale));
        fs::create_dir(directory.path()).unwrap();
        assert_eq!(make(), Err(Errno::Stale));
        assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 0);
        fs::remove_dir(directory.path()).unwrap();
        fs::rename(&moved, directory.path()).unwrap();
        assert_eq!(make(), Ok(()));
    }
}
