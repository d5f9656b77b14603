//! Compacts a stream by key: on request, or automatically whenever its size has doubled.
//!
//! Requests that wait for a compaction can occupy all of a user's threads, and delay other users' maintenance of that stream.

use std::time::Duration;

use proglog::maintain::{Compacted, Compaction};
use proglog_engine::joined::lost_race;

use super::{Stream, policy::FOR_EVER_MS};
use crate::{
    Outcome, ServerError,
    log::{Change, Cursor, rewritable},
    metadata::summary,
    storage::home::until_won,
};

/// The memory limit for the keys of an automatic compaction. Only one runs at a time.
const MEMORY_BYTES: u64 = 32 << 20;

impl Stream {
    /// Compacts the stream. If it has automatic compaction, the active segment is included. If `ends` is given, fails
    /// unless the stream ends at one of those cursors.
    pub(crate) fn compact(
        &self,
        compaction: &Compaction,
        ends: Option<&[Cursor]>,
    ) -> Outcome<Option<Compacted>> {
        let (log, home) = (self.log(), self.file.home());
        let alone = log.pause_maintenance();
        until_won(|| {
            log.confirm_now(true)?;
            let bounds = log.inspect(|_, bounds| Ok(bounds))?;
            let mut compaction = compaction.clone();
            // Keep all tombstones while there is a summary, which may still contain their keys.
            if bounds.summary.is_some() {
                compaction.tombstones_kept = Duration::from_millis(FOR_EVER_MS);
            }
            log.mutate_at(&alone, ends, Change::Compact, |engine| {
                let Some(joined) = rewritable(engine) else {
                    return engine.compact(&compaction);
                };
                // Stop at `bounds.next`: the stored state does not cover later records.
                joined.compact_if(&compaction, bounds.next, &|| {
                    let has_changed = joined.edition().history() != bounds.edition.history()
                        || bounds.summary.is_none()
                            && summary::describe(home)?
                                .is_some_and(|it| it.offset >= Some(bounds.lowest));
                    if has_changed {
                        Err(lost_race())
                    } else {
                        Ok(())
                    }
                })
            })
        })
    }

    /// Runs automatic compaction if the stream has grown enough. Skips a stream whose log is not in memory.
    pub(super) fn compact_if_due(&self) {
        if let Err(ServerError::Log(error)) = self.try_to_compact() {
            tracing::warn!("stream {:?}: {error}", self.config.name);
        }
    }

    fn try_to_compact(&self) -> Outcome<()> {
        let Some(seconds) = self.config.retention.compact_tombstone_seconds else {
            return Ok(());
        };
        let Some(log) = (self.awake_log()).filter(|it| !self.is_leaving() && it.needs_compaction())
        else {
            return Ok(());
        };
        // Check again after catching up: another server may have compacted the stream.
        if log.confirm_now(true)?.is_some() && !log.needs_compaction() {
            return Ok(());
        }
        let compaction = Compaction::new()
            .memory_bytes_max(MEMORY_BYTES)
            .tombstones_kept(Duration::from_secs(seconds))
            .now_ms(self.settings.clock.now_ms());
        self.compact(&compaction, None)?;
        Ok(())
    }
}
