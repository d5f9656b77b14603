//! `proglog repair`

use std::path::{Path, PathBuf};

use clap::Args;
use proglog::{
    Log, Options,
    embed::FileKind,
    maintain::{Kept, Lost, Repair as Repaired, SetAside, SetAsideReason},
};
use proglog_engine::native::files_to_write;
use proglog_server::{
    DirectoryCopy,
    metadata::{self, DamagedFile},
};
use serde::Serialize;

use crate::cli::{
    failure::{Done, Failure, exit_code},
    output::{note, print_json, print_report, progress::Progress},
    target::{
        EngineArgs,
        directory::{begin_copy, copy_streams, indexes_past_the_end, lone_index_note},
    },
    text::{count, visible},
};

/// Replace damaged records with gaps, so that the log is sound again
///
/// The command prints which offsets are lost, why, and where their bytes are kept. Before rewriting a damaged segment,
/// it copies the damaged bytes to the file SEGMENT.store.damaged-N, which stays until the segment is removed. Reading a
/// lost offset then fails with exit code 3. All other records keep their exact bytes, and segments without damage are
/// not touched. If the repair is interrupted, run it again.
///
/// In a server's directory, this also repairs all streams and the metadata files, also if a file is missing or
/// unreadable. It gives up the streams that have vanished. If the server's journal is missing or
/// unreadable, this gives up those appends, and writes the others to their streams.
///
/// The exit code is 1 if records or metadata were lost. No other writer may have the log open. The repair always runs
/// as native code; --engine selects the engine that checks the result.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  proglog repair ./log --dry-run
  proglog repair ./log --to ./repaired
  proglog repair ./log --json | jq '., .streams[]? | .lost[], .metadata[]?'")]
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
    /// The directory must be missing or empty. A torn tail, which has no acknowledged records, is not copied. Every
    /// command and the server refuse the copy until it is repaired.
    #[arg(long, value_name = "DEST")]
    to: Option<PathBuf>,
    /// Print the report as JSON
    ///
    /// The format is {"offsets_lost":1,"lost":[{"segment":0,"first":3,"last":3,"reason":"checksum","bytes":
    /// {"file":"0.store.damaged-1","position":96,"bytes":32}}],"set_aside":[],"rewritten":[0],"made":[]}. `metadata`
    /// lists the other damaged files with what each `loses`, and `rebuilt` those that lose nothing. `streams` has a
    /// report in the same format for each damaged stream.
    #[arg(long)]
    pub(crate) json: bool,
    #[command(flatten)]
    engine: EngineArgs,
}

/// The repair of one log.
#[derive(Serialize)]
struct Outcome {
    #[serde(skip)]
    dir: PathBuf,
    /// The stream's directory. `None` for the main log.
    #[serde(skip_serializing_if = "Option::is_none")]
    directory: Option<String>,
    offsets_lost: u64,
    #[serde(flatten)]
    repair: Repaired,
    /// Whether files that could not be opened are usable again, without a loss.
    #[serde(skip)]
    is_reopened: bool,
    /// The files that were written again, without a loss.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    rebuilt: Vec<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    metadata: Vec<DamagedFile>,
    /// The streams that needed a repair.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    streams: Vec<Outcome>,
    /// The streams and files that have vanished.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    missing: Vec<String>,
}

impl Repair {
    pub(crate) fn run(&self) -> Done {
        let target = self.engine.files(&self.dir)?;
        target.require_log()?.close()?;
        target.warn_if_stray();
        let source = target.path();
        for base in indexes_past_the_end(source) {
            note(&lone_index_note(base));
        }
        let code = match self.dry_run || self.to.is_some() {
            true => self.repair_all(source)?,
            false => metadata::with_manifest(source, || self.repair_all(source))??,
        };
        let missing = metadata::missing_from_snapshot(source)?;
        missing.iter().for_each(|it| note(it));
        missing.is_empty().then_some(code).ok_or_else(|| {
            Failure::damaged("the snapshot stays incomplete; copy it again, use an older one, or accept the loss with `proglog restore --incomplete`")
        })
    }

    fn repair_all(&self, source: &Path) -> Done {
        let dir = self.to.as_deref().unwrap_or(source);
        let copy = self
            .to
            .as_ref()
            .map(|to| copy_all(source, to))
            .transpose()?;
        let mut root = self.repair(dir, false)?;
        // Report what was done even if a stream fails, and go on with the others.
        let mut failures = Vec::new();
        root.missing = metadata::missing_from_server(source).unwrap_or_default();
        let streams = metadata::stream_directories(dir).map_err(|it| failures.push(it.into()));
        for directory in streams.unwrap_or_default() {
            match self.repair(&directory, true) {
                Ok(stream) => root.streams.extend((!stream.is_empty()).then_some(stream)),
                Err(failure) => {
                    failures.push(failure.while_trying(&format!("repair {}", directory.display())))
                }
            }
        }
        if !root.streams.is_empty() {
            // A stream's other losses show only once it has a store and a configuration again.
            root.missing
                .extend(metadata::missing_from_server(source).unwrap_or_default());
            root.missing.sort();
            root.missing.dedup();
        }
        if !self.dry_run && self.to.is_none() && !root.missing.is_empty() {
            if failures.is_empty() {
                failures.extend(metadata::accept_losses(dir).err().map(Failure::from));
            }
            // Do not report a loss as given up while its alarm stays.
            root.missing.retain(|_| failures.is_empty());
        }
        let logs = || [&root].into_iter().chain(&root.streams);
        let printed = match self.json {
            true => print_json(&root),
            // Do not call a directory sound if one of its streams has failed.
            false if !failures.is_empty() && logs().all(Outcome::is_empty) => Ok(()),
            false => print_report(&String::from_iter(
                logs().map(|it| report(it, self.dry_run)),
            )),
        };
        if let Some(last) = failures.pop() {
            failures.iter().for_each(|it: &Failure| note(&it.message));
            return Err(last);
        }
        for outcome in logs().filter(|_| !self.dry_run) {
            let log = self.engine.directory(&outcome.dir).open_to_read()?;
            let report = Progress::of_work(|| log.verify())?;
            log.close()?;
            if !report.is_sound() {
                return Err(Failure::new(
                    "corrupt",
                    "the log is damaged again after the repair; check whether the disk is failing",
                ));
            }
        }
        copy.map(DirectoryCopy::finish).transpose()?;
        printed?;
        let has_lost = logs().any(|it| !it.repair.lost.is_empty() || !it.metadata.is_empty());
        Ok(exit_code(has_lost || !root.missing.is_empty()))
    }

    fn repair(&self, dir: &Path, is_stream: bool) -> Result<Outcome, Failure> {
        let lost = is_stream.then(|| metadata::lost_files(dir)).flatten();
        let is_whole = lost.is_none() || !self.dry_run && metadata::repair_files(dir)?;
        let repair = match self.dry_run && lost.is_some() {
            // The log cannot be opened before its files are repaired.
            true => Repaired::default(),
            false => files_to_write(dir).and_then(|files| {
                Progress::of_work(|| match self.dry_run {
                    true => Log::plan_repair_on(files, Options::new()),
                    false => Log::repair_on(files, Options::new()),
                })
            })?,
        };
        let is_reopened = lost.is_some() && is_whole;
        let mut metadata = Vec::from_iter(lost.filter(|_| !is_whole && !self.dry_run));
        let (rebuilt, replaced) = (repair.files.iter().cloned()).partition::<Vec<_>, _>(
            |name| matches!(FileKind::of(name), Some(FileKind::State(it)) if it.is_derived()),
        );
        metadata.extend(DamagedFile::of_state(dir, &replaced));
        // Check twice: only with a sound configuration does the log's end count.
        for _ in 0..if self.dry_run { 1 } else { 2 } {
            let found = metadata::verify(dir, is_stream)?;
            for damaged in found.iter().filter(|_| !self.dry_run) {
                metadata::repair(dir, damaged)?;
            }
            if found.is_empty() {
                break;
            }
            metadata.extend(found);
        }
        if !self.dry_run && (!metadata.is_empty() || !repair.lost.is_empty() || is_reopened) {
            metadata::mark_changed(dir);
        }
        Ok(Outcome {
            dir: dir.to_owned(),
            directory: is_stream.then(|| dir.display().to_string()),
            offsets_lost: repair.offsets_lost(),
            repair,
            is_reopened,
            rebuilt,
            metadata,
            streams: Vec::new(),
            missing: Vec::new(),
        })
    }
}

impl Outcome {
    fn is_empty(&self) -> bool {
        self.repair.is_empty()
            && self.repair.rewritten.is_empty()
            && self.metadata.is_empty()
            && !self.is_reopened
            && self.missing.is_empty()
    }
}

/// Copies a log, its metadata and its streams, even if they are damaged.
fn copy_all(from: &Path, to: &Path) -> Result<DirectoryCopy, Failure> {
    let mut copy = begin_copy(from, to)?;
    Progress::of_work(|| copy.copy_log())?;
    let damaged = copy_streams(&mut copy)?.damaged;
    damaged.iter().for_each(|it| note(&it.to_string()));
    copy.move_to_destination()?;
    Ok(copy)
}

fn report(outcome: &Outcome, dry: bool) -> String {
    let Outcome { repair, dir, .. } = outcome;
    let mut report = String::new();
    if let Some(directory) = &outcome.directory {
        report += &format!("stream     {}\n", visible(directory.as_bytes()));
    }
    if outcome.is_reopened {
        report += "note       the stream's files can be read again\n";
    }
    for file in &outcome.rebuilt {
        let done = if dry { "to rebuild" } else { "rebuilt   " };
        report += &format!("{done} {file}, without a loss\n");
    }
    for damaged in &outcome.metadata {
        report += &format!("LOST       {}: {}\n", damaged.file, damaged.loses);
        if damaged.file == "files" {
            let cause = damaged
                .reason
                .rsplit_once("; ")
                .map_or(&*damaged.reason, |it| it.0);
            report += &format!("cause      {}\n", visible(cause.as_bytes()));
        }
    }
    for missing in &outcome.missing {
        report += &format!("LOST       {}\n", visible(missing.as_bytes()));
    }
    for lost in &repair.lost {
        report += &format!("LOST       {}\n", lost_note(lost, dir));
    }
    for other in &repair.set_aside {
        report += &format!("set aside  {}\n", set_aside_note(other, dir));
    }
    let mut lost = count(repair.offsets_lost(), "record");
    if !outcome.missing.is_empty() {
        lost = format!(
            "files of {} and {lost} at /",
            count(outcome.missing.len() as u64, "stream")
        );
    }
    let segments = count(
        (repair.rewritten.len() + repair.made.len()) as u64,
        "segment",
    );
    report += &if outcome.is_empty() && !outcome.streams.is_empty() {
        format!(
            "sound      {}, apart from the following streams\n",
            dir.display()
        )
    } else if outcome.is_empty() {
        "sound      there is nothing to repair\n".to_owned()
    } else if dry {
        format!("to repair  {lost} would be lost; {segments} would be rewritten\n")
    } else {
        format!("repaired   {lost} lost; {segments} rewritten\n")
    };
    report
}

fn lost_note(lost: &Lost, dir: &Path) -> String {
    let (segment, first, last, reason) = (lost.segment, lost.first, lost.last, &lost.reason);
    let place = lost.bytes.as_ref().map(|it| kept_note(it, segment.0, dir));
    format!("segment {segment}, offsets {first}..={last}: {reason}") + &place.unwrap_or_default()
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
