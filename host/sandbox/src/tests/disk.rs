//! Replaces the C library's `fdatasync`, to count, hold and fail the syncs of the stores in one directory.

use std::{
    collections::BTreeMap,
    ffi::c_char,
    fs,
    path::{Path, PathBuf},
    sync::{Arc, LazyLock, Mutex, OnceLock},
};

use proglog_engine::lock;
use tempfile::TempDir;

use super::threads::comes_true;

static DISKS: Mutex<BTreeMap<PathBuf, Syncs>> = Mutex::new(BTreeMap::new());

/// A temporary directory whose syncs a test controls.
pub(super) struct Disk(TempDir);

#[derive(Default)]
struct Syncs {
    count: u64,
    next: Option<Arc<Gate>>,
}

#[derive(Default)]
struct Gate {
    reached: OnceLock<()>,
    succeeds: OnceLock<bool>,
}

/// A sync that blocks until the test decides its outcome.
pub(super) struct HeldSync(Arc<Gate>);

impl Disk {
    pub(super) fn new() -> Self {
        let parent = std::env::temp_dir().canonicalize().unwrap();
        let directory = tempfile::tempdir_in(parent).unwrap();
        lock(&DISKS).insert(directory.path().into(), Syncs::default());
        Self(directory)
    }

    pub(super) fn path(&self) -> &Path {
        self.0.path()
    }

    /// Returns how many syncs of stores have begun.
    pub(super) fn syncs(&self) -> u64 {
        lock(&DISKS)[self.path()].count
    }

    pub(super) fn hold_next_sync(&self) -> HeldSync {
        let gate = Arc::default();
        lock(&DISKS).get_mut(self.path()).unwrap().next = Some(Arc::clone(&gate));
        HeldSync(gate)
    }
}

impl HeldSync {
    pub(super) fn has_begun(&self) -> bool {
        self.0.reached.get().is_some()
    }

    pub(super) fn succeed(&self) {
        self.0.succeeds.set(true).unwrap();
    }

    pub(super) fn fail(&self) {
        self.0.succeeds.set(false).unwrap();
    }
}

impl Drop for HeldSync {
    fn drop(&mut self) {
        // Let a failed test close its log.
        let _ = self.0.succeeds.set(true);
    }
}

/// Counts a sync if `fd` is a store on a [`Disk`], and returns the gate at which it must wait, if any.
fn count_sync(fd: i32) -> Option<Arc<Gate>> {
    let path = fs::read_link(format!("/proc/self/fd/{fd}")).ok()?;
    path.extension().filter(|&it| it == "store")?;
    let mut disks = lock(&DISKS);
    let syncs = disks.get_mut(path.parent()?)?;
    syncs.count += 1;
    syncs.next.take()
}

#[unsafe(no_mangle)]
extern "C" fn fdatasync(fd: i32) -> i32 {
    type SyncFunction = extern "C" fn(i32) -> i32;
    unsafe extern "C" {
        safe fn __errno_location() -> *mut i32;
        fn dlsym(handle: isize, name: *const c_char) -> Option<SyncFunction>;
    }
    const RTLD_NEXT: isize = -1;
    static REPLACED: LazyLock<SyncFunction> = LazyLock::new(|| {
        // SAFETY: the name is a C string, and names a function of this type.
        unsafe { dlsym(RTLD_NEXT, c"fdatasync".as_ptr()) }.unwrap()
    });

    if let Some(gate) = count_sync(fd) {
        gate.reached.set(()).unwrap();
        // A panic would abort all tests, so fail the sync if its test hangs.
        if !comes_true(|| gate.succeeds.get().is_some()) || !gate.succeeds.wait() {
            // SAFETY: the C library returns a valid pointer to this thread's `errno`.
            unsafe { *__errno_location() = rustix::io::Errno::IO.raw_os_error() };
            return -1;
        }
    }
    REPLACED(fd)
}
