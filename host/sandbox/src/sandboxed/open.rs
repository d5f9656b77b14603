//! The methods that open, close and repair a log.

use std::{
    path::Path,
    sync::{Arc, atomic::Ordering::Relaxed},
};

use proglog::{
    Options, Result,
    maintain::Repair,
    storage::{Backend, FsBackend},
};
use proglog_engine::Mode;

use super::{Handle, Limits, Log};
use crate::{
    guest::{Fault, Guest, Sandbox},
    runner::Runner,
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
        let sandbox = Sandbox::new(directory, &options, limits)?;
        if mode == Mode::Write {
            FsBackend::make_directory(directory)?;
        }
        let log = Self::of(Runner::open(sandbox, mode, options, None)?)?;
        // This fails if the offsets are too high for the module, which the methods that return them could not say.
        let handle = &*log.handle;
        handle.runner.call(|guest| {
            handle.lowest.store(guest.lowest_offset()?.0, Relaxed);
            handle.next.store(guest.next_offset()?.0, Relaxed);
            handle.durable.store(guest.durable_offset()?.0, Relaxed);
            Ok(())
        })?;
        Ok(log)
    }

    pub(crate) fn of(runner: Arc<Runner>) -> Result<Self> {
        let handle = Handle {
            recovery_report: runner.call(Guest::recovery_report)?,
            runner,
            lowest: 0.into(),
            next: 0.into(),
            durable: 0.into(),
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
        self.handle.runner.close()
    }

    /// Closes the log and removes its files, like [`proglog::Log::remove`].
    ///
    /// # Errors
    ///
    /// Those of [`proglog::Log::remove`].
    pub fn remove(self) -> Result<()> {
        self.runner()?.remove()
    }

    /// Repairs the log in a directory, like [`proglog::Log::repair`]. The repair runs in a sandbox with the limits of
    /// [`Limits::of`].
    ///
    /// # Errors
    ///
    /// Those of [`proglog::Log::repair`].
    pub fn repair(directory: impl AsRef<Path>, options: Options) -> Result<Repair> {
        repair(directory.as_ref(), Mode::Write, &options)
    }

    /// Returns what [`Log::repair`] would change, like [`proglog::Log::plan_repair`].
    ///
    /// # Errors
    ///
    /// Those of [`proglog::Log::plan_repair`].
    pub fn plan_repair(directory: impl AsRef<Path>, options: Options) -> Result<Repair> {
        repair(directory.as_ref(), Mode::Read, &options)
    }
}

/// Repairs a log, or only plans that in [`Mode::Read`]. Holds the directory's lock either way.
fn repair(directory: &Path, mode: Mode, options: &Options) -> Result<Repair> {
    let limits = Limits::of(options);
    let sandbox = Sandbox::new(directory, options, limits)?;
    // Report a missing directory as such, and not as a failure to lock it.
    FsBackend::open_read_only(directory)?;
    let files = GuestDir::open(&sandbox.directory, Mode::Write, Arc::default())?;
    let memory = MemoryShare::new(&Arc::default(), limits.memory_bytes_max, None);
    let guest = Guest::instantiate(&sandbox, &files, options, memory);
    let repaired = guest
        .map_err(|fault| sandbox.start_error(fault))?
        .repair(mode);
    files.host().release();
    repaired.map_err(|fault| match fault {
        Fault::Refused(error) => *error,
        Fault::Broken(reason) => sandbox.trapped(format!(
            "the wasm module was discarded: {reason}. Each segment is either repaired or unchanged"
        )),
    })
}
