//! The shared handle of a served log. It owns the locks, and passes each operation to the part that implements it.

mod maintenance;

use std::{
    sync::{Arc, Mutex, MutexGuard, PoisonError, Weak},
    time::Instant,
};

use proglog::ProducerLast;
use proglog_engine::joined::Tip;
use tokio::sync::{Semaphore, watch};

use super::{
    Appended, Bounds, Format, InUse, Membership, NoPolicy, Peers, Policy, Queue, Request, Resting,
    activity::Activity,
    clustered::ClusteredLog,
    commit::{Job, Way, send},
    flush,
    journal::JournaledLog,
    limit_engine_memory,
    locked::{LockedLog, Writer},
    open_logs::OpenLog,
    reader::{Reader, Reading, Waiting},
    view::Published,
};
use crate::{
    Engine, Error, ErrorKind, Home, Outcome, ServerError,
    error::LeavingLog,
    limits::{blocking, budget::Share},
    lock,
    metadata::state::{State, record_sender},
    storage::home::{Racing, until_won},
};

/// How many calls may use a stream at the same time, so that a slow disk under one stream cannot take all threads.
const STREAM_CALLS_MAX: usize = 16;
/// How many calls may use the log at `/` at the same time. This exceeds the number of processors, because most calls
/// wait for the disk.
const SHARED_CALLS_MAX: usize = 64;

pub(crate) struct ServedLog {
    pub(super) this: Weak<Self>,
    /// The name of this log in diagnostic messages.
    pub(super) label: String,
    home: Home,
    sharing: Sharing,
    pub(super) queue: Queue<Job>,
    /// Held during a commit, and while the log is opened, recovered or closed.
    writer: Mutex<Writer>,
    /// Held during a removal or a fork. Appends continue meanwhile.
    maintenance: Mutex<()>,
    pub(crate) reader: Reader,
    pub(crate) activity: Activity,
    calls: Arc<Semaphore>,
    /// Separate permits for calls that wait for `maintenance`, so that they cannot starve readers of threads.
    maintenance_calls: Arc<Semaphore>,
}

/// A log's mode, with its share in the journal or in a commit group.
pub(crate) enum Sharing {
    /// No other server appends. A stream in a directory is a member of the journal.
    Standalone(Option<Membership>),
    /// Other servers append too.
    Clustered(Box<Peers>),
}

impl ServedLog {
    /// Serves the log at `/`, which stays open. `home` stores its metadata.
    pub(crate) fn shared(
        engine: Arc<Box<dyn Engine>>,
        policy: Box<dyn Policy>,
        home: Home,
    ) -> Arc<Self> {
        let (label, resting) = ("the log at /".to_owned(), Resting::new(false));
        let sharing = match home.is_joined() {
            true => Sharing::Clustered(Peers::new(None, || None)),
            false => Sharing::Standalone(None),
        };
        Self::new(label, policy, Some(engine), home, resting, sharing)
    }

    /// Returns a placeholder log that cannot be opened, so that checkpoints keep its records in the journal.
    pub(crate) fn held_back(home: Home, member: Membership) -> Arc<Self> {
        let (label, policy) = (home.to_string(), Box::new(NoPolicy));
        let (resting, sharing) = (Resting::new(false), Sharing::Standalone(Some(member)));
        let log = Self::new(label, policy, None, home, resting, sharing);
        lock(&log.writer).fail(&Error::new(
            ErrorKind::Io,
            "it could not be read at the start",
        ));
        log
    }

    /// Serves a log that `policy` opens on demand, unless it has a `shared` engine.
    pub(crate) fn new(
        label: String,
        policy: Box<dyn Policy>,
        shared: Option<Arc<Box<dyn Engine>>>,
        home: Home,
        resting: Resting,
        sharing: Sharing,
    ) -> Arc<Self> {
        let open = shared.map(|engine| OpenLog::new(engine, None));
        let view = Published::new(open.clone(), resting.settled_end.unwrap_or_default());
        let calls_max = if view.is_shared {
            SHARED_CALLS_MAX
        } else {
            STREAM_CALLS_MAX
        };
        Arc::new_cyclic(|this| Self {
            this: this.clone(),
            label,
            sharing,
            queue: Queue::default(),
            writer: Mutex::new(Writer::new(policy, open, resting.is_settled())),
            maintenance: Mutex::default(),
            reader: Reader::new(view, home.clone()),
            activity: Activity::new(resting.used),
            home,
            calls: Arc::new(Semaphore::new(calls_max)),
            maintenance_calls: Arc::new(Semaphore::new(STREAM_CALLS_MAX)),
        })
    }

    pub(super) fn member(&self) -> Option<&Membership> {
        match &self.sharing {
            Sharing::Standalone(member) => member.as_ref(),
            Sharing::Clustered(_) => None,
        }
    }

    /// Returns the journal's operations on this log, or `None` unless the log is a member of the journal.
    pub(crate) fn journaled(&self) -> Option<JournaledLog<'_>> {
        JournaledLog::new(self, self.member()?)
    }

    /// Returns the cluster's operations on this log, or `None` on a standalone server.
    pub(super) fn as_clustered(&self) -> Option<ClusteredLog<'_>> {
        match &self.sharing {
            Sharing::Standalone(_) => None,
            Sharing::Clustered(peers) => Some(ClusteredLog::new(self, peers)),
        }
    }

    /// Like [`ServedLog::as_clustered`], for code that runs only in a cluster.
    pub(crate) fn clustered(&self) -> Outcome<ClusteredLog<'_>> {
        self.as_clustered().ok_or(ServerError::Bug)
    }

    pub(crate) fn is_joined(&self) -> bool {
        self.as_clustered().is_some()
    }

    /// Returns where the log's metadata is kept.
    pub(crate) fn home(&self) -> &Home {
        &self.home
    }

    pub(crate) fn view(&self) -> &Published {
        &self.reader.view
    }

    /// Calls `work` while holding the writer's lock. Waits for a running commit.
    pub(crate) fn locked<T>(&self, work: impl FnOnce(&mut LockedLog<'_>) -> T) -> T {
        work(&mut LockedLog::new(self, &mut lock(&self.writer)))
    }

    /// Like [`ServedLog::locked`], but returns `None` instead of waiting.
    pub(super) fn try_locked<T>(&self, work: impl FnOnce(&mut LockedLog<'_>) -> T) -> Option<T> {
        let mut writer = self.try_lock_writer()?;
        Some(work(&mut LockedLog::new(self, &mut writer)))
    }

    /// Takes the writer's lock if it is free. For group commits, which hold the locks of many logs at once.
    pub(super) fn try_lock_writer(&self) -> Option<MutexGuard<'_, Writer>> {
        self.writer.try_lock().ok()
    }

    /// Runs `work`, which may block, on another thread. Use this to call the methods that are not `async`.
    pub(crate) async fn call<T: Send + 'static>(
        self: &Arc<Self>,
        work: impl FnOnce(&Self) -> Outcome<T> + Send + 'static,
    ) -> Outcome<T> {
        let log = Arc::clone(self);
        blocking::run(&self.calls, move || log.finish_call(work(&log))).await
    }

    /// Like [`ServedLog::call`], for work that [pauses maintenance](ServedLog::pause_maintenance), and so may have to wait
    /// for a whole compaction.
    pub(crate) async fn call_alone<T: Send + 'static>(
        self: &Arc<Self>,
        work: impl FnOnce(&Self) -> Outcome<T> + Send + 'static,
    ) -> Outcome<T> {
        let log = Arc::clone(self);
        blocking::run_queued(&self.maintenance_calls, move || log.finish_call(work(&log))).await
    }

    pub(super) fn finish_call<T>(&self, done: Outcome<T>) -> Outcome<T> {
        limit_engine_memory(self);
        done.map_err(|error| match error.log_kind() {
            // The stream was deleted while this request was in progress.
            Some(ErrorKind::Closed) if !self.view().is_shared => self.gone(),
            _ => self.unless_erased(error),
        })
    }

    /// Returns the error for a permanently closed log. Reports `Leaving` until the deletion is durable, because the log
    /// could still reappear after a restart.
    pub(super) fn gone(&self) -> ServerError {
        match self.view().borrow().bounds.is_deleted {
            true => ServerError::NoSuchStream,
            false => ServerError::Leaving(self.this.clone()),
        }
    }

    /// Turns the error of an erased stream into `NoSuchStream`.
    pub(crate) fn unless_erased(&self, error: ServerError) -> ServerError {
        match error.log_kind() {
            Some(ErrorKind::NotFound) if self.is_joined() && !self.view().is_shared => {
                ServerError::NoSuchStream
            }
            _ => error,
        }
    }

    pub(crate) fn is_deleted(&self) -> bool {
        self.view().borrow().bounds.is_deleted
    }

    pub(crate) fn in_use(self: &Arc<Self>) -> InUse {
        InUse::new(self)
    }

    /// Commits `request`, holding `memory` until it is answered. Requests that arrive during a sync share the next one.
    pub(crate) fn append(
        self: &Arc<Self>,
        request: impl Request,
        memory: Share,
    ) -> impl Future<Output = Outcome<Appended>> + Send + 'static {
        let (in_use, answer) = (self.in_use(), self.enqueue(Box::new(request), memory, true));
        async move {
            let _in_use = in_use;
            answer.await
        }
    }

    /// Queues a request at once, and returns a future for its answer. With `may_block`, the calling thread may run the
    /// commit before this returns.
    pub(crate) fn enqueue(
        self: &Arc<Self>,
        request: Box<dyn Request>,
        memory: Share,
        may_block: bool,
    ) -> impl Future<Output = Outcome<Appended>> + use<> {
        let way = match self.member().is_some_and(|it| it.accepts(&*request)) {
            true => Way::Journal(0),
            false => Way::Direct,
        };
        send(self, request, Some(memory), way, may_block)
    }

    /// Makes all records as durable as the engine can. After a failure, the next call opens the log again.
    pub(crate) fn flush(&self) -> Outcome<()> {
        // Nothing to flush: a joined server never buffers records beyond a commit.
        if self.is_joined() {
            return Ok(());
        }
        self.locked(|locked| {
            let flushed = locked.ready().and_then(|open| Ok(flush(open.engine())?));
            locked.writer.note(&flushed);
            flushed
        })
    }

    /// Prepares to read records in `format`. Waiting for records ends early when `stopping` becomes true.
    pub(crate) fn reading<'a, F: Format>(
        self: &'a Arc<Self>,
        stopping: &'a watch::Receiver<bool>,
        format: F,
    ) -> Reading<'a, F> {
        Reading::new(self, stopping, format)
    }

    /// Counts a request as waiting for new records until the returned guard is dropped.
    pub(crate) fn begin_waiting(&self) -> Waiting<'_> {
        let waiting = self.reader.audience().begin_waiting();
        if let Some(clustered) = self.as_clustered() {
            clustered.watch();
        }
        waiting
    }

    /// Returns the bounds if they are known without asking the engine.
    pub(crate) fn known_bounds(&self) -> Option<Bounds> {
        self.view().known_bounds()
    }

    /// Checks the known bounds against the files, if the journal has given way to another writer lately.
    pub(super) async fn notice_other_writer(self: &Arc<Self>) -> Outcome<()> {
        if !self.journaled().is_some_and(|it| it.may_have_grown()) {
            return Ok(());
        }
        Box::pin(self.call(|log| {
            let journaled = log.journaled().ok_or(ServerError::Bug)?;
            log.locked(|it| journaled.forget_if_grown(it));
            Ok(())
        }))
        .await
    }

    pub(crate) async fn bounds(self: &Arc<Self>) -> Outcome<Bounds> {
        self.notice_other_writer().await?;
        match self.known_bounds() {
            Some(bounds) => Ok(bounds),
            None => self.call(Self::current_bounds).await,
        }
    }

    /// Returns the bounds. Opens the log for writing only if they cannot be determined read-only.
    pub(crate) fn current_bounds(&self) -> Outcome<Bounds> {
        let is_loaded = self.journaled().is_some_and(|it| it.load_to_read());
        match is_loaded.then(|| self.known_bounds()).flatten() {
            Some(bounds) => Ok(bounds),
            None => self.inspect_anyway(|_, bounds| Ok(bounds)),
        }
    }

    /// Runs a read-only `call` on the engine. Waits for a running commit only if the log must first be opened or its
    /// tail stored.
    pub(crate) fn inspect<T>(
        &self,
        call: impl FnOnce(&dyn Engine, Bounds) -> Outcome<T>,
    ) -> Outcome<T> {
        let (open, bounds) = self.opened()?;
        call(open.engine(), bounds)
    }

    /// Like [`ServedLog::inspect`], but also works if the log's files cannot be written. The tail is then read from
    /// memory, so `call` must not assume that the files have all records.
    pub(crate) fn inspect_anyway<T>(
        &self,
        call: impl FnOnce(&dyn Engine, Bounds) -> Outcome<T>,
    ) -> Outcome<T> {
        let is_failing = |kind| matches!(kind, ErrorKind::Io | ErrorKind::Poisoned);
        match self.opened() {
            Ok((open, bounds)) => call(open.engine(), bounds),
            Err(error) => match self.journaled() {
                Some(log) if error.log_kind().is_some_and(is_failing) => {
                    log.inspect_overlay(error, call)
                }
                _ => Err(error),
            },
        }
    }

    pub(super) fn opened(&self) -> Outcome<(Arc<OpenLog>, Bounds)> {
        let view = self.view().borrow();
        let open = view.open.clone().filter(|_| view.tail.is_empty());
        let found = open.map(|open| (open, view.bounds.clone()));
        drop(view);
        let (open, mut bounds) = match found {
            Some(found) => found,
            None => self.locked(|locked| {
                Outcome::Ok((locked.ready()?, self.view().borrow().bounds.clone()))
            })?,
        };
        if self.view().is_shared {
            (bounds.lowest, bounds.next) = self.view().visible(open.engine())?;
        }
        Ok((open, bounds))
    }

    /// Calls `inspect` on the policy's state between two commits, and returns its result.
    pub(crate) fn with_state<T>(&self, inspect: impl Fn(&State) -> T) -> Outcome<T> {
        until_won(|| {
            self.locked(|locked| {
                locked.writer.require_senders();
                locked.follow()?;
                let open = locked.ready()?;
                Ok(inspect(locked.writer.policy.state(Some(open.engine()))?))
            })
        })
    }

    /// Returns a producer's last record, after making sure that it is durable.
    pub(crate) fn producer_last(&self, id: &[u8]) -> Outcome<Option<ProducerLast>> {
        let sender = record_sender(id);
        let known = self.with_state(|state| state.last(&sender));
        self.inspect_anyway(|engine, _| match known {
            Ok(Some(last)) if last.offset < engine.durable_offset()? => Ok(Some(last)),
            Ok(Some(last)) => self.flush().map(|()| Some(last)),
            // Fall back to the engine: the state may fail to load on a full disk, and NATS remembers older producers.
            _ => Ok(engine.producer_last(id)?),
        })
    }

    /// Like [`ClusteredLog::confirm`], as of now. Returns `None` on a single server, which is always current.
    pub(crate) fn confirm_now(&self, with_metadata: bool) -> Outcome<Option<Tip>> {
        let confirm = |it: ClusteredLog<'_>| it.confirm(Instant::now(), with_metadata);
        self.as_clustered().map(confirm).transpose()
    }

    /// Retries `attempt` after each lost race, first catching up with the other servers.
    pub(crate) fn until_current<T>(&self, mut attempt: impl FnMut() -> Outcome<T>) -> Outcome<T> {
        until_won(|| {
            let done = attempt();
            if done.as_ref().is_err_and(Racing::is_lost_race) {
                self.confirm_now(false)?;
            }
            done
        })
    }
}

impl Drop for ServedLog {
    fn drop(&mut self) {
        let writer = (self.writer.get_mut()).unwrap_or_else(PoisonError::into_inner);
        writer.producer_memory.set(&self.this, 0);
    }
}

impl LeavingLog for ServedLog {
    fn home(&self) -> &Home {
        Self::home(self)
    }

    fn is_deleted(&self) -> bool {
        Self::is_deleted(self)
    }
}
