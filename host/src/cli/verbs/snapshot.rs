//! `proglog snapshot`

use std::{
    io::{self, IsTerminal},
    path::{Path, PathBuf},
    process::ExitCode,
};

use clap::Args;
use proglog_server::{Archived, CopiedStreams, write_archive};
use serde_json::json;

use crate::cli::{
    failure::{Done, Failure},
    output::{note, print_result, progress::Progress},
    stderr::print_line,
    system::set_file_limit,
    target::{
        EngineArgs,
        directory::{begin_copy, copy_streams, indexes_past_the_end, lone_index_note},
    },
    text::{bytes, count, offsets},
};

/// Make a point-in-time copy of a log in another directory, or as a tar archive
///
/// Another process may write to the log in the meantime: the copy then ends at some record, and never in the middle of
/// a batch. The copy is a log of its own, and has a manifest until you append to it or truncate it. It is on stable storage when the command ends.
/// Until then every command and the server refuse it. If the command is interrupted, run it again.
///
/// If the file system has hard links, both logs share the stores of sealed segments, so the copy takes little space.
/// Later changes to one log do not affect the other, but if the disk damages a shared store, both are damaged.
///
/// In a server's directory, the streams are copied too, each at its own point in time. They have all records that were
/// acknowledged before the command began; beside a busy server, the command waits for its next checkpoint. A stream with
/// a damaged, missing or unreadable file is copied as far as it can be read, and the exit code is then 1, as it is for a
/// log with damaged consumers. On the server's
/// own disk, the command fails rather than use its --disk-reserve. `proglog restore` puts the copy back.
///
/// With - as DEST, the copy is a tar archive on standard output, and needs no disk space. The summary then goes to
/// standard error. If the reader stops early, the exit code is 4.
///
/// The copy is always made by native code; --engine selects the engine that opens the copy afterwards.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  proglog snapshot ./log ./log-today
  proglog snapshot ./log - | gzip > log-today.tar.gz")]
pub(crate) struct Snapshot {
    /// Log directory
    #[arg(value_hint = clap::ValueHint::DirPath)]
    dir: PathBuf,
    /// Directory for the copy, which must be missing or empty; or - for a tar archive on standard output
    dest: PathBuf,
    /// Print the summary as JSON
    ///
    /// The format is {"lowest_offset":0,"next_offset":42,"segments":1,"store_bytes":1300,"streams":0}.
    #[arg(long)]
    pub(crate) json: bool,
    #[command(flatten)]
    engine: EngineArgs,
}

impl Snapshot {
    pub(crate) fn run(&self) -> Done {
        let source = self.engine.files(&self.dir)?;
        source.require_log()?;
        let lone_indexes = indexes_past_the_end(source.path());
        let is_archive = self.dest.as_os_str() == "-";
        let Archived {
            offsets: range,
            store_bytes: segments,
            copied,
        } = if is_archive {
            Self::write_archive(source.path())?
        } else {
            self.copy(source.path())?
        };
        // The copy cannot show this loss. Look twice, because a writer also leaves such an index for a moment.
        for base in indexes_past_the_end(source.path()) {
            if lone_indexes.contains(&base) {
                note(&lone_index_note(base));
            }
        }
        let CopiedStreams {
            streams, damaged, ..
        } = copied;
        let (lowest, next, store_bytes) = (range.start, range.end, segments.iter().sum::<u64>());
        let summary = json!({
            "lowest_offset": lowest, "next_offset": next, "segments": segments.len(),
            "store_bytes": store_bytes, "streams": streams,
        });
        let (offsets, segments) = (
            offsets(lowest, next),
            count(segments.len() as u64, "segment"),
        );
        let mut text = format!("copied {offsets} (in {segments}, {})", bytes(store_bytes));
        if streams > 0 && next.0 == 0 {
            text = format!("copied {}", count(streams, "stream"));
        } else if streams > 0 {
            text += &format!(", and {}", count(streams, "stream"));
        }
        match is_archive {
            true if self.json => print_line(&summary.to_string()),
            true => print_line(&text),
            false => print_result(self.json, &summary, &text)?,
        }
        damaged.iter().skip(1).for_each(|it| note(&it.to_string()));
        damaged.first().map_or(Ok(ExitCode::SUCCESS), |first| {
            Err(Failure::damaged(format!(
                "{first}; the copy lacks all or part of each log named here, and has everything else"
            )))
        })
    }

    fn copy(&self, source: &Path) -> Result<Archived, Failure> {
        let mut copy = begin_copy(source, &self.dest)?;
        copy.leave_out_unwritten();
        copy.add_manifest();
        Progress::of_work(|| copy.copy_log())?;
        let copied = copy_streams(&mut copy)?;
        copy.finish()?;
        let copy = self.engine.directory(&self.dest).open_to_read()?;
        let offsets = copy.lowest_offset()?..copy.next_offset()?;
        let store_bytes = copy.segments()?.iter().map(|it| it.store_bytes).collect();
        copy.close()?;
        Ok(Archived {
            offsets,
            store_bytes,
            copied,
        })
    }

    fn write_archive(source: &Path) -> Result<Archived, Failure> {
        if io::stdout().is_terminal() {
            return Err(Failure::usage(
                "a terminal would garble the archive; redirect the output, and run `docker exec` or `kubectl exec` without -t",
            ));
        }
        set_file_limit(None);
        let archived = Progress::of_items("streams", |done| {
            write_archive(source, &mut io::stdout().lock(), done)
        })?;
        archived.copied.strays.iter().for_each(|it| note(it));
        Ok(archived)
    }
}
