//! `proglog token`

use std::{collections::BTreeSet, path::PathBuf, process::ExitCode, time::Duration};

use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use clap::{ArgGroup, Args};
use proglog_engine::remote::short_lived_token;
use proglog_server::{Rights, Token, Tokens};
use serde_json::json;

use crate::cli::{
    failure::{Done, Failure},
    options::parse_duration,
    output::{note, print_report},
    target::remote::remote_access,
};

/// Create a token for `proglog serve --tokens`
///
/// Prints the new token, and adds a line to FILE with its hash and its rights. The token itself is not stored. It
/// works at once. To revoke it, delete its line: running servers read the file again within five seconds.
/// A server also takes the lines of FILE from the variable PROGLOG_TOKENS.
///
/// With --expires, give a server's URL in place of FILE. That server signs a short-lived token for the holder of the token
/// in PROGLOG_TOKEN. The new token cannot have more rights than that one, and ends with it.
///
/// LOG is the name of a stream, `orders/*` for all streams whose names begin with orders/, `/` for the server's main
/// log, or `*` for all logs. A `*` works only at the end, and `orders/*` does not include `orders`.
#[derive(Debug, Args)]
#[command(group = ArgGroup::new("rights").required(true).multiple(true).args(["read", "append", "create", "summarize", "admin"]), after_help = "\
Examples:
  proglog token tokens till-7 --append 'orders/*'
  proglog token tokens grafana --read '*'
  proglog token tokens ops --admin '*'
  proglog serve --dir ./log --tokens tokens
  proglog token http://localhost:8080 alice --expires 10m --read 'user/alice/*'")]
pub(crate) struct NewToken {
    /// Tokens file, created if missing; with --expires, the server's URL
    file: PathBuf,
    /// Name of the token's owner, shown in error messages; with --expires, its user, if it has one
    #[arg(value_parser = parse_name, required_unless_present = "expires")]
    name: Option<String>,
    /// Make a short-lived token that lasts this long, at most 30d
    #[arg(long, value_name = "DURATION", value_parser = parse_life)]
    expires: Option<Duration>,
    /// Add a second token of this name to FILE, to rotate the first
    ///
    /// Both work, with the same limits and users, until you delete the old line. Its short-lived tokens end with it.
    #[arg(long, conflicts_with = "expires")]
    another: bool,
    /// Allow reading this log; may be repeated
    #[arg(long, value_name = "LOG", value_parser = parse_name)]
    read: Vec<String>,
    /// Allow appending to this log; may be repeated
    #[arg(long, value_name = "LOG", value_parser = parse_name)]
    append: Vec<String>,
    /// Allow creating this stream; may be repeated
    #[arg(long, value_name = "LOG", value_parser = parse_name)]
    create: Vec<String>,
    /// Allow storing this stream's summary, which removes its history; may be repeated
    #[arg(long, value_name = "LOG", value_parser = parse_name)]
    summarize: Vec<String>,
    /// Allow reading, appending to, creating, summarizing and deleting this log; may be repeated
    #[arg(long, value_name = "LOG", value_parser = parse_name)]
    admin: Vec<String>,
}

impl NewToken {
    pub(crate) fn run(&self) -> Done {
        let url = self.file.to_str().filter(|it| it.contains("://"));
        let token = match (url, self.expires) {
            (None, None) => self.add_to_file()?,
            (Some(url), Some(life)) => self.ask_server(url, life)?,
            (Some(_), None) => {
                return Err(Failure::usage(
                    "a server makes only short-lived tokens; give --expires, or the path of its tokens file",
                ));
            }
            (None, Some(_)) => {
                return Err(Failure::usage(
                    "a running server signs the tokens that expire; give its URL in place of the file, and your own \
                     token in PROGLOG_TOKEN",
                ));
            }
        };
        let rights = [
            &self.read,
            &self.append,
            &self.create,
            &self.summarize,
            &self.admin,
        ];
        for log in BTreeSet::from_iter(rights.into_iter().flatten()) {
            if let Some(doubt) = doubt_about(log) {
                note(&format!("{log} is taken literally: {doubt}"));
            }
        }
        print_report(&format!("{token}\n"))?;
        Ok(ExitCode::SUCCESS)
    }

    fn ask_server(&self, url: &str, life: Duration) -> Result<String, Failure> {
        let request = json!({
            "user": self.name,
            "ttl_seconds": life.as_secs(),
            "read": self.read,
            "append": self.append,
            "create": self.create,
            "summarize": self.summarize,
            "admin": self.admin,
        });
        short_lived_token(url, &remote_access()?, &request).map_err(Failure::of_options)
    }

    fn add_to_file(&self) -> Result<String, Failure> {
        let mut secret = [0; 32];
        getrandom::fill(&mut secret).map_err(|error| {
            Failure::new("io", format!("could not get random numbers: {error}"))
        })?;
        let secret = URL_SAFE_NO_PAD.encode(secret);
        let token = Token {
            name: self.name.clone().unwrap_or_default(),
            read: self.read.clone(),
            append: self.append.clone(),
            admin: self.admin.clone(),
            sha256: Token::hash(&secret),
        };
        let mut further = Rights::default();
        further.create.clone_from(&self.create);
        further.summarize.clone_from(&self.summarize);
        Tokens::add(&self.file, &token, &further, self.another)
            .map_err(|error| Failure::new("invalid_argument", error))?;
        Ok(secret)
    }
}

/// Returns a hint if `log`, the pattern given to `--read` or a similar option, looks like a mistake.
fn doubt_about(log: &str) -> Option<&'static str> {
    if log.contains("://") || (log.starts_with('/') && log != "/") {
        Some("give the stream's name, which is the part of its URL after /v1/stream/")
    } else if log.contains('{') && log.contains('}') {
        Some("claims in braces work only in the --jwt-… rules of `proglog serve`")
    } else if log.trim_suffix('*').contains('*') {
        Some("`*` works only at the end")
    } else {
        None
    }
}

fn parse_life(text: &str) -> Result<Duration, String> {
    let life = Some(parse_duration(text)?).filter(|it| (1..=30 * 86_400).contains(&it.as_secs()));
    life.ok_or_else(|| "give 1s to 30d".to_owned())
}

/// Parses a name, which must be printable.
fn parse_name(text: &str) -> Result<String, String> {
    if text.trim().is_empty() || text.contains(char::is_control) {
        return Err("give a name without line breaks and other control characters".to_owned());
    }
    Ok(text.to_owned())
}
