//! Copies the streams of a server.

use std::path::Path;

use super::{Config, FILES, home_of, readers};
use crate::{EngineKind, Error, Home, Result};

/// Copies all streams of a server's directory, as each is at one moment, to another directory that has none. Returns
/// how many there are. The server may run meanwhile.
///
/// # Errors
///
/// Returns an error if a stream cannot be read or copied. The others are complete.
pub fn snapshot_streams(server: &Path, copy: &Path) -> Result<u64> {
    let [from, to] = [server, copy].map(|path| Home::directory(EngineKind::Native, path));
    // The log at `/` has readers too.
    if let Some(readers) = from.backend.read(readers::FILE)? {
        to.backend.write(readers::FILE, &readers)?;
    }
    let streams = from.streams()?;
    let copied: Vec<_> = streams.iter().map(|it| snapshot_stream(it, &to)).collect();
    let failed = copied.iter().filter(|it| it.is_err()).count();
    let count: Result<u64> = copied.into_iter().map(|it| it.map(u64::from)).sum();
    count.map_err(|error| {
        Error::new(
            error.kind(),
            format!("{error}; the copy lacks {failed} of the streams"),
        )
    })
}

/// Copies a stream to another server's directory. Returns `false` if there is no stream, or if it is removed meanwhile.
fn snapshot_stream(from: &Home, server: &Home) -> Result<bool> {
    if from.backend.is_discarded()? {
        return Ok(false);
    }
    let Some(config) = Config::read(from)? else {
        return Ok(false);
    };
    // What the stream remembers must not be newer than the copy of its records.
    let files = FILES.map(|name| (name, from.backend.read(name)));
    let to = home_of(server, &config.name)?;
    let unfinished = Home::of(to.backend.begin(config.id)?);
    let copied = from.backend.snapshot_to(&*unfinished.backend);
    if Config::read(from)?.is_none_or(|now| now.id != config.id) {
        // There is nothing to delete if the copy failed.
        let _ = unfinished.backend.delete();
        return Ok(false);
    }
    copied.transpose()?;
    for (name, content) in files {
        if let Some(content) = content? {
            unfinished.backend.write(name, &content)?;
        }
    }
    config.write(&unfinished)?;
    to.backend.finish(config.id).map(|()| true)
}
