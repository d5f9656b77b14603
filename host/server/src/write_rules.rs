//! Rules for writes by users: which streams store each record's author, and which backend must approve a write.

mod webhook;

use std::sync::Arc;

pub(crate) use self::webhook::Webhook;
use crate::access::{LogName, covers};

/// Selects the streams that record authors, and those whose writes a backend must approve. Pass the rules to
/// [`Streams::with_write_rules`](crate::Streams::with_write_rules).
///
/// They apply to JWTs and short-lived tokens, and never to the log at `/`. A pattern is a stream's name, or a prefix
/// followed by `*`. `docs/checks.md` in the repository describes the requests that a backend gets.
///
/// # Example
///
/// ```
/// # mod proglog_host { pub use proglog_server::*; }
/// # let secrets = "whsec_c2hvcHBpbmcgbGlzdHMgbmVlZCBzZWNyZXRz";
/// let mut rules = proglog_host::WriteRules::default();
/// rules.add_authors("lists/*")?;
/// rules.add_check("lists/*", "http://127.0.0.1:3000/check", secrets)?;
/// # Ok::<(), String>(())
/// ```
#[derive(Default)]
pub struct WriteRules {
    authors: Vec<String>,
    pub(crate) checks: Vec<(String, Arc<Webhook>)>,
}

impl WriteRules {
    /// Writes the user's name into each record that a user adds to these streams.
    ///
    /// # Errors
    ///
    /// Returns a message if the pattern is invalid.
    pub fn add_authors(&mut self, pattern: &str) -> Result<(), String> {
        self.authors.push(parse_pattern(pattern)?);
        Ok(())
    }

    /// Asks the backend at `url` before a user writes to a matching stream. Only the narrowest matching pattern
    /// applies. `secrets` has one secret per line. Each signs every request, following
    /// [Standard Webhooks](https://www.standardwebhooks.com).
    ///
    /// # Errors
    ///
    /// Returns a message if an argument is invalid, or if the pattern has a check already.
    pub fn add_check(&mut self, pattern: &str, url: &str, secrets: &str) -> Result<(), String> {
        if self.checks.iter().any(|it| it.0 == pattern) {
            return Err(format!("{pattern:?} has two checks; give it one URL"));
        }
        let webhook = Arc::new(Webhook::new(url, secrets)?);
        self.checks.push((parse_pattern(pattern)?, webhook));
        Ok(())
    }

    pub(crate) fn has_authors(&self, stream: &str) -> bool {
        (self.authors.iter()).any(|it| covers(it, LogName::Stream(stream)))
    }

    pub(crate) fn webhook(&self, stream: &str) -> Option<&Arc<Webhook>> {
        let matching = (self.checks.iter()).filter(|it| covers(&it.0, LogName::Stream(stream)));
        let narrowest = matching.max_by_key(|it| it.0.find('*').unwrap_or(usize::MAX));
        narrowest.map(|it| &it.1)
    }
}

/// Refuses the patterns that would silently match no stream.
fn parse_pattern(pattern: &str) -> Result<String, String> {
    let prefix = pattern.strip_suffix('*').unwrap_or(pattern);
    match pattern.is_empty() || prefix.starts_with(['/', ' ']) || prefix.contains(['*', '{']) {
        true => Err(format!(
            "{pattern:?} is no pattern of streams; give a name, or a prefix with * at its end, such as 'lists/*'"
        )),
        false => Ok(pattern.to_owned()),
    }
}
