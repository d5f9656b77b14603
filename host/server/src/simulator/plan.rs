//! The plan of one run. Each plan omits about half of the features, so that the others interact more often.

use std::time::Duration;

use fastrand::Rng;
use proglog::Options;

use super::{model::NAMES, request::Format};
use crate::log::JournalLimits;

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
    /// Several concurrent requests to one log.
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
    /// Appends to several streams at the same time.
    Crowd,
    Checkpoint,
    CloseLogs,
    /// One stream's directory fails for a while.
    BreakDirectory,
    DamageJournal,
    /// A block, a file or a part of the journal is lost.
    LoseFromJournal,
    RestartOnFullDisk,
    Summarize,
    Withdraw,
    /// Reads and checks a stream's revision.
    Sight,
    /// Compares a stream's revision before and after a restart.
    Reconnect,
    /// Creates and deletes streams while few inodes are free.
    Churn,
    StopAfterExpiry,
    /// Deletes a stream, and brings it back.
    Undelete,
    /// Changes a stream's retention.
    Configure,
    /// Lets the time pass for which removed streams are kept.
    Outlast,
    /// Lets the backend handle some pages of changes.
    FollowChanges,
    SpoilCatalog,
    /// A stream or one of its files is missing for a while.
    Vanish,
}

/// The relative frequency of each action, in runs that include the action.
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
/// The number of leading actions in a table of weights that every run includes.
const ALWAYS: usize = 3;
/// Extra actions for runs that use the journal. The first [`ALWAYS`] entries are always included.
const JOURNAL_WEIGHTS: [(Action, usize); 10] = [
    (Action::Checkpoint, 6),
    (Action::Crowd, 6),
    (Action::CutPower, 1),
    (Action::CutPower, 2),
    (Action::Kill, 2),
    (Action::CloseLogs, 4),
    (Action::BreakDirectory, 1),
    (Action::DamageJournal, 1),
    (Action::LoseFromJournal, 2),
    (Action::RestartOnFullDisk, 1),
];

/// Extra actions for runs with replicas.
const REPLICA_WEIGHTS: [(Action, usize); 7] = [
    (Action::Summarize, 12),
    (Action::Sight, 5),
    (Action::Redact, 3),
    (Action::Withdraw, 2),
    (Action::Reconnect, 2),
    (Action::Compact, 4),
    (Action::Pass, 6),
];

/// Extra actions for runs with an operator.
const OPERATOR_WEIGHTS: [(Action, usize); 6] = [
    (Action::Fork, 6),
    (Action::Delete, 4),
    (Action::Outlast, 3),
    (Action::Undelete, 5),
    (Action::Configure, 4),
    (Action::Redact, 4),
];

#[derive(Clone, Debug)]
pub(super) struct Plan {
    pub(super) format: Format,
    pub(super) segment_bytes: u64,
    pub(super) index_bytes: u64,
    /// How many streams there may be at a time.
    pub(super) streams: usize,
    /// The percentage of steps with a disk fault or a crash.
    pub(super) fault_percent: u8,
    /// The percentage of appends with a durability below `Synced`.
    pub(super) unsynced_percent: u8,
    pub(super) has_expiry: bool,
    pub(super) has_retention: bool,
    /// Whether half of the appends to streams are shipped from another log.
    pub(super) ships: bool,
    /// Whether many appends are records with a producer, and many go to the log at `/`.
    pub(super) numbers_records: bool,
    /// Whether streams have summaries, compact themselves, and get conditional pushes.
    pub(super) has_replicas: bool,
    /// `None` if the journal is never used.
    pub(super) journal: Option<JournalLimits>,
    /// Whether one call can sync the whole file system.
    pub(super) has_shared_sync: bool,
    /// Whether the disk has a limit of inodes.
    pub(super) has_inodes: bool,
    pub(super) seems_large: bool,
    pub(super) has_backend: bool,
    actions: Vec<Action>,
}

impl Plan {
    /// Returns the plan from which scripts start: no optional feature, and no actions to draw.
    pub(super) fn plain() -> Self {
        Self {
            format: Format::Text,
            segment_bytes: 20_000,
            index_bytes: Options::new().index_bytes_max,
            streams: NAMES - 1,
            fault_percent: 0,
            unsynced_percent: 0,
            has_expiry: false,
            has_retention: false,
            ships: false,
            numbers_records: false,
            has_replicas: false,
            journal: None,
            has_shared_sync: false,
            has_inodes: false,
            seems_large: false,
            has_backend: false,
            actions: Vec::new(),
        }
    }

    pub(super) fn new(random: &mut Rng) -> Self {
        let mut plan = Self {
            actions: draw_actions(random, &WEIGHTS),
            format: pick(random, &[Format::Json, Format::Text]),
            segment_bytes: pick(random, &[100, 200, 400, 20_000]),
            streams: random.usize(1..NAMES),
            fault_percent: pick(random, &[0, 0, 5, 15]),
            unsynced_percent: pick(random, &[0, 20, 70]),
            has_expiry: one_in(random, 3),
            has_retention: one_in(random, 3),
            ships: one_in(random, 4),
            numbers_records: random.u8(..5) < 2,
            ..Self::plain()
        };
        plan.draw_journal(random);
        plan.draw_replicas(random);
        plan.draw_removal(random);
        plan.draw_operator(random);
        plan.draw_catalog(random);
        plan
    }

    /// Enables the journal, with random limits, in four of five plans.
    fn draw_journal(&mut self, random: &mut Rng) {
        if one_in(random, 5) {
            return;
        }
        self.journal = Some(JournalLimits {
            few_logs: pick(random, &[0, 0, 0, 0, 1, 2]).min((self.streams - 1).try_into().unwrap()),
            many_logs: pick(&mut random.clone(), &[0, 1, 2, 16, 16]),
            // One to three steps, since each step takes a millisecond.
            window_ms: pick(random, &[1, 1, 3]),
            append_bytes_max: pick(random, &[120, 10_000, 10_000]),
            bytes_max: pick(random, &[600, 3000, 100_000, 100_000]),
            segment_bytes: pick(random, &[400, 20_000]),
            logs_per_sync: pick(random, &[1, 2, 100]),
            synced_singly_max: pick(random, &[0, 0, 1]),
            linger: Duration::from_secs(pick(random, &[0, 30])),
        });
        self.has_shared_sync = !one_in(random, 3);
        // Often use large segments: a checkpoint bypasses the engine only if the records fit into the segment.
        if random.bool() {
            self.segment_bytes = 20_000;
        }
        if one_in(random, 4) {
            self.index_bytes = 100;
        }
        self.actions.extend(draw_actions(random, &JOURNAL_WEIGHTS));
    }

    /// Enables replicas in a third of the plans.
    fn draw_replicas(&mut self, random: &mut Rng) {
        if one_in(random, 3) {
            (self.has_replicas, self.ships) = (true, !one_in(random, 4));
            self.actions.extend(draw_actions(random, &REPLICA_WEIGHTS));
        }
    }

    /// Gives a fifth of the plans a limit of inodes, and lets streams expire shortly before a stop.
    fn draw_removal(&mut self, random: &mut Rng) {
        self.has_inodes = one_in(random, 5);
        if self.has_inodes && random.bool() {
            self.actions.push(Action::Churn);
        }
        if self.has_expiry && random.bool() {
            self.actions.extend([Action::StopAfterExpiry; 3]);
        }
    }

    /// Gives a third of the plans an operator, and many forks and deletions.
    fn draw_operator(&mut self, random: &mut Rng) {
        if one_in(random, 3) {
            self.actions.extend(draw_actions(random, &OPERATOR_WEIGHTS));
        }
    }

    /// Gives half of the plans a follower of changes, and lets a third load their catalogs late.
    fn draw_catalog(&mut self, random: &mut Rng) {
        (self.has_backend, self.seems_large) = (random.bool(), one_in(random, 3));
        let weights = [
            (Action::FollowChanges, 12 * usize::from(self.has_backend)),
            (Action::SpoilCatalog, pick(random, &[0, 3])),
            (Action::Vanish, 1),
        ];
        self.actions.extend(draw_actions(random, &weights));
    }

    pub(super) fn action(&self, random: &mut Rng) -> Action {
        pick(random, &self.actions)
    }
}

fn draw_actions(random: &mut Rng, weights: &[(Action, usize)]) -> Vec<Action> {
    let mut actions = Vec::new();
    for (at, &(action, weight)) in weights.iter().enumerate() {
        if at < ALWAYS || random.bool() {
            actions.extend(vec![action; weight]);
        }
    }
    actions
}

pub(super) fn pick<T: Copy>(random: &mut Rng, choices: &[T]) -> T {
    choices[random.usize(..choices.len())]
}

/// Returns `true` with a probability of 1 in `calls`.
pub(super) fn one_in(random: &mut Rng, calls: u8) -> bool {
    random.u8(..calls) == 0
}
