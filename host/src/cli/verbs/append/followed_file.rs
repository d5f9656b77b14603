//! Follows one growing file through its rotations, resuming after the last line already appended to the log.
//!
//! Each rotation starts a new *part* of the file. Each followed file has its own producer id. A record's sequence
//! combines the part number and the byte position after the record's line, so no state is stored outside the log.

use std::{
    fs::File,
    io,
    path::{Path, PathBuf},
    time::{Duration, Instant, SystemTime, UNIX_EPOCH},
};

use proglog::{Offset, ProducerLast};
use proglog_host::Engine;
use sha2::{Digest, Sha256};

use super::{
    appender::{Appender, Followed, POSITION_BITS, position},
    args::Append,
    parts::{self, Known, Part},
    producer_history::last_of,
};
use crate::cli::{
    failure::Failure,
    input::{coded::recognize, read_at},
    open::Identity,
    output::{note, progress::Progress},
    signals::Stopped,
    skip_damaged::SkipDamaged,
};

/// The size of one read, in bytes.
const BLOCK_BYTES: u64 = 256 << 10;
/// The delay before retrying a file that was unreadable or had a line that is too large.
const RETRY_FILE_AFTER: Duration = Duration::from_secs(10);
/// How long a rotated part must be unchanged to count as finished. A program keeps writing to the rotated part until it
/// reopens the file.
const QUIET: Duration = Duration::from_secs(1);
/// How many already-read bytes to read again in order to detect that the file was truncated and rewritten.
const CHECKED_BYTES: u16 = 256;
/// How many offsets to search backwards from a producer's last record, to collect lines that identify which part of the
/// file was being read.
const SEARCHED: u64 = 1000;

/// The command's start time and the file's identity at that time. Used to find the file if it is rotated before its
/// first line is appended.
#[derive(Clone, Copy)]
pub(super) struct Start {
    time: SystemTime,
    identity: Option<Identity>,
}

impl Start {
    pub(super) fn of(file: &Path) -> Self {
        // An error is reported when the file is read.
        let identity = Part::at(file).ok().flatten().map(|part| part.identity);
        let time = SystemTime::now();
        Self { time, identity }
    }
}

/// The outcome of one step of reading a file.
#[derive(PartialEq, Eq)]
pub(super) enum Step {
    Read,
    /// No new bytes yet, but another part may have some.
    Waits,
    /// Everything was read.
    Ended,
}

/// A file that is followed.
pub(super) struct FollowedFile<'a> {
    append: &'a Append,
    pub(super) path: PathBuf,
    log: &'a dyn Engine,
    pub(super) appender: Appender<'a>,
    /// The file's producer id if the log were opened the other way: by URL instead of by directory, or vice versa. Only
    /// the id that is used with a URL includes the host name.
    other_id: Option<String>,
    /// The file's identity when the command started. `None` once a line of the file was found in the log.
    start: Option<Start>,
    /// The current part. `None` until one is found.
    part: Option<Reading>,
    is_missing: bool,
    /// When to retry the file after a failure. `reported` holds the last failure message that was printed.
    waits_until: Option<Instant>,
    reported: String,
}

/// A part of a file, and how far it was read.
struct Reading {
    part: Part,
    file: File,
    number: u64,
    position: u64,
    /// The last bytes read, kept to detect that the file was rewritten.
    before: Vec<u8>,
    changed: Instant,
}

impl<'a> FollowedFile<'a> {
    pub(super) fn new(
        append: &'a Append,
        log: &'a dyn Engine,
        path: &Path,
        start: Option<Start>,
    ) -> Result<Self, Failure> {
        let failed = |error| Failure::io("open", path, &error);
        // Resolve only the directory: the file may be a symlink whose target changes.
        let whole = std::path::absolute(path).map_err(failed)?;
        let directory = whole.parent().unwrap_or(Path::new("/"));
        let directory = std::fs::canonicalize(directory).map_err(failed)?;
        let path = directory.join(whole.file_name().unwrap_or_default());
        let mut appender = Appender::new(append, log, Progress::new(false, None));
        let (origin, other) = match (&append.origin, append.engine.is_remote(&append.dir)) {
            (Some(origin), _) => (origin.clone(), None),
            (None, true) => (host_name(), Some(String::new())),
            (None, false) => (String::new(), Some(host_name())),
        };
        let other_id = other.map(|other| producer_id(&other, &path));
        appender.followed = Some(Followed {
            id: producer_id(&origin, &path),
            path: path.clone(),
            sequence: 0,
        });
        Ok(Self {
            append,
            path,
            log,
            appender,
            other_id,
            start,
            part: None,
            is_missing: false,
            waits_until: None,
            reported: String::new(),
        })
    }

    /// Returns the file's initial identity, or `None` once the log has a line of the file.
    pub(super) fn start(&self) -> Option<Start> {
        self.start.filter(|_| self.appender.appended.records == 0)
    }

    pub(super) fn is_being_read(&self) -> bool {
        self.part.is_some()
    }

    pub(super) fn is_suspended(&self) -> bool {
        self.waits_until.is_some_and(|until| until > Instant::now())
    }

    /// Suspends the file after a failure.
    pub(super) fn suspend(&mut self, failure: &Failure) {
        self.part = None;
        // With `--resume`, never retry: the command reports the failure when it ends.
        let wait = match self.append.resume {
            true => Duration::from_secs(u64::from(u32::MAX)),
            false => RETRY_FILE_AFTER,
        };
        self.waits_until = Some(Instant::now() + wait);
        if self.append.follow && self.reported != failure.message {
            self.reported.clone_from(&failure.message);
            note(&self.reported);
        }
    }

    /// Reads the next lines. If no part is open, first searches for the part to read.
    pub(super) fn step(&mut self, stopped: &Stopped) -> Result<Step, Failure> {
        let path = self.path.clone();
        let failed = |error| unreadable(&path, &error);
        let Some(reading) = &mut self.part else {
            self.part = self.find(stopped)?;
            return Ok(match self.part {
                Some(_) => Step::Read,
                None => self.note_missing()?,
            });
        };
        let Some(bytes) = reading.next_bytes().map_err(failed)? else {
            // The file was truncated. Search for the part again, because rotation may have copied the unread lines to
            // another file.
            self.appender.append_whole()?;
            self.part = None;
            return Ok(Step::Read);
        };
        if !bytes.is_empty() {
            self.appender.take(&bytes)?;
            return Ok(Step::Read);
        }
        self.appender.append_whole()?;
        let current = Part::at(&path).map_err(failed)?;
        if current.is_some_and(|part| part.identity == reading.part.identity) {
            return Ok(Step::Ended);
        }
        if !reading.is_quiet() {
            return Ok(Step::Waits);
        }
        let (part, file) = (&reading.part, &reading.file);
        let after = parts::after(&path, part, file, reading.position, &reading.before);
        let (next, skipped) = after.map_err(failed)?;
        // While the new file is empty, the writer may still be using the old part.
        let Some(next) = next.filter(|next| !next.is_current() || next.bytes > 0) else {
            return Ok(Step::Ended);
        };
        for other in skipped {
            note(&format!(
                "{} was not appended: it looks like a backup of {}, or its name or compression is not supported; if \
                 you need its lines, append it separately",
                other.path.display(),
                path.display()
            ));
        }
        // The old part is finished, so append its last line even without a newline.
        self.appender.append_rest()?;
        let number = reading.number + 1;
        if let Some(next) = self.open_and_begin(next, number)? {
            self.part = Some(next);
        }
        Ok(Step::Read)
    }

    fn note_missing(&mut self) -> Result<Step, Failure> {
        let path = self.path.display();
        if self.append.resume {
            let message = format!("there is no file {path}; give an existing one");
            return Err(Failure::new("unreadable", message));
        }
        if !std::mem::replace(&mut self.is_missing, true) {
            note(&format!("waiting for {path}, which does not exist yet"));
        }
        Ok(Step::Waits)
    }

    /// Finds where to resume: the part and byte position after the last appended line.
    fn find(&mut self, stopped: &Stopped) -> Result<Option<Reading>, Failure> {
        let path = self.path.clone();
        let failed = |error| unreadable(&path, &error);
        let id = self.appender.producer_id().to_owned();
        let last = last_of(self.log, id.as_bytes(), stopped)?;
        if let Some(reading) = self.continue_other(last, stopped)? {
            self.start = None;
            return Ok(Some(reading));
        }
        let Some(last) = last else {
            return self.begin_new();
        };
        self.start = None;
        let known = self.known(id.as_bytes(), last)?;
        let number = last.sequence >> POSITION_BITS;
        if let Some((part, file)) = parts::find(&self.path, &known).map_err(failed)? {
            return self.begin(part, file, number, known.end).map(Some);
        }
        let Some(next) = parts::first_after(&self.path, known.time, None).map_err(failed)? else {
            return Ok(None);
        };
        note(&format!(
            "the last part of {} that was read no longer exists, so any later lines in it are missing; \
             continuing with {}",
            self.path.display(),
            next.path.display()
        ));
        self.open_and_begin(next, number + 1)
    }

    /// Resumes after the records appended under [`Self::other_id`], if they match the local file and are newer than
    /// `own`, the last record under the current id.
    fn continue_other(
        &mut self,
        own: Option<ProducerLast>,
        stopped: &Stopped,
    ) -> Result<Option<Reading>, Failure> {
        let Some(id) = self.other_id.as_ref().map(String::as_bytes) else {
            return Ok(None);
        };
        let last = match own {
            None => last_of(self.log, id, stopped)?,
            Some(_) => self.log.producer_last(id)?,
        };
        let is_later = |last: &ProducerLast| own.is_none_or(|own| last.offset > own.offset);
        let Some(last) = last.filter(is_later) else {
            return Ok(None);
        };
        let known = self.known(id, last)?;
        let found = parts::find(&self.path, &known);
        let Some((part, file)) = found.map_err(|error| unreadable(&self.path, &error))? else {
            return Ok(None);
        };
        let number = own.map_or(0, |own| (own.sequence >> POSITION_BITS) + 1);
        self.begin(part, file, number, known.end).map(Some)
    }

    /// Starts reading a file from which no lines are in the log yet.
    fn begin_new(&mut self) -> Result<Option<Reading>, Failure> {
        let failed = |error| unreadable(&self.path, &error);
        let may_be_removed = self.log.lowest_offset()? > self.append.storage.initial_offset;
        let first = match self.start() {
            Some(Start { time, identity }) => parts::first_after(&self.path, time, identity),
            None => Part::at(&self.path),
        };
        let Some(first) = first.map_err(failed)? else {
            return Ok(None);
        };
        let path = self.path.display();
        // Print no note for an empty file: a cron job would repeat it on each run.
        if first.bytes > 0 && may_be_removed {
            note(&format!(
                "the log has no line of {path}, so the file is appended from its start; any lines that were removed \
                 from the log are appended again"
            ));
        } else if first.bytes > 0
            && let Some(older) = parts::before(&self.path, &first).map_err(failed)?
        {
            note(&format!(
                "the log has no line of {path} yet, so older parts such as {} are left out; to add them, run \
                 `proglog append` on them without --follow or --resume",
                older.path.display()
            ));
        }
        self.open_and_begin(first, 0)
    }

    /// Opens a part to read it from the start. Returns `None` if it was renamed or removed since it was listed.
    fn open_and_begin(&mut self, part: Part, number: u64) -> Result<Option<Reading>, Failure> {
        let opened = part.open().map_err(|error| unreadable(&self.path, &error));
        let Some(file) = opened? else { return Ok(None) };
        if let Ok((Some(coding), _)) = File::open(&part.path).and_then(recognize)
            && !coding.is_compressed()
        {
            let (name, what) = (part.path.display(), coding.describe());
            note(&format!(
                "{name} is {what}, and its bytes are appended as they are; convert it to UTF-8 to follow its lines"
            ));
        }
        self.begin(part, file, number, 0).map(Some)
    }

    /// Reads the file's most recently appended lines back from the log.
    fn known(&self, id: &[u8], last: ProducerLast) -> Result<Known, Failure> {
        let number = last.sequence >> POSITION_BITS;
        let mut known = Known {
            end: position(last.sequence),
            lines: Vec::new(),
            delimiter: self.append.delimiter(),
            time: UNIX_EPOCH,
        };
        let first = Offset(last.offset.0.saturating_sub(SEARCHED)).max(self.log.lowest_offset()?);
        for record in SkipDamaged::new(self.log, first..last.offset.next()) {
            let record = record?;
            let producer = record.producer().filter(|producer| producer.id == id);
            if let Some(producer) = producer
                && producer.sequence >> POSITION_BITS == number
            {
                let line = (position(producer.sequence), record.value().to_vec());
                known.lines.push(line);
                let appended = Duration::from_millis(record.appended_ms().unwrap_or_default());
                known.time = UNIX_EPOCH + appended;
            }
        }
        Ok(known)
    }

    /// Starts to read a part at a position.
    fn begin(
        &mut self,
        part: Part,
        file: File,
        number: u64,
        position: u64,
    ) -> Result<Reading, Failure> {
        let failed = |error| unreadable(&part.path, &error);
        // Clamp to the file's size: `position` is one past the end if the last line had no newline.
        let position_read = position.min(file.metadata().map_err(failed)?.len());
        let checked = position_read.min(CHECKED_BYTES.into());
        let before = read_at(&file, position_read - checked, checked);
        self.appender
            .begin_part((number << POSITION_BITS) | position);
        Ok(Reading {
            before: before.map_err(failed)?,
            part,
            file,
            number,
            position: position_read,
            changed: Instant::now(),
        })
    }
}

impl Reading {
    /// Returns whether the part has been unchanged for [`QUIET`].
    fn is_quiet(&self) -> bool {
        let modified = self.file.metadata().and_then(|found| found.modified());
        let unwritten = modified.ok().and_then(|time| time.elapsed().ok());
        self.changed.elapsed().max(unwritten.unwrap_or_default()) >= QUIET
    }

    /// Reads new bytes. Returns `None` if the bytes before the position have changed.
    fn next_bytes(&mut self) -> io::Result<Option<Vec<u8>>> {
        let checked = self.before.len();
        let from = self.position - checked as u64;
        let mut bytes = read_at(&self.file, from, checked as u64 + BLOCK_BYTES)?;
        if !bytes.starts_with(&self.before) {
            return Ok(None);
        }
        let new = bytes.split_off(checked);
        if !new.is_empty() {
            self.position += new.len() as u64;
            self.changed = Instant::now();
            self.before.extend_from_slice(&new);
            let before = self.before.len().saturating_sub(CHECKED_BYTES.into());
            self.before.drain(..before);
        }
        Ok(Some(new))
    }
}

fn unreadable(path: &Path, error: &io::Error) -> Failure {
    let name = path.display();
    Failure::new("unreadable", format!("could not read {name}: {error}"))
}

/// Builds a file's producer id from the end of the file name and a hash of `origin` (the machine name) and `path`.
fn producer_id(origin: &str, path: &Path) -> String {
    let hash = Sha256::new()
        .chain_update(origin)
        .chain_update([0])
        .chain_update(path.as_os_str().as_encoded_bytes())
        .finalize();
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    let mut start = name.len().saturating_sub(19);
    while !name.is_char_boundary(start) {
        start += 1;
    }
    let hash: String = hash[..6].iter().map(|byte| format!("{byte:02x}")).collect();
    format!("{}#{hash}", &name[start..])
}

#[cfg(unix)]
fn host_name() -> String {
    let system = rustix::system::uname();
    system.nodename().to_string_lossy().into_owned()
}

#[cfg(not(unix))]
fn host_name() -> String {
    std::env::var("COMPUTERNAME").unwrap_or_default()
}
