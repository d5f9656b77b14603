//! The rows of the benchmarks, and their goals.

use crate::{
    backend::Rule,
    loads::Work,
    servers::{
        MEMORY_MIB_MAX,
        Subject::{self, Joined, Native, Nats, OnNats, OnPostgres, Peer, Postgres, Redis, Wasm},
    },
    tally::Figure,
};

/// One benchmark: a workload, and the subjects to run it against.
#[derive(Clone)]
pub struct Row {
    pub id: &'static str,
    pub clients: usize,
    pub work: Work,
    pub subjects: Vec<Subject>,
    /// The server's limit of file descriptors, if it is lower than the system's.
    pub descriptors_max: Option<u32>,
    /// Whether each client authenticates as a user, with a JWT in each request.
    pub has_jwts: bool,
    pub rule: Rule,
    /// Whether the NATS engine's block cache is enabled.
    pub has_cache: bool,
    pub lines: Vec<Line>,
}

/// A line of the report: one of a row's figures.
#[derive(Clone)]
pub struct Line {
    pub title: &'static str,
    pub figure: Figure,
    pub goal: Goal,
}

/// The goal of a row, for each engine.
#[derive(Clone, Copy)]
pub enum Goal {
    None,
    /// At least this many times as good as the baseline subject.
    Ratio(f64),
    /// At least this many times as good as the same subject in another row.
    RatioToRow(f64, &'static str),
    /// At least this many times as good as another subject in the same row.
    RatioToSubject(f64, Subject),
    AtMost(f64),
}

/// Returns the rows of `make bench-server`. The baseline is `Subject::Peer`.
#[rustfmt::skip]
pub fn of_server() -> Vec<Row> {
    use {Figure::*, Goal::{AtMost, Ratio, RatioToRow}};
    let (all, http) = (&[Wasm, Native, Peer, Redis, Nats(1)], &[Wasm, Native, Peer]);
    let append = |streams| Work::Append { streams };
    let batches = |streams, messages| Work::AppendBatches { streams, messages };
    let of_users = |id, rule, work, title, goal| Row { has_jwts: true, rule, ..row(id, 64, work, &[Wasm, Native], &[(title, Rate, goal)]) };
    let ordinary = |id, rate, title| row(id, 1, Work::Ordinary { streams: 1000, rate }, &[Wasm, Native, Peer, Redis], &[
        (title, P50Ms, Ratio(1.0)),
        ("flushes of the disk for each", Flushes, AtMost(1.2)),
        ("bytes to the disk for each of its own", DeviceBytes, Ratio(1.0)),
        ("processor time of each, µs", ProcessorUs, Ratio(1.0 / 1.5)),
    ]);
    vec![
        ordinary("quiet-20", 20.0, "median of an append, ms: 20 a second, 1,000 streams"),
        ordinary("quiet-100", 100.0, "median of an append, ms: 100 a second, 1,000 streams"),
        row("1-client", 1, append(1), all, &[("appends a second: 1 client, 1 stream", Rate, Ratio(1.2))]),
        row("1-stream", 64, append(1), all, &[("appends a second: 64 clients, 1 stream", Rate, Ratio(1.1))]),
        row("64-streams", 64, append(64), all, &[("appends a second: 64 clients, 64 streams", Rate, Ratio(1.1))]),
        row("1k-streams", 64, append(1000), all, &[("appends a second: 64 clients, 1,000 streams", Rate, Ratio(1.1))]),
        of_users("jwt", Rule::None, append(1000), "appends a second: the same, with a JWT in each request", RatioToRow(0.9, "1k-streams")),
        of_users("authors", Rule::Authors, append(1000), "appends a second: with JWTs and authors", RatioToRow(0.95, "jwt")),
        of_users("hanging", Rule::Hanging, Work::AppendBesideChecks { streams: 1000 }, "appends a second: with JWTs, while 500 checks of another stream hang", RatioToRow(0.95, "jwt")),
        of_users("backend", Rule::Checks, Work::AskBackend, "checks a second: a backend in Node.js alone, 64 clients", Goal::None),
        of_users("checked", Rule::Checks, append(1000), "appends a second: with JWTs, each checked by that backend", RatioToRow(0.5, "backend")),
        row("10k-streams", 64, append(10_000), all, &[
            ("appends a second: 64 clients, 10,000 streams", Rate, Ratio(1.1)),
            ("p99 of an append, ms: 64 clients, 10,000 streams", P99Ms, Ratio(1.0)),
        ]),
        Row {
            descriptors_max: Some(1024),
            // Leave out the peer, which needs a file descriptor for each stream.
            ..row("100k-streams", 64, Work::AppendAndRestart { streams: 100_000 }, &[Wasm, Native, Redis, Nats(1)], &[
                ("appends a second: 64 clients, 100,000 streams", Rate, RatioToRow(0.7, "1k-streams")),
                ("peak memory, MiB: 100,000 busy streams", MemoryMibMax, AtMost(512.0)),
                ("memory of an idle stream, bytes", IdleStreamBytes, AtMost(1024.0)),
                ("from a start after kill -9 to a read and an append, ms", RestartMs, AtMost(1500.0)),
            ])
        },
        // 19,000 streams keep the peer within a limit of 20,000 file descriptors.
        row("create", 8, Work::Create { streams: 19_000 }, http, &[("streams created a second: 8 clients", Rate, Ratio(2.0))]),
        row("chats", 64, Work::Chats, http, &[("chats a second: created, 30 messages, closed, expired; 64 clients", Rate, Goal::None)]),
        row("catch-up", 16, Work::CatchUp { streams: 1 }, http, &[("catching up, MiB a second: 16 readers, JSON", Rate, Ratio(1.0))]),
        row("apart", 16, Work::CatchUp { streams: 16 }, http, &[("catching up, MiB a second: each reader with its own stream", Rate, Goal::None)]),
        row("catch-up-300", 16, Work::CatchUp { streams: 300 }, http, &[("catching up, MiB a second: 16 readers, 300 streams", Rate, Goal::None)]),
        row("events", 1000, Work::Events, http, &[
            ("processor time of a delivery, µs: 1,000 readers of events", ProcessorUs, Ratio(1.0)),
            ("p99 of a delivery, ms: 1,000 readers of events", P99Ms, Ratio(1.0)),
        ]),
        row("batches-1", 1, batches(1, 100), http, &[("messages a second in batches of 100: 1 client", Rate, Goal::None)]),
        row("batches-64", 64, batches(1, 100), http, &[("messages a second in batches of 100: 64 clients", Rate, Ratio(1.1))]),
        row("batches-8-streams", 48, batches(8, 80), http, &[("messages a second in batches of 80: 48 clients, 8 streams", Rate, Goal::None)]),
        row("read-beside-writer", 1, Work::ReadBesideWriter, &[Wasm, Native], &[
            ("random reads a second with `GET /`: 1 client, beside 1 writer", Rate, Goal::None),
            ("p99 of such a read, ms", P99Ms, Goal::None),
        ]),
    ]
}

/// Returns the rows of `make bench-nats`. The baseline is the native engine.
#[rustfmt::skip]
pub fn of_nats() -> Vec<Row> {
    use Figure::*;
    let all = &[Native, OnNats(1), OnNats(3), Nats(1), Nats(3)];
    let joined = &[OnNats(1), Joined(1), Joined(3)];
    let readers = &[&all[..], &[Joined(1)]].concat();
    let uncached = |row| Row { has_cache: false, ..row };
    vec![
        row("append-1", 1, Work::AppendRecords, all, &[("appends a second: 1 client", Rate, Goal::None)]),
        row("append-64", 64, Work::AppendRecords, all, &[("appends a second: 64 clients", Rate, Goal::None)]),
        row("read-1", 1, Work::ReadRecords, readers, &[("random reads a second: 1 client", Rate, Goal::None)]),
        row("read-64", 64, Work::ReadRecords, readers, &[("random reads a second: 64 clients", Rate, Goal::None)]),
        uncached(row("read-uncached-1", 1, Work::ReadRecords, all, &[("the same without the cache: 1 client", Rate, Goal::None)])),
        uncached(row("read-uncached-64", 64, Work::ReadRecords, all, &[("the same without the cache: 64 clients", Rate, Goal::None)])),
        row("logs", 64, Work::AppendBesideLogs { logs: 1000 }, &[OnNats(1), OnNats(3)], &[
            ("a node's memory for each of 1,000 logs, KiB", NodeKib, Goal::None),
            ("time to create each, ms", CreationMs, Goal::None),
            ("appends a second beside them: 64 clients", Rate, Goal::None),
        ]),
        row("join-stream", 64, Work::AppendJoined { streams: 1 }, joined, &[
            ("appends a second: 64 clients, 1 stream, any server", Rate, Goal::None),
            ("processor time of each in the servers, µs", ServerUs, Goal::None),
            ("processor time of each in NATS, µs", NodeUs, Goal::None),
            ("appends a second: the same, through one of the servers", RateByName, Goal::None),
        ]),
        row("join-1k-streams", 64, Work::AppendJoined { streams: 1000 }, &joined[1..], &[
            ("appends a second: 64 clients, 1,000 streams, any server", Rate, Goal::None),
            ("processor time of each in the servers, µs", ServerUs, Goal::None),
            ("processor time of each in NATS, µs", NodeUs, Goal::None),
            ("appends a second: the same, one server for each stream", RateByName, Goal::None),
        ]),
        row("join-reader", 1, Work::Events, &joined[1..], &[
            ("from an append to a reader on the last server, ms: p50", P50Ms, Goal::None),
            ("from an append to a reader on the last server, ms: p99", P99Ms, Goal::None),
        ]),
    ]
}

/// Returns the rows of `make bench-postgres`. The baseline is plain SQL. A ratio of 0.5 means twice as slow.
#[rustfmt::skip]
pub fn of_postgres(many: usize) -> Vec<Row> {
    use {Figure::*, Goal::{AtMost, Ratio, RatioToRow, RatioToSubject}};
    let (one, three, half) = (OnPostgres(1), OnPostgres(3), RatioToRow(0.5, "among-1k"));
    let append = |streams| Work::AppendJoined { streams };
    let among = |id, streams, title, goal| row(id, 64, Work::Among { streams }, &[one], &[
        (title, Rate, goal),
        ("processor time of each in the server, µs", ServerUs, Goal::None),
        ("processor time of each in PostgreSQL, µs", NodeUs, Goal::None),
        ("start, ms", RestartMs, goal),
        ("first list of 100, ms", ListMs, goal),
        ("first creation, ms", CreationMs, goal),
        ("from the primary's crash until 64 clients have appended, ms", FailoverMs, goal),
        ("the server's peak memory, MiB", MemoryMibMax, AtMost(MEMORY_MIB_MAX)),
        ("tables and indexes of a stream with one message, bytes", IdleStreamBytes, Goal::None),
    ]);
    vec![
        row("1-client", 1, append(1), &[one, Postgres], &[("appends a second: 1 client, 1 stream", Rate, Goal::None)]),
        row("1-stream", 64, append(1), &[one, Postgres], &[("appends a second: 64 clients, 1 stream", Rate, Goal::None)]),
        row("1k-streams", 64, append(1000), &[one, Postgres, Joined(1)], &[
            ("appends a second: 64 clients, 1,000 streams", Rate, Ratio(1.5)),
            ("the same, compared to the nats engine", Rate, RatioToSubject(1.0, Joined(1))),
            ("processor time of each in PostgreSQL or NATS, µs", NodeUs, Goal::None),
        ]),
        row("followers", 64, Work::AppendFollowed { streams: 1000 }, &[one], &[
            ("appends a second: 64 clients, 1,000 streams, 1,000 followers of their own prefixes", Rate, Goal::None),
            ("processor time of each in PostgreSQL, µs", NodeUs, Goal::None),
        ]),
        row("3-servers", 64, append(1000), &[three], &[
            ("appends a second: 64 clients, 1,000 streams, any server", Rate, Goal::None),
            ("appends a second: the same, one server for each stream", RateByName, Goal::None),
        ]),
        row("reader", 1, Work::Events, &[three], &[("from an append to a reader on another server, ms: p99", P99Ms, AtMost(20.0))]),
        among("among-1k", 1000, "**among 1,000 streams**: appends a second", Goal::None),
        among("among-many", many, format!("**among {many} streams**: appends a second").leak(), half),
    ]
}

fn row(
    id: &'static str,
    clients: usize,
    work: Work,
    subjects: &[Subject],
    lines: &[(&'static str, Figure, Goal)],
) -> Row {
    let line = |&(title, figure, goal)| Line {
        title,
        figure,
        goal,
    };
    Row {
        id,
        clients,
        work,
        subjects: subjects.to_vec(),
        descriptors_max: None,
        has_jwts: false,
        rule: Rule::None,
        has_cache: true,
        lines: lines.iter().map(line).collect(),
    }
}
