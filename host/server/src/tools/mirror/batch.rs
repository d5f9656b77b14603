//! Creates the copies of many small streams, so that they share their syncs.
//!
//! If the destination is a directory, each stream is built in memory and written to a hidden directory. After one file
//! system sync, all are renamed into place. For other destinations, streams are created in parallel.

use std::{
    ops::ControlFlow,
    path::{Path, PathBuf},
};

use proglog::{
    Log,
    storage::{Backend, MemoryBackend},
};
use proglog_engine::{home::STREAMS, numbers::StreamId};

use super::{ChangedFiles, GoOn, LazyLog, Mirrored, Pair, unless_removed};
use crate::{
    Engine, Home, Result,
    copy::copy_portion,
    limits::blocking,
    log::intact::store_bytes,
    metadata::summary,
    storage::home::{
        CONFIG_FILE, UNFINISHED,
        disk::{Disk, failed},
    },
    tools::shared_sync::{SYNCED_SINGLY_MAX, SharedSync},
};

/// How many streams share a sync. An interrupted mirror copies these again.
const STREAMS_PER_SYNC: usize = 4096;
/// For remote destinations: streams created in parallel, streams per progress report, and the size limit per stream.
const CREATED_AT_ONCE: usize = 8;
const CREATED_PER_REPORT: usize = 16;
const CREATED_BYTES_MAX: u64 = 1 << 20;

/// A stream that the copy lacks: its id, its pair, and the metadata files that are still to be written.
pub(super) type NewStream<'a> = (StreamId, &'a mut Pair, &'a mut ChangedFiles);

/// Copies the small streams in bulk, if the destination supports that. The caller must copy the remaining streams,
/// including any whose hidden directory could not be written.
pub(super) fn create_small(
    server: &Home,
    streams: &mut [NewStream<'_>],
    progress: &mut Mirrored,
    go_on: &mut GoOn<'_>,
) -> Result<ControlFlow<()>> {
    if server.backend.path().is_none() {
        return create_in_parallel(streams, progress, go_on);
    }
    let place = server.disk.as_deref().zip(server.backend.path());
    let Some((disk, path)) = place.filter(|_| streams.len() > SYNCED_SINGLY_MAX) else {
        return Ok(ControlFlow::Continue(()));
    };
    let (all, count) = (path.join(STREAMS), streams.len());
    (disk.create_directory(&all)).map_err(|error| failed("create", &all, &error))?;
    for batch in streams.chunks_mut(STREAMS_PER_SYNC) {
        let Some(sync) = SharedSync::begin(disk, &all, count) else {
            break;
        };
        let (mut written, mut flow) = (Vec::new(), ControlFlow::Continue(()));
        for stream in batch {
            flow = go_on(*progress);
            if flow.is_break() {
                break;
            }
            // These files may not be durable, so use a name that `Pair::create_whole` will never resume from.
            let hidden = all.join(format!("{UNFINISHED}{:016x}", !stream.0.0));
            let (id, pair, files) = &mut *stream;
            match pair.visit(|it| write(disk, &hidden, *id, it, files)) {
                Ok(Some(records)) => written.push((stream, hidden, records)),
                _ => drop(disk.remove_directory(&hidden)),
            }
        }
        sync.finish()?;
        written.retain(|((_, pair, _), hidden, _)| {
            (pair.to.backend.path()).is_some_and(|it| disk.rename(hidden, it).is_ok())
        });
        (disk.sync_directory(&all)).map_err(|error| failed("sync", &all, &error))?;
        for ((_, pair, files), _, records) in written {
            pair.adopt_copy(std::mem::take(files))?;
            progress.records += records;
            progress.lag = progress.lag.saturating_sub(pair.lag);
        }
        if flow.is_break() {
            return Ok(flow);
        }
    }
    Ok(ControlFlow::Continue(()))
}

fn create_in_parallel(
    streams: &mut [NewStream<'_>],
    progress: &mut Mirrored,
    go_on: &mut GoOn<'_>,
) -> Result<ControlFlow<()>> {
    let create = |(id, pair, files): &mut NewStream<'_>| {
        pair.visit(|pair| {
            pair.poll_if_closed(files)?;
            if store_bytes(pair.source.get()?)? > CREATED_BYTES_MAX {
                return Ok((0, 0));
            }
            let (mut own, lag) = (Mirrored::default(), pair.lag);
            let to_the_end = &mut |_| ControlFlow::Continue(());
            let fill =
                |it: &mut Pair| it.catch_up(std::mem::take(files), None, &mut own, to_the_end);
            pair.create_whole(*id, fill).map(|_| (own.records, lag))
        })
    };
    for batch in streams.chunks_mut(CREATED_PER_REPORT) {
        if go_on(*progress).is_break() {
            return Ok(ControlFlow::Break(()));
        }
        let created = blocking::map(batch.iter_mut().collect(), CREATED_AT_ONCE, |it| {
            unless_removed(create(it), &it.1.from, Some(it.0))
        });
        for copied in created {
            let (records, offsets) = copied?.unwrap_or_default();
            progress.records += records;
            progress.lag = progress.lag.saturating_sub(offsets);
        }
    }
    Ok(ControlFlow::Continue(()))
}

/// Writes a stream to a new directory without a sync, and returns the number of its records. Returns `None` if it is
/// too large, or was removed.
fn write(
    disk: &dyn Disk,
    directory: &Path,
    id: StreamId,
    pair: &mut Pair,
    files: &mut ChangedFiles,
) -> Result<Option<u64>> {
    pair.poll_if_closed(files)?;
    pair.config_of(id)?;
    let source = pair.source.get()?;
    let (lowest, end) = (source.lowest_offset()?, source.next_offset()?);
    let memory = MemoryBackend::new();
    let log = Log::open_on(memory.clone(), pair.copy_options()?)?;
    let records = match lowest < end {
        true => copy_portion(source, &log as &dyn Engine, end)?,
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
    // Remove any leftover of an interrupted run. Ignore errors: usually there is none.
    let _ = disk.remove_directory(directory);
    (disk.create_directory(directory))
        .and_then(|()| {
            all.try_for_each(|(file, content): (PathBuf, _)| disk.write_unsynced(&file, &content))
        })
        .map_err(write_failed)?;
    Ok(Some(records))
}

impl Pair {
    /// Notes that the copy was just written with the metadata `files`.
    fn adopt_copy(&mut self, files: ChangedFiles) -> Result<()> {
        self.target = Some(LazyLog::new(&self.to));
        self.summary = summary::describe(&self.to)?;
        (self.files).extend(files.into_iter().filter(|it| it.0 != summary::FILE));
        Ok(())
    }
}
