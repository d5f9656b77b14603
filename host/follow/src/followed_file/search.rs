//! Finds the part that has the marked content.

use std::{
    io,
    time::{Duration, Instant},
};

use proglog_engine::{Engine, Error, ErrorKind};

use super::{FollowedFile, Trouble};
use crate::{
    context::Context,
    family::{Family, Found},
    last_lines::LastLines,
    mark::{Mark, WINDOW_BYTES},
    part::{OpenPart, Part},
    paths::real_path,
};

/// How long to wait for a shortened part to grow back, as a multiple of [`Context::quiet`].
const REWRITTEN_QUIETS: u32 = 30;

impl FollowedFile {
    /// Returns whether a file with the marked content exists, or `None` if the files cannot be read.
    pub(crate) fn is_found(
        &mut self,
        log: &dyn Engine,
        context: &mut Context,
    ) -> Result<Option<bool>, Error> {
        match self.find(log, context) {
            Err(Trouble::Log(error)) => Err(error),
            found => Ok(found.ok().map(|it| it.1.is_some())),
        }
    }

    /// Closes the marked part if it was deleted and read to its end, so that the next run does not report it as lost.
    pub(crate) fn close_if_drained(
        &mut self,
        log: &dyn Engine,
        context: &mut Context,
    ) -> Result<(), Error> {
        let position = self.mark.position;
        let is_read =
            |it: &mut OpenPart| it.refresh().is_ok() && it.is_deleted && it.part.bytes == position;
        if self.part.take_if(is_read).is_some() && self.is_found(log, context)? == Some(false) {
            (self.is_drained, self.is_changed) = (true, true);
        }
        Ok(())
    }

    pub(super) fn family(&self, context: &mut Context, is_deep: bool) -> io::Result<Family> {
        Family::list(
            &self.path,
            self.target.as_deref(),
            self.mark,
            is_deep,
            context,
        )
    }

    /// Finds the marked part in the file's directory or its subdirectories. Falls back on searching for [`LastLines`].
    pub(super) fn find(
        &mut self,
        log: &dyn Engine,
        context: &mut Context,
    ) -> Result<(Family, Option<Found>), Trouble> {
        let mut family = self.family(context, false)?;
        let mut found = family.find()?;
        // Search subdirectories too if the match may be only a replacement or an editor's backup.
        let is_unsure = |found: &Found| {
            let part = &found.part.part;
            part.rotation.is_none() && !(family.is_current(part) && self.mark.is_of(part))
        };
        let is_unmoved = family.is_unmoved();
        if found.as_ref().is_none_or(is_unsure)
            && (self.mark.position > 0 || !is_unmoved || self.is_unread)
        {
            family = self.family(context, true)?;
            found = family.find()?;
        }
        let is_retried = self.has_tried_lines && (self.has_mark || family.current.is_none());
        if let Some(offset) = self.offset.filter(|_| found.is_none() && !is_retried) {
            if !self.has_mark
                || log
                    .read(offset)
                    .is_err_and(|it| it.kind() == ErrorKind::Gap)
            {
                let lines = LastLines::read(log, &self.id, self.part_number, offset);
                let lines = lines.map_err(Trouble::Log)?;
                if let Some(mark) = lines.find(&family, context.format.delimiter)? {
                    // If the position has changed, start a new part number so that sequences keep increasing.
                    self.part_number += u64::from(mark.position != self.mark.position);
                    (self.mark, self.has_mark, self.is_changed) = (mark, true, true);
                } else if let Some(appended_ns) = lines.appended_ns.filter(|_| !self.has_mark) {
                    (self.mark.modified_ns, self.mark.current_ns) = (appended_ns, 0);
                }
                family = self.family(context, true)?;
                found = family.find()?;
            }
            self.has_tried_lines = true;
        }
        match self.family(context, family.is_deep)?.has_files_of(&family) {
            true => Ok((family, found)),
            false => Err(Trouble::File(io::ErrorKind::Interrupted.into())),
        }
    }

    /// Returns the saved mark of the link's current target, if the link pointed there before.
    pub(super) fn former_mark(&self) -> Option<Mark> {
        match self.sequence() {
            _ if self.former.0.is_empty() => None,
            0 => self.former.mark_of(&real_path(&self.path)),
            _ => self.former.mark_of(&self.new_target()?),
        }
    }

    /// Finds the part with the [former mark](Self::former_mark).
    pub(super) fn find_former(&self, context: &mut Context) -> io::Result<Option<(Part, Mark)>> {
        let Some(mark) = self.former_mark() else {
            return Ok(None);
        };
        let found = Family::list(&self.path, None, mark, true, context)?.find()?;
        Ok(found.map(|it| (it.part.part, mark)))
    }

    /// Returns whether to wait because a program may be rewriting the whole file, which would restore the marked
    /// content.
    pub(super) fn may_be_rewritten(
        &mut self,
        current: Option<&Part>,
        quiet: Duration,
    ) -> io::Result<bool> {
        let is_short = |it: &&Part| it.bytes < self.mark.position && !it.is_quiet_for(quiet);
        let Some(current) = current.filter(is_short).filter(|it| it.bytes > 0) else {
            return Ok(false);
        };
        let waited = self.lost_since.get_or_insert_with(Instant::now).elapsed();
        Ok(waited < quiet
            || waited < quiet * REWRITTEN_QUIETS
                && self.mark.has_head(&current.head(WINDOW_BYTES)?))
    }
}
