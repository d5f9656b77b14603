//! Overlaps the writes of a large commit with its syncs.
//!
//! A second thread syncs the requests that have run, while this one runs the next. Each request is acknowledged after a
//! sync that began after its write. Its client can then send more, which joins the same commit.

use std::{
    sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel},
    thread,
    time::{Duration, Instant},
};

use proglog::Durability;

use super::{Attempt, Job, LockedLog};
use crate::{Engine, Outcome, Result, ServerError, metrics::METRICS};

/// A commit of fewer requests or bytes does not pay for a thread.
const JOBS_MIN: usize = 4;
const BYTES_MIN: u64 = 256 << 10;
/// While requests wait, a sync begins only once this much has been written.
const SYNC_BYTES_MIN: u64 = 128 << 10;
/// The commit takes no new requests after this time, because background work takes the writer's lock only if it is free.
const OPEN_MAX: Duration = Duration::from_millis(50);
/// How often to look for new requests while waiting for a sync.
const POLL_EVERY: Duration = Duration::from_micros(100);

pub(super) fn is_worthwhile(jobs: &[Job]) -> bool {
    let sizes = jobs.iter().filter_map(|it| it.request.journal_bytes());
    jobs.len() >= JOBS_MIN && sizes.sum::<u64>() >= BYTES_MIN
}

/// Counts a request of unknown size as large.
fn bytes_of(job: &Job) -> u64 {
    job.request.journal_bytes().unwrap_or(SYNC_BYTES_MIN)
}

/// The channels to the thread that syncs.
struct Syncer {
    begin: Sender<()>,
    outcomes: Receiver<Result<()>>,
}

impl<'a> Attempt<'a> {
    /// Like [`Attempt::begin`], but adds jobs from the queue to `jobs`, and removes those that it has acknowledged.
    pub(super) fn begin_overlapped(
        locked: LockedLog<'a>,
        jobs: &mut Vec<Job>,
        sync: impl Fn(&dyn Engine) -> Result<()> + Sync,
    ) -> Self {
        let mut attempt = Self::begin(locked, &[], false);
        attempt.commit.shares_sync = true;
        let open = attempt.commit.locked.writer.open.clone();
        if let Some(open) = open.filter(|_| attempt.has_run() && !attempt.had_failed) {
            attempt.early_syncs = thread::scope(|scope| {
                let ((begin, begun), (ended, outcomes)) = (channel(), channel());
                let (sync, engine) = (&sync, open.engine());
                let run = move || {
                    begun
                        .iter()
                        .try_for_each(|()| ended.send(sync(engine)).ok())
                };
                match thread::Builder::new().spawn_scoped(scope, run) {
                    Ok(_) => attempt.overlap(jobs, &Syncer { begin, outcomes }, engine),
                    Err(_) => Ok(()),
                }
            });
        }
        if attempt.has_run() && attempt.early_syncs.is_ok() {
            let rest = &jobs[attempt.answers.len()..];
            attempt
                .answers
                .extend(rest.iter().map(|job| attempt.commit.run(job)));
        }
        attempt
    }

    /// Stops at the first request that fails, and leaves it and all that follow to the ordinary end of the commit.
    fn overlap(
        &mut self,
        jobs: &mut Vec<Job>,
        syncer: &Syncer,
        engine: &dyn Engine,
    ) -> Outcome<()> {
        let (generation, open_until) = (engine.generation(), self.began + OPEN_MAX);
        loop {
            let mut bytes: u64 = jobs[..self.answers.len()].iter().map(bytes_of).sum();
            while bytes < SYNC_BYTES_MIN && self.run_next(jobs, open_until) {
                bytes += bytes_of(&jobs[self.answers.len() - 1]);
            }
            let covered = self.answers.len();
            if covered == 0
                || self.has_error()
                || self.commit.owed != Some((Durability::Synced, generation))
            {
                return Ok(());
            }
            self.sync_while_running(jobs, syncer, open_until)?;
            // A sync of a reopened log proves nothing. And a client must be able to read what was acknowledged.
            let locked = &mut self.commit.locked;
            if engine.generation() != generation
                || locked.writer.generation != Some(generation)
                || locked.publish().is_err()
            {
                return Ok(());
            }
            let now = Instant::now();
            METRICS.committed(now - self.began, covered);
            self.began = now;
            for (job, answer) in jobs.drain(..covered).zip(self.answers.drain(..covered)) {
                job.finish(answer, now);
            }
        }
    }

    /// Syncs the jobs that have run, and runs more meanwhile.
    fn sync_while_running(
        &mut self,
        jobs: &mut Vec<Job>,
        syncer: &Syncer,
        open_until: Instant,
    ) -> Outcome<()> {
        syncer.begin.send(()).map_err(|_| ServerError::Bug)?;
        loop {
            let wait = if self.run_next(jobs, open_until) {
                Duration::ZERO
            } else if self.takes_more(open_until) {
                POLL_EVERY
            } else {
                Duration::MAX
            };
            match syncer.outcomes.recv_timeout(wait) {
                Ok(synced) => return Ok(synced?),
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => return Err(ServerError::Bug),
            }
        }
    }

    /// Runs one more job. Returns `false` if there is none, or the previous one has failed.
    fn run_next(&mut self, jobs: &mut Vec<Job>, open_until: Instant) -> bool {
        let next = self.answers.len();
        if next == jobs.len() && self.takes_more(open_until) {
            jobs.append(&mut self.commit.locked.log.queue.take_waiting());
            if next < jobs.len() {
                // Check the free disk space again.
                self.commit.locked.writer.policy.begin_commit();
            }
        }
        let Some(job) = jobs.get(next).filter(|_| !self.has_error()) else {
            return false;
        };
        self.answers.push(self.commit.run(job));
        true
    }

    fn takes_more(&self, open_until: Instant) -> bool {
        !self.has_error()
            && Instant::now() < open_until
            && !self.commit.locked.log.is_writer_awaited()
            && !self.commit.locked.writer.policy.needs_maintenance()
    }

    fn has_error(&self) -> bool {
        self.answers.last().is_some_and(Result::is_err)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::{
        Arc, Barrier,
        atomic::{AtomicUsize, Ordering::SeqCst},
    };

    use proglog::{NewRecord, Options};
    use tokio::sync::oneshot;

    use super::*;
    use crate::{
        EngineKind, Error, ErrorKind, Mode,
        log::{
            Append, Appended, Commit, ServedLog,
            commit::{Request, Way},
            policy::NoPolicy,
        },
    };

    /// Appends one record, and counts as large enough for a sync of its own.
    struct LargeAppend {
        /// Keeps the append between the start and the end of the previous request's sync.
        during_sync: Option<Arc<Barrier>>,
        is_refused: bool,
    }

    impl Request for LargeAppend {
        fn journal_bytes(&self) -> Option<u64> {
            Some(SYNC_BYTES_MIN)
        }

        fn run(&self, commit: &mut Commit<'_>) -> Outcome<Appended> {
            let meet = || self.during_sync.as_ref().map(|it| it.wait());
            meet();
            let appended = match self.is_refused {
                true => Err(ServerError::Busy),
                false => commit.append(&Append {
                    records: &[NewRecord::new("a")],
                    options: Durability::Synced.into(),
                    expected_ends: None,
                }),
            };
            meet();
            appended
        }
    }

    /// Commits four appends, of which the second is written during the first sync. Returns the acknowledged offsets.
    fn commit(failing_sync: Option<usize>, refused_job: Option<usize>) -> [Option<u64>; 4] {
        let directory = tempfile::tempdir().unwrap();
        let engine = crate::open(
            EngineKind::Native,
            directory.path(),
            Mode::Write,
            Options::new(),
        );
        let engine = Arc::new(engine.unwrap());
        let log = ServedLog::shared(Arc::clone(&engine), Box::new(NoPolicy), None);
        let (barrier, syncs) = (Arc::new(Barrier::new(2)), AtomicUsize::new(0));
        let mut jobs = Vec::new();
        let responses = [0, 1, 2, 3].map(|number| {
            let (answer, response) = oneshot::channel();
            let request = Box::new(LargeAppend {
                during_sync: (number == 1).then(|| Arc::clone(&barrier)),
                is_refused: refused_job == Some(number),
            });
            jobs.push(Job {
                request,
                way: Way::Direct,
                answer,
                arrived: Instant::now(),
                _memory: None,
            });
            response
        });
        let sync = |engine: &dyn Engine| {
            let number = syncs.fetch_add(1, SeqCst);
            let synced = match failing_sync == Some(number) {
                true => Err(Error::new(ErrorKind::Io, "the disk has failed")),
                false => engine.sync(),
            };
            if number == 0 {
                barrier.wait();
                barrier.wait();
            }
            synced
        };
        let finished =
            log.locked(|it| Attempt::begin_overlapped(it.reborrow(), &mut jobs, sync).finish());
        assert!(finished.answer(&log, jobs).is_empty());
        let offsets = responses.map(|mut it| it.try_recv().unwrap().ok().map(|it| it.first.0));
        let acknowledged = offsets.iter().flatten().count() as u64;
        assert_eq!(engine.durable_offset().unwrap().0, acknowledged);
        assert_eq!(log.view().borrow().bounds.next.0, acknowledged);
        offsets
    }

    #[test]
    fn a_sync_acknowledges_and_publishes_only_what_was_written_before_it() {
        assert_eq!(commit(None, None), [0, 1, 2, 3].map(Some));
        assert_eq!(commit(Some(1), None), [Some(0), None, None, None]);
        assert_eq!(commit(Some(0), None), [None; 4]);
    }

    #[test]
    fn a_refused_request_does_not_fail_the_others() {
        assert_eq!(commit(None, Some(1)), [Some(0), None, Some(1), Some(2)]);
    }
}
