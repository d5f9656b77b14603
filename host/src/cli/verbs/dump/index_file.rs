//! Reads an index file as it is, without checking it.

use std::{
    fs::File,
    io::{self, BufReader, Read, Seek, SeekFrom},
    path::{Path, PathBuf},
};

use proglog::Offset;
use serde::Serialize;

use crate::cli::{failure::Failure, options::ENTRY_BYTES};

/// An index file. Reading the entries in order is fast.
pub(crate) struct IndexFile {
    path: PathBuf,
    /// `None` if the file is missing.
    file: Option<BufReader<File>>,
    bytes: u64,
    /// The position in the file where the next read starts.
    at: u64,
}

/// An entry as it is in the file, right or wrong.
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
    /// The number of bytes after these entries.
    pub(crate) bytes_after: u64,
    /// Whether the bytes after the entries are all zeros.
    pub(crate) zeros_after: bool,
}

impl IndexFile {
    pub(crate) fn open(directory: &Path, base: Offset) -> Result<Self, Failure> {
        let path = directory.join(format!("{base}.index"));
        let opened = File::open(&path).and_then(|file| Ok((file.metadata()?.len(), file)));
        let (bytes, file) = match opened {
            Ok((bytes, file)) => (bytes, Some(BufReader::new(file))),
            Err(error) if error.kind() == io::ErrorKind::NotFound => (0, None),
            Err(error) => return Err(Failure::io("open", &path, &error)),
        };
        Ok(Self {
            path,
            file,
            bytes,
            at: 0,
        })
    }

    /// Returns entry `n`, or `None` if the file ends before it.
    pub(crate) fn entry(&mut self, n: u64) -> Result<Option<Entry>, Failure> {
        let start = n.saturating_mul(ENTRY_BYTES);
        if start.saturating_add(ENTRY_BYTES) > self.bytes {
            return Ok(None);
        }
        let Some(file) = &mut self.file else {
            return Ok(None);
        };
        let mut entry = [0; 12];
        let read = (|| {
            if start != self.at {
                file.seek(SeekFrom::Start(start))?;
            }
            file.read_exact(&mut entry)
        })();
        match read {
            Ok(()) => self.at = start + ENTRY_BYTES,
            // A writer has truncated the file since it was opened.
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => {
                self.bytes = start;
                self.at = u64::MAX;
                return Ok(None);
            }
            Err(error) => return Err(Failure::io("read", &self.path, &error)),
        }
        let [a, b, c, d, position @ ..] = entry;
        Ok(Some(Entry {
            relative_offset: u32::from_be_bytes([a, b, c, d]),
            position: u64::from_be_bytes(position),
        }))
    }

    /// Summarizes the index of a segment that has the offsets `base..end`.
    pub(crate) fn summary(&mut self, base: Offset, end: Offset) -> Result<IndexSummary, Failure> {
        let entries = end.since(base).min(self.bytes / ENTRY_BYTES);
        let start = entries * ENTRY_BYTES;
        let zeros_after = match &mut self.file {
            None => true,
            Some(file) => file
                .seek(SeekFrom::Start(start))
                .and_then(|_| is_zeros(file))
                .map_err(|error| Failure::io("read", &self.path, &error))?,
        };
        self.at = u64::MAX;
        Ok(IndexSummary {
            segment: base,
            file_bytes: self.file.as_ref().map(|_| self.bytes),
            entries,
            bytes_after: self.bytes - start,
            zeros_after,
        })
    }
}

fn is_zeros(mut source: impl Read) -> io::Result<bool> {
    let mut block = [0; 8 << 10];
    loop {
        let bytes = source.read(&mut block)?;
        if bytes == 0 {
            return Ok(true);
        }
        if block[..bytes].iter().any(|&byte| byte != 0) {
            return Ok(false);
        }
    }
}
