//! Decides whether so many logs are busy that they should share the journal.

use std::{
    mem,
    sync::{
        Mutex,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
};

use tokio::time::Instant;

use super::Membership;
use crate::lock;

/// How many windows the journal stays enabled after many logs were busy, or disabled after a failure.
const WINDOWS_HELD: u64 = 10;

/// Counts the busy logs. Races between threads only shift the moment at which the journal is first used.
pub(super) struct Crowd {
    few_logs: u32,
    window_ms: u128,
    began: Instant,
    /// The current window, and the names of the first logs that were busy in it.
    busy: Mutex<(u64, Vec<Box<str>>)>,
    crowded_until: AtomicU64,
    paused_until: AtomicU64,
}

impl Crowd {
    pub(super) fn new(few_logs: u32, window_ms: u32) -> Self {
        Self {
            few_logs,
            window_ms: window_ms.into(),
            began: Instant::now(),
            busy: Mutex::default(),
            crowded_until: AtomicU64::new(0),
            paused_until: AtomicU64::new(0),
        }
    }

    /// Counts a log as busy, and returns whether it should use the journal.
    pub(super) fn join(&self, log: &Membership) -> bool {
        let now = self.now();
        if log.counted_in.swap(now, Relaxed) != now
            && self.crowded_until.load(Relaxed) < now + WINDOWS_HELD
        {
            let (window, names) = &mut *lock(&self.busy);
            if mem::replace(window, now) != now {
                names.clear();
            }
            // Count by name, because creating one stream may involve two log objects.
            if !names.iter().any(|it| **it == *log.name()) {
                names.push(log.name().into());
            }
            if names.len() > self.few_logs as usize {
                self.crowded_until.store(now + WINDOWS_HELD, Relaxed);
            }
        }
        now < self.crowded_until.load(Relaxed) && now >= self.paused_until.load(Relaxed)
    }

    /// Disables the journal for [`WINDOWS_HELD`] windows.
    pub(super) fn pause(&self) {
        self.paused_until
            .fetch_max(self.now() + WINDOWS_HELD, Relaxed);
    }

    /// Disables the journal permanently.
    pub(super) fn disperse(&self) {
        self.paused_until.store(u64::MAX, Relaxed);
    }

    pub(super) fn is_dispersed(&self) -> bool {
        self.paused_until.load(Relaxed) == u64::MAX
    }

    /// Returns the number of the current window, from 1 on.
    fn now(&self) -> u64 {
        1 + u64::try_from(self.began.elapsed().as_millis() / self.window_ms).unwrap_or(0)
    }
}
