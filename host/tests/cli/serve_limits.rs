//! No tenant harms another: each limit refuses the tenant that has reached it, and only that one.

use std::{
    io::{BufRead, BufReader, Write},
    net::{Shutdown, TcpStream},
};

use proglog::{Log, Options, storage::MemoryBackend};
use proglog_harness::wait_until;
use proglog_server::{Token, Tokens};
use rustix::process::Signal;

use crate::served::{Answer, Site};

/// Starts a server with the tokens `a` and `b`, which may do everything.
pub(crate) fn site(flags: &[&str]) -> Site {
    let root = tempfile::tempdir().unwrap();
    let file = root.path().join("tokens");
    for name in ["a", "b"] {
        let token = Token {
            name: name.to_owned(),
            admin: vec!["*".to_owned()],
            sha256: Token::hash(name),
            ..Token::default()
        };
        Tokens::add(&file, &token, &Default::default(), false).unwrap();
    }
    let flags = [&["--tokens", file.to_str().unwrap()], flags].concat();
    Site::of("native", &flags, root)
}

/// A client with a token.
#[derive(Clone, Copy)]
pub(crate) struct Tenant<'a>(pub(crate) &'a Site, pub(crate) &'a str);

impl Tenant<'_> {
    fn ask(self, request: &str, headers: &[(&str, &str)], body: &str) -> Answer {
        let token = format!("Bearer {}", self.1);
        let headers = [&[("authorization", &*token)], headers].concat();
        self.0.send(request, &headers, body)
    }

    pub(crate) fn status(self, request: &str, body: &str) -> u16 {
        self.ask(request, &[], body).status()
    }

    pub(crate) fn create(self, stream: &str, headers: &[(&str, &str)]) -> u16 {
        self.ask(&format!("PUT /v1/stream/{stream}"), headers, "")
            .status()
    }

    /// Appends a message of about this size.
    pub(crate) fn append(self, stream: &str, bytes: usize) -> u16 {
        self.status(&format!("POST /v1/stream/{stream}"), &text(bytes))
    }

    pub(crate) fn read(self, stream: &str) -> String {
        let request = format!("GET /v1/stream/{stream}");
        self.ask(&request, &[], "").0.into_body()
    }

    /// Sends a request on a new connection. Each of `headers` ends with CRLF.
    pub(crate) fn begin(self, request: &str, headers: &str, body: &[u8]) -> TcpStream {
        let address = self.0.served().address();
        let mut client = TcpStream::connect(address).unwrap();
        let head = format!(
            "{request} HTTP/1.1\r\nHost: x\r\nAuthorization: Bearer {}\r\nContent-Type: application/json\r\n{headers}\r\n",
            self.1
        );
        client.write_all(&[head.as_bytes(), body].concat()).unwrap();
        client
    }
}

fn text(bytes: usize) -> String {
    format!("\"{}\"", "x".repeat(bytes))
}

/// Waits for the head of an answer, and returns its status and its text in lower case.
pub(crate) fn head(client: &TcpStream) -> (u16, String) {
    let lines = BufReader::new(client).lines().map(Result::unwrap);
    let head = Vec::from_iter(lines.take_while(|it| !it.is_empty())).join("\n");
    (head[9..12].parse().unwrap(), head.to_lowercase())
}

/// Checks that `answer` has `status`, names `flag` in its body, and has `Retry-After` only for a 429.
#[track_caller]
fn assert_refused(answer: &Answer, status: u16, flag: &str) {
    let body = answer.0.body();
    assert_eq!(answer.status(), status, "{body}");
    assert!(body.contains(&format!("serve {flag}`")), "{body}");
    assert_eq!(answer.header("retry-after").is_empty(), status != 429);
}

#[test]
fn streams_and_forks_are_counted_across_deletion_expiry_and_restarts() {
    let mut site = site(&["--token-streams-max", "30", "--token-forks-max", "1"]);
    let (a, b) = (Tenant(&site, "a"), Tenant(&site, "b"));
    let fork = [("stream-forked-from", "source")];
    assert_eq!([a.create("source", &[]), a.create("fork", &fork)], [201; 2]);
    let second = a.ask("PUT /v1/stream/second", &fork, "");
    assert_refused(&second, 507, "--token-forks-max");
    // Send enough concurrent requests that the server uses its journal.
    let clients =
        Vec::from_iter((0..60).map(|it| a.begin(&format!("PUT /v1/stream/{it}"), "", b"")));
    let statuses = Vec::from_iter(clients.iter().map(|it| head(it).0));
    let count = |status| statuses.iter().filter(|&&it| it == status).count();
    assert_eq!((count(201), count(507)), (28, 32));
    assert_eq!(
        a.create("source", &[]),
        200,
        "a stream that exists is found"
    );
    assert_eq!(b.create("theirs", &[]), 201);
    for signal in [Signal::KILL, Signal::TERM] {
        site.end(signal);
        site.start();
        let (a, b) = (Tenant(&site, "a"), Tenant(&site, "b"));
        let more = a.ask("PUT /v1/stream/more", &[], "");
        assert_refused(&more, 507, "--token-streams-max");
        assert_eq!(b.status("DELETE /v1/stream/fork", ""), 204);
        assert_eq!(a.create("brief", &[("stream-ttl", "0")]), 201);
        wait_until("the fork is created", || a.create("fork", &fork) == 201);
        assert_eq!(a.create("more", &[]), 507);
    }
}

#[test]
fn bytes_are_counted_across_removals_and_restarts() {
    let mut site = site(&["--token-bytes-max", "1000000", "--segment-bytes-max", "64K"]);
    let (a, b) = (Tenant(&site, "a"), Tenant(&site, "b"));
    // Create enough streams that the server uses its journal.
    for name in (0..30).map(|it| it.to_string()) {
        assert_eq!([a.create(&name, &[]), b.append(&name, 30_000)], [201, 204]);
    }
    assert_eq!(b.create("theirs", &[]), 201);
    let source = Log::open_on(MemoryBackend::new(), Options::new()).unwrap();
    let record = source.read(source.append(&text(150_000)).unwrap()).unwrap();
    let (frames, length) = (
        record.frame(),
        format!("Content-Length: {}\r\n", record.frame().len()),
    );
    for signal in [Signal::KILL, Signal::TERM] {
        site.end(signal);
        site.start();
        let (a, b) = (Tenant(&site, "a"), Tenant(&site, "b"));
        // The size limit must apply to the first request after a restart too, on any route.
        if signal == Signal::TERM {
            assert_eq!(
                head(&b.begin("POST /v1/producers/YQ/0", &length, frames)).0,
                507
            );
        }
        let large = b.ask("POST /v1/stream/0", &[], &text(150_000));
        assert_refused(&large, 507, "--token-bytes-max");
        assert_eq!(a.status("PUT /v1/stream/new", &text(150_000)), 507);
        assert_eq!(a.append("theirs", 150_000), 204);
    }
    let a = Tenant(&site, "a");
    let producer = [
        ("producer-id", "p"),
        ("producer-epoch", "0"),
        ("producer-seq", "0"),
    ];
    let produce = || {
        a.ask("POST /v1/stream/0", &producer, &text(90_000))
            .status()
    };
    assert_eq!([produce(), produce()], [200, 204], "a retry needs no room");
    let record = format!("\"{}\"", "MTEx".repeat(10_000));
    assert_eq!(a.status("POST /v1/records/1", &record), 507);
    assert_eq!(a.create("fork", &[("stream-forked-from", "0")]), 507);
    let closed = a.ask("POST /v1/stream/2", &[("stream-closed", "true")], "");
    assert_eq!(closed.status(), 204);
    assert_eq!(a.status("DELETE /v1/records/0?after=0", ""), 200);
    assert_eq!([a.append("1", 90_000), a.append("1", 30_000)], [204, 507]);
    assert_eq!(a.status("DELETE /v1/records/1?before=1", ""), 200);
    assert_eq!([a.append("1", 30_000), a.append("1", 30_000)], [204, 507]);
    for name in 10..20 {
        assert_eq!(a.status(&format!("DELETE /v1/stream/{name}"), ""), 204);
    }
    assert_eq!(a.create("ring", &[("stream-retain-bytes", "200000")]), 201);
    (0..50).for_each(|_| assert_eq!(a.append("ring", 30_000), 204));
    assert_eq!(a.append("1", 250_000), 507);
}

#[test]
fn a_tenant_over_its_rate_is_told_how_long_to_wait() {
    let site = site(&["--token-rate-max", "1"]);
    let (a, b) = (Tenant(&site, "a"), Tenant(&site, "b"));
    // The rate limit counts a body of this size as over 200 requests.
    assert_eq!(a.status("PUT /v1/stream/s", &text(15_000_000)), 201);
    let refused = a.ask("POST /v1/stream/s", &[], &text(1_000_000));
    assert_refused(&refused, 429, "--token-rate-max");
    assert!((2..300).contains(&refused.header("retry-after").parse().unwrap()));
    assert_eq!([b.append("s", 1), a.status("GET /healthz", "")], [204, 200]);
}

#[test]
fn a_follower_from_now_misses_nothing_while_it_waits_at_the_limit() {
    let site = site(&["--token-live-readers-max", "1"]);
    let a = Tenant(&site, "a");
    assert_eq!([a.create("s", &[]), a.append("s", 1)], [201, 204]);
    let first = a.begin("GET /v1/follow?stream=s", "", b"");
    assert_eq!(head(&first).0, 200);
    let body = br#"{"list":[{"stream":"s","offset":"now"}]}"#;
    let length = format!("Content-Length: {}\r\n", body.len());
    let second = a.begin("POST /v1/follow", &length, body);
    assert_eq!([head(&second).0, a.append("s", 2)], [200, 204]);
    drop(first);
    let mut lines = BufReader::new(second).lines().map(Result::unwrap);
    let event = lines.find(|it| it.contains("upToDate")).unwrap();
    assert!(event.contains(r#""messages":["xx"]"#), "{event}");
}

#[test]
fn every_kind_of_live_read_counts_until_its_client_has_left() {
    let site = site(&["--token-live-readers-max", "3"]);
    let (a, b) = (Tenant(&site, "a"), Tenant(&site, "b"));
    assert_eq!([a.create("s", &[]), a.create("t", &[])], [201; 2]);
    let events = "GET /v1/stream/s?offset=now&live=sse";
    let follow = "GET /v1/follow?stream=s&stream=t";
    let readers = [events, follow].map(|it| a.begin(it, "", b""));
    assert_eq!(readers.each_ref().map(|it| head(it).0), [200; 2]);
    let poll = "GET /v1/stream/s?offset=-1&live=long-poll";
    for request in [events, follow, poll, "GET /v1/records/s?from=0&wait_ms=1"] {
        assert_refused(&a.ask(request, &[], ""), 429, "--token-live-readers-max");
    }
    let too_many = a.ask(&format!("{follow}&stream=u&stream=v"), &[], "");
    assert_refused(&too_many, 507, "--token-live-readers-max");
    assert_eq!(a.read("s"), "[]");
    // A client that closes only its sending side is still connected.
    let waiting = b.begin(poll, "", b"");
    waiting.shutdown(Shutdown::Write).unwrap();
    drop(readers);
    // The server detects a disconnect when it writes: at once for `/v1/follow`, otherwise at the next event.
    wait_until("a live read is accepted", || {
        head(&a.begin(follow, "", b"")).0 == 200
    });
    assert_eq!([a.append("s", 1), head(&waiting).0], [204, 200]);
    wait_until("a live read is accepted", || {
        head(&a.begin(&format!("{follow}&stream=u"), "", b"")).0 == 200
    });
}

#[test]
fn a_follower_holds_only_its_share_of_places_and_no_reader_for_an_ended_stream() {
    let site = site(&["--memory-max", "16M", "--token-live-readers-max", "1000"]);
    let (a, b) = (Tenant(&site, "a"), Tenant(&site, "b"));
    assert_eq!(a.create("0", &[]), 201);
    let streams = Vec::from_iter((0..900).map(|it| format!(r#""{it}":"now""#)));
    let body = format!(r#"{{"streams":{{{}}}}}"#, streams.join(","));
    let length = format!("Content-Length: {}\r\n", body.len());
    let _followers = [(); 3].map(|()| {
        let client = a.begin("POST /v1/follow", &length, body.as_bytes());
        let mut lines = BufReader::new(&client).lines().map(Result::unwrap);
        assert_eq!(lines.next().unwrap(), "HTTP/1.1 200 OK");
        // All streams but one are missing, and end with their first event.
        assert!(lines.filter(|it| it == "event: stream").nth(899).is_some());
        client
    });
    assert_eq!(
        head(&a.begin("POST /v1/follow", &length, body.as_bytes())).0,
        429
    );
    assert_eq!(
        head(&b.begin("POST /v1/follow", &length, body.as_bytes())).0,
        200
    );
}

#[test]
fn floods_of_parameters_and_items_are_refused_briefly() {
    let site = site(&["--memory-max", "16M"]);
    let a = Tenant(&site, "a");
    let query = String::from_iter((0..1000).map(|it| format!("{it}&")));
    let refused = a.ask(&format!("GET /v1/records?{query}"), &[], "");
    assert!(refused.0.body().contains("more than 32 parameters"));
    let items = format!("[{}{{}}]", "{},".repeat(130_000));
    for (request, body) in [
        (
            "POST /v1/positions",
            format!(r#"{{"x":"\"","files":{items}}}"#),
        ),
        ("POST /v1/effects", format!(r#"[{{"unknown":{items}}}]"#)),
        ("POST /v1/effects", items.clone()),
    ] {
        assert_refused(&a.ask(request, &[], &body), 413, "--memory-max");
    }
    assert_eq!(
        a.status(
            "POST /v1/positions",
            &format!(r#"{{"origins":["{items}"]}}"#)
        ),
        200
    );
    let quoting = a.ask("POST /v1/effects", &[], &text(100_000));
    assert!(quoting.status() == 400 && quoting.0.body().len() < 9000);
}

#[test]
fn a_makers_users_have_their_own_limits_within_the_makers() {
    let flags = "--user-live-readers-max 2 --token-live-readers-max 3 --token-streams-max 1 --memory-max 64M";
    let site = site(&Vec::from_iter(flags.split(' ')));
    let (a, b) = (Tenant(&site, "a"), Tenant(&site, "b"));
    let tokens = Vec::from_iter((0..40).map(|user| {
        let request = format!(r#"{{"user":"{user}","admin":["*"]}}"#);
        let issued = a.ask("POST /v1/tokens", &[], &request).0.into_body();
        issued.split('"').nth(3).unwrap().to_owned()
    }));
    let users = Vec::from_iter(tokens.iter().map(|it| Tenant(&site, it)));
    let (al, bo) = (users[0], users[1]);
    assert_eq!(
        [al.create("s", &[]), bo.create("t", &[]), a.create("t", &[])],
        [201, 507, 507]
    );

    let (events, poll) = (
        "GET /v1/follow?stream=s",
        "GET /v1/records/s?from=0&wait_ms=1",
    );
    let readers = [al, al, bo].map(|it| it.begin(events, "", b""));
    assert_eq!(readers.each_ref().map(|it| head(it).0), [200; 3]);
    assert_refused(&al.ask(poll, &[], ""), 429, "--user-live-readers-max");
    for other in [bo, a] {
        assert_refused(&other.ask(poll, &[], ""), 429, "--token-live-readers-max");
    }
    assert_eq!(b.status(poll, ""), 200);
    drop(readers);
    wait_until("the polls are accepted", || {
        [al, a].map(|it| it.status(poll, "")) == [200; 2]
    });

    // The budget for bodies is 16 MiB. Unfinished uploads fill one user's share, then the share of the issuing token.
    let upload = |user: Tenant<'_>, bytes| {
        user.begin(
            "POST /v1/stream/s",
            "Content-Length: 4000000\r\n",
            &vec![b' '; bytes],
        )
    };
    let mut uploads = Vec::new();
    wait_until("the user's appends are refused", || {
        uploads.push(upload(al, 500_000));
        al.append("s", 500_000) == 429
    });
    assert_eq!([bo.append("s", 500_000), a.append("s", 500_000)], [204; 2]);
    let mut others = users.iter().cycle();
    wait_until("the token's appends are refused", || {
        uploads.push(upload(*others.next().unwrap(), 500_000));
        a.append("s", 500_000) == 429
    });
    assert_eq!(b.append("s", 500_000), 204);
    drop(uploads);
    wait_until("appends succeed again", || {
        [al, a].map(|it| it.append("s", 500_000)) == [204; 2]
    });
}

#[test]
fn a_tenant_leaves_connections_to_the_others_and_to_its_own_appends() {
    // 256 descriptors allow 128 connections.
    let site = site(&["--descriptors-max", "256"]);
    let (a, b) = (Tenant(&site, "a"), Tenant(&site, "b"));
    assert_eq!(a.create("s", &[]), 201);
    let mut open = Vec::new();
    for (request, counts) in [
        ("GET /v1/follow?stream=s", 80..90),
        ("HEAD /v1/stream/s", 90..100),
    ] {
        let refusal = loop {
            let client = a.begin(request, "", b"");
            match head(&client) {
                (200, _) => open.push(client),
                (status, head) => break (status, head),
            }
        };
        assert!(counts.contains(&open.len()), "{request}: {}", open.len());
        assert!(refusal.0 == 429 && refusal.1.contains("connection: close"));
    }
    assert_eq!([b.append("s", 1), a.status("GET /healthz", "")], [204, 200]);
    drop(open);
    wait_until("an append succeeds again", || a.append("s", 1) == 204);
}

#[test]
fn unfinished_uploads_hold_only_their_tenants_share() {
    // With 64 MiB of memory, the budget for request bodies is 16 MiB.
    let site = site(&["--memory-max", "64M"]);
    let (a, b) = (Tenant(&site, "a"), Tenant(&site, "b"));
    assert_eq!(a.create("s", &[]), 201);
    let upload = |_| {
        a.begin(
            "POST /v1/stream/s",
            "Content-Length: 1048577\r\n",
            &[b' '; 1 << 20],
        )
    };
    let mut uploads = Vec::new();
    // Refused uploads hold no memory, so keep adding uploads until the share is full.
    while a.append("s", 1_100_000) == 204 {
        uploads.extend((0..4).map(upload));
    }
    uploads.extend((0..16).map(upload));
    assert!(uploads.len() >= 24);
    let refused = a.ask("POST /v1/stream/s", &[], &text(3_500_000));
    assert_refused(&refused, 429, "--token-share");
    assert_eq!([b.append("s", 2_000_000), a.append("s", 1)], [204; 2]);
}

#[test]
fn stalled_readers_hold_only_their_tenants_share() {
    // With 64 MiB of memory, the budget for large responses is 12 MiB.
    let site = site(&["--memory-max", "64M"]);
    let (a, b) = (Tenant(&site, "a"), Tenant(&site, "b"));
    assert_eq!(a.create("s", &[]), 201);
    (0..60).for_each(|_| assert_eq!(a.append("s?durability=written", 900_000), 204));
    let stall = |it| {
        a.begin(
            &format!("GET /v1/stream/s?last={}&live=sse", 20 + it),
            "",
            b"",
        )
    };
    let _stalled = Vec::from_iter((0..40).map(stall));
    wait_until("a read is refused", || {
        a.status("GET /v1/stream/s?last=60", "") == 429
    });
    assert_eq!(b.read("s?last=60").len(), 900_004);
    assert_eq!((a.append("s", 1), &*a.read("s?last=1")), (204, "[\"x\"]"));
}

#[test]
fn a_stalled_follow_holds_no_memory_that_others_need() {
    // With 16 MiB of memory, the budget for small responses is 1 MiB. Each message below takes 24 KB as an event.
    let site = site(&["--memory-max", "16M"]);
    let (a, b, plain) = (
        Tenant(&site, "a"),
        Tenant(&site, "b"),
        [("content-type", "text/plain")],
    );
    let append = |stream, bytes| {
        let request = format!("POST /v1/stream/s{stream}?durability=written");
        assert_eq!(
            a.ask(&request, &plain, &"\u{1}".repeat(bytes)).status(),
            204
        );
    };
    (0..100).for_each(|it| assert_eq!(a.create(&format!("s{it}"), &plain), 201));
    assert_eq!(
        (b.create("theirs", &[]), b.append("theirs", 60_000)),
        (201, 204)
    );
    let query: String = (0..100).map(|it| format!("&stream=s{it}")).collect();
    let stalled = a.begin(&format!("GET /v1/follow?{query}"), "", b"");
    let lines = BufReader::new(&stalled).lines().map(Result::unwrap);
    assert_eq!(
        lines.filter(|it| it.contains("upToDate")).take(100).count(),
        100
    );
    (0..40).for_each(|_| append(0, 200_000));
    (1..100).for_each(|it| append(it, 4000));
    assert_eq!(b.read("theirs").len(), 60_004);
}

#[test]
fn a_follow_from_now_gets_what_is_appended_after_its_answer_began() {
    let site = site(&[]);
    let (a, mut query) = (Tenant(&site, "a"), String::new());
    for stream in (0..40).map(|it| format!("s{it}")) {
        assert_eq!(
            (a.create(&stream, &[]), a.append(&stream, 250_000)),
            (201, 204)
        );
        query += &format!("stream={stream}&");
    }
    assert_eq!((a.create("chat", &[]), a.append("chat", 1)), (201, 204));
    let client = a.begin(
        &format!("GET /v1/follow?{query}stream=chat&offset=now"),
        "",
        b"",
    );
    let mut lines = BufReader::new(&client).lines().map(Result::unwrap);
    assert_eq!(lines.next().unwrap(), "HTTP/1.1 200 OK");
    assert_eq!(a.status("POST /v1/stream/chat", "7"), 204);
    let mut of_chat = lines.take(2000).take_while(|it| it != ":");
    assert!(of_chat.any(|it| it.contains(r#""messages":[7]"#)));
}

#[test]
fn a_deleted_stream_counts_only_while_its_creator_has_a_fork_of_it() {
    let mut site = site(&["--token-bytes-max", "100K"]);
    let (a, b) = (Tenant(&site, "a"), Tenant(&site, "b"));
    let fork = [("stream-forked-from", "source")];
    assert_eq!(
        [
            a.create("source", &[]),
            a.create("own", &fork),
            b.create("theirs", &fork)
        ],
        [201; 3]
    );
    assert_eq!(
        (a.append("source", 90_000), a.create("next", &[])),
        (204, 201)
    );
    assert_eq!(
        (
            a.status("DELETE /v1/stream/source", ""),
            a.append("next", 40_000)
        ),
        (204, 507)
    );
    assert_eq!(
        (
            a.status("DELETE /v1/stream/own", ""),
            a.append("next", 40_000)
        ),
        (204, 204)
    );
    site.end(Signal::TERM);
    site.start();
    assert_eq!(Tenant(&site, "a").append("next", 40_000), 204);
}

#[test]
fn imported_effects_count_as_bytes() {
    for flag in ["--token-bytes-max", "--stream-bytes-max"] {
        let site = site(&[flag, "100K"]);
        let a = Tenant(&site, "a");
        assert_eq!(
            (
                a.create("s", &[]),
                a.status("POST /v1/records/s?skip_to=10", "")
            ),
            (201, 200)
        );
        let adopt = |offset| {
            let effects = format!(r#"[{{"offset":{offset},"stream_seq":{}}}]"#, text(60_000));
            a.status("POST /v1/effects/s", &effects)
        };
        assert_eq!([adopt(1), adopt(2)], [204, 507], "{flag}");
    }
}

#[test]
fn positions_of_followed_files_count_as_bytes() {
    let site = site(&["--token-bytes-max", "25K"]);
    let a = Tenant(&site, "a");
    let store = |stream| {
        assert_eq!(a.create(stream, &[]), 201);
        let file = format!(
            r#"{{"id":"file#0123456789ab","origin":"here","path":{}}}"#,
            text(10_000)
        );
        a.status(
            &format!("POST /v1/positions/{stream}"),
            &format!(r#"{{"files":[{file}]}}"#),
        )
    };
    assert_eq!(["a", "b", "c"].map(store), [200, 200, 507]);
    assert_eq!(
        (a.status("DELETE /v1/stream/a", ""), store("d")),
        (204, 200)
    );
}

#[test]
fn abandoned_searches_hold_up_nobody() {
    let site = site(&[]);
    let (a, b) = (Tenant(&site, "a"), Tenant(&site, "b"));
    let records = "\"eA==\"\n".repeat(100_000);
    (0..3).for_each(|_| {
        assert_eq!(
            a.status("POST /v1/records?durability=written", &records),
            200
        )
    });
    let search = "GET /producers/eA?search=log";
    let searches = Vec::from_iter((0..300).map(|_| a.begin(search, "", b"")));
    assert_eq!(
        [b.status(search, ""), a.status("GET /healthz", "")],
        [404, 200]
    );
    drop(searches);
    wait_until("the connections are closed", || {
        b.ask("GET /metrics", &[], "")
            .0
            .body()
            .contains("proglog_connections 1\n")
    });
    assert_eq!(a.status(search, ""), 404);
}

#[test]
fn named_readers_count_for_the_tenant_that_added_them() {
    let mut site = site(&["--token-readers-max", "2", "--readers-max", "3"]);
    let store = |site: &Site, token, reader| {
        Tenant(site, token).ask(&format!("PUT /v1/readers/{reader}"), &[], r#"{"offset":0}"#)
    };
    assert_eq!(
        ["1", "2"].map(|it| store(&site, "a", it).status()),
        [204; 2]
    );
    assert_eq!(store(&site, "b", "1").status(), 204);
    site.kill_and_start();
    assert_refused(&store(&site, "a", "3"), 507, "--token-readers-max");
    assert_eq!(store(&site, "b", "3").status(), 204);
    assert_refused(&store(&site, "b", "4"), 507, "--readers-max");
    assert_eq!(
        store(&site, "a", "2").status(),
        204,
        "a reader that exists can move"
    );
    let a = Tenant(&site, "a");
    assert_eq!(a.status("DELETE /v1/readers/1", ""), 204);
    assert_eq!(store(&site, "a", "4").status(), 204);
    assert!(!a.ask("GET /v1/info", &[], "").0.body().contains("owner"));
}

#[test]
fn headers_that_a_stream_stores_are_limited() {
    let site = site(&[]);
    let (a, long) = (Tenant(&site, "a"), "0".repeat(1024));
    assert_eq!(a.create("s", &[("x-trace", &long.repeat(4))]), 201);
    for (request, name, value) in [
        (
            "PUT /v1/stream/t",
            "content-type",
            format!("text/plain; a={long}"),
        ),
        (
            "PUT /v1/stream/t",
            "stream-expires-at",
            format!("2999-01-01T00:00:00.{long}Z"),
        ),
        ("POST /v1/stream/s", "stream-seq", format!("{long}1")),
    ] {
        let refused = a.ask(request, &[(name, &value)], "1");
        assert_refused(&refused, 431, "--header-bytes-max");
    }
    assert_eq!(
        a.ask("POST /v1/stream/s", &[("stream-seq", &long)], "1")
            .status(),
        204
    );
}
