//! Reads the parameters of a query.

use proglog::{Durability, Offset};

use super::parse_since;
use crate::{Outcome, ServerError, access::Owner, log::Start, posted::WHOLE_NUMBER};

/// More parameters than any route takes. It keeps the search for repeated ones short.
const PARAMETERS_MAX: usize = 32;

/// The query parameters that the handler has not consumed yet.
pub(super) struct Query {
    left: Vec<(String, String)>,
    known: Vec<&'static str>,
}

impl Query {
    /// Parses a query. Fails if a parameter is repeated.
    pub(super) fn parse(query: &str) -> Outcome<Self> {
        Self::of(query, |_| true)
    }

    /// Parses only the parameters in `names`. The Durable Streams protocol requires ignoring unknown parameters.
    pub(super) fn parse_only(query: &str, names: &[&str]) -> Outcome<Self> {
        Self::of(query, |name| names.contains(&name))
    }

    fn of(query: &str, is_wanted: impl Fn(&str) -> bool) -> Outcome<Self> {
        let parameters = form_urlencoded::parse(query.as_bytes());
        let mut left: Vec<(String, String)> = Vec::new();
        for (name, value) in parameters.filter(|it| is_wanted(&it.0)) {
            if left.iter().any(|(known, _)| *known == name) {
                return Err(ServerError::invalid(format!(
                    "the query has more than one `{name}`; give only one"
                )));
            }
            if left.len() == PARAMETERS_MAX {
                return Err(ServerError::invalid(format!(
                    "the query has more than {PARAMETERS_MAX} parameters; give only those of this route"
                )));
            }
            left.push((name.into_owned(), value.into_owned()));
        }
        let known = Vec::new();
        Ok(Self { left, known })
    }

    pub(super) fn take(&mut self, name: &'static str) -> Option<String> {
        self.known.push(name);
        let at = self.left.iter().position(|(known, _)| known == name)?;
        Some(self.left.swap_remove(at).1)
    }

    /// Takes a parameter and parses it. `expected` describes the valid values.
    fn parsed(
        &mut self,
        name: &'static str,
        parse: fn(&str) -> Option<u64>,
        expected: &str,
    ) -> Outcome<Option<u64>> {
        let Some(value) = self.take(name) else {
            return Ok(None);
        };
        let invalid =
            || ServerError::invalid(format!("{name}={value} is invalid; give {expected}"));
        parse(&value).map(Some).ok_or_else(invalid)
    }

    pub(super) fn number(&mut self, name: &'static str) -> Outcome<Option<u64>> {
        self.parsed(name, whole_number, WHOLE_NUMBER)
    }

    pub(super) fn offset(&mut self, name: &'static str) -> Outcome<Option<Offset>> {
        Ok(self.number(name)?.map(Offset))
    }

    pub(super) fn flag(&mut self, name: &'static str) -> Outcome<bool> {
        self.flag_or(name, false)
    }

    pub(super) fn flag_or(&mut self, name: &'static str, default: bool) -> Outcome<bool> {
        match self.take(name).as_deref() {
            None => Ok(default),
            Some("false") => Ok(false),
            Some("true") => Ok(true),
            Some(_) => Err(ServerError::invalid(format!(
                "{name} must be true or false"
            ))),
        }
    }

    /// Parses `since`: `90m` or `7d` ago, a time such as `2026-12-31T23:59:59Z`, or milliseconds since 1970.
    pub(super) fn since_ms(&mut self) -> Outcome<Option<u64>> {
        let expected = "a duration such as 1h, a time such as 2026-12-31T23:59:59Z, or milliseconds since 1970";
        self.parsed("since", parse_since, expected)
    }

    /// Returns where a read begins. At most one of `given` and the parameters `since`, `last` and `reader` may be set.
    pub(super) fn start(&mut self, given: Option<Start>, owner: &Owner) -> Outcome<Option<Start>> {
        let others = [
            self.since_ms()?.map(Start::Since),
            self.number("last")?.map(Start::Last),
            self.take("reader")
                .map(|it| Start::Reader(owner.reader(&it))),
        ];
        let mut starts = given.into_iter().chain(others.into_iter().flatten());
        match (starts.next(), starts.next()) {
            (start, None) => Ok(start),
            _ => Err(ServerError::invalid(
                "the query has more than one starting point; give only one: an offset, `since`, `last` or `reader`",
            )),
        }
    }

    pub(super) fn durability(&mut self) -> Outcome<Option<Durability>> {
        Ok(match self.take("durability").as_deref() {
            None => None,
            Some("synced") => Some(Durability::Synced),
            Some("written") => Some(Durability::Written),
            Some("buffered") => Some(Durability::Buffered),
            Some(_) => {
                return Err(ServerError::invalid(
                    "unknown durability; give `synced`, `written` or `buffered`",
                ));
            }
        })
    }

    /// Fails if the query has a parameter that the handler did not take.
    pub(super) fn end(self) -> Outcome<()> {
        match self.left.first() {
            None => Ok(()),
            Some((name, _)) => Err(ServerError::invalid(format!(
                "unknown query parameter `{name}`, expected `{}`",
                self.known.join("`, `")
            ))),
        }
    }
}

/// Parses decimal digits. Rust's parser would also accept a plus sign.
pub(super) fn whole_number(text: &str) -> Option<u64> {
    text.parse().ok().filter(|_| !text.starts_with('+'))
}
