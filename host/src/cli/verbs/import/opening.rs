//! Opens or creates the target log of an import.

use proglog::{GapCause, Offset};

use super::{overlap::Overlap, state::Importer};
use crate::cli::failure::Failure;

impl Importer<'_> {
    /// Opens the target log if it exists. Fails if that log cannot take an input that starts at offset `first`. Later
    /// calls do nothing.
    pub(super) fn begin(&mut self, first: Offset) -> Result<(), Failure> {
        if self.expected.is_some() {
            return Ok(());
        }
        let (import, dir) = (self.import, self.import.dir.display());
        let may_exist = import.append || import.resume || import.renumber;
        if self.next_of_log()?.is_none() {
            self.next = first;
            return Ok(());
        }
        if !may_exist {
            let advice = "use --append or --renumber to add records, --resume to continue an import, or \
                          another destination";
            let message = format!("there is already a log in {dir}; {advice}");
            return Err(Failure::new("exists", message));
        }
        let log = self.target.open_to_write(import.options(first))?.0.log;
        // If the target is empty, such as a newly created stream, advance it to the input's first offset.
        if import.keep_gaps && first > Offset(0) && log.next_offset()? == Offset(0) {
            log.skip_to_because(first, GapCause::Skipped)?;
        }
        let (lowest, next) = (log.lowest_offset()?, log.next_offset()?);
        // Renumbered records follow whatever other writers have appended by now.
        let first = if import.renumber { next } else { first };
        if first > next || (first < next && !import.resume) {
            let mut message = format!(
                "the input begins at {first}, but the next offset of the log in {dir} is {next}; give an input that \
                 begins there"
            );
            if first < next {
                message += ", or --resume to skip records that the log already has";
            } else if next == Offset(0) {
                message += ", or --keep-gaps to leave a gap before it";
            }
            return Err(Failure::new("out_of_place", message));
        }
        self.overlap = (first < next).then(|| Overlap::new(lowest, next, import.cut_batch));
        (self.log, self.next) = (Some(log), next);
        Ok(())
    }

    /// Creates the log if it does not exist yet. Called just before each write.
    pub(super) fn create_log(&mut self) -> Result<(), Failure> {
        if self.log.is_none() {
            // Check the import permission first, or a token that can create but not import leaves an empty stream.
            self.target.check_import()?;
            let options = self.import.options(self.next);
            let log = self.target.open_to_write(options)?.0.log;
            let next = log.next_offset()?;
            if next != self.next {
                let expected = self.next;
                let what = format!(
                    "another writer appended first: the next offset of the log is {next}, not {expected}"
                );
                return Err(Failure::new("out_of_place", what));
            }
            (self.log, self.is_new) = (Some(log), true);
        }
        Ok(())
    }

    /// Returns the log's next offset, or `None` if there is no log yet.
    pub(super) fn next_of_log(&self) -> Result<Option<Offset>, Failure> {
        match self.target.open_to_read() {
            Ok(log) => Ok(Some(log.next_offset()?)),
            Err(failure) if failure.is_not_found() => Ok(None),
            Err(failure) => Err(failure),
        }
    }
}
