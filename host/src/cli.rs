//! The command line. Each verb (`append`, `read` and so on) has its own file in `verbs/`.
//!
//! A module imports only from later groups in this list: `verbs`; `target`, `input`, `exchange`; `options`; `output`;
//! `usage`, `read_ahead`, `signals`, `skip_damaged`; `failure`, `offsets`; `stderr`, `text`, `url`, `arguments`;
//! `secrets`; `variables`; `cluster`.

mod arguments;
mod cluster;
mod exchange;
mod failure;
mod input;
mod offsets;
mod options;
mod output;
mod read_ahead;
mod secrets;
mod signals;
mod skip_damaged;
mod stderr;
pub(crate) mod system;
mod target;
mod text;
mod url;
mod usage;
mod variables;
mod verbs;

use std::{env, path::PathBuf, process::ExitCode};

use clap::{
    Arg, ArgAction, ArgMatches, Command, CommandFactory, FromArgMatches, Parser,
    parser::ValueSource,
};

use self::{
    cluster::Cluster,
    usage::{ERRORS, EXAMPLE, EXIT_CODES},
    verbs::Verb,
};

const MORE_HELP: &str = "`proglog help COMMAND` describes a command in detail.";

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

/// Parses the command line and runs its verb.
pub(crate) fn run() -> ExitCode {
    let verb = match parse() {
        Ok(cli) => cli.verb,
        Err(exit) => return exit,
    };
    signals::take_file_size_signal();
    proglog_server::journal::report_waits_to(output::note);
    let exit = verb.run(command);
    stderr::flush();
    exit
}

/// Runs a valid command line in this process, for `make fuzz`.
#[cfg(fuzzing)]
pub(crate) fn run_arguments(arguments: &[&str]) -> ExitCode {
    thread_local!(static COMMAND: std::cell::RefCell<Command> = command().no_binary_name(true).into());
    let matches = COMMAND.with_borrow_mut(|it| it.try_get_matches_from_mut(arguments));
    let cli = matches.and_then(|mut it| Cli::from_arg_matches_mut(&mut it));
    cli.unwrap().verb.run(command)
}

/// Parses the command line. After printing help or an error, returns the exit code instead.
fn parse() -> Result<Cli, ExitCode> {
    let (mut command, args) = (command(), variables::arguments());
    if variables::is_server() {
        command = prepare_server(command, &args);
    }
    let matches = command.try_get_matches_from_mut(arguments::prepared(&command));
    matches
        .and_then(refuse_unused_url)
        .and_then(refuse_url_as_path)
        .inspect(|it| note_unused_engine(it, &args))
        .and_then(|mut matches| Cli::from_arg_matches_mut(&mut matches))
        .map_err(|error| usage::report(&error, &command, &args))
}

/// Sets up the log format, warnings and help of `serve`. Runs before parsing, which may print an error or the help.
fn prepare_server(command: Command, args: &[String]) -> Command {
    let format = variables::typed("log-format").or(env::var("PROGLOG_LOG_FORMAT").ok());
    if format.is_some_and(|it| it == "json") {
        stderr::use_json();
    }
    command.mut_subcommand("serve", |serve| {
        for (name, meant) in variables::unknown(&serve) {
            if let Some(meant) = meant {
                output::note(&format!(
                    "{name} is not a variable of the server, and has no effect; did you mean {meant}?"
                ));
            }
        }
        match args.iter().any(|it| it == "-h") {
            true => usage::with_everyday_options(serve),
            false => serve,
        }
    })
}

/// Refuses `--nats-url` without `--engine nats`, and likewise for PostgreSQL. Otherwise records that were meant for a
/// cluster would go to a directory.
fn refuse_unused_url(matches: ArgMatches) -> Result<ArgMatches, clap::Error> {
    for name in Cluster::ALL.map(Cluster::name) {
        let option = format!("{name}_url");
        if let Some((_, verb)) = matches.subcommand()
            && verb.ids().any(|id| *id == option)
            && verb.value_source(&option) == Some(ValueSource::CommandLine)
            && verb
                .try_get_raw("engine")
                .ok()
                .flatten()
                .is_some_and(|mut it| it.all(|engine| engine != name))
        {
            let kind = clap::error::ErrorKind::ArgumentConflict;
            return Err(clap::Error::raw(
                kind,
                format!("--{name}-url needs --engine {name}"),
            ));
        }
    }
    Ok(matches)
}

/// Refuses a URL in any argument that would take it for a path, such as `s3://bucket/today`, unless that path exists.
fn refuse_url_as_path(matches: ArgMatches) -> Result<ArgMatches, clap::Error> {
    let Some((name, verb)) = matches.subcommand() else {
        return Ok(matches);
    };
    for id in verb.ids() {
        let paths = verb.try_get_many::<PathBuf>(id.as_str());
        for path in paths.into_iter().flatten().flatten() {
            let text = path.to_string_lossy();
            let takes_url = id == "dir" && name != "man" || id == "file" && name == "token";
            // Omit the URL from the message, because it may contain a password.
            let message = match takes_url {
                _ if !text.contains("://") || path.exists() => continue,
                true if url::url_in(path).is_some() || Cluster::of_url(&text).is_some() => continue,
                true => "the URL's scheme is unknown; give http, https, postgres or nats",
                false => {
                    "a URL cannot stand for a file or for a copy's directory; give a local path"
                }
            };
            return Err(clap::Error::raw(
                clap::error::ErrorKind::ValueValidation,
                message,
            ));
        }
    }
    Ok(matches)
}

/// Warns if a verb uses a directory, although the server's variable selects a cluster.
fn note_unused_engine(matches: &ArgMatches, args: &[String]) {
    let engine = env::var("PROGLOG_ENGINE").unwrap_or_default();
    if let Some((_, verb)) = matches.subcommand()
        && Cluster::ALL.iter().any(|it| it.name() == engine)
        && verb.ids().any(|id| id == "engine")
        && verb.value_source("engine") == Some(ValueSource::DefaultValue)
        && !args.iter().any(|it| it.contains("://"))
    {
        output::note(&format!(
            "only `proglog serve` reads PROGLOG_ENGINE, so this command uses a directory; give --engine {engine}"
        ));
    }
}

/// Builds the clap definition of the command line. `--help` of a verb prints a summary that fits on a screen;
/// `proglog help VERB` and the manual page have the details.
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
            // Make clap report `-1` as an invalid value, not as an unknown option.
            let value_name = option.get_value_names().and_then(<[_]>::first);
            let option = match value_name.map(|name| name.as_str()) {
                Some("N" | "MS" | "OFFSET" | "BASE") => option.allow_negative_numbers(true),
                Some("BYTES" | "DURATION") => option.allow_hyphen_values(true),
                // Clap would quote a pasted PEM key as an unknown option.
                _ if matches!(option.get_long(), Some("tls-key" | "nats-key")) => {
                    option.allow_hyphen_values(true)
                }
                _ => option,
            };
            let name = option.get_long().unwrap_or("help");
            let (variable, cluster) = (variables::variable_of(name), Cluster::of_option(name));
            let is_read = (cluster.is_some() || is_server && name != "help")
                && !variables::counts_as_unset(name);
            let option = match cluster {
                Some(cluster) => option.help_heading(cluster.heading()).hide_short_help(true),
                None => option,
            };
            match is_read {
                true => option.env(variable).hide_env(true),
                false => option,
            }
        })
    })
}
