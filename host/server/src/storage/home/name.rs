//! The names in `streams/`: those of streams, and those of removed and unfinished ones.

use std::fmt;

use proglog_engine::numbers::{Life, StreamId};

use crate::sha256;

/// Prefixes of directories that are not streams. No stream's encoded name begins with a dot.
pub(crate) const UNFINISHED: &str = ".unfinished-";
pub(crate) const REMOVED: &str = ".removed-";
/// The longest name of a stream or a reader.
pub(crate) const NAME_CHARS_MAX: usize = 200;
/// Most file systems allow names of 255 bytes.
const DIRECTORY_BYTES_MAX: usize = 255;

/// Returns the name of the directory for a stream. Only lower-case letters, digits and `-_.` are not escaped, so
/// that names stay different on file systems that ignore case. A hash replaces the end of a name that would be too long.
/// Returns `None` if the stream's name is empty or too long.
pub(crate) fn directory_name(name: &str) -> Option<String> {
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

/// Returns a stream's [`directory_name`]. `given` is a directory name or a percent-encoded stream name.
pub(crate) fn encoded_name(given: &str) -> String {
    let name = percent_encoding::percent_decode_str(given)
        .decode_utf8()
        .ok();
    name.and_then(|it| directory_name(&it))
        .filter(|_| !is_hashed(given))
        .unwrap_or_else(|| given.to_owned())
}

/// Returns whether a hash has replaced the end of this directory name.
pub(crate) fn is_hashed(encoded: &str) -> bool {
    encoded.len() == DIRECTORY_BYTES_MAX && encoded.contains('~')
}

/// The name of a removed stream's directory: `.removed-ID-TIME-LIFE-SOURCE`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct RemovedName {
    pub(crate) removed_ms: u64,
    /// The stream's id. If its settings were unreadable, a hash of its directory's former name.
    pub(crate) id: StreamId,
    /// The stream's last life number. A new stream with the same name must not reuse it.
    pub(crate) life: Life,
    /// For a fork, the id of a stream that it descends from. `u64::MAX` if that is unknown, and 0 for other streams.
    pub(crate) source: StreamId,
}

impl RemovedName {
    /// Returns `false` if the name has no life number, as after a restore or for unreadable settings.
    pub(crate) fn is_known_deletion(self) -> bool {
        self.life != Life(0)
    }

    /// Also accepts `.removed-ID`, which earlier releases write. The missing numbers are 0.
    pub(crate) fn parse(name: &str) -> Option<Self> {
        let mut parts = name.strip_prefix(REMOVED)?.split('-');
        let mut number = |radix| u64::from_str_radix(parts.next().unwrap_or("0"), radix).ok();
        Some(Self {
            id: StreamId(number(16)?),
            removed_ms: number(10)?,
            life: Life(number(10)?),
            source: StreamId(number(16)?),
        })
    }
}

impl fmt::Display for RemovedName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{REMOVED}{:016x}-{}", self.id, self.removed_ms)?;
        write!(f, "-{}-{:x}", self.life, self.source)
    }
}

#[cfg(test)]
mod tests {
    use super::{NAME_CHARS_MAX, directory_name};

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
}
