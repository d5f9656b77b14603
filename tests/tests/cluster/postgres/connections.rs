//! Logins, TLS, several hosts, refused settings, and the creation of the schema.

use std::{fs, process::Command, thread};

use proglog_engine::ErrorKind;
use proglog_postgres::{PostgresDatabase, PostgresOptions};

use super::Postgres;
use crate::store::{Store, serve};

pub(super) fn connect(url: &str) -> proglog_engine::Result<()> {
    PostgresDatabase::connect(url, PostgresOptions::default()).map(drop)
}

#[track_caller]
pub(super) fn assert_refused(url: &str, kind: ErrorKind, text: &str) {
    let error = connect(url).unwrap_err();
    assert!(
        error.kind() == kind && error.to_string().contains(text),
        "{error:?}"
    );
}

#[test]
fn programs_that_start_together_create_the_schema_once() {
    for postgres in [Postgres::shared(), Postgres::shared().pooled()] {
        thread::scope(|scope| {
            (0..6).for_each(|_| drop(scope.spawn(|| connect(&postgres.url).unwrap())))
        });
        postgres.sql("INSERT INTO proglog.schema SELECT max(version) + 1 FROM proglog.schema");
        assert_refused(&postgres.url, ErrorKind::Unsupported, "a newer proglog");
    }
}

#[test]
fn a_role_needs_only_its_schema() {
    let postgres = Postgres::shared();
    postgres.sql(&format!(
        "REVOKE CREATE ON DATABASE {} FROM app",
        postgres.database()
    ));
    assert_refused(&postgres.url, ErrorKind::Refused, "--postgres-schema");
    postgres.sql_as_superuser("CREATE SCHEMA proglog AUTHORIZATION app");
    connect(&postgres.url).unwrap();
}

#[test]
fn settings_that_can_lose_commits_are_refused_by_name() {
    let postgres = Postgres::start(&[]);
    let server = serve(&postgres, "--dir shop");
    server.ok("PUT /v1/stream/a", "");
    postgres.sql("ALTER TABLE proglog.files SET UNLOGGED");
    assert_refused(&postgres.url, ErrorKind::Unsupported, "unlogged");
    postgres.sql("ALTER TABLE proglog.files SET LOGGED");

    postgres.set("fsync", "off");
    assert_refused(&postgres.url, ErrorKind::Unsupported, "fsync");
    assert_eq!(server.produce("a", "p", 0, "1"), 503);
    postgres.set("fsync", "on");
    assert_eq!(server.produce("a", "p", 0, "1"), 200);
}

#[test]
fn each_sslmode_checks_what_it_promises() {
    let (postgres, other) = (Postgres::start(&[]), Postgres::start(&[]));
    let url = |parameters: &str| format!("{}?{parameters}", postgres.url);
    assert_refused(&url("sslmode=require"), ErrorKind::Refused, "TLS");
    let (own, foreign) = (postgres.control("tls"), other.control("tls"));
    let pinned = own.replace("authority.crt", "data/server.crt");
    let renamed = "host=localhost&hostaddr=127.0.0.1";
    let renamed = format!("{renamed}&port={}&sslrootcert={own}", postgres.port());
    for parameters in [
        "",
        "sslmode=require&channel_binding=require",
        &format!("sslmode=verify-full&sslrootcert={own}"),
        &format!("sslrootcert={pinned}"),
        &format!("sslmode=verify-ca&{renamed}"),
    ] {
        assert_eq!(connect(&url(parameters)), Ok(()), "{parameters}");
    }
    for parameters in [
        "sslmode=verify-full",
        &renamed,
        &format!("sslmode=require&sslrootcert={foreign}"),
    ] {
        assert_refused(&url(parameters), ErrorKind::Refused, "certificate");
    }
    for (authority, is_trusted) in [(own, true), (foreign, false)] {
        let mut list = postgres.on_engine("list /");
        list.env("PGSSLROOTCERT", fs::read_to_string(authority).unwrap());
        let output = list.output().unwrap();
        assert_eq!(output.status.success(), is_trusted, "{output:?}");
    }
    assert_refused(&url("sslmode=disable"), ErrorKind::Refused, "no encryption");
    assert_refused(
        &url("sslmode=verify"),
        ErrorKind::InvalidArgument,
        "verify-full",
    );
}

#[test]
fn a_password_has_three_sources_and_is_never_printed() {
    let (postgres, directory) = (Postgres::shared(), tempfile::tempdir().unwrap());
    let (url, file) = (&postgres.url, directory.path().join("password"));
    let password = url.split([':', '@']).nth(2).unwrap();
    let run = |command: &mut Command| {
        let output = command.current_dir(&directory).output().unwrap();
        assert!(!format!("{output:?}").contains(password), "{output:?}");
        output.status.success()
    };
    let bare = url.replace(&format!(":{password}"), "");
    let append = || postgres.proglog(&format!("append {bare}/log?sslmode=disable"));
    fs::write(&file, format!("{password}\n")).unwrap();
    assert!(!run(append().env_remove("PGPASSWORD")));
    assert!(run(append().env("PGPASSWORD", password)));
    assert!(run(append()
        .env("PGPASSWORD", "wrong")
        .arg("--postgres-password-file")
        .arg(&file)));
    assert!(run(&mut postgres.on_engine("info log")));
    assert!(!run(postgres
        .on_engine("info log")
        .env("PGSSLMODE", "require")));
    for wrong in [
        url.replace('@', "x@"),
        url.replace('@', "/x@"),
        url.replace('@', "") + "?hostaddr=127.0.0.1",
        url.replace("postgres:", "http:"),
        format!("{url}?unknown=1"),
        format!("{bare}?password=x@{password}?hostaddr=127.0.0.1"),
        format!("{bare}&password={password}"),
    ] {
        assert!(!run(
            &mut postgres.on_engine(&format!("info log --postgres-url {wrong}"))
        ));
    }
    for verb in [
        "info",
        "info log",
        "list",
        "create",
        "verify",
        "serve",
        "serve --dir",
        "info log --postgres-url",
        "mirror copy --from",
    ] {
        assert!(!run(&mut postgres.proglog(&format!("{verb} {url}/missing"))));
    }
}

#[test]
fn a_server_and_its_live_readers_move_to_the_promoted_host() {
    let mut primary = Postgres::start(&[]);
    serve(&primary, "--dir shop").ok("PUT /v1/stream/a", "1");
    let standby = primary.standby();
    primary.url = primary
        .url
        .replace('@', &format!("@127.0.0.1:{},", standby.port()));
    let [writer, reader] = [(); 2].map(|()| serve(&primary, "--dir shop"));
    let mut events = reader.lines("/v1/stream/a?offset=-1&live=sse");
    assert!(events.any(|it| it.contains("upToDate")));
    primary.control("crash");
    standby.control("promote");
    writer.ok("POST /v1/stream/a", "\"later\"");
    assert!(events.any(|it| it.contains("later")));
    assert_eq!(reader.ok("GET /v1/stream/a", ""), "[1,\"later\"]");

    // Restart the former primary, and put it first in the URL's host list.
    primary.control("start");
    primary.url = primary
        .url
        .replace('@', &format!("@127.0.0.1:{},", primary.port()));
    assert_eq!(
        serve(&primary, "--dir shop").ok("GET /v1/stream/a", ""),
        "[1,\"later\"]"
    );
    standby.control("crash");
    assert_eq!(writer.ask("POST /v1/stream/a", &[], "2").0, 503);
}
