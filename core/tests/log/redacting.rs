//! Tests `Log::redact` and `Log::apply_gaps`. They erase a record from every file, and leave other records unchanged.

use std::{
    pin::pin,
    task::{Context, Poll, Waker},
};

use proglog::{
    Durability, Error, Gap, GapCause, Log, MemoryBackend, NewRecord, Offset, Options, Result,
};

const SECRET: &[u8] = b"the customer's address";

fn options() -> Options {
    Options::new().segment_bytes_max(400)
}

/// Returns whether any file contains `bytes`.
fn has(files: &MemoryBackend, bytes: &[u8]) -> bool {
    use proglog::Backend;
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
    assert!(log.redact(Offset(3))?, "the first segment is shared");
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
        let mut step = || (redaction.as_mut()).poll(&mut Context::from_waker(Waker::noop()));
        assert!(step().is_pending());
        log.truncate_after(Offset(last))?;
        let successor = log.append("after the cut")?;
        loop {
            if let Poll::Ready(result) = step() {
                result?;
                break;
            }
        }
        assert!(!has(&files, SECRET), "cut after {last}");
        assert_eq!(log.read(successor)?.value(), b"after the cut");
    }
    Ok(())
}
