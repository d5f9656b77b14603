//! `serve --retain-bytes` keeps the log at `/` within its limit, and close to it.

use proglog_harness::eventually;

use crate::{
    program::{printed, proglog},
    served::Site,
};

const LIMIT: u64 = 1600 << 10;

/// Appends several times the limit, and returns the size of the log once it is within the limit.
fn size_after_retention(segment_bytes: &str) -> u64 {
    let site = Site::new(
        "native",
        &[
            "--retain-bytes",
            "1600K",
            "--segment-bytes-max",
            segment_bytes,
        ],
    );
    let lines = format!("{}\n", "x".repeat(1000)).repeat(100);
    for _ in 0..53 {
        printed(
            proglog("native", "append", &[&site.served().url]),
            lines.as_bytes(),
        );
    }
    eventually("the log is within its limit", || {
        let info = site.ok("GET /v1/info", "");
        let segments = info["segments"].as_array().unwrap().iter();
        let bytes: u64 = segments.map(|it| it["store_bytes"].as_u64().unwrap()).sum();
        (bytes <= LIMIT).then_some(bytes)
    })
}

#[test]
fn a_limit_of_less_than_two_segments_holds() {
    assert!(size_after_retention("1M") > LIMIT / 4 * 3);
}

#[test]
fn a_limit_of_less_than_one_segment_holds() {
    assert!(size_after_retention("64M") > LIMIT / 4 * 3);
}
