//! Expires the streams of a single server.
//!
//! Requests apply the [rule](ExpiryRule) themselves, and [remove](super::removal) a stream whose time to live is over before
//! they answer. A check removes the others when the catalog finds them due. A stopping server only lists them for the next start.

use std::{sync::Arc, time::Duration};

use proglog_engine::catalog::{Catalog, Entry, LogState};

use super::{Sole, catalog::Stage};
use crate::{
    Home, Outcome,
    streams::{
        Config, Expiry, Stream,
        checks::{Checker, PAUSE_MIN, pause_for_ended, retain_by_age},
        expiry::{ExpiryRule, GRACE_MAX},
    },
};

impl Checker for Sole {
    fn catalog(&self) -> &dyn Catalog {
        &self.catalog
    }

    /// Notes no damage, because the catalog's copy says nothing about the file.
    fn config_in(&self, entry: &Entry) -> Option<Config> {
        Config::parse(&entry.config, &Home::of(entry.home.clone())).ok()?
    }

    fn known_time_left(&self, config: &Config, log: LogState) -> Option<Duration> {
        Some(
            self.expiry()
                .time_left(&config.expiry, log.idle, log.now_ms),
        )
    }

    fn check_stream(&self, name: &str) -> Outcome<Duration> {
        // This reference prevents an eviction.
        let loaded = self.load_stream(name)?;
        if let Some(stream) = loaded.as_ref().filter(|it| self.is_ending(it)) {
            self.load_forks_of(stream)?;
        }
        let Some(stream) = self.registry.cached(name) else {
            // Loading has dropped the stream's row, unless the stream is lost or the server is stopping.
            return Ok(if self.catalog.is_lost(name) {
                Duration::MAX
            } else {
                PAUSE_MIN
            });
        };
        self.try_to_finish_redaction(&stream)?;
        if self.is_expired(&stream) {
            stream.expire();
        }
        if self.is_ending(&stream) {
            self.release_if_pinned(&stream);
            return Ok(pause_for_ended(&stream));
        }
        stream.log().current_bounds()?;
        let left = self.time_left(&stream);
        Ok(left.min(retain_by_age(&stream, |log| self.maintain(log), true)?))
    }

    fn finish_checks(&self, streams: &[Arc<Stream>]) {
        self.remove_ended(streams);
    }
}

impl Sole {
    fn expiry(&self) -> ExpiryRule<'_> {
        ExpiryRule {
            clock: &self.settings.clock,
            catalog: &self.catalog,
            late_steps: 0,
        }
    }

    fn time_left(&self, stream: &Stream) -> Duration {
        let (config, idle) = (stream.current(), stream.unused_for());
        let left = self
            .expiry()
            .time_left(&config.expiry, idle.unwrap_or_default(), u64::MAX);
        // A time to live of 0 ends with the last request.
        match idle.is_none() && config.expiry.ttl_seconds.is_some() {
            true => left.max(Duration::from_millis(1)),
            false => left,
        }
    }

    pub(super) fn is_expired(&self, stream: &Stream) -> bool {
        let has_expiry = stream.file.with(|it| it.expiry != Expiry::NEVER);
        stream.is_marked_expired() || has_expiry && self.time_left(stream).is_zero()
    }

    /// Returns whether a stream has expired, or its deletion has begun.
    pub(crate) fn is_ending(&self, stream: &Stream) -> bool {
        stream.is_leaving() || self.is_expired(stream)
    }

    /// Returns whether a stream could expire early, if it were used now and the server were killed. Grace covers most streams.
    pub(super) fn must_store_use(&self, stream: &Stream) -> bool {
        let is_at_risk = |ttl| {
            ttl > GRACE_MAX.as_secs() || stream.unused_for().is_some_and(|it| it.as_secs() >= ttl)
        };
        stream
            .file
            .with(|it| it.expiry.ttl_seconds)
            .is_some_and(is_at_risk)
            && self.catalog.lacks_use(&stream.config.name)
            && !self.is_ending(stream)
    }

    /// Makes an expiry durable before a client learns of it. The caller must have claimed the stream's name.
    pub(super) fn remove_if_expired(&self, stream: &Arc<Stream>) {
        if self.registry.is_named(stream) && !stream.is_leaving() && self.is_expired(stream) {
            stream.expire();
            // Ignore errors: a read must work on a failing disk, and the background work tries again.
            let _ = self.with_space(|| self.remove(stream));
        }
    }

    /// Removes those of the streams that have expired or are being deleted.
    pub(super) fn remove_ended(&self, streams: &[Arc<Stream>]) {
        let ended = Vec::from_iter(streams.iter().filter(|it| self.is_ending(it)).cloned());
        if self.knows_forks() {
            self.remove_due(ended.clone());
            self.erase_due(&ended);
        }
    }

    /// Tells the catalog which streams have expired. Listing them is much faster than removing them.
    pub(super) fn list_expired(&self) {
        if self.load_catalog(Stage::Read).is_err() {
            return;
        }
        for stream in self.registry.all().iter().filter(|it| self.is_ending(it)) {
            self.catalog.expire(&stream.config.name);
        }
        while let Ok(due @ [_, ..]) = self.catalog.take_due().as_deref() {
            let has_expired = |entry: &&Entry| {
                let time_left = |(config, log)| self.known_time_left(&config, log);
                self.config_in(entry).zip(entry.log).and_then(time_left) == Some(Duration::ZERO)
            };
            due.iter()
                .filter(has_expired)
                .for_each(|it| self.catalog.expire(&it.name));
        }
    }
}

impl Stream {
    /// Returns whether a kill would bring the stream back, if it had expired.
    pub(super) fn may_get_grace(&self) -> bool {
        !self.is_leaving() && self.file.with(|it| it.expiry.ttl_seconds.is_some())
    }
}
