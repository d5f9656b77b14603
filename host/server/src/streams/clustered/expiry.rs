//! Expires the streams of joined servers.
//!
//! Each [confirmation](Clustered::confirm) applies the [rule](ExpiryRule) to the storage's clock. It ends an expired log with a
//! conditional mark, which a concurrent use defeats, and then [removes](super::removal) the stream. For streams that get no
//! request, the storage's catalog asks some server for a check, in which [`Catalog::erase_unchanged`] erases most in bulk.

use std::{sync::Arc, time::Duration};

use proglog_engine::{
    catalog::{Catalog, Entry, LogState},
    joined::{Mark, Tip, lost_race},
};

use super::{Clustered, forks::Released};
use crate::{
    ErrorKind, Home, Outcome, ServerError,
    log::Need,
    metadata::config::{Config, Expiry},
    streams::{
        Stream,
        checks::{Checker, pause_for_ended, retain_by_age},
        expiry::ExpiryRule,
    },
};

const FAR_FROM_EXPIRY: Duration = Duration::from_secs(30);

impl Checker for Clustered {
    fn catalog(&self) -> &dyn Catalog {
        self.storage().catalog()
    }

    fn config_in(&self, entry: &Entry) -> Option<Config> {
        let home = Home::of(entry.home.clone());
        let config = match Config::parse(&entry.config, &home) {
            Ok(Some(config)) => Ok(Some(config)),
            _ => Config::read(&home),
        };
        self.registry.note_damage(&home, config).ok()?
    }

    fn known_time_left(&self, config: &Config, log: LogState) -> Option<Duration> {
        let left = self
            .expiry()
            .time_left(&config.expiry, log.idle, log.now_ms);
        let may_restart = config.binding.is_none() && config.expiry.ttl_seconds.is_some();
        Some(left).filter(|it| !(may_restart && it.is_zero()))
    }

    fn check_stream(&self, name: &str) -> Outcome<Duration> {
        let (_pin, need) = (self.pin(name), Need::metadata());
        if let Some(cached) = self.registry.cached(name) {
            // Ignore errors: the confirmation meets them too.
            let _ = cached.file.refresh();
        }
        self.confirm(name, need)?;
        let Some(stream) = self.registry.cached(name) else {
            return Ok(Duration::MAX);
        };
        self.finish_redaction(&stream)?;
        if stream.is_leaving() {
            self.releasing_sources(|released| self.recount(name, released))?;
            return Ok(pause_for_ended(&stream));
        }
        let tip = stream.log().clustered()?.confirm(need.since, false)?;
        stream.log().current_bounds()?;
        let left = self.time_left(&stream, &tip);
        Ok(left.min(retain_by_age(&stream, |log| log.maintain(true), false)?))
    }
}

impl Clustered {
    /// Refreshes a stream, and removes it if it has ended or expired. Fails with `NoSuchStream` once it is erased.
    pub(super) fn examine(
        &self,
        stream: &Arc<Stream>,
        need: Need,
        released: &mut Released,
    ) -> Outcome<()> {
        if stream.is_deleted() {
            return self.finish_removal(stream, false, None, released);
        }
        let log = stream.log();
        let clustered = log.clustered()?;
        let tip = clustered.confirm(need.since, need.with_metadata)?;
        if !tip.has_ended {
            let has_time = || !self.time_left(stream, &tip).is_zero();
            // Read the settings again before an expiry: another server may have just changed them.
            let has_changed = || stream.file.refresh().map(|()| has_time());
            if has_time() || has_changed().map_err(|it| log.unless_erased(it.into()))? {
                if need.is_use {
                    log.activity.touch();
                    clustered.share_use(&tip, Duration::ZERO)?;
                }
                return Ok(());
            }
            // Mark conditionally, so that a concurrent use or change of the settings keeps the stream alive.
            match clustered.mark(Mark::End, Some(tip.version)) {
                // Do not expire a full log: it cannot store use marks, so it may only appear idle.
                Err(error) if error.log_kind() == Some(ErrorKind::Full) => return Ok(()),
                Err(ServerError::NoSuchStream) => return Err(lost_race().into()),
                marked => marked?,
            }
        }
        self.finish_removal(stream, false, None, released)
    }

    fn expiry(&self) -> ExpiryRule<'_> {
        ExpiryRule {
            clock: &self.settings.clock,
            catalog: self.catalog(),
            // A server waits a step before it looks whether its use is a step old.
            late_steps: 2,
        }
    }

    fn time_left(&self, stream: &Stream, tip: &Tip) -> Duration {
        (self.expiry()).time_left(&stream.current().expiry, tip.idle, tip.now_ms)
    }

    /// Returns whether a stream is known to be more than [`FAR_FROM_EXPIRY`] away from expiring.
    pub(crate) fn is_far_from_expiry(&self, stream: &Stream) -> bool {
        let expiry = &stream.current().expiry;
        let is_far = |tip: Tip| {
            let (by_ttl, by_time) = self.expiry().times_left(expiry, tip.idle, tip.now_ms);
            by_ttl.min(by_time) > FAR_FROM_EXPIRY
        };
        *expiry == Expiry::NEVER
            || (stream.log().clustered()).is_ok_and(|it| it.aged_tip().is_some_and(is_far))
    }
}
