//! Background checks of streams, independent of requests. The catalog lists the streams that are due.

use std::{sync::OnceLock, time::Duration};

use proglog::Offset;
use proglog_engine::catalog::{ABANDONED_AFTER, CHECK_WITHIN, Entry, LogState, RETAIN_EVERY};

use crate::{
    Engine, ErrorKind, Home, Outcome, ServerError, Streams, blocking,
    home::{CONFIG_FILE, Racing},
    lock,
    metrics::METRICS,
    served::{Need, limit_senders},
    sound::past_gaps,
    streams::{Config, Stream},
};

/// How many logs are opened in parallel.
const OPENED_AT_ONCE: usize = 8;
/// The least time between two checks of a stream.
const PAUSE_MIN: Duration = Duration::from_millis(500);
/// How often to check a stream for rare work: erasing a deleted source that outlived its last fork, and enforcing
/// retention on imported old records.
const RARELY: Duration = Duration::from_secs(24 * 60 * 60);

impl Streams {
    /// The part of [`Streams::tidy`] that asks the catalog. Stops at the first sign of an outage.
    pub(super) fn tidy_catalog(&self) -> Outcome<()> {
        let catalog = self.catalog();
        self.check_due()?;
        // Update the count in the background, so that a metrics request never blocks during an outage.
        METRICS.streams.set(catalog.count()?);
        // Finish removals: the server that marked a log as ended may have died before erasing the stream.
        let mut ended = self.all();
        ended.retain(|it| !it.is_leaving() && it.awake_log().is_some_and(|it| it.is_deleted()));
        for stream in ended.iter().take_while(|_| !self.is_stopping()) {
            let name = &stream.config.name;
            unless_outage(self.confirm(name, Need::end()), name)?;
        }
        self.forget_erased_damage()?;
        Ok(catalog.erase_abandoned()?)
    }

    /// Forgets the damaged streams that another program has deleted.
    fn forget_erased_damage(&self) -> Outcome<()> {
        let mut homes = Vec::from_iter(lock(&self.damaged).keys().cloned());
        // For a single server, a missing configuration is damage.
        homes.retain(|_| self.is_joined());
        for home in homes.iter().take_while(|_| !self.is_stopping()) {
            let stream = self
                .home()
                .backend
                .stream(home.rsplit('/').next().unwrap_or(home));
            match stream.read_start(CONFIG_FILE, 0) {
                Ok(None) => drop(lock(&self.damaged).remove(home)),
                Err(error) if error.kind() == ErrorKind::Unavailable => return Err(error.into()),
                _ => {}
            }
        }
        Ok(())
    }

    /// Checks one batch of the streams that are due. Returns whether there were any.
    pub(super) fn check_due(&self) -> Outcome<bool> {
        let catalog = self.catalog();
        let due = (!self.is_stopping())
            .then(|| catalog.take_due())
            .transpose()?
            .unwrap_or_default();
        if due.is_empty() {
            return Ok(false);
        }
        let (mut expired, mut checked, mut unclear) = (Vec::new(), Vec::new(), Vec::new());
        for entry in due {
            match self.check_entry(&entry) {
                Some(Duration::ZERO) => expired.push(entry),
                Some(time) => checked.push((entry, next_check(time))),
                None => unclear.push(entry),
            }
        }
        unclear.extend(catalog.erase_unchanged(expired)?);
        let outage = OnceLock::new();
        let opened = blocking::map(unclear, OPENED_AT_ONCE, |entry| {
            if self.is_stopping() || outage.get().is_some() {
                return (entry, Some(PAUSE_MIN));
            }
            let time = unless_outage(self.check_stream(&entry.name), &entry.name);
            let time = time.unwrap_or_else(|error| {
                outage.get_or_init(|| error);
                Some(PAUSE_MIN)
            });
            (entry, next_check(time.unwrap_or(RETAIN_EVERY)))
        });
        let streams = Vec::from_iter(opened.iter().filter_map(|it| self.cached(&it.0.name)));
        checked.extend(opened);
        catalog.postpone(&checked)?;
        self.remove_ended(&streams);
        outage.into_inner().map_or(Ok(true), Err)
    }

    /// Returns the time until a stream's next check, or zero if it only has to be erased. Returns `None` if its log must
    /// be opened.
    fn check_entry(&self, entry: &Entry) -> Option<Duration> {
        let (log, config) = (entry.log?, self.config_in(entry)?);
        if log.has_ended || config.is_deleted || config.redacting.is_some() {
            return None;
        }
        match (self.known_time_left(&config, log)?, retention_age(&config)) {
            // An expired fork cannot just be erased: it must also be removed from its source's list.
            (Duration::ZERO, _) => config.fork.is_none().then_some(Duration::ZERO),
            (left, None) => Some(left),
            (left, Some(age)) => (log.is_empty).then(|| left.min(age.clamp(RETAIN_EVERY, RARELY))),
        }
    }

    /// Removes a stream if it has expired, and otherwise enforces its retention. Returns the time until its next check.
    fn check_stream(&self, name: &str) -> Outcome<Duration> {
        let (_pin, need) = (self.pin(name), Need::metadata());
        if let Some(cached) = self.cached(name).filter(|_| self.is_joined()) {
            // Ignore errors: the confirmation meets them too.
            let _ = cached.file.refresh();
        }
        // On a single server, this reference prevents an eviction.
        let _loaded = self
            .own_catalog()
            .map(|_| self.load_stream(name))
            .transpose()?;
        self.confirm(name, need)?;
        let Some(stream) = self.cached(name) else {
            // A single server has dropped the stream's row, unless it is stopping.
            return Ok(self.own_catalog().map_or(Duration::MAX, |_| PAUSE_MIN));
        };
        self.try_to_finish_redaction(&stream)?;
        if stream.is_expired() {
            stream.expire();
        }
        if stream.is_ending() {
            match self.is_joined() {
                true => self.recount(name)?,
                false => self.release_if_pinned(&stream),
            }
            return Ok(if stream.is_erased() {
                RARELY
            } else {
                ABANDONED_AFTER
            });
        }
        let log = stream.log();
        let tip = log
            .is_joined()
            .then(|| log.confirm(need.since, false))
            .transpose()?;
        log.current_bounds()?;
        Ok(stream
            .time_left(tip.as_ref())
            .min(self.retain_by_age(&stream)?))
    }

    /// Enforces retention by age, and returns the time until it should run again.
    fn retain_by_age(&self, stream: &Stream) -> Outcome<Duration> {
        let Some(age_max) = retention_age(&stream.current()) else {
            return Ok(Duration::MAX);
        };
        self.maintain(&stream.log());
        limit_senders();
        let (now_ms, has_segments) = (self.settings.clock.now_ms(), self.home().disk.is_some());
        let find = |log: &dyn Engine, lowest| {
            let until = |offset: Offset, age_max: Duration| {
                let appended_ms = log.read(past_gaps(log, offset)).ok()?.appended_ms()?;
                Some(
                    age_max
                        .saturating_sub(Duration::from_millis(now_ms.saturating_sub(appended_ms))),
                )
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
                // A single server's catalog hears of the next append.
                true if self.own_catalog().is_some() => Ok(Some(Duration::MAX)),
                _ => Ok(find(log, bounds.lowest)),
            })?;
        Ok(time.unwrap_or(age_max.min(RARELY)).max(RETAIN_EVERY))
    }

    /// Returns `None`, and notes the damage, if the configuration cannot be read.
    pub(super) fn config_in(&self, entry: &Entry) -> Option<Config> {
        let home = Home::of(entry.home.clone());
        let config = match Config::parse(&entry.config, &home) {
            // A single server's own catalog says nothing about the file.
            parsed if !self.is_joined() => return parsed.ok()?,
            Ok(Some(config)) => Ok(Some(config)),
            _ => Config::read(&home),
        };
        self.note_damage(&home, config).ok()?
    }

    /// Returns the time until a stream expires, or `None` if the next opening of its log will restart its time to live.
    pub(super) fn known_time_left(&self, config: &Config, log: LogState) -> Option<Duration> {
        let left = self
            .settings
            .time_left(&config.expiry, log.idle, log.now_ms);
        let may_restart =
            self.is_joined() && config.binding.is_none() && config.expiry.ttl_seconds.is_some();
        Some(left).filter(|it| !(may_restart && it.is_zero()))
    }
}

fn retention_age(config: &Config) -> Option<Duration> {
    config.retention.of_log().age_max
}

fn next_check(time: Duration) -> Option<Duration> {
    (time < Duration::MAX).then(|| time.clamp(PAUSE_MIN, CHECK_WITHIN))
}

/// Passes on a storage outage as an error. Other errors affect only this stream, and become `Ok(None)`.
fn unless_outage<T>(outcome: Outcome<T>, name: &str) -> Outcome<Option<T>> {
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
