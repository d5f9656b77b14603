//! The metadata files beside a log: JSON with a checksum.
//!
//! The checksum is the JSON member `"checksum"`, placed just before the file's closing braces. Older readers ignore it.
//! Its value is the first 16 hexadecimal digits of the SHA-256 of all preceding bytes. A file without a checksum is
//! accepted.

use std::fmt::Display;

use serde::{
    Serialize,
    de::{DeserializeOwned, IgnoredAny},
};

use super::Home;
use crate::{Error, ErrorKind, Result, metrics::METRICS, sha256};

const MEMBER: &[u8] = b",\"checksum\":\"";
const DIGITS: usize = 16;

impl Home {
    /// Reads a metadata file, if it exists. Damage is logged, counted, and returned as [`ErrorKind::Corrupt`].
    pub(crate) fn read_json<T: DeserializeOwned>(&self, file: &str) -> Result<Option<T>> {
        let parsed = self
            .backend
            .read(file)?
            .map(|it| self.parse_json(file, &it));
        parsed
            .transpose()
            .inspect_err(|error| METRICS.report_damage("metadata", error))
    }

    /// Parses the content of a metadata file, without logging or counting damage.
    pub(crate) fn parse_json<T: DeserializeOwned>(&self, file: &str, content: &[u8]) -> Result<T> {
        match checksum_matches(content) == Some(false) {
            true => Err(self.damaged(file, &"its checksum does not match")),
            false => serde_json::from_slice(content).map_err(|error| self.damaged(file, &error)),
        }
    }

    /// Serializes `content` with a checksum: see [`sealed`].
    pub(crate) fn seal(&self, file: &str, content: &impl Serialize) -> Result<Vec<u8>> {
        sealed(content).map_err(|error| self.damaged(file, &error))
    }

    /// Replaces a metadata file durably, and returns its size.
    pub(crate) fn write_json(&self, file: &str, content: &impl Serialize) -> Result<u64> {
        let sealed = self.seal(file, content)?;
        self.backend.write(file, &sealed)?;
        Ok(sealed.len() as u64)
    }

    /// Copies a metadata file to another home (storage location). Does nothing if the file does not exist.
    pub(crate) fn copy_file(&self, file: &str, to: &Home) -> Result<()> {
        self.backend
            .read(file)?
            .map_or(Ok(()), |content| to.backend.write(file, &content))
    }

    pub(crate) fn damaged(&self, file: &str, why: &dyn Display) -> Error {
        let other_way = match self.backend.path() {
            Some(_) => ", or run `proglog repair`",
            None if file == super::CONFIG_FILE => ", or delete the stream",
            None => "",
        };
        let message =
            format!("{file} in {self} is invalid: {why}; restore it from a backup{other_way}");
        Error::new(ErrorKind::Corrupt, message)
    }
}

/// Serializes `content` as JSON with a checksum. The checksum is added to the innermost object at the end of the JSON.
/// That object must be a struct, because a map would deserialize the checksum as an entry.
pub(crate) fn sealed(content: &impl Serialize) -> serde_json::Result<Vec<u8>> {
    let json = serde_json::to_vec(content)?;
    let (covered, braces) = split_braces(&json);
    if covered.ends_with(b"{") {
        return Ok(json);
    }
    let checksum = sha256(covered);
    Ok([
        covered,
        MEMBER,
        &checksum.as_bytes()[..DIGITS],
        b"\"",
        braces,
    ]
    .concat())
}

fn split_braces(json: &[u8]) -> (&[u8], &[u8]) {
    json.split_at(
        json.iter()
            .rposition(|&it| it != b'}')
            .map_or(0, |at| at + 1),
    )
}

/// Returns whether the checksum matches, or `None` if the file has none.
fn checksum_matches(json: &[u8]) -> Option<bool> {
    let (content, _) = split_braces(json.trim_ascii_end());
    let (covered, member) =
        content.split_at(content.len().saturating_sub(MEMBER.len() + DIGITS + 1));
    let (name, digits) = member.split_at_checked(MEMBER.len())?;
    // Allow two wrong bytes in the member's name. Otherwise damage there would look like a file without a checksum.
    let wrong_bytes = name.iter().zip(MEMBER).filter(|(a, b)| a != b).count();
    (wrong_bytes <= 2).then(|| digits.starts_with(&sha256(covered).as_bytes()[..DIGITS]))
}

/// Recovers the content of a short file that has one corrupt byte. Tries single-byte substitutions until the checksum
/// matches.
pub(crate) fn corrected(damaged: &[u8]) -> Option<Vec<u8>> {
    const BYTES_MAX: usize = 2048;
    let places = (0..damaged.len()).filter(|_| damaged.len() <= BYTES_MAX);
    let mut candidates = places.flat_map(|at| {
        (b' '..=u8::MAX).map(move |byte| [&damaged[..at], &[byte], &damaged[at + 1..]].concat())
    });
    candidates.find(|it| {
        serde_json::from_slice::<IgnoredAny>(it).is_ok() && checksum_matches(it) == Some(true)
    })
}

#[cfg(test)]
mod tests {
    use std::{collections::BTreeMap, fs};

    use super::*;
    use crate::{EngineKind, log::Position};

    #[test]
    fn no_changed_byte_changes_what_is_read() {
        let directory = tempfile::tempdir().unwrap();
        let home = Home::directory(EngineKind::Native, directory.path());
        let position = Position {
            offset: proglog::Offset(41),
            stored_ms: 7,
            owner: None,
        };
        let content = BTreeMap::from([("a\",\"checksum\":\"}".to_owned(), position)]);
        home.write_json("file", &content).unwrap();
        let read = || home.read_json::<BTreeMap<String, Position>>("file");
        assert_eq!(read().unwrap().as_ref(), Some(&content));
        let sound = fs::read(directory.path().join("file")).unwrap();
        for (at, bit) in (0..sound.len()).flat_map(|at| (0..8).map(move |bit| (at, bit))) {
            let mut bytes = sound.clone();
            bytes[at] ^= 1 << bit;
            fs::write(directory.path().join("file"), bytes).unwrap();
            match read() {
                Ok(found) => assert_eq!(found.as_ref(), Some(&content)),
                Err(error) => assert_eq!(error.kind(), ErrorKind::Corrupt),
            }
        }
        let text = String::from_utf8(sound).unwrap();
        let twice = text.replace("m\":\"", "n\":\"").replacen("41", "40", 1);
        fs::write(directory.path().join("file"), twice).unwrap();
        assert_eq!(read().unwrap_err().kind(), ErrorKind::Corrupt);
    }
}
