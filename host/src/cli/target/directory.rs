//! Inspects, copies and cleans up the directory of a log.

use std::{
    collections::BTreeSet,
    fs, io,
    path::{Path, PathBuf},
};

use proglog::{
    Offset,
    format::{INDEX_SUFFIX, STORE_SUFFIX, base_in_name},
    report::Report,
    storage::{Backend, FsBackend},
};
use proglog_engine::{Engine, ErrorKind, home::CONFIG_FILE};
use proglog_server::{CopiedStreams, DirectoryCopy, metadata};

use crate::cli::{
    failure::Failure,
    output::{
        findings::{lost_file_note, verify_advice},
        note,
        progress::Progress,
    },
    text::count,
};

/// Returns the failure for a directory without a store.
pub(super) fn missing_log(directory: &Path) -> Failure {
    let (name, [base, ..]) = (directory.display(), &*indexes_without_store(directory)) else {
        return Failure::no_log(directory);
    };
    let message = format!(
        "{name} has {base}.index but no {base}.store, so the records are missing; restore the store from a backup, or \
         begin a new log with `proglog append {name}`"
    );
    Failure::new("not_found", message)
}

pub(crate) fn removed(directory: &Path) -> Failure {
    let name = directory.display();
    let message = format!("{name} was removed or replaced; run the command again");
    Failure::new("not_found", message)
}

/// Returns the base offsets of indexes that have entries but no store. Such an index remains if a segment's removal was
/// interrupted, or if the store was deleted or not copied.
pub(crate) fn indexes_without_store(directory: &Path) -> Vec<Offset> {
    let has_entries =
        |base| fs::metadata(directory.join(format!("{base}.index"))).is_ok_and(|it| it.len() > 0);
    let names = file_names(directory);
    let bases = names
        .iter()
        .filter(|name| !metadata::is_foreign_index(directory, name))
        .filter_map(|name| base_in_name(name, INDEX_SUFFIX));
    let alone = bases.filter(|base| !names.contains(&format!("{base}.store")));
    let mut alone: Vec<Offset> = alone.filter(|&base| has_entries(base)).collect();
    alone.sort_unstable();
    alone
}

/// Returns those [`indexes_without_store`] that lie past the last store. Nothing else shows the loss of their records.
pub(crate) fn indexes_past_the_end(directory: &Path) -> Vec<Offset> {
    let names = file_names(directory);
    let last = names
        .iter()
        .filter_map(|it| base_in_name(it, STORE_SUFFIX))
        .max();
    let mut alone = indexes_without_store(directory);
    alone.retain(|&base| Some(base) > last);
    alone
}

/// Describes one of the [`indexes_without_store`].
pub(crate) fn lone_index_note(base: Offset) -> String {
    format!("{base}.index has no {base}.store; if the store was lost, its records are missing")
}

/// Lists the files of a directory. Returns an empty set if the directory cannot be read.
fn file_names(directory: &Path) -> BTreeSet<String> {
    let files = FsBackend::open_read_only(directory).ok();
    let names = files.and_then(|files| files.list().ok());
    names
        .into_iter()
        .flat_map(proglog::embed::system::current_names)
        .collect()
}

/// Fails if `directory` is missing or is not a directory.
pub(crate) fn require_directory(directory: &Path) -> Result<(), Failure> {
    match fs::metadata(directory) {
        Ok(found) if found.is_dir() => Ok(()),
        Ok(_) => {
            let advice = match directory.extension().is_some_and(|it| it == "tar") {
                true => {
                    "is an archive; unpack it with `tar -xf ARCHIVE -C DIR`, and give that directory"
                }
                false => "is a file; give the directory that holds the log",
            };
            let message = format!("{} {advice}", directory.display());
            Err(Failure::new("invalid_argument", message))
        }
        Err(error) if error.kind() == io::ErrorKind::NotFound => Err(Failure::no_log(directory)),
        Err(error) => Err(Failure::io("open", directory, &error)),
    }
}

/// Remembers a directory's state before a log is opened in it, so that a failed command can remove the empty log that
/// it created.
pub(crate) struct Rollback {
    directory: PathBuf,
    had_log: bool,
    /// The directories that do not exist yet: `directory` first, then its parents.
    missing: Vec<PathBuf>,
}

impl Rollback {
    pub(crate) fn before(directory: &Path) -> Self {
        let above = directory.ancestors();
        let above = above.filter(|path| !path.as_os_str().is_empty());
        let missing = above.take_while(|path| !path.exists());
        Self {
            directory: directory.to_owned(),
            had_log: file_names(directory).iter().any(|name| is_of_segment(name)),
            missing: missing.map(Path::to_owned).collect(),
        }
    }

    /// Removes the log and its directories if they were created after [`Rollback::before`] and the log is still empty.
    /// Call this after a failure, once the log is closed.
    pub(crate) fn restore(&self) {
        // A new stream stays, as it does on a server. Without its store, it would be damaged.
        if self.had_log || !self.directory.is_dir() || self.directory.join(CONFIG_FILE).exists() {
            return;
        }
        // Lock the log. If another writer holds the lock, leave the log in place.
        let Ok(files) = FsBackend::open_existing(&self.directory) else {
            return;
        };
        let names = files.list().unwrap_or_default();
        let made: Vec<&String> = names.iter().filter(|name| is_of_segment(name)).collect();
        let bytes =
            |name: &String| fs::metadata(self.directory.join(name)).map(|found| found.len());
        if made.iter().any(|name| !matches!(bytes(name), Ok(0))) {
            return;
        }
        for name in made {
            let _ = files.remove(name);
        }
        if !self.missing.is_empty() {
            let _ = files.remove_directory();
        }
        drop(files);
        for directory in &self.missing {
            // Ignore errors: a directory that is not empty should stay.
            let _ = fs::remove_dir(directory);
        }
    }
}

fn is_of_segment(name: &str) -> bool {
    let base = base_in_name(name, STORE_SUFFIX);
    base.or_else(|| base_in_name(name, INDEX_SUFFIX)).is_some()
}

/// Prints a note if a log is new, in case its name was mistyped. Called by long-running commands.
pub(crate) fn note_if_new(log: &dyn Engine, directory: &Path) {
    if log.next_offset() == Ok(Offset(0)) {
        note(&format!("{} is a new log", directory.display()));
    }
}

pub(super) fn note_recovery(directory: &Path, report: &Report) {
    for tail in report.torn_tails() {
        if tail.sealed || tail.zeros || tail.bytes == 0 {
            continue;
        }
        let records = match tail.records {
            0 => String::new(),
            records => format!(" (including {})", count(records, "whole record")),
        };
        note(&format!(
            "removed {}{records} that an unclean stop left in segment {} after the last complete append",
            count(tail.bytes, "byte"),
            tail.segment
        ));
    }
    (report.damaged_files.iter()).for_each(|it| note(&lost_file_note(it)));
    if report.damage().next().is_some() {
        note(&format!(
            "part of the log is damaged; {}",
            verify_advice(directory)
        ));
    }
}

/// Begins a copy of a log's directory. If the destination is refused, the failure has the kind `exists`.
pub(crate) fn begin_copy(source: &Path, destination: &Path) -> Result<DirectoryCopy, Failure> {
    DirectoryCopy::begin(source, destination).map_err(|error| match error.kind() {
        ErrorKind::InvalidArgument => Failure::new("exists", error.to_string()),
        _ => error.into(),
    })
}

/// Copies a server's streams, with a progress bar. Warns of the stray logs that it leaves out.
pub(crate) fn copy_streams(copy: &mut DirectoryCopy) -> Result<CopiedStreams, Failure> {
    let copied = Progress::of_items("streams", |done| copy.copy_streams(done))?;
    copied.strays.iter().for_each(|it| note(it));
    Ok(copied)
}
