//! Takes unused streams out of memory, and leaves their last state in the catalog.

use std::{
    sync::{Arc, atomic::Ordering::SeqCst},
    time::Duration,
};

use super::Sole;
use crate::{budget::BUDGET, streams::Stream};

/// How long an idle stream may stay in memory for its next append.
const SPARED_FOR: Duration = Duration::from_secs(10 * 60);
/// Limits the number of idle streams in memory, in proportion to the journal's budget, which a quiet server hardly uses.
const JOURNAL_BYTES_PER_SPARED: u64 = 32 << 10;

impl Sole {
    /// Returns whether an idle stream stays in memory, because loading it would take most of an append's time.
    pub(super) fn is_spared(&self, stream: &Stream) -> bool {
        self.journal.as_ref().is_some_and(|it| it.is_usual())
            && stream.was_used()
            && !stream.file.may_lack_log.load(SeqCst)
            && self.streams_lost().is_none()
            && stream.unused_for() < Some(SPARED_FOR)
            && self.registry.named().len() as u64
                <= BUDGET.journal_bytes_max / JOURNAL_BYTES_PER_SPARED
    }

    /// Evicts a stream unless it is in use or has work left. Returns whether it was evicted.
    pub(super) fn evict(&self, stream: &Arc<Stream>) -> bool {
        let log = stream.awake_log();
        if !stream.is_unreferenced() || log.is_some_and(|it| it.needs_compaction()) {
            return false;
        }
        // Close the log first: the next request could not open it otherwise.
        log.inspect(|it| it.close_if_unused());
        let stamp = self.final_stamp(stream);
        let files = (stamp, self.final_inventory(stream, stamp.is_some()));
        let mut named = self.registry.named();
        if !named.has(stream) || !stream.is_unreferenced() {
            return false;
        }
        let Some(is_settled) = stream.is_settled_at_rest().filter(|_| !stream.must_stay()) else {
            return false;
        };
        self.catalog.release(stream, is_settled, files);
        named.remove(&stream.config.name);
        drop(named);
        // Ignore errors: the storage has all that was acknowledged.
        let _ = log.map(|it| it.close());
        true
    }

    /// Returns the stamp of a closed stream's files, if this server may have changed them. A stream that was only read keeps
    /// its stamp, so that the next comparison sees what another program has written meanwhile.
    pub(super) fn final_stamp(&self, stream: &Stream) -> Option<u64> {
        let file = &stream.file;
        let has_changed = file.was_opened.load(SeqCst)
            || self
                .catalog
                .with_row(&stream.config.name, |it| it.stamp == 0)?;
        let is_whole = stream.is_erased()
            || stream.awake_log().is_some_and(|it| it.is_stored())
            || !file.was_opened.load(SeqCst) && stream.is_settled_at_rest().is_some();
        (has_changed && is_whole && !file.may_differ() && !file.is_log_lost.load(SeqCst))
            .then(|| self.stamp_of(file.home()))?
    }
}

impl Stream {
    /// Returns whether the stream must stay in memory: for [`Sole::tidy`] to see it, or because its name does
    /// not lead to its files.
    fn must_stay(&self) -> bool {
        let is_emptied = self.is_deleted() && self.is_empty.load(SeqCst);
        (self.is_leaving() || self.is_marked_expired()) && !is_emptied
            || self.file.with(|it| it.has_unfinished_redaction())
            || self.file.may_differ()
            || self.file.is_log_lost.load(SeqCst)
            || !self.is_in_place()
    }
}
