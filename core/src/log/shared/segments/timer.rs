//! The timer that closes the files which a log no longer reads.

use std::{panic::RefUnwindSafe, sync::Arc, time::Duration};

use crate::{
    log::shared::worker::alarm::Alarm,
    sync::{Mutex, OnceLock, lock},
};

/// A file is closed after it was not read for one or two of these intervals.
const UNUSED_FILES_INTERVAL: Duration = Duration::from_secs(1);

/// The timer's callback. It runs on the shared alarm thread.
type Task = Arc<dyn Fn() + Send + Sync + RefUnwindSafe>;

/// Runs a task once, [`UNUSED_FILES_INTERVAL`] after it was started. Does nothing in a log without threads.
#[derive(Default)]
pub(crate) struct CloseTimer {
    task: OnceLock<Task>,
    alarm: Mutex<Option<Alarm>>,
}

impl CloseTimer {
    pub(crate) fn enable(&self, task: Task) {
        let _ = self.task.set(task);
    }

    /// Starts the timer, unless it is running.
    pub(crate) fn start(&self) {
        let Some(task) = self.task.get() else { return };
        let mut alarm = lock(&self.alarm);
        if alarm.as_ref().is_none_or(Alarm::is_inherited) {
            let task = Arc::clone(task);
            *alarm = Alarm::call(move || task(), UNUSED_FILES_INTERVAL);
        }
    }

    /// Lets the timer be started again. The task calls this first.
    pub(crate) fn reset(&self) {
        *lock(&self.alarm) = None;
    }
}
