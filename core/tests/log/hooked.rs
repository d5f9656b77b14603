//! An in-memory backend that calls a hook before each operation. The tests share this one type to save compile time,
//! because `Log` is compiled again for each backend type.

use std::{
    fmt, io,
    ops::Range,
    sync::{Arc, Mutex},
};

use proglog::storage::{
    Access, Backend, BackendFile, MemoryBackend, MemoryFile, PendingComparison,
};

/// The hook. Its arguments are the operation's name, the file name and, for "read", the byte count.
type Before = dyn Fn(&'static str, &str, usize) + Send + Sync;
/// Returns whether an operation on a file fails.
type Fails = dyn Fn(&'static str, &str) -> bool + Send + Sync;

#[derive(Clone)]
pub(crate) struct Hooked {
    pub(crate) files: MemoryBackend,
    pub(crate) lists_twice: bool,
    /// Whether space is preallocated. Only then is the hook called for "free space" and "release".
    pub(crate) preallocates: bool,
    /// Makes the error of a failing operation.
    pub(crate) error: fn() -> io::Error,
    before: Arc<Before>,
    fails: Arc<Fails>,
}

impl Hooked {
    pub(crate) fn new(
        files: MemoryBackend,
        before: impl Fn(&'static str, &str, usize) + Send + Sync + 'static,
    ) -> Self {
        let before = Arc::new(before);
        Self {
            files,
            lists_twice: false,
            preallocates: false,
            error: || io::Error::other("an injected fault"),
            before,
            fails: Arc::new(|_, _| false),
        }
    }

    /// Lets reads, comparisons and operations on the directory, fail after they have taken effect.
    pub(crate) fn failing(
        mut self,
        fails: impl Fn(&'static str, &str) -> bool + Send + Sync + 'static,
    ) -> Self {
        self.fails = Arc::new(fails);
        self
    }

    fn after<T>(&self, operation: &'static str, name: &str, done: io::Result<T>) -> io::Result<T> {
        match (self.fails)(operation, name) {
            true => Err((self.error)()),
            false => done,
        }
    }
}

impl fmt::Debug for Hooked {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Hooked")
    }
}

#[derive(Debug)]
pub(crate) struct HookedFile {
    file: MemoryFile,
    name: String,
    hooked: Hooked,
}

impl HookedFile {
    fn before(&self, operation: &'static str) -> &MemoryFile {
        (self.hooked.before)(operation, &self.name, 0);
        &self.file
    }
}

impl Backend for Hooked {
    type File = HookedFile;

    fn name(&self) -> String {
        self.files.name()
    }

    fn list(&self) -> io::Result<Vec<String>> {
        (self.before)("list", "", 0);
        let mut names = self.files.list()?;
        if self.lists_twice {
            names.extend_from_within(..);
        }
        Ok(names)
    }

    fn open(&self, name: &str, access: Access) -> io::Result<HookedFile> {
        let operation = match access {
            Access::Read => "open to read",
            Access::Create => "create",
            _ => "open to write",
        };
        (self.before)(operation, name, 0);
        Ok(HookedFile {
            file: self.after(operation, name, self.files.open(name, access))?,
            name: name.to_owned(),
            hooked: self.clone(),
        })
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        (self.before)("remove", name, 0);
        self.after("remove", name, self.files.remove(name))
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        (self.before)("rename", from, 0);
        self.after("rename", from, self.files.rename(from, to))
    }

    fn cut(&self, name: &str, bytes: u64) -> io::Result<()> {
        (self.before)("cut", name, 0);
        self.files.cut(name, bytes)
    }

    fn sync_directory(&self) -> io::Result<()> {
        (self.before)("sync directory", "", 0);
        self.after("sync directory", "", self.files.sync_directory())
    }

    fn prepare_bytes(&self) -> u64 {
        u64::from(self.preallocates) << 20
    }

    fn available_bytes(&self) -> io::Result<Option<u64>> {
        if self.preallocates {
            (self.before)("free space", "", 0);
        }
        Ok(None)
    }

    fn release(&self) {
        if self.preallocates {
            (self.before)("release", "", 0);
        }
    }
}

impl BackendFile for HookedFile {
    fn len(&self) -> io::Result<u64> {
        self.before("len").len()
    }

    fn read_at(&self, buffer: &mut [u8], position: u64) -> io::Result<usize> {
        let rest = self.file.len()?.saturating_sub(position);
        let bytes = buffer
            .len()
            .min(usize::try_from(rest).unwrap_or(usize::MAX));
        (self.hooked.before)("read", &self.name, bytes);
        (self.hooked).after("read", &self.name, self.file.read_at(buffer, position))
    }

    fn write_at(&self, bytes: &[u8], position: u64) -> io::Result<()> {
        self.before("write").write_at(bytes, position)
    }

    fn set_len(&self, bytes: u64) -> io::Result<()> {
        self.before("set length").set_len(bytes)
    }

    fn sync(&self) -> io::Result<()> {
        self.before("sync").sync()
    }

    fn begin_sync_and_compare(&self, _: Range<u64>) -> Option<PendingComparison> {
        self.before("begin comparing");
        let (hooked, name) = (self.hooked.clone(), self.name.clone());
        Some(Box::new(move || {
            (hooked.before)("compared", &name, 0);
            hooked.after("compared", &name, Ok(true))
        }))
    }

    fn is_removed(&self) -> io::Result<bool> {
        self.before("is removed").is_removed()
    }
}

/// Calls a function once, after a certain number of operations.
#[derive(Clone, Default)]
pub(crate) struct Moment(Arc<Mutex<(u64, Option<Act>)>>);

type Act = Box<dyn FnOnce() + Send>;

impl Moment {
    /// Schedules `act` to run after `left` more operations.
    pub(crate) fn set(&self, left: u64, act: impl FnOnce() + Send + 'static) {
        *self.0.lock().unwrap() = (left, Some(Box::new(act)));
    }

    /// Counts an operation that is about to run.
    pub(crate) fn pass(&self) {
        let mut moment = self.0.lock().unwrap();
        if moment.0 > 0 {
            moment.0 -= 1;
            return;
        }
        let act = moment.1.take();
        drop(moment);
        act.into_iter().for_each(|act| act());
    }

    pub(crate) fn is_over(&self) -> bool {
        self.0.lock().unwrap().1.is_none()
    }
}
