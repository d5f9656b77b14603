//! `proglog repair`

use std::{
    path::{Path, PathBuf},
    process::ExitCode,
};

use clap::Args;
use proglog::{Kept, Log, Lost, Options, Repair as Repaired, SetAside, SetAsideReason};
use serde::Serialize;

use crate::cli::{
    failure::{Done, Failure, exit},
    open::{
        engine::EngineArgs, files_to_write, open_to_read, require_files, require_log, snapshot,
    },
    output::{print_json, print_report, progress::Progress},
    text::count,
};

/// Give up damaged records, so that the rest of the log is sound
///
/// The command prints which offsets are lost, why, and where their bytes are kept. Before it rewrites a damaged
/// segment, it copies the store to SEGMENT.store.damaged-N in the same directory. Reading a lost offset then fails with
/// exit code 3. All other records keep their exact bytes, and segments without damage are not touched. If the repair is
/// interrupted, run it again.
///
/// The exit code is 1 if records were lost. No other writer may have the log open. The repair always runs as native
/// code; --engine selects the engine that checks the result.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  proglog repair ./log --dry-run
  proglog repair ./log --to ./repaired
  proglog repair ./log --json | jq '.lost[]'")]
pub(crate) struct Repair {
    /// Log directory
    #[arg(value_hint = clap::ValueHint::DirPath)]
    dir: PathBuf,
    /// Print what a repair would do, without changing anything
    ///
    /// This fails with exit code 5 if another writer has the log open, because a record that is being written looks
    /// like damage. `proglog verify` works while another process writes.
    #[arg(long, conflicts_with = "to")]
    dry_run: bool,
    /// Repair a copy in this directory, and leave the log unchanged
    ///
    /// The directory must be missing or empty. A torn tail, which has no acknowledged records, is not copied.
    #[arg(long, value_name = "DEST")]
    to: Option<PathBuf>,
    /// Print the report as JSON
    ///
    /// The format is {"offsets_lost":1,"lost":[{"segment":0,"first":3,"last":3,"reason":"checksum","bytes":
    /// {"file":"0.store.damaged-1","position":96,"bytes":32}}],"set_aside":[],"rewritten":[0],"made":[]}.
    #[arg(long)]
    pub(crate) json: bool,
    #[command(flatten)]
    engine: EngineArgs,
}

#[derive(Serialize)]
struct Told<'a> {
    offsets_lost: u64,
    #[serde(flatten)]
    repair: &'a Repaired,
}

impl Repair {
    pub(crate) fn run(&self) -> Done {
        require_files(&self.engine, &self.dir)?;
        let engine = &self.engine;
        require_log(engine, &self.dir)?;
        let dir = self.to.as_ref().unwrap_or(&self.dir);
        if let Some(to) = &self.to {
            snapshot(&self.dir, to)?;
        }
        let repair = files_to_write(dir).and_then(|files| {
            Progress::of_work(|| match self.dry_run {
                true => Log::plan_repair_on(files, Options::new()),
                false => Log::repair_on(files, Options::new()),
            })
        });
        let repair = repair.map_err(proglog_host::Error::from)?;
        let told = if self.json {
            print_json(&Told {
                offsets_lost: repair.offsets_lost(),
                repair: &repair,
            })
        } else {
            print_report(&report(&repair, dir, self.dry_run))
        };
        if !self.dry_run {
            let log = open_to_read(engine, dir)?;
            let report = Progress::of_work(|| log.verify())?;
            log.close()?;
            if !report.is_sound() {
                return Err(Failure::new(
                    "corrupt",
                    "the log is damaged again after the repair; check whether the disk is failing",
                ));
            }
        }
        told?;
        Ok(if repair.lost.is_empty() {
            ExitCode::SUCCESS
        } else {
            ExitCode::from(exit::DAMAGED)
        })
    }
}

fn report(repair: &Repaired, dir: &Path, dry: bool) -> String {
    let lost = repair.lost.iter();
    let lost = lost.map(|lost| format!("LOST       {}\n", lost_note(lost, dir)));
    let others = repair.set_aside.iter();
    let others = others.map(|other| format!("set aside  {}\n", set_aside_note(other, dir)));
    let mut report: String = lost.chain(others).collect();
    let lost = count(repair.offsets_lost(), "record");
    let segments = count(
        (repair.rewritten.len() + repair.made.len()) as u64,
        "segment",
    );
    report += &if repair.is_empty() {
        "sound      there is nothing to repair\n".to_owned()
    } else if dry {
        format!("to repair  {lost} would be lost; {segments} would be rewritten\n")
    } else {
        format!("repaired   {lost} lost; {segments} rewritten\n")
    };
    report
}

fn lost_note(lost: &Lost, dir: &Path) -> String {
    let place = lost
        .bytes
        .as_ref()
        .map(|kept| kept_note(kept, lost.segment.0, dir));
    format!(
        "segment {}, offsets {}..={}: {}{}",
        lost.segment,
        lost.first,
        lost.last,
        lost.reason,
        place.unwrap_or_default()
    )
}

fn set_aside_note(other: &SetAside, dir: &Path) -> String {
    let what = match other.reason {
        SetAsideReason::TornTail => {
            "a torn tail from an unclean stop, without acknowledged records"
        }
        SetAsideReason::Trailing => "bytes after its last record",
        SetAsideReason::Overlap => "records whose offsets are also in the next segment",
        SetAsideReason::Stray => "damaged bytes before a sound record",
        _ => "bytes removed for a reason unknown to this version",
    };
    let place = kept_note(&other.bytes, other.segment.0, dir);
    format!("segment {}: {what}{place}", other.segment)
}

/// Describes where removed bytes are kept.
fn kept_note(kept: &Kept, segment: u64, dir: &Path) -> String {
    let store = format!("{segment}.store");
    let file = dir.join(kept.file.as_ref().unwrap_or(&store));
    let bytes = count(kept.bytes, "byte");
    format!(
        "; {bytes} at position {} of {}",
        kept.position,
        file.display()
    )
}
