//! Tests the caching and CORS headers of responses, and the handling of conditional requests.

use std::{fs, io::Read};

use rustix::process::Signal;
use serde_json::{Value, json};

use crate::served::{Answer, Site, at};

const ORIGIN: (&str, &str) = ("origin", "https://app.example");

fn get(site: &Site, path: &str, headers: &[(&str, &str)]) -> Answer {
    site.send(&format!("GET /v1/stream/{path}"), headers, "")
}

#[test]
fn a_tag_matches_as_long_as_the_whole_answer_is_the_same() {
    let site = Site::new("native", &[]);
    let large = json!("x".repeat(600_000)).to_string();
    site.create("a", &[], &large);
    let first = site.get("a?offset=-1");
    let tag = first.header("etag");
    let status = |header, tags: &str| get(&site, "a?offset=-1", &[(header, tags)]).status();
    for tags in [tag, &format!("W/{tag}"), &format!("\"x\" , {tag}"), "*"] {
        let again = get(&site, "a?offset=-1", &[("if-none-match", tags)]);
        assert_eq!(again.status(), 304, "{tags}");
        for name in ["etag", "cache-control", "vary", "stream-up-to-date"] {
            assert_eq!(again.header(name), first.header(name));
        }
    }
    let head = site.send("HEAD /v1/stream/a", &[("if-none-match", tag)], "");
    assert_eq!(head.status(), 304);
    assert_eq!(status("if-match", tag), 200);
    assert_eq!(status("if-match", &format!("W/{tag}")), 412);
    let lines = [("accept", "application/x-ndjson"), ("if-none-match", tag)];
    assert_eq!(get(&site, "a?offset=-1", &lines).status(), 200);
    // The tag must change: after this append the response has the same messages, but no longer reaches the end.
    site.append("a", &large);
    assert_eq!(status("if-none-match", tag), 200);
    let end = format!("a?offset={}", at(2));
    let open = site.get(&end);
    site.close("a", "");
    let closed = get(&site, &end, &[("if-none-match", open.header("etag"))]);
    assert_eq!(closed.status(), 200);
}

#[test]
fn changes_heed_their_conditions() {
    let site = Site::new("native", &[]);
    let only_new = [("if-none-match", "*")];
    site.create("a", &only_new, "");
    assert_eq!(site.send("PUT /v1/stream/a", &only_new, "").status(), 412);
    for (tags, expected) in [
        ("TAG", 204),
        ("W/TAG", 412),
        ("\"other\"", 412),
        ("\"0_99\", TAG, \"other\"", 204),
        ("\"0_0\"", 412),
        ("*", 204),
        ("other", 400),
    ] {
        let head = site.send("HEAD /v1/stream/a", &[], "");
        let tags = tags.replace("TAG", head.header("etag"));
        let append = || site.send("POST /v1/stream/a", &[("if-match", &tags)], "1");
        assert_eq!(append().status(), expected, "{tags}");
        if expected == 204 && tags != "*" {
            assert_eq!(append().status(), 412);
        }
    }
    let delete = |end| site.send("DELETE /v1/stream/a", &[("if-match", &at(end))], "");
    let invalid = || site.send("DELETE /v1/stream/a", &[("if-match", "other")], "");
    assert_eq!(invalid().status(), 400);
    assert_eq!([delete(2).status(), delete(3).status()], [412, 204]);
    assert_eq!(invalid().status(), 404);
}

#[test]
fn caches_may_reuse_only_messages_at_a_fixed_offset() {
    let flags = ["--cache-seconds", "60", "--allow-origin", ORIGIN.1];
    let site = Site::new("native", &flags);
    site.create("a", &[], "[0,1]");
    let (middle, end) = (format!("offset={}", at(1)), format!("offset={}", at(2)));
    for (query, expected) in [
        ("offset=-1", "public, max-age=60"),
        (&middle, "public, max-age=60"),
        ("offset=-1&live=long-poll", "public, max-age=60"),
        (&end, "no-cache"),
        ("", "no-cache"),
        ("last=1", "no-cache"),
        ("since=1h", "no-cache"),
        ("reader=r", "no-cache"),
        ("offset=now", "no-store"),
        ("offset=0_9", "no-store"),
    ] {
        let answer = get(&site, &format!("a?{query}"), &[ORIGIN]);
        assert_eq!(answer.header("cache-control"), expected, "{query}");
        assert_eq!(answer.header("access-control-allow-origin"), ORIGIN.1);
        assert_eq!(answer.0.headers().get_all("vary").iter().count(), 1);
        assert!(answer.header("vary").ends_with("origin"));
    }
    let other = get(&site, "a", &[("origin", "https://other.example")]);
    assert_eq!(other.header("access-control-allow-origin"), "");
    assert_eq!(other.header("vary"), "accept, origin");
}

#[test]
fn the_origins_of_apps_can_be_allowed() {
    let origins = "capacitor://localhost,ionic://localhost,tauri://localhost,http://tauri.localhost,\
                   https://tauri.localhost,app://name,app://.,app://-,my-app+1://host:81";
    let site = Site::new("native", &["--allow-origin", origins]);
    let allowed = origins.split(',').map(|it| (it, true));
    let others = ["null", "file://", "app://other", "http://localhost"].map(|it| (it, false));
    for (origin, is_allowed) in allowed.chain(others) {
        let headers = [
            ("origin", origin),
            ("sec-fetch-site", "cross-site"),
            ("content-type", "application/json"),
        ];
        for (request, body) in [
            ("OPTIONS /v1/stream/a", ""),
            ("PUT /v1/stream/a", ""),
            ("POST /v1/stream/a", "1"),
            ("GET /v1/stream/a", ""),
            ("GET /v1/changes", ""),
            ("DELETE /v1/stream/a", ""),
            ("POST /v1/follow", r#"{"streams":{"a":"-1"}}"#),
            ("POST /", r#"{"record":""}"#),
        ] {
            let answer = site.send(request, &headers, body);
            let granted = answer.header("access-control-allow-origin");
            assert_eq!(granted, if is_allowed { origin } else { "" }, "{request}");
            if !request.starts_with(['G', 'O']) {
                let status = answer.status();
                let is_right = if is_allowed {
                    status < 300
                } else {
                    status == 403
                };
                assert!(is_right, "{origin} {request}: {status}");
            }
        }
    }
}

#[test]
fn an_empty_long_poll_is_reused_briefly_and_only_with_a_cursor() {
    let mut site = Site::new("native", &["--cache-seconds", "60"]);
    site.create("a", &[], "");
    let polls = ["", "&cursor=1"].map(|cursor| {
        let url = site.url(&format!("a?live=long-poll&offset={}{cursor}", at(0)));
        std::thread::spawn(|| ureq::get(url).call().unwrap().into_parts().0)
    });
    while site.metric("waiting_readers") < 2 {
        std::thread::sleep(std::time::Duration::from_millis(5));
    }
    // Stop the server, which ends the long polls as if they had timed out.
    site.end(Signal::TERM);
    for (poll, expected) in polls.into_iter().zip(["no-store", "public, max-age=2"]) {
        let head = poll.join().unwrap();
        assert_eq!(head.status, 204);
        assert_eq!(head.headers["cache-control"], expected);
    }
}

#[test]
fn catch_up_reads_are_compressed_if_that_helps() {
    let site = Site::new("native", &[]);
    let messages: Vec<_> = (0..5000).map(|n| json!({"order": n * n})).collect();
    site.create("a", &[], &json!(messages).to_string());
    site.create("small", &[], "1");
    let mut noise = vec![0; 200_000];
    proglog_seeds::rng().fill(&mut noise);
    ureq::put(site.url("noise")).send(&noise).unwrap();
    let fetch = |path: &str, accepted: &str| {
        let request = ureq::get(format!("{}/v1/{path}", site.served().url));
        let (head, mut body) = (request.header("accept-encoding", accepted).call())
            .unwrap()
            .into_parts();
        let coding = head.headers.get("content-encoding");
        let coding = coding.map_or("", |it| it.to_str().unwrap()).to_owned();
        let (sent, mut plain) = (body.read_to_vec().unwrap(), Vec::new());
        match &*coding {
            "gzip" => flate2::read::GzDecoder::new(&*sent).read_to_end(&mut plain),
            "zstd" => {
                (ruzstd::decoding::StreamingDecoder::new(&*sent).unwrap()).read_to_end(&mut plain)
            }
            _ => (&*sent).read_to_end(&mut plain),
        }
        .unwrap();
        (coding, plain, head.headers)
    };
    for path in ["stream/a?offset=-1", "records/a?from=0"] {
        let (none, plain, headers) = fetch(path, "identity");
        assert_eq!(none, "");
        assert!(
            headers["vary"]
                .to_str()
                .unwrap()
                .contains("accept-encoding")
        );
        for accepted in ["gzip", "zstd"] {
            let (coding, unpacked, of_packed) = fetch(path, accepted);
            assert!(coding == accepted && unpacked == plain, "{path} {accepted}");
            let weak = (headers.get("etag")).map(|it| format!("W/{}", it.to_str().unwrap()));
            assert_eq!(
                of_packed.get("etag").map(|it| it.to_str().unwrap()),
                weak.as_deref()
            );
        }
    }
    for path in ["small", "noise", "a?offset=-1&live=long-poll"] {
        assert_eq!(fetch(&format!("stream/{path}"), "gzip").0, "", "{path}");
    }
}

#[test]
fn reserved_paths_are_refused_unless_a_stream_has_their_name() {
    let mut site = Site::new("native", &[]);
    for name in ["old", "__dsx", "a/__ds/b"] {
        site.create(name, &[], "1");
    }
    site.end(Signal::TERM);
    let file = site.file("old", "stream.json");
    let text = fs::read_to_string(&file).unwrap();
    let mut config: Value = serde_json::from_str(&text.replace("\"old\"", "\"__ds/old\"")).unwrap();
    let members = config.as_object_mut().unwrap();
    members.remove("checksum");
    for inner in members.values_mut().filter_map(Value::as_object_mut) {
        inner.remove("checksum");
    }
    fs::write(file, config.to_string()).unwrap();
    fs::rename(site.file("old", ""), site.file("__ds%2fold", "")).unwrap();
    site.start();
    for method in ["PUT", "POST", "GET", "HEAD", "DELETE"] {
        for name in ["__ds", "__ds/subscriptions/mail", "%5F_ds/jwks.json"] {
            let answer = site.send(&format!("{method} /v1/stream/{name}"), &[], "");
            assert_eq!(answer.status(), 501, "{method} {name}");
        }
    }
    assert_eq!(site.send("PUT /v1/stream/__ds/old", &[], "").status(), 200);
    assert_eq!(site.append("__ds/old", "2"), 204);
    assert_eq!(site.read("__ds/old"), "[1,2]");
    site.ok("DELETE /v1/stream/__ds/old", "");
}
