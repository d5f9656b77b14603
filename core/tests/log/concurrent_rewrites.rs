//! Tests what happens to other operations while a compaction or a redaction rewrites segments.

use std::{
    cell::Cell,
    fs,
    path::Path,
    pin::{Pin, pin},
    task::{Context, Poll, Waker},
    time::Duration,
};

use proglog::{
    Gap, GapCause, Log, NewRecord, Offset, Options, Result, Retention, embed::Unfinished,
    maintain::Compaction, storage::MemoryBackend,
};
use tempfile::tempdir;

use super::hooked::{Hooked, Moment};

fn segments_of(records: u64) -> Options {
    Options::new().index_bytes_max(12 * records)
}

fn step<T>(work: Pin<&mut impl Future<Output = T>>) -> Poll<T> {
    work.poll(&mut Context::from_waker(Waker::noop()))
}

fn finish<T>(mut work: Pin<&mut impl Future<Output = T>>) -> T {
    loop {
        if let Poll::Ready(result) = step(work.as_mut()) {
            return result;
        }
    }
}

/// Takes a snapshot of a log with one segment for each `key=value`, and calls `meanwhile` after the first store was
/// copied. Returns the snapshot's records, and whether it still has that first copy.
fn snapshot_during(records: &[&str], meanwhile: fn(&Log)) -> Result<(Vec<String>, bool)> {
    let (source, copy) = (tempdir().unwrap(), tempdir().unwrap());
    let log = Log::open(&source, segments_of(1))?;
    for (key, value) in records.iter().filter_map(|it| it.split_once('=')) {
        log.append(NewRecord::new(value).key(key))?;
    }
    let unfinished = Unfinished::begin(&source, &copy)?;
    // A directory in its place keeps the first store from being linked, so that `copy_store` is called.
    let (first, copied_at) = (copy.path().join("0.store"), Cell::new(None));
    fs::create_dir(&first).unwrap();
    let modified = || fs::metadata(&first).unwrap().modified().ok();
    let copy_store = |from: &Path, to: &Path| {
        let is_first = fs::remove_dir(to).is_ok();
        fs::copy(from, to)?;
        if is_first {
            let file = fs::File::options().write(true).open(to)?;
            file.set_modified(file.metadata()?.modified()? - Duration::from_secs(60))?;
            copied_at.set(modified());
            meanwhile(&log);
        }
        Ok(())
    };
    Unfinished::copy_log_with(source.path(), unfinished.path(), &copy_store)?;
    unfinished.finish()?;
    let copy = Log::open(&copy, Options::new())?;
    assert!(copy.verify()?.is_sound());
    let records = copy.scan(..).flatten();
    let texts =
        records.map(|it| String::from_utf8([it.key().unwrap(), it.value()].join(&b'=')).unwrap());
    Ok((texts.collect(), modified() == copied_at.get()))
}

#[test]
fn a_snapshot_during_a_compaction_has_every_key() -> Result<()> {
    let (records, has_first_copy) = snapshot_during(&["a=1", "b=1", "c=1"], |log| {
        log.append(NewRecord::new("2").key("b")).unwrap();
        log.compact(&Compaction::new()).unwrap();
    })?;
    assert_eq!(records, ["a=1", "c=1", "b=2"]);
    assert!(has_first_copy, "an unchanged segment was copied again");
    Ok(())
}

#[test]
fn a_snapshot_during_a_compaction_revives_no_deleted_key() -> Result<()> {
    let (records, _) = snapshot_during(&["a=1", "a=", "b=1"], |log| {
        log.compact(&Compaction::new().tombstones_kept(Duration::ZERO))
            .unwrap();
    })?;
    assert_eq!(records, ["b=1"]);
    Ok(())
}

#[test]
fn a_compaction_forgets_no_producer_that_arrives_while_it_begins() -> Result<()> {
    let files = MemoryBackend::new();
    let log = Log::open_on(files.clone(), segments_of(2))?;
    // Each of these records takes a step.
    log.append_batch(&vec![vec![0; 256 << 10]; 2])?;
    let (record, compaction) = (
        NewRecord::new("old").key("k").producer("p", 1),
        Compaction::new(),
    );
    let mut steps = pin!(log.compact_in_steps(&compaction));
    assert!(step(steps.as_mut()).is_pending());
    let offset = log.append(record)?;
    log.append(NewRecord::new("new").key("k"))?;
    log.append("c")?;
    finish(steps)?;
    log.clone().close()?;
    assert_eq!(Log::open_on(files, segments_of(2))?.append(record)?, offset);
    Ok(())
}

#[test]
#[cfg(unix)]
fn a_redaction_reports_a_snapshot_that_was_taken_meanwhile() -> Result<()> {
    let (source, copy) = (tempdir().unwrap(), tempdir().unwrap());
    let log = Log::open(&source, Options::new())?;
    log.append("secret")?;
    let mut redaction = pin!(log.redact_in_steps(Offset(0)));
    assert!(step(redaction.as_mut()).is_pending());
    log.snapshot(&copy)?;
    assert!(finish(redaction)?);
    Ok(())
}

#[test]
fn a_redaction_notices_a_truncation_before_its_first_step() -> Result<()> {
    let log = Log::open_on(MemoryBackend::new(), Options::new())?;
    log.append_batch(["kept", "old"])?;
    let redaction = pin!(log.redact_in_steps(Offset(1)));
    log.truncate_after(Offset(0))?;
    log.append("new")?;
    finish(redaction)?;
    assert_eq!(log.read(Offset(1))?.value(), b"new");
    Ok(())
}

#[test]
fn applying_a_huge_gap_ends_after_a_truncation() -> Result<()> {
    let moment = Moment::default();
    let counted = moment.clone();
    let backend = Hooked::new(MemoryBackend::new(), move |operation, _, _| {
        if operation == "read" {
            counted.pass();
        }
    });
    let log = Log::open_on(backend.clone(), Options::new())?;
    log.append("kept")?;
    log.skip_to(Offset(2))?;
    log.append("truncated")?;
    log.skip_to(Offset(1 << 50))?;
    log.close()?;
    let log = Log::open_on(backend, Options::new())?;
    // Open the first segment now, so that the next read reaches the file without holding a lock.
    log.read(Offset(0))?;
    let other = log.clone();
    moment.set(0, move || other.truncate_after(Offset(0)).unwrap());
    let gap = Gap::of(Offset(1)..=Offset(1 << 50), GapCause::Redacted).unwrap();
    assert_eq!(log.apply_gaps(&[gap])?, 0);
    assert_eq!(log.next_offset(), Offset(1));
    Ok(())
}

#[test]
fn a_reader_finds_producers_and_plans_retention_after_a_removal() -> Result<()> {
    for redacts in [false, true] {
        let directory = tempdir().unwrap();
        let log = Log::open(&directory, segments_of(2))?;
        for sequence in 0..6 {
            log.append(NewRecord::new("record").producer("p", sequence))?;
        }
        let open = || Log::open_read_only(&directory, Options::new());
        let (finder, planner) = (open()?, open()?);
        match redacts {
            true => log.redact(Offset(4)).map(drop)?,
            false => log.truncate_before(Offset(2))?,
        }
        assert_eq!(finder.producer_last("p")?.unwrap().sequence, 5);
        for retention in [100, 1000].map(|bytes| Retention::new().bytes_max(bytes)) {
            assert_eq!(
                planner.retained_from(&retention, None)?,
                log.retained_from(&retention, None)?
            );
        }
    }
    Ok(())
}
