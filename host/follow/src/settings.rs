//! The follower's settings: its files, and how their lines become records.

use std::path::PathBuf;

use proglog::{NewRecord, Offset, Producer};
use proglog_engine::{Error, ErrorKind, Result};
use proglog_server::positions::MARK_HEADER;

use crate::{
    lines::{Format, PIECE_HEADER},
    mark,
    part::Identity,
};

/// The options of `proglog append` that concern followed files.
pub struct Settings<'a> {
    /// Files and patterns.
    pub files: &'a [PathBuf],
    /// Whether to wait for more lines (`--follow`), or to end after the last one (`--resume`).
    pub is_following: bool,
    /// Whether `--resume` appends a last line that has no delimiter (`--unfinished-line`).
    pub takes_unfinished_line: bool,
    /// The value of `--origin`: the name under which this machine's positions are stored.
    pub origin: Option<&'a str>,
    /// Whether the log is on a server or on NATS.
    pub is_remote: bool,
    /// The offset at which the log began.
    pub initial_offset: Offset,
    /// How many files may stay open. An open file can be read to its end after it is deleted.
    pub descriptors: usize,
    /// The files that this process prints to. They are not followed.
    pub outputs: Vec<Identity>,
    /// The key, the headers and the timestamp of every record.
    pub record: NewRecord<'a>,
    /// The name of a header for the file's path.
    pub path_header: Option<&'a str>,
    /// The byte that ends a line.
    pub delimiter: u8,
    /// Whether records include the delimiter.
    pub keeps_delimiter: bool,
    /// Whether the log is the directory of a JSON-only stream. For a URL, the server reports this instead.
    pub is_json: bool,
    /// An upper bound on the stored size of `record`.
    pub overhead_bytes: u64,
    /// The size of the largest record that the log takes.
    pub record_bytes_max: u64,
    /// The maximum size of a batch, as (bytes, records).
    pub batch_max: (u64, u64),
}

impl Settings<'_> {
    pub(crate) fn format(&self) -> Result<Format> {
        let bytes = |bytes: u64| usize::try_from(bytes).unwrap_or(usize::MAX);
        // Allow 100 bytes for the path. With a longer path, the log refuses the largest records, which are then split.
        let path_bytes = self.path_header.map_or(0, |name| name.len() + 100);
        let overhead_bytes = bytes(self.overhead_bytes) + Producer::ID_BYTES_MAX + 13 + path_bytes;
        let line_bytes_max =
            bytes(self.record_bytes_max).saturating_sub(overhead_bytes + marks_bytes());
        if line_bytes_max == 0 {
            let message = "--record-bytes-max leaves no room for a line beside its headers and its position; raise it";
            return Err(Error::new(ErrorKind::InvalidArgument, message));
        }
        Ok(Format {
            delimiter: self.delimiter,
            keeps_delimiter: self.keeps_delimiter,
            is_json: self.is_json,
            has_key: !self.record.key.is_empty(),
            overhead_bytes,
            line_bytes_max,
            batch_bytes_max: bytes(self.batch_max.0),
            batch_records_max: bytes(self.batch_max.1),
        })
    }
}

/// Returns an upper bound on the size of the mark and piece headers, in bytes.
fn marks_bytes() -> usize {
    MARK_HEADER.len() + mark::TEXT_BYTES + PIECE_HEADER.len() + "middle".len() + 24
}
