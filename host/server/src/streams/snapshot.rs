//! Copies the streams of a server.

use std::{collections::BTreeMap, path::Path};

use super::{Config, checkpoint, clock, home_of, summary};
use crate::{
    EngineKind, Error, ErrorKind, Home, Result,
    journal::{Backlog, created_streams},
    positions,
    served::READERS_FILE,
};

/// The maximum number of attempts to copy a stream. The copy is retried if the stream is truncated or summarized during an attempt.
const ATTEMPTS: usize = 5;

/// Copies all streams from a server's directory to `copy`, which must have no streams. Each stream is copied as of one
/// moment, so the server may keep running. The copy has all records that were acknowledged before this call, and no
/// [journal](crate::journal). Returns the number of streams copied.
///
/// # Errors
///
/// Returns an error if a stream cannot be read or copied. The other streams are still copied completely.
/// Also has the errors of [`wait_for_stream`](crate::journal::wait_for_stream).
pub fn snapshot_streams(server: &Path, copy: &Path) -> Result<u64> {
    let [from, to] = [server, copy].map(|path| Home::directory(EngineKind::Native, path));
    let mut refused = BTreeMap::new();
    if let Some(backlog) = Backlog::of_server(server)? {
        backlog.wait_for_checkpoint(|| true)?;
        for name in backlog.carried()? {
            refused.insert(
                home_of(&from, &name)?.to_string(),
                backlog.not_written(&name),
            );
        }
    }
    let mut streams = created_streams(&from)?;
    streams.retain(|it| !refused.contains_key(&it.to_string()));
    copy_streams(&from, &streams, &to, refused.into_values())
}

/// Copies the streams of a server whose journal is empty.
#[cfg(test)]
pub(crate) fn snapshot_home(from: &Home, to: &Home) -> Result<u64> {
    copy_streams(from, &from.streams()?, to, [])
}

/// `refused` has an error for each stream that is not in `streams` although it should be copied.
fn copy_streams(
    from: &Home,
    streams: &[Home],
    to: &Home,
    refused: impl IntoIterator<Item = Error>,
) -> Result<u64> {
    // Copy the readers of the log at `/`. A server that opens the copy lowers any position beyond the copy's end.
    from.copy_file(READERS_FILE, to)?;
    from.copy_file(clock::FILE, to)?;
    let copied = streams.iter().map(|it| snapshot_stream(it, to));
    let copied: Vec<_> = copied.chain(refused.into_iter().map(Err)).collect();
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
    for _ in 0..ATTEMPTS {
        let config = if from.backend.is_discarded()? {
            None
        } else {
            Config::of_log(from)?
        };
        let Some(config) = config else {
            return Ok(false);
        };
        let to = home_of(server, &config.name)?;
        let unfinished = Home::of(to.backend.begin(config.id)?);
        // Read the positions of readers and files before copying the records. Copy the checkpoint after the records, so that it
        // covers every record removed meanwhile.
        let readers = from.backend.read(READERS_FILE)?;
        let positions = from.backend.read(positions::FILE)?;
        let summary = summary::describe(from)?;
        let copied = from.backend.snapshot_to(&*unfinished.backend).transpose();
        let copied = copied.and_then(|_| from.copy_file(checkpoint::FILE, &unfinished));
        let copied = copied.and_then(|()| from.copy_file(summary::FILE, &unfinished));
        if Config::read(from)?.as_ref() == Some(&config) && summary::describe(from)? == summary {
            copied?;
            for (file, content) in [(READERS_FILE, readers), (positions::FILE, positions)] {
                content.map_or(Ok(()), |it| unfinished.backend.write(file, &it))?;
            }
            config.write(&unfinished)?;
            return to.backend.finish(config.id).map(|()| true);
        }
        // Ignore errors: a failed attempt may have left nothing to delete.
        let _ = unfinished.backend.delete();
    }
    Err(Error::new(
        ErrorKind::Conflict,
        format!("{from} was truncated or summarized during every attempt to copy it; try again"),
    ))
}
