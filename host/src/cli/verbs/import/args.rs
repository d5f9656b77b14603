//! The arguments of `proglog import`.

use std::path::PathBuf;

use clap::Args;
use proglog::{Durability, Offset, Options};

use crate::cli::{exchange::Format, options::SizeArgs, target::EngineArgs};

/// Create a log from an export, with the same records at the same offsets
///
/// Timestamps, keys, headers, producers, batches and gaps are the same too. A new log begins at the first offset of the
/// input. When the command ends, all imported records are on stable storage.
///
/// Compressed input (gzip, zstd, xz) is decompressed, and UTF-16 input is converted to UTF-8.
///
/// Each batch is imported as a whole or not at all. If there is an error in the input, everything before it stays
/// imported. Correct the input, then continue with --resume.
///
/// The first line of a JSON export declares its end offset. If the input ends earlier, because the export failed or was
/// cut short, its records are imported, but the exit code is 4. To import only a part of a log, export that part with
/// --to. With --format binary, the import detects an export that failed or was stopped, but not a file that was
/// cut later exactly between two batches. Empty input is refused.
///
/// Only a stream can store the summary in a stream's export. If another log is left without both the summary and the
/// records that it replaced, the exit code is 4, unless you use --renumber.
///
/// Records keep their offsets. If the input omits offsets without declaring a gap, or marks offsets as damaged, the
/// import stops with exit code 4. With --keep-gaps, the log gets a gap there instead: reading such an offset fails with
/// exit code 3, and `proglog verify` shows how many offsets are in gaps.
#[derive(Debug, Args)]
// Raise the default, so that a server's largest batch fits into one index.
#[command(mut_arg("index_bytes_max", |it| it.default_value("12M")))]
#[command(after_help = "\
Examples:
  proglog import ./copy log.ndjson
  proglog export ./log | proglog import ./copy
  proglog import ./copy log.ndjson --resume    # continue after an interruption or an error
  proglog import ./all other.ndjson --renumber  # after the records of an existing log
  echo '{\"offset\":7,\"value\":\"aGVsbG8=\"}' | proglog import ./from-seven")]
pub(crate) struct Import {
    /// Log directory or the URL of a log, created if missing; a stream in PostgreSQL or on NATS
    /// must be created first. Any content type but application/octet-stream needs `proglog create`
    #[arg(value_hint = clap::ValueHint::DirPath)]
    pub(super) dir: PathBuf,
    /// File to import, or - for standard input (the default)
    pub(super) file: Option<PathBuf>,
    /// Format of the input
    ///
    /// The lines of `proglog read --json` can be imported too.
    #[arg(long, value_enum, default_value_t)]
    pub(super) format: Format,
    /// Add to an existing log; the input must begin at the log's next offset
    #[arg(long)]
    pub(super) append: bool,
    /// Give the records new offsets, continuing from the end of an existing log
    ///
    /// Gaps in the input are dropped, and so are the headers that store a stream's producer state and closed state. A
    /// record is imported without its producer field if the log already has the same or a higher sequence from that
    /// producer.
    #[arg(long, conflicts_with_all = ["append", "resume", "keep_gaps"])]
    pub(super) renumber: bool,
    /// Skip records that the log already has, and append the rest
    ///
    /// The records, batches and gaps in the log must match the input. Records that compaction has removed from the log
    /// are skipped too. Records below the log's lowest offset cannot be compared; the summary says how many there were.
    #[arg(long, conflicts_with = "append")]
    pub(super) resume: bool,
    /// Create gaps for offsets that are missing from the input or marked as damaged
    ///
    /// By default, the import stops at such offsets. With --resume, records that the log already has at these offsets
    /// are kept.
    #[arg(long)]
    pub(super) keep_gaps: bool,
    /// If the input ends in the middle of a batch, import the partial batch
    ///
    /// With --resume, this also accepts a batch that was imported in parts before.
    #[arg(long)]
    pub(super) cut_batch: bool,
    /// Print the summary as JSON
    ///
    /// The format is {"first":0,"last":41,"records":42,"absent":0,"passed_over":0,"not_compared":0}. `absent` is the
    /// number of offsets in gaps. `passed_over` is the number of skipped records, and `not_compared` counts the skipped
    /// records that could not be compared with the log.
    #[arg(long)]
    pub(crate) json: bool,
    #[command(flatten)]
    pub(super) engine: EngineArgs,
    #[command(flatten)]
    pub(super) sizes: SizeArgs,
}

impl Import {
    pub(super) fn options(&self, initial_offset: Offset) -> Options {
        // Buffer the appends: the import syncs the log explicitly, at intervals and at the end.
        let options = self.sizes.options().durability(Durability::Buffered);
        options.initial_offset(initial_offset)
    }
}
