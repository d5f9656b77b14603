//! Tests the command line's HTTP client against proxies, unrelated servers, error responses and lost connections.

use std::{
    fs,
    io::{self, BufRead, BufReader, Read, Write},
    net::{Shutdown, TcpListener, TcpStream},
    process::Command,
    sync::{
        Arc, Mutex,
        atomic::{AtomicUsize, Ordering::SeqCst},
    },
    thread,
};

use proglog_harness::{Running, Server};
use serde_json::{Value, json};
use tempfile::tempdir;

use crate::{
    program::{failed, json_lines, printed, proglog, run, serve, stderr},
    remote::Authority,
};

const INFO: &str = r#"{"lowest_offset":0,"next_offset":1,"durable_offset":1,"segments":[]}"#;
const UNKNOWN: &str = "may have more records";

/// A request whose head has arrived.
struct Asked<'a> {
    head: String,
    /// The zero-based index of the request's connection.
    connection: usize,
    client: &'a mut BufReader<TcpStream>,
}

/// Reads lines up to and including the first empty one.
fn read_head(from: &mut impl BufRead) -> Option<String> {
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        from.read_line(&mut head).ok().filter(|&bytes| bytes > 0)?;
    }
    Some(head)
}

fn read_body(head: &str, from: &mut impl Read) -> Vec<u8> {
    let length = head
        .lines()
        .find_map(|it| it.strip_prefix("content-length: "));
    let mut body = vec![0; length.map_or(0, |it| it.parse().unwrap())];
    from.read_exact(&mut body).unwrap();
    body
}

impl Asked<'_> {
    fn send(&mut self, text: &str) {
        read_body(&self.head, self.client);
        // Ignore write errors: the client may disconnect before it has read the whole response.
        let _ = self.client.get_mut().write_all(text.as_bytes());
    }

    /// Sends a response. `status` may include header lines after the status text.
    fn answer(&mut self, status: &str, body: &str) {
        let bytes = body.len();
        self.send(&format!(
            "HTTP/1.1 {status}\r\ncontent-length: {bytes}\r\n\r\n{body}"
        ));
    }

    /// Forwards the request to a server with the prefix `start` removed from its target, and relays the answer.
    fn pass(&mut self, server: &str, start: &str) {
        let rest = self.head.split_once(' ').unwrap().1;
        assert!(rest.starts_with(&format!("{start}/v1/")), "{}", self.head);
        let head = self.head.replacen(&format!(" {start}"), " ", 1);
        let mut server = TcpStream::connect(server.strip_prefix("http://").unwrap()).unwrap();
        let request = [head.as_bytes(), &read_body(&head, self.client)].concat();
        server.write_all(&request).unwrap();
        let mut server = BufReader::new(server);
        if let Some(head) = read_head(&mut server) {
            let answer = [head.as_bytes(), &read_body(&head, &mut server)].concat();
            let _ = self.client.get_mut().write_all(&answer);
        }
    }
}

/// Starts a server that calls `handle` for each request. Returns its URL.
fn mock(handle: impl Fn(&mut Asked<'_>) + Send + Sync + 'static) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let handle = Arc::new(handle);
    thread::spawn(move || {
        for (connection, client) in listener.incoming().enumerate() {
            let (handle, mut client) = (Arc::clone(&handle), BufReader::new(client.unwrap()));
            thread::spawn(move || {
                while let Some(head) = read_head(&mut client) {
                    let client = &mut client;
                    handle(&mut Asked {
                        head,
                        connection,
                        client,
                    });
                }
            });
        }
    });
    url
}

/// Starts a server that has a log with one record, and calls `handle` for everything but `/v1/info`.
fn mock_log(handle: impl Fn(&mut Asked<'_>) + Send + Sync + 'static) -> String {
    mock(move |asked| match asked.head.starts_with("GET /v1/info") {
        true => asked.answer("200 OK", INFO),
        false => handle(asked),
    })
}

/// Builds a command from `line`, with the URL inserted after the verb and only these environment variables.
fn command(line: &str, url: &str, variables: &[(&str, &str)]) -> Command {
    let mut words = line.split(' ');
    let mut command = proglog("native", words.next().unwrap(), &[&url]);
    command
        .args(words)
        .env_clear()
        .envs(variables.iter().copied());
    command
}

/// Runs an append that must fail with exit code 4. Returns the JSON error and its message.
fn refused(url: &str, variables: &[(&str, &str)], input: &[u8]) -> (Value, String) {
    let (code, error) = failed(command("append --json", url, variables), input);
    assert_eq!(code, 4, "{error}");
    let error = json_lines(error.as_bytes()).remove(0);
    let message = error["error"].as_str().unwrap().to_owned();
    (error, message)
}

#[test]
fn no_answer_of_another_server_is_a_success_or_a_panic() {
    let answers: [fn(&mut Asked<'_>); 9] = [
        |it| it.answer("200 OK", "<html>\x1b[2J</html>"),
        |it| it.answer("200 OK", "{}"),
        |it| it.answer("200 OK", ""),
        |it| it.answer("302 Found\r\nlocation: /login", ""),
        |it| it.answer("404 Not Found", r#"{"error":{"code":404},"kind":"gap"}"#),
        |it| it.answer("599 ?", r#"{"error":"\u001b[2J","kind":"other"}"#),
        |it| it.send("SSH-2.0-other\r\n\r\n"),
        |it| {
            it.send("HTTP/1.1 200 OK\r\n\r\n");
            let _ = io::copy(&mut io::repeat(b'<'), it.client.get_mut());
        },
        |it| {
            it.send("HTTP/1.1 500 Error\r\n\r\n");
            let _ = io::copy(&mut io::repeat(b' '), it.client.get_mut());
        },
    ];
    for (number, answer) in answers.into_iter().enumerate() {
        let urls = [mock(answer), mock_log(answer) + "/v1/stream/s"];
        for line in [
            "append",
            "read 0",
            "export",
            "truncate --before 1",
            "redact 0",
            "compact",
        ] {
            for url in &urls {
                let (code, told) = failed(command(line, url, &[]), b"a\n");
                let is_plain = told.starts_with("proglog: ") && !told.contains('\x1b');
                assert!(
                    code == 4 && is_plain,
                    "{number}, {line} {url}: {code} {told}"
                );
            }
        }
    }
}

#[test]
fn only_a_missing_stream_is_created() {
    let answers = [
        ("<html>", "/v1/stream/s"),
        (r#"{"error":"no","kind":"not_found"}"#, ""),
    ];
    for (body, path) in answers {
        let url = mock(move |asked| match asked.head.starts_with("GET") {
            true => asked.answer("404 Not Found", body),
            false => asked.answer("418 Changed", ""),
        });
        assert_eq!(refused(&(url + path), &[], b"a\n").0["status"], 404);
    }
}

#[test]
fn the_errors_of_a_server_are_told_apart() {
    for (status, server_kind, kind, is_unknown) in [
        (401, "token_expired", "refused", false),
        (403, "forbidden", "refused", false),
        (429, "too_many_requests", "refused", false),
        (500, "io", "io", true),
        (500, "bug", "io", true),
        (503, "busy", "io", false),
        (503, "stopping", "io", false),
        (503, "poisoned", "poisoned", true),
        (507, "disk_full", "io", false),
        (507, "a_later_limit", "io", false),
        (507, "full", "full", true),
        (308, "", "refused", false),
        (501, "", "io", false),
        (503, "", "io", true),
        (504, "", "io", true),
    ] {
        let server_kind = Some(server_kind).filter(|it| !it.is_empty());
        let body = json!({ "error": "the reason", "kind": server_kind }).to_string();
        let url = mock_log(move |it| it.answer(&format!("{status} -\r\nretry-after: 90"), &body));
        let (error, message) = refused(&url, &[("PROGLOG_TOKEN", "t")], b"a\n");
        let keys = ["status", "server_kind", "kind", "retry_after_seconds"];
        assert_eq!(
            json!(keys.map(|it| &error[it])),
            json!([status, server_kind, kind, 90])
        );
        assert_eq!(message.contains(UNKNOWN), is_unknown, "{error}");
        assert_eq!(
            message.contains("the reason"),
            server_kind.is_some(),
            "{error}"
        );
        assert!(message.contains("wait 90 s"), "{message}");
    }
}

#[test]
fn a_short_limit_is_waited_for() {
    let posts = AtomicUsize::new(0);
    let url = mock_log(move |asked| match posts.fetch_add(1, SeqCst) {
        0 => asked.answer("429 -\r\nretry-after: Thu, 01 Jan 2026 00:00:00 GMT", ""),
        _ => asked.answer("200 OK", r#"{"offset":1,"next_offset":2}"#),
    });
    assert_eq!(
        printed(command("append", &url, &[]), b"a\n"),
        b"appended 1..=1 (1 record)\n"
    );
}

#[test]
fn a_large_append_that_is_refused_unread_is_not_called_unknown() {
    let url = mock_log(|asked| {
        let client = asked.client.get_mut();
        write!(client, "HTTP/1.1 413 -\r\ncontent-length: 0\r\n\r\n").unwrap();
        client.shutdown(std::net::Shutdown::Both).unwrap();
    });
    let (error, message) = refused(&url, &[], &vec![b'a'; 12 << 20]);
    assert!(
        error["status"] == 413 && !message.contains(UNKNOWN),
        "{error}"
    );
}

#[test]
fn no_message_has_a_secret() {
    let root = tempdir().unwrap();
    let served = Server::start(serve("native", root.path(), &[]));
    let echo = mock(|asked| {
        let sent = asked
            .head
            .lines()
            .find(|it| it.starts_with("authorization"));
        asked.answer(
            "401 -",
            &json!({ "error": sent, "kind": "other" }).to_string(),
        );
    });
    let moved = mock(|it| it.answer("301 -\r\nlocation: //u:hunter2@127.0.0.1/new?t=hunter2", ""));
    let closing = mock(|it| {
        it.client
            .get_mut()
            .shutdown(std::net::Shutdown::Both)
            .unwrap()
    });
    let check = |line: &str, url: &str, variables: &[(&str, &str)]| {
        let mut command = command(line, url, variables);
        command.current_dir(root.path());
        let output = run(command, b"{\"offset\":0,\"value\":\"\"}\n");
        let shown = stderr(&output) + &String::from_utf8_lossy(&output.stdout);
        // The second string is the user name and password in base64.
        let is_secret = shown.contains("hunter2") || shown.contains("dTpodW50ZXIy");
        assert!(!shown.is_empty() && !is_secret, "{line} {url}: {shown}");
        shown
    };
    for server in [&served.url, &echo, &moved, &closing] {
        let with = |login: &str| server.replace("//", &format!("//{login}@"));
        for line in [
            "append",
            "import",
            "info",
            "info --json",
            "verify",
            "read x",
        ] {
            check(line, &with("u:hunter2"), &[]);
        }
        check("info", &with("u:a/hunter2"), &[]);
        check("info", &with("u:hunter2@x").replace("http", "htp"), &[]);
        check("info", &format!("{server}/v1/stream/s?token=hunter2"), &[]);
        check(&format!("info {server}/?token=hunter2"), "log", &[]);
        check("info", server, &[("PROGLOG_TOKEN", "hunter2hunter2")]);
        check("info", server, &[("PROGLOG_TOKEN", "hunter2\nhunter2")]);
        check("info", &served.url, &[("http_proxy", &with("u:hunter2"))]);
    }
    assert!(check("info", &moved, &[]).contains("redirects to //127.0.0.1/new,"));
}

#[test]
fn a_plain_url_takes_only_its_own_proxy_and_no_tunnel() {
    let root = tempdir().unwrap();
    let served = Server::start(serve("native", root.path(), &[]));
    let (server, seen) = (served.url.clone(), Arc::new(Mutex::new(Vec::new())));
    let requests = Arc::clone(&seen);
    let proxy = mock(move |asked| {
        requests.lock().unwrap().push(asked.connection);
        match asked
            .head
            .contains("proxy-authorization: Basic dTpwQA==\r\n")
        {
            true => asked.pass(&server, &server),
            false => asked.answer("407 -", ""),
        }
    });
    let (log, login) = (
        format!("{}/v1/stream/s", served.url),
        proxy.replace("http://", "u:p%40@"),
    );
    printed(command("append", &log, &[("http_proxy", &login)]), b"a\n");
    assert_eq!(
        seen.lock().unwrap()[..3],
        [0; 3],
        "requests share a connection"
    );
    let (error, message) = refused(&log, &[("ALL_PROXY", &proxy)], b"b\n");
    assert!(
        error["status"] == 407 && message.contains("proxy's login"),
        "{error}"
    );
    for variables in [
        [("HTTPS_PROXY", &*proxy), ("HTTP_PROXY", &proxy)],
        [
            ("http_proxy", &proxy),
            ("NO_PROXY", "localhost, 127.0.0.0/8"),
        ],
    ] {
        assert_eq!(printed(command("tail", &log, &variables), b""), b"a\n");
    }
}

#[test]
fn an_encrypted_url_takes_a_tunnel_and_the_systems_authorities() {
    let root = tempdir().unwrap();
    let path = |name: &str| root.path().join(name).to_str().unwrap().to_owned();
    let authority = Authority::new();
    fs::create_dir(path("trusted")).unwrap();
    fs::write(path("trusted/0a1b2c3d.0"), authority.0.pem()).unwrap();
    fs::write(path("other"), Authority::new().0.pem()).unwrap();
    authority.certify(root.path(), "server");
    let args = [
        "--tls-cert",
        &path("server.pem"),
        "--tls-key",
        &path("server.key"),
    ];
    let served = Server::start(serve("native", &root.path().join("log"), &args));
    let address = served.url.replace("https://", "");
    let tunnels = Arc::new(AtomicUsize::new(0));
    let counted = Arc::clone(&tunnels);
    let proxy = mock(move |asked| {
        assert!(asked.head.starts_with(&format!("CONNECT {address} ")));
        counted.fetch_add(1, SeqCst);
        let mut server = TcpStream::connect(&address).unwrap();
        asked.send("HTTP/1.1 200 OK\r\n\r\n");
        let mut back = [&server, asked.client.get_ref()].map(|it| it.try_clone().unwrap());
        thread::spawn(move || {
            let [server, client] = &mut back;
            io::copy(server, client)
        });
        let _ = io::copy(asked.client, &mut server);
    });
    let file = ("SSL_CERT_FILE", &*path("trusted/0a1b2c3d.0"));
    printed(
        command("append", &served.url, &[file, ("http_proxy", &proxy)]),
        b"a\n",
    );
    assert_eq!(tunnels.load(SeqCst), 0);
    let variables = [("SSL_CERT_DIR", &*path("trusted")), ("HTTPS_PROXY", &proxy)];
    assert_eq!(
        printed(command("tail", &served.url, &variables), b""),
        b"a\n"
    );
    assert_eq!(tunnels.load(SeqCst), 1);
    let (_, message) = refused(&served.url, &[file, ("PROGLOG_CA", &path("other"))], b"b\n");
    assert!(message.contains("certificate's authority"), "{message}");
}

#[test]
fn a_server_may_have_a_path_prefix() {
    let root = tempdir().unwrap();
    let served = Server::start(serve("native", root.path(), &[]));
    let server = served.url.clone();
    let url = mock(move |asked| asked.pass(&server, "/a/logs"));
    for (path, direct) in [("", ""), ("/", ""), ("/v1/stream/s", "/v1/stream/s")] {
        let line = format!("at {path}\n");
        printed(
            command("append", &format!("{url}/a/logs{path}"), &[]),
            line.as_bytes(),
        );
        let tail = command("tail -n 1", &format!("{}{direct}", served.url), &[]);
        assert_eq!(printed(tail, b""), line.as_bytes());
    }
}

#[test]
fn a_tail_follows_through_silence_limits_and_a_proxys_errors() {
    let root = tempdir().unwrap();
    let served = Server::start(serve("native", root.path(), &[]));
    printed(command("append", &served.url, &[]), b"one\n");
    let (server, reads) = (served.url.clone(), AtomicUsize::new(0));
    let url = mock(move |asked| {
        if !asked.head.starts_with("GET /v1/records") {
            return asked.pass(&server, "");
        }
        match reads.fetch_add(1, SeqCst) {
            0 => asked.answer("502 -", ""),
            1 => asked.send("HTTP/1.1 200 OK\r\nnext-offset: 1\r\ncontent-length: 9\r\n\r\n"),
            2 => asked.answer("200 OK", "<html>Back soon</html>"),
            3 => asked.answer("429 -", r#"{"error":"wait","kind":"too_many_requests"}"#),
            4 => asked.pass(&server, ""),
            _ => asked.answer(
                "401 -",
                r#"{"error":"it has expired","kind":"token_expired"}"#,
            ),
        }
    });
    let mut tail = Running::start(command(
        "tail --from 0 --follow",
        &url,
        &[("PROGLOG_TOKEN", "t")],
    ));
    assert_eq!(tail.line(), "one\n");
    let (code, rest, told) = tail.end();
    assert!(
        code == Some(4) && rest.is_empty() && told.contains("it has expired"),
        "{rest}{told}"
    );
}

#[test]
fn a_tail_does_not_skip_records_that_were_damaged_on_the_way() {
    let root = tempdir().unwrap();
    let served = Server::start(serve("native", root.path(), &[]));
    printed(command("append", &served.url, &[]), b"one\ntwo\n");
    let (server, reads) = (served.url.clone(), AtomicUsize::new(0));
    let url = mock(move |asked| {
        // The first read only checks the start.
        if asked.head.starts_with("GET /v1/records") && reads.fetch_add(1, SeqCst) == 1 {
            asked.send("HTTP/1.1 200 OK\r\nnext-offset: 1\r\ncontent-length: 9\r\nconnection: close\r\n\r\nno frames");
        } else {
            asked.pass(&server, "");
        }
    });
    let mut tail = Running::start(command("tail --from 0 --follow --skip-damaged", &url, &[]));
    assert_eq!(tail.line(), "one\n");
    assert_eq!(tail.line(), "two\n");
}

#[test]
fn a_pipe_outlives_its_server_with_each_line_once() {
    let root = tempdir().unwrap();
    let start = || Server::start(serve("native", root.path(), &[]));
    let (server, appends) = (Arc::new(Mutex::new(Some(start()))), AtomicUsize::new(0));
    let (behind, directory) = (Arc::clone(&server), root.path().to_owned());
    let proxy = mock(move |asked| {
        let mut server = behind.lock().unwrap();
        let url = server.as_ref().unwrap().url.clone();
        match asked
            .head
            .starts_with("POST")
            .then(|| appends.fetch_add(1, SeqCst) % 3)
        {
            // The server stores the batch, and is killed before its answer arrives.
            Some(0) => {
                asked.client.get_ref().shutdown(Shutdown::Write).unwrap();
                asked.pass(&url, "");
                *server = None;
                *server = Some(Server::start(serve("native", &directory, &[])));
            }
            Some(1) => asked.answer("502 Bad Gateway", ""),
            _ => asked.pass(&url, ""),
        }
    });
    for log in ["", "/v1/stream/s"] {
        let mut append = Running::start(command("append --acks", &format!("{proxy}{log}"), &[]));
        for (lines, last) in [("a\nb\n", "1\n"), ("a\n", "2\n")] {
            append.write(lines.as_bytes());
            assert_eq!(append.line(), last);
        }
        append.stdin = None;
        let (code, _, told) = append.end();
        assert!(code == Some(0) && told.contains("trying again"), "{told}");
        assert_eq!(
            printed(command("tail", &format!("{proxy}{log}"), &[]), b""),
            b"a\nb\na\n"
        );
    }
    server.lock().unwrap().take();
}

#[test]
fn records_and_gaps_take_no_request_each() {
    let root = tempdir().unwrap();
    let server = Server::start(serve("native", root.path(), &[]));
    let (requests, url) = (Arc::new(AtomicUsize::new(0)), server.url.clone());
    let counted = Arc::clone(&requests);
    let proxy = mock(move |asked| {
        counted.fetch_add(1, SeqCst);
        asked.pass(&url, "");
    });
    let pair = |at| {
        let gap =
            json!({ "gap": { "first": 2 * at + 1, "last": 2 * at + 1, "cause": "compacted" } });
        format!("{}\n{gap}\n", json!({ "offset": 2 * at, "value": "" }))
    };
    let export: String = (0..100).map(pair).collect();
    printed(
        command("import --append", &server.url, &[]),
        export.as_bytes(),
    );
    for (line, lines) in [
        ("import --resume", 1),
        ("export", 200),
        ("tail --from 0", 100),
    ] {
        let output = run(command(line, &proxy, &[]), export.as_bytes());
        assert!(output.status.success(), "{output:?}");
        assert_eq!(
            output.stdout.iter().filter(|&&it| it == b'\n').count(),
            lines
        );
        assert!(requests.swap(0, SeqCst) < 20, "{line}");
    }
}

#[test]
fn an_import_is_buffered_only_if_it_expects_its_offsets() {
    let root = tempdir().unwrap();
    let served = Server::start(serve("native", root.path(), &[]));
    let (server, seen) = (served.url.clone(), Arc::new(Mutex::new(String::new())));
    let heads = Arc::clone(&seen);
    let url = mock(move |asked| {
        heads.lock().unwrap().push_str(&asked.head);
        asked.pass(&server, "")
    });
    for (flag, query) in [
        ("--append", "=buffered&expected_next_offset=0&copied"),
        ("--renumber", "=written&copied"),
    ] {
        let mut import = command("import", &url, &[]);
        import.arg(flag);
        printed(import, br#"{"offset":0,"value":"YQ=="}"#);
        let heads = std::mem::take(&mut *seen.lock().unwrap());
        assert!(heads.contains(query), "{heads}");
    }
}
