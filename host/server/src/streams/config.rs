//! What a stream was created with. It is kept in `stream.json`, in the stream's home.

use std::{
    ops::Range,
    time::{Duration, SystemTime},
};

use proglog::{Offset, Retention};
use proglog_engine::wire::time_of;
use serde::{Deserialize, Serialize};

use crate::{Error, ErrorKind, Home, Result, access::sha256, home::CONFIG_FILE, random};

const VERSION: u32 = 1;
/// The longest name of a stream or a reader.
pub(crate) const NAME_CHARS_MAX: usize = 200;
/// Most file systems allow names of 255 bytes.
const DIRECTORY_BYTES_MAX: usize = 255;

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Config {
    /// The version of this file's format.
    version: u32,
    pub(crate) name: String,
    /// A random number. It distinguishes the stream from others that had the same name before.
    pub(crate) id: u64,
    pub(crate) content_type: String,
    #[serde(flatten)]
    pub(crate) expiry: Expiry,
    #[serde(flatten)]
    pub(crate) kept: Kept,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) fork: Option<Fork>,
    /// Whether the stream was deleted while it had forks. Its name is free again once they are deleted too.
    #[serde(default)]
    pub(crate) is_deleted: bool,
}

/// When a stream is removed by itself.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Expiry {
    /// Seconds after its last use.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) ttl_seconds: Option<u64>,
    /// A time in RFC 3339, as the client wrote it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) expires_at: Option<String>,
}

/// How much of a stream is kept. The oldest segments are removed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Kept {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) retain_bytes: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) retain_seconds: Option<u64>,
}

impl Kept {
    pub(crate) fn retention(&self) -> Retention {
        let mut retention = Retention::new();
        retention.bytes_max = self.retain_bytes;
        retention.age_max = self.retain_seconds.map(Duration::from_secs);
        retention
    }
}

/// Where the records come from that a stream had from the beginning.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Fork {
    /// The name and the id of the source.
    pub(crate) from: String,
    pub(crate) id: u64,
    /// The records of the source below this offset are in the fork.
    pub(crate) offset: Offset,
    /// How many bytes (of a JSON stream: values) of the next message are in it too.
    pub(crate) sub_offset: u64,
}

impl Config {
    pub(crate) fn new(
        name: &str,
        content_type: String,
        expiry: Expiry,
        kept: Kept,
        fork: Option<Fork>,
    ) -> Self {
        Self {
            version: VERSION,
            name: name.to_owned(),
            id: random(),
            content_type,
            expiry,
            kept,
            fork,
            is_deleted: false,
        }
    }

    /// Reads the file of a stream. Returns `None` if this is not the home of a stream.
    pub(crate) fn read(home: &Home) -> Result<Option<Self>> {
        match home.read_json(CONFIG_FILE)? {
            Some(Self { version, .. }) if version != VERSION => {
                let why = format!("it has version {version}; this program reads version {VERSION}");
                Err(home.invalid(CONFIG_FILE, &why))
            }
            config => Ok(config),
        }
    }

    /// Returns all streams of a server, with their homes.
    pub(crate) fn all(server: &Home) -> Result<Vec<(Self, Home)>> {
        let mut all = Vec::new();
        for home in server.streams()? {
            if !home.backend.is_discarded()? {
                all.extend(Self::read(&home)?.map(|config| (config, home)));
            }
        }
        Ok(all)
    }

    pub(crate) fn write(&self, home: &Home) -> Result<()> {
        home.write_json(CONFIG_FILE, self)
    }

    /// Returns the offsets of the messages that a fork has because of its sub-offset.
    pub(crate) fn sub_offsets(&self) -> Range<Offset> {
        let Some(fork) = &self.fork else {
            return Offset(0)..Offset(0);
        };
        let messages = if self.is_json() {
            fork.sub_offset
        } else {
            fork.sub_offset.min(1)
        };
        fork.offset..fork.offset.plus(messages)
    }

    pub(crate) fn is_json(&self) -> bool {
        media_type(&self.content_type) == "application/json"
    }
}

impl Expiry {
    /// Returns whether a stream that was last used `unused` ago is expired.
    pub(crate) fn is_over(&self, unused: Duration) -> bool {
        let is_past = |at: &String| time_of(at).is_none_or(|at| at <= SystemTime::now());
        self.ttl_seconds.is_some_and(|ttl| unused.as_secs() >= ttl)
            || self.expires_at.as_ref().is_some_and(is_past)
    }
}

/// Returns the type without its parameters, in lower case.
pub(crate) fn media_type(content_type: &str) -> String {
    let media_type = content_type.split(';').next().unwrap_or_default();
    media_type.trim().to_ascii_lowercase()
}

/// Returns the name of the directory for a stream. Only lower-case letters, digits and `-_.` stand for themselves, so
/// that names stay different on file systems that ignore case. A hash replaces the end of a name that would be too long.
/// Returns `None` if the stream's name is empty or too long.
fn directory_name(name: &str) -> Option<String> {
    if !(1..=NAME_CHARS_MAX).contains(&name.chars().count()) {
        return None;
    }
    let mut encoded = String::new();
    for (at, byte) in name.bytes().enumerate() {
        let is_at_end = at == 0 || at + 1 == name.len();
        match byte {
            b'a'..=b'z' | b'0'..=b'9' | b'-' | b'_' => encoded.push(byte.into()),
            b'.' if !is_at_end => encoded.push('.'),
            _ => encoded.push_str(&format!("%{byte:02x}")),
        }
    }
    if encoded.len() > DIRECTORY_BYTES_MAX {
        let hash = sha256(name.as_bytes());
        encoded.truncate(DIRECTORY_BYTES_MAX - hash.len() - 1);
        encoded = format!("{encoded}~{hash}");
    }
    Some(encoded)
}

/// Returns the home of a server's stream.
pub(crate) fn home_of(server: &Home, name: &str) -> Result<Home> {
    let encoded = directory_name(name).ok_or_else(|| {
        let message = format!("a stream's name has 1 to {NAME_CHARS_MAX} characters");
        Error::new(ErrorKind::InvalidArgument, message)
    })?;
    Ok(Home::of(server.backend.stream(&encoded)))
}

#[cfg(test)]
mod tests {
    use super::{NAME_CHARS_MAX, directory_name, media_type};

    #[test]
    fn names_of_directories_are_unique_and_harmless() {
        for (name, expected) in [
            ("orders", "orders"),
            ("Orders", "%4frders"),
            ("a/b", "a%2fb"),
            ("..", "%2e%2e"),
            ("v1.2", "v1.2"),
            ("a%2fb", "a%252fb"),
            ("\u{e9}", "%c3%a9"),
        ] {
            assert_eq!(directory_name(name).as_deref(), Some(expected));
        }
        assert_eq!(directory_name(""), None);
        let long = |last: char| format!("{}{last}", "\u{e9}".repeat(NAME_CHARS_MAX - 1));
        let names = [long('a'), long('b')].map(|name| directory_name(&name).unwrap());
        assert_ne!(names[0], names[1]);
        assert!(names.iter().all(|name| name.len() == 255));
        assert_eq!(directory_name(&"a".repeat(NAME_CHARS_MAX + 1)), None);
    }

    #[test]
    fn parameters_and_case_of_a_type_make_no_difference() {
        assert_eq!(media_type("Text/Plain; charset=utf-8"), "text/plain");
    }
}
