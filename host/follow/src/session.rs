//! The follower's loop: searches for files, appends a round, stores positions, and sleeps.

use std::{
    ops::Range,
    time::{Duration, Instant},
};

use proglog::Offset;
use proglog_engine::{Error, ErrorKind, Result};

use crate::{
    destination::Destination,
    follower::{Follower, GATHER},
    settings::Settings,
    watcher::{Waker, Watcher},
};

/// The delay before changed positions are stored. It grows if storing would take more than 1/`STORE_SHARE` of the time.
const STORE_AFTER: Duration = Duration::from_secs(2);
const STORE_SHARE: u32 = 50;
/// How often to search for files when directories are not watched, and when they are. Watched directories still need
/// searches, because a mount causes no event.
const SEARCH_UNWATCHED: Duration = Duration::from_millis(500);
const SEARCH_WATCHED: Duration = Duration::from_secs(300);
const SEARCH_SHARE: u32 = 5;

/// The program that runs a [`Session`].
pub trait Caller {
    /// A failure of the caller, or of the log.
    type Error: From<Error>;
    /// Warns that lines may be missing, repeated or changed. Called before any later lines are appended.
    fn note(&self, text: &str);
    /// Receives the offsets of the batches appended in one round. `is_whole` is false if the round ended in an error.
    fn acknowledge(&mut self, batches: &[Range<Offset>], is_whole: bool)
    -> Result<(), Self::Error>;
    /// Returns whether the session must end. Drop its [`Waker`] to trigger this check at once.
    fn is_stopped(&self) -> bool;
}

/// One run of the follower. Keeps the followed files open while the caller reopens a failed log.
pub struct Session<'a> {
    follower: Follower<'a>,
    watcher: Watcher,
    has_loss: bool,
}

impl<'a> Session<'a> {
    /// Notes which files exist now. Fails with `InvalidArgument` if the settings would lose or repeat lines.
    pub fn new(settings: &'a Settings<'a>) -> Result<(Self, Waker)> {
        let unwatched =
            |error| Error::new(ErrorKind::Io, format!("could not watch files: {error}"));
        let (watcher, waker) = Watcher::new().map_err(unwatched)?;
        let follower = Follower::new(settings)?;
        Ok((
            Self {
                follower,
                watcher,
                has_loss: false,
            },
            waker,
        ))
    }

    /// Appends lines until the files end or the caller stops, then closes the log. After an error, reopen the log and
    /// call `run` again.
    pub fn run<C: Caller>(&mut self, to: Destination, caller: &mut C) -> Result<(), C::Error> {
        let loaded = self.follower.load(&to).map_err(C::Error::from);
        let done = loaded.and_then(|()| self.append_all(&to, caller));
        let done = done.and_then(|()| Ok(self.follower.finish(&to, caller.is_stopped())?));
        self.pass_notes(caller);
        let stored = done.and_then(|()| Ok(self.follower.store(&to, Some(false))?));
        stored.and(to.log.close().map_err(C::Error::from))
    }

    /// Waits for a time, or until the [`Waker`] is dropped, and opens any new files meanwhile. Call this between failed runs.
    pub fn sleep(&mut self, time: Duration) {
        let end = Instant::now() + time;
        let left = || end.saturating_duration_since(Instant::now());
        let mut has_moves = true;
        while !left().is_zero() {
            let start = Instant::now();
            if has_moves {
                self.follower.hold_new_files();
            }
            let pause = GATHER.max(start.elapsed() * SEARCH_SHARE);
            self.watcher.sleep(pause.min(left()));
            let events = self.watcher.wait(left());
            has_moves = events.has_moves;
            if !has_moves && events.files.is_empty() {
                break;
            }
        }
    }

    /// Warns of the files whose lines are lost because the session ends. Call this after the last run.
    pub fn abandon(&mut self, caller: &impl Caller) {
        self.follower.abandon_held();
        self.pass_notes(caller);
    }

    /// Returns the error of the first file that could not be appended, or else an error if a note has reported a loss.
    pub fn failure(&self) -> Option<Error> {
        let message = "lines may be missing from the log; the warnings above name their files";
        let loss = self.has_loss.then(|| Error::new(ErrorKind::Io, message));
        self.follower.failure.clone().or(loss)
    }

    fn pass_notes(&mut self, caller: &impl Caller) {
        for note in self.follower.notes.drain(..) {
            self.has_loss |= note.is_loss;
            caller.note(&note.text);
        }
    }

    fn append_all<C: Caller>(&mut self, to: &Destination, caller: &mut C) -> Result<(), C::Error> {
        let is_following = self.follower.settings.is_following;
        // `search` is when the next search for files is due. `search_earliest` limits the rate of searches.
        let (mut search, mut search_earliest) = (Some(Instant::now()), Instant::now());
        let (mut store, mut store_after, mut is_first) = (None, STORE_AFTER, true);
        while !caller.is_stopped() {
            let now = Instant::now();
            if search.is_some_and(|it| it <= now) {
                let trail = self.follower.discover(to, std::mem::take(&mut is_first))?;
                let is_watched =
                    is_following && self.watcher.watch_only(trail, &self.follower.watched());
                search_earliest = Instant::now() + now.elapsed() * SEARCH_SHARE;
                let after = if is_watched && !self.follower.has_undecided {
                    SEARCH_WATCHED
                } else {
                    SEARCH_UNWATCHED
                };
                search = is_following.then(|| search_earliest.max(now + after));
            }
            self.append_round(to, caller)?;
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

    fn append_round<C: Caller>(
        &mut self,
        to: &Destination,
        caller: &mut C,
    ) -> Result<(), C::Error> {
        let watcher = self
            .follower
            .settings
            .is_following
            .then_some(&mut self.watcher);
        let mut round = self.follower.read(to, watcher)?;
        self.pass_notes(caller);
        self.follower.open(to, &mut round)?;
        let (outcomes, mut acknowledged) = (self.follower.send(to, &round), Vec::new());
        let committed = self.follower.commit(to, round, outcomes, &mut acknowledged);
        self.pass_notes(caller);
        caller.acknowledge(&acknowledged, committed.is_ok())?;
        Ok(committed?)
    }
}
