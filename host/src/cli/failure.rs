//! The errors of verbs: their exit codes, and how they are printed for people and for scripts.

use std::{io, path::Path, process::ExitCode};

use proglog_engine::{
    Error, ErrorKind,
    wire::{ConflictJson, kind_name},
};
use serde_json::json;

use crate::cli::{
    secrets::hidden,
    stderr::{line_of, print_line},
    text::{visible_line, without_secrets},
    variables::with_variables,
};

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

/// Returns the exit code of a verb that ran to completion: `exit::DAMAGED` if it found damage, otherwise 0.
pub(crate) fn exit_code(is_damaged: bool) -> ExitCode {
    ExitCode::from(if is_damaged { exit::DAMAGED } else { 0 })
}

/// Why a verb failed.
#[derive(Debug)]
pub(crate) struct Failure {
    /// The exit code. It is 0 for a broken pipe, as in `proglog tail ./log | head -1`; no message is printed in that
    /// case.
    exit: u8,
    /// The value of the `kind` field when the error is printed as JSON.
    pub(crate) kind: &'static str,
    pub(crate) message: String,
    /// The underlying error from the log or its server. It supplies extra fields for the JSON output.
    cause: Option<Box<Error>>,
}

impl Failure {
    fn with_exit(exit: u8, kind: &'static str, message: impl Into<String>) -> Self {
        Self {
            exit,
            kind,
            message: without_error_number(message.into()),
            cause: None,
        }
    }

    /// Returns a failure with the general exit code, 4.
    pub(crate) fn new(kind: &'static str, message: impl Into<String>) -> Self {
        Self::with_exit(exit::FAILED, kind, message)
    }

    pub(crate) fn usage(message: impl Into<String>) -> Self {
        Self::with_exit(exit::USAGE, "invalid_argument", message)
    }

    /// Converts an error from opening a log. An option that the library rejected becomes a usage error.
    pub(crate) fn of_options(error: Error) -> Self {
        match error.kind() {
            ErrorKind::InvalidArgument => Self::usage(in_flags(&error)),
            _ => error.into(),
        }
    }

    /// Returns a "not found" failure for a directory that contains no log.
    pub(crate) fn no_log(directory: &Path) -> Self {
        let name = directory.display();
        let advice = super::url::scheme_advice(directory);
        let advice = advice.unwrap_or_else(|| format!("`proglog append {name}` creates one"));
        Self::new("not_found", format!("there is no log in {name}; {advice}"))
    }

    /// Rewords a "not found" failure to ask for an existing log, instead of suggesting to create one. Returns other
    /// failures unchanged.
    pub(crate) fn needing_log(mut self, directory: &Path) -> Self {
        if self.is_not_found() {
            let name = directory.display();
            self.message = format!(
                "there is no log in {name}; give the directory of a log, with files such as 0.store"
            );
        }
        self
    }

    pub(crate) fn io(action: &str, path: &Path, error: &io::Error) -> Self {
        let advice = match (action, error.kind()) {
            ("create", io::ErrorKind::NotFound) => "; create its directory first",
            _ => "",
        };
        let path = path.display();
        Self::new("io", format!("could not {action} {path}: {error}{advice}"))
    }

    /// Returns a failure for an offset that the log does not have.
    pub(crate) fn out_of_range(message: impl Into<String>) -> Self {
        Self::with_exit(exit::OFFSET_OUT_OF_RANGE, "offset_out_of_range", message)
    }

    pub(crate) fn damaged(message: impl Into<String>) -> Self {
        Self::with_exit(exit::DAMAGED, "corrupt", message)
    }

    pub(crate) fn is_not_found(&self) -> bool {
        self.kind == "not_found"
    }

    /// Returns whether the error is temporary, so that retrying the request may succeed.
    pub(crate) fn may_pass(&self) -> bool {
        self.cause.as_ref().is_some_and(|it| it.may_pass())
    }

    /// Prefixes the message with "could not `action`".
    pub(crate) fn while_trying(mut self, action: &str) -> Self {
        self.message = format!("could not {action}: {}", self.message);
        self
    }

    /// Adds information or advice to the end of the message.
    pub(crate) fn context(mut self, more: &str) -> Self {
        self.message += &format!("; {more}");
        self
    }

    /// Adds the cure if this user may not write to a server's directory, as with a new volume that belongs to root.
    pub(crate) fn with_owner_advice(self, directory: &Path) -> Self {
        match super::system::owner_advice(directory) {
            Some(advice) if self.kind == "io" => self.context(&advice),
            _ => self,
        }
    }

    /// Prints the failure on standard error, and returns its exit code.
    pub(crate) fn report(&self, as_json: bool) -> ExitCode {
        let message = without_secrets(&hidden(&with_variables(&self.message)));
        let line = if as_json {
            let cause = self.cause.as_deref();
            let mut line = json!(cause.and_then(Error::conflict).map(ConflictJson::from));
            line["error"] = json!(message);
            line["kind"] = json!(self.kind);
            if let Some(cause) = cause {
                let wait = cause.retry_after().map(|it| it.as_secs());
                let answer = [
                    ("status", json!(cause.status())),
                    ("server_kind", json!(cause.server_kind())),
                    ("retry_after_seconds", json!(wait)),
                ];
                for (key, value) in answer.into_iter().filter(|it| !it.1.is_null()) {
                    line[key] = value;
                }
            }
            line.to_string()
        } else {
            // Escape the message, because file names may contain line breaks and control characters.
            line_of("ERROR", &visible_line(&message))
        };
        if self.exit != 0 {
            print_line(&line);
        }
        ExitCode::from(self.exit)
    }
}

/// Rewords a library error for the command line: flags replace option names, and commands replace function calls.
pub(crate) fn in_flags(error: &Error) -> String {
    let mut message = error.to_string();
    let (library, command_line) = match error.kind() {
        ErrorKind::Locked => (
            "close that one, or open this log read-only",
            "stop it first, or read the log with `proglog tail`",
        ),
        ErrorKind::NotFound => (
            "create it with PUT /v1/stream/NAME",
            "`proglog list` shows the server's streams, and `proglog create` makes one",
        ),
        ErrorKind::Poisoned => (
            "open the log again before appending",
            "the next `proglog append` or `proglog serve` opens the log again",
        ),
        ErrorKind::InvalidArgument | ErrorKind::TooLarge => {
            let options = "segment_bytes_max index_bytes_max record_bytes_max initial_offset";
            for option in options.split(' ') {
                message = message.replace(option, &format!("--{}", option.replace('_', "-")));
            }
            ("use the native engine", "use --engine native")
        }
        _ => return message,
    };
    message.replace(library, command_line)
}

/// Removes ` (os error N)` from a message, so that both engines report an error in the same words.
fn without_error_number(mut message: String) -> String {
    const NUMBER: &str = " (os error ";
    while let Some(start) = message.find(NUMBER)
        && let Some(bytes) = message[start..].find(')')
    {
        message.replace_range(start..=start + bytes, "");
    }
    message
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
        let mut failure = Self::with_exit(exit, kind_name(error.kind()), in_flags(&error));
        failure.cause = Some(Box::new(error));
        failure
    }
}

impl From<proglog::Error> for Failure {
    fn from(error: proglog::Error) -> Self {
        Error::from(error).into()
    }
}

/// Converts an error from writing to standard output. Verbs must not use `?` on any other I/O error.
impl From<io::Error> for Failure {
    fn from(error: io::Error) -> Self {
        if error.kind() == io::ErrorKind::BrokenPipe {
            return Self::with_exit(0, "output_closed", "the output was closed");
        }
        Self::new("io", format!("could not write to standard output: {error}"))
    }
}

#[cfg(test)]
mod tests {
    use proglog::{Error as LogError, Options};

    use super::{in_flags, without_error_number};

    /// Causes the errors whose messages [`in_flags`] changes, and returns the changed messages.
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
            proglog::storage::MemoryBackend::new(),
            Options::new().record_bytes_max(9),
        );
        errors.push(log.unwrap().append("too large for it").unwrap_err());
        errors.push(LogError::Locked {
            directory: "log".to_owned(),
        });
        errors.push(LogError::Poisoned {
            cause: "no".to_owned(),
        });
        let mut errors: Vec<proglog_engine::Error> = errors.into_iter().map(Into::into).collect();
        let beyond = Options::new().initial_offset(1 << 63);
        let mode = proglog_engine::Mode::Write;
        let wasm = proglog_sandbox::WasmLog::open("never made", mode, beyond);
        errors.extend(wasm.err());
        errors.iter().map(in_flags).collect()
    }

    #[test]
    fn messages_name_flags_and_not_options() {
        let messages = messages();
        for flag in [
            "--segment-bytes-max",
            "--index-bytes-max",
            "--record-bytes-max",
            "--initial-offset",
            "--engine native",
            "`proglog tail`",
            "`proglog serve`",
        ] {
            let is_said = messages.iter().any(|message| message.contains(flag));
            assert!(is_said, "no message has {flag:?}");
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
