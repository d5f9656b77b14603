//! The manifest of the snapshot of a single log: see `FORMAT.md`, "Snapshots".
//!
//! A server's tools write the same file with an entry for each stream, and read all of it. The core needs only the first
//! entry, so it does without a JSON parser.

use std::fmt::Write;

use xxhash_rust::xxh3::xxh3_64;

use super::{
    files::{FileKind, STATE_FILES, StateFile, read_whole},
    shared::{directory::remove_snapshot_files, recover::OpenedLog},
};
use crate::{
    Offset,
    error::BoxedError,
    file_names::{SNAPSHOT_FILES, is_snapshot, store_base},
    storage::{Backend, list_log},
};

/// The list of a snapshot's files.
pub const MANIFEST_FILE: &str = SNAPSHOT_FILES[1];
/// The empty file that shows that a directory should have a manifest. Its name sorts first, so that most transfers send
/// it before the records.
pub const MANIFEST_SIGN: &str = SNAPSHOT_FILES[0];

const START: &str = r#"{"logs":{"":{"files":{"#;
const DIGESTS: &str = r#","digests":{"#;
const CHECKSUM: &str = r#","xxh3":"#;

/// Returns the manifest of a log that ends at `end`, with the sizes of its files and the digests of its state files.
#[cfg(not(target_family = "wasm"))]
pub(crate) fn encode(sizes: &[(String, u64)], digests: &[(String, u64)], end: Offset) -> String {
    let members = |numbers: &[(String, u64)]| {
        Vec::from_iter(numbers.iter().map(|(name, it)| format!(r#""{name}":{it}"#))).join(",")
    };
    let (sizes, digests) = (members(sizes), members(digests));
    let rest = r#""state":null}},"lacked":{},"is_served":false"#;
    sealed(&format!(
        r#"{START}{sizes}}}{DIGESTS}{digests}}},"end":{end},{rest}"#
    ))
}

/// Adds the checksum and the last brace.
fn sealed(covered: &str) -> String {
    let mut json = covered.to_owned();
    // Writing to a string cannot fail.
    let _ = write!(json, "{CHECKSUM}{}}}", xxh3_64(covered.as_bytes()));
    json
}

/// Returns whether a manifest has the checksum that [`Log::snapshot`](crate::Log::snapshot) gives it.
#[must_use]
pub fn has_manifest_checksum(manifest: &[u8]) -> bool {
    let text = str::from_utf8(manifest).unwrap_or_default();
    (text.split_once(CHECKSUM)).is_some_and(|(covered, _)| sealed(covered) == text)
}

impl StateFile {
    /// Returns what a manifest records of these contents.
    #[must_use]
    pub fn digest(contents: &[u8]) -> u64 {
        xxh3_64(contents)
    }

    /// Returns whether a snapshot still has the file that its manifest lists with this digest. A writer may have changed
    /// it, which leaves no part of it invalid.
    #[must_use]
    pub fn is_as_listed(&self, contents: &[u8], digest: u64) -> bool {
        Self::digest(contents) == digest || self.is_intact(contents) && (self.has_spares)(contents)
    }
}

/// Returns the files that the snapshot of a single log has lost, if its segments have these `bases`. The records show
/// the loss of any store but the first and the last. The manifest stands for all files if it is lost itself, or says
/// that a command has found losses.
pub(crate) fn lost_files(
    backend: &impl Backend,
    bases: &[Offset],
) -> Result<Vec<String>, BoxedError> {
    let Some(manifest) = read_whole(backend, MANIFEST_FILE, usize::MAX)? else {
        // A writer may have just made it an ordinary log, which removes the sign first.
        let sign = read_whole(backend, MANIFEST_SIGN, 0)?;
        return Ok(Vec::from_iter(sign.map(|_| MANIFEST_FILE.to_owned())));
    };
    let text = str::from_utf8(&manifest).unwrap_or_default();
    if text.contains(r#""is_served":true"#) {
        return Ok(Vec::new());
    }
    let is_usable = text.contains(r#","checksum":""#) || has_manifest_checksum(&manifest);
    let first_log = (text.strip_prefix(START).and_then(|it| it.split_once('}')))
        .filter(|_| is_usable && !text.contains(r#""lacked":{"":"#));
    let Some((sizes, rest)) = first_log else {
        return Ok(vec![MANIFEST_FILE.to_owned()]);
    };
    let is_outside = |base| bases.first() > Some(&base) || bases.last() < Some(&base);
    let stores = members(sizes).filter(|it| store_base(it.0).is_some_and(is_outside));
    let mut lost = Vec::from_iter(stores.map(|it| it.0.to_owned()));
    let digests = rest.strip_prefix(DIGESTS).and_then(|it| it.split_once('}'));
    for (name, digest) in members(digests.unwrap_or_default().0) {
        if let Some(FileKind::State(file)) = FileKind::of(name)
            && !(file.read(backend)?).is_some_and(|it| file.is_as_listed(&it, digest))
        {
            lost.push(name.to_owned());
        }
    }
    Ok(lost)
}

/// Adds the [`lost_files`] to the report of a snapshot that was just opened.
///
/// A writer also puts an empty file, which counts as damaged, in the place of a missing state file. Otherwise it would
/// take the log for one that never had the file, and a queue would remove records that nobody has read.
pub(crate) fn report_losses<B: Backend>(
    backend: &B,
    opened: &mut OpenedLog<B>,
    is_read_only: bool,
) -> Result<(), BoxedError> {
    let last = opened.active.base();
    let lost = match lost_files(backend, &[*opened.sealed.first().unwrap_or(&last), last]) {
        // The records may still be readable.
        Err(_) if is_read_only => vec![MANIFEST_FILE.to_owned()],
        lost => lost?,
    };
    for file in STATE_FILES
        .iter()
        .filter(|it| !is_read_only && !it.is_derived())
    {
        if lost.iter().any(|it| it == file.name) && file.read(backend)?.is_none() {
            file.replace(backend, &[])?;
            opened.has_cursors = true;
        }
    }
    opened.report.damaged_files = lost;
    Ok(())
}

/// Makes a snapshot an ordinary log if it has lost a state file, which a repair is about to give up. The commands record
/// the loss in the manifest first, so that stays.
pub(crate) fn accept_losses(backend: &impl Backend, bases: &[Offset]) -> Result<(), BoxedError> {
    let is_state = |name: &String| matches!(FileKind::of(name), Some(FileKind::State(_)));
    if is_snapshot(&list_log(backend)?) && lost_files(backend, bases)?.iter().any(is_state) {
        remove_snapshot_files(backend)?;
    }
    Ok(())
}

/// Returns the names and numbers in the text between the braces of a JSON object.
fn members(object: &str) -> impl Iterator<Item = (&str, u64)> {
    object.split(',').filter_map(|member| {
        let (name, number) = member.strip_prefix('"')?.split_once("\":")?;
        Some((name, number.parse().ok()?))
    })
}
