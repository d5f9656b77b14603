//! `proglog append --follow` and `--resume`: appends each line of growing files once.

use std::{
    process::ExitCode,
    sync::mpsc::{Receiver, RecvTimeoutError, channel},
    time::Duration,
};

use super::{
    args::Append,
    followed_file::{FollowedFile, Start, Step},
    parts,
};
use crate::cli::{
    failure::{Done, Failure},
    offsets::Appended,
    open::{Rollback, note_if_new, open_to_write},
    output::note,
    signals::Stopped,
};

/// How often the files are polled for new lines.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long to wait before trying again after a failure.
const RETRY_AFTER: Duration = Duration::from_secs(1);

/// Appends the files' lines. Stops at the end of the files or, with `--follow`, when a signal arrives.
pub(super) fn run(append: &Append) -> Done {
    if append.files.iter().any(|file| file.as_os_str() == "-") {
        return Err(Failure::usage(
            "--follow and --resume need files; omit these options to read standard input",
        ));
    }
    let rollback = Rollback::before(&append.dir);
    let (wake, woken) = channel::<()>();
    let stopped = Stopped::listen(move || drop(wake))?;
    let mut session = Session {
        append,
        stopped,
        woken,
        appended: Appended::default(),
        has_begun: append.engine.is_remote(&append.dir),
        is_failing: false,
        starts: append.files.iter().map(|it| Some(Start::of(it))).collect(),
    };
    let done = loop {
        match session.run() {
            Err(failure) if append.follow && session.has_begun && is_transient(&failure) => {
                if !std::mem::replace(&mut session.is_failing, true) {
                    note(&format!("{}; trying again until it works", failure.message));
                }
                if session.is_stopped(RETRY_AFTER) {
                    break Err(failure);
                }
            }
            done => break done.inspect_err(|_| rollback.restore()),
        }
    };
    append.print_summary(session.appended, done.is_ok())?;
    done.map(|()| ExitCode::SUCCESS)
}

/// Returns whether a retry may succeed: the disk or the server failed, or another writer holds the log's lock.
fn is_transient(failure: &Failure) -> bool {
    matches!(
        failure.kind,
        "io" | "poisoned" | "trapped" | "closed" | "locked" | "unavailable" | "full"
    )
}

/// The state that is kept across retries. Each attempt reopens the log.
struct Session<'a> {
    append: &'a Append,
    stopped: Stopped,
    woken: Receiver<()>,
    appended: Appended,
    /// Whether to retry failures. True once the log was opened, and always for a remote log, whose server may start
    /// later.
    has_begun: bool,
    /// Whether the last attempt failed.
    is_failing: bool,
    /// For each file, its [`FollowedFile::start`].
    starts: Vec<Option<Start>>,
}

impl Session<'_> {
    fn is_stopped(&self, wait: Duration) -> bool {
        self.woken.recv_timeout(wait) != Err(RecvTimeoutError::Timeout)
    }

    fn run(&mut self) -> Result<(), Failure> {
        let append = self.append;
        let log = open_to_write(&append.engine, &append.dir, append.storage.options())?;
        self.has_begun = true;
        let paths = append.files.iter().zip(&self.starts);
        let mut files = paths
            .map(|(path, &start)| FollowedFile::new(append, &*log, path, start))
            .collect::<Result<Vec<_>, _>>()?;
        refuse_overlap(&files)?;
        if append.follow && !self.is_failing {
            note_if_new(&*log, &append.dir);
        }
        let done = self.append_all(&mut files);
        for (file, start) in files.iter().zip(&mut self.starts) {
            *start = file.start();
            self.appended.include(&file.appender.appended);
        }
        drop(files);
        let closed = log.close().map_err(Failure::from);
        done.and(closed)
    }

    fn append_all(&mut self, files: &mut [FollowedFile<'_>]) -> Result<(), Failure> {
        let mut failed = None;
        loop {
            let (mut is_busy, mut has_ended) = (false, true);
            for file in &mut *files {
                if self.stopped.exit().is_some() {
                    return file.appender.append_whole();
                }
                if file.is_suspended() {
                    continue;
                }
                match file.step(&self.stopped) {
                    Ok(step) => {
                        is_busy |= step == Step::Read;
                        has_ended &= step == Step::Ended;
                    }
                    Err(failure) if matches!(failure.kind, "unreadable" | "too_large") => {
                        // Continue with the other files.
                        file.suspend(&failure);
                        failed.get_or_insert(failure);
                    }
                    Err(failure) => return Err(failure),
                }
            }
            if self.is_failing && files.iter().any(|file| file.is_being_read()) {
                self.is_failing = false;
                note("appending again");
            }
            if has_ended && self.append.resume {
                return failed.map_or(Ok(()), Err);
            }
            if !is_busy && self.is_stopped(POLL_INTERVAL) {
                return Ok(());
            }
        }
    }
}

/// Fails if a file is listed twice or is a rotated part of another listed file, because its lines would be appended
/// twice. A glob such as `access.log*` can cause this.
fn refuse_overlap(files: &[FollowedFile<'_>]) -> Result<(), Failure> {
    for (at, part) in files.iter().enumerate() {
        let twice = files[..at].iter().find(|it| it.path == part.path);
        let mut all = files.iter();
        let whole = all.find(|it| parts::is_part_of(&part.path, &it.path));
        if let Some(file) = twice.or(whole) {
            let (part, file) = (part.path.display(), file.path.display());
            return Err(Failure::usage(format!(
                "the lines of {part} would be appended twice; give only {file}: its rotated parts are found automatically"
            )));
        }
    }
    Ok(())
}
