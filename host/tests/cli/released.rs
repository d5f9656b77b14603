//! Tests uses that a release accepted. Mistaken arguments cause a warning, and do what they did then.

use std::fs;

use proglog_harness::Server;
use serde_json::{Value, json};
use tempfile::tempdir;

use crate::{
    program::{printed, proglog, run, serve, stderr},
    provider::{AUDIENCE, ISSUER, token_of_secret},
};

#[test]
fn an_origin_that_cannot_match_admits_no_page() {
    let mistakes = [
        "https://*.example",
        "https://*",
        "https://app.example:99999",
        "https://app.example:port",
        "https://app.example:",
        "https://app.example:081",
        "https://:81",
    ];
    let directory = tempdir().unwrap();
    let origins = format!("https://good.example,{}", mistakes.join(","));
    let server = Server::start(serve(
        "native",
        directory.path(),
        &["--allow-origin", &origins],
    ));
    for (origin, status) in [
        ("https://app.example", 403),
        ("https://app.example:81", 403),
        ("null", 403),
        ("https://good.example", 201),
    ] {
        let headers = [("origin", origin), ("sec-fetch-site", "cross-site")];
        let answer = server.exchange("PUT /v1/stream/a", &headers, b"");
        let is_granted = answer.headers().contains_key("access-control-allow-origin");
        assert_eq!(answer.status(), status, "{origin}");
        assert_eq!(is_granted, status == 201, "{origin}");
    }
    let warnings = server.stop();
    for origin in mistakes {
        let warning = format!("--allow-origin {origin} matches no page: ");
        assert!(warnings.contains(&warning), "{origin}: {warnings}");
    }
    assert!(!warnings.contains("good.example"), "{warnings}");
}

#[test]
fn a_malformed_condition_is_the_name_of_a_claim() {
    const SECRET: &[u8] = b"0123456789abcdef0123456789abcdef";
    let mistakes = [
        "{role=a}",
        "{role=a}/news",
        "team/{role=a}/*",
        "{role=a}-docs/{org=b}",
        "{role!=b}news",
        "{role = a}news",
        "{role=}news",
        "{=a}news",
        "{orgs.*=a}news",
    ];
    let directory = tempdir().unwrap();
    let secret = directory.path().join("secret");
    fs::write(&secret, SECRET).unwrap();
    let rules = format!("{{role=a}}good/*,{}", mistakes.join(","));
    let mut command = serve("native", &directory.path().join("log"), &[]);
    command.args(["--jwt-issuer", ISSUER, "--jwt-audience", AUDIENCE]);
    command.args(["--jwt-read", &rules, "--jwt-secret-file"]);
    let server = Server::start(command.arg(secret));
    for (claims, readable) in [
        (
            json!({"role": "a", "org": "b", "org=b": "y"}),
            json!(["good/*"]),
        ),
        (json!({"role=a": "x"}), json!(["x", "x/news", "team/x/*"])),
    ] {
        let bearer = format!("Bearer {}", token_of_secret(SECRET, None, claims));
        let (_, body) = server.ask("GET /v1/token", &[("authorization", &bearer)], "");
        let rights: Value = serde_json::from_str(&body).unwrap();
        assert_eq!(rights["read"], readable, "{body}");
    }
    let warnings = server.stop();
    for rule in mistakes {
        let warning = format!("the rule {rule:?} has a condition");
        assert!(warnings.contains(&warning), "{rule}: {warnings}");
    }
    assert!(!warnings.contains("good/*"), "{warnings}");
}

#[test]
fn a_count_with_a_plus_counts_from_the_end() {
    let directory = tempdir().unwrap();
    let log = directory.path().join("log");
    printed(proglog("native", "append", &[&log]), b"a\nb\nc\n");
    let output = run(proglog("native", "tail", &[&log, &"-n", &"+1"]), b"");
    assert!(output.status.success());
    assert_eq!(output.stdout, b"c\n");
    assert_eq!(stderr(&output).matches("--from").count(), 1);
}

#[test]
fn a_large_shipped_batch_is_taken_with_little_memory_and_read_from_a_fork() {
    const RECORDS: usize = 100_000;
    let site = crate::served::Site::new("native", &["--memory-max", "64M"]);
    let local =
        proglog::Log::open_on(proglog::MemoryBackend::new(), proglog::Options::new()).unwrap();
    local.append_batch(vec!["1"; RECORDS]).unwrap();
    let frames = Vec::from_iter(local.scan(..).flat_map(|it| it.unwrap().frame().to_vec()));
    site.create("source", &[], "");
    let headers = [("content-type", "application/octet-stream")];
    let shipped = (site.served()).exchange("POST /v1/producers/ZGV2aWNl/source", &headers, &frames);
    assert_eq!(shipped.status(), 200, "{}", shipped.body());
    site.fork("fork", "source");
    // If each inherited record cost as much as its whole batch, this read would take hours.
    let fork = proglog("native", "tail", &[&site.url("fork"), &"--from", &"0"]);
    assert_eq!(printed(fork, b"").len(), 2 * RECORDS);
}
