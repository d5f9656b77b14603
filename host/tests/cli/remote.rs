//! Commands work on a log's URL as they do on its directory, including over TLS.

use std::{fs, path::Path, process::Command};

use proglog_harness::{Running, Server};
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, IsCa, KeyPair};
use rustix::process::Signal;
use serde_json::json;
use tempfile::tempdir;

use crate::program::{failed, flip_a_bit, json_lines, on_both_engines, printed, proglog, serve};

on_both_engines!(
    a_url_works_like_a_directory,
    a_tail_follows_through_a_restart,
    certificates_are_checked_on_both_sides,
    a_refusal_is_definite,
    damage_costs_the_same_records_as_in_a_directory,
);

/// Runs a verb with arguments, and returns what it prints.
fn run(verb: &str, args: &[&str], input: &[u8]) -> String {
    let args: Vec<&dyn AsRef<std::ffi::OsStr>> = args.iter().map(|arg| arg as _).collect();
    String::from_utf8(printed(proglog("native", verb, &args), input)).unwrap()
}

/// Exports a log. The summary goes to standard error.
fn export(log: &str) -> String {
    let exported = crate::program::run(proglog("native", "export", &[&log]), b"");
    assert_eq!(exported.status.code(), Some(0));
    String::from_utf8(exported.stdout).unwrap()
}

fn a_url_works_like_a_directory(engine: &str) {
    let root = tempdir().unwrap();
    let served = Server::start(serve(engine, &root.path().join("log"), &[]));
    let file = root.path().join("export").to_str().unwrap().to_owned();
    for (number, log) in [
        served.url.clone(),
        format!("{}/v1/stream/a/b%20c", served.url),
    ]
    .iter()
    .enumerate()
    {
        assert_eq!(
            run("append", &[log], b"one\ntwo\n"),
            "appended 0..=1 (2 records) to a new log\n"
        );
        let more = ["--key", "k", "--header", "a=b", "--producer-id", "p"];
        let append = || {
            run(
                "append",
                &[&[log.as_str()], &more[..]].concat(),
                b"three\nfour\n",
            )
        };
        assert_eq!(append(), "appended 2..=3 (2 records)\n");
        assert_eq!(run("tail", &[log, "-n", "2"], b""), "three\nfour\n");
        assert_eq!(
            run("tail", &[log, "--since", "1h"], b""),
            "one\ntwo\nthree\nfour\n"
        );
        assert_eq!(run("read", &[log, "1"], b""), "two\n");
        let expect = proglog("native", "append", &[log, &"--expect-next", &"1"]);
        assert_eq!(failed(expect, b"x\n").0, 6);
        assert_eq!(run("redact", &[log, "1"], b""), "redacted 1\n");
        assert_eq!(failed(proglog("native", "read", &[log, &"1"]), b"").0, 3);

        // A copy has the same records, times, batches and gaps.
        let exported = export(log);
        fs::write(&file, &exported).unwrap();
        let copy = format!("{}/v1/stream/copy{number}", served.url);
        run("import", &[&copy, &file], b"");
        let directory = format!("{file}{number}");
        run("import", &[&directory, &file], b"");
        assert_eq!(export(&copy), export(&directory));
        assert_eq!(
            export(&copy).lines().skip(1).collect::<Vec<_>>(),
            exported.lines().skip(1).collect::<Vec<_>>()
        );

        // For the log at `/`, these verbs add a note about the streams.
        let run = |verb, args: &[&str], input: &[u8]| {
            let mut command = proglog("native", verb, &[]);
            command.args(args);
            let output = crate::program::run(command, input);
            assert_eq!(
                (output.status.code(), output.stderr.is_empty()),
                (Some(0), number > 0)
            );
            String::from_utf8(output.stdout).unwrap()
        };
        let removed = run("truncate", &[log, "--before", "4", "--json"], b"");
        let removed = &json_lines(removed.as_bytes())[0];
        assert_eq!(
            (&removed["lowest_offset"], &removed["next_offset"]),
            (&json!(4), &json!(4))
        );
        assert!(run("compact", &[log], b"").starts_with("removed nothing: "));
        let info = json_lines(run("info", &[log, "--json"], b"").as_bytes()).remove(0);
        assert_eq!(info["next_offset"], json!(4));
        let (code, told) = failed(proglog("native", "verify", &[log]), b"");
        assert!(code == 2 && told.contains("give its directory"), "{told}");
    }
    let missing = format!("{}/v1/stream/none", served.url);
    let (code, told) = failed(proglog("native", "tail", &[&missing]), b"");
    assert!(
        code == 4 && told.contains("the stream does not exist"),
        "{told}"
    );
    let (code, told) = failed(
        proglog("native", "tail", &[&format!("{}/x", served.url)]),
        b"",
    );
    assert!(
        code == 2 && told.contains("is not the URL of a log"),
        "{told}"
    );

    // A snapshot of the directory has all logs.
    let snapshot = root.path().join("snapshot");
    let copied = printed(
        proglog(engine, "snapshot", &[&root.path().join("log"), &snapshot]),
        b"",
    );
    assert!(
        String::from_utf8(copied)
            .unwrap()
            .ends_with(", and 3 streams\n")
    );
    drop(served);
    let served = Server::start(serve(engine, &snapshot, &[]));
    let copy = format!("{}/v1/stream/copy1", served.url);
    assert_eq!(run("tail", &[&copy], b""), "one\nthree\nfour\n");
}

fn a_tail_follows_through_a_restart(engine: &str) {
    let root = tempdir().unwrap();
    let served = Server::start(serve(engine, root.path(), &[]));
    let log = format!("{}/v1/stream/s", served.url);
    run("append", &[&log], b"one\n");
    let mut tail = Running::start(proglog("native", "tail", &[&log, &"--follow"]));
    assert_eq!(tail.line(), "one\n");
    run("append", &[&log], b"two\n");
    assert_eq!(tail.line(), "two\n");
    let address = served.url.strip_prefix("http://").unwrap().to_owned();
    served.process.signal(Signal::KILL);
    served.process.end();
    let _served = Server::start(serve(engine, root.path(), &["--listen", &address]));
    run("append", &[&log], b"three\n");
    assert_eq!(tail.line(), "three\n");
    tail.signal(Signal::TERM);
    assert_eq!(tail.end().0, Some(0));
}

/// Runs a verb that must fail with exit code 4 and the kind `io`. Returns the message.
fn io_failure(verb: &str, url: &str, input: &[u8]) -> String {
    let command = proglog("native", verb, &[&url, &"--json"]);
    let (code, error) = failed(command, input);
    let error = json_lines(error.as_bytes()).remove(0);
    assert_eq!((code, &error["kind"]), (4, &json!("io")), "{error}");
    error["error"].as_str().unwrap().to_owned()
}

fn a_refusal_is_definite(engine: &str) {
    let root = tempdir().unwrap();
    let large = "YWJj".repeat(1000);
    let lines =
        format!("{{\"offset\":0,\"value\":\"YQ==\"}}\n{{\"offset\":1,\"value\":\"{large}\"}}\n");
    let limits = ["--stream-bytes-max", "1K", "--disk-reserve", "0"];
    let served = Server::start(serve(engine, root.path(), &limits));
    let url = format!("{}/v1/stream/s", served.url);
    let message = io_failure("import", &url, lines.as_bytes());
    assert!(
        message.ends_with("records 0..=0 were imported; --resume continues at 1"),
        "{message}"
    );
    let message = io_failure("append", &url, large.as_bytes());
    assert!(!message.contains("may have more"), "{message}");
    drop(served);

    let served = Server::start(serve(engine, root.path(), &["--disk-reserve", "1000000T"]));
    let url = format!("{}/v1/stream/s", served.url);
    let message = io_failure("append", &url, b"b\n");
    assert!(!message.contains("may have more"), "{message}");
    assert_eq!(run("tail", &[&url], b""), "a\n");
}

/// Returns all files below a directory.
fn files_below(directory: &Path) -> Vec<std::path::PathBuf> {
    let paths = fs::read_dir(directory)
        .unwrap()
        .map(|entry| entry.unwrap().path());
    paths
        .flat_map(|path| {
            if path.is_dir() {
                files_below(&path)
            } else {
                vec![path]
            }
        })
        .collect()
}

fn damage_costs_the_same_records_as_in_a_directory(engine: &str) {
    for path in ["", "/v1/stream/s"] {
        let root = tempdir().unwrap();
        let directory = root.path().join("log");
        let served = Server::start(serve(engine, &directory, &[]));
        let url = format!("{}{path}", served.url);
        for number in 0..9 {
            run("append", &[&url], format!("value {number}\n").as_bytes());
        }
        // Record 2 is damaged and follows a gap; 5 and 6 are damaged too.
        run("redact", &[&url, "1"], b"");
        let whole = export(&url);
        served.stop();
        let has_records = |file: &std::path::PathBuf| {
            file.ends_with("0.store") && fs::metadata(file).unwrap().len() > 0
        };
        let store = files_below(&directory)
            .into_iter()
            .find(has_records)
            .unwrap();
        for value in ["value 2", "value 5", "value 6"] {
            flip_a_bit(&store, value.as_bytes());
        }
        let copy = root.path().join("copy");
        fs::create_dir(&copy).unwrap();
        for file in files_below(store.parent().unwrap()) {
            if file
                .extension()
                .is_some_and(|it| it == "store" || it == "index")
            {
                fs::copy(&file, copy.join(file.file_name().unwrap())).unwrap();
            }
        }
        let served = Server::start(serve(engine, &directory, &[]));
        let url = format!("{}{path}", served.url);
        let next = "{\"offset\":9,\"timestamp_ms\":1,\"value\":\"bmV4dA==\"}\n";
        for (line, input, code) in [
            ("read 0", "", 0),
            ("read 1", "", 3),
            ("read 2", "", 1),
            ("read 3", "", 0),
            ("read 0 -n 9", "", 1),
            ("read 0 -n 9 --skip-damaged", "", 0),
            ("tail", "", 1),
            ("tail -n 2", "", 0),
            ("tail -n 4 --skip-damaged", "", 0),
            ("export", "", 1),
            ("export --from 3 --to 4", "", 0),
            ("export --skip-damaged", "", 0),
            ("export --skip-damaged --to 5", "", 0),
            ("export --skip-damaged --format binary", "", 0),
            ("import --resume", &whole, 1),
            ("import --append", next, 0),
            ("tail -n 1", "", 0),
        ] {
            let mut words = line.split(' ');
            let verb = words.next().unwrap();
            let [local, remote] = [copy.to_str().unwrap(), &url].map(|log| {
                let mut command = proglog("native", verb, &[&log]);
                command.args(words.clone());
                crate::program::run(command, input.as_bytes())
            });
            let error = String::from_utf8_lossy(&remote.stderr);
            assert_eq!(local.status.code(), Some(code), "{line}");
            assert_eq!(remote.status.code(), Some(code), "{path} {line}: {error}");
            assert_eq!(
                remote.stdout.escape_ascii().to_string(),
                local.stdout.escape_ascii().to_string(),
                "{path} {line}"
            );
            assert!(!error.contains("verify http"), "{line}: {error}");
        }
    }
}

/// A certificate authority for test servers and clients.
pub(crate) struct Authority(pub(crate) CertifiedIssuer<'static, KeyPair>);

impl Authority {
    pub(crate) fn new() -> Self {
        let mut params = CertificateParams::new(vec![]).unwrap();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let key = KeyPair::generate().unwrap();
        Self(CertifiedIssuer::self_signed(params, key).unwrap())
    }

    /// Writes a new certificate and its key, `NAME.pem` and `NAME.key`.
    pub(crate) fn certify(&self, directory: &Path, name: &str) {
        let key = KeyPair::generate().unwrap();
        let params = CertificateParams::new(vec!["127.0.0.1".to_owned()]).unwrap();
        let certificate = params.signed_by(&key, &self.0).unwrap();
        fs::write(directory.join(format!("{name}.pem")), certificate.pem()).unwrap();
        fs::write(directory.join(format!("{name}.key")), key.serialize_pem()).unwrap();
    }
}

fn certificates_are_checked_on_both_sides(engine: &str) {
    let root = tempdir().unwrap();
    let path = |name: &str| root.path().join(name).to_str().unwrap().to_owned();
    let (ours, others) = (Authority::new(), Authority::new());
    fs::write(path("ours"), ours.0.pem()).unwrap();
    fs::write(path("others"), others.0.pem()).unwrap();
    ours.certify(root.path(), "server");
    ours.certify(root.path(), "client");
    others.certify(root.path(), "stranger");
    let args = [
        "--tls-cert",
        &path("server.pem"),
        "--tls-key",
        &path("server.key"),
        "--tls-client-ca",
        &path("ours"),
    ];
    let mut served = Server::start(serve(engine, &root.path().join("log"), &args));
    assert!(served.url.starts_with("https://"), "{}", served.url);
    let append = |authority: &str, client: &str| -> Command {
        let mut append = proglog("native", "append", &[&served.url]);
        append.env("PROGLOG_CA", path(authority));
        if !client.is_empty() {
            append.env("PROGLOG_CERT", path(&format!("{client}.pem")));
            append.env("PROGLOG_KEY", path(&format!("{client}.key")));
        }
        append
    };
    assert_eq!(
        printed(append("ours", "client"), b"a\n"),
        b"appended 0..=0 (1 record) to a new log\n"
    );
    for (authority, client) in [("others", "client"), ("ours", "stranger"), ("ours", "")] {
        let (code, told) = failed(append(authority, client), b"a\n");
        assert!(
            code == 4 && told.contains("does not answer"),
            "{authority} {client}: {told}"
        );
    }

    // A new certificate is used without a restart.
    others.certify(root.path(), "server");
    let told = served.process.error_line();
    assert!(
        told.contains("read ") && told.contains("server.pem again"),
        "{told}"
    );
    let ours = |authority| append(authority, "client");
    assert_eq!(
        printed(ours("others"), b"a\n"),
        b"appended 1..=1 (1 record)\n"
    );
    assert_eq!(failed(ours("ours"), b"a\n").0, 4);
}

#[test]
fn a_server_logs_json_on_request() {
    let root = tempdir().unwrap();
    let args = ["--log-format", "json", "--log-level", "debug"];
    let mut served = Server::start(serve("native", root.path(), &args));
    run("append", &[&served.url], b"a\n");
    let line = served.process.error_line();
    let line = &json_lines(line.as_bytes())[0];
    let message = line["message"].as_str().unwrap();
    assert!(message.starts_with("GET /v1/info 200 "), "{line}");
    assert!(
        line["timestamp"].is_string() && line["level"] == "DEBUG",
        "{line}"
    );
}
