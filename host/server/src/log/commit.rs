//! The steps that every append takes: check, store, apply, publish, answer.
//!
//! A commit is a group of requests that share a sync. Only *store* differs among logs: the records go to the log's engine,
//! which may be shared with other servers, or to the journal.

mod append;
mod attempt;
mod request;
mod verdict;

use std::{ops::Range, sync::Arc, time::Instant};

use proglog::{Durability, Offset, ProducerLast};
use tokio::sync::oneshot;

pub(super) use self::attempt::Attempt;
pub(crate) use self::{
    append::{Append, Appended},
    request::{Judged, Messages, Posted},
    verdict::Verdict,
};
use super::{
    ServedLog,
    locked::{LockedLog, Writer, flush, reopened},
    open_logs::OpenLog,
    queue::submit,
};
use crate::{
    Engine, ErrorKind, Outcome, ServerError, limits::budget::Share, metrics::METRICS,
    storage::home::Racing,
};

/// A request that waits in a queue for its commit.
pub(crate) trait Request: Send + Sync + 'static {
    /// Returns the approximate size of the records, or `None` if they cannot share a commit with other logs.
    fn journal_bytes(&self) -> Option<u64>;
    /// Performs the request's appends. Called again if the journal hands the request back, or after a lost race.
    fn run(&self, commit: &mut Commit<'_>) -> Outcome<Appended>;
    /// Called before the log's next commit if the request has failed and will not be retried. The journal does not call it.
    fn note_failure(&self) {}
}

pub(crate) struct Job {
    pub(super) request: Box<dyn Request>,
    pub(super) way: Way,
    answer: oneshot::Sender<Outcome<Appended>>,
    arrived: Instant,
    _memory: Option<Share>,
}

/// Where a request becomes durable.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Way {
    /// In the log's engine.
    Direct,
    /// In the journal. Counts how often the journal has returned the request because the log was not prepared.
    Journal(u8),
    /// In the journal, together with the configuration of a new log that has no files yet.
    Creation,
}

impl Job {
    pub(super) fn finish(self, answer: Outcome<Appended>, now: Instant) {
        METRICS.append_answered(now - self.arrived);
        // Ignore errors: the client has left.
        let _ = self.answer.send(answer);
    }

    #[cold]
    fn fail(self, error: ServerError, now: Instant) {
        self.request.note_failure();
        self.finish(Err(error), now);
    }
}

/// Stores an append in the journal, and returns its offsets.
type Stage<'a> = &'a mut (dyn FnMut(&mut Writer, &Append<'_>) -> Outcome<Range<Offset>> + Send);

/// One log's part of a commit. No request may be answered until the commit has finished.
pub(crate) struct Commit<'a> {
    locked: LockedLog<'a>,
    /// Set if the records go to the journal.
    stage: Option<Stage<'a>>,
    /// Whether appends leave their sync to the end of the commit.
    shares_sync: bool,
    /// Whether the commit is shared with other logs, as in the journal. If so, requests must not block on the engine.
    is_grouped: bool,
    /// The durability that the commit must reach before answering, and the engine's generation at the first call of
    /// `owe`. The commit fails if the generation has changed since.
    owed: Option<(Durability, u64)>,
    has_appended: bool,
    /// The backend's verdict on the running request, if the backend checked it.
    pub(crate) verdict: Option<Box<Verdict>>,
}

impl<'a> Commit<'a> {
    pub(super) fn new(locked: LockedLog<'a>, stage: Option<Stage<'a>>) -> Self {
        Self {
            locked,
            is_grouped: stage.is_some(),
            stage,
            shares_sync: false,
            owed: None,
            has_appended: false,
            verdict: None,
        }
    }

    /// Runs a request. In a grouped commit, fails with `Busy` and changes nothing if the request needs the engine.
    pub(super) fn run(&mut self, job: &Job) -> Outcome<Appended> {
        let answer = job.request.run(self);
        self.locked.writer.note(&answer);
        answer
    }

    pub(crate) fn append(&mut self, append: &Append<'_>) -> Outcome<Appended> {
        let open = self.open()?;
        let engine = open.as_deref().map(OpenLog::engine);
        let usable = engine.filter(|_| !self.is_grouped);
        let checked = (self.locked.writer.policy).check(usable, append, self.verdict.as_deref());
        if let Some(answer) = checked.transpose() {
            // The answer depends on earlier records, so they must become as durable as this request demands.
            let is_known = |it: &ServerError| it.log_kind() == Some(ErrorKind::SequenceConflict);
            if let Some(engine) = engine.filter(|_| answer.as_ref().err().is_none_or(is_known)) {
                self.owe_earlier(self.durability(append, engine), engine)?;
            }
            return answer;
        }
        let offsets = match (&mut self.stage, engine) {
            (Some(stage), _) => stage(self.locked.writer, append)?,
            (None, engine) => self.store(engine.ok_or(ServerError::Bug)?, append)?,
        };
        METRICS.appended(append.records);
        if let Some(verdict) = &mut self.verdict {
            verdict.note_appended(append.records.len());
        }
        Ok(Appended {
            records: append.records.len() as u64,
            ..self.locked.writer.policy.apply(append, offsets)
        })
    }

    /// Requires this commit to make all earlier records durable.
    pub(crate) fn confirm(&mut self) -> Outcome<()> {
        if let Some(open) = self.open()? {
            self.owe_earlier(Durability::Synced, open.engine())?;
            self.shares_sync = true;
        }
        Ok(())
    }

    /// Returns a sender's last record.
    pub(crate) fn last_of(&mut self, sender: &str) -> Outcome<Option<ProducerLast>> {
        let open = self.open()?;
        let engine = open.as_deref().map(OpenLog::engine);
        Ok(self.locked.writer.policy.state(engine)?.last(sender))
    }

    /// Returns the engine. Fails with `Busy` if the commit is shared with other logs.
    pub(crate) fn engine(&self) -> Outcome<&dyn Engine> {
        let open = (self.locked.writer.open.as_ref()).filter(|_| !self.is_grouped);
        Ok(open.ok_or(ServerError::Busy)?.engine())
    }

    /// Returns the open log, or `None` if this commit goes to the journal.
    fn open(&mut self) -> Outcome<Option<Arc<OpenLog>>> {
        // Fail instead of recovering: recovery may catch up with other servers and hide that this commit lost a race.
        if self.locked.log.is_joined() && self.locked.writer.generation.is_none() {
            let failure = self.locked.writer.failure.clone();
            return Err(failure.unwrap_or_else(reopened).into());
        }
        (self.stage.is_none().then(|| self.locked.ready())).transpose()
    }

    fn durability(&self, append: &Append<'_>, engine: &dyn Engine) -> Durability {
        match append.options.durability {
            _ if self.is_grouped => Durability::Synced,
            // Always sync on a joined server: another server could still take a buffered record's offset.
            Some(Durability::Buffered) if self.locked.log.is_joined() => Durability::Synced,
            Some(asked) => asked,
            None if self.locked.log.view().is_shared => engine.durability(),
            None => Durability::Synced,
        }
    }

    fn store(&mut self, engine: &dyn Engine, append: &Append<'_>) -> Outcome<Range<Offset>> {
        let (view, mut options) = (self.locked.log.view(), append.options);
        options.copied |= self.locked.writer.policy.knows_producer_of(append);
        self.locked.settle(engine)?;
        let wanted = self.durability(append, engine);
        let defers_sync = self.shares_sync && wanted == Durability::Synced;
        options.durability = Some(if defers_sync {
            Durability::Buffered
        } else {
            wanted
        });
        if defers_sync {
            view.hide_new_records(engine)?;
        }
        let offsets = engine.append_batch_with(append.records, options)?;
        if !view.is_shared && self.locked.writer.generation != Some(engine.generation()) {
            // The log was reopened after the check, so the records that the check relied on may be lost.
            return Err(reopened().into());
        }
        if defers_sync {
            self.owe(wanted, engine);
        }
        (self.locked.writer.failure, self.has_appended) = (None, true);
        Ok(offsets)
    }

    /// Requires all records in the log to have at least this durability when the commit finishes.
    fn owe(&mut self, durability: Durability, engine: &dyn Engine) {
        let (owed, _) = self.owed.get_or_insert((durability, engine.generation()));
        if durability == Durability::Synced {
            *owed = durability;
        }
    }

    /// Like [`Commit::owe`], for a request that has appended nothing. If the storage cannot sync, fails now. Failing at
    /// the end of the commit would also fail requests whose records are stored.
    fn owe_earlier(&mut self, durability: Durability, engine: &dyn Engine) -> Outcome<()> {
        if durability == Durability::Synced && engine.durability() == Durability::Written {
            engine.append_batch_with(&[], Durability::Buffered.into())?;
        }
        self.owe(durability, engine);
        Ok(())
    }

    /// Makes the engine's new records durable, and publishes them.
    fn finish(&mut self) -> Outcome<()> {
        let Some(open) = self.locked.writer.open.clone() else {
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
        if self.locked.writer.failure.is_none() || self.owed.is_some() {
            self.locked.log.view().show_all_records();
        }
        if self.has_appended || self.owed.is_some() {
            // If an append failed, the policy's state must be recovered before the other appends can be published.
            let ready = self.locked.ready();
            if (ready.and_then(|_| Ok(self.locked.publish()?))).is_err() {
                self.locked.unpublish();
            }
        }
        Ok(())
    }
}

/// Combines a request's `own` outcome with the outcome of its commit. Records below `stored_below` are stored even if
/// the commit lost a race.
pub(super) fn answer(
    own: Outcome<Appended>,
    committed: &Outcome<()>,
    stored_below: Offset,
) -> Outcome<Appended> {
    let is_definite =
        |it: &ServerError| it.is_lost_race() || matches!(it, ServerError::NoSuchStream);
    match (own, committed) {
        (own, Ok(())) => own,
        (Ok(it), Err(error)) if is_definite(error) && it.records > 0 && it.first < stored_below => {
            Ok(it)
        }
        (Err(ServerError::Log(error)), _) if error.kind().leaves_outcome_unknown() => {
            Err(error.into())
        }
        // Refusals get the commit's error too: they were checked against appends that may be lost.
        (_, Err(error)) => Err(error.clone()),
    }
}

/// Queues a request with the journal, a commit group or the log itself. Returns a future for its response.
pub(super) fn send(
    log: &Arc<ServedLog>,
    request: Box<dyn Request>,
    memory: Option<Share>,
    way: Way,
    may_block: bool,
) -> impl Future<Output = Outcome<Appended>> + use<> {
    let (answer, answered) = oneshot::channel();
    let job = Job {
        request,
        way,
        answer,
        arrived: Instant::now(),
        _memory: memory,
    };
    if let Some(member) = log.member().filter(|_| way != Way::Direct) {
        member.submit(log, job, may_block);
    } else if let Some(clustered) = log.as_clustered() {
        // Never commit on this thread: the commit waits for the network.
        match clustered.seat() {
            Some(seat) => seat.submit(log, job),
            None => submit(log, job, false),
        }
    } else {
        submit(log, job, may_block);
    }
    async { answered.await.unwrap_or(Err(ServerError::Bug)) }
}
