//! Tests `Log::redact` and `Log::apply_gaps`. They erase a record from every file, and leave other records unchanged.

use std::{
    pin::{Pin, pin},
    sync::Arc,
    task::{Context, Poll, Waker},
};

use proglog::{
    Clock, Durability, Error, Gap, GapCause, Log, NewRecord, Offset, Options, Result,
    maintain::Compaction,
    storage::MemoryBackend,
    testing::{Fault, FaultBackend},
};

use crate::hooked::{Hooked, Moment};

const SECRET: &[u8] = b"the customer's address";

fn options() -> Options {
    Options::new().segment_bytes_max(400)
}

/// Returns whether any file contains `bytes`.
fn has(files: &MemoryBackend, bytes: &[u8]) -> bool {
    use proglog::storage::Backend;
    let names = files.list().unwrap();
    let mut contents = names.iter().filter_map(|name| files.get(name));
    contents.any(|content| content.windows(bytes.len()).any(|window| window == bytes))
}

#[test]
fn no_file_has_the_record_and_all_others_stay() -> Result<()> {
    for durability in [
        Durability::Synced,
        Durability::Written,
        Durability::Buffered,
    ] {
        for secret in 0..20 {
            let files = MemoryBackend::new();
            let log = Log::open_on(files.clone(), options().durability(durability))?;
            let value = |n: u64| match n == secret {
                true => SECRET.to_vec(),
                false => format!("record {n} is public").into_bytes(),
            };
            // Mix single records and batches.
            for first in (0..20).step_by(4) {
                log.append(&value(first))?;
                log.append_batch((first + 1..first + 4).map(value).collect::<Vec<_>>().iter())?;
            }
            assert!(!log.redact(Offset(secret))?);
            assert!(!has(&files, SECRET), "{secret}");
            assert!(matches!(
                log.redact(Offset(secret)),
                Err(Error::Gap {
                    cause: GapCause::Redacted,
                    ..
                })
            ));
            assert_eq!(log.append("goes on")?, Offset(20));
            log.close()?;
            let log = Log::open_on(files, options())?;
            let report = log.verify()?;
            assert!(report.is_sound() && report.gaps().redacted == 1, "{secret}");
            for n in (0..20).filter(|&n| n != secret) {
                assert_eq!(log.read(Offset(n))?.value(), value(n));
            }
        }
    }
    Ok(())
}

#[test]
fn a_snapshot_that_shares_the_file_is_told() -> Result<()> {
    let root = tempfile::tempdir().unwrap();
    let (directory, copy) = (root.path().join("log"), root.path().join("copy"));
    let log = Log::open(&directory, options())?;
    for n in 0..40 {
        log.append(&format!("record {n}"))?;
    }
    log.snapshot(&copy)?;
    assert_eq!(
        log.redact(Offset(3))?,
        cfg!(unix),
        "only Unix shares the first segment"
    );
    assert!(!log.redact(Offset(3 + 1))?, "its new file is not");
    let copy = Log::open(copy, options())?;
    assert_eq!(copy.read(Offset(3))?.value(), b"record 3");
    assert!(!copy.redact(Offset(3))?, "nobody else has the old file now");
    Ok(())
}

#[test]
fn only_a_record_that_is_there_can_be_redacted() -> Result<()> {
    let files = MemoryBackend::new();
    let log = Log::open_on(files.clone(), options())?;
    log.append(NewRecord::new("a").key("k"))?;
    for offset in [1, u64::MAX] {
        let missing = log.redact(Offset(offset));
        assert!(matches!(missing, Err(Error::OffsetOutOfRange { .. })));
    }
    assert_eq!(log.segments().len(), 1, "nothing was changed");
    log.close()?;
    let reader = Log::open_read_only_on(files, options())?;
    assert!(matches!(reader.redact(Offset(0)), Err(Error::ReadOnly)));
    Ok(())
}

#[test]
fn a_copy_applies_the_gaps_of_its_original() -> Result<()> {
    let value = |n: u64| format!("record number {n:02}.").into_bytes();
    // Each bit of the pattern removes three offsets. The last gap reaches beyond the end.
    for pattern in (0..1 << 14).step_by(37) {
        let files = MemoryBackend::new();
        let log = Log::open_on(files.clone(), options().durability(Durability::Buffered))?;
        for first in (0..40).step_by(4) {
            log.append_batch((first..first + 4).map(value).collect::<Vec<_>>().iter())?;
        }
        log.redact(Offset(13))?;
        log.truncate_before(Offset(12))?;
        let lowest = log.lowest_offset().0;
        let goes = |n: u64| pattern >> (n / 3) & 1 == 1;
        let gaps: Vec<_> = (0..42)
            .step_by(3)
            .filter(|&n| goes(n))
            .filter_map(|n| Gap::of(Offset(n)..=Offset(n + 2), GapCause::Compacted))
            .collect();
        let expected = (lowest..40).filter(|&n| goes(n) && n != 13).count();
        assert_eq!(log.apply_gaps(&gaps)?, expected as u64, "{pattern}");
        assert_eq!(log.apply_gaps(&gaps)?, 0);
        assert_eq!(log.append("goes on")?, Offset(40));
        log.close()?;
        let log = Log::open_on(files.clone(), options())?;
        assert!(log.verify()?.is_sound());
        for n in lowest..40 {
            match log.read(Offset(n)) {
                Ok(record) => assert!(!goes(n) && record.value() == value(n)),
                Err(Error::Gap { cause, .. }) => {
                    assert!((goes(n) || n == 13) && !has(&files, &value(n)));
                    assert_eq!(cause == GapCause::Redacted, n == 13);
                }
                Err(error) => return Err(error),
            }
        }
    }
    Ok(())
}

#[test]
fn gaps_out_of_order_change_nothing() -> Result<()> {
    let log = Log::open_on(MemoryBackend::new(), options())?;
    log.append_batch(["a", "b", "c"])?;
    let gap = |first, last| Gap::of(Offset(first)..=Offset(last), GapCause::Redacted).unwrap();
    for gaps in [[gap(2, 2), gap(0, 0)], [gap(0, 1), gap(1, 2)]] {
        let refused = log.apply_gaps(&gaps);
        assert!(matches!(refused, Err(Error::InvalidArgument(_))));
    }
    assert_eq!(log.scan(..).count(), 3);
    Ok(())
}

#[test]
fn a_cut_during_a_redaction_neither_keeps_the_record_nor_erases_its_successor() -> Result<()> {
    for last in [0, 1, 2, 25] {
        let files = MemoryBackend::new();
        let log = Log::open_on(files.clone(), options())?;
        for n in 0..30 {
            log.append(if n == 1 { SECRET } else { b"public" })?;
        }
        let mut redaction = pin!(log.redact_in_steps(Offset(1)));
        assert!(step(redaction.as_mut()).is_pending());
        log.truncate_after(Offset(last))?;
        let successor = log.append("after the cut")?;
        finish(redaction)?;
        assert!(!has(&files, SECRET), "cut after {last}");
        assert_eq!(log.read(successor)?.value(), b"after the cut");
    }
    Ok(())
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

#[test]
fn a_redaction_keeps_an_identical_record_appended_after_a_cut() -> Result<()> {
    for resets in [false, true] {
        let log = Log::open_on(MemoryBackend::new(), options().clock(Clock::NONE))?;
        let fill = || (0..3).try_for_each(|_| log.append(SECRET).map(drop));
        fill()?;
        let mut redaction = pin!(log.redact_in_steps(Offset(1)));
        assert!(step(redaction.as_mut()).is_pending());
        match resets {
            true => log.reset()?,
            false => log.truncate_after(Offset(0))?,
        }
        fill()?;
        // A higher cut must not hide the first one.
        log.truncate_after(Offset(1))?;
        finish(redaction)?;
        assert_eq!(log.read(Offset(1))?.value(), SECRET);
        log.redact(Offset(1))?;
        assert!(matches!(log.read(Offset(1)), Err(Error::Gap { .. })));
    }
    Ok(())
}

#[test]
fn gaps_do_not_erase_records_appended_after_a_cut_between_two_segments() -> Result<()> {
    let moment = Moment::default();
    let hook = moment.clone();
    let files = Hooked::new(MemoryBackend::new(), move |operation, name, _| {
        if (operation, name) == ("read", "1.store") {
            hook.pass();
        }
    });
    let log = Arc::new(Log::open_on(files, options())?);
    // Each record has its own segment.
    for _ in 0..3 {
        log.append(&[1; 500])?;
    }
    // Open the second segment now, so that the hook runs outside the log's locks.
    log.read(Offset(1))?;
    let other = Arc::clone(&log);
    moment.set(0, move || {
        other.truncate_after(Offset(1)).unwrap();
        other.append("new").unwrap();
    });
    let gaps = Vec::from_iter(Gap::of(Offset(0)..=Offset(2), GapCause::Redacted));
    let applied = log.apply_gaps(&gaps);
    assert!(moment.is_over());
    assert_eq!(log.read(Offset(2))?.value(), b"new");
    assert!(matches!(applied, Err(Error::InvalidArgument(_))));
    assert_eq!(log.apply_gaps(&gaps)?, 2);
    Ok(())
}

#[test]
fn a_cut_during_a_compaction_makes_an_earlier_record_its_producers_last() -> Result<()> {
    for steps in 0.. {
        let files = MemoryBackend::new();
        let log = Log::open_on(files.clone(), options())?;
        let record = || NewRecord::new(&[1; 500]).key("k");
        log.append(record().producer("p", 0))?;
        log.append(record())?;
        log.append(record().producer("p", 1))?;
        log.append(record())?;
        // After reopening, the compaction has to search for the producers.
        log.close()?;
        let (log, settings) = (Log::open_on(files.clone(), options())?, Compaction::new());
        let mut compaction = pin!(log.compact_in_steps(&settings));
        if (0..steps).any(|_| step(compaction.as_mut()).is_ready()) {
            break;
        }
        log.truncate_after(Offset(1))?;
        log.append(record())?;
        log.append(record())?;
        finish(compaction)?;
        for log in [&log, &Log::open_read_only_on(files, options())?] {
            let last = log.producer_last("p")?.map(|it| (it.sequence, it.offset));
            assert_eq!(last, Some((0, Offset(0))), "cut after {steps} steps");
        }
    }
    Ok(())
}

#[test]
fn a_removal_that_cannot_create_a_segment_does_not_poison_the_log() -> Result<()> {
    for redacts in [true, false] {
        let disk = FaultBackend::new();
        let log = Log::open_on(disk.clone(), options())?;
        let remove = || match redacts {
            true => log.redact(Offset(0)).map(drop),
            false => log.truncate_before(log.next_offset()),
        };
        log.append(SECRET)?;
        disk.fail(disk.operations(), Fault::Full);
        assert!(matches!(remove(), Err(Error::Io { action: "open", .. })));
        disk.heal();
        log.append("later")?;
        for state in disk.power_cuts(64, 0) {
            assert_eq!(
                Log::open_on(state, options())?.scan(..).flatten().count(),
                2
            );
        }
        remove()?;
        assert!(log.read(Offset(0)).is_err());
    }
    Ok(())
}

#[test]
fn a_reset_at_the_start_of_a_redaction_leaves_one_segment() -> Result<()> {
    let (moment, files) = (Moment::default(), MemoryBackend::new());
    let hook = moment.clone();
    let hooked = Hooked::new(files.clone(), move |operation, name, _| {
        if (operation, name) == ("read", "0.store") {
            hook.pass();
        }
    });
    let log = Arc::new(Log::open_on(hooked, options())?);
    log.append(&[1; 500])?;
    log.append(&[1; 500])?;
    log.read(Offset(0))?;
    let other = Arc::clone(&log);
    moment.set(0, move || other.reset().unwrap());
    let redacted = log.redact(Offset(0));
    assert!(matches!(redacted, Err(Error::OffsetOutOfRange { .. })));
    log.append("new")?;
    log.truncate_before(Offset(0))?;
    assert!(has(&files, b"new"));
    Ok(())
}

#[test]
fn a_redaction_succeeds_if_its_segment_is_removed_just_before_the_rewrite() -> Result<()> {
    let moment = Moment::default();
    let at_opening = moment.clone();
    let files = Hooked::new(MemoryBackend::new(), move |operation, name, _| {
        if (operation, name) == ("open to read", "0.store") {
            at_opening.pass();
        }
    });
    let log = Log::open_on(files, Options::new())?;
    log.append("secret")?;
    let remover = log.clone();
    moment.set(0, move || remover.truncate_before(Offset(1)).unwrap());
    log.redact(Offset(0))?;
    assert_eq!(log.lowest_offset(), Offset(1));
    Ok(())
}
