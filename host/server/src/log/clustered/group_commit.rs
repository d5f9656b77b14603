//! Commits the small appends of many joined logs on one thread, with one request to their storage.
//!
//! That thread passes a request to the log's own queue if the log is busy, is behind, or loses its race. With a thread for each
//! log, the server needed about twice the processor time for 1,000 streams in `make bench-postgres`.

use std::{
    iter,
    num::NonZero,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst},
    },
    thread,
};

use crate::{
    limits::blocking,
    log::{
        Queue, ServedLog, Worker,
        commit::{Attempt, Job},
        locked::{LockedLog, Writer},
        open_logs::{OpenLog, count_engine_memory, limit_engine_memory},
        submit,
    },
};

/// The largest append in a group commit. A larger one would delay the other logs.
const APPEND_BYTES_MAX: u64 = 32 << 10;
const JOBS_MAX: usize = 256;
/// At least two groups, so that one can use the CPU while another waits for the storage.
const GROUPS_MIN: usize = 2;
/// The most commit groups. Each keeps one CPU core of the storage server busy.
const GROUPS_MAX: usize = 4;

#[derive(Default)]
struct CommitGroup {
    queue: Queue<(Arc<ServedLog>, Job)>,
    /// Set while the logs of a failed commit wait for the storage. Other logs avoid the group meanwhile.
    is_stalled: AtomicBool,
}

/// A log's membership in a commit group.
pub(crate) struct Seat {
    group: Arc<CommitGroup>,
    /// How many of the log's jobs the group has not yet answered or passed on.
    jobs: AtomicUsize,
}

/// A server's commit groups.
pub(crate) struct CommitGroups(Vec<Arc<CommitGroup>>);

impl CommitGroups {
    pub(crate) fn new() -> Self {
        let processors = thread::available_parallelism().map_or(1, NonZero::get);
        let count = (processors / 2).clamp(GROUPS_MIN, GROUPS_MAX);
        Self(iter::repeat_with(Arc::default).take(count).collect())
    }

    pub(crate) fn seat(&self) -> Seat {
        let index = usize::from(crate::random().to_le_bytes()[0]);
        Seat {
            group: Arc::clone(&self.0[index % self.0.len()]),
            jobs: AtomicUsize::new(0),
        }
    }
}

impl Seat {
    /// Queues a job of this seat's log. It goes to the queue that has the log's earlier jobs, so that they stay in order.
    pub(in crate::log) fn submit(&self, log: &Arc<ServedLog>, job: Job) {
        let suits = || {
            !self.group.is_stalled.load(SeqCst)
                && log.queue.is_idle()
                && is_small(&job)
                && (log.view().borrow().open.as_ref()).is_some_and(|it| it.can_send())
        };
        if self.jobs.load(SeqCst) > 0 || suits() {
            self.jobs.fetch_add(1, SeqCst);
            submit(&self.group, (Arc::clone(log), job), false);
        } else {
            submit(log, job, false);
        }
    }
}

/// Takes `count` jobs out of the group, and passes the undecided ones to the log's own queue.
fn leave_group(log: &Arc<ServedLog>, count: usize, undecided: impl IntoIterator<Item = Job>) {
    undecided
        .into_iter()
        .for_each(|job| submit(log, job, false));
    if let Some(seat) = log.as_clustered().and_then(|it| it.seat()) {
        seat.jobs.fetch_sub(count, SeqCst);
    }
}

fn is_small(job: &Job) -> bool {
    job.request
        .journal_bytes()
        .is_some_and(|it| it <= APPEND_BYTES_MAX)
}

impl OpenLog {
    fn can_send(&self) -> bool {
        self.engine().joined().is_some_and(|it| it.can_send())
    }
}

impl Writer {
    /// Returns the open log, or `None` if it must first recover, catch up with other servers, or run maintenance.
    fn prepared(&self) -> Option<Arc<OpenLog>> {
        let open = self.open.as_ref()?;
        let is_current = self.generation == Some(open.engine().generation());
        (is_current && open.can_send() && !self.policy.needs_maintenance())
            .then(|| Arc::clone(open))
    }
}

impl Worker for CommitGroup {
    type Job = (Arc<ServedLog>, Job);

    fn queue(&self) -> &Queue<Self::Job> {
        &self.queue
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
            // On a stall, holds the later jobs of this commit's logs, so that each log's jobs stay in order.
            let mut later = Vec::new();
            commit(&logs, jobs, || {
                self.is_stalled.store(true, SeqCst);
                for (log, job) in rest.by_ref().chain(self.queue.take_waiting()) {
                    match logs.iter().any(|it| Arc::ptr_eq(it, &log)) {
                        true => later.push((log, job)),
                        false => leave_group(&log, 1, [job]),
                    }
                }
            });
            for (log, job) in later {
                leave_group(&log, 1, [job]);
            }
            self.is_stalled.store(false, SeqCst);
        }
    }
}

/// Commits each log's jobs, or passes them to the log's own queue. Calls `stall` if the storage fails.
fn commit(logs: &[Arc<ServedLog>], jobs: Vec<Vec<Job>>, stall: impl FnOnce()) {
    let (mut members, mut engines) = (Vec::with_capacity(logs.len()), Vec::new());
    for (log, jobs) in logs.iter().zip(jobs) {
        if log.queue.is_idle()
            && jobs.iter().all(is_small)
            && let Some(writer) = log.try_lock_writer()
            && let Some(open) = writer.prepared()
        {
            engines.push(open);
            members.push((log, writer, jobs));
        } else {
            leave_group(log, jobs.len(), jobs);
        }
    }
    let attempts = Vec::from_iter(
        (members.iter_mut())
            .map(|(log, writer, jobs)| Attempt::begin(LockedLog::new(log, writer), jobs, true)),
    );
    let begun = engines.iter().zip(&attempts).filter(|it| it.1.has_run());
    let joined = Vec::from_iter(begun.filter_map(|it| it.0.engine().joined()));
    let threads = if joined.first().is_none_or(|it| it.send_all(&joined)) {
        1
    } else {
        stall();
        // The outcome is unknown, so each log must query the storage. Give each its own thread.
        attempts.len()
    };
    let finished = blocking::map(attempts, threads, Attempt::finish);
    drop(engines);
    let mut is_over_budget = false;
    for ((log, writer, jobs), finished) in members.into_iter().zip(finished) {
        drop(writer);
        if finished.needs_maintenance {
            let log = Arc::clone(log);
            blocking::spawn(move || log.maintain(false));
        }
        leave_group(log, jobs.len(), finished.answer(log, jobs));
        is_over_budget = count_engine_memory(log);
    }
    if is_over_budget {
        let log = Arc::clone(&logs[0]);
        blocking::spawn(move || limit_engine_memory(&log));
    }
}
