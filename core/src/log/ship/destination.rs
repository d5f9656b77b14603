//! The receiving end of shipping, and its implementation for a log.

use std::fmt;

use crate::{
    AppendOptions, Damaged, Durability, Error, GapCause, Header, Log, NewRecord, Offset,
    ProducerLast, Record, Result,
    log::shared::{
        outbox::{Receipt, SourceId},
        producer_table::BATCHES_MAX,
    },
    storage::Backend,
};

/// How far a destination searches back from a source's lost record for an earlier one.
const SEARCHED_FRAMES_MAX: usize = 1_000_000;

/// A log to which [`Log::ship_to`] can deliver records. For any other service, use [`Log::ship_with`].
pub trait Destination {
    /// The error of a delivery. [`Log::ship_to`] converts its own errors into it.
    type Error: From<Error>;

    /// Durably stores the records of a shipment, in order, and each batch whole or not at all. Skips a record if it has
    /// one of the same source with this offset or a higher one. Stores nothing if it has lost the record that
    /// [`Shipment::after`] names.
    ///
    /// # Errors
    ///
    /// Some of the batches may have been stored. The next shipment has them all again.
    fn deliver(&self, shipment: &Shipment<'_>) -> Result<Delivery, Self::Error>;
}

/// The records of one call of [`Destination::deliver`].
#[derive(Clone, Copy)]
#[non_exhaustive]
pub struct Shipment<'a> {
    /// The source of the records.
    pub source: SourceId,
    /// The records, in the batches in which they were appended. Without any, the shipment only checks `after`.
    pub batches: &'a [Vec<Record>],
    /// The last record that was acknowledged.
    pub after: Option<Receipt>,
}

impl fmt::Debug for Shipment<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Shipment")
            .field("source", &self.source)
            .field("batches", &self.batches.len())
            .field("after", &self.after)
            .finish_non_exhaustive()
    }
}

impl<'a> Shipment<'a> {
    pub(super) fn new(
        source: SourceId,
        batches: &'a [Vec<Record>],
        after: Option<Receipt>,
    ) -> Self {
        Self {
            source,
            batches,
            after,
        }
    }
}

/// The result of [`Destination::deliver`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Delivery {
    /// The destination has all records. This is the source's last one, as in [`Receipt::last`].
    Stored(ProducerLast),
    /// The destination has lost the record that [`Shipment::after`] names.
    Lost,
}

/// A shipped record has its source as its [producer](NewRecord::producer), and its former offset as the sequence.
impl<B: Backend> Destination for Log<B> {
    type Error = Error;

    fn deliver(&self, shipment: &Shipment<'_>) -> Result<Delivery> {
        if (self.shared.outbox.lock().as_ref()).is_some_and(|it| it.has(shipment.source)) {
            let advice =
                "a log cannot be shipped to itself, or to a copy of itself; give another log";
            return Err(Error::InvalidArgument(advice.to_owned()));
        }
        let remembered = self.producer_last(shipment.source.0)?;
        let mut last = self.last_kept(shipment.source, remembered)?;
        let mut options = AppendOptions::from(Durability::Synced);
        // The log would refuse the lost records, because it remembers their sequences.
        options.copied = last != remembered;
        if let Some(after) = shipment.after {
            if !self.has(after)? {
                return Ok(Delivery::Lost);
            }
            last = last.or((after.source == shipment.source).then_some(after.last));
        }
        let (mut unsynced, mut failure) = (Vec::new(), None);
        for batch in shipment.batches {
            let is_known = |it: &Record| last.is_some_and(|last| it.offset().0 <= last.sequence);
            let new = &batch[batch.partition_point(is_known)..];
            let Some(newest) = new.last() else { continue };
            let headers_of = |it: &Record| Vec::from_iter(it.headers().map(Header::from));
            let headers = Vec::from_iter(new.iter().map(headers_of));
            let records = new.iter().zip(&headers).map(|(record, headers)| {
                NewRecord::new(record.value())
                    .key(record.key().unwrap_or_default())
                    .headers(headers)
                    .timestamp_ms(record.timestamp_ms().unwrap_or_default())
                    .producer(&shipment.source.0, record.offset().0)
            });
            let records = Vec::from_iter(records);
            self.shared.append_queued_async()?;
            let appended = match self
                .shared
                .appender
                .begin_append(&records, options, BATCHES_MAX)
            {
                Ok(appended) => appended,
                Err(e) => {
                    failure = Some(with_offsets(e.into(), new[0].offset(), newest.offset()));
                    break;
                }
            };
            let offset = Offset(appended.offsets().end.0 - 1);
            last = Some(ProducerLast::new(newest.offset().0, offset));
            unsynced.push(appended);
        }
        // Sync even if nothing was appended: an earlier delivery may have failed before its sync.
        self.sync()?;
        for appended in unsynced {
            self.shared.appender.finish_append(appended)?;
        }
        failure.map_or(Ok(last.map_or(Delivery::Lost, Delivery::Stored)), Err)
    }
}

/// Returns whether a read has failed because damage has taken the record for good.
fn is_lost(e: &Error) -> bool {
    match e {
        Error::Corrupt { reason, .. } => *reason != Damaged::Unreadable,
        Error::Gap { cause, .. } => *cause == GapCause::Lost,
        _ => false,
    }
}

/// Says which records of the outbox an error is about, if they can never be appended.
fn with_offsets(error: Error, first: Offset, last: Offset) -> Error {
    let offsets = match first == last {
        true => format!("offset {first}"),
        false => format!("the batch at offsets {first} to {last}"),
    };
    match error {
        Error::TooLarge { .. } | Error::InvalidArgument(_) => Error::InvalidArgument(format!(
            "the destination refuses {offsets} of the outbox: {error}"
        )),
        error => error,
    }
}

impl<B: Backend> Log<B> {
    /// Returns the last record of a source that the log has, or has removed on purpose. Those that damage has taken
    /// after it can be shipped again.
    fn last_kept(
        &self,
        source: SourceId,
        remembered: Option<ProducerLast>,
    ) -> Result<Option<ProducerLast>> {
        let Some(last) = remembered else {
            return Ok(None);
        };
        if !self.read(last.offset).is_err_and(|e| is_lost(&e)) {
            return Ok(Some(last));
        }
        let mut end = last.offset;
        for _ in 0..SEARCHED_FRAMES_MAX {
            if end <= self.lowest_offset() {
                break;
            }
            end = Offset(end.0 - 1);
            match self.read(end) {
                Ok(record) => match record.producer() {
                    Some(it) if it.id == source.0 => {
                        return Ok(Some(ProducerLast::new(it.sequence, end)));
                    }
                    _ => {}
                },
                // The source may still have this record, which must not come back.
                Err(Error::Gap {
                    cause: GapCause::Redacted | GapCause::Compacted,
                    ..
                }) => return Ok(remembered),
                Err(Error::Gap { first, .. }) => end = first,
                Err(e) if is_lost(&e) => {}
                Err(e) => return Err(e),
            }
        }
        Ok(None)
    }

    /// Returns whether the log has the acknowledged record, or has removed it on purpose.
    fn has(&self, Receipt { source, last }: Receipt) -> Result<bool> {
        let remembered = self.last_kept(source, self.producer_last(source.0)?)?;
        if remembered.is_some_and(|it| it.sequence >= last.sequence) {
            return Ok(true);
        }
        // The log may have forgotten the producer, so look at the record itself.
        match self.read(last.offset) {
            Ok(record) => Ok(record.producer().is_some_and(|it| it.id == source.0)),
            Err(Error::OffsetOutOfRange { lowest, .. }) => Ok(last.offset < lowest),
            Err(Error::Gap { cause, .. }) => {
                Ok(matches!(cause, GapCause::Redacted | GapCause::Compacted))
            }
            Err(e) if e.is_corrupt() && !e.is_unreadable() => Ok(false),
            Err(e) => Err(e),
        }
    }
}
