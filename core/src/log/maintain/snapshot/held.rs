//! Keeps a capture without using disk space: the segments as open files, and all else in memory.
//!
//! Frames never change, even after their file has lost its name (`FORMAT.md`, "Reading beside a writer"). So the copy
//! stays the same however late it is read.

use std::{collections::BTreeMap, fs::File, ops::Range, path::Path};

use super::{
    super::unfinished::failed,
    capture::{Captured, Output, capture},
};
use crate::{Offset, Result, error::BoxedError};

/// A log as it was at one moment, for writing an archive.
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct HeldLog {
    /// The offsets in the copy.
    pub offsets: Range<Offset>,
    /// The size of each store, as [`Log::segments`](crate::Log::segments) reports it.
    pub store_bytes: Vec<u64>,
    /// The copy's files, by name.
    pub files: BTreeMap<String, HeldFile>,
}

/// The content of one file of a [`HeldLog`].
#[derive(Debug)]
pub enum HeldFile {
    /// The start of a store or an index.
    Open {
        /// The source's file.
        file: File,
        /// How much of it belongs to the copy.
        bytes: u64,
        /// Whether it is a whole store, to which nothing is written any more.
        is_sealed: bool,
    },
    /// Any other content.
    Bytes(Vec<u8>),
}

impl HeldLog {
    /// Captures the log in `source` like [`Log::snapshot`](crate::Log::snapshot). Keeps two files open for each segment.
    ///
    /// # Errors
    ///
    /// [`Error::InvalidArgument`](crate::Error::InvalidArgument) when `source` has no log; [`Error::Io`](crate::Error::Io).
    pub fn capture(source: &Path) -> Result<Self> {
        let mut held = Self::default();
        let Captured { offsets, log } = capture(source, &mut held)?;
        let segments = log.segments().into_iter();
        let copied = segments.filter(|it| (offsets.start..=offsets.end).contains(&it.base));
        held.store_bytes = copied.map(|it| it.store_bytes).collect();
        Ok(Self { offsets, ..held })
    }

    fn hold(&mut self, name: &str, from: &Path, bytes_max: Option<u64>) -> Result<u64, BoxedError> {
        let file = File::open(from).map_err(|e| failed("open", from, e))?;
        let found = file.metadata().map_err(|e| failed("open", from, e))?;
        let bytes = found.len().min(bytes_max.unwrap_or(u64::MAX));
        let held = HeldFile::Open {
            file,
            bytes,
            is_sealed: bytes_max.is_none(),
        };
        self.files.insert(name.to_owned(), held);
        Ok(bytes)
    }
}

impl Output for HeldLog {
    fn add_sealed(&mut self, name: &str, from: &Path) -> Result<(), BoxedError> {
        self.hold(name, from, None).map(drop)
    }

    fn add_start(&mut self, name: &str, from: &Path, bytes_max: u64) -> Result<u64, BoxedError> {
        self.hold(name, from, Some(bytes_max))
    }

    fn add_bytes(&mut self, name: &str, content: Vec<u8>) -> Result<(), BoxedError> {
        self.files.insert(name.to_owned(), HeldFile::Bytes(content));
        Ok(())
    }

    fn discard(&mut self, is_stale: &dyn Fn(&str) -> bool) -> Result<(), BoxedError> {
        self.files.retain(|name, _| !is_stale(name));
        Ok(())
    }
}
