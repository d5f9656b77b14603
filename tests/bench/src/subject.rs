//! The trait through which the benchmark measures floors, proglog and peers.

use std::{ops::Range, path::PathBuf, pin::Pin};

use anyhow::{Result, bail};

use crate::{
    values::{Seen, Values},
    workload::samples::Sample,
};

/// The durability that an append must guarantee when it returns.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Promise {
    /// Nothing. The record may be lost until the next sync.
    Buffered,
    /// The record survives `kill -9`.
    Written,
    /// The record survives a power cut.
    Synced,
}

/// How to open a subject.
#[derive(Clone, Debug)]
pub struct Setup {
    pub directory: PathBuf,
    pub promise: Promise,
    /// The number of records in the log, or the most that the measurement can append. Floors preallocate this many.
    pub records: u64,
    pub value_bytes: usize,
    /// Whether the log exists already.
    pub exists: bool,
    /// Whether to verify the checksums of each segment only once instead of at every read. Only proglog has this
    /// option.
    pub verify_once: bool,
    /// The largest size of a segment in bytes, or `None` for the default.
    pub segment_bytes: Option<u64>,
}

impl Setup {
    pub fn payload_bytes(&self) -> u64 {
        self.records * self.value_bytes as u64
    }
}

pub type Appending = Pin<Box<dyn Future<Output = Result<()>>>>;

/// Something that is measured: a log, a database or a floor. An operation that it does not support returns an error.
pub trait Subject: Send + Sync {
    /// Does work that is not measured. Called just before the clock starts.
    fn ready(&mut self) -> Result<()> {
        Ok(())
    }

    /// Appends a record with the durability in [`Setup::promise`].
    fn append(&mut self, value: &[u8]) -> Result<()>;

    /// Appends records one by one. The loop is in this trait so that the compiler can optimise it for each subject.
    fn append_all(&mut self, values: &Values, range: Range<u64>) -> Result<()> {
        values.range(range).try_for_each(|value| self.append(value))
    }

    /// Appends a record. Several threads can call this at the same time.
    fn append_shared(&self, _value: &[u8]) -> Result<()> {
        bail!("cannot append from several threads")
    }

    /// Begins to append a record, and returns a future that waits until it is durable.
    fn append_async(&self, _value: &[u8]) -> Result<Appending> {
        bail!("cannot append without blocking")
    }

    /// Appends records in the way that is fastest if a sync follows.
    fn append_batch(&mut self, values: &Values, range: Range<u64>) -> Result<()> {
        self.append_all(values, range)
    }

    /// Appends records with one sync, under [`Promise::Synced`]. Several threads can call this at the same time.
    fn append_batch_shared(&self, _values: &Values, _range: Range<u64>) -> Result<()> {
        bail!("cannot append batches from several threads")
    }

    /// Stores records in batches of 100, as compactly as the subject can. By default, only their keys and values.
    fn store_samples(&mut self, samples: &[Sample]) -> Result<()> {
        let (values, end) = (Sample::values(samples), samples.len() as u64);
        let mut starts = (0..end).step_by(100);
        starts.try_for_each(|start| self.append_batch(&values, start..end.min(start + 100)))
    }

    /// Writes buffered records to the files, without a sync.
    fn flush(&mut self) -> Result<()> {
        Ok(())
    }

    /// Makes all appended records durable.
    fn sync(&mut self) -> Result<()>;

    /// Removes the records before this number. Another thread can append at the same time.
    fn remove_before(&self, _n: u64) -> Result<()> {
        bail!("cannot remove records")
    }

    /// Reads every record in order.
    fn scan(&self) -> Result<Seen> {
        bail!("cannot scan")
    }

    /// Reads the first `records` records, from the last one backwards.
    fn reverse_scan(&self, _records: u64) -> Result<Seen> {
        bail!("cannot scan backwards")
    }

    /// Returns the timestamp of the record with this number.
    fn timestamp_ms(&self, _n: u64) -> Result<u64> {
        bail!("has no timestamps")
    }

    /// Returns the number of the first record with this timestamp or a later one.
    fn first_since(&self, _timestamp_ms: u64) -> Result<u64> {
        bail!("cannot search by time")
    }

    /// Whether [`fill`](crate::workload::fill) may append in batches. True only if batching does not slow later reads.
    fn fills_in_batches(&self) -> bool {
        false
    }

    /// Reads the record with this number. Returns the sum of its bytes, as computed by [`fold`](crate::values::fold).
    fn read(&self, _n: u64) -> Result<u64> {
        bail!("cannot read by number")
    }

    /// Reads the records with these numbers. Returns the sum of their bytes.
    fn read_all(&self, numbers: &mut dyn Iterator<Item = u64>) -> Result<u64> {
        let mut sum = 0_u64;
        for n in numbers {
            sum = sum.wrapping_add(self.read(n)?);
        }
        Ok(sum)
    }

    /// Subscribes to the log, and calls `receive` with each of its first `records` values as it arrives.
    fn follow(&self, _records: u64, _receive: &mut dyn FnMut(&[u8])) -> Result<()> {
        bail!("has no subscriptions")
    }

    fn close(self: Box<Self>) -> Result<()>;
}

/// Whether a subject is a floor, proglog or a peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Group {
    Floor,
    Proglog,
    Peer,
}

/// The name and the group of a subject, and how to open it.
#[derive(Clone, Copy)]
pub struct Kind {
    pub name: &'static str,
    pub group: Group,
    pub open: fn(&Setup) -> Result<Box<dyn Subject>>,
    /// Names the failure that records really survive under a given `Promise`, which a subject may exceed or miss.
    pub kept: fn(Promise) -> &'static str,
}
