//! Serves the live followers of changes on a joined server. One thread polls the catalog for all of them.

use std::{
    ops::Range,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::SeqCst},
    },
    thread,
    time::{Duration, Instant},
};

use proglog_engine::catalog::{ChangeWindow, Changes, Since};
use tokio::{sync::watch, time::timeout};

use super::Clustered;
use crate::{Result, streams::followers::Followers};

const PAUSE_MIN: Duration = Duration::from_millis(50);
const PAUSE_MAX: Duration = Duration::from_secs(1);
/// Well above [`PAUSE_MAX`]: followers that give up ask the storage one by one, just when it is slow.
const POLL_WAIT_MAX: Duration = Duration::from_secs(10);

pub(super) struct Poller {
    window: Box<dyn ChangeWindow>,
    has_thread: AtomicBool,
    /// When the last finished poll began.
    polled: watch::Sender<Option<Instant>>,
}

impl Clustered {
    /// Starts the thread, unless it runs. Call this after adding a follower. Then waits a while for a poll that begins after
    /// `asked`, so that the follower's first page needs no query of its own.
    pub(in crate::streams) async fn poll_for_follower(&self, asked: Option<Instant>) {
        let Some(poller) = &self.poller else { return };
        if !poller.has_thread.swap(true, SeqCst) {
            let (own, followers) = (Arc::clone(poller), Arc::clone(&self.settings.followers));
            // The next follower tries again. Until then, each one asks at its own deadline.
            if thread::Builder::new()
                .spawn(move || own.run(&followers))
                .is_err()
            {
                return poller.has_thread.store(false, SeqCst);
            }
        }
        let _ = timeout(
            POLL_WAIT_MAX,
            poller.polled.subscribe().wait_for(|it| *it >= asked),
        )
        .await;
    }

    /// Returns a page of changes. For a live follower, it may be as old as the time at which that has `asked`.
    pub(in crate::streams) fn changes(
        &self,
        names: &[Range<Vec<u8>>],
        since: Since<'_>,
        count: usize,
        asked: Option<Instant>,
    ) -> Result<Changes> {
        match self.poller.as_ref().zip(asked) {
            Some((poller, asked)) => poller.window.changes(names, since, count, asked),
            None => self.storage().catalog().changes(names, since, count),
        }
    }
}

impl Poller {
    pub(super) fn new(window: Box<dyn ChangeWindow>) -> Arc<Self> {
        Arc::new(Self {
            window,
            has_thread: AtomicBool::new(false),
            polled: watch::Sender::default(),
        })
    }

    /// Polls until no follower is left.
    fn run(&self, followers: &Followers) {
        loop {
            let (began, mut pause_min) = (Instant::now(), PAUSE_MIN);
            match self.window.poll(&|name| followers.wake(name)) {
                Ok(true) => {}
                Ok(false) => followers.wake_all(),
                Err(_) => pause_min = PAUSE_MAX,
            }
            self.polled.send_replace(Some(began));
            // Use at most about a fifth of one connection.
            thread::sleep((began.elapsed() * 4).clamp(pause_min, PAUSE_MAX));
            if followers.is_empty() {
                self.has_thread.store(false, SeqCst);
                // A follower that has just come may have counted on this thread.
                if followers.is_empty() || self.has_thread.swap(true, SeqCst) {
                    return;
                }
            }
        }
    }
}
