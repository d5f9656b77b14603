//! The keys and intervals of a [`Catalog`]. It answers queries over all streams, so a joined server need not load
//! every stream.

use std::time::{Duration, SystemTime};

use serde::{Deserialize, de::IgnoredAny};

pub use crate::home::{Catalog, Entry, LogState, RemovedName, Totals};
use crate::wire::time_of;

/// The metadata file that lists the forks of a stream.
pub const FORKS_FILE: &str = "forks.json";
/// A stream's creation, removal or expiry check counts as abandoned after this long without progress.
pub const ABANDONED_AFTER: Duration = Duration::from_secs(60);
/// The minimum interval between two runs of age-based retention on an idle stream.
pub const RETAIN_EVERY: Duration = Duration::from_secs(10 * 60);
/// Caps the time until a stream's next expiry check, because a very long TTL could overflow the deadline.
pub const CHECK_WITHIN: Duration = Duration::from_secs(365 * 24 * 60 * 60);
/// Upper bound on the life number that a server assigns to a stream whose configuration lists no lives.
const DERIVED_LIFE_MAX: u64 = 1_000_000_000;

/// The values under which a catalog indexes a stream.
pub struct Keys {
    /// Empty if the configuration is damaged.
    pub name: String,
    pub owner: Option<String>,
    pub is_fork: bool,
    /// The number of the stream's latest life (generation of offsets), or an upper bound if no lives are listed.
    pub life: u64,
    pub expires: bool,
    /// The latest life's [binding](crate::joined::Edition::binding). `None` until a joined server uses the stream.
    pub binding: Option<u64>,
    /// The delay from writing the configuration to the first expiry or retention check. `None` if no check is needed.
    pub check_in: Option<Duration>,
}

/// The configuration fields from which [`Keys`] are derived.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Indexed {
    name: String,
    owner: Option<String>,
    fork: Option<IgnoredAny>,
    ttl_seconds: Option<u64>,
    expires_at: Option<String>,
    retain_seconds: Option<u64>,
    is_deleted: bool,
    redacting: Option<IgnoredAny>,
    binding: Option<u64>,
    lives: serde_json::Value,
}

impl Keys {
    #[must_use]
    pub fn of(config: &[u8]) -> Self {
        let config: Indexed = serde_json::from_slice(config).unwrap_or_default();
        let until = |time: SystemTime| time.duration_since(SystemTime::now()).unwrap_or_default();
        let checks = [
            config.ttl_seconds.map(Duration::from_secs),
            config.expires_at.as_deref().and_then(time_of).map(until),
            config.retain_seconds.map(|_| RETAIN_EVERY),
            (config.is_deleted || config.redacting.is_some()).then_some(ABANDONED_AFTER),
        ];
        Self {
            name: config.name,
            owner: config.owner,
            is_fork: config.fork.is_some(),
            life: config.lives["begun"]
                .as_array()
                .and_then(|it| it.last()?["number"].as_u64())
                .unwrap_or(DERIVED_LIFE_MAX),
            binding: config.binding,
            expires: config.ttl_seconds.is_some() || config.expires_at.is_some(),
            check_in: (checks.into_iter().flatten().min()).map(|it| it.min(CHECK_WITHIN)),
        }
    }
}
