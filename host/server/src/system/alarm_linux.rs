//! A periodic alarm for one waiting thread. Starting and stopping it wakes no thread, which would slow a quiet server's appends.

use std::{io, os::fd::OwnedFd, time::Duration};

use rustix::time::{
    Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, Timespec, timerfd_create,
    timerfd_settime,
};

pub(crate) struct Alarm {
    period: Timespec,
    timer: OwnedFd,
}

impl Alarm {
    pub(crate) fn new(period: Duration) -> io::Result<Self> {
        Ok(Self {
            period: period.try_into().map_err(io::Error::other)?,
            timer: timerfd_create(TimerfdClockId::Monotonic, TimerfdFlags::CLOEXEC)?,
        })
    }

    pub(crate) fn set_running(&self, is_running: bool) {
        let time = if is_running {
            self.period
        } else {
            Timespec::default()
        };
        let setting = Itimerspec {
            it_interval: time,
            it_value: time,
        };
        // Ignore errors: only invalid arguments cause any.
        let _ = timerfd_settime(&self.timer, TimerfdTimerFlags::empty(), &setting);
    }

    /// Returns at least once in each period while the alarm runs.
    pub(crate) fn wait(&self) {
        // Ignore errors: a signal only ends the wait early.
        let _ = rustix::io::read(&self.timer, &mut [0; 8]);
    }
}
