//! The errors of verbs: their exit codes, and how they are printed for people and for scripts.

use std::{
    io::{self, Write},
    path::Path,
    process::ExitCode,
};

use proglog::Offset;
use proglog_host::{
    Error, ErrorKind,
    http::{ConflictJson, kind_name},
};
use serde_json::json;

use crate::cli::text::visible;

/// The exit codes of failures. `proglog help` lists them.
pub(crate) mod exit {
    pub(crate) const DAMAGED: u8 = 1;
    pub(crate) const USAGE: u8 = 2;
    pub(crate) const OFFSET_OUT_OF_RANGE: u8 = 3;
    pub(crate) const FAILED: u8 = 4;
    pub(crate) const LOCKED: u8 = 5;
    pub(crate) const CONFLICT: u8 = 6;
}

/// The result of a verb: an exit code or a failure.
pub(crate) type Done = Result<ExitCode, Failure>;

/// Why a verb failed.
#[derive(Debug)]
pub(crate) enum Failure {
    /// The reader of standard output is gone, as in `proglog tail ./log | head -1`. This counts as success.
    OutputClosed,
    /// An error to report.
    Told {
        exit: u8,
        kind: &'static str,
        message: String,
        conflict: Option<ConflictJson>,
    },
}

impl Failure {
    fn with_exit(exit: u8, kind: &'static str, message: impl Into<String>) -> Self {
        Self::Told {
            exit,
            kind,
            message: without_logins(&without_error_number(message.into())),
            conflict: None,
        }
    }

    /// Returns a failure with the general exit code, 4.
    pub(crate) fn new(kind: &'static str, message: impl Into<String>) -> Self {
        Self::with_exit(exit::FAILED, kind, message)
    }

    /// Returns the failure of an invalid command line.
    pub(crate) fn usage(message: impl Into<String>) -> Self {
        Self::with_exit(exit::USAGE, "invalid_argument", message)
    }

    /// Converts an error of opening a log. If the library refused an option, the command line was invalid.
    pub(crate) fn of_options(error: Error) -> Self {
        match error.kind() {
            ErrorKind::InvalidArgument => Self::usage(in_flags(&error)),
            _ => error.into(),
        }
    }

    /// Returns the failure of a verb that reads a log, if the directory has no log.
    pub(crate) fn no_log(directory: &Path) -> Self {
        let name = directory.display();
        let message = format!("there is no log in {name}; `proglog append {name}` creates one");
        Self::new("not_found", message)
    }

    /// Returns the failure of a verb that reads a log, if the directory has an index but no store.
    pub(crate) fn no_store(directory: &Path, base: Offset) -> Self {
        let name = directory.display();
        let message = format!(
            "{name} has {base}.index but no {base}.store, so the records are missing; copy the store from a backup. \
             (If you were removing them, `proglog append {name}` begins a new log)"
        );
        Self::new("not_found", message)
    }

    /// Replaces the advice to create a log, for verbs that need an existing one. Returns other failures unchanged.
    pub(crate) fn of_work_on(self, directory: &Path) -> Self {
        if !self.is_not_found() {
            return self;
        }
        let name = directory.display();
        let message = format!(
            "there is no log in {name}; give the directory of a log, with files such as 0.store"
        );
        Self::new("not_found", message)
    }

    pub(crate) fn io(action: &str, path: &Path, error: &io::Error) -> Self {
        let is_without_directory = action == "create" && error.kind() == io::ErrorKind::NotFound;
        let advice = if is_without_directory {
            "; create its directory first"
        } else {
            ""
        };
        let path = path.display();
        Self::new("io", format!("could not {action} {path}: {error}{advice}"))
    }

    /// Returns the failure of reading an offset that the log no longer has.
    pub(crate) fn out_of_range(message: impl Into<String>) -> Self {
        Self::with_exit(exit::OFFSET_OUT_OF_RANGE, "offset_out_of_range", message)
    }

    /// Converts an error of writing to standard output.
    pub(crate) fn of_output(error: &io::Error) -> Self {
        if error.kind() == io::ErrorKind::BrokenPipe {
            return Self::OutputClosed;
        }
        Self::new("io", format!("could not write to standard output: {error}"))
    }

    pub(crate) fn damaged(message: impl Into<String>) -> Self {
        Self::with_exit(exit::DAMAGED, "corrupt", message)
    }

    /// Returns whether the failure is a missing log.
    pub(crate) fn is_not_found(&self) -> bool {
        matches!(
            self,
            Self::Told {
                kind: "not_found",
                ..
            }
        )
    }

    /// Returns whether only one of several input files is the cause.
    pub(crate) fn is_of_input(&self) -> bool {
        let kinds = ["unreadable", "too_large"];
        matches!(self, Self::Told { kind, .. } if kinds.contains(kind))
    }

    pub(crate) fn message(&self) -> &str {
        match self {
            Self::OutputClosed => "the output was closed",
            Self::Told { message, .. } => message,
        }
    }

    /// Returns whether the same may work later: the disk or the server failed, or another writer has the log.
    pub(crate) fn may_pass(&self) -> bool {
        let kinds = [
            "io",
            "poisoned",
            "trapped",
            "closed",
            "locked",
            "unavailable",
            "full",
        ];
        matches!(self, Self::Told { kind, .. } if kinds.contains(kind))
    }

    /// Adds information or advice to the end of the message.
    pub(crate) fn context(mut self, more: &str) -> Self {
        if let Self::Told { message, .. } = &mut self {
            message.push_str("; ");
            message.push_str(more);
        }
        self
    }

    pub(crate) fn report(&self, as_json: bool) -> ExitCode {
        match self {
            Self::OutputClosed => ExitCode::SUCCESS,
            Self::Told {
                exit,
                kind,
                message,
                conflict,
            } => {
                let line = if as_json {
                    let mut line = json!(conflict);
                    line["error"] = json!(message);
                    line["kind"] = json!(kind);
                    line.to_string()
                } else {
                    // A name in it may have line breaks and control characters.
                    format!(
                        "proglog: {}",
                        visible(message.as_bytes()).replace('\n', "\\n")
                    )
                };
                // If standard error is closed too, the exit code is all that can be reported.
                let _ = writeln!(io::stderr(), "{line}");
                ExitCode::from(*exit)
            }
        }
    }
}

/// Parts of the library's messages that name options or functions, and the flags or commands to name instead.
const IN_FLAGS: [(ErrorKind, &str, &str); 8] = [
    (
        ErrorKind::InvalidArgument,
        "segment_bytes_max",
        "--segment-bytes-max",
    ),
    (
        ErrorKind::InvalidArgument,
        "index_bytes_max",
        "--index-bytes-max",
    ),
    (
        ErrorKind::InvalidArgument,
        "record_bytes_max",
        "--record-bytes-max",
    ),
    (
        ErrorKind::InvalidArgument,
        "initial_offset",
        "--initial-offset",
    ),
    (
        ErrorKind::InvalidArgument,
        "use the native engine for such a log",
        "give a lower one, or --engine native",
    ),
    (
        ErrorKind::TooLarge,
        "record_bytes_max",
        "--record-bytes-max",
    ),
    (
        ErrorKind::Locked,
        "close that one, or open this log read-only",
        "stop it first, or read the log with `proglog tail`",
    ),
    (
        ErrorKind::Poisoned,
        "open the log again before appending",
        "the next `proglog append` or `proglog serve` opens the log again",
    ),
];

/// Returns the message of the library's error, with [`IN_FLAGS`] applied.
pub(crate) fn in_flags(error: &Error) -> String {
    IN_FLAGS
        .iter()
        .filter(|(kind, ..)| *kind == error.kind())
        .fold(error.to_string(), |message, (_, option, flag)| {
            message.replace(option, flag)
        })
}

/// Removes the system's error number from a message. The words before it say the same, and messages of the wasm engine
/// have no number.
fn without_error_number(mut message: String) -> String {
    const NUMBER: &str = " (os error ";
    while let Some(start) = message.find(NUMBER)
        && let Some(bytes) = message[start..].find(')')
    {
        message.replace_range(start..=start + bytes, "");
    }
    message
}

/// Removes users and passwords from the URLs in a message.
fn without_logins(message: &str) -> String {
    let parts = message.split("://").enumerate().map(|(at, part)| {
        let authority = part.split([' ', '/']).next().unwrap_or_default();
        match authority.rfind('@') {
            // Advice has this placeholder.
            Some(end) if at > 0 && !part.starts_with("USER:") => &part[end + 1..],
            _ => part,
        }
    });
    parts.collect::<Vec<_>>().join("://")
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        let exit = match error.kind() {
            ErrorKind::Corrupt => exit::DAMAGED,
            ErrorKind::OffsetOutOfRange | ErrorKind::Gap => exit::OFFSET_OUT_OF_RANGE,
            ErrorKind::Locked => exit::LOCKED,
            ErrorKind::Conflict | ErrorKind::SequenceConflict => exit::CONFLICT,
            _ => exit::FAILED,
        };
        Self::Told {
            exit,
            kind: kind_name(error.kind()),
            message: without_error_number(in_flags(&error)),
            conflict: error.conflict().map(ConflictJson::from),
        }
    }
}

/// Converts an error of standard output. Verbs must not use `?` on any other I/O errors.
impl From<io::Error> for Failure {
    fn from(error: io::Error) -> Self {
        Self::of_output(&error)
    }
}

#[cfg(test)]
mod tests {
    use proglog::{Error as LogError, Options};

    use super::{IN_FLAGS, in_flags, without_error_number};

    /// Causes the errors whose messages [`IN_FLAGS`] changes, and returns the changed messages.
    fn messages() -> Vec<String> {
        let refused = [
            Options::new().segment_bytes_max(0),
            Options::new().index_bytes_max(1),
            Options::new().record_bytes_max(0),
            Options::new().initial_offset(u64::MAX),
        ];
        let mut errors: Vec<LogError> = refused
            .iter()
            .map(|options| options.validate().unwrap_err())
            .collect();
        let log = proglog::Log::open_on(
            proglog::MemoryBackend::new(),
            Options::new().record_bytes_max(9),
        );
        errors.push(log.unwrap().append("too large for it").unwrap_err());
        errors.push(LogError::Locked {
            directory: "log".to_owned(),
        });
        errors.push(LogError::Poisoned {
            cause: "no".to_owned(),
        });
        let mut errors: Vec<proglog_host::Error> = errors.into_iter().map(Into::into).collect();
        let beyond = Options::new().initial_offset(1 << 63);
        let mode = proglog_host::Mode::Write;
        let wasm = proglog_host::WasmLog::open("never made", mode, beyond);
        errors.extend(wasm.err());
        errors.iter().map(in_flags).collect()
    }

    #[test]
    fn messages_name_flags_and_not_options() {
        let messages = messages();
        for (_, option, flag) in IN_FLAGS {
            let is_said = messages.iter().any(|message| message.contains(flag));
            assert!(is_said, "the library no longer says {option:?}");
        }
        for message in messages {
            assert!(!message.contains("_bytes_max"), "{message}");
            assert!(!message.contains("_offset"), "{message}");
        }
    }

    #[test]
    fn numbers_of_errors_are_left_out() {
        let message = "could not open a: No such file or directory (os error 2); give a file";
        assert_eq!(
            without_error_number(message.to_owned()),
            "could not open a: No such file or directory; give a file"
        );
    }
}
