//! A copy of one log that takes no disk space: its segments' open files, and its metadata in memory.
//!
//! Frames never change, even after their file has lost its name (`FORMAT.md`, "Reading beside a writer"). So the copy
//! stays the same however late it is read.

use std::{collections::BTreeMap, fs, io, path::Path, thread, time::Duration};

use proglog::{
    Offset, Options,
    embed::{
        Compressed, Unfinished,
        system::{current_names, current_path},
    },
    format::{ENTRY_BYTES, STORE_SUFFIX, base_in_name},
    storage::{Access, Backend, BackendFile, FsBackend, FsFile},
};
use proglog_engine::native::{files_to_read, open_to_read};

use super::{
    log::{Files, Output, Source},
    times::Times,
};
use crate::{
    Result,
    storage::home::{Version, disk::failed, shared_version},
};

/// How often, and after what pause, a log is opened again if a writer has replaced its files meanwhile.
const ATTEMPTS: usize = 50;
const RETRY_AFTER: Duration = Duration::from_millis(10);

#[derive(Default)]
pub(super) struct HeldLog {
    pub(super) segments: BTreeMap<String, HeldFile>,
    pub(super) cursors: Vec<(&'static str, Vec<u8>)>,
    pub(super) has_compressed: bool,
    /// The remaining files.
    pub(super) files: Option<Files>,
    pub(super) store_bytes: Vec<u64>,
    pub(super) lowest: Offset,
    /// `None` if the log could not be opened.
    pub(super) end: Option<Offset>,
}

/// A store or an index. It reads as zeros where the disk fails, because its size is already in the archive by then.
pub(super) struct HeldFile {
    file: FsFile,
    /// How much of the file belongs to the copy.
    pub(super) bytes: u64,
    /// Set for a sealed store that has several names.
    pub(super) shared: Option<Version>,
    position: u64,
    pub(super) failure: Option<io::Error>,
}

impl Output for HeldLog {
    fn add_segments(&mut self, log: &Source) -> Result<Offset> {
        for _ in 0..ATTEMPTS {
            *self = Self::attempt(&log.path, &FsBackend::list)?.unwrap_or_default();
            match self.end {
                Some(end) => return Ok(end),
                None => thread::sleep(RETRY_AFTER),
            }
        }
        Err(log.changed())
    }

    fn complete(&mut self, _: &Source, files: Files, _: Times) -> Result<()> {
        self.files = Some(files);
        Ok(())
    }

    fn clear(&mut self) -> Result<()> {
        *self = Self::default();
        Ok(())
    }
}

impl HeldLog {
    fn hold(&mut self, name: String, file: FsFile, bytes: u64, shared: Option<Version>) {
        let held = HeldFile {
            file,
            bytes,
            shared,
            position: 0,
            failure: None,
        };
        self.segments.insert(name, held);
    }

    /// Opens the files, and then asks the log where its records end. Returns `None` if it may have seen other files.
    fn attempt(
        log: &Path,
        list: &dyn Fn(&FsBackend) -> io::Result<Vec<String>>,
    ) -> Result<Option<Self>> {
        let (mut held, unreadable) = (Self::default(), |error| failed("read", log, &error));
        let last_before = open_to_read(log, Options::new())?
            .segments()
            .last()
            .map(|it| it.base);
        let (files, mut opened) = (files_to_read(log)?, BTreeMap::new());
        let mut open_listed = || open_segments(&files, log, list(&files)?, &mut opened);
        open_listed().map_err(unreadable)?;
        // List again: a compaction may have removed records from these files in favour of records in newer segments.
        let late = open_listed().map_err(unreadable)?;
        let reader = open_to_read(log, Options::new())?;
        let mut segments = reader.segments();
        // Leave out the segments that were begun meanwhile. No batch spans two segments.
        let last = opened.keys().next_back().copied();
        // A listing can miss a store that is being replaced.
        if last < last_before {
            return Ok(None);
        }
        // The same can happen to the newer segments. If any are left out, the late ones must have all their records.
        if segments.last().map(|it| it.base) > last {
            for segment in segments.iter().filter(|it| late.contains(&it.base)) {
                let records = reader.scan(segment.base..segment.next);
                if records.map_while(Result::ok).count() as u64 != segment.next.since(segment.base)
                {
                    return Ok(None);
                }
            }
        }
        drop(reader);
        segments.retain(|it| Some(it.base) <= last);
        // The loop below then notices a truncation that has moved the cursors.
        held.cursors = Unfinished::cursors(log, segments.last().map_or(Offset(0), |it| it.next))?;
        let mut after = None;
        // Go backwards: if an index has entries, then the earlier ones are complete.
        for segment in segments.iter().rev() {
            let (base, name) = (segment.base, format!("{}.store", segment.base));
            let found =
                unless_missing(fs::metadata(current_path(&log.join(&name)))).map_err(unreadable)?;
            let Some((found, (index, store))) = found.zip(opened.remove(&base)) else {
                return Ok(None);
            };
            let is_compressed = Compressed::open(&files, base)?.is_some();
            held.has_compressed |= is_compressed;
            let index_bytes = match (&index, after) {
                (None, _) => Ok(0),
                (Some(index), _) if is_compressed => index.len(),
                (Some(index), Some(next)) => entry_bytes(index, Offset::since(next, base)),
                (Some(index), None) => written_bytes(index, segment.next.since(base)),
            };
            for file in index.iter().chain([&store]) {
                if file.is_removed().map_err(unreadable)? {
                    return Ok(None);
                }
            }
            let bytes = index_bytes.map_err(unreadable)?;
            if let Some(index) = index {
                held.hold(format!("{base}.index"), index, bytes, None);
            }
            // The log reports 0 for a sealed segment that it cannot open.
            let bytes = match segment.store_bytes {
                _ if is_compressed => found.len(),
                0 if after.is_some() => found.len(),
                bytes => bytes,
            };
            let shared = shared_version(&found).filter(|_| after.is_some() && bytes == found.len());
            held.hold(name, store, bytes, shared);
            (held.store_bytes).push(if is_compressed {
                segment.store_bytes
            } else {
                bytes
            });
            held.end.get_or_insert(segment.next);
            (held.lowest, after) = (base, Some(base));
        }
        Ok(Some(held))
    }
}

impl io::Read for HeldFile {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let block = buffer.len().min(4096);
        let read = self.file.read_at(buffer, self.position);
        let bytes = match read.or_else(|_| self.file.read_at(&mut buffer[..block], self.position)) {
            Ok(bytes) if bytes > 0 || block == 0 => bytes,
            read => {
                self.failure
                    .get_or_insert(read.err().unwrap_or(io::ErrorKind::UnexpectedEof.into()));
                buffer[..block].fill(0);
                block
            }
        };
        self.position += bytes as u64;
        Ok(bytes)
    }
}

/// Opens the index, and then the store, of each segment in `names` that `opened` lacks. Returns their base offsets.
fn open_segments(
    files: &FsBackend,
    log: &Path,
    names: Vec<String>,
    opened: &mut BTreeMap<Offset, (Option<FsFile>, FsFile)>,
) -> io::Result<Vec<Offset>> {
    let mut added = Vec::new();
    for base in current_names(names)
        .iter()
        .filter_map(|it| base_in_name(it, STORE_SUFFIX))
    {
        if opened.contains_key(&base) {
            continue;
        }
        added.push(base);
        let open = |kind| unless_missing(open_current(files, log, &format!("{base}.{kind}")));
        let index = open("index")?;
        opened.extend(open("store")?.map(|store| (base, (index, store))));
    }
    Ok(added)
}

fn open_current(files: &FsBackend, log: &Path, name: &str) -> io::Result<FsFile> {
    let path = current_path(&log.join(name));
    files.open(
        &path.file_name().unwrap_or_default().to_string_lossy(),
        Access::Read,
    )
}

fn entry_bytes(index: &FsFile, entries_max: u64) -> io::Result<u64> {
    Ok((index.len()? / ENTRY_BYTES).min(entries_max) * ENTRY_BYTES)
}

/// Like [`entry_bytes`], without the prepared space for records that are not synced yet. The first entry is all zeros.
fn written_bytes(index: &FsFile, entries_max: u64) -> io::Result<u64> {
    let mut bytes = entry_bytes(index, entries_max)?;
    while bytes > ENTRY_BYTES {
        let mut number = [0; 4];
        index.read_at(&mut number, bytes - ENTRY_BYTES)?;
        if number != [0; 4] {
            break;
        }
        bytes -= ENTRY_BYTES;
    }
    Ok(bytes)
}

fn unless_missing<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use proglog::{Log, NewRecord, maintain::Compaction};

    use super::*;

    /// Attempts a copy. After each of the first `rounds` listings, updates a key in a new segment, and possibly compacts.
    /// Returns whether the copy has that key, or `None` if the attempt must be repeated.
    fn copy_has_key(rounds: u32, compacts: bool) -> Option<bool> {
        let directory = tempfile::tempdir().unwrap();
        let log = Log::open(&directory, Options::new().index_bytes_max(ENTRY_BYTES)).unwrap();
        let update = || {
            log.append(NewRecord::new("price").key("apples")).unwrap();
            log.append("weather").unwrap();
        };
        update();
        let round = Cell::new(0);
        let list = |files: &FsBackend| {
            let names = files.list();
            if round.replace(round.get() + 1) < rounds {
                update();
                if compacts {
                    assert_eq!(log.compact(&Compaction::new()).unwrap().records_removed, 1);
                }
            }
            names
        };
        let held = HeldLog::attempt(directory.path(), &list).unwrap()?;
        Some(log.scan(..held.end?).any(|it| it.unwrap().key().is_some()))
    }

    #[test]
    fn a_copy_beside_a_roll_and_a_compaction_loses_no_key() {
        assert_eq!(copy_has_key(1, true), Some(true));
        assert_eq!(copy_has_key(2, true), None);
        assert_eq!(copy_has_key(2, false), Some(true));
    }
}
