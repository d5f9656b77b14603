//! A stream's *revision*: a random number that changes whenever records are removed, except from the log's start.
//!
//! The revision is stored with the segments' sizes. A removal shrinks a segment, so a size mismatch reveals a removal
//! that the stored revision missed: one made by another program, or just before a crash.

use proglog::Offset;
use serde::{Deserialize, Serialize};

use crate::{Engine, Result, random};

#[derive(Default, Serialize, Deserialize)]
pub(crate) struct StoredRevision {
    /// 0 while the log has had no gap.
    pub(crate) number: u64,
    /// The base offset of each segment, and the bytes of its frames below the checkpoint's end.
    sizes: Vec<(Offset, u64)>,
}

impl StoredRevision {
    pub(super) fn renew(&mut self) {
        self.number = random().max(1);
    }

    /// Records the segments' current sizes. Call this when writing a checkpoint at the log's end.
    pub(super) fn measure(&mut self, engine: &dyn Engine) -> Result<()> {
        let segments = engine.segments()?.into_iter();
        self.sizes = segments.map(|it| (it.base, it.store_bytes)).collect();
        Ok(())
    }

    /// Returns whether the remaining frames below the checkpoint's `end` still have their recorded sizes.
    pub(super) fn matches(&self, engine: &dyn Engine, end: Offset) -> Result<bool> {
        let segments = engine.segments()?;
        Ok(segments.iter().filter(|it| it.base < end).all(|segment| {
            let bytes = match segment.next > end {
                true => {
                    (engine.locate(end).ok()).and_then(|it| it.gap.is_none().then_some(it.position))
                }
                false => Some(segment.store_bytes),
            };
            bytes.is_some_and(|it| self.sizes.binary_search(&(segment.base, it)).is_ok())
        }))
    }
}
