//! Reads a log written by the Go program of the book *Distributed Services with Go*, tolerating the defects left by
//! that program's bugs and crashes. Never writes to the log.

use std::{
    fs::{self, File},
    io,
    num::NonZero,
    path::{Path, PathBuf},
    thread,
};

use bytes::Bytes;
use proglog::{
    Log, Offset, Options, Record,
    embed::FileKind,
    format::{STORE_SUFFIX, base_in_name},
    report::{IndexState, Report},
    storage::{Access, Backend, FsBackend, FsFile},
};
use proglog_engine::{ErrorKind, native::files_to_read};
use serde::Serialize;

use crate::cli::{failure::Failure, input::read_at, target::directory::require_directory};

/// A read-only backend that hides the files named in `hidden`.
#[derive(Debug)]
pub(crate) struct BookFiles {
    files: FsBackend,
    hidden: Vec<String>,
}

/// A log written by the Go program.
pub(crate) struct BookLog {
    pub(crate) log: Log<BookFiles>,
    /// The verification report for the log.
    pub(crate) found: Report,
    /// The indexes that are missing, incomplete or wrong.
    pub(crate) indexes: Vec<FoundIndex>,
    /// The base offsets of empty segments that lie within an earlier segment. These segments are hidden from the log.
    pub(crate) hidden_empty: Vec<Offset>,
    /// The offsets lost between the last record and a trailing empty segment. That segment's base offset shows that
    /// these offsets once held records.
    pub(crate) missing: Option<Missing>,
    /// The base offsets of all empty segments.
    empty: Vec<Offset>,
    directory: PathBuf,
}

/// A range of offsets that has no records, although the log reports no damage there.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub(crate) struct Missing {
    /// The segment before the missing offsets.
    pub(crate) segment: Offset,
    pub(crate) first: Offset,
    pub(crate) last: Offset,
    position: u64,
    bytes: u64,
    reason: &'static str,
}

/// An offset that no record can have. A segment with this base offset has no valid records.
const INVALID_OFFSET: Offset = Offset(u64::MAX);

/// An index that is missing, incomplete or wrong.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub(crate) struct FoundIndex {
    pub(crate) segment: Offset,
    pub(crate) state: IndexState,
}

/// A whole record with an invalid offset: the offset belongs to another record, or is [`INVALID_OFFSET`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub(crate) struct Orphan {
    pub(crate) segment: Offset,
    pub(crate) position: u64,
    pub(crate) offset: Offset,
}

impl BookLog {
    /// Opens the log and verifies all of it.
    ///
    /// Empty segments are hidden from the log if their base offset lies within an earlier segment. The book's program
    /// creates such segments when it mistakes the zeros at the end of an index for entries. An empty last segment after
    /// all records is not hidden, because it holds the log's next offset.
    ///
    /// Indexes that do not match their store are hidden too. The book's program causes such a mismatch when it
    /// recreates a missing index without entries for the existing records.
    pub(crate) fn open(directory: &Path) -> Result<Self, Failure> {
        require_directory(directory).map_err(|failure| failure.needing_log(directory))?;
        let (mut empty, mut lowest, mut has_invalid) = (Vec::new(), Offset(u64::MAX), false);
        for (name, bytes) in names(directory)? {
            match (base_in_name(&name, STORE_SUFFIX), bytes) {
                (Some(INVALID_OFFSET), Some(_)) => has_invalid = true,
                (Some(base), Some(0)) => empty.push(base),
                (Some(base), Some(_)) => lowest = lowest.min(base),
                _ => {}
            }
        }
        empty.sort_unstable();
        if has_invalid && empty.is_empty() && lowest == INVALID_OFFSET {
            let message = format!(
                "the only store in {} is {INVALID_OFFSET}.store, and no record can have that offset; there is nothing to \
                 upgrade",
                directory.display()
            );
            return Err(Failure::new("invalid_argument", message));
        }
        let all_empty = empty.clone();
        empty.retain(|&base| base > lowest);
        let without = |empty: &[Offset]| -> Vec<String> {
            let bases = empty.iter().chain([&INVALID_OFFSET]);
            bases.map(|base| format!("{base}.store")).collect()
        };
        let next = open_without(directory, without(&empty))?.next_offset();
        empty.retain(|&base| base < next);
        let mut hidden = without(&empty);

        let mut log = open_without(directory, hidden.clone())?;
        let mut found = verify(&log)?;
        let mut indexes = Vec::new();
        for (segment, state) in found.segments.iter().map(|it| (it.base, it.index)) {
            if state != IndexState::Sound {
                indexes.push(FoundIndex { segment, state });
            }
            if state == IndexState::Disagrees {
                hidden.push(format!("{segment}.index"));
            }
        }
        if indexes.iter().any(|it| it.state == IndexState::Disagrees) {
            log = open_without(directory, hidden)?;
            found = verify(&log)?;
        }
        Ok(Self {
            missing: missing_after(&log, &all_empty),
            log,
            found,
            indexes,
            hidden_empty: empty,
            empty: all_empty,
            directory: directory.to_owned(),
        })
    }

    /// Returns the next offset that the copy must have.
    pub(crate) fn next_offset(&self) -> Offset {
        let missing = self.missing.map(|missing| missing.last.next());
        missing.unwrap_or(self.log.next_offset())
    }

    /// Returns the sorted names of everything in the directory that does not belong to the log.
    pub(crate) fn other_names(&self) -> Result<Vec<String>, Failure> {
        let bases: Vec<Offset> = self.log.segments().iter().map(|found| found.base).collect();
        let is_ours = |(name, bytes): &(String, Option<u64>)| {
            let is_segments = |base| bases.contains(&base) || self.empty.contains(&base);
            bytes.is_some()
                && match FileKind::of(name) {
                    Some(FileKind::Store(base) | FileKind::Index(base)) => is_segments(base),
                    kind => kind.is_some_and(FileKind::is_copied),
                }
        };
        let mut names = names(&self.directory)?;
        names.retain(|found| !is_ours(found));
        names.sort();
        Ok(names.into_iter().map(|(name, _)| name).collect())
    }

    /// Returns the whole records with invalid offsets.
    pub(crate) fn orphans(&self) -> Result<Vec<Orphan>, Failure> {
        let mut orphans = Vec::new();
        for segment in &self.found.segments {
            let damage = segment.damage.iter();
            let damage = damage.map(|damage| (damage.position, damage.bytes, damage.first));
            let tail = segment.torn_tail.iter();
            let tail = tail.map(|tail| (tail.position, tail.bytes, segment.next));
            for (position, bytes, expected) in damage.chain(tail) {
                let path = self.directory.join(format!("{}.store", segment.base));
                let whole = whole_records(&path, segment.base, position, bytes);
                let whole = whole.map_err(|error| Failure::io("read", &path, &error))?;
                // Keep only records that reuse an earlier offset. The others belong to an incomplete batch or follow
                // damage.
                orphans.extend(whole.into_iter().filter(|whole| whole.offset < expected));
            }
        }
        orphans.extend(self.records_at_invalid_offset()?);
        Ok(orphans)
    }

    /// Returns the records with the offset [`INVALID_OFFSET`]. Searches the bytes after the record at the highest valid
    /// offset, and the segment whose base offset is `INVALID_OFFSET`.
    fn records_at_invalid_offset(&self) -> Result<Vec<Orphan>, Failure> {
        let last = Offset(u64::MAX - 1);
        let after_all = self.log.read(last).ok().and_then(|record| {
            let place = self.log.locate(last).ok()?;
            let frame_bytes = record.frame().len() as u64;
            Some((place.segment, place.position + frame_bytes))
        });
        let mut found = Vec::new();
        for (segment, position) in after_all.into_iter().chain([(INVALID_OFFSET, 0)]) {
            let path = self.directory.join(format!("{segment}.store"));
            match whole_records(&path, segment, position, u64::MAX) {
                Ok(whole) => found.extend(whole),
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                Err(error) => return Err(Failure::io("read", &path, &error)),
            }
        }
        found.retain(|record| record.offset == INVALID_OFFSET);
        Ok(found)
    }
}

/// Returns the offsets lost between the last record and a trailing empty segment. `Log` does not report this loss,
/// because it ignores a last segment whose store and index are both empty.
fn missing_after(log: &Log<BookFiles>, empty: &[Offset]) -> Option<Missing> {
    let (first, last) = (log.next_offset(), empty.last()?.0.checked_sub(1)?);
    let before = log.segments().pop()?;
    (first.0 <= last).then_some(Missing {
        segment: before.base,
        first,
        last: Offset(last),
        position: before.store_bytes,
        bytes: 0,
        reason: "missing",
    })
}

/// Reads consecutive complete records from a store, starting at `position` and reading at most `bytes` bytes.
fn whole_records(
    path: &Path,
    segment: Offset,
    mut position: u64,
    bytes: u64,
) -> io::Result<Vec<Orphan>> {
    let file = File::open(path)?;
    let end = position.saturating_add(bytes).min(file.metadata()?.len());
    let mut records = Vec::new();
    loop {
        let length = read_at(&file, position, 8)?.first_chunk().copied();
        let bytes = length.map_or(0, u64::from_be_bytes).saturating_add(8);
        // Stop at a zero length, or at a frame that extends past `end`.
        if bytes == 8 || bytes > end.saturating_sub(position) {
            return Ok(records);
        }
        let Ok(record) = Record::from_frame(Bytes::from(read_at(&file, position, bytes)?)) else {
            return Ok(records);
        };
        records.push(Orphan {
            segment,
            position,
            offset: record.offset(),
        });
        position += bytes;
    }
}

fn verify(log: &Log<BookFiles>) -> Result<Report, Failure> {
    let threads = thread::available_parallelism().unwrap_or(NonZero::<usize>::MIN);
    Ok(log.verify_with(threads, |_| {})?)
}

fn open_without(directory: &Path, hidden: Vec<String>) -> Result<Log<BookFiles>, Failure> {
    let opened = files_to_read(directory).and_then(|files| {
        Log::open_read_only_on(BookFiles { files, hidden }, Options::new().as_stored())
    });
    opened.map_err(|error| match proglog_engine::Error::from(error) {
        // The options are valid, so this error means that the directory has no log.
        error if error.kind() == ErrorKind::InvalidArgument => {
            Failure::no_log(directory).needing_log(directory)
        }
        error => error.into(),
    })
}

/// Lists a directory: the names, and the sizes of regular files in bytes.
fn names(directory: &Path) -> Result<Vec<(String, Option<u64>)>, Failure> {
    let describe = |entry: fs::DirEntry| -> io::Result<_> {
        let (name, found) = (entry.file_name(), entry.metadata()?);
        let bytes = found.is_file().then_some(found.len());
        Ok((name.to_string_lossy().into_owned(), bytes))
    };
    let listed = fs::read_dir(directory).and_then(|all| all.map(|it| describe(it?)).collect());
    listed.map_err(|error| Failure::io("list", directory, &error))
}

impl Backend for BookFiles {
    type File = FsFile;

    fn name(&self) -> String {
        self.files.name()
    }

    fn list(&self) -> io::Result<Vec<String>> {
        let mut names = self.files.list()?;
        names.retain(|name| !self.hidden.contains(name));
        Ok(names)
    }

    fn open(&self, name: &str, access: Access) -> io::Result<FsFile> {
        match access {
            _ if self.hidden.iter().any(|hidden| hidden == name) => {
                Err(io::ErrorKind::NotFound.into())
            }
            Access::Read => self.files.open(name, access),
            _ => Err(io::ErrorKind::ReadOnlyFilesystem.into()),
        }
    }

    fn remove(&self, _name: &str) -> io::Result<()> {
        Err(io::ErrorKind::ReadOnlyFilesystem.into())
    }

    fn sync_directory(&self) -> io::Result<()> {
        Err(io::ErrorKind::ReadOnlyFilesystem.into())
    }
}
