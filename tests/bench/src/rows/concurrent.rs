//! The rows that compare the wasm engine with native logs when threads share a log.

use super::{Check, Contender, Goal, Only, Row, Unit, row};
use crate::{
    engines::WASM,
    floors::READ_PREAD_RAW,
    peers::{OKAYWAL, RAFT_ENGINE},
    proglog::PROGLOG,
    subject::{Group, Kind},
    workload::Workload,
};

pub const LOG: Kind = Kind {
    name: "Log",
    group: Group::Floor,
    ..PROGLOG
};

pub fn all() -> Vec<Row> {
    let append = |threads, records| Workload::ConcurrentAppend { threads, records };
    let read = |readers, writer| Workload::ConcurrentRead { readers, writer, value_bytes: 700 };
    let logs = [LOG, WASM, OKAYWAL, RAFT_ENGINE];
    let readers = [READ_PREAD_RAW, LOG, WASM, OKAYWAL, RAFT_ENGINE];
    let near_log = || at_least("wasm ≥ 0.9 × Log", 0.9, &[LOG.name]);
    let alone = Contender {
        name: "wasm engine, 1 reader alone",
        kind: Kind {
            group: Group::Floor,
            ..WASM
        },
        workload: read(1, false),
    };
    let with_alone = |mut row: Row| {
        row.contenders.insert(0, alone);
        row
    };
    vec![
        engine_row(
            "engine_synced_12",
            "Wasm engine: append, synced, 700 B, 12 threads",
            append(12, 1),
            &logs,
            vec![
                near_log(),
                at_least("wasm ≥ both peers", 1.0, &[OKAYWAL.name, RAFT_ENGINE.name]),
            ],
        ),
        with_alone(engine_row(
            "engine_random_2",
            "Wasm engine: random read, 700 B, 2 threads",
            read(2, false),
            &readers,
            vec![at_least("wasm ≥ 1.7 × one thread", 1.7, &[alone.name])],
        )),
        with_alone(engine_row(
            "engine_random_writer",
            "Wasm engine: random read, 700 B, beside a synced writer",
            read(1, true),
            &logs,
            vec![at_least("wasm ≥ 0.75 × reads alone", 0.75, &[alone.name])],
        )),
        engine_row(
            "engine_batches_4",
            "Wasm engine: append batches of 100, synced, 700 B, 4 threads",
            append(4, 100),
            &logs,
            vec![near_log()],
        ),
        Row {
            unit: Unit::Milliseconds,
            ..engine_row(
                "engine_delivery",
                "Wasm engine: from a synced append to its subscriber, 700 B",
                Workload::Delivery,
                &[LOG, WASM],
                vec![Goal {
                    text: "wasm ÷ Log ≤ 1.25 ×",
                    check: Check::Slowdown {
                        own: WASM.name,
                        factor: 1.25,
                        other: LOG.name,
                    },
                }],
            )
        },
    ]
}

pub fn engine_row(
    id: &'static str,
    title: &'static str,
    workload: Workload,
    kinds: &[Kind],
    goals: Vec<Goal>,
) -> Row {
    let contender = |&kind: &Kind| Contender {
        name: kind.name,
        kind,
        workload,
    };
    Row {
        contenders: kinds.iter().map(contender).collect(),
        only: Only::Wasm,
        ..row(id, title, Unit::Records, workload, &[], &[], goals)
    }
}

pub fn at_least(text: &'static str, factor: f64, others: &[&'static str]) -> Goal {
    Goal {
        text,
        check: Check::Ratio {
            own: WASM.name,
            factor,
            others: others.to_vec(),
        },
    }
}
