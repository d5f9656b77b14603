//! Serves HTTP/2, and keeps its connections within the server's limits.
//!
//! Connection limits and socket timeouts are enough for HTTP/1.1, but an HTTP/2 connection carries many requests, and
//! flow control can stall each one. So this module counts requests, and gives each its own write timeout.

use std::{
    cell::Cell,
    convert::Infallible,
    future::poll_fn,
    pin::{Pin, pin},
    sync::{
        Arc, LazyLock,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    task::{Context, Poll, ready},
    time::Duration,
};

use axum::{
    body::{Body, Bytes, HttpBody},
    extract::Request,
    http::header,
    response::Response,
};
use hyper::{
    body::{Frame, Incoming, SizeHint},
    server::conn::http2::Builder,
    service::service_fn,
};
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::{
    select,
    sync::{Notify, Semaphore, SemaphorePermit},
    time::{Instant, sleep},
};

use super::{
    App,
    http1::Connection,
    socket::{HEAD_WAIT, WRITE_WAIT},
};
use crate::limits::{budget::BUDGET, tenant};

/// The maximum number of concurrent requests per connection. Matches Chromium's limit.
const REQUESTS_MAX: u32 = 256;
/// This many requests per connection are exempt from [`PLACES`], matching a browser's six HTTP/1.1 connections.
const OWN_REQUESTS: usize = 6;
/// The flow-control window of a connection. It bounds unread request bodies, which the memory budget does not count
/// yet. An HTTP/1.1 connection buffers about as much.
const CONNECTION_WINDOW_BYTES: u32 = 512 << 10;
/// The flow-control window of one request. Smaller than the connection's, so that it cannot block other requests.
const REQUEST_WINDOW_BYTES: u32 = CONNECTION_WINDOW_BYTES / 2;
/// The limit for a request's headers, which may have large cookies and tokens.
const HEAD_BYTES_MAX: u32 = 48 << 10;
/// A response is passed to the connection in pieces of this size, so that a stall can be detected.
const PIECE_BYTES: usize = 16 << 10;
/// A final piece of up to this size is copied: see [`Pieces`].
const COPIED_BYTES: usize = 1 << 10;

/// Limits the requests beyond `OWN_REQUESTS`, across all connections.
static PLACES: LazyLock<Semaphore> = LazyLock::new(|| Semaphore::new(BUDGET.http2_requests_max));

tokio::task_local! {
    /// When the connection took the latest piece of this task's response. `None` once it asks for the next piece.
    static TAKEN: Cell<Option<Instant>>;
}

/// Answers requests until the client leaves or stays idle. Once `stop` completes, lets the running ones finish.
pub(super) async fn serve(connection: Connection, app: App, stop: impl Future<Output = ()>) {
    let requests = Arc::<Requests>::default();
    let service = service_fn(|request: Request<Incoming>| {
        Box::pin(requests.answer(&app, &PLACES, request.map(|it| Body::new(RequestBody(it)))))
    });
    let mut serving = pin!(
        Builder::new(Executor)
            .timer(TokioTimer::new())
            .keep_alive_interval(HEAD_WAIT)
            .max_concurrent_streams(REQUESTS_MAX)
            .max_header_list_size(HEAD_BYTES_MAX)
            .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
            .initial_stream_window_size(REQUEST_WINDOW_BYTES)
            .serve_connection(TokioIo::new(connection), service)
    );
    // Errors do not matter: the requests were answered, or the client left.
    select! {
        biased;
        _ = &mut serving => return,
        () = stop => {}
        () = requests.closing.notified() => {}
        () = requests.idle(HEAD_WAIT) => {}
    }
    serving.as_mut().graceful_shutdown();
    select! {
        _ = serving => {}
        () = requests.idle(HEAD_WAIT) => {}
    }
}

/// Runs each request as a task. Resets the request if its response makes no progress for [`WRITE_WAIT`].
#[derive(Clone)]
struct Executor;

impl<F: Future<Output = ()> + Send + 'static> hyper::rt::Executor<F> for Executor {
    fn execute(&self, request: F) {
        let request = tenant::on_connection(request);
        tokio::spawn(TAKEN.scope(Cell::new(None), async move {
            let (mut request, mut timer) = (pin!(request), pin!(sleep(WRITE_WAIT)));
            let watched = poll_fn(
                |cx| match (request.as_mut().poll(cx), TAKEN.with(Cell::get)) {
                    (Poll::Pending, Some(taken)) => {
                        timer.as_mut().reset(taken + WRITE_WAIT);
                        timer.as_mut().poll(cx)
                    }
                    (polled, _) => polled,
                },
            );
            watched.await;
        }));
    }
}

/// The HTTP/2 requests of one connection.
#[derive(Default)]
struct Requests {
    begun: AtomicUsize,
    ended: AtomicUsize,
    /// Notified when a response has `Connection: close`. HTTP/2 lacks that header, so [`serve`] shuts down instead.
    closing: Notify,
}

/// A guard that counts a request until its response has been passed on.
struct Running {
    requests: Arc<Requests>,
    _place: Option<SemaphorePermit<'static>>,
}

impl Drop for Running {
    fn drop(&mut self) {
        self.requests.ended.fetch_add(1, Relaxed);
    }
}

impl Requests {
    /// Answers a request, or refuses it with status 503 if the server has too many.
    fn answer(
        self: &Arc<Self>,
        app: &App,
        places: &'static Semaphore,
        request: Request,
    ) -> impl Future<Output = Result<Response, Infallible>> + use<> {
        // Exempt gRPC streams from the write timeout: they may pause indefinitely.
        let may_pause = cfg!(feature = "grpc")
            && matches!(
                request.uri().path(),
                "/log.v1.Log/ConsumeStream" | "/log.v1.Log/ProduceStream"
            );
        let admitted = match self.begin(places) {
            Some(running) => Ok((running, app.answer(request, None))),
            None => Err(app.refuse(&request)),
        };
        async move {
            let (running, answer) = match admitted {
                Ok(admitted) => admitted,
                Err(refusal) => return Ok(refusal),
            };
            let mut response = answer.await?;
            if response.headers_mut().remove(header::CONNECTION).is_some() {
                running.requests.closing.notify_one();
            }
            Ok(response.map(|body| {
                Body::new(Pieces {
                    body,
                    rest: Bytes::new(),
                    may_pause,
                    _running: running,
                })
            }))
        }
    }

    /// Counts a new request, or returns `None` at the limit. Cannot race: only the connection's task calls this.
    fn begin(self: &Arc<Self>, places: &'static Semaphore) -> Option<Running> {
        let _place = match self.begun.load(Relaxed) - self.ended.load(Relaxed) {
            ..OWN_REQUESTS => None,
            _ => Some(places.try_acquire().ok()?),
        };
        self.begun.fetch_add(1, Relaxed);
        let requests = Arc::clone(self);
        Some(Running { requests, _place })
    }

    /// Waits until no request has run for `period`. May take up to twice as long.
    async fn idle(&self, period: Duration) {
        loop {
            let ended = self.ended.load(Relaxed);
            sleep(period).await;
            if self.begun.load(Relaxed) == ended {
                return;
            }
        }
    }
}

/// A request's body that fails unless the client has ended it.
///
/// hyper reports a reset with the code `NO_ERROR` as a normal end, so a part of a body would pass for all of it.
struct RequestBody(Incoming);

impl HttpBody for RequestBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        Poll::Ready(match ready!(Pin::new(&mut self.0).poll_frame(cx)) {
            None if !self.is_end_stream() => Some(Err(axum::Error::new("the request was reset"))),
            frame => frame.map(|it| it.map_err(axum::Error::new)),
        })
    }

    fn is_end_stream(&self) -> bool {
        self.0.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.0.size_hint()
    }
}

/// A response's body, in pieces.
///
/// hyper may keep the last piece queued after the request's task, and so its write timeout, has ended. That piece is
/// therefore a small copy, so that a stalled client cannot hold on to the response's memory reservation.
struct Pieces {
    body: Body,
    rest: Bytes,
    may_pause: bool,
    _running: Running,
}

impl Pieces {
    fn poll_piece(
        &mut self,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        if self.rest.is_empty() {
            let frame = ready!(Pin::new(&mut self.body).poll_frame(cx)?);
            match frame.map(Frame::into_data) {
                Some(Ok(data)) => self.rest = data,
                Some(Err(trailers)) => return Poll::Ready(Some(Ok(trailers))),
                None => return Poll::Ready(None),
            }
        }
        let piece = match self.rest.len() {
            ..=COPIED_BYTES => Bytes::copy_from_slice(&std::mem::take(&mut self.rest)),
            bytes => self.rest.split_to(PIECE_BYTES.min(bytes - 1)),
        };
        Poll::Ready(Some(Ok(Frame::data(piece))))
    }
}

impl HttpBody for Pieces {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        let polled = self.poll_piece(cx);
        let taken = (polled.is_ready() && !self.may_pause).then(Instant::now);
        // Ignore an error: outside the executor's tasks, nothing watches the response.
        let _ = TAKEN.try_with(|it| it.set(taken));
        polled
    }

    fn is_end_stream(&self) -> bool {
        self.rest.is_empty() && self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        let exact = self.body.size_hint().exact();
        exact.map_or_else(SizeHint::new, |it| {
            SizeHint::with_exact(it + self.rest.len() as u64)
        })
    }
}

#[cfg(test)]
mod tests {
    use std::iter;

    use super::*;
    use crate::http::test_server::TestServer;

    #[tokio::test]
    async fn a_page_of_an_allowed_origin_can_read_the_refusal_at_the_limit() {
        static NO_PLACES: Semaphore = Semaphore::const_new(0);
        let (mut server, origin) = (TestServer::new(), "https://app.example");
        server.options.allowed_origins.push(origin.parse().unwrap());
        let app = server.app();

        let requests = Arc::<Requests>::default();
        let _running = Vec::from_iter(iter::from_fn(|| requests.begin(&NO_PLACES)));
        let request = Request::get("/").header(header::ORIGIN, origin);
        let answer = requests.answer(&app, &NO_PLACES, request.body(Body::empty()).unwrap());
        let response = answer.await.unwrap();
        assert_eq!(response.status(), 503);
        assert_eq!(
            response.headers()[header::ACCESS_CONTROL_ALLOW_ORIGIN],
            origin
        );
    }

    #[test]
    fn a_connection_has_some_requests_of_its_own_and_shares_places_for_more() {
        let places = Box::leak(Box::new(Semaphore::new(10)));
        let fill = || {
            let requests = Arc::<Requests>::default();
            iter::from_fn(|| requests.begin(places)).collect::<Vec<_>>()
        };
        let first = fill();
        assert_eq!((first.len(), fill().len()), (16, 6));
        drop(first);
        assert_eq!(fill().len(), 16);
    }
}
