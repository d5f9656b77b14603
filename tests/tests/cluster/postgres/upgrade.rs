//! Upgrades the released schemas. `postgres-N.sql.gz` is a dump of what a killed server of version N left.

use std::{fs::File, process::Command};

use proglog_harness::{Running, wait_until};

use super::Postgres;
use crate::store::{Store, serve};

const DUMPS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/cluster/released");
/// Calls what every statement of version 1 calls, and returns the error.
const OLD_CALL: &str = "
    CREATE FUNCTION pg_temp.call() RETURNS text LANGUAGE plpgsql AS $$
    BEGIN
        PERFORM proglog.look_up(proglog.check_epoch(NULL), '{shop}', '{chat}', '{0}', '{0}', '{false}', '{NULL}', '{NULL}');
        RETURN 'works';
    EXCEPTION WHEN OTHERS THEN RETURN SQLSTATE || ' ' || SQLERRM;
    END $$;
    SELECT pg_temp.call()";

fn with_version(version: u8) -> Postgres {
    let (postgres, file) = (Postgres::shared(), tempfile::NamedTempFile::new().unwrap());
    let mut unpack = Command::new("gzip");
    unpack
        .args(["-dc", &format!("{DUMPS}/postgres-{version}.sql.gz")])
        .stdout(File::create(&file).unwrap());
    assert!(unpack.status().unwrap().success());
    postgres.run(
        "psql",
        &[
            "-Xq",
            "-v",
            "ON_ERROR_STOP=1",
            "-f",
            file.path().to_str().unwrap(),
        ],
    );
    postgres
}

#[test]
fn an_upgrade_survives_a_kill_rewrites_no_table_and_stops_old_programs() {
    let postgres = with_version(1);
    let files = "SELECT relname, relfilenode FROM pg_class WHERE relnamespace = 'proglog'::regnamespace AND relkind = 'r' ORDER BY 1";
    let before = postgres.sql(files);
    postgres.sql_as_superuser(
        "CREATE FUNCTION public.pause() RETURNS event_trigger LANGUAGE plpgsql AS $$ BEGIN PERFORM pg_sleep(600); END $$;
        CREATE EVENT TRIGGER pause ON ddl_command_end WHEN TAG IN ('CREATE VIEW') EXECUTE FUNCTION public.pause()",
    );
    let upgrading = Running::start(postgres.on_engine("info shop"));
    let paused = "SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'PgSleep' AND datname = current_database()";
    wait_until("the upgrade is half done", || postgres.sql(paused) == "1");
    drop(upgrading);
    // The session would notice only after its sleep that its client is gone.
    postgres.sql(&paused.replace("count(*)", "pg_terminate_backend(pid)"));
    assert_eq!(postgres.sql(OLD_CALL), "works");
    postgres.sql_as_superuser("DROP EVENT TRIGGER pause");

    let server = serve(&postgres, "--dir shop");
    assert_eq!(
        [0, 1].map(|it| server.produce("chat", "p", it, "4")),
        [204, 200]
    );
    assert_eq!(server.ok("GET /v1/stream/chat", ""), "[1,2,3,4]");
    assert_eq!(server.ok("GET /v1/stream/fork", ""), "[1,2,3]");
    let after = postgres.sql(files);
    assert!(before.lines().all(|it| after.lines().any(|own| own == it)));
    let page = server.json("GET /v1/changes?prefix=fork", "");
    assert_eq!(
        page["changes"][0]["streamNextOffset"],
        server.end("fork").unwrap()
    );
    assert_eq!(
        postgres.sql(OLD_CALL),
        "PL002 a newer proglog has upgraded its schema; upgrade this program"
    );
}

#[test]
fn a_read_only_database_of_version_1_can_be_left() {
    let postgres = with_version(1);
    postgres.make_read_only("on");
    let output = postgres
        .on_engine("read shop/streams/chat 2")
        .output()
        .unwrap();
    assert_eq!(output.stdout.trim_ascii(), b"3", "{output:?}");
}

#[test]
fn an_upgrade_by_a_superuser_locks_no_role_out() {
    let postgres = with_version(1);
    postgres.sql("GRANT SELECT ON proglog.logs TO pg_monitor");
    let (socket, port) = (postgres.instance.directory.display(), postgres.port());
    let url = format!(
        "host={socket} port={port} user=postgres dbname={}",
        postgres.database()
    );
    super::connections::connect(&url).unwrap();
    assert_eq!(
        serve(&postgres, "--dir shop").ok("GET /v1/stream/chat", ""),
        "[1,2,3]"
    );
    assert_eq!(
        postgres.sql("SELECT has_table_privilege('pg_monitor', 'proglog.heads', 'SELECT')"),
        "t"
    );
}

#[test]
fn a_role_that_writes_through_grants_still_can_after_an_upgrade() {
    let postgres = with_version(2);
    postgres.sql("GRANT USAGE ON SCHEMA proglog TO pg_monitor; GRANT ALL ON ALL TABLES IN SCHEMA proglog TO pg_monitor");
    drop(serve(&postgres, "--dir shop"));
    postgres.sql_as_superuser(
        "SET ROLE pg_monitor; SELECT proglog.issue_life(0, 0); INSERT INTO proglog.readers VALUES (0, 0, 0);
        UPDATE proglog.readers SET step = 1; DELETE FROM proglog.readers",
    );
}

#[test]
fn version_2_keeps_its_readers_totals_and_lives_and_its_programs_stop() {
    let postgres = with_version(2);
    // A program of version 2 repeats its statement with the epoch in the error's detail.
    let old_call = format!(
        "CREATE FUNCTION pg_temp.call(epoch bigint) RETURNS text LANGUAGE plpgsql AS $$
        BEGIN
            PERFORM proglog.check_epoch(epoch, false);
            RETURN 'works';
        EXCEPTION WHEN SQLSTATE 'PL001' THEN
            GET STACKED DIAGNOSTICS epoch = PG_EXCEPTION_DETAIL;
            RETURN pg_temp.call(epoch);
        WHEN SQLSTATE 'PL002' THEN RETURN SQLERRM;
        END $$;
        SELECT pg_temp.call({})",
        postgres.sql("SELECT proglog.check_epoch(NULL, false)")
    );
    assert_eq!(postgres.sql(&old_call), "works");

    postgres.sql("UPDATE proglog.removals SET life = 800000000000");
    let server = serve(&postgres, "--dir shop");
    assert!(postgres.sql(&old_call).starts_with("a newer proglog"));
    server.ok("PUT /v1/stream/new", "");
    assert!(server.end("new").unwrap().starts_with("8000"));
    assert_eq!(server.ok("GET /v1/stream/fork", ""), "[1,2,3]");
    let long = format!("\"{:3000}\"", "");
    assert_eq!(
        [0, 1].map(|it| server.produce("chat", "p", it, &long)),
        [204, 200]
    );
    for offset in [1, 3] {
        assert_eq!(server.json("GET /v1/readers/billing/chat", "")["offset"], 2);
        server.ok(
            "PUT /v1/readers/mail/chat",
            &format!(r#"{{"offset":{offset}}}"#),
        );
        assert_eq!(
            server.json("GET /v1/readers/mail/chat", "")["offset"],
            offset
        );
    }
    postgres.check_totals();
    server.ok("DELETE /v1/stream/fork", "");
    server.ok("DELETE /v1/stream/chat", "");
    postgres.check_totals();
    assert_eq!(postgres.sql("TABLE proglog.readers"), "");
}
