//! Answers a request: checks its host and origin, finds its route, and measures it.
//!
//! [`App`] bypasses axum's router, whose overhead is 20% in the `1-stream` benchmark of `make bench-server`.

use std::{
    convert::Infallible,
    sync::{Arc, atomic::Ordering::Relaxed},
    time::{Duration, Instant},
};

use axum::{
    Router,
    body::{Body, HttpBody},
    extract::Request,
    http::{HeaderValue, Method, header},
    response::{IntoResponse, Response},
    routing::any,
};
use futures_util::future::{Either, FutureExt, ready};
use tower::Service;
use tracing::Level;

use super::{
    Guards, HttpOptions, Server, access,
    call::Call,
    cors::{self, Grant},
    page::File,
    routes::Target,
    socket::Lender,
};
use crate::{Engine, ServerError, Streams, metrics::METRICS};

/// A server's routes, for use without additional routes or middleware.
///
/// It gives the same answers as the router of [`app_with_streams`](super::app_with_streams), but takes less processor
/// time per request and per server-sent event.
#[derive(Clone)]
pub struct App {
    handler: Handler,
    /// Set if connections are encrypted.
    #[cfg(feature = "tls")]
    pub(super) tls: Option<Arc<super::Tls>>,
}

#[derive(Clone)]
enum Handler {
    Own(Arc<Server>),
    /// A router of an embedding program, which may have layers.
    Foreign(Router),
}

impl std::fmt::Debug for App {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("App").finish_non_exhaustive()
    }
}

impl App {
    /// Creates the app. See [`app_with_streams`](super::app_with_streams) for the arguments.
    pub fn with_streams(
        engine: Arc<Box<dyn Engine>>,
        options: HttpOptions,
        streams: Arc<Streams>,
        guards: Guards,
    ) -> Self {
        let server = Server::new(engine, options, Some(streams), guards);
        Self::new(Handler::Own(server))
    }

    /// Lets caches reuse the messages of a stream for this many seconds without asking the server. Removed messages may
    /// then be served for that long. The default is 0. If the server needs tokens, only private caches may store them.
    #[must_use]
    pub fn with_cache_seconds(self, seconds: u32) -> Self {
        if let Handler::Own(server) = &self.handler {
            server.cache_seconds.store(seconds, Relaxed);
        }
        self
    }

    /// Sets the response size limit for non-live reads from a stream's beginning. The default is 16 MiB. All other
    /// reads are limited to 1 MiB, and a lower value of `bytes` is raised to that.
    #[must_use]
    pub fn with_catch_up_bytes_max(self, bytes: usize) -> Self {
        if let Handler::Own(server) = &self.handler {
            server.catch_up_bytes_max.store(bytes, Relaxed);
        }
        self
    }

    /// Lets the web page name the engine, as `--engine` does.
    #[doc(hidden)]
    #[must_use]
    pub fn with_engine_name(self, name: &'static str) -> Self {
        if let Handler::Own(server) = &self.handler {
            server.index.get_or_init(|| File::index(name));
        }
        self
    }

    pub(super) fn of(router: Router) -> Self {
        Self::new(Handler::Foreign(router))
    }

    fn new(handler: Handler) -> Self {
        Self {
            handler,
            #[cfg(feature = "tls")]
            tls: None,
        }
    }

    /// Answers with status 503, without calling a route. Pages of the allowed origins can read the answer.
    pub(super) fn refuse(&self, request: &Request) -> Response {
        let mut response = ServerError::Busy.into_response();
        if let Handler::Own(server) = &self.handler
            && let Some(grant) = Grant::of(server, request.headers())
        {
            grant.add_to(response.headers_mut());
        }
        METRICS.answered(Duration::ZERO, response.status().as_u16());
        response
    }

    /// Answers a request. `lender` is set only for unencrypted HTTP/1 connections.
    pub(crate) fn answer(
        &self,
        #[cfg_attr(not(feature = "tls"), expect(unused_mut))] mut request: Request,
        lender: Option<&Lender>,
    ) -> impl Future<Output = Result<Response, Infallible>> + use<> {
        #[cfg(feature = "tls")]
        if self.tls.is_some() {
            request.extensions_mut().insert(super::forwarded::Encrypted);
        }
        match &self.handler {
            Handler::Own(server) => Either::Left(server.answer(request, lender.cloned())),
            // A router needs no `poll_ready`. Box its large future, or every request would pay to move it.
            Handler::Foreign(router) => Either::Right(Box::pin(router.clone().call(request))),
        }
    }
}

impl Server {
    /// Returns a router that calls [`Server::answer`]. Registers every path, so the router can be merged and nested.
    pub(super) fn into_router(self: Arc<Self>) -> Router {
        let paths = self.routes.paths.clone();
        let answer = any(move |request| self.answer(request, None));
        let router = (paths.iter()).fold(Router::new(), |router, path| {
            router.route(path, answer.clone())
        });
        router.fallback_service(answer)
    }

    fn answer(
        self: &Arc<Self>,
        mut request: Request,
        lender: Option<Lender>,
    ) -> impl Future<Output = Result<Response, Infallible>> + use<> {
        let (began, is_head) = (Instant::now(), request.method() == Method::HEAD);
        // Copy the host from an HTTP/2 URI to the `Host` header, which all later checks read.
        if let Some(host) = request
            .uri()
            .authority()
            .and_then(|it| it.as_str().parse().ok())
        {
            request.headers_mut().entry(header::HOST).or_insert(host);
        }
        let asked = tracing::enabled!(Level::DEBUG).then(|| {
            // Strip any token that a mistyped URL has put in the path.
            let path = request.uri().path().split("access_token").next();
            format!("{} {}", request.method(), path.unwrap_or_default())
        });
        let (grant, is_post) = (
            Grant::of(self, request.headers()),
            request.method() == Method::POST,
        );
        // Keep this off the path of appends. `access::authorize` logs those that it refuses.
        if !is_post {
            access::log_refused_origin(self, request.headers());
        }
        let at_once = |response: Response| Either::Right(ready(response).boxed());
        // Load balancers and orchestrators ask the health routes by address.
        let is_probe = || {
            matches!(
                request.uri().path(),
                "/healthz" | "/readyz" | "/grpc.health.v1.Health/Check"
            )
        };
        let host = access::check_host(self, request.headers());
        let answer = match host.or_else(|error| is_probe().then_some(()).ok_or(error)) {
            Err(error) => at_once(error.into_response()),
            Ok(()) if request.method() == Method::OPTIONS && grant.is_some() => {
                at_once(cors::preflight(self))
            }
            Ok(()) => match self.routes.find(&request) {
                Target::Route(route, params) => {
                    let (head, body) = request.into_parts();
                    Either::Left(route.answer(Call {
                        server: Arc::clone(self),
                        head: Box::new(head),
                        body,
                        caller: None,
                        lender,
                        params,
                    }))
                }
                Target::File(file) => {
                    let headers = request.into_parts().0.headers;
                    Either::Right(async move { file.answer(&headers).await }.boxed())
                }
                Target::Answered(response) => at_once(response),
            },
        };
        async move {
            let mut response = answer.await;
            let (status, bytes) = (response.status(), response.body().size_hint().exact());
            let headers = response.headers_mut();
            if let Some(grant) = grant {
                grant.add_to(headers);
            }
            // An append's empty response needs no `Cache-Control`: caches never store it.
            if !(is_post && bytes == Some(0)) {
                let no_store = const { HeaderValue::from_static("no-store") };
                headers.entry(header::CACHE_CONTROL).or_insert(no_store);
            }
            if is_head {
                headers.extend(bytes.map(|it| (header::CONTENT_LENGTH, it.into())));
                *response.body_mut() = Body::empty();
            }
            let took = began.elapsed();
            METRICS.answered(took, status.as_u16());
            asked.inspect(|asked| {
                tracing::debug!("{asked} {} {} us", status.as_u16(), took.as_micros())
            });
            Ok(response)
        }
    }
}
