//! Builds logs with a few records in each segment.

use proglog::{Log, Options, Result, storage::Backend};

/// Returns options with `records` records in each segment.
pub(crate) fn segments_of(records: u64) -> Options {
    Options::new().index_bytes_max(12 * records)
}

pub(crate) fn fill<B: Backend>(log: &Log<B>, records: u64) -> Result<()> {
    (0..records).try_for_each(|_| log.append("record").map(drop))
}
