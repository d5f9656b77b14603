//! Commits the appends of many logs with one sync of the journal.

use std::{
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Instant,
};

use proglog::Offset;

use super::{
    Entries, Journal, Membership,
    staging::{can_stage, finish_staging},
};
use crate::{
    Outcome, Result, ServerError,
    limits::reserve::{INODES_PER_STREAM, Space},
    lock,
    log::{
        Append, Appended, Commit, Request, ServedLog,
        commit::{Job, Way, answer},
        locked::LockedLog,
        queue::{Queue, Worker, submit},
    },
    metrics::METRICS,
};

/// The most attempts to prepare a log for the journal. After that, the request goes to the log's own files.
const PREPARATIONS_MAX: u8 = 2;

impl Membership {
    /// Counts a closed log as busy before a read, and opens the journal if many logs are busy. While the journal is
    /// open, closed logs can be read without opening them for writing. Returns `Journal::opening`.
    pub(super) fn opening_to_read(&self) -> u64 {
        match self.journal.opening() {
            0 if self.journal.crowd.join(self, false) => self.journal.open().unwrap_or(0),
            opening => opening,
        }
    }

    /// Counts the log as busy, and returns whether this request should go to the journal.
    pub(in crate::log) fn accepts(&self, request: &dyn Request) -> bool {
        let bytes_max = self.journal.limits.append_bytes_max;
        !self.is_apart.load(Relaxed)
            && self.journal.crowd.join(self, true)
            && request.journal_bytes().is_some_and(|it| it <= bytes_max)
    }

    /// Queues a job of this member's log for the journal's next commit.
    pub(in crate::log) fn submit(&self, log: &Arc<ServedLog>, job: Job, may_block: bool) {
        submit(&self.journal, (Arc::clone(log), job), may_block);
    }

    /// Durably marks the log's entries as obsolete. See [`Journal::void`].
    pub(in crate::log) fn void_entries(&self) -> Result<()> {
        self.journal.void(&[self.name()])
    }

    pub(in crate::log) fn has_checkpoint_failed(&self) -> bool {
        self.journal.failure().is_some()
    }
}

impl Worker for Journal {
    type Job = (Arc<ServedLog>, Job);

    fn queue(&self) -> &Queue<Self::Job> {
        &self.queue
    }

    /// Commits `jobs` without blocking on any log or its files. A job that would block goes to its log's own queue.
    fn carry_out(&self, mut jobs: Vec<Self::Job>) {
        let has_room = self.wait_for_room() && self.has_disk_space(&jobs);
        // The sort is stable, so each log's requests stay in order.
        jobs.sort_by_cached_key(|(log, _)| log.member().map(|it| it.number));
        let (answers, committed) = self.commit(&jobs, has_room);
        let now = Instant::now();
        for ((log, mut job), own) in jobs.into_iter().zip(answers) {
            match own {
                Some(own) => job.finish(answer(own, &committed, Offset(0)), now),
                None if job.way == Way::Creation => job.finish(Err(ServerError::Busy), now),
                None => {
                    job.way = match job.way {
                        Way::Journal(refusals) if has_room && refusals < PREPARATIONS_MAX => {
                            Way::Journal(refusals + 1)
                        }
                        _ => Way::Direct,
                    };
                    submit(&log, job, false);
                }
            }
        }
    }
}

impl Journal {
    /// Returns each job's outcome (`None` if it did not run), and the outcome of the journal append.
    fn commit(
        &self,
        jobs: &[(Arc<ServedLog>, Job)],
        has_room: bool,
    ) -> (Vec<Option<Outcome<Appended>>>, Outcome<()>) {
        let (mut parts, began) = (lock(&self.parts), Instant::now());
        let (mut entries, mut writers) = (Entries::default(), Vec::with_capacity(jobs.len()));
        let mut answers = Vec::with_capacity(jobs.len());
        let (opening, is_open) = (self.opening(), !self.crowd.is_dispersed());
        for jobs in jobs.chunk_by(|(a, _), (b, _)| Arc::ptr_eq(a, b)) {
            let ((log, first), end) = (&jobs[0], answers.len() + jobs.len());
            let is_creation = first.way == Way::Creation;
            if is_open
                && has_room
                && !(is_creation && log.journaled().is_none_or(|it| it.may_have_directory()))
                && let Some(member) = log.member()
                && let Some(mut writer) = log.try_lock_writer()
                && can_stage(&mut writer, opening)
            {
                let mut stage = |writer: &mut _, it: &Append<'_>| {
                    member.stage(writer, log.view(), it, &mut entries)
                };
                let mut commit = Commit::new(LockedLog::new(log, &mut writer), Some(&mut stage));
                let staged = jobs.iter().map(|(_, job)| Some(commit.run(job)));
                answers.extend(staged.take_while(|it| !matches!(it, Some(Err(ServerError::Busy)))));
                let is_accepted =
                    matches!(answers.last(), Some(Some(Ok(_)))) && answers.len() == end;
                writers.push((log, writer, is_creation.then_some(is_accepted)));
            }
            answers.resize_with(end, || None);
        }
        let appended = self.append(&mut parts, &entries);
        for (log, mut writer, is_created) in writers {
            // A log whose creation failed is never registered, so a checkpoint must not create its files.
            if finish_staging(&mut LockedLog::new(log, &mut writer), &appended)
                && is_created.is_none_or(|it| it && appended.is_ok())
            {
                parts.list(log);
                if is_created.is_some() {
                    parts.created += 1;
                    self.reserve.add_unwritten(1);
                }
            }
        }
        if !entries.is_empty() {
            METRICS.committed(began.elapsed(), answers.iter().flatten().count());
        }
        (answers, appended.map_err(ServerError::from))
    }

    /// Returns whether the disk has the space for the tails in the logs' own files, and for a new part.
    pub(super) fn has_disk_space(&self, jobs: &[(Arc<ServedLog>, Job)]) -> bool {
        let created = jobs.iter().filter(|(_, job)| job.way == Way::Creation);
        self.reserve.headroom().has(Space {
            bytes: 2 * self.limits.bytes_max,
            inodes: INODES_PER_STREAM * (created.count() as u64 + 2),
        })
    }
}
