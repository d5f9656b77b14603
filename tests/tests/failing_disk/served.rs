//! Serves a disk as a file, which a loop device can use.

use std::{
    fs::File,
    io,
    path::PathBuf,
    sync::Arc,
    time::{Duration, SystemTime},
};

use fuser::{
    BackgroundSession, Config, FileAttr, FileHandle, FileType, Filesystem, FopenFlags, INodeNo,
    LockOwner, OpenFlags, ReplyAttr, ReplyData, ReplyEmpty, ReplyOpen, ReplyWrite, Request,
    WriteFlags,
};

use crate::disk::Disk;

/// A disk that is served as a file until this value is dropped.
pub(crate) struct Served {
    pub(crate) path: PathBuf,
    _session: BackgroundSession,
}

impl Served {
    /// Creates the file. It is the root of a FUSE file system.
    pub(crate) fn new(disk: Arc<Disk>, path: PathBuf) -> io::Result<Self> {
        File::create(&path)?;
        let session = fuser::spawn_mount(DiskFile(disk), &path, &Config::default())?;
        Ok(Self {
            path,
            _session: session,
        })
    }
}

struct DiskFile(Arc<Disk>);

impl Filesystem for DiskFile {
    fn getattr(&self, _: &Request, inode: INodeNo, _: Option<FileHandle>, reply: ReplyAttr) {
        let attributes = FileAttr {
            ino: inode,
            size: self.0.bytes,
            blocks: self.0.bytes / 512,
            atime: SystemTime::UNIX_EPOCH,
            mtime: SystemTime::UNIX_EPOCH,
            ctime: SystemTime::UNIX_EPOCH,
            crtime: SystemTime::UNIX_EPOCH,
            kind: FileType::RegularFile,
            perm: 0o600,
            nlink: 1,
            uid: 0,
            gid: 0,
            rdev: 0,
            blksize: 4096,
            flags: 0,
        };
        reply.attr(&Duration::from_secs(3600), &attributes);
    }

    /// Uses direct I/O, so that every access bypasses the page cache and reaches the disk.
    fn open(&self, _: &Request, _: INodeNo, _: OpenFlags, _: bool, reply: ReplyOpen) {
        reply.opened(FileHandle(0), FopenFlags::FOPEN_DIRECT_IO);
    }

    fn read(
        &self,
        _: &Request,
        _: INodeNo,
        _: FileHandle,
        position: u64,
        bytes: u32,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyData,
    ) {
        match self.0.read(position, bytes as usize) {
            Ok(read) => reply.data(&read),
            Err(errno) => reply.error(errno),
        }
    }

    fn write(
        &self,
        _: &Request,
        _: INodeNo,
        _: FileHandle,
        position: u64,
        bytes: &[u8],
        _: WriteFlags,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyWrite,
    ) {
        match self.0.write(position, bytes) {
            Ok(()) => reply.written(u32::try_from(bytes.len()).unwrap()),
            Err(errno) => reply.error(errno),
        }
    }

    fn fsync(&self, _: &Request, _: INodeNo, _: FileHandle, _: bool, reply: ReplyEmpty) {
        match self.0.flush() {
            Ok(()) => reply.ok(),
            Err(errno) => reply.error(errno),
        }
    }
}
