//! The rule for when a stream expires, on all engines. `standalone/expiry.rs` and `clustered/expiry.rs` apply it, and
//! `checks.rs` finds the streams that are due.
//!
//! A time to live also counts while no server runs. After such an outage, a stream has *grace*: it lasts as long again as
//! the outage took, up to its time to live or a day. Of the outages that end after it was due, only the first counts.

use std::time::Duration;

use proglog_engine::catalog::Catalog;

use super::clock::ServerClock;
use crate::{metadata::config::Expiry, streams::policy::use_step};

pub(super) const GRACE_MAX: Duration = Duration::from_secs(24 * 60 * 60);

pub(super) struct ExpiryRule<'a> {
    pub(super) clock: &'a ServerClock,
    /// Knows the outages.
    pub(super) catalog: &'a dyn Catalog,
    /// By how many [`use_step`] intervals a use may become known late.
    pub(super) late_steps: u32,
}

impl ExpiryRule<'_> {
    /// Returns the time until a stream expires, or [`Duration::MAX`]. `idle` and `now_ms` come from the storage's clock.
    pub(super) fn time_left(&self, expiry: &Expiry, idle: Duration, now_ms: u64) -> Duration {
        let (by_ttl, by_time) = self.times_left(expiry, idle, now_ms);
        match expiry.ttl_seconds.filter(|_| by_ttl.is_zero()) {
            Some(ttl) => self.grace(Duration::from_secs(ttl), idle).min(by_time),
            None => by_ttl.min(by_time),
        }
    }

    /// Returns the time left under `ttl_seconds` without grace, and under `expires_at`. Never asks the storage.
    pub(super) fn times_left(
        &self,
        expiry: &Expiry,
        idle: Duration,
        now_ms: u64,
    ) -> (Duration, Duration) {
        let lasts = |ttl| Duration::from_secs(ttl).saturating_add(self.late_steps * use_step(ttl));
        let until = |at_ms: u64| {
            Duration::from_millis(at_ms.saturating_sub(self.clock.now_ms().min(now_ms)))
        };
        (
            (expiry.ttl_seconds).map_or(Duration::MAX, |ttl| lasts(ttl).saturating_sub(idle)),
            expiry.at_ms().map_or(Duration::MAX, until),
        )
    }

    fn grace(&self, ttl: Duration, idle: Duration) -> Duration {
        let (grace_max, overdue) = (ttl.min(GRACE_MAX), idle.saturating_sub(ttl));
        // If the storage does not answer, assume that it has just recovered, so that the stream does not expire.
        self.catalog.recoveries().map_or(grace_max, |all| {
            let counted = all
                .iter()
                .take(all.partition_point(|it| it.age > overdue) + 1);
            let graces = counted.map(|it| it.outage.min(grace_max).saturating_sub(it.age));
            graces.max().unwrap_or_default()
        })
    }
}
