//! `proglog append --follow` and `--resume`: opens the log for [`proglog_follow`], and reopens it after a failure.

use std::{mem, ops::Range, process::ExitCode, time::Duration};

use proglog::Offset;
use proglog_engine::ErrorKind;
use proglog_follow::{Caller, Destination, Session, Settings};

use super::args::Append;
use crate::cli::{
    failure::{Done, Failure},
    offsets::Appended,
    output::{files::printed_files, note},
    signals::Stopped,
    system,
    target::{
        Target,
        directory::{Rollback, note_if_new},
    },
};

/// How long to wait before trying again after a failure of the log.
const RETRY_AFTER: Duration = Duration::from_secs(1);

/// Appends the files' lines. Stops at the end of the files or, with `--follow`, when a signal arrives.
pub(super) fn run(append: &Append, target: &dyn Target) -> Done {
    if append.files.iter().any(|file| file.as_os_str() == "-") {
        return Err(Failure::usage(
            "--follow and --resume need files; omit these options to read standard input",
        ));
    }
    if !system::KNOWS_FILES_BY_INODE {
        return Err(Failure::usage(
            "--follow and --resume do not work on Windows; omit them to append the files as they are now",
        ));
    }
    let (rollback, settings) = (Rollback::before(target.path()), settings(append, target)?);
    let (mut session, waker) = Session::new(&settings).map_err(Failure::of_options)?;
    let mut run = Run {
        append,
        target,
        stopped: Stopped::listen(move || drop(waker))?,
        appended: Appended::default(),
        has_begun: settings.is_remote,
        is_failing: false,
    };
    let done = loop {
        match run.open().and_then(|to| session.run(to, &mut run)) {
            Err(failure) if append.follow && run.has_begun && is_transient(&failure) => {
                if !mem::replace(&mut run.is_failing, true) {
                    note(&format!("{}; trying again until it works", failure.message));
                }
                session.sleep(RETRY_AFTER);
                if run.is_stopped() {
                    break Err(failure);
                }
            }
            done => break done,
        }
    };
    session.abandon(&run);
    let done = done.and(match session.failure() {
        Some(error) if error.kind() == ErrorKind::Io => {
            Err(Failure::new("unreadable", error.to_string()))
        }
        other => other.map_or(Ok(()), |error| Err(error.into())),
    });
    if done.is_err() {
        rollback.restore();
    }
    append.print_summary(run.appended, done.is_ok())?;
    let interrupted = run.stopped.exit().filter(|_| append.resume);
    done.map(|()| interrupted.unwrap_or(ExitCode::SUCCESS))
}

fn settings<'a>(append: &'a Append, target: &dyn Target) -> Result<Settings<'a>, Failure> {
    Ok(Settings {
        files: &append.files,
        is_following: append.follow,
        takes_unfinished_line: append.unfinished_line,
        origin: append.origin.as_deref(),
        is_remote: !target.capabilities().has_files,
        initial_offset: append.storage.initial_offset,
        descriptors: descriptors(),
        outputs: printed_files(),
        record: append.new_record(&[], 0)?,
        path_header: append.path_header.as_deref(),
        delimiter: append.delimiter(),
        keeps_delimiter: append.keep_newline,
        is_json: target.must_check_json()?,
        overhead_bytes: append.overhead_bytes(),
        record_bytes_max: append.storage.sizes.record_bytes_max,
        batch_max: append.batch_max(),
    })
}

/// Returns whether a retry may succeed: the disk or the server failed, or another writer holds the log's lock.
fn is_transient(failure: &Failure) -> bool {
    failure.may_pass()
        || matches!(
            failure.kind,
            "io" | "poisoned" | "trapped" | "closed" | "locked" | "unavailable" | "full"
        )
}

/// Returns how many followed files may stay open.
fn descriptors() -> usize {
    system::set_file_limit(None);
    let limit = proglog::embed::system::descriptor_limit();
    // Leave some file descriptors for the log. A followed file needs two during a rotation.
    let files = limit.unwrap_or(u64::MAX).saturating_sub(64) / 3;
    usize::try_from(files).unwrap_or(usize::MAX).min(16_384)
}

/// The state that is kept across retries.
struct Run<'a> {
    append: &'a Append,
    target: &'a dyn Target,
    stopped: Stopped,
    appended: Appended,
    /// Whether to retry failures. True once the log was opened, and always for a remote log, whose server may start
    /// later.
    has_begun: bool,
    /// Whether the last attempt failed.
    is_failing: bool,
}

impl Run<'_> {
    fn open(&mut self) -> Result<Destination, Failure> {
        let (to, _) = self.target.open_to_write(self.append.storage.options())?;
        self.target.refuse_closed(&*to.log)?;
        self.has_begun = true;
        if self.append.follow && !self.is_failing {
            note_if_new(&*to.log, self.target.path());
        }
        Ok(to)
    }
}

impl Caller for Run<'_> {
    type Error = Failure;

    fn note(&self, text: &str) {
        note(&text.replace("record_bytes_max", "--record-bytes-max"));
    }

    fn acknowledge(&mut self, batches: &[Range<Offset>], is_whole: bool) -> Result<(), Failure> {
        batches.iter().for_each(|it| self.appended.add(it));
        for offsets in batches {
            self.append
                .print_ack(Offset(offsets.end.0.saturating_sub(1)))?;
        }
        if is_whole && mem::take(&mut self.is_failing) {
            note("appending again");
        }
        Ok(())
    }

    fn is_stopped(&self) -> bool {
        self.stopped.exit().is_some()
    }
}
