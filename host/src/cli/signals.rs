//! Handles Ctrl-C and SIGTERM. The first signal requests a graceful stop; a second signal ends the process at once.

use std::{
    io,
    process::ExitCode,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    thread,
};

use tokio::runtime::{Builder, Runtime};

pub(crate) use crate::cli::system::{Hangups, Signals, take_file_size_signal};
use crate::cli::{
    failure::Failure,
    system::{SIGNAL_DELAY, set_on_signal, unwatched},
};

/// A flag that is set by the first signal. Long operations poll it.
pub(crate) struct Stopped(Arc<AtomicUsize>);

impl Stopped {
    /// Starts to listen for signals. The first signal sets the code that [`Stopped::exit`] returns, then calls `wake`.
    /// A second signal ends the process.
    pub(crate) fn listen(wake: impl FnOnce() + Send + 'static) -> Result<Self, Failure> {
        // Skip the signal thread: the fuzzer runs thousands of commands in one process, and each would leak one.
        if cfg!(fuzzing) {
            return Ok(Self(Arc::default()));
        }
        let runtime = build_runtime(Builder::new_current_thread().enable_io());
        let runtime = runtime.map_err(unwatched)?;
        let mut signals = runtime.block_on(async { Signals::take() })?;
        let stopped = Arc::new(AtomicUsize::new(0));
        // Also set the flag directly in the signal handler. Ctrl-C on a pipeline closes our input too, and the thread
        // below may run too late to keep that from looking like a normal end of input.
        set_on_signal(&stopped)?;
        let exit = Arc::clone(&stopped);
        thread::spawn(move || {
            exit.store(runtime.block_on(signals.next()).into(), Ordering::Relaxed);
            wake();
            std::process::exit(runtime.block_on(signals.next()).into());
        });
        Ok(Self(stopped))
    }

    /// Returns whether a signal is why the input has just ended.
    pub(crate) fn has_ended_input(&self) -> bool {
        thread::sleep(SIGNAL_DELAY);
        self.exit().is_some()
    }

    /// Returns the exit code of the signal, or `None` if no signal has arrived.
    pub(crate) fn exit(&self) -> Option<ExitCode> {
        let exit = u8::try_from(self.0.load(Ordering::Relaxed)).ok()?;
        (exit != 0).then(|| ExitCode::from(exit))
    }
}

/// Builds a runtime, or fails without a panic if descriptors are short.
pub(crate) fn build_runtime(builder: &mut Builder) -> io::Result<Runtime> {
    proglog_engine::check_runtime_descriptors()?;
    builder.build()
}
