//! Wakes the live followers of changes on a joined server. One thread polls the catalog for all of them.

use std::{
    sync::{Arc, atomic::Ordering::SeqCst},
    thread,
    time::{Duration, Instant},
};

use proglog_engine::catalog::Catalog;

use super::Joined;
use crate::{ErrorKind, streams::followers::Followers};

const PAUSE_MIN: Duration = Duration::from_millis(50);
const PAUSE_MAX: Duration = Duration::from_secs(1);

impl Joined {
    /// Starts the thread, unless it runs. Call this after adding a follower.
    pub(in crate::streams) fn poll_for_followers(&self) {
        if self.settings.followers.is_polled.swap(true, SeqCst) {
            return;
        }
        let (home, followers) = (self.home().clone(), Arc::clone(&self.settings.followers));
        let spawned = thread::Builder::new().spawn(move || {
            (home.joined()).inspect(|it| poll(it.catalog(), &followers));
        });
        // The next follower tries again. Until then, each one asks at its own deadline.
        if spawned.is_err() {
            self.settings.followers.is_polled.store(false, SeqCst);
        }
    }
}

/// Polls until no follower is left.
fn poll(catalog: &dyn Catalog, followers: &Followers) {
    let mut cursor = String::new();
    loop {
        let (began, mut pause_min) = (Instant::now(), PAUSE_MIN);
        match catalog.poll_changes(&mut cursor) {
            Ok(Some(names)) => names.iter().for_each(|it| followers.wake(it)),
            Ok(None) => followers.wake_all(),
            // Leave `is_polled` set, so that no other thread starts.
            Err(error) if error.kind() == ErrorKind::Unsupported => return,
            Err(_) => pause_min = PAUSE_MAX,
        }
        // Use at most about a fifth of one connection.
        thread::sleep((began.elapsed() * 4).clamp(pause_min, PAUSE_MAX));
        if followers.is_empty() {
            followers.is_polled.store(false, SeqCst);
            // A follower that has just come may have counted on this thread.
            if followers.is_empty() || followers.is_polled.swap(true, SeqCst) {
                return;
            }
        }
    }
}
