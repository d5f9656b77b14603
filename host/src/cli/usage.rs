//! The general help texts. Reports an invalid command line in the same form as every other error.

use std::process::ExitCode;

use clap::{
    Command, Error,
    error::{ContextKind, ContextValue, ErrorKind},
};

use crate::cli::failure::{Failure, exit};

/// The exit codes of all verbs, for `proglog help` and the manual pages. A test compares the table in
/// docs/command-line.md.
pub(crate) const EXIT_CODES: &str = "\
Exit codes:
    0  success, also if the reader of the output stopped early
    1  the log or the requested record is damaged; after repair or upgrade: records were lost
    2  invalid command line
    3  no record has the requested offset
    4  another failure, such as a missing log, a record that is too large, or a full disk
    5  another writer has the log open
    6  the first record would not get the offset given by --expect-next, or a mirror differs
  130  stopped by Ctrl-C (serve and --follow exit with 0 instead)
  143  stopped by SIGTERM (likewise)";

pub(crate) const ERRORS: &str = "\
Errors are printed on standard error as `proglog: WHAT IS WRONG; WHAT TO DO`, or with --json as
{\"error\":\"MESSAGE\",\"kind\":\"…\"}.
In JSON, values, keys and header values are base64, and offsets are numbers up to 2^64-1.";

pub(crate) const EXAMPLE: &str = "\
Example:
  seq 5 | proglog append ./log && proglog tail ./log";

/// Prints the help or version if `error` is a request for it. Otherwise reports what is wrong with the arguments.
pub(crate) fn report(error: &Error, command: &Command, args: &[String]) -> ExitCode {
    let as_json = args.iter().any(|arg| arg == "--json");
    match error.kind() {
        ErrorKind::DisplayHelp | ErrorKind::DisplayVersion => {
            // This fails if the reader is gone, as in `proglog --help | head -1`. That is no error.
            let _ = error.print();
            ExitCode::SUCCESS
        }
        ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand => {
            let failure = Failure::usage("no command was given; choose one of these");
            failure.report(as_json);
            // Prints the list of commands on standard error. If that fails, the exit code is enough.
            let _ = error.print();
            ExitCode::from(exit::USAGE)
        }
        _ => {
            let verb = args.get(1).and_then(|arg| command.find_subcommand(arg));
            let verb = verb.map_or(String::new(), |verb| format!(" {}", verb.get_name()));
            let mut what = on_one_line(error);
            if let Some(option) = option_of(error, command, args) {
                // Clap mistakes a value that starts with a hyphen for an option. Its tip does not help then: replace
                // it.
                let (wrong, _) = what.split_once(';').unwrap_or((&what, ""));
                what = format!("{wrong}; if it is the value of {option}, write {option}=VALUE");
            } else if let Some(directory) = directory_of(error, command, args) {
                what = format!("{what}; if it is the log's directory, write --dir {directory}");
            }
            let message = format!("{what}; see `proglog{verb} --help`");
            Failure::usage(message).report(as_json)
        }
    }
}

/// Returns the option before the unknown argument, if that argument was probably meant as the option's value.
fn option_of<'a>(error: &Error, command: &Command, args: &'a [String]) -> Option<&'a str> {
    let Some(ContextValue::String(unknown)) = error.get(ContextKind::InvalidArg) else {
        return None;
    };
    let verb = command.find_subcommand(args.get(1)?)?;
    let takes_value = |option: &str| {
        let mut known = verb.get_arguments();
        known.any(|arg| {
            arg.get_long()
                .is_some_and(|long| option == format!("--{long}"))
                && arg.get_action().takes_values()
        })
    };
    let mut pairs = args.windows(2).filter(|pair| pair[1].starts_with(unknown));
    let option = pairs.find(|pair| takes_value(&pair[0]))?[0].as_str();
    Some(option)
}

/// Returns the unknown argument if it was probably meant as the log's directory, and the verb takes that as `--dir`.
fn directory_of<'a>(error: &'a Error, command: &Command, args: &[String]) -> Option<&'a str> {
    let Some(ContextValue::String(unknown)) = error.get(ContextKind::InvalidArg) else {
        return None;
    };
    let verb = command.find_subcommand(args.get(1)?)?;
    let takes_directory = verb
        .get_arguments()
        .any(|arg| arg.get_long() == Some("dir"));
    let is_operand = !unknown.starts_with('-') && !args.iter().any(|arg| arg.starts_with("--dir"));
    (takes_directory && is_operand).then_some(unknown)
}

/// Returns clap's message and tips as one line, without the usage and the pointer to `--help` that follow them.
fn on_one_line(error: &Error) -> String {
    let text = error.render().to_string();
    let text = text.strip_prefix("error: ").unwrap_or(&text);
    let (text, _) = text.split_once("\nUsage: ").unwrap_or((text, ""));
    let (text, _) = text
        .split_once("\nFor more information")
        .unwrap_or((text, ""));
    let mut line = String::new();
    for part in text.lines().map(str::trim).filter(|part| !part.is_empty()) {
        match part.strip_prefix("tip: ") {
            Some(tip) => line = line + "; " + tip,
            None if line.is_empty() => part.clone_into(&mut line),
            None => line = line + " " + part,
        }
    }
    line
}
