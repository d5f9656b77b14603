//! The routes at `/v1/settings`: a stream's retention and expiry.

use axum::response::Response;
use serde_json::{Map, Value};

use super::{
    call::{Call, append_memory},
    json, without_bom,
};
use crate::{
    Outcome, ServerError, Streams,
    log::Messages,
    streams::{Changeable, SettingsChange},
};

pub(super) async fn read(call: Call) -> Outcome<Response> {
    json(&Changeable::of(&*call.stream()?))
}

pub(super) async fn change(mut call: Call) -> Outcome<Response> {
    let body = call.small_body().await?;
    let patch: Map<String, Value> =
        serde_json::from_slice(without_bom(&body.0)).map_err(|error| {
            ServerError::invalid(format!(
                "the body is invalid: {error}; send JSON such as {{\"retain_seconds\":86400}}"
            ))
        })?;
    let change = SettingsChange::parse(&patch)?;
    // A backend that checks the settings of a new stream must also see their changes.
    if call.is_checked() && !change.is_dry_run {
        let about = serde_json::json!({ "action": "configure", "settings": patch });
        call.approve(about, Messages::default(), &mut append_memory(0, 0).await?)
            .await?;
    }
    let ends = call.expected_ends()?;
    let configure =
        move |streams: &Streams, name: &str| streams.configure(name, &change, ends.as_deref());
    json(&call.with_claim(configure).await?)
}
