//! Reads the parameters of a query.

use super::{parse_since, problem::Problem};
use crate::posted::WHOLE_NUMBER;

/// The parameters of a query that were not taken yet.
pub(super) struct Query {
    left: Vec<(String, String)>,
    known: Vec<&'static str>,
}

impl Query {
    /// Refuses repeated parameters.
    pub(super) fn parse(query: Option<String>) -> Result<Self, Problem> {
        let query = query.unwrap_or_default();
        let mut left: Vec<(String, String)> = Vec::new();
        for (name, value) in form_urlencoded::parse(query.as_bytes()).into_owned() {
            if left.iter().any(|(known, _)| *known == name) {
                return Err(Problem::bad_request(format!(
                    "the query has more than one `{name}`; give only one"
                )));
            }
            left.push((name, value));
        }
        let known = Vec::new();
        Ok(Self { left, known })
    }

    pub(super) fn take(&mut self, name: &'static str) -> Option<String> {
        self.known.push(name);
        let at = self.left.iter().position(|(known, _)| known == name)?;
        Some(self.left.swap_remove(at).1)
    }

    pub(super) fn number(&mut self, name: &'static str) -> Result<Option<u64>, Problem> {
        let Some(value) = self.take(name) else {
            return Ok(None);
        };
        // Rust's parser would also accept a plus sign.
        let is_digits = value.bytes().all(|byte| byte.is_ascii_digit());
        match value.parse() {
            Ok(number) if is_digits => Ok(Some(number)),
            _ => Err(Problem::bad_request(format!(
                "{name}={value} is invalid; give {WHOLE_NUMBER}"
            ))),
        }
    }

    pub(super) fn flag(&mut self, name: &'static str) -> Result<bool, Problem> {
        match self.take(name).as_deref() {
            None | Some("false") => Ok(false),
            Some("true") => Ok(true),
            Some(_) => Err(Problem::bad_request(format!("{name} is true or false"))),
        }
    }

    /// Refuses parameters that were not taken.
    pub(super) fn end(self) -> Result<(), Problem> {
        match self.left.first() {
            None => Ok(()),
            Some((name, _)) => Err(Problem::bad_request(format!(
                "unknown query parameter `{name}`, expected `{}`",
                self.known.join("`, `")
            ))),
        }
    }
}

/// Parses a time: `90m` or `7d` ago, a time such as `2026-12-31T23:59:59Z`, or milliseconds since 1970.
pub(super) fn since_ms(text: &str) -> Result<u64, Problem> {
    parse_since(text).ok_or_else(|| {
        Problem::bad_request(format!(
            "since={text} is invalid; give a duration such as 1h, a time such as 2026-12-31T23:59:59Z, or milliseconds \
             since 1970"
        ))
    })
}
