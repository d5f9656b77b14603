//! The log at `/`: its appends share syncs, and requests that wait for new records take no thread.

use std::{
    ops::Range,
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicBool, Ordering::SeqCst},
    },
    time::Duration,
};

use proglog::{AppendOptions, NewRecord, Offset, Record};
use tokio::{
    sync::{oneshot, watch},
    task::spawn_blocking,
    time::{sleep, timeout},
};

use super::problem::Problem;
use crate::{
    Engine, Result,
    metrics::{Counted, METRICS},
    posted::PostedRecord,
    queue::{Queue, Worker, submit},
    shared_sync::{SharedSync, Unsynced},
};

/// How often to look for records that the program around this server appended itself.
const LOOK_EVERY: Duration = Duration::from_millis(50);

pub(super) struct OwnLog {
    pub(super) engine: Arc<Box<dyn Engine>>,
    pub(super) health: Health,
    pub(super) unsynced: Unsynced,
    appends: Queue<Job>,
    /// The next offset, as far as it is known. Wakes those who wait for records.
    next: watch::Sender<Offset>,
    /// Whether a task looks for new records.
    is_looking: AtomicBool,
}

pub(super) struct Job {
    records: Vec<PostedRecord>,
    options: AppendOptions,
    answer: oneshot::Sender<Result<Range<Offset>, Problem>>,
}

impl OwnLog {
    pub(super) fn new(engine: Arc<Box<dyn Engine>>) -> Arc<Self> {
        Arc::new(Self {
            engine,
            health: Health::default(),
            unsynced: Unsynced::default(),
            appends: Queue::default(),
            next: watch::Sender::new(Offset(0)),
            is_looking: AtomicBool::new(false),
        })
    }

    /// Appends records together. Requests that arrive while another is being synced share the next sync.
    pub(super) async fn append(
        self: &Arc<Self>,
        records: Vec<PostedRecord>,
        options: AppendOptions,
    ) -> Result<Range<Offset>, Problem> {
        let (answer, answered) = oneshot::channel();
        let job = Job {
            records,
            options,
            answer,
        };
        submit(self, job);
        answered.await.unwrap_or_else(|_| Err(Problem::bug()))
    }

    /// Begins to append a record. Those that begin first come first in the log.
    #[cfg(feature = "grpc")]
    pub(super) fn append_ahead(
        self: &Arc<Self>,
        record: PostedRecord,
    ) -> oneshot::Receiver<Result<Range<Offset>, Problem>> {
        let (answer, answered) = oneshot::channel();
        let job = Job {
            records: vec![record],
            options: AppendOptions::new(),
            answer,
        };
        crate::queue::submit_ahead(self, job);
        answered
    }

    /// Carries out appends, one after the other, and syncs them together before they are answered.
    fn commit(&self, jobs: Vec<Job>) {
        let engine = &**self.engine;
        let mut sync = SharedSync::begin(engine, &self.unsynced, jobs.len());
        let mut done = Vec::with_capacity(jobs.len());
        for job in jobs {
            let records: Vec<NewRecord<'_>> = job
                .records
                .iter()
                .map(PostedRecord::as_new_record)
                .collect();
            let append = |options| engine.append_batch_with(&records, options);
            let appended = sync.append(job.options, append);
            self.health.note(&appended);
            if appended.is_ok() {
                let bytes = job.records.iter().map(|it| it.value.len() as u64).sum();
                METRICS.appended(records.len(), bytes);
            }
            done.push((job.answer, appended));
        }
        let synced = sync.finish();
        if synced.is_err() {
            self.health.note(&synced);
        }
        self.look();
        for (answer, appended) in done {
            let told = appended.and_then(|offsets| synced.clone().map(|()| offsets));
            // Ignore errors: the client has left.
            let _ = answer.send(told.map_err(Problem::from));
        }
    }

    /// Reads a record. This may block.
    pub(super) fn read(&self, offset: Offset) -> Result<Record, Problem> {
        let engine = &**self.engine;
        self.unsynced.read(engine, offset).or_else(|error| {
            let end = self.unsynced.end(engine)?;
            Err(Problem::of(error, engine).ending_at(end))
        })
    }

    /// Wakes those who wait if the log ends elsewhere than before.
    pub(super) fn look(&self) {
        if self.next.receiver_count() > 0 {
            self.refresh();
        }
    }

    /// Notes where the log ends.
    pub(super) fn refresh(&self) {
        if let Ok(next) = self.unsynced.end(&**self.engine) {
            self.next
                .send_if_modified(|known| std::mem::replace(known, next) != next);
        }
    }

    /// Waits until the log no longer ends at an offset, or the time is over.
    pub(super) async fn wait(self: &Arc<Self>, end: Offset, wait: Duration) {
        let _waiting = Counted::new(&METRICS.readers_waiting);
        let mut next = self.next.subscribe();
        // While nobody waited, nobody noted where the log ends. If this fails, the caller finds out why.
        let log = Arc::clone(self);
        let _ = spawn_blocking(move || log.refresh()).await;
        if !self.is_looking.swap(true, SeqCst) {
            tokio::spawn(Arc::clone(self).keep_looking());
        }
        // Whatever has ended the wait, the caller reads the log.
        let _ = timeout(wait, next.wait_for(|&next| next != end)).await;
    }

    /// Looks for new records as long as somebody waits for them.
    async fn keep_looking(self: Arc<Self>) {
        loop {
            let log = Arc::clone(&self);
            // If this fails, the requests report the reason themselves.
            let _ = spawn_blocking(move || log.look()).await;
            if self.next.receiver_count() == 0 {
                self.is_looking.store(false, SeqCst);
                // Somebody may have come in between, and relied on this task.
                if self.next.receiver_count() == 0 || self.is_looking.swap(true, SeqCst) {
                    return;
                }
            }
            sleep(LOOK_EVERY).await;
        }
    }
}

impl Worker for OwnLog {
    type Job = Job;

    fn queue(&self) -> &Queue<Job> {
        &self.appends
    }

    fn carry_out(&self, jobs: Vec<Job>) {
        self.commit(jobs);
    }
}

/// Whether the log takes appends, according to the last append. Used for engines that cannot [check](Engine::check) it.
#[derive(Default)]
pub(super) struct Health {
    failure: Mutex<Option<String>>,
}

impl Health {
    pub(super) fn note<T>(&self, appended: &Result<T>) {
        let failure = match appended {
            Ok(_) => None,
            Err(error) if error.kind().leaves_outcome_unknown() => Some(error.to_string()),
            // An invalid request says nothing about the log.
            Err(_) => return,
        };
        *self.failure.lock().unwrap_or_else(PoisonError::into_inner) = failure;
    }

    pub(super) fn failure(&self) -> Option<String> {
        self.failure
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .clone()
    }
}
