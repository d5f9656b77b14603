//! `proglog truncate`

use std::{ops::Range, path::PathBuf, process::ExitCode, time::Duration};

use clap::Args;
use proglog::{Offset, Retention, report::SegmentSummary};
use proglog_engine::{Engine, ErrorKind, wire::CLOSED_HEADER};
use proglog_server::metadata::{Truncation, check_truncation};

use super::redact::name_the_flag;
use crate::cli::{
    failure::{Done, Failure},
    offsets::Stretch,
    options::{parse_bytes, parse_duration, parse_offset},
    output::{note, print_result, records::with_advice},
    target::{EngineArgs, Target},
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
    /// Whether --after fails rather than delete a stream's summary whose records are gone
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_value_t = true, default_missing_value = "true", action = clap::ArgAction::Set)]
    keep_state: bool,
    /// Print the summary as JSON
    ///
    /// The format is
    /// {"removed":{"first":0,"last":41},"segments":1,"lowest_offset":42,"next_offset":50,"dry_run":false}.
    /// If a stream's summary goes too, "summary":true is added.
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
    /// Stores and indexes count towards the size. The active segment, which takes appends, is never removed.
    #[arg(long, value_name = "BYTES", value_parser = parse_bytes)]
    bytes_max: Option<u64>,
    /// Remove segments whose records are all older than this, such as `36h` or `7d`
    ///
    /// Age counts from the time of the append, by this machine's clock, or for a URL by the server's. The records' own
    /// timestamps do not matter. A segment without append times is removed when a later segment is old enough to remove.
    ///
    /// Run this regularly. It also ends the active segment once that has reached a quarter of the age, so that a later
    /// run can remove it.
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    older_than: Option<Duration>,
}

impl Truncate {
    pub(crate) fn run(&self) -> Done {
        let target = &*self.engine.target(&self.dir)?;
        let log = target.require_log()?;
        let (before, segments) = (bounds(&*log)?, log.segments()?);
        let truncation = self.limit.truncation(&*log)?;
        // An unreadable summary must not prevent a removal.
        let summary_end = target.summary_offset().unwrap_or_else(|_| {
            note("could not check whether this removes a summary");
            None
        });
        if let (Truncation::After(last), true) = (truncation, self.keep_state) {
            check_truncation(summary_end, before.start, last)
                .map_err(|error| name_the_flag(error.into()))?;
        }
        let after = if self.dry_run {
            predict(target, &*log, truncation, &before, &segments)?
        } else {
            log.close()?;
            (target.truncate(truncation, self.keep_state))
                .map_err(|it| with_advice(it, target.path()))?;
            let after = bounds(&*target.open_without_waiting()?)?;
            // Exclude any records that other writers have appended in the meantime.
            after.start..after.end.min(match truncation {
                Truncation::Before(_) | Truncation::Expired { .. } => before.end.max(after.start),
                Truncation::After(offset) => offset.next().min(before.end),
            })
        };
        self.print(target, before, after, &segments, summary_end)
            .inspect(|_| target.note_streams())
    }

    fn print(
        &self,
        target: &dyn Target,
        before: Range<Offset>,
        after: Range<Offset>,
        segments: &[SegmentSummary],
        summary_end: Option<Offset>,
    ) -> Done {
        let has_summary = |held: &Range<Offset>| {
            summary_end.is_some_and(|it| (held.start..=held.end).contains(&it))
        };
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
        // After a wide gap, the second segment's base is far above the first one's last record.
        let first = segments.first().filter(|it| it.base < it.next);
        let second = (segments.get(1)).map(|second| first.map_or(second.base, |it| it.next));
        let segments = segments.iter().filter(is_gone).count() as u64;
        let mut summary = serde_json::json!({
            "removed": removed, "segments": segments,
            "lowest_offset": after.start, "next_offset": after.end, "dry_run": self.dry_run,
        });
        let would = match self.dry_run {
            true => "would remove",
            false => "removed",
        };
        let has_blocks = target.capabilities().has_blocks;
        let mut removed = match removed {
            None if has_blocks && self.limit.after.is_none() && before.start < before.end => {
                "nothing: only whole blocks of up to 64 KiB are removed, and the first is still needed"
                    .to_owned()
            }
            Some(Stretch { first, last }) if has_blocks => {
                format!("{first}..={last} ({})", count(records, "record"))
            }
            None => format!("nothing: {}", self.limit.why_nothing(&before, second)),
            Some(Stretch { first, last }) => format!(
                "{first}..={last} ({}, {})",
                count(records, "record"),
                count(segments, "whole segment"),
            ),
        };
        if has_summary(&before) && !has_summary(&after) {
            summary["summary"] = true.into();
            removed += ", with the summary";
        }
        let left = offsets(after.start, after.end);
        let text = format!("{would} {removed}\nleft: {left}");
        print_result(self.json, &summary, &text)?;
        Ok(ExitCode::SUCCESS)
    }
}

impl Limit {
    /// Explains why nothing was removed. `held` is the log's offset range, and `second` the offset after its first
    /// segment, if it has another.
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

    fn truncation(self, log: &dyn Engine) -> Result<Truncation, Failure> {
        if let Some(offset) = self.after {
            return Ok(Truncation::After(offset));
        }
        if let Some(offset) = self.before {
            return Ok(Truncation::Before(offset));
        }
        let mut retention = Retention::new();
        retention.bytes_max = self.bytes_max;
        retention.age_max = self.older_than;
        let mut first = log.retained_from(&retention, None)?;
        if self.bytes_max.is_some() && leaves_only_close_marker(log, first)? {
            first = log.locate(Offset(first.0 - 1))?.segment;
        }
        Ok(match self.older_than {
            Some(age_max) => Truncation::Expired {
                before: first,
                age_max,
            },
            None => Truncation::Before(first),
        })
    }
}

/// Returns whether only a stream's close marker would remain of the last segment. A cluster lists one segment, and spares
/// its newest block, which may have no message.
fn leaves_only_close_marker(log: &dyn Engine, first: Offset) -> Result<bool, Failure> {
    Ok(first.next() == log.next_offset()?
        && log.segments()?.last().is_some_and(|it| it.base < first)
        && log.read(first).is_ok_and(|record| {
            record.value().is_empty() && record.headers().any(|it| it.0 == CLOSED_HEADER)
        }))
}

/// Returns the range of offsets that the log would have after truncation. Follows the same rules as the library.
fn predict(
    target: &dyn Target,
    log: &dyn Engine,
    truncation: Truncation,
    held: &Range<Offset>,
    segments: &[SegmentSummary],
) -> Result<Range<Offset>, Failure> {
    let (lowest, next) = (held.start, held.end);
    let has_blocks = target.capabilities().has_blocks;
    match truncation {
        Truncation::Before(offset) | Truncation::Expired { before: offset, .. }
            if has_blocks && held.contains(&offset) =>
        {
            Ok(log.locate(offset)?.segment..next)
        }
        Truncation::Before(offset) | Truncation::Expired { before: offset, .. } => {
            if offset > next {
                // Read the out-of-range offset to get the log's error message.
                log.read(offset)?;
            }
            let bases = segments.iter().map(|segment| segment.base);
            let lowest = match bases.take_while(|&base| base <= offset).last() {
                _ if offset == next => next,
                first_left => first_left.unwrap_or(lowest),
            };
            let found = held.contains(&offset).then(|| log.locate(offset).ok());
            let first = match found.flatten() {
                // A wide gap has a segment of its own, which is named after its last offset.
                Some(it) if it.segment > offset => (it.gap)
                    .filter(|_| segments.iter().any(|segment| segment.base == it.segment))
                    .map(|gap| gap.first),
                // A server on a cluster lists one segment, but removes it block by block.
                Some(it) if target.capabilities().has_server => Some(it.segment),
                _ => None,
            };
            Ok(first.map_or(lowest, |it| it.max(lowest))..next)
        }
        Truncation::After(offset) => {
            let end = offset.next();
            if end < lowest {
                log.read(Offset(end.0 - 1))?;
            }
            // Attempt the truncation on the read-only log, only to learn whether a cluster's engine refuses it.
            match has_blocks.then(|| log.truncate_after(offset)) {
                Some(Err(error)) if error.kind() == ErrorKind::Unsupported => Err(error.into()),
                _ => Ok(lowest..next.min(end)),
            }
        }
    }
}

fn bounds(log: &dyn Engine) -> Result<Range<Offset>, Failure> {
    Ok(log.lowest_offset()?..log.next_offset()?)
}
