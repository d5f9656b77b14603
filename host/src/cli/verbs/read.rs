//! `proglog read`

use std::{path::PathBuf, process::ExitCode};

use clap::Args;
use proglog::Offset;
use proglog_engine::ErrorKind;

use crate::cli::{
    failure::{Done, Failure},
    options::{parse_number, parse_offset, parse_time},
    output::records::{OutputArgs, RecordWriter, with_advice},
    target::{EngineArgs, Target},
};

/// Print the record at an offset, or several records starting there
///
/// The command stops at the end of the log. It also stops before a damaged record, with exit code 1.
///
/// If the record at the offset is in a gap (compacted, redacted, lost or skipped), a single read fails with exit code
/// 3. With a larger --count, the command starts at the next record instead.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  proglog read ./log 41
  proglog read ./log --since 1h --count 20 --times
  proglog read ./log 0 --count 100 --json | jq -r '.value | @base64d'")]
pub(crate) struct Read {
    /// Log directory, or the URL of a log
    ///
    /// Of a server, this covers only the log at /. A stream is DIR/streams/NAME, or URL/v1/stream/NAME.
    #[arg(value_hint = clap::ValueHint::DirPath)]
    dir: PathBuf,
    /// Offset of the first record to print
    #[arg(value_parser = parse_offset, required_unless_present = "since", conflicts_with = "since")]
    offset: Option<Offset>,
    /// Start at this time: an age such as `90m` or `7d`, or a UTC time such as `2026-12-31 23:59:59`
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    since: Option<u64>,
    /// Print at most this many records
    #[arg(short = 'n', long, default_value = "1", value_name = "N", value_parser = parse_number)]
    count: u64,
    #[command(flatten)]
    engine: EngineArgs,
    #[command(flatten)]
    pub(crate) output: OutputArgs,
}

impl Read {
    pub(crate) fn run(&self) -> Done {
        let target = &*self.engine.target(&self.dir)?;
        let done = target.while_in_place(&|| self.print(target));
        // The record may be missing because it is in a stream.
        if !self.output.json
            && done
                .as_ref()
                .is_err_and(|it| it.kind == "offset_out_of_range")
        {
            target.note_streams();
        }
        done
    }

    fn print(&self, target: &dyn Target) -> Done {
        let log = target.open_without_waiting()?;
        let mut next = match (self.offset, self.since) {
            (Some(offset), _) => offset,
            (None, since) => log.first_since(since.unwrap_or_default())?,
        };
        if self.offset.is_none() && next >= log.next_offset()? {
            return Err(Failure::out_of_range(
                "the log has no record at or after that time; give an earlier time",
            ));
        }
        // Read an out-of-range offset directly to get the log's error. A scan from the end of the log would not fail.
        if next < log.lowest_offset()? || next >= log.next_offset()? {
            log.read(next)?;
        }
        if self.count == 1
            && let Err(error) = log.read(next)
            && error.kind() == ErrorKind::Gap
        {
            return Err(error.into());
        }
        RecordWriter::new(self.output)
            .copy(&*log, &mut next, self.count)
            .map_err(|failure| with_advice(failure, target.path()))?;
        log.close()?;
        Ok(ExitCode::SUCCESS)
    }
}
