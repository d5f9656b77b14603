//! Compares the input of `proglog import --resume` with the log. Records and gaps that the log already has must match,
//! and are skipped.

use proglog::{Gap, GapCause, Offset};
use proglog_engine::{Engine, Error, ErrorKind};

use crate::cli::{
    exchange::{CopiedRecord, continues},
    failure::Failure,
    offsets::Stretch,
    read_ahead::ReadAhead,
};

/// The comparison of the input with the log, up to the offset where the log ended when the import began.
#[derive(Default)]
pub(super) struct Overlap {
    /// The lowest offset of the log. Anything below it cannot be compared.
    lowest: Offset,
    /// The next offset of the log when the import began.
    end: Offset,
    /// Whether one input batch may match several batches in the log, as after an import with `--cut-batch`.
    takes_parts: bool,
    stored: ReadAhead,
    /// The current batch of the input.
    batch: Option<Batch>,
    /// How many records of the input were skipped.
    pub(super) passed_over: u64,
    /// How many of the skipped records are below the log's lowest offset.
    pub(super) not_compared: u64,
    /// Whether any of the input is below the log's lowest offset.
    begins_below: bool,
    /// Whether at least one record or gap of the input matched the log.
    is_compared: bool,
}

/// Why the import cannot continue.
pub(super) enum Mismatch {
    /// The input does not match the log. The error message prints this text after "line N of the input".
    OutOfPlace(String),
    Failed(Failure),
}

impl Overlap {
    pub(super) fn new(lowest: Offset, end: Offset, takes_parts: bool) -> Self {
        Self {
            lowest,
            end,
            takes_parts,
            ..Self::default()
        }
    }

    /// Returns whether `offset` is below the log's end at the start of the import.
    pub(super) fn reaches(&self, offset: Offset) -> bool {
        offset < self.end
    }

    /// Compares a record with the log, and skips it.
    pub(super) fn pass_record(
        &mut self,
        log: &dyn Engine,
        record: &CopiedRecord,
    ) -> Result<(), Mismatch> {
        self.passed_over += 1;
        let found = if record.offset < self.lowest {
            self.not_compared += 1;
            self.begins_below = true;
            None
        } else {
            self.compare(log, record)?
        };
        let goes_on = |batch: &Batch| continues(&batch.last, batch.records, record);
        if !self.batch.as_ref().is_some_and(goes_on) {
            self.end_batch()?;
        }
        let batch = self.batch.get_or_insert_with(Batch::default);
        batch.add(record, found);
        if record.batch_remaining == 0 {
            self.end_batch()?;
        }
        Ok(())
    }

    /// Compares an input record with the stored record at the same offset. Returns the stored record's
    /// `batch_remaining` and `batch_records`, or `None` if compaction removed it.
    fn compare(
        &mut self,
        log: &dyn Engine,
        record: &CopiedRecord,
    ) -> Result<Option<(u32, u32)>, Mismatch> {
        let offset = record.offset;
        let found = match self.stored.read(log, offset) {
            Ok(found) => found,
            Err(error) if error.kind() == ErrorKind::Gap => {
                return match self.stored.gap(log, offset)? {
                    // The gap has disappeared since the read, so skip the comparison.
                    None => Ok(None),
                    Some(gap) if gap.cause == GapCause::Compacted => Ok(None),
                    Some(gap) => Err(differs(&format!(
                        "record {offset} {} in the log",
                        was(gap.cause)
                    ))),
                };
            }
            Err(error) => return Err(error.into()),
        };
        if let Some(what) = record.difference(&found) {
            let what = format!("record {offset} has a different {what} in the log");
            return Err(differs(&what));
        }
        self.is_compared = true;
        Ok(Some((found.batch_remaining(), found.batch_records())))
    }

    /// Compares a gap with the log, which must have a gap with the same cause at these offsets.
    pub(super) fn pass_gap(&mut self, log: &dyn Engine, gap: Gap) -> Result<(), Mismatch> {
        self.end_batch()?;
        self.begins_below |= gap.first < self.lowest;
        let mut at = gap.first.max(self.lowest);
        while at <= gap.last && at < self.end {
            let Some(found) = self.stored.gap(log, at)? else {
                // Read the record first, so that damage is reported as damage and not as a mismatch.
                log.read(at)?;
                let was = was(gap.cause);
                let what = format!("the log has record {at}, which {was} in the input");
                return Err(differs(&what));
            };
            if found.cause != gap.cause {
                let (there, here) = (was(found.cause), was(gap.cause));
                let what = format!("record {at} {there} in the log, but {here} in the input");
                return Err(differs(&what));
            }
            self.is_compared = true;
            at = found.next();
        }
        Ok(())
    }

    /// Looks for a stored record in `from..to`, which the input omits. Returns the range from that record on, if any.
    pub(super) fn pass_left_out(
        &mut self,
        log: &dyn Engine,
        from: Offset,
        to: Offset,
    ) -> Result<Option<Stretch>, Mismatch> {
        self.end_batch()?;
        let (mut at, to) = (from.max(self.lowest), to.min(self.end));
        while at < to {
            match self.stored.read(log, at) {
                Ok(_) => return Ok(Some(Stretch::of(at..to))),
                Err(error) if error.kind() == ErrorKind::Gap => {
                    at = self
                        .stored
                        .gap(log, at)?
                        .map_or(at.next(), |gap| gap.next());
                }
                // Treat a damaged record as missing from the log too.
                Err(error) if error.kind() == ErrorKind::Corrupt => at = at.next(),
                Err(error) => return Err(error.into()),
            }
        }
        Ok(None)
    }

    /// Ends the comparison. Fails if the last batch differs, or if nothing could be compared. Called before anything is
    /// imported, and at the end of the input.
    pub(super) fn finish(&mut self) -> Result<(), Mismatch> {
        self.end_batch()?;
        if self.begins_below && !self.is_compared {
            return Err(Mismatch::OutOfPlace(format!(
                "and everything before it cannot be compared with the log, which now begins at {}; give an input that \
                 goes beyond that offset, or use --append with one that continues the log",
                self.lowest
            )));
        }
        Ok(())
    }

    fn end_batch(&mut self) -> Result<(), Mismatch> {
        let batch = self.batch.take();
        batch.map_or(Ok(()), |batch| batch.end(self.takes_parts))
    }
}

/// An input batch that is being compared with the log. It may be partial, because the comparison stops at the log's
/// end.
#[derive(Default)]
struct Batch {
    /// How many records of the batch were compared so far.
    records: u64,
    /// The last compared record. Only its producer and `batch_remaining` are set.
    last: CopiedRecord,
    /// The first difference between the batch fields in the input and in the log.
    difference: Option<String>,
    parts: Parts,
}

impl Batch {
    /// Adds a record. `found` holds the stored record's `batch_remaining` and `batch_records`, or is `None` if the log
    /// has no record at that offset.
    fn add(&mut self, record: &CopiedRecord, found: Option<(u32, u32)>) {
        if let Some((remaining, records)) = found {
            self.parts.add(self.records, remaining, records);
            if found != Some((record.batch_remaining, record.batch_records)) {
                self.difference.get_or_insert_with(|| {
                    format!(
                        "record {} has batch_remaining {} and batch_records {}, but {remaining} and {records} in the \
                         log",
                        record.offset, record.batch_remaining, record.batch_records
                    )
                });
            }
        }
        self.records += 1;
        self.last
            .fields
            .producer
            .clone_from(&record.fields.producer);
        self.last.batch_remaining = record.batch_remaining;
    }

    /// Fails if the input batch differs from the stored batch, unless an earlier import of a partial batch explains the
    /// difference.
    fn end(self, takes_parts: bool) -> Result<(), Mismatch> {
        let Some(what) = self.difference else {
            return Ok(());
        };
        let parts = self.parts;
        let is_within = !parts.is_invalid && parts.end < self.records;
        let is_one_batch =
            is_within && parts.count == 1 && !parts.is_incomplete && parts.end + 1 == self.records;
        if is_one_batch || (is_within && takes_parts) {
            return Ok(());
        }
        Err(differs(&if is_within && parts.count > 1 {
            format!("{what}; if it was imported with --cut-batch, use that option again")
        } else {
            what
        }))
    }
}

/// Tracks how one input batch is split into log batches. Record indexes count from 0 within the input batch.
#[derive(Default)]
struct Parts {
    count: u64,
    /// The index of the first record of the current log batch.
    start: u64,
    /// The index of the last record of the current log batch.
    end: u64,
    /// Whether a log batch is inconsistent: its records disagree on where the batch ends, or its declared record count
    /// is too high.
    is_invalid: bool,
    /// Whether compaction has removed records from a finished log batch.
    is_incomplete: bool,
}

impl Parts {
    fn add(&mut self, at: u64, remaining: u32, records: u32) {
        let end = at + u64::from(remaining);
        if self.count == 0 || at > self.end {
            self.start = if self.count == 0 { 0 } else { self.end + 1 };
            self.count += 1;
            self.end = end;
        }
        self.is_invalid |= end != self.end;
        if remaining == 0 {
            let (found, declared) = (at - self.start + 1, u64::from(records));
            self.is_invalid |= declared.max(1) > found;
            self.is_incomplete |= declared != if found == 1 { 0 } else { found };
        }
    }
}

fn differs(what: &str) -> Mismatch {
    let advice = "give the input that the log was imported from";
    Mismatch::OutOfPlace(format!("does not match the log: {what}; {advice}"))
}

/// Describes a gap's cause as a verb phrase for messages, such as "was compacted".
fn was(cause: GapCause) -> String {
    match cause {
        GapCause::Compacted => "was compacted".to_owned(),
        GapCause::Lost => "was lost".to_owned(),
        GapCause::Skipped => "was left out".to_owned(),
        other => other.to_string(),
    }
}

impl From<Error> for Mismatch {
    fn from(error: Error) -> Self {
        Self::Failed(error.into())
    }
}
