//! Reads a log that cannot be opened for writing, as on a full disk: its files read-only, and its tail from memory.

use std::ops::Range;

use proglog::{
    AppendOptions, GapCause, Log, NewRecord, Offset, Options, Record, Retention,
    format::{Frames, STORE_SUFFIX, base_in_name},
    report::{Location, Report, SegmentSummary},
    storage::MemoryBackend,
};
use proglog_engine::{Subscription, forward};

use super::{
    JournaledLog,
    loading::{empty_log, open_briefly},
};
use crate::{
    Engine, Outcome, Result, ServerError,
    log::{
        Bounds, Tail,
        intact::store_bytes,
        locked::LockedLog,
        open_logs::{READING_DESCRIPTORS, take_descriptors},
    },
    storage::home::disk::failed,
};

impl JournaledLog<'_> {
    /// Runs a read-only `call` on the files and the tail, after opening the log has failed with `error`. Returns that
    /// error if they cannot be read either.
    pub(in crate::log) fn inspect_overlay<T>(
        &self,
        error: ServerError,
        call: impl FnOnce(&dyn Engine, Bounds) -> Outcome<T>,
    ) -> Outcome<T> {
        let _descriptors = take_descriptors(READING_DESCRIPTORS)?;
        match self.log.locked(|locked| self.overlay(locked)) {
            Ok(Some((overlay, bounds))) => call(&overlay, bounds),
            _ => Err(error),
        }
    }

    /// Returns all records that readers may see, and their bounds. Builds the readers' view if necessary.
    fn overlay(&self, locked: &mut LockedLog<'_>) -> Outcome<Option<(Overlay, Bounds)>> {
        locked.writer.policy.files()?.check_in_place()?;
        let (tail, is_current) = {
            let view = self.log.view().borrow();
            (view.tail.clone(), view.is_current)
        };
        let has_store = match self.journal.disk.names(self.path) {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => false,
            names => (names.map_err(|it| failed("read", self.path, &it))?.iter())
                .any(|it| base_in_name(it, STORE_SUFFIX).is_some()),
        };
        let stored = match has_store || tail.description.is_none() {
            true => open_briefly(self.home)?,
            false => empty_log()?,
        };
        let cut = locked.writer.policy.files()?.unfinished_cut(&*stored)?;
        let overlay = Overlay::new(stored, &tail, cut)?;
        let (lowest, next) = (overlay.lowest_offset()?, overlay.next_offset()?);
        // Give up if the files may not match what a failed engine has shown to readers or hidden from them. An
        // unfinished cut is an exception: it synced the log first, and blocks appends.
        let may_differ = next < self.log.view().borrow().bounds.next
            || !is_current && locked.writer.open.is_some();
        if may_differ && (cut.is_none() || is_current) {
            return Ok(None);
        }
        if !is_current {
            (locked.writer.generation, locked.writer.staging) = (None, None);
            locked.writer.policy.recover(&overlay)?;
            self.log.view().change_and_wake(|view| {
                (view.bounds.lowest, view.bounds.next, view.is_current) = (lowest, next, true);
                locked.writer.policy.describe(&mut view.bounds);
                view.tail.has_gap = tail.start().is_some_and(|it| {
                    // A replayed tail may include records that a compaction has since removed from the files.
                    it < overlay.start && view.bounds.may_have_gaps
                        || tail.end_from(it.min(overlay.start)) != Some(next)
                });
            });
            locked.writer.policy.note_view();
        }
        Ok(Some((overlay, self.log.view().borrow().bounds.clone())))
    }
}

/// A read-only view of a log as if any pending cut were finished and the tail were stored in the last segment.
struct Overlay {
    stored: Box<dyn Engine>,
    /// The offset where `tail` takes over: the end of `stored`, or the start of a pending cut.
    start: Offset,
    tail: Box<dyn Engine>,
}

impl Overlay {
    fn new(stored: Box<dyn Engine>, tail: &Tail, cut: Option<Offset>) -> Result<Self> {
        let next = stored.next_offset()?;
        let start = cut.map_or(next, |it| it.min(next));
        let options = Options::new()
            .initial_offset(start)
            .record_bytes_max(1 << 30);
        let log = Box::new(Log::open_on(MemoryBackend::new(), options)?);
        tail.append_missing(&*log, |_| ())?;
        Ok(Self {
            stored,
            start,
            tail: log,
        })
    }

    fn part_with(&self, offset: Offset) -> &dyn Engine {
        if offset < self.start {
            &*self.stored
        } else {
            &*self.tail
        }
    }

    fn on_stored<T>(&self, call: impl FnOnce(&dyn Engine) -> Result<T>) -> Result<T> {
        call(&*self.stored)
    }

    fn on_tail<T>(&self, call: impl FnOnce(&dyn Engine) -> Result<T>) -> Result<T> {
        call(&*self.tail)
    }
}

impl Engine for Overlay {
    forward!(changes to Self::on_stored);
    forward!(long work to Self::on_stored, Self::on_stored);
    forward!(to Self::on_stored {
        fn append_batch_with(records: &[NewRecord<'_>], options: AppendOptions) -> Range<Offset>;
        fn skip_to_because(next: Offset, cause: GapCause) -> ();
        fn sync() -> ();
        fn refresh() -> ();
        fn recovery_report() -> Report;
        fn lowest_offset() -> Offset;
        fn retained_from(retention: &Retention, now_ms: Option<u64>) -> Offset;
    });
    forward!(to Self::on_tail {
        fn next_offset() -> Offset;
        fn durable_offset() -> Offset;
    });

    fn read(&self, offset: Offset) -> Result<Record> {
        self.part_with(offset).read(offset)
    }

    fn read_batch(&self, from: Offset, bytes_max: usize) -> Result<Frames> {
        match self.part_with(from).read_batch(from, bytes_max)? {
            // The files end in a gap, so continue in the tail.
            frames if frames.is_empty() && from < self.start => {
                self.tail.read_batch(self.start, bytes_max)
            }
            frames => Ok(frames),
        }
    }

    fn subscribe(&self, from: Offset) -> Box<dyn Subscription + Send + '_> {
        self.part_with(from).subscribe(from)
    }

    fn first_since(&self, timestamp_ms: u64) -> Result<Offset> {
        match self.stored.first_since(timestamp_ms)? {
            first if first < self.start => Ok(first),
            _ => self.tail.first_since(timestamp_ms),
        }
    }

    fn segments(&self) -> Result<Vec<SegmentSummary>> {
        let mut segments = self.stored.segments()?;
        segments.truncate(segments.partition_point(|it| it.base <= self.start));
        if let Some(last) = segments.last_mut() {
            last.next = self.next_offset()?;
            last.store_bytes += store_bytes(&*self.tail)?;
        }
        Ok(segments)
    }

    fn locate(&self, offset: Offset) -> Result<Location> {
        let mut location = self.part_with(offset).locate(offset)?;
        if let Some(last) = self.stored.segments()?.last()
            && offset >= self.start
        {
            let mut before = self.tail.segments()?;
            before.retain(|it| it.base < location.segment);
            location.position +=
                last.store_bytes + before.iter().map(|it| it.store_bytes).sum::<u64>();
            location.segment = last.base;
        }
        Ok(location)
    }

    fn close(self: Box<Self>) -> Result<()> {
        self.stored.close()
    }
}
