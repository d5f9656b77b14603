//! Keeps the table of producers across removals of records and restarts: see `FORMAT.md`, "Producers".
//!
//! The table is loaded on first use, from its file and from the records that the file does not cover yet. After that,
//! appends keep it up to date under the writer's lock. The file follows these rules:
//!
//! * It is created before the first record of a producer. Version 0.8.0 did not do so. A log without the file therefore
//!   looks for producers in the records that it had when it was opened, as it removes them.
//! * It covers every record before that record is removed, and covers only durable records. A removal that cannot read
//!   what it needs for that fails, except as `allow_unread_removal` says. On a full disk, the file is written afterwards.
//! * It is corrected when the log has lost records at its end, before their offsets are used again.

mod search;
mod window;

use std::{
    io::{
        self,
        ErrorKind::{InvalidData, Unsupported},
    },
    sync::Arc,
};

use super::{
    commit::GroupCommit,
    directory::Directory,
    producer_table::{Checkpoint, Id},
    reader::Reader,
    retries::{Retries, is_transient},
    segments::Segments,
    subscribers::Postponed,
    writer::{Writer, WriterGuard, WriterState},
};
use crate::{
    Error, Offset, ProducerLast, Result,
    error::BoxedError,
    log::files::StateFile,
    segment::remove_file,
    steps::finish,
    storage::{Access, Backend},
    sync::{
        Mutex, MutexGuard,
        atomic::{AtomicBool, Ordering::Relaxed},
        lock,
    },
};

/// The file's row in the table of a log's files.
pub(crate) const FILE: StateFile = StateFile {
    name: "proglog.producers",
    loses: "the producers of removed records; their retries are appended again",
    bytes_max: Checkpoint::BYTES_MAX,
    // A lack of memory proves no damage.
    is_intact: |contents| !matches!(Checkpoint::decode(contents), Ok(None)),
    has_spares: |_| true,
    marks_compression: false,
    // The copy corrects the file when it reads it.
    for_copy: |contents, _| contents,
    repaired: |_, lowest| Checkpoint::empty(lowest).encode(None).unwrap_or_default(),
};

/// A close leaves up to this many offsets for the next search. A hidden tab opens and closes its log for each append.
const OFFSETS_LEFT_AT_CLOSE: u64 = if cfg!(target_os = "unknown") { 64 } else { 0 };

/// Loads and stores the table of producers.
pub(crate) struct Producers<B: Backend> {
    /// Held by a thread that searches, so that others wait for its result, and while the file is changed.
    file: Mutex<FileState>,
    /// Whether a record with a producer was seen. This matters only for a log without the file, as version 0.8.0 wrote.
    has_seen_any: AtomicBool,
    reader: Arc<Reader<B>>,
    commit: Arc<GroupCommit<B>>,
    writer: Arc<Writer<B>>,
    segments: Arc<Segments<B>>,
    directory: Arc<Directory<B>>,
}

/// The state of `proglog.producers` in a writable log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FileState {
    /// The file may exist, and was not compared with the records yet.
    Unchecked,
    /// There is no file. The records below `searched`, if it is set, have no producer that the log must remember.
    Missing { searched: Option<Offset> },
    /// The table can be loaded without the records below this offset.
    Covers(Offset),
    /// The log gets no file: it is a stream, whose server stores its producers, or its storage cannot rename files.
    Unwanted,
}

/// Proof that the calling thread holds the lock of [`Producers`].
pub(crate) type FileGuard<'a> = (MutexGuard<'a, FileState>, Postponed);

impl<B: Backend> Producers<B> {
    pub(crate) fn new(reader: &Arc<Reader<B>>, commit: &Arc<GroupCommit<B>>) -> Self {
        let writer = commit.writer();
        Self {
            file: Mutex::new(FileState::Unchecked),
            has_seen_any: false.into(),
            reader: Arc::clone(reader),
            commit: Arc::clone(commit),
            writer: Arc::clone(writer),
            segments: Arc::clone(writer.segments()),
            directory: Arc::clone(writer.directory()),
        }
    }

    pub(crate) fn lock(&self) -> FileGuard<'_> {
        let wakes = Postponed::begin();
        (lock(&self.file), wakes)
    }

    /// Corrects the file of a log that is being opened for writing. A failure is left to the calls that need the file.
    pub(crate) fn recover(&self) -> Result<(), BoxedError> {
        match self.check_file(&mut self.lock().0) {
            Err(e) if e.is_would_block() => Err(e),
            checked => self.unless_harmless(checked),
        }
    }

    /// Locks the writer. If the table is not loaded yet, loads it first.
    pub(crate) fn lock_writer(&self) -> Result<WriterGuard<'_, B>, BoxedError> {
        loop {
            let mut writer = self.writer.lock()?;
            if writer.producers().is_some() {
                return Ok(writer);
            }
            // Do not hold the writer's lock while reading the log. Reading may need that lock to rebuild an index, and
            // other threads can append in the meantime. Threads that append records of a producer wait here instead.
            drop(writer);
            let _searching = self.lock();
            finish(self.load())?;
        }
    }

    /// Loads the table in steps, between which the log can be used, unless the writer has it already.
    pub(crate) async fn load(&self) -> Result<(), BoxedError> {
        let missing = self.writer.lock()?.missing_producers();
        if let Some((end, removals)) = missing {
            let found = self.search(end).await?;
            if found.end() > Offset(0) {
                self.note_seen();
            }
            self.writer.lock()?.set_producers(found, removals);
        }
        Ok(())
    }

    /// Returns a producer's last record in a read-only log, whose writer may change the files meanwhile.
    pub(crate) fn last_in_files(&self, id: Id) -> Result<Option<ProducerLast>, BoxedError> {
        let mut retries = Retries::default();
        loop {
            let list = self.segments.list_owned();
            match finish(self.search(list.next_offset())) {
                Err(e) if is_transient(&e) => {
                    if !self.reader.should_retry(&list, Some(&e), &mut retries)? {
                        return Err(e);
                    }
                }
                // The search has missed the records that were removed during it. The new file has them.
                Ok(_) if self.segments.list().lowest() != list.lowest() && retries.wait() => {}
                found => return Ok(found?.last(id)),
            }
        }
    }

    /// Records that the log has a record with a producer.
    pub(crate) fn note_seen(&self) {
        self.has_seen_any.store(true, Relaxed);
    }

    /// Creates or corrects the file, so that records with a producer may be appended. The caller holds no lock.
    pub(crate) fn prepare_append(&self) -> Result<(), BoxedError> {
        let (mut file, _wakes) = self.lock();
        self.check_file(&mut file)?;
        if self.lacks_file(&mut file) {
            self.write(&mut file, &Checkpoint::empty(self.commit.durable()))?;
        }
        self.writer.lock()?.takes_producers = true;
        Ok(())
    }

    /// Makes the table independent of the records below `end`, which are durable and about to be removed. The caller
    /// holds neither the lead nor the writer's lock. A lack of space does not poison the log.
    pub(crate) fn store_before_removal(&self, end: Offset) -> Result<(), BoxedError> {
        let (mut file, _wakes) = self.lock();
        self.search_removed(&mut file, end)?;
        self.store_if_needed(&mut file, end)
    }

    /// Stores the table unless the file covers the records below `end`, or none of them is known to have a producer.
    fn store_if_needed(&self, file: &mut FileState, end: Offset) -> Result<(), BoxedError> {
        if self.is_needed_for_removal(file, end)? {
            unless_damaged(self.store(file, end))?;
        }
        Ok(())
    }

    /// Lets a size limit that has no room left remove unreadable records below `end`, if the log shows no sign of a
    /// producer. They may hide one, so the log gets a damaged file, and refuses producers until a repair.
    pub(crate) fn allow_unread_removal(&self, end: Offset) -> Result<(), BoxedError> {
        let (mut file, _wakes) = self.lock();
        let mut search = || self.search_removed(&mut file, end);
        let is_unreadable = (search().or_else(|_| search())).is_err_and(|e| self.is_disk_error(&e));
        if is_unreadable && !self.has_seen_any.load(Relaxed) && self.lacks_file(&mut file) {
            self.replace(&mut file, &[], end)?;
        }
        Ok(())
    }

    /// Returns whether the error may come from a bad sector, and so may never end.
    fn is_disk_error(&self, e: &BoxedError) -> bool {
        let is_passing = e.is_disk_full()
            || e.is_would_block()
            || e.is_held()
            || e.is_out_of_memory()
            || e.is_out_of_descriptors()
            || is_of_kind(e, io::ErrorKind::PermissionDenied);
        !is_passing && self.directory.status().may_write()
    }

    /// Takes the checksum of a record out of the file, after a rewrite of the segment that ends at `end` has removed it.
    pub(crate) fn after_rewrite(&self, end: Offset) -> Result<(), BoxedError> {
        let (mut file, _wakes) = self.lock();
        if matches!(*file, FileState::Covers(covered) if covered <= end) {
            *file = FileState::Unchecked;
        }
        self.unless_harmless(self.check_file(&mut file))
    }

    /// Repeats a [`Producers::store_before_removal`] that has lacked space. Fails only if it poisons the log.
    pub(crate) fn store_after_removal(&self, end: Offset) -> Result<(), BoxedError> {
        self.unless_harmless(self.store(&mut self.lock().0, end))
    }

    /// Like [`Producers::store_before_removal`], but searches the log in steps. It is for a rewrite, whose caller has read
    /// the records that go, and has called [`Producers::note_seen`] if one has a producer.
    pub(crate) async fn store_in_steps(&self, end: Offset) -> Result<(), BoxedError> {
        // The last call meets any error again, and decides about it.
        if matches!(
            self.is_needed_for_removal(&mut self.lock().0, end),
            Ok(true)
        ) {
            self.unless_harmless(self.load().await)?;
        }
        self.store_if_needed(&mut self.lock().0, end)
    }

    /// Stores the table if the search after a crash would otherwise be long. Fails only if it poisons the log.
    pub(crate) fn store_if_behind(&self) -> Result<(), BoxedError> {
        let (mut file, _wakes) = self.lock();
        let FileState::Covers(end) = *file else {
            return Ok(());
        };
        // An append in the sandbox has no time for a search.
        let needs_search = || {
            let missing = self.writer.lock_unchecked().missing_producers();
            missing.is_some_and(|it| end < it.0)
        };
        if !self.exceeds_window(end) || cfg!(target_os = "wasi") && needs_search() {
            return Ok(());
        }
        self.unless_harmless(self.store(&mut file, Offset(0)))
    }

    /// Stores the table, so that the next opening needs no search. Fails only if it poisons the log.
    pub(crate) fn store_at_close(&self) -> Result<(), BoxedError> {
        let (mut file, _wakes) = self.lock();
        self.unless_harmless(self.check_file(&mut file))?;
        let next = self.writer.lock_unchecked().active().next_offset();
        let is_due = match *file {
            FileState::Covers(end) => end.plus(OFFSETS_LEFT_AT_CLOSE) < next,
            _ => self.has_seen_any.load(Relaxed) && self.lacks_file(&mut file),
        };
        // Merely opening a snapshot must not change it.
        if !is_due || self.directory.is_snapshot() {
            return Ok(());
        }
        self.unless_harmless(self.store(&mut file, next))
    }

    /// Returns what the file must hold after a truncation that makes `next` the next offset, if that is a change.
    pub(crate) fn plan_truncation(
        &self,
        (file, _): &mut FileGuard<'_>,
        next: Offset,
    ) -> Result<Option<Checkpoint>, BoxedError> {
        if let FileState::Missing { .. } | FileState::Unwanted = **file {
            return Ok(None);
        }
        let mut checkpoint = match self.read() {
            Ok(Some(checkpoint)) => checkpoint,
            read => return unless_damaged(read.map(drop)).map(|()| None),
        };
        let is_changed = self.correct(&mut checkpoint)? | checkpoint.truncate(next);
        Ok(is_changed.then_some(checkpoint))
    }

    /// Carries out that plan, after the records were removed. If a crash comes first, [`Producers::recover`] does it.
    pub(crate) fn finish_truncation(
        &self,
        (file, _): &mut FileGuard<'_>,
        writer: &mut WriterState<B>,
        plan: Option<Checkpoint>,
    ) -> Result<(), BoxedError> {
        if let FileState::Missing { searched } = &mut **file {
            // The window now reaches further back.
            *searched = None;
        }
        match plan.map_or(Ok(()), |it| self.write(file, &it)) {
            // Records without a producer contradict the file, so only the others must wait for its correction.
            Err(e) if e.needs_space() => writer.takes_producers = false,
            written => written?,
        }
        Ok(())
    }

    /// Removes the file before a reset, which syncs the directory.
    pub(crate) fn remove(
        &self,
        (file, _): &mut FileGuard<'_>,
        writer: &mut WriterState<B>,
        backend: &B,
    ) -> Result<(), BoxedError> {
        if let FileState::Unchecked | FileState::Covers(_) = **file {
            remove_file(backend, FILE.name)?;
        }
        (**file, writer.takes_producers) = (FileState::Missing { searched: None }, false);
        self.has_seen_any.store(false, Relaxed);
        Ok(())
    }

    fn is_needed_for_removal(&self, file: &mut FileState, end: Offset) -> Result<bool, BoxedError> {
        self.check_file(file)?;
        Ok(match *file {
            FileState::Covers(covered) => covered < end,
            _ => self.has_seen_any.load(Relaxed) && self.lacks_file(file),
        })
    }

    /// Returns whether the log has no file, and may have one.
    fn lacks_file(&self, file: &mut FileState) -> bool {
        let is_missing = |file: &FileState| matches!(file, FileState::Missing { .. });
        let backend = self.directory.backend();
        if cfg!(not(target_os = "unknown"))
            && is_missing(file)
            && backend.open("stream.json", Access::Read).is_ok()
        {
            *file = FileState::Unwanted;
        }
        is_missing(file)
    }

    /// Compares an unchecked file with the records, and corrects it if necessary.
    fn check_file(&self, file: &mut FileState) -> Result<(), BoxedError> {
        if *file != FileState::Unchecked {
            return Ok(());
        }
        *file = match self.read() {
            Ok(Some(mut checkpoint)) => match self.correct(&mut checkpoint)? {
                true => return self.write(file, &checkpoint),
                false => FileState::Covers(checkpoint.covers()),
            },
            Ok(None) => FileState::Missing { searched: None },
            Err(e) => unless_damaged(Err(e)).map(|()| FileState::Covers(Offset(0)))?,
        };
        Ok(())
    }

    /// Durably stores the whole table, which then covers at least the records below `end`.
    fn store(&self, file: &mut FileState, end: Offset) -> Result<(), BoxedError> {
        let checkpoint = loop {
            finish(self.load())?;
            let mut writer = self.writer.lock()?;
            let durable = self.commit.durable();
            let Some(table) = writer.producers() else {
                continue;
            };
            let checkpoint = Checkpoint::of(table, end.max(durable))?;
            if checkpoint.end > durable {
                // On a full disk the sync would poison the log.
                self.writer.flush_for_removal(&mut writer)?;
            }
            break checkpoint;
        };
        if checkpoint.end > self.commit.durable() {
            self.commit.sync_to(checkpoint.end)?;
        }
        self.write(file, &checkpoint)
    }

    fn write(&self, file: &mut FileState, checkpoint: &Checkpoint) -> Result<(), BoxedError> {
        self.note_seen();
        *file = FileState::Unchecked;
        let last = self.record_before(checkpoint.end).ok();
        let bytes = checkpoint.encode(last.as_ref())?;
        self.replace(file, &bytes, checkpoint.covers())
    }

    /// Durably replaces the file. Only a failed sync of the directory poisons the log.
    fn replace(
        &self,
        file: &mut FileState,
        bytes: &[u8],
        covers: Offset,
    ) -> Result<(), BoxedError> {
        // After a failure, the directory may have either file, or none.
        *file = FileState::Unchecked;
        *file = self.directory.write_retryable(|backend| {
            self.segments.check_in_place()?;
            match FILE.replace(backend, bytes) {
                Err(e) if e.is_unchanged() && is_of_kind(&e, Unsupported) => {
                    Ok(FileState::Unwanted)
                }
                replaced => replaced.map(|()| FileState::Covers(covers)),
            }
        })?;
        Ok(())
    }

    /// Returns what the file holds, or `None` if it is missing.
    fn read(&self) -> Result<Option<Checkpoint>, BoxedError> {
        let backend = self.directory.backend();
        let Some(contents) = FILE.read(backend)? else {
            return Ok(None);
        };
        Checkpoint::decode(&contents)?.map(Some).ok_or_else(|| {
            let advice =
                "it is damaged; repair the log, which forgets the producers of removed records";
            let path = format!("{}/{}", backend.name(), FILE.name);
            Error::io("read", path, io::Error::new(InvalidData, advice)).unchanged()
        })
    }

    fn unless_harmless(&self, outcome: Result<(), BoxedError>) -> Result<(), BoxedError> {
        outcome.or_else(|e| match self.directory.status().is_poisoned() {
            true => Err(e),
            false => Ok(()),
        })
    }
}

/// Ignores the error of a damaged file. It stays until a repair, and must not keep records from being removed.
fn unless_damaged(outcome: Result<(), BoxedError>) -> Result<(), BoxedError> {
    outcome.or_else(|e| is_damaged(&e).then_some(()).ok_or(e))
}

fn is_damaged(e: &Error) -> bool {
    is_of_kind(e, InvalidData)
}

fn is_of_kind(e: &Error, kind: io::ErrorKind) -> bool {
    matches!(e, Error::Io { source, .. } if source.kind() == kind)
}
