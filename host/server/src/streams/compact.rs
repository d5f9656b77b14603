//! Compacts a stream by key: on request, or by itself whenever it has doubled.

use std::time::Duration;

use proglog::{Compacted, Compaction, Offset, Options, Retention};

use super::Stream;
use crate::{Engine, Outcome, Result, served::Change};

/// A stream compacts itself after growing by at least this much. The step rises with the number of segments, because each
/// compaction adds one.
const STEP_BYTES_PER_SEGMENT: u64 = 4 << 10;
const STEP_BYTES_MIN: u64 = 16 << 10;
/// How many segments without records stay at the start of a stream, so that a reader that lags is not refused.
const EMPTY_SEGMENTS_KEPT: usize = 32;
/// The memory for keys. Streams compact themselves one at a time.
const MEMORY_BYTES: u64 = 32 << 20;
/// An age that no record reaches, in milliseconds.
const FOR_EVER_MS: u64 = 1 << 50;

/// Returns by how much a stream must grow until it compacts itself again. `bytes` is its size after the last time.
pub(super) fn step_bytes(bytes: u64, segments: usize, options: &Options) -> u64 {
    let least = STEP_BYTES_MIN.max(segments as u64 * STEP_BYTES_PER_SEGMENT);
    bytes.max(least.min(options.segment_bytes_max))
}

/// Ends the active segment unless it is empty, so that its records can be compacted or removed.
pub(super) fn begin_segment(engine: &dyn Engine) -> Result<()> {
    // Retention begins a segment if the active one has a quarter of the maximum age. This one removes nothing.
    let retention = Retention::new().age_max(Duration::from_millis(FOR_EVER_MS));
    engine.enforce_retention_with(&retention, Some(FOR_EVER_MS))
}

impl Stream {
    /// Compacts the stream. One that compacts itself includes its active segment.
    pub(crate) fn compact(&self, mut compaction: Compaction) -> Outcome<Option<Compacted>> {
        let log = self.log();
        let alone = log.pause_maintenance();
        let summary = log.inspect(|_, bounds| Ok(bounds.summary))?;
        // The summary may have the key that a tombstone deletes.
        if summary.is_some() {
            compaction.tombstones_kept = Duration::from_millis(FOR_EVER_MS);
        }
        log.mutate_alone(&alone, Change::Compact, |engine| {
            engine.compact(&compaction)
        })
    }

    /// Compacts a stream that compacts itself, if it has grown enough. A stream that rests has not.
    pub(super) fn compact_if_due(&self) -> Outcome<()> {
        let Some(seconds) = self.config.retention.compact_tombstone_seconds else {
            return Ok(());
        };
        let Some(log) = (self.awake_log()).filter(|it| !self.is_leaving() && it.needs_compaction())
        else {
            return Ok(());
        };
        let compaction = Compaction::new()
            .memory_bytes_max(MEMORY_BYTES)
            .tombstones_kept(Duration::from_secs(seconds))
            .now_ms(self.settings.clock.now_ms());
        self.compact(compaction)?;
        let alone = log.pause_maintenance();
        let first_kept = log.inspect(|engine, bounds| {
            let summary = bounds.summary.and_then(|it| it.offset);
            Ok(first_kept(engine, summary.unwrap_or(bounds.next))?)
        })?;
        if let Some(offset) = first_kept {
            let remove = |engine: &dyn Engine| engine.truncate_before(offset);
            log.mutate_alone(&alone, Change::RemoveBefore(offset), remove)?;
        }
        Ok(())
    }
}

/// Returns the offset below which a log has more segments without records than it should keep, all of them below `end`.
fn first_kept(engine: &dyn Engine, end: Offset) -> Result<Option<Offset>> {
    let (segments, mut first) = (engine.segments()?, engine.lowest_offset()?);
    while let Some(gap) = engine.locate(first).ok().and_then(|it| it.gap) {
        first = gap.next().max(first.next());
    }
    let empty = segments.partition_point(|it| it.next <= first.min(end));
    let removed = empty.saturating_sub(EMPTY_SEGMENTS_KEPT);
    Ok((removed > 0).then(|| segments[removed].base))
}
