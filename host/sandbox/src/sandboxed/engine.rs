//! Implements [`Engine`] through the log's own methods, as `proglog_engine` does for [`proglog::Log`].

use std::{iter, ops::Range, time::Duration};

use proglog::{
    AppendOptions, Durability, GapCause, NewRecord, Next, Offset, format::Frames,
    storage::Limitation,
};
use proglog_engine::{
    Engine, Records, Result, forward,
    native::{fallible, infallible},
    scan::until_error,
};

use super::{Log, Subscription};

impl Engine for Log {
    forward!(reads to fallible);
    forward!(summaries to infallible);
    forward!(changes to fallible);
    forward!(long work to fallible, fallible);
    forward!(to fallible {
        fn append_frames(frames: Frames) -> ();
        fn skip_to_because(next: Offset, cause: GapCause) -> ();
        fn sync() -> ();
    });

    fn append_batch_with(
        &self,
        records: &[NewRecord<'_>],
        options: AppendOptions,
    ) -> Result<Range<Offset>> {
        Ok(self.runner()?.append(records, options)?)
    }

    fn scan(&self, from: Offset) -> Records<'_> {
        match (from != self.next_offset()).then(|| self.read(from)) {
            Some(Err(e @ proglog::Error::OffsetOutOfRange { .. })) => {
                Box::new(iter::once(Err(e.into())))
            }
            _ => until_error(Log::scan(self, from..).map(|record| Ok(record?))),
        }
    }

    fn subscribe(&self, from: Offset) -> Box<dyn proglog_engine::Subscription + Send + '_> {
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

impl proglog_engine::Subscription for Subscription {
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
