//! `proglog append --follow` and `--resume`: appends each line of growing files once.
//!
//! A followed path is a sequence of *parts*, one for each rotation. Its records have a producer whose sequence is the
//! number of the part and the position in it. The last record of a batch has a [`mark::Mark`], which finds the part again
//! under any name. [`proglog_host::positions`] keeps both beyond retention.

mod destination;
mod family;
mod followed_file;
mod follower;
mod former;
mod last_lines;
mod lines;
mod listing;
mod mark;
#[cfg(all(test, unix))]
mod model;
mod name;
mod notes;
mod order;
mod part;
mod paths;
mod pattern;
mod stored;
mod watcher;

use std::{
    process::ExitCode,
    time::{Duration, Instant},
};

#[cfg(all(test, unix))]
use self::model::is_planted;
use self::{destination::Destination, follower::Follower, watcher::Watcher};
use super::args::Append;
use crate::cli::{
    failure::{Done, Failure},
    open::{Rollback, note_if_new},
    output::note,
    signals::Stopped,
};

/// How long to wait before trying again after a failure of the log.
const RETRY_AFTER: Duration = Duration::from_secs(1);
/// How long lines gather after a wake-up, so that a busy writer does not cause a sync for each.
const GATHER: Duration = Duration::from_millis(20);
/// How soon changed positions are stored, unless that would take more than a share of the time.
const STORE_AFTER: Duration = Duration::from_secs(2);
const STORE_SHARE: u32 = 50;
/// How often files are searched where directories cannot be watched, and otherwise: a mount causes no event.
const SEARCH_UNWATCHED: Duration = Duration::from_millis(500);
const SEARCH_WATCHED: Duration = Duration::from_secs(300);
const SEARCH_SHARE: u32 = 5;

/// Appends the files' lines. Stops at the end of the files or, with `--follow`, when a signal arrives.
pub(super) fn run(append: &Append) -> Done {
    if append.files.iter().any(|file| file.as_os_str() == "-") {
        return Err(Failure::usage(
            "--follow and --resume need files; omit these options to read standard input",
        ));
    }
    let rollback = Rollback::before(&append.dir);
    let follower = Follower::new(append, descriptors())?;
    let watcher =
        Watcher::new().map_err(|it| Failure::new("io", format!("could not watch files: {it}")));
    let (watcher, waker) = watcher?;
    let mut session = Session {
        append,
        follower,
        watcher,
        stopped: Stopped::listen(move || drop(waker))?,
        has_begun: append.engine.is_remote(&append.dir),
        is_failing: false,
    };
    let done = loop {
        match session.run() {
            Err(failure) if append.follow && session.has_begun && is_transient(&failure) => {
                if !std::mem::replace(&mut session.is_failing, true) {
                    note(&format!("{}; trying again until it works", failure.message));
                }
                session.watcher.sleep(RETRY_AFTER);
                if session.stopped.exit().is_some() {
                    break Err(failure);
                }
            }
            done => break done.and(session.follower.failure.take().map_or(Ok(()), Err)),
        }
    };
    if done.is_err() {
        rollback.restore();
    }
    append.print_summary(session.follower.appended, done.is_ok())?;
    done.map(|()| ExitCode::SUCCESS)
}

/// Returns whether a retry may succeed: the disk or the server failed, or another writer holds the log's lock.
fn is_transient(failure: &Failure) -> bool {
    failure.may_pass()
        || matches!(
            failure.kind,
            "io" | "poisoned" | "trapped" | "closed" | "locked" | "unavailable" | "full"
        )
}

/// Returns how many files may stay open. An open file can be read to its end after it is deleted.
fn descriptors() -> usize {
    #[cfg(unix)]
    let limit = {
        super::super::serve::set_file_limit(None);
        rustix::process::getrlimit(rustix::process::Resource::Nofile).current
    };
    #[cfg(not(unix))]
    let limit = None::<u64>;
    // Leave some to the log. At a rotation, a file needs two.
    let files = limit.unwrap_or(u64::MAX).saturating_sub(64) / 3;
    usize::try_from(files).unwrap_or(usize::MAX).min(16_384)
}

/// The seeded test plants bugs to show that it finds them.
#[cfg(not(all(test, unix)))]
const fn is_planted(_: &str) -> bool {
    false
}

/// The state that is kept across retries. Each attempt reopens the log.
struct Session<'a> {
    append: &'a Append,
    follower: Follower<'a>,
    watcher: Watcher,
    stopped: Stopped,
    /// Whether to retry failures. True once the log was opened, and always for a remote log, whose server may start
    /// later.
    has_begun: bool,
    /// Whether the last attempt failed.
    is_failing: bool,
}

impl Session<'_> {
    fn run(&mut self) -> Result<(), Failure> {
        let to = Destination::open(self.append)?;
        self.has_begun = true;
        if self.append.follow && !self.is_failing {
            note_if_new(&*to.log, &self.append.dir);
        }
        let done = self.follower.load(&to).and_then(|()| self.append_all(&to));
        self.print_notes();
        let stored = done.and_then(|()| self.follower.store(&to, Some(false)));
        let closed = to.log.close().map_err(Failure::from);
        stored.and(closed)
    }

    fn print_notes(&mut self) {
        self.follower.notes.drain(..).for_each(|it| note(&it));
    }

    fn append_all(&mut self, to: &Destination) -> Result<(), Failure> {
        let is_following = self.append.follow;
        // When the next search for files is due, and the earliest time for it.
        let (mut search, mut search_earliest) = (Some(Instant::now()), Instant::now());
        let (mut store, mut store_after, mut is_first) = (None, STORE_AFTER, true);
        while self.stopped.exit().is_none() {
            let now = Instant::now();
            if search.is_some_and(|it| it <= now) {
                let trail = self.follower.discover(to, std::mem::take(&mut is_first))?;
                let is_watched =
                    is_following && self.watcher.watch_only(trail, &self.follower.watched());
                search_earliest = Instant::now() + now.elapsed() * SEARCH_SHARE;
                let after = if is_watched {
                    SEARCH_WATCHED
                } else {
                    SEARCH_UNWATCHED
                };
                search = is_following.then(|| search_earliest.max(now + after));
            }
            self.append_round(to)?;
            let now = Instant::now();
            if store.is_some_and(|it| it <= now) {
                self.follower.store(to, None)?;
                (store, store_after) = (None, STORE_AFTER.max(now.elapsed() * STORE_SHARE));
            }
            store = store.or(self
                .follower
                .has_unstored_positions()
                .then(|| now + store_after));
            if self.follower.has_missing {
                search = Some(search_earliest);
            }
            let due = self.follower.due().into_iter().chain(search).min();
            let Some(due) = due else { return Ok(()) };
            let time = due
                .min(store.unwrap_or(due))
                .saturating_duration_since(Instant::now());
            if !time.is_zero() {
                self.follower.context.listings = Default::default();
                self.watcher.sleep(time.min(GATHER));
            }
            let events = self.watcher.wait(time.saturating_sub(GATHER));
            self.follower.wake(&events);
            if events.has_moves {
                search = Some(search_earliest);
            }
        }
        Ok(())
    }

    fn append_round(&mut self, to: &Destination) -> Result<(), Failure> {
        let watcher = Some(&mut self.watcher).filter(|_| self.append.follow);
        let mut round = self.follower.read(to, watcher)?;
        self.print_notes();
        self.follower.open(to, &mut round)?;
        let (outcomes, mut acknowledged) = (self.follower.send(to, &round), Vec::new());
        let committed = self.follower.commit(to, round, outcomes, &mut acknowledged);
        self.print_notes();
        acknowledged
            .into_iter()
            .try_for_each(|it| self.append.print_ack(it))?;
        if committed.is_ok() && std::mem::take(&mut self.is_failing) {
            note("appending again");
        }
        committed
    }
}
