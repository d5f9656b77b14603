//! Runs the shared vectors on NATS, and compares the differences with the table in docs/scaling.md.

use std::collections::{BTreeMap, BTreeSet};

use proglog::Options;
use proglog_host::{Engine, ErrorKind, Home, Mode, Result};
use proglog_tests::{
    script::Session,
    subject::{Files, Subject},
    vector::{Operation, Vector, kind_name},
};
use serde_json::json;

use crate::nodes::{Nodes, SYNCED};

struct OnNats(Home);

impl Subject for OnNats {
    fn open(&self, mode: Mode, options: Options) -> Result<Box<dyn Engine>> {
        self.0.open(mode, options)
    }

    fn files(&self) -> Files {
        Files::new()
    }

    fn write(&self, _: &str, _: &[u8]) {
        unreachable!("vectors with given files are not run");
    }

    fn remove(&self, _: &str) {
        unreachable!("vectors remove no files");
    }
}

/// Runs a vector until NATS is allowed to differ, and says how it ended. Panics at any other difference.
fn run(name: &str, vector: &Vector, subject: &OnNats) -> &'static str {
    if !vector.given.is_empty() {
        return "not run: they begin with given files";
    }
    let mut session = Session::open(subject, vector.options);
    let (mut outcome, mut is_truncated) = ("the same results", false);
    let is_over_index = |records| records as u64 * 12 > vector.options.options().index_bytes_max;
    for step in &vector.script {
        let done = session.perform(&step.operation);
        let kind = done.as_ref().err().map(|error| error.kind());
        let gives = done.ok().flatten();
        is_truncated |= matches!(step.operation, Operation::TruncateBefore(_));
        outcome = match (&step.operation, kind) {
            _ if gives == step.gives && kind.map(kind_name) == step.fails.as_deref() => continue,
            (Operation::Segments | Operation::Locate(_), None)
            | (Operation::Verify, Some(ErrorKind::Unsupported)) => continue,
            (Operation::TruncateAfter(_) | Operation::Reset, Some(ErrorKind::Unsupported)) => {
                "the same until `truncate_after` or `reset`, which is `unsupported`"
            }
            (Operation::LowestOffset, None) if is_truncated => {
                "the same until `truncate_before` removes blocks, not segments"
            }
            (Operation::ReadBatch { .. }, None)
                if is_prefix(step.gives.as_ref(), gives.as_ref()) =>
            {
                outcome = "the same, but a `read_batch` ends at another record";
                continue;
            }
            (Operation::AppendBatch(batch), None) if is_over_index(batch.len()) => {
                "a batch is taken that no index would hold"
            }
            _ => panic!("{name}: {} gives {gives:?} {kind:?}", json!(step)),
        };
        break;
    }
    session.finish();
    outcome
}

/// Returns whether one list of records is a beginning of the other, and neither is empty.
fn is_prefix(a: Option<&serde_json::Value>, b: Option<&serde_json::Value>) -> bool {
    let [a, b] = [a, b].map(|it| it?.as_array().filter(|it| !it.is_empty()));
    a.zip(b)
        .is_some_and(|(a, b)| a.starts_with(b) || b.starts_with(a))
}

#[test]
fn the_vectors_differ_only_as_the_manual_says() {
    let nodes = Nodes::start(1, &format!("{SYNCED}\nmax_payload: 8MB"));
    let mut outcomes: BTreeMap<_, BTreeSet<_>> = BTreeMap::new();
    for (name, vector) in Vector::all() {
        let outcome = run(&name, &vector, &OnNats(nodes.home(&name)));
        outcomes.entry(outcome).or_default().insert(name);
    }
    let rows = outcomes
        .iter()
        .map(|(outcome, names)| format!("| {} | {outcome} |\n", names.len()));
    let table: String = rows.collect();
    let manual =
        std::fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/scaling.md"));
    assert!(
        manual.unwrap().contains(&table),
        "the table should be\n{table}{outcomes:?}"
    );
}
