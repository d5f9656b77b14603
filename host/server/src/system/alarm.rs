//! A periodic alarm for one waiting thread, on systems without timer descriptors.

use std::{
    io,
    sync::{Condvar, Mutex},
    thread,
    time::Duration,
};

use crate::lock;

pub(crate) struct Alarm {
    period: Duration,
    is_running: Mutex<bool>,
    started: Condvar,
}

impl Alarm {
    pub(crate) fn new(period: Duration) -> io::Result<Self> {
        Ok(Self {
            period,
            is_running: Mutex::new(false),
            started: Condvar::new(),
        })
    }

    pub(crate) fn set_running(&self, is_running: bool) {
        *lock(&self.is_running) = is_running;
        if is_running {
            self.started.notify_one();
        }
    }

    /// Returns at least once in each period while the alarm runs.
    pub(crate) fn wait(&self) {
        loop {
            drop(self.started.wait_while(lock(&self.is_running), |it| !*it));
            thread::sleep(self.period);
            if *lock(&self.is_running) {
                return;
            }
        }
    }
}
