//! Ships a log's records, which makes the log an outbox. `FORMAT.md`, "Shipping", describes what is stored for it.

mod destination;
mod outbox;

use std::{
    slice,
    sync::{MutexGuard, PoisonError, atomic::Ordering::Acquire},
};

pub use self::destination::{Delivery, Destination, Receipt, Shipment, SourceId};
pub(super) use self::outbox::{OUTBOX_FILE, Outbox};
use super::{Log, Shared};
use crate::{Backend, Error, Offset, Record, Result, error::BoxedError};

/// A shipment ends with the batch that reaches one of these limits. The cursor is stored after each shipment.
const SHIPMENT_BYTES: usize = 256 << 10;
const SHIPMENT_RECORDS: usize = 1024;

impl<B: Backend> Log<B> {
    /// Delivers the records that were not delivered yet to another log, once and in order, with their keys, headers,
    /// timestamps and batches. Returns how many. The destination is a [`Log`], or `proglog_engine::RemoteLog` for a
    /// server.
    ///
    /// The call first syncs this log, and ends when it has delivered the records that were appended before it. It
    /// keeps a durable cursor in the log's directory, and removes the full segments that lie below the cursor. A log
    /// has one cursor, so it serves one destination. Other threads can append meanwhile.
    ///
    /// After an error or a crash, call it again. The destination recognizes a record by its offset and a random
    /// [`SourceId`]. So it takes no record twice, and takes new records whose offsets it has seen before, as after a
    /// truncation, a restore, or in a new directory. If the destination is a `Log`, it must still
    /// [remember the producer](Log::append) of an interrupted call.
    ///
    /// # Errors
    ///
    /// The destination's errors, and those of [`Log::sync`] and [`Log::read`]. A damaged record stops every call, until
    /// the log is repaired. These two are returned once, and the next call continues:
    ///
    /// * [`Error::DestinationLost`]: the destination no longer has the last record that it acknowledged. A call without
    ///   new records checks this too.
    /// * [`Error::OffsetOutOfRange`]: retention or [`Log::truncate_before`] has removed undelivered records.
    ///
    /// # Example
    ///
    /// ```
    /// # use proglog::{Log, MemoryBackend, Offset, Options};
    /// # let outbox = Log::open_on(MemoryBackend::new(), Options::new())?;
    /// # let orders = Log::open_on(MemoryBackend::new(), Options::new())?;
    /// outbox.append("2 apples")?;
    /// assert_eq!(outbox.ship_to(&orders)?, 1);
    /// assert_eq!(outbox.ship_to(&orders)?, 0);
    /// assert_eq!(orders.read(Offset(0))?.value(), b"2 apples");
    /// # Ok::<(), proglog::Error>(())
    /// ```
    pub fn ship_to<D: Destination>(&self, destination: &D) -> Result<u64, D::Error> {
        let mut shipping = Shipping::begin(self)?;
        let mut is_confirmed = false;
        loop {
            let (pending, after) = (shipping.next()?, shipping.receipt());
            let shipment = match (&pending, after) {
                (Some(Pending { source, batches }), _) => Shipment::new(*source, batches, after),
                (None, Some(last)) if !is_confirmed => Shipment::new(last.source, &[], after),
                (None, _) => return Ok(shipping.end()?),
            };
            let Delivery::Stored(last) = destination.deliver(&shipment)? else {
                return Err(shipping.rewind()?.into());
            };
            is_confirmed = true;
            let receipt = Receipt::new(shipment.source, last);
            shipping.delivered(shipment.source, shipment.batches, Some(receipt))?;
        }
    }

    /// Like [`Log::ship_to`], but calls `deliver` with a key and each record, in order. Returns the number of calls.
    ///
    /// Each record is delivered at least once. After a crash, about a thousand records may come again, each with the
    /// same key as before. No other record of any log ever has that key, so use it as an idempotency key. It has at
    /// most 53 ASCII characters.
    ///
    /// `deliver` may append to this log, but must not ship it.
    ///
    /// # Errors
    ///
    /// The first error of `deliver`; the next call begins with that record. Otherwise those of [`Log::ship_to`].
    ///
    /// # Example
    ///
    /// ```
    /// # use proglog::{Log, MemoryBackend, Options};
    /// # let outbox = Log::open_on(MemoryBackend::new(), Options::new())?;
    /// # fn send_mail(idempotency_key: &str, text: &[u8]) -> std::io::Result<()> { Ok(()) }
    /// outbox.append("Your order is on its way.")?;
    /// assert_eq!(outbox.ship_with(|key, record| send_mail(key, record.value()))?, 1);
    /// # Ok::<(), std::io::Error>(())
    /// ```
    pub fn ship_with<E: From<Error>>(
        &self,
        mut deliver: impl FnMut(&str, &Record) -> Result<(), E>,
    ) -> Result<u64, E> {
        let mut shipping = Shipping::begin(self)?;
        while let Some(Pending { source, batches }) = shipping.next()? {
            let mut delivered = Vec::new();
            let outcome: Result<(), E> = batches.into_iter().flatten().try_for_each(|record| {
                deliver(&format!("{source}-{}", record.offset()), &record)?;
                delivered.push(record);
                Ok(())
            });
            let stored = shipping.delivered(source, slice::from_ref(&delivered), None);
            outcome?;
            stored?;
        }
        Ok(shipping.end()?)
    }
}

/// One call that ships a log.
struct Shipping<'a, B: Backend> {
    log: &'a Log<B>,
    _turn: MutexGuard<'a, ()>,
    /// The records from this offset on are left to the next call.
    end: Offset,
    records: u64,
}

/// The next whole batches to deliver. There is at least one.
struct Pending {
    source: SourceId,
    batches: Vec<Vec<Record>>,
}

impl<'a, B: Backend> Shipping<'a, B> {
    fn begin(log: &'a Log<B>) -> Result<Self> {
        let shared = &log.shared;
        let turn = shared.shipping.lock();
        let turn = turn.unwrap_or_else(PoisonError::into_inner);
        // Ship only durable records. Otherwise a crash could give their offsets to others.
        log.sync()?;
        shared.change_outbox(|_| ())?;
        Ok(Self {
            log,
            _turn: turn,
            end: log.next_offset(),
            records: 0,
        })
    }

    fn receipt(&self) -> Option<Receipt> {
        self.log.shared.outbox().as_ref()?.receipt
    }

    fn next(&self) -> Result<Option<Pending>> {
        let (log, shared) = (self.log, &self.log.shared);
        loop {
            let (source, offsets) = shared.change_outbox(|it| it.undelivered())?;
            let readable = log.durable_offset().min(log.next_offset());
            let end = offsets.end.min(self.end).min(readable);
            if offsets.start >= end {
                return Ok(None);
            }
            let read = whole_batches(log, offsets.start, end);
            // Wait for a running truncation. If there was one, the records may belong to another source.
            drop(shared.writer()?);
            if shared.change_outbox(|it| it.undelivered())? != (source, offsets) {
                continue;
            }
            match read {
                Ok(batches) if batches.is_empty() => {
                    shared.change_outbox(|it| it.advance(source, end))?;
                }
                Ok(batches) => return Ok(Some(Pending { source, batches })),
                Err(e @ Error::OffsetOutOfRange { lowest, .. }) => {
                    shared.change_outbox(|it| it.skip_to(lowest))?;
                    return Err(e);
                }
                Err(e) => return Err(e),
            }
        }
    }

    /// Moves the cursor past these records.
    fn delivered(
        &mut self,
        source: SourceId,
        batches: &[Vec<Record>],
        receipt: Option<Receipt>,
    ) -> Result<()> {
        let Some(last) = batches.iter().flatten().next_back() else {
            return Ok(());
        };
        self.records += batches.iter().map(|it| it.len() as u64).sum::<u64>();
        self.log.shared.change_outbox(|outbox| {
            outbox.advance(source, last.offset().next());
            outbox.receipt = receipt;
        })?;
        Ok(self.log.shared.remove_delivered()?)
    }

    /// Moves the cursor back as far as possible. Returns the error that reports it.
    fn rewind(&self) -> Result<Error> {
        let lowest = self.log.lowest_offset();
        let from = self.log.shared.change_outbox(|it| it.rewind(lowest))?;
        Ok(Error::DestinationLost { from })
    }

    /// Returns the number of delivered records.
    fn end(self) -> Result<u64> {
        self.log.shared.remove_delivered()?;
        Ok(self.records)
    }
}

/// Reads the first batches between two offsets. Only the last of them can lack its last record.
fn whole_batches<B: Backend>(log: &Log<B>, from: Offset, end: Offset) -> Result<Vec<Vec<Record>>> {
    let (mut batches, mut bytes, mut records) = (Vec::<Vec<Record>>::new(), 0, 0);
    let mut next = from;
    while next < end {
        let frames = match log.read_batch(next, SHIPMENT_BYTES) {
            // Deliver what precedes the damage. The next read reports it.
            Err(e) if e.is_corrupt() && batches.last().is_some_and(|it| is_whole(it)) => break,
            Err(e) if e.is_corrupt() && batches.len() > 1 => {
                batches.pop();
                break;
            }
            Ok(frames) if frames.is_empty() => break,
            frames => frames?,
        };
        // The log has checked the frames already.
        for record in frames.flatten() {
            next = record.offset().next();
            let is_full = bytes >= SHIPMENT_BYTES || records >= SHIPMENT_RECORDS;
            bytes += record.frame().len();
            records += 1;
            match batches.last_mut() {
                _ if next > end => break,
                Some(batch) if continues(batch, &record) => batch.push(record),
                Some(batch) if is_full || !is_whole(batch) => return Ok(batches),
                _ => batches.push(vec![record]),
            }
        }
    }
    Ok(batches)
}

fn is_whole(batch: &[Record]) -> bool {
    batch.last().is_some_and(|it| it.batch_remaining() == 0)
}

fn continues(batch: &[Record], record: &Record) -> bool {
    batch
        .last()
        .is_some_and(|it| record.is_in_batch_to(it.batch_last()))
}

impl<B: Backend> Shared<B> {
    pub(super) fn outbox(&self) -> MutexGuard<'_, Option<Outbox>> {
        self.outbox.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Changes the outbox, which is created at first, and makes the change durable.
    fn change_outbox<T>(&self, change: impl FnOnce(&mut Outbox) -> T) -> Result<T, BoxedError> {
        let mut outbox = self.outbox();
        if self.closed.load(Acquire) {
            return Err(Error::Closed.into());
        }
        self.check_poisoned()?;
        let outbox = match &mut *outbox {
            Some(outbox) => outbox,
            none => {
                let lowest = self.segments.load().lowest();
                none.insert(Outbox::create(&self.backend, lowest, self.options.clock)?)
            }
        };
        let changed = change(outbox);
        outbox.store(&self.backend)?;
        Ok(changed)
    }

    /// Gives the records from `next` on a new source, if the log has ever been shipped. The caller holds the writer.
    pub(super) fn renew_source(&self, next: Offset) -> Result<(), BoxedError> {
        let lowest = self.segments.load().lowest();
        let mut outbox = self.outbox();
        let renew = |it: &mut Outbox| it.renew(&self.backend, lowest..next, self.options.clock);
        outbox.as_mut().map_or(Ok(()), renew)
    }

    /// Reads the outbox of a log that is being opened for writing, and begins a new source: the directory may be a
    /// restored copy, whose original has gone on to use the next offsets.
    pub(super) fn open_outbox(&self) -> Result<(), BoxedError> {
        *self.outbox() = Outbox::load(&self.backend)?;
        match self.renew_source(self.segments.load().next_offset()) {
            // The log must open on a full disk. The new source is then stored before anything is shipped.
            Err(e) if e.is_for_want_of_space() => Ok(()),
            renewed => renewed,
        }
    }

    /// Removes the full segments below the cursor.
    fn remove_delivered(&self) -> Result<(), BoxedError> {
        let below = || {
            let list = self.segments.load();
            let cursor = self.outbox().as_ref()?.cursor();
            let first_end = list.entries().first()?.next?;
            (first_end <= cursor).then(|| cursor.min(list.active().base))
        };
        if below().is_none() {
            return Ok(());
        }
        let removing = self.removing();
        below().map_or(Ok(()), |below| {
            self.remove_segments_before(&removing, below)
        })
    }
}
