//! Exchanges the positions of followed files with `proglog append --follow`.

use std::collections::HashSet;

use axum::response::Response;
use proglog_engine::wire::without_bom;

use super::{
    call::{Call, append_memory},
    json,
};
use crate::{
    Outcome, ServerError,
    log::{Messages, ServedLog},
    metadata::positions,
    storage::home::until_won,
};

pub(super) async fn exchange(mut call: Call) -> Outcome<Response> {
    let (log, stream) = call.log()?;
    let owner = call.owner();
    let now_ms = call.server.streams.wall_ms();
    let body = call.records_body().await?;
    // Positions use up the quota of the stream's creator. Ask as for an append: backends refuse unknown actions.
    let mut objection = None;
    if call.is_checked() {
        let about = serde_json::json!({ "action": "append", "positions_bytes": body.0.len() });
        let memory = &mut append_memory(0, 0).await?;
        objection = call.approve(about, Messages::default(), memory).await.err();
    }
    let is_refused = objection.is_some();
    let parse = |body: Vec<u8>| {
        let body = without_bom(&body);
        // Require an object: serde would also accept the fields as an array.
        let parsed = match body.trim_ascii_start().starts_with(b"{") {
            true => serde_json::from_slice(body).map_err(|error| error.to_string()),
            false => Err("the body is not an object".to_owned()),
        };
        parsed.map_err(|error| {
            ServerError::invalid(format!(
                "{error}; send JSON like {{\"origins\":[\"HOST\"],\"files\":[]}}"
            ))
        })
    };
    let (request, memory): (positions::FollowerRequest, _) =
        call.parse_document(body, parse).await?;
    // A backend may refuse or fail on every empty batch. That must not stop a follower whose records it accepts.
    let is_of_follower = request.files.is_empty()
        || (request.files.iter()).any(|it| it.is_open || !it.mark.is_empty());
    objection.filter(|_| !is_of_follower).map_or(Ok(()), Err)?;
    let is_json = stream.as_ref().is_some_and(|it| it.is_json);
    let exchange = move |log: &ServedLog| -> Outcome<_> {
        // Block cuts and other position exchanges, but not appends.
        let _alone = log.pause_maintenance();
        let version = log.home().version()?;
        // Refresh the log after reading the version, so that its end is at least as new as `positions.json`.
        log.confirm_now(false)?;
        let (response, changed) = log.inspect(|engine, _| {
            // Read `end` and `state` under one lock, or a concurrent append could move a file's position past `end`.
            let (end, state) = log.with_state(|state| (engine.next_offset(), state.clone()))?;
            let end = end?;
            if engine.durable_offset()? < end {
                log.flush()?;
            }
            let stored_id = |id: &str| owner.producer_id(id.into()).ok();
            let mut request = request.clone();
            if is_refused {
                // Store only the positions of files with an accepted record, so that the backend still limits their size.
                let accepted: HashSet<_> = state.record_producers().map(|it| it.0).collect();
                (request.files)
                    .retain(|it| stored_id(&it.id).is_some_and(|id| accepted.contains(&id)));
            }
            Ok(positions::update(
                engine,
                Some(&state),
                end,
                log.home(),
                request,
                now_ms,
                &stored_id,
            )?)
        })?;
        if let Some(changed) = changed {
            if let Some(stream) = &stream {
                let bytes = serde_json::to_vec(&changed)
                    .map_err(|_| ServerError::Bug)?
                    .len();
                stream.count_positions(bytes)?;
            }
            log.reader
                .positions
                .write_beside(positions::FILE, &changed, version)?;
        }
        Ok(response)
    };
    let mut response = log
        .call_alone(move |log| {
            let _held = memory;
            until_won(|| exchange(log))
        })
        .await?;
    response.is_json = is_json;
    json(&response)
}
