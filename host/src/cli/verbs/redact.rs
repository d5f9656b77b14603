//! `proglog redact`

use std::{
    io::{self, IsTerminal},
    path::PathBuf,
    process::ExitCode,
};

use clap::Args;
use proglog::Offset;
use proglog_engine::{Copies, Error, ErrorKind};
use serde_json::json;

use crate::cli::{
    failure::{Done, Failure},
    options::parse_offset,
    output::{note, print_result},
    target::{EngineArgs, Target},
};

/// Permanently remove one record, such as one with personal data
///
/// Afterwards, no file of the log contains the record's bytes. The record's offset becomes a gap; all other offsets
/// stay the same. The command rewrites the record's segment, so it needs free disk space for one segment.
///
/// A stream loses its summary if that may contain the record. If the summarized records are gone, the command asks
/// first on a terminal, and otherwise fails. To keep the summary, first store a corrected one with `without=OFFSET` in the query.
/// To find the offset, use `proglog tail --offsets`.
///
/// Copies keep the record: snapshots, exports and backups. Redact it in every snapshot, fork by fork, even if the
/// command warns of none. It also warns if a file named *.damaged* may hold the record. On a server, a stream's forks
/// are redacted too, and a removed stream can be redacted while it is kept. While the server runs, both need the
/// stream's URL. The bytes may stay on the disk until the file system reuses the space.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  proglog redact ./log 41
  proglog redact http://localhost:8080/v1/stream/orders 41")]
pub(crate) struct Redact {
    /// Log directory, or the URL of a log
    ///
    /// Of a server, this covers only the log at /. A stream is DIR/streams/NAME, or URL/v1/stream/NAME.
    #[arg(value_hint = clap::ValueHint::DirPath)]
    dir: PathBuf,
    /// Offset of the record
    #[arg(value_parser = parse_offset)]
    offset: Offset,
    /// Do not ask before deleting a summary whose records are gone: fail, or with `=false`, delete it
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    keep_state: Option<bool>,
    /// Print the summary as JSON
    ///
    /// The format is {"redacted":41,"copies_left":false}. If other streams have the record, `copies_in` lists those
    /// streams. `summary_withdrawn` is true if a stream has lost its summary. `history_gone` is true if the summarized
    /// records are gone too.
    #[arg(long)]
    pub(crate) json: bool,
    #[command(flatten)]
    engine: EngineArgs,
}

impl Redact {
    pub(crate) fn run(&self) -> Done {
        let target = &*self.engine.target(&self.dir)?;
        self.print(target, &self.redact(target)?)?;
        target.note_streams();
        Ok(ExitCode::SUCCESS)
    }

    /// Redacts the record. If that would lose the only copy of a state, asks on the terminal first.
    fn redact(&self, target: &dyn Target) -> Result<Copies, Failure> {
        let error = match target.redact(self.offset, self.keep_state.unwrap_or(true)) {
            Err(error) if error.kind == "conflict" => name_the_flag(error),
            redacted => return redacted,
        };
        let can_ask = !self.json && io::stdin().is_terminal() && io::stderr().is_terminal();
        if self.keep_state.is_some() || !can_ask {
            return Err(error);
        }
        note(&error.message);
        note("redact anyway, and lose that state? [y/N]");
        let mut answer = String::new();
        io::stdin().read_line(&mut answer)?;
        if !matches!(&*answer.trim().to_lowercase(), "y" | "yes") {
            return Err(Error::new(ErrorKind::Conflict, "nothing was redacted").into());
        }
        target.redact(self.offset, false)
    }

    fn print(&self, target: &dyn Target, copies: &Copies) -> Result<(), Failure> {
        if copies.is_history_gone {
            note(
                "the stream's summary was withdrawn, and the records that it replaced are gone; store a new summary, made without the record",
            );
        } else if copies.is_summary_withdrawn {
            note("the stream's summary was withdrawn, because it may contain the record");
        }
        if !copies.streams.is_empty() {
            let streams = copies.streams.join(", ");
            note(&format!(
                "other streams still have the record; redact it in {streams} too"
            ));
        } else if copies.are_left && !target.capabilities().has_files {
            note(
                "a copy may still have the record: a snapshot, a file named *.damaged*, or a database's dead rows, \
                 write-ahead log and backups",
            );
        } else if copies.are_left {
            note(
                "a snapshot or other copy of the log may still have the record; redact it there too, and delete any file \
                 named *.damaged* that has it",
            );
        }
        let mut summary = json!(copies);
        summary["redacted"] = json!(self.offset);
        print_result(self.json, &summary, &format!("redacted {}", self.offset))
    }
}

/// Replaces the query parameter in a refusal to delete a summary with the flag.
pub(super) fn name_the_flag(mut refusal: Failure) -> Failure {
    refusal.message = (refusal.message).replace("keep_state=false", "--keep-state=false");
    refusal
}
