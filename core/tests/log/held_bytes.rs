//! Bytes that a reader holds never change, and a backend without the lock never writes.
#![cfg(not(target_family = "wasm"))]

use std::{collections::BTreeMap, fs, hint::black_box, io::ErrorKind, path::Path};

use proglog::{
    Durability, Error, Log, NewRecord, Offset, Options, Segment, Store,
    storage::{Access, Backend, BackendFile, FsBackend},
};
use tempfile::tempdir;

type Outcome = Result<(), Box<dyn std::error::Error>>;

/// Changes the store from `position` on in place, as recovery and the next appends would.
fn overwrite_from(directory: &Path, position: u64) -> Outcome {
    let file = fs::File::options()
        .write(true)
        .open(directory.join("0.store"))?;
    file.set_len(position)?;
    Ok(file.set_len(1 << 20)?)
}

#[test]
fn a_read_only_backend_is_no_second_writer() -> Outcome {
    let dir = tempdir()?;
    let writer = Log::open(&dir, Options::new().durability(Durability::Written))?;
    writer.append_batch(["a", "b"])?;
    writer.sync()?;
    let files = || FsBackend::open_read_only(&dir);
    let log = Log::open_files(files()?, Options::new())?;
    let mut segment = Segment::open(&files()?, Offset(0), &Options::new())?;
    let store = Store::new(files()?.open("0.store", Access::Create)?, "0.store")?;
    let held = writer.read(writer.append("held")?)?;
    assert!(matches!(log.append("other"), Err(Error::ReadOnly)));
    assert!(matches!(
        segment.append(&NewRecord::new("other")),
        Err(Error::ReadOnly)
    ));
    assert_eq!(log.read(Offset(1))?.value(), b"b");
    assert_eq!(segment.read(Offset(1))?.value(), b"b");
    assert!(store.read(0)?.starts_with(b"\x0a\x01a"));
    log.close()?;
    segment.close()?;
    store.close()?;
    // These appends would fault if the writer's mapped file had been shortened.
    (0..20).try_for_each(|_| writer.append(&[1_u8; 1000]).map(drop))?;
    assert_eq!(black_box(held.value()), b"held");
    assert_eq!(writer.scan(..).flatten().count(), 23);
    Ok(())
}

#[test]
fn a_backend_without_the_lock_refuses_every_change() -> Outcome {
    let dir = tempdir()?;
    fs::write(dir.path().join("a"), "bytes")?;
    let released = FsBackend::open(&dir)?;
    released.release();
    for files in [FsBackend::open_read_only(&dir)?, released] {
        let content = || {
            let names = files.list().unwrap().into_iter();
            BTreeMap::from_iter(
                names.map(|name| (name.clone(), fs::read(dir.path().join(name)).ok())),
            )
        };
        let before = content();
        let file = files.open("a", Access::Write)?;
        let again = file.reopen()?;
        for refused in [
            files.open("b", Access::Create).map(drop),
            files.remove("a"),
            files.rename("a", "b"),
            files.cut("a", 1),
            file.set_len(1),
            file.write_at(b"x", 0),
            again.as_ref().unwrap_or(&file).write_at(b"x", 0),
        ] {
            assert_eq!(refused.unwrap_err().kind(), ErrorKind::PermissionDenied);
        }
        assert!(!matches!(file.map_tail(0, 100), Ok(Some(_))));
        Segment::open(&files, Offset(0), &Options::new()).unwrap_err();
        assert_eq!(content(), before);
    }
    Ok(())
}

#[test]
fn a_tail_beyond_the_address_space_is_not_mapped() -> Outcome {
    let dir = tempdir()?;
    let file = FsBackend::open(&dir)?.open("0.store", Access::Create)?;
    for (position, bytes) in [(10, usize::MAX), (0, usize::MAX), (u64::MAX, 10)] {
        assert!(file.map_tail(position, bytes)?.is_none());
    }
    assert!(file.is_empty()?);
    Ok(())
}

#[test]
fn a_standalone_store_or_segment_returns_copies() -> Outcome {
    let dir = tempdir()?;
    Log::open(&dir, Options::new())?.append("old")?;
    let files = FsBackend::open(&dir)?;
    let mut segment = Segment::open(&files, Offset(0), &Options::new())?;
    segment.append(&NewRecord::new("new"))?;
    segment.sync()?;
    let (old, new) = (segment.read(Offset(0))?, segment.read(Offset(1))?);
    let frame = Store::new(files.open("0.store", Access::Write)?, "0.store")?.read(0)?;
    overwrite_from(dir.path(), 0)?;
    assert_eq!(
        black_box([old.value(), new.value(), &frame[2..5]]),
        [b"old", b"new", b"old"]
    );
    Ok(())
}

/// If the rest of the batch cannot be written, recovery cuts off its beginning in place.
#[test]
fn a_batch_that_is_partly_buffered_is_copied() -> Outcome {
    let dir = tempdir()?;
    let log = Log::open_on(FsBackend::open(&dir)?, Options::new())?;
    let large = vec![7; 40_000];
    log.append_batch_with([&large[..], b"buffered"], Durability::Buffered)?;
    let held = log.read(Offset(0))?;
    drop(log);
    overwrite_from(dir.path(), 0)?;
    assert!(black_box(held.value()) == large);
    Ok(())
}

/// On a full disk, recovery cuts off such a batch in place if a second truncation was interrupted.
#[test]
fn the_rest_of_a_truncated_batch_is_copied() -> Outcome {
    let dir = tempdir()?;
    let log = Log::open(&dir, Options::new())?;
    log.append_batch(["a", "b"])?;
    log.append_batch(["c", "d", "e"])?;
    log.truncate_after(Offset(3))?;
    let reader = Log::open_read_only(&dir, Options::new())?;
    let held: Vec<_> = log
        .scan(..)
        .chain(reader.scan(..))
        .collect::<Result<_, _>>()?;
    let position = log.locate(Offset(2))?.position;
    drop((log, reader));
    overwrite_from(dir.path(), position)?;
    let values = Vec::from_iter(held.iter().map(|it| black_box(it.value())));
    assert_eq!(values.concat(), b"abcdabcd");
    Ok(())
}
