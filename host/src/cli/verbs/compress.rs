//! `proglog compress`

use std::{
    io,
    path::{Path, PathBuf},
    process::ExitCode,
};

use clap::Args;
use proglog::{Error, Log, Offset, Options};
use proglog_server::metadata;
use serde::Serialize;

use crate::cli::{
    failure::{Done, Failure, exit},
    output::{
        findings::verify_advice, note, print_json, print_report, progress::Progress,
        records::with_advice,
    },
    target::EngineArgs,
    text::{bytes, count},
};

/// Compress the sealed segments of a log, or make them plain again
///
/// Every command reads a compressed log as it is. proglog 0.7.0 refuses it until you run --undo, which restores the
/// identical plain files. Do not open it with an older version.
///
/// The active segment, which takes appends, stays plain. So do segments that a snapshot shares through hard links, and
/// damaged ones, for which the exit code is 1. A server's streams cannot be compressed.
///
/// If the command is interrupted, the finished segments stay as they are. Other processes may read the log in the
/// meantime, but no other writer may have it open. The work always runs as native code.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  proglog compress ./log
  proglog compress ./log --undo")]
pub(crate) struct Compress {
    /// Log directory
    #[arg(value_hint = clap::ValueHint::DirPath)]
    dir: PathBuf,
    /// Make all segments plain again
    #[arg(long)]
    undo: bool,
    /// Print the summary as JSON
    ///
    /// The format is {"segments_changed":2,"disk_bytes_before":9000,"disk_bytes_after":1200,"damaged":[7],"linked":[]}.
    #[arg(long)]
    pub(crate) json: bool,
    #[command(flatten)]
    engine: EngineArgs,
}

#[derive(Default, Serialize)]
struct Summary {
    segments_changed: u64,
    disk_bytes_before: u64,
    disk_bytes_after: u64,
    /// The segments that stay plain, by their reasons.
    damaged: Vec<Offset>,
    linked: Vec<Offset>,
    #[serde(skip)]
    has_sealed: bool,
}

impl Compress {
    pub(crate) fn run(&self) -> Done {
        let target = self.engine.files(&self.dir)?;
        target.require_log()?.close()?;
        let directory = target.path();
        if target.is_stream() && !self.undo {
            return Err(Failure::usage(format!(
                "{} is a server's stream, which cannot be compressed; give the directory of another log",
                directory.display()
            )));
        }
        // This makes the checks of every writer, and reports a recovery.
        target.open_to_write(Options::new())?.0.log.close()?;
        let summary = metadata::with_manifest(directory, || self.convert(directory))?
            .map_err(|failure| with_advice(failure, directory))?;
        for base in &summary.damaged {
            let advice = verify_advice(directory);
            note(&format!(
                "segment {base} is damaged and stays as it is; {advice}"
            ));
        }
        if !summary.linked.is_empty() {
            let segments = count(summary.linked.len() as u64, "segment");
            note(&format!(
                "left {segments} plain that a snapshot shares through hard links; remove it, or move it to another disk"
            ));
        }
        match self.json {
            true => print_json(&summary)?,
            false => print_report(&self.describe(&summary))?,
        }
        Ok(match summary.damaged.is_empty() {
            true => ExitCode::SUCCESS,
            false => ExitCode::from(exit::DAMAGED),
        })
    }

    fn convert(&self, directory: &Path) -> Result<Summary, Failure> {
        let log = Log::open(directory, Options::new())?;
        let mut sealed = log.segments();
        sealed.pop();
        let mut summary = Summary {
            disk_bytes_before: log.disk_bytes()?,
            has_sealed: !sealed.is_empty(),
            ..Summary::default()
        };
        Progress::of_items("segments", |progress| {
            if self.undo {
                return (log.decompress(progress)).map(|count| summary.segments_changed = count);
            }
            for (done, segment) in (1..).zip(&sealed) {
                match log.compress_segment(segment.base) {
                    Ok(is_changed) => summary.segments_changed += u64::from(is_changed),
                    Err(Error::Corrupt { .. }) => summary.damaged.push(segment.base),
                    Err(Error::Io { source, .. })
                        if source.kind() == io::ErrorKind::TooManyLinks =>
                    {
                        summary.linked.push(segment.base);
                    }
                    Err(error) => return Err(error),
                }
                progress(done, sealed.len() as u64);
            }
            Ok(())
        })?;
        summary.disk_bytes_after = log.disk_bytes()?;
        log.close()?;
        Ok(summary)
    }

    fn describe(&self, summary: &Summary) -> String {
        let is_any_left = !summary.damaged.is_empty() || !summary.linked.is_empty();
        let what = match summary.segments_changed {
            0 if self.undo => "nothing: no segment is compressed",
            0 if is_any_left => "nothing",
            0 if summary.has_sealed => "nothing: all sealed segments are compressed already",
            0 => "nothing: there is only the active segment, which takes appends and stays plain",
            changed => &format!(
                "{}; the log took {}, and now takes {}",
                count(changed, "segment"),
                bytes(summary.disk_bytes_before),
                bytes(summary.disk_bytes_after)
            ),
        };
        let verb = if self.undo {
            "decompressed"
        } else {
            "compressed"
        };
        format!("{verb} {what}\n")
    }
}
