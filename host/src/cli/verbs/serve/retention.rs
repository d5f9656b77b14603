//! Removes old segments from a log that is being served, with either engine.

use std::{fmt::Display, sync::Weak, time::Duration};

use clap::Args;
use proglog::Retention;
use proglog_host::{Engine, Error};
use tokio::time::interval;

use crate::cli::{
    options::{parse_bytes, parse_duration},
    output::note,
    text::count,
};

/// How often the server removes expired segments.
const POLL_INTERVAL: Duration = Duration::from_secs(10);

/// The retention options of a server.
#[derive(Clone, Copy, Debug, Args)]
#[command(next_help_heading = "Storage")]
pub(crate) struct RetentionArgs {
    /// Remove the oldest segments while the log is larger than this
    ///
    /// Only store files count towards the size. The active segment, which takes appends, is never removed. The server
    /// checks this every ten seconds.
    #[arg(long, value_name = "BYTES", value_parser = parse_bytes)]
    retain_bytes: Option<u64>,
    /// Remove records older than this, such as `36h` or `7d`
    ///
    /// Records are removed in whole segments, so some stay up to 25% longer. Age counts from the time of the append;
    /// the records' own timestamps are ignored. The server checks this every ten seconds.
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    retain_age: Option<Duration>,
}

impl RetentionArgs {
    pub(crate) fn retention(self) -> Retention {
        let mut retention = Retention::new();
        retention.bytes_max = self.retain_bytes;
        retention.age_max = self.retain_age;
        retention
    }
}

/// Removes expired segments at regular intervals, as long as the log is open. Warns if a removal fails or the clock may
/// be wrong. Consecutive identical warnings are printed once.
pub(crate) async fn retain(log: Weak<Box<dyn Engine>>) {
    let mut last_warning = String::new();
    let mut ticks = interval(POLL_INTERVAL);
    loop {
        ticks.tick().await;
        let Some(log) = log.upgrade() else { return };
        let done = tokio::task::spawn_blocking(move || {
            log.enforce_retention()?;
            Ok::<_, Error>(log.clock_ahead())
        });
        let warning = match done.await {
            Ok(Ok(ahead)) => ahead.map_or(String::new(), clock_warning),
            Ok(Err(error)) => not_removed(&error),
            Err(error) => not_removed(&error),
        };
        if !warning.is_empty() && warning != last_warning {
            note(&warning);
        }
        last_warning = warning;
    }
}

fn not_removed(error: &impl Display) -> String {
    format!("old segments could not be removed: {error}")
}

/// Returns the warning that the system clock has jumped ahead.
fn clock_warning(ahead: Duration) -> String {
    let days = count(ahead.as_secs() / (24 * 60 * 60), "day");
    format!("the clock jumped {days} ahead; retention by age is paused for an hour")
}
