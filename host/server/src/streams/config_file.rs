//! Synchronizes a served stream's `stream.json` with its in-memory copy.

use std::{
    io,
    path::Path,
    sync::{
        Arc, Mutex, OnceLock, Weak,
        atomic::{AtomicBool, AtomicU8, AtomicU64, Ordering::SeqCst},
    },
};

use super::{
    Config, Stream,
    accounts::{UNMEASURED, Usage},
    metadata::lost::{STORE, last_base, lost_store},
    sole::catalog::Updates,
};
use crate::{
    EngineKind, Error, ErrorKind, Home, Result,
    home::disk::{Disk, FileSystem, failed},
    lock,
    metrics::METRICS,
};

/// The `stream.json` of a stream that is being served.
pub(super) struct ConfigFile {
    pub(super) home: Home,
    /// The stream's entry in its owner's account.
    pub(super) usage: Option<Arc<Usage>>,
    /// Never held during I/O, because each request reads it.
    stored: Mutex<Arc<Config>>,
    /// Held while `stored` is changed, or the file is written.
    changing: Mutex<()>,
    /// Whether `stored` may be only in the journal, with the file outdated or missing. Changed under `changing`.
    is_behind: AtomicBool,
    /// Whether the last write failed. If so, the file may contain a change that is not in `stored`.
    is_in_doubt: AtomicBool,
    /// The inode of the log's directory. 0 while the log is closed, because some file systems may then change it.
    open_inode: AtomicU64,
    /// Whether a missing log may be created, because the journal has its newest records.
    pub(super) may_lack_log: AtomicBool,
    /// Whether the stream had no store when that was last checked.
    pub(super) is_log_lost: AtomicBool,
    /// Whether the log has been opened for writing, which may have changed its files.
    pub(super) was_opened: AtomicBool,
    /// Where a single server's stream reports its changes.
    catalog: OnceLock<(Arc<Updates>, Weak<Stream>)>,
    unreported: AtomicU8,
}

/// The kinds of changes to a stream that its row in the catalog lacks.
#[derive(Clone, Copy)]
pub(super) struct Unreported(u8);

impl Unreported {
    pub(super) const RECORDS: Self = Self(1);
    pub(super) const CONFIG: Self = Self(2);
    /// Copied records, for which retention may be due already.
    pub(super) const OLD_RECORDS: Self = Self(4);

    pub(super) fn has(self, kind: Self) -> bool {
        self.0 & kind.0 != 0
    }
}

impl ConfigFile {
    pub(super) fn new(
        home: Home,
        config: Arc<Config>,
        is_behind: bool,
        usage: Option<Arc<Usage>>,
    ) -> Self {
        let stored = Mutex::new(config);
        Self {
            home,
            usage,
            stored,
            changing: Mutex::default(),
            may_lack_log: AtomicBool::new(is_behind),
            is_log_lost: AtomicBool::new(false),
            is_behind: AtomicBool::new(is_behind),
            is_in_doubt: AtomicBool::new(false),
            open_inode: AtomicU64::new(0),
            was_opened: AtomicBool::new(false),
            catalog: OnceLock::new(),
            unreported: AtomicU8::new(0),
        }
    }

    pub(super) fn get(&self) -> Arc<Config> {
        lock(&self.stored).clone()
    }

    /// Like [`ConfigFile::get`], but cheaper. `look` must not block.
    pub(super) fn with<T>(&self, look: impl FnOnce(&Config) -> T) -> T {
        look(&lock(&self.stored))
    }

    /// Reports the stream's size, as charged to its owner, to the catalog of joined servers.
    pub(super) fn note_size(&self) {
        if let Some(home) = self.home.joined()
            && let Some(usage) = &self.usage
            && let bytes @ ..UNMEASURED = usage.bytes.load(SeqCst)
        {
            home.note_size(bytes + usage.positions_bytes());
        }
    }

    /// Replaces the in-memory configuration with one that is already in the file.
    pub(super) fn set(&self, config: Config) {
        *lock(&self.stored) = Arc::new(config);
        self.report(Unreported::CONFIG);
    }

    pub(super) fn report_to(&self, updates: &Arc<Updates>, stream: &Arc<Stream>) {
        (self.catalog).get_or_init(|| (Arc::clone(updates), Arc::downgrade(stream)));
    }

    /// Queues the stream for the catalog, unless it is queued.
    pub(super) fn report(&self, kind: Unreported) {
        if let Some((updates, stream)) = self.catalog.get()
            && !Unreported(self.unreported.load(SeqCst)).has(kind)
            && self.unreported.fetch_or(kind.0, SeqCst) == 0
        {
            updates.push(stream, &self.get().name);
        }
    }

    pub(super) fn take_unreported(&self) -> Unreported {
        Unreported(self.unreported.swap(0, SeqCst))
    }

    /// Stops charging the stream to its owner.
    pub(super) fn release_usage(&self) {
        self.usage.iter().for_each(|it| it.release());
    }

    /// Returns whether the file may differ from the configuration in memory.
    pub(super) fn may_differ(&self) -> bool {
        self.is_behind.load(SeqCst) || self.is_in_doubt.load(SeqCst)
    }

    /// Changes the in-memory configuration by what `read` finds in the file. Runs one at a time, so that a slow read
    /// cannot undo a later one.
    pub(super) fn take_from<T>(
        &self,
        read: impl FnOnce() -> Result<T>,
        change: impl FnOnce(&mut Config, T),
    ) -> Result<()> {
        let _alone = lock(&self.changing);
        let found = read()?;
        change(Arc::make_mut(&mut lock(&self.stored)), found);
        Ok(())
    }

    /// Changes the file durably. After an error, the file may have the old or the new content.
    pub(super) fn update(&self, change: impl FnOnce(&mut Config)) -> Result<()> {
        let _alone = lock(&self.changing);
        let mut config = self.with(Config::clone);
        change(&mut config);
        let written = config.write(&self.home);
        self.is_in_doubt.store(written.is_err(), SeqCst);
        written?;
        self.set(config);
        self.is_behind.store(false, SeqCst);
        Ok(())
    }

    /// Changes the configuration in memory only. Returns the new file content, to be written later.
    pub(super) fn update_in_memory(&self, change: impl FnOnce(&mut Config)) -> Result<Arc<[u8]>> {
        let _alone = lock(&self.changing);
        let mut config = self.with(Config::clone);
        change(&mut config);
        let content = config.content(&self.home)?;
        self.set(config);
        self.is_behind.store(true, SeqCst);
        Ok(content)
    }

    /// Calls `replace` to write the result of [`ConfigFile::update_in_memory`], unless the file is already current.
    pub(super) fn replace(&self, replace: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
        let _no_update = lock(&self.changing);
        match self.is_behind.load(SeqCst) {
            true => replace(),
            false => Ok(()),
        }
    }

    /// Marks the file as current. Call this once the write in [`ConfigFile::replace`] is durable.
    pub(super) fn mark_stored(&self) {
        self.is_behind.store(false, SeqCst);
        self.may_lack_log.store(false, SeqCst);
    }

    /// Writes the file durably if only the journal has the configuration.
    pub(super) fn catch_up(&self) -> Result<()> {
        match self.is_behind.load(SeqCst) {
            true => self.update(|_| ()),
            false => Ok(()),
        }
    }

    /// Rolls back a failed update, which could otherwise take effect after a restart.
    pub(super) fn undo_failed_update(&self) -> Result<()> {
        match self.is_in_doubt.load(SeqCst) {
            true => self.update(|_| ()),
            false => Ok(()),
        }
    }

    /// Fails unless the home still has this stream. Without this check, opening a missing log would create an empty
    /// log.
    pub(super) fn check_in_place(&self) -> Result<()> {
        let home = &self.home;
        if home.backend.path().is_none() {
            return Ok(());
        }
        home.backend.check_in_charge()?;
        self.check_same_directory()?;
        let found = match self.is_behind.load(SeqCst) {
            true => Config::read_if_whole(home)
                .map(|it| it.or_else(|| Some(Config::clone(&self.get())))),
            false => Config::read(home),
        };
        match found {
            Ok(Some(found)) if found.id == self.get().id => Ok(()),
            // Rewrite the damaged file from the copy in memory.
            Err(error) if error.kind() == ErrorKind::Corrupt => self.update(|_| ()),
            Err(error) => Err(error),
            Ok(_) => Err(self.replaced()),
        }
    }

    /// Fails if the stream has lost all its stores, because opening its log would begin a new one. Reports the loss
    /// of the last store, whose index the opening removes.
    pub(super) fn check_stores(&self, disk: Option<&dyn Disk>) -> Result<()> {
        let Some((disk, path)) = disk.zip(self.home.backend.path()) else {
            return Ok(());
        };
        let names = disk.names(path).map_err(|it| failed("read", path, &it))?;
        let is_lost = last_base(&names, STORE).is_none() && !self.may_lack_log.load(SeqCst);
        let was_lost = self.is_log_lost.swap(is_lost, SeqCst);
        let is_cut = self.with(|it| it.cutting.is_some());
        match lost_store(disk, &self.home, &names) {
            Some(error) if is_lost && was_lost => Err(error),
            Some(error) if is_lost => {
                METRICS.report_damage("stream", &error);
                Err(error)
            }
            Some(error) if !is_cut && last_base(&names, STORE).is_some() => {
                METRICS.report_damage("stream", &error);
                Ok(())
            }
            _ => Ok(()),
        }
    }

    /// Remembers the directory's inode when the log is opened, and clears it when the log is closed.
    pub(super) fn set_open(&self, is_open: bool) {
        let inode = is_open.then(|| self.inode()).flatten();
        self.open_inode.store(inode.unwrap_or(0), SeqCst);
    }

    /// Fails if the directory was replaced while the log was open, even by a copy of this stream.
    pub(super) fn check_same_directory(&self) -> Result<()> {
        let is_missing = || {
            matches!(
                self.home.backend.path().map(Path::try_exists),
                Some(Ok(false))
            )
        };
        match self.open_inode.load(SeqCst) {
            open @ 1.. if self.inode().map_or_else(is_missing, |it| it != open) => {
                Err(self.replaced())
            }
            _ => Ok(()),
        }
    }

    fn inode(&self) -> Option<u64> {
        let disk = FileSystem(EngineKind::Native);
        Some(disk.identity(self.home.backend.path()?)?.1)
    }

    fn replaced(&self) -> Error {
        let home = &self.home;
        let message = format!(
            "{home} was moved, removed or replaced while the server ran; restart the server"
        );
        Error::new(ErrorKind::Io, message)
    }
}
