//! Keeps a reader from opening a server's stream while its newest records are only in the server's journal.
//!
//! The journal is a directory of *parts*, which are logs with numbers as names. A checkpoint moves their records to the
//! streams, and then removes the parts. docs/internals/journal.md has the format.

use std::{
    fs,
    path::{Path, PathBuf},
    thread,
    time::{Duration, Instant},
};

use crate::{
    Error, Log, Options, Result,
    storage::{
        Backend, FsBackend,
        fs::{JournalOwner, server_directory::has_foreign_journal, show},
    },
};

/// A server begins a checkpoint within 20 seconds, even for a reader that has no permission to ask for one.
const WAIT_MAX: Duration = Duration::from_secs(30);
const POLL_EVERY: Duration = Duration::from_millis(20);
/// A key begins with a letter for its kind and the stream's id. The stream's name follows.
const KEY_PREFIX_BYTES: usize = 17;
/// How the key of an entry begins that makes the earlier ones of its stream obsolete.
const VOID: &str = "V0000000000000000";

/// Waits until a log's directory has all records that a server acknowledged before this call.
///
/// # Errors
///
/// [`Error::Journaled`] if the server is stopped, cannot write the stream, or takes too long.
pub fn wait_for_journal(log: &Path, options: &Options) -> Result<()> {
    if options.ignores_journal || !has_foreign_journal(log) {
        return Ok(());
    }
    let journal = log.join("..").join(JournalOwner::DIRECTORY);
    if is_checkpointed(log, &journal) == Some(true) {
        return Ok(());
    }
    let directory = show(log);
    Err(Error::Journaled { directory })
}

fn is_checkpointed(log: &Path, journal: &Path) -> Option<bool> {
    let directory = log.canonicalize().ok()?;
    let stream = StreamName::of(directory.file_name()?.to_str()?);
    let parts = match parts(journal) {
        None if !journal.exists() => return Some(true),
        parts => parts?,
    };
    // A damaged part may have entries of any stream.
    let has_entries = (parts.iter()).try_fold(false, |had, part| stream.is_in(part, had));
    if let Some(last) = parts.last().filter(|_| has_entries != Some(false)) {
        // Parts are removed in order.
        let (began, exists) = (Instant::now(), || last.try_exists().unwrap_or(true));
        while exists() {
            let is_running = FsBackend::inspect(journal).is_ok_and(|it| it.may_have_writer());
            if !is_running || began.elapsed() > WAIT_MAX {
                break;
            }
            // Ignore errors: the checkpoint only comes later for a user who may not write.
            let _ = FsBackend::create_file(&last.join("wanted"), 0o666);
            thread::sleep(POLL_EVERY);
        }
        if exists() {
            return Some(false);
        }
    }
    // A checkpoint lists the streams that it could not write, as a JSON array.
    let carried = match fs::read_to_string(journal.join("carried.json")) {
        Err(e) if e.kind() == std::io::ErrorKind::NotFound => String::new(),
        read => read.ok()?,
    };
    let is_listed = json_strings(&carried).any(|name| stream.matches(name.as_bytes()));
    Some(!is_listed)
}

/// Returns the parts of a journal, oldest first.
fn parts(journal: &Path) -> Option<Vec<PathBuf>> {
    let mut numbers = Vec::new();
    for entry in fs::read_dir(journal).ok()? {
        let name = entry.ok()?.file_name();
        numbers.extend(name.to_str().and_then(|it| it.parse::<u64>().ok()));
    }
    numbers.sort_unstable();
    let paths = numbers.iter().map(|it| journal.join(it.to_string()));
    Some(paths.collect())
}

/// Returns the strings of a JSON array that has no control characters.
fn json_strings(json: &str) -> impl Iterator<Item = String> {
    let mut rest = json.chars();
    std::iter::from_fn(move || {
        rest.find(|&it| it == '"')?;
        let mut text = String::new();
        loop {
            text.push(match rest.next()? {
                '"' => return Some(text),
                '\\' => rest.next()?,
                other => other,
            });
        }
    })
}

/// A stream's name, as far as the name of its directory shows it.
struct StreamName {
    bytes: Vec<u8>,
    /// Whether a hash has replaced the end of a long name.
    is_prefix: bool,
}

impl StreamName {
    fn of(directory: &str) -> Self {
        let prefix = directory.split_once('~').map(|it| it.0);
        let mut pieces = prefix.unwrap_or(directory).split('%');
        let mut bytes = Vec::from(pieces.next().unwrap_or_default());
        for (digits, rest) in pieces.filter_map(|it| it.split_at_checked(2)) {
            bytes.extend(u8::from_str_radix(digits, 16));
            bytes.extend_from_slice(rest.as_bytes());
        }
        let is_prefix = prefix.is_some();
        Self { bytes, is_prefix }
    }

    fn matches(&self, name: &[u8]) -> bool {
        name == self.bytes || self.is_prefix && name.starts_with(&self.bytes)
    }

    /// Returns whether the journal has entries of this stream up to the end of `part`, given whether it `has` any before
    /// that part. Returns `None` if the part cannot be read.
    fn is_in(&self, part: &Path, mut has: bool) -> Option<bool> {
        let files = FsBackend::inspect(part).ok()?;
        let part = match Log::open_read_only_on(files, Options::new().as_stored()) {
            // The part has no files yet.
            Err(Error::InvalidArgument(_)) => return Some(has),
            opened => opened.ok()?,
        };
        let mut entries = part.scan(..);
        while let Some(entry) = entries.next_borrowed() {
            let entry = entry.ok()?;
            let key = str::from_utf8(entry.key()?).ok()?;
            // A copy of an entry in the previous part has the original's key after a colon.
            let copied = key.strip_prefix('C').and_then(|it| it.split_once(':'));
            let original = copied.map_or(key, |it| it.1);
            let (prefix, name) = original.split_at_checked(KEY_PREFIX_BYTES)?;
            if self.matches(name.as_bytes()) {
                let is_certain = copied.is_none() && !self.is_prefix;
                has = prefix != VOID || has && !is_certain;
            }
        }
        Some(has)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_directory_matches_its_stream_in_a_list() {
        let names = Vec::from_iter(json_strings(r#"["a/B","q\"é","long name"]"#));
        for (directory, name) in ["a%2f%42", "q%22%c3%a9", "long%2~0f"].iter().zip(&names) {
            let stream = StreamName::of(directory);
            let found = names.iter().filter(|it| stream.matches(it.as_bytes()));
            assert_eq!(Vec::from_iter(found), [name]);
        }
    }
}
