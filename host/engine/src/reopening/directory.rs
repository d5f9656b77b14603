//! Checks a log's directory in the file system before and after the log is reopened.

use std::{
    collections::BTreeMap,
    fs::{self, File},
    io::{self, Read},
    path::Path,
    thread,
    time::{Duration, SystemTime},
};

use proglog::format::{INDEX_SUFFIX, STORE_SUFFIX, base_in_name};

use crate::{Error, ErrorKind, Result, failed};

/// How long the log's files must stay unchanged before reopening. Avoids opening a half-restored backup.
const QUIET: Duration = Duration::from_millis(300);
/// The probe takes this part of the log's size, within these limits. That is twice what the log's appends leave free.
const PROBE_PART: u64 = 32;
const PROBE_BYTES_MIN: u64 = 64 << 10;
const PROBE_BYTES_MAX: u64 = 1 << 20;

pub(super) fn require_log(directory: &Path) -> Result<()> {
    let is_segment_file = |name: &String| {
        let base = base_in_name(name, STORE_SUFFIX).or(base_in_name(name, INDEX_SUFFIX));
        base.is_some()
    };
    if log_files(directory)?.keys().any(is_segment_file) {
        return Ok(());
    }
    Err(io_error(format!(
        "there is no log in {} any more; restore its files, or restart proglog to create a new log",
        directory.display()
    )))
}

pub(super) fn has_no_store(directory: &Path) -> bool {
    log_files(directory).is_ok_and(|files| {
        !files
            .keys()
            .any(|name| base_in_name(name, STORE_SUFFIX).is_some())
    })
}

pub(super) fn require_quiet(directory: &Path) -> Result<()> {
    let before = log_files(directory)?;
    thread::sleep(QUIET);
    if log_files(directory)? == before {
        return Ok(());
    }
    Err(io_error(format!(
        "another program is changing the files in {}",
        directory.display()
    )))
}

/// Tests the disk by writing and syncing a temporary file. The file is unlinked first, so that a crash leaves nothing
/// behind.
pub(super) fn probe(directory: &Path) -> Result<()> {
    let path = directory.join("probe.tmp");
    let files = log_files(directory).unwrap_or_default();
    let log_bytes: u64 = files.values().map(|&(bytes, _)| bytes).sum();
    let bytes = (log_bytes / PROBE_PART).clamp(PROBE_BYTES_MIN, PROBE_BYTES_MAX);
    let write = || -> io::Result<()> {
        let mut file = File::create(&path)?;
        match proglog::embed::system::uninterrupted(|| fs::remove_file(&path)) {
            // A concurrent probe has removed the file.
            Err(e) if e.kind() == io::ErrorKind::NotFound => {}
            removed => removed?,
        }
        io::copy(&mut io::repeat(0).take(bytes), &mut file)?;
        proglog::embed::system::sync_data(&file, &path)
    };
    write().map_err(|error| failed("write to", directory, &error))
}

/// Returns the size and modification time of each store and index file, including unfinished ones.
fn log_files(directory: &Path) -> Result<BTreeMap<String, (u64, Option<SystemTime>)>> {
    let list = || -> io::Result<_> {
        let mut files = BTreeMap::new();
        for entry in fs::read_dir(directory)? {
            let entry = entry?;
            let name = entry.file_name().to_string_lossy().into_owned();
            if name.contains(".store") || name.contains(".index") {
                let found = proglog::embed::system::entry_metadata(&entry)?;
                files.insert(name, (found.len(), found.modified().ok()));
            }
        }
        Ok(files)
    };
    proglog::embed::system::uninterrupted(list).map_err(|error| failed("list", directory, &error))
}

fn io_error(message: String) -> Error {
    Error::new(ErrorKind::Io, message)
}
