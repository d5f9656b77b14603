//! Ships a log's records, which makes the log an outbox. `FORMAT.md`, "Shipping", describes what is stored for it.

mod destination;

use std::time::Duration;

pub use self::destination::{Delivery, Destination, Shipment};
use super::shared::outbox::{Receipt, SourceId};
use crate::{
    Error, Log, Offset, Record, Result,
    storage::Backend,
    sync::{MutexGuard, thread},
};

/// A shipment ends with the batch that reaches one of these limits. The cursor is stored after each shipment.
const SHIPMENT_BYTES: usize = 256 << 10;
const SHIPMENT_RECORDS: usize = 1024;
/// Within a shipment, [`Log::ship_with`] stores the cursor after this time.
const UNSTORED_TIME_MAX: Duration = Duration::from_secs(1);

/// # Shipping
impl<B: Backend> Log<B> {
    /// Delivers the records that were not delivered yet to another log, once and in order, with their keys, headers,
    /// timestamps and batches. Returns how many. The destination is a [`Log`], or `proglog_engine::RemoteLog` for a
    /// server.
    ///
    /// The call first syncs this log, and ends when it has delivered the records that were appended before it. It
    /// reads as the [consumer](Log::consumers) `proglog.outbox`, so a log serves one destination. It removes the full
    /// segments that it has delivered, once the log's other consumers have committed them too. Other threads can append
    /// meanwhile.
    ///
    /// No [`Shipment`] begins after the log was closed, or with a record that was removed. Neither a close nor a removal
    /// waits for the shipment under way. When disk space runs out, delivered records are removed even if their segment
    /// is not full.
    ///
    /// After an error or a crash, call it again. The destination recognizes a record by its offset and a random
    /// [`SourceId`]. So it takes no record twice, and takes new records whose offsets it has seen before, as after a
    /// truncation, a restore, or in a new directory. If the destination is a `Log`, it must still
    /// [remember the producer](Log::append) of an interrupted call.
    ///
    /// # Errors
    ///
    /// The destination's errors, and those of [`Log::sync`] and [`Log::read`]. A damaged record stops every call, until
    /// the log is repaired. So does a disk without space for the cursor, until some is freed. [`Error::Closed`] if the log
    /// is closed meanwhile. These two are returned once, and the next call continues:
    ///
    /// * [`Error::DestinationLost`]: the destination no longer has the last record that it acknowledged. A call without
    ///   new records checks this too. The loss goes unnoticed if the destination has given that offset to another record,
    ///   and then removed that one by retention, compaction or redaction.
    /// * [`Error::OffsetOutOfRange`]: retention or [`Log::truncate_before`] has removed undelivered records.
    ///
    /// # Example
    ///
    /// ```
    /// # use proglog::{Log, Offset, Options, storage::MemoryBackend};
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
                (
                    Some(Pending {
                        source, batches, ..
                    }),
                    _,
                ) => Shipment::new(*source, batches, after),
                (None, Some(last)) if !is_confirmed => Shipment::new(last.source, &[], after),
                (None, _) => return Ok(shipping.end()?),
            };
            let Delivery::Stored(last) = destination.deliver(&shipment)? else {
                return Err(shipping.rewind().into());
            };
            is_confirmed = true;
            if let Some(Pending {
                source, batches, ..
            }) = pending
            {
                let receipt = Receipt::new(source, last);
                shipping.delivered(source, batches.into_iter().flatten(), Some(receipt));
                shipping.store()?;
            }
        }
    }

    /// Like [`Log::ship_to`], but calls `deliver` with a key and each record, in order. Returns the number of calls.
    ///
    /// Each record is delivered at least once. After [`Log::close`], only the delivery under way comes again; after a
    /// crash, also those of about the second before it. A record always has the same key. No other record of any log
    /// ever has that key, so use it as an idempotency key. It has at most 53 ASCII characters.
    ///
    /// Just before each delivery, the call checks that the log is open and still has the record. `deliver` may change or
    /// close this log. If it ships this log, that call fails with [`Error::InvalidArgument`].
    ///
    /// # Errors
    ///
    /// The first error of `deliver`; the next call begins with that record. Otherwise those of [`Log::ship_to`].
    ///
    /// # Example
    ///
    /// ```
    /// # use proglog::{Log, Options, storage::MemoryBackend};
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
        while let Some(pending) = shipping.next()? {
            let outcome = shipping.deliver_each(pending, &mut deliver);
            let stored = shipping.store();
            outcome?;
            stored?;
        }
        Ok(shipping.end()?)
    }

    /// Returns how many records wait to be shipped: all, if the log was never shipped. Reads no records, so the offsets
    /// of a [gap](crate::Gap) count too, until shipping has passed them. Does not wait for a delivery. A read-only log
    /// counts from the writer's stored cursor to its own [`Log::next_offset`].
    ///
    /// # Errors
    ///
    /// [`Error::Io`] if the cursor cannot be read, or is damaged.
    ///
    /// # Example
    ///
    /// ```
    /// # use proglog::{Log, Options, storage::MemoryBackend};
    /// # let outbox = Log::open_on(MemoryBackend::new(), Options::new())?;
    /// # let orders = Log::open_on(MemoryBackend::new(), Options::new())?;
    /// outbox.append_batch(["2 apples", "3 pears"])?;
    /// assert_eq!(outbox.undelivered()?, 2);
    /// outbox.ship_to(&orders)?;
    /// assert_eq!(outbox.undelivered()?, 0);
    /// # Ok::<(), proglog::Error>(())
    /// ```
    pub fn undelivered(&self) -> Result<u64> {
        self.shared.status.check_owner()?;
        let lowest = self.lowest_offset();
        let cursor = self.shared.outbox.cursor()?.map_or(lowest, |it| it.offset);
        Ok(self.next_offset().0.saturating_sub(cursor.max(lowest).0))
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
    /// `OutboxState::removals` before the batches were read.
    removals: u64,
}

impl<'a, B: Backend> Shipping<'a, B> {
    fn begin(log: &'a Log<B>) -> Result<Self> {
        let shared = &log.shared;
        shared.status.check_owner()?;
        let turn = shared.outbox.begin_shipping()?;
        let is_mapped = shared.writer.lock()?.active().is_mapped();
        // A sync frees prepared space by itself, unless that space is mapped.
        if is_mapped && shared.space.is_disk_full() {
            shared.space.seal_to_free_space()?;
        }
        // Ship only durable records. Otherwise a crash could give their offsets to others.
        log.sync()?;
        let is_first = shared.outbox.lock().is_none();
        match shared.outbox.update(|_| ()) {
            Err(e) if e.is_disk_full() => {
                // Report the cursor's error if this frees nothing.
                let _ = shared
                    .space
                    .seal_to_free_space()
                    .and(shared.space.remove_consumed(true));
                // Keep appends from probing the disk, which takes the margin for a moment.
                let _writer = shared.writer.lock()?;
                shared.outbox.update(|_| ())?;
            }
            stored => stored?,
        }
        if is_first {
            // Have the next append check the free space by the rules for an outbox.
            shared.writer.lock()?.recheck_space();
        }
        shared.outbox.set_shipper(Some(thread::current().id()));
        Ok(Self {
            log,
            _turn: turn,
            end: log.next_offset(),
            records: 0,
        })
    }

    fn receipt(&self) -> Option<Receipt> {
        self.log.shared.outbox.lock().as_ref()?.receipt()
    }

    fn next(&self) -> Result<Option<Pending>> {
        let (log, shared) = (self.log, &self.log.shared);
        loop {
            let ((source, offsets), removals) = shared
                .outbox
                .update(|it| (it.undelivered(), it.removals()))?;
            let lowest = log.lowest_offset();
            let readable = log.durable_offset().min(log.next_offset());
            let end = offsets.end.min(self.end).min(readable);
            if offsets.start >= end {
                return Ok(None);
            }
            let read = whole_batches(log, offsets.start, end);
            // Wait for a running truncation. If there was one, the records may belong to another source.
            drop(shared.writer.lock()?);
            if !self.still_has(offsets.start.max(lowest), removals)? {
                continue;
            }
            match read {
                Ok(batches) if batches.is_empty() => {
                    shared.outbox.update(|it| it.advance(source, end))?;
                }
                Ok(batches) => {
                    return Ok(Some(Pending {
                        source,
                        batches,
                        removals,
                    }));
                }
                Err(e @ Error::OffsetOutOfRange { lowest, .. }) => {
                    // Report the loss even if the cursor cannot be stored, because it has moved in memory.
                    let _ = shared.outbox.update(|it| it.skip_to(lowest));
                    return Err(e);
                }
                Err(e) => return Err(e),
            }
        }
    }

    /// Returns whether the records from `from` on are as they were at this count of `OutboxState::removals`. Fails if the
    /// log is closed.
    fn still_has(&self, from: Offset, removals: u64) -> Result<bool> {
        let outbox = self.log.shared.outbox.lock_if_open()?;
        Ok(outbox.as_ref().is_some_and(|it| it.removals() == removals)
            && from >= self.log.lowest_offset())
    }

    /// Delivers records one by one, until they must be read again after a removal.
    fn deliver_each<E: From<Error>>(
        &mut self,
        pending: Pending,
        deliver: &mut impl FnMut(&str, &Record) -> Result<(), E>,
    ) -> Result<(), E> {
        let (shared, source) = (&self.log.shared, pending.source);
        let mut stored_at = shared.directory.now();
        for record in pending.batches.into_iter().flatten() {
            let key = format!("{source}-{}", record.offset());
            if !self.still_has(record.offset(), pending.removals)? {
                break;
            }
            deliver(&key, &record)?;
            self.delivered(source, [record], None);
            let unstored = shared
                .directory
                .now()
                .zip(stored_at)
                .map(|(now, at)| now.abs_diff(at));
            if unstored.is_none_or(|it| it >= UNSTORED_TIME_MAX) {
                self.store()?;
                stored_at = shared.directory.now();
            }
        }
        Ok(())
    }

    /// Moves the cursor past these records, in memory. Drops them, because they pin their segment's disk space.
    fn delivered(
        &mut self,
        source: SourceId,
        records: impl IntoIterator<Item = Record>,
        receipt: Option<Receipt>,
    ) {
        if let Some(outbox) = &mut *self.log.shared.outbox.lock() {
            for record in records {
                outbox.advance(source, record.offset().next());
                self.records += 1;
            }
            outbox.set_receipt(receipt);
        }
    }

    /// Makes the cursor durable, and removes delivered records.
    fn store(&self) -> Result<()> {
        self.log.shared.outbox.update(|_| ())?;
        Ok(self.log.shared.space.trim_consumed()?)
    }

    /// Moves the cursor back as far as possible. Returns the error that reports it, even if the cursor cannot be stored.
    fn rewind(&self) -> Error {
        let (lowest, mut from) = (self.log.lowest_offset(), None);
        let stored = (self.log.shared.outbox).update(|it| *from.insert(it.rewind(lowest)));
        match stored.or_else(|e| from.ok_or(e)) {
            Ok(from) => Error::DestinationLost { from },
            Err(e) => e.into(),
        }
    }

    /// Returns the number of delivered records.
    fn end(self) -> Result<u64> {
        self.log.shared.space.trim_consumed()?;
        Ok(self.records)
    }
}

impl<B: Backend> Drop for Shipping<'_, B> {
    fn drop(&mut self) {
        self.log.shared.outbox.set_shipper(None);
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
