//! Implements subscriptions for the wasm engine. A writable log wakes them, and a read-only log is polled.

use std::{
    ops::Deref,
    sync::Arc,
    thread,
    time::{Duration, Instant},
};

use bytes::Bytes;
use proglog::{Next, Offset, Record, embed::ReadHistory};

use super::{
    WasmLog,
    cursor::{Cursor, check_attempt, history_of},
    guest::{Fault, Guest},
};
use crate::{Engine, ErrorKind, Mode, Result, Subscription};

/// Minimum and maximum time between two polls, as for a [`proglog::Subscription`].
const WAIT_MIN: Duration = Duration::from_millis(1);
const WAIT_MAX: Duration = Duration::from_millis(100);

/// A subscription that reads a [`WasmLog`] from a given offset and waits for new records.
pub(super) struct WasmSubscription<L> {
    pub(super) log: L,
    cursor: Cursor<L>,
    history: Option<ReadHistory>,
    /// Whether the poll that was to find the first offset has failed, so that the next read must repeat it.
    has_failed_start: bool,
    ended: bool,
    /// When a poll last found a record. The polling interval grows with the time since then.
    found: Instant,
    due: Instant,
}

impl<L: Deref<Target = WasmLog> + Clone> WasmSubscription<L> {
    pub(super) fn new(log: L, from: Offset) -> Self {
        let now = Instant::now();
        let mut subscription = Self {
            cursor: Cursor::new(log.clone(), from),
            history: history_of(&log),
            has_failed_start: false,
            ended: (log.inner.log()).is_err_and(|e| e.kind() == ErrorKind::Closed),
            found: now,
            due: now,
            log,
        };
        subscription.has_failed_start = subscription.note_start().is_err();
        subscription
    }

    /// Checks that the log has the offsets below the next one, which count as passed, and remembers their records.
    fn note_start(&mut self) -> Result<()> {
        let (log, from) = (&*self.log, self.cursor.offset());
        let is_past_end = || log.call(Guest::end).is_ok_and(|end| from > end);
        if log.mode == Mode::Read && is_past_end() {
            let _wakes = proglog::embed::Postponed::begin();
            log.refresh()?;
        }
        // The next read reports a failure. With fewer checksums, a truncation is only reported too low.
        let _ = log.call(|guest| {
            let end = guest.end()?;
            if from > end {
                self.cursor.truncations.note(end);
            }
            (self.history.as_mut()).map_or(Ok(()), |it| it.seek(guest, from))
        });
        Ok(())
    }

    /// Returns when a read-only log is polled next.
    #[cfg(feature = "stream")]
    pub(super) fn due(&self) -> Option<Instant> {
        (self.log.mode == Mode::Read).then_some(self.due)
    }

    /// Returns the next record, if the log has it. Any error other than damage ends the subscription.
    pub(super) fn try_next(&mut self) -> Result<Next> {
        if self.ended {
            return Ok(Next::Ended);
        }
        let found = if self.cursor.has_frames()
            && let Some(record) = self.take()
        {
            record.map(Next::Record)
        } else {
            self.next_from_log()
        };
        found.inspect_err(|e| self.ended = e.kind() != ErrorKind::Corrupt)
    }

    fn next_from_log(&mut self) -> Result<Next> {
        self.log.inner.check_owner()?;
        if std::mem::take(&mut self.has_failed_start) {
            self.note_start()?;
        }
        let offset = self.cursor.offset();
        // Ask before the read. If the log had ended by then, the read finds its last records.
        let has_ended = self.log.has_ended();
        for attempt in 0.. {
            check_attempt(attempt)?;
            let (log, history, mut replaced) = (&*self.log, &mut self.history, None);
            let read = self.cursor.fill(|guest, next, bytes| {
                let read = read_on(log, guest, next, bytes);
                if let Some(history) = history
                    && !matches!(read, Err(Fault::Broken(_)))
                {
                    replaced = (history.follow(guest, offset)).inspect_err(|_| *next = offset)?;
                }
                read
            });
            // Check for truncation after the read, so as not to return a new record that reuses a truncated offset.
            let Some(next) = self
                .cursor
                .take_truncation()
                .into_iter()
                .chain(replaced)
                .min()
            else {
                if let Some(history) = &mut self.history {
                    history.note_without_record(offset..self.cursor.offset());
                }
                read?;
                break;
            };
            self.cursor.seek(offset);
            if next < offset {
                return Err(proglog::Error::Truncated { offset, next }.into());
            }
        }
        match self.take() {
            Some(record) => record.map(Next::Record),
            None if self.cursor.is_closed() || has_ended? => Ok(Next::Ended),
            None => Ok(Next::NotYet),
        }
    }

    #[inline]
    fn take(&mut self) -> Option<Result<Record>> {
        let found = self.cursor.take();
        if let (Some(history), Some(Ok(record))) = (&mut self.history, &found) {
            history.note(record.offset(), record.frame());
        }
        found
    }

    /// Waits until the log's own writer has appended a record.
    fn wait_until(&mut self, deadline: Option<Instant>) -> Result<Next> {
        let changes = Arc::clone(&self.log.inner.opener().changes);
        loop {
            let changes = changes.watch();
            let found = self.try_next();
            let left = deadline.map_or(Duration::MAX, |it| {
                it.saturating_duration_since(Instant::now())
            });
            if !matches!(found, Ok(Next::NotYet)) || left.is_zero() {
                return found;
            }
            // Nothing announces the end of an outage in which no log was open.
            let is_open = self.log.inner.writable().is_ok();
            changes.wait(if is_open { left } else { left.min(WAIT_MAX) });
        }
    }

    /// Polls until another process has appended a record.
    fn poll_until(&mut self, deadline: Option<Instant>) -> Result<Next> {
        loop {
            let mut now = Instant::now();
            // If the poll is almost due, do it now instead of sleeping again.
            if now + WAIT_MIN > self.due {
                if let Err(e) = self.log.refresh()
                    && e.kind() != ErrorKind::Closed
                {
                    self.ended = true;
                    return Err(e);
                }
                let found = self.try_next();
                now = Instant::now();
                if !matches!(found, Ok(Next::NotYet)) {
                    self.found = now;
                    return found;
                }
                self.due = now + ((now - self.found) / 8).clamp(WAIT_MIN, WAIT_MAX);
            }
            if deadline.is_some_and(|deadline| now >= deadline) {
                return Ok(Next::NotYet);
            }
            let until = deadline.map_or(self.due, |deadline| deadline.min(self.due));
            thread::sleep(until.saturating_duration_since(now));
        }
    }
}

impl<L: Deref<Target = WasmLog> + Clone> Subscription for WasmSubscription<L> {
    fn next_timeout(&mut self, timeout: Duration) -> Result<Next> {
        let found = self.try_next();
        if !matches!(found, Ok(Next::NotYet)) {
            return found;
        }
        let deadline = Instant::now().checked_add(timeout);
        match self.log.mode {
            Mode::Write => self.wait_until(deadline),
            Mode::Read => self.poll_until(deadline),
        }
    }

    fn offset(&self) -> Offset {
        self.cursor.offset()
    }

    fn seek(&mut self, to: Offset) {
        if to > self.offset() {
            self.cursor.take_truncation();
            self.history = history_of(&self.log);
        }
        self.cursor.seek(to);
        self.ended = false;
        self.has_failed_start = self.note_start().is_err();
    }
}

/// Returns frames starting at the next record, or none at the end of the log. Advances `next` past a gap at the end of
/// the log, and past the damage that it reports.
fn read_on(
    log: &WasmLog,
    guest: &mut Guest,
    next: &mut Offset,
    bytes: usize,
) -> Result<Bytes, Fault> {
    if *next >= log.observe_end(guest)? {
        return Ok(Bytes::new());
    }
    let read = match guest.read_unchecked(*next, bytes) {
        broken @ Err(Fault::Broken(_)) => return broken,
        read => read,
    };
    // Ask again, because a read-only log refreshes itself if the writer has replaced its files.
    let end = log.observe_end(guest)?;
    match &read {
        _ if *next >= end => return Ok(Bytes::new()),
        Ok(frames) if frames.is_empty() => *next = end,
        Err(e) if e.is(ErrorKind::Corrupt) => *next = after_damage(guest, *next)?,
        _ => {}
    }
    read
}

/// Returns the offset after the damage that a read from `from` has found, possibly behind gaps.
pub(super) fn after_damage(guest: &mut Guest, mut from: Offset) -> Result<Offset, Fault> {
    for _ in 0..Guest::GAPS_SKIPPED_MAX {
        match guest.locate(from).map(|location| location.gap) {
            Ok(Some(gap)) => from = gap.next(),
            Ok(None) => return Ok(from.next()),
            // All records up to the next segment are missing.
            Err(e) if e.is(ErrorKind::Corrupt) => {
                let later = guest.segments()?.into_iter().find(|it| it.base > from);
                return Ok(later.map_or(from.next(), |it| it.base));
            }
            Err(e) => return Err(e),
        }
    }
    Ok(from)
}
