//! Defines the arguments of `proglog append`, and builds records and output from them.

use std::{
    io::{self, Write},
    path::PathBuf,
};

use clap::{Args, ValueHint, builder::NonEmptyStringValueParser};
use proglog::{Header, NewRecord, Offset, Producer};
use serde_json::json;

use crate::cli::{
    failure::Failure,
    offsets::Appended,
    options::{StorageArgs, parse_number},
    output::{print_report, unless_closed},
    target::EngineArgs,
};

/// Limits of a batch. Each batch is appended as a whole or not at all.
const BATCH_BYTES_MAX: u64 = 1 << 20;
const BATCH_RECORDS_MAX: u64 = 8192;
/// An upper bound on the size of a frame, excluding its value, key and headers.
const FRAME_OVERHEAD_BYTES: u64 = 48;

/// Append each line of files or of standard input as a record
///
/// The directory is created if it is missing. Only the newline is removed from a line; an empty line becomes an empty
/// record. Lines are appended in batches. Each batch is acknowledged before the next one is appended. After the first
/// second, a line waits at most about 100 ms for its batch. For a stream of JSON, the space around a value and a byte-order mark are
/// removed, and blank lines are skipped unless they delete a --key. A text file whose lines end with CR alone is refused.
///
/// While a pipe or a terminal is open, the command outlives restarts of its server, and appends each line once. Its
/// records therefore get a producer, pipe-…. With --durability buffered, the command fails instead.
///
/// With --follow the command keeps running, and appends new lines of the files as they are written. It appends each
/// line exactly once, even across kills and retention, because the log stores the position in each file with a
/// fingerprint of its content. It follows rotations, moves and replacements. After a restart it reads missed lines from
/// the rotated files (parts), such as access.log.1 or access.log-20261231.gz. A quoted pattern also finds files that
/// appear later. If the log cannot be written or the server is unreachable, it retries. --resume does the same, but
/// exits once it has read the files to the end. If lines are missing, both warn, continue, and end with exit code 4.
///
/// --producer-id numbers the lines of any input, such as a pipe, so that you can safely repeat the command: lines that
/// the log already has are skipped. A line whose record was removed is skipped too, but only if the log has a later
/// line of the same input. If the input does not match the log, as when you reuse an id for another input, nothing is
/// appended and the exit code is 4.
///
/// If the log has no recent record from the producer, the command first searches the whole log for one.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  proglog append ./log monday.log tuesday.log
  proglog append ./log /var/log/nginx/access.log --follow
  proglog append ./log '/var/log/pods/*/*/*.log' --follow --path-header file
  proglog append ./log access.log.2.gz --decompress
  printf 'a\\0b' | proglog append ./log --null
  echo paid | proglog append ./log --key order-7 --header trace=4bf9
  generate | proglog append ./log --acks              # prints 41 once records up to 41 are safe")]
pub(crate) struct Append {
    /// Log directory or the URL of a log, created if missing; a stream in PostgreSQL or on NATS
    /// must be created first
    #[arg(value_hint = ValueHint::DirPath)]
    pub(super) dir: PathBuf,
    /// Files to append, one after the other, or - for standard input (the default)
    ///
    /// With --follow and --resume, a quoted pattern with *, ?, [a-z] or ** names all files that match, now or later.
    #[arg(value_name = "FILE", value_hint = ValueHint::FilePath)]
    pub(super) files: Vec<PathBuf>,
    /// Keep running, and append new lines as they are written
    ///
    /// A line without a newline at the end of a file is appended once its newline arrives or the file is replaced.
    /// Ctrl-C and SIGTERM end the command, with exit code 0 unless lines are missing.
    #[arg(short, long, group = "following", requires = "files", conflicts_with_all = ["producer_id", "expect_next", "decompress"])]
    pub(super) follow: bool,
    /// Append the lines that are new since the last --resume or --follow, then exit
    #[arg(long, group = "following", requires = "files", conflicts_with_all = ["follow", "producer_id", "expect_next", "decompress"])]
    pub(super) resume: bool,
    /// With --follow and --resume, the name of this machine in the log [default: its host name, for a log on a server]
    ///
    /// The log keeps the files of different machines apart. Give a name if the host name changes, as in many
    /// containers. Give it from the first run on: under a new name, all files are appended again.
    #[arg(long, value_name = "NAME")]
    pub(super) origin: Option<String>,
    /// With --follow and --resume, store the source file's path in this header of each record
    #[arg(long, value_name = "NAME", value_parser = NonEmptyStringValueParser::new(), requires = "following")]
    pub(super) path_header: Option<String>,
    /// Decompress gzip, zstd and xz, and convert UTF-16 to UTF-8
    ///
    /// Without this option, the bytes of such files are appended as they are, with a note.
    #[arg(long)]
    pub(super) decompress: bool,
    /// Split the input at NUL bytes instead of newlines
    #[arg(long)]
    pub(super) null: bool,
    /// Keep the newline at the end of each record
    ///
    /// A server joins the records of a text stream as they are, so its readers then get lines. Print such records with
    /// `proglog tail --raw`.
    #[arg(long, conflicts_with = "null")]
    pub(super) keep_newline: bool,
    /// Key of every record
    #[arg(long)]
    pub(super) key: Option<String>,
    /// Header of every record; may be repeated
    #[arg(long = "header", value_name = "NAME=VALUE", value_parser = parse_header)]
    pub(super) headers: Vec<Header>,
    /// Timestamp of every record, in milliseconds since 1970; 0 for none [default: now]
    #[arg(long, value_name = "N", value_parser = parse_number)]
    pub(super) timestamp_ms: Option<u64>,
    /// Skip lines that were already appended with this id
    ///
    /// Use a different id for each file. An id has 1 to 32 bytes.
    #[arg(long, value_name = "ID", value_parser = parse_producer_id)]
    pub(super) producer_id: Option<String>,
    /// Producer sequence of the first line; incremented for each following line
    #[arg(long, value_name = "N", value_parser = parse_number, default_value_t = 0, requires = "producer_id")]
    pub(super) producer_sequence: u64,
    /// With --producer-id or --resume, append the last line even if it has no newline
    ///
    /// By default such a line is not appended, because it may be half written. With --producer-id the exit code is then
    /// 4, and --resume leaves the line for its next run, with a note.
    #[arg(long)]
    pub(super) unfinished_line: bool,
    /// Append only if the first line gets this offset; otherwise exit with 6
    ///
    /// With --producer-id, each skipped line adds one to the expected offset: after three skipped lines, the next line
    /// must get offset N+3. If all lines are skipped, the command succeeds.
    #[arg(long, value_name = "N", value_parser = parse_number)]
    pub(super) expect_next: Option<u64>,
    /// Print the last offset of each batch once it is acknowledged
    ///
    /// --durability determines which failures acknowledged records survive. Offsets of skipped lines are printed too.
    /// The summary goes to standard error, unless --json is given.
    #[arg(long)]
    pub(super) acks: bool,
    /// Print the summary as JSON
    ///
    /// The format is {"first":0,"last":41,"records":42}. With --acks, a line {"acknowledged":41} for each batch comes
    /// first.
    #[arg(long)]
    pub(crate) json: bool,
    #[command(flatten)]
    pub(super) engine: EngineArgs,
    #[command(flatten)]
    pub(super) storage: StorageArgs,
}

impl Append {
    pub(super) fn delimiter(&self) -> u8 {
        if self.null { 0 } else { b'\n' }
    }

    /// Returns the maximum size of a batch, as (bytes, records).
    pub(super) fn batch_max(&self) -> (u64, u64) {
        let sizes = self.storage.sizes;
        let bytes = BATCH_BYTES_MAX.min(sizes.segment_bytes_max);
        (bytes, BATCH_RECORDS_MAX.min(sizes.batch_records_max()))
    }

    /// Returns the record for a line. `before` is the number of lines before it in the input.
    pub(super) fn new_record<'a>(
        &'a self,
        value: &'a [u8],
        before: u64,
    ) -> Result<NewRecord<'a>, Failure> {
        let mut record = NewRecord::new(value).headers(&self.headers);
        if let Some(id) = &self.producer_id {
            record = record.producer(id, self.sequence(before)?);
        }
        if let Some(key) = &self.key {
            record = record.key(key);
        }
        record.timestamp_ms = self.timestamp_ms;
        Ok(record)
    }

    pub(super) fn sequence(&self, before: u64) -> Result<u64, Failure> {
        self.producer_sequence.checked_add(before).ok_or_else(|| {
            Failure::usage(
                "the producer's sequence would overflow; give a lower --producer-sequence",
            )
        })
    }

    /// Returns an upper bound on the stored size of a record, excluding its value, in bytes.
    pub(super) fn overhead_bytes(&self) -> u64 {
        let header_bytes = |it: &Header| it.name.len() + it.value.len() + 12;
        let headers: usize = self.headers.iter().map(header_bytes).sum();
        let key = self.key.as_ref().map_or(0, String::len);
        let producer = self.producer_id.as_ref().map_or(0, |id| id.len() + 13);
        FRAME_OVERHEAD_BYTES + (key + headers + producer + usize::from(self.keep_newline)) as u64
    }

    pub(super) fn print_ack(&self, last: Offset) -> Result<(), Failure> {
        if !self.acks {
            return Ok(());
        }
        let line = if self.json {
            json!({ "acknowledged": last }).to_string()
        } else {
            last.to_string()
        };
        // No flush is needed: Rust line-buffers standard output. Ignore a broken pipe, and keep appending.
        Ok(unless_closed(writeln!(io::stdout(), "{line}"))?)
    }

    pub(super) fn print_summary(&self, appended: Appended, is_whole: bool) -> Result<(), Failure> {
        let summary = match appended.offsets {
            _ if self.json => appended.to_json().to_string(),
            // Point out a new log, in case its name was mistyped.
            Some(it) if it.first == self.storage.initial_offset => {
                format!("appended {appended} to a new log")
            }
            Some(_) => format!("appended {appended}"),
            _ if is_whole => "appended nothing".to_owned(),
            _ => "nothing was acknowledged".to_owned(),
        };
        if self.acks && !self.json {
            // Ignore a closed standard error: the offsets are on standard output.
            let _ = writeln!(io::stderr(), "{summary}");
            Ok(())
        } else {
            print_report(&format!("{summary}\n"))
        }
    }

    /// Returns the noun that messages use for one input record.
    pub(super) fn noun(&self) -> &'static str {
        if self.null { "record" } else { "line" }
    }
}

fn parse_producer_id(text: &str) -> Result<String, String> {
    const MAX: usize = Producer::ID_BYTES_MAX;
    match text.len() {
        1..=MAX => Ok(text.to_owned()),
        bytes => Err(format!("it has {bytes} bytes; give 1 to {MAX}")),
    }
}

fn parse_header(text: &str) -> Result<Header, String> {
    match text.split_once('=') {
        Some((name, value)) if !name.is_empty() => Ok(Header::new(name, value)),
        _ => Err("give NAME=VALUE".to_owned()),
    }
}
