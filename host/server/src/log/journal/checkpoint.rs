//! Writes the tails of all logs to their own files, and then removes the journal's parts.
//!
//! Steps: write the stores and configuration files, sync, write the index entries, sync, copy unwritten tails to a new
//! part, and remove the old parts, oldest first.

use std::{
    mem,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering::SeqCst},
    },
    thread,
    time::{Duration, Instant},
};

use super::{CARRIED_FILE, Entries, Journal, workers::HANG};
use crate::{
    Error, ErrorKind, Result, ServerError,
    limits::reserve::Space,
    lock,
    log::ServedLog,
    metrics::METRICS,
    storage::home::{SPARE_INODES, disk::failed},
};

/// The progress of the running checkpoint.
#[derive(Default)]
pub(super) struct Steps {
    /// The steps of all checkpoints so far. Each log takes two.
    steps: AtomicU64,
    /// The values of `steps` at the beginning and the end of the running checkpoint. Equal if none runs.
    first: AtomicU64,
    last: AtomicU64,
    /// Whether the journal is full and no checkpoint is making progress.
    is_stuck: AtomicBool,
}

impl Steps {
    pub(super) fn advance(&self, steps: usize) {
        self.steps.fetch_add(steps as u64, SeqCst);
    }

    fn begin(&self, logs: usize) {
        let steps = self.steps.load(SeqCst);
        self.first.store(steps, SeqCst);
        self.last.store(steps + 2 * logs as u64, SeqCst);
    }

    /// Returns how much of `bytes` appends may use now: a quarter when a checkpoint begins, rising to all at its end.
    fn share_of(&self, bytes: u64) -> u64 {
        let [first, steps, last] = [&self.first, &self.steps, &self.last].map(|it| it.load(SeqCst));
        match last.saturating_sub(first) {
            0 => bytes,
            all => bytes / 4 + bytes / 4 * 3 * steps.saturating_sub(first).min(all) / all,
        }
    }
}

impl Journal {
    /// Waits until the journal may grow. During a checkpoint, the remaining capacity is released in proportion to its
    /// progress, so that appends slow down instead of stopping. Returns `false` if no checkpoint makes progress.
    pub(super) fn wait_for_room(&self) -> bool {
        let has_room = || {
            let parts = lock(&self.parts);
            // Allow extra space after a crash: the journal may be full, and the first checkpoint must load every log.
            let extra = parts.replayed_bytes.min(self.limits.bytes_max) / 5 * 3;
            let room = (self.limits.bytes_max + extra).saturating_sub(parts.ended_bytes());
            parts.active_bytes() < self.progress.share_of(room)
        };
        if lock(&self.parts).is_in_doubt {
            return false;
        }
        let mut seen = None;
        while !has_room() {
            if self.is_simulated {
                let is_running = self.checkpointing.try_lock().is_err();
                return !is_running && self.checkpoint().is_ok() && has_room();
            }
            let steps = self.progress.steps.load(SeqCst);
            seen.take_if(|(before, _)| *before != steps);
            if self.progress.is_stuck.load(SeqCst)
                || seen.get_or_insert((steps, Instant::now())).1.elapsed() > HANG
            {
                self.progress.is_stuck.store(true, SeqCst);
                return false;
            }
            thread::sleep(Duration::from_millis(1));
        }
        self.progress.is_stuck.store(false, SeqCst);
        true
    }

    /// Stores all tails in their logs' files, and removes the journal's current parts. Tails that cannot be stored are
    /// *carried forward*: copied to a new part.
    pub(crate) fn checkpoint(&self) -> Result<()> {
        self.run_checkpoint(&mut || ()).map(drop)
    }

    /// Runs a checkpoint, and returns whether every log was written. Calls `between` at each point where requests could
    /// interleave, so that the simulator can inject some.
    pub(crate) fn run_checkpoint(&self, between: &mut dyn FnMut()) -> Result<bool> {
        while self.load_replayed.get().map_or(Ok(false), |it| it())? {
            self.progress.advance(1);
            between();
        }
        let _alone = lock(&self.checkpointing);
        // Try the old parts first, without ending the active one: on a full disk, deletions could not start a new part.
        if lock(&self.parts).lacks_space {
            self.empty_parts(false, between)?;
        }
        self.empty_parts(true, between)
    }

    fn empty_parts(&self, ends_active: bool, between: &mut dyn FnMut()) -> Result<bool> {
        let mut parts = lock(&self.parts);
        if parts.claim.is_none() {
            return Ok(true);
        }
        self.server.backend.check_in_charge()?;
        let engine = ends_active.then(|| parts.end_active());
        let mut logs = mem::take(&mut parts.dirty);
        let created = mem::take(&mut parts.created);
        (parts.round, parts.appended) = (parts.round + 1, None);
        let ended = parts.ended.len();
        self.progress.begin(logs.len());
        drop((parts, engine));
        // Sort for disk locality: logs created at about the same time tend to be stored close together.
        logs.sort_by_key(|log| log.activity.created);
        let (behind, cause, synced) = self.store_tails(&logs, between);
        self.reserve.remove_unwritten(created);
        between();
        let carried = self.carry_forward(&behind).and(synced);
        between();
        let done = carried
            .and_then(|()| self.list_carried(&behind))
            .and_then(|()| self.remove_parts(ended));
        self.progress.begin(0);
        between();
        let done = done.and_then(|()| self.remove_if_empty());
        let undeleted = (lock(&self.parts).deleting().first().map(|it| it.name()))
            .map(|name| format!("the directory of the deleted stream {name:?} cannot be removed"));
        let is_empty = behind.is_empty() && undeleted.is_none();
        *lock(&self.failure) = cause
            .or(done.as_ref().err().map(Error::to_string))
            .or(undeleted);
        done.map(|()| is_empty)
    }

    /// Returns why the last checkpoint has left entries in the journal.
    pub(crate) fn failure(&self) -> Option<String> {
        lock(&self.failure).clone()
    }

    /// Returns the logs whose tails were not stored, a message with the first error, and the result of the index syncs.
    fn store_tails(
        &self,
        logs: &[Arc<ServedLog>],
        between: &mut dyn FnMut(),
    ) -> (Vec<Arc<ServedLog>>, Option<String>, Result<()>) {
        let (mut behind, mut first_error, mut synced) = (Vec::new(), None, Ok(()));
        let mut leave_behind = |log: &Arc<ServedLog>, cause: ServerError| {
            behind.push(Arc::clone(log));
            first_error.get_or_insert(format!("{}: {cause}", log.label));
        };
        // Open the file system before the first write, or its sync could miss write-back errors.
        let file_system = (logs.len() > self.limits.synced_singly_max)
            .then(|| self.disk.file_system(&self.streams))
            .flatten();
        let sync_all = || match &file_system {
            Some(sync) => sync().map_err(|error| failed("sync", &self.streams, &error)),
            None => Ok(()),
        };
        let syncs_singly = file_system.is_none();
        for logs in logs.chunks(self.limits.logs_per_sync) {
            between();
            let results = self.for_each(logs, move |log| log.write_tail(syncs_singly));
            let mut written = Vec::with_capacity(logs.len());
            for (log, result) in logs.iter().zip(results) {
                match result {
                    Ok(true) => written.push(Arc::clone(log)),
                    Ok(false) => {}
                    Err(error) => leave_behind(log, error),
                }
            }
            self.progress.advance(logs.len() - written.len());
            if written.is_empty() {
                continue;
            }
            between();
            let stores = sync_all();
            between();
            let results =
                self.for_each(&written, move |log| log.confirm_tail(&stores, syncs_singly));
            for (log, result) in written.iter().zip(results) {
                if let Err(error) = result {
                    leave_behind(log, error);
                }
            }
            let indexes = sync_all();
            if indexes.is_err() {
                // Ignore the results: each log records its own failure, and the journal keeps its parts.
                self.for_each(&written, |log| log.rewrite_index());
            }
            synced = synced.and(indexes);
        }
        let cause = first_error.map(|error| {
            format!(
                "{error}; remove that cause; until then the journal keeps the records of such streams ({} in all)",
                behind.len()
            )
        });
        (behind, cause, synced)
    }

    /// Appends the tails of logs to the journal again, so that its older parts can be removed.
    fn carry_forward(&self, logs: &[Arc<ServedLog>]) -> Result<()> {
        // Mark all logs dirty first: after an error, the next checkpoint must store them before removing any part.
        logs.iter().for_each(|log| lock(&self.parts).list(log));
        // Check for space first: on a nearly full disk, repeated copies would use up the space that the logs need.
        let tails = logs.iter().map(|it| it.view().borrow().tail.bytes() as u64);
        let needed = Space {
            bytes: 2 * tails.sum::<u64>() + (4 << 20),
            inodes: 4 * SPARE_INODES,
        };
        let must_carry = !logs.is_empty() || !lock(&self.parts).deleting().is_empty();
        let lacks_space = must_carry && !self.server.backend.space().free.covers(needed);
        lock(&self.parts).lacks_space = lacks_space;
        if lacks_space {
            let message =
                "the disk is too full to empty the journal; delete streams or other files";
            return Err(Error::new(ErrorKind::Io, message));
        }
        for (log, member) in logs.iter().filter_map(|it| Some((it, it.member()?))) {
            // Read the tail under the `parts` lock, so that a stale copy cannot be appended after the log's void entry.
            let (parts, mut entries) = (&mut *lock(&self.parts), Entries::default());
            entries.tail(member, &log.view().borrow().tail);
            self.append(parts, &entries)?;
        }
        // While this lock is held, no new log can reuse a deleted log's name.
        let (parts, mut entries) = (&mut *lock(&self.parts), Entries::default());
        (parts.deleting().into_iter()).for_each(|it| entries.deletion(it));
        self.append(parts, &entries)
    }

    /// Replaces [`CARRIED_FILE`]. It need not be durable, because it is replaced again before any later part is removed.
    fn list_carried(&self, logs: &[Arc<ServedLog>]) -> Result<()> {
        let file = self.path.join(CARRIED_FILE);
        let members = logs.iter().filter_map(|it| it.member());
        let mut names = Vec::from_iter(members.map(|it| it.name().to_owned()));
        // List deleted streams too: copying their directories would bring them back.
        names.extend((lock(&self.parts).deleting().iter()).map(|it| it.name().to_owned()));
        let listed = if !names.is_empty() {
            let (new, content) = (file.with_extension("json.new"), serde_json::json!(names));
            let written = self
                .disk
                .write_unsynced(&new, content.to_string().as_bytes());
            written.and_then(|()| self.disk.rename(&new, &file))
        } else if self.disk.identity(&file).is_some() {
            self.disk.remove_file(&file)
        } else {
            Ok(())
        };
        listed.map_err(|error| failed("write to", &file, &error))
    }

    /// Removes the oldest parts, in order: a void entry must outlast the entries that it voids.
    fn remove_parts(&self, count: usize) -> Result<()> {
        let ended = lock(&self.parts).ended[..count].to_vec();
        // Retire all parts before deleting any: a replay treats a twin whose part is missing as data loss.
        for step in [Self::retire_part, Self::delete_part] {
            for &(number, _) in &ended {
                let done = step(self, number);
                done.map_err(|error| failed("remove", &self.part_path(number), &error))?;
            }
        }
        if count > 0 {
            let synced = self.disk.sync_directory(&self.path);
            synced.map_err(|error| failed("sync", &self.path, &error))?;
        }
        let parts = &mut *lock(&self.parts);
        parts.ended.drain(..count);
        (parts.replayed_bytes, parts.is_in_doubt) = (0, false);
        METRICS.journal_bytes.set(parts.bytes());
        METRICS.checkpoints.inc_by((count > 0).into());
        Ok(())
    }
}
