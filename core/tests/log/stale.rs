//! Tests threads that read the log's state just before a truncation, and act on the stale state afterwards.

use std::{
    collections::BTreeSet,
    fmt,
    sync::{Arc, Condvar, Mutex},
    thread,
    time::Duration,
};

use proglog::{
    Durability, Error, Log, Offset, Options,
    storage::{Access, Backend, BackendFile, MemoryBackend},
};

use super::hooked::Hooked;

/// Each segment holds ten records.
fn options() -> Options {
    Options::new().index_bytes_max(12 * 10)
}

/// Stops threads at certain file operations, until the test lets them continue. Threads are identified by their names.
#[derive(Clone, Default)]
struct Gates {
    shared: Arc<(Mutex<State>, Condvar)>,
}

#[derive(Default)]
struct State {
    /// The threads to stop, each with the operation at which it stops.
    closed: BTreeSet<(String, &'static str)>,
    /// The threads that have stopped, each with the operation at which it stopped.
    stopped: BTreeSet<(String, &'static str)>,
    /// All operations so far: the thread, the operation and the file.
    seen: Vec<(String, &'static str, String)>,
}

impl Gates {
    fn pass(&self, operation: &'static str, file: &str) {
        let thread = thread::current().name().unwrap_or_default().to_owned();
        let (state, changed) = &*self.shared;
        let mut state = state.lock().unwrap();
        state
            .seen
            .push((thread.clone(), operation, file.to_owned()));
        let gate = (thread, operation);
        while state.closed.contains(&gate) {
            state.stopped.insert(gate.clone());
            changed.notify_all();
            state = changed.wait(state).unwrap();
        }
    }

    fn close(&self, thread: &str, operation: &'static str) {
        let mut state = self.shared.0.lock().unwrap();
        state.closed.insert((thread.to_owned(), operation));
    }

    /// Releases `thread` if it is blocked at `operation`.
    fn open(&self, thread: &str, operation: &'static str) {
        let gate = (thread.to_owned(), operation);
        self.shared.0.lock().unwrap().closed.remove(&gate);
        self.shared.1.notify_all();
    }

    fn wait_for(&self, thread: &str, operation: &'static str) {
        let (state, changed) = &*self.shared;
        let gate = (thread.to_owned(), operation);
        let state = state.lock().unwrap();
        let wait = Duration::from_secs(10);
        let (_state, waited) = changed
            .wait_timeout_while(state, wait, |state| !state.stopped.contains(&gate))
            .unwrap();
        assert!(!waited.timed_out(), "{gate:?}");
    }
}

impl fmt::Debug for Gates {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Gates")
    }
}

/// Returns a directory in memory. Operations that change files, or open them, go through the gates.
fn gated(files: MemoryBackend, gates: &Gates) -> Hooked {
    let gates = gates.clone();
    Hooked::new(files, move |operation, file, _| match operation {
        "create" => gates.pass("open to write", file),
        "list" | "len" | "read" | "is removed" | "rename" | "sync directory" => {}
        _ => gates.pass(operation, file),
    })
}

fn spawn<'scope, T: Send + 'scope>(
    scope: &'scope thread::Scope<'scope, '_>,
    name: &str,
    run: impl FnOnce() -> T + Send + 'scope,
) -> thread::ScopedJoinHandle<'scope, T> {
    let builder = thread::Builder::new().name(name.to_owned());
    builder.spawn_scoped(scope, run).unwrap()
}

/// Returns the files of a closed log with `records` records.
fn closed(records: u64) -> MemoryBackend {
    let files = MemoryBackend::new();
    let log = Log::open_on(files.clone(), options()).unwrap();
    for n in 0..records {
        log.append_with(&format!("old {n}"), Durability::Written)
            .unwrap();
    }
    log.close().unwrap();
    files
}

/// A reader looks up a sealed segment. Before it opens the files, a truncation makes this segment the active one. The
/// reader must not return records that are not published yet, and must not write to the files.
#[test]
fn a_segment_that_a_truncation_made_active_is_not_opened_as_a_sealed_one() {
    let gates = Gates::default();
    let backend = gated(closed(30), &gates);
    let log = Log::open_on(backend, options()).unwrap();
    thread::scope(|scope| {
        gates.close("truncates", "remove");
        let truncates = spawn(scope, "truncates", || log.truncate_after(Offset(1)));
        gates.wait_for("truncates", "remove");
        gates.close("reads", "open to read");
        let reads = spawn(scope, "reads", || log.read(Offset(3)));
        // Give the reader time to block on the truncation.
        thread::sleep(Duration::from_millis(200));
        gates.open("truncates", "remove");
        truncates.join().unwrap().unwrap();
        assert_eq!(log.next_offset(), Offset(2));

        gates.close("appends", "sync");
        let appends = spawn(scope, "appends", || log.append_batch(["new 2", "new 3"]));
        gates.wait_for("appends", "sync");
        assert_eq!(log.next_offset(), Offset(2));
        gates.open("reads", "open to read");
        let read = reads.join().unwrap();
        let next = log.next_offset();
        gates.open("appends", "sync");
        appends.join().unwrap().unwrap();
        assert!(
            matches!(read, Err(Error::OffsetOutOfRange { .. })),
            "{read:?} was read while the next offset was {next}"
        );
    });
    let seen = &gates.shared.0.lock().unwrap().seen;
    let wrote: Vec<_> = seen
        .iter()
        .filter(|(thread, operation, _)| thread == "reads" && *operation != "open to read")
        .collect();
    assert!(wrote.is_empty(), "the reader wrote: {wrote:?}");
}

/// A reader finds a wrong index entry while the log is being truncated, and the index is rebuilt. Records that are
/// appended after that must be published.
#[test]
fn what_is_appended_is_shown_after_an_index_was_made_anew_beside_a_truncation() {
    let files = closed(9);
    // Give the fourth entry the position of the third record.
    let index = files.open("0.index", Access::Write).unwrap();
    let mut position = [0; 8];
    index.read_at(&mut position, 12 * 2 + 4).unwrap();
    index.write_at(&position, 12 * 3 + 4).unwrap();
    drop(index);
    let gates = Gates::default();
    let backend = gated(files, &gates);
    let log = Log::open_on(backend, options()).unwrap();
    thread::scope(|scope| {
        gates.close("truncates", "open to write");
        let truncates = spawn(scope, "truncates", || log.truncate_after(Offset(5)));
        gates.wait_for("truncates", "open to write");
        let reads = spawn(scope, "reads", || log.read(Offset(3)));
        // Give the reader time to block on the truncation.
        thread::sleep(Duration::from_millis(200));
        gates.open("truncates", "open to write");
        truncates.join().unwrap().unwrap();
        assert_eq!(reads.join().unwrap().unwrap().value(), b"old 3");
    });
    assert_eq!(log.append("new").unwrap(), Offset(6));
    assert_eq!(log.next_offset(), Offset(7));
    assert_eq!(log.read(Offset(6)).unwrap().value(), b"new");
}

/// An append waits for a sync while the log is truncated. When the sync is complete, the append may publish its own
/// record, but not records that the truncation has removed.
#[test]
fn an_append_that_a_truncation_overtook_shows_no_one_what_was_removed() {
    for _ in 0..50 {
        let gates = Gates::default();
        let backend = gated(closed(6), &gates);
        let log = Log::open_on(backend, options()).unwrap();
        let mut scan = log.scan(..);
        assert_eq!(scan.next().unwrap().unwrap().offset(), Offset(0));
        thread::scope(|scope| {
            gates.close("first", "sync");
            let first = spawn(scope, "first", || log.append("6"));
            gates.wait_for("first", "sync");
            let truncates = spawn(scope, "truncates", || log.truncate_after(Offset(2)));
            thread::sleep(Duration::from_millis(2));
            let second = spawn(scope, "second", || log.append("7"));
            thread::sleep(Duration::from_millis(2));
            gates.open("first", "sync");
            first.join().unwrap().unwrap();
            second.join().unwrap().unwrap();
            truncates.join().unwrap().unwrap();
        });
        if log.next_offset() > Offset(3) {
            continue;
        }
        let offsets: Vec<_> = scan.map(|record| record.unwrap().offset().0).collect();
        assert_eq!(offsets, [1, 2]);
    }
}

/// The beginning of a batch is in the file, and the rest is still in the buffer. `Log::verify` must not report the
/// batch as torn.
#[test]
fn a_batch_that_is_appended_while_others_are_verified_does_not_look_torn() {
    let gates = Gates::default();
    let backend = gated(closed(15), &gates);
    let log = Log::open_on(backend, options()).unwrap();
    thread::scope(|scope| {
        gates.close("verifies", "open to read");
        let verifies = spawn(scope, "verifies", || log.verify());
        gates.wait_for("verifies", "open to read");
        // The batch does not fit into the buffer.
        let value = vec![1; 20 << 10];
        log.append_batch_with([&value; 4], Durability::Buffered)
            .unwrap();
        gates.open("verifies", "open to read");
        let report = verifies.join().unwrap().unwrap();
        let torn = report.segments.iter().find_map(|s| s.torn_tail.as_ref());
        assert_eq!(torn, None);
    });
}
