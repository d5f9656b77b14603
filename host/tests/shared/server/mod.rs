//! Runs the REST server without a socket, for tests of its answers.
#![allow(dead_code, reason = "each test crate uses a part of it")]

pub(crate) mod scripted;

use std::sync::Arc;

use axum::{
    Router,
    body::{Body, Bytes, to_bytes},
    http::{HeaderMap, Request, StatusCode},
};
use proglog::Options;
use proglog_engine::{Engine, Mode};
use proglog_server::{
    EngineKind, StreamLimits, Streams,
    http::{App, Guards, HttpOptions},
    open,
};
use serde_json::Value;
use tempfile::{TempDir, tempdir};
use tower::ServiceExt;

use self::scripted::{Failing, Scripted};

/// A REST server that tests call directly.
pub(crate) struct Server {
    pub(crate) app: Router,
    log: Option<(EngineKind, TempDir)>,
    pub(crate) engine: Arc<Box<dyn Engine>>,
    pub(crate) runtime: tokio::runtime::Runtime,
    /// The directory of the streams, unless a test gives `app` its own.
    streams: TempDir,
}

/// Returns a service that answers requests as a server of these logs does.
pub(crate) fn router(
    log: Arc<Box<dyn Engine>>,
    options: HttpOptions,
    streams: Arc<Streams>,
    guards: Guards,
) -> Router {
    let app = App::new(log, options, streams, guards);
    Router::new().fallback(move |request| app.respond(request))
}

impl Server {
    pub(crate) fn new(engine: &str) -> Self {
        Self::with(engine, Options::new(), HttpOptions::for_records(16 << 20))
    }

    pub(crate) fn with(engine: &str, options: Options, http: HttpOptions) -> Self {
        let kind = if engine == "wasm" {
            EngineKind::Wasm
        } else {
            EngineKind::Native
        };
        let directory = tempdir().unwrap();
        let log = open(kind, directory.path(), Mode::Write, options).unwrap();
        let mut server = Self::over(log, Some((kind, directory)));
        server.app = router(
            Arc::clone(&server.engine),
            http,
            server.streams(),
            Guards::default(),
        );
        server
    }

    pub(crate) fn over(engine: Box<dyn Engine>, log: Option<(EngineKind, TempDir)>) -> Self {
        let mut server = Self {
            app: Router::new(),
            log,
            engine: Arc::new(engine),
            runtime: tokio::runtime::Runtime::new().unwrap(),
            streams: tempdir().unwrap(),
        };
        let (log, options) = (Arc::clone(&server.engine), HttpOptions::for_records(1000));
        server.app = router(log, options, server.streams(), Guards::default());
        server
    }

    pub(crate) fn streams(&self) -> Arc<Streams> {
        let (path, limits) = (self.streams.path(), StreamLimits::default());
        Arc::new(Streams::open(
            path,
            EngineKind::Native,
            Options::new(),
            limits,
        ))
    }

    /// Returns a `Failing` slot and a server. While the slot holds an error, appends fail with that error.
    pub(crate) fn scripted() -> (Failing, Self) {
        let failing = Failing::default();
        let engine = Scripted {
            failing: Arc::clone(&failing),
            wait: None,
        };
        (failing, Self::over(Box::new(engine), None))
    }

    /// Closes the log, lets `between` change its directory, and opens it again.
    pub(crate) fn reopened(self, between: impl FnOnce(&std::path::Path)) -> Self {
        let (kind, directory) = self.log.unwrap();
        drop(self.app);
        Arc::into_inner(self.engine).unwrap().close().unwrap();
        between(directory.path());
        let log = open(kind, directory.path(), Mode::Write, Options::new()).unwrap();
        Self::over(log, Some((kind, directory)))
    }

    pub(crate) fn call(&self, request: Request<Body>) -> (StatusCode, HeaderMap, Bytes) {
        self.runtime.block_on(async {
            let (parts, body) = self
                .app
                .clone()
                .oneshot(request)
                .await
                .unwrap()
                .into_parts();
            (
                parts.status,
                parts.headers,
                to_bytes(body, usize::MAX).await.unwrap(),
            )
        })
    }

    /// Returns the status of the answer, without waiting for its body.
    pub(crate) fn status(&self, request: Request<Body>) -> StatusCode {
        let answer = self.app.clone().oneshot(request);
        self.runtime.block_on(answer).unwrap().status()
    }

    pub(crate) fn call_json(&self, request: Request<Body>) -> (StatusCode, Value) {
        let (status, _, body) = self.call(request);
        (status, serde_json::from_slice(&body).unwrap())
    }

    pub(crate) fn post(&self, body: &str) -> (StatusCode, Value) {
        self.call_json(request("POST", "/", &[], body))
    }

    pub(crate) fn get(&self, path: &str, body: &str) -> (StatusCode, Value) {
        self.call_json(request("GET", path, &[], body))
    }
}

pub(crate) fn request(
    method: &str,
    path: &str,
    headers: &[(&str, &str)],
    body: impl AsRef<[u8]>,
) -> Request<Body> {
    let builder = Request::builder().method(method).uri(path);
    let builder = headers.iter().fold(builder, |builder, (name, value)| {
        builder.header(*name, *value)
    });
    builder.body(Body::from(body.as_ref().to_vec())).unwrap()
}

pub(crate) fn base64(bytes: &[u8]) -> String {
    use base64::{Engine, engine::general_purpose::STANDARD};
    STANDARD.encode(bytes)
}
