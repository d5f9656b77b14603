//! `proglog token`

use std::{path::PathBuf, process::ExitCode};

use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use clap::{ArgGroup, Args};
use proglog_host::{Token, Tokens};

use crate::cli::{
    failure::{Done, Failure},
    output::print_report,
};

/// Create a token for `proglog serve --tokens`
///
/// Prints the new token, and adds a line to FILE with its hash and its rights. The token itself is not stored. To
/// revoke it, delete its line: running servers read the file again within five seconds.
///
/// LOG is the name of a stream, `orders/*` for all streams whose names begin with orders/, `/` for the server's main
/// log, or `*` for all logs.
#[derive(Debug, Args)]
#[command(group = ArgGroup::new("rights").required(true).multiple(true).args(["read", "append", "admin"]), after_help = "\
Examples:
  proglog token tokens till-7 --append 'orders/*'
  proglog token tokens grafana --read '*'
  proglog token tokens ops --admin '*'
  proglog serve --dir ./log --tokens tokens")]
pub(crate) struct NewToken {
    /// Tokens file, created if missing
    file: PathBuf,
    /// Name of the token's owner, shown in error messages
    #[arg(value_parser = parse_name)]
    name: String,
    /// Allow reading this log; may be repeated
    #[arg(long, value_name = "LOG", value_parser = parse_name)]
    read: Vec<String>,
    /// Allow appending to this log; may be repeated
    #[arg(long, value_name = "LOG", value_parser = parse_name)]
    append: Vec<String>,
    /// Allow reading, appending to, creating and deleting this log; may be repeated
    #[arg(long, value_name = "LOG", value_parser = parse_name)]
    admin: Vec<String>,
}

impl NewToken {
    pub(crate) fn run(&self) -> Done {
        let mut secret = [0; 32];
        getrandom::fill(&mut secret).map_err(|error| {
            Failure::new("io", format!("could not get random numbers: {error}"))
        })?;
        let secret = URL_SAFE_NO_PAD.encode(secret);
        let token = Token {
            name: self.name.clone(),
            read: self.read.clone(),
            append: self.append.clone(),
            admin: self.admin.clone(),
            sha256: Token::hash(&secret),
        };
        Tokens::add(&self.file, &token).map_err(|error| Failure::new("invalid_argument", error))?;
        print_report(&format!("{secret}\n"))?;
        Ok(ExitCode::SUCCESS)
    }
}

/// Parses a name, which must be printable.
fn parse_name(text: &str) -> Result<String, String> {
    if text.trim().is_empty() || text.contains(char::is_control) {
        return Err("give a name without line breaks and other control characters".to_owned());
    }
    Ok(text.to_owned())
}
