//! A metadata file with its copy in memory.
//!
//! A single server is the file's only writer, so it reads the file once. Joined servers read it whenever they need it
//! current, and change it by compare-and-set.

use std::sync::{
    Arc, Mutex,
    atomic::{AtomicBool, Ordering::SeqCst},
};

use proglog_engine::numbers::FilesVersion;

use super::{Home, until_won};
use crate::{Result, lock};

/// The content of a [`MetadataFile`].
pub(crate) trait Content: Clone {
    /// Reads the file. `known` is the copy in memory.
    fn load(home: &Home, known: &Self) -> Result<Self>;
    /// Writes the file like [`Home::write_if`].
    fn store(&self, home: &Home, version: FilesVersion) -> Result<()>;
    /// Copies the parts of the file that a joined server keeps in memory. By default it keeps none.
    fn adopt(&mut self, _stored: Self) {}
    /// Returns whether a missing file gives this content.
    fn is_blank(&self) -> bool {
        false
    }
}

pub(crate) struct MetadataFile<T> {
    home: Home,
    /// Never held during I/O, because requests read it.
    copy: Mutex<Arc<T>>,
    /// Held from a read or write of the file until `copy` has its result, so that a slow read cannot undo a later one.
    changing: Mutex<()>,
    /// Whether a single server has read the file.
    is_loaded: AtomicBool,
    /// Whether that read found no content.
    was_blank: AtomicBool,
    is_in_doubt: AtomicBool,
}

impl<T: Content> MetadataFile<T> {
    /// Wraps a file whose content is known.
    pub(crate) fn new(home: Home, content: Arc<T>) -> Self {
        Self {
            home,
            copy: Mutex::new(content),
            changing: Mutex::default(),
            is_loaded: AtomicBool::new(true),
            was_blank: AtomicBool::new(false),
            is_in_doubt: AtomicBool::new(false),
        }
    }

    /// Wraps a file that is read when it is first needed.
    pub(crate) fn unread(home: Home) -> Self
    where
        T: Default,
    {
        Self {
            is_loaded: AtomicBool::new(false),
            ..Self::new(home, Arc::default())
        }
    }

    pub(crate) fn home(&self) -> &Home {
        &self.home
    }

    /// Returns the copy in memory. Never blocks.
    pub(crate) fn get(&self) -> Arc<T> {
        lock(&self.copy).clone()
    }

    /// Like [`MetadataFile::get`], but cheaper. `look` must not block.
    pub(crate) fn with<R>(&self, look: impl FnOnce(&T) -> R) -> R {
        look(&lock(&self.copy))
    }

    /// Replaces the copy in memory, for a caller that stores the content in another way.
    pub(crate) fn set(&self, content: T) {
        *lock(&self.copy) = Arc::new(content);
    }

    /// Returns the file's current content. Does not wait for a running update.
    pub(crate) fn read(&self) -> Result<Arc<T>> {
        match self.home.is_joined() {
            true => self.load().map(Arc::new),
            false => self.refresh().map(|()| self.get()),
        }
    }

    /// Brings the copy in memory up to date.
    pub(crate) fn refresh(&self) -> Result<()> {
        if self.home.is_joined() {
            let _alone = lock(&self.changing);
            self.adopt(until_won(|| self.load())?);
        } else if !self.is_loaded.load(SeqCst) {
            let _alone = lock(&self.changing);
            if !self.is_loaded.load(SeqCst) {
                self.set(self.load()?);
                self.was_blank.store(self.with(T::is_blank), SeqCst);
                self.is_loaded.store(true, SeqCst);
            }
        }
        Ok(())
    }

    /// Changes the file durably. `change` gets the current content, and returns whether to store it. It runs again if
    /// another server writes first. After an error, the file may have the old or the new content. A joined
    /// server's copy gets only the parts that it [adopts](Content::adopt).
    pub(crate) fn update(&self, mut change: impl FnMut(&mut T) -> Result<bool>) -> Result<()> {
        if self.home.is_joined() {
            return until_won(|| {
                let _alone = lock(&self.changing);
                let (version, mut content) = (self.home.version()?, self.load()?);
                if change(&mut content)? {
                    content.store(&self.home, version)?;
                }
                self.adopt(content);
                Ok(())
            });
        }
        self.refresh()?;
        let _alone = lock(&self.changing);
        let mut content = T::clone(&self.get());
        if change(&mut content)? || self.is_in_doubt() {
            let stored = content.store(&self.home, self.home.version()?);
            self.is_in_doubt.store(stored.is_err(), SeqCst);
            stored?;
            self.set(content);
        }
        Ok(())
    }

    /// Returns whether a single server's last write has failed, so that the file may differ from the copy.
    pub(crate) fn is_in_doubt(&self) -> bool {
        self.is_in_doubt.load(SeqCst)
    }

    /// Returns whether a single server has found the file missing or blank since the last call.
    pub(crate) fn take_miss(&self) -> bool {
        self.was_blank.swap(false, SeqCst)
    }

    fn load(&self) -> Result<T> {
        T::load(&self.home, &self.get())
    }

    fn adopt(&self, stored: T) {
        Arc::make_mut(&mut lock(&self.copy)).adopt(stored);
    }
}
