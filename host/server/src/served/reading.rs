//! Opens a stream's log only to read it, which needs no sandbox and no sync. The first change opens it for writing.

use std::sync::Arc;

use super::{
    Bounds, ServedLog, Tail,
    open_logs::{OpenLog, READING_DESCRIPTORS},
    writer::Writer,
};
use crate::{Outcome, ServerError};

impl ServedLog {
    /// Gives readers a read-only engine, and keeps other programs out meanwhile. Returns `false` if the log needs recovery.
    pub(super) fn open_to_read(&self, writer: &mut Writer) -> Outcome<bool> {
        let is_plain = writer.open.is_none()
            && writer.failure.is_none()
            && !writer.is_deleted
            && !self.has_tail();
        let Some((member, _, path)) = self
            .journaled()
            .filter(|_| is_plain && writer.reading.is_none())
        else {
            return Ok(is_plain && writer.reading.is_some());
        };
        let (disk, files, mut guard) = (&member.journal.disk, writer.policy.files()?, None);
        let open = OpenLog::open(&self.this, READING_DESCRIPTORS, || {
            guard = Some(disk.lock_log(path).ok_or(ServerError::Busy)?);
            files.check_in_place()?;
            files.check_stores()?;
            Ok(disk.inspect_log(path)?)
        })?;
        let engine = open.engine();
        writer.staging = None;
        let (lowest, next) = (engine.lowest_offset()?, engine.next_offset()?);
        // A shorter log than readers have seen needs a new life.
        let is_whole = engine.durable_offset()? == next && next >= self.view.borrow().bounds.next;
        if !is_whole || !writer.policy.files()?.load(engine, &Tail::default())? {
            return Ok(false);
        }
        writer.policy.files()?.set_reading(true);
        writer.reading = guard;
        self.change_view(|view| view.open = Some(Arc::clone(&open)));
        self.publish_offsets(writer, lowest..next);
        Ok(true)
    }

    /// Publishes the bounds of a new log that was written without an engine.
    pub(crate) fn assume(&self, bounds: Bounds) {
        self.change_view(|view| (view.bounds, view.is_current) = (bounds, true));
    }

    /// Ends what [`ServedLog::open_to_read`] has begun. Running reads keep their engine.
    pub(super) fn stop_reading(&self, writer: &mut Writer) {
        if writer.reading.take().is_some() {
            self.drop_engine(writer);
            writer
                .policy
                .files()
                .iter_mut()
                .for_each(|it| it.set_reading(false));
        }
    }
}
