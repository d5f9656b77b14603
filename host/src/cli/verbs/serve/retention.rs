//! The options for the retention of the log at `/`, and for the default retention of streams.

use std::time::Duration;

use clap::Args;
use proglog::{Options, Retention};
use proglog_server::{WriteRules, segment_bytes_for};

use crate::cli::options::{parse_bytes, parse_duration};

/// The retention options of a server.
#[derive(Debug, Args)]
#[command(next_help_heading = "Storage")]
pub(crate) struct RetentionArgs {
    /// Remove the oldest segments while the log at / is larger than this; streams have --stream-retain-bytes
    ///
    /// Only store files count towards the size. New segments have at most about an eighth of it. If it is below
    /// --segment-bytes-max, a larger segment stays until newer records fill the limit. The server checks this every five
    /// seconds.
    #[arg(long, value_name = "BYTES", value_parser = parse_bytes)]
    retain_bytes: Option<u64>,
    /// Remove records older than this from the log at /, such as `36h` or `7d`; streams have --stream-retain-age
    ///
    /// Records are removed in whole segments, so some stay up to 25% longer. Age counts from the time of the append;
    /// the records' own timestamps are ignored. The server checks this every five seconds.
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    retain_age: Option<Duration>,
    /// Give new streams this size limit unless they ask for one, such as 'logs/*=1G'; may be repeated
    ///
    /// Of several patterns that match, the narrowest counts. `proglog configure` changes the streams that exist.
    #[arg(long, value_name = "PATTERN=BYTES", value_parser = by_pattern(parse_bytes), value_delimiter = ',')]
    stream_retain_bytes: Vec<(String, u64)>,
    /// Give new streams this age limit unless they ask for one, such as 'chat/*=30d'; may be repeated
    #[arg(long, value_name = "PATTERN=DURATION", value_parser = by_pattern(parse_duration), value_delimiter = ',')]
    stream_retain_age: Vec<(String, Duration)>,
}

impl RetentionArgs {
    pub(crate) fn retention(&self) -> Retention {
        let mut retention = Retention::new();
        retention.bytes_max = self.retain_bytes;
        retention.age_max = self.retain_age;
        retention
    }

    /// Gives the log at `/` segments that are small enough for its size limit.
    pub(crate) fn fit_segments(&self, mut options: Options) -> Options {
        let bytes_max = self.retain_bytes.map_or(u64::MAX, segment_bytes_for);
        options.segment_bytes_max = options.segment_bytes_max.min(bytes_max);
        options
    }

    pub(crate) fn add_defaults(&self, mut rules: WriteRules) -> Result<WriteRules, String> {
        for (pattern, bytes) in &self.stream_retain_bytes {
            rules.add_default_retention(pattern, &Retention::new().bytes_max(*bytes))?;
        }
        for (pattern, age) in &self.stream_retain_age {
            rules.add_default_retention(pattern, &Retention::new().age_max(*age))?;
        }
        Ok(rules)
    }
}

/// Extends a parser to `PATTERN=LIMIT`.
fn by_pattern<T>(
    parse: fn(&str) -> Result<T, String>,
) -> impl Fn(&str) -> Result<(String, T), String> + Clone {
    move |text| {
        let (pattern, limit) = (text.rsplit_once('='))
            .ok_or("give a pattern of names, `=` and the limit; '*' matches all streams")?;
        Ok((pattern.to_owned(), parse(limit)?))
    }
}
