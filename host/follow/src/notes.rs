//! The notes about followed files. Each names the file, and says which lines may be missing, repeated or changed.

use std::{io, path::Path};

use crate::{coded::recognize, lines::Change, part::OpenPart};

const RECODED: &str = "any bytes that are not UTF-8 are read as Latin-1";

/// A message for the user.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Note {
    pub(crate) text: String,
    /// Whether there is a sign that lines are missing. The command then continues, but fails when it ends.
    pub(crate) is_loss: bool,
}

impl Note {
    pub(crate) fn warning(text: String) -> Self {
        Self {
            text,
            is_loss: false,
        }
    }

    fn loss(text: String) -> Self {
        Self {
            text,
            is_loss: true,
        }
    }

    /// Turns a loss into a warning if the situation has a harmless explanation.
    pub(crate) fn unless(mut self, is_harmless: bool) -> Self {
        self.is_loss &= !is_harmless;
        self
    }
}

pub(crate) fn change(file: &Path, change: &Change) -> Note {
    let file = file.display();
    Note::warning(match change {
        Change::Joined => {
            return Note::loss(format!(
                "the lines of {file} end with CR alone, and are appended as one line"
            ));
        }
        Change::Skipped(hole) => format!(
            "skipped {} bytes of zeros at byte {} of {file}; such a hole arises if a file is truncated and its writer does \
             not use O_APPEND",
            hole.end - hole.start,
            hole.start
        ),
        Change::Split { position } => format!(
            "the line at byte {position} of {file} does not fit into one record, and becomes several with the header \
             line-piece"
        ),
        Change::Quoted { position, lines: 1 } => {
            format!(
                "the line at byte {position} of {file} is not JSON, and is appended as a JSON string; {RECODED}"
            )
        }
        Change::Quoted { position, lines } => format!(
            "the line at byte {position} of {file} and {} after it are not JSON, and are appended as JSON strings; \
             {RECODED}",
            lines - 1
        ),
    })
}

pub(crate) fn encoding(part: &OpenPart) -> io::Result<Option<Note>> {
    let (coding, _) = recognize(&part.read(0, 16)?[..])?;
    Ok(coding.map(|coding| {
        let (file, what) = (part.part.path.display(), coding.describe());
        Note::warning(format!("{file} is {what}, and its bytes are appended as they are; convert it to UTF-8 to follow its lines"))
    }))
}

pub(crate) fn lost(file: &Path, next: Option<&Path>) -> Note {
    let next = next.map_or(String::new(), |next| {
        format!(
            "; continuing at the start of {}, which may repeat lines",
            next.display()
        )
    });
    Note::loss(format!(
        "the last part of {} that was read was not found beside the file or in a subdirectory that may be read, so any later lines in it are missing{next}",
        file.display()
    ))
}

pub(crate) fn gone_in_outage(file: &Path) -> Note {
    Note::loss(format!(
        "{} was removed, replaced or truncated while the log could not be reached; some of its lines may be missing",
        file.display()
    ))
}

pub(crate) fn lost_between(last: &Path, next: &Path) -> Note {
    Note::loss(format!(
        "no part was found between {} and {}; if there was one, its lines are missing",
        last.display(),
        next.display()
    ))
}

pub(crate) fn late(part: &Path, position: u64) -> Note {
    Note::loss(format!(
        "{} has grown after two rotations, and its lines after byte {position} are missing; append them separately, and \
         make its writer reopen the file",
        part.display()
    ))
}

pub(crate) fn unreadable_previous(file: &Path, error: &io::Error) -> Note {
    Note::loss(format!(
        "lines that were written to {} after its rotation may be missing: {error}",
        file.display()
    ))
}

pub(crate) fn maybe_part(other: &Path, file: &Path) -> Note {
    Note::warning(format!(
        "{} is appended as a file of its own; if it is a rotated part of {}, its lines are repeated, so narrow the pattern",
        other.display(),
        file.display()
    ))
}

pub(crate) fn not_truncated(file: &Path, copy: &Path) -> Note {
    Note::warning(format!(
        "{} begins with all the lines of its copy {}, and is continued; if it was emptied and got the same lines again, \
         those are left out",
        file.display(),
        copy.display()
    ))
}

pub(crate) fn undated(copy: &Path, file: &Path) -> Note {
    Note::loss(format!(
        "{} begins like {}, and its time does not show whether it was read; its later lines may be left out",
        copy.display(),
        file.display()
    ))
}

pub(crate) fn torn(copy: &Path, file: &Path) -> Note {
    Note::warning(format!(
        "{} ends within a line; if that goes on in {}, it becomes two records",
        copy.display(),
        file.display()
    ))
}

pub(crate) fn of_other_origin(file: &Path) -> Note {
    Note::warning(format!(
        "the log has lines of {} from a run without --origin; the file is appended from its start, which repeats them \
         unless they came from another machine",
        file.display()
    ))
}

pub(crate) fn cut(file: &Path) -> Note {
    Note::loss(format!(
        "the log was cut while {} was being appended; the lines that were cut are missing, and are not appended again",
        file.display()
    ))
}

pub(crate) fn maybe_copy(file: &Path, other: &Path) -> Note {
    Note::warning(format!(
        "{} begins with the lines of {}, and is appended from its start; if it is a copy, these lines are repeated",
        file.display(),
        other.display()
    ))
}

pub(crate) fn replaced(file: &Path, next: &Path) -> Note {
    Note::warning(format!(
        "{} was replaced by another file; continuing at the start of {}, which may repeat lines; if \
         there was a file between the two, its lines are missing",
        file.display(),
        next.display()
    ))
}

pub(crate) fn in_doubt(file: &Path) -> Note {
    Note::warning(format!(
        "the log's last line of {} is not known for certain, so lines may be appended again, even redacted ones",
        file.display()
    ))
}

pub(crate) fn forgotten(file: &Path) -> Note {
    Note::warning(format!(
        "the log has no position in {}, so the file is appended from its start; any lines that the log has or had \
         are appended again",
        file.display()
    ))
}

pub(crate) fn left_out(file: &Path, older: &Path) -> Note {
    Note::warning(format!(
        "the log has no position in {} yet, so older parts such as {} are left out; to add them, run `proglog append \
         --decompress` on them, oldest first, without --follow or --resume",
        file.display(),
        older.display()
    ))
}

pub(crate) fn skipped(other: &Path, file: &Path) -> Note {
    Note::loss(format!(
        "{} was not appended: it looks like a backup of {} or another program's file, or its name or compression \
         is unknown; if it is a part, its lines are missing, so append it separately",
        other.display(),
        file.display()
    ))
}

pub(crate) fn taken_for_part(other: &Path, file: &Path) -> Note {
    Note::loss(format!(
        "{} is named like a rotated part of {}, and is not followed itself; if another program writes it, follow it \
         with another command",
        other.display(),
        file.display()
    ))
}

pub(crate) fn apart(other: &Path, file: &Path) -> Note {
    Note::warning(format!(
        "{} is appended as a continuation of {}; if it is a copy, its lines are repeated, so narrow the pattern",
        other.display(),
        file.display()
    ))
}

pub(crate) fn maybe_moved(file: &Path, old: &str) -> Note {
    Note::warning(format!(
        "{} begins like {old}, which is gone, but may be another file; it is appended from its start, which may repeat \
         lines",
        file.display()
    ))
}

pub(crate) fn copied(file: &Path, old: &str) -> Note {
    Note::warning(format!(
        "{} has the lines of {old}, which is gone; continuing after them",
        file.display()
    ))
}

pub(crate) fn compressed(file: &Path) -> Note {
    let file = file.display();
    Note::loss(format!(
        "{file} was not appended: it is compressed, and no part of a followed file; use `proglog append --decompress`"
    ))
}

pub(crate) fn unfinished(file: &Path) -> Note {
    let file = file.display();
    Note::warning(format!(
        "the last line of {file} is unfinished, and is left for a later run; if the file is complete, give --unfinished-line"
    ))
}

pub(crate) fn alias(file: &Path) -> Note {
    let file = file.display();
    Note::warning(format!(
        "{file} is another name of a followed file, whose lines are appended only once"
    ))
}

pub(crate) fn own_output(file: &Path) -> Note {
    Note::warning(format!(
        "{} is not followed: this command writes to it",
        file.display()
    ))
}

pub(crate) fn of_log(directory: &Path) -> Note {
    let directory = directory.display();
    Note::warning(format!(
        "the files of the log in {directory} are not followed; `proglog export` copies a log"
    ))
}
