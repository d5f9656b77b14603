//! Lets a log enforce its own retention. The module imports no clock, so the host stores the time in its memory.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use proglog::{Clock, Options, Retention};

use super::{Failure, Session, log, native_host::require_support, retention};
use crate::Storage;

/// The milliseconds since 1970, and since any fixed moment on a monotonic clock. The host writes them between calls.
static TIMES: [AtomicU64; 2] = [AtomicU64::new(0), AtomicU64::new(0)];

impl<S: Storage> Session<S> {
    /// Sets the retention of the logs that are opened from now on. A limit of 0 means none. Returns the address of
    /// the two times that an age limit needs.
    ///
    /// # Errors
    ///
    /// A limit is negative, or the module is a browser's.
    pub fn set_retention(&mut self, bytes_max: i64, age_max_ms: i64) -> Result<i64, Box<Failure>> {
        require_support()?;
        self.retention = retention(bytes_max, age_max_ms)?;
        Ok((TIMES.as_ptr().expose_provenance() as u64).cast_signed())
    }

    /// Removes a few of the segments that the log's retention no longer keeps, and returns 1 if more may be left. With
    /// `is_whole`, calls [`proglog::Log::enforce_retention`] instead.
    ///
    /// # Errors
    ///
    /// The handle is invalid, or the log returns an error.
    pub fn retain(&self, handle: i32, is_whole: bool) -> Result<i32, Box<Failure>> {
        require_support()?;
        let log = log(&self.logs, handle)?;
        Ok(match is_whole {
            true => log.enforce_retention().map(|()| 0)?,
            false => log.enforce_retention_briefly()?.into(),
        })
    }

    /// Returns [`proglog::Log::clock_ahead`] in milliseconds, or 0 if the clock is trusted.
    ///
    /// # Errors
    ///
    /// The handle is invalid.
    pub fn clock_ahead(&self, handle: i32) -> Result<i64, Box<Failure>> {
        require_support()?;
        let ahead = log(&self.logs, handle)?.clock_ahead().unwrap_or_default();
        Ok(ahead.as_millis().try_into().unwrap_or(i64::MAX))
    }
}

/// Adds the retention to a log's options, and the host's clocks if it has an age limit.
pub(super) fn with_retention(mut options: Options, retention: &Retention) -> Options {
    if require_support().is_err() {
        return options;
    }
    if retention.age_max.is_some() {
        options = options.clock(Clock::custom(|| TIMES[0].load(Relaxed)));
        #[cfg(target_os = "wasi")]
        {
            options = options.monotonic_clock(Clock::custom(|| TIMES[1].load(Relaxed)));
        }
    }
    options.retention(retention.clone())
}
