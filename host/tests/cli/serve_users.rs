//! Tests a server with many users: short-lived tokens, ending live reads when access ends, and per-user state.

use std::{
    fs,
    io::{BufRead, BufReader, Read},
    os::unix::fs::PermissionsExt,
    thread,
};

use rustix::process::Signal;
use serde_json::{Value, json};
use tempfile::tempdir;

use crate::{
    program::{failed, printed, proglog, run, stderr},
    provider::{AUDIENCE, ISSUER, Key, Provider, now},
    served::{Answer, Site},
};

/// A running server with a tokens file and an identity provider.
struct Users {
    site: Site,
    /// A token with all rights, from the tokens file.
    ops: String,
    /// A token that may create, read and append to `app/*`, from the tokens file.
    backend: String,
    key: Key,
    provider: Provider,
}

impl Users {
    fn start() -> Self {
        let (root, key) = (tempdir().unwrap(), Key::new("one"));
        let (file, provider) = (root.path().join("tokens"), Provider::start(&key));
        let file = file.to_str().unwrap();
        let ops = token(&format!("{file} ops --admin *"), "");
        let rights = "--read app/* --append app/* --create app/*";
        let backend = token(&format!("{file} backend {rights}"), "");
        let flags = format!(
            "--log-level debug --tokens {file} --jwks {} --jwt-issuer {ISSUER} --jwt-audience {AUDIENCE} \
             --jwt-read app/* --jwt-append app/chat,own/{{sub}}/* --jwt-create own/{{sub}}/*",
            provider.url
        );
        let site = Site::of("native", &Vec::from_iter(flags.split(' ')), root);
        let users = Self {
            site,
            ops,
            backend,
            key,
            provider,
        };
        assert_eq!(
            users.status(&users.backend, "PUT /v1/stream/app/chat", ""),
            201
        );
        users
    }

    fn send(&self, token: &str, request: &str, headers: &[(&str, &str)], body: &str) -> Answer {
        let bearer = format!("Bearer {token}");
        let headers = [&[("authorization", &*bearer)], headers].concat();
        self.site.send(request, &headers, body)
    }

    fn status(&self, token: &str, request: &str, body: &str) -> u16 {
        self.send(token, request, &[], body).status()
    }

    fn json(&self, token: &str, request: &str, body: &str) -> Value {
        let answer = self.send(token, request, &[], body);
        assert_eq!(answer.status(), 200, "{request}: {}", answer.0.body());
        serde_json::from_str(answer.0.body()).unwrap()
    }

    fn issue(&self, maker: &str, request: Value) -> String {
        let issued = self.json(maker, "POST /v1/tokens", &request.to_string());
        issued["token"].as_str().unwrap().to_owned()
    }

    /// Returns the status of a read of `app/chat`.
    fn read(&self, token: &str) -> u16 {
        self.status(token, "GET /v1/stream/app/chat", "")
    }

    /// Edits the tokens file, then sends an unknown token to make the server reload the file.
    fn edit(&self, change: impl FnOnce(String) -> Vec<u8>) {
        let file = self.site.beside("tokens");
        let text = String::from_utf8_lossy(&fs::read(&file).unwrap()).into_owned();
        fs::write(file.with_extension("new"), change(text)).unwrap();
        fs::rename(file.with_extension("new"), file).unwrap();
        assert_eq!(self.read("unknown"), 401);
    }
}

fn token_command(args: &str, maker: &str) -> std::process::Command {
    use std::process::{Command, Stdio};
    let mut command = Command::new(env!("CARGO_BIN_EXE_proglog"));
    command
        .arg("token")
        .args(args.split(' '))
        .env("PROGLOG_TOKEN", maker);
    (command.stdin(Stdio::piped()).stdout(Stdio::piped())).stderr(Stdio::piped());
    command
}

fn token(args: &str, maker: &str) -> String {
    let printed = printed(token_command(args, maker), b"");
    String::from_utf8(printed).unwrap().trim().to_owned()
}

fn without_backend(text: String) -> Vec<u8> {
    text.lines().next().unwrap().into()
}

#[test]
fn a_token_is_replaced_by_another_of_its_name() {
    let users = Users::start();
    let args = format!(
        "{} backend --read app/*",
        users.site.beside("tokens").display()
    );
    let (code, told) = failed(token_command(&args, ""), b"");
    assert!(code == 4 && told.contains("--another"), "{told}");
    let new = token(&format!("{args} --another"), "");
    let issue = |maker| users.issue(maker, json!({"read": ["app/*"]}));
    let all = [&users.backend, &issue(&users.backend), &new, &issue(&new)];
    assert_eq!(all.map(|it| users.read(it)), [200; 4]);
    users.edit(|text| text.replace(text.lines().nth(1).unwrap(), "").into());
    assert_eq!(all.map(|it| users.read(it)), [401, 401, 200, 200]);
}

#[test]
fn a_right_that_cannot_match_as_meant_gets_a_note() {
    let root = tempdir().unwrap();
    for (log, expected) in [
        ("user/*/answers", "only at the end"),
        ("user/{sub}/*", "--jwt-"),
        ("/v1/stream/a", "the stream's name"),
        ("user/alice/*", ""),
        ("/", ""),
        ("*", ""),
    ] {
        let args = format!("{}/tokens a --another --read {log}", root.path().display());
        let output = run(token_command(&args, ""), b"");
        let told = stderr(&output);
        assert!(output.status.success() && told.contains(expected), "{told}");
        assert_eq!(told.is_empty(), expected.is_empty(), "{told}");
    }
}

#[test]
fn a_refusal_names_what_is_missing() {
    let users = Users::start();
    let reader = users.issue(&users.backend, json!({"user": "al", "read": ["app/*"]}));
    let in_url = format!("POST /v1/stream/app/chat?access_token={reader}");
    for (token, request, status, expected) in [
        (
            &*users.backend,
            "GET /v1/info/other",
            403,
            "`append` or `read`",
        ),
        (&users.backend, "DELETE /v1/stream/app/chat", 403, "`admin`"),
        (&reader, "PUT /v1/stream/app/new", 403, "`create`"),
        ("wrong", "GET /v1/streams", 401, "does not know the token"),
        (&reader, &in_url, 401, "only for GET and HEAD"),
        (
            &reader,
            "OPTIONS /v1/stream/app/chat",
            405,
            "--allow-origin",
        ),
        (
            &reader,
            "GET /v1/follow?stream=app/chat&last=1",
            400,
            "`last`",
        ),
        (
            &reader,
            "GET /v1/follow?stream=app/chat&since=1h",
            400,
            "`since`",
        ),
    ] {
        let answer = users.send(token, request, &[], "");
        assert_eq!(answer.status(), status, "{request}");
        assert!(answer.0.body().contains(expected), "{}", answer.0.body());
    }
    let answer = users.site.send("GET /v1/streams", &[], "");
    assert!(answer.0.body().contains("needs a token"));
    let origins = [
        ("origin", "http://page.example"),
        ("x-forwarded-host", "logs.example"),
    ];
    let answer = users.send(&users.backend, "POST /v1/stream/app/chat", &origins, "x");
    let told = answer.0.body();
    assert!(
        told.contains("http://page.example") && told.contains("http://logs.example"),
        "{told}"
    );

    let url = users.site.url("app/chat");
    let too_long = token_command(&format!("{url} --expires 31d --read app/*"), &users.backend);
    assert!(failed(too_long, b"").1.contains("--expires"));
    if cfg!(feature = "tls") {
        let mut info = proglog("native", "info", &[&url.replace("http:", "https:")]);
        info.env("no_proxy", "*");
        let (_, told) = failed(info, b"");
        assert!(told.contains("try http://"), "{told}");
    }
}

#[test]
fn a_refused_import_creates_no_stream() {
    let users = Users::start();
    let import = |token: &str| {
        let mut command = proglog("native", "import", &[&users.site.url("app/copy")]);
        command.env("PROGLOG_TOKEN", token);
        command
    };
    let line = br#"{"offset":0,"value":"aGk="}"#;
    let (_, told) = failed(import(&users.backend), line);
    assert!(told.contains("`admin`"), "{told}");
    assert_eq!(users.status(&users.ops, "GET /v1/stream/app/copy", ""), 404);
    printed(import(&users.ops), line);
}

#[test]
fn a_url_without_its_scheme_does_not_become_a_directory() {
    let root = tempdir().unwrap();
    let command = |verb, log: &str| {
        let mut command = proglog("native", verb, &[&log]);
        command.current_dir(root.path());
        command
    };
    for url in [
        "127.0.0.1:1/logs/v1/stream/x",
        "localhost:1",
        "[::1]:1",
        "logs.example:1/",
        "box:1/v1/stream/x",
    ] {
        for verb in ["append", "info"] {
            let (_, told) = failed(command(verb, url), b"x\n");
            assert!(
                told.contains(&format!("did you mean http://{url}")),
                "{told}"
            );
        }
    }
    assert_eq!(fs::read_dir(root.path()).unwrap().count(), 0);
    for directory in [
        "./localhost:1",
        "localhost:1",
        "12:30/a",
        "app.log:1",
        "v1.2:3/a",
    ] {
        printed(command("append", directory), b"x\n");
    }
}

#[test]
fn a_new_token_works_at_once_and_a_bad_byte_spoils_its_line_only() {
    let mut users = Users::start();
    let file = users.site.beside("tokens");
    let add = |name: &str| token(&format!("{} {name} --read app/*", file.display()), "");
    for name in ["a", "b", "c"] {
        assert_eq!(users.read(&add(name)), 200);
    }
    users.edit(|text| {
        [
            b"\xef\xbb\xbf",
            &*without_backend(text),
            b"\n# by J\xfcrgen\n",
        ]
        .concat()
    });
    let later = add("d");
    for _ in 0..2 {
        let statuses = [&later, &users.ops, &users.backend].map(|it| users.read(it));
        assert_eq!(statuses, [200, 200, 401]);
        users.site.kill_and_start();
    }
    assert!(users.site.end(Signal::TERM).contains("tokens, line 2: "));
}

#[test]
fn a_short_lived_token_has_no_more_than_its_maker() {
    let users = Users::start();
    let (backend, url) = (&users.backend, &users.site.served().url);
    let al = token(
        &format!("{url} al --expires 1h --read app/* --create app/al/*"),
        backend,
    );
    assert_eq!(users.read(&al), 200);
    assert_eq!(users.status(&al, "PUT /v1/stream/app/al/1", ""), 201);
    for refused in [
        "PUT /v1/stream/app/bo/1",
        "POST /v1/stream/app/al/1",
        "DELETE /v1/stream/app/al/1",
        "GET /metrics",
    ] {
        assert_eq!(users.status(&al, refused, ""), 403, "{refused}");
    }
    for (maker, request, status) in [
        (backend, json!({"read": ["*"]}), 403),
        (backend, json!({"read": ["app/x", "app*"]}), 403),
        (backend, json!({"read": ["/"]}), 403),
        (backend, json!({"admin": ["app/x"]}), 403),
        (&al, json!({"append": ["app/x"]}), 403),
        (&al, json!({"read": ["app/x"], "user": "bo"}), 403),
        (backend, json!({}), 400),
        (backend, json!({"read": [""]}), 400),
        (backend, json!({"read": ["app/x"], "write": ["app/x"]}), 400),
        (backend, json!({"read": ["app/x"], "user": ""}), 400),
        (backend, json!({"read": ["app/x"], "ttl_seconds": 0}), 400),
        (
            backend,
            json!({"read": ["app/x"], "ttl_seconds": u64::MAX}),
            400,
        ),
    ] {
        let found = users.status(maker, "POST /v1/tokens", &request.to_string());
        assert_eq!(found, status, "{request}");
    }
    let expiry = now() + 600;
    let jwt = users.key.token(json!({"exp": expiry}));
    let issued = users.json(
        &jwt,
        "POST /v1/tokens",
        r#"{"read":["app/x"],"ttl_seconds":9999}"#,
    );
    assert_eq!(issued["expires_ms"], expiry * 1000);

    // The signature of one token does not fit the claims of another.
    let wide = users.issue(&users.ops, json!({"admin": ["*"]}));
    let forged = [
        wide.rsplit_once('.').unwrap().0,
        al.rsplit_once('.').unwrap().1,
    ];
    assert_eq!(users.read(&forged.join(".")), 401);

    for (args, code) in [
        (format!("{url} al --read app/*"), 2),
        (format!("{url} --expires 1y --read app/*"), 2),
        ("tokens al --expires 1h --read app/*".to_owned(), 2),
        (format!("{url} --expires 1h --admin app/*"), 4),
    ] {
        assert_eq!(failed(token_command(&args, backend), b"").0, code, "{args}");
    }
}

#[test]
fn a_short_lived_token_survives_a_restart_and_ends_with_its_maker() {
    let mut users = Users::start();
    let (key_file, read) = (
        users.site.dir.join("signing-key.json"),
        json!({"read": ["app/chat"]}),
    );
    assert!(!key_file.exists());
    let child = users.issue(&users.backend, read.clone());
    let tokens = [
        users.issue(&users.ops, read.clone()),
        users.issue(
            &users.backend,
            json!({"read": ["app/chat"], "append": ["app/chat"]}),
        ),
        users.issue(&child, read.clone()),
        users.issue(&users.key.token(json!({})), read.clone()),
    ];
    let statuses = |users: &Users| tokens.each_ref().map(|it| users.read(it));
    assert_eq!(
        fs::metadata(&key_file).unwrap().permissions().mode() & 0o777,
        0o600
    );
    users.site.kill_and_start();
    assert_eq!(statuses(&users), [200; 4]);

    users.edit(|text| text.replace(r#""append":["app/*"],"#, "").into());
    assert_eq!(statuses(&users), [200, 401, 200, 200]);
    users.edit(without_backend);
    assert_eq!(statuses(&users), [200, 401, 401, 200]);
    let next = Key::new("two");
    users.provider.state().keys = vec![next.public()];
    assert_eq!(users.read(&next.token(json!({}))), 200);
    assert_eq!(statuses(&users), [200, 401, 401, 401]);

    // A snapshot omits the signing key, and `verify` does not report the key file as damage.
    users.site.end(Signal::TERM);
    let (dir, copy) = (users.site.dir.clone(), users.site.beside("copy"));
    assert_eq!(users.site.run("snapshot", &[&dir, &copy]).0, 0);
    assert!(copy.join("streams").exists() && !copy.join("signing-key.json").exists());
    let (code, told) = users.site.run("verify", &[&dir]);
    assert!(code == 0 && !told.contains("signing-key"), "{told}");

    // The server replaces a damaged signing key. That invalidates issued tokens, though the tokens file is unchanged.
    fs::write(&key_file, "{").unwrap();
    users.site.start();
    assert_eq!(users.read(&tokens[0]), 401);
    assert_eq!(users.read(&users.issue(&users.ops, read)), 200);
    assert_eq!(users.read(&tokens[0]), 401);
}

#[test]
fn only_a_brief_token_that_reads_may_be_in_a_url_and_none_is_repeated() {
    let mut users = Users::start();
    let issue = |request| users.issue(&users.backend, request);
    let fit = issue(json!({"read": ["app/*"]}));
    let unfit = [
        issue(json!({"read": ["app/*"], "ttl_seconds": 901})),
        issue(json!({"read": ["app/*"], "append": ["app/x"]})),
        users.key.token(json!({"exp": now() + 600})),
        users.backend.clone(),
        "not-a-token".to_owned(),
    ];
    let mut told = String::new();
    let mut status = |request: &str, token: &str| {
        let answer = users.site.send(&request.replace("TOKEN", token), &[], "");
        told += &format!("{:?}", answer.0);
        answer.status()
    };
    for request in [
        "GET /v1/stream/app/chat?access_token=TOKEN",
        "GET /v1/records/app/chat?access_token=TOKEN&from=0",
        "HEAD /v1/info/app/chat?access_token=TOKEN",
    ] {
        assert_eq!(status(request, &fit), 200, "{request}");
        for token in &unfit {
            assert_eq!(status(request, token), 401, "{request}");
        }
    }
    assert_eq!(
        status("DELETE /v1/readers/r/app/chat?access_token=TOKEN", &fit),
        401
    );
    assert_eq!(status("GET /v1/stream/other?access_token=TOKEN", &fit), 403);
    assert_eq!(
        status("GET /v1/records/app/chat?from=x&access_token=TOKEN", &fit),
        400
    );
    assert_eq!(status("GET /nowhere?access_token=TOKEN", &fit), 404);
    told += users.send(&users.ops, "GET /metrics", &[], "").0.body();
    told += &users.site.end(Signal::TERM);
    assert!(told.contains("GET /v1/records/app/chat 401"), "{told}");
    for token in unfit.iter().chain([&fit]) {
        assert!(!told.contains(token.rsplit('.').next().unwrap()), "{told}");
    }
}

const EVENTS: [&str; 2] = [
    "/v1/stream/app/chat?offset=now&live=sse",
    "/v1/follow?stream=app/chat&offset=now",
];

#[test]
fn events_end_when_their_token_expires() {
    let users = Users::start();
    let token = &users.issue(&users.ops, json!({"read": ["*"], "ttl_seconds": 1}));
    let url = &users.site.served().url;
    thread::scope(|scope| {
        let in_url = format!("{}&access_token={token}", EVENTS[0]);
        for path in [EVENTS[0].to_owned(), EVENTS[1].to_owned(), in_url] {
            scope.spawn(move || {
                let mut request = ureq::get(format!("{url}{path}"));
                if !path.contains("access_token") {
                    request = request.header("authorization", format!("Bearer {token}"));
                }
                let request = request.config().http_status_as_error(false).build();
                let mut response = request.call().unwrap();
                let body = response.body_mut().read_to_string().unwrap();
                // The protocol's clients throw at an event that it does not have. On a busy machine, the token can
                // expire before the request.
                let is_silent = path == EVENTS[0] && response.status() == 200;
                let says_why = body.contains(r#""kind":"token_expired""#);
                assert_eq!(says_why, !is_silent, "{path}: {body}");
            });
        }
    });
    assert_eq!(users.read(token), 401);
}

#[test]
fn live_reads_end_when_their_token_is_revoked() {
    let users = Users::start();
    let tokens = [
        users.backend.clone(),
        users.issue(&users.backend, json!({"read": ["app/*"]})),
        users.key.token(json!({})),
    ];
    let open = |path| {
        tokens
            .each_ref()
            .map(|it| get(&users.site.served().url, path, it))
    };
    let mut reads: Vec<_> = EVENTS.into_iter().flat_map(open).collect();
    let mut wait_for = |text: &str| {
        for read in &mut reads {
            assert!(read.lines().any(|line| line.unwrap().contains(text)));
        }
    };
    let append = |body| {
        assert_eq!(
            users.status(&users.ops, "POST /v1/stream/app/chat", body),
            204
        )
    };
    wait_for("data:");
    append("\"allowed\"");
    wait_for("allowed");

    users.edit(without_backend);
    let next = Key::new("two");
    users.provider.state().keys = vec![next.public()];
    assert_eq!(users.read(&next.token(json!({}))), 200);
    append("\"secret\"");
    for mut read in reads {
        let mut rest = String::new();
        read.read_to_string(&mut rest).unwrap();
        assert!(
            rest.contains(r#""kind":"unauthorized""#) && !rest.contains("secret"),
            "{rest}"
        );
    }
}

#[test]
fn long_polls_end_empty_when_their_token_is_revoked() {
    let users = &Users::start();
    let token = &users.ops;
    let file = users.site.beside("tokens");
    let other = &self::token(&format!("{} other --admin *", file.display()), "");
    let polls = [
        ("GET /v1/stream/app/chat?offset=now&live=long-poll", 204),
        ("GET /v1/records/app/chat?from=0&wait_ms=5000", 200),
        ("GET /v1/records?from=0&wait_ms=5000", 200),
        ("GET /records?from=0&wait_ms=5000", 200),
    ];
    let all_wait = || {
        let metrics = users.send(other, "GET /metrics", &[], "");
        metrics.0.body().contains("waiting_readers 4\n")
    };
    thread::scope(|scope| {
        let threads = polls.map(|it| scope.spawn(move || users.send(token, it.0, &[], "")));
        while !all_wait() && !threads.iter().all(|it| it.is_finished()) {
            thread::sleep(std::time::Duration::from_millis(10));
        }
        users.edit(|text| text.split_once('\n').unwrap().1.into());
        assert_eq!(users.status(other, "POST /v1/stream/app/chat", "1"), 204);
        for (thread, (request, status)) in threads.into_iter().zip(polls) {
            let answer = thread.join().unwrap();
            assert_eq!(
                (answer.status(), &**answer.0.body()),
                (status, ""),
                "{request}"
            );
            assert_eq!(users.status(token, request, ""), 401);
        }
    });
}

/// Returns the body of an answer as it arrives.
fn get(url: &str, path: &str, token: &str) -> impl BufRead + use<> {
    let request =
        ureq::get(format!("{url}{path}")).header("authorization", format!("Bearer {token}"));
    let request = request.config().http_status_as_error(false);
    let request = request.timeout_global(Some(std::time::Duration::from_secs(120)));
    BufReader::new(request.build().call().unwrap().into_body().into_reader())
}

#[test]
fn a_producer_belongs_to_its_user() {
    let mut users = Users::start();
    let of = |users: &Users, user| {
        users.issue(
            &users.ops,
            json!({"user": user, "read": ["*"], "append": ["*"]}),
        )
    };
    let produce = |users: &Users, token: &str, id: &str, epoch: &str| {
        let headers = [
            ("producer-id", id),
            ("producer-epoch", epoch),
            ("producer-seq", "0"),
        ];
        users
            .send(token, "POST /v1/stream/app/chat", &headers, "1")
            .status()
    };
    let jwt = |users: &Users, user| users.key.token(json!({"sub": user}));
    // If these users shared one producer, each would be fenced by the previous one.
    let all = [
        of(&users, "al"),
        of(&users, "bo"),
        jwt(&users, "al"),
        jwt(&users, "bo"),
        users.ops.clone(),
    ];
    for (token, epoch) in all.iter().zip(["9", "8", "7", "6", "5"]) {
        assert_eq!(produce(&users, token, "p", epoch), 200);
    }
    users.site.kill_and_start();
    let narrowed = users.issue(&jwt(&users, "al"), json!({"append": ["app/chat"]}));
    for (token, epoch) in [
        (&of(&users, "al"), "9"),
        (&narrowed, "7"),
        (&users.backend, "5"),
    ] {
        assert_eq!(
            produce(&users, token, "p", epoch),
            204,
            "a retry with another token"
        );
    }
    let [al, bo, ..] = &all;
    assert_eq!(
        users.status(&users.ops, "DELETE /v1/records/app/chat?offset=0", ""),
        200
    );
    let last = json!({"id": "other", "epoch": 0, "seq": 0});
    let refusal = json!([{"refusal": {"user": "al", "last": last, "reason": "private"}}]);
    users.status(
        &users.ops,
        "POST /v1/effects/app/chat",
        &refusal.to_string(),
    );
    let [effects, of_admin] =
        [bo, &users.ops].map(|it| users.json(it, "GET /v1/effects/app/chat", ""));
    assert!(!effects.to_string().contains("private") && of_admin.to_string().contains("private"));
    let stored = effects[0]["producer"]["id"].as_str().unwrap();
    assert_eq!(produce(&users, &users.backend, stored, "10"), 403);
    assert_eq!(produce(&users, bo, stored, "10"), 200);
    assert_eq!(produce(&users, al, "p", "9"), 204);

    // Producer ids in records are separate for each user too.
    let record =
        |sequence| json!({"value": "MQ==", "producer": {"id": "cA==", "sequence": sequence}});
    for (token, sequence) in [(al, 9), (bo, 5), (&users.ops, 1), (al, 10)] {
        users.json(
            token,
            "POST /",
            &json!({"record": record(sequence)}).to_string(),
        );
        users.json(
            token,
            "POST /v1/records/app/chat",
            &record(sequence).to_string(),
        );
    }
    for (token, sequence) in [(al, 10), (bo, 5), (&users.ops, 1)] {
        for path in ["/v1/info", "/v1/info/app/chat"] {
            let info = users.json(token, &format!("GET {path}?producer=cA"), "");
            assert_eq!(info["producer"]["sequence"], sequence);
        }
    }
    for (token, sequence) in [(al, 10), (bo, 5), (&users.ops, 1)] {
        assert_eq!(
            users.json(token, "GET /producers/cA", "")["sequence"],
            sequence
        );
        assert_eq!(
            users.json(token, "POST /producers/cA/records", "")["sequence"],
            sequence
        );
    }
    let stored = &users.json(al, "GET /v1/info?producer=cA", "")["producer_id"];
    assert_eq!(
        &users.json(bo, "GET /?offset=0", "")["record"]["producer"]["id"],
        stored
    );
    let forged = json!({"record": {"value": "", "producer": {"id": stored, "sequence": 99}}});
    assert_eq!(users.status(&users.ops, "POST /", &forged.to_string()), 403);
}

#[test]
fn each_user_has_her_own_positions_of_followed_files() {
    let users = Users::start();
    let [al, bo] = [json!({}), json!({"sub": "bo"})].map(|it| users.key.token(it));
    let resume = |token: &str, input: &[u8]| {
        let (url, file) = (users.site.url("app/chat"), input_file(&users, input));
        let mut append = proglog("native", "append", &[&url, &file, &"--resume"]);
        assert!(
            append
                .env("PROGLOG_TOKEN", token)
                .output()
                .unwrap()
                .status
                .success()
        );
    };
    resume(&al, b"1\n");
    resume(&al, b"1\n2\n");
    resume(&bo, b"1\n2\n");
    // With `positions.json` damaged, the position is recovered from the records.
    users.site.cut_short("app%2fchat", "positions.json");
    resume(&al, b"1\n2\n3\n");
    let messages = users.json(&al, "GET /v1/stream/app/chat", "");
    assert_eq!(messages, json!([1, 2, 1, 2, 3]));
}

#[test]
fn the_command_line_finds_the_records_of_its_users_producer() {
    let users = Users::start();
    let al = users.key.token(json!({}));
    let append = |input: &[u8]| {
        let mut append = proglog(
            "native",
            "append",
            &[&users.site.url("app/chat"), &"--producer-id", &"p"],
        );
        append.env("PROGLOG_TOKEN", &al);
        append.stdin(fs::File::open(input_file(&users, input)).unwrap());
        append.output().unwrap().status.success()
    };
    assert!(append(b"1\n2\n") && append(b"1\n2\n3\n"));
    assert!(
        !append(b"1\n7\n3\n4\n"),
        "the input differs from the records"
    );
    assert_eq!(
        users.json(&al, "GET /v1/stream/app/chat", ""),
        json!([1, 2, 3])
    );
}

fn input_file(users: &Users, content: &[u8]) -> std::path::PathBuf {
    let file = users.site.beside("input");
    fs::write(&file, content).unwrap();
    file
}

#[test]
fn a_named_reader_belongs_to_its_user() {
    let users = Users::start();
    let [al, bo] = ["al", "bo"].map(|user| users.key.token(json!({"sub": user})));
    assert_eq!(
        users.status(&al, "POST /v1/stream/app/chat", "[0,1,2,3]"),
        204
    );
    let name = "r".repeat(200);
    let path = format!("/v1/readers/{name}/app/chat");
    let all = [(&al, 1), (&bo, 2), (&users.backend, 3)];
    for (token, offset) in all {
        let position = json!({"offset": offset}).to_string();
        assert_eq!(users.status(token, &format!("PUT {path}"), &position), 204);
    }
    for (token, offset) in all {
        let position = users.json(token, &format!("GET {path}"), "");
        assert_eq!(
            (&position["reader"], &position["offset"]),
            (&json!(name), &json!(offset))
        );
        let read = format!("GET /v1/stream/app/chat?reader={name}");
        assert_eq!(users.json(token, &read, "")[0], offset);
    }
    let readers = |token| {
        let info = users.json(token, "GET /v1/info/app/chat", "");
        let readers = info["readers"].as_array().unwrap().iter();
        Vec::from_iter(readers.map(|it| it["reader"].as_str().unwrap().to_owned()))
    };
    assert_eq!(readers(&al), [&*name]);
    assert_eq!(users.status(&bo, &format!("DELETE {path}"), ""), 204);
    // Tokens from the tokens file can list and remove all users' readers.
    let stored = readers(&users.backend);
    assert_eq!(stored.len(), 2);
    let forget = format!("DELETE /v1/readers/{}/app/chat", stored[1]);
    for (token, left) in [(&bo, 1), (&users.backend, 0)] {
        users.status(token, &forget, "");
        assert_eq!(readers(&al).len(), left);
    }
}

#[test]
fn nothing_names_a_stream_that_the_token_may_not_read() {
    let users = Users::start();
    let rights = json!({"admin": ["app/*"], "append": ["secret*"], "create": ["secret*"]});
    let (token, ops) = (&users.issue(&users.ops, rights), &users.ops);
    assert_eq!(
        users.status(token, "POST /v1/stream/app/chat", "[0,1,2,3]"),
        204
    );
    for (maker, fork, source, status) in [
        (ops, "secret-fork", "app/chat", 201),
        (ops, "app/copy", "secret-fork", 201),
        (token, "app/other", "secret-fork", 403),
        (token, "app/other", "secret-missing", 403),
    ] {
        let request = format!("PUT /v1/stream/{fork}");
        let created = users.send(maker, &request, &[("stream-forked-from", source)], "");
        assert_eq!(created.status(), status);
    }
    let ask = |request: &str| {
        let answer = users.send(token, request, &[], "");
        let told = format!("{:?}", answer.0);
        assert!(!told.contains("secret"), "{request}: {told}");
        answer.status()
    };
    for (request, status) in [
        ("GET /v1/streams", 200),
        ("GET /v1/info/app/copy", 200),
        ("HEAD /v1/stream/app/copy", 200),
        ("PUT /v1/stream/app/copy", 409),
        ("DELETE /v1/records/app/copy?offset=0", 200),
        ("DELETE /v1/records/app/chat?after=2", 200),
        ("DELETE /v1/records/app/chat?offset=3", 404),
    ] {
        assert_eq!(ask(request), status, "{request}");
    }
    // Make the rewrite of the fork's segment fail, by putting a directory at the path of its temporary file.
    fs::create_dir_all(users.site.file("secret-fork", "0.store.rewritten/x")).unwrap();
    assert!(ask("DELETE /v1/records/app/chat?offset=1") >= 500);
    assert!(ask("DELETE /v1/records/app/chat?offset=2") >= 500);
}

#[test]
fn a_token_that_cannot_be_checked_ends_only_its_stream_of_a_list() {
    let users = Users::start();
    let closed = [("stream-closed", "true")];
    assert_eq!(
        users
            .send(&users.backend, "PUT /v1/stream/app/done", &closed, "")
            .status(),
        201
    );
    users.provider.state().is_down = true;
    let list = json!({"list": [
        {"stream": "app/chat", "offset": "-1", "token": Key::new("two").token(json!({}))},
        {"stream": "app/done", "offset": "-1"},
    ]});
    let answer = users.send(&users.backend, "POST /v1/follow", &[], &list.to_string());
    let events = answer
        .0
        .body()
        .lines()
        .filter_map(|it| it.strip_prefix("data:"));
    let events = events.map(|it| serde_json::from_str::<Value>(it).unwrap());
    assert_eq!(
        Value::from_iter(events.map(|it| json!([it["stream"], it["status"], it["streamClosed"]]))),
        json!([["app/chat", 503, null], ["app/done", null, true]])
    );
}
