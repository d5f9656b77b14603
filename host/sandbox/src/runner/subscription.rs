//! Reads records for a subscription. A writable log wakes them, and a read-only log is polled.

use std::{
    sync::Arc,
    thread,
    time::{Duration, Instant},
};

use bytes::Bytes;
use proglog::{
    Error, Next, Offset, Record, Result,
    embed::{ReadHistory, Sleeper, Truncation, Waiting},
};
use proglog_engine::{ErrorKind, Mode};

use super::{
    Runner,
    cursor::{Cursor, after_damage, history_of},
};
use crate::guest::{Fault, Guest};

/// Minimum and maximum time between two polls, as for a [`proglog::Subscription`].
const WAIT_MIN: Duration = Duration::from_millis(1);
const WAIT_MAX: Duration = Duration::from_millis(100);

/// Reads a log from a given offset on, and waits for new records.
pub(crate) struct Follower {
    pub(crate) log: Arc<Runner>,
    cursor: Cursor<Arc<Runner>>,
    history: Option<ReadHistory>,
    /// Whether the poll that was to find the first offset has failed, so that the next read must repeat it.
    has_failed_start: bool,
    ended: bool,
    /// When a poll last found a record. The polling interval grows with the time since then.
    found: Instant,
    due: Instant,
}

impl Follower {
    pub(crate) fn new(log: &Arc<Runner>, from: Offset) -> Self {
        let mut follower = Self::continuing(log, from);
        follower.history = history_of(log);
        follower.has_failed_start = follower.note_start().is_err();
        follower
    }

    /// Continues a subscription of the log that this one replaces. Waits if `from` is past the end.
    pub(crate) fn continuing(log: &Arc<Runner>, from: Offset) -> Self {
        let now = Instant::now();
        Self {
            log: Arc::clone(log),
            cursor: Cursor::new(Arc::clone(log), from),
            history: None,
            has_failed_start: false,
            ended: false,
            found: now,
            due: now,
        }
    }

    /// Checks that the log has the offsets below the next one, which count as passed, and remembers their records.
    fn note_start(&mut self) -> Result<()> {
        let (log, from) = (&*self.log, self.cursor.offset());
        log.check_owner()?;
        let is_past_end = || log.call(Guest::end).is_ok_and(|end| from > end);
        if log.mode == Mode::Read && is_past_end() {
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
    pub(crate) fn due(&self) -> Option<Instant> {
        (self.log.mode == Mode::Read).then_some(self.due)
    }

    /// Returns the next record, if the log has it. Any error other than damage ends the subscription.
    #[inline]
    pub(crate) fn try_next(&mut self) -> Result<Next> {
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
        found.inspect_err(|e| self.ended = !matches!(e, Error::Corrupt { .. }))
    }

    fn next_from_log(&mut self) -> Result<Next> {
        self.log.check_owner()?;
        if std::mem::take(&mut self.has_failed_start) {
            self.note_start()?;
        }
        let offset = self.cursor.offset();
        // Ask before the read. If the log had ended by then, the read finds its last records.
        let has_ended = self.log.has_ended();
        for attempt in 0.. {
            self.cursor.check_attempt(attempt)?;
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
                .truncations
                .take()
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
                return Err(Error::Truncated { offset, next });
            }
        }
        match self.take() {
            Some(record) => record.map(Next::Record),
            None if has_ended? => Ok(Next::Ended),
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
        while deadline.is_none_or(|it| Instant::now() < it) {
            let sleeper = Sleeper::new();
            let _waiting = Waiting::begin(&self.log.subscribers, Arc::clone(&sleeper).into());
            let mut found = self.try_next();
            if matches!(found, Ok(Next::NotYet)) {
                #[cfg(test)]
                (self.log.waits).fetch_add(1, std::sync::atomic::Ordering::SeqCst);
                sleeper.sleep(deadline);
                found = self.try_next();
            }
            if !matches!(found, Ok(Next::NotYet)) {
                return found;
            }
        }
        Ok(Next::NotYet)
    }

    /// Polls until another process has appended a record.
    fn poll_until(&mut self, deadline: Option<Instant>) -> Result<Next> {
        loop {
            let mut now = Instant::now();
            // If the poll is almost due, do it now instead of sleeping again.
            if now + WAIT_MIN > self.due {
                self.log.refresh().inspect_err(|_| self.ended = true)?;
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

    pub(crate) fn next_timeout(&mut self, timeout: Duration) -> Result<Next> {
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

    pub(crate) fn offset(&self) -> Offset {
        self.cursor.offset()
    }

    /// Returns the truncation that is reported next, if it lies below the offset.
    pub(super) fn truncation(&self) -> &Truncation {
        &self.cursor.truncations
    }

    /// Like [`Follower::seek`] on a writable log, but a later truncation is still reported.
    pub(crate) fn continue_at(&mut self, offset: Offset) {
        self.cursor.seek(offset);
        self.ended = false;
    }

    pub(crate) fn seek(&mut self, to: Offset) {
        if to > self.offset() {
            self.cursor.truncations.take();
            self.history = self.history.take().map(|_| ReadHistory::default());
        }
        self.cursor.seek(to);
        self.ended = false;
        self.has_failed_start = self.note_start().is_err();
    }
}

/// Returns frames starting at the next record, or none at the end of the log. Advances `next` past a gap at the end of
/// the log, and past the damage that it reports.
fn read_on(
    log: &Runner,
    guest: &mut Guest,
    next: &mut Offset,
    bytes: usize,
) -> Result<Bytes, Fault> {
    if *next >= log.observe_end(guest)? {
        return Ok(Bytes::new());
    }
    let read = match guest.read_frames(*next, bytes) {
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
