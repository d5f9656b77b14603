//! Decides whether logs should share the journal: because several are busy at once, or many were written lately.
//!
//! The second rule leaves small servers alone, since released programs read their directories without regard to a journal.

use std::{
    collections::VecDeque,
    mem,
    sync::{
        Mutex,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use tokio::time::Instant;

use super::{JournalLimits, Membership};
use crate::lock;

/// How many windows the journal stays enabled after many logs were busy, or disabled after a failure.
const WINDOWS_HELD: u64 = 10;
/// A log counts as written lately for this many windows.
const WINDOWS_LATELY: u64 = 600;

/// Counts the busy logs. Races between threads only shift the moment at which the journal is first used.
pub(super) struct Crowd {
    few_logs: u32,
    many_logs: u32,
    window_ms: u32,
    began: Instant,
    /// The current window, and the names of the first logs that were busy in it.
    busy: Mutex<(u64, Vec<Box<str>>)>,
    crowded_until: AtomicU64,
    /// The logs that were written last, each with its window, oldest first.
    written: Mutex<VecDeque<(Box<str>, u64)>>,
    /// The window from which no more than `many_logs` were written lately.
    usual_until: AtomicU64,
    paused_until: AtomicU64,
    /// The window from which the journal has not given way to another writer lately.
    given_way_until: AtomicU64,
}

impl Crowd {
    pub(super) fn new(limits: &JournalLimits) -> Self {
        Self {
            few_logs: limits.few_logs,
            many_logs: limits.many_logs,
            window_ms: limits.window_ms,
            began: Instant::now(),
            busy: Mutex::default(),
            crowded_until: AtomicU64::new(0),
            written: Mutex::default(),
            usual_until: AtomicU64::new(0),
            paused_until: AtomicU64::new(0),
            given_way_until: AtomicU64::new(0),
        }
    }

    /// Counts a log as busy, and returns whether it should use the journal.
    pub(super) fn join(&self, log: &Membership, is_write: bool) -> bool {
        let now = self.now();
        if is_write
            && log.written_in.swap(now, Relaxed) != now
            && self.usual_until.load(Relaxed) < now + WINDOWS_LATELY
        {
            self.note_write(log.name(), now);
        }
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
        let until = self
            .crowded_until
            .load(Relaxed)
            .max(self.usual_until.load(Relaxed));
        (self.paused_until.load(Relaxed)..until).contains(&now)
    }

    fn note_write(&self, name: &str, now: u64) {
        let written = &mut *lock(&self.written);
        written.retain(|it| *it.0 != *name);
        written.push_back((name.into(), now));
        if let Some(extra) = (written.len() - 1).checked_sub(self.many_logs as usize) {
            written.drain(..extra);
            self.usual_until
                .store(written[0].1 + WINDOWS_LATELY, Relaxed);
        }
    }

    /// Returns the time between the oldest and the newest entry of `written`, if over `many_logs` were written lately.
    pub(super) fn pace(&self) -> Option<Duration> {
        let written = (self.now() < self.usual_until.load(Relaxed)).then(|| lock(&self.written))?;
        let windows = written.back()?.1.saturating_sub(written.front()?.1);
        Some(Duration::from_millis(windows * u64::from(self.window_ms)))
    }

    /// Disables the journal for [`WINDOWS_HELD`] windows.
    pub(super) fn pause(&self) {
        self.paused_until
            .fetch_max(self.now() + WINDOWS_HELD, Relaxed);
    }

    /// Pauses the journal for another writer, unless many logs are busy. Returns whether it did.
    pub(super) fn give_way(&self) -> bool {
        let now = self.now();
        let is_quiet = self.crowded_until.load(Relaxed) <= now;
        if is_quiet {
            self.pause();
            self.given_way_until.store(now + WINDOWS_LATELY, Relaxed);
        }
        is_quiet
    }

    /// Returns whether another writer was let in lately.
    pub(super) fn has_given_way(&self) -> bool {
        let until = self.given_way_until.load(Relaxed);
        until != 0 && self.now() < until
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
        1 + u64::try_from(self.began.elapsed().as_millis() / u128::from(self.window_ms))
            .unwrap_or(0)
    }
}
