//! Tests that a log changes no file that it shares with a copy, as after `cp -al` or a snapshot.
#![cfg(unix)]

use std::{collections::BTreeMap, ffi::OsString, fs, io};

use proglog::{
    Durability, Log, Offset, Options, Result,
    storage::{Access, Backend, FsBackend, FsFile},
};
use tempfile::{TempDir, tempdir};

use super::small_logs::{fill, segments_of};

fn contents(directory: &TempDir) -> BTreeMap<OsString, Vec<u8>> {
    let files = fs::read_dir(directory).unwrap().map(Result::unwrap);
    files
        .map(|it| (it.file_name(), fs::read(it.path()).unwrap()))
        .collect()
}

/// Links the files whose names end in `suffix` into a new directory.
fn linked(directory: &TempDir, suffix: &str) -> TempDir {
    let copy = tempdir().unwrap();
    for name in contents(directory).keys() {
        if name.to_string_lossy().ends_with(suffix) {
            fs::hard_link(directory.path().join(name), copy.path().join(name)).unwrap();
        }
    }
    copy
}

/// Returns the files of a log that was closed or killed.
fn stopped(records: u64, durability: Durability, is_closed: bool) -> Result<TempDir> {
    let (live, stopped) = (tempdir().unwrap(), tempdir().unwrap());
    let log = Log::open(&live, segments_of(4).durability(durability))?;
    fill(&log, records)?;
    if is_closed {
        log.close()?;
    }
    for (name, bytes) in contents(&live) {
        fs::write(stopped.path().join(name), bytes).unwrap();
    }
    Ok(stopped)
}

#[test]
fn a_log_keeps_its_records_and_leaves_its_copy_unchanged() -> Result<()> {
    use Durability::{Synced, Written};
    for (records, durability, is_closed) in [
        (0, Synced, true),
        (3, Synced, true),
        (3, Synced, false),
        (3, Written, false),
    ] {
        for suffix in ["", ".store", ".index"] {
            let what = format!("{records} {durability:?} {is_closed} {suffix}");
            let directory = stopped(records, durability, is_closed)?;
            let copy = linked(&directory, suffix);
            let before = contents(&copy);
            let log = Log::open(&directory, segments_of(4))?;
            fill(&log, 6 - records)?;
            log.truncate_before(Offset(1))?;
            log.close()?;
            let log = Log::open(&directory, segments_of(4))?;
            assert_eq!(log.scan(..).flatten().count(), 6, "{what}");
            assert!(contents(&copy) == before, "{what}");
        }
    }
    Ok(())
}

#[test]
fn opening_a_copy_of_an_open_log_separates_the_two() -> Result<()> {
    for records in [0, 3] {
        let directory = stopped(3, Durability::Synced, true)?;
        let log = Log::open(&directory, Options::new().durability(Durability::Written))?;
        fill(&log, records)?;
        log.sync()?;
        let (copy, before) = (linked(&directory, ""), contents(&directory));
        let opened = Log::open(&copy, Options::new())?;
        // The original has mapped its files. If they were shorter now, its next appends would end in SIGBUS.
        assert!(contents(&directory) == before);
        let copied = contents(&copy);
        log.append_batch(["record"; 1000])?;
        log.close()?;
        assert!(contents(&copy) == copied);
        assert_eq!(opened.next_offset(), Offset(3 + records));
    }
    Ok(())
}

#[test]
fn a_shared_index_is_not_rebuilt_in_place() -> Result<()> {
    let directory = stopped(6, Durability::Synced, true)?;
    fs::write(directory.path().join("0.index"), [7; 48]).unwrap();
    let copy = linked(&directory, "");
    let before = contents(&copy);
    let log = Log::open(&directory, segments_of(4))?;
    assert_eq!(log.scan(..).flatten().count(), 6);
    assert!(log.verify()?.is_sound() && contents(&copy) == before);
    Ok(())
}

#[test]
fn a_truncation_into_a_leading_gap_after_a_snapshot_loses_no_record() -> Result<()> {
    let (directory, copy) = (tempdir().unwrap(), tempdir().unwrap());
    let log = Log::open(&directory, Options::new())?;
    log.skip_to(Offset(10_000))?;
    log.snapshot(&copy)?;
    let before = contents(&copy);
    log.truncate_after(Offset(4))?;
    let offset = log.append("synced")?;
    log.truncate_before(offset)?;
    log.close()?;
    assert_eq!(
        Log::open(&directory, Options::new())?.read(offset)?.value(),
        b"synced"
    );
    assert!(contents(&copy) == before);
    Ok(())
}

/// A directory that has space only for copies of up to this many bytes.
#[derive(Debug)]
struct NearlyFull(FsBackend, u64);

impl Backend for NearlyFull {
    type File = FsFile;

    fn name(&self) -> String {
        self.0.name()
    }

    fn list(&self) -> io::Result<Vec<String>> {
        self.0.list()
    }

    fn open(&self, name: &str, access: Access) -> io::Result<FsFile> {
        if name.ends_with(".rewritten") {
            return Err(io::ErrorKind::StorageFull.into());
        }
        self.0.open(name, access)
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.0.remove(name)
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.0.rename(from, to)
    }

    fn sync_directory(&self) -> io::Result<()> {
        self.0.sync_directory()
    }

    fn copy_for_cut(&self, name: &str, bytes: u64) -> io::Result<bool> {
        if bytes > self.1 {
            return Err(io::ErrorKind::StorageFull.into());
        }
        self.0.copy_for_cut(name, bytes)
    }
}

#[test]
fn a_cut_of_a_shared_segment_needs_space_only_for_what_stays() -> Result<()> {
    let directory = stopped(6, Durability::Synced, true)?;
    let copy = linked(&directory, "");
    let before = contents(&copy);
    // Opening copies the last segment, which is half as large as the first.
    let room = fs::metadata(copy.path().join("4.store")).unwrap().len();
    let disk = NearlyFull(FsBackend::open(&directory)?, room);
    let log = Log::open_on(disk, segments_of(4))?;
    log.truncate_after(Offset(0))?;
    assert_eq!(log.append("new")?, Offset(1));
    assert!(contents(&copy) == before);
    Ok(())
}

/// Recovering the files in place would cut off what the original appends meanwhile.
#[test]
fn a_copy_of_an_open_log_is_refused_on_a_full_disk() -> Result<()> {
    use Durability::{Synced, Written};
    for (records, durability) in [(0, Synced), (3, Synced), (3, Written)] {
        for room in [0, 40] {
            let directory = stopped(records, durability, durability == Synced)?;
            let original = Log::open(&directory, segments_of(8))?;
            original.append_with(&[7; 100], durability)?;
            let copy = linked(&directory, "");
            let before = contents(&copy);
            let opened = Log::open_on(NearlyFull(FsBackend::open(&copy)?, room), segments_of(8));
            let refusal = opened.unwrap_err().to_string();
            assert!(refusal.contains("another hard link"), "{refusal}");
            assert!(contents(&copy) == before);
            assert_eq!(original.append("new")?, Offset(records + 1));
            assert!(original.verify()?.is_sound());
        }
    }
    Ok(())
}

#[test]
fn an_unfinished_copy_of_the_outbox_is_removed() -> Result<()> {
    let directory = stopped(1, Durability::Synced, true)?;
    let leftover = directory.path().join("proglog.outbox.cut");
    fs::write(&leftover, "left").unwrap();
    Log::open(&directory, Options::new())?;
    assert!(!leftover.exists());
    Ok(())
}
