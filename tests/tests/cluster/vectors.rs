//! Runs the shared vectors on NATS and PostgreSQL, and compares the differences with tests/vectors/README.md.

use std::collections::{BTreeMap, BTreeSet};

use proglog::Options;
use proglog_engine::{Engine, ErrorKind, Mode, Result};
use proglog_server::Home;
use proglog_tests::{
    script::Session,
    subject::{Files, Subject},
    vector::{Operation, Vector, kind_name},
};
use serde_json::json;

use crate::{
    nodes::{Nodes, SYNCED},
    postgres::Postgres,
    store::Store,
};

struct Remote(Home);

impl Subject for Remote {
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

/// Runs a vector up to the first permitted difference, and describes the outcome. Panics at any other difference.
fn run(name: &str, vector: &Vector, subject: &Remote) -> &'static str {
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

/// Returns whether one list of records is a prefix of the other, and neither is empty.
fn is_prefix(a: Option<&serde_json::Value>, b: Option<&serde_json::Value>) -> bool {
    let [a, b] = [a, b].map(|it| it?.as_array().filter(|it| !it.is_empty()));
    a.zip(b)
        .is_some_and(|(a, b)| a.starts_with(b) || b.starts_with(a))
}

#[test]
fn the_vectors_differ_only_as_documented_on_nats() {
    run_all(&Nodes::start(1, &format!("{SYNCED}\nmax_payload: 8MB")));
}

#[test]
fn the_vectors_differ_only_as_documented_on_postgres() {
    run_all(&Postgres::shared());
}

fn run_all(store: &dyn Store) {
    let mut outcomes: BTreeMap<_, BTreeSet<_>> = BTreeMap::new();
    for (name, vector) in Vector::all() {
        let outcome = run(&name, &vector, &Remote(store.home(&name)));
        outcomes.entry(outcome).or_default().insert(name);
    }
    let rows = outcomes
        .iter()
        .map(|(outcome, names)| format!("| {} | {outcome} |\n", names.len()));
    let head = format!("| vectors | `{}` |\n|---:|---|\n", store.engine());
    let table = head + &String::from_iter(rows);
    let readme = std::fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/vectors/README.md"));
    assert!(
        readme.unwrap().contains(&table),
        "the table should be\n{table}{outcomes:?}"
    );
}
