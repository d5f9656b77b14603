//! Implements [`Engine`] for a log on NATS.

mod joined;

use std::{
    ops::Range,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering::SeqCst},
    },
    thread,
    time::Duration,
};

use proglog::{
    AppendOptions, Durability, GapCause, NewRecord, Offset, Options, ProducerLast, Record,
    Retention,
    format::{Frame, Frames},
    maintain::{Compacted, Compaction},
    report::{Location, Report, SegmentSummary},
};
use proglog_engine::{
    blocks::{Following, gap_until, locate},
    joined::JoinedLog,
};

use crate::{
    Engine, Error, ErrorKind, Mode, Result, Subscription,
    block::records,
    gap_error, lock,
    outage::OutageReporter,
    producers::Producers,
    reader::{Blocks, Bounds, Reader, SearchKey},
    scan::READ_BYTES,
    turns::Turns,
    wire::{milliseconds, time_of},
    writer::{Counters, Writer},
};

pub(super) struct NatsLog {
    reader: Arc<Reader>,
    /// The writer, or the error that writes return if the log is read-only or closed.
    writer: Arc<Mutex<Result<Writer>>>,
    counters: Arc<Counters>,
    options: Options,
    mode: Mode,
    /// `Ok` if the nodes sync each write. Otherwise, holds the error returned by appends that require a sync.
    syncs: Result<()>,
    may_buffer: AtomicBool,
    /// `Some` only if a joined server has opened the log for writing.
    turns: Option<Turns>,
}

impl NatsLog {
    /// Opens a log. In read mode, returns `None` if no writer has published the log's first block yet.
    pub(super) fn open(
        reader: Reader,
        mode: Mode,
        mut options: Options,
        syncs: Result<()>,
        report: OutageReporter,
    ) -> Result<Option<Self>> {
        let member = reader.stream.cluster.member.filter(|_| mode == Mode::Write);
        let turns = member.map(|member| Turns::new(&reader.stream, member));
        // Joined servers must not acknowledge buffered records, because another server may still take their offsets.
        if member.is_some() && options.durability == Durability::Buffered {
            options.durability = Durability::Synced;
        }
        let (reader, counters) = (Arc::new(reader), Arc::<Counters>::default());
        let open = || Writer::open(reader.clone(), options.clone(), counters.clone(), report);
        let writer = match mode {
            Mode::Write => Ok(open()?),
            Mode::Read => Err(proglog::Error::ReadOnly.into()),
        };
        let log = Self {
            reader,
            writer: Arc::new(Mutex::new(writer)),
            counters,
            options,
            mode,
            syncs,
            may_buffer: AtomicBool::new(true),
            turns,
        };
        log.refresh()?;
        if let Some(interval) = log.options.sync_interval.filter(|_| member.is_none()) {
            log.flush_every(interval.max(Duration::from_millis(1)));
        }
        Ok((log.reader.bounds().last.sequence > 0).then_some(log))
    }

    fn flush_every(&self, interval: Duration) {
        let writer = Arc::downgrade(&self.writer);
        thread::spawn(move || {
            loop {
                thread::sleep(interval);
                let Some(writer) = writer.upgrade() else {
                    return;
                };
                // Ignore errors here: the next change reports them.
                let _ = lock(&writer).as_mut().map(Writer::flush_in_background);
            }
        });
    }

    /// Runs `change` on the writer, then publishes the buffered blocks if `durability` requires it.
    fn change<T>(
        &self,
        durability: Durability,
        change: impl FnOnce(&mut Writer) -> Result<T>,
    ) -> Result<T> {
        let mut writer = lock(&self.writer);
        let writer = writer.as_mut().map_err(|error| error.clone())?;
        // Both `Synced` and `Buffered` need nodes that sync: `Buffered` only defers the sync.
        if durability != Durability::Written {
            self.syncs.clone()?;
        }
        writer.settle()?;
        let changed = change(writer);
        // Flush even after an error. A conflict error reports offsets to the caller, so the records before those
        // offsets must already have the requested durability.
        if durability != Durability::Buffered || !self.may_buffer.load(SeqCst) {
            writer.flush()?;
        }
        changed
    }

    /// Returns the log's bounds. If `offset` is outside them, publishes the buffered records first, because readers see
    /// only published records.
    fn bounds_for(&self, offset: Offset) -> Result<Bounds> {
        let published = self.reader.bounds().last.next;
        if self.turns.is_none()
            && self.reader.bounds().check(offset).is_err()
            && published < self.next_offset()?
            && let Ok(writer) = &mut *lock(&self.writer)
        {
            writer.flush_in_background()?;
        }
        Ok(self.reader.bounds())
    }

    fn block_of(&self, offset: Offset) -> Result<Blocks> {
        self.bounds_for(offset)?;
        self.reader.blocks(offset, 1)
    }

    /// Returns the earlier of the local time and the NATS leader's time, so that a single fast clock cannot expire
    /// records early.
    fn cautious_now_ms(&self) -> Result<u64> {
        let stream = &self.reader.stream;
        let leader_ms = time_of(&stream.cluster.retry(|| stream.status())?.ts).map(milliseconds);
        Ok(leader_ms.min(self.options.clock.now_ms()).unwrap_or(0))
    }
}

impl Engine for NatsLog {
    fn append_batch_with(
        &self,
        records: &[NewRecord<'_>],
        options: AppendOptions,
    ) -> Result<Range<Offset>> {
        let durability = options.durability.unwrap_or(self.options.durability);
        self.change(durability, |writer| writer.append(records, options))
    }

    fn append_frames(&self, frames: Frames) -> Result<()> {
        self.change(Durability::Synced, |writer| {
            writer.buffer(frames.checked_from(writer.end().next)?)
        })
    }

    fn skip_to_because(&self, next: Offset, cause: GapCause) -> Result<()> {
        self.change(self.options.durability, |writer| {
            writer.buffer(gap_until(writer.end().next, next, cause)?)
        })
    }

    fn producer_last(&self, id: &[u8]) -> Result<Option<ProducerLast>> {
        let last = |writer: &mut Writer| Ok(writer.producers()?.producer_last(id)?);
        match self.mode {
            Mode::Read => {
                let found =
                    Producers::below(self.next_offset()?, None, &self.reader, &self.options)?;
                Ok(found.sequencer.producer_last(id)?)
            }
            Mode::Write if self.turns.is_some() => self.with_writer(last),
            Mode::Write => self.change(self.options.durability, last),
        }
    }

    fn read(&self, offset: Offset) -> Result<Record> {
        match &self.block_of(offset)?[0].from(offset)[0] {
            Frame::Record(record) => Ok(record.clone()),
            Frame::Gap(gap) => Err(gap_error(*gap, offset)),
        }
    }

    fn read_batch(&self, mut from: Offset, bytes_max: usize) -> Result<Frames> {
        let mut batch = Vec::new();
        while batch.is_empty() {
            let end = self.bounds_for(from)?.last.next;
            if from == end {
                break;
            }
            let (blocks, start) = (self.reader.blocks(from, bytes_max)?, from);
            for frame in blocks.iter().flat_map(|block| block.from(start)) {
                let bytes = frame.bytes();
                if from == end || (!batch.is_empty() && batch.len() + bytes.len() > bytes_max) {
                    break;
                }
                if !batch.is_empty() || matches!(frame, Frame::Record(_)) {
                    batch.extend_from_slice(&bytes);
                }
                from = frame.offsets().end;
            }
        }
        Ok(Frames::new(batch))
    }

    fn subscribe(&self, from: Offset) -> Box<dyn Subscription + Send + '_> {
        let (reader, cluster) = (&self.reader, &self.reader.stream.cluster);
        let ask = || match self.mode {
            Mode::Read => cluster.retry_for(Duration::ZERO, || reader.refresh().map(|_| true)),
            Mode::Write => Ok(false),
        };
        Box::new(Following::new(self, &*reader.home, ask, from))
    }

    fn first_since(&self, timestamp_ms: u64) -> Result<Offset> {
        let end = self.bounds_for(self.next_offset()?)?.last.next;
        let mut from = self
            .reader
            .first_above(SearchKey::Timestamp, timestamp_ms.saturating_sub(1))?;
        // Search later blocks too: the record that set this block's `latest_ms` may have been removed.
        let mut bytes = 1;
        while from < end {
            for block in self.reader.blocks(from, bytes)?.iter() {
                if let Some(found) =
                    records(&block.frames).find(|it| it.timestamp_ms() >= Some(timestamp_ms))
                {
                    return Ok(found.offset().min(end));
                }
                from = block.head.next;
            }
            bytes = READ_BYTES;
        }
        Ok(end)
    }

    fn truncate_before(&self, offset: Offset) -> Result<()> {
        if self.turns.is_some() {
            return self.remove_before(offset);
        }
        self.change(Durability::Written, |writer| {
            writer.flush()?;
            let (reader, bounds) = (&self.reader, self.reader.bounds());
            if offset <= bounds.first.first {
                return Ok(());
            }
            let kept = if offset == bounds.last.next {
                // Purge first: a full stream has no space for the marker block.
                reader.stream.purge(bounds.last.start(), None)?;
                writer.publish_empty_block()?;
                writer.end().sequence
            } else {
                bounds.check(offset)?;
                reader.search(SearchKey::Offset, offset.0)?
            };
            reader.stream.purge(kept, None)?;
            writer.check()
        })
    }

    fn truncate_after(&self, offset: Offset) -> Result<()> {
        match offset.next() < self.next_offset()? {
            true => Err(unsupported("remove records from the end of a log")),
            false => self.change(Durability::Written, |_| Ok(())),
        }
    }

    fn reset(&self) -> Result<()> {
        Err(unsupported("reset a log"))
    }

    fn compact(&self, _: &Compaction) -> Result<Compacted> {
        Err(unsupported("compact a log"))
    }

    fn redact(&self, _: Offset) -> Result<bool> {
        Err(unsupported("remove a single record"))
    }

    fn verify(&self) -> Result<Report> {
        Err(unsupported("verify a log"))
    }

    fn durability(&self) -> Durability {
        self.options.durability
    }

    fn enforce_retention(&self) -> Result<()> {
        self.enforce_retention_with(&self.options.retention, None)
    }

    fn enforce_retention_with(&self, retention: &Retention, now_ms: Option<u64>) -> Result<()> {
        if self.turns.is_some() {
            self.reader.refreshed()?;
        }
        self.truncate_before(self.retained_from(retention, now_ms)?)
    }

    fn retained_from(&self, retention: &Retention, now_ms: Option<u64>) -> Result<Offset> {
        let Bounds { first, last, .. } = self.bounds_for(self.next_offset()?)?;
        let mut from = first.first;
        let removed = last
            .total_bytes
            .saturating_sub(retention.bytes_max.unwrap_or(u64::MAX));
        if removed > first.position() {
            // Round up to a whole block, but never remove the newest block that has frames. Markers may follow it.
            let within = self.reader.first_above(SearchKey::Bytes, removed - 1)?;
            let head = self.block_of(within)?[0].head;
            from = match head.total_bytes < last.total_bytes {
                true => head.next,
                false => head.first,
            };
        }
        if let Some(age) = retention.age_max {
            let now_ms = now_ms.map_or_else(|| self.cautious_now_ms(), Ok)?;
            let age_ms = u64::try_from(age.as_millis()).unwrap_or(u64::MAX);
            if now_ms > age_ms {
                from = from.max(
                    self.reader
                        .first_above(SearchKey::Arrival, now_ms - age_ms - 1)?,
                );
            }
        }
        Ok(from)
    }

    fn lowest_offset(&self) -> Result<Offset> {
        let lowest = self.reader.bounds().first.first;
        Ok(match self.turns {
            // Clamp to the known end: other servers may have removed records that this server has not seen yet.
            Some(_) => lowest.min(self.published()),
            None => lowest,
        })
    }

    fn next_offset(&self) -> Result<Offset> {
        let buffered = Offset(self.counters.next.load(SeqCst));
        Ok(match self.turns {
            Some(_) => buffered,
            None => self.reader.bounds().last.next.max(buffered),
        })
    }

    fn durable_offset(&self) -> Result<Offset> {
        match self.syncs {
            Ok(()) if self.turns.is_some() => Ok(self.published()),
            Ok(()) => Ok(self.reader.bounds().last.next),
            Err(_) => self.lowest_offset(),
        }
    }

    fn sync(&self) -> Result<()> {
        self.change(Durability::Synced, |_| Ok(()))
    }

    fn sync_from_now_on(&self) -> Result<()> {
        self.may_buffer.store(false, SeqCst);
        self.sync()
    }

    fn check(&self) -> Option<Result<()>> {
        Some(self.with_writer(Writer::check))
    }

    fn memory_bytes(&self) -> u64 {
        self.reader.memory_bytes() + self.counters.buffered_bytes.load(SeqCst)
    }

    fn generation(&self) -> u64 {
        self.counters.generation.load(SeqCst)
    }

    fn joined(&self) -> Option<&dyn JoinedLog> {
        self.turns.as_ref().map(|_| self as &dyn JoinedLog)
    }

    /// Returns an empty report: NATS recovers its streams itself.
    fn recovery_report(&self) -> Result<Report> {
        Ok(Report::default())
    }

    /// Returns the whole log as one segment.
    fn segments(&self) -> Result<Vec<SegmentSummary>> {
        let Bounds { first, last, .. } = self.bounds_for(self.next_offset()?)?;
        let bytes = last.total_bytes.saturating_sub(first.position());
        Ok(vec![SegmentSummary::new(first.first, last.next, bytes)])
    }

    fn locate(&self, offset: Offset) -> Result<Location> {
        Ok(locate(&self.block_of(offset)?[0].frames, offset))
    }

    fn refresh(&self) -> Result<()> {
        if self.mode == Mode::Read {
            self.reader.refreshed()?;
        }
        Ok(())
    }

    fn close(self: Box<Self>) -> Result<()> {
        self.close_anyway()
    }

    fn close_anyway(&self) -> Result<()> {
        let closed = Err(proglog::Error::Closed.into());
        std::mem::replace(&mut *lock(&self.writer), closed).map_or(Ok(()), Writer::close)
    }
}

impl Drop for NatsLog {
    fn drop(&mut self) {
        // Ignore errors: callers who need them use `close`.
        let _ = self.close_anyway();
    }
}

fn unsupported(what: &str) -> Error {
    let message = format!(
        "NATS cannot {what}; copy the log to a directory with `proglog mirror --from`, and do it there"
    );
    Error::new(ErrorKind::Unsupported, message)
}
