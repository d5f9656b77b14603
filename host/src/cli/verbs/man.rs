//! `proglog man`

use std::{
    io::{self, Write},
    path::{Path, PathBuf},
    process::ExitCode,
};

use clap::{Args, Command};
use clap_mangen::{
    Man as Page,
    roff::{Roff, bold, roman},
};
use proglog::storage::FsBackend;
use serde_json::json;

use crate::cli::{
    failure::{Done, Failure},
    output::files::unfinished_file,
    text::count,
    usage::{ERRORS, EXAMPLE, EXIT_CODES},
};

/// Print a manual page, or write all of them into a directory
///
/// The pages are in roff format, which man(1) reads.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  proglog man | man -l -
  proglog man append | man -l -
  proglog man --dir ~/.local/share/man/man1 && man proglog-append")]
pub(crate) struct Man {
    /// Command whose manual page to print [default: proglog itself]
    command: Option<String>,
    /// Write all pages into this directory, created if missing
    ///
    /// The files are proglog.1, proglog-append.1 and so on. Existing files with these names are replaced.
    #[arg(long, conflicts_with = "command")]
    dir: Option<PathBuf>,
    /// With --dir, print the names of the files as JSON
    ///
    /// The format is {"pages":["proglog.1","proglog-append.1",…]}.
    #[arg(long, requires = "dir")]
    pub(crate) json: bool,
}

impl Man {
    pub(crate) fn run(&self, command: Command) -> Done {
        // Clap's own `help` command has no options, and gets no page.
        let mut whole = command.disable_help_subcommand(true);
        whole.build();
        match (&self.dir, &self.command) {
            (Some(dir), _) => self.write_all(&whole, dir)?,
            (None, Some(name)) => {
                let verb = whole.find_subcommand(name).ok_or_else(|| {
                    Failure::usage(format!(
                        "there is no command {name}; `proglog --help` lists all commands"
                    ))
                })?;
                io::stdout().write_all(&page(verb)?)?;
            }
            (None, None) => io::stdout().write_all(&page(&whole)?)?,
        }
        Ok(ExitCode::SUCCESS)
    }

    fn write_all(&self, whole: &Command, dir: &Path) -> Result<(), Failure> {
        FsBackend::create_directories(dir)
            .map_err(|error| Failure::io("create directory", dir, &error))?;
        let mut names = Vec::new();
        for command in [whole].into_iter().chain(whole.get_subcommands()) {
            let name = Page::new(command.clone()).get_filename();
            let path = dir.join(&name);
            let write = |page: Vec<u8>| {
                let mut file = unfinished_file(&path)?;
                file.as_file_mut().write_all(&page)?;
                file.persist(&path).map_err(|it| it.error)
            };
            write(page(command)?).map_err(|error| Failure::io("write", &path, &error))?;
            names.push(name);
        }
        let mut out = io::stdout();
        if self.json {
            writeln!(out, "{}", json!({ "pages": names }))?;
        } else {
            let pages = count(names.len() as u64, "page");
            writeln!(out, "wrote {pages} to {}", dir.display())?;
        }
        Ok(())
    }
}

/// Renders the manual page of a command.
fn page(command: &Command) -> io::Result<Vec<u8>> {
    let is_whole = command.has_subcommands();
    let mut out = Vec::new();
    let program = concat!("proglog ", env!("CARGO_PKG_VERSION"));
    let page = Page::new(command.clone()).source(program).manual("proglog");
    page.render_title(&mut out)?;
    page.render_name_section(&mut out)?;
    page.render_synopsis_section(&mut out)?;
    page.render_description_section(&mut out)?;
    page.render_options_section(&mut out)?;
    let examples = if is_whole {
        page.render_subcommands_section(&mut out)?;
        EXAMPLE.to_owned()
    } else {
        let help = command.get_after_help();
        help.map(ToString::to_string).unwrap_or_default()
    };
    let mut roff = Roff::new();
    exit_status(&mut roff);
    if is_whole {
        roff.control("SH", ["ERRORS"]);
        roff.text([roman(ERRORS)]);
    }
    roff.control("SH", ["EXAMPLES"]);
    roff.control("nf", []);
    // Skip the "Examples:" line, because the section already has a heading.
    for line in examples.lines().skip(1) {
        roff.text([roman(line.trim_prefix("  "))]);
    }
    roff.control("fi", []);
    if !is_whole {
        roff.control("SH", ["SEE ALSO"]);
        roff.text([bold("proglog"), roman("(1)")]);
    }
    roff.to_writer(&mut out)?;
    Ok(out)
}

/// Writes the section with the table of exit codes.
fn exit_status(roff: &mut Roff) {
    roff.control("SH", ["EXIT STATUS"]);
    let rows = EXIT_CODES.lines().skip(1);
    for (code, meaning) in rows.filter_map(|row| row.trim_start().split_once("  ")) {
        roff.control("TP", []);
        roff.text([bold(code)]);
        roff.text([roman(meaning)]);
    }
}
