//! Sends conditions that do not hold to every route in the table that can change something.

use std::time::Duration;

use axum::{
    body::{Body, to_bytes},
    http::{HeaderMap, Request},
};
use proglog::{AppendOptions, NewRecord, Offset, Options, embed::Sequencer};
use serde_json::Value;
use tokio::time::timeout;

use super::{Condition, GRPC, REST};
use crate::http::{App, test_server::TestServer};

const STALE: (&str, &str) = ("if-match", "0000000000000000_0000000000000001");
const CURRENT: (&str, &str) = ("if-match", "0000000000000000_0000000000000003");
const ABSENT: (&str, &str) = ("if-none-match", "*");

/// A server whose stream `s` has three messages and a summary.
struct Site {
    app: App,
    server: TestServer,
}

impl Site {
    async fn new() -> Self {
        let server = TestServer::new();
        let app = server.app();
        let site = Self { app, server };
        site.send("PUT /v1/stream/s", None, b"[1,2,3]").await;
        assert_eq!(
            site.send(&site.summarize().await, None, b"old").await.0,
            200
        );
        site
    }

    async fn send(
        &self,
        line: &str,
        condition: Option<(&str, &str)>,
        body: &[u8],
    ) -> (u16, HeaderMap, String) {
        let (method, path) = line.split_once(' ').unwrap();
        let headers = [("content-type", "application/json")]
            .into_iter()
            .chain(condition);
        let request = Request::builder().method(method).uri(path);
        let request = headers.fold(request, |it, (name, value)| it.header(name, value));
        let request = request.body(Body::from(body.to_vec())).unwrap();
        let (head, body) = self.app.respond(request).await.unwrap().into_parts();
        let body = to_bytes(body, usize::MAX).await.unwrap();
        (
            head.status.as_u16(),
            head.headers,
            String::from_utf8(body.into()).unwrap(),
        )
    }

    async fn get(&self, path: &str) -> String {
        self.send(&format!("GET {path}"), None, b"").await.2
    }

    /// Returns the request that stores a summary.
    async fn summarize(&self) -> String {
        let removals: Value = serde_json::from_str(&self.get("/v1/removals/s").await).unwrap();
        let revision = removals["revision"].as_str().unwrap();
        format!(
            "PUT /v1/summary/s?offset={}&revision={revision}&history=keep",
            CURRENT.1
        )
    }

    async fn state(&self) -> [String; 3] {
        [
            self.get("/v1/stream/s").await,
            self.get("/v1/removals/s").await,
            self.get("/v1/settings/s").await,
        ]
    }

    /// Returns the queries and the body with which a route that takes `If-Match` changes the stream.
    async fn examples(&self, line: &str) -> (Vec<String>, Vec<u8>) {
        let (queries, body): (&[&str], &[u8]) = match line {
            "POST /v1/stream/s" => (&[""], b"4"),
            "DELETE /v1/stream/s" | "DELETE /v1/summary/s" | "POST /v1/compact/s" => (&[""], b""),
            "PATCH /v1/settings/s" => (&[""], br#"{"retain_seconds":999}"#),
            "POST /v1/records/s" => (&["", "?skip_to=9"], br#"{"value":"NA=="}"#),
            "DELETE /v1/records/s" => (
                &["?before=3", "?after=0", "?offset=0", "?retain_seconds=0"],
                b"",
            ),
            "POST /v1/effects/s" => (&[""], b"[]"),
            "PUT /v1/summary/s" => return (vec![self.summarize().await], b"new".into()),
            "POST /v1/producers/YQ/s" => {
                let records = [NewRecord::new("4")];
                let frames = Sequencer::new(Options::new()).encode(
                    &records,
                    AppendOptions::new(),
                    Offset(0),
                    0,
                );
                return (vec![line.to_owned()], frames.unwrap().1.as_bytes().into());
            }
            _ => panic!("{line} needs an example"),
        };
        (
            queries.iter().map(|it| format!("{line}{it}")).collect(),
            body.into(),
        )
    }
}

#[tokio::test]
async fn a_stream_has_no_modification_date_and_its_head_no_length() {
    let site = Site::new().await;
    let (status, headers, _) = site.send("HEAD /v1/stream/s", None, &[]).await;
    assert_eq!((status, headers.get("content-length")), (200, None));
    let date = ("if-unmodified-since", "Sat, 01 Jan 2000 00:00:00 GMT");
    assert_eq!(
        site.send("DELETE /v1/stream/s", Some(date), &[]).await.0,
        204
    );
}

#[tokio::test]
async fn every_change_evaluates_its_condition_or_is_refused() {
    let site = Site::new().await;
    let before = site.state().await;
    for route in REST.iter().chain(GRPC).filter(|it| !it.method.is_safe()) {
        for path in route.paths() {
            let line = format!(
                "{} {}",
                route.method,
                path.replace("{*name}", "s").replace("{id}", "YQ")
            );
            let line = line.replace(['{', '}'], "");
            for condition in [STALE, ABSENT, ("if-none-match", "\"tag\"")] {
                let (expected, (lines, body)) = match (route.condition, condition) {
                    (Condition::IfMatch, STALE) if path.contains("{*name}") => {
                        (412, site.examples(&line).await)
                    }
                    (Condition::IfAbsent, ABSENT) => (412, (vec![line.clone()], Vec::new())),
                    _ => (400, (vec![line.clone()], Vec::new())),
                };
                for line in lines {
                    let (status, _, response) = site.send(&line, Some(condition), &body).await;
                    let is_refused = response.contains("cannot be evaluated");
                    assert_eq!(
                        (status, is_refused),
                        (expected, expected == 400),
                        "{line}: {response}"
                    );
                    assert_eq!(site.state().await, before, "{line}");
                }
            }
        }
    }
}

#[tokio::test]
async fn every_condition_that_holds_lets_the_change_through() {
    for route in REST.iter().filter(|it| it.condition == Condition::IfMatch) {
        let path = route.paths().last().unwrap().replace("{*name}", "s");
        let site = Site::new().await;
        let (lines, body) =
            (site.examples(&format!("{} {}", route.method, path.replace("{id}", "YQ")))).await;
        let (status, _, response) = site.send(&lines[0], Some(CURRENT), &body).await;
        assert!(status < 300, "{}: {response}", lines[0]);
    }
}

#[tokio::test]
async fn a_condition_needs_what_it_is_about() {
    let site = Site::new().await;
    for status in [204, 412] {
        let any = Some(("if-match", "*"));
        assert_eq!(site.send("DELETE /v1/summary/s", any, b"").await.0, status);
    }
    site.send("DELETE /v1/stream/s", None, b"").await;
    assert_eq!(
        site.send("DELETE /v1/records/s?offset=0", Some(STALE), b"")
            .await
            .0,
        400
    );
}

#[tokio::test(flavor = "multi_thread")]
#[expect(clippy::await_holding_lock, reason = "as another change does")]
async fn a_condition_is_evaluated_after_the_wait_for_other_changes() {
    for (line, body) in [
        ("DELETE /v1/summary/s", &b""[..]),
        ("POST /v1/compact/s", b""),
        ("POST /v1/effects/s", b"[]"),
        ("PATCH /v1/settings/s", br#"{"retain_seconds":999}"#),
    ] {
        let site = Site::new().await;
        let log = site.server.streams.get("s").unwrap().log();
        let alone = log.pause_maintenance();
        let mut change = Box::pin(site.send(line, Some(CURRENT), body));
        assert!(
            timeout(Duration::from_millis(50), &mut change)
                .await
                .is_err()
        );
        assert_eq!(site.send("POST /v1/stream/s", None, b"4").await.0, 204);
        drop(alone);
        assert_eq!(change.await.0, 412, "{line}");
    }
}

#[tokio::test(flavor = "multi_thread")]
#[expect(clippy::await_holding_lock, reason = "as another change does")]
async fn a_tag_is_compared_after_the_wait_for_another_change_of_the_summary() {
    let site = Site::new().await;
    let tag = site.send("GET /v1/summary/s", None, b"").await.1["etag"].clone();
    let stream = site.server.streams.get("s").unwrap();
    let (log, condition) = (stream.log(), Some(("if-match", tag.to_str().unwrap())));
    let alone = log.pause_maintenance();
    let mut withdraw = Box::pin(site.send("DELETE /v1/summary/s", condition, b""));
    assert!(
        timeout(Duration::from_millis(50), &mut withdraw)
            .await
            .is_err()
    );
    stream.withdraw_summary(&log, &alone).unwrap();
    drop(alone);
    assert_eq!(withdraw.await.0, 412);
}
