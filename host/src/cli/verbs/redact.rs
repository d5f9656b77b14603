//! `proglog redact`

use std::{
    io::{self, IsTerminal},
    path::PathBuf,
    process::ExitCode,
};

use clap::Args;
use proglog::Offset;
use proglog_engine::home::{CONFIG_FILE, STREAMS};
use proglog_host::{
    Copies, Error, ErrorKind,
    metadata::{Removal, has_summary, is_left_out, remove_records, would_lose_state},
};
use serde_json::json;

use crate::cli::{
    failure::{Done, Failure},
    open::{engine::EngineArgs, streams::NamedStream},
    options::parse_offset,
    output::{note, print_result},
    url::url_in,
};

/// Permanently remove one record, such as one with personal data
///
/// Afterwards, no file of the log contains the record's bytes. The record's offset becomes a gap; all other offsets
/// stay the same. The command rewrites the record's segment, so it needs free disk space for one segment.
///
/// A stream loses its summary if that may contain the record. If the summarized records are gone, the command asks first on a
/// terminal. To keep the summary, first store a corrected one with `without=OFFSET` in the query.
/// To find the offset, use `proglog tail --offsets`.
///
/// Copies keep the record: snapshots, exports, backups, and files that `proglog repair` has set aside. Redact it in
/// every snapshot, even if the command warns of none. With a server's URL, the stream's forks are redacted too, and a
/// removed stream can be redacted while the server keeps it. The bytes may stay on the disk until the file system reuses the space.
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
    /// Fail rather than delete a summary whose records are gone
    #[arg(long)]
    keep_state: bool,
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
        self.engine.noting_streams(&self.dir, self.redact())
    }

    fn redact(&self) -> Done {
        let found = self.engine.require_log(&self.dir);
        // A removed stream cannot be opened, but its server may still keep it.
        let url = url_in(&self.dir).filter(|_| {
            found
                .as_ref()
                .map_or_else(Failure::is_of_missing_stream, |_| self.is_careful())
        });
        if let Some(Ok(NamedStream::Remote(stream))) = url.map(|it| self.engine.stream(it)) {
            return self.print(&self.with_consent(|keeps_state| match keeps_state {
                true => stream.redact_keeping_state(self.offset),
                false => stream.redact(self.offset),
            })?);
        }
        found?;
        if let Some(remover) = self.engine.remover(&self.dir)? {
            return self.print(
                &self.with_consent(|keeps_state| remover.redact_with(self.offset, keeps_state))?,
            );
        }
        let log = self.engine.open_to_remove(&self.dir)?;
        let record = log.read(self.offset).ok();
        let last = record.and_then(|it| log.producer_last(it.producer()?.id).ok()?);
        let had_summary = has_summary(&self.dir);
        self.with_consent(|keeps_state| {
            let message = "this would delete the stream's summary, the only copy of the removed records' state; first store a corrected one";
            match keeps_state && had_summary && would_lose_state(&self.dir, &*log, self.offset)? {
                true => Err(Error::new(ErrorKind::Conflict, message)),
                false => Ok(()),
            }
        })?;
        let redacted = remove_records(&self.dir, &*log, Removal::At(self.offset), || {
            let is_withdrawn = had_summary && !has_summary(&self.dir);
            let is_summary_clean =
                is_withdrawn || had_summary && is_left_out(&self.dir, self.offset)?;
            let is_gone = |kind| matches!(kind, ErrorKind::Gap | ErrorKind::OffsetOutOfRange);
            let mut copies = match log.redact_and_list(self.offset) {
                // The record was already removed from the log, so only the summary could have it.
                Err(error) if is_summary_clean && is_gone(error.kind()) => Copies::default(),
                copies => copies?,
            };
            copies.is_summary_withdrawn |= is_withdrawn;
            copies.is_history_gone |= is_withdrawn && log.lowest_offset()? > Offset(0);
            Ok(copies)
        });
        let closed = log.close();
        let copies = redacted?;
        closed?;
        // A server's log needs no warning: `state.json` remembers the producer even after its last record is redacted.
        let is_plain = self.dir.is_dir() && !self.dir.join("state.json").exists();
        if is_plain && last.is_some_and(|last| last.offset == self.offset) {
            note(
                "this was the producer's last record, so the producer may append it again; also remove it at the source",
            );
        }
        self.print(&copies)
    }

    fn is_careful(&self) -> bool {
        self.keep_state || !self.json && io::stdin().is_terminal() && io::stderr().is_terminal()
    }

    /// Calls `redact` with whether it must keep the state. If it cannot, asks on the terminal, and calls it again.
    fn with_consent<T>(&self, redact: impl Fn(bool) -> Result<T, Error>) -> Result<T, Failure> {
        let error = match redact(self.is_careful()) {
            Err(error) if self.is_careful() && !self.keep_state => error,
            redacted => return Ok(redacted?),
        };
        match error.kind() {
            // Servers up to 0.4.0 do not know the demand.
            _ if error.status() == Some(400) => note(
                "this server cannot tell whether that would delete a summary, the only copy of removed records' state",
            ),
            ErrorKind::Conflict => note(&error.to_string()),
            _ => return Err(error.into()),
        }
        note("redact anyway, and lose that state? [y/N]");
        let mut answer = String::new();
        io::stdin().read_line(&mut answer)?;
        if !matches!(&*answer.trim().to_lowercase(), "y" | "yes") {
            return Err(Error::new(ErrorKind::Conflict, "nothing was redacted").into());
        }
        Ok(redact(false)?)
    }

    /// Returns whether the log is a stream in a server's directory. The snapshot of a single stream has no forks.
    fn may_have_forks(&self) -> bool {
        let is_among_streams = |dir: PathBuf| dir.parent().is_some_and(|it| it.ends_with(STREAMS));
        // Try both paths, because the stream or its parent may be a symbolic link.
        let paths = [std::path::absolute(&self.dir), self.dir.canonicalize()];
        !self.engine.is_remote(&self.dir)
            && self.dir.join(CONFIG_FILE).exists()
            && paths.into_iter().flatten().any(is_among_streams)
    }

    fn print(&self, copies: &Copies) -> Done {
        if copies.is_history_gone {
            note(
                "the stream's summary was withdrawn, and the records that it replaced are gone; store a new summary, made without the record",
            );
        } else if copies.is_summary_withdrawn {
            note("the stream's summary was withdrawn, because it may contain the record");
        }
        if self.may_have_forks() {
            note("if this stream has forks, they keep the record; redact it in each");
        }
        if !copies.streams.is_empty() {
            let streams = copies.streams.join(", ");
            note(&format!(
                "other streams still have the record; redact it in {streams} too"
            ));
        } else if copies.are_left && self.engine.is_remote(&self.dir) {
            note(
                "a copy may still have the record: a snapshot, or a database's dead rows, write-ahead log and backups",
            );
        } else if copies.are_left {
            note(
                "a snapshot or other copy of the log shares the old file and still has the record; redact it there \
                 too",
            );
        }
        let mut summary = json!(copies);
        summary["redacted"] = json!(self.offset);
        print_result(self.json, &summary, &format!("redacted {}", self.offset))?;
        Ok(ExitCode::SUCCESS)
    }
}
