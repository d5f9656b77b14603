//! A progress bar.

use std::{
    fmt::Write,
    io::{self, IsTerminal},
    sync::mpsc::{RecvTimeoutError, channel},
    thread,
    time::{Duration, Instant},
};

use indicatif::{HumanDuration, ProgressBar, ProgressState, ProgressStyle};

use crate::cli::output::note;

/// The bar is shown for operations that take longer than this.
const PROGRESS_AFTER: Duration = Duration::from_millis(500);
/// How often [`Progress::meanwhile`] updates the bar.
const LOOK_EVERY: Duration = Duration::from_millis(100);
const MIB: f64 = 1024.0 * 1024.0;

/// The progress of a long operation, shown as a bar if standard error is a terminal.
pub(crate) struct Progress {
    bytes_total: Option<u64>,
    bytes: u64,
    bar: Option<ProgressBar>,
    started: Instant,
    is_wanted: bool,
}

impl Progress {
    /// Returns the progress of an operation on `bytes_total` bytes, if that number is known.
    fn of_bytes(bytes_total: Option<u64>) -> Self {
        Self {
            bytes_total,
            bytes: 0,
            bar: None,
            started: Instant::now(),
            is_wanted: io::stderr().is_terminal(),
        }
    }

    /// Returns the progress of an operation that shows none.
    pub(crate) fn none() -> Self {
        let mut progress = Self::of_bytes(None);
        progress.is_wanted = false;
        progress
    }

    /// Runs a long operation on files, and shows meanwhile how much this process reads.
    pub(crate) fn of_work<T>(work: impl FnOnce() -> T) -> T {
        let before = bytes_read();
        let mut progress = Self::of_bytes(None);
        let done = progress.meanwhile(|| bytes_read().saturating_sub(before), work);
        progress.clear();
        done
    }

    /// Returns the progress of reading an input of `bytes_total` bytes. Typed input has no bar.
    pub(crate) fn of_input(bytes_total: Option<u64>, is_terminal: bool) -> Self {
        let mut progress = Self::of_bytes(bytes_total);
        progress.is_wanted &= !is_terminal;
        progress
    }

    /// Returns the progress of reading a log. Calls `bytes_total` only if the bar may be shown. There is no bar if the
    /// operation `prints` to standard output and that is a terminal.
    pub(crate) fn of_log(prints: bool, bytes_total: impl FnOnce() -> Option<u64>) -> Self {
        let mut progress = Self::of_bytes(None);
        progress.is_wanted &= !(prints && io::stdout().is_terminal());
        if progress.is_wanted {
            progress.bytes_total = bytes_total();
        }
        progress
    }

    pub(crate) fn advance(&mut self, bytes: u64) {
        self.bytes += bytes;
        if self.is_wanted && self.bar.is_none() && self.started.elapsed() > PROGRESS_AFTER {
            self.bar = Some(new_bar(self.bytes_total, self.started));
        }
        if let Some(bar) = &self.bar {
            bar.set_position(self.bytes);
        }
    }

    /// Runs `work`, and updates the bar while it runs. `bytes` returns how many bytes the work has done so far.
    pub(crate) fn meanwhile<T>(
        &mut self,
        bytes: impl Fn() -> u64 + Send,
        work: impl FnOnce() -> T,
    ) -> T {
        if !self.is_wanted {
            return work();
        }
        thread::scope(|scope| {
            let (done, is_done) = channel::<()>();
            scope.spawn(move || {
                while is_done.recv_timeout(LOOK_EVERY) == Err(RecvTimeoutError::Timeout) {
                    // `bytes` can exceed the total, because some bytes may be read twice.
                    let bytes = bytes().min(self.bytes_total.unwrap_or(u64::MAX));
                    self.advance(bytes.saturating_sub(self.bytes));
                }
            });
            let worked = work();
            drop(done);
            worked
        })
    }

    /// Prints a note above the bar.
    pub(crate) fn note(&self, text: &str) {
        match &self.bar {
            Some(bar) => bar.suspend(|| note(text)),
            None => note(text),
        }
    }

    pub(crate) fn clear(&self) {
        if let Some(bar) = &self.bar {
            bar.finish_and_clear();
        }
    }
}

/// Returns how many bytes this process has read, or 0 where that is unknown.
fn bytes_read() -> u64 {
    let counts = std::fs::read_to_string("/proc/self/io").unwrap_or_default();
    let read = counts.lines().find_map(|line| line.strip_prefix("rchar: "));
    read.and_then(|bytes| bytes.parse().ok()).unwrap_or(0)
}

/// Creates the bar. The operation `started` before the bar appears, so the bar cannot compute the rate itself.
fn new_bar(bytes_total: Option<u64>, started: Instant) -> ProgressBar {
    let rate = move |bytes: u64| bytes as f64 / started.elapsed().as_secs_f64().max(0.001);
    let (bar, template) = match bytes_total {
        Some(total) => (
            ProgressBar::new(total),
            "{wide_bar} {binary_bytes}/{binary_total_bytes} {rate} {left}",
        ),
        None => (
            ProgressBar::new_spinner(),
            "{spinner} {binary_bytes} {rate}",
        ),
    };
    let style = ProgressStyle::with_template(template).map(|style| {
        style
            .with_key("rate", move |state: &ProgressState, out: &mut dyn Write| {
                // If this fails, the bar has no rate, which does not matter.
                let _ = write!(out, "{:.1} MiB/s", rate(state.pos()) / MIB);
            })
            .with_key("left", move |state: &ProgressState, out: &mut dyn Write| {
                let bytes = bytes_total.unwrap_or(0).saturating_sub(state.pos());
                let seconds = bytes as f64 / rate(state.pos()).max(1.0);
                let _ = write!(
                    out,
                    "{} left",
                    HumanDuration(Duration::from_secs_f64(seconds))
                );
            })
    });
    match style {
        Ok(style) => bar.with_style(style),
        Err(_) => bar,
    }
}
