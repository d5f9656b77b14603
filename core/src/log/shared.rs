//! The components of an open log. Each owns its state and its lock, and calls only components that come later in the
//! fields of [`Shared`]. If a component needs work from an earlier one, it returns that to its caller.
//!
//! Locks follow the same order, so a component can call downwards while it holds its own. `docs/internals/architecture.md` has
//! the exceptions.

pub(super) mod age_clock;
pub(super) mod appender;
mod arrivals;
#[cfg(not(target_family = "wasm"))]
pub(super) mod awaited;
#[cfg(not(target_family = "wasm"))]
pub(super) mod background;
pub(super) mod chunk;
pub(super) mod commit;
pub(super) mod consumers;
mod cursor;
pub(super) mod directory;
#[cfg_attr(
    target_os = "unknown",
    allow(
        dead_code,
        unreachable_pub,
        reason = "the npm package ships a browser's log"
    )
)]
pub(super) mod outbox;
pub(super) mod producer_table;
pub(super) mod producers;
mod reader;
pub(super) mod recover;
mod retainer;
pub(super) mod retries;
pub(super) mod rewriter;
mod scheduler;
pub(super) mod segments;
#[cfg(not(all(target_arch = "wasm32", target_os = "unknown")))]
mod space;
mod status;
#[cfg_attr(
    target_family = "wasm",
    allow(unreachable_pub, reason = "only the sandbox's host needs some of it")
)]
pub(super) mod subscribers;
pub(super) mod truncator;
pub(super) mod worker;
mod writer;

use std::sync::Arc;

#[cfg(not(target_family = "wasm"))]
use self::awaited::AwaitedAppends;
#[cfg(not(all(target_arch = "wasm32", target_os = "unknown")))]
use self::space::DiskSpace;
use self::{
    appender::Appender,
    commit::{GroupCommit, Leader},
    consumers::Consumers,
    directory::Directory,
    outbox::Outbox,
    producers::Producers,
    reader::Reader,
    recover::{open_existing, open_to_write},
    retainer::Retainer,
    rewriter::Rewriter,
    scheduler::Scheduler,
    segments::{SegmentList, Segments},
    status::Status,
    subscribers::Postponed,
    truncator::Truncator,
    writer::{Writer, WriterState},
};
use crate::{
    Error, Offset, Options, Result,
    error::BoxedError,
    file_names::{CUT_SUFFIX, is_snapshot},
    log::files::STATE_FILES,
    report::Report,
    segment::remove_files,
    storage::{Backend, list_log},
    sync::atomic::AtomicUsize,
};

/// The components of a log, from the highest to the lowest. All clones of a log, its subscriptions and its background
/// threads share them. This type itself only opens and closes the log.
pub(super) struct Shared<B: Backend> {
    /// The number of clones of the log.
    pub(super) handles: AtomicUsize,
    /// The result of the recovery when the log was opened.
    pub(super) report: Report,
    #[cfg(not(target_family = "wasm"))]
    pub(super) awaited: AwaitedAppends<B>,
    pub(super) appender: Appender<B>,
    #[cfg(not(all(target_arch = "wasm32", target_os = "unknown")))]
    pub(super) space: Arc<DiskSpace<B>>,
    pub(super) scheduler: Arc<Scheduler<B>>,
    pub(super) retainer: Arc<Retainer<B>>,
    pub(super) rewriter: Arc<Rewriter<B>>,
    pub(super) truncator: Arc<Truncator<B>>,
    pub(super) producers: Arc<Producers<B>>,
    pub(super) reader: Arc<Reader<B>>,
    pub(super) commit: Arc<GroupCommit<B>>,
    pub(super) writer: Arc<Writer<B>>,
    pub(super) consumers: Arc<Consumers<B>>,
    pub(super) outbox: Arc<Outbox<B>>,
    pub(super) segments: Arc<Segments<B>>,
    /// Dropped after all files, because Windows can remove the directory only then.
    pub(super) directory: Arc<Directory<B>>,
    pub(super) status: Arc<Status>,
}

impl<B: Backend> Shared<B> {
    /// Recovers the log's files, and connects its components.
    pub(super) fn open(
        backend: B,
        mut options: Options,
        read_only: bool,
    ) -> Result<Arc<Self>, BoxedError> {
        options.check()?;
        options.fit_segments();
        let read_only = read_only || backend.is_read_only();
        let mut opened = if read_only {
            #[cfg(not(target_family = "wasm"))]
            if let Some(directory) = backend.path() {
                super::wait_for_journal(directory, &options)?;
            }
            open_existing(&backend, &options)?
        } else {
            open_to_write(&backend, &options)?
        };
        if opened.is_snapshot {
            super::manifest::report_losses(&backend, &mut opened, read_only)?;
        }
        let list = SegmentList::new(&opened.sealed, opened.active.files())?;
        let status = Arc::new(Status::new(read_only));
        let directory = Arc::new(Directory::new(
            backend,
            options,
            &status,
            opened.is_snapshot,
        ));
        let segments = Arc::new(Segments::new(list, &directory));
        let outbox = Arc::new(Outbox::new(&segments));
        let consumers = Arc::new(Consumers::new(&outbox, &segments));
        let writer = Arc::new(Writer::new(opened.active, &segments));
        let commit = Arc::new(GroupCommit::new(opened.durable, &writer));
        let reader = Arc::new(Reader::new(&commit));
        let producers = Arc::new(Producers::new(&reader, &commit));
        let truncator = Arc::new(Truncator::new(
            &producers,
            &commit,
            &consumers,
            opened.has_kept_files,
        ));
        let rewriter = Arc::new(Rewriter::new(&truncator, &outbox));
        let retainer = Arc::new(Retainer::new(&rewriter, &truncator, &reader));
        let scheduler = Arc::new(Scheduler::new(&retainer, &rewriter, &commit));
        #[cfg(not(all(target_arch = "wasm32", target_os = "unknown")))]
        let space = Arc::new(DiskSpace::new(&scheduler, &truncator, &consumers));
        if read_only {
            reader.load_durable_offset()?;
        } else {
            writer.restore_timestamp(&mut writer.lock_unchecked())?;
            retainer.start_age_clock();
            if opened.has_cursors {
                consumers.load()?;
            }
            producers.recover()?;
        }
        Ok(Arc::new(Self {
            handles: 1.into(),
            report: opened.report,
            #[cfg(not(target_family = "wasm"))]
            awaited: AwaitedAppends::new(&scheduler, &directory),
            appender: Appender::new(
                #[cfg(not(all(target_arch = "wasm32", target_os = "unknown")))]
                &space,
                &scheduler,
                &retainer,
                &producers,
                &commit,
            ),
            rewriter,
            #[cfg(not(all(target_arch = "wasm32", target_os = "unknown")))]
            space,
            scheduler,
            retainer,
            producers,
            truncator,
            reader,
            commit,
            writer,
            consumers,
            outbox,
            segments,
            directory,
            status,
        }))
    }

    /// Appends the queued [awaited appends](crate::Log::append_async), so that the caller's append does not overtake
    /// them. Does not wait for their sync. Call it without any lock of the log.
    ///
    /// Every change begins with this or with [`Shared::finish_queued_async`], so both fail if the log is inherited.
    #[inline(always)]
    pub(super) fn append_queued_async(&self) -> Result<(), BoxedError> {
        self.status.check_owner()?;
        #[cfg(not(target_family = "wasm"))]
        if self.awaited.queue.bytes() != 0 {
            self.awaited.queue.append_queued(&self.appender);
        }
        Ok(())
    }

    /// Like [`Shared::append_queued_async`], but also syncs these appends and completes their futures.
    pub(super) fn finish_queued_async(&self) -> Result<(), BoxedError> {
        self.status.check_owner()?;
        #[cfg(not(target_family = "wasm"))]
        self.awaited.queue.finish(&self.appender);
        Ok(())
    }

    /// Seals the last segment and releases the directory for another writer. Reads may continue.
    pub(super) fn close(&self) -> Result<(), BoxedError> {
        // A forked child must not trim or unlock its parent's files, nor wait for the threads that the fork has lost.
        if self.status.is_inherited() {
            return Ok(());
        }
        if self.status.is_read_only() {
            self.status.begin_close();
            self.status.finish_close();
            return Ok(());
        }
        if self.directory.options().compress {
            // Go on for a moment, or a short program would never finish a segment.
            self.scheduler.compressor().stop();
            // Make the records safe first. If that fails, so does the close.
            if self
                .finish_queued_async()
                .and_then(|()| self.appender.sync())
                .is_ok()
            {
                self.rewriter.compress_some();
            }
        }
        // A failure poisons the log, so that closing another clone reports it too.
        let closed = self.close_with(true, |leader, writer| leader.seal_with_active(writer));
        closed.unwrap_or_else(|| self.status.check_poisoned())
    }

    /// Closes the log, and removes its files.
    pub(super) fn remove(&self) -> Result<(), BoxedError> {
        self.status.check_owner()?;
        self.status.check_writable()?;
        self.writer.set_retention_due(false);
        let removed = self.close_with(false, |_, _| self.remove_all());
        removed.ok_or(Error::Closed)?
    }

    /// Ends all changes of a writable log, makes the `last` one, and releases the directory. Returns `None` if the log
    /// was closed already.
    fn close_with(
        &self,
        keeps_files: bool,
        last: impl FnOnce(&Leader<'_, B>, &mut WriterState<B>) -> Result<(), BoxedError>,
    ) -> Option<Result<(), BoxedError>> {
        // Let the threads work until a running rewrite ends. Stop them without a lock, because they may need any.
        drop(self.rewriter.lock());
        self.scheduler.stop();
        // Appends are left if this is the sealer's own thread, or if another thread is stopping it.
        #[cfg(not(target_family = "wasm"))]
        self.awaited.queue.finish(&self.appender);
        if self.retainer.is_due() {
            // Sync first, so that a failed removal loses no record. An error matters only if it poisons the log.
            let synced = (self.writer.next_to_sync()).and_then(|next| self.commit.sync_to(next));
            let _ = synced.and_then(|_| self.retainer.enforce());
        }
        let producers = keeps_files.then(|| self.producers.store_at_close());
        let _wakes = Postponed::begin();
        let done = {
            // Let running operations finish, because they must not be refused halfway.
            let _rewriting = self.rewriter.lock();
            let mut compressor = self.rewriter.compressor();
            compressor.cancel();
            let _removing = self.truncator.lock();
            let leader = self.commit.lead();
            let mut writer = self.writer.lock_unchecked();
            let mut outbox = self.outbox.lock();
            (!self.status.is_closed()).then(|| {
                let stored = (outbox.as_mut().filter(|_| cfg!(not(target_os = "unknown"))))
                    .map_or(Ok(()), |it| self.outbox.store_cursor(it));
                let done = last(&leader, &mut writer);
                self.status.begin_close();
                producers.unwrap_or(Ok(())).and(done).and(stored)
            })
        };
        self.directory.release();
        self.status.finish_close();
        done
    }

    /// Removes the files, even if the log is poisoned.
    fn remove_all(&self) -> Result<(), BoxedError> {
        self.status.begin_close();
        let _closed = self.segments.close_sealed();
        let list = self.segments.list_owned();
        remove_log(self.directory.backend(), list.bases())
    }
}

/// Removes the files of the segments with these base offsets and the state files, and then the directory if it is empty.
pub(super) fn remove_log(backend: &impl Backend, bases: &[Offset]) -> Result<(), BoxedError> {
    let names = list_log(backend).unwrap_or_default();
    if is_snapshot(&names) {
        directory::remove_snapshot_files(backend)?;
    }
    crate::segment::require_unheld(backend, bases)?;
    remove_files(backend, bases.iter().rev().copied())?;
    for file in STATE_FILES.iter().rev() {
        for name in [&format!("{}{CUT_SUFFIX}", file.name), file.name] {
            // A directory may have such a name. If the listing has failed, try them all.
            if names.is_empty() || names.iter().any(|it| it == name) {
                crate::segment::remove_file(backend, name)?;
            }
        }
    }
    let directory = backend.remove_directory();
    directory.map_err(|e| Error::io("remove directory", backend.name(), e))
}
