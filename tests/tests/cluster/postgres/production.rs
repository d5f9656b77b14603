//! Counts pages, statements and commits with tokens, quotas, named readers, producers, expiry and followers all in use.

use std::{
    io::{BufRead, BufReader, Write},
    net::TcpStream,
    ops::Range,
    thread,
};

use proglog_harness::Server;
use serde_json::Value;
use tempfile::TempDir;

use super::Postgres;
use crate::store::{Store, serve};

/// Selects the statements of requests for streams.
const OF_STREAMS: &str =
    r"query ~ 'proglog.(change|find|write_file|shares|issue_life)\(|INSERT INTO proglog.logs'";
/// Selects the statements of followers, apart from the poll, which runs by the clock.
const OF_PAGES: &str = "query ~ 'changed_|witness' AND query !~ 'recent_changes'";

struct Shop {
    server: Server,
    postgres: Postgres,
    bearer: String,
    _tokens: TempDir,
}

impl Shop {
    fn open() -> Self {
        let postgres = Postgres::start(&[
            "shared_preload_libraries=pg_stat_statements",
            "max_prepared_transactions=1",
            "autovacuum=off",
        ]);
        postgres.sql_as_superuser("CREATE EXTENSION pg_stat_statements");
        let tokens = tempfile::tempdir().unwrap();
        let file = tokens.path().join("tokens").display().to_string();
        let output = postgres
            .proglog(&format!("token {file} ops --admin *"))
            .output();
        let token = String::from_utf8(output.unwrap().stdout).unwrap();
        // With one connection, no session plans its statements during a count.
        let words = format!(
            "--dir shop --tokens {file} --token-bytes-max 1G --token-streams-max 9000 --postgres-timeout 1h --postgres-connections 1"
        );
        Self {
            server: serve(&postgres, &words),
            postgres,
            bearer: format!("Bearer {}", token.trim()),
            _tokens: tokens,
        }
    }

    fn send(&self, line: &str, headers: &[(&str, &str)], body: &str) -> String {
        let headers = [headers, &[("authorization", &*self.bearer)]].concat();
        let (status, answer) = self.server.ask(line, &headers, body);
        assert!(status < 300, "{line}: {answer}");
        answer
    }

    fn create(&self, name: &str) {
        self.send(
            &format!("PUT /v1/stream/{name}"),
            &[("stream-ttl", "86400")],
            "",
        );
    }

    /// Appends messages of 1 KB as a producer. If `is_read`, a named reader stores its position after each.
    fn append(&self, name: &str, sequences: Range<u32>, is_read: bool) {
        for sequence in sequences.map(|it| it.to_string()) {
            let producer = [
                ("producer-id", "p"),
                ("producer-epoch", "0"),
                ("producer-seq", &sequence),
            ];
            self.send(
                &format!("POST /v1/stream/{name}"),
                &producer,
                &format!("\"{sequence:1000}\""),
            );
            if is_read {
                self.send(
                    &format!("PUT /v1/readers/billing/{name}"),
                    &[],
                    &format!(r#"{{"offset":{sequence}}}"#),
                );
            }
        }
    }

    /// Returns the lines of a live feed, after its first page.
    fn follow(&self, prefix: &str) -> impl Iterator<Item = String> + use<> {
        let (mut socket, bearer) = (
            TcpStream::connect(self.server.address()).unwrap(),
            &self.bearer,
        );
        let request = format!(
            "GET /v1/changes?prefix={prefix}&since=now&live=sse HTTP/1.1\r\nhost: 127.0.0.1\r\nauthorization: {bearer}\r\n\r\n"
        );
        socket.write_all(request.as_bytes()).unwrap();
        let mut lines = BufReader::new(socket).lines().map_while(Result::ok);
        assert!(lines.any(|it| it.contains("upToDate")));
        lines
    }

    /// Returns a sum of `pg_stat_statements` over the selected statements of `work`.
    fn count(&self, sum: &str, selected: &str, work: impl FnOnce()) -> u64 {
        self.postgres
            .sql_as_superuser("SELECT FROM pg_stat_statements_reset()");
        work();
        self.sum(sum, selected)
    }

    /// Like [`Shop::count`], for the work since that began.
    fn sum(&self, sum: &str, selected: &str) -> u64 {
        let sql =
            format!("SELECT coalesce(sum({sum}), 0) FROM pg_stat_statements WHERE {selected}");
        self.postgres.sql_as_superuser(&sql).parse().unwrap()
    }
}

#[test]
fn an_old_snapshot_makes_no_request_dearer() {
    let shop = Shop::open();
    let follower = shop.follow("");
    thread::spawn(|| follower.count());
    let pages = |round: u32, next: u32| {
        let count = |work: &dyn Fn()| {
            shop.count("shared_blks_hit + shared_blks_read", OF_STREAMS, work) / 50
        };
        [
            count(&|| (0..50).for_each(|it| shop.create(&format!("{round}/{it}")))),
            count(&|| (0..2).for_each(|it| shop.append(&format!("{round}/{it}"), 0..25, false))),
            count(&|| shop.append("busy", next..next + 50, false)),
            count(&|| shop.append("busy", next + 50..next + 100, true)),
            count(&|| {
                (0..50).for_each(|_| drop(shop.send("GET /v1/stream/busy?offset=now", &[], "")))
            }),
        ]
    };
    shop.create("busy");
    // Let the indexes outgrow their first page, which they would do without a snapshot too.
    (0..400).for_each(|it| shop.create(&format!("idle/{it}")));
    shop.append("busy", 0..300, true);
    let before = pages(0, 300);
    // An open transaction holds back the removal of dead rows, as a snapshot does.
    shop.postgres
        .sql("BEGIN; SELECT pg_current_xact_id(); PREPARE TRANSACTION 'old'");
    for name in (0..150).map(|it| format!("other/{it}")) {
        shop.create(&name);
        shop.append(&name, 0..10, false);
        shop.send(&format!("DELETE /v1/stream/{name}"), &[], "");
    }
    shop.append("busy", 400..1400, true);
    let after = pages(1, 1400);
    println!(
        "pages of a creation, an append to a new and to a busy stream, the same with a position, and a read: {before:?}, then {after:?}"
    );
    assert!((0..5).all(|it| 2 * after[it] <= 3 * before[it]));
    shop.postgres
        .sql("SELECT FROM proglog.logs, proglog.lock(id)");
    shop.postgres.check_totals();
}

#[test]
fn an_owner_who_often_has_no_stream_pays_no_more_and_is_forgotten_later() {
    let Shop { postgres, .. } = &Shop::open();
    let cycles = |count| {
        postgres.sql(&format!(
        "DO $$ BEGIN FOR i IN 1..{count} LOOP
            PERFORM proglog.add_totals('shop', 'ann', 1, 0, 5), proglog.add_totals('shop', 'ann', -1, 0, -5); COMMIT;
        END LOOP; END $$"
    ))
    };
    let pages = || {
        let read = "SELECT FROM proglog.shares('shop', 'ann')";
        let plan = postgres.sql(&format!(
            "{read}; EXPLAIN (ANALYZE, BUFFERS, FORMAT JSON) {read}"
        ));
        serde_json::from_str::<Value>(&plan).unwrap()[0]["Plan"]["Shared Hit Blocks"]
            .as_u64()
            .unwrap()
    };
    postgres.sql("BEGIN; SELECT pg_current_xact_id(); PREPARE TRANSACTION 'old'");
    cycles(1500);
    assert!(pages() <= 10, "{}", pages());

    postgres.sql("SELECT proglog.add_totals('shop', 'bob', 2, 0, 0), proglog.add_totals('shop', 'bob', -1, 0, 0)");
    for (hours, expected) in [(20, "ann|0\nbob|1"), (5, "bob|1")] {
        postgres.sql(&format!("UPDATE proglog.totals SET shrunk_hour = shrunk_hour - {hours}; SELECT proglog.forget_owners('shop')"));
        let left = "SELECT encode(owner, 'escape'), streams FROM proglog.totals WHERE owner <> '' ORDER BY 1";
        assert_eq!(postgres.sql(left), expected);
    }
}

#[test]
fn followers_share_their_statements_and_their_witness() {
    let shop = &Shop::open();
    shop.create("team/doc");
    let _others = Vec::from_iter((0..100).map(|it| shop.follow(&format!("other/{it}"))));
    let mut followers = Vec::from_iter((0..50).map(|_| shop.follow("team/")));
    let page = |since: &str| -> Value {
        serde_json::from_str(&shop.send(
            &format!("GET /v1/changes?prefix=team/&since={since}"),
            &[],
            "",
        ))
        .unwrap()
    };
    shop.append("team/doc", 0..1, true);
    let mut polled = vec![page("now"); 50];
    let selected = format!("{OF_STREAMS} OR {OF_PAGES}");
    let counts = [1, 2, 3, 4, 5, 6, 7].map(|sequence| {
        let statements = shop.count("calls", &selected, || {
            shop.append("team/doc", sequence..sequence + 1, false);
            let end = &format!("_{:016}", sequence + 1);
            for lines in &mut followers {
                assert!(lines.any(|it| it.contains(end)));
            }
            // These come late, as devices do after their pause.
            thread::scope(|scope| {
                for last in &mut polled {
                    scope.spawn(move || {
                        *last = page(&format!(
                            "{}&live=long-poll",
                            last["cursor"].as_str().unwrap()
                        ));
                        assert!(last["changes"].to_string().contains(end));
                    });
                }
            });
        });
        (
            shop.sum("calls", r"query ~ 'proglog.(change|add_witness)\('"),
            statements,
        )
    });
    println!("commits and statements of each append with 100 followers: {counts:?}");
    // Idle cursors are renewed by the clock, which can add to a round.
    let dear = counts.iter().filter(|it| it.0 > 3 || it.1 > 30);
    assert!(dear.count() <= 2 && counts.iter().all(|it| it.0 >= 2));
}
