//! Stops a command from writing to a stream that a server closes meanwhile. This can happen only on PostgreSQL.

use std::{ops::Range, sync::Mutex};

use proglog::{AppendOptions, GapCause, NewRecord, Offset, Record};
use proglog_engine::{Engine, Result, Subscription, forward, lock, wire::CLOSED_HEADER};
use proglog_server::{Home, metadata::check_not_closed};

/// A stream that refuses writes once it is closed. The engine's own check is not enough: it relies on
/// the record that closed the stream, which may have been removed.
pub(super) struct GuardedStream {
    log: Box<dyn Engine>,
    home: Home,
    /// The offset after this command's last write.
    own_end: Mutex<Option<Offset>>,
}

impl GuardedStream {
    pub(super) fn new(log: Box<dyn Engine>, home: Home) -> Self {
        let own_end = Mutex::default();
        Self { log, home, own_end }
    }

    /// Fails if the stream is closed. Skips loading the stream's state if the last record shows that it is open.
    fn check_open(&self) -> Result<()> {
        self.log.refresh()?;
        let end = self.log.next_offset()?;
        let is_plain = |last: Record| last.headers().all(|it| it.0 != CLOSED_HEADER);
        if end == Offset(0)
            || *lock(&self.own_end) == Some(end)
            || self.log.read(Offset(end.0 - 1)).is_ok_and(is_plain)
        {
            return Ok(());
        }
        check_not_closed(&self.home, &*self.log)
    }

    fn with_log<T>(&self, call: impl FnOnce(&dyn Engine) -> T) -> T {
        call(&*self.log)
    }
}

impl Engine for GuardedStream {
    forward!(reads to Self::with_log);
    forward!(summaries to Self::with_log);
    forward!(changes to Self::with_log);
    forward!(long work to Self::with_log, Self::with_log);

    fn append_batch_with(
        &self,
        records: &[NewRecord<'_>],
        options: AppendOptions,
    ) -> Result<Range<Offset>> {
        self.check_open()?;
        let offsets = self.log.append_batch_with(records, options)?;
        *lock(&self.own_end) = Some(offsets.end);
        Ok(offsets)
    }

    fn skip_to_because(&self, next: Offset, cause: GapCause) -> Result<()> {
        self.check_open()?;
        self.log.skip_to_because(next, cause)?;
        *lock(&self.own_end) = Some(next);
        Ok(())
    }

    fn subscribe(&self, from: Offset) -> Box<dyn Subscription + Send + '_> {
        self.log.subscribe(from)
    }

    fn generation(&self) -> u64 {
        self.log.generation()
    }

    fn sync(&self) -> Result<()> {
        self.log.sync()
    }

    fn close(self: Box<Self>) -> Result<()> {
        self.log.close()
    }
}
