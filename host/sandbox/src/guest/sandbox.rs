//! What all guests of one log have in common: the module, the directory and the limits.

use std::{
    io,
    path::{Path, PathBuf},
    time::Duration,
};

use proglog::{Error, Options, Result, storage::FsBackend};
use proglog_engine::ErrorKind;

use super::{Fault, module::GuestModule};

/// Limits on the resources of a module.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Limits {
    /// Maximum size of the memory of all instances of a log, in bytes, at most 4 GiB. An append needs a few times the
    /// size of its records. Random reads cache up to 512 KiB of positions for each open segment, so with a small limit,
    /// also lower [`Options::open_segments_max`].
    pub memory_bytes_max: u64,
    /// Maximum duration of a call, which is checked ten times a second. Opening, verifying, compacting and enforcing
    /// retention may take longer, in proportion to the size of the directory. So may any change of a log that has a
    /// retention.
    pub call_timeout: Duration,
}

impl Limits {
    /// Returns the default limits for these options. The memory limit is four times the maximum record size, clamped to
    /// between 1 GiB and 4 GiB. The call timeout is one minute.
    #[must_use]
    pub fn of(options: &Options) -> Self {
        let records_bytes = options.record_bytes_max.saturating_mul(4);
        Self {
            memory_bytes_max: records_bytes.clamp(1 << 30, 1 << 32),
            call_timeout: Duration::from_secs(60),
        }
    }
}

/// The settings of a log's guests.
#[derive(Clone)]
pub(crate) struct Sandbox {
    pub(crate) module: GuestModule,
    pub(crate) directory: PathBuf,
    pub(crate) limits: Limits,
    #[cfg(feature = "test-guests")]
    pub(crate) call_counts: std::sync::Arc<super::call_counts::CallCounts>,
}

impl Sandbox {
    /// Returns a sandbox for the log's own module. Fails if that cannot be loaded, or does not support the options.
    pub(crate) fn new(directory: &Path, options: &Options, limits: Limits) -> Result<Self> {
        Self::check_options(options)?;
        let module = GuestModule::log().map_err(|reason| not_started(directory, &reason))?;
        Ok(Self::with_module(module.clone(), directory, limits))
    }

    pub(crate) fn with_module(module: GuestModule, directory: &Path, limits: Limits) -> Self {
        Self {
            module,
            directory: FsBackend::anchored(directory),
            limits,
            #[cfg(feature = "test-guests")]
            call_counts: std::sync::Arc::default(),
        }
    }

    /// Fails if the module cannot open a log with these options.
    pub(crate) fn check_options(options: &Options) -> Result<()> {
        options.validate()?;
        let (initial, max) = (options.initial_offset, i64::MAX);
        if initial.0 > max.cast_unsigned() {
            return Err(Error::InvalidArgument(format!(
                "initial_offset {initial} is above the wasm engine's maximum of {max}; use the native engine"
            )));
        }
        Ok(())
    }

    /// Returns the error of a call in which a guest broke.
    pub(crate) fn trapped(&self, message: String) -> Error {
        trapped(&self.directory, message)
    }

    /// Converts a fault that occurred while a guest was started.
    pub(crate) fn start_error(&self, fault: Fault) -> Error {
        match fault {
            Fault::Refused(error) => *error,
            Fault::Broken(reason) => not_started(&self.directory, &reason),
        }
    }
}

/// [`Error`] has no variant for a trap, so this wraps the engine's error.
fn trapped(directory: &Path, message: String) -> Error {
    Error::Io {
        action: "use",
        file: directory.display().to_string(),
        source: io::Error::other(proglog_engine::Error::new(ErrorKind::Trapped, message)),
    }
}

fn not_started(directory: &Path, reason: &str) -> Error {
    let message = match option_env!("PROGLOG_MODULES") {
        Some("none") => "this program was built without the wasm module (`make dev` or PROGLOG_MODULES=none); use \
                         `--engine native`, or build it with `make run`"
            .to_owned(),
        _ => format!(
            "the wasm module could not be started: {reason}. The native engine (`--engine native`) needs no module"
        ),
    };
    trapped(directory, message)
}
