//! Expires the streams of a single server.
//!
//! Requests apply the [rule](ExpiryRule) themselves, and [remove](super::removal) a stream whose time to live is over before
//! they answer. A check removes the others when the catalog finds them due. A stopping server only lists them for the next start.

use std::time::Duration;

use super::lookup::Lookup;
use crate::{
    metadata::config::Expiry,
    streams::{
        Stream,
        expiry::{ExpiryRule, GRACE_MAX},
    },
};

impl Lookup {
    pub(super) fn expiry(&self) -> ExpiryRule<'_> {
        ExpiryRule {
            clock: &self.settings.clock,
            catalog: &*self.catalog,
            late_steps: 0,
        }
    }

    pub(super) fn time_left(&self, stream: &Stream) -> Duration {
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
}

impl Stream {
    /// Returns whether a kill would bring the stream back, if it had expired.
    pub(super) fn may_get_grace(&self) -> bool {
        !self.is_leaving() && self.file.with(|it| it.expiry.ttl_seconds.is_some())
    }
}
