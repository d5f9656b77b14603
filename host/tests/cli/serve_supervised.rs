//! The server works with what supervises it: signals, probes and alerts.

use std::time::{SystemTime, UNIX_EPOCH};

use proglog_harness::wait_until;
use rustix::process::Signal;

use crate::{
    crowd::{Crowd, assert_stored},
    program::on_both_engines,
    served::Site,
};

on_both_engines!(
    a_hangup_does_not_end_the_server,
    health_routes_answer_any_host,
    metrics_show_the_start_the_version_and_the_answers,
    a_stop_empties_the_journal_of_many_streams,
);

fn a_hangup_does_not_end_the_server(engine: &str) {
    let mut site = Site::new(engine, &[]);
    site.create("a", &[], "1");
    site.served().process.signal(Signal::HUP);
    assert_eq!(
        (site.append("a", "2"), site.read("a")),
        (204, "[1,2]".into())
    );
    let logged = site.end(Signal::TERM);
    assert!(
        logged.contains("reading the tokens and certificates again"),
        "{logged}"
    );
}

fn health_routes_answer_any_host(engine: &str) {
    let site = Site::new(engine, &["--allow-host", "log.example"]);
    let routes = ["/healthz", "/readyz", "/metrics", "/healthz/../v1/streams"];
    assert_eq!(
        routes.map(|it| site
            .served()
            .ask(&format!("GET {it}"), &[("host", "other.example")], "")
            .0),
        [200, 200, 421, 421]
    );
}

#[test]
fn an_open_server_on_loopback_refuses_the_names_of_other_sites() {
    let status = |site: &Site, request: &str, host: &str| {
        let url = site.url("").parse::<ureq::http::Uri>().unwrap();
        let host = host.replace("PORT", url.port().unwrap().as_str());
        // A page can send this header to its own origin.
        let headers = [("host", &*host), ("x-forwarded-host", "localhost")];
        site.send(request, &headers, "").status()
    };
    let site = Site::new("native", &[]);
    site.create("a", &[], "1");
    for name in [
        "other.example",
        "OTHER.example.",
        "localhost.other.example",
        "127.0.0.1.other.example",
        "notlocalhost",
    ] {
        for request in ["GET /v1/stream/a", "DELETE /v1/stream/a", "GET /"] {
            assert_eq!(
                status(&site, request, &format!("{name}:PORT")),
                421,
                "{name}"
            );
        }
    }
    let own = [
        "localhost:PORT",
        "LocalHost.:PORT",
        "app.localhost:PORT",
        "127.0.0.1:PORT",
        "[::1]:PORT",
    ];
    for host in own
        .into_iter()
        .chain(["proxy.example", "proxy.example:444"])
    {
        assert_eq!(status(&site, "GET /v1/stream/a", host), 200, "{host}");
    }
    let listed = Site::new("native", &["--allow-host", "log.example"]);
    for host in own.into_iter().chain(["log.example:PORT", "LOG.example"]) {
        assert_eq!(status(&listed, "GET /v1/streams", host), 200, "{host}");
    }
    assert_eq!(status(&listed, "GET /v1/streams", "proxy.example"), 421);
    // The manual's nginx sends the server's address as `Host`.
    for (forwarded, expected) in [
        ("log.example", 200),
        ("other.example", 421),
        ("log.example, other.example", 421),
    ] {
        let answer = listed.send("GET /v1/streams", &[("x-forwarded-host", forwarded)], "");
        assert_eq!(answer.status(), expected, "{forwarded}");
    }
}

fn metrics_show_the_start_the_version_and_the_answers(engine: &str) {
    let now = || {
        SystemTime::now()
            .duration_since(UNIX_EPOCH)
            .unwrap()
            .as_secs()
    };
    let before = now();
    let site = Site::new(engine, &[]);
    let started = site.metric("start_time_seconds");
    assert!((before..=now()).contains(&started));
    let version = format!(r#"build_info{{version="{}"}}"#, env!("CARGO_PKG_VERSION"));
    assert_eq!(site.metric(&version), 1);
    site.create("a", &[], "");
    assert_eq!(
        [
            site.append("a", "1"),
            site.append("a", "2"),
            site.get("b").status()
        ],
        [204, 204, 404]
    );
    let count = |status| site.metric(&format!(r#"responses_total{{status="{status}"}}"#));
    assert_eq!([201, 204, 404].map(count), [1, 2, 1]);
    let alerts = include_str!("../../../packaging/alerts.yml");
    assert!(alerts.contains("changes(proglog_start_time_seconds["));
}

fn a_stop_empties_the_journal_of_many_streams(engine: &str) {
    let mut site = Site::new(engine, &[]);
    let acknowledged = Crowd::during(&mut site, 16, 2000, |site, _| {
        wait_until("a thousand streams exist", || {
            site.metric("streams") >= 1000
        });
    });
    assert!(site.dir.join("streams/.journal").exists());
    site.stop();
    assert!(!site.dir.join("streams/.journal").exists());
    assert_stored(&site.dir, &acknowledged);
}
