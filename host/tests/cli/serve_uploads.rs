//! Tests compressed request bodies, and the largest batches that Durable Streams producers send.

use std::io::Write;

use flate2::{Compression, write::GzEncoder};
use ruzstd::encoding::{CompressionLevel, compress_to_vec};

use crate::{
    program::on_both_engines,
    serve_limits::{Tenant, head, site},
    served::Site,
};

on_both_engines!(a_full_batch_of_the_shortest_values_is_appended);

fn a_full_batch_of_the_shortest_values_is_appended(engine: &str) {
    let site = Site::new(engine, &[]);
    site.create("s", &[], "");
    let batch = format!("[{}1]", "1,".repeat((1 << 20) - 1));
    assert_eq!(site.produce("s", "p", 0, &batch), 200);
    assert_eq!(site.produce("s", "p", 1, "2"), 200);
    assert_eq!(site.ok("GET /v1/info/s", "")["next_offset"], (1 << 20) + 1);
}

fn gzip(plain: &[u8]) -> Vec<u8> {
    let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
    encoder.write_all(plain).unwrap();
    encoder.finish().unwrap()
}

fn zstd(plain: &[u8]) -> Vec<u8> {
    compress_to_vec(plain, CompressionLevel::Fastest)
}

/// Returns a frame of zstd with a window of 2^`window_log` bytes, which unpacks to `blocks` times 128 KiB of `1`.
fn zstd_of_ones(window_log: u8, blocks: usize) -> Vec<u8> {
    let header = [0x28, 0xb5, 0x2f, 0xfd, 0, (window_log - 10) << 3];
    let more = [2, 0, 0x10, b'1'].repeat(blocks - 1);
    [&header[..], &more, &[3, 0, 0x10, b'1']].concat()
}

#[test]
fn compressed_bodies_are_unpacked_within_the_limit_of_a_body() {
    let site = site(&["--body-bytes-max", "1M"]);
    let a = Tenant(&site, "a");
    let send = |request, coding, body: &[u8]| {
        let headers = format!(
            "Content-Encoding: {coding}\r\nContent-Length: {}\r\n",
            body.len()
        );
        head(&a.begin(request, &headers, body))
    };
    let append = |coding, body: &[u8]| send("POST /v1/stream/s", coding, body).0;
    assert_eq!(send("PUT /v1/stream/s", "gzip", &gzip(b"[1]")).0, 201);
    assert_eq!(
        append("GZIP, identity", &[gzip(b"[2,"), gzip(b"3]")].concat()),
        204
    );
    let skipped = vec![0x50, 0x2a, 0x4d, 0x18, 1, 0, 0, 0, 7];
    assert_eq!(
        append("zstd", &[zstd(b"[4,"), skipped, zstd(b"5]")].concat()),
        204
    );
    assert_eq!(
        send("POST /v1/records/s", "zstd", &zstd(b"\"Ng==\"")).0,
        200
    );
    for (coding, sound) in [("gzip", gzip(b"1234567")), ("zstd", zstd(b"1234567"))] {
        for end in 1..sound.len() {
            assert_eq!(
                append(coding, &sound[..end]),
                400,
                "{coding} of {end} bytes"
            );
        }
        let mut damaged = sound.clone();
        damaged[sound.len() - 6] ^= 1;
        for wrong in [damaged, [&sound[..], b"8"].concat(), b"1234567890".to_vec()] {
            assert_eq!(append(coding, &wrong), 400, "{coding}: {wrong:?}");
        }
    }
    assert_eq!(append("gzip", &gzip(&[b'1'; (1 << 20) + 1])), 413);
    assert_eq!(append("zstd", &zstd_of_ones(23, 200_000)), 413);
    assert_eq!(append("zstd", &zstd_of_ones(24, 1)), 413);
    for coding in ["br", "gzip, gzip"] {
        let (status, head) = send("POST /v1/stream/s", coding, b"1");
        assert!(status == 415 && head.contains("accept-encoding: gzip, zstd"));
    }
    assert_eq!(a.read("s"), "[1,2,3,4,5,6]");
    assert_eq!(append("zstd", &zstd_of_ones(23, 8)), 204);
    assert_eq!(a.read("s?last=1").len(), (1 << 20) + 2);
}
