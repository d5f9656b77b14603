//! `proglog list`, `create` and `delete`.

use std::{
    io::{BufRead, BufReader, Write},
    net::TcpListener,
    process::{Command, Stdio},
    sync::mpsc::{self, Receiver},
    thread,
};

use proglog_harness::Server;
use serde_json::json;
use tempfile::{TempDir, tempdir};

use crate::program::{self, failed, json_lines, printed, proglog};

fn command(args: &[&str]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_proglog"));
    command.args(args).stdin(Stdio::piped());
    command.stdout(Stdio::piped()).stderr(Stdio::piped());
    command
}

fn run(args: &[&str]) -> String {
    String::from_utf8(printed(command(args), b"")).unwrap()
}

#[track_caller]
fn assert_fails(command: Command, code: i32, words: &str) {
    let failure = failed(command, b"");
    assert!(
        failure.0 == code && failure.1.contains(words),
        "{failure:?}"
    );
}

fn serve() -> (Server, TempDir) {
    let root = tempdir().unwrap();
    let served = Server::start(program::serve("native", root.path(), &[]));
    (served, root)
}

/// Starts a mock server that sends `answers` in order. Each is a pair of (status and headers, body). Returns the
/// server's URL and a channel with the first line of each request.
fn scripted(answers: &'static [(&str, &str)]) -> (String, Receiver<String>) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let (sender, requests) = mpsc::channel();
    thread::spawn(move || {
        for (head, body) in answers {
            let (mut socket, _) = listener.accept().unwrap();
            let lines = BufReader::new(&socket).lines().map(Result::unwrap);
            let mut request: Vec<_> = lines.take_while(|it| !it.is_empty()).collect();
            let _ = sender.send(request.swap_remove(0));
            let bytes = body.len();
            let answer = format!(
                "HTTP/1.1 {head}\r\nconnection: close\r\ncontent-length: {bytes}\r\n\r\n{body}"
            );
            socket.write_all(answer.as_bytes()).unwrap();
        }
    });
    (url, requests)
}

#[test]
fn streams_are_created_listed_and_deleted() {
    let (served, _root) = serve();
    let server = &*served.url;
    let url = |name| format!("{server}/v1/stream/{name}");
    assert_eq!(run(&["list", server]), "");
    for name in ["shop/b", "shop/a", "shop/c", "shops", "a"] {
        assert_eq!(run(&["create", &url(name)]), format!("created {name}\n"));
    }
    let a = &*url("a");
    assert_eq!(
        run(&["create", a]),
        "a already exists with these settings\n"
    );
    let again = json_lines(run(&["create", a, "--json"]).as_bytes());
    assert_eq!(again, [json!({ "name": "a", "created": false })]);
    assert_fails(command(&["create", a, "--type", "text/plain"]), 4, "exists");

    let list = |args: &[&str]| run(&[&["list", server], args].concat());
    assert_eq!(list(&[]), "a\nshop/a\nshop/b\nshop/c\nshops\n");
    assert_eq!(list(&["--prefix", "shop/"]), "shop/a\nshop/b\nshop/c\n");
    assert_eq!(
        list(&["--after", "shop/a", "--limit", "2"]),
        "shop/b\nshop/c\n"
    );
    assert_eq!(list(&["--limit", "0"]), "");
    let listed = json_lines(list(&["--prefix", "a", "--json"]).as_bytes());
    assert_eq!((listed.len(), &listed[0]["url"]), (1, &json!(a)));
    assert_eq!(listed[0]["content_type"], "application/octet-stream");

    // If any argument is invalid, `delete` deletes nothing. Otherwise it stops at the first missing stream.
    assert_fails(command(&["delete", a, server]), 2, "URL of a stream");
    assert_eq!(
        run(&["delete", a, &url("shops")]),
        "deleted a\ndeleted shops\n"
    );
    assert_fails(command(&["delete", a, &url("shop/a")]), 4, "delete a: ");
    assert_eq!(list(&[]), "shop/a\nshop/b\nshop/c\n");
}

#[test]
fn a_new_stream_has_its_settings() {
    let (served, _root) = serve();
    let url = |name: &str| format!("{}/v1/stream/{name}", served.url);
    let create = |name: &str, args: &[&str]| run(&[&["create", &url(name)], args].concat());
    for (number, (args, header, value)) in [
        (
            "--type application/json",
            "content-type",
            "application/json",
        ),
        ("--ttl 2h", "stream-ttl", "7200"),
        (
            "--expires-at 2200-01-02",
            "stream-expires-at",
            "2200-01-02T00:00:00.000Z",
        ),
        ("--retain-bytes 1M", "stream-retain-bytes", "1048576"),
        ("--retain-age 1d", "stream-retain-seconds", "86400"),
        ("--compact", "stream-compact", "key"),
        (
            "--compact --tombstones-kept 1m",
            "stream-tombstone-seconds",
            "60",
        ),
        ("--closed", "stream-closed", "true"),
    ]
    .into_iter()
    .enumerate()
    {
        let name = number.to_string();
        create(&name, &Vec::from_iter(args.split(' ')));
        let head = ureq::head(url(&name)).call().unwrap();
        assert_eq!(head.headers()[header], value, "{args}");
    }

    let source = url("50%25%20off");
    create("50%25%20off", &["--type", "text/plain"]);
    printed(proglog("native", "append", &[&source]), b"one\ntwo\n");
    create("whole", &["--fork", "50% off"]);
    create("part", &["--fork", &source, "--before", "1"]);
    create("cut", &["--fork", &source, "--before=1", "--sub-offset=2"]);
    assert_eq!(run(&["tail", &url("cut")]), "one\ntw\n");
    let fork = |args: &[&str]| command(&[&["create", &url("none"), "--fork"], args].concat());
    assert_fails(fork(&["missing"]), 4, "could not fork missing: ");
    assert_fails(fork(&["missing"]), 4, "`proglog list`");
    assert_fails(fork(&["part", "--before=2"]), 4, "--before");
    assert_eq!(run(&["tail", &url("whole")]), "one\ntwo\n");
    assert_eq!(run(&["tail", &url("part")]), "one\n");
}

#[test]
fn names_stay_text() {
    let (served, _root) = serve();
    let url = format!("{}/v1/stream/a%1B%5B2J%0A%C2%9B%26%2B%20%C3%A9", served.url);
    let (name, shown) = ("a\u{1b}[2J\n\u{9b}&+ é", r"a\u{1b}[2J\n\u{9b}&+ é");
    assert_eq!(run(&["create", &url]), format!("created {shown}\n"));
    let list = |option| run(&["list", &served.url, "--prefix", name, option]);
    assert_eq!(list("--after=a"), format!("{shown}\n"));
    assert_eq!(list("--urls"), format!("{url}\n"));
    let line = list("--json");
    assert!(!line.trim_end().contains(char::is_control), "{line:?}");
    assert_eq!(json_lines(line.as_bytes())[0]["name"], name);
    assert_eq!(run(&["delete", &url]), format!("deleted {shown}\n"));
}

#[test]
fn a_token_has_only_its_rights() {
    let root = tempdir().unwrap();
    let tokens = root.path().join("tokens").to_str().unwrap().to_owned();
    let admin = run(&["token", &tokens, "ops", "--admin", "*"]);
    let user = run(&[
        "token", &tokens, "ada", "--create", "ada/*", "--read", "ada/*",
    ]);
    let log = root.path().join("log");
    let served = Server::start(program::serve("native", &log, &["--tokens", &tokens]));
    let with = |token: &str, verb: &str, path: &str| {
        let mut command = command(&[verb, &format!("{}{path}", served.url)]);
        command.env("PROGLOG_TOKEN", token);
        command
    };
    printed(with(&admin, "create", "/v1/stream/bob/a"), b"");
    printed(with(&user, "create", "/v1/stream/ada/a"), b"");
    assert_fails(with(&user, "create", "/v1/stream/bob/b"), 4, "create");
    assert_fails(with(&user, "delete", "/v1/stream/ada/a"), 4, "admin");
    assert_fails(with("", "list", ""), 4, "PROGLOG_TOKEN");
    assert_eq!(printed(with(&user, "list", ""), b""), b"ada/a\n");
    printed(with(&admin, "delete", "/v1/stream/ada/a"), b"");
    assert_eq!(printed(with(&admin, "list", ""), b""), b"bob/a\n");
}

#[test]
fn invalid_arguments_send_no_request() {
    let (server, requests) = scripted(&[("500 Internal Server Error", "")]);
    let stream = format!("{server}/v1/stream/a");
    for (args, advice) in [
        ("list STREAM", "--prefix"),
        ("list ./log", "http://HOST:PORT"),
        ("create ./log", "/v1/stream/NAME"),
        ("create STREAM --type json", "application/json"),
        ("create STREAM --ttl 5ms", "at least 1s"),
        ("create STREAM --expires-at 1h", "--ttl"),
        ("create STREAM --retain-bytes 0", "at least 1 byte"),
        ("create STREAM --tombstones-kept 1h", "--compact"),
        ("create STREAM --before 1", "--fork"),
        (
            "create STREAM --fork http://127.0.0.1:1/v1/stream/b",
            "export",
        ),
    ] {
        let args = args.replace("STREAM", &stream);
        assert_fails(command(&Vec::from_iter(args.split(' '))), 2, advice);
    }
    assert!(requests.try_recv().is_err());
}

#[test]
fn a_list_follows_the_pages_while_they_advance() {
    const FIRST: &str = r#"{"streams":[{"name":"a"},{"name":"a b"}],"next":"a b"}"#;
    const LAST: &str = r#"{"streams":[{"name":"a c"}],"damaged":2}"#;
    let (server, requests) = scripted(&[("200 OK", FIRST), ("200 OK", LAST)]);
    let output = crate::program::run(command(&["list", &server, "--prefix=a", "-n9"]), b"");
    assert_eq!(
        (output.status.code(), &*output.stdout),
        (Some(0), &b"a\na b\na c\n"[..])
    );
    assert!(String::from_utf8_lossy(&output.stderr).contains("2 damaged streams"));
    assert_eq!(
        Vec::from_iter(requests),
        [
            "GET /v1/streams?limit=9&prefix=a HTTP/1.1",
            "GET /v1/streams?limit=7&prefix=a&after=a%20b HTTP/1.1"
        ]
    );

    let (server, _) = scripted(&[("200 OK", FIRST), ("200 OK", FIRST)]);
    assert_fails(command(&["list", &server]), 4, "no page after");
}

#[test]
fn another_server_does_not_pass_for_a_success() {
    let (server, _) = scripted(&[("200 OK", "<html>"); 3]);
    let stream = format!("{server}/v1/stream/a");
    for args in [["list", &server], ["create", &stream], ["delete", &stream]] {
        assert_fails(command(&args), 4, "not from a proglog server");
    }
}
