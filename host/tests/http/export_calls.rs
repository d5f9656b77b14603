//! On the wasm engine, `POST /` calls the module's export `append`, and `GET /` calls its export `read`.

use std::{path::Path, sync::Arc, thread};

use axum::http::StatusCode;
use proglog::Options;
use proglog_engine::Mode;
use proglog_sandbox::WasmLog;
use proglog_server::{
    EngineKind, StreamLimits, Streams,
    http::{Guards, HttpOptions},
};
use serde_json::json;
use tempfile::tempdir;

use crate::server::{Server, request};

const RECORD: &str = r#"{"record":{"value":"cGFpZA=="}}"#;

/// Returns a server with streams, as `proglog serve` runs it, and the counter of `[append, read]` for its log at `/`.
fn counted(directory: &Path) -> (Server, impl Fn() -> [u64; 2]) {
    let log = WasmLog::open(directory, Mode::Write, Options::new()).unwrap();
    let calls = log.call_counter();
    let mut server = Server::over(Box::new(log), None);
    let limits = StreamLimits::default();
    let streams = Streams::open(directory, EngineKind::Wasm, Options::new(), limits);
    server.app = crate::server::router(
        Arc::clone(&server.engine),
        HttpOptions::for_records(1000),
        Arc::new(streams),
        Guards::default(),
    );
    (server, calls)
}

#[test]
fn each_post_calls_append_and_each_get_calls_read() {
    let directory = tempdir().unwrap();
    let (server, calls) = counted(directory.path());
    for offset in 0..3_u64 {
        let position = json!({ "offset": offset });
        assert_eq!(server.post(RECORD), (StatusCode::OK, position.clone()));
        assert_eq!(calls(), [offset + 1, 2 * offset]);

        // The book sends the offset in the body. A browser has to send it in the query.
        let by_body = server.get("/", &position.to_string());
        assert_eq!(by_body.1["record"]["value"], "cGFpZA==");
        assert_eq!(calls(), [offset + 1, 2 * offset + 1]);
        assert_eq!(server.get(&format!("/?offset={offset}"), ""), by_body);
        assert_eq!(calls(), [offset + 1, 2 * offset + 2]);
    }
}

#[test]
fn concurrent_posts_call_append_once_each() {
    let directory = tempdir().unwrap();
    let (server, calls) = counted(directory.path());
    thread::scope(|scope| {
        for _ in 0..16 {
            scope.spawn(|| assert_eq!(server.post(RECORD).0, StatusCode::OK));
        }
    });
    assert_eq!(calls(), [16, 0]);
}

#[test]
fn keys_ranges_and_missing_offsets_call_neither_export() {
    let directory = tempdir().unwrap();
    let (server, calls) = counted(directory.path());
    let keyed = r#"{"record":{"value":"cGFpZA==","key":"aw=="}}"#;
    assert_eq!(server.post(keyed).0, StatusCode::OK);
    let range = request("GET", "/records?from=0", &[], "");
    assert_eq!(server.status(range), StatusCode::OK);
    assert_eq!(server.get("/?offset=1", "").0, StatusCode::NOT_FOUND);
    assert_eq!(calls(), [0, 0]);
}
