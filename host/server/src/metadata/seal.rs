//! `expired.json`: the streams that had expired at the last stop, and the *seal* that vouches for the catalog's last uses.
//!
//! The catalog has a copy of the seal, which each start and stop renews. They differ if the catalog is stale or was copied,
//! or if a release without a catalog has served the streams: such a release removes this file.

use std::collections::BTreeSet;

use proglog_engine::numbers::{Life, StreamId};
use serde::{Deserialize, Serialize};

use crate::{Home, Result, random};

pub(crate) const FILE: &str = "expired.json";

/// The content of [`FILE`].
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Seal {
    /// Each stream's id and last life. An append by another program begins a new life, which invalidates the entry.
    pub(crate) streams: BTreeSet<(StreamId, Life)>,
    /// A random number.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    seal: Option<u64>,
}

/// A seal's number, and the [birth](crate::storage::home::disk::Disk::birth) of its file.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Imprint(u64, u64);

impl Imprint {
    /// Returns an imprint beside which this one looks like a copy.
    pub(crate) fn of_original(self) -> Self {
        Self(self.0, !self.1)
    }

    pub(crate) fn is_copy_of(self, other: Self) -> bool {
        self.0 == other.0 && self.1 != other.1
    }
}

impl Seal {
    /// Returns the expired streams and the seal. An unreadable file has neither, so every time to live begins again.
    pub(crate) fn read(server: &Home) -> (BTreeSet<(StreamId, Life)>, Option<Imprint>) {
        let Self { streams, seal } = server.read_json(FILE).ok().flatten().unwrap_or_default();
        (streams, seal.map(|it| Imprint(it, birth(server))))
    }

    /// Writes a new seal, and returns it.
    pub(crate) fn renew(server: &Home, streams: BTreeSet<(StreamId, Life)>) -> Result<Imprint> {
        let seal = random();
        let content = Self {
            streams,
            seal: Some(seal),
        };
        server.write_json(FILE, &content)?;
        Ok(Imprint(seal, birth(server)))
    }
}

/// Returns a number that a copy of the file does not share.
fn birth(server: &Home) -> u64 {
    let place = server.disk.as_ref().zip(server.backend.path());
    place.map_or(0, |(disk, path)| disk.birth(&path.join(FILE)))
}

/// Removes the stream with this id from the list of a stopped server.
pub(crate) fn unlist_expired(server: &Home, id: StreamId) -> Result<()> {
    let (mut streams, _) = Seal::read(server);
    if streams.extract_if(.., |it| it.0 == id).count() > 0 {
        Seal::renew(server, streams)?;
    }
    Ok(())
}
