//! Clones of a log share it, and end together.

use std::{
    collections::BTreeMap,
    fs, io,
    path::Path,
    sync::{Arc, mpsc},
    thread,
};

use proglog::{
    Error, Log, NewRecord, Offset, Options, Result, maintain::Compaction, storage::MemoryBackend,
};
use tempfile::tempdir;

use crate::hooked::Hooked;

fn files_in(directory: &Path) -> BTreeMap<String, Vec<u8>> {
    let file = |entry: io::Result<fs::DirEntry>| {
        let path = entry.unwrap().path();
        (path.display().to_string(), fs::read(path).unwrap())
    };
    fs::read_dir(directory).unwrap().map(file).collect()
}

#[test]
fn the_last_clone_closes_the_log() -> Result<()> {
    let directory = tempdir().unwrap();
    let first = Log::open(&directory, Options::new())?;
    let second = first.clone();
    drop(first);
    second.append("still open")?;
    assert!(matches!(
        Log::open(&directory, Options::new()),
        Err(Error::Locked { .. })
    ));
    drop(second);
    let log = Log::open(&directory, Options::new())?;
    assert!(log.recovery_report().segments.is_empty());
    Ok(())
}

#[test]
fn a_closed_clone_reads_and_changes_no_file() -> Result<()> {
    let directory = tempdir().unwrap();
    let log = Arc::new(Log::open(
        &directory,
        Options::new().segment_bytes_max(100),
    )?);
    for _ in 0..5 {
        log.append(NewRecord::new(&[7; 40]).key("same"))?;
    }
    Log::clone(&log).close()?;
    let next_writer = Log::open(&directory, Options::new())?;
    let before = files_in(directory.path());
    let changes = [
        log.append("more").map(drop),
        futures_lite::future::block_on(log.append_async("more")).map(drop),
        log.truncate_before(Offset(3)),
        log.truncate_after(Offset(1)),
        log.reset(),
        log.skip_to(Offset(9)),
        log.redact(Offset(1)).map(drop),
        log.compact(&Compaction::new()).map(drop),
        log.reserve(1000),
        log.sync(),
        log.ship_to(&next_writer).map(drop),
        Log::clone(&log).remove(),
    ];
    for (n, change) in changes.into_iter().enumerate() {
        assert!(matches!(change, Err(Error::Closed)), "{n}: {change:?}");
    }
    assert_eq!(log.scan(..).flatten().count(), 5);
    assert!(log.verify()?.is_sound());
    Log::clone(&log).close()?;
    drop(log);
    assert!(files_in(directory.path()) == before);
    assert!(matches!(
        Log::open(&directory, Options::new()),
        Err(Error::Locked { .. })
    ));
    Ok(())
}

#[test]
fn an_append_beside_a_close_is_stored_if_and_only_if_it_succeeds() -> Result<()> {
    for _ in 0..30 {
        let directory = tempdir().unwrap();
        let log = Log::open(&directory, Options::new())?;
        let appenders = [(); 4].map(|()| {
            let log = log.clone();
            thread::spawn(move || {
                let is_stored = |_: &u64| match log.append("event") {
                    Err(Error::Closed) => false,
                    appended => log.read(appended.unwrap()).is_ok(),
                };
                (0..).take_while(is_stored).count() as u64
            })
        });
        log.subscribe(Offset(0)).nth(10);
        log.close()?;
        let acknowledged = appenders.map(|it| it.join().unwrap()).iter().sum();
        let log = Log::open(&directory, Options::new())?;
        assert_eq!(log.next_offset(), Offset(acknowledged));
    }
    Ok(())
}

#[test]
fn a_close_waits_for_a_redaction() -> Result<()> {
    let (began, has_begun) = mpsc::channel();
    let files = Hooked::new(MemoryBackend::new(), move |operation, name, _| {
        if operation == "create" && name == "0.store.rewritten" {
            began.send(()).unwrap();
            // Give a close that does not wait the time to overtake.
            thread::sleep(std::time::Duration::from_millis(50));
        }
    });
    let log = Log::open_on(files, Options::new())?;
    log.append_batch(["kept", "secret"])?;
    let other = log.clone();
    let redaction = thread::spawn(move || other.redact(Offset(1)));
    has_begun.recv().unwrap();
    log.clone().close()?;
    assert!(matches!(log.read(Offset(1)), Err(Error::Gap { .. })));
    redaction.join().unwrap().map(drop)
}

#[test]
fn an_error_converts_into_an_io_error() {
    let read = || -> io::Result<()> {
        Log::open_on(MemoryBackend::new(), Options::new())?.read(Offset(0))?;
        Ok(())
    };
    let error = read().unwrap_err();
    assert_eq!(error.kind(), io::ErrorKind::NotFound);
    assert!(matches!(
        error.downcast(),
        Ok(Error::OffsetOutOfRange { .. })
    ));
}
