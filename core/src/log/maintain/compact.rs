//! Compaction: keeps only the latest record of each key.

mod merge;

use std::{collections::HashMap, hash::BuildHasher, hash::RandomState, sync::Arc, time::Duration};

use serde::{Deserialize, Serialize};

#[cfg(doc)]
use crate::NewRecord;
use crate::{
    Error, GapCause, Log, Offset, Record, Result,
    error::BoxedError,
    log::shared::{segments::SegmentEntry, subscribers::Truncation},
    memory::{self, OutOfMemory},
    steps::{Step, finish, pause},
    storage::Backend,
};

/// Settings for [`Log::compact`].
///
/// ```
/// use std::time::Duration;
/// let compaction = proglog::maintain::Compaction::new().tombstones_kept(Duration::from_secs(3600));
/// ```
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct Compaction {
    /// See [`Compaction::memory_bytes_max`](Self::memory_bytes_max()).
    pub memory_bytes_max: u64,
    /// See [`Compaction::tombstones_kept`](Self::tombstones_kept()).
    pub tombstones_kept: Duration,
    /// See [`Compaction::now_ms`](Self::now_ms()).
    pub now_ms: Option<u64>,
}

impl Default for Compaction {
    fn default() -> Self {
        Self {
            memory_bytes_max: 64 << 20,
            tombstones_kept: Duration::from_secs(24 * 60 * 60),
            now_ms: None,
        }
    }
}

impl Compaction {
    /// Returns the defaults: 64 MiB of memory for keys, and tombstones kept for 24 hours.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Sets how much memory the keys may take, in bytes. If the log's keys need more, they are partitioned, and the log
    /// is read once for each partition. At least one key is kept in memory.
    ///
    /// Compaction also takes about one bit of memory for each record. A removed record that has no other removed record
    /// within about 500 offsets takes about 100 bytes.
    #[must_use]
    pub fn memory_bytes_max(mut self, bytes: u64) -> Self {
        self.memory_bytes_max = bytes;
        self
    }

    /// Sets how long a tombstone is kept after the log [received it](Record::appended_ms). A tombstone is a record with
    /// a key and no value, which deletes the key. Readers that follow the log need it to see the deletion.
    ///
    /// After that time, the tombstone is removed by the first compaction that finds no older record of its key. So a
    /// reader that has seen an older record must reach the tombstone within this time of its arrival, or it may miss the
    /// deletion. A tombstone without a timestamp is never removed, and none is removed if the current time is unknown.
    ///
    /// If `kept` is zero, a compaction removes tombstones at once, even those without a timestamp.
    #[must_use]
    pub fn tombstones_kept(mut self, kept: Duration) -> Self {
        self.tombstones_kept = kept;
        self
    }

    /// Sets the current time, in milliseconds since 1970-01-01 UTC. The default is the time of
    /// [`Options::clock`](crate::Options::clock).
    #[must_use]
    pub fn now_ms(mut self, now_ms: u64) -> Self {
        self.now_ms = Some(now_ms);
        self
    }

    /// Applies the rules of [`Log::compact`] to a log that does not store its frames in segments. Each call of `scan`
    /// must return the log's records in order, in chunks. Returns a function that says whether the record at an offset
    /// can be removed. Remove records in ascending order of offset.
    #[cfg(feature = "internals")]
    #[doc(hidden)]
    pub fn find_outdated<E, I: Iterator<Item = Result<Vec<Record>, E>>>(
        &self,
        scan: &dyn Fn() -> I,
    ) -> Result<impl Fn(Offset) -> bool + use<E, I>, E> {
        let hasher = RandomState::new();
        let (mut parts, mut outdated) = (vec![Part::default()], Bits::default());
        while let Some(part) = parts.pop() {
            let mut keys = Keys::new(part, self.memory_bytes_max, &hasher);
            for portion in scan() {
                for record in portion? {
                    if let Some(obsolete) = keys.take(&record.as_borrowed(), &mut parts) {
                        outdated.set(obsolete.0);
                    }
                }
            }
            for latest in keys.latest.into_values() {
                if latest.is_tombstone_to_go(self.tombstones_kept, self.now_ms) {
                    outdated.set(latest.offset.0);
                }
            }
        }
        Ok(move |offset: Offset| outdated.has(offset.0))
    }
}

/// The result of a compaction.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Compacted {
    /// The number of removed records.
    pub records_removed: u64,
    /// The size of the removed records' frames, in bytes.
    pub bytes_removed: u64,
    /// The size of the rewritten stores before the compaction, in bytes.
    pub store_bytes_before: u64,
    /// The size of the rewritten stores after the compaction, in bytes.
    pub store_bytes_after: u64,
    /// The rewritten segments, lowest first.
    pub segments: Vec<CompactedSegment>,
    /// The segments that were not rewritten, although they have records to remove or are damaged. The active segment is
    /// only listed if it is damaged.
    pub left_alone: Vec<LeftAlone>,
}

impl Compacted {
    /// Adapts the result for a log without segments, by reporting the whole log as one segment of `store_bytes` bytes
    /// before compaction. On entry, the store sizes in `self` count only the rewritten parts.
    #[cfg(feature = "internals")]
    #[doc(hidden)]
    #[must_use]
    pub fn in_one_segment(mut self, base: Offset, store_bytes: u64, is_damaged: bool) -> Self {
        if self.records_removed > 0 {
            self.store_bytes_after = store_bytes
                .saturating_add(self.store_bytes_after)
                .saturating_sub(self.store_bytes_before);
            self.store_bytes_before = store_bytes;
            self.segments.push(CompactedSegment {
                base,
                records_removed: self.records_removed,
                store_bytes_before: self.store_bytes_before,
                store_bytes_after: self.store_bytes_after,
            });
        }
        let reason = LeftAloneReason::Damaged;
        self.left_alone
            .extend(is_damaged.then_some(LeftAlone { base, reason }));
        self
    }
}

/// A segment that a compaction rewrote.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct CompactedSegment {
    /// The base offset of the segment.
    pub base: Offset,
    /// The number of records removed from the segment.
    pub records_removed: u64,
    /// The size of the segment's store before the compaction, in bytes.
    pub store_bytes_before: u64,
    /// The size of the segment's store after the compaction, in bytes.
    pub store_bytes_after: u64,
}

/// A segment that a compaction did not change.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct LeftAlone {
    /// The base offset of the segment.
    pub base: Offset,
    /// The reason why the segment was not changed.
    pub reason: LeftAloneReason,
}

/// The reason why a compaction did not change a segment.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum LeftAloneReason {
    /// The segment is damaged, or records after it are missing.
    Damaged,
    /// The log was truncated during the compaction.
    Truncated,
    /// The segment could not be rewritten. The text says what failed.
    Failed(String),
}

/// # Compacting
impl<B: Backend> Log<B> {
    /// Removes each record whose key has a later record. A *tombstone*, which is a record with a key and no value,
    /// deletes its key. The tombstone itself is removed later: see [`Compaction::tombstones_kept`].
    ///
    /// Records without a key stay, and so do all records in the active segment. A [producer](NewRecord::producer)'s
    /// retry of a removed record still gets its former offset.
    ///
    /// The remaining records keep their offsets. The offsets of removed records become [gaps](crate::Gap). Neighbouring
    /// gaps with the same cause are merged, so a segment without records is removed, and the base of the next one may rise.
    /// The log's lowest offset stays.
    ///
    /// Sealed segments are rewritten one after the other, the lowest first, each durably before the next. The disk
    /// needs room for a copy of one segment. Appends and reads continue in the meantime. A crash leaves each segment
    /// either as it was or compacted. Damaged segments are not changed, and the result lists them. If a segment could
    /// not be rewritten, the tombstones after it stay.
    ///
    /// # Errors
    ///
    /// [`Error::Io`] when the log cannot be read, or when a failure leaves it unknown which files a segment has, which
    /// poisons the log. If a segment cannot be rewritten for another reason, the result lists it. [`Error::ReadOnly`],
    /// [`Error::Poisoned`].
    ///
    /// # Example
    ///
    /// ```
    /// # use proglog::{Error, Log, NewRecord, Offset, Options, maintain::Compaction, storage::MemoryBackend};
    /// let options = Options::new().segment_bytes_max(100);
    /// let log = Log::open_on(MemoryBackend::new(), options)?;
    /// for price in ["9", "10", "11"] {
    ///     log.append(NewRecord::new(price).key("apples"))?;
    ///     log.append("weather")?;
    /// }
    /// let compacted = log.compact(&Compaction::new())?;
    /// assert_eq!(compacted.records_removed, 2);
    /// assert!(matches!(log.read(Offset(0)), Err(Error::Gap { .. })));
    /// assert_eq!(log.scan(..).count(), 4);
    /// # Ok::<(), Error>(())
    /// ```
    pub fn compact(&self, compaction: &Compaction) -> Result<Compacted> {
        finish(self.compact_in_steps(compaction))
    }

    internal! {
        /// Incremental [`Log::compact`] for wasm: each poll runs one step. Do not compact or redact between steps.
        #[expect(clippy::await_holding_lock, reason = "only rewrites need that lock")]
        pub async fn compact_in_steps(&self, compaction: &Compaction) -> Result<Compacted> {
            self.shared.finish_queued_async()?;
            let shared = &self.shared;
            shared.status.check_writable()?;
            let (_rewriting, truncations) = shared.rewriter.lock_and_watch();
            // Ignore cuts during the wait for the lock, because no record has been chosen yet.
            truncations.take();
            let end = self.next_offset();
            // A later record must be durable before the records that it makes obsolete are removed.
            shared.appender.sync()?;
            shared.commit.lead().seal_all()?;
            let list = shared.segments.list_owned();
            let sealed = list.entries().iter().take_while(|entry| {
                // A segment that has just become full may not be sealed yet.
                entry.next.is_some() && !shared.segments.unsealed().contains(entry.base)
            });
            // The list of marks grows by doubling.
            memory::require(list.entries().len() * 3 * size_of::<Marked<B>>())?;
            let mut marks = Marks::of(sealed);
            self.mark_obsolete(compaction, end, &mut marks)
                .await?;
            let compacted = self.rewrite_marked(marks, &truncations).await?;
            self.merge_gaps().await?;
            Ok(compacted)
        }
    }

    /// Marks the records to remove. Reads the log once per partition of the keys; each partition fits into memory.
    async fn mark_obsolete(
        &self,
        compaction: &Compaction,
        end: Offset,
        marks: &mut Marks<B>,
    ) -> Result<(), BoxedError> {
        let now_ms = compaction
            .now_ms
            .or_else(|| self.shared.directory.options().clock.now_ms());
        let hasher = RandomState::new();
        let (mut parts, mut step) = (vec![Part::default()], Step::default());
        while let Some(part) = parts.pop() {
            let mut keys = Keys::new(part, compaction.memory_bytes_max, &hasher);
            let mut records = self.scan(..end);
            while let Some(record) = records.next_borrowed() {
                let bytes = record.as_ref().map_or(0, |it| it.frame().len());
                match record {
                    Ok(record) => {
                        memory::reserve_in_map(&mut keys.latest, 1)?;
                        memory::require(record.key().map_or(0, <[u8]>::len))?;
                        if record.producer().is_some() {
                            self.shared.producers.note_seen();
                        }
                        if let Some(obsolete) = keys.take(&record, &mut parts) {
                            marks.obsolete(obsolete)?;
                        }
                    }
                    Err(Error::Corrupt { segment, .. }) => {
                        if let Err(at) = marks.damaged.binary_search(&segment) {
                            memory::reserve(&mut marks.damaged, 1)?;
                            marks.damaged.insert(at, segment);
                        }
                    }
                    // The caller learns of the truncation too, and leaves the segments alone.
                    Err(Error::Truncated { .. }) => return Ok(()),
                    Err(e) => return Err(e.into()),
                }
                if step.is_full_after(bytes as u64) {
                    pause().await;
                }
            }
            for latest in keys.latest.into_values() {
                if latest.is_tombstone_to_go(compaction.tombstones_kept, now_ms) {
                    marks.tombstone(latest.offset)?;
                }
                if step.is_full_after(0) {
                    pause().await;
                }
            }
        }
        Ok(())
    }

    async fn rewrite_marked(
        &self,
        marks: Marks<B>,
        truncations: &Truncation,
    ) -> Result<Compacted, BoxedError> {
        let mut compacted = Compacted::default();
        let count = marks.segments.len();
        memory::reserve(&mut compacted.segments, count)?;
        memory::reserve(&mut compacted.left_alone, count + marks.damaged.len())?;
        memory::require(count * size_of::<Offset>())?;
        let segments = marks.segments.iter();
        let bases: Vec<Offset> = segments.map(|segment| segment.entry.base).collect();
        for segment in marks.segments {
            let base = segment.entry.base;
            // A tombstone may be removed only if no lower segment can still have an older record of its key.
            let with_tombstones = compacted.left_alone.is_empty();
            let mut should_remove = |offset: Offset| {
                let n = offset.since(base);
                let is_to_go =
                    segment.obsolete.has(n) || with_tombstones && segment.tombstones.has(n);
                is_to_go.then_some(GapCause::Compacted)
            };
            let has_any =
                segment.obsolete.has_any() || with_tombstones && segment.tombstones.has_any();
            let reason = if marks.damaged.binary_search(&base).is_ok() {
                LeftAloneReason::Damaged
            } else if !has_any {
                continue;
            } else if self
                .shared
                .truncator
                .lowest_truncation(truncations)?
                .is_some()
            {
                // The cut may have changed which records are durable, and which are a key's latest.
                LeftAloneReason::Truncated
            } else {
                match self
                    .shared
                    .rewriter
                    .rewrite(&segment.entry, &mut should_remove)
                    .await
                {
                    Ok(Some(removed)) => {
                        compacted.records_removed += removed.records;
                        compacted.bytes_removed += removed.record_bytes;
                        compacted.store_bytes_before += removed.store_bytes_before;
                        compacted.store_bytes_after += removed.store_bytes;
                        compacted.segments.push(CompactedSegment {
                            base,
                            records_removed: removed.records,
                            store_bytes_before: removed.store_bytes_before,
                            store_bytes_after: removed.store_bytes,
                        });
                        continue;
                    }
                    Ok(None) => LeftAloneReason::Truncated,
                    Err(e) if e.is_corrupt() => LeftAloneReason::Damaged,
                    Err(e) if matches!(*e, Error::Closed | Error::Poisoned { .. }) => {
                        return Err(e);
                    }
                    Err(e) if e.is_would_block() || e.is_out_of_memory() => return Err(e),
                    Err(e) => {
                        self.shared.status.check_poisoned()?;
                        let reason = e.to_string();
                        memory::require(reason.len())?;
                        LeftAloneReason::Failed(reason)
                    }
                }
            };
            compacted.left_alone.push(LeftAlone { base, reason });
        }
        // Report damage in the active segment too, although it is never rewritten.
        for base in marks.damaged {
            if bases.binary_search(&base).is_err() {
                let reason = LeftAloneReason::Damaged;
                compacted.left_alone.push(LeftAlone { base, reason });
            }
        }
        Ok(compacted)
    }
}

/// A partition of the keys: those whose hash has `value` in its lowest `bits` bits.
#[derive(Clone, Copy, Debug, Default)]
struct Part {
    bits: u32,
    value: u64,
}

impl Part {
    fn has(self, hash: u64) -> bool {
        hash & ((1 << self.bits) - 1) == self.value
    }

    /// Splits the partition in two, keeps one half and returns the other.
    fn halve(&mut self) -> Self {
        let other = Self {
            bits: self.bits + 1,
            value: self.value | 1 << self.bits,
        };
        self.bits += 1;
        other
    }
}

/// The latest record of each key in a partition.
struct Keys<'a> {
    part: Part,
    hasher: &'a RandomState,
    latest: HashMap<Box<[u8]>, Latest>,
    bytes: u64,
    bytes_max: u64,
}

#[derive(Clone, Copy)]
struct Latest {
    offset: Offset,
    is_tombstone: bool,
    /// Whether the key has an older record.
    has_older: bool,
    appended_ms: Option<u64>,
}

/// The memory overhead per key, in bytes. It covers the hash table's empty slots (up to half), the copy made while the
/// table grows, and the allocator's bookkeeping.
const KEY_BYTES_BESIDE: u64 = 128;

impl<'a> Keys<'a> {
    fn new(part: Part, bytes_max: u64, hasher: &'a RandomState) -> Self {
        Self {
            part,
            hasher,
            latest: HashMap::new(),
            bytes: 0,
            bytes_max,
        }
    }

    /// Adds a record, and returns the offset of the record that it makes obsolete. If the keys take too much memory,
    /// half of them are dropped and left in `parts` for another pass over the log.
    fn take(&mut self, record: &Record<&[u8]>, parts: &mut Vec<Part>) -> Option<Offset> {
        let key = record.key()?;
        if !self.part.has(self.hasher.hash_one(key)) {
            return None;
        }
        let mut latest = Latest {
            offset: record.offset(),
            is_tombstone: record.value().is_empty(),
            has_older: false,
            appended_ms: record.appended_ms(),
        };
        if let Some(before) = self.latest.get_mut(key) {
            latest.has_older = true;
            return Some(std::mem::replace(before, latest).offset);
        }
        self.bytes += key.len() as u64 + KEY_BYTES_BESIDE;
        self.latest.insert(key.into(), latest);
        while self.bytes > self.bytes_max && self.latest.len() > 1 && self.part.bits < 63 {
            parts.push(self.part.halve());
            let (part, hasher) = (self.part, self.hasher);
            self.latest
                .retain(|key, _| part.has(hasher.hash_one(&**key)));
            let keys = self.latest.keys();
            self.bytes = keys.map(|key| key.len() as u64 + KEY_BYTES_BESIDE).sum();
        }
        None
    }
}

impl Latest {
    fn is_tombstone_to_go(&self, kept: Duration, now_ms: Option<u64>) -> bool {
        if !self.is_tombstone {
            return false;
        }
        if kept.is_zero() {
            return true;
        }
        let age = self.appended_ms.zip(now_ms);
        let age =
            age.map(|(then_ms, now_ms)| Duration::from_millis(now_ms.saturating_sub(then_ms)));
        !self.has_older && age.is_some_and(|age| age >= kept)
    }
}

/// The records to remove, by segment.
struct Marks<B: Backend> {
    /// The segments that may be rewritten, lowest first.
    segments: Vec<Marked<B>>,
    /// The bases of the damaged segments, lowest first.
    damaged: Vec<Offset>,
}

struct Marked<B: Backend> {
    entry: Arc<SegmentEntry<B>>,
    obsolete: Bits,
    tombstones: Bits,
}

impl<B: Backend> Marks<B> {
    fn of<'a>(entries: impl Iterator<Item = &'a Arc<SegmentEntry<B>>>) -> Self
    where
        B: 'a,
    {
        let marked = |entry: &Arc<SegmentEntry<B>>| Marked {
            entry: Arc::clone(entry),
            obsolete: Bits::default(),
            tombstones: Bits::default(),
        };
        Self {
            segments: entries.map(marked).collect(),
            damaged: Vec::new(),
        }
    }

    fn obsolete(&mut self, offset: Offset) -> Result<(), OutOfMemory> {
        if let Some(segment) = self.segment_of(offset) {
            segment.obsolete.reserve()?;
            segment.obsolete.set(offset.since(segment.entry.base));
        }
        Ok(())
    }

    fn tombstone(&mut self, offset: Offset) -> Result<(), OutOfMemory> {
        if let Some(segment) = self.segment_of(offset) {
            segment.tombstones.reserve()?;
            segment.tombstones.set(offset.since(segment.entry.base));
        }
        Ok(())
    }

    fn segment_of(&mut self, offset: Offset) -> Option<&mut Marked<B>> {
        let after = self
            .segments
            .partition_point(|segment| segment.entry.base <= offset);
        let segment = self.segments.get_mut(after.checked_sub(1)?)?;
        let is_in = segment.entry.next.is_some_and(|next| offset < next);
        is_in.then_some(segment)
    }
}

/// A sparse bit set: about one bit per number in dense ranges, and about 100 bytes per isolated number. A plain bit set
/// could need far too much memory, because a single gap frame can span a huge range of offsets.
#[derive(Debug, Default)]
struct Bits(HashMap<u64, Box<[u64; PAGE_WORDS]>>);

const PAGE_WORDS: usize = 8;

impl Bits {
    /// Makes sure that there is memory for setting one more bit.
    fn reserve(&mut self) -> Result<(), OutOfMemory> {
        memory::reserve_in_map(&mut self.0, 1)?;
        memory::require(size_of::<[u64; PAGE_WORDS]>())
    }

    fn set(&mut self, n: u64) {
        let (page, word, bit) = place(n);
        self.0.entry(page).or_default()[word] |= bit;
    }

    fn has(&self, n: u64) -> bool {
        let (page, word, bit) = place(n);
        self.0
            .get(&page)
            .is_some_and(|words| words[word] & bit != 0)
    }

    fn has_any(&self) -> bool {
        !self.0.is_empty()
    }
}

fn place(n: u64) -> (u64, usize, u64) {
    let page = n / (64 * PAGE_WORDS as u64);
    let word = (n / 64 % PAGE_WORDS as u64) as usize;
    (page, word, 1 << (n % 64))
}
