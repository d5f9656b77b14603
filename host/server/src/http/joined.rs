//! Brings a joined server up to date for a request, so that the request sees what other servers have acknowledged.

use std::sync::Arc;

use axum::http::Method;

use super::{Server, call::Call, routes::Answer};
use crate::{
    ErrorKind, Outcome, blocking,
    served::{Need, ServedLog},
};

/// The routes that read the log at `/`, apart from `/` itself.
const READS_OF_ROOT: [&str; 5] = [
    "/records",
    "/producers/",
    "/v1/records",
    "/v1/info",
    "/v1/readers/",
];

/// Confirms the log that the request's path names, and then calls `handler`.
pub(super) fn answer(call: Call, handler: fn(Call) -> Answer) -> Answer {
    let Some(need) = need_of(&call) else {
        return handler(call);
    };
    let confirmed = confirm(&call.server, call.param("name"), need);
    Box::pin(async move {
        match confirmed.await {
            // A damaged stream can be deleted.
            Err(error)
                if error.log_kind() == Some(ErrorKind::Corrupt)
                    && call.head.method == Method::DELETE => {}
            confirmed => confirmed?,
        }
        handler(call).await
    })
}

/// Returns `None` for a request that names no log, or whose handler confirms it.
fn need_of(call: &Call) -> Option<Need> {
    let (method, path) = (&call.head.method, call.head.uri.path());
    let is_of_protocol = path.starts_with(super::call::STREAM_PATH);
    let is_needed = match (call.param("name"), method) {
        ("", &Method::POST) => path.starts_with("/log.v1.Log/Consume"),
        // The page must load during an outage.
        ("", _) if path == "/" => call.head.uri.query().is_some() || !call.accepts("text/html"),
        ("", _) => READS_OF_ROOT.iter().any(|it| path.starts_with(it)),
        (_, &Method::POST | &Method::PUT) => !is_of_protocol,
        _ => true,
    };
    is_needed.then(|| Need {
        is_use: !is_of_protocol || method == Method::GET,
        with_metadata: path.starts_with("/v1/removals/") || path.starts_with("/v1/summary/"),
        ..Need::end()
    })
}

/// Confirms a stream, or the log at `/` if `name` is empty. Does nothing on a single server.
pub(super) fn confirm(
    server: &Arc<Server>,
    name: &str,
    need: Need,
) -> impl Future<Output = Outcome<()>> + use<> {
    let joined = (server.is_joined).then(|| (Arc::clone(server), name.to_owned()));
    async move {
        let Some((server, name)) = joined else {
            return Ok(());
        };
        if name.is_empty() {
            let confirm = |log: &ServedLog, need: Need| log.confirm(need.since, false).map(drop);
            return Arc::clone(&server.root)
                .share_confirmation(need, confirm)
                .await;
        }
        let streams = Arc::clone(server.streams()?);
        // Use the stream's own thread, so that one without a leader cannot take those of all others.
        match streams.get(&name) {
            Ok(stream) => {
                let confirm = move |_: &_, need| streams.confirm(&name, need);
                stream.log().share_confirmation(need, confirm).await
            }
            Err(_) => blocking::run(&server.calls, move || streams.confirm(&name, need)).await,
        }
    }
}
