//! Records the calls of several threads, and checks them against a model of the log.
//!
//! Calls that overlap may take effect in either order, so the checks hold for every schedule.

use std::{
    ops::Range,
    sync::{
        Mutex,
        atomic::{AtomicU64, Ordering::SeqCst},
    },
};

use proglog::Durability;
use proglog_engine::lock;

/// When a call began and ended, by [`History::tick`].
type Ticks = Range<u64>;

#[derive(Default)]
pub(super) struct History {
    clock: AtomicU64,
    pub(super) appends: Mutex<Vec<Append>>,
    pub(super) reads: Mutex<Vec<Read>>,
    pub(super) removals: Mutex<Vec<Removal>>,
    pub(super) traps: Mutex<Vec<Ticks>>,
}

/// An acknowledged record.
#[derive(Debug)]
pub(super) struct Append {
    pub(super) ticks: Ticks,
    pub(super) offset: u64,
    pub(super) id: u64,
    pub(super) durability: Durability,
    /// The log's durable offset right after the append.
    pub(super) durable: u64,
}

#[derive(Debug)]
pub(super) struct Read {
    pub(super) ticks: Ticks,
    pub(super) offset: u64,
    /// `None` if the log had no record at the offset.
    pub(super) id: Option<u64>,
}

#[derive(Debug)]
pub(super) struct Removal {
    pub(super) ticks: Ticks,
    /// The offsets that the call may have removed, and those that it has certainly removed.
    pub(super) requested: Range<u64>,
    pub(super) removed: Range<u64>,
}

impl History {
    /// Returns a number that is higher than all earlier ones.
    pub(super) fn tick(&self) -> u64 {
        self.clock.fetch_add(1, SeqCst)
    }

    pub(super) fn check(&self) {
        let (appends, reads) = (lock(&self.appends), lock(&self.reads));
        assert!(!appends.is_empty() && reads.iter().any(|it| it.id.is_some()));
        for append in appends
            .iter()
            .filter(|it| it.durability == Durability::Synced)
        {
            assert!(
                append.offset < append.durable || self.may_be_gone(append, append.ticks.end),
                "a synced append returned before it was durable: {append:?}"
            );
        }
        for append in &*appends {
            for read in &*reads {
                self.check_read(append, read);
            }
        }
    }

    fn check_read(&self, append: &Append, read: &Read) {
        if read.id == Some(append.id) {
            assert_eq!(read.offset, append.offset, "{read:?} of {append:?}");
            for removal in &*lock(&self.removals) {
                let is_between =
                    append.ticks.end < removal.ticks.start && removal.ticks.end < read.ticks.start;
                assert!(
                    !(is_between && removal.removed.contains(&read.offset)),
                    "{read:?} found {append:?} after {removal:?}"
                );
            }
        } else if read.offset == append.offset && append.ticks.end < read.ticks.start {
            assert!(
                self.may_be_gone(append, read.ticks.end),
                "{read:?} missed {append:?}"
            );
        }
    }

    /// Returns whether the record may have been removed or lost before `tick`.
    fn may_be_gone(&self, append: &Append, tick: u64) -> bool {
        let overlaps = |it: &Ticks| append.ticks.start < it.end && it.start < tick;
        let removes = |it: &Removal| overlaps(&it.ticks) && it.requested.contains(&append.offset);
        lock(&self.removals).iter().any(removes)
            || append.durability == Durability::Buffered && lock(&self.traps).iter().any(overlaps)
    }
}
