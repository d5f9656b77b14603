//! The variables of the user's shell do not reach the tests.

use std::{env, fs, process::Command};

use proglog_harness::{Running, Server};
use tempfile::tempdir;

use crate::program::{printed, proglog, serve};

#[test]
fn servers_and_clients_have_default_settings_and_a_free_port() {
    let root = tempdir().unwrap();
    assert!(!root.path().to_str().unwrap().contains(' '));
    let line = Running::start(serve("native", &root.path().join("a"), &[])).line();
    assert!(line.contains("http://127.0.0.1:"), "{line}");
    assert!(!line.contains(":8080"), "{line}");

    let server = Server::start(serve("native", &root.path().join("b"), &[]));
    assert_eq!(server.status("GET /healthz"), 200);
    printed(proglog("native", "info", &[&server.url]), b"");
}

#[test]
fn a_test_passes_whatever_the_shell_has_set() {
    let root = tempdir().unwrap();
    let spaced = root.path().join("a b");
    fs::create_dir(&spaced).unwrap();
    let output = Command::new(env::current_exe().unwrap())
        .arg("servers_and_clients_have_default_settings_and_a_free_port")
        .env("PROGLOG_TOKENS", "missing")
        .env("PROGLOG_LISTEN", "invalid")
        .envs(["http_proxy", "ALL_PROXY"].map(|it| (it, "http://127.0.0.1:0")))
        .envs(["no_proxy", "NO_PROXY"].map(|it| (it, "mirror.example")))
        .env("TMPDIR", spaced)
        .output()
        .unwrap();
    let report = String::from_utf8_lossy(&output.stdout);
    assert!(report.contains("ok. 1 passed"), "{report}");
}
