//! Changes the retention and the expiry of a stream that exists.

use proglog_engine::{joined::Mark, wire::time_of};
use serde::Serialize;
use serde_json::{Map, Value};

use super::{Ownership, Stream, Streams, policy::retention::Forecast};
use crate::{
    Engine, Outcome, ServerError,
    log::{Change, Cursor, Need},
    metadata::config::{Config, Expiry, StreamRetention},
    storage::home::until_won,
};

/// The settings of a stream that can be changed. `None` means no limit.
#[derive(Serialize)]
pub(crate) struct Changeable {
    ttl_seconds: Option<u64>,
    expires_at: Option<String>,
    retain_bytes: Option<u64>,
    retain_seconds: Option<u64>,
    /// Set in the answer to a change of the retention.
    #[serde(skip_serializing_if = "Option::is_none")]
    removes: Option<Forecast>,
}

/// New values for some of the [`Changeable`] settings.
#[derive(Clone, Default)]
pub(crate) struct SettingsChange {
    ttl_seconds: Option<Option<u64>>,
    expires_at: Option<Option<String>>,
    retain_bytes: Option<Option<u64>>,
    retain_seconds: Option<Option<u64>>,
    /// Part of the patch, so that an older server refuses it instead of making the change.
    pub(crate) is_dry_run: bool,
}

impl Changeable {
    pub(crate) fn of(stream: &Stream) -> Self {
        Self::new(&stream.current(), None)
    }

    fn new(config: &Config, removes: Option<Forecast>) -> Self {
        let Config {
            expiry, retention, ..
        } = config;
        Self {
            ttl_seconds: expiry.ttl_seconds,
            expires_at: expiry.expires_at.clone(),
            retain_bytes: retention.retain_bytes,
            retain_seconds: retention.retain_seconds,
            removes,
        }
    }
}

impl SettingsChange {
    /// Parses a JSON merge patch (RFC 7396), in which `null` removes a limit.
    pub(crate) fn parse(patch: &Map<String, Value>) -> Outcome<Self> {
        let mut change = Self::default();
        for (name, value) in patch {
            let invalid = |wanted| {
                ServerError::invalid(format!(
                    "{name} is invalid; give {wanted}, or null for no limit"
                ))
            };
            let limit = || match value {
                Value::Null => Ok(None),
                _ => (value.as_u64().filter(|&it| it > 0).map(Some))
                    .ok_or_else(|| invalid("a whole number above 0")),
            };
            match (name.as_str(), value) {
                ("dry_run", Value::Bool(is_set)) => change.is_dry_run = *is_set,
                ("ttl_seconds", _) => change.ttl_seconds = Some(limit()?),
                ("retain_bytes", _) => change.retain_bytes = Some(limit()?),
                ("retain_seconds", _) => change.retain_seconds = Some(limit()?),
                ("expires_at", Value::Null) => change.expires_at = Some(None),
                ("expires_at", Value::String(time))
                    if time.len() < 64 && time_of(time).is_some() =>
                {
                    change.expires_at = Some(Some(time.clone()));
                }
                ("expires_at", _) => return Err(invalid("a time such as 2030-12-31T23:59:59Z")),
                _ => {
                    return Err(ServerError::invalid(format!(
                        "{name:?} cannot be changed; give ttl_seconds, expires_at, retain_bytes or retain_seconds"
                    )));
                }
            }
        }
        match (&change.ttl_seconds, &change.expires_at) {
            (Some(Some(_)), Some(Some(_))) => Err(ServerError::invalid(
                "give ttl_seconds or expires_at, not both",
            )),
            _ => Ok(change),
        }
    }

    /// A stream has one kind of expiry, so setting one kind removes the other.
    fn apply(&self, config: &mut Config) {
        let (
            Expiry {
                ttl_seconds,
                expires_at,
            },
            given,
        ) = (config.expiry.clone(), self.clone());
        let has_time = matches!(given.expires_at, Some(Some(_)));
        let has_ttl = matches!(given.ttl_seconds, Some(Some(_)));
        config.expiry = Expiry {
            ttl_seconds: given
                .ttl_seconds
                .unwrap_or(ttl_seconds.filter(|_| !has_time)),
            expires_at: given.expires_at.unwrap_or(expires_at.filter(|_| !has_ttl)),
        };
        let old = &config.retention;
        config.set_retention(StreamRetention {
            retain_bytes: given.retain_bytes.unwrap_or(old.retain_bytes),
            retain_seconds: given.retain_seconds.unwrap_or(old.retain_seconds),
            ..*old
        });
    }
}

impl Streams {
    /// Changes a stream's settings durably, and enforces its new retention. Counts as a use of the stream. The caller
    /// must have claimed the name. If `ends` is given, fails unless the stream ends at one of those cursors.
    pub(crate) fn configure(
        &self,
        name: &str,
        change: &SettingsChange,
        ends: Option<&[Cursor]>,
    ) -> Outcome<Changeable> {
        let stream = self.get_confirmed(name, Need::end())?;
        let (log, before) = (stream.log(), stream.current());
        let _in_use = (!change.is_dry_run).then(|| log.in_use());
        log.check_end(ends)?;
        let mut given = Config::default();
        change.apply(&mut given);
        if given.expiry.at_ms().is_some_and(|it| it <= self.wall_ms()) {
            return Err(ServerError::invalid(
                "expires_at has passed; give a time in the future, or delete the stream",
            ));
        }
        let mut after = Config::clone(&before);
        change.apply(&mut after);
        let forecast = || {
            log.inspect(|engine, bounds| {
                Forecast::of(&self.settings, engine, &bounds, &after.retention.of_log())
            })
        };
        if change.is_dry_run {
            return Ok(Changeable::new(&after, Some(log.until_current(forecast)?)));
        }
        // Ignore errors: the change must also work on a full disk.
        let removes = (after.retention != before.retention)
            .then(forecast)
            .and_then(Result::ok);
        let update = |_: &dyn Engine| stream.file.update(|it| change.apply(it));
        let store = || {
            until_won(|| log.mutate_at(&log.pause_maintenance(), ends, Change::Configure, update))
                .map(|_| stream.current())
        };
        match &self.ownership {
            Ownership::Standalone(standalone) => {
                let retention = &standalone.space.with_space(store)?.retention;
                // The size of the segments depends on the size limit.
                if retention.retain_bytes != before.retention.retain_bytes {
                    log.close_soon();
                }
                if *retention != before.retention {
                    standalone.maintain(&log);
                }
            }
            Ownership::Clustered(_) => {
                // Mark a use first, or a new time to live could end an idle stream at once.
                until_won(|| log.clustered()?.mark(Mark::Use, None))?;
                let retention = &store()?.retention;
                until_won(|| log.clustered()?.mark(Mark::Reload, None))?;
                if *retention != before.retention {
                    log.maintain(true);
                }
            }
        }
        Ok(Changeable::new(&stream.current(), removes))
    }
}
