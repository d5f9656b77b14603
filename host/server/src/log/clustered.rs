//! A served log that other servers append to as well.
//!
//! A commit first *follows* the log: it passes other servers' records to the policy. Its appends succeed only if the
//! log still ends there. After a lost race, it undoes their effects, follows again, and rechecks each request. Reads,
//! and commits that append nothing, instead *confirm* the log's end by asking the storage's leader.

mod group_commit;
mod turn;
mod watcher;

use std::{
    sync::{
        Arc, Mutex,
        atomic::{AtomicU16, Ordering::SeqCst},
    },
    time::{Duration, Instant},
};

use proglog_engine::{
    joined::{Edition, JoinedLog, Mark, Tip, lost_race},
    numbers::LogVersion,
};
use tokio::sync::Mutex as AsyncMutex;

pub(crate) use self::group_commit::CommitGroups;
pub(super) use self::turn::Turn;
use self::{group_commit::Seat, watcher::Watcher};
use super::{Cursor, ServedLog, edition::catch_up, locked::LockedLog, open_logs::OpenLog};
use crate::{
    Error, ErrorKind, Outcome, Result, ServerError,
    limits::{blocking, tenant::Work},
    lock,
    storage::home::Racing,
};

/// The operations that exist only in a cluster, from [`ServedLog::clustered`]. Nothing else can access [`Peers`].
#[derive(Clone, Copy)]
pub(crate) struct ClusteredLog<'a> {
    log: &'a ServedLog,
    peers: &'a Peers,
}

/// The state that a log needs to stay consistent with the other servers.
pub(crate) struct Peers {
    /// `None` for the log at `/`, whose gRPC streams need their requests to stay in order.
    seat: Option<Seat>,
    /// The start time and result of the last query to the leader. Locked during a query.
    last_poll: Mutex<Option<(Instant, Result<Tip>)>>,
    /// The last [shared confirmation](ClusteredLog::share_confirmation). Held while one runs.
    confirmed: Arc<AsyncMutex<Option<Confirmation>>>,
    /// While the log has a time to live, returns how often a server tells the others that the log is in use.
    use_step: Box<dyn Fn() -> Option<Duration> + Send + Sync>,
    /// The last value of [`Tip::reloads`] whose changes are visible to readers.
    reloads: AtomicU16,
    watcher: Arc<Watcher>,
}

/// A freshness requirement, and the outcome of the attempt to meet it.
type Confirmation = (Need, Outcome<()>);

/// A request's demands on the freshness of its log.
#[derive(Clone, Copy)]
pub(crate) struct Need {
    /// The request must see all that was acknowledged before this time.
    pub(crate) since: Instant,
    /// Whether the request extends the stream's time to live.
    pub(crate) is_use: bool,
    /// Whether the request needs a current summary and revision.
    pub(crate) with_metadata: bool,
}

impl Need {
    pub(crate) fn end() -> Self {
        Self {
            since: Instant::now(),
            is_use: false,
            with_metadata: false,
        }
    }

    /// Like [`Need::end`], with the summary and the revision.
    pub(crate) fn metadata() -> Self {
        Self {
            with_metadata: true,
            ..Self::end()
        }
    }

    fn covers(self, other: Self) -> bool {
        self.since > other.since
            && self.is_use >= other.is_use
            && self.with_metadata >= other.with_metadata
    }
}

impl Peers {
    pub(crate) fn new(
        seat: Option<Seat>,
        use_step: impl Fn() -> Option<Duration> + Send + Sync + 'static,
    ) -> Box<Self> {
        Box::new(Self {
            seat,
            last_poll: Mutex::default(),
            confirmed: Arc::default(),
            use_step: Box::new(use_step),
            reloads: AtomicU16::new(0),
            watcher: Watcher::new(),
        })
    }

    /// Asks the leader for the log's tip, or reuses a query that began after `since`. Concurrent callers share one
    /// query.
    fn poll_tip(&self, log: &dyn JoinedLog, since: Instant) -> Result<Tip> {
        let last_poll = &mut *lock(&self.last_poll);
        adopt_first_poll(last_poll, log);
        last_poll.take_if(|it| it.0 <= since);
        (last_poll
            .get_or_insert_with(|| (Instant::now(), log.look()))
            .1)
            .clone()
    }
}

impl OpenLog {
    fn joined(&self) -> Outcome<&dyn JoinedLog> {
        self.engine().joined().ok_or(ServerError::Bug)
    }
}

impl<'a> ClusteredLog<'a> {
    pub(super) fn new(log: &'a ServedLog, peers: &'a Peers) -> Self {
        Self { log, peers }
    }

    /// Returns the log's membership in a commit group.
    pub(super) fn seat(&self) -> Option<&'a Seat> {
        self.peers.seat.as_ref()
    }

    /// Runs `confirm` on another thread, or reuses the outcome of a call that satisfies `need`. A log thus uses one
    /// thread, however many requests wait for its leader.
    pub(crate) async fn share_confirmation(
        self,
        mut need: Need,
        confirm: impl FnOnce(&ServedLog, Need) -> Outcome<()> + Send + 'static,
    ) -> Outcome<()> {
        let turn = blocking::turn(Work::Thread).await?;
        let mut last = Arc::clone(&self.peers.confirmed).lock_owned().await;
        if let Some((_, outcome)) = last.as_ref().filter(|it| it.0.covers(need)) {
            return outcome.clone();
        }
        let log = self.log.this.upgrade().ok_or(ServerError::Bug)?;
        let confirmed = blocking::spawn(move || {
            let _turn = turn;
            need.since = Instant::now();
            let outcome = log.finish_call(confirm(&log, need));
            // Share an outage with all waiting requests, so that each does not wait for its own timeout.
            if matches!(&outcome, Err(it) if it.log_kind() == Some(ErrorKind::Unavailable)) {
                (need.since, need.is_use, need.with_metadata) = (Instant::now(), true, true);
            }
            *last = Some((need, outcome.clone()));
            outcome
        });
        confirmed.await.unwrap_or(Err(ServerError::Bug))
    }

    /// Publishes to readers everything that any server acknowledged before `since`. If `with_metadata` is set, also
    /// refreshes the summary and the revision. Fails with `NoSuchStream` if the log was erased.
    pub(crate) fn confirm(&self, mut since: Instant, with_metadata: bool) -> Outcome<Tip> {
        let (peers, view) = (self.peers, self.log.view());
        let mut confirm = || {
            let open = view.borrow().open.clone().filter(|_| !with_metadata);
            let open = match open {
                Some(open) => open,
                None => self.log.locked(|locked| {
                    let open = locked.ready()?;
                    if with_metadata {
                        // `files` fails for the log at `/`, which has no stream metadata.
                        if let Ok(files) = locked.writer.policy.files() {
                            files.follow_metadata(open.engine())?;
                        }
                        // Force a new query, so that the log's end is at least as new as the summary.
                        since = Instant::now();
                    }
                    Outcome::Ok(open)
                })?,
            };
            let tip = peers.poll_tip(open.joined()?, since)?;
            let (is_current, is_deleted, is_rewritten) = {
                let view = view.borrow();
                let is_rewritten = view.bounds.edition != tip.edition;
                let is_behind =
                    view.bounds.next < tip.next || view.bounds.lowest < tip.lowest || is_rewritten;
                (
                    view.is_current && !is_behind,
                    view.bounds.is_deleted,
                    is_rewritten,
                )
            };
            if tip.has_ended {
                self.log.mark_deleted();
            } else if is_deleted {
                return Err(ServerError::NoSuchStream);
            } else if with_metadata || !is_current || peers.reloads.load(SeqCst) != tip.reloads.0 {
                self.log
                    .locked(|locked| self.follow_to(locked, &open, &tip, is_rewritten))?;
            }
            Ok(tip)
        };
        let confirmed = confirm().map_err(|error| self.log.unless_erased(error));
        if let Err(ServerError::NoSuchStream) = confirmed {
            self.log.mark_deleted();
        }
        confirmed
    }

    /// Follows the log after [`ClusteredLog::confirm`] has found that the view is behind `tip`.
    fn follow_to(
        &self,
        locked: &mut LockedLog<'_>,
        open: &OpenLog,
        tip: &Tip,
        is_rewritten: bool,
    ) -> Outcome<()> {
        self.follow(locked)?;
        // Another value makes the next request follow again.
        let mismatch = u16::from(locked.writer.policy.is_provisional());
        self.peers.reloads.store(tip.reloads.0 ^ mismatch, SeqCst);
        // The state was read again. If the stream was deleted meanwhile, its files may have been missing.
        if is_rewritten && open.joined()?.look()?.has_ended {
            return Err(ServerError::NoSuchStream);
        }
        Ok(())
    }

    /// Passes the records of other servers to the policy, and shows them to readers.
    pub(super) fn follow(&self, locked: &mut LockedLog<'_>) -> Outcome<()> {
        let open = locked.ready()?;
        let has_ended = open.joined()?.catch_up()?;
        if has_ended {
            locked.writer.is_deleted = true;
            self.log.view().mark_deleted();
            return Err(ServerError::NoSuchStream);
        }
        let generation = locked.writer.generation.take();
        if generation == Some(open.engine().generation()) && !locked.writer.policy.is_provisional()
        {
            match locked.writer.policy.follow(open.engine()) {
                Ok(true) => locked.writer.generation = generation,
                Err(error) if !error.is_lost_race() => return Err(error),
                _ => {}
            }
        }
        locked.ready()?;
        Ok(locked.publish()?)
    }

    /// Catches up with the rewrites of a deleted log, which [`ClusteredLog::confirm`] no longer follows.
    pub(crate) fn follow_deleted(&self) -> Outcome<()> {
        self.log.locked(|locked| {
            catch_up(locked.ready()?.engine())?;
            locked.writer.generation = None;
            locked.ready().map(drop)
        })
    }

    /// Fails as a lost race if the log may have reused offsets since edition `seen`. The check uses a query to the
    /// leader that began after `since`.
    pub(super) fn check_history(
        &self,
        open: &OpenLog,
        seen: Edition,
        since: Instant,
    ) -> Outcome<()> {
        let tip = self.peers.poll_tip(open.joined()?, since)?;
        if tip.edition.history() != seen.history() {
            return Err(lost_race().into());
        }
        Ok(())
    }

    /// Stores a mark in the log. Fails as a lost race if `version` is given and is no longer current.
    pub(crate) fn mark(&self, mark: Mark, version: Option<LogVersion>) -> Outcome<()> {
        self.change_at(None, |log| log.mark(mark, version))
    }

    /// Blocks later appends on all servers. If `ends` is given, fails unless the log ends at one of those cursors.
    pub(crate) fn end_at(&self, ends: Option<&[Cursor]>) -> Outcome<()> {
        self.change_at(ends, |log| match log.mark(Mark::End, None) {
            Err(error) if error.kind() == ErrorKind::Full && ends.is_some() => {
                let message = "a full stream cannot be deleted on a condition; leave out If-Match";
                Err(Error::new(ErrorKind::Full, message))
            }
            // Erase a log that is too full for the mark: deleting is how users free space.
            Err(error) if error.kind() == ErrorKind::Full => log.erase(),
            marked => marked,
        })
    }

    /// Ensures that every record this server has seen is durable, as a retried append does.
    pub(crate) fn confirm_durable(&self) -> Outcome<()> {
        self.change_at(None, |_| Ok(()))
    }

    fn change_at(
        &self,
        ends: Option<&[Cursor]>,
        change: impl FnOnce(&dyn JoinedLog) -> Result<()>,
    ) -> Outcome<()> {
        self.log.locked(|locked| {
            let turn = locked.begin_turn()?;
            let changed = locked.check_end(ends).and_then(|()| {
                let open = locked.ready()?;
                Ok(change(open.joined()?)?)
            });
            locked.end_turn(turn, changed)
        })
    }

    /// Marks an expiring log as used, for other servers to see. `ago` is the time since its last use here. Does nothing
    /// if `tip` already shows about that time.
    pub(crate) fn share_use(&self, tip: &Tip, ago: Duration) -> Outcome<()> {
        let Some(step) = self.use_step() else {
            return Ok(());
        };
        self.watch();
        match (tip.idle > ago + step).then(|| self.mark(Mark::Use, Some(tip.version))) {
            Some(Err(error)) if error.log_kind() != Some(ErrorKind::Full) => Err(error),
            _ => Ok(()),
        }
    }

    fn use_step(&self) -> Option<Duration> {
        (self.peers.use_step)()
    }

    /// Starts the task that wakes this log's readers and reports its use to other servers, unless it is running.
    pub(super) fn watch(&self) {
        self.peers.watcher.start(self.log);
    }

    /// Returns the last known tip, with its times advanced to now.
    pub(crate) fn aged_tip(&self) -> Option<Tip> {
        let open = self.log.view().borrow().open.clone();
        let mut last_poll = self.peers.last_poll.try_lock().ok()?;
        (open.as_ref().and_then(|it| it.engine().joined()))
            .inspect(|it| adopt_first_poll(&mut last_poll, *it));
        let (began, tip) = last_poll.clone()?;
        let (mut tip, age) = (tip.ok()?, began.elapsed());
        tip.idle += age;
        tip.now_ms += u64::try_from(age.as_millis()).ok()?;
        Some(tip)
    }

    /// Returns the time since this server last used the log, if the last-use time known to other servers is too old.
    fn unshared_use(&self) -> Option<Duration> {
        let ago = self.log.activity.unused_for().unwrap_or_default();
        let shared = match &*self.peers.last_poll.try_lock().ok()? {
            Some((began, Ok(tip))) => tip.idle + began.elapsed(),
            _ => Duration::MAX,
        };
        (shared > ago + self.use_step()?).then_some(ago)
    }
}

/// Counts the query that opened the log as the first one to its leader.
fn adopt_first_poll(last_poll: &mut Option<(Instant, Result<Tip>)>, log: &dyn JoinedLog) {
    if last_poll.is_none() {
        *last_poll = log.first_look().map(|(began, tip)| (began, Ok(tip)));
    }
}
