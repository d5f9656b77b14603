//! `proglog truncate`

use std::{ops::Range, path::PathBuf, process::ExitCode, time::Duration};

use clap::Args;
use proglog::{Offset, Retention, SegmentSummary};
use proglog_host::{
    Engine, ErrorKind,
    metadata::{Removal, keep_senders, remove_records},
};

use crate::cli::{
    failure::{Done, Failure},
    offsets::Stretch,
    open::engine::EngineArgs,
    options::{parse_bytes, parse_duration, parse_offset},
    output::print_result,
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
    ///
    /// Of a server, this covers only the log at /. A stream is DIR/streams/NAME, or URL/v1/stream/NAME.
    #[arg(value_hint = clap::ValueHint::DirPath)]
    dir: PathBuf,
    #[command(flatten)]
    limit: Limit,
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
struct Limit {
    /// Remove the segments whose records are all below this offset
    ///
    /// The segment that contains the offset is kept whole, so some records below it may remain. If you give the offset
    /// after the last record, the log is emptied.
    #[arg(long, value_name = "OFFSET", value_parser = parse_offset)]
    before: Option<Offset>,
    /// Remove all records above this offset
    ///
    /// Later appends reuse the removed offsets. To empty a log that begins above 0, give its lowest offset minus 1.
    #[arg(long, value_name = "OFFSET", value_parser = parse_offset)]
    after: Option<Offset>,
    /// Remove the oldest segments while the log is larger than this
    ///
    /// Only store files count towards the size. The active segment, which takes appends, is never removed.
    #[arg(long, value_name = "BYTES", value_parser = parse_bytes)]
    bytes_max: Option<u64>,
    /// Remove segments whose records are all older than this, such as `36h` or `7d`
    ///
    /// Age counts from the time of the append, by this machine's clock. The records' own timestamps do not matter. A
    /// segment without append times is removed when a later segment is old enough to remove.
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    older_than: Option<Duration>,
}

/// Where to truncate a log.
#[derive(Clone, Copy)]
enum Cut {
    Before(Offset),
    After(Offset),
}

impl Truncate {
    pub(crate) fn run(&self) -> Done {
        self.engine.noting_streams(&self.dir, self.truncate())
    }

    fn truncate(&self) -> Done {
        self.engine.require_log(&self.dir)?;
        if self.dry_run {
            let read = self.engine.open_to_read(&self.dir)?;
            let (before, segments) = (bounds(&*read)?, read.segments()?);
            let cut = self.limit.cut(&*read)?;
            let mut after = bounds_after(&*read, cut, &before, &segments)?;
            // Adjust the prediction for a cluster, where a log has one segment and truncation removes whole blocks.
            match cut {
                _ if !self.engine.is_in_cluster(&self.dir) => {}
                Cut::Before(offset) if before.contains(&offset) => {
                    after.start = read.locate(offset)?.segment
                }
                // Attempt the truncation on the read-only log, only to learn whether the engine refuses it.
                Cut::After(offset) => match read.truncate_after(offset) {
                    Err(error) if error.kind() == ErrorKind::Unsupported => {
                        return Err(error.into());
                    }
                    _ => {}
                },
                _ => {}
            }
            read.close()?;
            return self.print(before, after, &segments);
        }
        let log = self.engine.open_to_remove(&self.dir)?;
        let (before, segments) = (bounds(&*log)?, log.segments()?);
        let cut = self.limit.cut(&*log)?;
        match cut {
            _ if let Some(remover) = self.engine.remover(&self.dir)? => {
                match cut {
                    Cut::Before(offset) => remover.truncate_before(offset)?,
                    Cut::After(offset) => remover.truncate_after(offset)?,
                }
                log.refresh()?;
            }
            Cut::Before(offset) if self.engine.is_in_cluster(&self.dir) => {
                keep_senders(&self.engine.metadata_home(&self.dir)?, &*log, offset)?;
                log.truncate_before(offset)?;
            }
            Cut::Before(offset) => {
                remove_records(&self.dir, &*log, Removal::Before(offset), || {
                    log.truncate_before(offset)
                })?
            }
            Cut::After(offset) => remove_records(&self.dir, &*log, Removal::After(offset), || {
                log.truncate_after(offset)
            })?,
        }
        let mut after = bounds(&*log)?;
        // Exclude any records that servers have appended in the meantime.
        after.end = after.end.min(match cut {
            Cut::Before(_) => before.end.max(after.start),
            Cut::After(offset) => offset.next().min(before.end),
        });
        log.close()?;
        self.print(before, after, &segments)
    }

    fn print(
        &self,
        before: Range<Offset>,
        after: Range<Offset>,
        segments: &[SegmentSummary],
    ) -> Done {
        let removed = if after.start > before.start {
            before.start..after.start
        } else {
            after.end..before.end
        };
        let records = removed.end.since(removed.start);
        let removed = (records > 0).then(|| Stretch::of(removed));
        let is_gone = |segment: &&SegmentSummary| {
            segment.base < after.start || (segment.base >= after.end && segment.base < before.end)
        };
        let second = segments.get(1).map(|segment| segment.base);
        let segments = segments.iter().filter(is_gone).count() as u64;
        let summary = serde_json::json!({
            "removed": removed, "segments": segments,
            "lowest_offset": after.start, "next_offset": after.end, "dry_run": self.dry_run,
        });
        let would = match self.dry_run {
            true => "would remove",
            false => "removed",
        };
        let is_in_cluster = self.engine.is_in_cluster(&self.dir);
        let removed = match removed {
            None if is_in_cluster && self.limit.after.is_none() && before.start < before.end => {
                "nothing: only whole blocks of up to 64 KiB are removed, and the first is still needed"
                    .to_owned()
            }
            Some(Stretch { first, last }) if is_in_cluster => {
                format!("{first}..={last} ({})", count(records, "record"))
            }
            None => format!("nothing: {}", self.limit.why_nothing(&before, second)),
            Some(Stretch { first, last }) => format!(
                "{first}..={last} ({}, {})",
                count(records, "record"),
                count(segments, "whole segment"),
            ),
        };
        let left = offsets(after.start, after.end);
        let text = format!("{would} {removed}\nleft: {left}");
        print_result(self.json, &summary, &text)?;
        Ok(ExitCode::SUCCESS)
    }
}

impl Limit {
    /// Explains why nothing was removed. `held` is the log's offset range, and `second` the base of its second segment.
    fn why_nothing(self, held: &Range<Offset>, second: Option<Offset>) -> String {
        if held.start == held.end {
            return "the log is empty".to_owned();
        }
        if let Some(after) = self.after {
            return format!("no record is above {after}");
        }
        if self.older_than.is_some() {
            return "only whole segments are removed, and the first segment is not old enough"
                .to_owned();
        }
        match (self.before, second) {
            (None, None) => format!(
                "--bytes-max keeps the last segment, and this log has no other; --before {} empties it",
                held.end
            ),
            (None, Some(_)) => "the log does not exceed --bytes-max".to_owned(),
            (Some(_), None) => format!(
                "only whole segments are removed, and this log has one; --before {} empties it",
                held.end
            ),
            (Some(_), Some(second)) => format!(
                "only whole segments are removed, and the first ends at offset {}",
                second.0 - 1
            ),
        }
    }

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
fn bounds_after(
    log: &dyn Engine,
    cut: Cut,
    held: &Range<Offset>,
    segments: &[SegmentSummary],
) -> Result<Range<Offset>, Failure> {
    let (lowest, next) = (held.start, held.end);
    match cut {
        Cut::Before(offset) => {
            if offset > next {
                // Read the out-of-range offset to get the log's error message.
                log.read(offset)?;
            }
            let bases = segments.iter().map(|segment| segment.base);
            let lowest = match bases.take_while(|&base| base <= offset).last() {
                _ if offset == next => next,
                first_left => first_left.unwrap_or(lowest),
            };
            Ok(lowest..next)
        }
        Cut::After(offset) => {
            let end = offset.next();
            if end < lowest {
                log.read(Offset(end.0 - 1))?;
            }
            Ok(lowest..next.min(end))
        }
    }
}

fn bounds(log: &dyn Engine) -> Result<Range<Offset>, Failure> {
    Ok(log.lowest_offset()?..log.next_offset()?)
}
