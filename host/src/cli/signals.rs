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

use crate::cli::failure::Failure;

/// The signals that ask the process to stop.
pub(crate) struct Signals {
    #[cfg(unix)]
    interrupt: tokio::signal::unix::Signal,
    #[cfg(unix)]
    terminate: tokio::signal::unix::Signal,
}

impl Signals {
    /// Installs handlers, so that the signals no longer end the process. Must be called within a tokio runtime.
    pub(crate) fn take() -> Result<Self, Failure> {
        #[cfg(unix)]
        {
            use tokio::signal::unix::{SignalKind, signal};
            let take = |kind| signal(kind).map_err(|error| unwatched(&error));
            Ok(Self {
                interrupt: take(SignalKind::interrupt())?,
                terminate: take(SignalKind::terminate())?,
            })
        }
        #[cfg(not(unix))]
        Ok(Self {})
    }

    /// Waits for the next signal. Returns the exit code that shells report for a process ended by that signal.
    pub(crate) async fn next(&mut self) -> u8 {
        #[cfg(unix)]
        return tokio::select! {
            _ = self.interrupt.recv() => 130,
            _ = self.terminate.recv() => 143,
        };
        #[cfg(not(unix))]
        {
            // If the handler cannot be installed, no signal will be reported, so wait forever.
            if tokio::signal::ctrl_c().await.is_err() {
                std::future::pending::<()>().await;
            }
            130
        }
    }
}

/// SIGHUP, which asks a server to read its files again.
pub(crate) struct Hangups(#[cfg(unix)] tokio::signal::unix::Signal);

impl Hangups {
    /// Installs a handler, so that the signal no longer ends the process. Must be called within a tokio runtime.
    pub(crate) fn take() -> Result<Self, Failure> {
        #[cfg(unix)]
        {
            use tokio::signal::unix::{SignalKind, signal};
            (signal(SignalKind::hangup()).map(Self)).map_err(|error| unwatched(&error))
        }
        #[cfg(not(unix))]
        Ok(Self())
    }

    pub(crate) async fn next(&mut self) {
        #[cfg(unix)]
        self.0.recv().await;
        #[cfg(not(unix))]
        std::future::pending::<()>().await;
    }
}

/// Catches SIGXFSZ, so that a write beyond the file size limit (`ulimit -f`) returns an error instead of killing the
/// process.
pub(crate) fn take_file_size_signal() {
    // Ignore errors: the handler is optional.
    #[cfg(unix)]
    let _ = signal_hook::flag::register(signal_hook::consts::SIGXFSZ, Arc::default());
}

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
        let runtime = runtime.map_err(|error| unwatched(&error))?;
        let mut signals = runtime.block_on(async { Signals::take() })?;
        let stopped = Arc::new(AtomicUsize::new(0));
        // Also set the flag directly in the signal handler. Ctrl-C on a pipeline closes our input too, and the thread
        // below may run too late to keep that from looking like a normal end of input.
        #[cfg(unix)]
        for (signal, exit) in [
            (signal_hook::consts::SIGINT, 130),
            (signal_hook::consts::SIGTERM, 143),
        ] {
            let set = signal_hook::flag::register_usize(signal, Arc::clone(&stopped), exit);
            set.map_err(|error| unwatched(&error))?;
        }
        let exit = Arc::clone(&stopped);
        thread::spawn(move || {
            exit.store(runtime.block_on(signals.next()).into(), Ordering::Relaxed);
            wake();
            std::process::exit(runtime.block_on(signals.next()).into());
        });
        Ok(Self(stopped))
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

fn unwatched(error: &io::Error) -> Failure {
    Failure::new("io", format!("could not watch for signals: {error}"))
}
