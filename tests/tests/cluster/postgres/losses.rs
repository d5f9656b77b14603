//! Failovers and restores that lose commits under running servers, and restarts that lose none.

use proglog::{NewRecord, Options};
use proglog_engine::Mode;
use proglog_harness::{Server, wait_until};
use serde_json::{Value, json};

use super::{
    Postgres,
    rewrites::{fork, two_servers},
};
use crate::store::{Store, serve, serve_directory};

fn read_from_end(server: &Server, stream: &str) -> String {
    format!(
        "GET /v1/stream/{stream}?offset={}",
        server.end(stream).unwrap()
    )
}

/// Follows a missing stream from this cursor. Returns whether the server reports it as lost rather than deleted.
pub(crate) fn is_lost(server: &Server, stream: &str, cursor: &str) -> bool {
    let request = json!({"streams": {stream: cursor}}).to_string();
    let events = server.ok("POST /v1/follow", &request);
    let event = events.lines().find_map(|it| it.strip_prefix("data:"));
    let event: Value = serde_json::from_str(event.unwrap()).unwrap();
    cursor[..12].parse::<u64>().unwrap() > event["removedLife"].as_u64().expect(&events)
}

/// Checks how servers handle lost commits. `lose` must roll the database back to its state when `save` ran.
fn lose_commits(postgres: &Postgres, save: impl FnOnce(), lose: impl FnOnce()) {
    let [a, b] = &two_servers(postgres);
    for stream in ["s", "followed", "direct", "source", "deleted"] {
        a.ok(&format!("PUT /v1/stream/{stream}"), "");
        assert_eq!(a.produce(stream, "p", 0, "0"), 200);
    }
    let (kept, deleted) = (read_from_end(b, "s"), a.end("deleted").unwrap());
    a.ok("DELETE /v1/stream/deleted", "");
    save();

    for stream in ["s", "followed", "direct"] {
        assert_eq!(a.produce(stream, "p", 1, "1"), 200);
    }
    a.ok("POST /", r#"{"record":{"value":"b2xk"}}"#);
    a.ok("PUT /v1/stream/new", "0");
    assert_eq!(fork(b, "source", "fork"), 201);
    b.ok("DELETE /v1/stream/source", "");
    assert_eq!(b.json(&kept, ""), json!([1]));
    assert!(b.ok("GET /?offset=0", "").contains("b2xk"));
    let (lost, new) = (read_from_end(b, "s"), b.end("new").unwrap());
    let direct = read_from_end(b, "direct");
    let writer = postgres
        .home("shop/streams/direct")
        .open(Mode::Write, Options::new())
        .unwrap();
    let mut live = b.lines(&format!("{}&live=sse", &read_from_end(b, "followed")[4..]));
    b.wait_for_readers(1);
    lose();

    // Append through `a` so that the logs reuse the lost versions and offsets, while `b` still caches the lost records.
    wait_until("the database answers", || {
        a.status("HEAD /v1/stream/none") == 404
    });
    assert_eq!(a.produce("s", "p", 1, "2"), 200);
    a.ok("POST /", r#"{"record":{"value":"bmV3"}}"#);
    a.ok("POST /v1/stream/followed", r#"["other","other"]"#);
    assert!(writer.append_batch(&[NewRecord::new("2")]).is_err());
    let lines = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&lines, "2\n").unwrap();
    let appended = postgres
        .on_engine("append shop/streams/direct")
        .arg(lines.path())
        .output()
        .unwrap();
    assert!(appended.status.success(), "{appended:?}");
    writer.append_batch(&[NewRecord::new("3")]).unwrap();
    for server in [b, a] {
        assert_eq!(server.status(&direct), 409);
        assert_eq!(server.status(&lost), 409);
        assert_eq!(server.json(&kept, ""), json!([2]));
        assert!(server.ok("GET /?offset=0", "").contains("bmV3"));
        assert_eq!(server.json("GET /v1/stream/source", ""), json!([0]));
        assert!(is_lost(server, "new", &new));
        assert!(!is_lost(server, "deleted", &deleted));
    }
    assert_eq!(b.status("PUT /v1/stream/new"), 201);
    let event = live.find(|it| it.contains(r#""other""#) || it.contains("error"));
    assert!(
        event.as_ref().is_none_or(|it| it.contains("error")),
        "{event:?}"
    );
}

#[test]
fn no_reader_gets_other_messages_after_a_standby_is_promoted_while_behind() {
    let mut primary = Postgres::start(&[]);
    let standby = primary.standby();
    let (address, database) = primary.url.rsplit_once('/').unwrap();
    primary.url = format!("{address},127.0.0.1:{}/{database}", standby.port());
    let save = || {
        let end = primary.sql("SELECT pg_current_wal_flush_lsn()");
        let has_all = format!("SELECT pg_last_wal_replay_lsn() >= '{end}'");
        wait_until("the standby has caught up", || standby.sql(&has_all) == "t");
        standby.control("stop");
    };
    lose_commits(&primary, save, || {
        primary.control("crash");
        standby.control("start");
        standby.control("promote");
    });
}

#[test]
fn a_server_leaves_a_former_primary_that_still_accepts_writes() {
    let mut primary = Postgres::start(&[]);
    serve(&primary, "--dir shop").ok("PUT /v1/stream/s", "0");
    let standby = primary.standby();
    primary.url = primary
        .url
        .replace('@', &format!("@127.0.0.1:{},", standby.port()));
    let server = serve(&primary, "--dir shop");
    // Stop replication, so that the next append never reaches the standby.
    standby.sql_as_superuser("ALTER SYSTEM SET primary_conninfo = ''");
    standby.control("stop");
    standby.control("start");
    server.ok("POST /v1/stream/s", "1");
    let lost = read_from_end(&server, "s");
    standby.control("promote");
    wait_until("the server has moved", || server.status(&lost) == 409);
    server.ok("POST /v1/stream/s", "2");
    assert_eq!(
        serve(&standby, "--dir shop").ok("GET /v1/stream/s", ""),
        "[0,2]"
    );
}

#[test]
fn no_reader_gets_other_messages_after_a_dump_is_restored() {
    let (postgres, dump) = (Postgres::shared(), tempfile::NamedTempFile::new().unwrap());
    let dump = dump.path().to_str().unwrap();
    lose_commits(
        &postgres,
        || drop(postgres.run("pg_dump", &["-Fc", "-f", dump])),
        || drop(postgres.run("pg_restore", &["--clean", "--single-transaction", dump])),
    );
}

#[test]
fn no_reader_gets_other_messages_after_a_disk_is_restored() {
    let postgres = Postgres::start(&[]);
    lose_commits(
        &postgres,
        || drop(postgres.control("save")),
        || drop(postgres.control("restore")),
    );
}

#[test]
fn a_restart_and_a_full_vacuum_cost_readers_nothing() {
    let postgres = Postgres::start(&[]);
    let [a, b] = &two_servers(&postgres);
    a.ok("PUT /v1/stream/s", "0");
    let (read, summary) = (read_from_end(b, "s"), b.summary_request("s"));
    let mut live = b.lines(&format!("{}&live=sse", &read[4..]));
    b.wait_for_readers(1);
    postgres.sql("VACUUM FULL proglog.logs, proglog.blocks, proglog.files");
    assert_eq!(a.produce("s", "p", 0, r#""vacuumed""#), 200);
    assert!(live.any(|it| it.contains("vacuumed")));
    let end = b.end("s");
    postgres.control("crash");
    postgres.control("start");
    wait_until("the database answers", || {
        a.status("HEAD /v1/stream/s") == 200
    });
    assert_eq!(a.end("s"), end);
    assert_eq!(a.produce("s", "p", 0, r#""vacuumed""#), 204);
    assert_eq!(a.produce("s", "p", 1, r#""restarted""#), 200);
    assert_eq!(b.json(&read, ""), json!(["vacuumed", "restarted"]));
    assert!(live.any(|it| it.contains("restarted")));
    b.ok(&summary, "0");
}

#[test]
fn a_stream_that_was_deleted_before_a_move_is_not_lost() {
    let (postgres, directory) = (Postgres::shared(), tempfile::tempdir().unwrap());
    let single = serve_directory(directory.path());
    single.ok("PUT /v1/stream/s", "0");
    let cursor = single.end("s").unwrap();
    single.ok("DELETE /v1/stream/s", "");
    drop(single);
    let mirrored = postgres
        .proglog("mirror --to shop")
        .arg(directory.path())
        .output()
        .unwrap();
    assert!(mirrored.status.success(), "{mirrored:?}");
    assert!(!is_lost(&serve(&postgres, "--dir shop"), "s", &cursor));
}

#[test]
fn a_removal_is_reported_by_the_latest_expiry_setting() {
    let postgres = Postgres::shared();
    let server = serve(&postgres, "--dir shop");
    let is_called_deleted = |name: &str| {
        let request = json!({"streams": {name: "-1"}}).to_string();
        server
            .ok("POST /v1/follow", &request)
            .contains(r#""removal":"deleted""#)
    };
    server.ok("PUT /v1/stream/brief", "1");
    server.ok("PATCH /v1/settings/brief", r#"{"ttl_seconds":9000}"#);
    assert_eq!(postgres.sql("SELECT expires FROM proglog.streams"), "t");

    let ttl = [("stream-ttl", "9000")];
    assert_eq!(server.ask("PUT /v1/stream/kept", &ttl, "1").0, 201);
    server.ok("PATCH /v1/settings/kept", r#"{"ttl_seconds":null}"#);
    server.ok("DELETE /v1/stream/kept", "");
    assert!(is_called_deleted("kept"));
}
