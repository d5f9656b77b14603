//! `proglog truncate`

use std::{path::PathBuf, process::ExitCode, time::Duration};

use clap::Args;
use proglog::{Offset, Retention, SegmentSummary};
use proglog_host::Engine;
use serde::Serialize;

use crate::cli::{
    failure::{Done, Failure},
    open::{engine::EngineArgs, open_to_read, open_to_remove, require_log},
    options::{parse_bytes, parse_duration, parse_offset},
    output::{print_json, print_report},
    text::{count, offsets},
};

/// Remove records from the beginning or the end of a log
///
/// Removed records cannot be restored. When the command ends, the change is on stable storage. If it is interrupted,
/// some of the records may remain. Other processes may read the log in the meantime, but no other writer may have it
/// open.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  proglog truncate ./log --before 1000 --dry-run
  proglog truncate ./log --before 1000    # whole segments: some records below 1000 may remain
  proglog truncate ./log --after 41       # the next append gets 42
  proglog truncate ./log --older-than 7d
  proglog truncate ./log --bytes-max 10G")]
pub(crate) struct Truncate {
    /// Log directory, or the URL of a log
    #[arg(value_hint = clap::ValueHint::DirPath)]
    dir: PathBuf,
    #[command(flatten)]
    what: What,
    /// Print what would be removed, without changing anything
    ///
    /// This works even if another writer has the log open.
    #[arg(long)]
    dry_run: bool,
    /// Print the summary as JSON
    ///
    /// The format is
    /// {"removed":{"first":0,"last":41},"segments":1,"lowest_offset":42,"next_offset":50,"dry_run":false}.
    #[arg(long)]
    pub(crate) json: bool,
    #[command(flatten)]
    engine: EngineArgs,
}

#[derive(Clone, Copy, Debug, Args)]
#[group(required = true, multiple = false)]
struct What {
    /// Remove the segments whose records are all below this offset
    ///
    /// The segment that contains the offset is kept whole, so some records below it may remain. If you give the offset
    /// after the last record, the log is emptied.
    #[arg(long, value_name = "OFFSET", value_parser = parse_offset, allow_negative_numbers = true)]
    before: Option<Offset>,
    /// Remove all records above this offset
    ///
    /// The next records get the same offsets again. To empty a log that begins above 0, give the offset before its
    /// lowest one.
    #[arg(long, value_name = "OFFSET", value_parser = parse_offset, allow_negative_numbers = true)]
    after: Option<Offset>,
    /// Remove the oldest segments while the log is larger than this
    ///
    /// Only the stores count. The active segment, which takes appends, is never removed.
    #[arg(long, value_name = "BYTES", value_parser = parse_bytes, allow_hyphen_values = true)]
    bytes_max: Option<u64>,
    /// Remove segments whose records the log has had for longer than this, such as 36h or 7d
    ///
    /// This goes by the clock of this machine. The records' own timestamps do not matter. If the records of a segment have no times, the segment is removed
    /// together with the next one that is too old.
    #[arg(long, value_name = "DURATION", value_parser = parse_duration, allow_hyphen_values = true)]
    older_than: Option<Duration>,
}

/// Where to truncate a log.
#[derive(Clone, Copy)]
enum Cut {
    Before(Offset),
    After(Offset),
}

/// The range of offsets in a log, before or after the change.
#[derive(Clone, Copy)]
struct Held {
    lowest: Offset,
    next: Offset,
}

#[derive(Serialize)]
struct Removed {
    first: Offset,
    last: Offset,
}

impl Truncate {
    pub(crate) fn run(&self) -> Done {
        require_log(&self.engine, &self.dir)?;
        if self.dry_run {
            let read = open_to_read(&self.engine, &self.dir)?;
            let (before, segments) = (Held::by(&*read)?, read.segments()?);
            let cut = self.what.cut(&*read)?;
            let mut after = would_hold(&*read, cut, before, &segments)?;
            // A log on NATS has one segment, from which blocks are removed.
            match cut {
                _ if !self.engine.is_nats(&self.dir) => {}
                Cut::Before(offset) if (before.lowest..before.next).contains(&offset) => {
                    after.lowest = read.locate(offset)?.segment
                }
                // This returns the right error.
                Cut::After(offset) if after.next < before.next => read.truncate_after(offset)?,
                _ => {}
            }
            read.close()?;
            return self.tell(before, after, &segments);
        }
        let log = open_to_remove(&self.engine, &self.dir)?;
        let (before, segments) = (Held::by(&*log)?, log.segments()?);
        match self.what.cut(&*log)? {
            Cut::Before(offset) => log.truncate_before(offset)?,
            Cut::After(offset) => log.truncate_after(offset)?,
        }
        let after = Held::by(&*log)?;
        log.close()?;
        self.tell(before, after, &segments)
    }

    fn tell(&self, before: Held, after: Held, segments: &[SegmentSummary]) -> Done {
        let removed = if after.lowest > before.lowest {
            before.lowest..after.lowest
        } else {
            after.next..before.next
        };
        let records = removed.end.since(removed.start);
        let removed = (records > 0).then(|| Removed {
            first: removed.start,
            last: Offset(removed.end.0 - 1),
        });
        let is_gone = |segment: &&SegmentSummary| {
            segment.base < after.lowest
                || (segment.base >= after.next && segment.base < before.next)
        };
        let bases: Vec<Offset> = segments.iter().map(|segment| segment.base).collect();
        let segments = segments.iter().filter(is_gone).count() as u64;
        if self.json {
            print_json(&serde_json::json!({
                "removed": removed, "segments": segments,
                "lowest_offset": after.lowest, "next_offset": after.next, "dry_run": self.dry_run,
            }))?;
            return Ok(ExitCode::SUCCESS);
        }
        let would = if self.dry_run {
            "would remove"
        } else {
            "removed"
        };
        let is_nats = self.engine.is_nats(&self.dir);
        let removed = match removed {
            None if is_nats && self.what.after.is_none() && before.lowest < before.next => {
                "nothing: NATS removes whole blocks of up to 64 KiB, and the first is still needed"
                    .to_owned()
            }
            Some(Removed { first, last }) if is_nats => {
                format!("{first}..={last} ({})", count(records, "record"))
            }
            None => format!("nothing: {}", self.what.why_nothing(before, &bases)),
            Some(Removed { first, last }) => format!(
                "{first}..={last} ({}, {})",
                count(records, "record"),
                count(segments, "whole segment"),
            ),
        };
        let left = offsets(after.lowest, after.next);
        print_report(&format!("{would} {removed}\nleft: {left}\n"))?;
        Ok(ExitCode::SUCCESS)
    }
}

impl What {
    /// Returns why nothing was removed from a log whose segments begin at `bases`.
    fn why_nothing(self, held: Held, bases: &[Offset]) -> String {
        if held.lowest == held.next {
            return "the log is empty".to_owned();
        }
        if let Some(after) = self.after {
            return format!("no record is above {after}");
        }
        if self.older_than.is_some() {
            return "only whole segments are removed, and the first has a newer record".to_owned();
        }
        match (self.before, bases.get(1)) {
            (None, None) => "the last segment always stays, and this log has no other".to_owned(),
            (None, Some(_)) => "the log is not larger than that".to_owned(),
            (Some(_), None) => format!(
                "only whole segments are removed, and this log has one; --before {} empties it",
                held.next
            ),
            (Some(_), Some(second)) => format!(
                "only whole segments are removed, and the first has the records up to {}",
                second.0 - 1
            ),
        }
    }

    /// Returns where to truncate this log.
    fn cut(self, log: &dyn Engine) -> Result<Cut, Failure> {
        if let Some(offset) = self.after {
            return Ok(Cut::After(offset));
        }
        if let Some(offset) = self.before {
            return Ok(Cut::Before(offset));
        }
        let mut retention = Retention::new();
        retention.bytes_max = self.bytes_max;
        retention.age_max = self.older_than;
        Ok(Cut::Before(log.retained_from(&retention, None)?))
    }
}

/// Returns the range of offsets that the log would have after truncation. Follows the same rules as the library.
fn would_hold(
    log: &dyn Engine,
    cut: Cut,
    held: Held,
    segments: &[SegmentSummary],
) -> Result<Held, Failure> {
    let Held { lowest, next } = held;
    match cut {
        Cut::Before(offset) => {
            if offset > next {
                // This returns the right error.
                log.read(offset)?;
            }
            let bases = segments.iter().map(|segment| segment.base);
            let lowest = match bases.take_while(|&base| base <= offset).last() {
                _ if offset == next => next,
                first_left => first_left.unwrap_or(lowest),
            };
            Ok(Held { lowest, next })
        }
        Cut::After(offset) => {
            let end = offset.next();
            if end < lowest {
                log.read(Offset(end.0 - 1))?;
            }
            let next = next.min(end);
            Ok(Held { lowest, next })
        }
    }
}

impl Held {
    fn by(log: &dyn Engine) -> Result<Self, Failure> {
        Ok(Self {
            lowest: log.lowest_offset()?,
            next: log.next_offset()?,
        })
    }
}
