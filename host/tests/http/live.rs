//! Tests live readers. The server shares one read among them, and writes new events directly to their sockets.

use std::{
    io::{BufRead, BufReader, Read, Write},
    net::{SocketAddr, TcpStream},
    pin::Pin,
    sync::Arc,
    task::{Context, Waker},
    thread,
    time::Duration,
};

use axum::{body::Bytes, extract::Request, middleware::map_request};
use proglog::Options;
use proglog_server::{
    EngineKind, StreamLimits, Streams, Token, Tokens,
    http::{App, Guards, HttpOptions},
};
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::net::TcpListener;
use tower::ServiceExt;

use crate::program::on_both_engines;
use crate::server::{Server, request};

on_both_engines!(
    readers_that_wait_together_get_the_same_bytes,
    a_shared_read_is_not_given_to_later_readers_once_it_is_outdated,
    readers_that_catch_up_share_a_chunk_until_it_is_outdated,
    every_reader_of_events_gets_each_message_once,
);

const STREAM: &str = "/v1/stream/s";
const JSON: (&str, &str) = ("content-type", "application/json");

/// A server with one JSON stream.
struct Live {
    server: Server,
    streams: Arc<Streams>,
    _directory: TempDir,
}

impl Live {
    fn new(engine: &str) -> Self {
        let kind = match engine {
            "wasm" => EngineKind::Wasm,
            _ => EngineKind::Native,
        };
        let (directory, mut server) = (tempfile::tempdir().unwrap(), Server::new(engine));
        let limits = StreamLimits::default();
        let streams = Arc::new(Streams::open(
            directory.path(),
            kind,
            Options::new(),
            limits,
        ));
        let (log, options) = (
            Arc::clone(&server.engine),
            HttpOptions::for_records(100_000),
        );
        server.app = crate::server::router(log, options, Arc::clone(&streams), Guards::default());
        assert_eq!(server.status(request("PUT", STREAM, &[JSON], "")), 201);
        Self {
            server,
            streams,
            _directory: directory,
        }
    }

    /// Appends a message, and returns the path of a long poll for the next one.
    fn append(&self, message: &str) -> String {
        let path = format!("{STREAM}?durability=written");
        let (status, headers, _) = self.server.call(request("POST", &path, &[JSON], message));
        assert_eq!(status, 204);
        let next = headers["stream-next-offset"].to_str().unwrap();
        format!("{STREAM}?offset={next}&live=long-poll")
    }

    fn get(&self, path: &str) -> Bytes {
        self.server.call(request("GET", path, &[], "")).2
    }

    /// Starts a request that must block. It makes no progress until its future is polled again.
    fn begin(&self, path: &str, accept: &str) -> Pin<Box<dyn Future<Output = Bytes>>> {
        let request = request("GET", path, &[("accept", accept)], "");
        let answer = self.server.app.clone().oneshot(request);
        let mut body = Box::pin(async {
            let body = answer.await.unwrap().into_body();
            axum::body::to_bytes(body, usize::MAX).await.unwrap()
        });
        let _in_runtime = self.server.runtime.enter();
        let polled = body.as_mut().poll(&mut Context::from_waker(Waker::noop()));
        assert!(polled.is_pending());
        body
    }

    fn waiting(&self) -> Value {
        self.server.get("/v1/streams", "").1["streams"][0]["waiting"].clone()
    }

    /// Serves the same logs on a socket too.
    fn listen(&self) -> SocketAddr {
        let runtime = &self.server.runtime;
        let listener = runtime.block_on(TcpListener::bind("127.0.0.1:0")).unwrap();
        let address = listener.local_addr().unwrap();
        let (log, streams) = (Arc::clone(&self.server.engine), Arc::clone(&self.streams));
        let app = App::new(log, HttpOptions::for_records(1), streams, Guards::default());
        runtime.spawn(app.serve(listener, std::future::pending(), Duration::ZERO));
        address
    }
}

#[test]
fn readers_that_wait_in_a_final_gap_hold_no_threads() {
    const THREADS_OF_A_TOKEN: usize = 48;
    let mut live = Live::new("native");
    live.append("[0,1]");
    let redaction = request("DELETE", "/v1/records/s?offset=1", &[], "");
    assert_eq!(live.server.status(redaction), 200);

    let file = tempfile::NamedTempFile::new().unwrap();
    let token = json!({ "name": "a", "read": ["*"], "sha256": Token::hash("secret") });
    std::fs::write(&file, token.to_string()).unwrap();
    let guards = Guards {
        tokens: Some(Arc::new(Tokens::open(file.path().into()).unwrap())),
        ..Guards::default()
    };
    let authorize = map_request(|mut request: Request| async {
        let bearer = "Bearer secret".parse().unwrap();
        request.headers_mut().insert("authorization", bearer);
        request
    });
    let (log, streams) = (Arc::clone(&live.server.engine), Arc::clone(&live.streams));
    live.server.app =
        crate::server::router(log, HttpOptions::for_records(1), streams, guards).layer(authorize);

    // Different sizes keep the readers from sharing one read.
    let _waiting = Vec::from_iter((1..=THREADS_OF_A_TOKEN).map(|bytes| {
        let path = format!("/v1/records/s?from=1&wait_ms=5000&bytes_max={bytes}");
        live.begin(&path, "*/*")
    }));
    assert_eq!(live.get(STREAM), "[0]");
}

fn readers_that_wait_together_get_the_same_bytes(engine: &str) {
    let live = Live::new(engine);
    let poll = live.append("0");
    let leaving = live.begin(&poll, "*/*");
    let readers = ["*/*", "*/*", "application/x-ndjson"].map(|accept| live.begin(&poll, accept));
    // Drop the reader that started the shared read. The other readers must not depend on it.
    drop(leaving);
    assert_eq!(live.waiting(), 3);
    live.append("1");
    let [first, second, lines] = readers.map(|it| live.server.runtime.block_on(it));
    assert_eq!([&*first, &*second, &*lines], [&b"[1]"[..], b"[1]", b"1\n"]);
    assert_eq!(first.as_ptr(), second.as_ptr());
    assert_eq!(live.waiting(), 0);
    // Retry, because the task that did the shared read may hold its result a moment longer.
    let is_read_again = |_| {
        std::thread::sleep(Duration::from_millis(10));
        live.get(&poll).as_ptr() != first.as_ptr()
    };
    assert!(
        (0..1000).any(is_read_again),
        "nothing is kept without readers"
    );
}

fn readers_that_catch_up_share_a_chunk_until_it_is_outdated(engine: &str) {
    let message = |number: u64| json!([number, "x".repeat(40_000)]);
    let numbers = |body: &[u8]| -> Vec<u64> {
        let messages: Vec<(u64, String)> = serde_json::from_slice(body).unwrap();
        messages.into_iter().map(|(number, _)| number).collect()
    };
    // A read with an explicit offset returns a chunk of about a megabyte, not the whole stream.
    let part = format!("{STREAM}?offset=0_0");
    for (removal, first) in [("offset=0", [1, 2]), ("after=1", [0, 1])] {
        let live = Live::new(engine);
        for number in 0..40 {
            live.append(&json!([message(number)]).to_string());
        }
        // Other tests may evict the cached chunk, so try more than once.
        let shared = (0..100).find_map(|_| {
            let earlier = live.get(&part);
            live.append(&json!([message(40)]).to_string());
            (live.get(&part).as_ptr() == earlier.as_ptr()).then_some(earlier)
        });
        assert_eq!(numbers(&shared.unwrap())[..2], [0, 1]);
        let path = format!("/v1/records/s?{removal}");
        assert_eq!(live.server.status(request("DELETE", &path, &[], "")), 200);
        let after = numbers(&live.get(&part));
        assert_eq!(after[..2], first, "{removal}");
        assert_eq!(after.len() == 2, removal == "after=1");
    }
    // A cached chunk that reaches the end of the stream must not be reused after an append.
    let live = Live::new(engine);
    for number in 0..20 {
        live.append(&json!([message(number)]).to_string());
        assert!(numbers(&live.get(STREAM)).into_iter().eq(0..=number));
    }
}

fn a_shared_read_is_not_given_to_later_readers_once_it_is_outdated(engine: &str) {
    let changes: [(_, _, &str); 3] = [
        (None, Some("3"), "[1,2,3]"),
        (Some("offset=1"), None, "[2]"),
        (Some("after=0"), Some("[3,4]"), "[3,4]"),
    ];
    for (removal, appended, expected) in changes {
        let live = Live::new(engine);
        let poll = live.append("0");
        // Readers that are not polled keep the result of their shared read alive.
        let [slow, _slower] = [(); 2].map(|()| live.begin(&poll, "*/*"));
        live.append("[1,2]");
        assert_eq!(live.get(&poll), "[1,2]");
        if let Some(query) = removal {
            let removal = request("DELETE", &format!("/v1/records/s?{query}"), &[], "");
            assert_eq!(live.server.status(removal), 200);
        }
        appended.map(|messages| live.append(messages));
        assert_eq!(live.get(&poll), expected);
        let late = live.server.runtime.block_on(slow);
        assert_eq!(late, removal.map_or("[1,2]", |_| expected));
    }
}

/// Reads a response to its end, and returns its events.
fn events_of(reader: &mut BufReader<TcpStream>, is_chunked: bool) -> String {
    let line = |reader: &mut BufReader<TcpStream>| reader.lines().next().unwrap().unwrap();
    while !line(reader).is_empty() {}
    let mut events = String::new();
    if !is_chunked {
        reader.read_to_string(&mut events).unwrap();
        return events;
    }
    loop {
        let bytes = u64::from_str_radix(&line(reader), 16).unwrap();
        reader.take(bytes).read_to_string(&mut events).unwrap();
        assert_eq!(line(reader), "");
        if bytes == 0 {
            return events;
        }
    }
}

fn every_reader_of_events_gets_each_message_once(engine: &str) {
    const AHEAD: u64 = 1 << 40;
    // Enough messages to fill the socket buffer of a paused reader.
    const MESSAGES: usize = 1000;
    let live = Live::new(engine);
    let address = live.listen();
    let follow = |version: &'static str, cursor: u64| {
        let mut socket = TcpStream::connect(address).unwrap();
        socket
            .set_read_timeout(Some(Duration::from_secs(60)))
            .unwrap();
        let path = format!("{STREAM}?offset=-1&live=sse&cursor={cursor}");
        write!(socket, "GET {path} HTTP/{version}\r\nHost: test\r\n\r\n").unwrap();
        move || {
            let events = events_of(&mut BufReader::new(socket), version == "1.1");
            let (mut numbers, mut last) = (Vec::new(), Value::Null);
            for event in events.split_terminator("\n\n") {
                let (kind, data) = event.split_once("\ndata:").unwrap();
                let (data, _id) = data.split_once("\nid: ").unwrap();
                last = serde_json::from_str(data).unwrap();
                match (kind, last["streamCursor"].as_str()) {
                    ("event: data", _) => {
                        numbers.extend(last.as_array().unwrap().iter().map(|it| it["n"].clone()))
                    }
                    (_, Some(given)) => assert!(given.parse::<u64>().unwrap() > cursor),
                    _ => assert_eq!(kind, "event: control"),
                }
            }
            assert_eq!(last["streamClosed"], true);
            assert!(numbers.into_iter().eq(0..MESSAGES));
        }
    };
    let readers = [("1.1", 0), ("1.1", 0), ("1.1", AHEAD), ("1.0", 0)];
    let readers = readers.map(|(version, cursor)| thread::spawn(follow(version, cursor)));
    let paused = follow("1.1", 0);
    while live.waiting() != 5 {
        thread::sleep(Duration::from_millis(1));
    }
    let text = |bytes| "x".repeat(bytes);
    for n in 0..MESSAGES {
        let bytes = if n % 100 == 10 { 20_000 } else { 6000 };
        live.append(&json!({"n": n, "text": text(bytes)}).to_string());
    }
    let close = request("POST", STREAM, &[("stream-closed", "true")], "");
    assert_eq!(live.server.status(close), 204);
    paused();
    readers.into_iter().for_each(|it| it.join().unwrap());
}

#[test]
fn only_webkit_gets_comments_after_a_burst() {
    let live = Live::new("native");
    let address = live.listen();
    let mut readers = Vec::new();
    for path in [
        "stream/s?offset=now&live=sse",
        "follow?stream=s",
        "changes?since=now&live=sse",
    ] {
        for (version, expected) in [("605.1.15", 3), ("537.36", 0)] {
            let mut socket = TcpStream::connect(address).unwrap();
            let agent = format!("Mozilla/5.0 AppleWebKit/{version} (KHTML, like Gecko)");
            let head = format!("GET /v1/{path} HTTP/1.1\r\nHost: test\r\nUser-Agent: {agent}");
            write!(socket, "{head}\r\n\r\n").unwrap();
            socket.peek(&mut [0]).unwrap();
            readers.push((socket, path, expected));
        }
    }
    // Let the first comment pass, so that the append has to start the comments again.
    thread::sleep(Duration::from_millis(200));
    live.append("[1,2]");
    thread::scope(|scope| {
        for (mut socket, path, expected) in readers {
            scope.spawn(move || {
                let comments = |text: &str| {
                    let (_, end) = text.rsplit_once("data:")?;
                    let is_of_append = end.contains("_0000000000000002");
                    is_of_append.then(|| end.matches("\n:\n\n").count())
                };
                // Give up before a keep-alive could pass for a comment.
                let keep_alive = Duration::from_secs(15);
                socket.set_read_timeout(Some(keep_alive * 4 / 5)).unwrap();
                let (mut text, mut bytes) = (String::new(), [0; 4096]);
                while comments(&text) < Some(expected) {
                    let read = socket.read(&mut bytes);
                    assert!(matches!(read, Ok(1..)), "{path}: {read:?} after {text}");
                    text.push_str(&String::from_utf8_lossy(&bytes[..read.unwrap()]));
                }
                // Longer than any pause between comments.
                let silence = Duration::from_secs(5);
                socket.set_read_timeout(Some(silence)).unwrap();
                let mut rest = Vec::new();
                socket.read_to_end(&mut rest).unwrap_err();
                text.push_str(&String::from_utf8_lossy(&rest));
                assert_eq!(comments(&text), Some(expected), "{path}: {text}");
            });
        }
    });
}
