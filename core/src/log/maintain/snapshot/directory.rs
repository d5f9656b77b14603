//! Writes a capture to a directory.
//!
//! The stores of sealed segments are hard-linked, because nothing is written to them any more: a truncation replaces
//! files, and appends never go to a store that has another hard link (see `Segment::recover`). All other files are copied.

use std::{
    fs::{self, File},
    io::{self, Read, Seek, SeekFrom, Write},
    path::Path,
};

use super::{super::unfinished::failed, capture::Output, write};
use crate::{
    error::BoxedError,
    file_names::index_base,
    storage::{
        Backend, FsBackend,
        fs::system::{MOVES_OPEN_FILES, uninterrupted},
        zeros,
    },
};

pub(super) struct DirectoryOutput<'a> {
    pub(super) directory: &'a Path,
    /// Copies a sealed store that cannot be linked.
    pub(super) copy_store: &'a dyn Fn(&Path, &Path) -> io::Result<()>,
}

impl Output for DirectoryOutput<'_> {
    fn add_sealed(&mut self, name: &str, from: &Path) -> Result<(), BoxedError> {
        let to = self.directory.join(name);
        match link(from, &to)? {
            true => Ok(()),
            false => (self.copy_store)(from, &to).map_err(|e| failed("copy", from, e)),
        }
    }

    fn add_start(&mut self, name: &str, from: &Path, bytes_max: u64) -> Result<u64, BoxedError> {
        let source = File::open(from).map_err(|e| failed("open", from, e))?;
        let mut source = source.take(bytes_max);
        let copy = |mut file| match index_base(name) {
            Some(_) => copy_with_holes(&mut source, &mut file),
            None => io::copy(&mut source, &mut file),
        };
        let copied = File::create(self.directory.join(name)).and_then(copy);
        copied.map_err(|e| failed("copy", from, e))
    }

    fn add_bytes(&mut self, name: &str, content: Vec<u8>) -> Result<(), BoxedError> {
        write(self.directory, name, &content)
    }

    fn discard(&mut self, is_stale: &dyn Fn(&str) -> bool) -> Result<(), BoxedError> {
        let names = FsBackend::inspect(self.directory)?.list();
        let names = names.map_err(|e| failed("list", self.directory, e))?;
        for name in names.iter().filter(|it| is_stale(it)) {
            let path = self.directory.join(name);
            uninterrupted(|| fs::remove_file(&path)).map_err(|e| failed("remove", &path, e))?;
        }
        Ok(())
    }
}

/// Creates a hard link. Returns `false` if that is not possible, so that the file has to be copied.
fn link(from: &Path, to: &Path) -> Result<bool, BoxedError> {
    if !MOVES_OPEN_FILES {
        // A reader of one name could keep the other's directory from being removed.
        return Ok(false);
    }
    match uninterrupted(|| fs::hard_link(from, to)) {
        Ok(()) => Ok(true),
        Err(e) if e.kind() == io::ErrorKind::NotFound => Err(failed("link", from, e)),
        Err(_) => Ok(false),
    }
}

/// Copies bytes, and returns how many. Blocks of zeros take no disk space in the copy.
fn copy_with_holes(from: &mut impl Read, to: &mut File) -> io::Result<u64> {
    let (mut block, mut end) = ([0; 4096], 0);
    while let bytes @ 1.. = from.read(&mut block)? {
        end += bytes as u64;
        if zeros::all(&block[..bytes]) {
            to.seek(SeekFrom::Start(end))?;
        } else {
            to.write_all(&block[..bytes])?;
        }
    }
    to.set_len(end).map(|()| end)
}
