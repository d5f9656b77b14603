//! A progress bar.

use std::{
    fmt::Write,
    io::{self, IsTerminal},
    sync::{
        OnceLock,
        mpsc::{RecvTimeoutError, channel},
    },
    thread,
    time::{Duration, Instant},
};

use indicatif::{HumanDuration, ProgressBar, ProgressState, ProgressStyle};

use crate::cli::output::note;

/// The bar is shown for operations that take longer than this.
const PROGRESS_AFTER: Duration = Duration::from_millis(500);
/// How often [`Progress::meanwhile`] updates the bar.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
const BAR: &str = "{wide_bar} {binary_bytes}/{binary_total_bytes} {speed}";
const SPINNER: &str = "{spinner} {binary_bytes} {speed}";
const ITEMS: &str = "{wide_bar} {human_pos}/{human_len} {msg}";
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
    /// Creates a progress tracker. `bytes_total` is the size of the work, if known. No bar is shown unless `is_wanted`.
    pub(crate) fn new(is_wanted: bool, bytes_total: Option<u64>) -> Self {
        Self {
            bytes_total,
            bytes: 0,
            bar: None,
            started: Instant::now(),
            is_wanted: is_wanted && io::stderr().is_terminal(),
        }
    }

    /// Runs a long operation on files, and shows how many bytes this process reads during it.
    pub(crate) fn of_work<T>(work: impl FnOnce() -> T) -> T {
        let before = bytes_read();
        let mut progress = Self::new(true, None);
        let done = progress.meanwhile(|| bytes_read().saturating_sub(before), work);
        progress.clear();
        done
    }

    /// Runs `work` with a progress bar. `work` gets a callback that takes the number of finished items and the total.
    pub(crate) fn of_items<T>(noun: &str, work: impl FnOnce(&(dyn Fn(u64, u64) + Sync)) -> T) -> T {
        let (started, is_wanted, bar) =
            (Instant::now(), io::stderr().is_terminal(), OnceLock::new());
        let done = work(&|done, all| {
            if is_wanted && started.elapsed() > PROGRESS_AFTER {
                let new = || {
                    let style = ProgressStyle::with_template(ITEMS).expect("the template is valid");
                    let bar = ProgressBar::new(all).with_style(style);
                    bar.with_message(noun.to_owned())
                };
                bar.get_or_init(new).set_position(done);
            }
        });
        bar.get()
            .into_iter()
            .for_each(ProgressBar::finish_and_clear);
        done
    }

    /// Creates a progress tracker for reading a log. Calls `bytes_total` only if the bar may be shown. The bar is
    /// hidden if the command writes to standard output (`prints`) and that is a terminal.
    pub(crate) fn of_log(prints: bool, bytes_total: impl FnOnce() -> Option<u64>) -> Self {
        let mut progress = Self::new(!(prints && io::stdout().is_terminal()), None);
        progress.bytes_total = progress.is_wanted.then(bytes_total).flatten();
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

    /// Runs `work`, and updates the bar while it runs. `bytes` returns the number of bytes processed so far.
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
                while is_done.recv_timeout(POLL_INTERVAL) == Err(RecvTimeoutError::Timeout) {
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

/// Returns how many bytes this process has read, or 0 on systems without `/proc`.
fn bytes_read() -> u64 {
    let counts = std::fs::read_to_string("/proc/self/io").unwrap_or_default();
    let read = counts.lines().find_map(|line| line.strip_prefix("rchar: "));
    read.and_then(|bytes| bytes.parse().ok()).unwrap_or(0)
}

/// Creates the bar. Computes the rate from `started`, because the operation begins before the bar appears.
fn new_bar(bytes_total: Option<u64>, started: Instant) -> ProgressBar {
    let rate = move |bytes: u64| bytes as f64 / started.elapsed().as_secs_f64().max(0.001);
    let (bar, template) = match bytes_total {
        Some(total) => (ProgressBar::new(total), BAR),
        None => (ProgressBar::new_spinner(), SPINNER),
    };
    let style = ProgressStyle::with_template(template).expect("the templates are valid");
    let speed = move |state: &ProgressState, out: &mut dyn Write| {
        let bytes_per_second = rate(state.pos());
        // Writing to the bar's buffer does not fail.
        let _ = write!(out, "{:.1} MiB/s", bytes_per_second / MIB);
        if let Some(total) = bytes_total {
            let seconds = total.saturating_sub(state.pos()) as f64 / bytes_per_second.max(1.0);
            let left = HumanDuration(Duration::from_secs_f64(seconds));
            let _ = write!(out, " {left} left");
        }
    };
    bar.with_style(style.with_key("speed", speed))
}
