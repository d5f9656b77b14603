//! The database issues the lives of all streams.

use std::{collections::BTreeSet, ops::ControlFlow, thread};

use proglog::Options;
use proglog_harness::Server;
use proglog_server::Mirror;

use super::{
    Postgres,
    rewrites::{fork, two_servers},
};
use crate::store::{Store, serve, serve_directory};

/// Puts the lives days ahead of the clock, as a long burst of creations does.
const RUN_AHEAD: &str = "SELECT proglog.issue_life(proglog.check_epoch(NULL, true), proglog.life_by_clock() + 100000000)";

/// Creates a stream, and returns its life.
fn create(server: &Server, name: &str) -> u64 {
    server.ok(&format!("PUT /v1/stream/{name}"), "[1,2]");
    server.end(name).unwrap()[..12].parse().unwrap()
}

#[test]
fn no_two_streams_share_a_life_so_a_fork_refuses_its_names_old_offset() {
    let postgres = Postgres::shared().pooled();
    let [a, b] = &two_servers(&postgres);
    let lives = thread::scope(|scope| {
        let creators = [(a, "doc"), (b, "template")].map(|(server, name)| {
            scope.spawn(move || {
                Vec::from_iter((0..30).map(|n| create(server, &format!("{name}{n}"))))
            })
        });
        creators.map(|it| it.join().unwrap()).concat()
    });
    assert_eq!(BTreeSet::from_iter(lives).len(), 60);
    let ahead: u64 = postgres.sql(RUN_AHEAD).parse().unwrap();
    assert_eq!(
        [create(a, "doc"), create(b, "template")],
        [ahead + 1, ahead + 2]
    );
    let old = a.end("doc").unwrap();
    a.ok("DELETE /v1/stream/doc", "");
    assert_eq!(fork(a, "template", "doc"), 201);
    assert_eq!(a.status(&format!("GET /v1/stream/doc?offset={old}")), 409);
}

#[test]
fn a_life_exceeds_those_that_were_copied_and_leaps_over_those_that_were_lost() {
    let [source, copy] = [Postgres::shared(), Postgres::start(&[])];
    let first = serve(&source, "--dir shop");
    source.sql(RUN_AHEAD);
    let copied = create(&first, "copied");
    create(&serve(&copy, "--dir other"), "early");
    let mut mirror = Mirror::new(source.home("shop"), copy.home("shop"), Options::new());
    mirror.catch_up(&mut |_| ControlFlow::Continue(())).unwrap();
    let server = serve(&copy, "--dir shop");
    let removed = create(&server, "removed");
    assert!(removed > copied);

    server.ok("DELETE /v1/stream/removed", "");
    // Logical replication copies no sequences.
    copy.sql("ALTER SEQUENCE proglog.last_life RESTART");
    assert!(create(&server, "replicated") > removed);

    // A copy that began as a snapshot has a used, but outdated sequence.
    copy.sql("SELECT setval('proglog.last_life', 7)");
    copy.control("stop");
    copy.control("start");
    assert!(create(&server, "switched") > removed);

    // Without a leap, each restore would be followed by the same life.
    copy.control("save");
    let lives = [(); 3].map(|()| {
        copy.control("restore");
        create(&server, "lost")
    });
    assert!(BTreeSet::from(lives).len() > 1);
}

#[test]
fn a_copy_from_another_schema_continues_after_the_last_life() {
    let (postgres, copy) = (Postgres::shared(), tempfile::tempdir().unwrap());
    create(&serve(&postgres, "--dir shop --postgres-schema other"), "s");
    postgres.sql("SELECT setval('other.last_life', 800000000000)");
    let mut mirror = postgres.proglog("mirror --from shop --postgres-schema other");
    mirror.arg(copy.path());
    let output = mirror.output().unwrap();
    assert!(output.status.success(), "{output:?}");
    assert!(create(&serve_directory(copy.path()), "new") > 800_000_000_000);
}
