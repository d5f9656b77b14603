//! Refuses a change if its route would ignore the request's `dry_run` or `If-Match`.

use std::mem;

use axum::{
    body::HttpBody,
    http::{Method, header, request::Parts},
};
use serde_json::{Map, Value};

use super::{call::Call, headers::rare, upload::discard, without_bom};
use crate::{Outcome, ServerError};

const DRY_RUN_SPELLINGS: [&str; 3] = ["dry_run", "dry-run", "dryRun"];

/// Returns whether the request needs [`check`]. `takes_if_match` says whether its route evaluates that header.
#[inline]
pub(super) fn need_check(call: &Call, takes_if_match: bool) -> bool {
    let head = &call.head;
    has_unused_body(call)
        || (head.uri.query().is_some_and(has_dry_run) || !takes_if_match && has_condition(head))
            && !head.method.is_safe()
}

pub(super) async fn check(call: &mut Call, takes_if_match: bool) -> Outcome<()> {
    let mut is_dry_run = call.head.uri.query().is_some_and(has_dry_run);
    if has_unused_body(call) {
        let body = call.small_body().await?;
        let members: Map<String, Value> =
            serde_json::from_slice(without_bom(&body.0)).unwrap_or_default();
        is_dry_run |= DRY_RUN_SPELLINGS.iter().any(|name| {
            members
                .get(*name)
                .is_some_and(|it| *it != Value::Bool(false))
        });
    }
    let error = if is_dry_run {
        ServerError::invalid(
            "`dry_run` works only in the body of PATCH /v1/settings/NAME; nothing was changed",
        )
    } else if !takes_if_match && has_condition(&call.head) {
        unsupported_condition()
    } else {
        return Ok(());
    };
    if !call.head.headers.contains_key(header::EXPECT) {
        discard(mem::take(&mut call.body)).await;
    }
    Err(error)
}

pub(super) fn unsupported_condition() -> ServerError {
    ServerError::invalid(
        "If-Match works only for appending to a stream or deleting one; nothing was changed",
    )
}

/// No `DELETE` takes a body, so its handler would not see a `dry_run` there.
fn has_unused_body(call: &Call) -> bool {
    call.head.method == Method::DELETE && !call.body.is_end_stream()
}

fn has_dry_run(query: &str) -> bool {
    form_urlencoded::parse(query.as_bytes())
        .any(|(name, value)| DRY_RUN_SPELLINGS.contains(&&*name) && value != "false")
}

/// `*` only demands that the target exists, which matters only for a `PUT`.
fn has_condition(head: &Parts) -> bool {
    rare(&head.headers, &header::IF_MATCH).is_some_and(|it| it != "*" || head.method == Method::PUT)
}
