//! The summary and the error messages of `proglog import`.

use proglog_engine::{Error, ErrorKind, wire::kind_name};
use serde_json::json;

use super::state::Importer;
use crate::cli::{
    failure::{Failure, in_flags},
    input::name_of,
    offsets::Stretch,
    output::print_result,
    text::count,
};

impl Importer<'_> {
    /// Converts an error from the log. If the log refused an item of the input, the message names that item.
    pub(super) fn not_appended(&self, error: Error) -> Failure {
        match error.kind() {
            ErrorKind::TooLarge | ErrorKind::InvalidArgument => {
                let kind = kind_name(error.kind());
                self.refuse(kind, &format!("cannot be imported: {}", in_flags(&error)))
            }
            _ if self.import.renumber => Failure::from(error).context(
                "the summary says how many records are in the log; import only the rest of the input",
            ),
            _ => Failure::from(error).context(&format!(
                "some of the {} imported so far may not be in the log; use --resume to import the missing ones",
                count(self.summary.imported.records, "record")
            )),
        }
    }

    /// Returns the failure for an invalid line or frame.
    pub(super) fn bad(&self, what: &str) -> Failure {
        self.refuse("bad_input", &format!("is invalid: {what}"))
    }

    /// Returns a failure that names the most recently read line or frame.
    pub(super) fn refuse(&self, kind: &'static str, what: &str) -> Failure {
        let (noun, number) = (self.import.format.noun(), self.decoder.number);
        let after = self.expected.and_then(|next| next.0.checked_sub(1));
        let after = after.map_or(String::new(), |last| format!(", after record {last},"));
        let coding = self.input.coding();
        let coding = coding.map_or(String::new(), |it| format!(" ({})", it.describe()));
        let file = name_of(self.import.file.as_ref());
        let message = format!("{noun} {number} of {file}{coding}{after} {what}");
        self.with_advice(Failure::new(kind, message))
    }

    /// Extends a failure's message with the imported offsets and advice on how to continue.
    pub(super) fn with_advice(&self, failure: Failure) -> Failure {
        match self.summary.imported.offsets {
            None => failure.context("nothing was imported"),
            Some(Stretch { first, last }) => failure.context(&format!(
                "records {first}..={last} were imported; {}",
                self.how_to_continue()
            )),
        }
    }

    pub(super) fn how_to_continue(&self) -> String {
        if !self.import.renumber {
            return format!("--resume continues at {}", self.next);
        }
        let done = count(self.summary.imported.records, "record");
        format!("to continue, import the input without its first {done}")
    }

    pub(super) fn print_summary(&self) -> Result<(), Failure> {
        let overlap = self.overlap.as_ref();
        let passed_over = overlap.map_or(0, |overlap| overlap.passed_over);
        let not_compared = overlap.map_or(0, |overlap| overlap.not_compared);
        let mut summary = self.summary.imported.to_json();
        summary["absent"] = json!(self.summary.absent);
        summary["passed_over"] = json!(passed_over);
        summary["not_compared"] = json!(not_compared);
        let mut line = format!("imported {}", self.summary.imported);
        if self.is_new && (self.import.append || self.import.renumber) {
            line += " to a new log";
        }
        if self.summary.absent > 0 {
            line += &format!("; {} in gaps", count(self.summary.absent, "offset"));
        }
        let below = "below the log's lowest offset, without comparing";
        for (records, why) in [
            (passed_over - not_compared, "already in the log"),
            (not_compared, below),
        ] {
            if records > 0 {
                line += &format!("; skipped {} {why}", count(records, "record"));
            }
        }
        print_result(self.import.json, &summary, &line)
    }
}
