//! Tests of recovery that compares later stores with the disk while it scans an earlier one.

use std::sync::{Arc, Mutex};

use proglog::{
    Log, Offset, Options,
    storage::{Access, Backend, BackendFile, MemoryBackend},
};

use crate::hooked::Hooked;

const SEGMENTS: u8 = 5;
const VALUE_BYTES: usize = 1 << 20;

/// Returns the files of unsealed segments with one large record each.
fn never_synced() -> MemoryBackend {
    let files = MemoryBackend::new();
    let log = Log::open_on(MemoryBackend::new(), Options::new()).unwrap();
    for n in 0..SEGMENTS {
        let offset = log.append(&vec![n + 1; VALUE_BYTES][..]).unwrap();
        files.insert(
            format!("{n}.store"),
            log.read(offset).unwrap().frame().to_vec(),
        );
        files.insert(format!("{n}.index"), []);
    }
    files
}

/// Opens the log while the operations that begin with one of `failing` fail. Returns its next offset, and all operations.
/// Checks that each comparison was awaited, before its segment was scanned or changed.
fn recover(files: MemoryBackend, failing: &'static [&str]) -> (Option<Offset>, Vec<String>) {
    let seen = Arc::new(Mutex::new((Vec::new(), Vec::new())));
    let noted = Arc::clone(&seen);
    let files = Hooked::new(files, move |operation, name, bytes| {
        let (operations, running) = &mut *noted.lock().unwrap();
        operations.push(format!("{operation} {name}"));
        match operation {
            "begin comparing" => running.push(name.to_owned()),
            "compared" => running.retain(|it| it != name),
            // Recovery looks for a gap at the start of the next store.
            "open to read" | "len" | "read" if bytes < 1000 => {}
            _ => assert!(running.iter().all(|it| it != name), "{operations:?}"),
        }
        assert!(running.len() <= 2);
    });
    let files = files.failing(|operation, name| {
        let operation = format!("{operation} {name}");
        failing.iter().any(|it| operation.starts_with(it))
    });
    let next = Log::open_on(files, Options::new()).map(|log| log.next_offset());
    let (operations, running) = seen.lock().unwrap().clone();
    assert!(running.is_empty(), "{running:?}");
    (next.ok(), operations)
}

#[test]
fn only_a_store_whose_comparison_failed_is_copied() {
    let (next, operations) = recover(never_synced(), &["compared 2", "compared 4"]);
    assert_eq!(next, Some(Offset(SEGMENTS.into())));
    let first = |prefix: &str| operations.iter().position(|it| it.starts_with(prefix));
    assert!(first("begin comparing 3").unwrap() < first("write 1.index").unwrap());
    let copied = [1, 2, 3, 4].map(|n| first(&format!("rename {n}.store")).is_some());
    assert_eq!(copied, [false, true, false, true]);
}

#[test]
fn a_failed_comparison_without_a_copy_fails_the_open() {
    let (next, operations) = recover(never_synced(), &["compared 2", "create 2.store"]);
    assert_eq!(next, None);
    assert!(!operations.contains(&"write 2.index".to_owned()));
}

#[test]
fn segments_after_a_torn_one_are_removed_whatever_their_comparison_finds() {
    let files = never_synced();
    let torn = files.open("1.store", Access::Write).unwrap();
    torn.set_len(100).unwrap();
    let (next, operations) = recover(files, &["compared"]);
    assert_eq!(next, Some(Offset(1)));
    assert!(operations.contains(&"compared 3.store".to_owned()));
}

#[test]
fn large_unsealed_segments_are_recovered_in_the_file_system() {
    let (files, directory) = (never_synced(), tempfile::tempdir().unwrap());
    for name in files.list().unwrap() {
        let file = files.open(&name, Access::Read).unwrap();
        let mut bytes = vec![0; 2 * VALUE_BYTES];
        let read = file.read_at(&mut bytes, 0).unwrap();
        // Leave preallocated zeros in the stores.
        std::fs::write(directory.path().join(name), &bytes[..read + read / 2]).unwrap();
    }
    let log = Log::open(directory.path(), Options::new()).unwrap();
    assert_eq!(log.durable_offset(), Offset(SEGMENTS.into()));
    for n in 0..SEGMENTS {
        assert!(log.read(Offset(n.into())).unwrap().value() == vec![n + 1; VALUE_BYTES]);
    }
}
