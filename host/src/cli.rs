//! The command line. Each verb (`append`, `read` and so on) has its own file.

mod append;
mod appended;
mod book;
mod coded;
mod compact;
mod completions;
mod destination;
mod directory;
mod dump;
mod exchange;
mod export;
mod failure;
mod import;
mod index_file;
mod info;
mod input;
mod log_format;
mod man;
mod mirror;
mod nats;
mod options;
mod progress;
mod read;
mod records;
mod redact;
mod repair;
mod retention;
mod serve;
mod signals;
mod snapshot;
mod sound;
mod tail;
mod text;
mod token;
mod truncate;
mod upgrade;
mod usage;
mod verify;

use std::{env, process::ExitCode};

use clap::{
    Arg, ArgAction, ArgMatches, Command, CommandFactory, FromArgMatches, Parser, Subcommand,
    parser::ValueSource,
};

use self::failure::Failure;

/// The exit codes of all verbs, for `proglog help` and the manual pages. A test compares the table in
/// docs/command-line.md.
const EXIT_CODES: &str = "\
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

const ERRORS: &str = "\
Errors are printed on standard error as `proglog: WHAT IS WRONG; WHAT TO DO`, or with --json as
{\"error\":\"MESSAGE\",\"kind\":\"…\"}.
In JSON, values, keys and header values are base64, and offsets are numbers up to 2^64-1.";

const MORE_HELP: &str = "`proglog help COMMAND` describes a command in detail.";

const EXAMPLE: &str = "\
Example:
  seq 5 | proglog append ./log && proglog tail ./log";

/// An append-only commit log: the same files on servers, in wasm sandboxes and in browsers.
#[derive(Debug, Parser)]
#[command(
    name = "proglog",
    version,
    max_term_width = 100,
    after_help = format!("{EXAMPLE}\n\n{EXIT_CODES}\n\n{ERRORS}\n\n{MORE_HELP}")
)]
struct Cli {
    #[command(subcommand)]
    verb: Verb,
}

#[derive(Debug, Subcommand)]
enum Verb {
    Append(append::Append),
    Read(read::Read),
    Tail(tail::Tail),
    Info(info::Info),
    Dump(dump::Dump),
    Verify(verify::Verify),
    Repair(repair::Repair),
    Export(export::Export),
    Import(import::Import),
    Mirror(mirror::Mirror),
    Truncate(truncate::Truncate),
    Compact(compact::Compact),
    Redact(redact::Redact),
    Snapshot(snapshot::Snapshot),
    Upgrade(upgrade::Upgrade),
    Serve(serve::Serve),
    Token(token::NewToken),
    Completions(completions::Completions),
    Man(man::Man),
}

/// Parses the command line and runs its verb.
pub(crate) fn run() -> ExitCode {
    let verb = match parse() {
        Ok(cli) => cli.verb,
        Err(exit) => return exit,
    };
    signals::take_file_size_signal();
    let (json, done) = match &verb {
        Verb::Append(append) => (append.json, append.run()),
        Verb::Read(read) => (read.output.json, read.run()),
        Verb::Tail(tail) => (tail.output.json, tail.run()),
        Verb::Info(info) => (info.json, info.run()),
        Verb::Dump(dump) => (dump.json, dump.run()),
        Verb::Verify(verify) => (verify.json, verify.run()),
        Verb::Repair(repair) => (repair.json, repair.run()),
        Verb::Export(export) => (export.json, export.run()),
        Verb::Import(import) => (import.json, import.run()),
        Verb::Mirror(mirror) => (mirror.json, mirror.run()),
        Verb::Truncate(truncate) => (truncate.json, truncate.run()),
        Verb::Compact(compact) => (compact.json, compact.run()),
        Verb::Redact(redact) => (redact.json, redact.run()),
        Verb::Snapshot(snapshot) => (snapshot.json, snapshot.run()),
        Verb::Upgrade(upgrade) => (upgrade.json, upgrade.run()),
        Verb::Serve(serve) => (false, serve.run()),
        Verb::Token(token) => (false, token.run()),
        Verb::Completions(completions) => (false, completions.run()),
        Verb::Man(man) => (man.json, man.run()),
    };
    done.unwrap_or_else(|failure| failure.report(json))
}

/// Parses the command line. Returns an exit code if that printed a help text or an error instead.
fn parse() -> Result<Cli, ExitCode> {
    let mut command = command();
    let matches = command.try_get_matches_from_mut(env::args_os());
    matches
        .and_then(refuse_unused_nats_url)
        .and_then(|mut matches| Cli::from_arg_matches_mut(&mut matches))
        .map_err(|error| {
            let args: Vec<_> = env::args_os()
                .map(|arg| arg.to_string_lossy().into_owned())
                .collect();
            usage::report(&error, &command, &args)
        })
}

/// Refuses `--nats-url` without `--engine nats`. Otherwise records that were meant for a cluster would go to a directory.
fn refuse_unused_nats_url(matches: ArgMatches) -> Result<ArgMatches, clap::Error> {
    if let Some((_, verb)) = matches.subcommand()
        && verb.ids().any(|id| id == "nats_url")
        && verb.value_source("nats_url") == Some(ValueSource::CommandLine)
        && verb
            .try_get_raw("engine")
            .ok()
            .flatten()
            .is_some_and(|mut it| it.all(|engine| engine != "nats"))
    {
        let kind = clap::error::ErrorKind::ArgumentConflict;
        return Err(clap::Error::raw(kind, "--nats-url needs --engine nats"));
    }
    Ok(matches)
}

/// Describes the command line to clap. `--help` of a verb prints a summary that fits on a screen; `proglog help VERB`
/// and the manual page have the details.
fn command() -> Command {
    Cli::command().mut_subcommands(|verb| {
        let more = format!("see more with 'proglog help {}'", verb.get_name());
        let help = Arg::new("help")
            .short('h')
            .long("help")
            .action(ArgAction::HelpShort)
            .help(format!("Print help ({more})"))
            .long_help("Print a summary of this help")
            .help_heading(None::<&str>);
        let verb = verb.disable_help_flag(true).arg(help);
        let is_server = verb.get_name() == "serve";
        verb.mut_args(|option| {
            let name = option.get_long().unwrap_or("help");
            let variable = format!("PROGLOG_{}", name.replace('-', "_").to_uppercase());
            if name.starts_with("nats-") {
                let option = option.help_heading(nats::HEADING).hide_short_help(true);
                option.env(variable).hide_env(true)
            } else if is_server && name != "help" {
                option.env(variable).hide_env(true)
            } else {
                option
            }
        })
    })
}

/// The result of a verb: an exit code, or the reason why it failed.
type Done = Result<ExitCode, Failure>;
