//! Commits the small appends of many joined logs on one thread, with one request to their storage.
//!
//! Like the journal, that thread waits for no single log. It passes a request to the log's own queue if the log is busy or
//! behind, or loses its race. With a thread for each log, `make bench-postgres` has about half the rate on 1,000 streams.

use std::{iter, num::NonZero, sync::Arc, thread};

use super::{
    Request, ServedLog,
    attempt::Attempt,
    commit::Job,
    open_logs::OpenLog,
    queue::{Queue, Worker, submit},
    writer::Writer,
};
use crate::blocking;

/// A larger append would delay the others.
const APPEND_BYTES_MAX: u64 = 32 << 10;
const JOBS_MAX: usize = 256;
/// While one group waits for the storage, another can use the processor.
const GROUPS_MIN: usize = 2;
/// Each group keeps one processor of the storage busy.
const GROUPS_MAX: usize = 4;

/// The queue of a group of logs.
#[derive(Default)]
pub(crate) struct Group(Queue<(Arc<ServedLog>, Job)>);

/// The groups of a server: one for every two processors.
pub(crate) struct Groups(Vec<Arc<Group>>);

impl Groups {
    pub(crate) fn new() -> Self {
        let processors = thread::available_parallelism().map_or(1, NonZero::get);
        let count = (processors / 2).clamp(GROUPS_MIN, GROUPS_MAX);
        Self(iter::repeat_with(Arc::default).take(count).collect())
    }

    pub(crate) fn any(&self) -> Arc<Group> {
        let index = usize::from(crate::random().to_le_bytes()[0]);
        Arc::clone(&self.0[index % self.0.len()])
    }
}

impl ServedLog {
    /// Returns the log's group if this request should go there.
    pub(super) fn group_for(&self, request: &dyn Request) -> Option<&Arc<Group>> {
        let group = self.joined.as_ref()?.group.as_ref()?;
        let is_small = request.journal_bytes()? <= APPEND_BYTES_MAX;
        (is_small && self.view.borrow().open.as_ref()?.can_send()).then_some(group)
    }
}

impl OpenLog {
    fn can_send(&self) -> bool {
        self.engine().joined().is_some_and(|it| it.can_send())
    }
}

impl Writer {
    /// Returns the open log if a commit can begin without asking the storage.
    fn prepared(&self) -> Option<Arc<OpenLog>> {
        let open = self.open.as_ref()?;
        let is_current = self.generation == Some(open.engine().generation());
        (is_current && open.can_send() && !self.policy.needs_maintenance())
            .then(|| Arc::clone(open))
    }
}

impl Worker for Group {
    type Job = (Arc<ServedLog>, Job);

    fn queue(&self) -> &Queue<Self::Job> {
        &self.0
    }

    fn carry_out(&self, mut jobs: Vec<Self::Job>) {
        // The sort is stable, so each log's requests stay in order.
        jobs.sort_by_key(|(log, _)| Arc::as_ptr(log));
        let mut rest = jobs.into_iter();
        while rest.len() > 0 {
            let (mut logs, mut jobs) = (Vec::new(), Vec::new());
            for (log, job) in rest.by_ref().take(JOBS_MAX) {
                if !logs.last().is_some_and(|it| Arc::ptr_eq(it, &log)) {
                    logs.push(log);
                    jobs.push(Vec::with_capacity(1));
                }
                jobs[logs.len() - 1].push(job);
            }
            commit(&logs, jobs);
        }
    }
}

/// Commits the jobs of each log, or passes them on.
fn commit(logs: &[Arc<ServedLog>], jobs: Vec<Vec<Job>>) {
    let pass_on = |log, jobs: Vec<_>| jobs.into_iter().for_each(|job| submit(log, job, false));
    let (mut members, mut engines) = (Vec::with_capacity(logs.len()), Vec::new());
    for (log, jobs) in logs.iter().zip(jobs) {
        if let Ok(writer) = log.writer.try_lock()
            && let Some(open) = writer.prepared()
        {
            engines.push(open);
            members.push((log, writer, jobs));
        } else {
            pass_on(log, jobs);
        }
    }
    let attempts = Vec::from_iter(
        (members.iter_mut()).map(|(log, writer, jobs)| Attempt::begin(log, writer, jobs, true)),
    );
    let begun = engines.iter().zip(&attempts).filter(|it| it.1.has_run());
    let joined = Vec::from_iter(begun.filter_map(|it| it.0.engine().joined()));
    // After a lost answer, each log asks the storage for its own outcome.
    let is_answered = joined.first().is_none_or(|it| it.send_all(&joined));
    let threads = if is_answered { 1 } else { attempts.len() };
    let finished = blocking::map(attempts, threads, Attempt::finish);
    drop(engines);
    let mut is_over_budget = false;
    for ((log, writer, jobs), finished) in members.into_iter().zip(finished) {
        drop(writer);
        if finished.needs_maintenance {
            let log = Arc::clone(log);
            blocking::spawn(move || log.maintain(false));
        }
        pass_on(log, finished.answer(log, jobs));
        is_over_budget = log.count_engine_memory();
    }
    if is_over_budget {
        let log = Arc::clone(&logs[0]);
        blocking::spawn(move || log.limit_engine_memory());
    }
}
