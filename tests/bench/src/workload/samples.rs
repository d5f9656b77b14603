//! Workloads with records that resemble real ones, for compression. `samples.py` makes them, so they need Python.

use std::{process::Command, time::Instant};

use anyhow::{Context as _, Result, ensure};
use base64::{Engine as _, prelude::BASE64_STANDARD};
use proglog::NewRecord;
use serde_json::Value;

use super::{Given, MIB, blocks_bytes, search::passes_per_second};
use crate::{
    proglog::PROGLOG,
    runner::settle,
    subject::{Kind, Promise, Setup},
    values::{Values, fold, random_below},
};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Measure {
    /// Bytes on disk for each byte of keys and values.
    Disk,
    Scan,
    Random,
    /// Synced appends to a log with plain segments, which a subject that compresses works through meanwhile.
    Synced,
}

pub struct Sample {
    key: Vec<u8>,
    value: Vec<u8>,
    timestamp_ms: u64,
    appended_ms: Option<u64>,
    producer: Option<(Vec<u8>, u64)>,
}

impl Sample {
    fn parse(line: &str) -> Result<Self> {
        let json: Value = serde_json::from_str(line)?;
        let bytes = |it: &Value| BASE64_STANDARD.decode(it.as_str().unwrap_or_default());
        let (id, sequence) = (bytes(&json["producer"]["id"])?, json["producer"]["sequence"].as_u64());
        Ok(Self {
            key: bytes(&json["key"])?,
            value: bytes(&json["value"])?,
            timestamp_ms: json["timestamp_ms"].as_u64().context("a sample has no time")?,
            appended_ms: json["appended_ms"].as_u64(),
            producer: sequence.map(|it| (id, it)),
        })
    }

    pub fn record(&self) -> NewRecord<'_> {
        let record = NewRecord::new(&self.value).key(&self.key).timestamp_ms(self.timestamp_ms);
        let record = record.appended_ms(self.appended_ms.unwrap_or(self.timestamp_ms));
        self.producer.iter().fold(record, |record, (id, sequence)| record.producer(id, *sequence))
    }

    /// Returns each key and value as one value, for a subject without keys.
    pub fn values(samples: &[Self]) -> Values {
        Values::listed(samples.iter().map(|it| [&it.key[..], &it.value].concat()).collect())
    }
}

pub fn measure(kind: &Kind, given: &Given<'_>, name: &str, records: u64, measure: Measure) -> Result<f64> {
    let records = given.scaled(records);
    let script = ["-c", include_str!("../../samples.py"), name, &records.to_string()];
    let made = Command::new("python3").args(script).output().context("could not run python3")?;
    ensure!(made.status.success(), "samples.py has failed");
    let samples = str::from_utf8(&made.stdout)?.lines().map(Sample::parse);
    let samples = samples.collect::<Result<Vec<_>>>()?;
    let setup = Setup { records, ..given.setup(Promise::Buffered, 1, 0) };
    if measure == Measure::Synced {
        return synced(kind, given, &Sample::values(&samples), &setup);
    }
    let mut subject = (kind.open)(&setup)?;
    subject.store_samples(&samples)?;
    subject.close()?;
    if measure == Measure::Disk {
        let payload_bytes: usize = samples.iter().map(|it| it.key.len() + it.value.len()).sum();
        return Ok(blocks_bytes(given.directory)? as f64 / payload_bytes as f64);
    }
    let subject = (kind.open)(&Setup { exists: true, ..setup })?;
    let (count, mut numbers) = (if measure == Measure::Scan { records } else { 200 }, 0..);
    let passes = passes_per_second(given, || {
        if measure == Measure::Scan {
            ensure!(subject.scan()?.records == records, "a scan missed records");
            return Ok(());
        }
        numbers.by_ref().take(count as usize).map(|n| random_below(n, records)).try_for_each(|n| {
            ensure!(subject.read(n)? == fold(&samples[n as usize].value), "a read returned other bytes");
            Ok(())
        })
    })?;
    subject.close()?;
    Ok(passes * count as f64)
}

fn synced(kind: &Kind, given: &Given<'_>, values: &Values, setup: &Setup) -> Result<f64> {
    let mut plain = (PROGLOG.open)(setup)?;
    while blocks_bytes(given.directory)? < 140 * MIB {
        plain.append_all(values, 0..setup.records)?;
    }
    plain.close()?;
    settle(given.directory)?;
    let mut subject = (kind.open)(&Setup { promise: Promise::Synced, exists: true, ..setup.clone() })?;
    let (start, mut count) = (Instant::now(), 0);
    while start.elapsed() < 5 * given.least() {
        subject.append(values.value(count % setup.records))?;
        count += 1;
    }
    let per_second = count as f64 / start.elapsed().as_secs_f64();
    subject.close()?;
    Ok(per_second)
}
