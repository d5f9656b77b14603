//! `streams.catalog`: the catalog's rows, as a store of records without an index. Each record is a [`Batch`] in JSON.
//!
//! A write appends the rows that have changed, and ends with a [`Summary`]. A later row replaces an earlier one of its name.
//! The file is replaced once most of its rows are outdated. On NATS, which cannot append to a file, each write replaces it.

use std::{
    borrow::Cow,
    collections::{BTreeSet, HashMap},
    mem,
    sync::{Arc, atomic::Ordering::SeqCst},
    time::Duration,
};

use proglog::{
    AppendOptions, Clock, NewRecord, Offset, Options,
    embed::Sequencer,
    format::{Frame, Frames},
};
use proglog_engine::{
    catalog::End,
    numbers::{Life, Revision, StreamId},
};
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;
use tokio::time::Instant;

use super::{
    CatalogState, FILE, Inventory, OwnCatalog, Stage,
    index::{Index, Name, RemovedRow},
    row::Row,
    time::{Readings, Run},
};
use crate::{
    Error, ErrorKind, Result, lock,
    metadata::seal::{self, Imprint, Seal},
    storage::home::disk::failed,
    streams::accounts::UNMEASURED,
};

const VERSION: u32 = 1;
const BATCH_ROWS: usize = 1000;
/// The least time between two writes on NATS.
const PAUSE_ON_NATS: Duration = Duration::from_secs(10);

#[derive(Default, Serialize, Deserialize)]
struct Batch<'a> {
    version: u32,
    /// The configurations that the rows refer to.
    #[serde(borrow)]
    templates: Vec<&'a RawValue>,
    rows: Vec<StoredRow<'a>>,
    /// One for each row. Version 0.4.0 writes none, so a row that it has changed expects no files.
    #[serde(default)]
    inventories: Vec<Inventory>,
    removed: Vec<(Cow<'a, str>, RemovedRow)>,
    summary: Option<Summary>,
}

/// A row's name, position, id, life, template, end, size, last use, next check and stamp.
type StoredRow<'a> = (
    Cow<'a, str>,
    u64,
    StreamId,
    Life,
    usize,
    Option<(Offset, Offset, Life, Revision, bool)>,
    Option<u64>,
    u64,
    Option<u64>,
    u64,
);

#[derive(Serialize, Deserialize)]
struct Summary {
    seal: Imprint,
    /// All 0 if a restore wrote the file.
    readings: Readings,
    /// Whether the server stopped here.
    is_clean: bool,
    /// Whether the rows have all forks.
    has_forks: bool,
    /// Whether the inventories have every removal of old segments.
    #[serde(default)]
    has_beginnings: bool,
    /// The file has every change up to this position, or a row that the comparison will find changed.
    position: u64,
    horizon: u64,
    uses_known_from_ms: u64,
    /// `None` if they are those of the summary before.
    runs: Option<Vec<Run>>,
}

/// What this run knows of the files.
#[derive(Default)]
pub(super) struct Stored {
    /// The file's size, unless it must be replaced.
    bytes: Option<u64>,
    records: u64,
    /// The number of rows, removals and summaries in the file.
    rows: usize,
    /// The seal in [`seal::FILE`], and whether that file lists expired streams.
    seal: Option<(Imprint, bool)>,
    /// The seal that the last run left.
    found_seal: Option<Imprint>,
    /// The readings of the last run that served clients, and whether it stopped cleanly.
    last: Option<(Readings, bool)>,
    /// The last [`Summary::position`] of this run.
    pub(super) position: Option<u64>,
    written: Option<Instant>,
    is_closed: bool,
}

/// Why the catalog is stored.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(in crate::streams) enum Occasion {
    /// Any rows that have changed can be written now.
    Routine,
    /// A request waits until its use of a stream is stored.
    Use,
    /// A cursor will name this position.
    Cursor(u64),
    Stop,
}

impl OwnCatalog {
    /// Breaks the seal before any stream is used. If the server is killed before it stores its uses, none then counts as known.
    pub(in crate::streams) fn begin_run(&self) {
        let (stored, (expired, found_seal)) = (&mut *lock(&self.stored), Seal::read(&self.server));
        stored.found_seal = found_seal;
        lock(&self.state).expired.extend(&expired);
        if found_seal.is_some() {
            // Ignore errors: the seal is broken then too.
            let _ = self.renew_seal(stored, expired);
        }
    }

    fn renew_seal(
        &self,
        stored: &mut Stored,
        expired: BTreeSet<(StreamId, Life)>,
    ) -> Result<Imprint> {
        let has_expired = !expired.is_empty();
        let seal = Seal::renew(&self.server, expired).inspect_err(|_| self.break_seal(stored))?;
        stored.seal = Some((seal, has_expired));
        Ok(seal)
    }

    /// Removes one of the two files, which works on a full disk. Spares a list of expired streams, or they would come back.
    fn break_seal(&self, stored: &mut Stored) {
        let has_expired = !lock(&self.state).expired.is_empty();
        (stored.seal, stored.bytes) = (None, None);
        // Ignore errors: after a kill, streams have grace.
        let _ = (self.server.backend).remove(if has_expired { FILE } else { seal::FILE });
    }

    /// Returns a function that stores only the list of expired streams, if there are any.
    pub(in crate::streams) fn expired_alone(&self) -> Option<impl FnOnce() -> Result<()>> {
        let expired = BTreeSet::from_iter(lock(&self.state).expired.iter().copied());
        (!expired.is_empty()).then_some(|| Seal::renew(&self.server, expired).map(drop))
    }

    /// Reads the file for a program that will not write it.
    pub(super) fn peek(&self, is_trusted: bool) {
        lock(&self.stored).found_seal = Seal::read(&self.server).1;
        self.read(is_trusted);
    }

    /// Reads the file, as far as it is sound. If it `is_trusted`, its streams must exist even if its seal is broken.
    pub(super) fn read(&self, is_trusted: bool) {
        let stored = &mut *lock(&self.stored);
        let content = self.server.backend.read(FILE);
        let (mut index, mut runs, mut last) = (Index::default(), Vec::new(), None::<Summary>);
        let mut is_whole = content.is_ok();
        let content = content.ok().flatten();
        stored.bytes = content.as_ref().map(|it| it.len() as u64);
        let mut frames = Frames::new(content.unwrap_or_default());
        while let Some(frame) = frames.next_frame() {
            let batch = match &frame {
                Ok(Frame::Record(it)) if it.is_checked() && it.offset().0 == stored.records => {
                    serde_json::from_slice::<Batch<'_>>(it.value()).ok()
                }
                _ => None,
            };
            let Some(mut batch) = batch.filter(|it| it.version == VERSION) else {
                is_whole = false;
                break;
            };
            stored.records += 1;
            stored.rows += batch.rows.len() + batch.removed.len() + 1;
            is_whole = batch.summary.is_some();
            if let Some(mut summary) = batch.summary.take() {
                runs = summary.runs.take().unwrap_or(runs);
                last = Some(summary);
            }
            self.add_rows(&mut index, batch);
        }
        if !is_whole {
            tracing::warn!("{FILE} in {} is damaged, and is rebuilt", self.server);
            stored.bytes = None;
        }
        let state = &mut *lock(&self.state);
        let is_current = is_whole
            && last
                .as_ref()
                .is_some_and(|it| Some(it.seal) == stored.found_seal);
        if let Some(last) = &last {
            let is_copy = stored.found_seal.is_some_and(|it| it.is_copy_of(last.seal));
            // A copy accepts no cursors: their clients may have read records that only the original has.
            runs.retain(|_| !is_copy);
            state.had_forks = is_current && last.has_forks;
            // Only a stop sets `has_beginnings`. A running server may remove streams while it is copied.
            state.had_beginnings = (is_current || is_whole && is_copy) && last.has_beginnings;
        }
        state.had_streams = state.had_forks || state.had_beginnings || is_trusted;
        last.take_if(|it| it.readings == Readings::default());
        stored.last = last.as_ref().map(|it| (it.readings, it.is_clean));
        (state.index, state.time.runs) = (index, runs);
        state.resume(last, is_current);
    }

    fn add_rows(&self, index: &mut Index, batch: Batch<'_>) {
        let facts = Vec::from_iter(batch.templates.iter().map(|it| index.facts(it.get())));
        let mut inventories = batch.inventories.into_iter();
        for (name, position, id, life, template, end, bytes, used_ms, check_ms, stamp) in batch.rows
        {
            let inventory = inventories.next().unwrap_or_default();
            let Some(facts) = facts.get(template) else {
                continue;
            };
            let mut row = Row::new(id, Arc::clone(facts));
            (row.position, row.life, row.stamp) = (position, life, stamp);
            (row.used_ms, row.stored_use_ms) = (used_ms, used_ms);
            row.inventory = inventory;
            row.check_ms = check_ms.unwrap_or(u64::MAX);
            row.end =
                end.filter(|_| stamp != 0)
                    .map(|(lowest, next, life, revision, is_closed)| End {
                        lowest,
                        next,
                        life,
                        revision,
                        is_closed,
                    });
            let bytes = bytes.filter(|&it| stamp != 0 && (it < UNMEASURED || facts.is_deleted));
            let charge = |mut owner| {
                (self.accounts).count(
                    &mut owner,
                    facts.source.is_some(),
                    bytes.unwrap_or(UNMEASURED),
                )
            };
            row.usage = facts.owner.clone().map(charge);
            index.put(&name, row);
        }
        for (name, removed) in batch.removed {
            index.put_removal(&name, removed);
        }
    }

    /// Makes the catalog durable, if the occasion needs that. After a failure, the next start distrusts the last uses.
    pub(in crate::streams) fn store(&self, occasion: Occasion) -> Result<()> {
        if self.stage() == Stage::Unread {
            return Ok(());
        }
        let stored = &mut *lock(&self.stored);
        let mut state = self.current();
        let has_jumped = state.time.follow_wall_clock();
        let has_file = stored.records > 0;
        let is_outdated = has_file
            && (stored.position.is_none() || stored.bytes.is_none() || has_jumped)
            || !state.index.unstored.is_empty()
            || state.index.has_forgotten
            || stored.seal.is_some_and(|it| it.1) && state.expired.is_empty();
        let is_due = match occasion {
            Occasion::Routine if self.server.disk.is_none() => {
                is_outdated
                    && stored
                        .written
                        .is_none_or(|it| it.elapsed() >= PAUSE_ON_NATS)
            }
            Occasion::Routine | Occasion::Use => is_outdated,
            Occasion::Cursor(position) => stored.position < Some(position),
            Occasion::Stop => has_file || is_outdated,
        };
        if !is_due || stored.is_closed {
            return Ok(());
        }
        stored.is_closed = occasion == Occasion::Stop;
        // On NATS, the file is needed only for last uses.
        let has_ttl = || state.index.rows().values().any(|it| it.facts.ttl.is_some());
        if self.server.disk.is_none() && !has_file && !has_ttl() {
            state.index.unstored.clear();
            return Ok(());
        }
        drop(state);
        stored.written = Some(Instant::now());
        self.write(stored).inspect_err(|_| {
            stored.bytes = None;
            if stored.seal.is_some() {
                self.break_seal(stored);
            }
        })
    }

    fn write(&self, stored: &mut Stored) -> Result<()> {
        if self.is_disk_full() {
            return Err(Error::new(ErrorKind::Full, "the disk is full"));
        }
        let expired = BTreeSet::from_iter(lock(&self.state).expired.iter().copied());
        let seal = match stored.seal {
            Some((seal, has_expired)) if !stored.is_closed && has_expired != expired.is_empty() => {
                seal
            }
            _ => self.renew_seal(stored, expired)?,
        };
        let mut state = self.current();
        let (index, place) = (&mut state.index, self.server.locate(&self.server));
        let (names, count) = (mem::take(&mut index.unstored), index.by_position.len());
        let is_wasteful = mem::take(&mut index.has_forgotten)
            || stored.rows + names.len() > 2 * count + BATCH_ROWS;
        let appending = stored.bytes.zip(place).filter(|_| !is_wasteful);
        let names = match appending {
            Some(_) => Vec::from_iter(names),
            None => index
                .rows()
                .keys()
                .chain(index.removed.keys())
                .cloned()
                .collect(),
        };
        let summary = self.summary(&mut state, stored, seal, appending.is_none());
        drop(state);
        let (position, first) = (summary.position, appending.map_or(0, |_| stored.records));
        let (content, records) = self.encode(&names, summary, first)?;
        if let Some((bytes, (disk, path))) = appending {
            let path = path.join(FILE);
            self.server.backend.check_in_charge()?;
            if disk.append(&path, bytes, &content).is_err() {
                // Another program may have removed the file, or linked it into a backup.
                stored.bytes = None;
                return self.write(stored);
            }
            disk.sync(&path).map_err(|it| failed("sync", &path, &it))?;
        } else {
            self.server.backend.write(FILE, &content)?;
            stored.rows = 0;
        }
        stored.bytes = Some(appending.map_or(0, |it| it.0) + content.len() as u64);
        (stored.records, stored.position) = (first + records, Some(position));
        stored.rows += names.len() + 1;
        Ok(())
    }

    /// Writes the rows as if they were copied from a stopped server, so that they vouch only for the streams' files.
    pub(super) fn write_as_copy(&self) -> Result<()> {
        let summary = Summary {
            seal: Seal::renew(&self.server, Seal::read(&self.server).0)?.of_original(),
            readings: Readings::default(),
            is_clean: true,
            has_forks: false,
            has_beginnings: true,
            position: 0,
            horizon: 0,
            uses_known_from_ms: 0,
            runs: None,
        };
        let names = Vec::from_iter(lock(&self.state).index.rows().keys().cloned());
        (self.server.backend).write(FILE, &self.encode(&names, summary, 0)?.0)
    }

    /// Returns whether a write could take the space that was freed for a removal.
    fn is_disk_full(&self) -> bool {
        !self
            .server
            .backend
            .space()
            .free
            .covers(crate::limits::reserve::LITTLE_SPACE)
    }

    fn summary(
        &self,
        state: &mut CatalogState,
        stored: &Stored,
        seal: Imprint,
        is_first: bool,
    ) -> Summary {
        let (mut runs, mut last) = (None, (state.time.readings(), stored.is_closed));
        let is_command = self.is_command.load(SeqCst);
        if is_first || is_command || stored.position.is_none() {
            let runs = runs.insert(state.time.runs.clone());
            if let Some(run) = runs.last_mut().filter(|_| is_command) {
                (run.recovery_ms, last) = (None, stored.last.unwrap_or(last));
            }
        }
        Summary {
            seal,
            readings: last.0,
            is_clean: last.1,
            has_forks: state.had_forks || state.stage == Stage::Compared,
            has_beginnings: stored.is_closed && state.stage == Stage::Compared,
            position: state.index.position,
            horizon: state.index.horizon,
            uses_known_from_ms: state.time.uses_known_from_ms,
            runs,
        }
    }

    /// Returns the frames for these names and the summary, and their number. Holds the state's lock for one batch at a time.
    fn encode(&self, names: &[Name], summary: Summary, first: u64) -> Result<(Vec<u8>, u64)> {
        let sequencer = Sequencer::new(Options::new().clock(Clock::NONE).record_bytes_max(1 << 30));
        let (mut content, mut summary) = (Vec::new(), Some(summary));
        let count = names.len().div_ceil(BATCH_ROWS).max(1);
        for (at, offset) in (0..count).zip(first..) {
            let names = names.chunks(BATCH_ROWS).nth(at).unwrap_or_default();
            let value = batch(
                &lock(&self.state).index,
                names,
                summary.take_if(|_| at + 1 == count),
            );
            let value = value.map_err(|it| self.server.damaged(FILE, &it))?;
            let records = [NewRecord::new(&value)];
            let (_, frames) =
                sequencer.encode(&records, AppendOptions::new(), Offset(offset), 0)?;
            content.extend_from_slice(frames.as_bytes());
        }
        Ok((content, count as u64))
    }
}

fn batch(index: &Index, names: &[Name], summary: Option<Summary>) -> serde_json::Result<Vec<u8>> {
    let (mut batch, mut numbers) = (Batch::default(), HashMap::new());
    (batch.version, batch.summary) = (VERSION, summary);
    for name in names {
        let own_name = String::from_utf8_lossy(name);
        let Some(row) = index.rows().get(name) else {
            batch
                .removed
                .extend(index.removed.get(name).map(|it| (own_name, *it)));
            continue;
        };
        let template = *numbers
            .entry(Arc::as_ptr(&row.facts))
            .or_insert(batch.templates.len());
        if template == batch.templates.len() {
            batch
                .templates
                .push(serde_json::from_str(&row.facts.template)?);
        }
        batch.inventories.push(row.inventory);
        batch.rows.push((
            own_name,
            row.position,
            row.id,
            row.life,
            template,
            (row.end).map(|it| (it.lowest, it.next, it.life, it.revision, it.is_closed)),
            row.usage.as_ref().map(|it| it.bytes.load(SeqCst)),
            row.stored_use_ms,
            Some(if row.is_taken { 0 } else { row.check_ms }).filter(|&it| it < u64::MAX),
            row.stamp,
        ));
    }
    serde_json::to_vec(&batch)
}

impl CatalogState {
    /// Begins this run with the rows from the file, and applies what has happened meanwhile.
    fn resume(&mut self, last: Option<Summary>, is_current: bool) {
        if !self.had_streams {
            self.index.distrust_inventories();
        }
        let stored_position = last.as_ref().map_or(0, |it| it.position);
        self.time.resume(
            last.as_ref().map(|it| (it.readings, it.is_clean)),
            stored_position,
        );
        self.time.uses_known_from_ms = match &last {
            Some(last) if is_current => last.uses_known_from_ms.max(self.time.uses_known_from_ms),
            _ => self.time.now_ms(),
        };
        self.index.position = self.index.position.max(stored_position);
        self.index.horizon = last.map_or(0, |it| it.horizon);
        self.index.limit_uses(self.time.now_ms());
        self.stage = Stage::Read;
        for event in mem::take(&mut self.early) {
            self.apply(event);
        }
    }
}
