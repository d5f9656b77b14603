//! The routes for load balancers and monitoring.

use std::sync::{Arc, LazyLock};

use axum::{
    http::{StatusCode, header},
    response::{IntoResponse, Response},
};
use proglog::Offset;
use serde::Serialize;
use tokio::sync::Semaphore;

use super::{Server, call::Call, json, json_line, json_response};
use crate::{
    Outcome, ServerError,
    access::{LogName, Right},
    limits::blocking,
    log::ServedLog,
    metrics::METRICS,
    streams::{DIRECTORY_REPLACED, DISK_FULL, INODES_FULL},
};

#[derive(Serialize)]
pub(super) struct Health {
    status: &'static str,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) error: Option<String>,
    /// The conditions' names only: these routes are public, and the full messages may name streams.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    conditions: Vec<&'static str>,
    lowest_offset: Offset,
    next_offset: Offset,
    durable_offset: Offset,
}

pub(super) async fn health_of(server: &Server) -> Outcome<Health> {
    /// Checks have threads of their own, so that they never wait behind other requests to the log.
    static THREADS: LazyLock<Arc<Semaphore>> = LazyLock::new(|| Arc::new(Semaphore::new(16)));
    let (log, streams) = (Arc::clone(&server.root), server.streams.clone());
    blocking::run(&THREADS, move || {
        let conditions = streams.conditions();
        // If the engine has no health check, use the result of the last append.
        let failure = log
            .inspect(|engine, _| Ok(engine.check()))?
            .map_or_else(|| log.view().last_failure(), Result::err)
            .map(ServerError::from)
            .or_else(|| {
                // Check the metadata only after a failed append.
                log.view().last_failure()?;
                log.locked(|it| it.check_metadata()).err()
            })
            // Ignore a replaced server directory if there are no streams: the log at `/` tracks its own directory.
            .or_else(|| {
                streams
                    .has_any()
                    .then(|| streams.check_not_replaced().err())?
            });
        // The check may have reopened the log with another end, which live readers must learn.
        log.between_commits(|| Some(()));
        log.inspect(|engine, bounds| {
            Ok(Health {
                status: if failure.is_none() { "ok" } else { "failed" },
                error: failure.map(|it| it.to_string()),
                conditions,
                lowest_offset: bounds.lowest,
                next_offset: bounds.next,
                durable_offset: engine.durable_offset()?,
            })
        })
    })
    .await
}

pub(super) async fn health(call: Call) -> Outcome<Response> {
    let health = health_of(&call.server).await?;
    answer(&health, health.error.is_none())
}

/// Like [`health`], for load balancers. Also fails during shutdown. Succeeds on a full disk, because reads still work.
pub(super) async fn readiness(call: Call) -> Outcome<Response> {
    if *call.server.stopping.borrow() {
        return Err(ServerError::Stopping);
    }
    let health = health_of(&call.server).await?;
    let has = |condition| health.conditions.contains(&condition);
    let is_full = has(DISK_FULL) || has(INODES_FULL);
    let can_read = health.error.is_none() || is_full && !has(DIRECTORY_REPLACED);
    answer(&health, can_read)
}

fn answer(health: &Health, is_ok: bool) -> Outcome<Response> {
    let status = match is_ok {
        true => StatusCode::OK,
        false => StatusCode::SERVICE_UNAVAILABLE,
    };
    Ok(json_response(status, json_line(health)?.into()))
}

/// Requires a user to have `read` on `/`, because metrics reveal other tenants' activity.
fn require_right_to_metrics(call: &Call) -> Outcome<()> {
    if call.caller.as_ref().is_some_and(|it| it.is_user()) {
        call.require(Right::Read, LogName::Root)?;
    }
    Ok(())
}

pub(super) async fn history(call: Call) -> Outcome<Response> {
    require_right_to_metrics(&call)?;
    json(&METRICS.history())
}

pub(super) async fn metrics(call: Call) -> Outcome<Response> {
    require_right_to_metrics(&call)?;
    let streams = call.server.streams.clone();
    let text = move |log: &ServedLog| {
        let (next, durable) =
            log.inspect(|engine, _| Ok((engine.next_offset()?, engine.durable_offset()?)))?;
        streams.update_metrics();
        Ok(METRICS.text(next.0, durable.0))
    };
    let text = call.server.root.call(text).await?;
    let content_type = "application/openmetrics-text; version=1.0.0; charset=utf-8";
    Ok(([(header::CONTENT_TYPE, content_type)], text).into_response())
}
