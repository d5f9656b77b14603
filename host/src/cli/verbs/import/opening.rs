//! Opens or creates the log that is imported into.

use proglog::Offset;

use super::{Importer, Overlap};
use crate::cli::{
    failure::Failure,
    open::{open_to_read, open_to_write},
};

impl Importer<'_> {
    /// Opens the log, if it exists, when the first offset of the input is known. Fails if the input cannot be imported
    /// into it. Later calls do nothing.
    pub(super) fn begin(&mut self, first: Offset) -> Result<(), Failure> {
        if self.is_begun {
            return Ok(());
        }
        let (import, dir) = (self.import, self.import.dir.display());
        let may_exist = import.append || import.resume || import.renumber;
        if !self.has_log()? {
            (self.is_begun, self.next) = (true, first);
            return Ok(());
        }
        if !may_exist {
            return Err(Failure::new(
                "exists",
                format!(
                    "there is already a log in {dir}; give another directory, or --append or --renumber to add to \
                     it, or --resume to continue an import"
                ),
            ));
        }
        let log = open_to_write(&import.engine, &import.dir, import.options(first))?;
        let (lowest, next) = (log.lowest_offset()?, log.next_offset()?);
        let fits = if import.resume {
            first <= next
        } else {
            first == next
        };
        if !fits {
            return Err(Failure::new(
                "out_of_place",
                format!(
                    "the input begins at {first}, but the next offset of the log in {dir} is {next}; give an input \
                     that begins there{}",
                    if first < next && !import.resume {
                        ", or --resume to skip records that the log already has"
                    } else {
                        ""
                    }
                ),
            ));
        }
        self.overlap = (first < next).then(|| Overlap::new(lowest, next, import.cut_batch));
        (self.is_begun, self.next) = (true, next);
        self.log = Some(log);
        Ok(())
    }

    /// Creates the log if it does not exist yet. Called when there is something to write to it.
    pub(super) fn make_log(&mut self) -> Result<(), Failure> {
        if self.log.is_none() {
            let import = self.import;
            let options = import.options(self.next);
            let log = open_to_write(&import.engine, &import.dir, options)?;
            let next = log.next_offset()?;
            if next != self.next {
                let expected = self.next;
                let what = format!(
                    "another writer was faster: the next offset of the log is {next}, not {expected}"
                );
                return Err(Failure::new("out_of_place", what));
            }
            (self.log, self.is_new) = (Some(log), true);
        }
        Ok(())
    }

    /// Returns the offset of the next record, which is 0 if there is no log yet.
    pub(super) fn next_of_log(&self) -> Result<Offset, Failure> {
        match open_to_read(&self.import.engine, &self.import.dir) {
            Ok(log) => Ok(log.next_offset()?),
            Err(failure) if failure.is_not_found() => Ok(Offset(0)),
            Err(failure) => Err(failure),
        }
    }

    fn has_log(&self) -> Result<bool, Failure> {
        match open_to_read(&self.import.engine, &self.import.dir) {
            Ok(_) => Ok(true),
            Err(failure) if failure.is_not_found() => Ok(false),
            Err(failure) => Err(failure),
        }
    }
}
