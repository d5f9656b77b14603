//! Tests the largest legal options and arguments.

use std::{num::NonZero, time::Duration};

use proglog::{Durability, Log, Next, Offset, Options, Result, Retention};

#[test]
fn the_largest_values_mean_no_limit() -> Result<()> {
    let directory = tempfile::tempdir().unwrap();
    let (first, last) = (Offset(u64::MAX - 2), Offset(u64::MAX));
    let options = Options::new()
        .sync_interval(Duration::MAX)
        .segment_bytes_max(u64::MAX)
        .index_bytes_max(u64::MAX)
        .prepare_bytes_max(u64::MAX)
        .retention(Retention::new().bytes_max(u64::MAX).age_max(Duration::MAX))
        .initial_offset(first);
    let log = Log::open(&directory, options.clone())?;
    assert_eq!(
        log.append_batch_with(["a", "b"], Durability::Buffered)?,
        first..last
    );
    assert_eq!(log.durable_offset(), first);
    log.append("no offset is left").unwrap_err();
    log.truncate_after(last)?;
    log.enforce_retention()?;
    assert_eq!(log.read_batch(first, usize::MAX)?.count(), 2);
    assert_eq!(log.first_since(u64::MAX)?, last);
    assert!(matches!(
        log.subscribe(first).next_timeout(Duration::MAX)?,
        Next::Record(_)
    ));
    log.redact(first)?;
    assert!(log.verify_with(NonZero::<usize>::MAX, |_| ())?.is_sound());
    log.close()?;
    let log = Log::open(&directory, options)?;
    assert_eq!(log.scan(..=last).rev().flatten().count(), 1);
    log.truncate_after(first)?;
    log.truncate_before(first.next())?;
    log.close()
}
