//! The plan of one run. Each plan omits about half of the features, so that the others meet more often.

use fastrand::Rng;

use super::{model::NAMES, request::Format};

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Action {
    Create,
    Fork,
    Delete,
    Append,
    Close,
    RemoveBefore,
    Cut,
    Redact,
    Compact,
    Position,
    /// Several of the above at the same time.
    Together,
    Read,
    Follow,
    ServeSlowReaders,
    Pass,
    /// Appends now and then, for an hour.
    Trickle,
    Jump,
    Stop,
    Kill,
    CutPower,
    Damage,
    Move,
    Snapshot,
    Restore,
    Import,
    Audit,
}

/// How often each action is taken in a run that has it.
const WEIGHTS: [(Action, usize); 26] = [
    (Action::Create, 4),
    (Action::Append, 30),
    (Action::Read, 8),
    (Action::Fork, 6),
    (Action::Delete, 4),
    (Action::Close, 3),
    (Action::RemoveBefore, 4),
    (Action::Cut, 6),
    (Action::Redact, 6),
    (Action::Compact, 2),
    (Action::Position, 5),
    (Action::Together, 10),
    (Action::Follow, 6),
    (Action::ServeSlowReaders, 3),
    (Action::Pass, 6),
    (Action::Trickle, 1),
    (Action::Jump, 1),
    (Action::Stop, 1),
    (Action::Kill, 2),
    (Action::CutPower, 2),
    (Action::Damage, 2),
    (Action::Move, 1),
    (Action::Snapshot, 1),
    (Action::Restore, 1),
    (Action::Import, 2),
    (Action::Audit, 1),
];
/// Every run has the first actions.
const ALWAYS: usize = 3;

#[derive(Clone, Debug)]
pub(super) struct Plan {
    pub(super) format: Format,
    pub(super) segment_bytes: u64,
    /// How many streams there may be at a time.
    pub(super) streams: usize,
    /// Of 100 steps, how many meet a fault of the disk or a crash.
    pub(super) fault_percent: u8,
    /// Of 100 appends, how many ask for less than a sync.
    pub(super) unsynced_percent: u8,
    pub(super) has_expiry: bool,
    pub(super) has_retention: bool,
    actions: Vec<Action>,
}

impl Plan {
    pub(super) fn new(random: &mut Rng) -> Self {
        let mut actions = Vec::new();
        for (at, (action, weight)) in WEIGHTS.into_iter().enumerate() {
            if at < ALWAYS || random.bool() {
                actions.extend(vec![action; weight]);
            }
        }
        Self {
            format: pick(random, &[Format::Json, Format::Text]),
            segment_bytes: pick(random, &[100, 200, 400, 20_000]),
            streams: random.usize(1..NAMES),
            fault_percent: pick(random, &[0, 0, 5, 15]),
            unsynced_percent: pick(random, &[0, 20, 70]),
            has_expiry: random.u8(..3) == 0,
            has_retention: random.u8(..3) == 0,
            actions,
        }
    }

    pub(super) fn action(&self, random: &mut Rng) -> Action {
        pick(random, &self.actions)
    }
}

pub(super) fn pick<T: Copy>(random: &mut Rng, choices: &[T]) -> T {
    choices[random.usize(..choices.len())]
}

/// Returns `true` once in so many calls.
pub(super) fn one_in(random: &mut Rng, calls: u8) -> bool {
    random.u8(..calls) == 0
}
