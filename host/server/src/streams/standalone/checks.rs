//! Checks the streams that the catalog finds due for expiry or retention.

use std::{sync::Arc, time::Duration};

use proglog_engine::catalog::{Catalog, Entry, LogState};

use super::{Standalone, catalog::Stage};
use crate::{
    Home, Outcome,
    metadata::config::Config,
    streams::{
        Stream,
        checks::{Checker, PAUSE_MIN, pause_for_ended, retain_by_age},
    },
};

impl Checker for Standalone {
    fn catalog(&self) -> &dyn Catalog {
        &*self.catalog
    }

    /// Notes no damage, because the catalog's copy says nothing about the file.
    fn config_in(&self, entry: &Entry) -> Option<Config> {
        Config::parse(&entry.config, &Home::of(entry.home.clone())).ok()?
    }

    fn known_time_left(&self, config: &Config, log: LogState) -> Option<Duration> {
        Some(
            self.lookup
                .expiry()
                .time_left(&config.expiry, log.idle, log.now_ms),
        )
    }

    fn check_stream(&self, name: &str) -> Outcome<Duration> {
        // This reference prevents an eviction.
        let loaded = self.lookup.load_stream(name)?;
        if let Some(stream) = loaded.as_ref().filter(|it| self.lookup.is_ending(it)) {
            self.loader.load_forks_of(stream)?;
        }
        let Some(stream) = self.registry.cached(name) else {
            // Loading has dropped the stream's row, unless the stream is lost or the server is stopping.
            return Ok(if self.catalog.is_lost(name) {
                Duration::MAX
            } else {
                PAUSE_MIN
            });
        };
        self.redactions.try_to_finish_redaction(&stream)?;
        if self.lookup.is_expired(&stream) {
            stream.expire();
        }
        if self.lookup.is_ending(&stream) {
            self.remover.release_if_pinned(&stream);
            return Ok(pause_for_ended(&stream));
        }
        stream.log().current_bounds()?;
        let left = self.lookup.time_left(&stream);
        Ok(left.min(retain_by_age(&stream, |log| self.maintain(log), true)?))
    }

    fn finish_checks(&self, streams: &[Arc<Stream>]) {
        self.remover.remove_ended(streams);
    }
}

impl Standalone {
    /// Tells the catalog which streams have expired. Listing them is much faster than removing them.
    pub(super) fn list_expired(&self) {
        if self.loader.load_catalog(Stage::Read).is_err() {
            return;
        }
        for stream in self
            .registry
            .all()
            .iter()
            .filter(|it| self.lookup.is_ending(it))
        {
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
