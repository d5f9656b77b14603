//! Synchronizes a served stream's `stream.json` with its in-memory copy.

use std::{
    io,
    path::Path,
    sync::{
        Arc, Mutex, OnceLock,
        atomic::{AtomicBool, AtomicU8, AtomicU64, Ordering::SeqCst},
    },
};

use proglog_engine::numbers::FilesVersion;

use super::accounts::{UNMEASURED, Usage};
use crate::{
    EngineKind, Error, ErrorKind, Home, Result, lock,
    log::TAIL_FILE,
    metadata::{
        config::Config,
        lost::{STORE, last_base, lost_store},
    },
    metrics::METRICS,
    storage::home::{
        CONFIG_FILE, Content, MetadataFile,
        disk::{Disk, FileSystem, failed},
    },
};

/// The `stream.json` of a stream that is being served.
pub(super) struct ConfigFile {
    file: MetadataFile<Config>,
    /// The stream's entry in its owner's account.
    pub(super) usage: Option<Arc<Usage>>,
    /// Whether the configuration may be only in the journal, with the file outdated or missing.
    is_behind: AtomicBool,
    /// Held while `is_behind` and the file change together.
    changing: Mutex<()>,
    /// The inode of the log's directory. 0 while the log is closed, because some file systems may then change it.
    open_inode: AtomicU64,
    /// Whether a missing log may be created, because the journal has its newest records.
    pub(super) may_lack_log: AtomicBool,
    /// Whether the stream had no store when that was last checked.
    pub(super) is_log_lost: AtomicBool,
    /// Whether the log was opened for writing without its last store.
    pub(super) has_lost_end: AtomicBool,
    /// Whether the state was loaded without `state.json`.
    pub(super) has_missed_state: AtomicBool,
    /// Whether the log has been opened for writing, which may have changed its files.
    pub(super) was_opened: AtomicBool,
    /// Queues the stream for a catalog that follows its changes.
    enqueue: OnceLock<Box<dyn Fn() + Send + Sync>>,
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
        Self {
            file: MetadataFile::new(home, config),
            usage,
            changing: Mutex::default(),
            may_lack_log: AtomicBool::new(is_behind),
            is_log_lost: AtomicBool::new(false),
            is_behind: AtomicBool::new(is_behind),
            open_inode: AtomicU64::new(0),
            has_lost_end: AtomicBool::new(false),
            has_missed_state: AtomicBool::new(false),
            was_opened: AtomicBool::new(false),
            enqueue: OnceLock::new(),
            unreported: AtomicU8::new(0),
        }
    }

    pub(super) fn home(&self) -> &Home {
        self.file.home()
    }

    pub(super) fn get(&self) -> Arc<Config> {
        self.file.get()
    }

    /// Like [`ConfigFile::get`], but cheaper. `look` must not block.
    pub(super) fn with<T>(&self, look: impl FnOnce(&Config) -> T) -> T {
        self.file.with(look)
    }

    /// Reports the stream's size, as charged to its owner, to the catalog of joined servers.
    pub(super) fn note_size(&self) {
        if let Some(home) = self.home().joined()
            && let Some(usage) = &self.usage
            && let bytes @ ..UNMEASURED = usage.bytes.load(SeqCst)
        {
            home.note_size(bytes + usage.positions_bytes());
        }
    }

    /// Replaces the in-memory configuration with one that is already in the file.
    pub(super) fn set(&self, config: Config) {
        self.file.set(config);
        self.report(Unreported::CONFIG);
    }

    pub(super) fn report_to(&self, enqueue: impl Fn() + Send + Sync + 'static) {
        self.enqueue.get_or_init(|| Box::new(enqueue));
    }

    /// Queues the stream for the catalog, unless it is queued.
    pub(super) fn report(&self, kind: Unreported) {
        if let Some(enqueue) = self.enqueue.get()
            && !Unreported(self.unreported.load(SeqCst)).has(kind)
            && self.unreported.fetch_or(kind.0, SeqCst) == 0
        {
            enqueue();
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
        self.is_behind.load(SeqCst) || self.file.is_in_doubt()
    }

    /// Returns the file's content. Fails if it is missing, or belongs to a newer stream with the same name.
    pub(super) fn read(&self) -> Result<Config> {
        self.file.read().map(Arc::unwrap_or_clone)
    }

    /// Reads the settings again, if another server can change them.
    pub(super) fn refresh(&self) -> Result<()> {
        self.file.refresh()
    }

    /// Changes the file durably. After an error, the file may have the old or the new content.
    pub(super) fn update(&self, change: impl Fn(&mut Config)) -> Result<()> {
        self.update_if(|_| true, change)
    }

    /// Like [`ConfigFile::update`], if the current configuration meets a condition.
    pub(super) fn update_if(
        &self,
        mut condition: impl FnMut(&Config) -> bool,
        change: impl Fn(&mut Config),
    ) -> Result<()> {
        let _alone = lock(&self.changing);
        self.file.update(|config| {
            let is_met = condition(config);
            if is_met {
                change(config);
            }
            Ok(is_met || self.is_behind.load(SeqCst))
        })?;
        self.report(Unreported::CONFIG);
        self.is_behind.store(false, SeqCst);
        Ok(())
    }

    /// Changes the configuration in memory only. Returns the new file content, to be written later.
    pub(super) fn update_in_memory(&self, change: impl FnOnce(&mut Config)) -> Result<Arc<[u8]>> {
        let _alone = lock(&self.changing);
        let mut config = self.with(Config::clone);
        change(&mut config);
        let content = config.content(self.home())?;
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
        match self.file.is_in_doubt() {
            true => self.update(|_| ()),
            false => Ok(()),
        }
    }

    /// Fails unless the home still has this stream. Without this check, opening a missing log would create an empty
    /// log.
    pub(super) fn check_in_place(&self) -> Result<()> {
        let home = self.home();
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
    /// of the last store, whose index the opening removes, and returns `false` then.
    pub(super) fn check_stores(&self, disk: Option<&dyn Disk>) -> Result<bool> {
        let Some((disk, path)) = disk.zip(self.home().backend.path()) else {
            return Ok(true);
        };
        let names = disk.names(path).map_err(|it| failed("read", path, &it))?;
        // An interrupted deletion may have left a temporary copy of records, which a redaction would miss.
        for name in names
            .iter()
            .filter(|it| it.strip_suffix(".new") == Some(TAIL_FILE))
        {
            self.home().backend.remove(name)?;
        }
        let is_lost = last_base(&names, STORE).is_none() && !self.may_lack_log.load(SeqCst);
        let was_lost = self.is_log_lost.swap(is_lost, SeqCst);
        let is_cut = self.with(|it| it.cutting.is_some());
        match lost_store(disk, self.home(), &names) {
            Some(error) if is_lost && was_lost => Err(error),
            Some(error) if is_lost => {
                METRICS.report_damage("stream", &error);
                Err(error)
            }
            Some(error) if !is_cut && last_base(&names, STORE).is_some() => {
                METRICS.report_damage("stream", &error);
                Ok(false)
            }
            _ => Ok(true),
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
                self.home().backend.path().map(Path::try_exists),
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
        Some(disk.identity(self.home().backend.path()?)?.1)
    }

    fn replaced(&self) -> Error {
        let home = self.home();
        let message = format!(
            "{home} was moved, removed or replaced while the server ran; put it back if you can, then restart the server"
        );
        Error::new(ErrorKind::Io, message)
    }
}

impl Content for Config {
    fn load(home: &Home, known: &Self) -> Result<Self> {
        let own = Self::read(home)?.filter(|it| it.id == known.id);
        own.ok_or_else(|| Error::new(ErrorKind::NotFound, format!("{home} was deleted")))
    }

    fn store(&self, home: &Home, version: FilesVersion) -> Result<()> {
        home.write_json_if(CONFIG_FILE, self, version).map(drop)
    }

    /// Leaves out the lives and `is_deleted`, which must change in step with the log that this server has seen.
    fn adopt(&mut self, stored: Self) {
        (self.expiry, self.retention) = (stored.expiry, stored.retention);
        self.created_retention = stored.created_retention;
        self.is_erased |= self.is_deleted && stored.is_erased;
    }
}
