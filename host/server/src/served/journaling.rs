//! A served log's side of the journal: appends to its tail in memory, and writes the tail to its files.
//!
//! None of this opens the log for writing. Whatever needs the engine calls [`ServedLog::ready`], which first stores the
//! tail through the engine.

use std::{
    num::NonZero,
    path::{Path, PathBuf},
    sync::{Arc, atomic::Ordering::Relaxed},
};

use proglog::{Extension, Log, LogEnd, MemoryBackend, Offset, Options};
use proglog_engine::home::CONFIG_FILE;

use super::{
    Append, Appended, Bounds, Member, ServedLog, Tail, flush,
    journal::Entries,
    open_logs::{READING_DESCRIPTORS, take_descriptors},
    tail::Piece,
    writer::Writer,
};
use crate::{
    Engine, Error, ErrorKind, Home, Mode, Outcome, Result, ServerError, blocking,
    home::disk::failed, lock, metrics::METRICS, posted::PostedRecord,
};

/// How many records are searched for the latest timestamp, as in the core.
const TIMESTAMP_SEARCH_RECORDS: usize = 64;

/// Makes changed files and directories durable, unless the caller will do that later.
pub(super) type SyncPaths<'a> = &'a dyn Fn(&[PathBuf]) -> Result<()>;

/// The end of a log whose policy's state includes the tail. All records before the tail are durable.
pub(super) struct Journaling {
    next: Offset,
    latest_ms: u64,
    files: Files,
    /// The journal's opening in which `files` was found.
    opening: u64,
    /// Whether the journal has the tail's description.
    is_described: bool,
    /// What a checkpoint has written, but not yet confirmed.
    written: Option<Box<Written>>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Files {
    /// The engine has them open.
    Open,
    Closed(LogEnd),
    /// The log exists only in the journal.
    Missing,
}

struct Written {
    extension: Extension,
    description: Option<Arc<[u8]>>,
}

impl Writer {
    /// Returns whether appends can go to the tail without any preparation.
    pub(super) fn can_stage(&self, opening: u64) -> bool {
        let is_current =
            |it: &Journaling| !matches!(it.files, Files::Closed(_)) || it.opening == opening;
        self.is_settled && !self.is_deleted && self.journaling.as_ref().is_some_and(is_current)
    }
}

impl ServedLog {
    /// Returns the log's membership, home and directory, if it can use the journal.
    pub(super) fn journaled(&self) -> Option<(&Member, &Home, &Path)> {
        let home = self.readers.home()?;
        Some((self.member.as_ref()?, home, home.backend.path()?))
    }

    /// Changes the tail without waking readers.
    pub(super) fn change_tail<T: Default>(&self, change: impl FnOnce(&mut Tail) -> T) -> T {
        let mut result = T::default();
        self.view.send_if_modified(|view| {
            result = change(&mut view.tail);
            false
        });
        result
    }

    /// Prepares a log that has no files yet for [`ServedLog::create`]. Touches no files.
    pub(super) fn describe_new(&self, description: Arc<[u8]>) {
        let writer = &mut *lock(&self.writer);
        writer.policy.load_empty();
        let mut journaling = Journaling::new(Offset(0), 0, Files::Missing, 0);
        journaling.is_described = false;
        writer.journaling = Some(journaling);
        self.change_tail(|tail| tail.description = Some(description));
    }

    /// Prepares the log for appends through the journal. Returns `false` if the next append must go to its own files.
    /// That append also reports any error.
    pub(super) fn prepare_to_stage(&self) -> bool {
        let writer = &mut *lock(&self.writer);
        let prepared = self.try_to_prepare(writer);
        writer.note(&prepared);
        prepared.unwrap_or(false)
    }

    fn try_to_prepare(&self, writer: &mut Writer) -> Outcome<bool> {
        let Some((member, _, path)) = self.journaled() else {
            return Ok(false);
        };
        // A redaction or a compaction uses the engine without the writer's lock.
        if writer.is_deleted || writer.failure.is_some() || self.maintenance.try_lock().is_err() {
            return Ok(false);
        }
        if writer.open.is_none() {
            let Ok(opening) = member.journal.open() else {
                return Ok(false);
            };
            return Ok(self.load(writer, opening)? && self.settle_in_memory(writer)?);
        }
        if writer.journaling.is_none() && !self.is_apart(member, path) {
            let open = self.ready(writer)?;
            let (engine, generation) = (open.engine(), open.engine().generation());
            self.settle(writer, engine)?;
            let next = engine.next_offset()?;
            if engine.durable_offset()? < next {
                flush(engine)?;
            }
            let latest_ms = latest_ms(engine)?.filter(|_| engine.generation() == generation);
            writer.journaling = latest_ms.map(|it| Journaling::new(next, it, Files::Open, 0));
        }
        Ok(writer.journaling.is_some())
    }

    fn is_apart(&self, member: &Member, path: &Path) -> bool {
        let is_apart = member.journal.disk.is_mounted_apart(path);
        member.is_apart.store(is_apart, Relaxed);
        is_apart
    }

    /// Like [`ServedLog::settle`], but the new life becomes durable in the journal.
    fn settle_in_memory(&self, writer: &mut Writer) -> Outcome<bool> {
        if let Some(journaling) = writer.journaling.as_mut().filter(|_| !writer.is_settled) {
            self.readers.move_back_to(journaling.next)?;
            let description = writer.policy.begin_life_in_memory(journaling.next)?;
            self.change_tail(|tail| tail.description = Some(description));
            (journaling.is_described, writer.is_settled) = (false, true);
        }
        Ok(writer.is_settled)
    }

    /// Finds the end of a closed log, and builds the policy's state and the readers' view from its files and its tail.
    /// Returns `false` if that needs the log to be opened for writing.
    pub(super) fn load(&self, writer: &mut Writer, opening: u64) -> Outcome<bool> {
        (writer.journaling).take_if(|it| it.opening != opening && it.files != Files::Missing);
        let Some((member, _, path)) = self.journaled().filter(|_| writer.journaling.is_none())
        else {
            return Ok(writer.journaling.is_some());
        };
        if writer.failure.is_some() || self.is_apart(member, path) {
            return Ok(false);
        }
        let _descriptors = take_descriptors(READING_DESCRIPTORS)?;
        let (disk, mut tail) = (&*member.journal.disk, self.view.borrow().tail.clone());
        writer.policy.check_in_place()?;
        let exists = || disk.exists(path).map_err(|it| failed("read", path, &it));
        let (files, engine): (_, Box<dyn Engine>) = if tail.description.is_some() && !exists()? {
            (Files::Missing, Box::new(empty_log()?))
        } else {
            let Some((end, unconfirmed)) = disk.log_end(path, tail.bytes())? else {
                return Ok(false);
            };
            let stored = tail.take_below(end.next_offset());
            if !unconfirmed.is_empty() {
                if tail.start() != Some(end.next_offset())
                    || !tail.joined().starts_with(&unconfirmed)
                {
                    return Ok(false);
                }
                // An interrupted checkpoint wrote these bytes, and they may never reach the disk. Write them anew.
                let store = path.join(end.store_name());
                disk.truncate(&store, end.store_bytes())
                    .map_err(|error| failed("truncate", &store, &error))?;
            }
            let engine = disk.inspect_log(path)?;
            if !stored.differing(&*engine)?.is_empty() {
                return Ok(false);
            }
            (Files::Closed(end), engine)
        };
        let (lowest, start) = (engine.lowest_offset()?, engine.next_offset()?);
        let (Some(next), Some(stored_ms)) = (tail.end_from(start), latest_ms(&*engine)?) else {
            return Ok(false);
        };
        let latest_ms = tail
            .records()
            .filter_map(|it| it.latest_ms())
            .last()
            .unwrap_or(stored_ms);
        if !writer.policy.load(&*engine, &tail)? {
            return Ok(false);
        }
        let mut journaling = Journaling::new(next, latest_ms, files, opening);
        // Only a description from a replay is known to be in the journal, and no life has begun since then.
        journaling.is_described = !writer.is_settled || tail.description.is_none();
        writer.is_settled &= next >= self.view.borrow().bounds.next;
        writer.journaling = Some(journaling);
        self.view.send_modify(|view| {
            (view.tail, view.bounds.lowest) = (tail, lowest);
            // Another program may have redacted a record while there was no journal.
            view.bounds.revision = crate::random();
            view.bounds.cuts += u64::from(next < view.bounds.next);
        });
        self.publish_tail(writer);
        Ok(true)
    }

    /// Returns whether readers should use the view and [`ServedLog::beside_tail`], instead of opening the log for
    /// writing. Builds the view if necessary.
    pub(super) fn load_to_read(&self) -> bool {
        let (Some(member), view) = (&self.member, self.view.borrow()) else {
            return false;
        };
        if view.is_current && !view.tail.is_empty() {
            return true;
        } else if view.open.is_some() {
            return false;
        }
        let checked_in = view.is_current.then_some(view.opening);
        drop(view);
        let opening = member.opening_to_read();
        if opening == 0 || checked_in == Some(opening) {
            return opening != 0;
        }
        let writer = &mut *lock(&self.writer);
        // Ignore errors: opening the log reports them, or overcomes them.
        writer.open.is_none() && self.load(writer, opening).unwrap_or(false)
    }

    /// Runs `call` on an engine that has the records below the tail, and passes it the tail's first offset. A closed
    /// log is opened read-only for this call. Returns `None` if that fails.
    pub(super) fn beside_tail<T>(
        &self,
        call: impl FnOnce(&dyn Engine, Bounds, Offset) -> T,
    ) -> Option<T> {
        let (open, bounds, tail_start) = {
            let view = self.view.borrow();
            let tail_start = view.tail.start().unwrap_or(view.bounds.next);
            (
                view.open.clone(),
                view.is_current.then(|| view.bounds.clone())?,
                tail_start,
            )
        };
        if let Some(open) = open {
            return Some(call(open.engine(), bounds, tail_start));
        }
        if tail_start == bounds.lowest {
            return Some(call(&empty_log().ok()?, bounds, tail_start));
        }
        let _descriptors = take_descriptors(READING_DESCRIPTORS).ok()?;
        let options = Options::new().open_segments_max(NonZero::<u8>::MIN);
        let engine = self.readers.home()?.open(Mode::Read, options).ok()?;
        (engine.next_offset().ok()? >= tail_start).then(|| call(&*engine, bounds, tail_start))
    }

    /// Checks a request, and adds its frames to the tail and to `entries`. Readers do not see them yet. Returns `None`
    /// if the request needs the engine.
    pub(super) fn stage(
        &self,
        writer: &mut Writer,
        request: &Append,
        entries: &mut Entries,
    ) -> Option<Outcome<Appended>> {
        let (member, journaling) = (self.member.as_ref()?, writer.journaling.as_mut()?);
        if !writer.policy.has_room_for(request) {
            return None;
        }
        let mut stage = || {
            if let Some(answer) = writer.policy.check(None, request)? {
                return Ok(answer);
            }
            let records: Vec<_> = request
                .records
                .iter()
                .map(PostedRecord::as_new_record)
                .collect();
            let sequencer = &member.journal.sequencer;
            let encoded = sequencer.encode(
                &records,
                request.options,
                journaling.next,
                journaling.latest_ms,
            );
            let (offsets, frames) = encoded.map_err(Error::from)?;
            if !std::mem::replace(&mut journaling.is_described, true) {
                (self.view.borrow().tail.description.iter())
                    .for_each(|it| entries.description(member, it));
            }
            if !frames.is_empty() {
                entries.frames(member, frames.as_bytes());
                let piece = Piece {
                    offsets: offsets.clone(),
                    frames: frames.as_bytes().into(),
                };
                self.change_tail(|tail| tail.insert(piece));
                let times = frames.flatten().filter_map(|it| it.latest_ms());
                (journaling.next, journaling.latest_ms) =
                    (offsets.end, times.last().unwrap_or(journaling.latest_ms));
            }
            METRICS.appended(&request.records);
            Ok(writer.policy.apply(request, offsets))
        };
        Some(stage())
    }

    /// Shows the staged records to readers if the journal has them. Otherwise they stay hidden until the next request
    /// stores them in the log's own files: the journal may have them after all, so their offsets must not be reused.
    /// Returns whether the log has a tail.
    pub(super) fn finish_staging(&self, writer: &mut Writer, appended: &Result<()>) -> bool {
        match appended {
            Ok(()) => self.publish_tail(writer),
            Err(error) => writer.fail(error),
        }
        if appended.is_ok()
            && writer.policy.needs_maintenance()
            && let Some(log) = self.this.upgrade()
        {
            blocking::spawn(move || log.maintain(false));
        }
        !self.view.borrow().tail.is_empty()
    }

    fn publish_tail(&self, writer: &Writer) {
        let Some(journaling) = &writer.journaling else {
            return;
        };
        self.view.send_if_modified(|view| {
            let has_changed = journaling.next != view.bounds.next || !view.is_current;
            (view.bounds.next, view.is_current, view.opening) =
                (journaling.next, true, journaling.opening);
            writer.policy.describe(&mut view.bounds);
            has_changed && self.is_watched()
        });
    }

    /// The first step of a checkpoint. Returns `true` if it has written the tail to the files of the closed log, and
    /// `false` if the tail is already durable there.
    pub(super) fn write_tail(&self, sync: SyncPaths<'_>) -> Outcome<bool> {
        let writer = &mut *lock(&self.writer);
        if self.view.borrow().tail.is_empty() {
            return Ok(false);
        }
        let written = self.try_to_write(writer, sync);
        if let Err(ServerError::Log(error)) = &written {
            writer.fail(error);
        }
        match written {
            Ok(true) => Ok(true),
            _ => self.store_or_fail(writer).map(|()| false),
        }
    }

    /// Stores the tail through the engine. A log that cannot be written must not fill the journal with more appends.
    fn store_or_fail(&self, writer: &mut Writer) -> Outcome<()> {
        let stored = self.ready(writer).map(drop);
        if let Err(ServerError::Log(error)) = &stored {
            writer.fail(error);
        }
        stored
    }

    fn try_to_write(&self, writer: &mut Writer, sync: SyncPaths<'_>) -> Outcome<bool> {
        let Some((member, _, path)) = self.journaled().filter(|_| writer.open.is_none()) else {
            return Ok(false);
        };
        let (disk, opening) = (&*member.journal.disk, member.journal.opening());
        self.load(writer, opening)?;
        let Some(journaling) = &mut writer.journaling else {
            return Ok(false);
        };
        if journaling.written.is_some() {
            return Err(Error::new(ErrorKind::Io, "a write took too long").into());
        }
        let (frames, description) = {
            let view = self.view.borrow();
            (view.tail.joined(), view.tail.description.clone())
        };
        let end = match journaling.files {
            Files::Closed(end) => end,
            _ => LogEnd::default(),
        };
        // A power cut may destroy the old description, so the journal must have the new one.
        let extension = end.extension(&frames, &writer.policy.options());
        let Some(extension) =
            extension.filter(|_| journaling.is_described || description.is_none())
        else {
            return Ok(false);
        };
        let (store, config) = (path.join(end.store_name()), path.join(CONFIG_FILE));
        let is_new = journaling.files == Files::Missing;
        let mut changed = Vec::new();
        let mut write = || {
            if is_new {
                disk.create_directory(path)?;
            }
            if let Some(description) = &description {
                let new = if is_new {
                    config.clone()
                } else {
                    config.with_extension("json.new")
                };
                writer.policy.replace_description(&mut || {
                    disk.write_unsynced(&new, description)?;
                    if is_new {
                        Ok(())
                    } else {
                        disk.rename(&new, &config)
                    }
                })?;
                changed.extend([config.clone(), path.to_owned()]);
            }
            if is_new {
                disk.write_unsynced(&store, &frames)?;
                disk.write_unsynced(&path.join(end.index_name()), &[])?;
                changed.extend(path.parent().map(Path::to_owned));
            } else if !frames.is_empty() {
                disk.append(&store, end.store_bytes(), &frames)?;
            }
            Ok(())
        };
        write().map_err(|error| failed("write to", path, &error))?;
        changed.insert(0, store);
        sync(&changed)?;
        (journaling.files, journaling.opening) = (Files::Closed(end), opening);
        journaling.written = Some(Box::new(Written {
            extension,
            description,
        }));
        Ok(true)
    }

    /// The second step of a checkpoint: writes the index entries of what [`ServedLog::write_tail`] has written, and
    /// drops that from the tail. If the files could not be synced, stores the tail through the engine, whose recovery
    /// writes them again.
    pub(super) fn confirm_tail(&self, synced: &Result<()>, sync: SyncPaths<'_>) -> Outcome<()> {
        let writer = &mut *lock(&self.writer);
        match synced
            .clone()
            .and_then(|()| self.try_to_confirm(writer, sync))
        {
            Ok(true) => return Ok(()),
            Ok(false) => {}
            Err(error) => writer.fail(&error),
        }
        let is_stored = self.view.borrow().tail.is_empty();
        if is_stored {
            Ok(())
        } else {
            self.store_or_fail(writer)
        }
    }

    fn try_to_confirm(&self, writer: &mut Writer, sync: SyncPaths<'_>) -> Result<bool> {
        let (Some((member, _, path)), Some(journaling)) =
            (self.journaled(), &mut writer.journaling)
        else {
            return Ok(false);
        };
        let (Some(written), Files::Closed(end)) = (journaling.written.take(), journaling.files)
        else {
            return Ok(false);
        };
        let Written {
            extension,
            description,
        } = *written;
        if !extension.entries.is_empty() {
            let index = path.join(end.index_name());
            let appended =
                member
                    .journal
                    .disk
                    .append(&index, end.index_bytes(), &extension.entries);
            appended.map_err(|error| failed("write to", &index, &error))?;
            sync(&[index])?;
        }
        journaling.files = Files::Closed(extension.end);
        let (mut stored, mut is_described) = (Tail::default(), false);
        self.view.send_if_modified(|view| {
            stored = view.tail.take_below(extension.end.next_offset());
            is_described = view
                .tail
                .description
                .take_if(|it| Some(&*it) == description.as_ref())
                .is_some();
            view.opening = journaling.opening;
            false
        });
        if is_described {
            writer.policy.description_stored();
        }
        Ok(true)
    }

    /// Durably creates the directory of a log that may exist only in the journal.
    pub(super) fn make_directory(&self) -> Outcome<()> {
        let is_needed = self.view.borrow().tail.description.is_some();
        let journaled = self.journaled().filter(|_| is_needed);
        Ok(journaled.map_or(Ok(()), |(member, _, path)| {
            member.journal.make_directory(path)
        })?)
    }

    /// Stores the tail durably through the open engine. After an error the engine is closed, so that only recovery
    /// touches its files again.
    pub(super) fn store_tail(&self, writer: &mut Writer, engine: &dyn Engine) -> Outcome<()> {
        let tail = self.view.borrow().tail.clone();
        let home = self.readers.home().ok_or(ServerError::Bug)?;
        if let Err(error) = tail.store(engine, home) {
            writer.fail(&error);
            self.drop_engine(writer);
            return Err(error.into());
        }
        self.change_tail(std::mem::take);
        Ok(())
    }

    /// Stores the tail in the log's own files, and voids the log's entries in the journal.
    pub(crate) fn leave_journal(&self) -> Outcome<()> {
        self.void_entries(&mut lock(&self.writer))
    }

    pub(super) fn void_entries(&self, writer: &mut Writer) -> Outcome<()> {
        if !self.view.borrow().tail.is_empty() {
            self.ready(writer)?;
        }
        Ok(self
            .member
            .as_ref()
            .map_or(Ok(()), |it| it.journal.void(it.name()))?)
    }
}

impl Journaling {
    fn new(next: Offset, latest_ms: u64, files: Files, opening: u64) -> Self {
        Self {
            next,
            latest_ms,
            files,
            opening,
            is_described: true,
            written: None,
        }
    }
}

fn empty_log() -> Result<Log<MemoryBackend>> {
    Ok(Log::open_on(MemoryBackend::new(), Options::new())?)
}

/// Returns the latest timestamp of a log, 0 if it has none, or `None` if its last records cannot be read.
fn latest_ms(engine: &dyn Engine) -> Result<Option<u64>> {
    let offsets = engine.lowest_offset()?.0..engine.next_offset()?.0;
    for offset in offsets.rev().take(TIMESTAMP_SEARCH_RECORDS) {
        match engine.read(Offset(offset)).map(|it| it.latest_ms()) {
            Ok(None) => {}
            found => return Ok(found.ok().flatten()),
        }
    }
    Ok(Some(0))
}
