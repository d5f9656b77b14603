//! The methods that open, close and repair a log.

use std::{path::Path, sync::Arc, time::Duration};

use proglog::{Options, Result, embed::Postponed, maintain::Repair, storage::FsBackend};

use super::{Handle, Limits, Log, shared::Shared};
use crate::{
    Error, ErrorKind, Mode, WasmLog,
    guest::{Contract, Fault, Guest, GuestOpener},
    timer::Timer,
    wasi::{GuestDir, MemoryShare},
};

/// The module needs about this much memory to open a log.
const MEMORY_BYTES_MIN: u64 = 2 << 20;

/// # Opening and closing
impl Log {
    /// Opens the log in a directory for reading and appending, like [`proglog::Log::open`]. The sandbox gets the limits
    /// of [`Limits::of`].
    ///
    /// # Errors
    ///
    /// Those of [`proglog::Log::open`]. [`Error::Io`](proglog::Error::Io) also if the module cannot be started.
    pub fn open(directory: impl AsRef<Path>, options: Options) -> Result<Self> {
        let limits = Limits::of(&options);
        Self::open_with_limits(directory, options, limits)
    }

    /// Opens the log in a directory for reading only, like [`proglog::Log::open_read_only`].
    ///
    /// # Errors
    ///
    /// Those of [`proglog::Log::open_read_only`], and those of [`Log::open`] about the module.
    pub fn open_read_only(directory: impl AsRef<Path>, options: Options) -> Result<Self> {
        let limits = Limits::of(&options);
        Self::open_read_only_with_limits(directory, options, limits)
    }

    /// Opens the log like [`Log::open`], with these limits for the sandbox.
    ///
    /// # Errors
    ///
    /// Those of [`Log::open`]. [`Error::InvalidArgument`](proglog::Error::InvalidArgument) also for a memory limit below 2 MiB.
    ///
    /// # Example
    ///
    /// ```
    /// # let directory = tempfile::tempdir()?;
    /// use std::time::Duration;
    /// use proglog_sandbox::sandboxed::{Limits, Log, Options};
    ///
    /// let options = Options::new();
    /// let mut limits = Limits::of(&options);
    /// limits.memory_bytes_max = 128 << 20;
    /// limits.call_timeout = Duration::from_secs(10);
    /// let log = Log::open_with_limits(&directory, options, limits)?;
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn open_with_limits(
        directory: impl AsRef<Path>,
        options: Options,
        limits: Limits,
    ) -> Result<Self> {
        Self::open_in(directory.as_ref(), Mode::Write, options, limits)
    }

    /// Opens the log like [`Log::open_read_only`], with these limits for the sandbox.
    ///
    /// # Errors
    ///
    /// Those of [`Log::open_read_only`].
    pub fn open_read_only_with_limits(
        directory: impl AsRef<Path>,
        options: Options,
        limits: Limits,
    ) -> Result<Self> {
        Self::open_in(directory.as_ref(), Mode::Read, options, limits)
    }

    fn open_in(directory: &Path, mode: Mode, options: Options, limits: Limits) -> Result<Self> {
        if limits.memory_bytes_max < MEMORY_BYTES_MIN {
            return Err(proglog::Error::InvalidArgument(format!(
                "Limits::memory_bytes_max is {}; give at least {MEMORY_BYTES_MIN}",
                limits.memory_bytes_max
            )));
        }
        let open = || {
            let opener = GuestOpener::of_log(directory, &options, limits, Contract::Library)?;
            if mode == Mode::Write {
                FsBackend::make_directory(directory)?;
            }
            Shared::new(WasmLog::open_with(opener, mode, options)?)
        };
        let shared = Arc::new(open().map_err(|e| e.into_log_error(directory))?);
        let of_thread = Arc::clone(&shared);
        let append = move || of_thread.finish_awaited();
        let handle = Handle {
            appender: Timer::new("proglog-append", Duration::ZERO, append),
            shared,
        };
        Ok(Self {
            handle: Arc::new(handle),
        })
    }

    /// Closes the log for all its clones, like [`proglog::Log::close`]. They can still read.
    ///
    /// # Errors
    ///
    /// Those of [`proglog::Log::close`].
    pub fn close(self) -> Result<()> {
        self.shared().close()
    }

    /// Closes the log and removes its files, like [`proglog::Log::remove`].
    ///
    /// # Errors
    ///
    /// Those of [`proglog::Log::remove`].
    pub fn remove(self) -> Result<()> {
        let (shared, _wakes) = (self.shared(), Postponed::begin());
        shared.finish_queued()?;
        shared.inspect(|log| log.runner.remove())
    }

    /// Repairs the log in a directory, like [`proglog::Log::repair`]. The repair runs in a sandbox with the limits of
    /// [`Limits::of`].
    ///
    /// # Errors
    ///
    /// Those of [`proglog::Log::repair`].
    pub fn repair(directory: impl AsRef<Path>, options: Options) -> Result<Repair> {
        let directory = directory.as_ref();
        repair(directory, Mode::Write, &options).map_err(|e| e.into_log_error(directory))
    }

    /// Returns what [`Log::repair`] would change, like [`proglog::Log::plan_repair`].
    ///
    /// # Errors
    ///
    /// Those of [`proglog::Log::plan_repair`].
    pub fn plan_repair(directory: impl AsRef<Path>, options: Options) -> Result<Repair> {
        let directory = directory.as_ref();
        repair(directory, Mode::Read, &options).map_err(|e| e.into_log_error(directory))
    }
}

/// Repairs a log, or only plans that in [`Mode::Read`]. Holds the directory's lock either way.
fn repair(directory: &Path, mode: Mode, options: &Options) -> crate::Result<Repair> {
    let limits = Limits::of(options);
    let opener = GuestOpener::of_log(directory, options, limits, Contract::Library)?;
    // Report a missing directory as such, and not as a failure to lock it.
    FsBackend::open_read_only(directory)?;
    let files = GuestDir::open(&opener.directory, Mode::Write, Arc::default())?;
    let memory = MemoryShare::new(&Arc::default(), limits.memory_bytes_max, None);
    let guest = Guest::instantiate(&opener, &files, options, memory);
    let repaired = guest.map_err(Fault::into_start_error)?.repair(mode);
    proglog::storage::Backend::release(files.host());
    repaired.map_err(|fault| match fault {
        Fault::Refused(error) => error,
        Fault::Broken(reason) => {
            let message = format!("the wasm module was discarded: {reason}. Each segment is either repaired or unchanged");
            Error::new(ErrorKind::Trapped, message)
        }
    })
}
