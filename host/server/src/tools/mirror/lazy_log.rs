//! A log that holds file descriptors only while a mirror works on it.

use std::{num::NonZero, sync::OnceLock};

use proglog::Options;

use crate::{Engine, Home, Mode, Result};

/// Few segments need to be open at once, because a mirror reads them in order.
const OPEN_SEGMENTS_MAX: NonZero<u8> = NonZero::new(4).unwrap();

pub(super) struct LazyLog {
    home: Home,
    log: OnceLock<Box<dyn Engine>>,
    is_writable: bool,
}

impl LazyLog {
    pub(super) fn new(home: &Home) -> Self {
        Self {
            home: home.clone(),
            log: OnceLock::new(),
            is_writable: false,
        }
    }

    pub(super) fn open_to_write(home: &Home, options: Options) -> Result<Self> {
        let log = home.open(Mode::Write, options)?.into();
        Ok(Self {
            home: home.clone(),
            log,
            is_writable: true,
        })
    }

    /// Returns the log. Opens it read-only if it is closed.
    pub(super) fn get(&self) -> Result<&dyn Engine> {
        if let Some(log) = self.log.get() {
            return Ok(&**log);
        }
        let options = Options::new().open_segments_max(OPEN_SEGMENTS_MAX);
        let log = self.home.open(Mode::Read, options.as_stored())?;
        Ok(&**self.log.get_or_init(|| log))
    }

    pub(super) fn is_open(&self) -> bool {
        self.log.get().is_some()
    }

    pub(super) fn is_writable(&self) -> bool {
        self.is_writable
    }

    pub(super) fn close(&mut self) -> Result<()> {
        self.is_writable = false;
        self.log.take().map_or(Ok(()), |it| it.close())
    }

    /// Closes the log if it is in a directory.
    pub(super) fn close_files(&mut self) -> Result<()> {
        match self.home.backend.path() {
            Some(_) => self.close(),
            None => Ok(()),
        }
    }
}
