//! Looks for copies of a record in the files that a repair, or the replay of a journal, has set aside.

use std::{fs, io, path::Path};

use proglog::Record;

/// Returns whether a damaged store or summary in a stream's directory may hold the record. `record` is `None` if its
/// value is unknown.
pub(crate) fn is_in_stream(directory: &Path, record: Option<&Record>) -> bool {
    any_entry(directory, |name, path| {
        name.starts_with("summary.damaged-")
            || name.contains(".store.damaged-") && has_value(path, record)
    })
}

/// Returns whether a server's directory has remains of its journal that may hold the record.
pub(crate) fn is_in_journal(server: &Path, record: Option<&Record>) -> bool {
    any_entry(server, |name, path| {
        // A part of the journal is only left behind by a failing disk, so a search of it would prove nothing.
        name.starts_with("journal-") && name.ends_with(".damaged")
            || name.ends_with(".store.damaged-journal") && has_value(path, record)
    })
}

/// Also returns `true` if the directory cannot be read.
fn any_entry(directory: &Path, matches: impl Fn(&str, &Path) -> bool) -> bool {
    match fs::read_dir(directory) {
        Ok(mut entries) => entries.any(|entry| {
            (entry.ok()).is_none_or(|it| matches(&it.file_name().to_string_lossy(), &it.path()))
        }),
        Err(error) => error.kind() != io::ErrorKind::NotFound,
    }
}

/// Also returns `true` if the value is unknown, or the file cannot be read.
fn has_value(file: &Path, record: Option<&Record>) -> bool {
    let both = record.and_then(|it| Some((it, fs::read(file).ok()?)));
    both.is_none_or(|(record, bytes)| memchr::memmem::find(&bytes, record.value()).is_some())
}
