//! Finds the records that a producer has already appended, so that an append can be repeated.

use std::iter::Peekable;

use proglog::{Offset, ProducerLast, Record};
use proglog_engine::{Engine, Result};

use crate::cli::{output::progress::Progress, signals::Stopped, skip_damaged::SkipDamaged};

/// Looks up a producer's records in the log. Callers must request sequences in increasing order.
pub(super) struct ProducerHistory<'a> {
    /// The producer id in the form in which records store it.
    id: Vec<u8>,
    records: Peekable<SkipDamaged<'a>>,
    /// The producer's last record.
    pub(super) last: ProducerLast,
    /// Whether no record is removed or damaged where the requested sequences could have been.
    pub(super) is_complete: bool,
}

impl<'a> ProducerHistory<'a> {
    /// Finds the producer's records from `sequence` on. Returns `None` if there are none. Searches the segments from
    /// newest to oldest for the starting record. `sent` is the producer's last record according to a server's metadata.
    pub(super) fn find(
        log: &'a dyn Engine,
        id: &'a [u8],
        sent: Option<ProducerLast>,
        sequence: u64,
        stopped: &Stopped,
    ) -> Result<Option<Self>> {
        let known = sent.into_iter().chain(last_of(log, id, stopped)?);
        let last = known.max_by_key(|it| it.offset);
        let Some(last) = last.filter(|last| last.sequence >= sequence) else {
            return Ok(None);
        };
        let (id, mut start) = (log.stored_producer_id(id)?, last.offset);
        // How many records the search has read, and the lowest of their offsets.
        let (mut records, mut lowest, mut is_found) = (0, last.offset, false);
        search_back(log, last.offset.next(), stopped, |record| {
            (records, lowest) = (records + 1, lowest.min(record.offset()));
            let Some(found) = sequence_of(record, &id) else {
                return false;
            };
            // Within a segment, start at the last record whose sequence is not above the requested one.
            if record.offset() < start || found <= sequence {
                start = record.offset();
            }
            is_found |= found <= sequence;
            is_found
        })?;
        let searched = last
            .offset
            .next()
            .since(if is_found { lowest } else { Offset(0) });
        // `start` may be below the lowest offset, because the log remembers producers whose records were removed.
        let start = start.max(log.lowest_offset()?);
        Ok(Some(Self {
            id,
            records: SkipDamaged::new(log, start..last.offset.next()).peekable(),
            last,
            is_complete: records == searched,
        }))
    }

    /// Returns the record with the given `sequence`, or `None` if it was removed, is damaged or never existed.
    pub(super) fn record(&mut self, sequence: u64) -> Result<Option<Record>> {
        let is_later = |it: &Record| sequence_of(it, &self.id) > Some(sequence);
        while let Some(record) = self.records.next_if(|it| !it.as_ref().is_ok_and(is_later)) {
            let record = record?;
            if sequence_of(&record, &self.id) == Some(sequence) {
                return Ok(Some(record));
            }
        }
        Ok(None)
    }
}

/// Returns the last record of a producer. Uses the log's cache of recent producers. On a cache miss, searches the
/// segments from newest to oldest.
fn last_of(log: &dyn Engine, id: &[u8], stopped: &Stopped) -> Result<Option<ProducerLast>> {
    let remembered = log.producer_last(id)?;
    if remembered.is_some() {
        return Ok(remembered);
    }
    let (id, mut last) = (&log.stored_producer_id(id)?, None);
    search_back(log, log.next_offset()?, stopped, |record| {
        if let Some(sequence) = sequence_of(record, id) {
            last = Some(ProducerLast::new(sequence, record.offset()));
        }
        last.is_some()
    })?;
    if last.is_some() {
        // Sync, because the caller reports the producer's records as acknowledged. On a cache hit, `producer_last`
        // already guarantees durability.
        log.sync()?;
    }
    Ok(last)
}

/// Calls `visit` for each record before `end`, going through the segments from newest to oldest. Once `visit` returns
/// true, finishes that segment and stops.
fn search_back(
    log: &dyn Engine,
    mut end: Offset,
    stopped: &Stopped,
    mut visit: impl FnMut(&Record) -> bool,
) -> Result<()> {
    let segments = log.segments()?;
    let bytes = || segments.iter().map(|segment| segment.store_bytes).sum();
    let mut progress = Progress::of_log(false, || Some(bytes()));
    for segment in segments.iter().rev() {
        let mut is_found = false;
        for record in SkipDamaged::new(log, segment.base..end) {
            let record = record?;
            progress.advance(record.frame().len() as u64);
            is_found |= visit(&record);
        }
        if is_found || stopped.exit().is_some() {
            break;
        }
        end = end.min(segment.base);
    }
    progress.clear();
    Ok(())
}

fn sequence_of(record: &Record, id: &[u8]) -> Option<u64> {
    let producer = record.producer().filter(|producer| producer.id == id);
    producer.map(|producer| producer.sequence)
}
