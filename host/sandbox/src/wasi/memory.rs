//! Applies one memory limit to all guests of a log.

use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering::SeqCst},
};

use wasmtime::ResourceLimiter;

const TABLE_ELEMENTS_MAX: usize = 1 << 16;

/// Discards the log's other guests.
pub(crate) type Reclaim = Box<dyn Fn() + Send + Sync>;

/// One guest's part of its log's memory.
pub(crate) struct MemoryShare {
    own_bytes: u64,
    /// The memory of all guests of the log.
    total_bytes: Arc<AtomicU64>,
    bytes_max: u64,
    /// Set for the main guest, which can always have all of the memory.
    reclaim: Option<Reclaim>,
}

impl MemoryShare {
    pub(crate) fn new(
        total_bytes: &Arc<AtomicU64>,
        bytes_max: u64,
        reclaim: Option<Reclaim>,
    ) -> Self {
        Self {
            own_bytes: 0,
            total_bytes: Arc::clone(total_bytes),
            bytes_max,
            reclaim,
        }
    }
}

impl ResourceLimiter for MemoryShare {
    fn memory_growing(
        &mut self,
        _: usize,
        desired: usize,
        _: Option<usize>,
    ) -> anyhow::Result<bool> {
        if desired as u64 > self.bytes_max {
            return Ok(false);
        }
        let more = (desired as u64).saturating_sub(self.own_bytes);
        // Count the bytes first, so that no other guest takes them while the main guest reclaims memory.
        if self.total_bytes.fetch_add(more, SeqCst) + more > self.bytes_max {
            let Some(reclaim) = &self.reclaim else {
                self.total_bytes.fetch_sub(more, SeqCst);
                return Ok(false);
            };
            reclaim();
        }
        self.own_bytes += more;
        Ok(true)
    }

    fn table_growing(
        &mut self,
        _: usize,
        desired: usize,
        _: Option<usize>,
    ) -> anyhow::Result<bool> {
        Ok(desired <= TABLE_ELEMENTS_MAX)
    }

    fn instances(&self) -> usize {
        1
    }

    fn tables(&self) -> usize {
        1
    }

    fn memories(&self) -> usize {
        1
    }
}

impl Drop for MemoryShare {
    fn drop(&mut self) {
        self.total_bytes.fetch_sub(self.own_bytes, SeqCst);
    }
}
