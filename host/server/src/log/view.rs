//! What a log's writer publishes to its readers.

use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering::SeqCst},
};

use proglog::Offset;
use proglog_engine::{joined::Edition, numbers::Revision};
use tokio::sync::watch;

use super::{Cursor, Lives, Redacted, Summary, Tail, open_logs::OpenLog};
use crate::{Engine, Error, ErrorKind, Result, ServerError, random};

/// The latest [`View`] of a log. It can be read without the writer's lock.
pub(crate) struct Published {
    latest: watch::Sender<View>,
    /// The offset of the first record awaiting a shared sync, or `u64::MAX` if there is no such record. This record and
    /// all later ones are hidden from readers, because their offsets could be reused after a crash.
    hidden_from: AtomicU64,
    /// Whether this is the log at `/`, whose engine stays open, and reopens the log by itself after a failure.
    pub(super) is_shared: bool,
}

/// The state of the log that readers see. Each commit publishes a new view, so readers never wait for a sync.
#[derive(Default)]
pub(super) struct View {
    pub(super) bounds: Bounds,
    /// `false` until the log is first opened, and while its end is being truncated.
    pub(super) is_current: bool,
    /// `None` while the log is closed, and while its end is being truncated.
    pub(super) open: Option<Arc<OpenLog>>,
    /// The records that are not in the files yet. Frames from `bounds.next` on are not durable yet.
    pub(super) tail: Tail,
    /// The value of `Journal::opening` when `bounds` were last checked against the closed log's files, or 0.
    pub(super) opening: u64,
    /// The error of the last append, if the log itself failed.
    pub(super) failure: Option<Error>,
}

/// The range of offsets that is visible to readers.
#[derive(Clone, Debug, Default)]
pub(crate) struct Bounds {
    pub(crate) lowest: Offset,
    /// The offset after the last visible record.
    pub(crate) next: Offset,
    /// The offset after the last message of a closed stream. This excludes a final record that only marks the closure.
    pub(crate) closed_at: Option<Offset>,
    /// The records below this offset came from the source of a fork.
    pub(crate) inherited_below: Offset,
    pub(crate) lives: Arc<Lives>,
    /// Changes when the summary changes or records are removed, but not when `lowest` merely rises. A stream's revision
    /// survives restarts.
    pub(crate) revision: Revision,
    pub(crate) summary: Option<Arc<Summary>>,
    pub(crate) may_have_gaps: bool,
    pub(crate) redacted: Redacted,
    /// The approximate size of a stream's records.
    pub(crate) bytes: u64,
    /// The edition of a joined server's log that these bounds describe.
    pub(crate) edition: Edition,
    /// Incremented before offsets are reused for new records.
    pub(super) truncations: u64,
    pub(super) is_deleted: bool,
}

impl Bounds {
    /// Returns the offset after the last message.
    pub(crate) fn end(&self) -> Offset {
        self.closed_at.unwrap_or(self.next)
    }

    /// Returns whether a reader at `cursor` has all messages. It may be before or after a record that only closes the stream.
    pub(crate) fn is_end(&self, cursor: Cursor) -> bool {
        (self.end()..=self.next).contains(&cursor.offset) && self.lives.has(cursor)
    }

    /// Estimates the size of a chunk of up to `bytes_max` that begins at the lowest offset.
    pub(super) fn chunk_bytes(&self, bytes_max: usize) -> usize {
        usize::try_from(self.bytes).map_or(bytes_max, |it| it.min(bytes_max))
    }
}

impl Published {
    /// `shared` is the engine of the log at `/`. `next` is the latest end that a client may have seen.
    pub(super) fn new(shared: Option<Arc<OpenLog>>, next: Offset) -> Self {
        let (mut view, is_shared) = (View::default(), shared.is_some());
        (view.bounds.revision, view.bounds.next, view.open) = (Revision(random()), next, shared);
        Self {
            latest: watch::Sender::new(view),
            hidden_from: AtomicU64::new(u64::MAX),
            is_shared,
        }
    }

    pub(super) fn borrow(&self) -> watch::Ref<'_, View> {
        self.latest.borrow()
    }

    pub(super) fn subscribe(&self) -> watch::Receiver<View> {
        self.latest.subscribe()
    }

    /// Returns the bounds if they are known without asking the engine.
    pub(super) fn known_bounds(&self) -> Option<Bounds> {
        let view = self.borrow();
        (view.is_current && !self.is_shared).then(|| view.bounds.clone())
    }

    pub(super) fn has_tail(&self) -> bool {
        !self.borrow().tail.is_empty()
    }

    /// Returns whether all published records are in the log's own files.
    pub(crate) fn is_stored(&self) -> bool {
        !self.has_tail() && self.known_bounds().is_some()
    }

    pub(crate) fn is_open(&self) -> bool {
        self.borrow().open.is_some()
    }

    /// Returns the error of the last append, if the log itself failed.
    pub(crate) fn last_failure(&self) -> Option<Error> {
        self.borrow().failure.clone()
    }

    /// Waits until a stream's offsets or revision differ from `seen`, or it is deleted.
    pub(crate) async fn changed(&self, seen: &Bounds) {
        let mark = |it: &Bounds| {
            (
                it.lowest,
                it.next,
                it.truncations,
                it.revision,
                it.is_deleted,
            )
        };
        let mut view = self.subscribe();
        drop(view.wait_for(|it| mark(&it.bounds) != mark(seen)).await);
    }

    /// Changes the view without waking readers.
    pub(super) fn change<T: Default>(&self, change: impl FnOnce(&mut View) -> T) -> T {
        let mut result = T::default();
        self.latest.send_if_modified(|view| {
            result = change(view);
            false
        });
        result
    }

    pub(super) fn change_and_wake(&self, change: impl FnOnce(&mut View)) {
        self.latest.send_modify(change);
    }

    /// Changes the view, and wakes readers if `change` returns `true`.
    pub(super) fn change_and_wake_if(&self, change: impl FnOnce(&mut View) -> bool) {
        // Notify only if readers are subscribed. Later subscribers read the new view anyway.
        self.latest
            .send_if_modified(|view| change(view) && self.latest.receiver_count() > 0);
    }

    /// Changes the tail without waking readers.
    pub(super) fn change_tail<T: Default>(&self, change: impl FnOnce(&mut Tail) -> T) -> T {
        self.change(|view| change(&mut view.tail))
    }

    /// Publishes the bounds of a new log that was written without an engine.
    pub(crate) fn assume(&self, bounds: Bounds) {
        self.change(|view| (view.bounds, view.is_current) = (bounds, true));
    }

    pub(super) fn mark_deleted(&self) {
        self.change_and_wake(|view| view.bounds.is_deleted = true);
    }

    /// Hides the records that are appended from now on, until they are durable.
    pub(super) fn hide_new_records(&self, engine: &dyn Engine) -> Result<()> {
        if self.hidden_from.load(SeqCst) == u64::MAX {
            self.hidden_from.store(engine.next_offset()?.0, SeqCst);
        }
        Ok(())
    }

    pub(super) fn show_all_records(&self) {
        self.hidden_from.store(u64::MAX, SeqCst);
    }

    /// Returns the lowest offset, and the offset after the last record that is visible to readers.
    pub(super) fn visible(&self, engine: &dyn Engine) -> Result<(Offset, Offset)> {
        let (lowest, next) = (engine.lowest_offset()?, engine.next_offset()?);
        // Load `hidden_from` after `next`, because an append sets `hidden_from` before it advances `next`.
        match Offset(self.hidden_from.load(SeqCst)) {
            hidden if hidden >= next => Ok((lowest, next)),
            hidden => Ok((lowest, hidden.max(engine.durable_offset()?).min(next))),
        }
    }

    /// Adds the log's range of visible offsets to an `OffsetOutOfRange` error.
    pub(crate) fn with_bounds(&self, error: Error, engine: &dyn Engine) -> ServerError {
        match (error.kind(), self.visible(engine)) {
            (ErrorKind::OffsetOutOfRange, Ok((lowest, next))) => ServerError::NoSuchRecord {
                error,
                offsets: lowest..next,
            },
            _ => error.into(),
        }
    }
}
