//! A disk that refuses every change. A server keeps answering reads when its writes fail, so on this disk its own code
//! can answer a command without changing a file.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use proglog::{Offset, Options, embed::LogEnd};
use proglog_engine::{home::DiskSpace, outage::OutageReporter};

use crate::{
    Engine, Error, ErrorKind, Mode, Result,
    storage::home::{
        SharedStores,
        disk::{Disk, FileSystem, Guard, Identity, SyncAll},
    },
};

pub(super) struct ReadOnlyDisk(pub(super) FileSystem);

/// Implements methods by calling those of the real disk.
macro_rules! forward {
    ($(fn $name:ident($($arg:ident: $type:ty),*) -> $result:ty;)*) => {
        $(fn $name(&self, $($arg: $type),*) -> $result { self.0.$name($($arg),*) })*
    };
}

/// Implements methods that do nothing but return a value.
macro_rules! constant {
    ($(fn $name:ident($($type:ty),*) -> $result:ty = $value:expr;)*) => {
        $(fn $name(&self, $(_: $type),*) -> $result { $value })*
    };
}

impl Disk for ReadOnlyDisk {
    fn open_log(
        &self,
        path: &Path,
        _: Mode,
        options: Options,
        report: OutageReporter,
    ) -> Result<Box<dyn Engine>> {
        self.0
            .open_log(path, Mode::Read, options.as_stored(), report)
    }

    forward! {
        fn read(file: &Path) -> io::Result<Vec<u8>>;
        fn read_start(file: &Path, bytes: usize) -> io::Result<Vec<u8>>;
        fn metadata(file: &Path) -> Option<fs::Metadata>;
        fn salvage(file: &Path) -> Vec<u8>;
        fn names(path: &Path) -> io::Result<Vec<String>>;
        fn has_more_than(path: &Path, count: usize) -> bool;
        fn stamp(path: &Path, counts: fn(&str) -> bool) -> io::Result<u64>;
        fn birth(file: &Path) -> u64;
        fn subdirectories(path: &Path) -> io::Result<Vec<PathBuf>>;
        fn identity(path: &Path) -> Option<Identity>;
        fn exists(path: &Path) -> io::Result<bool>;
        fn space(path: &Path) -> DiskSpace;
        fn log_end(path: &Path, bytes_max: usize) -> Result<Option<(LogEnd, Vec<u8>)>>;
        fn inspect_log(path: &Path) -> Result<Box<dyn Engine>>;
        fn is_mounted_apart(path: &Path) -> bool;
        fn own_journal(streams: &Path) -> io::Result<Guard>;
        fn lock_directory(path: &Path) -> Result<Guard>;
        fn lock_log(path: &Path) -> Option<Guard>;
    }

    constant! {
        fn sync(&Path) -> io::Result<()> = Ok(());
        fn sync_directory(&Path) -> io::Result<()> = Ok(());
        fn file_system(&Path) -> Option<SyncAll> = None;
        fn write(&Path, &[u8]) -> io::Result<()> = refuse();
        fn write_unsynced(&Path, &[u8]) -> io::Result<()> = refuse();
        fn append(&Path, u64, &[u8]) -> io::Result<()> = refuse();
        fn truncate(&Path, u64) -> io::Result<()> = refuse();
        fn rename(&Path, &Path) -> io::Result<()> = refuse();
        fn create_directory(&Path) -> io::Result<()> = refuse();
        fn remove(&Path) -> io::Result<()> = refuse();
        fn remove_file(&Path) -> io::Result<()> = refuse();
        fn remove_directory(&Path) -> io::Result<()> = refuse();
        fn create_root(&Path) -> Result<()> = Err(Error::new(ErrorKind::Io, REFUSAL));
        fn snapshot_log(&Path, &Path) -> Result<()> = Err(Error::new(ErrorKind::Io, REFUSAL));
        fn copy_log(&Path, &Path, &SharedStores) -> proglog::Result<Offset> = Err(proglog::Error::ReadOnly);
        fn complete_copy(&Path, &Path, bool) -> proglog::Result<()> = Err(proglog::Error::ReadOnly);
    }
}

const REFUSAL: &str = "this command only reads; start the server, and give its URL";

fn refuse() -> io::Result<()> {
    Err(io::Error::other(REFUSAL))
}
