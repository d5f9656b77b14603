//! Examines the files of a segment without changing them.

use super::{
    Place,
    recovery::{End, Scanned, is_prepared_from, scan},
};
use crate::{
    Offset, Options,
    error::BoxedError,
    format::{ENTRY_BYTES, Framed, LENGTH_BYTES, frame_bytes, parse_framed},
    index::Index,
    memory,
    report::{IndexState, SegmentReport},
    storage::BackendFile,
    store::StoreFile,
};

/// The end of a segment according to its index.
pub(super) struct Ending {
    pub(super) next: Offset,
    /// The last frame, or `None` if the segment is empty.
    pub(super) last: Option<Framed>,
    /// Position where the last frame ends.
    pub(super) position: u64,
}

/// Returns the end of a segment according to its index. Returns `None` unless the last entry leads to a valid frame with
/// the right offset.
pub(super) fn ending<F: BackendFile>(
    store: &StoreFile<F>,
    index: &Index<F>,
    base: Offset,
) -> Result<Option<Ending>, BoxedError> {
    let next = base.plus(index.entries());
    let Some((_, begins)) = index.read(-1)? else {
        return Ok(Some(Ending {
            next,
            last: None,
            position: 0,
        }));
    };
    let framed = frame_before(store, begins, store.len())?;
    let framed = framed.filter(|(framed, _)| framed.next() == next);
    Ok(framed.map(|(framed, position)| Ending {
        next,
        last: Some(framed),
        position,
    }))
}

/// Returns the end of a segment if the index and the store end with the same frame, as after a clean close.
pub(super) fn closed_cleanly<F: BackendFile>(
    store: &StoreFile<F>,
    index: &Index<F>,
    base: Offset,
) -> Result<Option<Ending>, BoxedError> {
    if index.file_bytes()? != Some(index.entries() * ENTRY_BYTES) {
        return Ok(None);
    }
    let ending = ending(store, index, base)?;
    Ok(ending.filter(|ending| ending.position == store.len()))
}

/// Like [`closed_cleanly`], but for the last segment: allows preallocated zeros after the last frame and index entry,
/// and excludes them from the store's length. So a log that was killed between two appends opens without a scan.
///
/// If zeros follow, the last frame must have a checksum. Otherwise that frame could itself be preallocated zeros.
pub(super) fn at_rest<F: BackendFile>(
    store: &StoreFile<F>,
    index: &Index<F>,
    base: Offset,
) -> Result<Option<Ending>, BoxedError> {
    let Some(ending) = ending(store, index, base)? else {
        return Ok(None);
    };
    if ending.position < store.len() {
        let is_checked = ending.last.as_ref().is_some_and(Framed::is_checked);
        if !is_checked || !is_prepared_from(store, ending.position)? {
            return Ok(None);
        }
    }
    if !index.is_at_rest()? {
        return Ok(None);
    }
    store.end_at(ending.position);
    Ok(Some(ending))
}

/// How many adjacent gaps are skipped to find the record before them.
const GAPS_PASSED_MAX: u32 = 16;

/// Returns whether appends can follow `last`, the last frame of a segment that was closed. They cannot if the segment
/// ends in an incomplete batch, or if it has only a gap that begins before its base. Also returns `false` if it finds
/// no record within [`GAPS_PASSED_MAX`] frames of the end.
pub(super) fn takes_appends<F: BackendFile>(
    store: &StoreFile<F>,
    index: &Index<F>,
    base: Offset,
    last: Framed,
) -> Result<bool, BoxedError> {
    let next = last.next();
    let mut framed = last;
    for _ in 0..=GAPS_PASSED_MAX {
        let gap = match framed {
            // The batch is complete if it ends before `next`, even if gaps have replaced its last records.
            Framed::Record(record) => return Ok(record.batch_last() < next),
            Framed::Gap(gap) if gap.first <= base => return Ok(gap.first == base),
            Framed::Gap(gap) => gap,
        };
        let n = gap.first.since(base);
        let (Some((_, before)), Some((_, begins))) = (index.entry(n - 1)?, index.entry(n)?) else {
            return Ok(false);
        };
        match frame_before(store, before, begins)? {
            Some((found, end)) if end == begins && found.next() == gap.first => framed = found,
            _ => return Ok(false),
        }
    }
    Ok(false)
}

/// Returns the valid frame that starts at position `begins`, and the position where it ends. Returns `None` if there is
/// no such frame, or if it ends after `end`.
pub(super) fn frame_before<F: BackendFile>(
    store: &StoreFile<F>,
    begins: u64,
    end: u64,
) -> Result<Option<(Framed, u64)>, BoxedError> {
    let room = end.min(store.len()).saturating_sub(begins);
    let mut length = [0; LENGTH_BYTES];
    let read = store.read_at(&mut length, begins)?;
    let Some(bytes) = frame_bytes(&length[..read], room) else {
        return Ok(None);
    };
    let framed = parse_framed(&store.read_exact(begins, bytes)?).ok();
    Ok(framed.map(|framed| (framed, begins + bytes as u64)))
}

/// Returns the start of a scan that skips all records before the index's last one. Returns `None` unless the last two
/// entries lead to adjacent frames with their offsets: a single wrong entry could lead to a frame inside a value.
pub(super) fn last_confirmed<F: BackendFile>(
    store: &StoreFile<F>,
    index: &Index<F>,
    base: Offset,
) -> Result<Option<Scanned>, BoxedError> {
    // A partial entry marks a failed sync, after which all entries must be written again.
    if index.file_bytes()?.unwrap_or_default() % ENTRY_BYTES != 0 {
        return Ok(None);
    }
    // A gap frame does not show whether a batch goes on after it.
    let last = ending(store, index, base)?.and_then(|ending| ending.last);
    let (Some(Framed::Record(last)), Some((_, before)), Some((_, begins))) =
        (last, index.read(-2)?, index.read(-1)?)
    else {
        return Ok(None);
    };
    let follows = frame_before(store, before, begins)?
        .is_some_and(|(framed, end)| (framed.next(), end) == (last.offset, begins));
    Ok((last.checked && follows).then(|| Scanned::at(last.offset, begins)))
}

/// Returns the position after the record before `confirmed`, or 0 if the index does not lead to that record.
pub(super) fn confirmed_end<F: BackendFile>(
    store: &StoreFile<F>,
    index: Option<&Index<F>>,
    base: Offset,
    confirmed: Offset,
) -> Result<u64, BoxedError> {
    if let Some((n, index)) = confirmed.since(base).checked_sub(1).zip(index)
        && let Some((_, begins)) = index.entry(n)?
        && let Some((framed, end)) = frame_before(store, begins, store.len())?
        && (framed.first()..framed.next()).contains(&base.plus(n))
    {
        return Ok(end);
    }
    Ok(0)
}

/// Scans the files of a segment from `start` on, and reports what they hold. `ends_at` is where the records should end
/// according to a later segment: at its base, or at the first offset of a gap that it begins with.
pub(super) fn examine<F: BackendFile>(
    store: &StoreFile<F>,
    index: Option<&Index<F>>,
    base: Offset,
    place: Place,
    ends_at: Option<Offset>,
    start: Scanned,
    options: &Options,
) -> Result<(Scanned, SegmentReport), BoxedError> {
    let end = match place {
        Place::Last => End::MayBeTorn {
            confirmed: confirmed_by_index(store, index, base)?,
        },
        Place::Sealed { next } => End::Sealed {
            next,
            gap_from: ends_at.unwrap_or(next),
        },
    };
    let entries_max = options.index_entries_max();
    let mut scanned = scan(store, index, base, end, entries_max, start)?;
    // Batches never span segments. So an incomplete batch that ends just where the next segment begins is not torn: a
    // truncation has kept it, even if the index no longer confirms that.
    if let Some(confirmed) = ends_at
        && (scanned.torn_tail.as_ref()).is_some_and(|it| !it.zeros && !it.sealed)
    {
        let end = End::MayBeTorn { confirmed };
        let kept = scan(
            store,
            index,
            base,
            end,
            entries_max,
            Scanned::at_start(base),
        )?;
        if kept.next == confirmed
            && kept.damage.len() == scanned.damage.len()
            && kept.torn_tail.as_ref().is_none_or(|it| it.zeros)
        {
            scanned = kept;
        }
    }
    let is_torn = (scanned.torn_tail.as_ref()).is_some_and(|it| !it.zeros && !it.sealed);
    if ends_at.is_some_and(|end| scanned.next == end && !is_torn) {
        scanned.unknown_from = None;
    } else if matches!(place, Place::Last)
        && (is_torn || ends_at.is_some())
        && index.is_some_and(Index::was_unreadable)
    {
        // The index may confirm more records than the store has kept.
        scanned.unknown_from.get_or_insert(scanned.next);
    }
    // Do not take the segment for one that ends early, because the later ones would be dropped.
    if let (Some(confirmed), unknown_from @ Some(_)) = (ends_at, scanned.unknown_from) {
        let (end, start) = (End::MayBeTorn { confirmed }, Scanned::at_start(base));
        scanned = scan(store, index, base, end, entries_max, start)?;
        scanned.unknown_from = unknown_from;
    }
    let skipped = scanned.first.since(base);
    let state = match (store.compressed(), index) {
        (Some(compressed), _) => compressed.index_state(),
        (None, Some(index)) => index_state(index, skipped, &scanned.entries)?,
        (None, None) => IndexState::Missing,
    };
    memory::require(size_of_val(&*scanned.damage) + size_of_val(&*scanned.gaps.lost_stretches))?;
    let report = SegmentReport {
        base,
        next: scanned.next,
        store_bytes: store.len(),
        records: skipped + scanned.records,
        unchecked_records: scanned.unchecked_records,
        index: state,
        torn_tail: scanned.torn_tail.clone(),
        damage: scanned.damage.clone(),
        gaps: scanned.gaps.clone(),
    };
    Ok((scanned, report))
}

/// Compares the index with `entries`, which begin at entry `n`.
fn index_state<F: BackendFile>(
    index: &Index<F>,
    n: u64,
    entries: &[u8],
) -> Result<IndexState, BoxedError> {
    let agreeing = (n + index.agreeing(n, entries)?) * ENTRY_BYTES;
    let whole = agreeing == n * ENTRY_BYTES + entries.len() as u64;
    Ok(if whole && index.file_bytes()? == Some(agreeing) {
        IndexState::Sound
    } else if index.is_zero_from(agreeing)? {
        IndexState::Unfinished
    } else {
        IndexState::Disagrees
    })
}

/// Returns the offset before which all records were once on stable storage. The index shows this, because an entry is
/// written only after its record was synced.
pub(super) fn confirmed_by_index<F: BackendFile>(
    store: &StoreFile<F>,
    index: Option<&Index<F>>,
    base: Offset,
) -> Result<Offset, BoxedError> {
    let Some(index) = index else { return Ok(base) };
    if let Some(closed) = closed_cleanly(store, index, base)? {
        return Ok(closed.next);
    }
    let entries = entries_without_flipped_zeros(store, index, base)?;
    // Count only the entries that point into the store. A scan checks the entries that point past its end.
    let (mut inside, mut past) = (0, entries);
    while inside < past {
        let middle = inside + (past - inside) / 2;
        let entry = index.read(i64::try_from(middle).unwrap_or(i64::MAX))?;
        if entry.is_some_and(|(_, position)| position < store.len()) {
            inside = middle + 1;
        } else {
            past = middle;
        }
    }
    // A wrong entry misleads the binary search. If the last entry is right, it confirms all records, as in `at_rest`.
    if inside < entries && ending(store, index, base)?.is_some() {
        inside = entries;
    }
    if index.is_lone(entries)? {
        inside = 0;
    }
    Ok(base.plus(inside))
}

/// Returns the number of index entries, without prepared space that looks like entries. One flipped bit can give an entry
/// of zeros its own number. Its position is then 0, where only the offsets of the first frame can be.
fn entries_without_flipped_zeros<F: BackendFile>(
    store: &StoreFile<F>,
    index: &Index<F>,
    base: Offset,
) -> Result<u64, BoxedError> {
    let mut entries = index.entries();
    let points_to_start = |n| index.entry(n).map(|it| it.is_some_and(|(_, at)| at == 0));
    if entries > 1
        && points_to_start(entries - 1)?
        && let Some((first, end)) = frame_before(store, 0, store.len())?
        // A zeroed store begins with what reads as an empty record at offset 0.
        && end > LENGTH_BYTES as u64
        && (first.first()..first.next()).contains(&base)
    {
        while entries > first.next().since(base).max(1) && points_to_start(entries - 1)? {
            entries -= 1;
        }
        // If the store goes on, the next entry may be a real one that has lost its position.
        let end = confirmed_end(store, Some(index), base, base.plus(entries))?;
        entries += u64::from(!is_prepared_from(store, end)?);
    }
    Ok(entries.min(index.entries()))
}
