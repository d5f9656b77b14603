//! Fuzzes a stream's metadata files. Each non-empty part of the input replaces one of [`FILES`].

use std::fs;

use proglog_server::metadata;

use crate::{
    input::{has_any, join, split},
    server::{Server, sample_directory, sample_records, unsealed},
};

const FILES: [&str; 6] = [
    "streams/s/stream.json",
    "streams/s/state.json",
    "streams/s/readers.json",
    "clock.json",
    "streams/s/summary",
    "streams/s/gaps.json",
];
/// If the flags byte equals this value, damaged files are repaired first. An exact match keeps the slow repair rare.
const REPAIR: u8 = b'R';

pub(crate) fn seeds() -> Vec<Vec<u8>> {
    let root = sample_directory();
    let server = Server::start(root.path(), Default::default()).unwrap();
    for request in [
        "DELETE /v1/summary/s",
        "POST /v1/effects/s\n\n[{\"offset\":2,\"summary\":\"YQ==\"}]",
        "GET /v1/removals/s",
    ] {
        server.ask(request);
    }
    server.stop().unwrap();
    let files = FILES.map(|it| fs::read(root.path().join(it)).unwrap());
    let mut seeds = vec![
        join(0, &files),
        join(REPAIR, &["{\"name\":\"s\",\"content_type\":\"a/b\"", "["]),
    ];
    for (at, file) in files.iter().enumerate() {
        seeds.push(join(
            0,
            &[vec![Vec::new(); at], vec![unsealed(file)]].concat(),
        ));
    }
    for members in [
        r#""ttl_seconds":100,"retain_bytes":1000,"retain_seconds":100,"compact_tombstone_seconds":0"#,
        r#""fork":{"from":"other","id":1,"offset":1,"sub_offset":0},"own_start":1"#,
        r#""cutting":{"offset":2,"record":null}"#,
        r#""redacting":{"offset":2,"record":null},"was_repaired":true"#,
    ] {
        seeds.push(join(
            0,
            &[[b"{", members.as_bytes(), b",", &files[0][1..]].concat()],
        ));
    }
    seeds
}

/// Checks that damaged metadata affects no other stream, and that only damage to `stream.json` can make records
/// unavailable. Acknowledged appends must survive a restart, and a repair must leave no damaged file.
pub(crate) fn check(input: &[u8]) {
    let (flags, parts) = split(input);
    let root = sample_directory();
    for (file, content) in FILES.iter().zip(&parts).filter(|it| !it.1.is_empty()) {
        fs::write(root.path().join(file), content).unwrap();
    }
    let stream = root.path().join("streams/s");
    if let (REPAIR, Ok(damaged)) = (flags, metadata::verify(&stream, true)) {
        (damaged.iter()).for_each(|it| metadata::repair(&stream, it).unwrap());
        assert_eq!(metadata::verify(&stream, true).unwrap(), []);
    }
    let server = Server::start(root.path(), Default::default()).unwrap();
    assert_eq!(server.records("other"), sample_records("other"));
    if parts[0].is_empty() {
        assert_eq!(server.records("s"), sample_records("s"));
    }
    let append = "POST /v1/stream/s\nContent-Type: text/plain";
    for request in [
        "HEAD /v1/stream/s",
        "GET /v1/stream/s?reader=r",
        "GET /v1/info/s",
        "GET /v1/effects/s",
        "GET /v1/removals/s",
        "GET /v1/summary/s",
        &format!(
            "{append}\nProducer-Id: p\nProducer-Epoch: 1\nProducer-Seq: 2\nStream-Seq: b\n\nthree"
        ),
        "DELETE /v1/records/s?after=1",
    ] {
        server.ask(request);
    }
    let is_appended = server.ask(format!("{append}\n\nlast")).status == 204;
    let stopped = server.stop();
    if is_appended && !has_any(parts[0], &["ttl", "expires", "retain", "\\"]) {
        stopped.unwrap();
        let server = Server::start(root.path(), Default::default()).unwrap();
        let records = server.records("s").unwrap();
        assert!(records.contains("bGFzdA=="), "{records}");
        server.stop().unwrap();
    }
}
