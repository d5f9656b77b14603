//! A server's view of one log. Buffers frames, and stores them on the condition that the log is unchanged.

use std::sync::Arc;

use proglog::{Offset, format::Frame};
use proglog_engine::joined::{Mark, is_lost_race, lost_race};

use super::database::{Bug, Connection, Database, Row, missing, unavailable};
use crate::{ErrorKind, Result};

pub(super) struct Writer {
    connection: Arc<Connection>,
    /// The row that this server has caught up with.
    pub(super) head: Row,
    /// The newest row that a statement has returned.
    pub(super) latest: Row,
    /// The lowest offset. Unlike the log's end, it advances without a catch-up.
    pub(super) lowest: Offset,
    pub(super) generation: u64,
    pub(super) buffered: Vec<Frame>,
    /// The mark, the nonce and the outcome of a change that was sent, until [`Writer::store`] reports it.
    sent: Option<(Option<Mark>, u64, Result<Row>)>,
    /// Whether a race was lost since the last catch-up.
    pub(super) has_lost: bool,
    /// Whether a change was stored in this turn.
    pub(super) is_confirmed: bool,
}

impl Writer {
    pub(super) fn new(connection: Arc<Connection>, row: Row) -> Self {
        Self {
            connection,
            lowest: row.lowest,
            head: row.clone(),
            latest: row,
            generation: 0,
            buffered: Vec::new(),
            sent: None,
            has_lost: false,
            is_confirmed: false,
        }
    }

    pub(super) fn next(&self) -> Offset {
        self.head.next().plus(self.buffered.len() as u64)
    }

    /// Returns whether each offset means the same record in `head` and in `latest`.
    pub(super) fn has_same_history(&self) -> bool {
        self.head.edition.history() == self.latest.edition.history()
    }

    pub(super) fn see(&mut self, row: Row) {
        self.latest = row;
        if self.has_same_history() {
            self.lowest = self.latest.lowest.min(self.head.next());
        }
    }

    /// Reads the row into `latest`, and returns the database's time.
    pub(super) fn fetch(&mut self, statement: &'static str) -> Result<u64> {
        let (row, now_ms) = self.connection.query(statement, |database| {
            let row = database.rows.values().find(|it| it.id == self.head.id);
            Ok((row.ok_or_else(missing)?.clone(), database.now_ms))
        })?;
        self.see(row);
        Ok(now_ms)
    }

    pub(super) fn catch_up(&mut self) -> Result<()> {
        if self.has_lost {
            self.fetch("look")?;
            self.has_lost = false;
        }
        if self.buffered.is_empty() && self.sent.is_none() {
            let stamp = |it: &Row| (it.edition.era, it.reloads);
            self.generation += u64::from(stamp(&self.head) != stamp(&self.latest));
            (self.head, self.lowest) = (self.latest.clone(), self.latest.lowest);
        }
        Ok(())
    }

    pub(super) fn can_send(&self) -> bool {
        !self.has_lost && !self.head.has_ended && self.sent.is_none()
    }

    pub(super) fn buffer(&mut self, frames: Vec<Frame>) -> Result<()> {
        if self.has_lost || self.sent.is_some() {
            self.flush()?;
        }
        self.buffered.extend(frames);
        Ok(())
    }

    pub(super) fn flush(&mut self) -> Result<()> {
        match self.buffered.is_empty() && self.sent.is_none() && !self.has_lost {
            true => Ok(()),
            false => self.store(Some(Mark::Use)),
        }
    }

    /// Sends the buffered frames with `mark`. Returns whether the outcome is known.
    pub(super) fn send(&mut self, mark: Option<Mark>) -> bool {
        let nonce = fastrand::u64(1..);
        let outcome = (self.connection).commit("store", |it| self.apply(it, mark, nonce));
        !is_unknown(&self.sent.insert((mark, nonce, outcome)).2)
    }

    /// Stores the buffered frames with `mark`, or drops them on failure. Without a mark, only verifies `head`.
    pub(super) fn store(&mut self, mark: Option<Mark>) -> Result<()> {
        if self.has_lost {
            return Err(lost_race());
        } else if self.can_send() {
            self.send(mark);
        }
        let stored = match self.sent.take() {
            Some((mark, nonce, outcome)) if is_unknown(&outcome) => self.resolve(mark, nonce),
            Some((.., outcome)) => outcome,
            None => Err(missing()),
        };
        self.buffered.clear();
        self.head = stored.inspect_err(|error| {
            self.has_lost = is_lost_race(error);
            self.generation += u64::from(!self.has_lost);
        })?;
        self.is_confirmed = true;
        if self.latest.version <= self.head.version {
            self.see(self.head.clone());
        }
        Ok(())
    }

    fn apply(&self, database: &mut Database, mark: Option<Mark>, nonce: u64) -> Result<Row> {
        let (head, now_ms) = (&self.head, database.now_ms);
        let is_careless = database.bug == Some(Bug::AcceptsStaleVersion);
        let row = database.log(head.id).map_err(|_| lost_race())?;
        let is_current = row.version == head.version || is_careless && !self.buffered.is_empty();
        if !is_current || row.edition.era != head.edition.era || row.has_ended {
            return Err(lost_race());
        }
        self.change(row, mark, nonce);
        if mark.is_some() {
            row.used_ms = now_ms;
        }
        Ok(row.clone())
    }

    fn change(&self, row: &mut Row, mark: Option<Mark>, nonce: u64) {
        let end = row.index(self.head.next());
        let frames = Arc::make_mut(&mut row.frames);
        frames.truncate(end);
        frames.extend(self.buffered.iter().map(|it| (it.clone(), nonce)));
        row.version += u64::from(mark.is_some());
        row.reloads += u16::from(mark == Some(Mark::Reload));
        (row.has_ended, row.nonce) = (mark == Some(Mark::End), nonce);
    }

    /// Finds out whether a change was stored after its answer was lost. Raises the version, as a fence against the
    /// change's late arrival.
    fn resolve(&mut self, mark: Option<Mark>, nonce: u64) -> Result<Row> {
        let mut head = self.head.clone();
        let found = self.connection.commit("fence", |database| {
            let denies = database.bug == Some(Bug::DeniesStoredChange);
            Ok(database.log(head.id).ok().map(|row| {
                row.version += u64::from(row.version == head.version);
                let is_stored = row.nonce == nonce || row.frames.iter().any(|it| it.1 == nonce);
                let is_intact = row.lowest <= head.next() && row.reloads == head.reloads;
                (is_stored && !denies, is_intact)
            }))
        })?;
        match found {
            Some((true, _)) => {
                self.change(&mut head, mark, nonce);
                Ok(head)
            }
            Some((_, is_intact)) if is_intact || self.buffered.is_empty() => Err(lost_race()),
            _ => Err(unavailable()),
        }
    }

    /// Removes or replaces frames in one statement. Fails as a lost race if offsets may have been reused.
    pub(super) fn rewrite(&mut self, change: impl FnOnce(&mut Row) -> Result<()>) -> Result<()> {
        let (changed, row) = self.connection.commit("rewrite", |database| {
            let row = database.log(self.head.id)?;
            let changed = match row.edition.history() == self.head.edition.history() {
                true => change(row),
                false => Err(lost_race()),
            };
            Ok((changed, row.clone()))
        })?;
        self.see(row);
        changed
    }
}

fn is_unknown(outcome: &Result<Row>) -> bool {
    (outcome.as_ref()).is_err_and(|it| it.kind() == ErrorKind::Unavailable)
}
