//! Clients can send the frames of another log to the REST server, and read the frames of the server's own log.

use std::{
    thread,
    time::{Duration, Instant},
};

use axum::{body::to_bytes, http::StatusCode};
use proglog::{
    Gap, GapCause, Header, Log, NewRecord, Offset, Options, Record, maintain::Compaction,
    storage::MemoryBackend,
};
use proglog_server::http::HttpOptions;
use serde_json::{Value, json};
use tower::ServiceExt;

use crate::program::on_both_engines;
use crate::server::{Server, request};

on_both_engines!(
    what_is_shipped_is_there_once_and_in_order,
    one_source_dates_no_record_of_others,
    batches_stay_whole,
    records_come_as_they_stand_in_the_stores,
    one_that_the_log_forgot_is_found,
    a_receipt_tells_a_loss_from_a_removal,
);

const LATE: &str = "source-timestamp-ms";

fn what_is_shipped_is_there_once_and_in_order(engine: &str) {
    let server = serving(engine);
    let source = source();
    source
        .append(
            NewRecord::new(b"\xff\0")
                .key("k")
                .headers(&[Header::new("h", "1")])
                .timestamp_ms(1000)
                .producer("another", 7),
        )
        .unwrap();
    source.append(NewRecord::new("b").timestamp_ms(0)).unwrap();
    let sent = |from| frames(&source, from);
    // Send the same records twice, as a client does when the first response is lost.
    for (appended, known) in [(2, 0), (0, 2)] {
        let answer = ship(&server, "_-8", sent(0));
        let expected = json!({ "sequence": 1, "offset": 1, "appended": appended, "known": known });
        assert_eq!(answer, (StatusCode::OK, expected));
    }
    source
        .append(NewRecord::new("c").timestamp_ms(1001))
        .unwrap();
    let answer = ship(&server, "_-8", sent(1));
    let expected = json!({ "sequence": 2, "offset": 2, "appended": 1, "known": 1 });
    assert_eq!(answer, (StatusCode::OK, expected));
    // A request without frames appends nothing. The answer has the last record of this source.
    let expected = json!({ "sequence": 2, "offset": 2, "appended": 0, "known": 0 });
    assert_eq!(ship(&server, "_-8", Vec::new()), (StatusCode::OK, expected));
    assert_eq!(
        ship(&server, "bmV3", Vec::new()).1,
        json!({ "appended": 0, "known": 0 })
    );

    let there = records(&server);
    assert_eq!(there.len(), 3);
    for (n, record) in there.iter().enumerate() {
        let from = source.read(Offset(n as u64)).unwrap();
        assert_eq!(record.value(), from.value());
        assert_eq!(record.key(), from.key());
        let producer = record.producer().unwrap();
        assert_eq!(
            (producer.id, producer.sequence),
            (&b"\xff\xef"[..], n as u64)
        );
    }
    let headers: Vec<_> = there[0].headers().collect();
    assert_eq!(headers, [("h", &b"1"[..]), (LATE, b"1000")]);
    assert_eq!(there[0].timestamp_ms(), Some(1000));
    assert_eq!(there[1].timestamp_ms(), None);
    assert_eq!(there[1].headers().count(), 0);
    // The records are durable, although the request did not ask for it.
    let health = server.get("/healthz", "").1;
    assert_eq!(health["durable_offset"], json!(3));
}

/// A source whose clock is years ahead must not affect the timestamps of other sources' records.
fn one_source_dates_no_record_of_others(engine: &str) {
    let server = serving(engine);
    for (id, timestamp_ms) in [("YQ", 4_000_000_000_000), ("Yg", 1000)] {
        let source = source();
        let record = NewRecord::new("x").timestamp_ms(timestamp_ms);
        source.append(record).unwrap();
        assert_eq!(ship(&server, id, frames(&source, 0)).0, StatusCode::OK);
    }
    server.post(r#"{"record":{"value":""}}"#);
    let times: Vec<_> = records(&server)
        .iter()
        .map(|record| {
            (
                record.timestamp_ms().unwrap(),
                record.appended_ms().unwrap(),
            )
        })
        .collect();
    let now_ms = times[2].0;
    assert!((1_700_000_000_000..4_000_000_000_000).contains(&now_ms));
    assert_eq!((times[0].0, times[1].0), (4_000_000_000_000, 1000));
    assert!(
        times
            .iter()
            .all(|(_, appended_ms)| now_ms - appended_ms < 60_000)
    );
}

fn batches_stay_whole(engine: &str) {
    let server = serving(engine);
    let source = source();
    source.append("0").unwrap();
    source.append_batch(["1", "2", "3"]).unwrap();
    source.append("4").unwrap();
    let ends: Vec<usize> = (0..5u64)
        .scan(0, |end, n| {
            *end += source.read(Offset(n)).unwrap().frame().len();
            Some(*end)
        })
        .collect();
    let all = frames(&source, 0);
    // The first records of a batch are appended only when the rest has arrived.
    let answer = ship(&server, "YQ", all[..ends[2]].to_vec());
    assert_eq!(answer.1["appended"], json!(1), "{answer:?}");
    let (status, answer) = ship(&server, "YQ", all[ends[0]..ends[2]].to_vec());
    assert_eq!(status, StatusCode::BAD_REQUEST);
    assert!(
        answer["error"]
            .as_str()
            .unwrap()
            .contains("no complete batch"),
        "{answer}"
    );
    let answer = ship(&server, "YQ", all[ends[0]..].to_vec());
    assert_eq!(answer.1["appended"], json!(4), "{answer:?}");
    let batches: Vec<_> = records(&server)
        .iter()
        .map(|record| (record.batch_remaining(), record.batch_records()))
        .collect();
    assert_eq!(batches, [(0, 0), (2, 0), (1, 0), (0, 3), (0, 0)]);

    // A batch is complete even if some of its records were removed by compaction.
    let source = Log::open_on(MemoryBackend::new(), Options::new().segment_bytes_max(200)).unwrap();
    let record = |value: &'static str, key: &'static str| NewRecord::new(value).key(key);
    source
        .append_batch([record("5", "a"), record("6", ""), record("7", "b")])
        .unwrap();
    source
        .append_batch([record("8", "a"), record("9", "b"), record("10", "")])
        .unwrap();
    while source.segments().len() < 2 {
        source.append(&[b'x'; 90]).unwrap();
    }
    let compacted = source.compact(&Compaction::new()).unwrap();
    assert_eq!(compacted.records_removed, 2);
    let answer = ship(&server, "Yg", frames(&source, 1));
    assert_eq!(answer.0, StatusCode::OK, "{answer:?}");
    let values: Vec<Vec<u8>> = records(&server)[5..9]
        .iter()
        .map(|record| record.value().to_vec())
        .collect();
    assert_eq!(
        values,
        [b"6".to_vec(), b"8".to_vec(), b"9".to_vec(), b"10".to_vec()]
    );
    let answer = server.get("/producers/Yg", "").1;
    assert_eq!(answer["sequence"], json!(source.next_offset().0 - 1));
}

fn records_come_as_they_stand_in_the_stores(engine: &str) {
    let server = serving(engine);
    let records = |query: &str| {
        let (status, headers, body) = server.call(request(
            "GET",
            &format!("/records?{query}"),
            &[],
            Vec::new(),
        ));
        assert_eq!(status, StatusCode::OK, "{query}");
        assert_eq!(headers["content-type"], "application/octet-stream");
        body
    };
    let began = Instant::now();
    assert!(records("from=0&wait_ms=200").is_empty());
    assert!(began.elapsed() >= Duration::from_millis(200));
    server
        .engine
        .append_batch(&[NewRecord::new("a"), NewRecord::new("b")])
        .unwrap();
    let large = vec![b'x'; 100_000];
    server
        .engine
        .append_batch(&[NewRecord::new(&large)])
        .unwrap();
    let frame = |n| server.engine.read(Offset(n)).unwrap().frame().to_vec();
    let small = [frame(0), frame(1)].concat();
    assert_eq!(records("from=0"), [small.clone(), frame(2)].concat());
    assert_eq!(records("bytes_max=1000&from=0"), small);
    assert_eq!(records("from=1&bytes_max=0"), frame(1));
    assert_eq!(records("from=2&bytes_max=1000&wait_ms=9999999"), frame(2));
    assert!(records("from=3").is_empty());
    // A request that waits is answered as soon as a record is appended.
    let waits = server.app.clone().oneshot(request(
        "GET",
        "/records?from=3&wait_ms=5000",
        &[],
        Vec::new(),
    ));
    let began = Instant::now();
    let waits = server.runtime.spawn(waits);
    thread::sleep(Duration::from_millis(100));
    server.post(r#"{"record":{"value":"Yw=="}}"#);
    let answer = server.runtime.block_on(waits).unwrap().unwrap();
    assert!(
        began.elapsed() < Duration::from_secs(5),
        "{:?}",
        began.elapsed()
    );
    let body = server
        .runtime
        .block_on(to_bytes(answer.into_body(), usize::MAX))
        .unwrap();
    assert_eq!(body, frame(3));

    for (query, status, said) in [
        ("from=5", 404, "offset 5 is not in the log"),
        ("from=5&wait_ms=100", 404, "offset 5 is not in the log"),
        ("", 400, "the query has no `from`"),
        ("from=x", 400, "from=x is invalid; give a whole number"),
        ("from=1&from=1", 400, "more than one `from`"),
        (
            "from=1&until=2",
            400,
            "expected `from`, `bytes_max`, `wait_ms`",
        ),
    ] {
        let (found, answer) = server.get(&format!("/records?{query}"), "");
        assert_eq!(found, status, "{query}: {answer}");
        assert!(
            answer["error"].as_str().unwrap().contains(said),
            "{query}: {answer}"
        );
    }
}

fn one_that_the_log_forgot_is_found(engine: &str) {
    let server = serving(engine);
    let source = source();
    source.append_batch(["a", "b"]).unwrap();
    assert_eq!(ship(&server, "YQ", frames(&source, 0)).0, StatusCode::OK);
    for n in 0..1024_u32 {
        let id = n.to_be_bytes();
        let record = NewRecord::new("").producer(&id, 1);
        server.engine.append_batch(&[record]).unwrap();
    }
    assert_eq!(server.engine.producer_last(b"a").unwrap(), None);
    for path in ["/producers/YQ", "/producers/YQ?search=log"] {
        assert_eq!(
            server.get(path, ""),
            (StatusCode::OK, json!({ "sequence": 1, "offset": 1 }))
        );
    }
    assert_eq!(
        server.get("/producers/Yg?search=log", "").0,
        StatusCode::NOT_FOUND
    );
    assert_eq!(
        server.get("/producers/YQ?search=", "").0,
        StatusCode::BAD_REQUEST
    );
}

fn a_receipt_tells_a_loss_from_a_removal(engine: &str) {
    let (server, source) = (serving(engine), source());
    source.append_batch(["a", "b", "c"]).unwrap();
    assert_eq!(ship(&server, "YQ", frames(&source, 0)).0, StatusCode::OK);
    source.append("d").unwrap();
    let after = |id: &str, frames| {
        let headers = [("content-type", "application/octet-stream; after=YQ.2.2")];
        let path = format!("/producers/{id}/records");
        server.call_json(request("POST", &path, &headers, frames))
    };
    // A redacted record must still count as known, so that resending it appends nothing.
    server.engine.redact(Offset(2)).unwrap();
    assert_eq!(after("YQ", frames(&source, 2)).1["known"], 1);
    assert_eq!(records(&server).len(), 3);

    server.engine.truncate_after(Offset(0)).unwrap();
    for _ in 0..3 {
        for id in ["YQ", "Yg"] {
            let (status, answer) = after(id, frames(&source, 3));
            assert_eq!(status, StatusCode::CONFLICT);
            assert_eq!(answer["kind"], "producer_gap");
        }
        // Append unrelated records, so that one of them eventually reuses the removed offset.
        server.post(r#"{"record":{"value":""}}"#);
    }
    // The batch's first record survived the truncation, so it counts as `known`.
    let expected = json!({ "sequence": 3, "offset": 6, "appended": 3, "known": 1 });
    assert_eq!(ship(&server, "YQ", frames(&source, 0)).1, expected);
}

#[test]
fn a_batch_arrives_in_parts_and_is_appended_whole() {
    let (server, source) = (with("native", HttpOptions::for_records(1000)), source());
    let value = vec![b'x'; 50_000];
    source.append_batch([&value, &value, &value]).unwrap();
    let all = frames(&source, 0);
    assert_eq!(ship(&server, "YQ", all.clone()).0, 413);
    let post = |part: String, body: &[u8]| {
        let content_type = format!("application/octet-stream;part={part}");
        let headers = [("content-type", &*content_type)];
        server.call_json(request("POST", "/producers/YQ/records", &headers, body))
    };
    let part = |last: u64, position: usize| {
        let body = &all[position..all.len().min(position + 60_000)];
        post(format!("{last}.{position}.{}", all.len()), body)
    };
    for (last, position, received) in [
        (2, 60_000, 0),
        (2, 0, 60_000),
        (2, 120_000, 60_000),
        (2, 60_000, 120_000),
        (2, 0, 120_000),
        // A part of a different upload is not added to the bytes received so far.
        (7, 120_000, 0),
    ] {
        let expected = (StatusCode::ACCEPTED, json!({ "received": received }));
        assert_eq!(part(last, position), expected);
        assert_eq!(records(&server).len(), 0);
    }
    assert_eq!(part(2, 120_000).1["appended"], 3);
    assert_eq!(records(&server)[0].batch_remaining(), 2);
    assert_eq!(part(2, 120_000).1, json!({ "received": 0 }));

    let beyond = format!("2.{}.5000", usize::MAX);
    for wrong in ["", "2.0", "2.0.x", "2.0.5000", "2.0.10", &beyond] {
        assert_eq!(post(wrong.to_owned(), &all[..100]).0, 400, "{wrong}");
    }
    assert_eq!(post("2.0.4000000000".to_owned(), &all[..2000]).0, 413);
}

#[test]
fn what_makes_no_sense_changes_nothing() {
    let server = serving("native");
    let source = source();
    source.append("a").unwrap();
    source.append("b").unwrap();
    let all = frames(&source, 0);
    let first = source.read(Offset(0)).unwrap().frame().len();
    let twice = [&all[..], &all[..first]].concat();
    let huge = [&[0xff; 8], &all[..]].concat();
    let none = Gap::of(Offset(2)..=Offset(9), GapCause::Skipped)
        .unwrap()
        .to_frame();
    let back = [&all[..], &none[..], &all[first..]].concat();
    for (body, said) in [
        (all[..all.len() - 1].to_vec(), "ends within a frame"),
        (all[..7].to_vec(), "ends within a frame"),
        (huge, "ends within a frame"),
        (twice, "offset 0 does not come after"),
        (back, "offset 1 does not come after"),
        (none, "no complete batch"),
    ] {
        let (status, answer) = ship(&server, "YQ", body);
        assert_eq!(status, StatusCode::BAD_REQUEST, "{answer}");
        assert!(
            answer["error"].as_str().unwrap().contains(said),
            "{said}: {answer}"
        );
    }
    // The server refuses the frames if any of their bits is flipped.
    for bit in 0..8 * all.len() {
        let mut flipped = all.clone();
        flipped[bit / 8] ^= 1 << (bit % 8);
        let (status, answer) = ship(&server, "YQ", flipped);
        assert_eq!(status, StatusCode::BAD_REQUEST, "bit {bit}: {answer}");
    }
    for id in ["", "*", &"a".repeat(44)] {
        let (status, _) = ship(&server, id, all.clone());
        assert!(status.is_client_error(), "{id}");
    }
    assert_eq!(records(&server).len(), 0);
}

#[test]
fn pages_of_other_origins_may_where_it_is_allowed() {
    let mut options = HttpOptions::for_records(1000);
    let closed = with("native", options.clone());
    options.allowed_origins = vec!["https://app.example".parse().unwrap()];
    let open = with("native", options);
    let asks = |server: &Server, origin: &str| {
        let headers = [
            ("origin", origin),
            ("access-control-request-method", "POST"),
            ("access-control-request-headers", "content-type"),
        ];
        server.call(request(
            "OPTIONS",
            "/producers/YQ/records",
            &headers,
            Vec::new(),
        ))
    };
    let allowed = "access-control-allow-origin";
    let (status, headers, _) = asks(&open, "https://app.example");
    assert_eq!(status, StatusCode::OK);
    assert_eq!(headers[allowed], "https://app.example");
    assert!(
        headers["access-control-allow-headers"]
            .to_str()
            .unwrap()
            .contains("content-type")
    );
    for (server, origin) in [
        (&open, "https://evil.example"),
        (&closed, "https://app.example"),
    ] {
        assert!(!asks(server, origin).1.contains_key(allowed), "{origin}");
    }
    let posts = |server: &Server, path: &str, origin: &str| {
        let headers = [("origin", origin), ("sec-fetch-site", "cross-site")];
        server.call(request("POST", path, &headers, br#"{"record":""}"#))
    };
    let (status, headers, _) = posts(&open, "/", "https://app.example");
    assert_eq!(status, StatusCode::OK);
    assert_eq!(headers[allowed], "https://app.example");
    for path in ["/", "/producers/YQ/records"] {
        for (server, origin) in [
            (&open, "https://evil.example"),
            (&closed, "https://app.example"),
        ] {
            assert_eq!(
                posts(server, path, origin).0,
                StatusCode::FORBIDDEN,
                "{path} {origin}"
            );
        }
    }
}

fn source() -> Log<MemoryBackend> {
    Log::open_on(MemoryBackend::new(), Options::new()).unwrap()
}

/// Returns the raw frames of `log`, starting at offset `from`.
fn frames(log: &Log<MemoryBackend>, from: u64) -> Vec<u8> {
    let (mut frames, mut from) = (Vec::new(), Offset(from));
    while from < log.next_offset() {
        let batch = log.read_batch(from, 1 << 20).unwrap();
        frames.extend_from_slice(batch.as_bytes());
        from = batch.last().unwrap().unwrap().offset().next();
    }
    frames
}

fn serving(engine: &str) -> Server {
    with(engine, HttpOptions::for_records(1 << 20))
}

fn with(engine: &str, http: HttpOptions) -> Server {
    Server::with(engine, Options::new(), http)
}

fn ship(server: &Server, id: &str, frames: Vec<u8>) -> (StatusCode, Value) {
    let path = format!("/producers/{id}/records");
    server.call_json(request("POST", &path, &[], frames))
}

fn records(server: &Server) -> Vec<Record> {
    server.engine.scan(Offset(0)).map(Result::unwrap).collect()
}
