//! A file as wasi-common sees it. It shares its descriptor with the fast path in `files.rs`.
//!
//! wasi-common's own files would need a second descriptor, and turn errors that it does not know into traps.

use std::{
    any::Any,
    io::{IoSlice, IoSliceMut, Read, Seek, SeekFrom, Write},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
};

use cap_fs_ext::MetadataExt;
use cap_std::fs::Metadata;
use proglog::{
    embed::system::uninterrupted,
    storage::{BackendFile, FsFile},
};
use wasi_common::{
    Error, WasiFile,
    file::{FileType, Filestat},
    snapshots::preview_1::types::Errno,
};

use super::files::for_guest;

pub(crate) struct GuestFile {
    pub(crate) file: Arc<FsFile>,
    /// See [`GuestDir::revoke`](super::directory::GuestDir::revoke).
    pub(crate) is_revoked: Arc<AtomicBool>,
}

impl GuestFile {
    fn writable(&self) -> Result<&FsFile, Error> {
        match self.is_revoked.load(Relaxed) {
            true => Err(Errno::Rofs.into()),
            false => Ok(&self.file),
        }
    }
}

/// Converts metadata for the guest, which gets no times.
pub(super) fn stat_of(metadata: &Metadata) -> Filestat {
    Filestat {
        device_id: metadata.dev(),
        inode: metadata.ino(),
        filetype: type_of(metadata.file_type()),
        nlink: metadata.nlink(),
        size: metadata.len(),
        atim: None,
        mtim: None,
        ctim: None,
    }
}

pub(super) fn type_of(file_type: cap_std::fs::FileType) -> FileType {
    match file_type {
        it if it.is_file() => FileType::RegularFile,
        it if it.is_dir() => FileType::Directory,
        it if it.is_symlink() => FileType::SymbolicLink,
        _ => FileType::Unknown,
    }
}

// WASI allows short reads and writes, so the positioned ones transfer only the first buffer that is not empty.
#[async_trait::async_trait]
impl WasiFile for GuestFile {
    fn as_any(&self) -> &dyn Any {
        self
    }

    async fn get_filetype(&self) -> Result<FileType, Error> {
        Ok(FileType::RegularFile)
    }

    async fn get_filestat(&self) -> Result<Filestat, Error> {
        let metadata = uninterrupted(|| Metadata::from_file(self.file.as_file()));
        Ok(stat_of(&metadata.map_err(for_guest)?))
    }

    async fn set_filestat_size(&self, size: u64) -> Result<(), Error> {
        self.writable()?.set_len(size).map_err(for_guest)
    }

    async fn read_vectored<'a>(&self, buffers: &mut [IoSliceMut<'a>]) -> Result<u64, Error> {
        let read = self.file.as_file().read_vectored(buffers);
        Ok(read.map_err(for_guest)? as u64)
    }

    async fn read_vectored_at<'a>(
        &self,
        buffers: &mut [IoSliceMut<'a>],
        position: u64,
    ) -> Result<u64, Error> {
        let Some(buffer) = buffers.iter_mut().find(|it| !it.is_empty()) else {
            return Ok(0);
        };
        Ok(self.file.read_at(buffer, position).map_err(for_guest)? as u64)
    }

    async fn write_vectored<'a>(&self, buffers: &[IoSlice<'a>]) -> Result<u64, Error> {
        let written = self.writable()?.as_file().write_vectored(buffers);
        Ok(written.map_err(for_guest)? as u64)
    }

    async fn write_vectored_at<'a>(
        &self,
        buffers: &[IoSlice<'a>],
        position: u64,
    ) -> Result<u64, Error> {
        let Some(buffer) = buffers.iter().find(|it| !it.is_empty()) else {
            return Ok(0);
        };
        (self.writable()?.write_at(buffer, position)).map_err(for_guest)?;
        Ok(buffer.len() as u64)
    }

    async fn seek(&self, position: SeekFrom) -> Result<u64, Error> {
        self.file.as_file().seek(position).map_err(for_guest)
    }
}
