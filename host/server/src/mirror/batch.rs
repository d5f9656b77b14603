//! Creates the copies of many small streams in a directory, with one sync for all.
//!
//! Each is built in memory and written to a hidden directory. The directories get their names after the sync.

use std::{
    ops::ControlFlow,
    path::{Path, PathBuf},
};

use proglog::{Backend, Log, MemoryBackend, Options};
use proglog_engine::home::STREAMS;

use super::{ChangedFiles, GoOn, Mirrored, Pair};
use crate::{
    Engine, Home, Mode, Result,
    copy::copy_portion,
    home::{
        CONFIG_FILE, UNFINISHED,
        disk::{Disk, failed},
    },
    streams::{snapshot::SYNCED_SINGLY_MAX, summary},
};

/// How many streams share a sync. An interrupted mirror copies these again.
const STREAMS_PER_SYNC: usize = 4096;

/// A stream that the copy lacks: its id, its pair, and the metadata files that are still to be written.
pub(super) type NewStream<'a> = (u64, &'a mut Pair, &'a mut ChangedFiles);

/// Copies those of the streams that are small, if the copy's file system can share a sync. Leaves the others to the
/// caller, also one that fails.
pub(super) fn create_small(
    server: &Home,
    streams: &mut [NewStream<'_>],
    progress: &mut Mirrored,
    go_on: &mut GoOn<'_>,
) -> Result<ControlFlow<()>> {
    let place = server.disk.as_deref().zip(server.backend.path());
    let Some((disk, path)) = place.filter(|_| streams.len() > SYNCED_SINGLY_MAX) else {
        return Ok(ControlFlow::Continue(()));
    };
    let all = path.join(STREAMS);
    let sync_failed = |error| failed("sync", &all, &error);
    (disk.create_directory(&all)).map_err(|error| failed("create", &all, &error))?;
    for batch in streams.chunks_mut(STREAMS_PER_SYNC) {
        let Some(sync_all) = disk.file_system(&all) else {
            break;
        };
        let (mut written, mut flow) = (Vec::new(), ControlFlow::Continue(()));
        for stream in batch {
            flow = go_on(*progress);
            if flow.is_break() {
                break;
            }
            // Never the name that `Pair::create_whole` continues: these files may not be durable.
            let hidden = all.join(format!("{UNFINISHED}{:016x}", !stream.0));
            match write(disk, &hidden, stream) {
                Ok(Some(records)) => written.push((stream, hidden, records)),
                _ => drop(disk.remove_directory(&hidden)),
            }
        }
        sync_all().map_err(sync_failed)?;
        written.retain(|((_, pair, _), hidden, _)| {
            (pair.to.backend.path()).is_some_and(|it| disk.rename(hidden, it).is_ok())
        });
        disk.sync_directory(&all).map_err(sync_failed)?;
        for ((_, pair, files), _, records) in written {
            let before = pair.next()?;
            pair.adopt_copy(std::mem::take(files))?;
            progress.records += records;
            progress.lag = progress.lag.saturating_sub(pair.next()?.since(before));
        }
        if flow.is_break() {
            return Ok(flow);
        }
    }
    Ok(ControlFlow::Continue(()))
}

/// Writes a stream to a new directory without a sync, and returns the number of its records. Returns `None` if it is
/// too large, or was removed.
fn write(
    disk: &dyn Disk,
    directory: &Path,
    (id, pair, files): &NewStream<'_>,
) -> Result<Option<u64>> {
    pair.config_of(*id)?;
    let (lowest, end) = (pair.source.lowest_offset()?, pair.source.next_offset()?);
    let memory = MemoryBackend::new();
    let log = Log::open_on(memory.clone(), pair.copy_options()?)?;
    let records = match lowest < end {
        true => copy_portion(&*pair.source, &log as &dyn Engine, end)?,
        false => 0,
    };
    if log.next_offset() < end || !files.iter().any(|it| it.0 == CONFIG_FILE) {
        return Ok(None);
    }
    log.close()?;
    let write_failed = |error| failed("write to", directory, &error);
    let segments = memory.list().map_err(write_failed)?.into_iter();
    let segments = segments.filter_map(|it| Some((directory.join(&it), memory.get(&it)?)));
    let metadata = (files.iter().filter(|it| !it.1.is_empty())).map(|(file, content)| {
        (
            directory.join(file),
            pair.for_copy(file, content, end).into_owned(),
        )
    });
    let mut all = segments.chain(metadata);
    // Ignore errors: there is a directory only after an interruption.
    let _ = disk.remove_directory(directory);
    (disk.create_directory(directory))
        .and_then(|()| {
            all.try_for_each(|(file, content): (PathBuf, _)| disk.write_unsynced(&file, &content))
        })
        .map_err(write_failed)?;
    Ok(Some(records))
}

impl Pair {
    /// Opens a copy that has these files, read-only, because opening it for writing takes syncs.
    fn adopt_copy(&mut self, files: ChangedFiles) -> Result<()> {
        self.target = Some(self.to.open(Mode::Read, Options::new())?);
        self.is_read_only = true;
        self.summary = summary::describe(&self.to)?;
        (self.files).extend(files.into_iter().filter(|it| it.0 != summary::FILE));
        Ok(())
    }
}
