//! Takes the most frequent requests, appends to streams and their reads, past axum's router.

use std::{
    convert::Infallible,
    sync::{Arc, atomic::Ordering::Relaxed},
};

use axum::{
    Router,
    extract::Request,
    http::{Method, Version},
    response::Response,
};
use futures_util::{TryFutureExt, future::Either};
use tower::Service;

use super::{
    Guards, HttpOptions, Server, access,
    call::Params,
    cors::Grant,
    observe, router,
    routes::{REST, Route},
    socket::Lender,
};
use crate::{Engine, Streams};

/// The routes of a server, to be served without additions.
///
/// It gives the same answers as the router of [`app_with_streams`](super::app_with_streams), but takes less processor
/// time for an append to a stream, and for a server-sent event.
#[derive(Clone, Debug)]
pub struct App {
    pub(super) router: Router,
    shortcut: Option<Shortcut>,
    /// Whether the router may have layers of an embedding program.
    is_foreign: bool,
}

/// Calls the handlers of `POST` and `GET /v1/stream/{name}`, and does the work of the router's layers.
#[derive(Clone)]
struct Shortcut {
    server: Arc<Server>,
    hosts: Arc<[String]>,
    routes: Vec<&'static Route>,
}

impl std::fmt::Debug for Shortcut {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Shortcut").finish_non_exhaustive()
    }
}

impl App {
    /// Takes the arguments of [`app_with_streams`](super::app_with_streams).
    pub fn with_streams(
        engine: Arc<Box<dyn Engine>>,
        options: HttpOptions,
        streams: Arc<Streams>,
        guards: Guards,
    ) -> Self {
        // Only the router logs requests.
        let is_allowed = !observe::logs_requests();
        let server = Server::new(engine, options, Some(streams), guards.tokens);
        let is_frequent = |route: &&Route| {
            is_allowed
                && route.path == "/v1/stream/{*name}"
                && matches!(route.method, Method::POST | Method::GET)
        };
        Self {
            router: router(&server, &guards.hosts),
            is_foreign: false,
            shortcut: Some(Shortcut {
                server,
                hosts: guards.hosts.into(),
                routes: REST.iter().filter(is_frequent).collect(),
            }),
        }
    }

    /// Lets caches reuse the messages of a stream for this many seconds without asking the server. Removed messages may
    /// then be served for that long. The default is 0. If the server needs tokens, only private caches may store them.
    #[must_use]
    pub fn with_cache_seconds(self, seconds: u32) -> Self {
        if let Some(Shortcut { server, .. }) = &self.shortcut {
            server.cache_seconds.store(seconds, Relaxed);
        }
        self
    }

    pub(super) fn of(router: Router) -> Self {
        Self {
            router,
            shortcut: None,
            is_foreign: true,
        }
    }

    /// Answers a request. `lender` is that of the connection, unless the connection is encrypted.
    pub(super) fn answer(
        &self,
        request: Request,
        lender: Option<&Lender>,
    ) -> impl Future<Output = Result<Response, Infallible>> + use<> {
        let mut request = observe::add_host(request);
        if let Some(lender) = lender.filter(|_| !self.is_foreign)
            && (request.method(), request.version()) == (&Method::GET, Version::HTTP_11)
        {
            request.extensions_mut().insert(lender.clone());
        }
        if let Some(shortcut) = &self.shortcut
            && let Some((route, params)) = shortcut.find(&request)
        {
            let grant = Grant::of(&shortcut.server, request.headers());
            let answer = route.answer(Arc::clone(&shortcut.server), Ok(params), request);
            let answer = answer.map_ok(|mut response| {
                grant.add_to(response.headers_mut());
                response
            });
            return Either::Left(observe::measure(answer));
        }
        // A router is always ready. Its future is boxed because it is large, and every request would move that much.
        Either::Right(Box::pin(self.router.clone().call(request)))
    }
}

impl Shortcut {
    /// Returns `None` for other routes, and for any request that the router would refuse.
    fn find(&self, request: &Request) -> Option<(&'static Route, Params)> {
        let route = self
            .routes
            .iter()
            .find(|it| it.method == request.method())?;
        let params = Params::of_stream(request.uri().path())?;
        (self.hosts.is_empty() || access::is_known_host(&self.hosts, request.headers()))
            .then_some((route, params))
    }
}

#[cfg(test)]
mod tests {
    use axum::{
        body::{Body, to_bytes},
        http::header,
    };
    use proglog::Options;

    use super::*;
    use crate::{EngineKind, Mode, StreamLimits};

    #[tokio::test(flavor = "multi_thread")]
    async fn the_shortcut_answers_like_the_router() {
        let (directory, kind) = (tempfile::tempdir().unwrap(), EngineKind::Native);
        let engine = crate::open(kind, directory.path(), Mode::Write, Options::new()).unwrap();
        let streams = Streams::open(
            directory.path(),
            kind,
            Options::new(),
            StreamLimits::default(),
        );
        let guards = Guards {
            tokens: None,
            hosts: vec!["here".to_owned()],
        };
        let mut options = HttpOptions::for_records(100);
        options.allowed_origins = vec!["https://app.example".parse().unwrap()];
        let app = App::with_streams(Arc::new(engine), options, Arc::new(streams), guards);
        let routed = App::of(app.router.clone());
        let request = |method: &str, name: &str, host: &str| {
            let request = Request::builder().method(method).header("host", host);
            let request = request.uri(format!("/v1/stream/{name}"));
            // Every append after the first is a retry, and so gets the same answer.
            let headers = [
                ("producer-id", "p"),
                ("producer-epoch", "0"),
                ("producer-seq", "0"),
                ("origin", "https://app.example"),
            ];
            let request = headers
                .iter()
                .fold(request, |it, (name, value)| it.header(*name, *value));
            let request = request.header("content-type", "text/plain");
            request.body(Body::from("hello")).unwrap()
        };
        let ask = async |app: &App, request| {
            let (mut head, body) = app.answer(request, None).await.unwrap().into_parts();
            // The connection adds the length if the router has not.
            head.headers.remove(header::CONTENT_LENGTH);
            (
                head.status,
                head.headers,
                to_bytes(body, 1000).await.unwrap(),
            )
        };
        let names = ["a", "a/b/", "%C3%A4%2F+", "/a", "100%"];
        for name in names {
            assert_eq!(ask(&routed, request("PUT", name, "here")).await.0, 201);
            assert_eq!(ask(&app, request("POST", name, "here")).await.0, 200);
            let shortcut = app.shortcut.as_ref().unwrap();
            assert!(shortcut.find(&request("POST", name, "here:80")).is_some());
        }
        for name in names
            .into_iter()
            .chain(["", "missing", "%FF", "a?offset=x"])
        {
            for method in ["POST", "GET", "HEAD", "PATCH"] {
                for host in ["here", "elsewhere"] {
                    let expected = ask(&routed, request(method, name, host)).await;
                    let answer = ask(&app, request(method, name, host)).await;
                    assert_eq!(answer, expected, "{method} {name} at {host}");
                }
            }
        }
    }
}
