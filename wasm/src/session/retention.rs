//! Limits the disk space of a log, and lets it enforce its own retention.
//! The module imports no clock, so the host stores the time in its memory.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use proglog::{Clock, Error, Options, Retention};

use super::{Failure, Session, log, native_host::require_support, result, retention, set};
use crate::{Storage, abi::REMOVE_CONSUMED};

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

    /// Enforces the log's own retention. With `how` 0, removes a few segments as the log would by itself, and returns 1
    /// if more may be left. With 1, calls [`proglog::Log::enforce_retention`]. With 2, does a few removals of that call.
    ///
    /// # Errors
    ///
    /// An argument is invalid, or the log returns an error.
    pub fn retain(&self, handle: i32, how: i32) -> Result<i32, Box<Failure>> {
        require_support()?;
        let log = log(&self.logs, handle)?;
        Ok(match how {
            0 | 2 => log.enforce_retention_briefly(how == 2)?.into(),
            1 => log.enforce_retention().map(|()| 0)?,
            _ => return Err(unknown_how()),
        })
    }

    /// Like [`Session::enforce_retention`], but the size limit counts all files. Returns the lowest offset that is left.
    /// With `how` 0, only predicts that. With 1, removes segments. With 2, also keeps the next ones small for the limit.
    /// [`REMOVE_CONSUMED`] may be added to each.
    ///
    /// # Errors
    ///
    /// An argument is invalid, or the log returns an error.
    pub fn limit_disk(
        &self,
        handle: i32,
        bytes_max: i64,
        age_max_ms: i64,
        now_ms: i64,
        how: i32,
    ) -> Result<i64, Box<Failure>> {
        let log = log(&self.logs, handle)?;
        let (retention, now_ms) = (retention(bytes_max, age_max_ms)?, set("now_ms", now_ms)?);
        let retention = retention.remove_consumed(how & REMOVE_CONSUMED != 0);
        match how & !REMOVE_CONSUMED {
            0 => return result(log.retained_from(&retention, now_ms)?),
            1 => log.enforce_retention_with(&retention, now_ms)?,
            2 => log.enforce_retention_regularly(retention, now_ms)?,
            _ => return Err(unknown_how()),
        }
        result(log.lowest_offset())
    }

    /// Returns [`proglog::Log::disk_bytes`].
    ///
    /// # Errors
    ///
    /// The handle is invalid, or the log returns an error.
    pub fn disk_bytes(&self, handle: i32) -> Result<i64, Box<Failure>> {
        let bytes = log(&self.logs, handle)?.disk_bytes()?;
        Ok(bytes.try_into().unwrap_or(i64::MAX))
    }

    /// Compresses about 64 KiB of a sealed segment. Returns 0 if there is nothing to do now, and otherwise 1.
    ///
    /// # Errors
    ///
    /// The handle is invalid, or the log returns an error.
    pub fn compress(&self, handle: i32) -> Result<i32, Box<Failure>> {
        Ok(log(&self.logs, handle)?.compress_briefly()?.into())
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

fn unknown_how() -> Box<Failure> {
    Error::InvalidArgument(
        "`how` is unknown; give 0, 1 or 2, to which `limit_disk` lets you add 4".to_owned(),
    )
    .into()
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
    let is_queue = options.retention.remove_consumed;
    options.retention(retention.clone().remove_consumed(is_queue))
}
