//! Implements the engine's traits for a plain [`Log`], which is not reopened after a failure.

use std::{iter, num::NonZero, ops::Range, time::Duration};

use proglog::{
    AppendOptions, Durability, GapCause, Log, NewRecord, Next, Offset, Record,
    format::Frames,
    report::{Location, Report, SegmentReport},
    storage::{Backend, Limitation},
};

use crate::{
    Engine, Records, Result, Subscription, forward,
    reopening::{Followed, OpenLog, check_start},
    scan::until_error,
    visit::visit_pieces,
};

impl<B: Backend> Engine for Log<B>
where
    Self: Send + Sync,
    proglog::Subscription<B>: Send,
{
    forward!(reads to fallible);
    forward!(summaries to infallible);
    forward!(changes to fallible);
    forward!(long work to fallible, fallible);
    forward!(to fallible {
        fn append_frames(frames: Frames) -> ();
        fn skip_to_because(next: Offset, cause: GapCause) -> ();
        fn sync() -> ();
        fn verify_with(threads_max: NonZero<usize>, seen: &mut dyn FnMut(&SegmentReport)) -> Report;
    });

    fn append_batch_with(
        &self,
        records: &[NewRecord<'_>],
        options: AppendOptions,
    ) -> Result<Range<Offset>> {
        OpenLog::append(self, records, options)
    }

    fn visit_records(
        &self,
        offsets: Range<Offset>,
        bytes_hint: usize,
        visit: &mut dyn FnMut(&Record<&[u8]>) -> bool,
    ) {
        let offsets = offsets.start..offsets.end.min(Log::next_offset(self));
        visit_pieces(offsets, bytes_hint, visit, |piece, buffer| {
            self.read_unchecked_into(piece.from, piece.bytes_max, buffer)
                .ok()
        });
    }

    fn scan(&self, from: Offset) -> Records<'_> {
        match check_start(self, from) {
            Ok(()) => until_error(Log::scan(self, from..).map(|record| Ok(record?))),
            Err(error) => Box::new(iter::once(Err(error))),
        }
    }

    fn subscribe(&self, from: Offset) -> Box<dyn Subscription + Send + '_> {
        Box::new(Log::subscribe(self, from))
    }

    fn durability(&self) -> Durability {
        Log::durability(self)
    }

    fn clock_ahead(&self) -> Option<Duration> {
        Log::clock_ahead(self)
    }

    fn limitations(&self) -> Vec<Limitation> {
        Log::limitations(self)
    }

    fn close(self: Box<Self>) -> Result<()> {
        Ok(Log::close(*self)?)
    }
}

impl<B: Backend> OpenLog for Log<B>
where
    Self: Send + Sync,
{
    forward!(to fallible {
        fn skip_to_because(next: Offset, cause: GapCause) -> ();
        fn sync() -> ();
        fn read(offset: Offset) -> Record;
        fn locate(offset: Offset) -> Location;
        fn check_poisoned() -> ();
    });
    forward!(to infallible {
        fn lowest_offset() -> Offset;
        fn next_offset() -> Offset;
        fn durable_offset() -> Offset;
    });

    fn append(&self, records: &[NewRecord<'_>], options: AppendOptions) -> Result<Range<Offset>> {
        Ok(self.append_batch_with(records.iter().copied(), options)?)
    }

    fn close(self) -> Result<()> {
        Ok(Log::close(self)?)
    }
}

impl<B: Backend> Followed for Log<B>
where
    Self: Send + Sync,
    proglog::Subscription<B>: Send,
{
    type Subscription = proglog::Subscription<B>;

    fn subscribe(&self, from: Offset) -> Self::Subscription {
        Log::subscribe(self, from)
    }

    fn resubscribe(&self, from: Offset) -> Self::Subscription {
        Log::resubscribe(self, from)
    }

    #[inline]
    fn try_next(subscription: &mut Self::Subscription) -> Result<Next> {
        Ok(subscription.try_next()?)
    }
}

impl<B: Backend> Subscription for proglog::Subscription<B> {
    fn next_timeout(&mut self, timeout: Duration) -> Result<Next> {
        Ok(Self::next_timeout(self, timeout)?)
    }

    fn offset(&self) -> Offset {
        Self::offset(self)
    }

    fn seek(&mut self, to: Offset) {
        Self::seek(self, to);
    }
}

/// Converts the error of a call, for [`forward!`].
pub fn fallible<L, T>(log: &L, call: impl FnOnce(&L) -> proglog::Result<T>) -> Result<T> {
    Ok(call(log)?)
}

/// Wraps the result of a call that cannot fail, for [`forward!`].
pub fn infallible<L, T>(log: &L, call: impl FnOnce(&L) -> T) -> Result<T> {
    Ok(call(log))
}
