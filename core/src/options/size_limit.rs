//! The rule of a size limit: how large segments may get, and which of them stay.
//!
//! A limit that chooses the segments' size divides itself into sixteenths. A segment takes at most one. Removal brings
//! the log down to 14, which leaves one for the active segment, and one for the time that the next removal takes.

use super::{Options, Retention, SEGMENT_BYTES_DEFAULT};
use crate::storage::unreadable::BLOCK_BYTES;

const STORE_BYTES_MIN: u64 = 4 << 10;

/// The most that the files of one segment may take, unless it has a single batch.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SegmentSize {
    pub(crate) store_bytes: u64,
    pub(crate) index_bytes: u64,
}

impl SegmentSize {
    /// Returns a sixteenth of a size limit, or less if a store of the default size and an index of `options` take less.
    pub(crate) fn for_limit(bytes_max: u64, options: &Options) -> Self {
        let store_bytes = (bytes_max / 64 * 3).max(STORE_BYTES_MIN);
        Self {
            store_bytes: store_bytes.min(SEGMENT_BYTES_DEFAULT),
            index_bytes: (store_bytes / 3).min(options.index_bytes_max),
        }
    }

    /// Returns the size that the retention of `options` chooses. It keeps a size that the user has set within the limit.
    pub(crate) fn chosen_by(options: &Options) -> Option<Self> {
        (options.retention.bytes_max)
            .filter(|&it| !is_segment_size_kept(it.max(STORE_BYTES_MIN), options))
            .map(|it| Self::for_limit(it, options))
    }

    pub(crate) fn bytes(self) -> u64 {
        self.store_bytes + self.index_bytes
    }
}

/// Returns whether the user has set a size of segments, and a limit of `bytes_max` has room for one.
fn is_segment_size_kept(bytes_max: u64, options: &Options) -> bool {
    options.segment_bytes_max != SEGMENT_BYTES_DEFAULT && options.segment_bytes_max <= bytes_max
}

/// A size limit, as it applies to one log.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SizeLimit {
    /// The oldest segments are removed while the log is larger than this.
    pub(crate) target_bytes: u64,
    /// But a segment stays if the newer ones have less than this. Only an oversized segment is spared in that way.
    floor_bytes: u64,
    /// The size of a segment that the limit would choose. A larger one is oversized.
    pub(crate) segment_bytes: u64,
    /// The unit to which each file is rounded up, or `None` if only the stores' lengths count.
    pub(crate) block_bytes: Option<u64>,
}

impl SizeLimit {
    /// Returns the limit that `retention` sets for a log with these options, if any.
    pub(crate) fn of(retention: &Retention, options: &Options) -> Option<Self> {
        let bytes_max = retention.bytes_max?;
        let is_own = retention.bytes_max == options.retention.bytes_max;
        let chooses_segments = match retention.size_rule {
            SizeRule::Stores => false,
            SizeRule::Files => is_own && options.chosen_segment_size.is_some(),
            SizeRule::Regular => !is_segment_size_kept(bytes_max, options),
        };
        let segment_bytes = SegmentSize::for_limit(bytes_max, options).bytes();
        let (target_bytes, floor_bytes) = match chooses_segments {
            true => (
                bytes_max.saturating_sub(2 * segment_bytes),
                bytes_max - bytes_max / 4,
            ),
            false => (bytes_max, 0),
        };
        // Whole blocks would leave no room for records under a tiny limit.
        let block_bytes = (bytes_max / 256).clamp(1, BLOCK_BYTES);
        Some(Self {
            target_bytes,
            floor_bytes,
            segment_bytes,
            block_bytes: (retention.size_rule != SizeRule::Stores).then_some(block_bytes),
        })
    }

    /// Returns the size above which a log with these options must shrink before it begins another segment.
    pub(crate) fn crowded_bytes(self, options: &Options) -> u64 {
        self.target_bytes.saturating_add(self.slack_bytes(options))
    }

    /// Returns by how much a log with these options may grow while a removal is under way. That is a segment or more.
    pub(crate) fn slack_bytes(self, options: &Options) -> u64 {
        match options.chosen_segment_size {
            Some(size) => size.bytes(),
            None => (options.segment_bytes_max.saturating_mul(2)).max(self.target_bytes / 16),
        }
    }

    /// Returns whether the oldest segment of a log of `log_bytes` bytes must go, if it has `segment_bytes` of them.
    /// `incoming_bytes` is the size of a batch that waits for room.
    pub(crate) fn removes(self, log_bytes: u64, segment_bytes: u64, incoming_bytes: u64) -> bool {
        let left_bytes = log_bytes.saturating_sub(segment_bytes);
        log_bytes > self.target_bytes
            && left_bytes.saturating_add(incoming_bytes) >= self.floor_bytes
    }
}

/// The files that count towards [`Retention::bytes_max`](Retention::bytes_max()).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[cfg_attr(
    not(feature = "internals"),
    allow(dead_code, reason = "only our hosts choose a rule")
)]
pub(crate) enum SizeRule {
    /// Stores and indexes.
    #[default]
    Files,
    /// Stores and indexes, of a log whose user enforces the limit regularly, and ends segments early for it.
    Regular,
    /// Only the stores, as for a server's limits.
    Stores,
}
