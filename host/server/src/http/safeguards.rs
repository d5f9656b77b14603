//! Refuses a change that asks for a dry run, because its route would carry it out.

use std::mem;

use axum::http::request::Parts;
use proglog_engine::wire::without_bom;
use serde_json::{Map, Value};

use super::{
    call::Call,
    upload::{SMALL_BYTES, Upload},
};
use crate::{Outcome, ServerError, limits::budget::BUDGET};

const SPELLINGS: [&str; 3] = ["dry_run", "dry-run", "dryRun"];
/// How clients write that an option is off or not set. An empty value is not among them: URL libraries turn `?dry_run` into `?dry_run=`.
const OFF: [&str; 9] = [
    "false",
    "f",
    "0",
    "no",
    "n",
    "off",
    "null",
    "none",
    "undefined",
];

#[inline]
pub(super) fn refuse_dry_run(head: &Parts) -> Outcome<()> {
    match head.uri.query() {
        Some(query) if !head.method.is_safe() && has_dry_run(query.as_bytes()) => Err(refusal()),
        _ => Ok(()),
    }
}

/// Consumes the body of a request whose route needs none. Ignores a large body.
pub(super) async fn refuse_dry_run_in_body(call: &mut Call) -> Outcome<()> {
    let upload = Upload {
        bytes_max: SMALL_BYTES,
        advice: "",
        pool: &BUDGET.bodies,
    };
    let body = match upload.receive(&call.head, mem::take(&mut call.body)).await {
        Err(error) if matches!(error.status_and_kind().0, 413 | 415) => return Ok(()),
        body => body?,
    };
    let is_dry_run = match serde_json::from_slice::<Map<String, Value>>(without_bom(&body.0)) {
        Ok(object) => object.iter().any(|(name, value)| match value {
            Value::String(text) => !text.is_empty() && asks_for_dry_run(name, text),
            other => asks_for_dry_run(name, &other.to_string()),
        }),
        Err(_) if body.0.iter().any(|it| b"{\"".contains(it)) => mentions_dry_run(&body.0),
        Err(_) => has_dry_run(body.0.trim_ascii()),
    };
    if is_dry_run { Err(refusal()) } else { Ok(()) }
}

fn has_dry_run(form: &[u8]) -> bool {
    form_urlencoded::parse(form).any(|(name, value)| asks_for_dry_run(&name, &value))
}

/// Searches the words of a multipart form, or of JSON with a mistake, such as quotes that a shell has removed.
fn mentions_dry_run(body: &[u8]) -> bool {
    let text = String::from_utf8_lossy(body);
    let words = text.split(|it: char| !it.is_alphanumeric() && !"_-".contains(it));
    let words = words.filter(|it| !it.is_empty());
    (words.clone().zip(words.skip(1).chain([""])))
        .any(|(name, value)| asks_for_dry_run(name, value))
}

fn asks_for_dry_run(name: &str, value: &str) -> bool {
    SPELLINGS.contains(&name) && !OFF.iter().any(|it| value.eq_ignore_ascii_case(it))
}

fn refusal() -> ServerError {
    ServerError::invalid(
        "`dry_run` works only in the body of PATCH /v1/settings/NAME; nothing was changed",
    )
}
