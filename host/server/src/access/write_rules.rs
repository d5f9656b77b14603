//! Rules for streams by their names: which store each record's author, which backend must approve a user's write, and
//! which retention a new stream gets.

mod webhook;

use std::sync::Arc;

use proglog::Retention;

pub(crate) use self::webhook::Webhook;
use crate::access::{LogName, covers};

/// Selects the streams that record authors, those whose writes a backend must approve, and those with a default
/// retention. Pass the rules to [`Streams::with_write_rules`](crate::Streams::with_write_rules).
///
/// Authors and checks apply to JWTs and short-lived tokens. No rule applies to the log at `/`. A pattern is a stream's
/// name, or a prefix followed by `*`. `docs/security/checks.md` in the repository describes the requests that a backend gets.
#[derive(Default)]
pub struct WriteRules {
    authors: Vec<String>,
    pub(crate) checks: Vec<(String, Arc<Webhook>)>,
    retain_bytes: Vec<(String, u64)>,
    retain_seconds: Vec<(String, u64)>,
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

    /// Gives each new stream that matches the pattern the size limit and the age limit of `retention`, unless its
    /// creator sets that limit. For each limit, only the narrowest matching pattern applies.
    ///
    /// # Errors
    ///
    /// Returns a message if an argument is invalid, or if the pattern has such a limit already.
    pub fn add_default_retention(
        &mut self,
        pattern: &str,
        retention: &Retention,
    ) -> Result<(), String> {
        let seconds = retention.age_max.map(|it| it.as_secs());
        for (limits, limit) in [
            (&mut self.retain_bytes, retention.bytes_max),
            (&mut self.retain_seconds, seconds),
        ] {
            match limit {
                None => {}
                Some(0) => {
                    return Err(format!(
                        "{pattern:?} would keep nothing; give a higher limit"
                    ));
                }
                Some(_) if limits.iter().any(|it| it.0 == pattern) => {
                    return Err(format!(
                        "{pattern:?} has the same limit twice; give it once"
                    ));
                }
                Some(limit) => limits.push((parse_pattern(pattern)?, limit)),
            }
        }
        Ok(())
    }

    pub(crate) fn has_authors(&self, stream: &str) -> bool {
        (self.authors.iter()).any(|it| covers(it, LogName::Stream(stream)))
    }

    pub(crate) fn webhook(&self, stream: &str) -> Option<&Arc<Webhook>> {
        narrowest(&self.checks, stream)
    }

    /// Returns the limits in bytes and in seconds for a stream whose creator leaves them out.
    pub(crate) fn default_retention(&self, stream: &str) -> (Option<u64>, Option<u64>) {
        let default = |limits: &[_]| narrowest(limits, stream).copied();
        (default(&self.retain_bytes), default(&self.retain_seconds))
    }
}

/// Returns the rule of the narrowest pattern that covers a stream.
fn narrowest<'a, T>(rules: &'a [(String, T)], stream: &str) -> Option<&'a T> {
    let matching = (rules.iter()).filter(|it| covers(&it.0, LogName::Stream(stream)));
    let narrowest = matching.max_by_key(|it| it.0.find('*').unwrap_or(usize::MAX));
    narrowest.map(|it| &it.1)
}

/// Refuses the patterns that would silently match no stream.
fn parse_pattern(pattern: &str) -> Result<String, String> {
    let prefix = pattern.trim_suffix('*');
    match pattern.is_empty() || prefix.starts_with(['/', ' ']) || prefix.contains(['*', '{']) {
        true => Err(format!(
            "{pattern:?} is no pattern of streams; give a name, or a prefix with * at its end, such as 'lists/*'"
        )),
        false => Ok(pattern.to_owned()),
    }
}
