//! The tokens of a server, and their rights.
//!
//! A token is a line of the tokens file, an identity provider's JWT, or a short-lived token that this server issued to
//! the holder of another token. The [`Verifier`] turns each kind into a [`Caller`].

mod cache;
mod caller;
mod crypto;
mod file;
mod keys;
mod owner;
mod provider;
mod rights;
mod rules;
mod short_lived;
mod signing_key;
mod source;
mod verifier;
pub(crate) mod write_rules;

use std::{
    path::{Path, PathBuf},
    sync::Arc,
};

use sha2::{Digest, Sha256};

pub(crate) use self::{
    caller::{Caller, missing_token, while_valid},
    owner::{Owner, split_owner},
    rights::{LogName, Right, covers},
    short_lived::{TokenRequest, URL_SECONDS_MAX},
    signing_key::FILE as SIGNING_KEY_FILE,
    verifier::Verifier,
};
use self::{file::Lines, source::Reloaded};
pub use self::{
    file::Token,
    provider::{IdentityProvider, ProviderKeys},
    rights::Rights,
};

/// The tokens that a server accepts: those in a file with one line of JSON per [`Token`], those of an
/// [`IdentityProvider`], and the short-lived tokens issued to holders of either kind.
#[derive(Debug)]
pub struct Tokens {
    file: Option<Arc<Reloaded<Lines>>>,
    provider: Option<Arc<IdentityProvider>>,
}

impl Tokens {
    /// Reads a tokens file. Invalid lines give no rights, and the first one is logged.
    ///
    /// # Errors
    ///
    /// Returns a message if the file cannot be read, or if it has only invalid lines.
    pub fn open(file: PathBuf) -> Result<Self, String> {
        Ok(Self {
            file: Some(Lines::open(file)?),
            provider: None,
        })
    }

    /// Accepts the JWTs of an identity provider, without a tokens file.
    #[must_use]
    pub fn of_provider(provider: IdentityProvider) -> Self {
        Self {
            file: None,
            provider: Some(provider.into()),
        }
    }

    /// Also accepts the JWTs of this identity provider. Replaces any provider set before.
    #[must_use]
    pub fn with_provider(mut self, provider: IdentityProvider) -> Self {
        self.provider = Some(provider.into());
        self
    }

    /// Reloads the tokens file and the provider's keys. Call this every few seconds to detect removals: by itself, the
    /// server reloads only when it gets an unknown token. Keys at a URL are fetched in the background, twice a minute.
    ///
    /// If a file has changed, returns a message for the operator. Invalid lines give no rights. If a file cannot be read
    /// at all, the earlier tokens stay valid, because an editor may be replacing the file.
    pub fn reload(&self) -> Option<String> {
        let of_file = self.file.as_ref().and_then(Reloaded::reload);
        let of_keys = self.provider.as_ref().and_then(|it| it.keys.reload());
        let messages = of_file.into_iter().chain(of_keys);
        messages.reduce(|first, second| format!("{first}; {second}"))
    }

    /// Adds a line to a tokens file, and creates the file if it is missing. The token also gets the `further` rights. If it
    /// `is_another`, the file may have tokens of the same name, which share limits and users.
    ///
    /// # Errors
    ///
    /// Returns a message if the file has only invalid lines or a token of the same name, or cannot be read or written.
    pub fn add(
        file: &Path,
        token: &Token,
        further: &Rights,
        is_another: bool,
    ) -> Result<(), String> {
        file::add(file, token, further, is_another)
    }
}

/// Hashes several values. Each is prefixed with its length, so that moving a boundary changes the hash.
fn fingerprint(parts: &[&[u8]]) -> [u8; 32] {
    let mut hash = Sha256::new();
    for part in parts {
        hash.update((part.len() as u64).to_le_bytes());
        hash.update(part);
    }
    hash.finalize().into()
}
