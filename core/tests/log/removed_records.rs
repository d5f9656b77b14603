//! Tests that no reader returns a removed record from a view that it has cached.

use std::num::NonZero;

use proglog::{Error, Log, Next, Offset, Options, Result, storage::MemoryBackend};

use super::small_logs::{fill, segments_of};

type Removal = fn(&Log) -> Result<()>;

/// Removals from the segments 0..3 and 3..4, and the offsets above 0 that they leave.
const REMOVALS: [(Removal, &[u64]); 4] = [
    (|log| log.redact(Offset(1)).map(drop), &[2, 3]),
    (|log| log.truncate_before(Offset(3)), &[3]),
    (|log| log.truncate_after(Offset(0)), &[]),
    (Log::reset, &[]),
];

#[test]
fn reads_scans_and_subscriptions_notice_every_removal() -> Result<()> {
    for (remove, left) in REMOVALS {
        // With three records, the readers begin in the active segment, which is then sealed.
        for (records, is_read_only) in [(3, false), (4, false), (3, true), (4, true)] {
            let directory = tempfile::tempdir().unwrap();
            let log = Log::open(&directory, segments_of(3))?;
            fill(&log, records)?;
            let reader = match is_read_only {
                true => Log::open_read_only(&directory, Options::new())?,
                false => log.clone(),
            };
            let (mut scan, mut subscription) = (reader.scan(..), reader.subscribe(Offset(0)));
            scan.next().unwrap()?;
            subscription.try_next()?;
            fill(&log, 4 - records)?;
            remove(&log)?;
            reader.refresh()?;
            assert_eq!(Vec::from_iter(scan.map(|it| it.unwrap().offset().0)), left);
            match (subscription.try_next(), left) {
                (Ok(Next::Record(record)), [2, 3]) => assert_eq!(record.offset(), Offset(2)),
                (Err(Error::OffsetOutOfRange { .. }), [3])
                | (Ok(Next::NotYet) | Err(Error::Truncated { .. }), []) => {}
                other => panic!("{other:?}"),
            }
            reader.read(Offset(1)).unwrap_err();
        }
    }
    Ok(())
}

#[test]
fn a_scan_ends_at_a_truncation_after_the_index_was_rebuilt() -> Result<()> {
    let files = MemoryBackend::new();
    fill(&Log::open_on(files.clone(), Options::new())?, 6)?;
    let mut index = files.get("0.index").unwrap();
    index[47] ^= 1;
    files.insert("0.index", index);
    let log = Log::open_on(files, Options::new())?;
    let mut scan = log.scan(..);
    scan.next().unwrap()?;
    log.read(Offset(3))?;
    log.truncate_after(Offset(0))?;
    assert_eq!(scan.count(), 0);
    Ok(())
}

#[test]
fn a_backward_scan_ends_at_the_new_lowest_offset() -> Result<()> {
    let log = Log::open_on(MemoryBackend::new(), segments_of(2))?;
    fill(&log, 4)?;
    let scan = log.scan(..).rev();
    log.truncate_before(Offset(2))?;
    assert_eq!(scan.collect::<Result<Vec<_>>>()?.len(), 2);
    Ok(())
}

#[test]
fn a_truncation_does_not_fail_a_running_verification() -> Result<()> {
    let log = Log::open_on(MemoryBackend::new(), segments_of(2))?;
    fill(&log, 6)?;
    let report = log.verify_with(NonZero::<usize>::MIN, |_| {
        log.truncate_after(Offset(0)).unwrap()
    })?;
    assert_eq!(report, log.verify()?);
    Ok(())
}
