//! A fast path for the guest's positioned reads and writes, and for its syncs.
//!
//! wasi-common decides what a guest may do with a file, and handles all other operations. For a small record, its read
//! and write functions take longer than the system call: they allocate futures and iovec lists, take a lock, and do two
//! lookups. Syncs bypass wasi-common because some file systems do not support its only sync method.

use std::{
    collections::BTreeMap,
    io,
    ops::Range,
    sync::{
        Arc, LazyLock, Mutex,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
};

use proglog::{
    Offset,
    storage::{BackendFile, FsFile},
};
use proglog_abi::Span;
use proglog_engine::lock;
use wasi_common::{Error, snapshots::preview_1::types::Errno};

use super::{system::Mapped, write_back::WriteBack};

/// A file that the guest has open, and the operations that are allowed on it.
pub(crate) struct OpenFile {
    pub(crate) file: Arc<FsFile>,
    /// The base offset of its segment, if the file is a store.
    pub(crate) store_base: Option<Offset>,
    pub(crate) write_back: WriteBack,
    pub(crate) mapped: Mapped,
    pub(crate) reads: bool,
    pub(crate) writes: bool,
    /// See [`GuestDir::revoke`](super::directory::GuestDir::revoke).
    pub(crate) is_revoked: Arc<AtomicBool>,
    /// Counts the bytes read from all files of the guest.
    pub(crate) bytes_read: Arc<AtomicU64>,
}

impl OpenFile {
    fn note_sync(&mut self) {
        self.write_back = WriteBack::after_sync();
        self.mapped.synced();
    }
}

/// The guest's open files, keyed by file descriptor.
#[derive(Default)]
pub(crate) struct OpenFiles {
    files: BTreeMap<i32, OpenFile>,
    /// The descriptors of the writable stores, in the order in which they were opened.
    stores: Vec<(Offset, i32)>,
    /// Mapping for writes must not extend a store beyond this position.
    pub(crate) mapped_to_max: Option<u64>,
    /// The errno of a [`StoreSync`] that has failed, or 0. Locked during every sync: the operating system reports a failed
    /// write to only one of two concurrent syncs, and the other must not succeed.
    sync_errno: Arc<Mutex<i32>>,
    /// The number of syncs that the guest itself has asked for.
    #[cfg(test)]
    pub(crate) guest_syncs: Arc<AtomicU64>,
}

/// A store that the host syncs for the guest, while the guest runs other calls.
pub(crate) struct StoreSync {
    file: Arc<FsFile>,
    errno: Arc<Mutex<i32>>,
}

impl StoreSync {
    /// Syncs the store, and returns the errno. After a failure, all syncs of the guest fail.
    pub(crate) fn run(self) -> i32 {
        let mut errno = lock(&self.errno);
        if *errno == 0 {
            *errno = errno_of(self.file.sync());
        }
        *errno
    }
}

/// The arguments of `fd_pread` and `fd_pwrite`: the address and length of the iovec array, the position in the file,
/// and the address for the number of bytes transferred.
#[derive(Clone, Copy)]
pub(crate) struct Transfer {
    pub(crate) parts: i32,
    pub(crate) len: i32,
    pub(crate) at: i64,
    pub(crate) done: i32,
}

impl OpenFiles {
    pub(crate) fn opened(&mut self, fd: i32, file: OpenFile) {
        let base = file.store_base.filter(|_| file.writes);
        self.stores.extend(base.map(|base| (base, fd)));
        self.files.insert(fd, file);
    }

    pub(crate) fn closed(&mut self, fd: i32) {
        self.stores.retain(|store| store.1 != fd);
        self.files.remove(&fd);
    }

    /// Drops the maps of a file whose length is about to change.
    pub(crate) fn resized(&mut self, fd: i32) {
        if let Some(file) = self.files.get_mut(&fd) {
            file.mapped = Mapped::default();
        }
    }

    /// Handles `fd_pread` with a single iovec. Returns `None` if the request is invalid or has another form, leaving it
    /// to wasi-common.
    pub(crate) fn read(&mut self, memory: &mut [u8], fd: i32, transfer: Transfer) -> Option<i32> {
        let file = self.files.get_mut(&fd).filter(|file| file.reads)?;
        let (part, done) = transfer.ranges(memory)?;
        let position = transfer.at.cast_unsigned();
        let buffer = &mut memory[part];
        let read = match file.mapped.read(file.file.as_file(), buffer, position) {
            Some(()) => Ok(buffer.len()),
            None => file.file.read_at(buffer, position),
        };
        let bytes = read.as_ref().map_or(0, |&bytes| bytes as u64);
        file.bytes_read.fetch_add(bytes, Relaxed);
        Some(finish(memory, done, read))
    }

    /// Handles `fd_pwrite` in the same way as [`OpenFiles::read`] handles `fd_pread`.
    pub(crate) fn write(&mut self, memory: &mut [u8], fd: i32, transfer: Transfer) -> Option<i32> {
        let file = self.files.get_mut(&fd)?;
        (file.writes && !file.is_revoked.load(Relaxed)).then_some(())?;
        let (part, done) = transfer.ranges(memory)?;
        let (bytes, position) = (part.len(), transfer.at.cast_unsigned());
        let (frames, end_max) = (
            &memory[part.clone()],
            self.mapped_to_max.unwrap_or(u64::MAX),
        );
        let mapped = |_| (file.mapped).write(file.file.as_file(), frames, position, end_max);
        let written = match file.store_base.and_then(mapped) {
            Some(()) => Ok(()),
            None => file.file.write_at(&memory[part], position),
        };
        if written.is_ok() {
            let end = position.saturating_add(bytes as u64);
            file.write_back.wrote(&file.file, position..end);
        }
        Some(finish(memory, done, written.map(|()| bytes)))
    }

    /// Handles `fd_datasync` and `fd_sync`. Returns `None` if `fd` is not a known open file.
    pub(crate) fn sync(&mut self, fd: i32) -> Option<i32> {
        let file = self.files.get_mut(&fd)?;
        file.note_sync();
        #[cfg(test)]
        self.guest_syncs.fetch_add(1, Relaxed);
        match *lock(&self.sync_errno) {
            0 => Some(errno_of(file.file.sync())),
            failed => Some(failed),
        }
    }

    /// Returns the store of this segment. The guest may still have a file open that had its name before a truncation.
    pub(crate) fn store_sync(&mut self, base: Offset) -> Option<StoreSync> {
        let (_, newest) = self.stores.iter().rfind(|store| store.0 == base)?;
        let file = self.files.get_mut(newest)?;
        file.note_sync();
        Some(StoreSync {
            file: Arc::clone(&file.file),
            errno: Arc::clone(&self.sync_errno),
        })
    }
}

impl Transfer {
    /// Returns the memory ranges of the single iovec's buffer and of the byte count. Returns `None` if either is out of
    /// bounds.
    fn ranges(self, memory: &[u8]) -> Option<(Range<usize>, Range<usize>)> {
        let place = |ptr: i32, len| {
            let ptr = ptr.cast_unsigned();
            // Return `None` for an invalid address, so that wasi-common reports the error.
            let range = range_of(Span { ptr, len })?;
            (ptr.is_multiple_of(4) && range.end <= memory.len()).then_some(range)
        };
        if self.len != 1 {
            return None;
        }
        let (&[ptr, len], []) = memory[place(self.parts, 8)?].as_chunks::<4>() else {
            return None;
        };
        let (ptr, len) = (u32::from_le_bytes(ptr), u32::from_le_bytes(len));
        let part = range_of(Span { ptr, len })?;
        (len > 0 && part.end <= memory.len()).then_some((part, place(self.done, 4)?))
    }
}

/// Returns the addresses of a span, or `None` if they exceed the address space.
pub(crate) fn range_of(span: Span) -> Option<Range<usize>> {
    let start = usize::try_from(span.ptr).ok()?;
    Some(start..start.checked_add(usize::try_from(span.len).ok()?)?)
}

/// Converts an error to an errno. Returning an error that is not an errno would trap the guest.
pub(crate) fn for_guest(error: impl Into<Error>) -> Error {
    match error.into().downcast() {
        Ok(errno) => errno.into(),
        Err(other) => match other.downcast_ref::<io::Error>().map(io::Error::kind) {
            Some(io::ErrorKind::ReadOnlyFilesystem) => Errno::Rofs.into(),
            // wasi-common does not know the numbers that these have on Windows.
            Some(io::ErrorKind::StorageFull) => Errno::Nospc.into(),
            Some(io::ErrorKind::QuotaExceeded) => Errno::Dquot.into(),
            Some(io::ErrorKind::ResourceBusy) => Errno::Busy.into(),
            _ => Errno::Io.into(),
        },
    }
}

/// Returns the operating system's error number for which the guest gets `errno`. Only Unix has such numbers.
pub(crate) fn os_error_of(errno: i32) -> Option<i32> {
    // It comes first, because every number that WASI lacks gives the same errno.
    const EIO: i32 = 5;
    static PAIRS: LazyLock<Vec<(i32, i32)>> = LazyLock::new(|| {
        let numbers = [EIO].into_iter().chain(1..140).filter(|_| cfg!(unix));
        Vec::from_iter(numbers.map(|it| (errno_of(Err(io::Error::from_raw_os_error(it))), it)))
    });
    PAIRS.iter().find(|it| it.0 == errno).map(|it| it.1)
}

/// Stores the number of bytes transferred in the guest's memory, and returns the errno.
fn finish(memory: &mut [u8], done: Range<usize>, result: io::Result<usize>) -> i32 {
    errno_of(result.map(|bytes| {
        let bytes = u32::try_from(bytes).unwrap_or(u32::MAX);
        memory[done].copy_from_slice(&bytes.to_le_bytes());
    }))
}

fn errno_of(done: io::Result<()>) -> i32 {
    let errno = done.map_err(|e| for_guest(e).downcast().unwrap_or(Errno::Io));
    errno.err().unwrap_or(Errno::Success) as i32
}

#[cfg(all(test, unix))]
mod tests {
    use std::fs;

    use wasi_common::{
        WasiDir,
        file::{FdFlags, OFlags},
    };
    use wiggle::run_in_dummy_executor as run;

    use super::{super::directory::GuestDir, *};
    use proglog_engine::Mode;

    const FD: i32 = 7;

    /// Opens a file of ten bytes through the sandbox.
    fn opened(reads: bool, writes: bool) -> (tempfile::TempDir, OpenFiles) {
        let directory = tempfile::tempdir().unwrap();
        fs::write(directory.path().join("0.store"), "0123456789").unwrap();
        let sandbox = GuestDir::open(directory.path(), Mode::Write, Arc::default()).unwrap();
        let open = |name| {
            let (oflags, fdflags) = (OFlags::empty(), FdFlags::empty());
            run(sandbox.open_file(true, name, oflags, reads, writes, fdflags)).unwrap()
        };
        assert!(sandbox.take_opened().is_none());
        open("0.store").ok().unwrap();
        let mut files = OpenFiles::default();
        files.opened(FD, sandbox.take_opened().unwrap());
        assert!(sandbox.take_opened().is_none());
        assert!(open("1.store").is_err());
        assert!(sandbox.take_opened().is_none());
        (directory, files)
    }

    /// Returns 64 bytes of guest memory: one iovec at address 0, the byte count at 8, and `x` bytes from 16 on.
    fn memory(ptr: u32, len: u32) -> Vec<u8> {
        let mut memory = [ptr.to_le_bytes(), len.to_le_bytes(), [0xff; 4], [0; 4]].concat();
        memory.resize(64, b'x');
        memory
    }

    fn transfer(at: i64) -> Transfer {
        Transfer {
            parts: 0,
            len: 1,
            at,
            done: 8,
        }
    }

    fn done(memory: &[u8]) -> u32 {
        u32::from_le_bytes(memory[8..12].try_into().unwrap())
    }

    #[test]
    fn a_part_is_read_and_written_where_it_is() {
        let (directory, mut files) = opened(true, true);
        let mut bytes = memory(20, 6);
        assert_eq!(files.read(&mut bytes, FD, transfer(2)), Some(0));
        assert_eq!((done(&bytes), &bytes[16..30]), (6, &b"xxxx234567xxxx"[..]));
        assert_eq!(files.read(&mut bytes, FD, transfer(8)), Some(0));
        assert_eq!((done(&bytes), &bytes[16..30]), (2, &b"xxxx894567xxxx"[..]));
        assert_eq!(files.read(&mut bytes, FD, transfer(10)), Some(0));
        assert_eq!(done(&bytes), 0);
        assert_eq!(files.write(&mut bytes, FD, transfer(9)), Some(0));
        assert_eq!(done(&bytes), 6);
        let written = fs::read(directory.path().join("0.store")).unwrap();
        assert_eq!(written, b"012345678894567");
        for read in [true, false] {
            let mut bytes = memory(20, 6);
            let negative = match read {
                true => files.read(&mut bytes, FD, transfer(-1)),
                false => files.write(&mut bytes, FD, transfer(-1)),
            };
            assert_eq!(negative, Some(Errno::Inval as i32));
            assert_eq!(bytes, memory(20, 6));
        }
        files.closed(FD);
        assert_eq!(files.read(&mut bytes, FD, transfer(0)), None);
        assert_eq!(files.write(&mut bytes, FD, transfer(0)), None);
    }

    #[test]
    fn forbidden_operations_are_left_to_wasi_common() {
        let mut bytes = memory(16, 4);
        let (_directory, mut files) = opened(true, false);
        assert_eq!(files.write(&mut bytes, FD, transfer(0)), None);
        assert_eq!(files.read(&mut bytes, FD, transfer(0)), Some(0));
        let (_directory, mut files) = opened(false, true);
        assert_eq!(files.read(&mut bytes, FD, transfer(0)), None);
        assert_eq!(files.write(&mut bytes, FD, transfer(0)), Some(0));
        assert_eq!(files.write(&mut bytes, FD + 1, transfer(0)), None);
    }

    #[test]
    fn addresses_out_of_bounds_are_left_to_wasi_common() {
        let (directory, mut files) = opened(true, true);
        let parts = [
            (16, 0),
            (16, 49),
            (64, 1),
            (u32::MAX, 1),
            (1, u32::MAX),
            (u32::MAX, u32::MAX),
        ];
        let mut attempts: Vec<_> = parts
            .map(|(ptr, len)| (memory(ptr, len), transfer(0)))
            .into();
        let whole = transfer(0);
        attempts.extend(
            [
                Transfer { parts: 2, ..whole },
                Transfer { parts: 60, ..whole },
                Transfer { parts: -8, ..whole },
                Transfer { len: 0, ..whole },
                Transfer { len: 2, ..whole },
                Transfer { len: -1, ..whole },
                Transfer { done: 9, ..whole },
                Transfer { done: 64, ..whole },
                Transfer { done: -4, ..whole },
            ]
            .map(|transfer| (memory(16, 4), transfer)),
        );
        for (mut bytes, transfer) in attempts {
            let before = bytes.clone();
            assert_eq!(files.read(&mut bytes, FD, transfer), None);
            assert_eq!(files.write(&mut bytes, FD, transfer), None);
            assert_eq!(bytes, before);
        }
        let kept = fs::read(directory.path().join("0.store")).unwrap();
        assert_eq!(kept, b"0123456789");
    }
}
