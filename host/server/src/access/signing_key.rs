//! The server's secret key, which signs short-lived tokens. The key is created when the first token is issued.

use std::sync::{Arc, Mutex};

use proglog_engine::joined::lost_race;
use ring::{
    hmac,
    rand::{SecureRandom, SystemRandom},
};
use serde::{Deserialize, Serialize};

use crate::{
    Error, ErrorKind, Home, Result,
    home::{sealed, until_won},
    lock,
};

/// Snapshots and mirrors leave this file out, so that a backup cannot sign tokens.
pub(crate) const FILE: &str = "signing-key.json";

pub(super) struct SigningKey {
    /// `None` for a server without streams, which makes no tokens.
    home: Option<Home>,
    /// The cached key, with the `JoinedHome::era` at which it was read. A new era means that the file may be lost.
    key: Mutex<Option<(u64, Arc<hmac::Key>)>>,
    /// Whether the key file is known to be missing or damaged. This lock is held while the file is read or written.
    is_missing: Mutex<bool>,
}

#[derive(Default, Deserialize, Serialize)]
struct KeyFile {
    key: [u8; 32],
}

impl SigningKey {
    pub(super) fn new(home: Option<Home>) -> Self {
        Self {
            home,
            key: Mutex::default(),
            is_missing: Mutex::new(false),
        }
    }

    /// Returns the key if it is in memory.
    pub(super) fn get(&self) -> Option<Arc<hmac::Key>> {
        let (era, key) = lock(&self.key).clone()?;
        (era == self.era()).then_some(key)
    }

    fn era(&self) -> u64 {
        (self.home.as_ref().and_then(Home::joined)).map_or(0, |it| it.era())
    }

    /// Loads the key into memory. If `creates` is set, durably replaces a missing or damaged key. Blocks.
    pub(super) fn load(&self, creates: bool) -> Result<()> {
        let is_missing = &mut *lock(&self.is_missing);
        let is_needed = self.get().is_none() && (creates || !*is_missing);
        let Some(home) = self.home.as_ref().filter(|_| is_needed) else {
            return Ok(());
        };
        let (era, stored) = until_won(|| {
            let (era, stored) = (self.era(), Self::read(home, creates)?);
            (era == self.era())
                .then_some((era, stored))
                .ok_or_else(lost_race)
        })?;
        // A joined server never caches the key's absence: another server may create it at any time.
        *is_missing = stored.is_none() && !home.is_joined();
        if let Some(KeyFile { key }) = stored {
            let key = hmac::Key::new(hmac::HMAC_SHA256, &key);
            *lock(&self.key) = Some((era, Arc::new(key)));
        }
        Ok(())
    }

    fn read(home: &Home, creates: bool) -> Result<Option<KeyFile>> {
        let (version, content) = (home.version()?, home.backend.read(FILE)?);
        // Discard the parser's error, which could quote part of the key.
        let mut stored = content.and_then(|content| {
            let stored = home.parse_json::<KeyFile>(FILE, &content).ok();
            if stored.is_none() {
                tracing::warn!("{FILE} in {home} is damaged, so all short-lived tokens have ended");
            }
            stored
        });
        if stored.is_none() && creates {
            let failed = || Error::new(ErrorKind::Io, "could not generate a signing key");
            let new = stored.insert(KeyFile::default());
            (SystemRandom::new().fill(&mut new.key)).map_err(|_| failed())?;
            let content = sealed(new).map_err(|_| failed())?;
            match home.is_joined() {
                true => home.write_if(FILE, &content, version)?,
                false => home.backend.write_secret(FILE, &content)?,
            }
        }
        Ok(stored)
    }
}
