//! The rows that compare the wasm engine with native logs on one thread.

use super::{
    Row,
    concurrent::{LOG, at_least, engine_row},
};
use crate::{
    engines::WASM,
    floors::READ_PREAD_RAW,
    peers::{COMMITLOG, LMDB, RAFT_ENGINE},
    subject::Promise::{Buffered, Written},
    workload::Workload,
};

pub fn all() -> Vec<Row> {
    let append = |promise, value_bytes| Workload::Append { promise, value_bytes };
    let read = |value_bytes| Workload::ConcurrentRead { readers: 1, writer: false, value_bytes };
    let random = |id, title, value_bytes| {
        let kinds = [READ_PREAD_RAW, LOG, WASM, RAFT_ENGINE, COMMITLOG, LMDB];
        let goals = vec![
            at_least("wasm ≥ 2 × raft-engine", 2.0, &[RAFT_ENGINE.name]),
            at_least("wasm ≥ commitlog", 1.0, &[COMMITLOG.name]),
            at_least("wasm ≥ LMDB", 1.0, &[LMDB.name]),
        ];
        engine_row(id, title, read(value_bytes), &kinds, goals)
    };
    let written = |id, title, value_bytes| {
        let goals = vec![
            at_least("wasm ≥ 0.35 × Log", 0.35, &[LOG.name]),
            at_least("wasm ≥ 2 × commitlog", 2.0, &[COMMITLOG.name]),
        ];
        engine_row(id, title, append(Written, value_bytes), &[LOG, WASM, COMMITLOG], goals)
    };
    let beside_log = |id, title, workload, text, factor| {
        let goal = at_least(text, factor, &[LOG.name]);
        engine_row(id, title, workload, &[LOG, WASM], vec![goal])
    };
    vec![
        random("engine_random_1", "Wasm engine: random read, 700 B, 1 thread", 700),
        random("engine_random_3000", "Wasm engine: random read, 3,000 B, 1 thread", 3000),
        beside_log("engine_random_100", "Wasm engine: random read, 100 B, 1 thread", read(100), "wasm ≥ 0.6 × Log", 0.6),
        written("engine_written", "Wasm engine: append one by one, written, 700 B", 700),
        written("engine_written_200", "Wasm engine: append one by one, written, 200 B", 200),
        beside_log("engine_buffered", "Wasm engine: append one by one, buffered, 700 B", append(Buffered, 700), "wasm ≥ 0.65 × Log", 0.65),
        beside_log("engine_scan_log", "Wasm engine: scan, 1 KiB", Workload::Scan { verify_once: false }, "wasm ≥ 0.45 × Log", 0.45),
        beside_log("engine_reverse", "Wasm engine: reverse scan, 700 B", Workload::ReverseScan, "wasm ≥ 0.5 × Log", 0.5),
        beside_log("engine_first_since", "Wasm engine: search by time, 700 B", Workload::FirstSince, "wasm ≥ 0.7 × Log", 0.7),
    ]
}
