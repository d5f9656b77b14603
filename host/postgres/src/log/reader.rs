//! Tracks the head of a log, and reads its blocks.

use std::time::{Duration, Instant};

use proglog::{
    Offset,
    embed::Sequencer,
    format::{Frame, Frames},
};
use proglog_engine::{
    Error, Result,
    blocks::{PRODUCER_WINDOW_BYTES, PRODUCER_WINDOW_FRAMES, find_producers, frames_from, records},
    joined::{Tip, lost_race},
    lock,
    numbers::{LogVersion, Reloads},
    scan::READ_BYTES,
};

use super::PostgresLog;
use crate::{
    block::{Block, bytes_of, damaged, unreadable},
    lookup::{Found, Head, Lookup, SMALL_BYTES},
};

/// The size limit of an open log's block cache.
const KEPT_BYTES_MAX: usize = 256 << 10;
/// How many older blocks stay cached when new ones arrive, for subscribers that lag slightly.
const EARLIER_BLOCKS: usize = 3;
/// The maximum number of bytes that one statement reads, unless a single block is larger.
const FETCHED_BYTES_MAX: usize = 8 << 20;

pub(super) struct Seen {
    /// The head that reads use. On a joined server, it may lag behind `latest` until the next catch-up.
    pub(super) head: Head,
    /// The newest head that any statement has returned.
    latest: Head,
    /// The most recently read or written blocks. Cleared when the [`Head::stamp`] of `latest` changes.
    blocks: Vec<Block>,
    /// The offset after the buffered records, if there are any.
    pub(super) buffered_next: Option<Offset>,
    pub(super) generation: u64,
    /// True from opening until the first call of `Engine::check`.
    pub(super) is_new: bool,
    /// The result of `JoinedLog::first_look`, until that is called.
    pub(super) first_look: Option<Box<(Instant, Tip)>>,
}

/// A sequencer that knows the log's producers, and the head up to which it has read.
pub(super) struct Producers(Sequencer, Head);

impl Seen {
    pub(super) fn new(found: Found) -> Self {
        Self {
            first_look: Some(Box::new((found.asked, tip(&found)))),
            head: found.head,
            latest: found.head,
            blocks: found.blocks,
            buffered_next: None,
            generation: 0,
            is_new: true,
        }
    }

    pub(super) fn memory_bytes(&self) -> u64 {
        (bytes_of(&self.blocks) + self.blocks.capacity() * size_of::<Block>()) as u64
    }

    pub(super) fn is_caught_up(&self) -> bool {
        (self.latest.epoch, self.latest.version) == (self.head.epoch, self.head.version)
    }

    pub(super) fn catch_up(&mut self) -> Head {
        self.generation += u64::from(self.head.stamp() != self.latest.stamp());
        self.head = self.latest;
        self.head
    }

    fn keep(&mut self, new: &[Block]) {
        let Some(first) = new.first().filter(|_| bytes_of(new) <= KEPT_BYTES_MAX) else {
            return;
        };
        let earlier = &self.blocks[self.blocks.len().saturating_sub(EARLIER_BLOCKS)..];
        let continues = earlier.last().is_some_and(|it| it.next == first.first);
        self.blocks = match continues && bytes_of(earlier) as u64 <= SMALL_BYTES {
            true => [earlier, new].concat(),
            false => new.to_vec(),
        };
    }

    /// Fails if `offset` is out of range, or if a cut or a new epoch has invalidated `head`.
    fn check(&self, offset: Offset) -> Result<()> {
        let Head { lowest, next, .. } = self.head;
        if !self.latest.has_offsets_of(&self.head) {
            return Err(lost_race());
        }
        match (lowest..next).contains(&offset) {
            true => Ok(()),
            false => Err(proglog::Error::OffsetOutOfRange {
                offset,
                lowest,
                next,
            }
            .into()),
        }
    }

    /// Returns the cached blocks starting at `from`, or `None` unless they cover `bytes` bytes or reach the log's end.
    fn kept(&self, from: Offset, bytes: usize) -> Option<Vec<Block>> {
        let blocks = &self.blocks[self.blocks.partition_point(|it| it.next <= from)..];
        let (first, rest) = blocks.split_first().filter(|it| it.0.first <= from)?;
        match bytes <= 1 {
            true => Some(vec![first.clone()]),
            false => (bytes_of(rest) >= bytes || blocks.last()?.next >= self.head.next)
                .then(|| blocks.to_vec()),
        }
    }
}

pub(super) fn tip(&Found { head, now_ms, .. }: &Found) -> Tip {
    Tip {
        lowest: head.lowest,
        next: head.next,
        version: LogVersion(head.version),
        idle: Duration::from_millis(now_ms.saturating_sub(head.used_ms)),
        now_ms,
        reloads: Reloads((head.stamp() & 0xffff) as u16),
        edition: head.edition(),
        has_ended: head.has_ended,
    }
}

impl PostgresLog {
    pub(crate) fn head(&self) -> Head {
        lock(&self.seen).head
    }

    /// Caches the head and blocks that a statement returned. Results may arrive out of order.
    pub(super) fn see(&self, head: Head, blocks: &[Block]) {
        self.home.drop_preload();
        let seen = &mut *lock(&self.seen);
        let is_newer = match head.epoch == seen.latest.epoch {
            true => (head.version, head.lowest) >= (seen.latest.version, seen.latest.lowest),
            false => head.epoch == self.home.database.pool.epoch(),
        };
        if is_newer && std::mem::replace(&mut seen.latest, head).stamp() != head.stamp() {
            seen.blocks.clear();
        }
        let latest = seen.latest;
        if head.stamp() == latest.stamp() {
            seen.keep(blocks);
        }
        if !self.is_joined || seen.is_caught_up() {
            seen.catch_up();
        } else if latest.has_offsets_of(&seen.head) {
            // Clamp to the known end: other servers may have removed records that this server has not seen yet.
            seen.head.lowest = latest.lowest.min(seen.head.next);
        }
    }

    fn see_found(&self, found: Option<Found>) -> Result<Found> {
        let found = found.filter(|it| it.head.id == self.id);
        let found = found.ok_or_else(|| self.home.missing())?;
        self.see(found.head, &found.blocks);
        Ok(found)
    }

    /// Builds a lookup for the head, and for the new blocks if they are small.
    fn news(&self) -> Lookup {
        let start = Some(lock(&self.seen).latest.next);
        Lookup {
            start,
            block_bytes: SMALL_BYTES,
            ..Lookup::default()
        }
    }

    pub(super) fn fetch_news(&self) -> Result<Found> {
        self.see_found(self.home.find(&self.news())?)
    }

    pub(crate) fn fetch_head(&self) -> Result<Head> {
        Ok(self.fetch_news()?.head)
    }

    /// Reads the head for a health check. That does not count as a use, and does not wake a database at rest.
    pub(super) fn check_head(&self) -> Result<()> {
        let database = &self.home.database;
        match database.pool.unused_since().filter(|_| self.is_joined) {
            Some(_) => Ok(()),
            None => {
                (self.see_found(database.lookups.find(&self.home.place, &self.news())?)).map(drop)
            }
        }
    }

    /// Like [`PostgresLog::fetch_head`], but without retries.
    pub(super) fn refresh_once(&self) -> Result<()> {
        let database = &self.home.database;
        let found = database.lookups.attempt(&self.home.place, &self.news());
        self.see_found(found.map_err(|it| database.pool.error(it))?)
            .map(drop)
    }

    /// Returns the block that contains `from`, and enough of the following ones for about `bytes` bytes.
    pub(crate) fn blocks(&self, from: Offset, bytes: usize) -> Result<Vec<Block>> {
        let seen = lock(&self.seen);
        seen.check(from)?;
        let (head, kept) = (seen.head, seen.kept(from, bytes));
        drop(seen);
        if let Some(kept) = kept {
            return Ok(kept);
        }
        let lookup = Lookup {
            start: Some(from),
            block_bytes: bytes.clamp(1, FETCHED_BYTES_MAX) as u64,
            needs_block: true,
            ..Lookup::default()
        };
        let found = self.see_found(self.home.find(&lookup)?)?;
        if self.is_joined && !found.head.has_offsets_of(&head) {
            return Err(lost_race());
        }
        lock(&self.seen).check(from)?;
        match found
            .blocks
            .first()
            .is_some_and(|it| (it.first..it.next).contains(&from))
        {
            true => Ok(found.blocks),
            false => Err(self.named(&unreadable(from, &damaged(from, "it is missing")))),
        }
    }

    fn named(&self, error: &Error) -> Error {
        Error::new(error.kind(), format!("{}: {error}", self.home))
    }

    /// Returns the frames of the block that contains `offset`.
    pub(super) fn frames_around(&self, offset: Offset) -> Result<Vec<Frame>> {
        self.blocks(offset, 1)?[0]
            .frames_around(offset)
            .map_err(|it| self.named(&it))
    }

    /// Reads up to `bytes_max` bytes of frames. Stops before a damaged or missing block, which the next call reports.
    pub(super) fn batch(&self, mut from: Offset, bytes_max: usize) -> Result<Frames> {
        let (mut batch, end) = (Vec::new(), self.head().next);
        while batch.is_empty() && from != end {
            for block in self.blocks(from, bytes_max)? {
                let frames = match block.frames_around(from) {
                    Ok(frames) if block.first <= from => frames,
                    Err(error) if batch.is_empty() && from < end => return Err(self.named(&error)),
                    _ => break,
                };
                for frame in frames_from(&frames, from) {
                    let bytes = frame.bytes();
                    if from >= end || !batch.is_empty() && batch.len() + bytes.len() > bytes_max {
                        return Ok(Frames::new(batch));
                    }
                    if !batch.is_empty() || matches!(frame, Frame::Record(_)) {
                        batch.extend_from_slice(&bytes);
                    }
                    from = frame.offsets().end.min(end);
                }
            }
        }
        Ok(Frames::new(batch))
    }

    /// Returns the offset of the first record with this timestamp or a later one.
    pub(super) fn search_time(&self, timestamp_ms: u64) -> Result<Offset> {
        // Binary-search the blocks by offset, so that `latest_ms` needs no index.
        const SQL: &str = "
            WITH RECURSIVE search (low, high) AS (
                SELECT lowest, next FROM proglog.heads WHERE id = $1
                UNION
                SELECT CASE WHEN latest_ms < $2 THEN next ELSE low END, CASE WHEN latest_ms < $2 THEN high ELSE first END
                FROM search, LATERAL (
                    SELECT first, next, latest_ms FROM proglog.blocks
                    WHERE log = $1 AND next > (low + div(high::numeric - low, 2))::bigint ORDER BY next LIMIT 1
                ) middle WHERE low < high
            ) SELECT low FROM search ORDER BY low DESC LIMIT 1";
        let wanted = i64::try_from(timestamp_ms).unwrap_or(i64::MAX);
        let row = self.home.database.read(SQL, &[&self.id, &wanted])?.pop();
        let (mut from, end) = (
            row.ok_or_else(|| self.home.missing())?.get("low")?,
            self.head().next,
        );
        // Search later blocks too: the record that set this block's `latest_ms` may have been removed.
        let mut bytes = 1;
        while from < end {
            for block in self.blocks(from, std::mem::replace(&mut bytes, READ_BYTES))? {
                if let Some(found) =
                    records(&block.parse()?).find(|it| it.timestamp_ms() >= Some(timestamp_ms))
                {
                    return Ok(found.offset().min(end));
                }
                from = block.next;
            }
        }
        Ok(end)
    }

    /// Returns a sequencer that knows the producers up to `head`. It reads only the records that `known` lacks.
    pub(super) fn producers<'a>(
        &self,
        known: &'a mut Option<Producers>,
        head: Head,
    ) -> Result<&'a Sequencer> {
        let is_usable = |Producers(_, read): &Producers| {
            read.has_offsets_of(&head)
                && head.next.since(read.next) <= PRODUCER_WINDOW_FRAMES
                && head.bytes.saturating_sub(read.bytes) <= PRODUCER_WINDOW_BYTES
        };
        let (mut sequencer, from) = match known.take().filter(is_usable) {
            Some(Producers(sequencer, read)) => (sequencer, read.next),
            None => (
                Sequencer::new(self.options.clone()),
                self.window_start(head)?,
            ),
        };
        let read = |from| {
            let found = Vec::from_iter(self.batch(from, READ_BYTES)?.flatten());
            let next = found.last().map_or(head.next, |it| it.offset().next());
            Ok((found, next))
        };
        let skipped = find_producers(&mut sequencer, from..head.next, || self.head().lowest, read)?;
        if let Some(error) = skipped.damage {
            tracing::warn!("{error}");
        }
        Ok(&known.insert(Producers(sequencer, head)).0)
    }

    /// Returns the offset at which the search for producers begins.
    fn window_start(&self, head: Head) -> Result<Offset> {
        // Estimate one frame per offset, capped at one per 16 bytes because a single gap frame can span many offsets.
        const SQL: &str = "
            SELECT first FROM (
                SELECT first, sum(length(frames)) OVER newer AS bytes,
                    sum(least(next::numeric - first, length(frames) / 16)) OVER newer AS frames
                FROM proglog.blocks WHERE log = $1 WINDOW newer AS (ORDER BY next DESC ROWS UNBOUNDED PRECEDING)
            ) block WHERE bytes >= $2 OR frames >= $3 LIMIT 1";
        if head.bytes <= PRODUCER_WINDOW_BYTES
            && head.next.since(head.lowest) <= PRODUCER_WINDOW_FRAMES
        {
            return Ok(head.lowest);
        }
        let rows = self.home.database.read(
            SQL,
            &[&self.id, &PRODUCER_WINDOW_BYTES, &PRODUCER_WINDOW_FRAMES],
        )?;
        rows.first().map_or(Ok(head.lowest), |it| it.get("first"))
    }
}
