//! Reports on the state of a log's files.

use serde::{Deserialize, Serialize};

use crate::{Gap, GapCause, Offset, error::Damaged};

/// The state of a log's files. [`Log::recovery_report`](crate::Log::recovery_report) reports on the segments that had
/// to be scanned when the log was opened, and [`Log::verify`](crate::Log::verify) on all of them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Report {
    /// The examined segments, lowest first.
    pub segments: Vec<SegmentReport>,
    /// The names of the log's other files that are damaged or missing, such as `proglog.consumers`. Only
    /// [`Log::verify`](crate::Log::verify) checks them. The recovery report of a [snapshot](crate::Log::snapshot) has the
    /// files that it has lost.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub damaged_files: Vec<String>,
}

impl Report {
    /// Returns whether nothing is damaged. A torn tail or a bad index is not damage, because neither loses an
    /// acknowledged record.
    #[must_use]
    pub fn is_sound(&self) -> bool {
        self.damaged_files.is_empty() && self.damage().next().is_none()
    }

    /// Returns the damage in all segments.
    pub fn damage(&self) -> impl Iterator<Item = &Damage> {
        self.segments.iter().flat_map(|segment| &segment.damage)
    }

    /// Returns the torn tail of each segment that has one. Opening the log for writing cuts off the torn tail of the
    /// last segment. In a [sealed](TornTail::sealed) segment the bytes stay.
    pub fn torn_tails(&self) -> impl Iterator<Item = &TornTail> {
        self.segments
            .iter()
            .filter_map(|segment| segment.torn_tail.as_ref())
    }

    /// Counts the offsets that were removed on purpose, in all segments.
    #[must_use]
    pub fn gaps(&self) -> Gaps {
        let mut gaps = Gaps::default();
        for segment in &self.segments {
            gaps.add_all(&segment.gaps);
        }
        gaps
    }

    /// Returns the torn tail of the last segment, if it has one.
    #[must_use]
    pub fn torn_tail(&self) -> Option<&TornTail> {
        self.torn_tails().find(|tail| !tail.sealed)
    }

    /// Returns the number of intact records.
    #[must_use]
    pub fn records(&self) -> u64 {
        self.segments.iter().map(|segment| segment.records).sum()
    }
}

/// The state of one segment.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct SegmentReport {
    /// The segment's base offset, which names its files.
    pub base: Offset,
    /// The offset after the segment's last record.
    pub next: Offset,
    /// The length of the segment's store in bytes, including a torn tail.
    pub store_bytes: u64,
    /// The number of intact records in the segment. Each confirmed offset that recovery did not scan counts as one.
    pub records: u64,
    /// The number of intact records without a checksum, as written by the code of *Distributed Services with Go*.
    pub unchecked_records: u64,
    /// The state of the segment's index.
    pub index: IndexState,
    /// Bytes at the end of the store that hold no acknowledged record, left by an unclean stop. Opening the log for
    /// writing cuts them off in the last segment, and leaves them in the others.
    pub torn_tail: Option<TornTail>,
    /// The damage in the segment, in order of position.
    pub damage: Vec<Damage>,
    /// The offsets that were removed on purpose, which is not damage.
    pub gaps: Gaps,
}

impl SegmentReport {
    /// Reports the whole segment as a torn tail. Used for a segment that recovery drops because an earlier one is torn.
    pub(crate) fn dropped(mut self) -> Self {
        self.torn_tail = Some(TornTail {
            segment: self.base,
            position: 0,
            bytes: self.store_bytes,
            records: self.records,
            zeros: false,
            sealed: false,
        });
        self.next = self.base;
        self.records = 0;
        self.unchecked_records = 0;
        self.damage.clear();
        self.gaps = Gaps::default();
        self
    }
}

/// The state of an index. None of these states implies data loss.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum IndexState {
    /// The index agrees with the store and is complete.
    Sound,
    /// The index agrees with the store but is incomplete: the log is open, or it was not closed. The rest of the file
    /// is missing or holds zeros.
    Unfinished,
    /// The segment has no index file.
    Missing,
    /// The index contradicts the store. Opening the log for writing rebuilds it.
    Disagrees,
    /// The store is compressed, and its table of blocks is damaged. Do not delete the index, which has the only copy.
    /// A repair writes both files again.
    Needed,
}

/// Bytes at the end of a store that hold no acknowledged record: an incomplete record, an incomplete batch, or space
/// that was never written and anything after it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct TornTail {
    /// The segment's base offset.
    pub segment: Offset,
    /// The position in the store, in bytes, where the torn tail starts.
    pub position: u64,
    /// The length of the torn tail, in bytes.
    pub bytes: u64,
    /// The number of whole records in the torn tail. They belong to an incomplete batch, or follow space that was never
    /// written, so they are dropped.
    pub records: u64,
    /// Whether all bytes of the torn tail are zeros, because they were never written.
    pub zeros: bool,
    /// Whether the segment is sealed. The torn tail of a sealed segment is never cut off.
    pub sealed: bool,
}

/// A damaged part of a store: records that cannot be read any more, or bytes where none should be.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Damage {
    /// The segment's base offset.
    pub segment: Offset,
    /// The offset of the first lost record.
    pub first: Offset,
    /// The offset of the last lost record.
    pub last: Offset,
    /// The position in the store, in bytes, where the damage starts.
    pub position: u64,
    /// The length of the damage in bytes, or 0 if the bytes are missing.
    pub bytes: u64,
    /// What is wrong with the first lost record.
    pub reason: Damaged,
    /// Whether the damage is only surplus bytes, and no record is lost. `first` and `last` are then both the offset of
    /// the intact record that follows these bytes.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub bytes_only: bool,
}

impl Damage {
    /// Returns the number of lost records.
    #[must_use]
    pub fn offsets(&self) -> u64 {
        match self.bytes_only {
            true => 0,
            false => self.last.next().since(self.first),
        }
    }

    /// Returns whether the record at this offset is lost.
    #[must_use]
    pub fn contains(&self, offset: Offset) -> bool {
        !self.bytes_only && (self.first..=self.last).contains(&offset)
    }
}

/// The number of offsets that were removed on purpose, by cause: see [`Gap`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Gaps {
    /// The number of offsets whose records were compacted.
    pub compacted: u64,
    /// The number of offsets that were skipped when the log was written.
    pub skipped: u64,
    /// The number of offsets whose records were redacted.
    pub redacted: u64,
    /// The number of offsets whose damaged records were replaced by gaps: the total of `lost_stretches`.
    pub lost: u64,
    /// The ranges of the offsets that `lost` counts.
    pub lost_stretches: Vec<Gap>,
    /// The number of offsets that were removed for a reason that this version does not know.
    pub other: u64,
}

impl Gaps {
    /// Returns the total number of removed offsets.
    #[must_use]
    pub fn offsets(&self) -> u64 {
        let counts = [
            self.compacted,
            self.skipped,
            self.redacted,
            self.lost,
            self.other,
        ];
        counts.into_iter().fold(0, u64::saturating_add)
    }

    pub(crate) fn add(&mut self, gap: Gap) {
        let count = match gap.cause {
            GapCause::Compacted => &mut self.compacted,
            GapCause::Skipped => &mut self.skipped,
            GapCause::Redacted => &mut self.redacted,
            GapCause::Lost => {
                self.lost_stretches.push(gap);
                &mut self.lost
            }
            GapCause::Other(_) => &mut self.other,
        };
        *count = count.saturating_add(gap.offsets());
    }

    fn add_all(&mut self, other: &Self) {
        for (count, more) in [
            (&mut self.compacted, other.compacted),
            (&mut self.skipped, other.skipped),
            (&mut self.redacted, other.redacted),
            (&mut self.lost, other.lost),
            (&mut self.other, other.other),
        ] {
            *count = count.saturating_add(more);
        }
        self.lost_stretches.extend_from_slice(&other.lost_stretches);
    }

    /// Removes a gap from the counts. It must be the gap that was added last.
    pub(crate) fn take_back(&mut self, gap: Gap) {
        let count = match gap.cause {
            GapCause::Compacted => &mut self.compacted,
            GapCause::Skipped => &mut self.skipped,
            GapCause::Redacted => &mut self.redacted,
            GapCause::Lost => {
                self.lost_stretches.pop();
                &mut self.lost
            }
            GapCause::Other(_) => &mut self.other,
        };
        *count = count.saturating_sub(gap.offsets());
    }
}

/// The extent of one segment of a log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct SegmentSummary {
    /// The segment's base offset, which names its files.
    pub base: Offset,
    /// The offset after the segment's last record.
    pub next: Offset,
    /// The length of the segment's store, in bytes. For a compressed store, this is the length of its plain form.
    pub store_bytes: u64,
}

impl SegmentSummary {
    /// Creates the summary of a segment with the offsets `base..next`.
    #[must_use]
    pub fn new(base: Offset, next: Offset, store_bytes: u64) -> Self {
        Self {
            base,
            next,
            store_bytes,
        }
    }
}

/// How far a [consumer](crate::Log::consumer) has come.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct ConsumerSummary {
    /// The consumer's name.
    pub name: String,
    /// The offset after the last record that it has committed, or that of a truncation below this.
    pub offset: Offset,
    /// How many offsets the log has from there on, including those of [gaps](Gap).
    pub lag: u64,
}

/// The place of a record in the files of its log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Location {
    /// The base offset of the record's segment.
    pub segment: Offset,
    /// The position in the store, in bytes, where the record's frame starts.
    pub position: u64,
    /// The gap that contains the offset, if the offset was removed. The position is then that of the gap's frame.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub gap: Option<Gap>,
}
