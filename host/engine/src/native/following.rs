//! The native engine's scans and subscriptions. Both keep working when the log is reopened.

use std::{
    thread,
    time::{Duration, Instant},
};

use proglog::{Log, Next, Offset, Record, storage::Backend};

use crate::{
    Result, Subscription, lock,
    reopening::{Opener, POLL_INTERVAL, Reopening},
};

/// Reads the records from an offset on. If the log is reopened, reading continues in the reopened log.
pub(super) struct Following<'a, B: Backend, O: Opener> {
    log: &'a Reopening<O>,
    generation: u64,
    next: Offset,
    /// `None` if no log was open.
    records: Option<proglog::Subscription<B>>,
    /// Whether an error ended the iteration.
    is_ended: bool,
    /// Whether the iterator has returned a record.
    has_returned: bool,
}

impl<'a, B: Backend, O: Opener<Log = Log<B>>> Following<'a, B, O> {
    pub(super) fn new(log: &'a Reopening<O>, next: Offset) -> Self {
        let state = log.state();
        Self {
            log,
            generation: log.generation(),
            next,
            records: state.log.as_ref().map(|log| log.subscribe(next)),
            is_ended: false,
            has_returned: false,
        }
    }

    /// Subscribes to the reopened log. Fails if that log lacks records that were already returned.
    #[cold]
    fn resubscribe(&mut self) -> Result<()> {
        // The previous log may still hold the notice of a truncation.
        let pending = match self.records.as_mut().map(|records| records.try_next()) {
            Some(Err(proglog::Error::Truncated { next, .. })) => Some(next),
            _ => None,
        };
        // A running truncation may have notified the log's subscriptions already, without being recorded yet.
        let _no_truncation = lock(&self.log.truncating);
        let state = self.log.state();
        let before = std::mem::replace(&mut self.generation, self.log.generation());
        match (&state.log, &mut self.records) {
            (Some(log), records) => *records = Some(log.resubscribe(self.next)),
            // The previous log lacks the later appends, and may still show removed records.
            (None, records) if before < state.changed_in && state.is_closed() => {
                *records = None;
                return Err(proglog::Error::Closed.into());
            }
            (None, Some(records)) => records.seek(self.next),
            (None, None) => return Ok(()),
        }
        let shortened = state.shortened_since(before);
        match pending.into_iter().chain(shortened).min() {
            Some(next) if next < self.next => {
                self.is_ended = true;
                let offset = self.next;
                Err(proglog::Error::Truncated { offset, next }.into())
            }
            _ => Ok(()),
        }
    }

    /// Returns the next record, waiting up to `wait` for one. Returns `None` while the log is in a failed state or is
    /// being replaced.
    fn find(&mut self, wait: Duration) -> Result<Option<Next>> {
        if self.is_ended {
            return Ok(Some(Next::Ended));
        }
        if self.generation != self.log.generation() {
            self.resubscribe()?;
        }
        let Some(records) = &mut self.records else {
            return Ok(self.log.state().is_closed().then_some(Next::Ended));
        };
        let found = match wait {
            Duration::ZERO => records.try_next(),
            wait => records.next_timeout(wait),
        };
        self.next = records.offset();
        match found {
            Ok(Next::Ended) if !self.log.state().is_closed() => Ok(None),
            Err(proglog::Error::Poisoned { .. }) => Ok(None),
            Ok(found) => Ok(Some(found)),
            Err(e) => {
                self.is_ended = !matches!(e, proglog::Error::Corrupt { .. });
                Err(e.into())
            }
        }
    }
}

/// Yields the existing records, and stops after the first error. Handles truncations like [`Log::scan`].
impl<B: Backend, O: Opener<Log = Log<B>>> Iterator for Following<'_, B, O> {
    type Item = Result<Record>;

    fn next(&mut self) -> Option<Self::Item> {
        loop {
            let error = match self.find(Duration::ZERO) {
                Ok(Some(Next::Record(record))) => {
                    self.has_returned = true;
                    return Some(Ok(record));
                }
                Ok(None) if self.generation != self.log.generation() => continue,
                Ok(_) => return None,
                Err(error) => error,
            };
            self.is_ended = true;
            let end = self.log.log().map(|log| log.next_offset());
            match (error.truncated_to(), end) {
                (Some(next), Ok(end)) if next >= end || !self.has_returned && self.next > end => {
                    return None;
                }
                (Some(_), Ok(_)) if !self.has_returned => self.seek(self.next),
                _ => return Some(Err(error)),
            }
        }
    }
}

impl<B: Backend, O: Opener<Log = Log<B>>> Subscription for Following<'_, B, O> {
    fn next_timeout(&mut self, timeout: Duration) -> Result<Next> {
        let began = Instant::now();
        loop {
            let left = timeout.saturating_sub(began.elapsed());
            match self.find(left)? {
                Some(found) => return Ok(found),
                None if left.is_zero() => return Ok(Next::NotYet),
                None => thread::sleep(POLL_INTERVAL.min(left)),
            }
        }
    }

    fn offset(&self) -> Offset {
        self.next
    }

    fn seek(&mut self, to: Offset) {
        if !self.is_ended && to > self.next && self.generation != self.log.generation() {
            // Earlier truncations applied to the old offset.
            let _ = self.resubscribe();
        }
        self.next = to;
        self.is_ended = false;
        if let Some(records) = &mut self.records {
            records.seek(to);
        }
    }
}

/// Like [`Reopening::truncate`]. Keeps the log's notice of the truncation for the subscriptions that are still on an
/// earlier log, even if `call` fails halfway.
pub(super) fn truncate<B: Backend, O: Opener<Log = Log<B>>>(
    reopening: &Reopening<O>,
    from: Offset,
    call: impl FnOnce(&Log<B>) -> proglog::Result<()>,
) -> Result<()> {
    reopening.truncate(from, |log| {
        let _truncating = lock(&reopening.truncating);
        let mut notices = log.resubscribe(Offset(u64::MAX));
        let truncated = call(log);
        if let Err(proglog::Error::Truncated { next, .. }) = notices.try_next() {
            reopening.note_truncation(next);
        }
        Ok(truncated?)
    })
}
