//! The server's log output, as text or as lines of JSON.

use std::{
    backtrace::{Backtrace, BacktraceStatus},
    io, panic, thread,
};

use clap::ValueEnum;
use tracing::level_filters::LevelFilter;
use tracing_subscriber::{
    Layer,
    filter::Targets,
    fmt::{self, format::debug_fn},
    layer::SubscriberExt,
    registry,
    util::SubscriberInitExt,
};

use crate::cli::{
    stderr::{self, Stderr},
    text::{count, visible},
};

#[derive(Clone, Copy, Debug, Default, ValueEnum)]
pub(crate) enum LogFormat {
    /// Lines that begin with `proglog:`
    #[default]
    Text,
    /// JSON lines with timestamps
    Json,
}

#[derive(Clone, Copy, Debug, Default, ValueEnum)]
pub(crate) enum LogLevel {
    /// Errors and warnings
    // Warnings are always logged, because one of them reports a server without access control.
    #[value(alias = "warning", alias = "error")]
    Warn,
    /// Failures, recoveries and other operational events
    #[default]
    Info,
    /// Like `info`, plus every request
    Debug,
}

/// Logs on standard error from now on.
pub(crate) fn log_to_stderr(format: LogFormat, level: LogLevel) {
    let level = match level {
        LogLevel::Warn => LevelFilter::WARN,
        LogLevel::Info => LevelFilter::INFO,
        LogLevel::Debug => LevelFilter::DEBUG,
    };
    // Enable logging only for this project's crates, whose names all begin with `proglog`.
    let own = Targets::new().with_target("proglog", level);
    let log = fmt::layer().with_writer(|| Stderr).with_target(false);
    let text = debug_fn(|out, field, value| match field.name() {
        "message" => write!(out, "proglog: {}", visible(format!("{value:?}").as_bytes())),
        _ => Ok(()),
    });
    let log = match format {
        LogFormat::Text => log
            .without_time()
            .with_level(false)
            .fmt_fields(text)
            .boxed(),
        LogFormat::Json => log.json().flatten_event(true).boxed(),
    };
    // This fails only if a logger is already installed.
    let _ = registry().with(log).with(own).try_init();
}

/// Like [`log_to_stderr`], but queues all lines, including panic messages, so that a slow reader blocks no thread.
pub(super) fn log_without_waiting(format: LogFormat, level: LogLevel) -> io::Result<()> {
    stderr::use_queue(|lines| {
        let message = format!(
            "dropped {} of this log, which standard error did not take",
            count(lines, "line")
        );
        stderr::line_of("WARN", &message)
    })?;
    log_to_stderr(format, level);
    panic::set_hook(Box::new(|panic| {
        let (thread, backtrace) = (thread::current(), Backtrace::capture());
        let name = thread.name().unwrap_or_default();
        match backtrace.status() {
            BacktraceStatus::Captured => tracing::error!("thread {name:?} {panic}\n{backtrace}"),
            _ => tracing::error!("thread {name:?} {panic}"),
        }
        // Flush now, because a panic in the main thread ends the process.
        if name == "main" {
            stderr::flush();
        }
    }));
    Ok(())
}
