//! Refuses a change that asks for a dry run in its query, because its route would carry it out.

use axum::http::request::Parts;

use crate::{Outcome, ServerError};

const SPELLINGS: [&str; 3] = ["dry_run", "dry-run", "dryRun"];

#[inline]
pub(super) fn refuse_dry_run(head: &Parts) -> Outcome<()> {
    match head.uri.query() {
        Some(query) if !head.method.is_safe() && has_dry_run(query) => Err(ServerError::invalid(
            "`dry_run` works only in the body of PATCH /v1/settings/NAME; nothing was changed",
        )),
        _ => Ok(()),
    }
}

fn has_dry_run(query: &str) -> bool {
    form_urlencoded::parse(query.as_bytes())
        .any(|(name, value)| SPELLINGS.contains(&&*name) && value != "false")
}
