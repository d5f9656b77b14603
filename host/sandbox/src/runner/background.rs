//! The background work of a log, whose guest has no threads. An idle log holds none either.

use std::{
    panic::{AssertUnwindSafe, catch_unwind},
    sync::{
        Weak,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    thread,
    time::{Duration, Instant},
};

use proglog::{
    Durability, Options,
    embed::{retention_interval, system::without_fork},
};
use proglog_engine::Mode;

use super::{Runner, timer::Timer};
use crate::guest::Guest;

/// A log that was not used for this long closes the files that it can open again.
const IDLE: Duration = Duration::from_secs(2);
/// How often a read-only log closes the files that it has not read since, so that removed ones free their space.
const UNUSED_FILES_INTERVAL: Duration = Duration::from_secs(1);
/// How soon after an append a log looks for segments to compress.
const COMPRESSED_AFTER: Duration = Duration::from_millis(100);
/// If a step of a compression has held up other calls, they get this many times as long before the next one. Once
/// they have filled another segment, they get only as long.
const COMPRESSION_PAUSES: u32 = 9;

pub(super) struct Timers {
    /// Carries out the awaited appends.
    appender: Timer,
    sync: Option<Timer>,
    /// Removes the records that expire while nothing is appended.
    retention: Option<Timer>,
    compression: Option<Timer>,
    idle: Option<Timer>,
    unused_files: Option<Timer>,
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
        let compressed_after = options.compress.then_some(COMPRESSED_AFTER);
        Self {
            appender: timer("proglog-append", Duration::ZERO, Runner::finish_awaited),
            // Errors are ignored here: one that matters poisons the log.
            sync: of_writer("proglog-sync", options.sync_interval, |it| _ = it.sync()),
            retention: of_writer("proglog-retain", age_interval, Runner::remove_expired),
            compression: of_writer("proglog-compress", compressed_after, Runner::compress),
            idle: of_writer("proglog-idle", Some(IDLE), Runner::rest_if_idle),
            unused_files: (mode == Mode::Read).then(|| {
                timer(
                    "proglog-idle",
                    UNUSED_FILES_INTERVAL,
                    Runner::close_unused_files,
                )
            }),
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
        let others = [
            &timers.sync,
            &timers.retention,
            &timers.compression,
            &timers.idle,
            &timers.unused_files,
        ];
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
        self.compress_soon();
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

    /// Has the sealed segments compressed, if the options ask for that.
    #[inline]
    pub(super) fn compress_soon(&self) {
        if let Some(timer) = &self.timers.compression {
            timer.arm();
        }
    }

    /// Ignores errors: one that matters poisons the log, and the next segment tries again.
    fn compress(&self) {
        let is_stopping = || self.timers.compression.iter().any(Timer::is_stopping);
        let (directory, mut pauses) = (self.directory(), COMPRESSION_PAUSES);
        while !is_stopping() && self.check_open().is_ok() {
            let (waits, mut took) = (self.turns.waits(), Duration::ZERO);
            let stepped = self.change(|guest| {
                let began = Instant::now();
                guest.compress_briefly().inspect(|_| took = began.elapsed())
            });
            if !matches!(stepped, Ok(true)) {
                return;
            } else if self.turns.waits() != waits {
                let names = directory.names_made();
                thread::sleep((took * pauses).min(COMPRESSED_AFTER));
                pauses = if directory.names_made() == names {
                    pauses
                } else {
                    1
                };
            }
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

    /// Starts the timer of a read-only log.
    pub(super) fn close_unused_files_later(&self) {
        self.timers.unused_files.as_ref().map(Timer::arm);
    }

    fn close_unused_files(&self) {
        // A forked child may use a read-only log, and must not find it locked.
        without_fork(|| {
            if let Ok(slot) = self.guest.try_lock()
                && slot.is_some()
            {
                let _ = self.call_locked(slot, Guest::close_idle_files);
            }
        });
        self.close_unused_files_later();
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
