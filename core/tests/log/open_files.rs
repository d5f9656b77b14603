//! Files that the log, a reader or another program has open while they are replaced or removed, which Windows restricts.

use std::path::Path;

use proglog::{
    Durability, Error, Log, NewRecord, Offset, Options, Result, Retention, maintain::Compaction,
    storage::Backend, testing::FaultBackend,
};
use tempfile::tempdir;

fn options() -> Options {
    Options::new().segment_bytes_max(1000)
}

fn filled<B: Backend>(log: Log<B>) -> Result<Log<B>> {
    for n in 0..100 {
        log.append_with(
            NewRecord::new(&format!("value {n}")).key("same"),
            Durability::Written,
        )?;
    }
    log.sync()?;
    assert_eq!(count(&log), 100);
    Ok(log)
}

fn count<B: Backend>(log: &Log<B>) -> usize {
    log.scan(..).filter(Result::is_ok).count()
}

type Removal<B> = fn(&Log<B>) -> Result<()>;

/// The calls that remove record 3, and so replace or remove the first segment.
fn removals<B: Backend>() -> [Removal<B>; 5] {
    [
        |log| log.truncate_before(Offset(60)),
        |log| log.truncate_after(Offset(1)),
        |log| log.reset(),
        |log| log.redact(Offset(3)).map(drop),
        |log| match log.compact(&Compaction::new())?.left_alone.pop() {
            Some(left) => Err(Error::InvalidArgument(format!("{left:?}"))),
            None => Ok(()),
        },
    ]
}

fn names(directory: &Path) -> Vec<String> {
    proglog::storage::FsBackend::open_read_only(directory)
        .unwrap()
        .list()
        .unwrap()
}

#[test]
fn records_are_removed_beside_a_scan_and_a_reader() -> Result<()> {
    for remove in removals() {
        let directory = tempdir().unwrap();
        let log = filled(Log::open(&directory, options())?)?;
        let reader = Log::open_read_only(&directory, options())?;
        assert_eq!(count(&reader), 100);
        let mut scan = log.scan(..);
        scan.next().unwrap()?;
        remove(&log)?;
        assert!(log.read(Offset(3)).is_err());
        let offset = log.append("later")?;
        reader.refresh()?;
        assert_eq!(reader.read(offset)?.value(), b"later");
        drop((scan, reader));
        log.close()?;
        let is_needed = |it: &String| {
            [".store", ".index", ".lock"]
                .iter()
                .any(|end| it.ends_with(end))
        };
        assert!(names(directory.path()).iter().all(is_needed));
        assert!(Log::open(&directory, options())?.verify()?.is_sound());
    }
    Ok(())
}

#[test]
fn a_removed_log_leaves_no_directory() -> Result<()> {
    let root = tempdir().unwrap();
    let directory = root.path().join("log");
    filled(Log::open(&directory, options())?)?.remove()?;
    assert!(!directory.exists(), "{:?}", names(&directory));
    Ok(())
}

/// Checks that `remove` leaves record 3 and a usable log, until `release` is called.
fn fails_harmlessly<B: Backend>(
    log: &Log<B>,
    remove: Removal<B>,
    release: impl FnOnce(),
) -> Result<()> {
    let error = remove(log).unwrap_err();
    assert!(error.to_string().contains("virus scanner"), "{error}");
    assert_eq!(log.append("later")?, Offset(100));
    assert_eq!(log.read(Offset(3))?.value(), b"value 3");
    release();
    remove(log)?;
    assert!(log.read(Offset(3)).is_err() && log.verify()?.is_sound());
    Ok(())
}

#[test]
fn a_held_file_fails_a_removal_and_leaves_the_log_usable() -> Result<()> {
    for name in ["0.store", "0.index"] {
        for remove in removals() {
            let disk = FaultBackend::new().with_windows_rules();
            let log = filled(Log::open_on(disk.clone(), options())?)?;
            disk.hold(name);
            fails_harmlessly(&log, remove, || disk.heal())?;
        }
    }
    Ok(())
}

#[test]
fn a_held_copy_leaves_the_log_usable() -> Result<()> {
    let [_, cut, _, redact, _] = removals();
    for (name, remove) in [("0.store.cut", cut), ("0.store.rewritten", redact)] {
        let disk = FaultBackend::new().with_windows_rules();
        let log = filled(Log::open_on(disk.clone(), options())?)?;
        disk.hold(name);
        fails_harmlessly(&log, remove, || disk.heal())?;
    }
    Ok(())
}

#[cfg(windows)]
#[test]
fn a_virus_scanner_fails_a_removal_and_leaves_the_log_usable() -> Result<()> {
    use std::{fs::File, os::windows::fs::OpenOptionsExt};
    const SHARE_READ_AND_WRITE: u32 = 3;
    for remove in removals() {
        let directory = tempdir().unwrap();
        let log = filled(Log::open(&directory, options())?)?;
        let store = directory.path().join("0.store");
        let held = File::options()
            .read(true)
            .share_mode(SHARE_READ_AND_WRITE)
            .open(store)
            .unwrap();
        fails_harmlessly(&log, remove, || drop(held))?;
    }
    Ok(())
}

#[test]
fn a_held_file_delays_retention_and_fails_no_append() -> Result<()> {
    let disk = FaultBackend::new();
    disk.hold("0.store");
    let options = options().retention(Retention::new().bytes_max(1000));
    let log = filled(Log::open_on(disk.clone(), options)?)?;
    disk.heal();
    log.append(&[0; 990])?;
    assert!(log.lowest_offset() > Offset(0));
    Ok(())
}

#[test]
fn a_replacement_that_windows_left_unfinished_loses_nothing() -> Result<()> {
    let root = tempdir().unwrap();
    let directory = root.path().join("log");
    filled(Log::open(&directory, options())?)?.close()?;
    for name in names(&directory)
        .into_iter()
        .filter(|it| !it.ends_with(".lock"))
    {
        std::fs::rename(
            directory.join(&name),
            directory.join(format!("{name}.next")),
        )
        .unwrap();
        std::fs::write(directory.join("7.proglog.deleted"), "old").unwrap();
        std::fs::write(directory.join("7.deleted"), "the user's").unwrap();
        let reader = Log::open_read_only(&directory, options())?;
        assert_eq!(count(&reader), 100, "{name}");
        let copy = root.path().join(&name);
        reader.snapshot(&copy)?;
        assert_eq!(count(&Log::open(&copy, options())?), 100, "{name}");
        assert_eq!(count(&Log::open(&directory, options())?), 100, "{name}");
        assert!(directory.join("7.deleted").exists());
        assert!(directory.join(name).exists() && !directory.join("7.proglog.deleted").exists());
    }
    Ok(())
}
