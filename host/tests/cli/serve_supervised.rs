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
        routes.map(|it| site.served().status(&format!("GET {it}"))),
        [200, 200, 421, 421]
    );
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
