//! Finds out what a store holds: records, damage and a torn tail. Changes nothing.
//!
//! The rules are described in `FORMAT.md` ("Recovery").

mod batches;
mod gaps;
mod missing;
mod search;
mod unwritten;
mod window;

use self::{
    batches::{Batches, Mark},
    search::{After, search_budget_bytes},
    window::Window,
};
pub(crate) use self::{
    gaps::{leading_gap, leads},
    unwritten::SECTOR_BYTES,
    window::{is_prepared_from, zeros_from},
};
use crate::{
    Error, Gap, Offset, Result,
    error::{BoxedError, Damaged},
    format::{
        CHECKSUM_BYTES, Check, Framed, LENGTH_BYTES, frame_bytes, has_checksum, parse_frame,
        parse_framed,
    },
    index::{Index, push_entry},
    memory,
    report::{Damage, Gaps, TornTail},
    storage::BackendFile,
    store::StoreFile,
};

/// The result of a scan.
#[derive(Debug)]
pub(crate) struct Scanned {
    /// The offset at which the scan began.
    pub(crate) first: Offset,
    /// Index entries of all scanned records, including lost ones, encoded as in an index file.
    pub(crate) entries: Vec<u8>,
    /// Position where the store ends after its torn tail is cut off.
    pub(crate) end: u64,
    /// The offset after the last record.
    pub(crate) next: Offset,
    pub(crate) records: u64,
    pub(crate) unchecked_records: u64,
    pub(crate) torn_tail: Option<TornTail>,
    pub(crate) damage: Vec<Damage>,
    pub(crate) gaps: Gaps,
    /// The gaps found so far, each with the end position of its frame. Used to subtract a gap from `gaps` if it turns
    /// out to be in the torn tail.
    gaps_met: Vec<(u64, Gap)>,
    /// The end position of the store's first frame if it is a gap that starts before the segment's base, otherwise 0.
    led_to: u64,
    /// Whether the last record belongs to a batch that is not complete.
    pub(crate) ends_in_batch: bool,
    /// Whether the torn tail has records that a reader may have seen. Readers never see a batch whose write was torn.
    pub(crate) drops_visible_records: bool,
    /// If bytes that could not be read decide where the records end, the first offset that is in doubt.
    pub(crate) unknown_from: Option<Offset>,
    /// Position where the store's trailing zeros begin, if that is known before the scan.
    pub(crate) zeros_from: Option<u64>,
}

impl Scanned {
    /// Returns the initial state for a scan of a whole segment.
    pub(crate) fn at_start(base: Offset) -> Self {
        Self::at(base, 0)
    }

    /// Returns the initial state for a scan that starts with record `next`, at `position`.
    pub(crate) fn at(next: Offset, position: u64) -> Self {
        Self {
            first: next,
            entries: Vec::new(),
            end: position,
            next,
            records: 0,
            unchecked_records: 0,
            torn_tail: None,
            damage: Vec::new(),
            gaps: Gaps::default(),
            gaps_met: Vec::new(),
            led_to: 0,
            ends_in_batch: false,
            drops_visible_records: false,
            unknown_from: None,
            zeros_from: None,
        }
    }

    /// Returns whether more records may be appended to the segment. The answer is `false` in four cases:
    ///
    /// * The segment ends in damage, which must stay. After a crash, a torn append could not be distinguished from this
    ///   damage.
    /// * A truncation left an incomplete batch at the segment's end. If a later append were torn, recovery would drop
    ///   that batch too.
    /// * The segment has only a gap that begins before its base. Its index must stay as it is, because it confirms the
    ///   gap.
    /// * Some records could not be read. If the disk delivers them later, the index must be rebuilt, which is always
    ///   possible only in a sealed segment.
    pub(crate) fn takes_appends(&self) -> bool {
        let is_of_gap = self.led_to > 0 && self.led_to == self.end;
        !self.ends_in_damage() && !self.ends_in_batch && !is_of_gap && !self.has_unreadable()
    }

    /// Returns whether some records count as damaged only because the disk has not delivered them.
    pub(crate) fn has_unreadable(&self) -> bool {
        (self.damage.iter()).any(|it| it.reason == Damaged::Unreadable)
    }

    fn ends_in_damage(&self) -> bool {
        self.damage
            .last()
            .is_some_and(|last| last.position + last.bytes >= self.end)
    }
}

/// How a store is expected to end, which depends on whether its segment is sealed.
#[derive(Clone, Copy, Debug)]
pub(crate) enum End {
    /// The last segment may end in a torn tail. The index confirms all records before `confirmed`, so they are not part
    /// of the torn tail.
    MayBeTorn { confirmed: Offset },
    /// A sealed segment ends at the base of the next segment, `next`. If the next segment begins with a gap, the
    /// records end at the first offset of this gap, `gap_from`. Otherwise `gap_from` equals `next`.
    Sealed { next: Offset, gap_from: Offset },
}

/// Scans a store, continuing from the state `scanned`.
///
/// `index` supplies only what the store cannot: where the next record may start after bad bytes, and which records are
/// missing from the end of the last store.
///
/// A gap frame counts as bad bytes if it would give the segment more offsets than the maximum of `entries_max`,
/// [`GAP_ENTRIES_MAX`] and the index's entry count.
pub(crate) fn scan<F: BackendFile>(
    store: &StoreFile<F>,
    index: Option<&Index<F>>,
    base: Offset,
    end: End,
    entries_max: u64,
    scanned: Scanned,
) -> Result<Scanned, BoxedError> {
    scan_to(store, index, base, end, entries_max, scanned, false)
}

/// Continues the scan `scanned` over the bytes that another process appended to the store. Stops at prepared space.
pub(crate) fn scan_appended<F: BackendFile>(
    store: &StoreFile<F>,
    base: Offset,
    scanned: Scanned,
) -> Result<Scanned, BoxedError> {
    let end = End::MayBeTorn {
        confirmed: scanned.next,
    };
    scan_to(store, None, base, end, GAP_ENTRIES_MAX, scanned, true)
}

/// Does the same as [`scan`]. With `to_zeros`, it stops at the first frame whose length is all zeros.
fn scan_to<F: BackendFile>(
    store: &StoreFile<F>,
    index: Option<&Index<F>>,
    base: Offset,
    end: End,
    entries_max: u64,
    mut scanned: Scanned,
    to_zeros: bool,
) -> Result<Scanned, BoxedError> {
    let length = store.len();
    let budget_bytes = search_budget_bytes(length);
    let mut scan = Scan {
        window: Window::new(store),
        index,
        base,
        limit: match end {
            End::Sealed { next, .. } => next,
            End::MayBeTorn { .. } => Offset(u64::MAX),
        },
        entries_max: entries_max
            .max(GAP_ENTRIES_MAX)
            .max(index.map_or(0, Index::entries))
            .min(1 << 32),
        budget_bytes,
        zeros_from: scanned.zeros_from,
    };
    if matches!(end, End::MayBeTorn { .. }) && !to_zeros {
        // Find the trailing zeros before reading the records. In the opposite order, records that another process
        // appends in between would seem to follow bad bytes.
        scan.zeros_from()?;
    }
    let mut batches = Batches::new(end);
    while scanned.end < length {
        scan.checked_records(&mut scanned, &mut batches)?;
        if scanned.end == length {
            break;
        }
        match scan.frame_at(scanned.end, scanned.next)? {
            Ok((Framed::Gap(gap), bytes)) => {
                batches.gap(gap.next(), &scanned);
                scan.take_gap(&mut scanned, gap, bytes)?;
            }
            Ok(_) if matches!(end, End::Sealed { next, .. } if scanned.next >= next) => {
                scan.overlap(&mut scanned)?;
                batches.damage_to_end();
            }
            Ok((Framed::Record(layout), bytes)) => {
                batches.record(&layout, &scanned);
                scan.push(&mut scanned, 1)?;
                scanned.records += 1;
                scanned.unchecked_records += u64::from(!layout.checked);
                scanned.end += bytes;
            }
            Err(_) if to_zeros && scan.has_no_length_at(scanned.end)? => {
                batches.torn_tail(Mark::of(&scanned));
                break;
            }
            Err(reason) => {
                let before = Mark::of(&scanned);
                match scan.bad_bytes(&mut scanned, reason, end)? {
                    Bad::TornTail => {
                        batches.torn_tail(before);
                        break;
                    }
                    Bad::Unwritten => batches.unwritten(before, scanned.next),
                    Bad::Damage => batches.damage(before, scanned.next),
                    Bad::Bytes => batches.bytes(before),
                    Bad::DamageToEnd => batches.damage_to_end(),
                }
            }
        }
    }
    scanned.ends_in_batch = batches.open.is_some();
    let torn = (batches.incomplete_from()).filter(|mark| mark.drops_records(&scanned));
    if let Some(first) = torn.and_then(|mark| mark.unreadable_after(&scanned))
        && !batches.has_unwritten()
    {
        // The batch may be whole on the disk.
        scanned.unknown_from = Some(first);
    } else if let Some(mark) = torn {
        mark.cut(&mut scanned, base, length);
        // Stop using the index. It did not confirm the valid records that were just cut off, so any entries past the
        // end of the store must come from a different store.
        scan.index = None;
    }
    scan.missing_records(&mut scanned, end)?;
    Ok(scanned)
}

/// The kinds of bad bytes.
enum Bad {
    TornTail,
    /// Space that was never written, followed by records.
    Unwritten,
    /// Damage, followed by records.
    Damage,
    /// Damage that loses no record, because the expected record follows.
    Bytes,
    DamageToEnd,
}

struct Scan<'a, F> {
    window: Window<'a, F>,
    index: Option<&'a Index<F>>,
    base: Offset,
    /// Base offset of the next segment. All records in this segment have lower offsets.
    limit: Offset,
    /// The maximum number of offsets that the segment may have after a gap is added.
    entries_max: u64,
    /// How many more bytes the search for records among bad bytes may read. Without this limit, crafted bytes could
    /// make the search endless, because every position could look like the start of a long record.
    budget_bytes: u64,
    /// Position where the store's trailing zeros begin, or `None` if it is not known yet.
    zeros_from: Option<u64>,
}

impl<F: BackendFile> Scan<'_, F> {
    /// Fast path: takes valid, consecutive records with a checksum from the window, and stops at anything else. Nearly
    /// all records are read here.
    fn checked_records(
        &mut self,
        scanned: &mut Scanned,
        batches: &mut Batches,
    ) -> Result<(), BoxedError> {
        let mut rest = self.window.get_some(scanned.end)?;
        while let Some(bytes) = frame_bytes(rest, rest.len() as u64)
            && let Ok(layout) = parse_frame(&rest[..bytes], Check::Checksum)
            && layout.checked
            && layout.offset == scanned.next
            && layout.offset < self.limit
            && let Ok(relative) = u32::try_from(layout.offset.since(self.base))
        {
            batches.record(&layout, scanned);
            push_entry(&mut scanned.entries, relative, scanned.end)?;
            scanned.next = scanned.next.next();
            scanned.records += 1;
            scanned.end += bytes as u64;
            rest = &rest[bytes..];
        }
        Ok(())
    }

    /// Returns the frame at `position`, if it is whole and valid and begins with the offset `expected`. Otherwise
    /// returns what is wrong with it.
    fn frame_at(
        &mut self,
        position: u64,
        expected: Offset,
    ) -> Result<Result<(Framed, u64), Damaged>, BoxedError> {
        let found = self.any_frame_at(position)?;
        let (layout, bytes) = match found {
            Ok((Framed::Record(layout), bytes)) => (layout, bytes),
            Ok((Framed::Gap(gap), _)) if !self.is_in_place(&gap, position, expected) => {
                return Ok(Err(Damaged::Misplaced));
            }
            found => return Ok(found),
        };
        if layout.offset != expected {
            let zeros = bytes == LENGTH_BYTES as u64;
            let reason = if zeros {
                Damaged::Malformed
            } else {
                Damaged::Misplaced
            };
            return Ok(Err(reason));
        }
        if bytes == LENGTH_BYTES as u64 {
            // Eight zeros are either the empty record that the Go book's program writes at offset 0, or space that was
            // never written. They are a record if the store ends after them or the next record follows.
            let after = position + bytes;
            let alone = after == self.window.length();
            let confirmed = alone
                || self
                    .any_frame_at(after)?
                    .is_ok_and(|(next, _)| next.first() == expected.next());
            if !confirmed {
                return Ok(Err(Damaged::Malformed));
            }
        }
        if !layout.checked && self.is_cut_short(position, bytes)? {
            return Ok(Err(Damaged::Length));
        }
        Ok(Ok((Framed::Record(layout), bytes)))
    }

    /// Returns the frame at `position`, whatever its offset is.
    fn any_frame_at(
        &mut self,
        position: u64,
    ) -> Result<Result<(Framed, u64), Damaged>, BoxedError> {
        let room = self.window.length() - position;
        let Some(bytes) = frame_bytes(self.window.get(position, LENGTH_BYTES)?, room) else {
            return Ok(Err(Damaged::Length));
        };
        let frame = self.window.get(position, bytes)?;
        Ok(parse_framed(frame).and_then(|it| self.if_readable(it, position, bytes as u64)))
    }

    /// Returns a frame and its size, unless it has no checksum and overlaps a bad sector.
    fn if_readable(
        &self,
        framed: Framed,
        position: u64,
        bytes: u64,
    ) -> Result<(Framed, u64), Damaged> {
        let store = self.window.store();
        if !framed.is_checked() && store.has_unreadable(position..position + bytes) {
            return Err(Damaged::Unreadable);
        }
        Ok((framed, bytes))
    }

    /// Returns whether there are zeros where a frame's length should be.
    fn has_no_length_at(&mut self, position: u64) -> Result<bool, BoxedError> {
        Ok(self.window.get(position, LENGTH_BYTES)? == [0; LENGTH_BYTES])
    }

    /// Returns whether this frame, which seems to have no checksum, is really the beginning of a longer frame that ends
    /// in a checksum. A flipped bit in the length can cause this.
    fn is_cut_short(&mut self, position: u64, bytes: u64) -> Result<bool, BoxedError> {
        // If the frame is really longer, its other fields follow. Otherwise the length of the next frame follows, and
        // its first byte is zero.
        match self.window.peek(position + bytes)? {
            None | Some(0) => return Ok(false),
            Some(_) => {}
        }
        let record_bytes = bytes - LENGTH_BYTES as u64;
        for bit in 0..30 {
            let whole = (record_bytes ^ (1 << bit)) + LENGTH_BYTES as u64;
            if whole > bytes
                && self.ends_in_checksum(position, whole)?
                && (self.with_length(position, whole)?).is_some_and(|it| has_checksum(&it))
            {
                return Ok(true);
            }
        }
        // If the read budget is used up, assume that the frame is longer.
        Ok(self.budget_bytes == 0)
    }

    /// Decides whether the bad bytes at the end of the scanned part are a torn tail or damage, and adds them to
    /// `scanned`.
    fn bad_bytes(
        &mut self,
        scanned: &mut Scanned,
        reason: Damaged,
        end: End,
    ) -> Result<Bad, BoxedError> {
        let position = scanned.end;
        let first = scanned.next;
        let length = self.window.length();
        let promised = match end {
            End::MayBeTorn { confirmed } => confirmed,
            End::Sealed { gap_from, .. } => gap_from,
        };
        let found = self.next_record(position, first, first < promised)?;
        let store = self.window.store();
        let is_readable = |end| !store.has_unreadable(position..end);
        // The bytes are a torn tail if they cannot contain acknowledged records and no valid record follows. In the
        // last segment, an unreadable sector rules that out if it might hide valid records. In a sealed segment,
        // misplaced records do not rule it out, because their offsets belong to the next segment.
        if first >= promised
            && (matches!(end, End::Sealed { .. })
                || is_readable(length)
                || self.frames_end_before_bad_sector(position)?)
            && (matches!(found, After::Nothing { .. })
                || matches!((&found, end), (After::Misplaced { .. }, End::Sealed { .. })))
        {
            scanned.torn_tail = Some(TornTail {
                segment: self.base,
                position,
                bytes: length - position,
                records: 0,
                zeros: matches!(found, After::Nothing { zeros: true })
                    || !is_readable(length) && is_prepared_from(store, position)?,
                sealed: matches!(end, End::Sealed { .. }),
            });
            return Ok(Bad::TornTail);
        }
        let (mut bad, after, lost) = match found {
            After::Record {
                position: after,
                offset,
            } => {
                let unwritten = matches!(end, End::MayBeTorn { .. })
                    && first >= promised
                    && is_readable(after)
                    && self.shows_unwritten_space(position, first, after)?;
                let bad = if unwritten {
                    Bad::Unwritten
                } else {
                    Bad::Damage
                };
                (bad, after, offset.since(first))
            }
            // The damage goes up to the end of the store. The number of lost records comes from the next segment, the
            // index, or the records with wrong offsets that were found.
            After::Misplaced { records } => {
                let lost = match end {
                    End::MayBeTorn { .. } => promised.since(first).max(records),
                    End::Sealed { .. } => promised.since(first),
                };
                (Bad::DamageToEnd, self.damage_end(position, end)?, lost)
            }
            After::Nothing { .. } => {
                let lost = promised.since(first);
                (Bad::DamageToEnd, self.damage_end(position, end)?, lost)
            }
        };
        let bytes_only = lost == 0 && !matches!(bad, Bad::DamageToEnd);
        if bytes_only && matches!(bad, Bad::Damage) {
            bad = Bad::Bytes;
        }
        let next = if bytes_only {
            first
        } else {
            first.plus(lost.max(1))
        };
        let reason = (self.window.store()).cause_of_damage(position..after, reason);
        if matches!((&bad, end), (Bad::DamageToEnd, End::MayBeTorn { .. }))
            && (self.window.store()).cause_of_damage(position..length, reason)
                == Damaged::Unreadable
        {
            scanned.unknown_from = Some(first);
        }
        memory::reserve(&mut scanned.damage, 1)?;
        scanned.damage.push(Damage {
            segment: self.base,
            first,
            last: first.max(Offset(next.0.saturating_sub(1))),
            position,
            bytes: after - position,
            reason,
            bytes_only,
        });
        // If valid records follow, give each lost record an index entry. If the damage reaches the end of the store,
        // cap the entries, because `lost` could be large enough to exhaust memory. Lost records without an entry are
        // still reported as missing.
        let confirmed = self.confirmed_entries(end).since(first);
        let entries = match bad {
            Bad::DamageToEnd => confirmed.max(LOST_ENTRIES_MAX),
            _ => lost,
        };
        self.push(scanned, entries.min(next.since(first)))?;
        scanned.next = next;
        scanned.end = after;
        Ok(bad)
    }

    /// Returns whether unwritten space begins before any bad sector: at `position`, or after at most two frames that a
    /// killed append left unfinished there. Records are synced in order, so such a sector hides no synced one.
    fn frames_end_before_bad_sector(&mut self, position: u64) -> Result<bool, BoxedError> {
        let mut end = position;
        for _ in 0..=2 {
            if end >= self.window.length() {
                break;
            } else if self.has_no_length_at(end)? {
                return Ok(!self.window.store().has_unreadable(position..end + 1));
            }
            end = self.claimed_end(end)?;
        }
        Ok(false)
    }

    /// Returns where damage ends if no record follows it. Prepared space that was never written is not part of the
    /// damage.
    fn damage_end(&mut self, position: u64, end: End) -> Result<u64, BoxedError> {
        let length = self.window.length();
        let zeros_from = self.zeros_from()?;
        if matches!(end, End::Sealed { .. }) || position >= zeros_from {
            return Ok(length);
        }
        // If the damaged frame claims to end among the zeros at the end of the store, the damage ends there. Otherwise
        // include the first eight zeros, because they may be part of the last record's checksum.
        let claimed = self.claimed_end(position)?;
        let ends = if claimed < zeros_from {
            zeros_from.saturating_add((CHECKSUM_BYTES - 1) as u64)
        } else {
            claimed
        };
        Ok(ends.min(length))
    }

    fn confirmed_entries(&self, end: End) -> Offset {
        match end {
            End::MayBeTorn { confirmed } => confirmed,
            End::Sealed { .. } => self.base,
        }
    }

    /// Reports records at or above the next segment's base as damage. They occur if the files of two logs were mixed.
    /// The next segment's records shadow them, so without a report they would be lost silently.
    fn overlap(&mut self, scanned: &mut Scanned) -> Result<(), BoxedError> {
        let position = scanned.end;
        let records = self.misplaced_records(position)?.max(1);
        let length = self.window.length();
        memory::reserve(&mut scanned.damage, 1)?;
        scanned.damage.push(Damage {
            segment: self.base,
            first: scanned.next,
            last: Offset(scanned.next.plus(records).0 - 1),
            position,
            bytes: length - position,
            reason: Damaged::Misplaced,
            bytes_only: false,
        });
        scanned.end = length;
        Ok(())
    }

    /// Adds `records` index entries, all with the position `scanned.end`, and advances `scanned.next`.
    fn push(&self, scanned: &mut Scanned, records: u64) -> Result<(), BoxedError> {
        for _ in 0..records {
            let Ok(relative) = u32::try_from(scanned.next.since(self.base)) else {
                return Err(Error::invalid(format!(
                    "{} holds more than 4,294,967,296 records, the most that an index can hold",
                    self.window.store().name()
                )));
            };
            push_entry(&mut scanned.entries, relative, scanned.end)?;
            scanned.next = scanned.next.next();
        }
        Ok(())
    }
}

/// At the end of a segment, at most this many lost records get index entries, unless the index confirms more.
const LOST_ENTRIES_MAX: u64 = 4096;

/// A gap may always extend a segment to this many offsets, even if the options and the index allow fewer.
pub(crate) const GAP_ENTRIES_MAX: u64 = 1 << 24;
