//! Measures proglog itself, as it is in this repository.

use std::{ops::Range, time::Duration};

use anyhow::{Context as _, Result, bail};
use proglog::{Clock, Durability, Log, Next, Offset, Options};

use crate::{
    frame::frame_bytes,
    subject::{Group, Kind, Promise, Setup, Subject},
    values::{self, Seen, Values},
};

const fn kept(promise: Promise) -> &'static str {
    match promise {
        Promise::Buffered => "nothing",
        Promise::Written => "kill -9",
        Promise::Synced => "power cut",
    }
}

/// proglog with its default clock, which gives every record a timestamp.
pub const PROGLOG: Kind = Kind {
    name: "proglog",
    group: Group::Proglog,
    open: |setup| open(setup, Clock::default()),
    kept,
};

/// proglog without timestamps.
pub const NO_CLOCK: Kind = Kind {
    name: "proglog, no clock",
    group: Group::Proglog,
    open: |setup| open(setup, Clock::NONE),
    kept,
};

/// proglog with space reserved for all records that will be appended. It is compared with the zero-filled floors.
pub const RESERVED: Kind = Kind {
    name: "proglog, space reserved",
    group: Group::Proglog,
    open: |setup| {
        let log = Log::open(&setup.directory, options(setup))?;
        log.reserve(setup.records * frame_bytes(setup.value_bytes) as u64)?;
        Ok(Box::new(Library { log, keeps: false }))
    },
    kept,
};

/// proglog with scans that return owned records, which the caller can keep.
pub const KEPT: Kind = Kind {
    name: "proglog, records kept",
    group: Group::Proglog,
    open: |setup| {
        let options = verify(setup, options(setup));
        Ok(Box::new(Library {
            log: Log::open(&setup.directory, options)?,
            keeps: true,
        }))
    },
    kept,
};

/// proglog with compressed segments.
pub const COMPRESSED: Kind = Kind {
    name: "proglog, compressed",
    group: Group::Proglog,
    open: |setup| {
        let log = Log::open(&setup.directory, compressing(setup)?)?;
        Ok(Box::new(Library { log, keeps: false }))
    },
    kept,
};

/// Sets the option by its name, so that this still compiles for `AGAINST=`.
pub fn compressing(setup: &Setup) -> Result<Options> {
    let mut options = serde_json::to_value(options(setup))?;
    options["compress"] = true.into();
    Ok(serde_json::from_value(options)?)
}

pub fn options(setup: &Setup) -> Options {
    let options = Options::new().durability(match setup.promise {
        Promise::Buffered => Durability::Buffered,
        Promise::Written => Durability::Written,
        Promise::Synced => Durability::Synced,
    });
    match setup.segment_bytes {
        Some(bytes) => options.segment_bytes_max(bytes),
        None => options,
    }
}

fn open(setup: &Setup, clock: Clock) -> Result<Box<dyn Subject>> {
    let options = verify(setup, options(setup).clock(clock));
    Ok(Box::new(Library {
        log: Log::open(&setup.directory, options)?,
        keeps: false,
    }))
}

fn verify(setup: &Setup, options: Options) -> Options {
    options.verify(match setup.verify_once {
        true => proglog::Verify::Once,
        false => proglog::Verify::EveryRead,
    })
}

/// Implements [`Subject::follow`] with a subscription's `next_timeout`.
pub fn follow(
    records: u64,
    receive: &mut dyn FnMut(&[u8]),
    mut next_timeout: impl FnMut(Duration) -> Result<Next>,
) -> Result<()> {
    for n in 0..records {
        match next_timeout(Duration::from_secs(30))? {
            Next::Record(record) => receive(record.value()),
            Next::NotYet | Next::Ended => bail!("record {n} was not delivered"),
        }
    }
    Ok(())
}

pub struct Library<L> {
    pub log: L,
    /// Whether a scan returns owned records instead of borrowed ones.
    pub keeps: bool,
}

/// Implements [`Subject`] for a type with the methods of [`Log`].
macro_rules! subject {
    ($log:ty) => {
        impl Subject for Library<$log> {
            #[inline]
            fn append(&mut self, value: &[u8]) -> Result<()> {
                self.append_shared(value)
            }

            #[inline]
            fn append_shared(&self, value: &[u8]) -> Result<()> {
                self.log.append(value)?;
                Ok(())
            }

            fn append_async(&self, value: &[u8]) -> Result<crate::subject::Appending> {
                let appending = self.log.append_async(value);
                Ok(Box::pin(async { Ok(appending.await.map(drop)?) }))
            }

            fn append_batch(&mut self, values: &Values, range: Range<u64>) -> Result<()> {
                self.append_batch_shared(values, range)
            }

            fn append_batch_shared(&self, values: &Values, range: Range<u64>) -> Result<()> {
                self.log.append_batch(values.range(range))?;
                Ok(())
            }

            fn store_samples(&mut self, samples: &[crate::workload::samples::Sample]) -> Result<()> {
                for sample in samples {
                    self.log.append(sample.record())?;
                }
                // A wide gap ends the segment, so that it is compressed.
                Ok(self.log.skip_to(self.log.next_offset().plus(1 << 20))?)
            }

            /// Does nothing, because proglog has no call that only writes the buffer. It writes the buffer when it is full, as
            /// in a program that continues to append.
            fn flush(&mut self) -> Result<()> {
                Ok(())
            }

            fn sync(&mut self) -> Result<()> {
                Ok(self.log.sync()?)
            }

            fn remove_before(&self, n: u64) -> Result<()> {
                self.log.truncate_before(Offset(n))?;
                Ok(())
            }

            fn scan(&self) -> Result<Seen> {
                let mut seen = Seen::default();
                let mut scan = self.log.scan(..);
                if self.keeps {
                    for record in scan {
                        seen.add(record?.value());
                    }
                    return Ok(seen);
                }
                while let Some(record) = scan.next_borrowed() {
                    seen.add(record?.value());
                }
                Ok(seen)
            }

            fn reverse_scan(&self, records: u64) -> Result<Seen> {
                let mut seen = Seen::default();
                for record in self.log.scan(..Offset(records)).rev() {
                    seen.add(record?.value());
                }
                Ok(seen)
            }

            fn timestamp_ms(&self, n: u64) -> Result<u64> {
                let timestamp_ms = self.log.read(Offset(n))?.timestamp_ms();
                timestamp_ms.context("a record has no timestamp")
            }

            fn first_since(&self, timestamp_ms: u64) -> Result<u64> {
                Ok(self.log.first_since(timestamp_ms)?.0)
            }

            #[inline]
            fn read(&self, n: u64) -> Result<u64> {
                Ok(values::fold(self.log.read(Offset(n))?.value()))
            }

            fn follow(&self, records: u64, receive: &mut dyn FnMut(&[u8])) -> Result<()> {
                let mut subscription = self.log.subscribe(Offset(0));
                follow(records, receive, |timeout| {
                    Ok(subscription.next_timeout(timeout)?)
                })
            }

            fn close(self: Box<Self>) -> Result<()> {
                Ok(self.log.close()?)
            }
        }
    };
}

subject!(Log);
#[cfg(feature = "wasm")]
subject!(proglog_sandbox::sandboxed::Log);
