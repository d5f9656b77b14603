//! The directory of an open log: the durability of its file names, and its free space.

mod write_guard;

use std::{io, sync::Arc, time::Duration};

use super::{status::Status, subscribers::Postponed};
use crate::{
    Error, Options, Result,
    error::BoxedError,
    file_names::{SNAPSHOT_FILES, is_snapshot},
    segment::{SegmentFiles, sync_directory},
    storage::{Backend, list_log},
    sync::{
        Condvar, Mutex,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
        lock,
    },
};

/// Automatic preallocation requires free disk space of at least this multiple of the preallocated size.
const AVAILABLE_MIN: u64 = 4;
/// The action in the error of a removal that has no space.
pub(crate) const REMOVE_RECORDS: &str = "remove records from";

/// A log's storage, and the options that it was opened with.
pub(crate) struct Directory<B: Backend> {
    /// Whether files were created since the directory was last synced.
    has_unsynced_files: Mutex<bool>,
    /// Whether the log was a snapshot when it was opened, and has had no append or truncation since.
    is_snapshot: AtomicBool,
    /// [`Options::prepare_bytes_max`], or less once a size limit was enforced that has no room for it.
    prepare_bytes_max: AtomicU64,
    /// The number of write guards.
    writes: Mutex<usize>,
    write_ended: Condvar,
    backend: B,
    options: Options,
    status: Arc<Status>,
}

impl<B: Backend> Directory<B> {
    pub(crate) fn new(
        backend: B,
        options: Options,
        status: &Arc<Status>,
        is_snapshot: bool,
    ) -> Self {
        Self {
            is_snapshot: is_snapshot.into(),
            has_unsynced_files: Mutex::default(),
            prepare_bytes_max: options.prepare_bytes_max.into(),
            writes: Mutex::default(),
            write_ended: Condvar::new(),
            backend,
            options,
            status: Arc::clone(status),
        }
    }

    /// Returns the backend for reading. Changes go through [`Directory::write`].
    pub(crate) fn backend(&self) -> &B {
        &self.backend
    }

    pub(crate) fn options(&self) -> &Options {
        &self.options
    }

    pub(crate) fn status(&self) -> &Arc<Status> {
        &self.status
    }

    /// Returns the time since some fixed moment, for measuring durations. Native builds use a clock that never goes
    /// backwards. In wasm the only clocks are those in the options, and there may be none.
    pub(crate) fn now(&self) -> Option<Duration> {
        #[cfg(not(target_family = "wasm"))]
        {
            use std::sync::LazyLock;

            use crate::sync::{Instant, statics};
            statics! { static START: LazyLock<Instant> = LazyLock::new(Instant::now); }
            Some(START.elapsed())
        }
        #[cfg(target_os = "wasi")]
        if let Some(ms) = self.options.monotonic_clock.now_ms() {
            return Some(Duration::from_millis(ms));
        }
        #[cfg(target_family = "wasm")]
        self.options.clock.now_ms().map(Duration::from_millis)
    }

    #[inline]
    pub(crate) fn is_snapshot(&self) -> bool {
        self.is_snapshot.load(Relaxed)
    }

    /// Makes a snapshot an ordinary log. Call it with the writer's lock before an append or a truncation, after which
    /// the manifest would report losses, and have a restore skip the new segments.
    pub(crate) fn end_snapshot(&self) -> Result<(), BoxedError> {
        if !self.is_snapshot() {
            return Ok(());
        }
        // List the files again, because a server may have taken the directory over.
        let names = list_log(&self.backend)?;
        if is_snapshot(&names) {
            self.write(remove_snapshot_files)?;
        }
        self.is_snapshot.store(false, Relaxed);
        Ok(())
    }

    /// Syncs the directory. A failure poisons the log, because the sync also covers the names of new segments.
    pub(crate) fn sync(&self) -> Result<(), BoxedError> {
        self.write(sync_directory)
    }

    /// Syncs the directory if files were created since it was last synced.
    pub(crate) fn sync_new_files(&self) -> Result<(), BoxedError> {
        self.sync_then_create(|| Ok(()), false)
    }

    /// Syncs the directory entries of earlier files, and then creates new files with `make`. So a power cut can lose
    /// only the newest segment's files, never those of an earlier segment.
    pub(crate) fn create_files<T>(
        &self,
        make: impl FnOnce() -> Result<T, BoxedError>,
    ) -> Result<T, BoxedError> {
        self.sync_then_create(make, true)
    }

    fn sync_then_create<T>(
        &self,
        make: impl FnOnce() -> Result<T, BoxedError>,
        unsynced_after: bool,
    ) -> Result<T, BoxedError> {
        let _wakes = Postponed::begin();
        // Hold the lock during the sync: another thread that reads `false` relies on the directory being synced.
        let mut unsynced = lock(&self.has_unsynced_files);
        if *unsynced {
            // A failure poisons the log before it is unlocked, so no other thread repeats the sync.
            self.sync()?;
            *unsynced = false;
        }
        // Set the flag before calling `make`, which may create some files and then fail.
        *unsynced = unsynced_after;
        make()
    }

    /// Preallocates the store of `segment` up to position `to`, stopping early if `should_continue` returns `false`. Unlike
    /// `Log::reserve`, silently does nothing if the disk is nearly full.
    pub(crate) fn preallocate(
        &self,
        segment: &SegmentFiles<B::File>,
        to: u64,
        mut should_continue: impl FnMut() -> bool,
    ) -> Result<(), BoxedError> {
        let to = to.min(self.preallocation_limit(segment));
        let wanted = to.saturating_sub(segment.prepared_to());
        if wanted == 0 || self.available_bytes() / AVAILABLE_MIN < wanted {
            return Ok(());
        }
        let should_continue = || self.status.may_write() && should_continue();
        match self.write(|_| segment.prepare(to, should_continue)) {
            Err(e) if matches!(*e, Error::Io { .. }) => Err(e),
            // The log works without prepared space, and the sync that has asked for it has succeeded.
            _ => Ok(()),
        }
    }

    pub(crate) fn prepare_bytes_max(&self) -> u64 {
        self.prepare_bytes_max.load(Relaxed)
    }

    /// Preallocates at most `bytes` bytes at a time from now on, and never more than the options allow.
    #[cfg(feature = "internals")]
    pub(crate) fn limit_preallocation(&self, bytes: u64) {
        let bytes = bytes.min(self.options.prepare_bytes_max);
        self.prepare_bytes_max.store(bytes, Relaxed);
    }

    /// Returns the position up to which `segment` may be preallocated: `segment_bytes_max`, or the end of its store if
    /// a large batch made it longer.
    pub(crate) fn preallocation_limit(&self, segment: &SegmentFiles<B::File>) -> u64 {
        self.options.segment_bytes_max.max(segment.store_bytes())
    }

    /// Returns the free disk space, or `u64::MAX` if it is unknown.
    pub(crate) fn available_bytes(&self) -> u64 {
        let known = self.backend.available_bytes().ok().flatten();
        known.unwrap_or(u64::MAX)
    }

    /// Fails if the disk is known to have fewer than `bytes` bytes free.
    pub(crate) fn require_space(&self, action: &'static str, bytes: u64) -> Result<(), BoxedError> {
        if self.available_bytes() < bytes {
            return Err(self.no_space(action, io::ErrorKind::StorageFull, bytes));
        }
        Ok(())
    }

    /// Replaces a removal's error for a lack of space by one that says how much it needs.
    pub(crate) fn with_bytes_needed(&self, e: BoxedError, bytes: u64) -> BoxedError {
        match &*e {
            Error::Io { source, .. } if e.is_disk_full() => {
                self.no_space(REMOVE_RECORDS, source.kind(), bytes)
            }
            _ => e,
        }
    }

    pub(crate) fn no_space(
        &self,
        action: &'static str,
        kind: io::ErrorKind,
        bytes: u64,
    ) -> BoxedError {
        let mut short = format!("not enough disk space: {bytes} more bytes needed");
        if let Ok(Some(available)) = self.backend.available_bytes() {
            short += &format!(", {available} available");
        }
        Error::io(action, self.backend.name(), io::Error::new(kind, short))
    }
}

/// Durably removes the manifest. Its sign goes first, because alone it would mean that the manifest was lost.
pub(crate) fn remove_snapshot_files(backend: &impl Backend) -> Result<(), BoxedError> {
    for name in SNAPSHOT_FILES {
        match backend.remove(name) {
            Err(e) if e.kind() == io::ErrorKind::NotFound => {}
            Err(e) => return Err(Error::io("remove", name, e)),
            Ok(()) => sync_directory(backend)?,
        }
    }
    Ok(())
}
