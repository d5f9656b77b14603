//! Decides whether a destination can be continued as a copy. Nothing here writes to it.
//!
//! A truncation goes unnoticed if all of its offsets were reused and removed again between two runs. The copy then keeps the old records.

use proglog::{Offset, format::Frames};

use super::{
    OTHER_STREAM, Pair, stored_id,
    warnings::{INCOMPLETE, UNRELATED},
};
use crate::{
    Error, ErrorKind, Home, Result,
    copy::{joined, read_portion},
    log::intact::past_gaps,
};

impl Pair {
    /// Fails if a record that must be copied is damaged, or too large for the copy.
    pub(super) fn check_fits(&self) -> Result<()> {
        let source = self.source.get()?;
        let (mut next, end) = (
            self.next()?.max(source.lowest_offset()?),
            source.next_offset()?,
        );
        while next < end {
            let portion = read_portion(source, next..end)?;
            self.to.backend.check_fit(&portion)?;
            Frames::new(joined(&portion)).checked_from(next)?;
            next = portion.last().map_or(end, |frame| frame.offsets().end);
        }
        Ok(())
    }

    /// Like [`Pair::check_is_copy`] for the top-level log, where either side may be a stream.
    pub(super) fn check_top_level(&mut self) -> Result<()> {
        let (original, copy) = (stored_id(&self.from)?, stored_id(&self.to)?);
        match original.zip(copy) {
            Some(_) if original != copy => return Err(self.differs(OTHER_STREAM)),
            both => self.is_related |= both.is_some(),
        }
        self.check_is_copy()?;
        match self.is_related || original == copy {
            true => Ok(()),
            false => Err(self.differs("they have no record in common")),
        }
    }

    /// Checks that the logs agree on the last record that both have. Warns if appending cannot give the copy all the
    /// original's records, because its owner has removed some.
    pub(super) fn check_is_copy(&mut self) -> Result<()> {
        let Some(target) = &self.target else {
            self.is_related = true;
            return Ok(());
        };
        let (source, target) = (self.source.get()?, target.get()?);
        let (lowest, next) = (source.lowest_offset()?, source.next_offset()?);
        let (first, mut end) = (target.lowest_offset()?, target.next_offset()?);
        if end > next || end < lowest && !self.is_related {
            return Err(self.differs(&format!(
                "its next offset is {end}, but the original has {lowest}..{next}"
            )));
        }
        let mut lacks_records = lowest < first && past_gaps(source, lowest) < first;
        // A copy whose owner has removed all its records looks like any other emptied log.
        if first == end && lacks_records && !self.is_related {
            self.warnings.insert(UNRELATED);
        }
        self.is_related |= first == end;
        while end > lowest.max(first) {
            let last = Offset(end.0 - 1);
            if let Some(gap) = source.locate(last)?.gap {
                end = gap.first;
            } else if let Some(gap) = target.locate(last)?.gap {
                (end, lacks_records) = (gap.first, true);
            } else if source.read(last)?.frame() == target.read(last)?.frame() {
                self.is_related = true;
                break;
            } else {
                return Err(self.differs(&format!("record {last} differs")));
            }
        }
        if lacks_records && !self.is_related {
            return Err(self.differs("they have no record in common"));
        }
        self.warnings.extend(lacks_records.then_some(INCOMPLETE));
        Ok(())
    }

    pub(super) fn differs(&self, why: &str) -> Error {
        differs(&self.from, &self.to, why)
    }
}

pub(super) fn differs(from: &Home, to: &Home, why: &str) -> Error {
    let message = format!(
        "{to} cannot be continued as a copy of {from}: {why}; mirror to a new name or directory"
    );
    Error::new(ErrorKind::Conflict, message)
}
