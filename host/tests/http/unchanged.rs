//! Tests that readers get what a stream has accepted, or an error.

use base64::{Engine as _, prelude::BASE64_STANDARD};
use futures_lite::StreamExt;
use proglog_server::StreamLimits;
use serde_json::{Value, json};
use tower::ServiceExt;

use crate::{program::on_both_engines, server::request, streams::Logs};

on_both_engines!(
    a_live_reader_gets_a_split_character_whole,
    text_may_be_split_anywhere_and_read_from_any_message,
    text_that_is_not_utf8_is_delivered_unchanged_or_ends_the_events,
);

const TEXT: (&str, &str) = ("content-type", "text/plain");
const CLOSED: (&str, &str) = ("stream-closed", "true");
const EVENTS: &str = "/v1/stream/s?offset=-1&live=sse";
const FOLLOW: &str = "/v1/follow?stream=s&offset=-1";

fn append(logs: &Logs, method: &str, headers: &[(&str, &str)], message: &[u8]) {
    let request = request(method, "/v1/stream/s", headers, message);
    assert!(logs.server.status(request).is_success());
}

fn data_of<'a>(events: &'a str, kind: &str) -> Vec<&'a str> {
    let head = format!("event: {kind}\ndata:");
    let data = |event: &'a str| event.strip_prefix(&head)?.lines().next();
    events.split("\n\n").filter_map(data).collect()
}

/// Returns the bytes that the events of `/v1/follow` carry.
fn followed(events: &str) -> Vec<u8> {
    let bytes = |data| {
        let event: Value = serde_json::from_str(data).unwrap();
        match (event["text"].as_str(), event["base64"].as_str()) {
            (Some(text), _) => text.into(),
            (None, base64) => BASE64_STANDARD.decode(base64.unwrap_or_default()).unwrap(),
        }
    };
    data_of(events, "stream")
        .into_iter()
        .flat_map(bytes)
        .collect()
}

fn a_live_reader_gets_a_split_character_whole(engine: &str) {
    for path in [EVENTS, FOLLOW] {
        let logs = Logs::new(engine, StreamLimits::default());
        append(&logs, "PUT", &[TEXT], b"a ");
        append(&logs, "POST", &[TEXT], b"smile \xf0\x9f");
        let (runtime, app) = (&logs.server.runtime, logs.server.app.clone());
        let response = runtime.block_on(app.oneshot(request("GET", path, &[], "")));
        let (mut body, mut events) = (
            response.unwrap().into_body().into_data_stream(),
            String::new(),
        );
        let mut read_until = |end: &str| {
            while !(events.contains(end) && events.ends_with("\n\n")) {
                let bytes = runtime.block_on(body.next()).unwrap().unwrap();
                events += str::from_utf8(&bytes).unwrap();
            }
        };
        read_until("smile");
        append(&logs, "POST", &[TEXT], b"\x98");
        append(&logs, "POST", &[TEXT, CLOSED], b"\x80!");
        read_until("streamClosed");
        assert!(!events.contains("base64"), "{events}");
        let text = data_of(&events, "data").concat() + str::from_utf8(&followed(&events)).unwrap();
        assert_eq!(text, "a smile 😀!");
    }
}

fn text_may_be_split_anywhere_and_read_from_any_message(engine: &str) {
    for (characters, piece_bytes) in [(20, 1), (20, 4), (700_000, 190_000)] {
        let (mut logs, text) = (
            Logs::new(engine, StreamLimits::default()),
            "€".repeat(characters),
        );
        append(&logs, "PUT", &[TEXT], b"");
        for piece in text.as_bytes().chunks(piece_bytes) {
            append(&logs, "POST", &[TEXT], piece);
        }
        append(&logs, "POST", &[CLOSED], b"");
        let events =
            |logs: &Logs, path| data_of(&logs.ask("GET", path, &[], "").1, "data").concat();
        let second = "/v1/stream/s?offset=0000000000000000_0000000000000001&live=sse";
        for _ in 0..2 {
            assert!(events(&logs, EVENTS) == text);
            assert!(events(&logs, second) == text[piece_bytes / 3 * 3..]);
            assert!(!logs.ask("GET", FOLLOW, &[], "").1.contains("base64"));
            logs.restart();
        }
        // The rest of a character whose beginning is gone is left out.
        logs.json("DELETE", "/v1/records/s?offset=0", "");
        assert!(events(&logs, second) == text[piece_bytes.next_multiple_of(3)..]);
        assert!(events(&logs, EVENTS) == text[piece_bytes.next_multiple_of(3)..]);
    }
}

fn text_that_is_not_utf8_is_delivered_unchanged_or_ends_the_events(engine: &str) {
    // The second ends as if its last character were incomplete.
    for latin1 in [&b"K\xf6ln"[..], b"caf\xe9"] {
        let logs = Logs::new(engine, StreamLimits::default());
        append(&logs, "PUT", &[TEXT], b"in ");
        append(&logs, "POST", &[TEXT, CLOSED], latin1);
        let all = [b"in ", latin1].concat();
        let (_, _, body) = logs.server.call(request("GET", "/v1/stream/s", &[], ""));
        assert_eq!(body, all);
        assert_eq!(followed(&logs.ask("GET", FOLLOW, &[], "").1), all);
        let events = logs.ask("GET", EVENTS, &[], "").1;
        assert_eq!(data_of(&events, "data"), ["in "]);
        assert!(data_of(&events, "error")[0].contains("not UTF-8"));
    }
}

#[test]
fn a_byte_that_only_seemed_to_begin_a_character_is_not_dropped() {
    for (headers, next) in [(&[CLOSED][..], ""), (&[TEXT, CLOSED], "!")] {
        let logs = Logs::new("native", StreamLimits::default());
        append(&logs, "PUT", &[TEXT], b"caf\xe9");
        append(&logs, "POST", headers, next.as_bytes());
        let start = "offset=0000000000000000_0000000000000001";
        let events = logs
            .ask("GET", &format!("/v1/follow?stream=s&{start}"), &[], "")
            .1;
        assert_eq!(followed(&events), [b"\xe9", next.as_bytes()].concat());
        assert_eq!(
            logs.ask("GET", &format!("/v1/stream/s?{start}&live=sse"), &[], "")
                .0,
            400
        );
    }
}

#[test]
fn no_route_accepts_json_that_is_nested_too_deeply() {
    const JSON: (&str, &str) = ("content-type", "application/json");
    let logs = Logs::new("native", StreamLimits::default());
    logs.ask("PUT", "/v1/stream/s", &[JSON], "");
    let nested = |depth: usize| {
        format!(
            "{}1{}",
            r#"{"\"[":["#.repeat(depth / 2),
            "]}".repeat(depth / 2)
        )
    };
    let wide = json!({ "text": "[".repeat(2000), "lists": vec![[0]; 2000] }).to_string();
    for (value, is_accepted) in [(nested(502), false), (nested(500), true), (wide, true)] {
        let record = json!({ "value": BASE64_STANDARD.encode(&value) }).to_string();
        let lines = ("content-type", "application/x-ndjson");
        for (method, path, content_type, body) in [
            ("PUT", "/v1/stream/new", JSON, &value),
            ("POST", "/v1/stream/s", JSON, &value),
            ("POST", "/v1/stream/s", JSON, &format!("[1, {value}]")),
            ("POST", "/v1/stream/s", lines, &value),
            ("POST", "/v1/records/s", lines, &record),
        ] {
            let (status, response) = logs.ask(method, path, &[content_type], body);
            assert_eq!(status < 300, is_accepted, "{path}: {response}");
            assert_eq!(response.contains("500 levels"), !is_accepted, "{response}");
        }
    }
}
