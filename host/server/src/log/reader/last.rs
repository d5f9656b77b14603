//! Finds where the last records of a log begin. An offset in a gap has no record, so it does not count.

use std::ops::Range;

use proglog::{Offset, Record, format::Frames};

use super::{Read, Reader, Scope};
use crate::{
    Engine, Result,
    log::{Bounds, intact::walk},
};

/// The most offsets that are examined in one step.
const STEP_MAX: u64 = 1 << 16;
/// The assumed size of a record, used to size reads.
const RECORD_BYTES_GUESS: usize = 1 << 10;

/// Returns the offset where the last `count` records in `offsets` begin, or `offsets.start` if there are fewer. The
/// filter `counts` selects records, and receives `None` for a damaged one. Large gaps take no extra time.
///
/// # Errors
///
/// Those of [`Engine::read_batch`], except for damage.
pub fn first_of_last(
    log: &dyn Engine,
    offsets: Range<Offset>,
    mut count: u64,
    counts: impl Fn(Option<&Record<&[u8]>>) -> bool,
) -> Result<Offset> {
    let (mut end, mut step) = (offsets.end, count.min(STEP_MAX));
    while count > 0 {
        if count >= end.0.saturating_sub(offsets.start.0) {
            return Ok(offsets.start);
        }
        let start = Offset(end.0.saturating_sub(step)).max(offsets.start);
        if let Some(first) = count_down(&counted(log, start..end, &counts)?, &mut count) {
            return Ok(first);
        }
        // Ignore errors: the next step's read reports them.
        let gap = log.locate(start).ok().and_then(|it| it.gap);
        end = gap.map_or(start, |it| it.first.min(start));
        step = (2 * step).min(STEP_MAX);
    }
    Ok(end)
}

/// Returns the offsets of the records that the filter `counts` accepts.
fn counted(
    log: &dyn Engine,
    offsets: Range<Offset>,
    counts: &impl Fn(Option<&Record<&[u8]>>) -> bool,
) -> Result<Vec<Offset>> {
    let records = usize::try_from(offsets.end.since(offsets.start)).unwrap_or(usize::MAX);
    let bytes = records
        .saturating_mul(RECORD_BYTES_GUESS)
        .min(Read::BYTES_MAX);
    let (mut found, mut next) = (Vec::new(), offsets.start);
    log.visit_records(offsets.clone(), bytes, &mut |record| {
        found.extend(counts(Some(record)).then(|| record.offset()));
        next = record.offset().next();
        true
    });
    walk(
        log,
        next..offsets.end,
        bytes,
        || true,
        |offset, record| {
            let record = record.ok().map(Record::as_borrowed);
            found.extend((offset < offsets.end && counts(record.as_ref())).then_some(offset));
        },
    )?;
    Ok(found)
}

/// Returns the `count`-th offset from the end. If `offsets` is too short, subtracts its length from `count` instead.
fn count_down(offsets: &[Offset], count: &mut u64) -> Option<Offset> {
    let back = usize::try_from(*count).ok()?;
    *count = count.saturating_sub(offsets.len() as u64);
    offsets.get(offsets.len().checked_sub(back)?).copied()
}

impl Reader {
    /// Returns the offset where the last `count` records or messages begin. `files` holds the engine and the tail's
    /// first offset. Returns `None` if the search needs records that are neither in `files` nor in the tail.
    pub(super) fn start_of_last(
        &self,
        mut count: u64,
        scope: Scope,
        bounds: &Bounds,
        files: Option<(&dyn Engine, Offset)>,
    ) -> Result<Option<Offset>> {
        let end = bounds.end();
        // Count a damaged record, so that the read reports it. A tombstone counts as a record, but not as a message.
        let counts = |record: Option<&Record<&[u8]>>| {
            scope != Scope::Messages || record.is_none_or(|it| !it.value().is_empty())
        };
        if count == 0 {
            return Ok(Some(end));
        }
        if count >= end.0.saturating_sub(bounds.lowest.0) {
            return Ok(Some(bounds.lowest.min(end)));
        }
        let in_memory = self.view.borrow().tail.start().unwrap_or(end).min(end);
        let stored_end = files.map_or(in_memory, |(_, tail_start)| tail_start.min(end));
        let mut below = end;
        while below > stored_end {
            // Copy one piece at a time: holding the view's lock for long would block the journal's commit.
            let piece = {
                let pieces = &self.view.borrow().tail.pieces;
                let count = pieces.partition_point(|it| it.offsets.start < below);
                pieces[..count].last().cloned()
            };
            // The piece is missing if a concurrent checkpoint has moved it to the files.
            let Some(piece) = piece else { return Ok(None) };
            below = piece.offsets.start;
            let records = Frames::new(piece.frames.into_vec()).flatten();
            let records = records.filter(|it| {
                (stored_end..end).contains(&it.offset()) && counts(Some(&it.as_borrowed()))
            });
            if let Some(first) =
                count_down(&Vec::from_iter(records.map(|it| it.offset())), &mut count)
            {
                return Ok(Some(first));
            }
        }
        match files {
            _ if stored_end <= bounds.lowest => Ok(Some(bounds.lowest)),
            Some((engine, _)) => {
                first_of_last(engine, bounds.lowest..stored_end, count, counts).map(Some)
            }
            None => Ok(None),
        }
    }
}
