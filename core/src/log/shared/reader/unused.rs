//! Closes the files that a log no longer reads. An open file costs a descriptor or a mapping. And if a writer in another
//! process has removed it, its disk space stays in use.

use super::Reader;
use crate::{Result, error::BoxedError, storage::Backend};

impl<B: Backend> Reader<B> {
    /// Closes the sealed segments that were not read since the last call. A read-only log also closes its last segment,
    /// if that was removed. Returns whether a later call may find more to close.
    pub(crate) fn close_unused_files(&self) -> bool {
        let has_sealed = self.segments.close_unused();
        let has_last = self.status.is_read_only() && self.close_last_if_removed().unwrap_or(true);
        has_sealed || has_last
    }

    /// Returns whether the last segment is still open. If not, the log keeps its offsets, and the next read refreshes it.
    fn close_last_if_removed(&self) -> Result<bool, BoxedError> {
        let last = self.segments.list().active().files().clone();
        if !last.map_or(Ok(false), |it| it.is_removed())? {
            return Ok(true);
        }
        // Do not wait for a refresh, because the timers of all logs share this thread.
        let Some(mut writer) = self.writer.try_lock_unchecked() else {
            return Ok(true);
        };
        // A refresh may have come first.
        if !writer.active().files().is_removed()? {
            return Ok(true);
        }
        let (closed, list) = (writer.active().without_files()?, self.segments.list());
        closed.files().hide_from(list.hidden_from());
        list.active().set_files(closed.files());
        writer.replace(closed);
        Ok(false)
    }
}

#[cfg(not(target_family = "wasm"))]
impl Reader<crate::storage::FsBackend> {
    /// Has [`Reader::close_unused_files`] called regularly, as long as it may find any.
    pub(crate) fn enable_close_timer(self: &std::sync::Arc<Self>) {
        use std::{panic::AssertUnwindSafe, sync::Arc};

        let reader = AssertUnwindSafe(Arc::downgrade(self));
        let close = move || {
            let Some(reader) = reader.upgrade() else {
                return;
            };
            let timer = reader.segments.close_timer();
            timer.reset();
            if reader.close_unused_files() {
                timer.start();
            }
        };
        let timer = self.segments.close_timer();
        // A forked child may use a read-only log, and must not find it locked.
        timer.enable(Arc::new(move || crate::sync::process::without_fork(&close)));
        if self.status.is_read_only() {
            timer.start();
        }
    }
}
