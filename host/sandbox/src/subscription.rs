//! Implements subscriptions for the wasm engine by polling the guest.

use std::{
    thread,
    time::{Duration, Instant},
};

use proglog::{Next, Offset};

use super::{WasmLog, guest::Guest, scan::WasmScan};
use crate::{Engine, ErrorKind, Result, Subscription};

/// Minimum and maximum time between two polls, as for a [`proglog::Subscription`].
const WAIT_MIN: Duration = Duration::from_millis(1);
const WAIT_MAX: Duration = Duration::from_millis(100);

/// A subscription that reads a [`WasmLog`] from a given offset and polls for new records.
pub(super) struct WasmSubscription<'a> {
    log: &'a WasmLog,
    next: Offset,
    scan: Option<WasmScan<'a>>,
    /// The highest next offset seen so far. If the log now ends before this offset, the log was truncated.
    end: Offset,
    ended: bool,
    /// Whether the last poll found no new record.
    at_end: bool,
    /// When a poll last found a record. The polling interval grows with the time since then.
    found: Instant,
    due: Instant,
}

impl<'a> WasmSubscription<'a> {
    pub(super) fn new(log: &'a WasmLog, from: Offset) -> Self {
        let now = Instant::now();
        Self {
            log,
            next: from,
            scan: None,
            end: Offset(0),
            ended: false,
            at_end: false,
            found: now,
            due: now,
        }
    }

    /// Returns the next record, if the log has it.
    fn try_next(&mut self) -> Result<Next> {
        if self.ended {
            return Ok(Next::Ended);
        }
        self.at_end = false;
        let (log, next) = (self.log, self.next);
        let scan = self.scan.get_or_insert_with(|| WasmScan::new(log, next));
        match scan.next() {
            Some(Ok(record)) => {
                // If the scan skipped offsets, read the record at `next` to distinguish a gap from a truncation.
                if record.offset() != next
                    && let read = log.read(next)
                    && !matches!(&read, Err(e) if e.kind() == ErrorKind::Gap)
                {
                    self.scan = None;
                    return self.end_with(read.map(|_| Next::NotYet));
                }
                self.next = record.offset().next();
                self.end = self.end.max(self.next);
                Ok(Next::Record(record))
            }
            Some(Err(e)) => {
                self.scan = None;
                match e.kind() {
                    ErrorKind::OffsetOutOfRange if next >= log.call(Guest::lowest_offset)? => {
                        self.at_end()
                    }
                    ErrorKind::Corrupt => {
                        self.next = next.next();
                        Err(e)
                    }
                    _ => self.end_with(Err(e)),
                }
            }
            None => {
                self.scan = None;
                self.at_end()
            }
        }
    }

    /// Returns [`Next::NotYet`], or an error if the log was truncated below this subscription's next offset.
    fn at_end(&mut self) -> Result<Next> {
        let end = match self.log.inner.writable() {
            // Keep the known end while the log is being reopened: the log looks shorter until its lost offsets are
            // marked as a gap.
            Err(e) if e.kind() == ErrorKind::Poisoned => self.end,
            log => log?.call(Guest::next_offset)?,
        };
        let before = std::mem::replace(&mut self.end, end);
        if end < before && end < self.next {
            let offset = self.next;
            let truncated = proglog::Error::Truncated { offset, next: end };
            return self.end_with(Err(truncated.into()));
        }
        self.at_end = true;
        Ok(Next::NotYet)
    }

    fn end_with(&mut self, found: Result<Next>) -> Result<Next> {
        self.ended = found.is_err();
        self.at_end &= !self.ended;
        found
    }
}

impl Subscription for WasmSubscription<'_> {
    fn next_timeout(&mut self, timeout: Duration) -> Result<Next> {
        // At the end of the log, wait until the next poll is due.
        let mut found = Ok(Next::NotYet);
        if !self.at_end {
            found = self.try_next();
            if !matches!(found, Ok(Next::NotYet)) {
                return found;
            }
        }
        let deadline = Instant::now().checked_add(timeout);
        loop {
            let mut now = Instant::now();
            // If the poll is almost due, do it now instead of sleeping again.
            if now + WAIT_MIN > self.due {
                if let Err(e) = self.log.refresh() {
                    return self.end_with(Err(e));
                }
                found = self.try_next();
                now = Instant::now();
                if !matches!(found, Ok(Next::NotYet)) {
                    self.found = now;
                    return found;
                }
                self.due = now + ((now - self.found) / 8).clamp(WAIT_MIN, WAIT_MAX);
            }
            if deadline.is_some_and(|deadline| now >= deadline) {
                return found;
            }
            let until = deadline.map_or(self.due, |deadline| deadline.min(self.due));
            thread::sleep(until.saturating_duration_since(now));
        }
    }

    fn offset(&self) -> Offset {
        self.next
    }

    fn seek(&mut self, to: Offset) {
        self.next = to;
        self.scan = None;
        self.end = Offset(0);
        self.ended = false;
        self.at_end = false;
    }
}
