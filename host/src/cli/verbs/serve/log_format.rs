//! What a server logs, as text for people or as lines of JSON.

use std::{fmt::Write, io};

use clap::ValueEnum;
use tracing::{
    Event, Subscriber,
    field::{Field, Visit},
    level_filters::LevelFilter,
};
use tracing_subscriber::{
    Layer,
    filter::Targets,
    fmt::{self, FmtContext, FormatEvent, FormatFields, format::Writer},
    layer::SubscriberExt,
    registry,
    registry::LookupSpan,
    util::SubscriberInitExt,
};

use crate::cli::text::visible;

#[derive(Clone, Copy, Debug, Default, ValueEnum)]
pub(crate) enum LogFormat {
    /// Lines that begin with `proglog:`
    #[default]
    Text,
    /// Lines of JSON with the time
    Json,
}

#[derive(Clone, Copy, Debug, Default, ValueEnum)]
pub(crate) enum LogLevel {
    /// What an operator should know
    #[default]
    Info,
    /// Also each request
    Debug,
}

/// Logs on standard error from now on.
pub(crate) fn log_to_stderr(format: LogFormat, level: LogLevel) {
    let level = match level {
        LogLevel::Info => LevelFilter::INFO,
        LogLevel::Debug => LevelFilter::DEBUG,
    };
    // The libraries log what concerns their authors.
    let own = Targets::new()
        .with_target("proglog", level)
        .with_target("proglog_host", level);
    let log = fmt::layer().with_writer(io::stderr);
    let log = match format {
        LogFormat::Text => log.event_format(Text).boxed(),
        LogFormat::Json => log.json().flatten_event(true).with_target(false).boxed(),
    };
    // This fails only if something logs already.
    let _ = registry().with(log).with(own).try_init();
}

/// Writes the message of an event in the form of all other messages of the program.
struct Text;

impl<S, N> FormatEvent<S, N> for Text
where
    S: Subscriber + for<'a> LookupSpan<'a>,
    N: for<'a> FormatFields<'a> + 'static,
{
    fn format_event(
        &self,
        _: &FmtContext<'_, S, N>,
        mut writer: Writer<'_>,
        event: &Event<'_>,
    ) -> std::fmt::Result {
        /// The message of an event.
        struct Message(String);
        impl Visit for Message {
            fn record_debug(&mut self, field: &Field, value: &dyn std::fmt::Debug) {
                if field.name() == "message" {
                    // Writing to a string does not fail.
                    let _ = write!(self.0, "{value:?}");
                }
            }
        }
        let mut message = Message(String::new());
        event.record(&mut message);
        writeln!(writer, "proglog: {}", visible(message.0.as_bytes()))
    }
}
