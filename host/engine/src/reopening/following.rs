//! Scans and subscriptions that keep working when their log is reopened.

use std::{
    iter, thread,
    time::{Duration, Instant},
};

use proglog::{Next, Offset, Record};

use super::{OpenLog, Opener, POLL_INTERVAL, Reopening};
use crate::{ErrorKind, Records, Result, Subscription, lock};

/// A log whose subscriptions do not borrow it, and behave like those of [`proglog::Log`].
pub trait Followed: OpenLog {
    type Subscription: Subscription + Send;

    fn subscribe(&self, from: Offset) -> Self::Subscription;
    /// Continues a subscription of the log that this one replaces. Waits if `from` is past the end.
    fn resubscribe(&self, from: Offset) -> Self::Subscription;
    /// Returns the next record without waiting for one, and without polling a read-only log.
    fn try_next(subscription: &mut Self::Subscription) -> Result<Next>;
}

impl<O: Opener<Log: Followed>> Reopening<O> {
    /// Implements [`Engine::scan`](crate::Engine::scan).
    pub fn scan(&self, from: Offset) -> Records<'_> {
        match self.query(|log| check_start(log, from)) {
            Ok(()) => Box::new(Following::new(self, from)),
            Err(error) => Box::new(iter::once(Err(error))),
        }
    }

    /// Implements [`Engine::subscribe`](crate::Engine::subscribe).
    pub fn subscribe(&self, from: Offset) -> Box<dyn Subscription + Send + '_> {
        Box::new(Following::new(self, from))
    }

    /// Runs `call`, which removes all records at or above `from`. Keeps the log's notice of the truncation for the subscriptions that are still on an
    /// earlier log, even if `call` fails halfway.
    pub fn truncate_followed(
        &self,
        from: Offset,
        call: impl FnOnce(&O::Log) -> proglog::Result<()>,
    ) -> Result<()> {
        self.truncate(from, |log| {
            let mut notices = log.resubscribe(Offset(u64::MAX));
            let truncated = call(log);
            if let Some(next) = pending_truncation::<O::Log>(&mut notices) {
                self.note_truncation(next);
            }
            Ok(truncated?)
        })
    }
}

/// Fails if a scan would start outside the log.
pub(crate) fn check_start(log: &impl OpenLog, from: Offset) -> Result<()> {
    match (from != log.next_offset()?).then(|| log.read(from)) {
        Some(Err(e)) if matches!(e.kind(), ErrorKind::OffsetOutOfRange | ErrorKind::Trapped) => {
            Err(e)
        }
        _ => Ok(()),
    }
}

fn pending_truncation<L: Followed>(subscription: &mut L::Subscription) -> Option<Offset> {
    L::try_next(subscription).err()?.truncated_to()
}

/// Reads the records from an offset on. If the log is reopened, reading continues in the reopened log.
struct Following<'a, O: Opener<Log: Followed>> {
    log: &'a Reopening<O>,
    generation: u64,
    next: Offset,
    /// `None` if no log was open.
    records: Option<<O::Log as Followed>::Subscription>,
    /// Whether an error ended the iteration.
    is_ended: bool,
    /// Whether the iterator has returned a record.
    has_returned: bool,
}

impl<'a, O: Opener<Log: Followed>> Following<'a, O> {
    fn new(log: &'a Reopening<O>, next: Offset) -> Self {
        log.notice_trap();
        // Subscribing may call user code, which must not run under the state's lock.
        let (generation, open) = (log.generation(), log.log());
        Self {
            log,
            generation,
            next,
            records: open.ok().map(|log| log.subscribe(next)),
            is_ended: false,
            has_returned: false,
        }
    }

    /// Subscribes to the reopened log. Fails if that log lacks records that were already returned.
    #[cold]
    fn resubscribe(&mut self) -> Result<()> {
        // The previous log may still hold the notice of a truncation.
        let pending = self.records.as_mut().and_then(pending_truncation::<O::Log>);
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
    fn find(&mut self, wait: Option<Duration>) -> Result<Option<Next>> {
        if self.is_ended {
            return Ok(Some(Next::Ended));
        }
        if self.generation != self.log.generation() {
            self.log.check_owner()?;
            self.resubscribe()?;
        }
        let Some(records) = &mut self.records else {
            self.log.check_owner()?;
            return Ok(self.log.state().is_closed().then_some(Next::Ended));
        };
        let found = match wait {
            None => O::Log::try_next(records),
            Some(wait) => records.next_timeout(wait),
        };
        self.next = records.offset();
        match found {
            Ok(Next::Ended) if !self.log.state().is_closed() => Ok(None),
            Err(e) if e.kind() == ErrorKind::Poisoned => {
                self.log.notice_trap();
                Ok(None)
            }
            Ok(found) => Ok(Some(found)),
            Err(e) => {
                self.is_ended = e.kind() != ErrorKind::Corrupt;
                Err(self.log.recover_from(e))
            }
        }
    }
}

/// Yields the existing records, and stops after the first error. Handles truncations like [`proglog::Log::scan`].
impl<O: Opener<Log: Followed>> Iterator for Following<'_, O> {
    type Item = Result<Record>;

    fn next(&mut self) -> Option<Self::Item> {
        loop {
            let error = match self.find(None) {
                Ok(Some(Next::Record(record))) => {
                    self.has_returned = true;
                    return Some(Ok(record));
                }
                Ok(None) if self.generation != self.log.generation() => continue,
                Ok(_) => return None,
                Err(error) => error,
            };
            self.is_ended = true;
            let end = self.log.query(OpenLog::next_offset);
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

impl<O: Opener<Log: Followed>> Subscription for Following<'_, O> {
    fn next_timeout(&mut self, timeout: Duration) -> Result<Next> {
        let began = Instant::now();
        loop {
            let left = timeout.saturating_sub(began.elapsed());
            match self.find(Some(left))? {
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
        self.log.notice_trap();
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
