//! The background work on a server's streams: expiry, retention, closing, and disk space.

use std::{
    collections::HashSet,
    iter, mem,
    sync::{Arc, atomic::Ordering::SeqCst},
    time::Duration,
};

use tokio::time::Instant;

use super::{Stream, Streams};
use crate::{ErrorKind, Outcome, Result, ServerError, blocking, lock};

/// How long the files of a removed stream are kept while the server runs, so that they can be put back by hand.
const REMAINS_KEPT: Duration = Duration::from_secs(24 * 60 * 60);
/// A stream's log is closed and dropped after this time without use.
const IDLE: Duration = Duration::from_secs(30);
/// How often retention by age is enforced.
const RETAIN_EVERY: Duration = Duration::from_secs(10 * 60);
/// How many streams are closed in parallel when the server stops, so that their syncs can share disk flushes.
const CLOSED_AT_ONCE: usize = 32;
/// The least disk space that is set aside: enough for a new segment and for metadata with a few thousand producers.
const SPARE_BYTES_MIN: u64 = 1 << 20;

impl Streams {
    /// Closes idle streams, enforces retention by age, compacts streams, and removes expired ones. Deletes the files
    /// of removed streams after a day, or sooner if disk space is low. Call this every few seconds.
    pub fn tidy(&self) {
        self.settings.journal.iter().for_each(|it| it.tidy());
        self.finish_operations();
        self.settings.accounts.tidy();
        let must_retain = lock(&self.retained).elapsed() > RETAIN_EVERY;
        if must_retain {
            *lock(&self.retained) = Instant::now();
        }
        // During an outage requests report the error, and retention would only wait for it again.
        let must_retain = self.tidy_joined(must_retain).is_ok() && must_retain;
        let streams = self.all();
        for stream in &streams {
            if must_retain
                && stream.config.retention.retain_seconds.is_some()
                && !stream.is_leaving()
            {
                let _ = self.with_space(|| {
                    stream.log().maintain(true);
                    Ok(())
                });
            }
            if !*self.stopping.borrow()
                && let Err(ServerError::Log(error)) = stream.compact_if_due()
            {
                tracing::warn!("stream {:?}: {error}", stream.config.name);
            }
            stream.rest_after(IDLE);
        }
        let needs_space = self.settings.is_disk_full() || self.lacks_space();
        // Hold the lock while deleting: on NATS, a new stream with the same name would use the same storage.
        let _changing = self.changing();
        self.delete_remains_older_than(if needs_space {
            Duration::ZERO
        } else {
            REMAINS_KEPT
        });
        // Keep `clock.json` current even without streams, or the next start would suspect a clock jump.
        if !streams.is_empty() || self.settings.clock.is_stored() {
            self.store_precautions();
        }
    }

    /// Empties the journal, and closes all streams. Running calls finish first.
    ///
    /// # Errors
    ///
    /// Returns the first error. The other streams are closed all the same.
    pub fn close(&self) -> Result<()> {
        // Remove expired streams now, because a restart would reset their time to live.
        self.finish_operations();
        self.close_logs()
    }

    pub(super) fn close_logs(&self) -> Result<()> {
        let emptied = self
            .settings
            .journal
            .as_ref()
            .map_or(Ok(()), |it| it.close());
        self.settings.is_closed.store(true, SeqCst);
        let streams: Vec<_> = mem::take(&mut *self.named()).into_values().collect();
        let streams: Vec<_> = streams.iter().filter_map(|it| it.awake_log()).collect();
        let closed = blocking::map(streams, CLOSED_AT_ONCE, |log| log.close());
        iter::once(emptied).chain(closed).collect()
    }

    /// Removes expired streams, and finishes the deletions and redactions that a failure or a crash has interrupted.
    pub(super) fn finish_operations(&self) {
        if self.is_joined() {
            return;
        }
        let streams = self.all();
        let sources: HashSet<_> = streams
            .iter()
            .filter_map(|it| Some(it.config.fork.as_ref()?.id))
            .collect();
        let is_due = |it: &Stream| {
            (it.is_leaving() || it.is_expired())
                && !(it.is_deleted() && sources.contains(&it.config.id))
        };
        for stream in &streams {
            let mut done = self.finish_redaction(stream);
            if !stream.is_leaving() {
                done = done.and_then(|()| Ok(stream.file.undo_failed_update()?));
            }
            done = self.remove_if(stream, is_due).and(done);
            if let Err(ServerError::Log(error)) = done {
                tracing::warn!("stream {:?}: {error}", stream.config.name);
            }
        }
    }

    /// Removes a stream if it `is_due`, unless another thread has done so.
    pub(super) fn remove_if(
        &self,
        stream: &Arc<Stream>,
        is_due: impl Fn(&Stream) -> bool,
    ) -> Outcome<()> {
        if !is_due(stream) {
            return Ok(());
        }
        let _changing = self.changing();
        match self.is_named(stream) && is_due(stream) {
            true => self.with_space(|| self.remove(stream)),
            false => Ok(()),
        }
    }

    /// Runs a removal. On a full disk, first frees the spare file so that metadata can be written.
    pub(crate) fn with_space<T>(&self, remove: impl FnOnce() -> Outcome<T>) -> Outcome<T> {
        let set_aside = |bytes| {
            // After an error, record the spare space as 0, so that `tidy` tries to reserve it again.
            let stored = self.home().backend.set_aside(bytes).map_or(0, |()| bytes);
            self.spare_bytes.store(stored, SeqCst);
        };
        let lacks_space = self.lacks_space();
        if lacks_space {
            set_aside(0);
        }
        let removed = remove();
        match &removed {
            // Free the spare file, so that a retry can succeed. The cause may be a quota, which does not show in the
            // disk's free space.
            Err(error) if error.log_kind() == Some(ErrorKind::Io) => set_aside(0),
            // Reserve the space again at once, before another writer takes it.
            _ if lacks_space => set_aside(self.spare_bytes_wanted()),
            _ => {}
        }
        removed
    }

    /// Stores the trusted time for the next start, and reserves disk space in the spare file. Ignores errors, because
    /// the server works without either.
    pub(super) fn store_precautions(&self) {
        self.has_precautions.store(true, SeqCst);
        let _ = self.settings.clock.store(self.home());
        let wanted = self.spare_bytes_wanted();
        if self.spare_bytes.load(SeqCst) < wanted
            && !self.settings.has_less_free_than(3 * wanted)
            && self.home().backend.set_aside(wanted).is_ok()
        {
            self.spare_bytes.store(wanted, SeqCst);
        }
    }

    fn spare_bytes_wanted(&self) -> u64 {
        (2 * self.settings.state_bytes_max.load(SeqCst))
            .next_power_of_two()
            .max(SPARE_BYTES_MIN)
    }

    fn lacks_space(&self) -> bool {
        self.settings.has_less_free_than(self.spare_bytes_wanted())
    }

    /// Deletes the files of the streams that were removed at least this long ago.
    fn delete_remains_older_than(&self, age: Duration) {
        let due: Vec<_> = lock(&self.removed)
            .extract_if(.., |(since, _)| since.elapsed() >= age)
            .collect();
        let failed: Vec<_> = due
            .into_iter()
            .filter(|(_, home)| home.backend.delete().is_err())
            .collect();
        lock(&self.removed).extend(failed);
    }
}
