//! A planted bug: storage that takes the bytes in the page cache for those on the disk.

use std::{io, ops::Range};

use proglog::storage::{Access, Backend, BackendFile, FsBackend, FsFile};

#[derive(Debug)]
pub(crate) struct Trusting<T>(pub(crate) T);

impl Backend for Trusting<FsBackend> {
    type File = Trusting<FsFile>;

    fn name(&self) -> String {
        self.0.name()
    }

    fn list(&self) -> io::Result<Vec<String>> {
        self.0.list()
    }

    fn open(&self, name: &str, access: Access) -> io::Result<Self::File> {
        self.0.open(name, access).map(Trusting)
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.0.remove(name)
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.0.rename(from, to)
    }

    fn sync_directory(&self) -> io::Result<()> {
        self.0.sync_directory()
    }
}

impl BackendFile for Trusting<FsFile> {
    fn len(&self) -> io::Result<u64> {
        self.0.len()
    }

    fn read_at(&self, buffer: &mut [u8], position: u64) -> io::Result<usize> {
        self.0.read_at(buffer, position)
    }

    fn write_at(&self, bytes: &[u8], position: u64) -> io::Result<()> {
        self.0.write_at(bytes, position)
    }

    fn set_len(&self, bytes: u64) -> io::Result<()> {
        self.0.set_len(bytes)
    }

    fn sync(&self) -> io::Result<()> {
        self.0.sync()
    }

    fn sync_and_compare(&self, _: Range<u64>) -> io::Result<bool> {
        self.0.sync().map(|()| true)
    }
}
