//! Gives each user a namespace for producers and named readers, so that users of one log cannot disturb each other.

use std::{mem, sync::Arc};

use base64::{Engine as _, prelude::BASE64_URL_SAFE_NO_PAD};
use proglog::Producer;
use proglog_engine::wire::USER_HEADER;

use super::{Caller, fingerprint};
use crate::{Outcome, ServerError, posted::PostedRecord};

/// A user's key is `~`, 16 characters of base64, and `:`.
const KEY_BYTES: usize = 18;
/// The length of the truncated hash that identifies a user, or one of a user's producers.
const HASH_BYTES: usize = 12;
const _: () = assert!(KEY_BYTES + HASH_BYTES <= Producer::ID_BYTES_MAX);

/// The namespace of a request. A user's names are stored with the user's key in front.
#[derive(Clone)]
pub(crate) enum Owner {
    /// The server checks no tokens.
    Anyone,
    /// All tokens from the tokens file share one namespace.
    File,
    User(Arc<str>),
}

impl Owner {
    pub(crate) fn of(caller: Option<&Caller>) -> Self {
        match caller.map(|it| &it.user) {
            None => Self::Anyone,
            Some(None) => Self::File,
            Some(Some(key)) => Self::User(Arc::clone(key)),
        }
    }

    /// Returns the stored form of a `Producer-Id`.
    pub(crate) fn producer_name(&self, name: &str) -> Outcome<String> {
        match self {
            Self::User(key) => Ok([key, name].concat()),
            Self::File if has_key(name.as_bytes()) => Err(of_a_user()),
            _ => Ok(name.to_owned()),
        }
    }

    /// Returns the stored form of a record's producer id. An id of invalid length is unchanged, so the log rejects it.
    pub(crate) fn producer_id(&self, id: Vec<u8>) -> Outcome<Vec<u8>> {
        match self {
            Self::User(key) if (1..=Producer::ID_BYTES_MAX).contains(&id.len()) => {
                Ok([key.as_bytes(), &fingerprint(&[&id])[..HASH_BYTES]].concat())
            }
            Self::File if has_key(&id) => Err(of_a_user()),
            _ => Ok(id),
        }
    }

    /// Fails if a user sets the author header, even in the log at `/`, which reserves no other header.
    pub(crate) fn check_headers<'a>(
        &self,
        mut names: impl Iterator<Item = &'a str>,
    ) -> Outcome<()> {
        let message = "only the server sets the header \":user\"; leave it out";
        match matches!(self, Self::User(_)) && names.any(|it| it == USER_HEADER) {
            true => Err(ServerError::invalid(message)),
            false => Ok(()),
        }
    }

    /// Checks a record's headers, and converts its producer id to the stored form.
    pub(crate) fn mark(&self, record: &mut PostedRecord) -> Outcome<()> {
        self.check_headers(record.headers.iter().map(|it| &*it.name))?;
        if let Some((id, _)) = &mut record.producer {
            *id = self.producer_id(mem::take(id))?;
        }
        Ok(())
    }

    /// Returns a reader's stored name. Tokens from the tokens file can pass a stored name to manage a user's reader.
    pub(crate) fn reader(&self, name: &str) -> String {
        match self {
            Self::User(key) => [key, name].concat(),
            _ => name.to_owned(),
        }
    }

    /// The inverse of [`reader`](Self::reader). Returns `None` if a user must not see this reader.
    pub(crate) fn shown_reader<'a>(&self, stored: &'a str) -> Option<&'a str> {
        match self {
            Self::User(key) => stored.strip_prefix(&**key),
            _ => Some(stored),
        }
    }
}

/// Returns the key of a user. It is a hash, because all readers of a log see it in the records.
pub(super) fn user_key(tenant: &str, user: &str) -> Arc<str> {
    let hash = fingerprint(&[tenant.as_bytes(), user.as_bytes()]);
    format!("~{}:", BASE64_URL_SAFE_NO_PAD.encode(&hash[..HASH_BYTES])).into()
}

/// Splits a stored name into the user's key (empty if absent) and the name that the client gave.
pub(crate) fn split_owner(stored: &str) -> (&str, &str) {
    stored.split_at(if has_key(stored.as_bytes()) {
        KEY_BYTES
    } else {
        0
    })
}

fn has_key(stored: &[u8]) -> bool {
    let is_base64 = |it: &u8| it.is_ascii_alphanumeric() || b"-_".contains(it);
    matches!(stored.get(..KEY_BYTES), Some([b'~', hash @ .., b':']) if hash.iter().all(is_base64))
}

fn of_a_user() -> ServerError {
    let message = "this producer belongs to a user; choose another id";
    ServerError::protocol(403, "forbidden", message)
}
