//! A scheduler that runs a random thread for a random number of steps.
//!
//! A typical race needs one thread to pause at a certain step while another takes dozens. That hardly ever happens with
//! `shuttle`'s random scheduler, which chooses again at every step.

use fastrand::Rng;
use shuttle::scheduler::{Schedule, Scheduler, Task, TaskId};

pub(super) struct Bursts {
    rng: Rng,
    schedules_left: usize,
    steps_left: u32,
}

impl Bursts {
    pub(super) fn new(rng: Rng, schedules: usize) -> Self {
        Self {
            rng,
            schedules_left: schedules,
            steps_left: 0,
        }
    }
}

impl Scheduler for Bursts {
    fn new_execution(&mut self) -> Option<Schedule> {
        self.schedules_left = self.schedules_left.checked_sub(1)?;
        Some(Schedule::new(self.rng.get_seed()))
    }

    fn next_task(
        &mut self,
        runnable: &[&Task],
        current: Option<TaskId>,
        is_yielding: bool,
    ) -> Option<TaskId> {
        if self.steps_left > 0 && !is_yielding && runnable.iter().any(|it| Some(it.id()) == current)
        {
            self.steps_left -= 1;
            return current;
        }
        let steps_max = self.rng.choice([2, 8, 8, 32, 128])?;
        self.steps_left = self.rng.u32(..steps_max);
        self.rng.choice(runnable).map(|it| it.id())
    }

    fn next_u64(&mut self) -> u64 {
        self.rng.u64(..)
    }
}
