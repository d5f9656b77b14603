//! Fuzzes HTTP requests to streams. Each part of the input is a request, in the format that [`Server::ask`] takes.

use base64::{Engine as _, prelude::BASE64_STANDARD};
use percent_encoding::percent_decode;

use crate::{
    input::{compressed, halves, has_any, join, split},
    server::{Server, sample_directory},
};

pub(crate) fn seeds() -> Vec<Vec<u8>> {
    let (text, json) = ("Content-Type: text/plain", "Content-Type: application/json");
    let (append, zero) = (
        format!("POST /v1/stream/s\n{text}"),
        "0000000000000000_0000000000000001",
    );
    let seeds: &[&[&str]] = &[
        &[&format!("{append}\n\nplain")],
        &[&format!(
            "{append}\nProducer-Id: p\nProducer-Epoch: 1\nProducer-Seq: 2\nStream-Seq: b\n\nx"
        )],
        &[
            &format!("{append}\nIf-Match: \"{zero}\"\n\nx"),
            &format!("{append}\nStream-Closed: true"),
        ],
        &[
            &format!("PUT /v1/stream/a/j\n{json}\n\n[1,{{\"a\":[]}}]"),
            "POST /v1/stream/a/j?durability=written\nContent-Type: application/x-ndjson\n\n2\n\"b\"",
            "GET /v1/stream/a/j?offset=-1&live=sse",
            "DELETE /v1/stream/a/j",
        ],
        &[&format!(
            "PUT /v1/stream/t\n{text}\nStream-TTL: 60\nStream-Retain-Bytes: 9\nStream-Retain-Seconds: 9"
        )],
        &[
            "PUT /v1/stream/t\nStream-Expires-At: 2040-01-01T00:00:00+01:00",
            "HEAD /v1/stream/t",
        ],
        &[
            &format!(
                "PUT /v1/stream/f\nStream-Forked-From: /v1/stream/s\nStream-Fork-Offset: {zero}\nStream-Fork-Sub-Offset: 1"
            ),
            "DELETE /v1/records/s?offset=0",
            "DELETE /v1/stream/s",
        ],
        &[
            &format!("GET /v1/stream/s?offset=-1&live=sse\nLast-Event-ID: {zero}"),
            &format!(
                "GET /v1/follow?stream=s&offset=now&stream=other&format=frames\nLast-Event-ID: {zero},-1"
            ),
            "POST /v1/follow\n\n{\"streams\":{\"s\":\"-1\",\"none\":\"now\"},\"format\":\"offsets\"}",
        ],
        &[&format!(
            "GET /v1/stream/s?offset={zero}&live=long-poll&cursor=1\nIf-None-Match: W/\"a\", *"
        )],
        &[
            "GET /v1/stream/s?since=1h",
            "GET /v1/stream/s?last=2",
            "GET /v1/stream/s?reader=r",
        ],
        &[
            "POST /v1/records/s?expected_next_offset=3\n\n{\"value\":\"YQ==\",\"key\":\"YQ==\",\"timestamp_ms\":5,\
             \"headers\":[{\"name\":\"a\",\"value\":\"\"}],\"producer\":{\"id\":\"YQ==\",\"sequence\":1}}",
            "POST /v1/compact/s\n\n{\"memory_bytes_max\":100000}",
        ],
        &[
            "POST /v1/records/s?copied=true&skip_to=9&cause=2\n\n{\"value\":\"\",\"headers\":[{\"name\":\":closed\",\"value\":\"\"}]}",
            "DELETE /v1/records/s?after=0",
            "DELETE /v1/records/s?before=1",
        ],
        &[
            &format!("PUT /v1/summary/s?offset={zero}&revision=1&history=keep\n\nstate"),
            "POST /v1/effects/s\n\n[{\"offset\":2,\"summary\":\"YQ==\"}]",
            "GET /v1/summary/s\nIf-None-Match: \"a\"",
            "PUT /v1/stream/f\nStream-Forked-From: s",
            "DELETE /v1/records/s?offset=1",
            "GET /v1/removals/f?from=1",
            "DELETE /v1/summary/s",
        ],
        &[
            "PUT /v1/stream/c\nStream-Compact: key\nStream-Tombstone-Seconds: 0",
            &format!("POST /v1/producers/YQ/c\nIf-Match: {zero}"),
            "POST /v1/compact/c",
            "GET /v1/streams?prefix=c&after=b&limit=1",
        ],
        &[
            "GET /v1/effects/s",
            "POST /v1/effects/s\n\n[{\"offset\":1,\"closes\":true}]",
        ],
        &[
            "GET /v1/info/s?locate=1&since=5&producer=YQ&retain_bytes=1",
            "GET /v1/records/s?from=1&bytes_max=9",
        ],
        &[
            "PUT /v1/readers/q/s\n\n{\"offset\":1}",
            "GET /v1/readers/q/s",
            "DELETE /v1/readers/r/s",
        ],
    ];
    let encoded = compressed(b"[1,\"two\"]").map(|(encoding, body)| {
        let head = format!("PUT /v1/stream/z\n{json}\nContent-Encoding: {encoding}\n\n");
        let read = format!("GET /v1/stream/z?offset=-1\nAccept-Encoding: br;q=1, {encoding};q=0.5");
        join(0, &[[head.as_bytes(), &body].concat(), read.into()])
    });
    seeds.iter().map(|it| join(0, it)).chain(encoded).collect()
}

/// Checks that no request causes an internal server error, reads and refused requests change no record, acknowledged
/// messages can be read, and a restart changes nothing.
pub(crate) fn check(input: &[u8]) {
    let root = sample_directory();
    let server = Server::start(root.path(), Default::default()).unwrap();
    // Expiry and retention may remove records at any moment.
    let is_lasting = !has_any(input, &["stream-ttl", "stream-expires", "stream-retain"]);
    let mut contents = server.contents();
    for request in split(input).1 {
        let answer = server.ask(request);
        assert!(
            matches!(answer.status, 0..=499 | 501 | 507),
            "{}",
            answer.json()
        );
        if answer.status == 0 || !is_lasting {
            continue;
        }
        let before = std::mem::replace(&mut contents, server.contents());
        assert!(
            contents.values().all(|it| matches!(it, Ok(_) | Err(410))),
            "{contents:?}"
        );
        if answer.status >= 300 || request.starts_with(b"GET ") {
            assert_eq!(contents, before, "{}", answer.json());
        }
        let (head, body) = halves(request, "\n\n");
        if let (200 | 204, Some(path)) = (answer.status, head.strip_prefix(b"POST /v1/stream/"))
            && !body.is_empty()
            && !has_any(head, &["json", "producer", "encoding"])
        {
            let name = path.split(|it| b"?#\n".contains(it)).next().unwrap();
            let records = contents[&*percent_decode(name).decode_utf8_lossy()]
                .as_ref()
                .unwrap();
            let last = records.lines().next_back().unwrap();
            assert!(last.contains(&BASE64_STANDARD.encode(body)), "{last}");
        }
    }
    server.stop().unwrap();
    let server = Server::start(root.path(), Default::default()).unwrap();
    assert!(
        !is_lasting || server.contents() == contents,
        "after a restart"
    );
    server.stop().unwrap();
}
