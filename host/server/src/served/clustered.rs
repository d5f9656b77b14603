//! A served log that other servers append to as well.
//!
//! A commit first *follows* the log: it passes other servers' records to the policy. Its appends succeed only if the
//! log still ends there. After a lost race, it undoes their effects, follows again, and rechecks each request. Reads,
//! and commits that append nothing, instead *confirm* the log's end by asking the storage's leader.

use std::{
    sync::{
        Arc, Mutex, Weak,
        atomic::{AtomicBool, AtomicU8, AtomicU16, Ordering::SeqCst},
    },
    time::{Duration, Instant},
};

use proglog_engine::{
    home::Watching,
    joined::{Edition, JoinedLog, Mark, Tip, lost_race},
    numbers::LogVersion,
};
use tokio::{
    runtime::Handle,
    sync::{Mutex as AsyncMutex, Notify},
    time::timeout,
};

use super::{
    Cursor, ServedLog, edition_of, group_commit::Seat, open_logs::OpenLog, writer::Writer,
};
use crate::{
    Engine, Error, ErrorKind, Outcome, Result, ServerError, blocking,
    home::{Racing, until_won},
    lock,
    tenant::Work,
};

/// How often to poll the log's end for waiting readers, in case a notice was lost. Metadata is polled less often.
const RECHECK_EVERY: Duration = Duration::from_secs(10);
const RECHECKS_PER_METADATA: u32 = 6;
const RETRY_AFTER: Duration = Duration::from_millis(500);
/// The bits of [`News::unread`].
const RECORDS: u8 = 1;
const METADATA: u8 = 2;

pub(crate) struct Peers {
    /// `None` for the log at `/`, whose gRPC streams need their requests to stay in order.
    pub(super) seat: Option<Seat>,
    /// The start time and result of the last query to the leader. Locked during a query.
    looked: Mutex<Option<(Instant, Result<Tip>)>>,
    /// The last [shared confirmation](ServedLog::share_confirmation). Held while one runs.
    confirmed: Arc<AsyncMutex<Option<Confirmation>>>,
    /// While the log has a time to live, returns how often a server tells the others that the log is in use.
    use_step: Box<dyn Fn() -> Option<Duration> + Send + Sync>,
    /// The last value of [`Tip::reloads`] whose changes are visible to readers.
    reloads: AtomicU16,
    has_keeper: AtomicBool,
    news: Arc<News>,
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

/// Change notifications from other servers.
#[derive(Default)]
struct News {
    unread: AtomicU8,
    arrived: Notify,
}

impl Peers {
    pub(crate) fn new(
        seat: Option<Seat>,
        use_step: impl Fn() -> Option<Duration> + Send + Sync + 'static,
    ) -> Box<Self> {
        let joined = Box::new(Self {
            seat,
            looked: Mutex::default(),
            confirmed: Arc::default(),
            use_step: Box::new(use_step),
            reloads: AtomicU16::new(0),
            has_keeper: AtomicBool::new(false),
            news: Arc::default(),
        });
        joined.news.unread.store(RECORDS, SeqCst);
        joined
    }

    /// Asks the leader for the log's tip, or reuses a query that began after `since`. Concurrent callers share one
    /// query.
    fn look(&self, log: &dyn JoinedLog, since: Instant) -> Result<Tip> {
        let looked = &mut *lock(&self.looked);
        adopt_first_look(looked, log);
        looked.take_if(|it| it.0 <= since);
        (looked.get_or_insert_with(|| (Instant::now(), log.look())).1).clone()
    }
}

impl OpenLog {
    pub(super) fn joined(&self) -> Outcome<&dyn JoinedLog> {
        self.engine().joined().ok_or(ServerError::Bug)
    }
}

impl ServedLog {
    pub(crate) fn is_joined(&self) -> bool {
        self.peers().is_some()
    }

    /// Runs `confirm` on another thread, or reuses the outcome of a call that satisfies `need`. A log thus uses one
    /// thread, however many requests wait for its leader.
    pub(crate) async fn share_confirmation(
        self: Arc<Self>,
        mut need: Need,
        confirm: impl FnOnce(&Self, Need) -> Outcome<()> + Send + 'static,
    ) -> Outcome<()> {
        let joined = self.peers().ok_or(ServerError::Bug)?;
        let turn = blocking::turn(Work::Thread).await?;
        let mut last = Arc::clone(&joined.confirmed).lock_owned().await;
        if let Some((_, outcome)) = last.as_ref().filter(|it| it.0.covers(need)) {
            return outcome.clone();
        }
        let confirmed = blocking::spawn(move || {
            let _turn = turn;
            need.since = Instant::now();
            let outcome = self.finish_call(confirm(&self, need));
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
        let joined = self.peers().ok_or(ServerError::Bug)?;
        let mut confirm = || {
            let open = self.view.borrow().open.clone().filter(|_| !with_metadata);
            let open = match open {
                Some(open) => open,
                None => {
                    let writer = &mut *lock(&self.writer);
                    let open = self.ready(writer)?;
                    if with_metadata {
                        // `files` fails for the log at `/`, which has no stream metadata.
                        if let Ok(files) = writer.policy.files() {
                            files.follow_metadata(open.engine())?;
                        }
                        // Force a new query, so that the log's end is at least as new as the summary.
                        since = Instant::now();
                    }
                    open
                }
            };
            let tip = joined.look(open.joined()?, since)?;
            let (is_current, is_deleted, is_rewritten) = {
                let view = self.view.borrow();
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
                self.mark_deleted();
            } else if is_deleted {
                return Err(ServerError::NoSuchStream);
            } else if with_metadata || !is_current || joined.reloads.load(SeqCst) != tip.reloads.0 {
                let writer = &mut *lock(&self.writer);
                self.follow(writer)?;
                // Another value makes the next request follow again.
                let mismatch = u16::from(writer.policy.is_provisional());
                joined.reloads.store(tip.reloads.0 ^ mismatch, SeqCst);
                // The state was read again. If the stream was deleted meanwhile, its files may have been missing.
                if is_rewritten && open.joined()?.look()?.has_ended {
                    return Err(ServerError::NoSuchStream);
                }
            }
            Ok(tip)
        };
        let confirmed = confirm().map_err(|error| self.unless_erased(error));
        if let Err(ServerError::NoSuchStream) = confirmed {
            self.mark_deleted();
        }
        confirmed
    }

    /// Like [`ServedLog::confirm`], as of now. Returns `None` on a single server, which is always current.
    pub(crate) fn confirm_now(&self, with_metadata: bool) -> Outcome<Option<Tip>> {
        let confirm = || self.confirm(Instant::now(), with_metadata);
        self.is_joined().then(confirm).transpose()
    }

    /// Turns the error of an erased stream into `NoSuchStream`.
    pub(crate) fn unless_erased(&self, error: ServerError) -> ServerError {
        match error.log_kind() {
            Some(ErrorKind::NotFound) if self.is_joined() && !self.is_shared => {
                ServerError::NoSuchStream
            }
            _ => error,
        }
    }

    /// Passes the records of other servers to the policy, and shows them to readers. Does nothing on a single server.
    pub(super) fn follow(&self, writer: &mut Writer) -> Outcome<()> {
        if !self.is_joined() {
            return Ok(());
        }
        let open = self.ready(writer)?;
        let has_ended = open.joined()?.catch_up()?;
        if has_ended {
            writer.is_deleted = true;
            self.view.send_modify(|view| view.bounds.is_deleted = true);
            return Err(ServerError::NoSuchStream);
        }
        let generation = writer.generation.take();
        if generation == Some(open.engine().generation()) && !writer.policy.is_provisional() {
            match writer.policy.follow(open.engine()) {
                Ok(true) => writer.generation = generation,
                Err(error) if !error.is_lost_race() => return Err(error),
                _ => {}
            }
        }
        self.ready(writer)?;
        Ok(self.publish(writer)?)
    }

    /// Rebuilds the policy's state, and returns the engine generation that it was built from. Retries if another server
    /// rewrites the log meanwhile.
    pub(super) fn recover(writer: &mut Writer, engine: &dyn Engine) -> Outcome<u64> {
        until_won(|| {
            let (generation, edition) = (engine.generation(), edition_of(engine));
            let lowest = || engine.joined().and_then(|_| engine.lowest_offset().ok());
            let lowest_before = lowest();
            match writer.policy.recover(engine) {
                Err(error) if error.is_lost_race() => catch_up(engine)?,
                // Another server has removed records meanwhile.
                Err(error)
                    if error.log_kind() == Some(ErrorKind::OffsetOutOfRange)
                        && lowest() != lowest_before =>
                {
                    catch_up(engine)?;
                }
                _ if edition != edition_of(engine) => {}
                recovered => return recovered.map(|()| generation),
            }
            Err(lost_race().into())
        })
    }

    /// Catches up with the rewrites of a deleted log, which [`ServedLog::confirm`] no longer follows.
    pub(crate) fn follow_deleted(&self) -> Outcome<()> {
        let writer = &mut *lock(&self.writer);
        catch_up(self.ready(writer)?.engine())?;
        writer.generation = None;
        self.ready(writer).map(drop)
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

    /// Fails as a lost race if the log may have reused offsets since edition `seen`. The check uses a query to the
    /// leader that began after `since`.
    pub(super) fn check_history(
        &self,
        open: &OpenLog,
        seen: Edition,
        since: Instant,
    ) -> Outcome<()> {
        if let Some(joined) = self.peers()
            && joined.look(open.joined()?, since)?.edition.history() != seen.history()
        {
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

    fn change_at(
        &self,
        ends: Option<&[Cursor]>,
        change: impl FnOnce(&dyn JoinedLog) -> Result<()>,
    ) -> Outcome<()> {
        let writer = &mut *lock(&self.writer);
        let turn = self.begin_turn(writer)?;
        let changed = self.check_end(writer, ends).and_then(|()| {
            let open = self.ready(writer)?;
            Ok(change(open.joined()?)?)
        });
        self.end_turn(writer, turn, changed)
    }

    /// Marks an expiring log as used, for other servers to see. `ago` is the time since its last use here. Does nothing
    /// if `tip` already shows about that time.
    pub(crate) fn share_use(&self, tip: &Tip, ago: Duration) -> Outcome<()> {
        let Some(step) = self.use_step() else {
            return Ok(());
        };
        self.keep();
        match (tip.idle > ago + step).then(|| self.mark(Mark::Use, Some(tip.version))) {
            Some(Err(error)) if error.log_kind() != Some(ErrorKind::Full) => Err(error),
            _ => Ok(()),
        }
    }

    fn use_step(&self) -> Option<Duration> {
        (self.peers()?.use_step)()
    }

    /// Starts the task that wakes this log's readers and reports its use to other servers, unless it is running.
    pub(super) fn keep(&self) {
        let Some(joined) = self.peers() else { return };
        if !joined.has_keeper.load(SeqCst)
            && let Ok(runtime) = Handle::try_current()
            && !joined.has_keeper.swap(true, SeqCst)
        {
            let (log, news) = (self.this.clone(), Arc::clone(&joined.news));
            runtime.spawn(keep(log, news));
        }
        if joined.news.unread.load(SeqCst) != 0 && self.waiting() > 0 {
            joined.news.arrived.notify_one();
        }
    }

    fn watch(&self, news: Arc<News>) -> Option<Watching> {
        let wake = move |_: &str, is_metadata| {
            (news.unread).fetch_or(if is_metadata { METADATA } else { RECORDS }, SeqCst);
            news.arrived.notify_one();
        };
        self.home()?.backend.watch(false, Box::new(wake))
    }

    /// Returns the last known tip, with its times advanced to now.
    pub(crate) fn aged_tip(&self) -> Option<Tip> {
        let open = self.view.borrow().open.clone();
        let mut looked = self.peers()?.looked.try_lock().ok()?;
        (open.as_ref().and_then(|it| it.engine().joined()))
            .inspect(|it| adopt_first_look(&mut looked, *it));
        let (began, tip) = looked.clone()?;
        let (mut tip, age) = (tip.ok()?, began.elapsed());
        tip.idle += age;
        tip.now_ms += u64::try_from(age.as_millis()).ok()?;
        Some(tip)
    }

    /// Ensures that every record this server has seen is durable, as a retried append does.
    pub(crate) fn confirm_durable(&self) -> Outcome<()> {
        self.change_at(None, |_| Ok(()))
    }

    /// Returns the time since this server last used the log, if the last-use time known to other servers is too old.
    fn unshared_use(&self) -> Option<Duration> {
        let joined = self.peers()?;
        let ago = self.unused_for().unwrap_or_default();
        let shared = match &*joined.looked.try_lock().ok()? {
            Some((began, Ok(tip))) => tip.idle + began.elapsed(),
            _ => Duration::MAX,
        };
        (shared > ago + self.use_step()?).then_some(ago)
    }
}

/// Counts the query that opened the log as the first one to its leader.
fn adopt_first_look(looked: &mut Option<(Instant, Result<Tip>)>, log: &dyn JoinedLog) {
    if looked.is_none() {
        *looked = log.first_look().map(|(began, tip)| (began, Ok(tip)));
    }
}

/// Brings a joined server's engine up to date with the stored log. The caller must hold the writer's lock.
fn catch_up(engine: &dyn Engine) -> Result<()> {
    if let Some(log) = engine.joined() {
        log.look()?;
        log.catch_up()?;
    }
    Ok(())
}

/// Follows a log while readers wait for it, and reports its use to other servers. Ends when the log is idle or deleted.
async fn keep(log: Weak<ServedLog>, news: Arc<News>) {
    let (mut watching, mut rechecked, mut rechecks) = (None, Instant::now(), 0_u32);
    let mut waited = Instant::now();
    while let Some(log) = log.upgrade().filter(|it| !it.is_deleted()) {
        let mut unread = 0;
        if log.waiting() > 0 {
            (unread, waited) = (news.unread.swap(0, SeqCst), Instant::now());
            if watching.is_none() {
                let (log, news) = (Arc::clone(&log), Arc::clone(&news));
                watching = blocking::spawn(move || log.watch(news))
                    .await
                    .ok()
                    .flatten();
                unread |= METADATA;
            } else if rechecked.elapsed() >= RECHECK_EVERY {
                (rechecked, rechecks) = (Instant::now(), rechecks.wrapping_add(1));
                unread |= if rechecks % RECHECKS_PER_METADATA == 0 {
                    METADATA
                } else {
                    RECORDS
                };
            }
        } else if waited.elapsed() >= RECHECK_EVERY && watching.take().is_some() {
            // With news unread, the next reader wakes this task.
            news.unread.fetch_or(RECORDS, SeqCst);
            continue;
        }
        let used = log.unshared_use();
        let mut pause = log
            .use_step()
            .unwrap_or(Duration::MAX)
            .min(RECHECK_EVERY / 4);
        if unread != 0 || used.is_some() {
            let since = Instant::now();
            let confirm = move || {
                let tip = log.confirm(since, unread & METADATA != 0)?;
                used.map_or(Ok(()), |ago| log.share_use(&tip, ago))
            };
            // On an error, only retry: readers get the error from their own requests.
            if !matches!(blocking::spawn(confirm).await, Ok(Ok(()))) {
                news.unread.fetch_or(unread, SeqCst);
                pause = pause.min(RETRY_AFTER);
            }
        } else {
            drop(log);
        }
        let _ = timeout(pause, news.arrived.notified()).await;
    }
}
