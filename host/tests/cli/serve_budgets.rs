//! The server stays within its budgets of memory and file descriptors.
#![cfg(target_os = "linux")]

use std::{
    collections::BTreeSet,
    fs,
    io::{BufRead, BufReader, Read, Write},
    net::TcpStream,
    thread,
    time::Duration,
};

use crate::{program::on_both_engines, served::Site};

on_both_engines!(
    stalled_readers_of_events_stay_within_the_budget,
    waiting_arrays_stay_within_the_budget,
    large_messages_leave_no_memory_behind_in_their_streams,
    streams_and_connections_share_the_descriptors,
    streams_of_many_segments_stay_within_the_descriptors,
    retention_does_not_rewrite_all_producers_for_each_segment,
    producers_stay_within_the_budget_and_reads_load_none,
);

const MEMORY: [&str; 2] = ["--memory-max", "64M"];

/// Returns the field `name` of the server's status in `/proc`.
fn memory_mib(site: &Site, name: &str) -> u64 {
    let text = fs::read_to_string(format!("/proc/{}/status", site.served().process.id())).unwrap();
    let kib = text
        .lines()
        .find_map(|line| line.strip_prefix(name)?.split_whitespace().nth(1));
    kib.unwrap().parse::<u64>().unwrap() >> 10
}

/// Sends bytes on a new connection.
fn connect(site: &Site, request: &str) -> TcpStream {
    let mut client = TcpStream::connect(site.served().address()).unwrap();
    client.write_all(request.as_bytes()).unwrap();
    client
}

fn stalled_readers_of_events_stay_within_the_budget(engine: &str) {
    let site = Site::new(engine, &MEMORY);
    site.create("a", &[], "");
    let messages = serde_json::json!(vec!["n".repeat(1000); 1000]).to_string();
    for _ in 0..12 {
        site.append("a?durability=written", &messages);
    }
    let before = memory_mib(&site, "VmHWM");
    let _stalled: Vec<_> = (0..200)
        .map(|_| {
            connect(
                &site,
                "GET /v1/stream/a?offset=-1&live=sse HTTP/1.1\r\nHost: x\r\n\r\n",
            )
        })
        .collect();
    thread::sleep(Duration::from_secs(2));
    assert_eq!(site.append("a", "1"), 204);
    assert_eq!(site.read("a?last=1"), "[1]");
    // Without the budget, each reader would hold a megabyte or more.
    let grown = memory_mib(&site, "VmHWM") - before;
    assert!(grown < 150, "{grown} MiB");
}

fn waiting_arrays_stay_within_the_budget(engine: &str) {
    let site = Site::new(engine, &MEMORY);
    site.create("a", &[], "");
    let before = memory_mib(&site, "VmHWM");
    let body = format!("[{}1", "1,".repeat(49_999));
    let head = format!(
        "POST /v1/stream/a HTTP/1.1\r\nHost: x\r\nContent-Type: application/json\r\nContent-Length: {}",
        body.len() + 1
    );
    let mut clients: Vec<_> = (0..50)
        .map(|_| connect(&site, &format!("{head}\r\n\r\n{body}")))
        .collect();
    clients
        .iter_mut()
        .for_each(|client| client.write_all(b"]").unwrap());
    for mut client in clients {
        let mut status = [0; 12];
        client.read_exact(&mut status).unwrap();
        assert!(status.ends_with(b"204") || status.ends_with(b"503"));
    }
    // If the server parsed the arrays while they are queued, they would take 400 MB.
    let grown = memory_mib(&site, "VmHWM") - before;
    assert!(grown < 150, "{grown} MiB");
}

fn large_messages_leave_no_memory_behind_in_their_streams(engine: &str) {
    let site = Site::new(engine, &MEMORY);
    let (before, message) = (
        memory_mib(&site, "RssAnon"),
        format!("\"{}\"", "x".repeat(5_000_000)),
    );
    for name in (0..25).map(|it| it.to_string()) {
        site.create(&name, &[], "");
        assert_eq!(
            site.append(&format!("{name}?durability=written"), &message),
            204
        );
    }
    // If that memory were not released, each stream's wasm sandbox would hold over 10 MB.
    let grown = memory_mib(&site, "RssAnon").saturating_sub(before);
    assert!(grown < 150, "{grown} MiB");
}

fn streams_and_connections_share_the_descriptors(engine: &str) {
    let site = Site::new(engine, &["--descriptors-max", "256"]);
    for name in 0..30 {
        site.create(&name.to_string(), &[], "1");
    }
    let _idle: Vec<_> = (0..120).map(|_| connect(&site, "")).collect();
    thread::scope(|scope| {
        for first in [0, 10, 20] {
            let site = &site;
            scope.spawn(move || {
                (0..30).for_each(|n| {
                    assert_eq!(site.append(&((first + n) % 30).to_string(), "2"), 204)
                })
            });
        }
    });
}

fn retention_does_not_rewrite_all_producers_for_each_segment(engine: &str) {
    let site = Site::new(engine, &[]);
    site.create("a", &[("stream-retain-bytes", "65536")], "");
    for producer in 0..2000 {
        site.produce("a?durability=buffered", &format!("{producer:0250}"), 0, "1");
    }
    let message = format!("\"{}\"", "x".repeat(32_000));
    let mut versions = BTreeSet::new();
    for seq in 0..100 {
        assert_eq!(
            site.produce("a?durability=written", "busy", seq, &message),
            200
        );
        let state = fs::metadata(site.file("a", "state.json"));
        versions.extend(state.and_then(|it| it.modified()));
    }
    // The file has 1.2 MB, and the messages have 3.2 MB.
    assert!((2..=5).contains(&versions.len()), "{versions:?}");
    assert!(site.ok("GET /v1/info/a", "")["lowest_offset"].as_u64() > Some(2000));
}

fn producers_stay_within_the_budget_and_reads_load_none(engine: &str) {
    let mut site = Site::new(engine, &["--memory-max", "16M"]);
    let (id, names) = (
        |it| format!("{it:0250}"),
        Vec::from_iter((0..24).map(|it| format!("s{it}"))),
    );
    site.create("s", &[], "");
    (0..4000)
        .for_each(|it| assert_eq!(site.produce("s?durability=buffered", &id(it), 0, "1"), 200));
    names.iter().for_each(|it| site.create(it, &[], ""));
    site.stop();
    // Copy without the server, which would take a request for each record.
    for name in &names {
        site.copy(&site.file("s", ""), &site.file(name, ""), &[]);
    }
    // Let the server store each stream's `state.json`, as it has for records that it appended itself.
    site.start();
    (names.iter()).for_each(|it| assert_eq!(site.append(it, "1"), 204));
    site.stop();
    // How much freed memory the allocator still holds depends on timing, so let it hold none.
    site.start_with(&[("MIMALLOC_PURGE_DELAY", "0")]);
    // All these producers take over 30 MiB.
    let before = memory_mib(&site, "RssAnon");
    let grown = |site: &Site| memory_mib(site, "RssAnon").saturating_sub(before);
    names
        .iter()
        .for_each(|it| assert_eq!(site.read(&format!("{it}?last=1")), "[1]"));
    assert!(grown(&site) < 12, "reads have added {} MiB", grown(&site));
    for name in names.iter().chain(&names) {
        assert_eq!(site.produce(name, &id(7), 0, "1"), 204);
    }
    assert!(grown(&site) < 20, "retries have added {} MiB", grown(&site));
}

fn streams_of_many_segments_stay_within_the_descriptors(engine: &str) {
    let mut site = Site::new(
        engine,
        &["--descriptors-max", "128", "--segment-bytes-max", "1K"],
    );
    let message = format!("\"{}\"", "x".repeat(900));
    for name in (0..8).map(|it| it.to_string()) {
        site.create(&name, &[], "");
        for _ in 0..20 {
            assert_eq!(
                site.append(&format!("{name}?durability=written"), &message),
                204
            );
        }
    }
    site.kill_and_start();
    thread::scope(|scope| {
        for reader in 0..24 {
            let site = &site;
            scope.spawn(move || {
                assert_eq!(
                    site.read(&(reader % 8).to_string()).matches(',').count(),
                    19
                )
            });
        }
    });
}

/// Reads the head of an answer, and as much of its body as `Content-Length` announces. Returns the head.
fn answer(client: &mut BufReader<TcpStream>) -> String {
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        assert_ne!(client.read_line(&mut head).unwrap(), 0, "{head}");
    }
    let length = head
        .lines()
        .find_map(|it| it.strip_prefix("content-length: "));
    let mut body = vec![0; length.map_or(0, |it| it.parse().unwrap())];
    client.read_exact(&mut body).unwrap();
    head
}

/// Returns a raw HTTP request for the stream `a`: a `GET` if `body` is empty, otherwise a `POST`.
fn request(query: &str, headers: &str, body: &str) -> String {
    let (method, bytes) = (if body.is_empty() { "GET" } else { "POST" }, body.len());
    format!(
        "{method} /v1/stream/a?{query} HTTP/1.1\r\nHost: x\r\nContent-Type: application/json\r\n{headers}\
         Content-Length: {bytes}\r\n\r\n{body}"
    )
}

#[test]
fn waiting_connections_keep_no_large_buffers() {
    const CONNECTIONS: u64 = 200;
    let large = "x".repeat(300_000);
    let cookie = format!("Cookie: {large}\r\n");
    // The stream refuses this body after receiving it.
    let upload = request("", "", &large);
    let live = |how, headers| request(&format!("offset=now&live={how}"), headers, "");
    let cases = [
        ("an upload", upload.clone(), 1),
        (
            "an upload and a part of a head",
            upload.clone() + "GET /",
            1,
        ),
        ("large headers", request("offset=now", &cookie, ""), 1),
        (
            "events after an upload",
            upload.clone() + &live("sse", ""),
            2,
        ),
        (
            "a long poll after an upload",
            upload + &live("long-poll", ""),
            1,
        ),
        ("events with large headers", live("sse", &cookie), 1),
        (
            "a long poll with large headers",
            live("long-poll", &cookie),
            0,
        ),
    ];
    for (what, sent, answers) in cases {
        let site = Site::new("native", &MEMORY);
        site.create("a", &[], "");
        let before = memory_mib(&site, "RssAnon");
        let open = |_| {
            let mut client = BufReader::new(connect(&site, &sent));
            (0..answers).for_each(|_| drop(answer(&mut client)));
            // Wait for a round trip, so that the server can free its buffers before the next connection needs some.
            site.get("a");
            client
        };
        let _clients = Vec::from_iter((0..CONNECTIONS).map(open));
        // If buffers were not released, each connection would hold 300 KB or more.
        let grown = memory_mib(&site, "RssAnon").saturating_sub(before);
        assert!(grown < 40, "{what}: {grown} MiB");
    }
}

#[test]
fn a_connection_goes_on_after_its_buffers_are_freed() {
    let site = Site::new("native", &[]);
    site.create("a", &[], "");
    let append = request("", "", &format!("\"{}\"", "x".repeat(100_000)));
    let read = |headers| request("offset=-1", headers, "");
    let mut client = BufReader::new(connect(&site, ""));
    let mut exchange = |sent: &str, statuses: &[&str], pause_ms| {
        client.get_mut().write_all(sent.as_bytes()).unwrap();
        let heads = Vec::from_iter(statuses.iter().map(|_| answer(&mut client)));
        assert_eq!(Vec::from_iter(heads.iter().map(|it| &it[9..12])), statuses);
        thread::sleep(Duration::from_millis(pause_ms));
    };
    exchange(&append, &["204"], 100);
    exchange(&read(""), &["200"], 1200);
    let unmodified = read("If-None-Match: *\r\n");
    let pipelined = [&*append, &unmodified, &read(""), &append, &append[..10]].concat();
    exchange(&pipelined, &["204", "304", "200", "204"], 100);
    let last = append[10..].to_owned() + &read("Connection: close\r\n");
    exchange(&last, &["204", "200"], 0);
    client
        .get_ref()
        .set_read_timeout(Some(Duration::from_secs(30)))
        .unwrap();
    assert_eq!(client.read(&mut [0]).unwrap(), 0);
}
