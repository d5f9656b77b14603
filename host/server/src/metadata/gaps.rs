//! `gaps.json`: a cache of a stream's gaps, for replicas. It is updated on first use in each revision, by reading only
//! the segments that have changed.

use std::{collections::HashMap, ops::Range};

use proglog::{
    GapCause, Offset,
    format::{Frame, Frames},
};
use proglog_engine::{
    numbers::{Life, Revision},
    scan::READ_BYTES,
};
use serde::{Deserialize, Serialize};

use crate::{
    Engine, Result,
    log::{Bounds, OffsetRange, intact::unless_damaged},
};

pub(crate) const FILE: &str = "gaps.json";

/// The first offset, the last offset, and the code of the cause.
pub(crate) type Gap = (u64, u64, u32);

/// All gaps of a stream in one revision. Appends add none.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Gaps {
    segments: Vec<(SegmentVersion, Vec<Gap>)>,
    pub(crate) revision: Revision,
}

/// Identifies a segment's content by its offsets, the life of its last offset, and its size. A removal usually changes the
/// size.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
struct SegmentVersion {
    start: Offset,
    next: Offset,
    life: Life,
    store_bytes: u64,
}

impl Gaps {
    /// Returns the gaps within `offsets`, lowest first. Joins neighbours that have the same cause.
    pub(crate) fn within(&self, offsets: Range<Offset>) -> impl Iterator<Item = Gap> {
        let (start, end) = (offsets.start.0, offsets.end.0);
        let all = (self.segments.iter())
            .flat_map(move |(_, gaps)| &gaps[gaps.partition_point(|it| it.1 < start)..]);
        let mut all = all.take_while(move |it| it.0.max(start) < end).peekable();
        std::iter::from_fn(move || {
            let (first, mut last, cause) = *all.next()?;
            while let Some(next) =
                all.next_if(|it| it.0.checked_sub(1) == Some(last) && it.2 == cause)
            {
                last = next.1;
            }
            Some((first.max(start), last.min(end - 1), cause))
        })
    }

    /// Returns whether the gaps cover those parts of the sorted `ranges` that are within `offsets`.
    fn has_all(&self, ranges: &[OffsetRange], offsets: Range<Offset>) -> bool {
        let (start, end) = (offsets.start.0, offsets.end.0);
        let ranges = ranges[ranges.partition_point(|it| it.1 < start)..].iter();
        ranges.take_while(|it| it.0 < end).all(|&(first, last)| {
            let (from, to) = (first.max(start), last.saturating_add(1).min(end));
            let gaps = self.within(Offset(from)..Offset(to));
            gaps.map(|it| it.1 + 1 - it.0).sum::<u64>() == to - from
        })
    }

    /// Lists a log's gaps. Reuses the entries in `self` for unchanged segments, and reads the others.
    pub(crate) fn renewed(&self, engine: &dyn Engine, bounds: &Bounds) -> Result<Self> {
        let known: HashMap<_, _> = self.segments.iter().map(|it| (it.0, &it.1)).collect();
        let (mut segments, mut start) = (Vec::new(), engine.lowest_offset()?);
        for segment in engine.segments()? {
            let next = segment.next;
            let key = SegmentVersion {
                start,
                next,
                life: bounds.lives.cursor(next).life,
                store_bytes: segment.store_bytes,
            };
            // A gap can have the same size as the tiny record that it replaces.
            let gaps = known
                .get(&key)
                .filter(|_| self.has_all(bounds.redacted.ranges(), start..next));
            let gaps = gaps.map(|it| Ok(Vec::clone(it)));
            segments.push((key, gaps.unwrap_or_else(|| find(engine, start..next))?));
            start = next;
        }
        let revision = bounds.revision;
        Ok(Self { segments, revision })
    }
}

/// Reads the gaps of redacted records within a range of offsets.
pub(crate) fn find_redacted(
    engine: &dyn Engine,
    offsets: Range<Offset>,
) -> Result<Vec<OffsetRange>> {
    let mut gaps = find(engine, offsets)?;
    gaps.retain(|it| it.2 == GapCause::Redacted.code());
    Ok(gaps.iter().map(|it| (it.0, it.1)).collect())
}

/// Reads the gaps within a range of offsets. Damage does not count as a gap.
fn find(engine: &dyn Engine, offsets: Range<Offset>) -> Result<Vec<Gap>> {
    let (mut next, end) = (offsets.start, offsets.end);
    let (mut gaps, mut frames, mut ahead) = (Vec::new(), Frames::default(), None);
    while next < end {
        if ahead.is_none() {
            if frames.is_empty() {
                frames = unless_damaged(engine.read_batch(next, READ_BYTES))?.unwrap_or_default();
            }
            ahead = frames.next_frame().and_then(Result::ok);
            if ahead.is_none() {
                frames = Frames::default();
            }
        }
        let gap = match ahead.take_if(|it| it.offsets().start <= next) {
            // Another server has widened a gap since the batch was read.
            Some(frame) if frame.offsets().end <= next => continue,
            Some(Frame::Record(_)) => None,
            Some(Frame::Gap(gap)) => Some(gap),
            // Ask the engine, because a batch read omits leading gaps.
            None => unless_damaged(engine.locate(next))?.and_then(|it| it.gap),
        };
        let after = gap.map_or(next.next(), |it| it.next().clamp(next.next(), end));
        gaps.extend(gap.map(|it| (next.0, after.0 - 1, it.cause.code())));
        next = after;
    }
    Ok(gaps)
}
