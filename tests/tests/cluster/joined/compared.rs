//! Sends each random request to a standalone server and to one of three joined servers. The responses must match.

use fastrand::Rng;
use proglog_harness::Server;
use proglog_tests::seeds;
use serde_json::{Value, json};

use super::{frames, join};
use crate::{
    nodes::Nodes,
    postgres::Postgres,
    store::{Store, serve, serve_directory},
};

const STEPS: usize = 300;
/// Ships up to two batches of one record to the log at `/`.
const SHIPMENT: &str = "POST /producers/ZA/records";

/// In `line` and in the headers, `{end}` stands for the cursor at the stream's end and `{revision}` for its revision.
#[derive(Debug, Default)]
struct Request {
    stream: String,
    line: String,
    headers: Vec<(&'static str, String)>,
    body: Vec<u8>,
}

#[test]
fn any_joined_server_answers_like_a_single_one_on_nats() {
    seeds::for_each("SERVERS", 8, |rng| {
        let nodes = Nodes::deaf();
        let single = serve(&nodes, "--dir alone");
        compare(&nodes, Comparison::on_nats(&single), rng, request);
    });
}

#[test]
fn a_joined_server_on_nats_removes_a_shipment_only_as_a_whole() {
    let nodes = Nodes::deaf();
    let (single, [joined]) = (serve(&nodes, "--dir alone"), join(&nodes, ""));
    let shipment = |sequences| Request {
        line: SHIPMENT.to_owned(),
        body: frames(sequences),
        ..Request::default()
    };
    let mut comparison = Comparison::on_nats(&single);
    // The second shipment repeats a record, so its block has only one.
    for request in [shipment(0..2), shipment(1..3), removal(1), removal(2)] {
        comparison.check(&request, &joined, &joined);
    }
    assert_eq!(comparison.inside_blocks, Some(vec![1]));
}

#[test]
fn any_joined_server_answers_like_a_single_one_on_postgres() {
    let postgres = Postgres::deaf();
    seeds::for_each("REWRITES", 2, |rng| {
        postgres.sql("DROP SCHEMA IF EXISTS proglog CASCADE");
        let single = serve(&postgres, "--dir alone");
        compare(
            &postgres,
            Comparison::exact(&single),
            rng,
            request_or_rewrite,
        );
    });
}

#[test]
fn any_server_on_postgres_answers_like_one_with_a_directory() {
    let postgres = Postgres::shared();
    seeds::for_each("REWRITES", 3, |rng| {
        postgres.sql("DROP SCHEMA IF EXISTS proglog CASCADE");
        let directory = tempfile::tempdir().unwrap();
        let single = serve_directory(directory.path());
        compare(&postgres, Comparison::exact(&single), rng, |rng, step| {
            loop {
                let request = request_without_segments(rng, step);
                if !redacts_removed(&request, &single) {
                    return request;
                }
            }
        });
    });
}

fn compare(
    store: &dyn Store,
    mut comparison: Comparison<'_>,
    rng: &mut Rng,
    draw: impl Fn(&mut Rng, usize) -> Request,
) {
    let mut joined = join::<3>(store, "");
    for step in 0..STEPS {
        if rng.u8(..100) == 0 {
            [joined[rng.usize(..3)]] = join(store, "");
        }
        let request = draw(rng, step);
        let [asked, other] = [(); 2].map(|()| &joined[rng.usize(..3)]);
        print!("step {step}: ");
        comparison.check(&request, asked, other);
    }
}

struct Comparison<'a> {
    single: &'a Server,
    /// On NATS: the offsets of `/` at which only the single server begins a block. A joined server stores a shipment
    /// in one block, and NATS removes whole blocks (see docs/operate/nats.md).
    inside_blocks: Option<Vec<u64>>,
}

impl<'a> Comparison<'a> {
    fn exact(single: &'a Server) -> Self {
        Self {
            single,
            inside_blocks: None,
        }
    }

    fn on_nats(single: &'a Server) -> Self {
        Self {
            single,
            inside_blocks: Some(Vec::new()),
        }
    }

    /// Sends `request` to the single server and to `asked`, and compares their answers.
    fn check(&mut self, request: &Request, asked: &Server, other: &Server) {
        let mut expected = answer(request, self.single, self.single);
        println!("{} {:?}: {}", request.line, request.headers, expected[0]);
        let body = &expected[3][0];
        if let Some(offsets) = &mut self.inside_blocks
            && request.line == SHIPMENT
            && body["appended"] == 2
        {
            offsets.push(body["offset"].as_u64().unwrap());
        }
        let split = (self.inside_blocks.iter().flatten().copied())
            .find(|&it| request.line == removal(it).line && body["lowest_offset"] == it);
        if let Some(offset) = split {
            expected[3][0]["lowest_offset"] = json!(offset - 1);
        }
        assert_eq!(answer(request, asked, other), expected, "{request:?}");
        if let Some(offset) = split {
            // Remove the whole shipment, so that both logs are equal again.
            self.check(&removal(offset + 1), asked, other);
        }
    }
}

fn removal(before: u64) -> Request {
    Request {
        line: format!("DELETE /v1/records?before={before}"),
        ..Request::default()
    }
}

/// Returns whether `request` redacts in a stream that is not served. Only a directory may still keep such a stream.
fn redacts_removed(request: &Request, server: &Server) -> bool {
    let target = request.line.strip_prefix("DELETE /v1/records/");
    (target.and_then(|it| it.split_once("?offset="))).is_some_and(|(stream, _)| {
        server.ask(&format!("HEAD /v1/stream/{stream}"), &[], "").0 != 200
    })
}

/// Returns a request whose effect does not depend on segment boundaries.
fn request_without_segments(rng: &mut Rng, step: usize) -> Request {
    loop {
        let mut request = request_or_rewrite(rng, step);
        let line = &mut request.line;
        if line.starts_with("PUT /v1/summary") && !line.contains("history") {
            line.push_str("&history=keep");
        }
        // A directory would report a lower durable offset until its next sync.
        *line = line.replace("durability=written", "durability=synced");
        // Set `stream-compact`, because compaction otherwise skips the last segment.
        if line.starts_with("PUT /v1/stream") {
            request.headers.push(("stream-compact", "key".to_owned()));
        }
        if !line.contains("before=") && line != "POST /v1/compact" {
            return request;
        }
    }
}

/// Like `request`, but sometimes returns a redaction, a cut, a compaction or an append with a key.
fn request_or_rewrite(rng: &mut Rng, step: usize) -> Request {
    let (log, offset) = (["", "/a", "/b", "/c"][rng.usize(..4)], rng.u8(..8));
    let keyed = json!({"value": "MQ==", "key": rng.u8(..2).to_string().repeat(4)});
    let (line, body) = match rng.u8(..40) {
        0..2 => (format!("DELETE /v1/records{log}?offset={offset}"), None),
        2..4 => (format!("DELETE /v1/records{log}?after={offset}"), None),
        4..6 => (format!("POST /v1/compact{log}"), None),
        6..12 => (format!("POST /v1/records{log}"), Some(keyed.to_string())),
        _ => return request(rng, step),
    };
    Request {
        line,
        body: body.unwrap_or_default().into(),
        ..Request::default()
    }
}

fn request(rng: &mut Rng, step: usize) -> Request {
    let [stream, source] = [(); 2].map(|()| ["a", "b", "c"][rng.usize(..3)]);
    let log = if rng.u8(..4) == 0 {
        String::new()
    } else {
        format!("/{stream}")
    };
    let (offset, sequence, reader) = (rng.u64(..8), rng.u64(..3), rng.u8(..2));
    let cursor = format!("{:016}_{offset:016}", 0);
    let kind = rng.u8(..56);
    let (mut headers, mut body) = (Vec::new(), format!("[{step},{step}]").into_bytes());
    let mut maybe = |one_in: u8, name, value: &str| {
        headers.extend((rng.u8(..one_in) == 0).then(|| (name, value.to_owned())));
    };

    let line = match kind {
        0..=5 => {
            maybe(3, "stream-forked-from", &format!("/v1/stream/{source}"));
            // Use a limit that no stream reaches, because the servers enforce retention at different times.
            maybe(5, "stream-retain-bytes", "100000");
            maybe(9, "stream-fork-offset", &cursor);
            maybe(9, "if-none-match", "*");
            maybe(9, "stream-closed", "true");
            maybe(9, "content-type", "text/plain");
            format!("PUT /v1/stream/{stream}")
        }
        6..=8 => {
            maybe(4, "if-match", "{end}");
            maybe(4, "if-match", &cursor);
            format!("DELETE /v1/stream/{stream}")
        }
        9..=12 => {
            maybe(3, "if-match", "{end}");
            maybe(5, "if-match", &cursor);
            maybe(4, "stream-seq", &sequence.to_string());
            maybe(9, "stream-closed", "true");
            format!(
                "POST /v1/stream/{stream}?durability={}",
                ["synced", "written"][step % 2]
            )
        }
        13..=18 => {
            maybe(1, "producer-id", "p");
            maybe(1, "producer-epoch", &(offset / 6).to_string());
            maybe(1, "producer-seq", &sequence.to_string());
            format!("POST /v1/stream/{stream}")
        }
        19..=21 => {
            maybe(3, "if-match", "{end}");
            body = frames(offset..offset + sequence);
            match &*log {
                "" => SHIPMENT.to_owned(),
                _ => format!("POST /v1/producers/ZA/{stream}"),
            }
        }
        22..=23 => {
            let producer = json!({"id": "cA==", "sequence": step as u64 / 100 + sequence});
            body = json!({"value": "MQ==", "producer": producer})
                .to_string()
                .into();
            "POST /v1/records".to_owned()
        }
        24 => return removal(offset),
        40..=41 => format!("DELETE /v1/records/{stream}?before={offset}"),
        42..=43 => {
            let producer = json!({"id": "p", "epoch": 0, "seq": sequence});
            body = json!([{"offset": offset / 2, "producer": producer}])
                .to_string()
                .into();
            format!("POST /v1/effects/{stream}")
        }
        25..=26 => {
            body = json!({"offset": offset}).to_string().into();
            format!("PUT /v1/readers/{reader}{log}")
        }
        27..=28 => format!("PUT /v1/summary/{stream}?offset={{end}}&revision={{revision}}"),
        44 => {
            format!("PUT /v1/summary/{stream}?offset={cursor}&revision={{revision}}&history=keep")
        }
        45 => format!("PUT /v1/summary/{stream}?offset={cursor}&revision={{revision}}"),
        46..=47 => {
            body = json!({"value": "MQ=="}).to_string().into();
            let parameter = ["expected_next_offset", "skip_to"][usize::from(kind - 46)];
            format!("POST /v1/records{log}?{parameter}={offset}")
        }
        48 => {
            let file = json!({"id": format!("f#{offset:012}"), "origin": "here"});
            body = json!({"files": [file], "origins": ["here"]})
                .to_string()
                .into();
            format!("POST /v1/positions{log}")
        }
        _ => {
            body.clear();
            maybe(1, "accept", "application/x-ndjson");
            match kind {
                29 => format!("DELETE /v1/summary/{stream}"),
                30 => format!("GET /v1/summary/{stream}"),
                31 => format!("GET /v1/removals/{stream}"),
                32 => format!("GET /v1/readers/{reader}{log}"),
                33 => format!("GET /v1/stream/{stream}?reader={reader}"),
                34 => format!("GET /v1/info{log}?producer=cA"),
                35 => "GET /v1/streams".to_owned(),
                36 => format!("GET /?offset={offset}"),
                37 => format!("HEAD /v1/stream/{stream}"),
                49 => format!("DELETE /v1/readers/{reader}{log}"),
                50 => format!("GET /v1/stream/{stream}?offset=now"),
                51 => format!("GET /v1/records{log}?last={sequence}"),
                52 => format!("GET /v1/records{log}?from={offset}"),
                53 => format!("GET /v1/stream/{stream}?offset={cursor}"),
                54 => format!("GET /v1/stream/{stream}?offset={{end}}"),
                _ => format!("GET /v1/stream/{stream}"),
            }
        }
    };
    let stream = stream.to_owned();
    Request {
        stream,
        line,
        headers,
        body,
    }
}

/// Sends `request` to `server`, with placeholders filled in from `other`. Strips times and random ids from the answer.
fn answer(request: &Request, server: &Server, other: &Server) -> Value {
    let fill = |text: &str| {
        let mut text = text.to_owned();
        if text.contains("{end}") {
            text = text.replace("{end}", &other.end(&request.stream).unwrap_or("0".into()));
        }
        if text.contains("{revision}") {
            let (_, removals) = other.ask(&format!("GET /v1/removals/{}", request.stream), &[], "");
            let removals: Value = serde_json::from_str(&removals).unwrap();
            text = text.replace("{revision}", removals["revision"].as_str().unwrap_or("0"));
        }
        text
    };
    let headers = Vec::from_iter(
        request
            .headers
            .iter()
            .map(|(name, value)| (*name, fill(value))),
    );
    let headers = Vec::from_iter(headers.iter().map(|(name, value)| (*name, &**value)));
    let answer = server.exchange(&fill(&request.line), &headers, &request.body);
    let parse = |line| serde_json::from_str(line).unwrap_or_else(|_| json!(line));
    let mut body: Value = answer.body().lines().map(parse).collect();
    if request.line == "GET /v1/streams" {
        body = (body[0]["streams"].as_array().unwrap().iter())
            .map(|it| json!([it["name"], it["content_type"]]))
            .collect();
    }
    drop_variable(&mut body);
    let header = |name| answer.headers().get(name).map(|it| it.to_str().unwrap());
    let next = header("stream-next-offset").and_then(|it| it.split('_').nth(1));
    let headers = [
        "stream-closed",
        "producer-seq",
        "producer-epoch",
        "stream-skipped",
    ]
    .map(header);
    json!([answer.status().as_u16(), next, headers, body])
}

fn drop_variable(value: &mut Value) {
    match value {
        Value::Array(values) => values.iter_mut().for_each(drop_variable),
        Value::Object(members) => {
            let variable = [
                "copies_left",
                "error",
                "id",
                "revision",
                "streamNextOffset",
                "segments",
                "store_bytes_after",
                "store_bytes_before",
                "timestamp",
            ];
            members.retain(|name, _| !variable.contains(&&**name) && !name.ends_with("_ms"));
            members.values_mut().for_each(drop_variable);
        }
        _ => {}
    }
}
