//! Requests and answers of HTTP, as a client sees them.

use std::fmt;

use axum::{
    body::Body,
    http::{HeaderMap, Request},
};
use serde_json::Value;

use super::model::{Expected, NEXT};

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Call {
    pub(super) method: &'static str,
    uri: String,
    headers: Vec<(&'static str, String)>,
    body: Vec<u8>,
}

impl Call {
    pub(super) fn new(method: &'static str, uri: String) -> Self {
        Self {
            method,
            uri,
            headers: Vec::new(),
            body: Vec::new(),
        }
    }

    pub(super) fn header(mut self, name: &'static str, value: Option<impl ToString>) -> Self {
        self.headers.extend(value.map(|it| (name, it.to_string())));
        self
    }

    pub(super) fn body(self, body: String) -> Self {
        self.bytes(body.into())
    }

    pub(super) fn bytes(self, body: Vec<u8>) -> Self {
        Self { body, ..self }
    }

    pub(super) fn request(&self) -> Request<Body> {
        let mut request = Request::builder().method(self.method).uri(&self.uri);
        for (name, value) in &self.headers {
            request = request.header(*name, value);
        }
        request.body(self.body.clone().into()).unwrap()
    }
}

impl fmt::Display for Call {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.method, self.uri)?;
        for (name, value) in
            (self.headers.iter()).filter(|it| it.0 != "content-type" || it.1.contains(';'))
        {
            write!(f, " {name}:{value}")?;
        }
        let body = String::from_utf8_lossy(&self.body);
        write!(f, " {}", body.replace(char::is_control, " "))
    }
}

#[derive(Clone, Debug, Default)]
pub(super) struct Answer {
    pub(super) status: u16,
    pub(super) headers: HeaderMap,
    pub(super) body: String,
}

impl Answer {
    pub(super) fn header(&self, name: &str) -> Option<&str> {
        self.headers.get(name)?.to_str().ok()
    }

    /// Parses a header as a number. For a stream offset, returns its last component.
    pub(super) fn number(&self, name: &str) -> Option<usize> {
        offset_of(self.header(name)?)
    }

    pub(super) fn json(&self) -> Value {
        serde_json::from_str(&self.body).unwrap_or_default()
    }

    pub(super) fn kind(&self) -> String {
        self.json()["kind"].as_str().unwrap_or_default().to_owned()
    }

    pub(super) fn is_success(&self) -> bool {
        self.status < 300
    }

    pub(super) fn is_as(&self, expected: &Expected) -> bool {
        let has = |&(name, number): &(&str, u64)| match self.number(name) {
            None if name == NEXT => self.json()["next_offset"] == number,
            None if matches!(name, "sequence" | "offset") => self.json()[name] == number,
            found => found.is_some_and(|found| found as u64 == number),
        };
        expected.statuses.contains(&self.status)
            && expected.kind.is_none_or(|kind| kind == self.kind())
            && expected.numbers.iter().all(has)
    }
}

pub(super) fn offset_of(text: &str) -> Option<usize> {
    text.rsplit('_').next()?.parse().ok()
}

impl fmt::Display for Answer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.status)?;
        for (name, value) in &self.headers {
            let is_telling = |prefix| name.as_str().starts_with(prefix) && name != "stream-cursor";
            if ["stream-", "producer-", "next-"]
                .into_iter()
                .any(is_telling)
            {
                write!(f, " {name}:{}", value.to_str().unwrap_or_default())?;
            }
        }
        let body: String = self.body.replace('\n', " ").chars().take(300).collect();
        write!(f, " {body}")
    }
}
