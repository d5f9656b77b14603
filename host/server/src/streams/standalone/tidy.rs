//! The background work of a single server, and its stop.

use std::{
    sync::{Arc, atomic::Ordering::SeqCst},
    time::Duration,
};

use proglog_engine::catalog::Catalog;
use tokio::time::Instant;

use super::{
    Standalone,
    catalog::{Occasion, Stage},
};
use crate::{
    Outcome, Result, ServerError,
    log::ServedLog,
    metadata::manifest,
    metrics::METRICS,
    streams::{Stream, checks::check_due},
};

/// How long a backlog, such as removed streams' files, may delay the other background work.
const STEP_MAX: Duration = Duration::from_secs(1);

impl Standalone {
    pub(in crate::streams) fn tidy(&self) {
        self.journal.iter().for_each(|it| it.tidy());
        if !self.is_manifest_retired.load(SeqCst) {
            self.is_manifest_retired
                .store(manifest::retire(&self.settings.home).is_ok(), SeqCst);
        }
        self.continue_loading();
        let (streams, in_memory) = (self.registry.all(), self.registry.one_by_one());
        self.finish_operations(&streams);
        self.remover.remove_ended(&streams);
        self.losses.count_lost_logs(&streams);
        let had_streams = !streams.is_empty();
        drop(streams);
        self.tidy_catalog()
            .unwrap_or_else(|error| self.registry.note_failure(&error));
        self.sweep_files();
        for stream in in_memory {
            self.stop_if_replaced(&stream);
            stream.compact_if_due();
            self.catalog.note_use(&stream);
            if stream.is_idle() && (self.cache.is_spared(&stream) || !self.cache.evict(&stream)) {
                stream.awake_log().inspect(|it| it.close_if_unused());
            }
        }
        self.loader.patrol();
        self.registry.named().shrink();
        if had_streams || self.has_any() || self.settings.needs_clock_file() {
            self.space.store_precautions();
        }
        self.catalog.store_changes();
    }

    fn tidy_catalog(&self) -> Outcome<()> {
        check_due(self, &self.registry)?;
        METRICS.streams.set(self.catalog.count()?);
        Ok(self.catalog.erase_abandoned()?)
    }

    /// Loads the catalog for at most [`STEP_MAX`]. Returns `false` if that time was too short.
    fn continue_loading(&self) -> bool {
        let began = Instant::now();
        let has_time = || began.elapsed() < STEP_MAX;
        let loaded = self.loader.load_catalog_while(Stage::Compared, || {
            has_time() && !self.registry.is_stopping()
        });
        loaded.is_err() || has_time()
    }

    /// Stops a stream whose own directory was replaced. Its appends would otherwise go to the old files.
    fn stop_if_replaced(&self, stream: &Stream) {
        if let Err(error) = stream.file.check_same_directory()
            && self.settings.home.backend.check_in_charge().is_ok()
            && stream
                .awake_log()
                .is_some_and(|log| log.locked(|it| it.abandon(&error)))
        {
            self.registry.note_failure(&error.into());
        }
    }

    /// Enforces a log's retention, even on a full disk.
    pub(in crate::streams) fn maintain(&self, log: &ServedLog) {
        let _ = self.space.with_space(|| {
            log.maintain(true);
            Ok(())
        });
    }

    pub(in crate::streams) fn sweep(&self) {
        self.loader.compare_marked();
        loop {
            let is_loaded = self.continue_loading();
            let has_checked =
                check_due(self, &self.registry).inspect_err(|it| self.registry.note_failure(it));
            let is_swept = self.sweep_files();
            self.catalog.store_changes();
            if is_loaded && is_swept && !has_checked.unwrap_or(false) {
                return;
            }
        }
    }

    /// Deletes the files of removed streams for at most [`STEP_MAX`]. Returns `false` if that time was too short.
    fn sweep_files(&self) -> bool {
        let began = Instant::now();
        let has_time = || began.elapsed() < STEP_MAX;
        let delete = |()| {
            Ok(self
                .space
                .delete_removed(|| has_time() && !self.registry.is_stopping())?)
        };
        let deleted = self.lookup.check_not_replaced().and_then(delete);
        deleted
            .inspect_err(|it| self.registry.note_failure(it))
            .is_err()
            || has_time()
    }

    pub(in crate::streams) fn close(&self) -> Result<()> {
        if !self.settings.is_closed.load(SeqCst) {
            while self.replay.load_next_replayed() {}
            self.list_expired();
            self.finish_operations(&self.registry.all());
            self.space.store_trace();
        }
        let _no_batch = self.remover.pause();
        let closed = self.close_logs();
        // Otherwise the process could end before a new file has its owner.
        self.space.wait_for_writes();
        if let Err(error) = self.catalog.store(Occasion::Stop) {
            tracing::warn!(
                "the catalog is not stored ({error}), so every time to live begins again"
            );
            // Ignore errors: the expired streams then come back for another time to live.
            let _ =
                (self.catalog.expired_alone()).map(|store| self.space.with_space(|| Ok(store()?)));
        }
        closed
    }

    pub(super) fn close_logs(&self) -> Result<()> {
        let emptied = self.journal.iter().try_for_each(|it| it.close());
        self.settings.is_closed.store(true, SeqCst);
        let release = |it: &Arc<Stream>| {
            let stamp = self.cache.final_stamp(it);
            self.catalog.release(
                it,
                false,
                (stamp, self.losses.final_inventory(it, stamp.is_some())),
            );
        };
        emptied.and(self.registry.close_logs(release))
    }

    /// Finishes interrupted redactions, and rolls back failed configuration updates.
    pub(super) fn finish_operations(&self, streams: &[Arc<Stream>]) {
        for stream in streams {
            let mut done = self.redactions.try_to_finish_redaction(stream);
            if !stream.is_leaving() {
                done = done.and_then(|()| Ok(stream.file.undo_failed_update()?));
            }
            if let Err(ServerError::Log(error)) = done {
                tracing::warn!("stream {:?}: {error}", stream.config.name);
            }
        }
    }
}
