//! The metadata files beside a log: JSON with a checksum.
//!
//! The checksum is the JSON member `"checksum"`, placed just before the file's closing braces. Older readers ignore it.
//! Its value is the first 16 hexadecimal digits of the SHA-256 of all preceding bytes. A file without a checksum is
//! accepted.

use std::fmt::Display;

use serde::{Serialize, de::DeserializeOwned};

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

/// Returns whether a file ends with a checksum, even a wrong one.
pub(crate) fn has_checksum(json: &[u8]) -> bool {
    checksum_matches(json).is_some()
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

/// Recovers a `stream.json` that has one corrupt byte. Tries single-byte substitutions until the checksum matches.
///
/// Each try hashes the whole file, most of which may be the list of lives. In that list, the parser notices every change except
/// that of a digit into another, or into a space.
pub(crate) fn corrected<T: DeserializeOwned>(damaged: &[u8]) -> Option<Vec<u8>> {
    /// More than a life's entry, and more than the checksum's member.
    const NEAR: usize = 80;
    /// Bounds the time for a file that is not what a server wrote.
    const HASHED_BYTES_MAX: u64 = 16 << 30;
    let end = damaged.len();
    let lives = memchr::memmem::find(damaged, b"{\"number\":").unwrap_or(end);
    let (mut suspects, mut digits) = (0..0, lives..end);
    if let Err(error) = serde_json::from_slice::<T>(damaged) {
        let line_end = memchr::memchr(b'\n', damaged).filter(|_| error.line() > 1);
        let at = line_end.unwrap_or(error.column());
        (suspects, digits) = (at.saturating_sub(NEAR)..end.min(at + 2), 0..0);
    }
    let places = suspects
        .chain(0..lives)
        .chain(end.saturating_sub(NEAR)..end);
    let digits =
        digits.filter(|&at| damaged[at].is_ascii_digit() || damaged[at].is_ascii_whitespace());
    let tries = (places.flat_map(|at| (b' '..=u8::MAX).map(move |byte| (at, byte))))
        .chain(digits.flat_map(|at| (b'0'..=b'9').map(move |byte| (at, byte))));
    let count = usize::try_from(HASHED_BYTES_MAX / end.max(1) as u64).unwrap_or(usize::MAX);
    let mut json = damaged.to_vec();
    for (at, byte) in tries.take(count) {
        json[at] = byte;
        if checksum_matches(&json) == Some(true) && serde_json::from_slice::<T>(&json).is_ok() {
            return Some(json);
        }
        json[at] = damaged[at];
    }
    None
}

#[cfg(test)]
mod tests {
    use std::{collections::BTreeMap, fs};

    use proglog_engine::numbers::Life;

    use super::*;
    use crate::{EngineKind, log::Position, metadata::config::Config};

    #[test]
    fn a_wrong_byte_is_corrected_anywhere_in_a_long_configuration() {
        let mut config = Config::default();
        for life in 1..=80 {
            config.lives.begin(
                Life(1_800_000_000_000_000 + life),
                proglog::Offset(life * 7),
            );
        }
        let intact = sealed(&config).unwrap();
        assert!(intact.len() > 3000);
        for (at, wrong) in (0..intact.len())
            .step_by(59)
            .zip(b"7x\",}\n\xff0".iter().cycle())
        {
            let mut damaged = intact.clone();
            damaged[at] = *wrong;
            let read = corrected::<Config>(&damaged).map(|it| serde_json::from_slice(&it).unwrap());
            assert_eq!(read.as_ref(), Some(&config), "byte {at}");
        }
    }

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
