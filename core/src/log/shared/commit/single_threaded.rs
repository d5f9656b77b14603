//! Replaces `batching.rs` in wasm builds: they have a single thread, so there are no other sync requests to wait
//! for.

use crate::sync::atomic::AtomicU64;

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct CommitBatching;

impl CommitBatching {
    pub(super) fn wait_for_more(self, _arrived: &AtomicU64) -> Self {
        self
    }

    pub(super) fn synced(self, _arrived: &AtomicU64) -> Self {
        self
    }

    pub(super) fn spin(self, came: impl Fn() -> bool, _has_leader: impl Fn() -> bool) -> bool {
        came()
    }
}
