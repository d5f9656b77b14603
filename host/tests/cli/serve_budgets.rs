//! The server stays within its budgets of memory and file descriptors.
#![cfg(target_os = "linux")]

use std::{
    fs,
    io::{Read, Write},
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
);

const MEMORY: [&str; 2] = ["--memory-max", "64M"];

/// Returns a number that the kernel reports about the server.
fn measured(site: &Site, file: &str, name: &str) -> u64 {
    let text = fs::read_to_string(format!("/proc/{}/{file}", site.served().0.id())).unwrap();
    let value = text
        .lines()
        .find_map(|line| line.strip_prefix(name)?.split_whitespace().nth(1));
    value.unwrap().parse().unwrap()
}

fn memory_mib(site: &Site, name: &str) -> u64 {
    measured(site, "status", name) >> 10
}

/// Sends bytes on a new connection.
fn connect(site: &Site, request: &str) -> TcpStream {
    let mut client = TcpStream::connect(site.served().1.trim_start_matches("http://")).unwrap();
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
    // Each reader would hold a megabyte or more.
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
    // Parsed, the arrays have 400 MB.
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
    // Each sandbox would keep over 10 MB.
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
    let (before, message) = (
        measured(&site, "io", "wchar"),
        format!("\"{}\"", "x".repeat(32_000)),
    );
    for seq in 0..100 {
        assert_eq!(
            site.produce("a?durability=written", "busy", seq, &message),
            200
        );
    }
    let written = measured(&site, "io", "wchar") - before;
    assert!(written < 13_000_000, "{written} bytes written for 3.2 MB");
    assert!(site.ok("GET /v1/info/a", "")["lowest_offset"].as_u64() > Some(2000));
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
