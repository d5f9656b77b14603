//! The rows that compare compressed segments with plain ones, and with peers.

use super::{Check, Goal, Row, Unit, beside, row};
use crate::{
    peers::{RAFT_ENGINE_LZ4, SQLITE},
    proglog::{COMPRESSED, PROGLOG},
    subject::Kind,
    workload::{Workload, samples::Measure},
};

pub fn all() -> Vec<Row> {
    let peers = [RAFT_ENGINE_LZ4, SQLITE];
    let disk = |id, title, kind, records, text, most| {
        let goal = Goal { text, check: Check::Limit { own: COMPRESSED.name, most } };
        let workload = Workload::Sample { kind, records, measure: Measure::Disk };
        Row { once: true, ..beside(row(id, title, Unit::Times, workload, &[], &peers, vec![goal]), COMPRESSED) }
    };
    let ratio = |text, factor, other: Kind| Goal {
        text,
        check: Check::Ratio { own: COMPRESSED.name, factor, others: vec![other.name] },
    };
    let lines = |id, title, measure, peers: &[Kind], goals| {
        let workload = Workload::Sample { kind: "logs", records: 100_000, measure };
        beside(row(id, title, Unit::Records, workload, &[], peers, goals), COMPRESSED)
    };
    let twice = ratio("≥ 2 × raft-engine with lz4", 2.0, RAFT_ENGINE_LZ4);
    let undisturbed = ratio("≥ 0.9 × without compression", 0.9, PROGLOG);
    let rows = [
        disk("compressed_logs", "Disk per payload byte: log lines", "logs", 200_000, "≤ 0.14", 0.14),
        disk("compressed_edits", "Disk per payload byte: edits", "edits", 50_000, "≤ 0.17", 0.17),
        disk("compressed_dns", "Disk per payload byte: DNS events", "dns", 50_000, "≤ 0.09", 0.09),
        disk("compressed_sensor", "Disk per payload byte: sensor readings", "sensor", 300_000, "≤ 0.23", 0.23),
        disk("compressed_chat", "Disk per payload byte: chat tokens", "chat", 600_000, "≤ 0.9", 0.9),
        disk("compressed_random", "Disk per payload byte: random bytes", "random", 20_000, "≤ 1.01", 1.01),
        lines("compressed_scan", "Scan of log lines", Measure::Scan, &peers, vec![twice]),
        lines("compressed_read", "Random read of log lines", Measure::Random, &peers, vec![]),
        lines("compressed_synced", "Synced appends while compressing", Measure::Synced, &[], vec![undisturbed]),
    ];
    rows.into_iter().chain(of_engine()).collect()
}

#[cfg(not(feature = "wasm"))]
fn of_engine() -> Vec<Row> {
    Vec::new()
}

#[cfg(feature = "wasm")]
fn of_engine() -> Vec<Row> {
    use crate::engines::{WASM, WASM_COMPRESSED};
    let lines = |id, title, measure| {
        let workload = Workload::Sample { kind: "logs", records: 100_000, measure };
        super::concurrent::engine_row(id, title, workload, &[WASM, WASM_COMPRESSED], vec![])
    };
    vec![
        lines("engine_compressed_scan", "Wasm engine: scan of log lines", Measure::Scan),
        lines("engine_compressed_read", "Wasm engine: random read of log lines", Measure::Random),
        lines("engine_compressed_synced", "Wasm engine: synced appends while compressing", Measure::Synced),
    ]
}
