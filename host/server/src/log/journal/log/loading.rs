//! Prepares a log to be appended to and read without being open for writing.

use std::{
    num::NonZero,
    sync::{Arc, atomic::Ordering::Relaxed},
};

use proglog::{Log, Offset, Options, storage::MemoryBackend};

use super::JournaledLog;
use crate::{
    Engine, Home, Mode, Outcome, Result, ServerError,
    log::{
        Bounds, Tail, flush,
        journal::staging::{Files, Staging, latest_ms_of},
        locked::{LockedLog, Writer},
        open_logs::{OpenLog, READING_DESCRIPTORS, take_descriptors},
    },
    storage::home::disk::failed,
};

/// How many records are searched for the latest timestamp, as in the core.
const TIMESTAMP_SEARCH_RECORDS: usize = 64;

impl JournaledLog<'_> {
    /// Prepares the log for appends through the journal. Returns `false` if the next append must go to its own files.
    /// That append also reports any error.
    pub(in crate::log) fn prepare_to_stage(&self) -> bool {
        self.log.locked(|locked| {
            locked.writer.require_senders();
            let prepared = self.try_to_prepare(locked);
            locked.writer.note(&prepared);
            prepared.unwrap_or(false)
        })
    }

    fn try_to_prepare(&self, locked: &mut LockedLog<'_>) -> Outcome<bool> {
        // Do not stage during maintenance: a redaction or a compaction uses the engine without the writer's lock.
        let is_in_maintenance = || self.log.between_changes(|| Some(())).is_none();
        if locked.writer.is_deleted || locked.writer.failure.is_some() || is_in_maintenance() {
            return Ok(false);
        }
        if locked.writer.open.is_none() {
            let Ok(opening) = self.journal.open() else {
                return Ok(false);
            };
            return Ok(self.load(locked, opening)? && self.settle_in_memory(locked.writer)?);
        }
        if locked.writer.staging.is_none() && !self.is_apart() {
            let open = locked.ready()?;
            let (engine, generation) = (open.engine(), open.engine().generation());
            locked.settle(engine)?;
            let (lowest, next) = (engine.lowest_offset()?, engine.next_offset()?);
            if engine.durable_offset()? < next {
                flush(engine)?;
            }
            let latest_ms = latest_ms(engine)?.filter(|_| engine.generation() == generation);
            locked.writer.staging =
                latest_ms.map(|it| Staging::new(lowest..next, it, Files::Open, 0));
        }
        Ok(locked.writer.staging.is_some())
    }

    /// Returns whether another program could have written to the log since its bounds were published.
    fn is_unguarded(&self) -> bool {
        let (opening, view) = (self.journal.opening(), self.log.view().borrow());
        view.is_current
            && view.open.is_none()
            && view.tail.is_empty()
            && (opening == 0 || view.opening != opening)
    }

    /// Returns whether a writer that the journal has let in lately could have appended to this log.
    pub(in crate::log) fn may_have_grown(&self) -> bool {
        self.journal.crowd.has_given_way() && self.is_unguarded()
    }

    /// Drops the bounds of a closed log if its files have more records. Unlike a command, a library leaves no mark.
    pub(in crate::log) fn forget_if_grown(&self, locked: &mut LockedLog<'_>) {
        let stored_end = || {
            let _descriptors = take_descriptors(READING_DESCRIPTORS).ok()?;
            let engine = self.journal.disk.inspect_log(self.path).ok()?;
            engine.next_offset().ok()
        };
        let known_end = self.log.view().borrow().bounds.next;
        if self.is_unguarded() && stored_end() > Some(known_end) {
            locked.forget_if_closed();
        }
    }

    fn is_apart(&self) -> bool {
        let is_apart = self.journal.disk.is_mounted_apart(self.path);
        self.member.is_apart.store(is_apart, Relaxed);
        is_apart
    }

    /// Like [`LockedLog::settle`], but the next journal commit stores the new life, so `stream.json` is not written.
    fn settle_in_memory(&self, writer: &mut Writer) -> Outcome<bool> {
        if let Some(staging) = writer.staging.as_mut().filter(|_| !writer.is_settled) {
            self.log.reader.positions.move_back_to(staging.next)?;
            let description = writer.policy.files()?.begin_life_in_memory(staging.next)?;
            (self.log.view()).change_tail(|tail| tail.description = Some(description));
            (staging.is_described, writer.is_settled) = (false, true);
        }
        Ok(writer.is_settled)
    }

    /// Finds the end of a closed log, and builds the policy's state and the readers' view from its files and its tail.
    /// Returns `false` if that needs the log to be opened for writing.
    pub(super) fn load(&self, locked: &mut LockedLog<'_>, opening: u64) -> Outcome<bool> {
        (locked.writer.staging).take_if(|it| it.opening != opening && it.files != Files::Missing);
        if locked.writer.staging.is_some() {
            return Ok(true);
        }
        if locked.writer.failure.is_some() || self.is_apart() {
            return Ok(false);
        }
        locked.stop_reading();
        let _descriptors = take_descriptors(READING_DESCRIPTORS)?;
        let (disk, mut tail) = (&*self.journal.disk, self.log.view().borrow().tail.clone());
        locked.writer.policy.files()?.check_in_place()?;
        let exists = || {
            disk.exists(self.path)
                .map_err(|it| failed("read", self.path, &it))
        };
        let (files, engine) = if tail.description.is_some() && !exists()? {
            (Files::Missing, empty_log()?)
        } else {
            let Some((end, unconfirmed)) = disk.log_end(self.path, tail.bytes())? else {
                return Ok(false);
            };
            let stored = tail.take_below(end.next_offset());
            if !unconfirmed.is_empty() {
                if tail.start() != Some(end.next_offset())
                    || !tail.joined().starts_with(&unconfirmed)
                {
                    return Ok(false);
                }
                // An interrupted checkpoint wrote these bytes, and they may never reach the disk. Write them again.
                let store = self.path.join(end.store_name());
                disk.truncate(&store, end.store_bytes())
                    .map_err(|error| failed("truncate", &store, &error))?;
            }
            let engine = disk.inspect_log(self.path)?;
            if !stored.differing(&*engine, end.next_offset())?.is_empty() {
                return Ok(false);
            }
            (Files::Closed(end), engine)
        };
        let (lowest, start) = (engine.lowest_offset()?, engine.next_offset()?);
        let (Some(next), Some(stored_ms)) = (tail.end_from(start), latest_ms(&*engine)?) else {
            return Ok(false);
        };
        let latest_ms = latest_ms_of(tail.records()).unwrap_or(stored_ms);
        if !locked.writer.policy.files()?.load(&*engine, &tail)? {
            return Ok(false);
        }
        let mut staging = Staging::new(lowest..next, latest_ms, files, opening);
        // A description is known to be in the journal only if it was replayed and no life has begun since.
        staging.is_described = !locked.writer.is_settled || tail.description.is_none();
        locked.writer.is_settled &= next >= self.log.view().borrow().bounds.next;
        locked.writer.staging = Some(staging);
        // If the end has moved back, increment `truncations`, so that running reads restart before using the new tail.
        self.log.view().change_and_wake(|view| {
            view.bounds.truncations += u64::from(next < view.bounds.next);
            view.tail = tail;
        });
        locked.publish()?;
        Ok(true)
    }

    /// Returns whether readers should use the view and [`JournaledLog::beside_tail`], instead of opening the log for
    /// writing. Builds the view if necessary.
    pub(in crate::log) fn load_to_read(&self) -> bool {
        let view = self.log.view().borrow();
        if view.is_current && !view.tail.is_empty() {
            return true;
        } else if view.open.is_some() {
            return false;
        }
        let checked_in = view.is_current.then_some(view.opening);
        drop(view);
        let opening = self.member.opening_to_read();
        if opening != 0 && checked_in == Some(opening) {
            return true;
        }
        self.log.locked(|locked| {
            // Ignore errors: opening the log for writing then reports them or recovers.
            match opening {
                0 => self.open_to_read(locked).unwrap_or(false),
                _ => locked.writer.open.is_none() && self.load(locked, opening).unwrap_or(false),
            }
        })
    }

    /// Gives readers a read-only engine, and keeps other programs out meanwhile. Returns `false` if the log needs recovery.
    /// Reading this way needs no sandbox and no sync. The first change opens the log for writing.
    fn open_to_read(&self, locked: &mut LockedLog<'_>) -> Outcome<bool> {
        let is_plain = locked.writer.open.is_none()
            && locked.writer.failure.is_none()
            && !locked.writer.is_deleted
            && !self.log.view().has_tail();
        if !is_plain || locked.writer.reading.is_some() {
            return Ok(is_plain);
        }
        let (disk, files, mut guard) = (&self.journal.disk, locked.writer.policy.files()?, None);
        let open = OpenLog::open(&self.log.this, READING_DESCRIPTORS, || {
            guard = Some(disk.lock_log(self.path).ok_or(ServerError::Busy)?);
            files.check_in_place()?;
            files.check_stores()?;
            Ok(disk.inspect_log(self.path)?)
        })?;
        let engine = open.engine();
        locked.writer.staging = None;
        let (lowest, next) = (engine.lowest_offset()?, engine.next_offset()?);
        // A shorter log than readers have seen needs a new life.
        let is_whole =
            engine.durable_offset()? == next && next >= self.log.view().borrow().bounds.next;
        if !is_whole || !files.load(engine, &Tail::default())? {
            return Ok(false);
        }
        files.set_reading(true);
        locked.writer.reading = guard;
        (self.log.view()).change(|view| view.open = Some(Arc::clone(&open)));
        locked.publish_offsets(lowest..next);
        Ok(true)
    }

    /// Runs `call` on an engine that has the records below the tail, and passes it the tail's first offset. A closed
    /// log is opened read-only for this call. Returns `None` if that fails.
    pub(in crate::log) fn beside_tail<T>(
        &self,
        call: impl FnOnce(&dyn Engine, Bounds, Offset) -> T,
    ) -> Option<T> {
        let view = self.log.view().borrow();
        let bounds = view.is_current.then(|| view.bounds.clone())?;
        let (open, tail_start) = (view.open.clone(), view.tail.start().unwrap_or(bounds.next));
        drop(view);
        if let Some(open) = open {
            return Some(call(open.engine(), bounds, tail_start));
        }
        if tail_start == bounds.lowest {
            return Some(call(&*empty_log().ok()?, bounds, tail_start));
        }
        let _descriptors = take_descriptors(READING_DESCRIPTORS).ok()?;
        let engine = open_briefly(self.home).ok()?;
        (engine.next_offset().ok()? >= tail_start).then(|| call(&*engine, bounds, tail_start))
    }
}

pub(super) fn empty_log() -> Result<Box<dyn Engine>> {
    let log = Log::open_on(MemoryBackend::new(), Options::new())?;
    Ok(Box::new(log))
}

/// Opens a log read-only, within [`READING_DESCRIPTORS`].
pub(super) fn open_briefly(home: &Home) -> Result<Box<dyn Engine>> {
    let options = Options::new().open_segments_max(NonZero::<u8>::MIN);
    home.open(Mode::Read, options.as_stored())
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
