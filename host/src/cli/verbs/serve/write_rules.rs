//! The options of `proglog serve` for streams that users share.

use std::path::PathBuf;

use clap::Args;
use proglog_server::WriteRules;

#[derive(Debug, Args)]
#[command(next_help_heading = "Authors and checks")]
pub(super) struct WriteRuleArgs {
    /// Write the user's name into each record of these streams, such as 'lists/*'; may be repeated
    ///
    /// All readers of such a stream see the names. Records of a token of --tokens have no user.
    #[arg(long, value_name = "PATTERN", value_delimiter = ',')]
    authors: Vec<String>,
    /// Ask the backend at this URL before a user writes to these streams; may be repeated
    ///
    /// For example 'lists/*=http://127.0.0.1:3000/check'. Of several patterns that match, the narrowest counts. Without a
    /// verdict in 5 seconds, the user gets status 503. The tokens of --tokens are not checked.
    #[arg(
        long,
        value_name = "PATTERN=URL",
        value_delimiter = ',',
        requires = "check_secret_file"
    )]
    check: Vec<String>,
    /// Sign the requests of --check with the secret in this file, as Standard Webhooks does
    ///
    /// Make it with `openssl rand -base64 32`. With several lines, each request has several signatures.
    /// PROGLOG_CHECK_SECRET takes the secret itself.
    #[arg(long, value_name = "FILE", requires = "check")]
    check_secret_file: Option<PathBuf>,
}

impl WriteRuleArgs {
    pub(super) fn open(&self, has_tokens: bool) -> Result<WriteRules, String> {
        if !has_tokens && self.authors.len() + self.check.len() > 0 {
            return Err("--authors and --check need users; give --tokens or --jwks".to_owned());
        }
        let mut rules = WriteRules::default();
        for pattern in &self.authors {
            rules.add_authors(pattern)?;
        }
        let Some(file) = &self.check_secret_file else {
            return Ok(rules);
        };
        let secrets = proglog_engine::secret::read(file)
            .map_err(|error| format!("could not read the secret in {}: {error}", file.display()))?;
        for check in &self.check {
            let (pattern, url) = check.split_once('=').ok_or(
                "--check is invalid; give PATTERN=URL, such as 'lists/*=http://127.0.0.1:3000/check'",
            )?;
            rules.add_check(pattern, url, &String::from_utf8_lossy(&secrets))?;
        }
        Ok(rules)
    }
}
