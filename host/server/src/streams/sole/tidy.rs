//! The background work on a server's streams: expiry, retention, compaction and closing.

use std::{
    iter, mem,
    sync::{Arc, PoisonError, Weak, atomic::Ordering::SeqCst},
    time::Duration,
};

use proglog_engine::catalog::Entry;
use tokio::time::Instant;

use super::catalog::{Occasion, Stage};
use crate::{
    Result, ServerError, blocking,
    served::ServedLog,
    streams::{Stream, Streams, registry::named::Named},
};

/// A stream leaves memory after this time without use.
const IDLE: Duration = Duration::from_secs(30);
/// How long a backlog, such as removed streams' files, may delay the other background work.
const STEP_MAX: Duration = Duration::from_secs(1);
/// How many streams are closed in parallel when the server stops, so that their syncs can share disk flushes.
const CLOSED_AT_ONCE: usize = 32;

impl Streams {
    /// Closes idle streams, enforces retention by age, and compacts streams. Also does the work of [`Streams::sweep`]
    /// and [`Streams::watch`]. Call this every few seconds.
    pub fn tidy(&self) {
        self.watch();
        self.retain_root();
        self.settings.journal.iter().for_each(|it| it.tidy());
        self.continue_loading();
        let streams = self.all();
        self.finish_operations(&streams);
        self.remove_ended(&streams);
        self.count_lost_logs(&streams);
        // Hold one stream at a time, so that the others can be evicted.
        let streams = Vec::from_iter(streams.into_iter().map(|it| Arc::downgrade(&it)));
        self.tidy_catalog()
            .unwrap_or_else(|error| self.note_failure(&error));
        self.sweep_files();
        let has_streams = !streams.is_empty() || self.has_any();
        for stream in streams
            .iter()
            .take_while(|_| !self.is_stopping())
            .filter_map(Weak::upgrade)
        {
            self.stop_if_replaced(&stream);
            if let Err(ServerError::Log(error)) = stream.compact_if_due() {
                tracing::warn!("stream {:?}: {error}", stream.config.name);
            }
            self.own_catalog().inspect(|it| it.note_use(&stream));
            if stream.unused_for() > Some(IDLE) && !self.evict(&stream) {
                stream.awake_log().inspect(|it| it.close_if_unused());
            }
        }
        self.shrink_cache();
        self.settings.accounts.tidy();
        // Keep `clock.json` current even without streams, or the next start would suspect a clock jump.
        let has_state = self.settings.state_bytes_max.load(SeqCst) > 0;
        if (has_streams || has_state || self.settings.clock.is_stored())
            && !self.catalog().is_resting()
        {
            self.store_precautions();
        }
        self.store_catalog();
    }

    /// Loads the catalog for at most [`STEP_MAX`]. Returns `false` if that time was too short.
    fn continue_loading(&self) -> bool {
        let began = Instant::now();
        let has_time = || began.elapsed() < STEP_MAX;
        let loaded = self.load_catalog_while(Stage::Compared, || has_time() && !self.is_stopping());
        loaded.is_err() || has_time()
    }

    pub(in crate::streams) fn store_catalog(&self) {
        // Ignore errors: the streams work without it, and their own writes report a failing disk.
        let _ = self.own_catalog().map(|it| it.store(Occasion::Routine));
    }

    /// Stops a stream whose own directory was replaced. Its appends would otherwise go to the old files.
    fn stop_if_replaced(&self, stream: &Stream) {
        if let Err(error) = stream.file.check_same_directory()
            && self.check_in_charge().is_ok()
            && stream.awake_log().is_some_and(|it| it.abandon(&error))
        {
            self.note_failure(&error.into());
        }
    }

    /// Enforces a log's retention, even on a full disk.
    pub(in crate::streams) fn maintain(&self, log: &ServedLog) {
        let _ = self.with_space(|| {
            log.maintain(true);
            Ok(())
        });
    }

    /// Loads and stores the catalog, and checks the streams that are due for expiry or retention. Deletes the files of
    /// removed streams when their [time](Streams::with_removed_kept) is over, or oldest first if the disk runs low on bytes
    /// or inodes. Call this every second on a thread of its own, so that no compaction in [`Streams::tidy`] delays it.
    pub fn sweep(&self) {
        self.compare_marked();
        loop {
            let is_loaded = self.continue_loading();
            let has_checked = self.check_due().inspect_err(|it| self.note_failure(it));
            let is_swept = self.sweep_files();
            self.store_catalog();
            if is_loaded && is_swept && !has_checked.unwrap_or(false) {
                return;
            }
        }
    }

    /// Removes those of a single server's streams that have expired or are being deleted.
    pub(in crate::streams) fn remove_ended(&self, streams: &[Arc<Stream>]) {
        let ended = Vec::from_iter(streams.iter().filter(|it| it.is_ending()).cloned());
        if !self.is_joined() && self.knows_forks() {
            self.remove_due(ended.clone());
            self.erase_due(&ended);
        }
    }

    /// Deletes the files of removed streams for at most [`STEP_MAX`]. Returns `false` if that time was too short.
    fn sweep_files(&self) -> bool {
        let began = Instant::now();
        let has_time = || began.elapsed() < STEP_MAX;
        let delete = |()| Ok(self.delete_removed(|| has_time() && !self.is_stopping())?);
        let deleted = self.check_not_replaced().and_then(delete);
        deleted.inspect_err(|it| self.note_failure(it)).is_err() || has_time()
    }

    /// Empties the journal, and closes all streams. Running calls finish first. Expired streams are listed in a file,
    /// and removed after the next start.
    ///
    /// # Errors
    ///
    /// Returns the first error. The other streams are closed all the same.
    pub fn close(&self) -> Result<()> {
        self.stop();
        if !self.settings.is_closed.load(SeqCst) {
            self.list_expired();
            self.finish_operations(&self.all());
            self.store_trace();
        }
        let _no_batch = self
            .removing
            .write()
            .unwrap_or_else(PoisonError::into_inner);
        let closed = self.close_logs();
        if let Some(own) = self.own_catalog()
            && let Err(error) = own.store(Occasion::Stop)
        {
            tracing::warn!(
                "the catalog is not stored ({error}), so every time to live begins again"
            );
            // Ignore errors: the expired streams then come back for another time to live.
            let _ = (own.expired_alone()).map(|store| self.with_space(|| Ok(store()?)));
        }
        closed
    }

    /// Tells the catalog which streams have expired. Listing them is much faster than removing them.
    fn list_expired(&self) {
        let (Some(own), Ok(())) = (self.own_catalog(), self.load_catalog(Stage::Read)) else {
            return;
        };
        for stream in self.all().iter().filter(|it| it.is_ending()) {
            own.expire(&stream.config.name);
        }
        while let Ok(due @ [_, ..]) = self.catalog().take_due().as_deref() {
            let has_expired = |entry: &&Entry| {
                let time_left = |(config, log)| self.known_time_left(&config, log);
                self.config_in(entry).zip(entry.log).and_then(time_left) == Some(Duration::ZERO)
            };
            due.iter()
                .filter(has_expired)
                .for_each(|it| own.expire(&it.name));
        }
    }

    /// Returns a number that rises while [`Streams::close`] closes the streams' logs.
    #[must_use]
    pub fn closing_progress(&self) -> u64 {
        self.closed_logs.load(SeqCst)
    }

    pub(in crate::streams) fn close_logs(&self) -> Result<()> {
        let emptied = self.settings.journal.iter().try_for_each(|it| it.close());
        self.settings.is_closed.store(true, SeqCst);
        let named = mem::replace(&mut *self.named(), Named::new());
        let closed = blocking::map(named.values().collect(), CLOSED_AT_ONCE, |stream| {
            self.closed_logs.fetch_add(1, SeqCst);
            let closed = stream.awake_log().map_or(Ok(()), |it| it.close());
            if let Some(own) = self.own_catalog() {
                own.release(stream, false, self.final_stamp(own, stream));
            }
            closed
        });
        iter::once(emptied).chain(closed).collect()
    }

    /// Finishes interrupted redactions, and rolls back failed configuration updates.
    pub(in crate::streams) fn finish_operations(&self, streams: &[Arc<Stream>]) {
        for stream in streams.iter().filter(|_| !self.is_joined()) {
            let mut done = self.try_to_finish_redaction(stream);
            if !stream.is_leaving() {
                done = done.and_then(|()| Ok(stream.file.undo_failed_update()?));
            }
            if let Err(ServerError::Log(error)) = done {
                tracing::warn!("stream {:?}: {error}", stream.config.name);
            }
        }
    }
}
