//! Runs a request as a part of its tenant, or refuses it with status 429.

use std::{
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
};

use axum::{
    body::{Body, Bytes, HttpBody},
    http::{HeaderValue, StatusCode, Version, header},
    response::{IntoResponse, Response},
};
use futures_util::FutureExt;
use hyper::body::{Frame, SizeHint};
use tokio::time::{Sleep, sleep};

use super::{
    call::{Answer, Call},
    upload::discard,
};
use crate::{
    budget::BUDGET,
    metrics::METRICS,
    tenant::{self, Admission, Room},
};

/// After a part of a response of this size, the response keeps to its tenant's rate. Small events are never delayed.
const PACED_BYTES: usize = 16 << 10;

/// Calls `handler`, unless the request's tenant is at a limit.
pub(super) fn admit(call: Call, handler: impl FnOnce(Call) -> Answer) -> Answer {
    let Some(caller) = &call.caller else {
        return handler(call);
    };
    let tenant =
        (call.server.tenants).of(&caller.tenant, caller.named_user(), call.server.quotas());
    let connections = usize::try_from(METRICS.connections.get()).unwrap_or(0);
    let room = Room {
        free_connections: BUDGET.connections_max.saturating_sub(connections),
        requests: (call.head.version > Version::HTTP_11).then_some(BUDGET.http2_requests_max),
    };
    match tenant.admit(room) {
        Ok(admission) => {
            let is_crowded = admission.is_crowded;
            let answer = handler(call).map(move |answer| {
                let response = answer.into_response();
                let is_refused = response.status() == StatusCode::TOO_MANY_REQUESTS;
                Ok(Admitted::wrap(close_if(is_refused && is_crowded, response)))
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

fn close_if(closes: bool, mut response: Response) -> Response {
    if closes {
        let close = HeaderValue::from_static("close");
        response.headers_mut().insert(header::CONNECTION, close);
    }
    response
}

/// A body that is produced while it is sent. It keeps its request running.
struct Admitted {
    body: Body,
    admission: Arc<Admission>,
    pause: Option<Pin<Box<Sleep>>>,
}

impl Admitted {
    /// Keeps the running request admitted while such a body is sent.
    fn wrap(response: Response) -> Response {
        let is_streamed = response.body().size_hint().exact().is_none();
        let Some(admission) = is_streamed.then(tenant::admission).flatten() else {
            return response;
        };
        response.map(|body| {
            Body::new(Self {
                body,
                admission,
                pause: None,
            })
        })
    }
}

impl HttpBody for Admitted {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        if let Some(pause) = &mut self.pause {
            ready!(pause.as_mut().poll(cx));
            self.pause = None;
        }
        let admission = Some(Arc::clone(&self.admission));
        let poll = || Pin::new(&mut self.body).poll_frame(cx);
        let frame = ready!(tenant::sync_scope(admission, poll));
        let data = frame.as_ref().and_then(|it| it.as_ref().ok()?.data_ref());
        if data.is_some_and(|it| it.len() >= PACED_BYTES) {
            self.pause = self.admission.pause().map(|it| Box::pin(sleep(it)));
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
