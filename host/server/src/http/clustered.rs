//! Loads a request's stream before its handler runs. A joined server also brings it up to date, so that the request sees what
//! other servers have acknowledged.

use std::sync::Arc;

use axum::http::Method;

use super::{
    Server,
    call::{Answer, Call},
};
use crate::{
    ErrorKind, Outcome,
    limits::blocking,
    log::{Need, ServedLog},
    streams::Ownership,
};

/// The state of a route's log that must be *confirmed*, that is, refreshed from the shared storage.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Fresh {
    /// Nothing: the route names no log, or its handler confirms the log itself.
    Any,
    /// Only confirms that the stream exists. The log at `/` needs no check.
    Stream,
    /// The end of the log.
    Log,
    /// Like `Log`, but does not extend a stream's time to live.
    Peek,
    /// The end, the summary and the revision.
    Metadata,
}

/// Confirms the log that the request's path names, and then calls `handler`.
pub(super) fn answer(call: Call, fresh: Fresh, handler: fn(Call) -> Answer) -> Answer {
    if fresh == Fresh::Any
        || fresh == Fresh::Stream && call.name().is_empty()
        || is_current(&call.server, call.name(), fresh != Fresh::Peek)
    {
        return handler(call);
    }
    let need = Need {
        is_use: fresh != Fresh::Peek,
        with_metadata: fresh == Fresh::Metadata,
        ..Need::end()
    };
    let pin = call.server.streams.pin(call.name());
    let confirmed = confirm(&call.server, call.name(), need);
    Box::pin(async move {
        let _pin = pin;
        match confirmed.await {
            // Ignore damage for `DELETE`, so that a damaged stream can be deleted.
            Err(error)
                if error.log_kind() == Some(ErrorKind::Corrupt)
                    && call.head.method == Method::DELETE => {}
            confirmed => confirmed?,
        }
        handler(call).await
    })
}

/// Returns whether a log needs no confirmation. A single server only has to have the stream in memory.
fn is_current(server: &Server, name: &str, is_use: bool) -> bool {
    match &server.streams.ownership {
        Ownership::Standalone(standalone) => {
            name.is_empty() || !standalone.lookup.must_load(name, is_use)
        }
        Ownership::Clustered(_) => false,
    }
}

/// Confirms a stream, or the log at `/` if `name` is empty.
pub(super) fn confirm(
    server: &Arc<Server>,
    name: &str,
    need: Need,
) -> impl Future<Output = Outcome<()>> + use<> {
    let outdated =
        (!is_current(server, name, need.is_use)).then(|| (Arc::clone(server), name.to_owned()));
    async move {
        let Some((server, name)) = outdated else {
            return Ok(());
        };
        if name.is_empty() {
            let confirm =
                |log: &ServedLog, need: Need| log.clustered()?.confirm(need.since, false).map(drop);
            let root = server.root.clustered()?;
            return root.share_confirmation(need, confirm).await;
        }
        let streams = match &server.streams.ownership {
            Ownership::Standalone(standalone) => {
                let standalone = Arc::clone(standalone);
                let load = move || standalone.lifecycle.load(&name, need.is_use);
                return blocking::run(&server.calls, load).await;
            }
            Ownership::Clustered(joined) => Arc::clone(joined),
        };
        // Use the stream's own thread, so that waiting for one stream's NATS leader cannot exhaust the shared pool.
        match streams.get(&name) {
            Ok(stream) => {
                let confirm = move |_: &_, need| streams.confirm(&name, need);
                let log = stream.log();
                let clustered = log.clustered()?;
                clustered.share_confirmation(need, confirm).await
            }
            _ => blocking::run(&server.calls, move || streams.confirm(&name, need)).await,
        }
    }
}
