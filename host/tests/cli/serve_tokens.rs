//! Tests authorization: each route with each kind of token.

use std::{
    fs,
    path::Path,
    process::{Command, Stdio},
    sync::Arc,
};

use axum::http::StatusCode;
use proglog::{Log, Options};
use proglog_server::{
    EngineKind, StreamLimits, Streams, Token, Tokens,
    http::{Guards, HttpOptions},
};
use serde_json::json;
use tempfile::{TempDir, tempdir};

use crate::program::{failed, printed, proglog};
use crate::served::Site;
use crate::server::{Server, request};

/// The rights that a token can have to the logs of these tests.
pub(crate) const RIGHTS: [&str; 3] = ["read", "append", "admin"];

/// A request's method, path and body, and the rights that each permit it.
type Route = (
    &'static str,
    &'static str,
    &'static str,
    &'static [&'static str],
);

const ROUTES: &[Route] = &[
    ("GET", "/?offset=0", "", &["read", "admin"]),
    ("HEAD", "/?offset=0", "", &["read", "admin"]),
    ("POST", "/", r#"{"record":"aGk="}"#, &["append", "admin"]),
    ("GET", "/records?from=0", "", &["read", "admin"]),
    ("GET", "/producers/YQ", "", &RIGHTS),
    ("POST", "/producers/YQ/records", "", &["append", "admin"]),
    ("PUT", "/v1/stream/mine/a", "", &["create", "admin"]),
    ("POST", "/v1/producers/YQ/mine/a", "", &["append", "admin"]),
    ("POST", "/v1/stream/mine/a", "hi", &["append", "admin"]),
    ("GET", "/v1/stream/mine/a?offset=-1", "", &["read", "admin"]),
    (
        "GET",
        "/v1/stream/mine/a?offset=-1&live=sse",
        "",
        &["read", "admin"],
    ),
    ("HEAD", "/v1/stream/mine/a", "", &RIGHTS),
    ("DELETE", "/v1/stream/mine/none", "", &["admin"]),
    ("GET", "/v1/records?from=0", "", &["read", "admin"]),
    ("GET", "/v1/records/mine/a?from=0", "", &["read", "admin"]),
    ("POST", "/v1/records", r#""aGk=""#, &["append", "admin"]),
    (
        "POST",
        "/v1/records/mine/a",
        r#""aGk=""#,
        &["append", "admin"],
    ),
    ("POST", "/v1/records/mine/a?copied=true", "", &["admin"]),
    ("DELETE", "/v1/records/mine/a?before=0", "", &["admin"]),
    ("GET", "/v1/info/mine/a", "", &RIGHTS),
    ("POST", "/v1/positions/mine/a", "{}", &["append", "admin"]),
    ("GET", "/v1/removals/mine/a", "", &["read", "admin"]),
    ("GET", "/v1/summary/mine/a", "", &["read", "admin"]),
    (
        "PUT",
        "/v1/summary/mine/a?offset=0_0&revision=0",
        "",
        &["summarize", "admin"],
    ),
    ("DELETE", "/v1/summary/mine/a", "", &["summarize", "admin"]),
    ("GET", "/v1/effects/mine/a", "", &["read", "admin"]),
    ("POST", "/v1/effects/mine/a", "[]", &["admin"]),
    ("DELETE", "/v1/readers/r/mine/a", "", &["read", "admin"]),
    ("POST", "/v1/compact/mine/a", "", &["admin"]),
    ("GET", "/v1/readers/r/mine/a", "", &["read", "admin"]),
    (
        "PUT",
        "/v1/readers/r/mine/a",
        r#"{"offset":0}"#,
        &["read", "admin"],
    ),
    ("POST", "/log.v1.Log/Consume", "", &["read", "admin"]),
    ("POST", "/log.v1.Log/ConsumeStream", "", &["read", "admin"]),
    ("POST", "/log.v1.Log/Produce", "", &["append", "admin"]),
    (
        "POST",
        "/log.v1.Log/ProduceStream",
        "",
        &["append", "admin"],
    ),
    // Rights are checked against the decoded name, however it is escaped.
    (
        "GET",
        "/v1/stream/%6dine%2Fa?offset=-1",
        "",
        &["read", "admin"],
    ),
];

/// Returns [`ROUTES`], without the gRPC routes if that feature is disabled.
pub(crate) fn routes() -> impl Iterator<Item = &'static Route> {
    let is_there = |it: &&Route| cfg!(feature = "grpc") || !it.1.starts_with("/log.v1");
    ROUTES.iter().filter(is_there)
}

pub(crate) struct Guarded {
    pub(crate) server: Server,
    pub(crate) tokens: Arc<Tokens>,
    directory: TempDir,
}

impl Guarded {
    fn new(tokens: &[Token], hosts: &[&str]) -> Self {
        let directory = tempdir().unwrap();
        write(directory.path(), tokens);
        let tokens = Tokens::open(directory.path().join("tokens")).unwrap();
        Self::of(tokens, directory, hosts)
    }

    pub(crate) fn of(tokens: Tokens, directory: TempDir, hosts: &[&str]) -> Self {
        let tokens = Arc::new(tokens);
        let streams = Streams::open(
            directory.path(),
            EngineKind::Native,
            Options::new(),
            StreamLimits::default(),
        );
        let mut server = Server::new("native");
        server.app = crate::server::router(
            Arc::clone(&server.engine),
            HttpOptions::for_records(1000),
            Arc::new(streams),
            Guards {
                tokens: Some(Arc::clone(&tokens)),
                hosts: hosts.iter().map(|&host| host.to_owned()).collect(),
                loopback: None,
            },
        );
        Self {
            server,
            tokens,
            directory,
        }
    }

    pub(crate) fn ask(
        &self,
        method: &str,
        path: &str,
        token: &str,
        headers: &[(&str, &str)],
        body: &str,
    ) -> StatusCode {
        let bearer = format!("Bearer {token}");
        let mut headers = headers.to_vec();
        if !token.is_empty() {
            headers.push(("authorization", &bearer));
        }
        self.server.status(request(method, path, &headers, body))
    }
}

fn write(directory: &Path, tokens: &[Token]) {
    let lines = tokens
        .iter()
        .map(|token| serde_json::to_string(token).unwrap() + "\n");
    fs::write(directory.join("tokens"), lines.collect::<String>()).unwrap();
}

/// Returns a token that grants `right` on `logs`. Its secret is the name of the right, such as `read`.
fn token(right: &str, logs: &[&str]) -> Token {
    let given = |name| match name == right {
        true => logs.iter().map(|&log| log.to_owned()).collect(),
        false => Vec::new(),
    };
    Token {
        name: format!("who may {right}"),
        read: given("read"),
        append: given("append"),
        admin: given("admin"),
        sha256: Token::hash(right),
    }
}

#[test]
fn a_token_is_needed_for_each_route_and_gives_its_own_rights_only() {
    let mut tokens: Vec<_> = RIGHTS
        .iter()
        .map(|right| token(right, &["/", "mine/*"]))
        .collect();
    tokens.push(Token {
        name: "stranger".to_owned(),
        sha256: Token::hash("stranger"),
        ..token("admin", &["min", "mine", "mine/a/b", "other/*"])
    });
    let server = Guarded::new(&tokens, &[]);
    let created = server.ask("PUT", "/v1/stream/mine/a", "admin", &[], "");
    assert_eq!(created, StatusCode::CREATED);
    for (method, path, body, allowed) in routes() {
        for unknown in ["", "unknown", "Read"] {
            let status = server.ask(method, path, unknown, &[], body);
            assert_eq!(
                status,
                StatusCode::UNAUTHORIZED,
                "{method} {path} {unknown}"
            );
        }
        for known in RIGHTS.iter().chain(&["stranger"]) {
            let status = server.ask(method, path, known, &[], body);
            let is_refused = matches!(status, StatusCode::FORBIDDEN | StatusCode::UNAUTHORIZED);
            assert_eq!(
                !is_refused,
                allowed.contains(known),
                "{method} {path} {known}: {status}"
            );
        }
    }
    // Any valid token may read the server's metrics and its own identity.
    for (method, path) in [
        ("GET", "/metrics"),
        ("GET", "/v1/metrics"),
        ("GET", "/v1/streams"),
        ("GET", "/v1/token"),
        #[cfg(feature = "grpc")]
        ("POST", "/log.v1.Log/GetServers"),
    ] {
        let grpc = [("content-type", "application/grpc")];
        let status = |token| server.ask(method, path, token, &grpc, "");
        assert_eq!(status(""), StatusCode::UNAUTHORIZED, "{path}");
        assert_eq!(status("stranger"), StatusCode::OK, "{path}");
    }
    // Health checks, the web page's assets and the OpenAPI document need no token.
    for path in ["/healthz", "/readyz", "/openapi.json", "/main.js"] {
        assert_eq!(server.ask("GET", path, "", &[], ""), StatusCode::OK);
    }
}

#[test]
fn the_right_to_summarize_comes_from_the_file_and_is_passed_on() {
    let directory = tempdir().unwrap();
    let file = directory.path().join("tokens");
    let mut make = Command::new(env!("CARGO_BIN_EXE_proglog"));
    make.arg("token")
        .arg(&file)
        .args(["editor", "--summarize", "mine/*"]);
    let maker = String::from_utf8(make.output().unwrap().stdout).unwrap();
    let server = Guarded::of(Tokens::open(file).unwrap(), directory, &[]);
    let (bearer, rights) = (
        format!("Bearer {}", maker.trim()),
        r#"{"summarize":["mine/a"]}"#,
    );
    let issue = request("POST", "/v1/tokens", &[("authorization", &bearer)], rights);
    let issued = server.server.call_json(issue).1;
    for token in [maker.trim(), issued["token"].as_str().unwrap()] {
        for (method, path, body, allowed) in routes() {
            let status = server.ask(method, path, token, &[], body);
            assert_eq!(
                status != 403,
                allowed.contains(&"summarize"),
                "{method} {path}"
            );
        }
    }
}

#[test]
fn a_token_sees_and_copies_its_own_streams_only() {
    let tokens = [token("admin", &["mine/*"]), token("read", &["*"])];
    let server = Guarded::new(&tokens, &[]);
    write(
        server.directory.path(),
        &[token("admin", &["*"]), token("read", &["*"])],
    );
    assert!(server.tokens.reload().is_some());
    for name in ["mine/a", "secret"] {
        let created = server.ask("PUT", &format!("/v1/stream/{name}"), "admin", &[], "");
        assert_eq!(created, StatusCode::CREATED);
    }
    write(server.directory.path(), &tokens);
    assert!(server.tokens.reload().is_some());
    let fork = |source| {
        let from = [("stream-forked-from", source)];
        server.ask("PUT", "/v1/stream/mine/copy", "admin", &from, "")
    };
    for source in ["secret", "/v1/stream/secret"] {
        assert_eq!(fork(source), StatusCode::FORBIDDEN);
    }
    assert_eq!(fork("/v1/stream/mine/a"), StatusCode::CREATED);
    let list = |token: &str| {
        let bearer = format!("Bearer {token}");
        let list = request("GET", "/v1/streams", &[("authorization", &bearer)], "");
        let (_, _, body) = server.server.call(list);
        let list: serde_json::Value = serde_json::from_slice(&body).unwrap();
        let names = list["streams"].as_array().unwrap().iter();
        names
            .map(|stream| stream["name"].clone())
            .collect::<Vec<_>>()
    };
    assert_eq!(list("admin"), [json!("mine/a"), json!("mine/copy")]);
    assert_eq!(list("read").len(), 3);
}

#[test]
fn a_changed_tokens_file_is_told_once_and_its_valid_lines_count() {
    let server = Guarded::new(&[token("read", &["/"]), token("admin", &["/"])], &[]);
    let status = |token: &str| server.ask("GET", "/records?from=0", token, &[], "");
    let file = server.directory.path().join("tokens");
    let reload = || server.tokens.reload().unwrap_or_default();
    assert_eq!(reload(), "");

    // Revoke one token while another line of the file is invalid.
    let line = serde_json::to_string(&token("read", &["/"])).unwrap();
    fs::write(&file, format!("{line}\nadmin")).unwrap();
    let told = reload();
    assert!(
        told.contains("tokens, line 2: ") && told.ends_with("; valid tokens: 1"),
        "{told}"
    );
    assert_eq!(reload(), "");
    assert_eq!(
        [status("read"), status("admin")],
        [StatusCode::OK, StatusCode::UNAUTHORIZED]
    );

    fs::remove_file(&file).unwrap();
    assert!(reload().ends_with("the previous tokens remain valid"));
    assert_eq!(status("read"), StatusCode::OK);
    write(server.directory.path(), &[]);
    assert!(reload().ends_with("again; valid tokens: 0"));
    assert_eq!(status("read"), StatusCode::UNAUTHORIZED);
}

#[test]
fn a_storage_failure_is_reported_if_the_request_has_a_token() {
    let root = tempdir().unwrap();
    write(root.path(), &[token("admin", &["*"])]);
    let file = root.path().join("tokens");
    let mut site = Site::of("native", &["--tokens", file.to_str().unwrap()], root);
    let bearer = [("authorization", "Bearer admin")];
    site.create("a", &bearer, "1");
    site.stop();
    let _other_writer = Log::open(site.file("a", ""), Options::new()).unwrap();
    site.start();

    assert_eq!(site.send("POST /v1/stream/a", &bearer, "2").status(), 503);
    let health = site.ok("GET /healthz", "");
    assert_eq!(health["conditions"], json!(["storage_failing"]));
}

#[test]
fn a_browser_gets_the_page_and_can_log_in_with_a_token() {
    let server = Guarded::new(&[token("read", &["mine/*"])], &[]);
    let get = |path, headers: &[(&str, &str)], body| {
        server.server.call(request("GET", path, headers, body))
    };
    // The login is `me:read` in base64.
    let (html, login) = (
        ("accept", "text/html"),
        ("authorization", "Basic bWU6cmVhZA=="),
    );
    for headers in [&[html][..], &[html, login]] {
        let (status, headers, _) = get("/", headers, "");
        assert_eq!(status, StatusCode::OK);
        assert_eq!(headers["content-type"], "text/html; charset=utf-8");
    }
    // Reading records still needs the `read` right, whatever the `Accept` header says.
    for (path, body) in [("/?offset=0", ""), ("/", r#"{"offset":0}"#)] {
        assert_eq!(get(path, &[html], body).0, StatusCode::UNAUTHORIZED);
        assert_eq!(get(path, &[html, login], body).0, StatusCode::FORBIDDEN);
    }
    assert_eq!(get("/", &[], "").0, StatusCode::UNAUTHORIZED);

    // The page's first request makes the browser ask for a login.
    let (status, headers, _) = get("/v1/token", &[], "");
    assert_eq!(status, StatusCode::UNAUTHORIZED);
    let challenge = headers["www-authenticate"].to_str().unwrap();
    assert!(challenge.contains("Basic realm="));
    assert_eq!(
        serde_json::from_slice::<serde_json::Value>(&get("/v1/token", &[login], "").2).unwrap(),
        json!({"name": "who may read", "is_user": false, "read": ["mine/*"]})
    );
}

#[test]
fn only_the_given_hosts_are_answered_to() {
    let server = Guarded::new(&[token("read", &["/"])], &["log.example", "[::1]"]);
    for (host, expected) in [
        ("log.example", StatusCode::OK),
        ("Log.Example:8080", StatusCode::OK),
        ("[::1]:8080", StatusCode::OK),
        ("evil.example", StatusCode::MISDIRECTED_REQUEST),
        ("log.example.evil.example", StatusCode::MISDIRECTED_REQUEST),
        ("", StatusCode::MISDIRECTED_REQUEST),
    ] {
        let status = server.ask("GET", "/v1/info", "read", &[("host", host)], "");
        assert_eq!(status, expected, "{host}");
        // HTTP/2 has the host in the URI.
        if !host.is_empty() {
            let status = server.ask("GET", &format!("https://{host}/v1/info"), "read", &[], "");
            assert_eq!(status, expected, "{host}");
        }
    }
}

#[test]
fn the_program_makes_tokens_that_a_server_knows() {
    let directory = tempdir().unwrap();
    let file = directory.path().join("tokens");
    let make = |name: &'static str, rights: &[&'static str]| {
        let mut command = Command::new(env!("CARGO_BIN_EXE_proglog"));
        command.arg("token").arg(&file).arg(name).args(rights);
        command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
        command
    };
    let first = String::from_utf8(printed(
        make("till", &["--append", "a", "--append", "b/*"]),
        b"",
    ))
    .unwrap();
    assert_eq!(first.trim().len(), 43, "{first}");
    // Strip the final newline, as an editor might. Adding a token must still work.
    let text = fs::read_to_string(&file).unwrap();
    fs::write(&file, text.trim_end()).unwrap();
    let second = printed(make("ops", &["--admin", "*"]), b"");
    assert_ne!(first.as_bytes(), second);
    let text = fs::read_to_string(&file).unwrap();
    let tokens: Vec<Token> = text
        .lines()
        .map(|line| serde_json::from_str(line).unwrap())
        .collect();
    assert_eq!(tokens[0].append, ["a", "b/*"]);
    assert_eq!(tokens[0].sha256, Token::hash(first.trim()));
    assert_eq!(tokens.len(), 2);

    let (code, told) = failed(make("till", &["--read", "*"]), b"");
    assert_eq!(code, 4);
    assert!(told.contains("already has a token for till"), "{told}");
    for (name, rights) in [
        ("none", &[][..]),
        ("", &["--read", "a"]),
        ("none", &["--read", ""]),
    ] {
        assert_eq!(failed(make(name, rights), b"").0, 2);
    }
    for origin in [
        "https://*.example",
        "https://app.example:99999",
        "https://app.example:",
        "https://:81",
    ] {
        let serve = proglog(
            "native",
            "serve",
            &[&"--dir", &directory.path(), &"--allow-origin", &origin],
        );
        assert_eq!(failed(serve, b"").0, 2, "{origin}");
    }
    for host in ["log.example:80", "http://log.example", "", "*"] {
        let serve = proglog(
            "native",
            "serve",
            &[&"--dir", &directory.path(), &"--allow-host", &host],
        );
        assert_eq!(failed(serve, b"").0, 2, "{host}");
    }
    let serve = proglog(
        "native",
        "serve",
        &[&"--dir", &directory.path(), &"--tokens", &"missing"],
    );
    let (code, told) = failed(serve, b"");
    assert_eq!(code, 4);
    assert!(
        told.contains("could not read the tokens in missing"),
        "{told}"
    );
}
