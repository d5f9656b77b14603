//! The server's secret key, which signs short-lived tokens. The key is created when the first token is issued.

use std::sync::Mutex;

use proglog_engine::{
    joined::lost_race,
    numbers::{Era, FilesVersion},
};
use ring::{
    hmac,
    rand::{SecureRandom, SystemRandom},
};
use serde::{Deserialize, Serialize};

use crate::{
    Error, ErrorKind, Home, Result, lock,
    storage::home::{Content, MetadataFile},
};

/// Snapshots and mirrors leave this file out, so that a backup cannot sign tokens.
pub(crate) const FILE: &str = "signing-key.json";

pub(super) struct SigningKey {
    file: MetadataFile<KnownKey>,
    /// Held during a load, so that the threads that wait for it need no read of their own.
    loading: Mutex<()>,
}

#[derive(Clone, Default)]
struct KnownKey {
    /// The storage's era when the file was read. In a new era, the file may be lost.
    era: Option<Era>,
    /// `None` if the file is missing or damaged.
    file: Option<KeyFile>,
}

#[derive(Clone, Default, Deserialize, Serialize)]
struct KeyFile {
    key: [u8; 32],
}

impl SigningKey {
    pub(super) fn new(home: Home) -> Self {
        Self {
            file: MetadataFile::unread(home),
            loading: Mutex::default(),
        }
    }

    /// Returns the key if it is in memory.
    pub(super) fn get(&self) -> Option<hmac::Key> {
        let known = Some(self.file.get()).filter(|it| it.era == self.file.home().era())?;
        Some(hmac::Key::new(hmac::HMAC_SHA256, &known.file.as_ref()?.key))
    }

    /// Loads the key into memory. If `creates` is set, durably replaces a missing or damaged key. Blocks.
    pub(super) fn load(&self, creates: bool) -> Result<()> {
        let _alone = lock(&self.loading);
        match self.get() {
            None if creates => self.file.update(KnownKey::create_if_missing),
            None => self.file.refresh(),
            Some(_) => Ok(()),
        }
    }
}

impl KnownKey {
    fn create_if_missing(&mut self) -> Result<bool> {
        let is_missing = self.file.is_none();
        if is_missing {
            let new = self.file.insert(KeyFile::default());
            let failed = |_| Error::new(ErrorKind::Io, "could not generate a signing key");
            SystemRandom::new().fill(&mut new.key).map_err(failed)?;
        }
        Ok(is_missing)
    }

    fn check_era(&self, home: &Home) -> Result<()> {
        (self.era == home.era()).then_some(()).ok_or_else(lost_race)
    }
}

impl Content for KnownKey {
    fn load(home: &Home, _: &Self) -> Result<Self> {
        let era = home.era();
        // Discard the parser's error, which could quote part of the key.
        let file = home.backend.read(FILE)?.and_then(|content| {
            let stored = home.parse_json(FILE, &content).ok();
            if stored.is_none() {
                tracing::warn!("{FILE} in {home} is damaged, so all short-lived tokens have ended");
            }
            stored
        });
        let known = Self { era, file };
        known.check_era(home).map(|()| known)
    }

    fn store(&self, home: &Home, version: FilesVersion) -> Result<()> {
        let content = home.seal(FILE, &self.file)?;
        match home.backend.path() {
            Some(_) => home.backend.write_secret(FILE, &content)?,
            None => home.write_if(FILE, &content, version)?,
        }
        self.check_era(home)
    }

    fn adopt(&mut self, stored: Self) {
        *self = stored;
    }
}
