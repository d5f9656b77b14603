//! Decides whether a stream whose files are not in their place is present, removed or lost. The server and the commands
//! share this rule.

use std::collections::HashSet;

use proglog_engine::numbers::{Life, StreamId};

use super::Row;
use crate::{lock, metadata::lost::Removals, streams::clock::ServerClock};

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Presence {
    /// Its directory was renamed, and a server serves it from there.
    Present,
    Removed,
    Lost,
    /// Nothing shows a removal, but the catalog may be outdated.
    Unknown,
}

/// What the catalog and the removed directories say of such a stream. It outlives the catalog's lock.
pub(super) struct MissingStream {
    id: StreamId,
    life: Life,
    is_removed: bool,
    must_exist: bool,
}

impl MissingStream {
    /// Set `is_current` if every removal since the row was stored must have left evidence.
    pub(super) fn of(row: &Row, is_current: bool, removals: &Removals) -> Self {
        Self {
            id: row.id,
            life: row.life,
            is_removed: row.facts.is_deleted || row.is_among(removals),
            must_exist: is_current || row.inventory.lacks_stream(),
        }
    }

    pub(super) fn presence(
        &self,
        name: &str,
        misplaced: &HashSet<StreamId>,
        clock: &ServerClock,
    ) -> Presence {
        if misplaced.contains(&self.id) {
            Presence::Present
        } else if self.is_removed || lock(&clock.trace).has(name, self.life) {
            Presence::Removed
        } else if self.must_exist {
            Presence::Lost
        } else {
            Presence::Unknown
        }
    }
}
