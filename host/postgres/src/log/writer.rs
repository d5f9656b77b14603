//! Buffers the frames of a commit, and stores them on the condition that the log is unchanged.

use std::{any::Any, ops::Range, sync::Arc, time::Instant};

use proglog::{AppendOptions, NewRecord, Offset, embed::Sequencer, format::Frame};
use proglog_engine::{
    Engine, Error, ErrorKind, Result,
    blocks::{may_repeat, records},
    home::closed_stream,
    joined::{JoinedLog, Mark, Rewritable, Tip, is_lost_race, lost_race},
    lock,
    numbers::{History, LogId, LogVersion},
    random,
    wire::CLOSED_HEADER,
};

use super::{
    PostgresLog,
    reader::{Producers, tip},
};
use crate::{
    block::BLOCK_BYTES_MAX,
    commit::{Change, Stored},
    erasure::Selection,
    fault::Fault,
    lookup::Head,
    value::array,
};

/// Well below PostgreSQL's 1 GiB limit per statement, because PostgreSQL copies a statement several times.
const BATCH_BYTES_MAX: u64 = 256 << 20;
/// The buffer's size limit. Up to this size, all batches of a replica's push are committed together.
const BUFFERED_BYTES_MAX: u64 = 16 << 20;
/// After this many lost races in a row, a writer reserves the log. Each further loss lengthens the reservation.
const LOSSES_BEFORE_TURN: u64 = 2;
const TURN_MS_PER_LOSS: u64 = 50;
const TURN_MS_MAX: u64 = 1000;

pub(super) struct Writer {
    id: u64,
    /// The head that the buffered frames follow.
    base: Head,
    buffered: Vec<Frame>,
    buffered_bytes: u64,
    /// The change that [`JoinedLog::send_all`] built from the buffered frames, and its outcome if that is known.
    sent: Option<Box<Sent>>,
    /// The highest timestamp of the buffered records.
    latest_ms: u64,
    /// The producers of stored records. Excludes buffered records, which a lost race may still discard.
    pub(super) producers: Option<Producers>,
    /// Whether a race was lost since the writer last caught up.
    has_lost: bool,
    losses: u64,
    /// Whether a change was stored in this turn.
    is_confirmed: bool,
    /// Whether the last mark named a version.
    is_mark_conditional: bool,
    /// The last `Edition::history` for which [`PostgresLog::check_life`] passed. Only used outside a server.
    checked_history: Option<History>,
    /// The log's end when it was opened, or after this writer's last frames.
    own_end: Offset,
}

type Sent = (Arc<Change>, Option<Result<Stored>>);

impl Writer {
    pub(super) fn new(base: Head) -> Self {
        Self {
            id: random().max(1),
            base,
            buffered: Vec::new(),
            buffered_bytes: 0,
            sent: None,
            latest_ms: 0,
            producers: None,
            has_lost: false,
            losses: 0,
            is_confirmed: false,
            is_mark_conditional: false,
            checked_history: None,
            own_end: base.next,
        }
    }

    pub(super) fn next(&self) -> Offset {
        self.buffered
            .last()
            .map_or(self.base.next, |it| it.offsets().end)
    }

    /// Buffers a batch, unless it duplicates a batch that is already in the log.
    pub(super) fn append(
        &mut self,
        log: &PostgresLog,
        batch: &[NewRecord<'_>],
        options: AppendOptions,
    ) -> Result<Range<Offset>> {
        // Skip the duplicate check for copied records, and for streams, whose server deduplicates retries itself.
        let is_checked = options.copied || log.is_joined && log.home.is_stream();
        let must_check = !is_checked && batch.iter().any(|it| it.producer.is_some());
        if must_check && may_repeat(batch, self.buffered.iter()) {
            self.flush(log)?;
        }
        let (next, latest_ms) = (self.next(), self.latest_ms.max(self.base.latest_ms));
        let sequencer = match must_check {
            true => log.producers(&mut self.producers, self.base)?,
            false => &Sequencer::new(log.options.clone()),
        };
        let (offsets, frames) = sequencer.encode(batch, options, next, latest_ms)?;
        if !log.is_joined && !frames.is_empty() {
            self.check_still_open(log)?;
        }
        self.buffer(log, frames.checked_from(next)?)?;
        Ok(offsets)
    }

    /// Fails if a server has closed the stream since this writer opened it. Ignores older and copied closing records,
    /// which a fork may have inherited.
    fn check_still_open(&self, log: &PostgresLog) -> Result<()> {
        let Head { lowest, next, .. } = self.base;
        if !log.home.is_stream() || [self.own_end, lowest].contains(&next) {
            return Ok(());
        }
        match log.read(Offset(next.0 - 1)) {
            Ok(last) if last.headers().any(|it| it.0 == CLOSED_HEADER) => {
                Err(closed_stream(&log.home))
            }
            Err(error) if error.kind() == ErrorKind::Unavailable => Err(error),
            _ => Ok(()),
        }
    }

    /// Buffers frames. They will be stored together.
    pub(super) fn buffer(&mut self, log: &PostgresLog, frames: Vec<Frame>) -> Result<()> {
        let bytes = check_size(&frames)?;
        if self.has_lost || self.sent.is_some() || self.buffered_bytes + bytes > BUFFERED_BYTES_MAX
        {
            self.flush(log)?;
        }
        self.latest_ms = records(&frames)
            .filter_map(|it| it.timestamp_ms())
            .fold(self.latest_ms, u64::max);
        self.buffered_bytes += bytes;
        self.buffered.extend(frames);
        Ok(())
    }

    pub(super) fn flush(&mut self, log: &PostgresLog) -> Result<()> {
        match self.buffered.is_empty() && self.sent.is_none() && !(self.has_lost && log.is_joined) {
            true => Ok(()),
            false => self.store(log, Some(Mark::Use)),
        }
    }

    pub(super) fn close(&mut self, log: &PostgresLog) -> Result<()> {
        self.has_lost = false;
        self.flush(log)
    }

    /// Stores the buffered frames with `mark`, or drops them on failure. Without a mark, only verifies `base`.
    fn store(&mut self, log: &PostgresLog, mark: Option<Mark>) -> Result<()> {
        let commits = &log.home.database.commits;
        let (change, stored) = match self.sent.take() {
            Some(sent) => *sent,
            None if self.has_lost => return Err(lost_race()),
            None => {
                let change = self.change(log, mark);
                let stored = match self.base.has_ended {
                    true => Err(log.home.missing()),
                    false => commits.store(&change),
                };
                (change, Some(stored))
            }
        };
        let stored = stored.unwrap_or_else(|| commits.resolve(&change));
        (self.buffered, self.buffered_bytes, self.latest_ms) = (Vec::new(), 0, 0);
        let mut seen = lock(&log.seen);
        seen.buffered_next = None;
        let Stored { head, is_heard } = stored.inspect_err(|error| {
            self.has_lost = is_lost_race(error);
            self.losses += u64::from(self.has_lost);
            // Start a new generation to signal the loss, unless the race was lost: then the caller knows of it.
            seen.generation += u64::from(!self.has_lost);
        })?;
        if !change.blocks.is_empty() {
            self.own_end = head.next;
        }
        let has_changed = head.version != self.base.version;
        (self.base, self.is_confirmed, self.losses) = (head, true, 0);
        if log.is_joined {
            seen.head = head;
        }
        drop(seen);
        log.see(head, &array(&change.blocks, |it| it.block.clone()));
        if has_changed && !head.is_pending {
            log.home.announce(is_heard, false);
        }
        Ok(())
    }

    fn change(&self, log: &PostgresLog, mark: Option<Mark>) -> Arc<Change> {
        let mut change = Change::new(self.base, mark, self.is_mark_conditional, self.id);
        let bytes_max = BLOCK_BYTES_MAX.min(log.options.segment_bytes_max);
        let (mut rest, now_ms) = (&self.buffered[..], log.options.clock.now_ms().unwrap_or(0));
        while !rest.is_empty() {
            let mut bytes = 0;
            let fitting = rest.iter().take_while(|it| {
                bytes += it.bytes().len() as u64;
                bytes <= bytes_max
            });
            let (block, later) = rest.split_at(fitting.count().max(1));
            change.push(block, now_ms);
            rest = later;
        }
        Arc::new(change)
    }

    fn can_send(&self) -> bool {
        !self.has_lost && !self.base.has_ended && self.sent.is_none()
    }

    fn catch_up(&mut self, log: &PostgresLog) -> Result<()> {
        if self.has_lost {
            if self.losses >= LOSSES_BEFORE_TURN {
                let time_ms = TURN_MS_MAX.min(self.losses * TURN_MS_PER_LOSS);
                log.home
                    .database
                    .commits
                    .reserve_turn(log.id, self.id, time_ms)?;
            }
            log.fetch_head()?;
            self.has_lost = false;
        }
        if self.buffered.is_empty() && self.sent.is_none() {
            self.base = lock(&log.seen).catch_up();
        }
        Ok(())
    }

    /// Stores the buffered frames. Commits even if this turn has stored nothing, because the server's responses may
    /// rely on data that the standby still lacks. A new commit waits until the standby has that data.
    fn confirm(&mut self, log: &PostgresLog) -> Result<()> {
        self.flush(log)?;
        match self.is_confirmed {
            true => Ok(()),
            false => self.store(log, None),
        }
    }
}

impl PostgresLog {
    pub(super) fn with_writer<T>(&self, call: impl FnOnce(&mut Writer) -> Result<T>) -> Result<T> {
        call(lock(&self.writer).as_mut().map_err(|error| error.clone())?)
    }

    /// Runs `change` and stores its frames, unless a joined server may buffer them. Outside a server, confirms the head
    /// even if `change` fails, because the offsets in a conflict error must be current.
    pub(super) fn change<T>(
        &self,
        may_buffer: bool,
        change: impl Fn(&mut Writer) -> Result<T>,
    ) -> Result<T> {
        self.with_writer(|writer| {
            if self.is_joined {
                let changed = change(writer);
                match may_buffer && !writer.buffered.is_empty() {
                    true => lock(&self.seen).buffered_next = Some(writer.next()),
                    false => writer.flush(self)?,
                }
                return changed;
            }
            let (began, timeout) = (Instant::now(), self.home.database.pool.options.timeout);
            loop {
                writer.is_confirmed = false;
                writer.catch_up(self)?;
                let history = Some(writer.base.edition().history());
                if self.home.is_stream()
                    && !writer.base.is_pending
                    && writer.checked_history != history
                {
                    self.check_life(&writer.base)?;
                    writer.checked_history = history;
                }
                let changed = change(writer);
                match writer.confirm(self) {
                    Err(error) if is_lost_race(&error) && began.elapsed() < 2 * timeout => {}
                    confirmed => return confirmed.and(changed),
                }
            }
        })
    }
}

impl JoinedLog for PostgresLog {
    fn identity(&self) -> LogId {
        LogId(self.id)
    }

    fn look(&self) -> Result<Tip> {
        Ok(tip(&self.fetch_news()?))
    }

    fn first_look(&self) -> Option<(Instant, Tip)> {
        lock(&self.seen).first_look.take().map(|it| *it)
    }

    fn published(&self) -> Offset {
        self.head().next
    }

    fn catch_up(&self) -> Result<bool> {
        self.with_writer(|writer| writer.catch_up(self).map(|()| writer.base.has_ended))
    }

    fn begin_turn(&self) {
        if let Ok(writer) = &mut *lock(&self.writer) {
            writer.is_confirmed = false;
        }
    }

    fn can_send(&self) -> bool {
        (self.writer.try_lock()).is_ok_and(|it| it.as_ref().is_ok_and(Writer::can_send))
            && lock(&self.seen).is_caught_up()
            && !self.home.database.pool.is_down()
    }

    fn send_all(&self, logs: &[&dyn JoinedLog]) -> bool {
        let logs = logs
            .iter()
            .filter_map(|&it| (it as &dyn Any).downcast_ref::<Self>());
        let mut locked = Vec::from_iter(logs.map(|log| (log, lock(&log.writer))));
        let prepared = locked.iter_mut().filter_map(|(log, writer)| {
            let writer = writer.as_mut().ok().filter(|it| it.can_send())?;
            let mark = (!writer.buffered.is_empty()).then_some(Mark::Use);
            Some((writer.change(log, mark), writer))
        });
        let (changes, writers): (Vec<_>, Vec<_>) = prepared.unzip();
        let commits = &self.home.database.commits;
        let mut outcomes = commits.try_all(&changes).map(Vec::into_iter);
        for (change, writer) in changes.into_iter().zip(writers) {
            let outcome = match &mut outcomes {
                Ok(outcomes) => outcomes.next(),
                Err(Fault::Unknown(_)) => None,
                // Nothing was stored. Report a lost race: the retry will wait out the fault or report it.
                Err(_) => Some(Err(lost_race())),
            };
            writer.sent = Some(Box::new((change, outcome)));
        }
        outcomes.is_ok()
    }

    fn confirm(&self) -> Result<()> {
        self.with_writer(|writer| writer.confirm(self))
    }

    /// Does nothing, because storing a change already releases the writer's reservation.
    fn end_turn(&self) {}

    fn mark(&self, mark: Mark, version: Option<LogVersion>) -> Result<()> {
        self.with_writer(|writer| {
            writer.flush(self)?;
            writer.is_mark_conditional = version.is_some();
            match version.is_none_or(|it| it == LogVersion(writer.base.version)) {
                true => writer.store(self, Some(mark)),
                false => Err(lost_race()),
            }
        })
    }

    fn rewritable(&self) -> Option<&dyn Rewritable> {
        Some(self)
    }

    fn erase(&self) -> Result<()> {
        self.with_writer(|writer| {
            self.home.erase(Selection::of_id(self.id))?;
            writer.is_confirmed = true;
            Ok(())
        })
    }
}

/// Fails if these frames cannot be stored together. Returns their size in bytes.
pub(crate) fn check_size(frames: &[Frame]) -> Result<u64> {
    let bytes = frames.iter().map(|it| it.bytes().len() as u64).sum();
    if bytes > BATCH_BYTES_MAX {
        let message = format!(
            "a batch has {bytes} bytes, but the limit in PostgreSQL is {BATCH_BYTES_MAX}; split it"
        );
        return Err(Error::new(ErrorKind::TooLarge, message));
    }
    Ok(bytes)
}
