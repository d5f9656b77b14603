//! The functions that the log has in common with the other engines.

use std::{
    ops::Range,
    sync::atomic::Ordering::{Relaxed, SeqCst},
    time::Duration,
};

use proglog::{
    AppendOptions, Compacted, Compaction, Durability, Frames, GapCause, Limitation, Location,
    NewRecord, Offset, ProducerLast, Record, Report, Retention, SegmentSummary,
};

use super::{State, WasmLog, guest::Guest, scan::WasmScan, subscription::WasmSubscription};
use crate::{Engine, Records, Result, Subscription};

impl Engine for WasmLog {
    fn append_batch(&self, records: &[NewRecord<'_>]) -> Result<Range<Offset>> {
        self.append(records, AppendOptions::new())
    }

    fn append_batch_with(
        &self,
        records: &[NewRecord<'_>],
        options: AppendOptions,
    ) -> Result<Range<Offset>> {
        self.append(records, options)
    }

    fn producer_last(&self, id: &[u8]) -> Result<Option<ProducerLast>> {
        self.change(|guest| guest.producer_last(id))
    }

    fn read(&self, offset: Offset) -> Result<Record> {
        self.call(|guest| guest.read(offset))
    }

    fn read_batch(&self, from: Offset, bytes_max: usize) -> Result<Frames> {
        self.call(|guest| guest.read_batch(from, bytes_max))
    }

    fn scan(&self, from: Offset) -> Records<'_> {
        Box::new(WasmScan::new(self, from))
    }

    fn subscribe(&self, from: Offset) -> Box<dyn Subscription + Send + '_> {
        Box::new(WasmSubscription::new(self, from))
    }

    fn truncate_before(&self, offset: Offset) -> Result<()> {
        self.change(|guest| guest.truncate_before(offset))
    }

    fn truncate_after(&self, offset: Offset) -> Result<()> {
        self.change(|guest| guest.truncate_after(offset))
    }

    fn reset(&self) -> Result<()> {
        self.change(Guest::reset)
    }

    fn skip_to_because(&self, next: Offset, cause: GapCause) -> Result<()> {
        self.change(|guest| guest.skip_to(next, cause))?;
        if let Some(timer) = &self.timer
            && self.shared.opening.options.durability != Durability::Synced
        {
            timer.appended();
        }
        Ok(())
    }

    fn compact(&self, compaction: &Compaction) -> Result<Compacted> {
        let clock = self.shared.opening.options.clock;
        self.change(|guest| guest.compact(compaction, clock))
    }

    fn redact(&self, offset: Offset) -> Result<bool> {
        self.change(|guest| guest.redact(offset))
    }

    fn first_since(&self, timestamp_ms: u64) -> Result<Offset> {
        self.call(|guest| guest.first_since(timestamp_ms))
    }

    fn durability(&self) -> Durability {
        self.shared.opening.options.durability
    }

    fn enforce_retention(&self) -> Result<()> {
        let options = &self.shared.opening.options;
        self.change(|guest| guest.enforce_retention_cautiously(&options.retention, options.clock))
    }

    fn enforce_retention_with(&self, retention: &Retention, now_ms: Option<u64>) -> Result<()> {
        let clock = self.shared.opening.options.clock;
        self.change(|guest| guest.enforce_retention(retention, now_ms, clock))
    }

    fn retained_from(&self, retention: &Retention, now_ms: Option<u64>) -> Result<Offset> {
        let clock = self.shared.opening.options.clock;
        self.call(|guest| guest.retained_from(retention, now_ms, clock))
    }

    fn clock_ahead(&self) -> Option<Duration> {
        self.call(|guest| Ok(guest.clock_ahead())).ok().flatten()
    }

    fn lowest_offset(&self) -> Result<Offset> {
        self.call(Guest::lowest_offset)
    }

    fn next_offset(&self) -> Result<Offset> {
        self.call(Guest::next_offset)
    }

    fn durable_offset(&self) -> Result<Offset> {
        self.call(Guest::durable_offset)
    }

    /// Syncs the log. Does not open a failed log again, because that would not sync the records appended to it.
    fn sync(&self) -> Result<()> {
        let mut state = self.shared.state();
        if let State::Poisoned(_, poison) = &*state {
            return Err(poison.error());
        }
        let synced = self.shared.call_in(&mut state, Guest::sync);
        synced.map_err(|error| self.shared.note(&mut state, error))
    }

    fn recovery_report(&self) -> Result<Report> {
        self.call(Guest::recovery_report)
    }

    fn verify(&self) -> Result<Report> {
        self.call(Guest::verify)
    }

    fn bytes_read(&self) -> Option<u64> {
        Some(self.shared.opening.place().sandbox.bytes_read())
    }

    fn memory_bytes(&self) -> u64 {
        self.shared.memory_bytes.load(Relaxed)
    }

    fn limitations(&self) -> Vec<Limitation> {
        self.shared.opening.place().sandbox.limitations()
    }

    fn segments(&self) -> Result<Vec<SegmentSummary>> {
        self.call(Guest::segments)
    }

    fn locate(&self, offset: Offset) -> Result<Location> {
        self.call(|guest| guest.locate(offset))
    }

    fn refresh(&self) -> Result<()> {
        self.call(Guest::refresh)
    }

    fn close(self: Box<Self>) -> Result<()> {
        self.shut(false)
    }

    fn close_anyway(&self) -> Result<()> {
        self.shut(true)
    }

    fn sync_from_now_on(&self) -> Result<()> {
        self.shared.syncs_all.store(true, SeqCst);
        self.sync()
    }

    fn check(&self) -> Option<Result<()>> {
        Some(self.shared.check())
    }

    fn generation(&self) -> u64 {
        self.shared.generation.load(Relaxed)
    }
}
