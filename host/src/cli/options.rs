//! Options that several verbs share.

use std::time::{Duration, SystemTime};

use clap::{Args, ValueEnum};
use proglog::{Durability, Offset, Options, format::ENTRY_BYTES};
use proglog_engine::wire::{self, milliseconds};

use crate::cli::output::note;

/// Limits on the size of segments and records.
#[derive(Clone, Copy, Debug, Args)]
#[command(next_help_heading = "Storage")]
pub(crate) struct SizeArgs {
    /// Start a new segment when the store would exceed this size
    ///
    /// A batch larger than this size gets its own segment.
    #[arg(long, value_name = "BYTES", default_value = "64M", value_parser = parse_bytes)]
    pub(crate) segment_bytes_max: u64,
    /// Start a new segment when the index would exceed this size
    ///
    /// An index takes 12 bytes per record.
    #[arg(long, value_name = "BYTES", default_value = "8M", value_parser = parse_bytes)]
    pub(crate) index_bytes_max: u64,
    /// Maximum size of a record; at most 1G
    ///
    /// A record's size is the sum of its value, key and headers, plus about 30 bytes. Larger records are rejected.
    #[arg(long, value_name = "BYTES", default_value = "16M", value_parser = parse_bytes)]
    pub(crate) record_bytes_max: u64,
}

impl SizeArgs {
    /// Returns how many records fit in the index of one segment, and therefore in one batch.
    pub(crate) fn batch_records_max(self) -> u64 {
        (self.index_bytes_max / ENTRY_BYTES).max(1)
    }

    pub(crate) fn options(self) -> Options {
        Options::new()
            .segment_bytes_max(self.segment_bytes_max)
            .index_bytes_max(self.index_bytes_max)
            .record_bytes_max(self.record_bytes_max)
    }
}

/// Options for writing a log.
#[derive(Clone, Debug, Args)]
#[command(next_help_heading = "Storage")]
pub(crate) struct StorageArgs {
    /// Whether acknowledged records survive power loss (`synced`), only a kill (`written`), or neither (`buffered`)
    ///
    /// Whichever you choose, all records are on stable storage once the log is closed: at the end of the input, and
    /// after the first Ctrl-C or SIGTERM. For `serve`, this covers only the log at /: an append to a stream is synced,
    /// unless its URL has ?durability=.
    #[arg(long, value_enum, default_value_t)]
    durability: DurabilityArg,
    /// Sync written or buffered records at least this often
    ///
    /// Without this option, records are synced when a segment is full and when the log is closed.
    #[arg(long, value_name = "MS", value_parser = parse_number)]
    sync_interval_ms: Option<u64>,
    #[command(flatten)]
    pub(crate) sizes: SizeArgs,
    /// Offset of the first record in a new log
    ///
    /// An existing log keeps its offsets. For `serve`, this covers only the log at /.
    #[arg(long, value_name = "OFFSET", default_value = "0", value_parser = parse_offset)]
    pub(crate) initial_offset: Offset,
}

impl StorageArgs {
    pub(crate) fn options(&self) -> Options {
        let mut options = self.sizes.options();
        if let Some(ms) = self.sync_interval_ms {
            options = options.sync_interval(Duration::from_millis(ms));
        }
        options
            .durability(self.durability.into())
            .initial_offset(self.initial_offset)
    }
}

/// The values of `--durability`, one for each [`Durability`].
#[derive(Clone, Copy, Debug, Default, ValueEnum)]
enum DurabilityArg {
    /// Records are on stable storage, and survive power loss and a killed process
    #[default]
    Synced,
    /// Records are in the operating system's cache, and survive a killed process, but not power loss
    Written,
    /// Records are in memory until the buffer is full or --sync-interval-ms has passed, and are lost on power loss or
    /// if the process is killed
    Buffered,
}

impl From<DurabilityArg> for Durability {
    fn from(durability: DurabilityArg) -> Self {
        match durability {
            DurabilityArg::Synced => Self::Synced,
            DurabilityArg::Written => Self::Written,
            DurabilityArg::Buffered => Self::Buffered,
        }
    }
}

pub(crate) fn parse_offset(text: &str) -> Result<Offset, String> {
    let offset = text.parse().map(Offset);
    offset.map_err(|_| format!("an offset is a record's number, from 0 to {}", u64::MAX))
}

pub(crate) fn parse_number(text: &str) -> Result<u64, String> {
    let number = text.parse();
    number.map_err(|_| format!("give a whole number, from 0 to {}", u64::MAX))
}

/// Parses a number of bytes: `65536`, `64K`, `1.5G`. `K`, `Ki` and `KiB` are 1,024 bytes, `KB` is 1,000, and so on
/// up to `T`.
pub(crate) fn parse_bytes(text: &str) -> Result<u64, String> {
    const HOW: &str = "give a number of bytes, such as 65536, 64K, 1.5G or 10GB";
    let is_of_number = |c: char| c.is_ascii_digit() || c == '.';
    let (number, unit) = text.split_at(text.find(|c| !is_of_number(c)).unwrap_or(text.len()));
    let unit = unit.trim_start().to_ascii_lowercase();
    let (power, base) = match (unit.strip_suffix("ib"), unit.strip_suffix('b')) {
        (Some(prefix), _) => (prefix, 1024_u128),
        (None, Some(prefix)) => (prefix, 1000),
        (None, None) => (unit.trim_suffix('i'), 1024),
    };
    let power = match power {
        "" if base != 1024 || unit.is_empty() => 0,
        "k" => 1,
        "m" => 2,
        "g" => 3,
        "t" => 4,
        _ => return Err(HOW.to_owned()),
    };
    let (whole, fraction) = number.split_once('.').unwrap_or((number, "0"));
    let parse = |digits: &str| digits.parse::<u64>().map_err(|_| HOW.to_owned());
    let unit_bytes = base.pow(power);
    let tenths = 10_u128.pow(u32::try_from(fraction.len().min(20)).unwrap_or(20));
    let part = u128::from(parse(fraction)?) * unit_bytes;
    if part % tenths != 0 && power == 0 {
        return Err(HOW.to_owned());
    }
    let bytes = u128::from(parse(whole)?) * unit_bytes + part / tenths;
    u64::try_from(bytes).map_err(|_| "that is more than 2^64 bytes".to_owned())
}

/// Parses a time, and returns it in milliseconds since 1970.
pub(crate) fn parse_time(text: &str) -> Result<u64, String> {
    let ms = wire::parse_time(text)?;
    note_months(text);
    if ms > milliseconds(SystemTime::now()) {
        note(&format!(
            "{text} is in the future; a time without a zone is in UTC"
        ));
    }
    Ok(ms)
}

/// Parses a duration: `90s`, `36h`, `7d`, `1h 30m`.
pub(crate) fn parse_duration(text: &str) -> Result<Duration, String> {
    let duration = wire::parse_duration(text).inspect(|_| note_months(text));
    duration.ok_or_else(|| "give a duration, such as 90s, 36h or 7d, with the largest unit first and only whole days".to_owned())
}

fn note_months(text: &str) {
    let mut units = text.split(|c: char| !c.is_alphabetic());
    if units.any(|unit| unit == "M") {
        note(&format!(
            "the M in {text} means months; for minutes, write m"
        ));
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::{parse_bytes, parse_duration, parse_number, parse_offset};

    #[test]
    fn reads_bytes_with_units() {
        for (text, bytes) in [
            ("0", 0),
            ("65536", 65536),
            ("64K", 65536),
            ("16M", 16 << 20),
            ("1GiB", 1 << 30),
            ("10Gi", 10 << 30),
            ("10g", 10 << 30),
            ("10GB", 10_000_000_000),
            ("1.5G", 3 << 29),
            ("0.1 kB", 100),
            ("1T", 1 << 40),
            ("7b", 7),
        ] {
            assert_eq!(parse_bytes(text), Ok(bytes), "{text}");
        }
        for text in [
            "",
            "K",
            "-1",
            "1.5",
            "1.2.3M",
            ".5G",
            "1.G",
            "1ib",
            "1i",
            "1E",
            "1x",
            "18446744073709551615K",
        ] {
            assert!(parse_bytes(text).is_err(), "{text}");
        }
    }

    #[test]
    fn reads_how_long() {
        for (text, seconds) in [("0s", 0), ("90s", 90), ("7d", 604_800), ("1h 30m", 5_400)] {
            assert_eq!(
                parse_duration(text),
                Ok(Duration::from_secs(seconds)),
                "{text}"
            );
        }
        for text in ["", "7", "-1s", "d", "99999999999999999999d"] {
            assert!(parse_duration(text).is_err(), "{text}");
        }
    }

    #[test]
    fn reads_offsets_and_numbers() {
        let most = u64::MAX.to_string();
        assert_eq!(parse_number(&most), Ok(u64::MAX));
        assert_eq!(parse_offset(&most), Ok(u64::MAX.into()));
        for text in ["", "abc", "-1", "1.0", "18446744073709551616"] {
            assert!(parse_number(text).is_err(), "{text}");
            assert!(parse_offset(text).is_err(), "{text}");
        }
    }
}
