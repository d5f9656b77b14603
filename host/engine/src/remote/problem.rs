//! Converts an unsuccessful HTTP response to an [`Error`].

use std::time::{Duration, SystemTime};

use proglog::Offset;
use proglog_abi::Conflict;
use serde::Deserialize;
use ureq::http::{HeaderName, StatusCode, header, response::Parts};

use crate::{Error, ErrorKind, wire::kind_name};

/// The kinds that the server reports for errors of a log.
const KINDS: [ErrorKind; 15] = [
    ErrorKind::InvalidArgument,
    ErrorKind::OffsetOutOfRange,
    ErrorKind::Corrupt,
    ErrorKind::Gap,
    ErrorKind::Poisoned,
    ErrorKind::Locked,
    ErrorKind::Closed,
    ErrorKind::TooLarge,
    ErrorKind::Conflict,
    ErrorKind::SequenceConflict,
    ErrorKind::Io,
    ErrorKind::Trapped,
    ErrorKind::Unavailable,
    ErrorKind::Full,
    ErrorKind::Unsupported,
];
/// The maximum number of characters that an error message quotes from a response.
const QUOTED_CHARS_MAX: usize = 1000;
/// Shorter secrets are not masked in messages, because they would match ordinary words.
const SECRET_BYTES_MIN: usize = 8;

/// The JSON body of a proglog server's error response.
#[derive(Deserialize)]
struct ErrorBody {
    error: String,
    kind: String,
    expected_next_offset: Option<Offset>,
    next_offset: Option<Offset>,
    last_sequence: Option<u64>,
    last_offset: Option<Offset>,
}

impl ErrorBody {
    fn conflict(&self) -> Option<Conflict> {
        match (self.expected_next_offset, self.last_sequence) {
            (Some(expected), _) => Some(Conflict::Offset {
                expected,
                next_offset: self.next_offset?,
            }),
            (_, last_sequence) => Some(Conflict::Sequence {
                last_sequence: last_sequence?,
                last_offset: self.last_offset?,
            }),
        }
    }
}

/// Builds the error for a response. `secret` is the request's credential, which is masked in the message.
pub(super) fn problem(server: &str, head: &Parts, body: &[u8], secret: Option<&str>) -> Error {
    let status = head.status;
    let body: Option<ErrorBody> = serde_json::from_slice(body).ok();
    let quote = |text: &str| -> String {
        let secret = secret.filter(|it| it.len() >= SECRET_BYTES_MIN);
        let text = secret.map_or(text.to_owned(), |it| text.replace(it, "…"));
        text.chars().take(QUOTED_CHARS_MAX).collect()
    };
    let server_kind = body.as_ref().map(|it| quote(&it.kind));
    let known = (KINDS.into_iter()).find(|&it| Some(kind_name(it)) == server_kind.as_deref());
    let kind = known.unwrap_or(match status {
        StatusCode::NOT_FOUND => ErrorKind::NotFound,
        status if status.is_server_error() => ErrorKind::Io,
        _ => ErrorKind::Refused,
    });
    let mut message = match (status, &body) {
        (StatusCode::UNAUTHORIZED, Some(body))
            if secret.is_some() && body.kind != "unauthorized" =>
        {
            let why = quote(&body.error);
            format!("{why}; the command line reads the token from PROGLOG_TOKEN")
        }
        (StatusCode::UNAUTHORIZED, Some(body)) if secret.is_some() => {
            let why = quote(&body.error);
            format!("the token from PROGLOG_TOKEN or the URL was refused: {why}")
        }
        (StatusCode::UNAUTHORIZED, Some(_)) => {
            "the server requires a valid token; the command line reads it from PROGLOG_TOKEN".into()
        }
        (_, Some(body)) => quote(&body.error),
        (_, None) => format!(
            "{server} answered {}; {}",
            name(status),
            quote(&advice(head))
        ),
    };
    let retry_after = text(head, &header::RETRY_AFTER).and_then(retry_after);
    if let Some(wait) = retry_after {
        message += &format!("; the server asks to wait {} s", wait.as_secs());
    }
    Error::new(kind, message)
        .with_conflict(body.as_ref().and_then(ErrorBody::conflict))
        .with_refusal(is_refusal(status, server_kind.as_deref()))
        .with_answer(status.as_u16(), server_kind, retry_after)
}

/// Returns whether an answer guarantees that nothing was changed.
fn is_refusal(status: StatusCode, server_kind: Option<&str>) -> bool {
    match (status.as_u16(), server_kind) {
        (300..=499 | 501 | 505 | 511, _) => true,
        (503, Some("busy" | "stopping" | "locked" | "closed")) => true,
        // Exclude `full`, because NATS may already have stored part of the request.
        (507, Some(kind)) => kind != "full",
        // A proxy's 502, 503 or 504 guarantees nothing either: the proxy may have forwarded the request.
        _ => false,
    }
}

/// Returns what to do about an answer that is not from a proglog server.
fn advice(head: &Parts) -> String {
    let advice = match (head.status.as_u16(), text(head, &header::LOCATION)) {
        (300..=399, Some(location)) => {
            // Strip the query, which may contain a token.
            let location = location.split(['?', '#']).next().unwrap_or_default();
            let (scheme, rest) = location.split_at(location.find("//").map_or(0, |at| at + 2));
            let login = rest.split('/').next().and_then(|it| it.rfind('@'));
            let rest = &rest[login.map_or(0, |at| at + 1)..];
            return format!(
                "it redirects to {scheme}{rest}, and redirects are not followed; give the log's new URL"
            );
        }
        (401, _) => "give a token in PROGLOG_TOKEN, or a login in the URL",
        (407, _) => "give the proxy's login in its variable, as in http://USER:PASSWORD@HOST:PORT",
        (413, _) => "raise the limit on request bodies in the proxy before the server",
        (408 | 429 | 502..=504, _) => {
            "a proxy could not pass the request on, or got no answer; try again later"
        }
        _ => "give the URL of a proglog server",
    };
    advice.to_owned()
}

fn name(status: StatusCode) -> String {
    match status.canonical_reason() {
        Some(_) => status.to_string(),
        None => status.as_str().to_owned(),
    }
}

fn text<'a>(head: &'a Parts, name: &HeaderName) -> Option<&'a str> {
    head.headers.get(name)?.to_str().ok()
}

/// Parses `Retry-After`: seconds, or a date.
fn retry_after(text: &str) -> Option<Duration> {
    text.parse().map(Duration::from_secs).ok().or_else(|| {
        let date = httpdate::parse_http_date(text).ok()?;
        Some(date.duration_since(SystemTime::now()).unwrap_or_default())
    })
}
