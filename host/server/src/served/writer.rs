//! Changes a served log: commits appends with a shared sync, removes records, and publishes the result to readers.

use std::{
    ops::Range,
    sync::{Arc, MutexGuard, TryLockError, atomic::Ordering::SeqCst},
    time::Instant,
};

use proglog::{AppendOptions, Durability, Offset};
use tokio::sync::oneshot;

use super::{
    Change, Cursor, Policy, ServedLog,
    journaling::Journaling,
    open_logs::OpenLog,
    queue::{Queue, Worker, submit},
};
use crate::{
    Engine, Error, ErrorKind, Outcome, Result, ServerError, budget::Share, home::Racing, lock,
    metrics::METRICS, posted::PostedRecord,
};

/// The approximate size of a record without its value, key and headers.
const RECORD_BYTES: u64 = 40;
/// How often a log is prepared for the journal before a request goes to the log's own files instead.
const PREPARATIONS_MAX: u8 = 2;

/// Records to append, all or none.
#[derive(Debug, Default)]
pub(crate) struct Append {
    pub(crate) records: Vec<PostedRecord>,
    pub(crate) options: AppendOptions,
    /// If set, the append fails unless the stream currently ends at one of these cursors.
    pub(crate) expected_ends: Option<Vec<Cursor>>,
    /// If set, the append fails with `ProducerGap` unless the last sequence of the records' source is in this range.
    pub(crate) expected_sequence: Option<Range<Option<u64>>>,
}

impl Append {
    /// Returns the approximate size of the records in the log.
    pub(crate) fn bytes(&self) -> u64 {
        let bytes = self.records.iter().map(|record| {
            let headers = record
                .headers
                .iter()
                .map(|it| it.name.len() + it.value.len());
            record.value.len() + record.key.len() + headers.sum::<usize>()
        });
        bytes.map(|bytes| bytes as u64 + RECORD_BYTES).sum()
    }
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Appended {
    pub(crate) first: Offset,
    /// The cursor after the request's last message. For a retry, the end of the stream.
    pub(crate) next: Cursor,
    pub(crate) is_retry: bool,
    pub(crate) is_closed: bool,
    /// The last sequence of the request's producer.
    pub(crate) producer_seq: Option<u64>,
}

impl Appended {
    pub(crate) fn at(offsets: Range<Offset>) -> Self {
        Self {
            first: offsets.start,
            next: offsets.end.into(),
            ..Self::default()
        }
    }
}

pub(crate) struct Job {
    pub(super) request: Append,
    pub(super) route: Route,
    answer: oneshot::Sender<Outcome<Appended>>,
    arrived: Instant,
    _memory: Option<Share>,
}

/// Where a request becomes durable.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Route {
    /// In the log's own files.
    Direct,
    /// In the journal, which has passed it back this many times because the log was not prepared.
    Journal(u8),
    /// In the journal, together with the description of a log that has no files.
    Creation,
}

impl Route {
    /// Returns the route of a request that the journal has not taken.
    pub(super) fn after_refusal(self, has_room: bool) -> Self {
        match self {
            Self::Journal(refusals) if has_room && refusals < PREPARATIONS_MAX => {
                Self::Journal(refusals + 1)
            }
            _ => Self::Direct,
        }
    }
}

impl Job {
    pub(super) fn finish(self, answer: Outcome<Appended>, now: Instant) {
        METRICS.append_answered(now - self.arrived);
        // Ignore errors: the client has left.
        let _ = self.answer.send(answer);
    }
}

pub(super) struct Writer {
    pub(super) policy: Box<dyn Policy>,
    pub(super) open: Option<Arc<OpenLog>>,
    /// The engine generation that the policy's state was built from. `None` if the state must be rebuilt.
    pub(super) generation: Option<u64>,
    /// `false` if a client may have seen an offset beyond the log's end. In that case, a new life (a generation of
    /// offsets) starts before the next append.
    pub(super) is_settled: bool,
    pub(super) is_deleted: bool,
    /// The error of the last append, if the log itself failed.
    pub(super) failure: Option<Error>,
    /// Set while appends can go to the tail.
    pub(super) journaling: Option<Journaling>,
}

impl Writer {
    pub(super) fn new(
        policy: Box<dyn Policy>,
        open: Option<Arc<OpenLog>>,
        is_settled: bool,
    ) -> Self {
        Self {
            policy,
            open,
            generation: None,
            is_settled,
            is_deleted: false,
            failure: None,
            journaling: None,
        }
    }

    /// If an error leaves the log's content uncertain, stores the error and marks the policy's state for recovery.
    pub(super) fn note<T>(&mut self, outcome: &Outcome<T>) {
        if let Err(ServerError::Log(error)) = outcome
            && error.kind().leaves_outcome_unknown()
        {
            self.fail(error);
        }
    }

    /// Stores an error. Until an append succeeds, the log is used only through its engine.
    pub(super) fn fail(&mut self, error: &Error) {
        (self.generation, self.journaling, self.failure) = (None, None, Some(error.clone()));
    }
}

/// A group of appends that share one sync. No append may be answered until the commit has finished.
pub(crate) struct Commit<'a> {
    log: &'a ServedLog,
    writer: &'a mut Writer,
    is_shared: bool,
    /// The durability that the commit must reach before answering, paired with the engine's generation at the time that
    /// durability was first requested.
    owed: Option<(Durability, u64)>,
    has_appended: bool,
}

impl Commit<'_> {
    pub(crate) fn append(&mut self, request: &Append) -> Outcome<Appended> {
        let appended = self.try_append(request);
        self.writer.note(&appended);
        appended
    }

    fn try_append(&mut self, request: &Append) -> Outcome<Appended> {
        // A recovery may follow the log, and so hide a race that this commit has lost.
        if self.log.is_joined() && self.writer.generation.is_none() {
            return Err(self.writer.failure.clone().unwrap_or_else(reopened).into());
        }
        let (log, open) = (self.log, self.log.ready(self.writer)?);
        let engine = open.engine();
        let mut options = request.options;
        // A buffered record may still lose its offset to another server's.
        if log.is_joined() && options.durability == Some(Durability::Buffered) {
            options.durability = Some(Durability::Synced);
        }
        let wanted = *options
            .durability
            .get_or_insert_with(|| self.writer.policy.durability(engine));
        if let Some(answer) = self.writer.policy.check(Some(engine), request)? {
            // This is a retry, and the first attempt may have asked for weaker durability.
            self.owe(wanted, engine);
            return Ok(answer);
        }
        log.settle(self.writer, engine)?;
        let defers_sync = self.is_shared && wanted == Durability::Synced;
        if defers_sync {
            if log.hidden_from.load(SeqCst) == u64::MAX {
                log.hidden_from.store(engine.next_offset()?.0, SeqCst);
            }
            options.durability = Some(Durability::Buffered);
        }
        let records: Vec<_> = request
            .records
            .iter()
            .map(PostedRecord::as_new_record)
            .collect();
        let offsets = engine.append_batch_with(&records, options)?;
        if !log.is_shared && self.writer.generation != Some(engine.generation()) {
            // The log was reopened after the check, so the records that the check relied on may be lost.
            return Err(reopened().into());
        }
        if defers_sync {
            self.owe(wanted, engine);
        }
        (self.writer.failure, self.has_appended) = (None, true);
        METRICS.appended(&request.records);
        Ok(self.writer.policy.apply(request, offsets))
    }

    /// Returns what `look` finds in the log, and has the commit make that durable.
    pub(crate) fn confirm<T>(
        &mut self,
        look: impl FnOnce(&dyn Engine, &dyn Policy) -> Outcome<T>,
    ) -> Outcome<T> {
        let open = self.log.ready(self.writer)?;
        self.owe(Durability::Synced, open.engine());
        look(open.engine(), &*self.writer.policy)
    }

    /// Requires all records in the log to have at least this durability when the commit finishes.
    fn owe(&mut self, durability: Durability, engine: &dyn Engine) {
        let (owed, _) = self.owed.get_or_insert((durability, engine.generation()));
        if durability == Durability::Synced {
            *owed = durability;
        }
    }

    fn finish(self) -> Outcome<()> {
        let Some(open) = self.writer.open.clone() else {
            return Ok(());
        };
        let engine = open.engine();
        if let Some((owed, generation)) = self.owed {
            match owed {
                Durability::Synced => engine.sync()?,
                _ => flush(engine)?,
            }
            if engine.generation() != generation {
                return Err(reopened().into());
            }
        }
        // After a failure, records stay hidden until they are durable or an append succeeds.
        if self.writer.failure.is_none() || self.owed.is_some() {
            self.log.hidden_from.store(u64::MAX, SeqCst);
        }
        if self.has_appended || self.owed.is_some() {
            // If an append failed, the policy's state must be recovered before the other appends can be published.
            let published = self
                .log
                .ready(self.writer)
                .and_then(|_| Ok(self.log.publish(self.writer)?));
            if published.is_err() {
                self.log.unpublish(self.writer);
            }
        }
        Ok(())
    }
}

impl ServedLog {
    /// Appends the request's records, holding the `memory` reservation until the append completes. Requests that arrive
    /// during a sync share the next sync.
    pub(crate) async fn append(
        self: &Arc<Self>,
        request: Append,
        memory: Share,
    ) -> Outcome<Appended> {
        let _in_use = self.in_use();
        self.enqueue(request, memory, true).await
    }

    /// Queues a request at once, and returns a future for its answer. With `may_block`, the calling thread may run the
    /// commit before this returns.
    pub(crate) fn enqueue(
        self: &Arc<Self>,
        request: Append,
        memory: Share,
        may_block: bool,
    ) -> impl Future<Output = Outcome<Appended>> + use<> {
        let route = match self.wants_journal(&request) {
            true => Route::Journal(0),
            false => Route::Direct,
        };
        self.send(request, Some(memory), route, may_block)
    }

    /// Creates the log in the journal, with its description and its first records. Fails with `Busy`, and writes
    /// nothing, if the journal has no room or the log's directory exists.
    pub(crate) async fn create(
        self: &Arc<Self>,
        description: Arc<[u8]>,
        request: Append,
    ) -> Outcome<()> {
        self.describe_new(description);
        self.send(request, None, Route::Creation, true)
            .await
            .map(drop)
    }

    /// Counts the log as busy, and returns whether this request should go to the journal.
    pub(crate) fn wants_journal(&self, request: &Append) -> bool {
        self.member.as_ref().is_some_and(|it| it.wants(request))
    }

    fn send(
        self: &Arc<Self>,
        request: Append,
        memory: Option<Share>,
        route: Route,
        may_block: bool,
    ) -> impl Future<Output = Outcome<Appended>> + use<> {
        let (answer, answered) = oneshot::channel();
        let job = Job {
            request,
            route,
            answer,
            arrived: Instant::now(),
            _memory: memory,
        };
        match self.member.as_ref().filter(|_| route != Route::Direct) {
            Some(member) => submit(&member.journal, (Arc::clone(self), job), may_block),
            None => submit(self, job, may_block),
        }
        async { answered.await.unwrap_or(Err(ServerError::Bug)) }
    }

    /// Runs `appends`, and makes its records durable with one sync. `requests` is the number of requests in the commit.
    /// After an error, any of the records may be missing. On a joined server the error may be a lost race.
    pub(crate) fn commit<T>(
        &self,
        requests: usize,
        appends: impl FnOnce(&mut Commit<'_>) -> T,
    ) -> Outcome<T> {
        self.commit_with(&mut lock(&self.writer), requests, appends)
    }

    pub(super) fn commit_with<T>(
        &self,
        writer: &mut Writer,
        requests: usize,
        appends: impl FnOnce(&mut Commit<'_>) -> T,
    ) -> Outcome<T> {
        match self.is_joined() {
            _ if writer.is_deleted => Err(self.gone()),
            true => self.in_turn(writer, |writer| {
                self.commit_alone(writer, requests, appends)
            }),
            false => self.commit_alone(writer, requests, appends),
        }
    }

    fn commit_alone<T>(
        &self,
        writer: &mut Writer,
        requests: usize,
        appends: impl FnOnce(&mut Commit<'_>) -> T,
    ) -> Outcome<T> {
        let (had_failed, began) = (writer.failure.is_some(), Instant::now());
        // Open the log here, so that a failure ends the whole commit instead of recurring for each request.
        self.ready(writer)?;
        writer.policy.begin_commit();
        let mut commit = Commit {
            log: self,
            writer,
            is_shared: requests != 1,
            owed: None,
            has_appended: false,
        };
        let answers = appends(&mut commit);
        let finished = commit.finish();
        writer.note(&finished);
        if had_failed || writer.failure.is_some() {
            self.view
                .send_modify(|view| view.failure.clone_from(&writer.failure));
        }
        METRICS.committed(began.elapsed(), requests.max(1));
        finished.map(|()| answers)
    }

    /// Lets the policy prepare for `change`, then calls `apply` to change the engine. Returns `None` if the policy
    /// skips the change.
    pub(crate) fn mutate<T>(
        &self,
        change: Change,
        apply: impl FnOnce(&dyn Engine) -> Result<T>,
    ) -> Outcome<Option<T>> {
        self.mutate_alone(&self.pause_maintenance(), change, apply)
    }

    /// Like [`ServedLog::mutate`], for a caller that has [paused](ServedLog::pause_maintenance) other changes.
    pub(crate) fn mutate_alone<T>(
        &self,
        _alone: &MutexGuard<'_, ()>,
        change: Change,
        apply: impl FnOnce(&dyn Engine) -> Result<T>,
    ) -> Outcome<Option<T>> {
        // A change that publishes nothing cannot lose a race against appends that this server has missed.
        if self.is_joined() {
            self.confirm(Instant::now(), false)?;
        }
        let mut writer = lock(&self.writer);
        self.follow(&mut writer)?;
        let open = self.ready(&mut writer)?;
        let engine = open.engine();
        let is_cut = matches!(change, Change::CutAfter(_));
        if let Change::Skip = change {
            self.settle(&mut writer, engine)?;
        }
        if is_cut {
            self.void_entries(&mut writer)?;
        }
        let prepared = writer.policy.prepare(engine, change);
        writer.note(&prepared);
        // Force a new life even if the truncation fails: that clears the pending truncation from `stream.json`.
        writer.is_settled &= !is_cut || matches!(prepared, Ok(false));
        if is_cut && prepared.is_err() {
            // The pending truncation may have been stored despite the error, so clear it now. If clearing fails, the
            // next append tries again.
            let settled = self
                .ready(&mut writer)
                .and_then(|_| self.settle(&mut writer, engine));
            self.report(&mut writer, &settled);
        }
        if !prepared? {
            return Ok(None);
        }
        let applied = if let Change::Redact(_) | Change::Compact = change {
            drop(writer);
            let applied = apply(engine);
            writer = lock(&self.writer);
            applied
        } else {
            if let Change::CutAfter(_) | Change::ReplaceState = change {
                self.unpublish(&mut writer);
            }
            apply(engine)
        };
        let applied = applied.map_err(|error| self.with_bounds(error, engine));
        writer.note(&applied);
        // The following steps do not affect the result. If one of them fails, the next request repeats it.
        let followed = self.ready(&mut writer).and_then(|_| {
            let finished = writer.policy.finish(engine, change);
            self.publish(&writer)?;
            finished?;
            if is_cut {
                self.settle(&mut writer, engine)
            } else {
                Ok(())
            }
        });
        // Only a policy has a durable revision, and after a failure the view may lack it.
        if self.is_shared {
            (self.view).send_modify(|view| view.bounds.revision = crate::random());
        } else if followed.is_err() {
            self.unpublish(&mut writer);
        }
        self.report(&mut writer, &followed);
        applied.map(Some)
    }

    /// Makes all records as durable as the engine can. After a failure, the next call opens the log again.
    pub(crate) fn flush(&self) -> Outcome<()> {
        // A joined server stores the records of each commit.
        if self.is_joined() {
            return Ok(());
        }
        let writer = &mut *lock(&self.writer);
        let flushed = self
            .ready(writer)
            .and_then(|open| Ok(flush(open.engine())?));
        writer.note(&flushed);
        flushed
    }

    /// Lets the policy enforce retention and write checkpoints, if `is_due` is set or the policy needs maintenance.
    pub(crate) fn maintain(&self, is_due: bool) {
        // Retention must not remove records that a fork is copying. If skipped now, it is retried on the next commit.
        let _alone = match self.maintenance.try_lock() {
            Ok(guard) => guard,
            Err(TryLockError::WouldBlock) if !is_due => return,
            Err(_) => self.pause_maintenance(),
        };
        let writer = &mut *lock(&self.writer);
        if is_due || writer.policy.needs_maintenance() {
            let open = self.follow(writer).and_then(|()| self.ready(writer));
            let done = open.and_then(|open| {
                let done = writer.policy.maintain(open.engine());
                self.publish(writer)?;
                done
            });
            self.report(writer, &done);
        }
    }

    pub(crate) fn needs_compaction(&self) -> bool {
        lock(&self.writer).policy.needs_compaction()
    }

    /// Returns the error of the last append, if the log itself failed.
    pub(crate) fn last_failure(&self) -> Option<Error> {
        self.view.borrow().failure.clone()
    }

    /// If the last append failed, repeats its preparation, which needs the metadata files as well as the engine.
    pub(crate) fn check_metadata(&self) -> Outcome<()> {
        if self.last_failure().is_none() {
            return Ok(());
        }
        let writer = &mut *lock(&self.writer);
        let open = self.ready(writer)?;
        self.settle(writer, open.engine())
    }

    /// Logs an error from background work, which no client would see.
    pub(super) fn report(&self, writer: &mut Writer, outcome: &Outcome<()>) {
        writer.note(outcome);
        if let Err(ServerError::Log(error)) = outcome
            && !error.is_lost_race()
        {
            tracing::warn!("{}: {error}", self.label);
        }
    }

    /// Returns the open log. If necessary, first opens the log, stores its tail, and rebuilds the policy's state from
    /// the records.
    pub(super) fn ready(&self, writer: &mut Writer) -> Outcome<Arc<OpenLog>> {
        writer.journaling = None;
        let has_tail = !self.view.borrow().tail.is_empty();
        let open = match &writer.open {
            Some(open) if writer.generation == Some(open.engine().generation()) => {
                let open = Arc::clone(open);
                if has_tail {
                    self.store_tail(writer, open.engine())?;
                }
                return Ok(open);
            }
            Some(open) => Arc::clone(open),
            None => {
                self.make_directory()?;
                let open = match OpenLog::open(&self.this, || writer.policy.open()) {
                    Err(ServerError::NoSuchStream) => return Err(self.gone()),
                    opened => opened?,
                };
                self.hidden_from.store(u64::MAX, SeqCst);
                Arc::clone(writer.open.insert(open))
            }
        };
        let engine = open.engine();
        writer.generation = None;
        // `check` reopens a failed log. Ignore its I/O errors: its test write fails on a full disk, and removing
        // records must still work then.
        if (!self.is_shared || writer.failure.is_some())
            && let Some(Err(error)) = engine.check()
            && error.kind() != ErrorKind::Io
        {
            return Err(error.into());
        }
        if has_tail {
            self.store_tail(writer, engine)?;
        }
        let generation = engine.generation();
        writer.policy.recover(engine)?;
        writer.is_settled &= engine.next_offset()? >= self.view.borrow().bounds.next;
        writer.generation = Some(generation);
        self.publish(writer)
            .inspect_err(|_| writer.generation = None)?;
        Ok(open)
    }

    /// Starts a new life (a generation of offsets) if offsets may be reused, so that readers cannot mistake new records
    /// for ones they have already seen.
    pub(super) fn settle(&self, writer: &mut Writer, engine: &dyn Engine) -> Outcome<()> {
        // Joined servers show no offset that can be reused.
        if !writer.is_settled && !self.is_joined() {
            let end = engine.next_offset()?;
            self.readers.move_back_to(end)?;
            writer.policy.begin_life(engine, end)?;
            writer.is_settled = true;
            self.publish(writer)?;
        }
        Ok(())
    }

    /// Publishes the log's current bounds, and wakes waiting readers.
    pub(super) fn publish(&self, writer: &Writer) -> Result<()> {
        let Some(open) = writer
            .open
            .as_ref()
            .filter(|_| self.is_shared || writer.generation.is_some())
        else {
            return Ok(());
        };
        let (lowest, next) = self.visible(open.engine())?;
        self.view.send_if_modified(|view| {
            let (before, revision) = ((view.bounds.lowest, view.bounds.next), view.bounds.revision);
            let has_changed = (lowest, next) != before || !view.is_current;
            view.bounds.cuts += u64::from(next < view.bounds.next);
            (view.bounds.lowest, view.bounds.next) = (lowest, next);
            writer.policy.describe(&mut view.bounds);
            view.is_current = true;
            view.open.get_or_insert_with(|| Arc::clone(open));
            (has_changed || revision != view.bounds.revision) && self.is_watched()
        });
        Ok(())
    }

    /// Returns whether a change of the view must wake anybody. Call this while changing the view: a reader that
    /// subscribes later sees the change by itself.
    pub(super) fn is_watched(&self) -> bool {
        self.view.receiver_count() > 0
    }

    /// Invalidates the readers' view. Running reads restart, and the next read takes the writer's lock and recovers the
    /// log.
    pub(super) fn unpublish(&self, writer: &mut Writer) {
        writer.generation = None;
        self.view.send_modify(|view| {
            (view.open, view.is_current) = (None, false);
            view.bounds.cuts += 1;
        });
    }

    /// Returns the lowest offset, and the offset after the last record that is visible to readers.
    pub(super) fn visible(&self, engine: &dyn Engine) -> Result<(Offset, Offset)> {
        let (lowest, next) = (engine.lowest_offset()?, engine.next_offset()?);
        // Load `hidden_from` after `next`, because an append sets `hidden_from` before it advances `next`.
        match Offset(self.hidden_from.load(SeqCst)) {
            hidden if hidden >= next => Ok((lowest, next)),
            hidden => Ok((lowest, hidden.max(engine.durable_offset()?).min(next))),
        }
    }
}

impl Worker for ServedLog {
    type Job = Job;

    fn queue(&self) -> &Queue<Job> {
        &self.queue
    }

    fn carry_out(&self, jobs: Vec<Job>) {
        if jobs.iter().all(|job| job.route != Route::Direct)
            && let (Some(member), Some(this)) = (&self.member, self.this.upgrade())
            && self.prepare_to_stage()
        {
            let submit = |job| submit(&member.journal, (Arc::clone(&this), job), false);
            return jobs.into_iter().for_each(submit);
        }
        if self.is_joined() {
            if self.race(jobs) {
                self.maintain(false);
            }
            return self.limit_engine_memory();
        }
        let mut answers = Vec::with_capacity(jobs.len());
        let committed = self.commit(jobs.len(), |commit| {
            answers.extend(jobs.iter().map(|job| commit.append(&job.request)));
            commit.writer.policy.needs_maintenance()
        });
        let (mut answers, now) = (answers.into_iter(), Instant::now());
        for job in jobs {
            let answer = match (&committed, answers.next()) {
                (Ok(_), Some(answer)) | (_, Some(answer @ Err(ServerError::Log(_)))) => answer,
                // Report the commit's error to refused requests too: they were checked against appends that may be
                // lost.
                (Err(error), _) => Err(error.clone()),
                (Ok(_), None) => Err(ServerError::Bug),
            };
            job.finish(answer, now);
        }
        if let Ok(true) = committed {
            self.maintain(false);
        }
        self.limit_engine_memory();
    }
}

/// Makes all records as durable as the engine allows. This may fall short of a sync, which some NATS clusters cannot
/// do.
pub(crate) fn flush(engine: &dyn Engine) -> Result<()> {
    match engine.sync() {
        Err(error) if error.kind() == ErrorKind::Unsupported => engine
            .append_batch_with(&[], Durability::Written.into())
            .map(drop),
        synced => synced,
    }
}

pub(super) fn reopened() -> Error {
    let message = "the log failed and was reopened during this request; the records may be missing, so send them again";
    Error::new(ErrorKind::Poisoned, message)
}
