//! How much space streams may take.

use crate::Home;

/// Limits on the space that the streams of a server take. So no stream can fill everyone's disk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StreamLimits {
    /// Maximum size of each stream in bytes. `None` for no limit.
    pub bytes_max: Option<u64>,
    /// How many bytes of the disk must stay free. Streams take no appends while there are fewer.
    pub disk_reserve_bytes: u64,
}

impl StreamLimits {
    /// Returns whether the disk of a home has less free space than must stay free.
    pub(crate) fn is_disk_full(self, home: &Home) -> bool {
        self.disk_reserve_bytes > 0
            && home
                .backend
                .free_bytes()
                .is_some_and(|free| free < self.disk_reserve_bytes)
    }
}
