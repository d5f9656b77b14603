//! Background checks of streams, independent of requests. The catalog lists the streams that are due.

use std::{
    sync::{Arc, OnceLock},
    time::Duration,
};

use proglog::Offset;
use proglog_engine::catalog::{
    ABANDONED_AFTER, CHECK_WITHIN, Catalog, Entry, LogState, RETAIN_EVERY,
};

use super::{policy::retention::is_only_summary, registry::Registry};
use crate::{
    Engine, ErrorKind, Outcome, ServerError,
    limits::blocking,
    log::{ServedLog, intact::past_gaps, limit_senders},
    metadata::config::Config,
    storage::home::Racing,
    streams::Stream,
};

/// How many logs are opened in parallel.
const OPENED_AT_ONCE: usize = 8;
/// The least time between two checks of a stream.
pub(super) const PAUSE_MIN: Duration = Duration::from_millis(500);
/// How often to check a stream for rare work: erasing a deleted source that outlived its last fork, and enforcing
/// retention on imported old records.
const RARELY: Duration = Duration::from_secs(24 * 60 * 60);

/// How a server judges the streams of its catalog.
pub(super) trait Checker: Sync {
    fn catalog(&self) -> &dyn Catalog;
    /// Returns `None` if the configuration cannot be read.
    fn config_in(&self, entry: &Entry) -> Option<Config>;
    /// Returns the time until a stream expires, or `None` if the next opening of its log will restart its time to live.
    fn known_time_left(&self, config: &Config, log: LogState) -> Option<Duration>;
    /// Ends a stream if it has expired, and otherwise enforces its retention. Returns the time until its next check.
    fn check_stream(&self, name: &str) -> Outcome<Duration>;
    /// Called after a batch, with the streams that went through [`Checker::check_stream`].
    fn finish_checks(&self, _streams: &[Arc<Stream>]) {}
}

/// Checks one batch of the streams that are due. Returns whether there were any.
pub(super) fn check_due(server: &dyn Checker, registry: &Registry) -> Outcome<bool> {
    let catalog = server.catalog();
    let due = (!registry.is_stopping())
        .then(|| catalog.take_due())
        .transpose()?
        .unwrap_or_default();
    if due.is_empty() {
        return Ok(false);
    }
    let (mut expired, mut checked, mut unclear) = (Vec::new(), Vec::new(), Vec::new());
    for entry in due {
        match check_entry(server, &entry) {
            Some(Duration::ZERO) => expired.push(entry),
            Some(time) => checked.push((entry, next_check(time))),
            None => unclear.push(entry),
        }
    }
    unclear.extend(catalog.erase_unchanged(expired)?);
    let outage = OnceLock::new();
    let opened = blocking::map(unclear, OPENED_AT_ONCE, |entry| {
        if registry.is_stopping() || outage.get().is_some() {
            return (entry, Some(PAUSE_MIN));
        }
        let time = unless_outage(server.check_stream(&entry.name), &entry.name);
        let time = time.unwrap_or_else(|error| {
            outage.get_or_init(|| error);
            Some(PAUSE_MIN)
        });
        (entry, next_check(time.unwrap_or(RETAIN_EVERY)))
    });
    let streams = Vec::from_iter(opened.iter().filter_map(|it| registry.cached(&it.0.name)));
    checked.extend(opened);
    catalog.postpone(&checked)?;
    server.finish_checks(&streams);
    outage.into_inner().map_or(Ok(true), Err)
}

/// Returns the time until a stream's next check, or zero if it only has to be erased. Returns `None` if its log must
/// be opened.
fn check_entry(server: &dyn Checker, entry: &Entry) -> Option<Duration> {
    let (log, config) = (entry.log?, server.config_in(entry)?);
    if log.has_ended || config.is_deleted || config.redacting.is_some() {
        return None;
    }
    match (
        server.known_time_left(&config, log)?,
        retention_age(&config),
    ) {
        // An expired fork cannot just be erased: it must also be removed from its source's list.
        (Duration::ZERO, _) => config.fork.is_none().then_some(Duration::ZERO),
        (left, None) => Some(left),
        (left, Some(age)) => (log.is_empty).then(|| left.min(age.clamp(RETAIN_EVERY, RARELY))),
    }
}

/// Enforces retention by age through `maintain`, and returns the time until it should run again. An empty log needs no
/// check if the catalog `hears_of_appends`.
pub(super) fn retain_by_age(
    stream: &Stream,
    maintain: impl FnOnce(&ServedLog),
    hears_of_appends: bool,
) -> Outcome<Duration> {
    let Some(age_max) = retention_age(&stream.current()) else {
        return Ok(Duration::MAX);
    };
    maintain(&stream.log());
    limit_senders();
    let (now_ms, has_segments) = (
        stream.settings.clock.now_ms(),
        stream.settings.home.disk.is_some(),
    );
    let find = |log: &dyn Engine, lowest| {
        let until = |offset: Offset, age_max: Duration| {
            let appended_ms = log.read(past_gaps(log, offset)).ok()?.appended_ms()?;
            Some(age_max.saturating_sub(Duration::from_millis(now_ms.saturating_sub(appended_ms))))
        };
        let mut segments = has_segments
            .then(|| log.segments().ok())
            .flatten()
            .unwrap_or_default();
        // A directory removes a segment when its last record is old, and ends the active one at a quarter of that age.
        let ending = segments.last().and_then(|it| until(it.base, age_max / 4));
        segments.retain(|it| it.base < it.next);
        let last = segments
            .first()
            .and_then(|it| until(Offset(it.next.0 - 1), age_max));
        (last
            .or_else(|| until(lowest, age_max))
            .into_iter()
            .chain(ending))
        .min()
    };
    let time = stream
        .log()
        .inspect(|log, bounds| match bounds.lowest == bounds.next {
            true if hears_of_appends => Ok(Some(Duration::MAX)),
            _ if is_only_summary(bounds.lowest, bounds.summary.as_deref(), bounds.closed_at) => {
                Ok(Some(RARELY))
            }
            _ => Ok(find(log, bounds.lowest)),
        })?;
    Ok(time.unwrap_or(age_max.min(RARELY)).max(RETAIN_EVERY))
}

/// Returns the time until the next check of a stream that is being removed, or stays for its forks.
pub(super) fn pause_for_ended(stream: &Stream) -> Duration {
    match stream.is_erased() {
        true => RARELY,
        false => ABANDONED_AFTER,
    }
}

fn retention_age(config: &Config) -> Option<Duration> {
    config.retention.of_log().age_max
}

fn next_check(time: Duration) -> Option<Duration> {
    (time < Duration::MAX).then(|| time.clamp(PAUSE_MIN, CHECK_WITHIN))
}

/// Passes on a storage outage as an error. Other errors affect only this stream, and become `Ok(None)`.
pub(super) fn unless_outage<T>(outcome: Outcome<T>, name: &str) -> Outcome<Option<T>> {
    match outcome {
        Ok(value) => return Ok(Some(value)),
        Err(error) if error.log_kind() == Some(ErrorKind::Unavailable) => return Err(error),
        Err(ServerError::Log(error)) if !error.is_lost_race() => {
            tracing::warn!("stream {name:?}: {error}")
        }
        Err(_) => {}
    }
    Ok(None)
}
