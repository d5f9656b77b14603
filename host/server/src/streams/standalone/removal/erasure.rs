//! Decides when the records of a removed stream that has forks are [erased](crate::streams::erasure).

use std::sync::{Arc, PoisonError, atomic::Ordering::SeqCst};

use super::StreamRemover;
use crate::{
    Outcome,
    streams::{Stream, erasure::erase_files},
};

impl StreamRemover {
    /// Erases the deleted ones of these streams whose time is over, and newer ones while the disk is low.
    pub(in crate::streams) fn erase_due(&self, streams: &[Arc<Stream>]) {
        let is_due = |stream: &&Arc<Stream>| {
            let removed_ms = stream.file.with(|it| it.removed_ms).unwrap_or(0);
            let is_oldest = || {
                self.removed_files
                    .oldest_ms()
                    .is_none_or(|it| it >= removed_ms)
            };
            // On NATS, no removed stream is kept.
            let is_kept = self.settings.home.disk.is_some() && !stream.is_erased();
            !is_kept
                || self.space.is_kept_enough(removed_ms)
                || is_oldest() && self.space.is_disk_low()
        };
        let deleted = (streams.iter()).filter(|it| it.is_deleted() && !it.is_empty.load(SeqCst));
        for stream in deleted.filter(is_due) {
            let _no_stop = self.removing.read().unwrap_or_else(PoisonError::into_inner);
            if let Some(_claim) = self.registry.claims.try_claim(&[&stream.config.name])
                && !self.registry.is_stopping()
                && self.registry.is_named(stream)
                && let Err(error) = self.space.with_space(|| self.erase(stream))
            {
                self.registry.note_failure(&error);
            }
        }
    }

    /// Erases a deleted stream. The caller must have claimed its name. Safe to retry.
    pub(in crate::streams) fn erase(&self, stream: &Stream) -> Outcome<()> {
        let (log, home) = (stream.log(), stream.file.home());
        let _alone = log.pause_maintenance();
        // Store the flag first: a stream with only some of its files must not be brought back.
        if !stream.is_erased() {
            stream.file.update(|it| it.is_erased = true)?;
        }
        // Ignore errors: the records are being deleted.
        let _ = log.close();
        erase_files(&self.settings.home, home)?;
        stream.file.usage.iter().for_each(|it| it.set(0));
        stream.is_empty.store(true, SeqCst);
        Ok(())
    }
}
