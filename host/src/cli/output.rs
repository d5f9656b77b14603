//! Prints notes and reports.

pub(crate) mod files;
pub(crate) mod findings;
pub(crate) mod progress;
pub(crate) mod records;

use std::io::{self, Write};

use serde::Serialize;

use crate::cli::{
    failure::Failure,
    stderr::{line_of, print_line},
    text::{visible, without_secrets},
};

/// Prints a warning or a hint on standard error, or logs it if a server is running.
pub(crate) fn note(text: &str) {
    let text = without_secrets(text);
    if tracing::dispatcher::has_been_set() {
        tracing::warn!("{text}");
        return;
    }
    print_line(&line_of("WARN", &visible(text.as_bytes())));
}

/// Prints the result of a command that changed something. Falls back to standard error if standard output fails,
/// because the user cannot rerun the command to see the result.
pub(crate) fn print_report(report: &str) -> Result<(), Failure> {
    let mut out = io::stdout().lock();
    let written = out.write_all(report.as_bytes()).and_then(|()| out.flush());
    unless_closed(written).map_err(|error| {
        let _ = io::stderr().write_all(report.as_bytes());
        Failure::from(error).context("the work itself was done, as reported above")
    })
}

/// Ignores a broken pipe, which only means that the reader of the output has exited.
pub(crate) fn unless_closed(written: io::Result<()>) -> io::Result<()> {
    match written {
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Ok(()),
        written => written,
    }
}

/// Prints a report as a line of JSON, in the same way as [`print_report`].
pub(crate) fn print_json(report: &impl Serialize) -> Result<(), Failure> {
    print_report(&json_line(report)?)
}

/// Prints a report as JSON, or else as `text` and a newline.
pub(crate) fn print_result(
    as_json: bool,
    json: &impl Serialize,
    text: &str,
) -> Result<(), Failure> {
    match as_json {
        true => print_json(json),
        false => print_report(&format!("{text}\n")),
    }
}

/// Returns a line of JSON with all control characters escaped. JSON allows DEL and C1, but terminals act on them.
pub(crate) fn json_line(value: &impl Serialize) -> io::Result<String> {
    let mut line = String::new();
    for character in serde_json::to_string(value)?.chars() {
        match character.is_control() {
            true => line += &format!("\\u{:04x}", u32::from(character)),
            false => line.push(character),
        }
    }
    Ok(line + "\n")
}

/// Writes a line of JSON.
pub(crate) fn write_json(out: &mut impl Write, value: &impl Serialize) -> io::Result<()> {
    serde_json::to_writer(&mut *out, value)?;
    out.write_all(b"\n")
}
