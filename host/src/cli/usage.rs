//! General help texts, and the error message for an invalid command line.

use std::{
    io::{self, Write},
    process::ExitCode,
};

use clap::{
    Command, Error,
    error::{ContextKind, ContextValue, ErrorKind},
};

use crate::cli::{failure::Failure, variables};

/// The exit codes of all verbs, for `proglog help` and the manual pages. A test compares them with the table in
/// docs/cli/command-line.md.
pub(crate) const EXIT_CODES: &str = "\
Exit codes:
    0  success, also if the reader of the output stopped early
    1  the log or the requested record is damaged; after repair or upgrade: records were lost
    2  invalid command line
    3  no record has the requested offset
    4  another failure, such as a missing log, a record that is too large, or a full disk
    5  another writer has the log open, or its newest records are in the journal of a server
    6  --expect-next is not the next offset, a mirror differs, or a summary would be lost
  130  stopped by Ctrl-C (serve and --follow exit with 0 instead)
  143  stopped by SIGTERM (likewise)";

pub(crate) const ERRORS: &str = "\
Errors are printed on standard error as `proglog: WHAT IS WRONG; WHAT TO DO`, or with --json as
{\"error\":\"MESSAGE\",\"kind\":\"…\"}.
In JSON, values, keys and header values are base64, and offsets are numbers up to 2^64-1.";

pub(crate) const EXAMPLE: &str = "\
Example:
  seq 5 | proglog append ./log && proglog tail ./log";

/// The text of `proglog -h`. It fits a screen of 24 lines and 80 columns.
const SUMMARY: &str = "\
An append-only commit log, on servers, in wasm sandboxes and in browsers.

Usage: proglog <COMMAND>

Write and read       append, read, tail
Look inside          info, dump, verify
Copy                 export, import, snapshot, restore, mirror
Remove and shrink    truncate, compact, redact, compress
Mend                 repair, upgrade, checkpoint
Run a server         serve, token
Manage its streams   list, create, configure, delete, undelete
Set up a shell       completions, man";

/// The options that `proglog serve -h` shows.
const EVERYDAY: &str = "dir listen tokens tls-cert tls-key allow-origin stream-retain-bytes stream-retain-age engine log-format";

pub(crate) fn with_everyday_options(serve: Command) -> Command {
    let serve = serve.after_help(
        "Example:\n  proglog serve --dir ./log\n\n`proglog help serve` describes all options.",
    );
    serve.mut_args(|option| {
        // Keep the first column narrow, or the options would not fit a screen.
        let option = match option.get_long() {
            Some("stream-retain-bytes") => option
                .value_name("RULE")
                .help("Size limit of new streams, such as 'logs/*=1G'"),
            Some("stream-retain-age") => option
                .value_name("RULE")
                .help("Age limit of new streams, such as '*=30d'"),
            _ => option,
        };
        let is_shown = EVERYDAY.split(' ').any(|it| option.get_long() == Some(it));
        option.hide(!is_shown).help_heading(None::<&str>)
    })
}

/// Prints the help or version if `error` is a request for it. Otherwise reports what is wrong with the arguments.
pub(crate) fn report(error: &Error, command: &Command, args: &[String]) -> ExitCode {
    let as_json = args.iter().any(|arg| arg == "--json");
    match error.kind() {
        ErrorKind::DisplayHelp if args.get(1).is_some_and(|it| it == "-h") => {
            let more =
                "`proglog help` describes the commands, and `proglog help COMMAND` one in detail.";
            let _ = writeln!(io::stdout(), "{SUMMARY}\n\n{EXAMPLE}\n\n{more}");
            ExitCode::SUCCESS
        }
        ErrorKind::DisplayHelp | ErrorKind::DisplayVersion => {
            // Ignore a closed pipe, as in `proglog --help | head -1`.
            let _ = error.print();
            ExitCode::SUCCESS
        }
        ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand => {
            let failure = Failure::usage("no command was given; choose one of these");
            let code = failure.report(as_json);
            // Print the list of commands. Ignore a write error: the exit code still reports the failure.
            let _ = error.print();
            code
        }
        _ => {
            let verb = args.get(1).and_then(|arg| command.find_subcommand(arg));
            let mut what = on_one_line(error);
            if let (Some(verb), Some(ContextValue::String(unknown))) =
                (verb, error.get(ContextKind::InvalidArg))
            {
                what = with_tip(what, verb, unknown, args);
            }
            // An empty variable can be what requires the missing options.
            if error.kind() == ErrorKind::MissingRequiredArgument {
                let options = verb
                    .iter()
                    .flat_map(|it| it.get_arguments())
                    .filter_map(|it| it.get_env().and(it.get_long()));
                what.extend(
                    options
                        .filter(|it| variables::is_empty(it))
                        .map(|it| variables::empty_advice(&variables::variable_of(it))),
                );
            }
            let verb = verb.map_or(String::new(), |verb| format!(" {}", verb.get_name()));
            Failure::usage(format!("{what}; see `proglog{verb} --help`")).report(as_json)
        }
    }
}

/// Adds a tip to a message if the `unknown` argument was probably meant as an option's value or as the log's directory.
fn with_tip(what: String, verb: &Command, unknown: &str, args: &[String]) -> String {
    let takes_value = |option: &str| {
        let with_value = |arg: &&clap::Arg| arg.get_action().takes_values();
        let known = verb.get_arguments().filter(with_value);
        let mut names = known.filter_map(|arg| arg.get_long());
        names.any(|long| option == format!("--{long}"))
    };
    let mut pairs = args.windows(2).filter(|pair| pair[1].starts_with(unknown));
    if let Some([option, _]) = pairs.find(|pair| takes_value(&pair[0])) {
        // Clap mistakes a value that starts with a hyphen for an option, so its own tip is wrong.
        let (wrong, _) = what.split_once(';').unwrap_or((&what, ""));
        return format!("{wrong}; if it is the value of {option}, write {option}=VALUE");
    }
    let is_operand = !unknown.starts_with('-') && !args.iter().any(|arg| arg.starts_with("--dir"));
    match is_operand && takes_value("--dir") {
        true => format!("{what}; if it is the log's directory, write --dir {unknown}"),
        false => what,
    }
}

/// Returns clap's message and tips as one line, without the usage and the pointer to `--help` that follow them.
fn on_one_line(error: &Error) -> String {
    let text = error.render().to_string();
    let lines = text.trim_prefix("error: ").lines();
    let is_footer =
        |line: &str| line.starts_with("Usage: ") || line.starts_with("For more information");
    let mut line = String::new();
    for part in lines.take_while(|line| !is_footer(line)).map(str::trim) {
        match part.strip_prefix("tip: ") {
            Some(tip) => line = line + "; " + tip,
            None if line.is_empty() || part.is_empty() => line += part,
            None => line = line + " " + part,
        }
    }
    line
}
