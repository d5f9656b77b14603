//! The offsets of a stream's redacted records. Stored separately, because gaps disappear with their segments.

use std::sync::Arc;

use proglog::Offset;
use serde::{Deserialize, Serialize};

/// Beyond this many ranges, a stream forgets the lowest.
const RANGES_MAX: usize = 10_000;

/// An inclusive range of offsets.
pub(crate) type OffsetRange = (u64, u64);

/// Sorted ranges that neither overlap nor adjoin. Clones share the allocation.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "Vec<OffsetRange>", into = "Vec<OffsetRange>")]
pub(crate) struct Redacted(Option<Arc<Vec<OffsetRange>>>);

impl Redacted {
    pub(crate) fn ranges(&self) -> &[OffsetRange] {
        self.0.as_ref().map_or(&[], |it| it.as_slice())
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_none()
    }

    pub(crate) fn add(&mut self, ranges: &[OffsetRange]) {
        if !ranges.is_empty() {
            *self = [self.ranges(), ranges].concat().into();
        }
    }

    /// Returns the offsets below `end`.
    pub(crate) fn below(&self, end: Offset) -> Self {
        let begun = self.ranges().iter().take_while(|it| it.0 < end.0);
        Vec::from_iter(begun.map(|&(first, last)| (first, last.min(end.0 - 1)))).into()
    }
}

impl From<Vec<OffsetRange>> for Redacted {
    fn from(mut ranges: Vec<OffsetRange>) -> Self {
        ranges.retain(|it| it.0 <= it.1);
        ranges.sort_unstable();
        ranges.dedup_by(|next, kept| {
            let touches = next.0 <= kept.1.saturating_add(1);
            if touches {
                kept.1 = kept.1.max(next.1);
            }
            touches
        });
        let kept = &ranges[ranges.len().saturating_sub(RANGES_MAX)..];
        Self((!kept.is_empty()).then(|| Arc::new(kept.to_vec())))
    }
}

impl From<Redacted> for Vec<OffsetRange> {
    fn from(redacted: Redacted) -> Self {
        redacted.ranges().to_vec()
    }
}
