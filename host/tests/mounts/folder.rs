//! Mounts a folder through FUSE, to simulate a file system that containers or machines share.

use std::{
    collections::HashMap,
    ffi::OsStr,
    fs::{self, File, Permissions},
    io,
    os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt, PermissionsExt, chown},
    path::{Path, PathBuf},
    sync::{
        Arc, Mutex,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use fuser::{
    BackgroundSession, Config, FileAttr, FileHandle, FileType, Filesystem, FopenFlags, Generation,
    INodeNo, InitFlags, KernelConfig, LockOwner, LockType, Mode, OpenFlags, Owner, RenameFlags,
    ReplyAttr, ReplyCreate, ReplyData, ReplyDirectory, ReplyEmpty, ReplyEntry, ReplyOpen,
    ReplyWrite, Request, SecurityContext, SetAttr, WriteFlags,
};
use rustix::io::Errno;
use tempfile::TempDir;

/// How the file system differs from that of a local disk.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Behaviour {
    /// Whether a byte-range lock holds for all mounts of the folder.
    pub(crate) shares_locks: bool,
    /// The error that directory syncs and `fdatasync` return. With `None`, both succeed.
    pub(crate) sync_refusal: Option<Errno>,
    /// Whether file syncs block while the folder contains a file named [`HOLD`].
    pub(crate) can_hang: bool,
}

/// A disk that [can hang](Behaviour::can_hang) blocks its syncs while this file exists.
pub(crate) const HOLD: &str = "hold";

/// A mounted folder. Dropping it unmounts the folder.
pub(crate) struct Mounted {
    _session: BackgroundSession,
    place: TempDir,
}

impl Mounted {
    /// Mounts a folder. If that is not allowed here, reports the test as skipped and returns `None`.
    pub(crate) fn new(folder: &Path, behaviour: Behaviour) -> Option<Self> {
        let place = tempfile::tempdir().unwrap();
        let files = Folder {
            path: folder.to_owned(),
            behaviour,
            open: Mutex::default(),
            last_handle: AtomicU64::default(),
        };
        match fuser::spawn_mount(files, place.path(), &Config::default()) {
            Ok(_session) => Some(Self { _session, place }),
            Err(e) => {
                proglog_harness::skip(&format!("the right to mount with FUSE ({e})"));
                None
            }
        }
    }

    pub(crate) fn path(&self) -> &Path {
        self.place.path()
    }
}

struct Folder {
    path: PathBuf,
    behaviour: Behaviour,
    open: Mutex<HashMap<FileHandle, Arc<File>>>,
    last_handle: AtomicU64,
}

/// Nothing is cached, because another mount may change the folder.
const TTL: Duration = Duration::ZERO;
const GENERATION: Generation = Generation(0);

impl Folder {
    fn path_of(&self, inode: INodeNo) -> io::Result<PathBuf> {
        if inode == INodeNo::ROOT {
            return Ok(self.path.clone());
        }
        for entry in fs::read_dir(&self.path)? {
            let path = entry?.path();
            if fs::symlink_metadata(&path).is_ok_and(|found| found.ino() == inode.0) {
                return Ok(path);
            }
        }
        Err(Errno::NOENT.into())
    }

    fn opened(&self, handle: FileHandle) -> io::Result<Arc<File>> {
        let file = self.open.lock().unwrap().get(&handle).cloned();
        file.ok_or_else(|| Errno::BADF.into())
    }

    fn keep_open(&self, file: File) -> FileHandle {
        let handle = FileHandle(self.last_handle.fetch_add(1, Relaxed) + 1);
        self.open.lock().unwrap().insert(handle, Arc::new(file));
        handle
    }

    fn attributes(&self, inode: INodeNo) -> io::Result<FileAttr> {
        // Check the open files first, because a deleted file has no path but may still be open.
        let is_it = |file: &&Arc<File>| file.metadata().is_ok_and(|found| found.ino() == inode.0);
        let open = self.open.lock().unwrap().values().find(is_it).cloned();
        let found = match open {
            Some(file) => file.metadata()?,
            None => fs::symlink_metadata(self.path_of(inode)?)?,
        };
        let mut attributes = FileAttr::try_from(&found)?;
        attributes.ino = inode;
        Ok(attributes)
    }

    fn attributes_at(&self, name: &OsStr) -> io::Result<FileAttr> {
        FileAttr::try_from(&fs::symlink_metadata(self.path.join(name))?)
    }

    fn refuse_sync(&self) -> io::Result<()> {
        self.behaviour
            .sync_refusal
            .map_or(Ok(()), |errno| Err(errno.into()))
    }
}

/// Answers a request with its result or its error.
macro_rules! answer {
    ($reply:ident, $result:expr, $done:pat => $send:expr) => {
        let result: io::Result<_> = $result;
        match result {
            Ok($done) => $send,
            Err(e) => $reply.error(e.into()),
        }
    };
}

impl Filesystem for Folder {
    fn init(&mut self, _: &Request, config: &mut KernelConfig) -> io::Result<()> {
        if self.behaviour.shares_locks {
            let added = config.add_capabilities(InitFlags::FUSE_POSIX_LOCKS);
            added.map_err(|_| io::ErrorKind::Unsupported)?;
        }
        Ok(())
    }

    fn lookup(&self, _: &Request, _: INodeNo, name: &OsStr, reply: ReplyEntry) {
        answer!(reply, self.attributes_at(name), found => reply.entry(&TTL, &found, GENERATION));
    }

    fn getattr(&self, _: &Request, inode: INodeNo, _: Option<FileHandle>, reply: ReplyAttr) {
        answer!(reply, self.attributes(inode), found => reply.attr(&TTL, &found));
    }

    fn setattr(
        &self,
        _: &Request,
        inode: INodeNo,
        change: SetAttr,
        _: Option<FileHandle>,
        _: bool,
        reply: ReplyAttr,
    ) {
        let set = || {
            let path = self.path_of(inode)?;
            if let Some(bytes) = change.size {
                File::options().write(true).open(&path)?.set_len(bytes)?;
            }
            if let Some(mode) = change.mode {
                fs::set_permissions(&path, Permissions::from_mode(mode.bits().into()))?;
            }
            chown(&path, change.uid, change.gid)?;
            self.attributes(inode)
        };
        answer!(reply, set(), found => reply.attr(&TTL, &found));
    }

    fn unlink(&self, _: &Request, _: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        answer!(reply, fs::remove_file(self.path.join(name)), () => reply.ok());
    }

    fn rename(
        &self,
        _: &Request,
        _: INodeNo,
        from: &OsStr,
        _: INodeNo,
        to: &OsStr,
        _: RenameFlags,
        _: Option<Owner>,
        reply: ReplyEmpty,
    ) {
        answer!(reply, fs::rename(self.path.join(from), self.path.join(to)), () => reply.ok());
    }

    fn open(&self, _: &Request, inode: INodeNo, _: OpenFlags, _: bool, reply: ReplyOpen) {
        let open = || {
            let path = self.path_of(inode)?;
            File::options().read(true).write(true).open(path)
        };
        answer!(reply, open(), file => {
            reply.opened(self.keep_open(file), FopenFlags::FOPEN_DIRECT_IO);
        });
    }

    fn create(
        &self,
        _: &Request,
        _: INodeNo,
        name: &OsStr,
        mode: Mode,
        _: Mode,
        _: OpenFlags,
        _: bool,
        _: Owner,
        _: &[SecurityContext<'_>],
        reply: ReplyCreate,
    ) {
        let create = || {
            let mut options = File::options();
            options.read(true).write(true).create(true).truncate(false);
            let file = options
                .mode(mode.bits().into())
                .open(self.path.join(name))?;
            Ok((self.attributes_at(name)?, file))
        };
        answer!(reply, create(), (found, file) => {
            let handle = self.keep_open(file);
            reply.created(&TTL, &found, GENERATION, handle, FopenFlags::FOPEN_DIRECT_IO);
        });
    }

    fn read(
        &self,
        _: &Request,
        _: INodeNo,
        handle: FileHandle,
        position: u64,
        bytes: u32,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyData,
    ) {
        let read = || {
            let mut buffer = vec![0; usize::try_from(bytes).unwrap()];
            let read = self.opened(handle)?.read_at(&mut buffer, position)?;
            buffer.truncate(read);
            Ok(buffer)
        };
        answer!(reply, read(), bytes => reply.data(&bytes));
    }

    fn write(
        &self,
        _: &Request,
        _: INodeNo,
        handle: FileHandle,
        position: u64,
        bytes: &[u8],
        _: WriteFlags,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyWrite,
    ) {
        let write = || self.opened(handle)?.write_all_at(bytes, position);
        answer!(reply, write(), () => reply.written(u32::try_from(bytes.len()).unwrap()));
    }

    fn release(
        &self,
        _: &Request,
        _: INodeNo,
        handle: FileHandle,
        _: OpenFlags,
        _: Option<LockOwner>,
        _: bool,
        reply: ReplyEmpty,
    ) {
        self.open.lock().unwrap().remove(&handle);
        reply.ok();
    }

    fn fsync(&self, _: &Request, _: INodeNo, handle: FileHandle, data: bool, reply: ReplyEmpty) {
        let sync = || {
            while self.behaviour.can_hang && self.path.join(HOLD).exists() {
                std::thread::sleep(Duration::from_millis(5));
            }
            if data {
                self.refuse_sync()?;
            }
            self.opened(handle)?.sync_all()
        };
        answer!(reply, sync(), () => reply.ok());
    }

    fn fsyncdir(&self, _: &Request, _: INodeNo, _: FileHandle, _: bool, reply: ReplyEmpty) {
        answer!(reply, self.refuse_sync(), () => reply.ok());
    }

    fn readdir(
        &self,
        _: &Request,
        _: INodeNo,
        _: FileHandle,
        from: u64,
        mut reply: ReplyDirectory,
    ) {
        let mut list = || {
            let entries = fs::read_dir(&self.path)?.zip(1..);
            for (entry, number) in entries.skip(usize::try_from(from).unwrap()) {
                let entry = entry?;
                let inode = INodeNo(entry.metadata()?.ino());
                if reply.add(inode, number, FileType::RegularFile, entry.file_name()) {
                    break;
                }
            }
            Ok(())
        };
        answer!(reply, list(), () => reply.ok());
    }

    /// Locks the underlying file through its own open handle, so that other mounts see the lock. Closing the file
    /// releases it.
    fn setlk(
        &self,
        _: &Request,
        _: INodeNo,
        handle: FileHandle,
        _: LockOwner,
        _: u64,
        _: u64,
        kind: LockType,
        _: u32,
        _: bool,
        reply: ReplyEmpty,
    ) {
        let lock = || {
            let file = self.opened(handle)?;
            match kind {
                LockType::Unlock => file.unlock(),
                _ => file.try_lock().map_err(|_| Errno::AGAIN.into()),
            }
        };
        answer!(reply, lock(), () => reply.ok());
    }
}
