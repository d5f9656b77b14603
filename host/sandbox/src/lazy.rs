//! A global value whose creation can fail, as when no thread can be started.

use std::sync::{Mutex, OnceLock};

use proglog_engine::lock;

/// Like a [`std::sync::LazyLock`], but keeps only a success. After a failure, the next use tries again.
pub(super) struct TryLazy<T> {
    value: OnceLock<T>,
    create: Mutex<fn() -> Result<T, String>>,
}

impl<T> TryLazy<T> {
    pub(super) const fn new(create: fn() -> Result<T, String>) -> Self {
        Self {
            value: OnceLock::new(),
            create: Mutex::new(create),
        }
    }

    #[inline]
    pub(super) fn get(&self) -> Result<&T, String> {
        self.value.get().map_or_else(|| self.create(), Ok)
    }

    #[cold]
    fn create(&self) -> Result<&T, String> {
        let create = lock(&self.create);
        if let Some(value) = self.value.get() {
            return Ok(value);
        }
        let value = create()?;
        Ok(self.value.get_or_init(|| value))
    }
}
