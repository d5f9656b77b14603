//! Answers a request: checks its host and origin, finds its route, and measures it.
//!
//! [`App`] bypasses axum's router, whose overhead is 20% in the `1-stream` benchmark of `make bench-server`.

use std::{
    convert::Infallible,
    sync::Arc,
    time::{Duration, Instant},
};

use axum::{
    body::{Body, HttpBody},
    extract::Request,
    http::{HeaderValue, Method, header},
    response::{IntoResponse, Response},
};
use futures_util::future::{Either, FutureExt, ready};
use tracing::Level;

use super::{
    Guards, HttpOptions, Server, access,
    call::Call,
    cors::{self, Grant},
    routes::Target,
    socket::Lender,
};
use crate::{Engine, ServerError, Streams, metrics::METRICS};

/// A server's routes.
#[derive(Clone)]
pub struct App {
    server: Arc<Server>,
    /// Set if connections are encrypted.
    #[cfg(feature = "tls")]
    pub(super) tls: Option<Arc<super::Tls>>,
    /// Takes the place of the routes in tests of connections.
    #[cfg(test)]
    pub(super) stand_in: Option<axum::Router>,
}

impl App {
    /// Serves the log of `engine` at `/`, and `streams` below `/v1/`. Answers only the requests that `guards` allow. The
    /// log is shared, so that the caller can close it after serving.
    pub fn new(
        engine: Arc<Box<dyn Engine>>,
        options: HttpOptions,
        streams: Arc<Streams>,
        guards: Guards,
    ) -> Self {
        Self {
            server: Server::new(engine, options, streams, guards),
            #[cfg(feature = "tls")]
            tls: None,
            #[cfg(test)]
            stand_in: None,
        }
    }

    /// Answers with status 503, without calling a route. Pages of the allowed origins can read the answer.
    pub(super) fn refuse(&self, request: &Request) -> Response {
        let mut response = ServerError::Busy.into_response();
        if let Some(grant) = Grant::of(&self.server, request.headers()) {
            grant.add_to(response.headers_mut());
        }
        METRICS.answered(Duration::ZERO, response.status().as_u16());
        response
    }

    /// Answers a request that has no connection, as in tests.
    pub fn respond(
        &self,
        request: Request,
    ) -> impl Future<Output = Result<Response, Infallible>> + use<> {
        self.answer(request, None)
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
        #[cfg(test)]
        if let Some(router) = self.stand_in.clone() {
            return Either::Right(Box::pin(tower::ServiceExt::oneshot(router, request)));
        }
        let answer = self.server.answer(request, lender.cloned());
        #[cfg(test)]
        let answer = Either::Left(answer);
        answer
    }
}

impl Server {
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
                at_once(cors::preflight())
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
                // A handler of HEAD has no body, so it does not know the length of a GET.
                let bytes = bytes.filter(|&it| it > 0);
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
