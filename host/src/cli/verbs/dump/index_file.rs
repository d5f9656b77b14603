//! Reads an index file as it is, without checking it. For a compressed segment, reads the index that it stands for.

use std::{
    fs::File,
    io,
    path::{Path, PathBuf},
};

use proglog::{
    Offset,
    embed::Compressed,
    format::{ENTRY_BYTES, decode_entry},
    storage::{FsBackend, FsFile},
};
use serde::Serialize;

use crate::cli::{failure::Failure, input::read_at};

pub(crate) struct IndexFile {
    path: PathBuf,
    /// `None` if the file is missing.
    file: Option<File>,
    compressed: Option<Compressed<FsFile>>,
    bytes: u64,
}

/// An unchecked entry of the file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub(crate) struct Entry {
    /// The record's offset minus the segment's base offset.
    pub(crate) relative_offset: u32,
    pub(crate) position: u64,
}

/// A summary of an index file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub(crate) struct IndexSummary {
    pub(crate) segment: Offset,
    /// The size of the file; `None` if it is missing.
    pub(crate) file_bytes: Option<u64>,
    /// The number of entries that belong to offsets of the segment.
    pub(crate) entries: u64,
    /// The number of bytes in the file after the first `entries` entries.
    pub(crate) bytes_after: u64,
    /// Whether the bytes after the entries are all zeros.
    pub(crate) zeros_after: bool,
}

impl IndexFile {
    pub(crate) fn open(directory: &Path, base: Offset) -> Result<Self, Failure> {
        let path = directory.join(format!("{base}.index"));
        let opened = File::open(&path).and_then(|file| Ok((file.metadata()?.len(), file)));
        let (bytes, file) = match opened {
            Ok((bytes, file)) => (bytes, Some(file)),
            Err(error) if error.kind() == io::ErrorKind::NotFound => (0, None),
            Err(error) => return Err(Failure::io("open", &path, &error)),
        };
        // Ignore errors: the dump of the store reports them.
        let compressed = FsBackend::open_read_only(directory)
            .and_then(|files| Compressed::open(&files, base))
            .unwrap_or_default();
        let bytes = (compressed.as_ref()).map_or(bytes, |it| it.entries() * ENTRY_BYTES);
        Ok(Self {
            path,
            file,
            compressed,
            bytes,
        })
    }

    /// Returns entry `n`, or `None` if the file ends before it.
    pub(crate) fn entry(&self, n: u64) -> Result<Option<Entry>, Failure> {
        if n >= self.bytes / ENTRY_BYTES {
            return Ok(None);
        }
        // The entry is incomplete if a writer has truncated the file.
        let entry = self.read(n * ENTRY_BYTES, ENTRY_BYTES)?;
        let entry = entry.first_chunk().copied().map(decode_entry);
        Ok(entry.map(|(relative_offset, position)| Entry {
            relative_offset,
            position,
        }))
    }

    /// Summarizes the index of a segment that has the offsets `base..end`.
    pub(crate) fn summary(&self, base: Offset, end: Offset) -> Result<IndexSummary, Failure> {
        const BLOCK_BYTES: u16 = 32 << 10;
        let entries = end.since(base).min(self.bytes / ENTRY_BYTES);
        let (start, mut zeros_after) = (entries * ENTRY_BYTES, true);
        for position in (start..self.bytes).step_by(BLOCK_BYTES.into()) {
            let block = self.read(position, BLOCK_BYTES.into())?;
            zeros_after &= block.iter().all(|&byte| byte == 0);
        }
        Ok(IndexSummary {
            segment: base,
            file_bytes: self.file.as_ref().map(|_| self.bytes),
            entries,
            bytes_after: self.bytes - start,
            zeros_after,
        })
    }

    fn read(&self, position: u64, bytes_max: u64) -> Result<Vec<u8>, Failure> {
        let read = match (&self.compressed, &self.file) {
            (Some(compressed), _) => {
                let mut entries = Vec::from_iter((0..bytes_max).map(|_| 0));
                let read = compressed.read_index(&mut entries, position);
                read.map(|bytes| entries[..bytes].to_vec())
            }
            (None, Some(file)) => read_at(file, position, bytes_max),
            (None, None) => Ok(Vec::new()),
        };
        read.map_err(|error| Failure::io("read", &self.path, &error))
    }
}
