//! The background work of a log, whose guest has no threads. An idle log holds none either.

use std::{
    panic::{AssertUnwindSafe, catch_unwind},
    sync::{
        Weak,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use proglog::{Durability, Options, embed::retention_interval};
use proglog_engine::Mode;

use super::{Runner, timer::Timer};
use crate::guest::Guest;

/// A log that was not used for this long closes the files that it can open again.
const IDLE: Duration = Duration::from_secs(2);

pub(super) struct Timers {
    /// Carries out the awaited appends.
    appender: Timer,
    sync: Option<Timer>,
    /// Removes the records that expire while nothing is appended.
    retention: Option<Timer>,
    idle: Option<Timer>,
    /// Whether the log was used since `idle` last ran.
    is_used: AtomicBool,
}

impl Timers {
    pub(super) fn new(runner: &Weak<Runner>, mode: Mode, options: &Options) -> Self {
        let timer = |name, interval, task: fn(&Runner)| {
            // A thread that is lost in a fork must not keep the log's files open in the child.
            let runner = Weak::clone(runner);
            let run = move || drop(runner.upgrade().inspect(|it| it.in_background(task)));
            Timer::new(name, interval, run)
        };
        let of_writer = |name, interval: Option<Duration>, task| {
            (interval.filter(|_| mode == Mode::Write)).map(|it| timer(name, it, task))
        };
        let age_interval = options.retention.age_max.map(retention_interval);
        Self {
            appender: timer("proglog-append", Duration::ZERO, Runner::finish_awaited),
            // Errors are ignored here: one that matters poisons the log.
            sync: of_writer("proglog-sync", options.sync_interval, |it| _ = it.sync()),
            retention: of_writer("proglog-retain", age_interval, Runner::remove_expired),
            idle: of_writer("proglog-idle", Some(IDLE), Runner::rest_if_idle),
            is_used: AtomicBool::default(),
        }
    }
}

impl Runner {
    /// Runs `task`. Poisons the log if a clock or a waker panics, so that no future waits for ever.
    fn in_background(&self, task: fn(&Self)) {
        if catch_unwind(AssertUnwindSafe(|| task(self))).is_err() {
            self.poison("a thread panicked while doing background work".to_owned());
            self.awaited.abandon();
            self.announce();
        }
    }

    /// Waits for the running tasks, and prevents further ones.
    pub(crate) fn stop_timers(&self) {
        let timers = &self.timers;
        let others = [&timers.sync, &timers.retention, &timers.idle];
        others.into_iter().flatten().for_each(Timer::stop);
        timers.appender.stop();
    }

    /// Has the awaited appends carried out soon, or now if no thread can be started.
    pub(crate) fn schedule_awaited(&self) {
        if !self.timers.appender.arm() {
            self.in_background(Self::finish_awaited);
        }
    }

    pub(crate) fn finish_awaited(&self) {
        self.awaited.finish(self);
    }

    #[inline]
    pub(super) fn after_append(&self, durability: Option<Durability>) {
        if let Some(timer) = &self.timers.sync
            && durability.unwrap_or(self.options.durability) != Durability::Synced
            && !timer.arm()
        {
            let _ = self.sync();
        }
        // It is armed already, unless no thread could be started.
        if let Some(timer) = &self.timers.retention {
            timer.arm();
        }
    }

    /// Removes a few of the records that have expired while the log was closed, and leaves the rest to the timer.
    pub(super) fn start_retention(&self) {
        if let Some(timer) = &self.timers.retention {
            let _ = self.change(|guest| guest.retain_briefly(false));
            timer.arm();
        }
    }

    fn remove_expired(&self) {
        if let (Some(timer), Ok(())) = (&self.timers.retention, self.check_open()) {
            let _ = self.retain_in_steps(false);
            timer.arm();
        }
    }

    /// Records a call that has left more files open than an idle log needs.
    #[inline]
    pub(super) fn note_use(&self) {
        if let Some(timer) = &self.timers.idle
            && !self.timers.is_used.load(Relaxed)
        {
            self.timers.is_used.store(true, Relaxed);
            if !timer.arm() {
                self.timers.is_used.store(false, Relaxed);
            }
        }
    }

    fn rest_if_idle(&self) {
        let (Some(timer), Ok(())) = (&self.timers.idle, self.check_open()) else {
            return;
        };
        if self.timers.is_used.swap(false, Relaxed) {
            timer.arm();
        } else {
            self.read_pool.discard_all();
            let _ = self.change(Guest::close_idle_files);
        }
    }
}
