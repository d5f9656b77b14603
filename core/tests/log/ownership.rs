//! Only the directory's current owner writes: a log changes no file once it has released the directory.

use std::{
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering::SeqCst},
    },
    thread,
    time::{Duration, Instant},
};

use proglog::{
    Durability, Log, NewRecord, Offset, Options, Result, maintain::Compaction,
    storage::MemoryBackend,
};

use crate::hooked::{Hooked, Moment};

const CHANGES: [&str; 6] = ["create", "write", "set length", "remove", "rename", "cut"];

type Call = fn(&Log<Hooked>) -> Result<()>;

const CALLS: [(&str, Call); 8] = [
    ("reserve", |log| log.reserve(1 << 20)),
    ("append", |log| log.append("late").map(drop)),
    ("sync", |log| log.sync()),
    ("skip_to", |log| log.skip_to(Offset(10_000))),
    ("truncate_before", |log| log.truncate_before(Offset(3))),
    ("truncate_after", |log| log.truncate_after(Offset(0))),
    ("redact", |log| log.redact(Offset(1)).map(drop)),
    ("compact", |log| log.compact(&Compaction::new()).map(drop)),
];

#[derive(Default)]
struct Seen {
    is_failing: AtomicBool,
    is_released: AtomicBool,
    late: Mutex<Vec<String>>,
}

/// Pauses `call` before one of its operations. Meanwhile another thread closes the log, after a failure if `fails` is
/// set. Returns the changes that came after the release, or `None` if the call has fewer operations.
fn close_during(call: Call, operation: u64, fails: bool) -> Option<Vec<String>> {
    let (moment, seen) = (Moment::default(), Arc::<Seen>::default());
    let (passing, watching, failing) = (moment.clone(), seen.clone(), seen.clone());
    let watch = move |operation, name: &str, _| {
        passing.pass();
        if watching
            .is_released
            .fetch_or(operation == "release", SeqCst)
            && CHANGES.contains(&operation)
        {
            watching
                .late
                .lock()
                .unwrap()
                .push(format!("{operation} {name}"));
        }
    };
    let mut files = Hooked::new(MemoryBackend::new(), watch).failing(move |operation, _| {
        operation == "sync directory" && failing.is_failing.load(SeqCst)
    });
    files.preallocates = true;
    let options = Options::new().index_bytes_max(12 * 3);
    let log = Log::open_on(files, options).unwrap();
    for _ in 0..4 {
        let record = NewRecord::new("v").key("k");
        log.append_with(record, Durability::Written).unwrap();
    }
    let (closing, other, waiting) = (Arc::new(Mutex::new(None)), log.clone(), seen.clone());
    let closer = closing.clone();
    moment.set(operation, move || {
        waiting.is_failing.store(fails, SeqCst);
        let closing =
            thread::spawn(move || drop((other.truncate_before(Offset(0)), other.close())));
        // The close may rightly wait for the paused call.
        let began = Instant::now();
        while !closing.is_finished() && began.elapsed() < Duration::from_millis(5) {
            thread::yield_now();
        }
        *closer.lock().unwrap() = Some(closing);
    });
    let _ = call(&log);
    let Some(closing) = closing.lock().unwrap().take() else {
        moment.set(u64::MAX, || ());
        return None;
    };
    closing.join().unwrap();
    assert!(seen.is_released.load(SeqCst));
    Some(seen.late.lock().unwrap().clone())
}

#[test]
fn no_call_changes_files_after_a_close() {
    for ((name, call), fails) in CALLS.into_iter().flat_map(|it| [(it, false), (it, true)]) {
        let outcomes = (0..).map_while(|operation| close_during(call, operation, fails));
        let outcomes = Vec::from_iter(outcomes);
        assert!(!outcomes.is_empty(), "{name} has no operation");
        for (operation, late) in outcomes.iter().enumerate() {
            assert_eq!(
                late, &[""; 0],
                "{name}, operation {operation}, failure: {fails}"
            );
        }
    }
}
