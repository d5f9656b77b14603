//! Implements [`JoinedLog`] for a log on NATS.

use std::{
    sync::atomic::Ordering::SeqCst,
    time::{Duration, UNIX_EPOCH},
};

use proglog::Offset;
use proglog_engine::{
    joined::{Edition, JoinedLog, Mark, Tip},
    numbers::{LogId, LogVersion, Reloads},
};

use super::NatsLog;
use crate::{
    Result,
    block::Block,
    cluster::WRONG_SEQUENCE,
    lock,
    notices::{Notice, Notices},
    reader::SearchKey,
    wire::time_of,
    writer::Writer,
};

impl NatsLog {
    pub(super) fn with_writer<T>(&self, call: impl FnOnce(&mut Writer) -> Result<T>) -> Result<T> {
        call(lock(&self.writer).as_mut().map_err(|error| error.clone())?)
    }

    /// Removes the blocks below `offset`. Bypasses the writer, which may be out of date or in the middle of a turn.
    pub(super) fn remove_before(&self, offset: Offset) -> Result<()> {
        let reader = &self.reader;
        if offset <= reader.bounds().first.first {
            return Ok(());
        }
        let bounds = reader.refreshed()?;
        if offset > bounds.last.next {
            return bounds.check(offset);
        }
        let kept = reader.first_above(SearchKey::Offset, offset.0)?;
        if kept > bounds.first.first {
            self.purge_before(kept)?;
        }
        Ok(())
    }

    /// Removes the blocks below `offset`, which must be the start of a block or the log's end.
    fn purge_before(&self, offset: Offset) -> Result<()> {
        let (reader, stream) = (&self.reader, &self.reader.stream);
        let mut bounds = reader.bounds();
        let last = bounds.last;
        if offset == last.next && last.first < offset && bounds.sequence == last.sequence {
            // Purge first: a full stream has no space for the marker block.
            stream.purge(last.start(), None)?;
            let marker = Vec::from_iter(Block::after(last).to_messages());
            stream
                .cluster
                .retry(|| match stream.publish_after(&marker, last.sequence) {
                    // Ignore a lost race: any later block preserves the next offset, just as the marker would.
                    Err(fault) if !fault.is(WRONG_SEQUENCE) => Err(fault),
                    _ => Ok(()),
                })?;
            bounds = reader.refreshed()?;
        }
        if offset > bounds.first.first {
            let kept = if offset == bounds.last.next {
                bounds.last.start()
            } else {
                reader.search(SearchKey::Offset, offset.0)?
            };
            stream.purge(kept, None)?;
            bounds = reader.refreshed()?;
        }
        Notices::of_stream(stream).send(Notice::Published(bounds.sequence));
        Ok(())
    }
}

impl JoinedLog for NatsLog {
    fn identity(&self) -> LogId {
        LogId(self.reader.stream.number())
    }

    fn look(&self) -> Result<Tip> {
        let (bounds, status) = self.reader.stream.cluster.retry(|| self.reader.look())?;
        let since_1970 = |text| time_of(text)?.duration_since(UNIX_EPOCH).ok();
        let now = since_1970(&status.ts).unwrap_or_default();
        let is_last = bounds.sequence == status.state.last_seq;
        let changed = since_1970(&status.state.last_ts).filter(|_| is_last);
        Ok(Tip {
            lowest: bounds.first.first,
            next: bounds.last.next,
            version: LogVersion(bounds.sequence),
            idle: changed.map_or(Duration::ZERO, |it| now.saturating_sub(it)),
            now_ms: u64::try_from(now.as_millis()).unwrap_or(0),
            reloads: Reloads(bounds.last.reloads),
            has_ended: bounds.last.is_end,
            edition: Edition::default(),
        })
    }

    fn published(&self) -> Offset {
        Offset(self.counters.published.load(SeqCst))
    }

    fn catch_up(&self) -> Result<bool> {
        let announced = self.turns.as_ref().map_or(0, |it| it.take_sequence());
        self.with_writer(|writer| writer.catch_up(announced > self.reader.bounds().sequence))
    }

    fn begin_turn(&self) {
        let has_lost = self.with_writer(|writer| {
            writer.begin_turn();
            Ok(writer.has_lost())
        });
        (self.turns.iter()).for_each(|it| it.begin(has_lost == Ok(true)));
    }

    fn confirm(&self) -> Result<()> {
        self.with_writer(Writer::confirm)
    }

    fn end_turn(&self) {
        if self.with_writer(|writer| Ok(writer.has_lost())) != Ok(true) {
            self.turns.iter().for_each(|it| it.end());
        }
    }

    fn mark(&self, mark: Mark, version: Option<LogVersion>) -> Result<()> {
        self.with_writer(|writer| writer.mark(mark, version.map(|it| it.0)))
    }

    fn erase(&self) -> Result<()> {
        self.with_writer(Writer::erase)
    }
}
