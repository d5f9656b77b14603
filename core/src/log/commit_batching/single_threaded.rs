//! Replaces `commit_batching.rs` in wasm builds: they have a single thread, so there are no other sync requests to wait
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

    pub(super) fn stay_awake(self, came: impl Fn() -> bool, _is_led: impl Fn() -> bool) -> bool {
        came()
    }
}
