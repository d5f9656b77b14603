//! Takes a log's locks to remove records, enforce retention, or close the log.

use std::{
    sync::{Arc, MutexGuard, TryLockError},
    thread,
    time::Duration,
};

use super::ServedLog;
use crate::{
    Engine, Outcome, Result, lock,
    log::{Change, Cursor, Membership, locked::LockedLog},
};

impl ServedLog {
    /// Blocks truncations, redactions and compactions until the returned guard is dropped.
    pub(crate) fn pause_maintenance(&self) -> MutexGuard<'_, ()> {
        lock(&self.maintenance)
    }

    /// Lets the policy prepare for `change`, then calls `apply` to change the engine. Returns `None` if the policy
    /// skips the change.
    pub(crate) fn mutate<T>(
        &self,
        change: Change,
        apply: impl FnOnce(&dyn Engine) -> Result<T>,
    ) -> Outcome<Option<T>> {
        self.mutate_alone(&self.pause_maintenance(), change, apply)
    }

    /// Like [`ServedLog::mutate`], for a caller that has [paused](ServedLog::pause_maintenance) other changes.
    pub(crate) fn mutate_alone<T>(
        &self,
        alone: &MutexGuard<'_, ()>,
        change: Change,
        apply: impl FnOnce(&dyn Engine) -> Result<T>,
    ) -> Outcome<Option<T>> {
        self.mutate_at(alone, None, change, apply)
    }

    /// If `ends` is given, fails unless the log ends at one of those cursors.
    pub(crate) fn check_end(&self, ends: Option<&[Cursor]>) -> Outcome<()> {
        if ends.is_none() {
            return Ok(());
        }
        self.confirm_now(false)?;
        self.locked(|it| it.check_end(ends))
    }

    /// Like [`ServedLog::mutate_alone`]. If `ends` is given, fails unless the log ends at one of those cursors.
    pub(crate) fn mutate_at<T>(
        &self,
        _alone: &MutexGuard<'_, ()>,
        ends: Option<&[Cursor]>,
        change: Change,
        apply: impl FnOnce(&dyn Engine) -> Result<T>,
    ) -> Outcome<Option<T>> {
        // Catch up first: a change that writes nothing would not detect appends that this server has missed.
        self.confirm_now(false)?;
        let mut writer = lock(&self.writer);
        let Some(open) = LockedLog::new(self, &mut writer).begin_change(change, ends)? else {
            return Ok(None);
        };
        let engine = open.engine();
        let applied = if let Change::Redact(_) | Change::Compact = change {
            drop(writer);
            let applied = apply(engine);
            writer = lock(&self.writer);
            applied
        } else {
            apply(engine)
        };
        let applied = applied.map_err(|error| self.view().with_bounds(error, engine));
        writer.note(&applied);
        LockedLog::new(self, &mut writer).finish_change(engine, change);
        applied.map(Some)
    }

    /// Lets the policy enforce retention and write checkpoints, if `is_due` is set or the policy needs maintenance.
    pub(crate) fn maintain(&self, is_due: bool) {
        // Retention must not remove records that a fork is copying. If skipped now, it is retried on the next commit.
        let _alone = match self.maintenance.try_lock() {
            Ok(guard) => guard,
            Err(TryLockError::WouldBlock) if !is_due => return,
            Err(_) => self.pause_maintenance(),
        };
        self.locked(|it| it.maintain(is_due));
    }

    /// Calls `inspect` while no removal is under way, except those that make room for an append. Returns `None` instead of waiting.
    pub(crate) fn between_changes<T>(&self, inspect: impl FnOnce() -> Option<T>) -> Option<T> {
        let _alone = self.maintenance.try_lock().ok()?;
        inspect()
    }

    /// Calls `inspect` while the log's files match its published bounds. Returns `None` instead of waiting, and if the log has failed.
    pub(crate) fn between_commits<T>(&self, inspect: impl FnOnce() -> Option<T>) -> Option<T> {
        self.try_locked(|it| {
            let is_published = it.writer.failure.is_none() && it.publish().is_ok();
            is_published.then(inspect)?
        })?
    }

    pub(crate) fn needs_compaction(&self) -> bool {
        (lock(&self.writer).policy.files()).is_ok_and(|it| it.needs_compaction())
    }

    /// Returns whether the log can be closed without waiting for other work or storing its tail.
    pub(crate) fn is_at_rest(&self) -> bool {
        let is_failing = || self.member().is_some_and(Membership::has_checkpoint_failed);
        let is_free = !matches!(self.maintenance.try_lock(), Err(TryLockError::WouldBlock));
        is_free && (!self.view().has_tail() || is_failing())
    }

    /// Returns whether the next append needs no new life, or `None` if the log cannot leave memory now. The caller must
    /// ensure that the `Arc` is not cloned meanwhile.
    pub(crate) fn is_settled_at_rest(self: &Arc<Self>) -> Option<bool> {
        if Arc::strong_count(self) > 1 {
            return None;
        }
        self.try_locked(|it| it.can_be_evicted().then_some(it.writer.is_settled))?
    }

    /// Closes the log unless a call is using it. The next request opens it again.
    pub(crate) fn close_if_unused(&self) {
        self.try_locked(|it| it.close_unless_read());
    }

    /// Closes the log between two commits, so that its next opening has new options. Gives up after a second of reads.
    pub(crate) fn close_soon(&self) {
        for _ in 0..100 {
            if self.locked(|it| it.close_unless_read()) {
                return;
            }
            thread::sleep(Duration::from_millis(10));
        }
    }

    /// Closes the log permanently. Running calls finish first.
    pub(crate) fn close(&self) -> Result<()> {
        self.locked(|it| it.close())
    }

    /// Wakes waiting requests, and refuses all later appends and reads. Records can still be redacted.
    pub(crate) fn mark_deleted(&self) {
        lock(&self.writer).is_deleted = true;
        self.view().mark_deleted();
    }
}
