//! `gaps.json`: a cache of a stream's gaps, for replicas. It is made when first needed in a revision, by reading the
//! segments that have changed since an earlier one.

use std::{collections::HashMap, ops::Range};

use proglog::{GapCause, Offset};
use serde::{Deserialize, Serialize};

use crate::{
    Engine, ErrorKind, Result,
    served::{Bounds, OffsetRange},
    sound::sound_records,
};

pub(crate) const FILE: &str = "gaps.json";

/// The first offset, the last offset, and the code of the cause.
pub(crate) type Gap = (u64, u64, u32);

/// All gaps of a stream in one revision. Appends add none.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Gaps {
    segments: Vec<(SegmentVersion, Vec<Gap>)>,
    pub(super) revision: u64,
}

/// Identifies the content of a segment: its offsets, the life of the last one, and the size, which a removal lowers.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
struct SegmentVersion {
    start: Offset,
    next: Offset,
    life: u64,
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

    /// Lists the gaps of a log. Reads only the segments that `self` does not have.
    pub(super) fn renewed(&self, engine: &dyn Engine, bounds: &Bounds) -> Result<Self> {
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
            let gaps = known.get(&key).map(|it| Ok(Vec::clone(it)));
            segments.push((key, gaps.unwrap_or_else(|| find(engine, start..next))?));
            start = next;
        }
        let revision = bounds.revision;
        Ok(Self { segments, revision })
    }
}

/// Reads the gaps of redacted records within a range of offsets.
pub(super) fn find_redacted(
    engine: &dyn Engine,
    offsets: Range<Offset>,
) -> Result<Vec<OffsetRange>> {
    let mut gaps = find(engine, offsets)?;
    gaps.retain(|it| it.2 == GapCause::Redacted.code());
    Ok(gaps.iter().map(|it| (it.0, it.1)).collect())
}

/// Reads the gaps within a range of offsets. Damage is no gap.
fn find(engine: &dyn Engine, offsets: Range<Offset>) -> Result<Vec<Gap>> {
    let (mut absent, mut next) = (Vec::new(), offsets.start);
    sound_records(engine, offsets.clone(), |record| {
        absent.extend(Some(next..record.offset()).filter(|it| !it.is_empty()));
        next = record.offset().next();
    })?;
    let mut gaps = Vec::new();
    for Range { mut start, end } in absent.into_iter().chain([next..offsets.end]) {
        while start < end {
            let gap = match engine.locate(start) {
                Err(error) if error.kind() == ErrorKind::Corrupt => None,
                located => located?.gap,
            };
            let after = gap.map_or(start.next(), |it| it.next().clamp(start.next(), end));
            gaps.extend(gap.map(|it| (start.0, after.0 - 1, it.cause.code())));
            start = after;
        }
    }
    Ok(gaps)
}
