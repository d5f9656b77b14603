//! The index entries of long gaps are file holes: they take no disk space, but work like other entries.
#![cfg(target_os = "linux")]

use std::{
    fs::{self, File},
    os::unix::fs::{FileExt, MetadataExt},
    path::Path,
};

use proglog::{
    Durability, Error, Log, NewRecord, Offset, Options,
    maintain::Compaction,
    report::IndexState,
    storage::{FileAccess, FsBackend},
};
use tempfile::TempDir;

/// The number of offsets in the first segment.
const OFFSETS: u64 = 60_000;
/// Offsets that survive compaction. The gap before each one leaves a hole in the index, except that the third gap is
/// just too short. The second gap leaves the smallest possible hole.
const KEPT: [u64; 4] = [9_000, 10_028, 11_055, 50_000];

fn open(path: &Path, access: FileAccess) -> Log {
    let options = Options::new().index_bytes_max(OFFSETS * 12);
    let files = FsBackend::open(path).unwrap().file_access(access);
    Log::open_on(files, options).unwrap()
}

fn compacted() -> TempDir {
    let directory = tempfile::tempdir().unwrap();
    let log = open(directory.path(), FileAccess::Calls);
    for n in 0..=OFFSETS {
        let record = NewRecord::new("x").key(if KEPT.contains(&n) { "" } else { "key" });
        log.append_with(record, Durability::Buffered).unwrap();
    }
    log.compact(&Compaction::new()).unwrap();
    log.close().unwrap();
    directory
}

fn assert_reads(log: &Log, end: u64) {
    for n in 0..end {
        let next_kept = KEPT.into_iter().find(|&kept| kept >= n).unwrap_or(OFFSETS);
        match log.read(Offset(n)) {
            Ok(record) => assert_eq!((record.offset().0, n), (next_kept, next_kept)),
            Err(Error::Gap { next, .. }) => assert_eq!(next.0, next_kept),
            Err(e) => panic!("{n}: {e}"),
        }
    }
}

fn index_of(path: &Path) -> File {
    File::options()
        .write(true)
        .open(path.join("0.index"))
        .unwrap()
}

#[test]
fn an_index_stays_small_when_it_is_read_verified_and_copied() {
    for access in [FileAccess::Mapped, FileAccess::Calls] {
        let (directory, copies) = (compacted(), tempfile::tempdir().unwrap());
        let copy = copies.path().join("copy");
        open(directory.path(), access).snapshot(&copy).unwrap();
        for path in [directory.path(), &copy] {
            let found = index_of(path).metadata().unwrap();
            assert_eq!(found.len(), OFFSETS * 12);
            assert!(found.blocks() * 512 <= 64 << 10, "{found:?}");
            let before = fs::read(path.join("0.index")).unwrap();
            let log = open(path, access);
            assert_reads(&log, OFFSETS);
            assert_eq!(log.verify().unwrap().segments[0].index, IndexState::Sound);
            assert!(fs::read(path.join("0.index")).unwrap() == before);
        }
    }
}

#[test]
fn entries_after_a_hole_confirm_the_records_of_the_active_segment() {
    let directory = compacted();
    let log = open(directory.path(), FileAccess::Calls);
    log.truncate_after(Offset(50_000)).unwrap();
    let last = log.append("promised").unwrap();
    let position = log.locate(last).unwrap().position;
    log.close().unwrap();
    // Simulate a kill by padding the index with zeros. Then cut the last record off the store.
    index_of(directory.path()).set_len(OFFSETS * 12).unwrap();
    let store = File::options()
        .write(true)
        .open(directory.path().join("0.store"));
    store.unwrap().set_len(position).unwrap();
    let log = open(directory.path(), FileAccess::Calls);
    assert!(matches!(log.read(last), Err(Error::Corrupt { .. })));
    assert_eq!(log.next_offset(), last.next());
    assert_reads(&log, last.0);
}

#[test]
fn zeros_in_the_place_of_a_record_are_no_hole() {
    let directory = compacted();
    let index = index_of(directory.path());
    index.write_all_at(&[0; 120], 49_995 * 12).unwrap();
    let log = open(directory.path(), FileAccess::Mapped);
    assert_eq!(
        log.verify().unwrap().segments[0].index,
        IndexState::Disagrees
    );
    assert_reads(&log, OFFSETS);
}
