//! Runs a request under its tenant's limits, or refuses it with status 429.

use std::{
    pin::Pin,
    sync::Arc,
    task::{Poll, ready},
};

use axum::{
    body::{Body, HttpBody},
    http::{HeaderValue, Version, header},
    response::{IntoResponse, Response},
};
use futures_util::{FutureExt, stream};
use http_body_util::StreamBody;
use tokio::time::{Sleep, sleep};

use super::{
    call::{Answer, Call},
    upload::discard,
};
use crate::{
    ServerError,
    limits::{
        budget::BUDGET,
        tenant::{self, Room},
    },
    metrics::METRICS,
};

/// After a body frame of at least this size, a response pauses if its tenant is over its rate limit.
const PACED_BYTES: usize = 16 << 10;

/// Calls `handler`, unless the request's tenant is at a limit.
pub(super) fn admit(call: Call, handler: impl FnOnce(Call) -> Answer) -> Answer {
    let Some(caller) = &call.caller else {
        return handler(call);
    };
    let tenant = (call.server.tenants).of(
        &caller.tenant,
        caller.named_user(),
        call.server.streams.quotas(),
    );
    let room = Room {
        free_connections,
        requests: (call.head.version > Version::HTTP_11).then_some(BUDGET.http2_requests_max),
    };
    match tenant.admit(room) {
        Ok(admission) => {
            let is_crowded = admission.is_crowded;
            let answer = handler(call).map(move |answer| match answer {
                Err(error @ ServerError::TooManyRequests { .. }) => {
                    Ok(close_if(is_crowded, error.into_response()))
                }
                // Leave other errors to the route, which reports storage failures and waits for removals.
                answer => answer.map(keep_admitted),
            });
            Box::pin(tenant::scope(Some(admission), answer))
        }
        Err(refusal) => Box::pin(async move {
            if !refusal.delay.is_zero() {
                sleep(refusal.delay).await;
            }
            if !call.head.headers.contains_key(header::EXPECT) {
                discard(call.body).await;
            }
            Ok(close_if(refusal.closes, refusal.error.into_response()))
        }),
    }
}

fn free_connections() -> usize {
    let connections = usize::try_from(METRICS.connections.get()).unwrap_or(0);
    BUDGET.connections_max.saturating_sub(connections)
}

fn close_if(closes: bool, mut response: Response) -> Response {
    if closes {
        let close = HeaderValue::from_static("close");
        response.headers_mut().insert(header::CONNECTION, close);
    }
    response
}

/// Keeps applying the tenant's concurrency and rate limits while a streaming body is sent.
fn keep_admitted(response: Response) -> Response {
    let is_streamed = response.body().size_hint().exact().is_none();
    let Some(admission) = is_streamed.then(tenant::admission).flatten() else {
        return response;
    };
    let (head, mut body) = response.into_parts();
    let mut pause: Option<Pin<Box<Sleep>>> = None;
    let frames = stream::poll_fn(move |cx| {
        if let Some(timer) = &mut pause {
            ready!(timer.as_mut().poll(cx));
            pause = None;
        }
        let poll = || Pin::new(&mut body).poll_frame(cx);
        let frame = ready!(tenant::sync_scope(Some(Arc::clone(&admission)), poll));
        let data = frame.as_ref().and_then(|it| it.as_ref().ok()?.data_ref());
        if data.is_some_and(|it| it.len() >= PACED_BYTES) {
            pause = admission.pause().map(|it| Box::pin(sleep(it)));
        }
        Poll::Ready(frame)
    });
    Response::from_parts(head, Body::new(StreamBody::new(frames)))
}
