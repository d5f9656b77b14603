//! A server that is set up by variables alone, on a small volume.

use std::{
    fs,
    os::unix::{fs::PermissionsExt, process::CommandExt},
    path::Path,
    process::Command,
};

use proglog_harness::{Server, piped, skip, wait_until};
use proglog_server::Token;
use serde_json::json;
use tempfile::tempdir;

use crate::{
    crowd::Crowd,
    program::{failed, printed, proglog, run},
    provider::{AUDIENCE, ISSUER, Key, token_of_secret},
    serve_removal::Mounted,
    served::Site,
};

const PROGRAM: &str = env!("CARGO_BIN_EXE_proglog");
const SECRET: &str = "c2hvcHBpbmcg/GlzdHMgbmVlZCBzZWNyZXRzIHRvbyE=";
const JWT: [(&str, &str); 3] = [
    ("JWT_ISSUER", ISSUER),
    ("JWT_AUDIENCE", AUDIENCE),
    ("JWT_READ", "a/*, b/* c/*,"),
];

/// The variables' names lack `PROGLOG_`.
fn serve(directory: &Path, variables: &[(&str, &str)]) -> Command {
    let mut command = piped(PROGRAM);
    command
        .arg("serve")
        .env_clear()
        .env("PROGLOG_DIR", directory);
    let all = [("ENGINE", "native"), ("LISTEN", "127.0.0.1:0")]
        .iter()
        .chain(variables);
    command.envs(all.map(|(name, value)| (format!("PROGLOG_{name}"), value)));
    command
}

fn refusal(command: Command) -> String {
    Server::try_start(command).err().expect("the start fails")
}

fn line_of(token: &str) -> String {
    json!({ "name": token, "admin": ["*"], "sha256": Token::hash(token) }).to_string()
}

fn status(server: &Server, request: &str, token: &str) -> u16 {
    server
        .ask(
            request,
            &[("authorization", &format!("Bearer {token}"))],
            "",
        )
        .0
}

#[test]
fn the_reserve_the_journal_and_prepared_space_follow_the_size_of_the_disk() {
    for (size, reserve) in [
        ("size=500m", 25 << 20),
        ("size=5g", 256 << 20),
        ("size=40g", 1 << 30),
    ] {
        let root = tempdir().unwrap();
        let Some(_mounted) = Mounted::tmpfs(root.path(), size) else {
            return;
        };
        let server = Server::start(serve(root.path(), &[]));
        assert_eq!(server.status("PUT /v1/stream/a"), 201);
        assert!(
            server
                .ok("GET /metrics", "")
                .contains(&format!("disk_reserve_bytes {reserve}\n"))
        );
    }
    let (_mounted, mut site) =
        Site::on_tmpfs("native", "size=100m", &["--memory-max", "1G"]).unwrap();
    site.create("a", &[], "");
    (0..100).for_each(|_| assert_eq!(site.append("a", &json!("x".repeat(8000)).to_string()), 204));
    assert!(site.file("a", "0.store").metadata().unwrap().len() < 1_200_000);
    Crowd::during(&mut site, 8, 16, |site, _| {
        wait_until("the journal is in use", || site.metric("journal_bytes") > 0)
    });
}

#[test]
fn an_unused_database_or_secret_stops_the_start() {
    let root = tempdir().unwrap();
    let directory = root.path().join("data");
    for name in
        "POSTGRES_URL NATS_URL JWT_SECRET CHECK_SECRET POSTGRES_PASSWORD TOKENS_FILE".split(' ')
    {
        let said = refusal(serve(&directory, &[(name, SECRET)]));
        assert!(
            said.contains(name) && said.contains("or remove") && !said.contains(SECRET),
            "{said}"
        );
        assert!(!directory.exists(), "{name}");
    }
}

#[test]
fn each_setting_without_effect_is_named() {
    let unused = [
        ("POSTGRES_SCHEMA", "a"),
        ("NATS_REPLICAS", "3"),
        ("TOKEN_RATE_MAX", "1"),
        ("USER_SHARE", "1"),
        ("USER_BYTES_MAX", "1"),
        ("TOKEN", SECRET),
        ("PORT", "3000"),
        ("COLOUR", "red"),
        ("MEMORY_MAX", ""),
        ("LOG_LEVEL", ""),
        ("LOG_FORMAT", ""),
    ];
    let root = tempdir().unwrap();
    let logged = Server::start(serve(root.path(), &unused)).stop();
    assert!(
        logged.lines().count() == unused.len() && !logged.contains(SECRET),
        "{logged}"
    );
    for (name, _) in unused {
        assert!(
            logged.contains(&format!(": PROGLOG_{name} ")),
            "{name}: {logged}"
        );
    }
    let mut info = piped(PROGRAM);
    info.arg("info")
        .arg(root.path())
        .env("PROGLOG_ENGINE", "postgres");
    assert!(failed(info, b"").1.contains("give --engine postgres"));
}

#[test]
fn an_empty_variable_about_access_or_storage_stops_the_start() {
    let root = tempdir().unwrap();
    let names = "TOKENS JWKS JWT_SECRET_FILE ALLOW_HOST LISTEN TLS_CERT TLS_KEY TLS_CLIENT_CA CHECK CHECK_SECRET_FILE AUTHORS \
                 DIR ENGINE DURABILITY DISK_RESERVE STREAM_RETAIN_AGE";
    for name in names
        .split(' ')
        .filter(|it| cfg!(feature = "tls") || !it.starts_with("TLS"))
    {
        let said = refusal(serve(root.path(), &[(name, "")]));
        assert!(said.contains(&format!("PROGLOG_{name} is empty")), "{said}");
    }
    refusal(serve(
        root.path(),
        &[&JWT[..], &[("JWT_SECRET", "")]].concat(),
    ));
}

#[test]
fn tokens_and_keys_come_from_variables() {
    let (root, key) = (tempdir().unwrap(), Key::new("one"));
    let tokens = format!("{}\n{} {}", line_of("a"), line_of("b"), line_of("c"));
    let keys = json!({ "keys": [key.public()], "issuer": ISSUER }).to_string();
    let others = [
        ("TOKENS", &*tokens),
        ("CHECK", "unused = http://127.0.0.1:1"),
        ("CHECK_SECRET", SECRET),
    ];
    for (variable, jwt) in [
        (
            ("JWT_SECRET", SECRET),
            token_of_secret(SECRET.as_bytes(), None, json!({})),
        ),
        (("JWKS", &keys), key.token(json!({}))),
    ] {
        let server = Server::start(serve(
            root.path(),
            &[&JWT[..], &others, &[variable]].concat(),
        ));
        let names = ["a", "b", "c", "d"];
        assert_eq!(
            names.map(|it| status(&server, "GET /v1/token", it)),
            [200, 200, 200, 401]
        );
        assert_eq!(
            names.map(|it| status(&server, &format!("GET /v1/stream/{it}/1"), &jwt)),
            [404, 404, 404, 403]
        );
        assert_eq!(server.stop(), "");
    }
}

#[cfg(feature = "tls")]
#[test]
fn certificates_come_from_variables() {
    let (root, authority) = (tempdir().unwrap(), crate::remote::Authority::new());
    authority.certify(root.path(), "own");
    let [certificate, key] =
        ["own.pem", "own.key"].map(|it| fs::read_to_string(root.path().join(it)).unwrap());
    let trusted = authority.0.pem();
    let with_key = |key: &str| {
        serve(
            root.path(),
            &[
                ("TLS_CERT", &certificate),
                ("TLS_KEY", key),
                ("TLS_CLIENT_CA", &trusted),
            ],
        )
    };
    let mut typed = with_key("");
    typed.args(["--tls-key", &key]);
    for said in [typed, with_key(&key.replace('\n', " ")[..120])].map(refusal) {
        assert!(said.len() < 200 && !said.contains(&key[40..60]), "{said}");
    }
    let server = Server::start(with_key(&key.replace('\n', "\\n")));
    let mut append = proglog("native", "append", &[&server.url]);
    append.envs([
        ("PROGLOG_CA", trusted),
        ("PROGLOG_CERT", certificate),
        ("PROGLOG_KEY", key),
    ]);
    printed(append, b"a\n");
}

#[test]
fn a_misplaced_secret_is_not_repeated() {
    let (root, tokens) = (tempdir().unwrap(), line_of("a"));
    let check = [("TOKENS", &*tokens), ("CHECK", "a=http://127.0.0.1:1")];
    for (name, others) in [
        ("TOKENS", &[][..]),
        ("JWKS", &JWT),
        ("JWT_SECRET_FILE", &JWT),
        ("CHECK_SECRET_FILE", &check),
    ] {
        for secret in [SECRET, "hunter2"] {
            let said = refusal(serve(root.path(), &[others, &[(name, secret)]].concat()));
            assert!(said.contains(name) && !said.contains(secret), "{said}");
        }
        let mut typed = serve(root.path(), others);
        typed.args([
            &format!("--{}", name.to_lowercase().replace('_', "-")),
            SECRET,
        ]);
        assert!(!refusal(typed).contains(&SECRET[..20]), "{name}");
    }
    for name in ["TOKEN_SHARE", "ENGINE", "ALLOW_ORIGIN"] {
        let said = refusal(serve(root.path(), &[(name, SECRET)]));
        assert!(
            said.contains(name) && !said.contains(&SECRET[..20]),
            "{said}"
        );
    }
}

#[test]
fn lists_may_have_spaces_and_a_refused_origin_is_logged_once() {
    let root = tempdir().unwrap();
    let origins = (
        "ALLOW_ORIGIN",
        "https://a.example, https://b.example https://c.example",
    );
    let mut command = serve(
        root.path(),
        &[
            origins,
            ("LOG_LEVEL", "WARN"),
            ("LISTEN", "127.0.0.1:$PORT"),
        ],
    );
    command
        .env("PORT", "0")
        .args(["--stream-retain-age", "a/*=1h, b/* = 1h 30m"]);
    let server = Server::start(command);
    let ask = |method, host| {
        server
            .ask(
                &format!("{method} /v1/stream/b/1"),
                &[("origin", &format!("https://{host}.example"))],
                "",
            )
            .0
    };
    assert_eq!(
        ["a", "b", "c", "d", "d"].map(|it| ask("PUT", it)),
        [201, 200, 200, 403, 403]
    );
    for (method, host) in [("OPTIONS", "e"), ("GET", "f"), ("POST", "g")].repeat(2) {
        ask(method, host);
    }
    assert_eq!(
        server.json("GET /v1/settings/b/1", "")["retain_seconds"],
        5400
    );
    let logged = server.stop();
    assert_eq!(
        String::from_iter(logged.split("https://").skip(1).map(|it| &it[..1])),
        "defg"
    );
}

#[test]
fn what_covers_only_the_root_log_says_so() {
    let (root, only) = (tempdir().unwrap(), "covers only the log at /");
    let mut server = Server::start(serve(
        root.path(),
        &[("RETAIN_AGE", "7d"), ("DURABILITY", "written")],
    ));
    printed(proglog("native", "info", &[&server.url]), b"");
    server.ok("PUT /v1/stream/a", "1");
    for advice in ["--stream-retain-age", "?durability="] {
        let logged = server.process.error_line();
        assert!(logged.contains(only) && logged.contains(advice), "{logged}");
    }
    let assert_noted = |verbs: &str, log: &str, streams: &str| {
        for line in verbs.split(',') {
            let mut words = line.split(' ');
            let mut command = proglog("native", words.next().unwrap(), &[&log]);
            command.args(words);
            let said = failed(command, b"").1;
            assert!(
                said.contains(only) && said.contains(&format!("{log}/{streams}/NAME")),
                "{line}: {said}"
            );
        }
        printed(
            proglog("native", "tail", &[&format!("{log}/{streams}/a")]),
            b"",
        );
    };
    assert_noted("tail", &server.url, "v1/stream");
    server.ok("POST /", r#"{"record":"YQ=="}"#);
    let verbs = "info,read 5,export,compact,truncate --older-than 1d";
    assert_noted(verbs, &server.url, "v1/stream");
    server.stop();
    assert_noted(
        &format!("{verbs},dump,redact 0"),
        root.path().to_str().unwrap(),
        "streams",
    );
    let help = String::from_utf8(run(proglog("native", "serve", &[&"-h"]), b"").stdout).unwrap();
    assert!(help.contains("--stream-retain-age") && !help.contains("--retain-age"));
}

#[test]
fn a_volume_of_root_gives_the_users_id_and_the_cure() {
    if !cfg!(target_os = "linux") || !rustix::process::geteuid().is_root() {
        return skip("root on Linux");
    }
    let root = tempdir().unwrap();
    fs::set_permissions(root.path(), fs::Permissions::from_mode(0o755)).unwrap();
    for directory in [root.path(), &root.path().join("new")] {
        for verb in [["serve", "--listen=127.0.0.1:0"], ["restore", "-"]] {
            // The user may lack access to the program's path.
            let mut command = piped("/proc/self/fd/0");
            command
                .stdin(fs::File::open(PROGRAM).unwrap())
                .uid(999)
                .gid(998);
            command
                .args(verb)
                .args(["--engine=native", "--dir"])
                .arg(directory);
            let said = refusal(command);
            assert!(
                said.contains(&format!("chown -R 999:998 {}", directory.display())),
                "{said}"
            );
        }
    }
}
