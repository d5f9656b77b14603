//! Opens the log in a directory with one of the local engines.

use std::path::Path;

use proglog::{Options, storage::FsBackend};
use proglog_engine::{
    native::{self, NativeLog},
    outage::OutageReporter,
};
use proglog_sandbox::{Limits, WasmLog};

use crate::{Engine, Mode, Result, storage::files::remove_lone_marker};

/// The engine that runs a log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum)]
pub enum EngineKind {
    /// The wasm module under wasmtime, with access to the log's directory and nothing else.
    #[default]
    Wasm,
    /// The core as native code.
    Native,
}

impl EngineKind {
    pub(super) fn check_options(self, options: &Options) -> Result<()> {
        match self {
            Self::Wasm => WasmLog::check_options(options),
            Self::Native => Ok(options.validate()?),
        }
    }
}

/// Opens the log in `directory` with the given engine.
///
/// A log opened for writing recovers from a failed write or sync. The failed call returns the error, and the next call
/// that changes the log reopens the log first. If reopening fails, that call returns
/// [`ErrorKind::Poisoned`](crate::ErrorKind::Poisoned) with the reason, and reads still work. If unsynced records were
/// lost, their offsets become a gap and are never reused.
///
/// The native engine does not memory-map files. A failing disk therefore causes an error, not a signal.
///
/// # Errors
///
/// Returns the errors of [`Log::open`](proglog::Log::open), and [`ErrorKind::Trapped`](crate::ErrorKind::Trapped) if
/// the wasm module cannot be run.
pub fn open(
    kind: EngineKind,
    directory: &Path,
    mode: Mode,
    options: Options,
) -> Result<Box<dyn Engine>> {
    open_telling(kind, directory, mode, options, |_| ())
}

/// Opens the log like [`open`]. Also calls `tell` with a one-line message when appends start failing, when the log is
/// reopened, and when appends succeed again. Use this to notify a server's operator, who would not otherwise see the
/// errors.
///
/// # Errors
///
/// Returns the errors of [`open`].
pub fn open_telling(
    kind: EngineKind,
    directory: &Path,
    mode: Mode,
    options: Options,
    tell: impl Fn(&str) + Send + Sync + 'static,
) -> Result<Box<dyn Engine>> {
    if mode == Mode::Write {
        kind.check_options(&options)?;
        remove_lone_marker(directory);
        FsBackend::make_directory(directory)?;
    }
    open_existing(kind, directory, mode, options, Box::new(tell))
}

/// Like [`open_telling`], but fails if the directory is missing.
pub(super) fn open_existing(
    kind: EngineKind,
    directory: &Path,
    mode: Mode,
    options: Options,
    report: OutageReporter,
) -> Result<Box<dyn Engine>> {
    Ok(match (kind, mode) {
        (EngineKind::Native, Mode::Write) => {
            let log = NativeLog::open(directory, options)?;
            log.report_to(report);
            Box::new(log)
        }
        (EngineKind::Native, Mode::Read) => {
            let files = native::files_to_read(directory)?;
            Box::new(proglog::Log::open_read_only_on(files, options)?)
        }
        (EngineKind::Wasm, mode) => {
            let limits = Limits::of(&options);
            let log = WasmLog::open_existing(directory, mode, options, limits)?;
            log.report_to(report);
            Box::new(log)
        }
    })
}
