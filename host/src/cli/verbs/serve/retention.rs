//! The options for the retention of the log at `/`.

use std::time::Duration;

use clap::Args;
use proglog::Retention;

use crate::cli::options::{parse_bytes, parse_duration};

/// The retention options of a server.
#[derive(Clone, Copy, Debug, Args)]
#[command(next_help_heading = "Storage")]
pub(crate) struct RetentionArgs {
    /// Remove the oldest segments while the log is larger than this
    ///
    /// Only store files count towards the size. The active segment, which takes appends, is never removed. The server
    /// checks this every five seconds.
    #[arg(long, value_name = "BYTES", value_parser = parse_bytes)]
    retain_bytes: Option<u64>,
    /// Remove records older than this, such as `36h` or `7d`
    ///
    /// Records are removed in whole segments, so some stay up to 25% longer. Age counts from the time of the append;
    /// the records' own timestamps are ignored. The server checks this every five seconds.
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    retain_age: Option<Duration>,
}

impl RetentionArgs {
    pub(crate) fn retention(self) -> Retention {
        let mut retention = Retention::new();
        retention.bytes_max = self.retain_bytes;
        retention.age_max = self.retain_age;
        retention
    }
}
