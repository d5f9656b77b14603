//! Workloads that only proglog has: searches by time, and reverse scans.

use std::time::Instant;

use anyhow::{Result, ensure};

use super::{Given, warm};
use crate::{
    subject::Kind,
    values::{Values, random_below},
};

/// Measures searches for the times of random records, in searches per second.
pub fn first_since(kind: &Kind, given: &Given<'_>) -> Result<f64> {
    let setup = given.existing();
    warm(given.directory)?;
    let subject = (kind.open)(&setup)?;
    let numbers = (0..1000).map(|n| random_below(n, setup.records));
    let times = numbers.map(|n| Ok((n, subject.timestamp_ms(n)?)));
    let times = times.collect::<Result<Vec<_>>>()?;
    let passes = passes_per_second(given, || {
        times.iter().try_for_each(|&(n, timestamp_ms)| {
            ensure!(subject.first_since(timestamp_ms)? <= n, "a search missed a record");
            Ok(())
        })
    })?;
    subject.close()?;
    Ok(passes * times.len() as f64)
}

/// Measures scans from the last record to the first, in records per second.
pub fn reverse_scan(kind: &Kind, given: &Given<'_>) -> Result<f64> {
    let setup = given.existing();
    let expected = Values::new(setup.value_bytes).seen(setup.records);
    warm(given.directory)?;
    let subject = (kind.open)(&setup)?;
    let passes = passes_per_second(given, || {
        ensure!(subject.reverse_scan(setup.records)? == expected, "a scan saw other bytes");
        Ok(())
    })?;
    subject.close()?;
    Ok(passes * setup.records as f64)
}

/// Does not count the first pass, which maps the pages.
pub fn passes_per_second(given: &Given<'_>, mut pass: impl FnMut() -> Result<()>) -> Result<f64> {
    pass()?;
    let (start, mut passes) = (Instant::now(), 0);
    while start.elapsed() < given.least() {
        pass()?;
        passes += 1;
    }
    Ok(f64::from(passes) / start.elapsed().as_secs_f64())
}
