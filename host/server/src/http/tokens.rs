//! Describes the request's token, and makes short-lived tokens.

use axum::response::Response;
use proglog_engine::wire::without_bom;
use serde_json::json;

use super::{call::Call, json};
use crate::{Outcome, ServerError};

pub(super) async fn describe(call: Call) -> Outcome<Response> {
    match &call.caller {
        Some(caller) => json(&caller.description()),
        None => json(&json!({ "admin": ["*"] })),
    }
}

pub(super) async fn issue(mut call: Call) -> Outcome<Response> {
    let Some((verifier, maker)) = call.server.tokens.clone().zip(call.caller.clone()) else {
        let message = "this server checks no tokens, so it makes none; start it with `proglog serve --tokens`";
        return Err(ServerError::protocol(404, "not_found", message));
    };
    let body = call.small_body().await?;
    let request = serde_json::from_slice(without_bom(&body.0)).map_err(|error| {
        ServerError::invalid(format!(
            "{error}; send JSON like {{\"user\":\"alice\",\"read\":[\"user/alice/*\"],\"ttl_seconds\":600}}"
        ))
    })?;
    json(&verifier.issue(request, &maker).await?)
}
