//! Makes room on the disk: deletes the files of removed streams, and keeps spare space for removals.

use std::{
    cell::Cell,
    mem,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering::SeqCst},
    },
    time::Duration,
};

use super::files::RemovedFiles;
use crate::{
    ErrorKind, Outcome, Result, ServerError,
    limits::{
        budget::BUDGET,
        reserve::{INODES_PER_STREAM, Space},
    },
    lock,
    log::Journal,
    storage::home::SPARE_INODES,
    streams::{
        Settings,
        clock::HOUR_MS,
        registry::Registry,
        standalone::{Foundation, catalog::OwnCatalog},
    },
};

const REMOVED_KEPT_DEFAULT: Duration = Duration::from_secs(24 * 60 * 60);
/// The least disk space that is set aside: enough for a new segment and for metadata with a few thousand producers.
const SPARE_BYTES_MIN: u64 = 1 << 20;
/// The files of removed streams are deleted early to keep a margin of free space beyond the reserve. The margin is a
/// quarter of the disk, but at most this much plus the journal's needs.
const MARGIN_MAX: Space = Space {
    bytes: 1 << 30,
    inodes: 100_000,
};
/// With less free space than this beyond the reserve, creating a stream first deletes the files of removed streams.
const ROOM_TO_CREATE: Space = Space {
    bytes: 1 << 20,
    inodes: 16 * INODES_PER_STREAM,
};
/// The most removed streams that one creation deletes to free space.
const DELETED_TO_CREATE_MAX: usize = 256;
/// A removal time that is this far in the future comes from a wrong clock.
const AHEAD_MS_MAX: u64 = 24 * HOUR_MS;

/// The disk space that is set aside for removals on a full disk.
#[derive(Default)]
struct Spare {
    bytes: u64,
    /// How many removals are running.
    removals: usize,
    /// Whether the space was freed for the running removals. If so, the last to finish reserves it again.
    is_lent: bool,
    /// Whether other programs can read the disk's reserve.
    is_reserve_stored: bool,
}

/// Decides how long the files of removed streams stay, and lends the spare space to removals.
pub(crate) struct RemovalSpace {
    settings: Arc<Settings>,
    registry: Arc<Registry>,
    catalog: Arc<OwnCatalog>,
    journal: Option<Arc<Journal>>,
    removed_files: Arc<RemovedFiles>,
    removed_kept: Mutex<Duration>,
    /// Held while the spare space or `clock.json` is written.
    spare: Mutex<Spare>,
    /// Whether [`Self::store_precautions`] has run.
    has_precautions: AtomicBool,
}

impl RemovalSpace {
    pub(in crate::streams) fn new(base: &Foundation) -> Arc<Self> {
        Arc::new(Self {
            settings: Arc::clone(&base.settings),
            registry: Arc::clone(&base.registry),
            catalog: Arc::clone(&base.catalog),
            journal: base.journal.clone(),
            removed_files: Arc::clone(&base.removed_files),
            removed_kept: Mutex::new(REMOVED_KEPT_DEFAULT),
            spare: Mutex::default(),
            has_precautions: AtomicBool::default(),
        })
    }

    /// Deletes the files of streams removed more than `removed_kept` ago, and newer ones while disk space is low. Stops
    /// when `go_on` returns `false`.
    pub(in crate::streams) fn delete_removed(&self, go_on: impl Fn() -> bool) -> Result<()> {
        let wall_ms = self.settings.clock.wall_ms();
        self.store_trace();
        self.removed_files
            .sort_leftovers(&self.registry.claims, wall_ms, &go_on);
        if self.removed_files.is_in_doubt() {
            self.removed_files.sync()?;
        }
        let is_low = || self.is_disk_low();
        self.delete_removed_while(0, |it| go_on() && (self.is_kept_enough(it) || is_low()))?;
        // Streams with such times do not fall due in order.
        for from_ms in self.removed_files.times_from(wall_ms + AHEAD_MS_MAX) {
            self.delete_removed_while(from_ms, |it| go_on() && self.is_kept_enough(it))?;
        }
        Ok(())
    }

    /// Returns whether the time is over for which a stream that was removed at `removed_ms` is kept.
    pub(in crate::streams) fn is_kept_enough(&self, removed_ms: u64) -> bool {
        let (clock, wall_ms) = (&self.settings.clock, self.settings.clock.wall_ms());
        let kept = *lock(&self.removed_kept);
        // Without a usable time, measure the files' age from server startup, or from their removal by this server.
        if removed_ms >= wall_ms + AHEAD_MS_MAX {
            let is_recent = |added_ms| Duration::from_millis(wall_ms.abs_diff(added_ms)) < kept;
            return clock.uptime() >= kept && !self.removed_files.was_added(removed_ms, is_recent);
        }
        // The trusted clock takes an hour to accept a forward jump, so use the wall clock for shorter periods.
        let now_ms = match kept < Duration::from_millis(HOUR_MS) {
            true => wall_ms,
            false => clock.now_ms(),
        };
        Duration::from_millis(now_ms.saturating_sub(removed_ms)) >= kept
    }

    /// Returns whether the records of removed streams must go before their time.
    pub(in crate::streams) fn is_disk_low(&self) -> bool {
        let disk = self.settings.reserve.headroom();
        let bytes_max = MARGIN_MAX.bytes + 2 * BUDGET.journal_bytes_max;
        !disk.has(Space {
            bytes: (disk.total.bytes / 4).min(bytes_max),
            inodes: (disk.total.inodes / 4).min(MARGIN_MAX.inodes),
        })
    }

    fn delete_removed_while(&self, from_ms: u64, is_due: impl Fn(u64) -> bool) -> Result<()> {
        (self.removed_files).delete_while(from_ms, is_due, || self.store_trace())
    }

    /// Fails if the disk has no space for a new stream, even after deleting the files of removed streams.
    pub(in crate::streams) fn make_room_to_create(&self) -> Outcome<()> {
        let has = |wanted| self.settings.reserve.headroom().has(wanted);
        let asked = Cell::new(0);
        // Ignore errors: the background work reports them.
        let _ = self.delete_removed_while(0, |_| {
            !has(ROOM_TO_CREATE) && asked.replace(asked.get() + 1) < DELETED_TO_CREATE_MAX
        });
        let inodes = INODES_PER_STREAM;
        match has(Space { bytes: 0, inodes }) {
            true => Ok(()),
            false => Err(ServerError::DiskFull),
        }
    }

    /// Runs a removal. On a full disk, first frees the spare space so that metadata can be written.
    pub(in crate::streams) fn with_space<T>(
        &self,
        remove: impl FnOnce() -> Outcome<T>,
    ) -> Outcome<T> {
        (self.journal.iter()).for_each(|it| it.wait_for_attempt());
        let mut spare = lock(&self.spare);
        spare.removals += 1;
        if !self.has_spare_space(1) {
            spare.is_lent = true;
            self.set_aside(&mut spare, 0);
        }
        drop(spare);
        let removed = remove();
        if lock(&self.spare).is_lent {
            // Ignore errors: the background work reports them.
            let _ = self.delete_removed_while(0, |_| !self.has_spare_space(1));
            // Store the trace while there is space: a stream that existed only in the journal leaves no other sign of
            // its removal.
            self.store_trace();
        }
        let spare = &mut *lock(&self.spare);
        spare.removals -= 1;
        if (removed.as_ref()).is_err_and(|it| it.log_kind() == Some(ErrorKind::Io)) {
            // Free the spare space, so that a retry can succeed. The cause may be a quota, which does not show in the
            // disk's free space.
            spare.is_lent = false;
            self.set_aside(spare, 0);
        } else if spare.removals == 0 && mem::take(&mut spare.is_lent) {
            // Reserve the space again at once, before another writer takes it.
            self.set_aside(spare, self.spare_bytes_wanted());
        }
        removed
    }

    fn set_aside(&self, spare: &mut Spare, bytes: u64) {
        // After an error, record the spare space as 0, so that `tidy` tries to reserve it again.
        spare.bytes = self
            .settings
            .home
            .backend
            .set_aside(bytes)
            .map_or(0, |()| bytes);
    }

    /// Stores the trusted time for the next start and the reserve for snapshots, and sets the spare space aside. Ignores
    /// errors, because the server works without these.
    pub(in crate::streams) fn store_precautions(&self) {
        let spare = &mut *lock(&self.spare);
        if self.settings.is_closed.load(SeqCst) {
            return;
        }
        self.has_precautions.store(true, SeqCst);
        let _ = self.settings.clock.store(&self.settings.home);
        spare.is_reserve_stored = spare.is_reserve_stored || self.settings.reserve.store().is_ok();
        let wanted = self.spare_bytes_wanted();
        if spare.bytes < wanted && self.has_spare_space(3) {
            self.set_aside(spare, wanted);
        }
    }

    fn spare_bytes_wanted(&self) -> u64 {
        (2 * self.settings.state_bytes_max.load(SeqCst))
            .next_power_of_two()
            .max(SPARE_BYTES_MIN)
    }

    /// Returns whether the disk's free space is at least the spare space multiplied by `times`.
    fn has_spare_space(&self, times: u64) -> bool {
        self.settings.home.backend.space().free.covers(Space {
            bytes: times * self.spare_bytes_wanted(),
            inodes: times * SPARE_INODES,
        })
    }

    /// Writes the latest removals to `clock.json`. Call this before deleting the [files](super::files) of removed
    /// streams: until this write, those directories are the only durable evidence of the removals.
    pub(in crate::streams) fn store_trace(&self) {
        // Lock first, in order to wait for a write that another thread has begun.
        let alone = lock(&self.spare);
        if lock(&self.settings.clock.trace).is_unstored {
            // Ignore errors: the next call tries again.
            let _ = self.settings.clock.store(&self.settings.home);
        }
        drop(alone);
        // The trace forgets names, and the row of a forgotten one would look like a loss.
        if lock(&self.settings.clock.trace).may_lack_names() {
            self.catalog.store_changes();
        }
    }

    pub(in crate::streams) fn set_removed_kept(&self, kept: Duration) {
        *lock(&self.removed_kept) = kept;
    }

    pub(in crate::streams) fn has_precautions(&self) -> bool {
        self.has_precautions.load(SeqCst)
    }

    /// Waits for a running write of the spare space or of `clock.json`.
    pub(in crate::streams) fn wait_for_writes(&self) {
        drop(lock(&self.spare));
    }
}
