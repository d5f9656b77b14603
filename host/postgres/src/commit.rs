//! Stores appends and marks, each at most once. The waiting changes of many logs share one statement.

use std::{
    sync::Arc,
    thread,
    time::{Duration, Instant},
};

use proglog::{Offset, format::Frame};
use proglog_engine::{
    Error, ErrorKind, Result,
    copy::joined,
    joined::{Mark, lost_race},
    random,
};

use crate::{
    block::Block,
    fault::Fault,
    group::Group,
    lookup::Head,
    notices::Notices,
    pool::{Lane, Pool},
    value::{Row, array},
};

/// The size limit for a change that shares a statement with others. A larger change runs alone.
const SHARED_BYTES_MAX: u64 = 128 << 10;
/// The backoff range for retrying a change while the log's row is locked.
const PAUSE_MIN: Duration = Duration::from_micros(200);
const PAUSE_MAX: Duration = Duration::from_millis(50);

/// A change that applies only if the log's head is still `before`. A change with neither blocks nor a mark just
/// confirms that `before` is current and durable.
pub(crate) struct Change {
    before: Head,
    after: Head,
    kind: &'static str,
    pub(crate) blocks: Vec<NewBlock>,
    bytes: u64,
    /// A random id stored with the change. After a lost response, it shows whether the change was committed.
    nonce: u64,
    writer: u64,
}

/// A log's head after a change.
#[derive(Clone, Copy)]
pub(crate) struct Stored {
    pub(crate) head: Head,
    /// Whether another program may wait for a notice of the change.
    pub(crate) is_heard: bool,
}

pub(crate) struct NewBlock {
    pub(crate) block: Block,
    latest_ms: u64,
    appended_ms: u64,
}

impl Change {
    pub(crate) fn new(before: Head, mark: Option<Mark>, is_conditional: bool, writer: u64) -> Self {
        let mut after = before;
        after.version = before.version.wrapping_add(mark.is_some().into());
        after.reloads = before
            .reloads
            .wrapping_add((mark == Some(Mark::Reload)).into());
        after.has_ended = mark == Some(Mark::End);
        let kind = match mark {
            None => "confirm",
            Some(Mark::Use) => "use",
            Some(Mark::Reload) => "reload",
            Some(Mark::End) if is_conditional => "expired",
            Some(Mark::End) => "deleted",
        };
        Self {
            before,
            after,
            kind,
            blocks: Vec::new(),
            bytes: 0,
            nonce: random(),
            writer,
        }
    }

    /// Reads the new head from the change's result row. Returns `None` if the log was locked.
    fn outcome(&self, row: &Row) -> Result<Option<Stored>> {
        match &*row.get::<String>("outcome")? {
            "stored" => Ok(Some(Stored {
                head: Head {
                    lowest: row.get("new_lowest")?,
                    bytes: row.get("new_bytes")?,
                    ..self.after
                },
                is_heard: row.get("is_heard")?,
            })),
            "skipped" => Ok(None),
            _ => Err(lost_race()),
        }
    }

    /// Adds `frames` as one block. The change must have been created with a [`Mark`], which raises the log's version.
    pub(crate) fn push(&mut self, frames: &[Frame], now_ms: u64) {
        let (first, after, mut appended_ms) = (self.after.next, &mut self.after, 0);
        for frame in frames {
            after.next = frame.offsets().end;
            if let Frame::Record(record) = frame {
                after.latest_ms = after.latest_ms.max(record.timestamp_ms().unwrap_or(0));
                // Clamp to now: a copied record with a future append time would block retention until that time.
                appended_ms = record
                    .appended_ms()
                    .unwrap_or(now_ms)
                    .clamp(appended_ms, now_ms);
            }
        }
        let block = Block {
            first,
            next: after.next,
            frames: joined(frames).into(),
        };
        self.bytes += block.frames.len() as u64;
        let latest_ms = after.latest_ms.min(i64::MAX.cast_unsigned());
        self.blocks.push(NewBlock {
            block,
            latest_ms,
            appended_ms,
        });
    }
}

pub(crate) struct Commits {
    pool: Arc<Pool>,
    notices: Arc<Notices>,
    group: Group<Arc<Change>, Row>,
}

impl Commits {
    pub(crate) fn new(pool: Arc<Pool>, notices: Arc<Notices>) -> Self {
        let group = Group::new();
        Self {
            pool,
            notices,
            group,
        }
    }

    /// Stores a change durably, and returns the log's new head. After an error other than a lost race, the change may
    /// have been stored.
    pub(crate) fn store(&self, change: &Arc<Change>) -> Result<Stored> {
        let (began, mut is_alone) = (Instant::now(), change.bytes > SHARED_BYTES_MAX);
        while began.elapsed() < self.pool.options.timeout {
            let mut is_in_doubt = false;
            let answer = self.pool.retry(|| {
                match self
                    .group
                    .ask(Arc::clone(change), is_alone, |all| self.run(all, !is_alone))
                {
                    Err(fault @ Fault::Unknown(_)) => {
                        is_in_doubt = true;
                        Err(self.pool.error(fault).into())
                    }
                    answer => answer,
                }
            });
            if is_in_doubt {
                return self.resolve(change);
            }
            // A lack of room, or a damaged page, may concern only other changes in the statement.
            if !is_alone
                && (answer.as_ref())
                    .is_err_and(|it| matches!(it.kind(), ErrorKind::Full | ErrorKind::Io))
            {
                is_alone = true;
                continue;
            } else if let Some(stored) = change.outcome(&answer?)? {
                return Ok(stored);
            } else if began.elapsed() > self.pool.patience() {
                self.pool.end_silent_transactions();
            }
            thread::sleep((began.elapsed() / 4).clamp(PAUSE_MIN, PAUSE_MAX));
        }
        let message = "another transaction keeps the log locked in PostgreSQL; look for it in pg_stat_activity";
        Err(Error::new(ErrorKind::Unavailable, message))
    }

    /// Tries once to store changes. Reports a locked log as a lost race; only [`Commits::store`] waits for locks.
    pub(crate) fn try_all(&self, all: &[Arc<Change>]) -> Result<Vec<Result<Stored>>, Fault> {
        let outcome =
            |(change, row): (&Arc<Change>, _)| change.outcome(&row)?.ok_or_else(lost_race);
        Ok(all.iter().zip(self.run(all, true)?).map(outcome).collect())
    }

    fn run(&self, all: &[Arc<Change>], is_shared: bool) -> Result<Vec<Row>, Fault> {
        const SQL: &str = "SELECT * FROM proglog.change($1, $2, $3, $4, $5, $6, $7, $8, $9, $10, $11, $12, $13, $14, $15, $16, $17)";
        let numbered = all.iter().zip(1_u64..);
        let blocks =
            numbered.flat_map(|(it, request)| it.blocks.iter().map(move |it| (request, it)));
        let blocks = Vec::from_iter(blocks);
        self.pool.note_use();
        let (rows, _) = self.pool.call(
            Lane::Write,
            is_shared,
            SQL,
            &[
                &self.notices.slot(),
                &array(all, |it| it.before.epoch),
                &array(all, |it| it.before.id),
                &array(all, |it| it.before.version),
                &array(all, |it| it.kind),
                &array(all, |it| it.after.next),
                &array(all, |it| it.bytes),
                &array(all, |it| it.after.latest_ms),
                &array(all, |it| it.nonce),
                &array(all, |it| it.writer),
                &array(&blocks, |it| it.0),
                &array(&blocks, |it| it.1.block.first),
                &array(&blocks, |it| it.1.block.next),
                &array(&blocks, |it| it.1.latest_ms),
                &array(&blocks, |it| it.1.appended_ms),
                &array(&blocks, |it| &*it.1.block.frames),
            ],
        )?;
        Ok(rows)
    }

    /// Finds out whether `change` was stored after its response was lost. First raises the log's version, so that the
    /// original statement fails if it arrives late. That update always writes, so its commit also waits until the
    /// standby has all earlier commits.
    pub(crate) fn resolve(&self, change: &Change) -> Result<Stored> {
        const FENCE: &str = "
            UPDATE proglog.logs SET version = version + (version = $2)::int WHERE id = $1 AND name IS NOT NULL RETURNING *";
        const FIND: &str = "SELECT FROM proglog.blocks WHERE log = $1 AND next = $2 AND nonce = $3";
        let Change {
            before,
            after,
            nonce,
            ..
        } = change;
        let found = self.pool.transaction(Lane::Write, |it| {
            it.query("SELECT FROM proglog.lock($1)", &[&before.id])?;
            let Some(row) = it.query(FENCE, &[&before.id, &before.version])?.pop() else {
                return Ok(None);
            };
            let is_stored = row.get::<u64>("nonce")? == *nonce
                || !it
                    .query(FIND, &[&before.id, &after.next, nonce])?
                    .is_empty();
            Ok(Some((Head::of(&row, it.epoch())?, is_stored)))
        })?;
        let is_intact =
            |now: Head, from: Offset| now.lowest <= from && now.reloads == before.reloads;
        match found {
            Some((_, true)) => Ok(Stored {
                head: Head {
                    bytes: before.bytes.wrapping_add(change.bytes),
                    ..*after
                },
                is_heard: true,
            }),
            // Report a lost race, so that the caller retries. A change without blocks is always safe to repeat.
            Some((now, _)) if change.blocks.is_empty() || is_intact(now, before.next) => {
                Err(lost_race())
            }
            _ => {
                let message = "an answer of PostgreSQL was lost while records were removed, so this request may have been carried out; send it again";
                Err(Error::new(ErrorKind::Unavailable, message))
            }
        }
    }

    /// Blocks other writers until `writer` stores a change or `time_ms` passes. Does nothing if another writer holds
    /// such a reservation.
    pub(crate) fn reserve_turn(&self, log: u64, writer: u64, time_ms: u64) -> Result<()> {
        const SQL: &str = "
            UPDATE proglog.logs SET turn = $2, turn_until_ms = proglog.now_ms() + $3
            WHERE id = $1 AND (turn IN (0, $2) OR turn_until_ms < proglog.now_ms())";
        self.pool
            .query(Lane::Write, SQL, &[&log, &writer, &time_ms])
            .map(drop)
    }
}
