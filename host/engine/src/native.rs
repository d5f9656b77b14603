//! The native engine: runs the core library as native code, and reopens the log after a failure.

mod plain;

use std::{
    num::NonZero,
    ops::Range,
    panic::resume_unwind,
    path::{Path, PathBuf},
    sync::mpsc,
    thread,
    time::Duration,
};

use proglog::{
    Log, Offset, Options, Record,
    format::Frames,
    report::{Report, SegmentReport},
    storage::{Backend, FileAccess, FsBackend, Limitation},
};

pub use self::plain::{fallible, infallible};
use crate::{
    Engine, Mode, Records, Result, Subscription, forward,
    outage::OutageReporter,
    reopening::{Opener, Reopening},
    visit::visit_pieces,
};

/// A log that is open for writing, and is reopened after a failure. The [`Opener`] selects the storage backend.
pub struct NativeLog<O: Opener = Files> {
    inner: Reopening<O>,
}

/// Opens a log in the file system. The files are not memory-mapped, so a failing disk causes an error instead of a
/// signal.
pub struct Files(PathBuf);

/// Opens a log for reading all that its files hold, synced or not, without memory-mapping them.
pub fn open_to_read(directory: &Path, options: Options) -> Result<Log> {
    Files(directory.to_owned()).open(Mode::Read, &options.as_stored())
}

/// Locks an existing directory for writing and returns its files. Uses system calls instead of memory mapping, because
/// a disk error in a mapped file would kill the process with a signal.
pub fn files_to_write(directory: &Path) -> proglog::Result<FsBackend> {
    Ok(FsBackend::open_existing(directory)?.file_access(FileAccess::Calls))
}

/// Returns the files of a log for reading, without a lock. As in [`files_to_write`], they are not mapped.
pub fn files_to_read(directory: &Path) -> proglog::Result<FsBackend> {
    Ok(FsBackend::open_read_only(directory)?.file_access(FileAccess::Calls))
}

impl Opener for Files {
    type Log = Log;

    fn directory(&self) -> &Path {
        &self.0
    }

    fn open(&self, mode: Mode, options: &Options) -> Result<Log> {
        Ok(match mode {
            Mode::Write => {
                let mut files = files_to_write(&self.0)?;
                // Let a lowered limit also hold in a pause, in which the log would prepare up to a whole segment.
                if (1..Options::new().prepare_bytes_max).contains(&options.prepare_bytes_max) {
                    files = files.prepare(options.prepare_bytes_max);
                }
                Log::open_files(files, options.clone())?
            }
            Mode::Read => Log::open_files(files_to_read(&self.0)?, options.clone())?,
        })
    }
}

impl NativeLog {
    /// Opens or creates the log in an existing directory.
    pub fn open(directory: &Path, options: Options) -> Result<Self> {
        Self::open_with(Files(FsBackend::anchored(directory)), options)
    }
}

impl<O: Opener<Log: Engine>> NativeLog<O> {
    pub fn open_with(opener: O, options: Options) -> Result<Self> {
        Reopening::open(opener, Mode::Write, options).map(|inner| Self { inner })
    }

    pub fn report_to(&self, reporter: OutageReporter) {
        self.inner.report_to(reporter);
    }

    fn query<T>(&self, call: impl FnOnce(&dyn Engine) -> Result<T>) -> Result<T> {
        call(&*self.inner.log()?)
    }

    fn change<T>(&self, call: impl FnOnce(&dyn Engine) -> Result<T>) -> Result<T> {
        self.inner.change(|log| call(log))
    }
}

impl<B: Backend + 'static, O: Opener<Log = Log<B>>> Engine for NativeLog<O>
where
    Log<B>: Send + Sync,
    proglog::Subscription<B>: Send,
{
    forward!(lifecycle);
    forward!(reads to Self::query);
    forward!(summaries to Self::query);
    forward!(retention to Self::change);
    forward!(long work to Self::query, Self::change);
    forward!(to Self::change { fn append_frames(frames: Frames) -> (); });

    fn verify_with(
        &self,
        threads_max: NonZero<usize>,
        seen: &mut dyn FnMut(&SegmentReport),
    ) -> Result<Report> {
        // Closing or reopening the log waits for the verification. `seen` may do either, so it must not block that.
        let (sender, segments) = mpsc::channel();
        let verify = move || {
            let send = |segment: &SegmentReport| _ = sender.send(segment.clone());
            Ok(Log::verify_with(&*self.inner.log()?, threads_max, send)?)
        };
        thread::scope(
            |scope| match thread::Builder::new().spawn_scoped(scope, verify) {
                Ok(verifying) => {
                    segments.iter().for_each(|segment| seen(&segment));
                    verifying.join().unwrap_or_else(|it| resume_unwind(it))
                }
                Err(_) => (self.verify()).inspect(|report| report.segments.iter().for_each(seen)),
            },
        )
    }

    fn truncate_after(&self, offset: Offset) -> Result<()> {
        self.inner
            .truncate_followed(offset.next(), |log| log.truncate_after(offset))
    }

    fn reset(&self) -> Result<()> {
        self.inner.truncate_followed(Offset(0), Log::reset)
    }

    fn visit_records(
        &self,
        offsets: Range<Offset>,
        bytes_hint: usize,
        visit: &mut dyn FnMut(&Record<&[u8]>) -> bool,
    ) {
        let generation = self.inner.generation();
        let end = self.next_offset().unwrap_or_default().min(offsets.end);
        // Do not hold the log while `visit` runs, because closing or reopening it would wait for this call.
        visit_pieces(offsets.start..end, bytes_hint, visit, |piece, buffer| {
            let log = self.inner.log().ok()?;
            let read = log.read_unchecked_into(piece.from, piece.bytes_max, buffer);
            read.ok().filter(|_| self.inner.generation() == generation)
        });
    }

    fn scan(&self, from: Offset) -> Records<'_> {
        self.inner.scan(from)
    }

    fn subscribe(&self, from: Offset) -> Box<dyn Subscription + Send + '_> {
        self.inner.subscribe(from)
    }

    fn clock_ahead(&self) -> Option<Duration> {
        self.inner.log().ok()?.clock_ahead()
    }

    fn limitations(&self) -> Vec<Limitation> {
        self.inner.log().map_or(Vec::new(), |log| log.limitations())
    }

    fn generation(&self) -> u64 {
        self.inner.generation()
    }
}
