//! Serves HTTP/1, and frees the buffers of idle connections.
//!
//! hyper's buffer grows to 400 KiB with a large request, and never shrinks. To free it, this module takes the
//! connection back from hyper when it is idle between requests, and before a `GET`, which may wait a long time.

use std::{
    future::{pending, poll_fn},
    io::{self, IoSlice},
    mem::MaybeUninit,
    pin::{Pin, pin},
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering::Relaxed},
    },
    task::{Context, Poll, ready},
    time::Duration,
};

use axum::{
    body::{Body, Bytes, HttpBody},
    extract::Request,
    http::{HeaderValue, Method, Version, header},
};
use futures_util::{
    FutureExt,
    future::{Either, FusedFuture},
};
use hyper::{body::Incoming, rt, server::conn::http1::Builder, service::service_fn};
use hyper_util::rt::TokioIo;
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    select,
    time::{Instant, sleep_until},
};

use super::{
    App,
    socket::{HEAD_WAIT, Lender},
};
use crate::lock;

/// The initial size of hyper's buffer. A request of this size makes it grow.
const BUFFER_BYTES: usize = 8 << 10;
/// How long an idle connection keeps its buffers.
const KEPT: Duration = Duration::from_secs(1);
/// How long an idle connection keeps enlarged buffers: just long enough for back-to-back large requests.
const GROWN_KEPT: Duration = Duration::from_millis(10);

pub(super) trait Io: AsyncRead + AsyncWrite + Unpin + Send {}

impl<T: AsyncRead + AsyncWrite + Unpin + Send> Io for T {}

/// A connection with a pushback buffer: reads return the bytes in `unread` first.
pub(super) struct Connection {
    io: Box<dyn Io>,
    pub(super) unread: Bytes,
    progress: Arc<Progress>,
}

/// hyper's progress on a connection. Used only by the connection's task.
#[derive(Default)]
struct Progress {
    /// How many requests have begun.
    requests: AtomicU64,
    /// Whether hyper waits for the headers of a request.
    is_between: AtomicBool,
    /// The bytes that hyper has read since it last began to wait for headers.
    bytes_read: AtomicUsize,
    has_grown: AtomicBool,
    is_unflushed: AtomicBool,
}

/// Answers requests until the client leaves. Once `stop` completes, lets the running one finish.
pub(super) async fn serve(
    mut connection: Connection,
    lender: Option<Lender>,
    app: App,
    stop: impl Future<Output = ()>,
) {
    let mut session = Session {
        lender,
        app,
        idle_since: Instant::now(),
        postponed: Mutex::default(),
    };
    let mut stop = pin!(stop.fuse());
    while let Some(taken_back) = Box::pin(session.run(connection, stop.as_mut())).await {
        connection = taken_back;
        let has_request = !connection.unread.is_empty()
            || !stop.is_terminated()
                && select! {
                    biased;
                    has_read = connection.read_ahead() => has_read,
                    () = &mut stop => false,
                    () = sleep_until(session.idle_since + HEAD_WAIT) => false,
                };
        if !has_request {
            // Ignore errors: the client has left.
            let _ = poll_fn(|cx| Pin::new(&mut connection).poll_shutdown(cx)).await;
            return;
        }
    }
}

/// Connection state that is kept while hyper's connection is dropped and recreated.
struct Session {
    lender: Option<Lender>,
    app: App,
    /// When the last request ended.
    idle_since: Instant,
    /// A request that is answered once the buffers are freed.
    postponed: Mutex<Option<Box<Request>>>,
}

impl Session {
    /// Runs hyper on `connection` until its buffers should be freed. Returns the connection, or `None` if it is closed.
    async fn run(
        &mut self,
        connection: Connection,
        mut stop: Pin<&mut impl FusedFuture<Output = ()>>,
    ) -> Option<Connection> {
        let progress = Arc::clone(&connection.progress);
        progress.has_grown.store(false, Relaxed);
        let resumed = Mutex::new(lock(&self.postponed).take());
        let service = service_fn(|request: Request<Incoming>| {
            progress.requests.fetch_add(1, Relaxed);
            progress.is_between.store(false, Relaxed);
            let request = match lock(&resumed).take() {
                Some(request) => *request,
                None if progress.has_grown.load(Relaxed) && may_wait(&request) => {
                    *lock(&self.postponed) = Some(Box::new(copy_of(request)));
                    return Either::Right(pending());
                }
                None => request.map(Body::new),
            };
            Either::Left(self.app.answer(request, self.lender.as_ref()))
        });
        let mut serving = Builder::new()
            .timer(HeadTimer(Arc::clone(&progress)))
            // Some clients close their sending side after the request, and still wait for the answer.
            .half_close(true)
            .serve_connection(TokioIo::new(connection), service);
        let (mut requests, mut is_closing) = (progress.requests.load(Relaxed), false);
        let mut timer = pin!(sleep_until(self.idle_since));
        let is_open = poll_fn(|cx| {
            // Errors do not matter: the requests were answered, or the client left.
            while Pin::new(&mut serving).poll(cx).is_pending() {
                if !is_closing && (stop.is_terminated() || stop.as_mut().poll(cx).is_ready()) {
                    Pin::new(&mut serving).graceful_shutdown();
                    is_closing = true;
                    continue;
                }
                let is_flushed = !progress.is_unflushed.load(Relaxed);
                if !progress.is_between.load(Relaxed) {
                    return match is_flushed && lock(&self.postponed).is_some() {
                        true => Poll::Ready(true),
                        false => Poll::Pending,
                    };
                }
                if requests != progress.requests.load(Relaxed) {
                    (requests, self.idle_since) = (progress.requests.load(Relaxed), Instant::now());
                }
                // Free a grown buffer even if the first bytes of the next request have arrived.
                let has_grown = progress.has_grown.load(Relaxed);
                let bytes_max = if has_grown { BUFFER_BYTES - 1 } else { 0 };
                let is_idle = is_flushed && progress.bytes_read.load(Relaxed) <= bytes_max;
                let wait = match (is_idle, has_grown) {
                    (true, true) => GROWN_KEPT,
                    (true, false) => KEPT,
                    (false, _) => HEAD_WAIT,
                };
                timer.as_mut().reset(self.idle_since + wait);
                return timer.as_mut().poll(cx).map(|()| is_idle);
            }
            Poll::Ready(false)
        });
        let parts = is_open.await.then(|| serving.into_parts())?;
        let mut connection = parts.io.into_inner();
        let head = lock(&self.postponed).as_deref().map(placeholder_for);
        connection.unread = [
            &head.unwrap_or_default(),
            &*parts.read_buf,
            &connection.unread,
        ]
        .concat()
        .into();
        Some(connection)
    }
}

fn may_wait(request: &Request<Incoming>) -> bool {
    (request.method(), request.version()) == (&Method::GET, Version::HTTP_11)
        && request.body().is_end_stream()
}

/// Copies a request's head, so that it no longer references hyper's buffer. Drops the body.
fn copy_of(request: Request<Incoming>) -> Request {
    let (mut head, _) = request.into_parts();
    head.uri = head.uri.to_string().parse().unwrap_or(head.uri);
    for value in head.headers.values_mut() {
        if let Ok(copy) = HeaderValue::from_bytes(value.as_bytes()) {
            *value = copy;
        }
    }
    Request::from_parts(head, Body::empty())
}

/// Returns a dummy request to feed to hyper, so that hyper sends the response to the postponed `request`.
fn placeholder_for(request: &Request) -> Vec<u8> {
    let mut head = b"GET / HTTP/1.1\r\n".to_vec();
    for name in [header::CONNECTION, header::TE] {
        for value in request.headers().get_all(&name) {
            head.extend([name.as_ref(), &b": "[..], value.as_bytes(), b"\r\n"].concat());
        }
    }
    head.extend(b"\r\n");
    head
}

/// A fake timer that detects when hyper starts waiting for headers: hyper requests a timer only then. It never fires,
/// because [`Session::run`] enforces the timeout.
struct HeadTimer(Arc<Progress>);

struct Never;

impl rt::Timer for HeadTimer {
    fn sleep(&self, _: Duration) -> Pin<Box<dyn rt::Sleep>> {
        self.0.is_between.store(true, Relaxed);
        self.0.bytes_read.store(0, Relaxed);
        Box::pin(Never)
    }

    fn sleep_until(&self, _: std::time::Instant) -> Pin<Box<dyn rt::Sleep>> {
        self.sleep(Duration::MAX)
    }
}

impl rt::Sleep for Never {}

impl Future for Never {
    type Output = ();

    fn poll(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<()> {
        Poll::Pending
    }
}

impl Connection {
    pub(super) fn new(io: Box<dyn Io>) -> Self {
        Self {
            io,
            unread: Bytes::new(),
            progress: Arc::default(),
        }
    }

    /// Reads more bytes into `unread`, without holding a buffer while waiting. Returns `false` on EOF or an error.
    pub(super) fn read_ahead(&mut self) -> impl Future<Output = bool> {
        poll_fn(|cx| {
            let mut bytes = [MaybeUninit::uninit(); BUFFER_BYTES / 2];
            let mut bytes = ReadBuf::uninit(&mut bytes);
            let read = ready!(Pin::new(&mut self.io).poll_read(cx, &mut bytes));
            self.unread = [&self.unread, bytes.filled()].concat().into();
            Poll::Ready(read.is_ok() && !bytes.filled().is_empty())
        })
    }
}

impl AsyncRead for Connection {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let room = buffer.remaining();
        match self.unread.len() {
            0 => ready!(Pin::new(&mut self.io).poll_read(cx, buffer))?,
            bytes if bytes <= room => buffer.put_slice(&std::mem::take(&mut self.unread)),
            _ => buffer.put_slice(&self.unread.split_to(room)),
        }
        let (progress, bytes) = (&self.progress, room - buffer.remaining());
        if progress
            .bytes_read
            .fetch_add(bytes, Relaxed)
            .saturating_add(bytes)
            >= BUFFER_BYTES
        {
            progress.has_grown.store(true, Relaxed);
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Connection {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.progress.is_unflushed.store(true, Relaxed);
        Pin::new(&mut self.io).poll_write_vectored(cx, parts)
    }

    fn is_write_vectored(&self) -> bool {
        self.io.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        // Between requests, hyper's own read notices a client that leaves.
        if self.progress.is_between.load(Relaxed) && !self.progress.is_unflushed.load(Relaxed) {
            return Poll::Ready(Ok(()));
        }
        // hyper calls this only after writing its whole buffer, so a completed flush means that no output is pending.
        let flushed = Pin::new(&mut self.io).poll_flush(cx);
        (self.progress.is_unflushed).store(flushed.is_pending(), Relaxed);
        flushed
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_shutdown(cx)
    }
}
