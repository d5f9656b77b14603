//! The routes for load balancers and monitoring.

use std::sync::{Arc, LazyLock};

use axum::{
    http::{StatusCode, header},
    response::{IntoResponse, Response},
};
use proglog::Offset;
use serde::Serialize;
use tokio::sync::Semaphore;

use super::{call::Call, json_line, json_response};
use crate::{
    Outcome, ServerError,
    access::{LogName, Right},
    blocking,
    metrics::METRICS,
    served::ServedLog,
};

#[derive(Serialize)]
pub(super) struct Health {
    status: &'static str,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) error: Option<String>,
    lowest_offset: Offset,
    next_offset: Offset,
    durable_offset: Offset,
}

pub(super) async fn health_of(log: &Arc<ServedLog>) -> Outcome<Health> {
    /// Checks have threads of their own, so that they never wait behind other requests to the log.
    static THREADS: LazyLock<Arc<Semaphore>> = LazyLock::new(|| Arc::new(Semaphore::new(16)));
    let log = Arc::clone(log);
    blocking::run(&THREADS, move || {
        // If the engine has no health check, use the result of the last append.
        let failure = log
            .inspect(|engine, _| Ok(engine.check()))?
            .map_or_else(|| log.last_failure(), Result::err)
            .map(ServerError::from)
            .or_else(|| log.check_metadata().err());
        log.inspect(|engine, bounds| {
            Ok(Health {
                status: if failure.is_none() { "ok" } else { "failed" },
                error: failure.map(|it| it.to_string()),
                lowest_offset: bounds.lowest,
                next_offset: bounds.next,
                durable_offset: engine.durable_offset()?,
            })
        })
    })
    .await
}

pub(super) async fn health(call: Call) -> Outcome<Response> {
    let health = health_of(&call.server.root).await?;
    let status = if health.error.is_none() {
        StatusCode::OK
    } else {
        StatusCode::SERVICE_UNAVAILABLE
    };
    Ok(json_response(status, json_line(&health)?.into()))
}

/// Answers like [`health`], but also fails during shutdown, so that load balancers stop sending requests.
pub(super) async fn readiness(call: Call) -> Outcome<Response> {
    if *call.server.stopping.borrow() {
        return Err(ServerError::Stopping);
    }
    health(call).await
}

pub(super) async fn metrics(call: Call) -> Outcome<Response> {
    // Anyone may be a user, and the metrics show what the others do.
    if call.caller.as_ref().is_some_and(|it| it.is_user()) {
        call.require(Right::Read, LogName::Root)?;
    }
    let streams = call.server.streams.clone();
    let text = move |log: &ServedLog| {
        let (next, durable) =
            log.inspect(|engine, _| Ok((engine.next_offset()?, engine.durable_offset()?)))?;
        let free_bytes = streams.and_then(|it| it.home().backend.free_bytes());
        Ok(METRICS.text(next.0, durable.0, free_bytes))
    };
    let text = call.server.root.call(text).await?;
    let content_type = "application/openmetrics-text; version=1.0.0; charset=utf-8";
    Ok(([(header::CONTENT_TYPE, content_type)], text).into_response())
}
