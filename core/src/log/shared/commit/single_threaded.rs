//! Replaces `batching.rs` in wasm builds: they have a single thread, so there are no other sync requests to wait
//! for.

use crate::sync::atomic::AtomicU64;

#[derive(Clone, Copy, Debug, Default)]
#[doc(hidden)]
pub struct CommitBatching;

impl CommitBatching {
    pub fn wait_for_more(self, _arrived: &AtomicU64) -> Self {
        self
    }

    pub fn synced(self, _arrived: &AtomicU64) -> Self {
        self
    }

    pub fn spin(self, came: impl Fn() -> bool, _has_leader: impl Fn() -> bool) -> bool {
        came()
    }
}
