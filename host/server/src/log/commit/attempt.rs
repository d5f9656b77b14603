//! Commits requests through a log's engine. On a joined server, retries the commit if another server appended first.

use std::{mem, time::Instant};

use proglog::Offset;
use proglog_engine::joined::{JoinedLog, lost_race};

use super::{Appended, Commit, Job, Way, answer};
use crate::{
    ErrorKind, Outcome, ServerError,
    log::{Queue, ServedLog, Worker, clustered::Turn, limit_engine_memory, locked::LockedLog},
    metrics::METRICS,
    storage::home::{Racing, until_won},
};

/// A commit whose requests have run, but whose records may not be durable yet.
pub(in crate::log) struct Attempt<'a> {
    commit: Commit<'a>,
    turn: Outcome<Option<Turn>>,
    /// The outcome of each job that has run, before the commit's outcome is applied.
    answers: Vec<Outcome<Appended>>,
    had_failed: bool,
    began: Instant,
}

pub(in crate::log) struct Finished {
    answers: Vec<Outcome<Appended>>,
    /// After an error, any of the records from `stored_below` on may be missing.
    committed: Outcome<()>,
    stored_below: Offset,
    pub(in crate::log) needs_maintenance: bool,
}

impl<'a> Attempt<'a> {
    /// Runs the jobs. If `is_grouped`, stops at the first job that would have to wait for the engine.
    pub(in crate::log) fn begin(mut locked: LockedLog<'a>, jobs: &[Job], is_grouped: bool) -> Self {
        let (had_failed, began) = (locked.writer.failure.is_some(), Instant::now());
        locked.writer.require_senders();
        let turn = locked.begin_turn();
        locked.writer.policy.begin_commit();
        let mut commit = Commit::new(locked, None);
        (commit.shares_sync, commit.is_grouped) = (is_grouped || jobs.len() > 1, is_grouped);
        let mut answers = Vec::with_capacity(jobs.len());
        if turn.is_ok() {
            let must_wait = |it: &Outcome<_>| is_grouped && matches!(it, Err(ServerError::Busy));
            answers
                .extend((jobs.iter().map(|job| commit.run(job))).take_while(|it| !must_wait(it)));
        }
        Self {
            commit,
            turn,
            answers,
            had_failed,
            began,
        }
    }

    pub(in crate::log) fn has_run(&self) -> bool {
        self.turn.is_ok()
    }

    /// Makes the records durable, and publishes them.
    pub(in crate::log) fn finish(mut self) -> Finished {
        let committed = self.turn.and_then(|turn| {
            let finished = self.commit.finish();
            let locked = &mut self.commit.locked;
            let (view, writer) = (locked.log.view(), &mut *locked.writer);
            writer.note(&finished);
            if self.had_failed || writer.failure.is_some() {
                view.change_and_wake(|view| view.failure.clone_from(&writer.failure));
            }
            METRICS.committed(self.began.elapsed(), self.answers.len());
            match self.answers.as_slice() {
                // Fail at once: checking the log's end would wait for the unavailable storage again.
                [Err(error)]
                    if !self.commit.is_grouped
                        && error.log_kind() == Some(ErrorKind::Unavailable) =>
                {
                    locked.end_turn(turn, Err(error.clone()))
                }
                _ => locked.end_turn(turn, finished),
            }
        });
        let writer = self.commit.locked.writer;
        let joined = writer.open.as_ref().and_then(|it| it.engine().joined());
        Finished {
            answers: self.answers,
            stored_below: joined.map(JoinedLog::published).unwrap_or_default(),
            needs_maintenance: committed.is_ok() && writer.policy.needs_maintenance(),
            committed,
        }
    }
}

impl Finished {
    /// Answers the jobs, except those that lost a race or did not run. Returns those for a retry.
    pub(in crate::log) fn answer(self, log: &ServedLog, jobs: Vec<Job>) -> Vec<Job> {
        let (mut answers, now) = (self.answers.into_iter(), Instant::now());
        let mut undecided = Vec::new();
        for job in jobs {
            let own = answers.next().unwrap_or_else(|| Err(lost_race().into()));
            match answer(own, &self.committed, self.stored_below) {
                Err(error) if error.is_lost_race() => undecided.push(job),
                Err(error) => job.fail(log.unless_erased(error), now),
                answer => job.finish(answer, now),
            }
        }
        undecided
    }
}

impl Worker for ServedLog {
    type Job = Job;

    fn queue(&self) -> &Queue<Job> {
        &self.queue
    }

    /// If all jobs are meant for the journal, prepares the log for staging and resubmits them there. Otherwise commits
    /// them through the engine, and retries those that lose a race.
    fn carry_out(&self, mut jobs: Vec<Job>) {
        if jobs.iter().all(|job| job.way != Way::Direct)
            && let (Some(member), Some(this)) = (self.member(), self.this.upgrade())
            && self.journaled().is_some_and(|it| it.prepare_to_stage())
        {
            let is_alone = jobs.len() == 1;
            let submit = |job| member.submit(&this, job, is_alone);
            return jobs.into_iter().for_each(submit);
        }
        let mut needs_maintenance = false;
        let raced: Outcome<()> = until_won(|| {
            let finished = self.locked(|it| Attempt::begin(it.reborrow(), &jobs, false).finish());
            needs_maintenance = finished.needs_maintenance;
            jobs = finished.answer(self, mem::take(&mut jobs));
            jobs.first().map_or(Ok(()), |_| Err(lost_race().into()))
        });
        if let Err(error) = raced {
            (jobs.into_iter()).for_each(|job| job.fail(error.clone(), Instant::now()));
        }
        if needs_maintenance {
            self.maintain(false);
        }
        limit_engine_memory(self);
    }
}
