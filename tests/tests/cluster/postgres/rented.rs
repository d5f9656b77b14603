//! Stand-ins for what rented databases do differently: their settings and functions, and being full.

use std::thread;

use proglog_harness::{Server, wait_until};

use super::{Postgres, losses::is_lost};
use crate::{
    mirror::mirror,
    store::{Store, serve, serve_directory},
};

impl Postgres {
    /// Fails each insert and update of these tables as a full disk would.
    pub(super) fn refuse_writes(&self, tables: &[&str]) {
        self.sql("CREATE FUNCTION refuse() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN RAISE disk_full; END $$");
        for table in tables {
            self.sql(&format!(
                "CREATE TRIGGER refuse BEFORE INSERT OR UPDATE ON proglog.{table} FOR EACH ROW EXECUTE FUNCTION refuse()"
            ));
        }
    }

    /// Sets the default for new sessions, as Supabase does with a full database.
    pub(super) fn make_read_only(&self, value: &str) {
        let database = self.database();
        self.sql(&format!(
            "BEGIN READ WRITE; ALTER DATABASE {database} SET default_transaction_read_only = {value}; COMMIT"
        ));
    }
}

fn keeps_a_stream(postgres: &Postgres) {
    let server = serve(postgres, "--dir shop");
    assert_eq!(
        server
            .ask("PUT /v1/stream/a", &[("stream-ttl", "3600")], "1")
            .0,
        201
    );
    wait_until("the epoch is stored", || {
        postgres.sql("SELECT count(epoch) FROM proglog.epoch") == "1"
    });
    postgres.control("crash");
    postgres.control("start");
    server.ok("POST /v1/stream/a", "2");
    assert_eq!(server.ok("GET /v1/stream/a", ""), "[1,2]");
}

#[test]
fn neon_may_have_fsync_off() {
    keeps_a_stream(&Postgres::start(&[
        "fsync=off",
        "neon.timeline_id=fedcba98",
    ]));
}

#[test]
fn aurora_needs_no_functions_of_the_write_ahead_log() {
    let mut postgres = Postgres::start(&[]);
    postgres.sql_as_superuser(
        "ALTER FUNCTION pg_current_wal_lsn RENAME TO hidden;
        CREATE FUNCTION pg_catalog.pg_current_wal_lsn() RETURNS pg_lsn LANGUAGE plpgsql
        AS $$ BEGIN RAISE 'wal_level must be set to logical' USING ERRCODE = '55000'; END $$",
    );
    // With two hosts, the engine asks for their timelines.
    postgres.url = (postgres.url).replace('@', &format!("@127.0.0.1:{},", postgres.port()));
    keeps_a_stream(&postgres);
}

#[test]
fn a_stricter_default_isolation_loses_no_append() {
    for postgres in [Postgres::shared(), Postgres::shared().pooled()] {
        let database = postgres.database();
        postgres.sql(&format!(
            "ALTER DATABASE {database} SET default_transaction_isolation = 'repeatable read'"
        ));
        let servers = [(); 2].map(|()| serve(&postgres, "--dir shop"));
        servers[0].ok("PUT /v1/stream/a", "");
        thread::scope(|scope| {
            for (server, batch) in servers.iter().zip(["[1]", "[2,2]"]) {
                scope.spawn(move || {
                    (0..100).for_each(|_| drop(server.ok("POST /v1/stream/a", batch)))
                });
            }
        });
        let all = servers[0].ok("GET /v1/stream/a", "");
        assert_eq!(["1", "2"].map(|it| all.matches(it).count()), [100, 200]);
    }
}

fn fill(server: &Server) {
    server.ask("PUT /v1/stream/kept", &[("stream-ttl", "3600")], "[1,2,3]");
    server.ok("PUT /v1/stream/unwanted", "1");
    server.ok("POST /v1/stream/unwanted", "2");
}

/// Checks that the streams of [`fill`] can be read, copied and deleted, but not extended.
fn can_be_left(postgres: &Postgres, server: &Server) {
    assert_eq!(server.ok("GET /v1/stream/kept", ""), "[1,2,3]");
    assert_eq!(server.ask("POST /v1/stream/kept", &[], "4").0, 507);
    assert_eq!(server.ask("PUT /v1/stream/new", &[], "").0, 507);
    assert_eq!(server.ask(&server.summary_request("kept"), &[], "1").0, 507);
    server.ok("GET /readyz", "");
    let cursor = server.end("unwanted").unwrap();
    server.ok("DELETE /v1/stream/unwanted", "");
    assert!(!is_lost(server, "unwanted", &cursor));
    assert_eq!(server.status("GET /v1/stream/unwanted"), 404);

    let directory = tempfile::tempdir().unwrap();
    let (copy, archive) = (
        directory.path().join("copy"),
        directory.path().join("archive"),
    );
    for mut command in [
        mirror(postgres, &copy, "--from", "shop"),
        postgres.on_engine(&format!("export shop/streams/kept {}", archive.display())),
    ] {
        let output = command.output().unwrap();
        assert!(output.status.success(), "{output:?}");
    }
    assert_eq!(
        serve_directory(&copy).ok("GET /v1/stream/kept", ""),
        "[1,2,3]"
    );
}

#[test]
fn a_read_only_database_can_be_read_emptied_and_left() {
    let postgres = Postgres::start(&[]);
    fill(&serve(&postgres, "--dir shop"));
    postgres.make_read_only("on");
    postgres.control("stop");
    postgres.control("start");
    let server = serve(&postgres, "--dir shop");
    // Simultaneous creations are the first writes of several connections.
    thread::scope(|scope| {
        for number in 0..8 {
            let (server, request) = (&server, format!("PUT /v1/stream/new-{number}"));
            scope.spawn(move || assert_eq!(server.ask(&request, &[], "").0, 507));
        }
    });
    can_be_left(&postgres, &server);
    server.ok("DELETE /v1/records/kept?offset=0", "");
    postgres.make_read_only("off");
    wait_until("appends work again", || {
        server.produce("kept", "p", 0, "4") == 200
    });
    assert_eq!(server.ok("GET /v1/stream/kept", ""), "[2,3,4]");
}

#[test]
fn a_database_that_can_only_delete_rows_can_be_read_emptied_and_left() {
    let postgres = Postgres::shared();
    let server = serve(&postgres, "--dir shop");
    fill(&server);
    postgres.refuse_writes(&[
        "logs",
        "blocks",
        "files",
        "streams",
        "totals",
        "removals",
        "epoch",
        "changes",
        "removed_names",
        "presence",
        "readers",
    ]);
    can_be_left(&postgres, &server);
}

#[test]
fn a_role_that_may_only_delete_can_read_empty_and_leave() {
    let postgres = Postgres::start(&[]);
    let server = serve(&postgres, "--dir shop");
    fill(&server);
    postgres.sql("REVOKE INSERT, UPDATE ON ALL TABLES IN SCHEMA proglog FROM app");
    postgres.control("stop");
    postgres.control("start");
    can_be_left(&postgres, &server);
    assert_eq!(
        serve(&postgres, "--dir shop").ok("GET /v1/stream/kept", ""),
        "[1,2,3]"
    );
}

#[test]
fn a_full_catalog_stops_neither_reads_after_a_restart_nor_expiry() {
    let postgres = Postgres::start(&[]);
    let server = serve(&postgres, "--dir shop");
    fill(&server);
    wait_until("the epoch is stored", || {
        postgres.sql("SELECT count(epoch) FROM proglog.epoch") == "1"
    });
    // These tables need new pages even for updates, because those change indexed columns.
    postgres.refuse_writes(&["streams", "removals"]);
    postgres.control("stop");
    postgres.control("start");
    assert_eq!(server.ok("GET /v1/stream/kept", ""), "[1,2,3]");
    server.ok("DELETE /v1/stream/unwanted", "");
    wait_until("the epoch is stored", || {
        postgres.sql("SELECT began_ms > 0 FROM proglog.epoch") == "t"
    });
    drop(server);
    postgres.sql("ALTER TABLE proglog.streams DISABLE TRIGGER refuse");
    postgres.age();
    postgres.sql("ALTER TABLE proglog.streams ENABLE TRIGGER refuse");
    let _server = serve(&postgres, "--dir shop");
    wait_until("the stream has expired", || postgres.log_count() == 1);
}

#[test]
fn a_stream_whose_new_life_cannot_be_stored_is_read_but_reuses_no_offset() {
    let postgres = Postgres::start(&[]);
    let servers = [(); 2].map(|()| serve(&postgres, "--dir shop"));
    servers[0].ok("PUT /v1/stream/a", "1");
    postgres.refuse_writes(&["files"]);
    postgres.control("save");
    servers[0].ok("POST /v1/stream/a", r#""lost""#);
    let stale = format!("GET /v1/stream/a?offset={}", servers[0].end("a").unwrap());
    postgres.control("restore");
    for server in &servers {
        assert_eq!(server.ok("GET /v1/stream/a", ""), "[1]");
        assert_eq!(server.ask("POST /v1/stream/a", &[], "2").0, 507);
        assert_eq!(server.status(&stale), 409);
    }
    postgres.sql("DROP TRIGGER refuse ON proglog.files");
    servers[0].ok("POST /v1/stream/a", "[2,3]");
    assert_eq!(servers[1].status(&stale), 409);
    assert_eq!(servers[1].end("a"), servers[0].end("a"));
}

#[test]
fn nothing_is_written_to_a_logical_copy_until_its_subscription_is_dropped() {
    let (blue, green) = (
        Postgres::start(&["wal_level=logical"]),
        Postgres::start(&[]),
    );
    let server = serve(&green, "--dir shop");
    fill(&server);
    blue.home("shop");
    blue.sql_as_superuser("CREATE PUBLICATION blue FOR ALL TABLES");
    let (host, port) = (blue.instance.directory.display(), blue.port());
    green.sql_as_superuser(&format!(
        "CREATE SUBSCRIPTION green CONNECTION 'host={host} port={port} user=postgres dbname=app' PUBLICATION blue
        WITH (copy_data = false, enabled = false, create_slot = false, slot_name = NONE)"
    ));
    // Wait for the transactions that began before the subscription.
    green.sql("BEGIN; LOCK proglog.logs; COMMIT");
    green.age();
    let dump = || {
        let dump = green.run("pg_dump", &["--data-only", "--schema=proglog"]);
        // Some commands for psql have a random key.
        Vec::from_iter(dump.lines().filter(|it| !it.contains("restrict "))).join("\n")
    };
    let (before, later) = (dump(), Server::start(green.on_engine("serve --dir shop")));
    for server in [&server, &later] {
        assert_eq!(server.ok("GET /v1/stream/unwanted", ""), "[1,2]");
        server.ok("GET /v1/streams?prefix=un", "");
        server.status("GET /v1/stream/kept");
        for line in [
            "POST /v1/stream/unwanted",
            "DELETE /v1/stream/unwanted",
            "PUT /v1/stream/new",
            "GET /v1/changes",
        ] {
            let (status, why) = server.ask(line, &[], if line.starts_with('P') { "3" } else { "" });
            assert!(
                status == 507 && why.contains("DROP SUBSCRIPTION"),
                "{line}: {why}"
            );
        }
    }
    assert!(later.stop().contains("logical replication"));
    assert_eq!(dump(), before);
    green.sql_as_superuser("DROP SUBSCRIPTION green");
    server.ok("POST /v1/stream/unwanted", "3");
}
