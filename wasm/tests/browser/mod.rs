//! A native model of a browser's file system: numbered files on a disk with injected failures, kills and power cuts.
//! Also models the worker that opens and deletes files between calls.

use std::{cell::Cell, io, rc::Rc};

use proglog::{
    Error, Log, Options, Result,
    storage::{Access, Backend, BackendFile},
    testing::{FaultBackend, FaultFile},
};
use proglog_wasm::opfs::{COPIES, Handle, Opfs, data_number};

/// An open file that does short reads and writes.
#[derive(Debug)]
pub(crate) struct FaultHandle {
    file: FaultFile,
    calls: Calls,
}

/// Call counters and fault settings, shared by all handles.
#[derive(Clone, Debug, Default)]
pub(crate) struct Calls {
    pub(crate) read_bytes: Rc<Cell<usize>>,
    pub(crate) writes: Rc<Cell<u64>>,
    pub(crate) flushes: Rc<Cell<u64>>,
    /// The maximum number of bytes per read or write call.
    pub(crate) bytes_max: Rc<Cell<Option<usize>>>,
    /// The remaining quota in bytes. `None` means unlimited.
    pub(crate) room_bytes: Rc<Cell<Option<u64>>>,
    /// Whether files report more bytes than were requested, which is how Chromium signals a failure.
    pub(crate) lies: Rc<Cell<bool>>,
    /// Whether reads fail, which some browsers report as 0 bytes.
    pub(crate) reads_nothing: Rc<Cell<bool>>,
    /// How many files are open.
    pub(crate) open: Rc<Cell<usize>>,
}

impl Calls {
    fn part(&self, bytes: usize) -> usize {
        self.bytes_max.get().map_or(bytes, |max| max.min(bytes))
    }
}

impl Handle for FaultHandle {
    fn len(&self) -> io::Result<u64> {
        self.file.len()
    }

    fn read(&self, buffer: &mut [u8], position: u64) -> io::Result<usize> {
        if self.calls.lies.get() {
            return Ok(usize::MAX);
        }
        if self.calls.reads_nothing.get() {
            return Ok(0);
        }
        let part = self.calls.part(buffer.len());
        self.calls
            .read_bytes
            .set(self.calls.read_bytes.get() + part);
        self.file.read_at(&mut buffer[..part], position)
    }

    fn write(&self, bytes: &[u8], position: u64) -> io::Result<usize> {
        self.calls.writes.set(self.calls.writes.get() + 1);
        if self.calls.lies.get() {
            return Ok(bytes.len() + 1);
        }
        let mut part = self.calls.part(bytes.len());
        if let Some(room) = self.calls.room_bytes.get() {
            // Overwriting existing bytes does not count against the quota.
            let length = self.file.len()?;
            let end_max = length.max(position) + room;
            let fits = usize::try_from(end_max - position).unwrap();
            if fits == 0 {
                return Err(io::ErrorKind::QuotaExceeded.into());
            }
            part = part.min(fits);
            let grown = (position + part as u64).saturating_sub(length);
            self.calls.room_bytes.set(Some(room.saturating_sub(grown)));
        }
        self.file.write_at(&bytes[..part], position)?;
        Ok(part)
    }

    fn truncate(&self, bytes: u64) -> io::Result<()> {
        self.file.set_len(bytes)
    }

    fn flush(&self) -> io::Result<()> {
        self.calls.flushes.set(self.calls.flushes.get() + 1);
        self.file.sync()
    }

    fn close(&self) {
        self.calls.open.set(self.calls.open.get() - 1);
    }
}

/// Models a page's worker, which opens, creates and deletes files between calls.
#[derive(Debug)]
pub(crate) struct Browser {
    pub(crate) disk: FaultBackend,
    pub(crate) files: Opfs<FaultHandle>,
    pub(crate) calls: Calls,
}

impl Browser {
    pub(crate) fn on(disk: FaultBackend) -> io::Result<Self> {
        let calls = Calls::default();
        let open = |name: String| handle(&disk, &calls, &name);
        let copies = [0, 1, 2].map(|copy| open(format!("manifest-{copy}")));
        const { assert!(COPIES == 3) };
        let [first, second, third] = copies;
        let numbers: Vec<u32> = disk
            .list()?
            .iter()
            .filter_map(|name| name.parse().ok())
            .collect();
        let copies = [first?, second?, third?];
        let data = open(data_number(&copies, &numbers)?.to_string())?;
        let files = Opfs::open("log", copies, data, &numbers)?;
        for number in files.numbered() {
            files.adopt(number, &open(number.to_string())?)?;
        }
        for number in files.take_unneeded() {
            disk.remove(&number.to_string())?;
            // Browsers make deletions durable without an explicit sync.
            disk.sync_directory()?;
        }
        Ok(Self { disk, files, calls })
    }

    pub(crate) fn log(&self, options: &Options) -> Result<Log<Opfs<FaultHandle>>> {
        Log::open_on(self.files.clone(), options.clone())
    }

    /// Returns the name and content of each of the log's files, sorted by name.
    pub(crate) fn directory(&self) -> Vec<(String, Vec<u8>)> {
        let mut names = self.files.list().unwrap();
        names.sort();
        let read = |name: String| {
            let file = self.files.open(&name, Access::Read).unwrap();
            let bytes = read_all(&file);
            (name, bytes)
        };
        names.into_iter().map(read).collect()
    }
}

pub(crate) fn read_all(file: &impl BackendFile) -> Vec<u8> {
    let mut bytes = vec![0; usize::try_from(file.len().unwrap()).unwrap()];
    let mut read = 0;
    while read < bytes.len() {
        let part = file.read_at(&mut bytes[read..], read as u64).unwrap();
        assert_ne!(part, 0);
        read += part;
    }
    bytes
}

/// Opens a file on the disk. A missing file is created durably.
fn handle(disk: &FaultBackend, calls: &Calls, name: &str) -> io::Result<FaultHandle> {
    let is_new = disk.get(name).is_none();
    let file = disk.open(name, Access::Create)?;
    if is_new {
        disk.sync_directory()?;
    }
    calls.open.set(calls.open.get() + 1);
    let calls = calls.clone();
    Ok(FaultHandle { file, calls })
}

/// Returns whether an injected fault can cause this error.
pub(crate) fn is_io(error: &Error) -> bool {
    matches!(error, Error::Io { .. } | Error::Poisoned { .. })
}
