//! Clients of three joined servers race to perform the same operation.

use std::{iter, sync::Barrier, thread};

use proglog_harness::{Server, wait_until};
use serde_json::json;

use super::{frames, frames_of, join};
use crate::{
    nodes::{Nodes, SYNCED},
    postgres::Postgres,
    store::{Store, on_each_store},
};

const CLIENTS: usize = 6;
const ROUNDS: u64 = 12;

/// Runs `client` on `CLIENTS` threads at once, passing each its index and one of the servers.
fn race<T: Send>(servers: &[Server], client: impl Fn(usize, &Server) -> T + Sync) -> Vec<T> {
    let (start, client) = (&Barrier::new(CLIENTS), &client);
    thread::scope(|scope| {
        let run = |at| {
            scope.spawn(move || {
                start.wait();
                client(at, &servers[at % servers.len()])
            })
        };
        let clients = Vec::from_iter((0..CLIENTS).map(run));
        clients.into_iter().map(|it| it.join().unwrap()).collect()
    })
}

/// Asserts that one client has won, and returns its number.
#[track_caller]
fn winner(statuses: &[u16], won: u16, lost: u16) -> usize {
    let count = |status| statuses.iter().filter(|&&it| it == status).count();
    assert_eq!((count(won), count(lost)), (1, CLIENTS - 1), "{statuses:?}");
    statuses.iter().position(|&it| it == won).unwrap()
}

#[test]
fn races_have_one_winner_on_a_nats_cluster() {
    run_races(&Nodes::start(3, SYNCED), 3);
}

#[test]
fn races_have_one_winner_on_postgres() {
    run_races(&Postgres::shared(), 1);
}

on_each_store!(deaf: races_have_one_winner_among_servers_that_hear_nothing);

fn races_have_one_winner_among_servers_that_hear_nothing(store: &dyn Store) {
    run_races(store, 1);
}

fn run_races(store: &dyn Store, nodes: usize) {
    let servers = &join::<3>(store, "");
    appends(servers);
    metadata(servers);
    retention(servers, nodes);
    large(servers);
    lifecycle(servers);
    for name in ["s", "m", "r", "big"] {
        servers[0].ok(&format!("DELETE /v1/stream/{name}"), "");
    }
    wait_until("only the log at / is left", || store.log_count() == 1);
}

fn appends(servers: &[Server]) {
    servers[0].ok("PUT /v1/stream/s", "");
    let mut expected = Vec::new();
    for round in 0..ROUNDS {
        let end = servers[0].end("s").unwrap();
        let append = |at: usize, it: &Server| {
            it.ask("POST /v1/stream/s", &[("if-match", &end)], &at.to_string())
                .0
        };
        expected.push(winner(&race(servers, append), 204, 412) as u64);
        winner(
            &race(servers, |_, it| it.produce("s", "p", round, "100")),
            200,
            204,
        );
        race(servers, |_, it| {
            let pushed = it.exchange("POST /v1/producers/ZA/s", &[], &frames(round..round + 1));
            assert_eq!(pushed.status(), 200);
        });
        expected.extend([100, round]);
        let record =
            json!({"record": {"value": "MQ==", "producer": {"id": "cA==", "sequence": round + 1}}});
        let offsets = race(servers, |_, it| it.json("POST /", &record.to_string()));
        assert_eq!(offsets, vec![json!({"offset": round}); CLIENTS]);
    }
    assert_eq!(servers[1].json("GET /v1/stream/s", ""), json!(expected));
    // Each append must get its own offset back, whether the other appends in its commit win or lose their race.
    let append = |at: usize, it: &Server| {
        let path = format!(
            "POST /v1/stream/s?durability={}",
            ["synced", "written", "buffered"][at / 2]
        );
        let append = |round: u64| {
            let value = 1000 * (at as u64 + 1) + round;
            let answer = it.exchange(&path, &[], value.to_string().as_bytes());
            assert_eq!(answer.status(), 204, "{}", answer.body());
            let next = answer.headers()["stream-next-offset"].to_str().unwrap();
            (
                next.split('_').nth(1).unwrap().parse::<usize>().unwrap(),
                value,
            )
        };
        Vec::from_iter((0..3 * ROUNDS).map(append))
    };
    let mut appended = race(servers, append).concat();
    appended.sort_unstable();
    for (next, value) in appended {
        expected.push(value);
        assert_eq!(next, expected.len());
    }
    let close = |at: usize, it: &Server| {
        it.ask(
            "POST /v1/stream/s",
            &[("stream-closed", "true")],
            &at.to_string(),
        )
        .0
    };
    expected.push(winner(&race(servers, close), 204, 409) as u64);
    assert_eq!(
        race(servers, |_, it| it.json("GET /v1/stream/s", "")),
        vec![json!(expected); CLIENTS]
    );
}

fn metadata(servers: &[Server]) {
    servers[0].ok("PUT /v1/stream/m", "");
    for round in 1..=ROUNDS / 3 {
        servers[0].ok("POST /v1/stream/m", "1");
        race(servers, |at, it| {
            it.ok(
                &format!("PUT /v1/readers/{at}-{round}/m"),
                &json!({"offset": round}).to_string(),
            );
            let file = json!({"id": format!("f#{at:06}{round:06}"), "origin": "here"});
            it.ok(
                "POST /v1/positions/m",
                &json!({"files": [file]}).to_string(),
            );
        });
        let readers = servers[1].json("GET /v1/info/m", "")["readers"].take();
        let files =
            servers[2].json("POST /v1/positions/m", r#"{"origins":["here"]}"#)["files"].take();
        let counts = [readers, files].map(|it| it.as_array().unwrap().len() as u64);
        assert_eq!(counts, [round * CLIENTS as u64; 2]);
        let store = servers[1].summary_request("m");
        let stored = winner(
            &race(servers, |at, it| it.ask(&store, &[], &at.to_string()).0),
            200,
            412,
        );
        assert_eq!(
            race(servers, |_, it| it.json("GET /v1/summary/m", "")),
            vec![json!(stored); CLIENTS]
        );
    }
}

/// Checks that every server still recognizes a producer after retention has removed its records.
fn retention(servers: &[Server], nodes: usize) {
    servers[0].ask("PUT /v1/stream/r", &[("stream-retain-bytes", "400")], "");
    let name = |at, round| format!("{at}-{round}");
    // Retry on 503. Until a server has seen all NATS replicas follow one leader, a concurrent removal can leave it
    // unsure whether an append was stored.
    let sure = |send: &dyn Fn() -> (u16, String)| {
        let mut answers = iter::repeat_with(send).take(nodes);
        answers.find(|it| it.0 != 503).unwrap()
    };
    let produce = |server: &Server, name: String| {
        sure(&|| (server.produce("r", &name, 0, "1"), String::new())).0
    };
    let append = |server: &Server, at: usize, round: u64| {
        let producer = json!({"id": at.to_string().repeat(4), "sequence": round});
        let record = json!({"value": "MQ==", "producer": producer}).to_string();
        sure(&|| server.ask("POST /v1/records/r", &[], &record))
    };
    let answers = race(servers, |at, it| {
        Vec::from_iter((0..ROUNDS).map(|round| {
            assert!(matches!(produce(it, name(at, round)), 200 | 204));
            append(it, at, round)
        }))
    });
    let info = servers[0].json("GET /v1/info/r", "");
    assert!(info["lowest_offset"].as_u64() > Some(0), "{info}");
    assert_eq!(info["next_offset"], 2 * ROUNDS * CLIENTS as u64);
    race(servers, |at, it| {
        let other = (at + 1) % CLIENTS;
        for (round, answer) in (0..).zip(&answers[other]) {
            assert_eq!(produce(it, name(other, round)), 204);
            assert_eq!(append(it, other, round), *answer);
        }
    });
}

/// Checks that racing pushes and summaries are atomic, even if they span several NATS messages.
fn large(servers: &[Server]) {
    servers[0].ok("PUT /v1/stream/big", "");
    let text = |at: usize, bytes| format!("\"{}\"", at.to_string().repeat(bytes));
    let end = servers[0].end("big").unwrap();
    let push = |at: usize, it: &Server| {
        let frames = frames_of(0..12, |_| text(at, 100_000));
        let path = format!("POST /v1/producers/{at}{at}{at}{at}/big");
        it.exchange(&path, &[("if-match", &end)], &frames)
            .status()
            .as_u16()
    };
    winner(&race(servers, push), 200, 412);
    assert_eq!(servers[1].json("GET /v1/info/big", "")["next_offset"], 12);
    let store = servers[2].summary_request("big");
    let stored = winner(
        &race(servers, |at, it| {
            it.ask(&store, &[], &text(at, 1_200_000)).0
        }),
        200,
        412,
    );
    servers[0].ask(
        "PUT /v1/stream/heir",
        &[("stream-forked-from", "/v1/stream/big")],
        "",
    );
    for (server, name) in servers.iter().zip(["big", "heir", "heir"]) {
        assert!(server.ok(&format!("GET /v1/summary/{name}"), "") == text(stored, 1_200_000));
    }
    servers[1].ok("DELETE /v1/stream/heir", "");
}

fn lifecycle(servers: &[Server]) {
    for _ in 0..ROUNDS / 3 {
        let create = |at: usize, it: &Server| it.ask("PUT /v1/stream/l", &[], &at.to_string()).0;
        let first = json!([winner(&race(servers, create), 201, 200)]);
        assert_eq!(
            race(servers, |_, it| it.json("GET /v1/stream/l", "")),
            vec![first.clone(); CLIENTS]
        );
        let forks = race(servers, |at, it| match at {
            0 => it.status("DELETE /v1/stream/l") == 201,
            _ => {
                let source = [("stream-forked-from", "/v1/stream/l")];
                let (status, error) = it.ask(&format!("PUT /v1/stream/l{at}"), &source, "");
                assert!(matches!(status, 201 | 404 | 409), "{status} {error}");
                status == 201
            }
        });
        let status = if forks.contains(&true) { 410 } else { 404 };
        assert_eq!(
            race(servers, |_, it| it.ask("POST /v1/stream/l", &[], "1").0),
            [status; CLIENTS]
        );
        race(servers, |at, it| {
            if forks[at] {
                assert_eq!(it.json(&format!("GET /v1/stream/l{at}"), ""), first);
                it.ok(&format!("DELETE /v1/stream/l{at}"), "");
            }
        });
        // A deletion races with appends. All expect the same end of the stream, so only one can succeed.
        for deleter in 0..CLIENTS {
            servers[0].ok("PUT /v1/stream/l", "");
            let end = servers[0].end("l").unwrap();
            let statuses = race(servers, |at, it| {
                let method = if at == deleter { "DELETE" } else { "POST" };
                it.ask(
                    &format!("{method} /v1/stream/l"),
                    &[("if-match", &end)],
                    "1",
                )
                .0
            });
            winner(
                &statuses,
                204,
                if statuses[deleter] == 204 { 404 } else { 412 },
            );
        }
        servers[0].status("DELETE /v1/stream/l");
        assert_eq!(servers[1].ask("PUT /v1/stream/l", &[], "").0, 201);
        winner(
            &race(servers, |_, it| it.status("DELETE /v1/stream/l")),
            204,
            404,
        );
    }
}
