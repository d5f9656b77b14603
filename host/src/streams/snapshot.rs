//! Copies the streams of a server.

use std::{fs, io, path::Path};

use proglog::{FileAccess, FsBackend, Log, Options};

use super::{config::Config, readers, state};
use crate::{
    EngineKind, Home, Result,
    home::{STREAMS, failed},
};

/// Copies all streams of a server's directory, as each is at one moment, to another directory that has none. Returns
/// how many there are. The server may run meanwhile.
///
/// # Errors
///
/// Returns an error if a stream cannot be read or copied. Those before it are complete.
pub fn snapshot_streams(server: &Path, copy: &Path) -> Result<u64> {
    let (from, to) = (server.join(STREAMS), copy.join(STREAMS));
    // The log at `/` has readers too.
    if let Ok(readers) = fs::read(server.join(readers::FILE)) {
        let file = copy.join(readers::FILE);
        fs::write(&file, readers).map_err(|error| failed("write", &file, &error))?;
    }
    let entries = match fs::read_dir(&from) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(0),
        entries => entries.and_then(Iterator::collect::<io::Result<Vec<_>>>),
    };
    let mut copied = 0;
    for entry in entries.map_err(|error| failed("read", &from, &error))? {
        let (path, copy) = (entry.path(), to.join(entry.file_name()));
        // Others are removed streams, unfinished ones, and directories of somebody else.
        let Ok(Some(config)) = Config::read(&Home::directory(EngineKind::Native, &path)) else {
            continue;
        };
        if entry.file_name().to_string_lossy().starts_with('.') {
            continue;
        }
        // What the stream remembers must not be newer than the copy of its records.
        let files = state::FILES.map(|name| (name, fs::read(path.join(name))));
        fs::create_dir_all(&to).map_err(|error| failed("create", &to, &error))?;
        snapshot_log(&path, &copy)?;
        for (name, content) in files {
            if let Ok(content) = content {
                let file = copy.join(name);
                fs::write(&file, content).map_err(|error| failed("write", &file, &error))?;
            }
        }
        config.write(&Home::directory(EngineKind::Native, copy))?;
        copied += 1;
    }
    Ok(copied)
}

/// Copies the log in one directory, which may be in use, to another.
pub(super) fn snapshot_log(from: &Path, to: &Path) -> Result<()> {
    let files = FsBackend::open_read_only(from)?.file_access(FileAccess::Calls);
    Log::open_read_only_on(files, Options::new())?.snapshot(to)?;
    Ok(())
}
