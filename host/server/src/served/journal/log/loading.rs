//! Prepares a log to be appended to and read without being open for writing.

use std::{num::NonZero, path::Path, sync::atomic::Ordering::Relaxed};

use proglog::{Log, MemoryBackend, Offset, Options};

use super::{Files, Staging, latest_ms_of};
use crate::{
    Engine, Home, Mode, Outcome, Result,
    home::disk::failed,
    lock,
    served::{
        Bounds, Membership, ServedLog, flush,
        open_logs::{READING_DESCRIPTORS, take_descriptors},
        writer::Writer,
    },
};

/// How many records are searched for the latest timestamp, as in the core.
const TIMESTAMP_SEARCH_RECORDS: usize = 64;

impl ServedLog {
    /// Prepares the log for appends through the journal. Returns `false` if the next append must go to its own files.
    /// That append also reports any error.
    pub(in crate::served) fn prepare_to_stage(&self) -> bool {
        let writer = &mut *lock(&self.writer);
        writer.require_senders();
        let prepared = self.try_to_prepare(writer);
        writer.note(&prepared);
        prepared.unwrap_or(false)
    }

    fn try_to_prepare(&self, writer: &mut Writer) -> Outcome<bool> {
        let Some((member, _, path)) = self.journaled() else {
            return Ok(false);
        };
        // Do not stage during maintenance: a redaction or a compaction uses the engine without the writer's lock.
        if writer.is_deleted || writer.failure.is_some() || self.maintenance.try_lock().is_err() {
            return Ok(false);
        }
        if writer.open.is_none() {
            let Ok(opening) = member.journal.open() else {
                return Ok(false);
            };
            return Ok(self.load(writer, opening)? && self.settle_in_memory(writer)?);
        }
        if writer.staging.is_none() && !self.is_apart(member, path) {
            let open = self.ready(writer)?;
            let (engine, generation) = (open.engine(), open.engine().generation());
            self.settle(writer, engine)?;
            let (lowest, next) = (engine.lowest_offset()?, engine.next_offset()?);
            if engine.durable_offset()? < next {
                flush(engine)?;
            }
            let latest_ms = latest_ms(engine)?.filter(|_| engine.generation() == generation);
            writer.staging = latest_ms.map(|it| Staging::new(lowest..next, it, Files::Open, 0));
        }
        Ok(writer.staging.is_some())
    }

    fn is_apart(&self, member: &Membership, path: &Path) -> bool {
        let is_apart = member.journal.disk.is_mounted_apart(path);
        member.is_apart.store(is_apart, Relaxed);
        is_apart
    }

    /// Like [`ServedLog::settle`], but the next journal commit stores the new life, so `stream.json` is not written.
    fn settle_in_memory(&self, writer: &mut Writer) -> Outcome<bool> {
        if let Some(staging) = writer.staging.as_mut().filter(|_| !writer.is_settled) {
            self.readers.move_back_to(staging.next)?;
            let description = writer.policy.files()?.begin_life_in_memory(staging.next)?;
            self.change_tail(|tail| tail.description = Some(description));
            (staging.is_described, writer.is_settled) = (false, true);
        }
        Ok(writer.is_settled)
    }

    /// Finds the end of a closed log, and builds the policy's state and the readers' view from its files and its tail.
    /// Returns `false` if that needs the log to be opened for writing.
    pub(in crate::served) fn load(&self, writer: &mut Writer, opening: u64) -> Outcome<bool> {
        (writer.staging).take_if(|it| it.opening != opening && it.files != Files::Missing);
        let Some((member, _, path)) = self.journaled().filter(|_| writer.staging.is_none()) else {
            return Ok(writer.staging.is_some());
        };
        if writer.failure.is_some() || self.is_apart(member, path) {
            return Ok(false);
        }
        self.stop_reading(writer);
        let _descriptors = take_descriptors(READING_DESCRIPTORS)?;
        let (disk, mut tail) = (&*member.journal.disk, self.view.borrow().tail.clone());
        writer.policy.files()?.check_in_place()?;
        let exists = || disk.exists(path).map_err(|it| failed("read", path, &it));
        let (files, engine) = if tail.description.is_some() && !exists()? {
            (Files::Missing, empty_log()?)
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
                // An interrupted checkpoint wrote these bytes, and they may never reach the disk. Write them again.
                let store = path.join(end.store_name());
                disk.truncate(&store, end.store_bytes())
                    .map_err(|error| failed("truncate", &store, &error))?;
            }
            let engine = disk.inspect_log(path)?;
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
        if !writer.policy.files()?.load(&*engine, &tail)? {
            return Ok(false);
        }
        let mut staging = Staging::new(lowest..next, latest_ms, files, opening);
        // A description is known to be in the journal only if it was replayed and no life has begun since.
        staging.is_described = !writer.is_settled || tail.description.is_none();
        writer.is_settled &= next >= self.view.borrow().bounds.next;
        writer.staging = Some(staging);
        // If the end has moved back, increment `cuts`, so that running reads restart before using the new tail.
        self.view.send_modify(|view| {
            view.bounds.cuts += u64::from(next < view.bounds.next);
            view.tail = tail;
        });
        self.publish(writer)?;
        Ok(true)
    }

    /// Returns whether readers should use the view and [`ServedLog::beside_tail`], instead of opening the log for
    /// writing. Builds the view if necessary.
    pub(in crate::served) fn load_to_read(&self) -> bool {
        let (Some(member), view) = (self.member(), self.view.borrow()) else {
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
        if opening != 0 && checked_in == Some(opening) {
            return true;
        }
        let writer = &mut *lock(&self.writer);
        // Ignore errors: opening the log for writing then reports them or recovers.
        match opening {
            0 => self.open_to_read(writer).unwrap_or(false),
            _ => writer.open.is_none() && self.load(writer, opening).unwrap_or(false),
        }
    }

    /// Runs `call` on an engine that has the records below the tail, and passes it the tail's first offset. A closed
    /// log is opened read-only for this call. Returns `None` if that fails.
    pub(in crate::served) fn beside_tail<T>(
        &self,
        call: impl FnOnce(&dyn Engine, Bounds, Offset) -> T,
    ) -> Option<T> {
        let view = self.view.borrow();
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
        let engine = open_briefly(self.home()?).ok()?;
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
    home.open(Mode::Read, options)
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
