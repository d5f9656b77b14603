//! `proglog compact`

use std::{path::PathBuf, process::ExitCode, time::Duration};

use clap::Args;
use proglog::maintain::{Compacted, Compaction, LeftAlone, LeftAloneReason};

use crate::cli::{
    failure::{Done, Failure, exit},
    options::{parse_bytes, parse_duration},
    output::{findings::verify_advice, note, print_json, print_report, progress::Progress},
    target::{EngineArgs, Target},
    text::{bytes, count},
};

/// Keep only the latest record of each key
///
/// A record with a key and an empty value is a tombstone: it deletes the key. A later compaction removes the tombstone
/// too. Records without a key are kept, and so are all records in the active segment, which takes appends. Offsets do
/// not change. Removed records leave gaps, which are not damage.
///
/// The segments are rewritten one after the other. If the command is interrupted, the finished segments stay compacted.
/// Other processes may read the log in the meantime, but no other writer may have it open.
///
/// Damaged segments are not changed, and the exit code is then 1. If a segment could not be written, the exit code is
/// 4. The compaction always runs as native code; --engine only selects the engine used to check that the log exists.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  proglog compact ./log
  proglog compact ./log --tombstones-kept 7d --verbose
  proglog compact ./log --json | jq .bytes_removed")]
pub(crate) struct Compact {
    /// Log directory, or the URL of a log
    ///
    /// Of a server, this covers only the log at /. A stream is DIR/streams/NAME, or URL/v1/stream/NAME.
    #[arg(value_hint = clap::ValueHint::DirPath)]
    dir: PathBuf,
    /// Keep records that delete a key (tombstones) for this long [default: 24h, or the stream's setting if longer]
    ///
    /// Readers that follow the log need tombstones to see the deletion. The time is measured from when the tombstone
    /// was appended. With `0s`, tombstones are removed at once.
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    tombstones_kept: Option<Duration>,
    /// Memory for keys
    ///
    /// If the keys need more memory, the log is read several times.
    #[arg(long, value_name = "BYTES", default_value = "64M", value_parser = parse_bytes)]
    memory_bytes_max: u64,
    /// Also print how much was removed from each segment
    #[arg(long, short)]
    verbose: bool,
    /// Print the summary as JSON
    ///
    /// The format is {"records_removed":2,"bytes_removed":93,"store_bytes_before":300,"store_bytes_after":230,
    /// "segments":[…],"left_alone":[{"base":7,"reason":"damaged"}]}.
    #[arg(long)]
    pub(crate) json: bool,
    #[command(flatten)]
    engine: EngineArgs,
}

impl Compact {
    pub(crate) fn run(&self) -> Done {
        let target = &*self.engine.target(&self.dir)?;
        let segments = target.require_log()?.segments()?.len();
        let mut compaction = Compaction::new().memory_bytes_max(self.memory_bytes_max);
        compaction.tombstones_kept = match self.tombstones_kept {
            Some(given) => given,
            None => Duration::from_secs(target.tombstone_seconds()?.unwrap_or(0))
                .max(compaction.tombstones_kept),
        };
        let compacted = Progress::of_work(|| target.compact(&compaction))?;
        self.print(target, &compacted, segments)?;
        target.note_streams();
        Ok(exit_code(&compacted.left_alone))
    }

    fn print(
        &self,
        target: &dyn Target,
        compacted: &Compacted,
        segments: usize,
    ) -> Result<(), Failure> {
        for LeftAlone { base, reason, .. } in &compacted.left_alone {
            note(&match reason {
                LeftAloneReason::Damaged => format!(
                    "segment {base} is damaged and was left as it is; {}",
                    verify_advice(target.path())
                ),
                LeftAloneReason::Failed(what) => {
                    format!("segment {base} could not be rewritten: {what}")
                }
                _ => format!(
                    "segment {base} was left as it is: the log was truncated in the meantime"
                ),
            });
        }
        if self.json {
            return print_json(compacted);
        }
        let mut report = String::new();
        for segment in compacted.segments.iter().filter(|_| self.verbose) {
            let (base, records) = (segment.base, count(segment.records_removed, "record"));
            let (after, before) = (segment.store_bytes_after, bytes(segment.store_bytes_before));
            report += &format!("segment {base}: removed {records}; {after} of {before} left\n");
        }
        let removed = match compacted.segments.len() as u64 {
            0 if target.capabilities().has_blocks => {
                "nothing: no record is outdated by a later one with its key, and no tombstone is old enough"
            }
            0 if segments < 2 => {
                "nothing: there is only the active segment, which takes appends and is not compacted"
            }
            0 => {
                "nothing: before the active segment, no record is outdated by a later one with its key, and no \
                 tombstone is old enough"
            }
            rewritten => &format!(
                "{}, {}; {} rewritten",
                count(compacted.records_removed, "record"),
                bytes(compacted.bytes_removed),
                count(rewritten, "segment")
            ),
        };
        print_report(&format!("{report}removed {removed}\n"))
    }
}

/// Returns 1 if all skipped segments are damaged, and 4 if one was skipped for another reason.
fn exit_code(left_alone: &[LeftAlone]) -> ExitCode {
    let is_damage = |left: &LeftAlone| matches!(left.reason, LeftAloneReason::Damaged);
    match left_alone {
        [] => ExitCode::SUCCESS,
        all if all.iter().all(is_damage) => ExitCode::from(exit::DAMAGED),
        _ => ExitCode::from(exit::FAILED),
    }
}
