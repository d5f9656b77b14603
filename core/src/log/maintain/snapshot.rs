//! Copies a log as it was at one moment, even while another process writes it.
//!
//! The log is read as described in `FORMAT.md`, "Reading beside a writer". The stores of sealed segments are
//! hard-linked, because nothing is written to them any more: a truncation replaces files, and appends never go to a
//! store that has another hard link (see `Segment::recover`). All other files are copied.

use std::{
    collections::BTreeMap,
    fs,
    fs::File,
    io,
    io::{Read, Seek, SeekFrom, Write},
    ops::Range,
    path::Path,
    sync::Arc,
    time::SystemTime,
};

use super::unfinished::{Unfinished, failed, parent_of};
use crate::{
    Error, GapCause, Log, Offset, Options, Result,
    error::BoxedError,
    file_names::{COMPRESSED_FORMAT, FORMAT_FILE, index_base, index_name, store_base, store_name},
    format::{ENTRY_BYTES, encode_entry},
    index::{Index, LONE_ENTRY_BYTES_MAX},
    log::shared::{
        consumers::files_for_copy,
        recover::Listing,
        retries::{Retries, is_transient},
        segments::SegmentEntry,
    },
    report::Gaps,
    segment::{LogEnd, Place, Segment, SegmentFiles},
    storage::{
        Access, Backend, FileAccess, FsBackend, FsFile,
        fs::{
            server_directory::is_in_unfinished_copy,
            system::{
                MOVES_OPEN_FILES, current_path, exists, identity_of_target, is_dir, metadata,
                uninterrupted,
            },
        },
        zeros,
    },
};

const ENTRY: usize = 12;
const _: () = assert!(ENTRY as u64 == ENTRY_BYTES);

type CopyStore<'a> = &'a dyn Fn(&Path, &Path) -> io::Result<()>;

/// A store's identity, length and modification time. The identity alone is not enough, because it can be reused.
type Version = ((u64, u64), u64, Option<SystemTime>);
/// Versions of stores, by base offset.
type Versions = BTreeMap<Offset, Version>;

/// # Snapshots
impl Log<FsBackend> {
    /// Copies the log into another directory, where it can be opened as a log of its own. The copy holds the log as it
    /// was at one moment during the call. Returns the offsets in the copy. The whole copy is on stable storage when
    /// this returns, including records that the log itself had not synced yet. It has the log's
    /// [consumers](Log::consumer) too.
    ///
    /// The call blocks no appends or reads, in any process. The copy includes a prefix of the records appended
    /// meanwhile. A batch is copied whole or not at all. On file systems with hard links, the copy shares the stores of
    /// sealed segments with the log. It then takes little more space and time than the last segment. Later changes to
    /// one of the logs do not affect the other, but damage to a shared store damages both.
    ///
    /// The directory must be missing or empty. Until the copy is complete it has a marker file, so no program opens it,
    /// also after a crash. Only the log is copied: for the directory of a server or a stream, run `proglog snapshot`.
    ///
    /// # Errors
    ///
    /// [`Error::InvalidArgument`] when the directory is not empty or lies within the log's own directory;
    /// [`Error::Io`], for example when a writer removed records during every attempt. After an error, nothing is left
    /// of the copy.
    ///
    /// # Example
    ///
    /// ```
    /// # let root = tempfile::tempdir()?;
    /// # let (directory, copy) = (root.path().join("log"), root.path().join("copy"));
    /// use proglog::{Log, Offset, Options};
    /// let log = Log::open(&directory, Options::new())?;
    /// log.append_batch(["a", "b"])?;
    /// assert_eq!(log.snapshot(&copy)?, Offset(0)..Offset(2));
    /// log.reset()?;
    /// assert_eq!(Log::open(&copy, Options::new())?.read(Offset(1))?.value(), b"b");
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn snapshot(&self, directory: impl AsRef<Path>) -> Result<Range<Offset>> {
        if !self.shared.status.is_read_only() {
            // The copy is made from the files, so write the records that are still buffered in this process.
            self.sync()?;
        }
        let source = self.shared.directory.backend().directory();
        crate::log::wait_for_journal(source, self.shared.directory.options())?;
        Unfinished::snapshot(source, directory.as_ref())
    }
}

impl Unfinished {
    /// Copies the log in `source` like [`Log::snapshot`], but without the records that its writer has only buffered.
    pub fn snapshot(source: &Path, directory: &Path) -> Result<Range<Offset>> {
        let copy = Self::begin(source, directory)?;
        let offsets = Self::copy_log(source, copy.path())?;
        Self::complete_log(source, copy.path(), true)?;
        copy.finish()?;
        Ok(offsets)
    }

    /// Returns the names and contents of the files with cursors, for a copy of the log in `source` that ends at `end`.
    /// Call it once the copy has its first segment, so that no cursor lies in those that a queue has removed meanwhile.
    ///
    /// # Errors
    ///
    /// [`Error::Io`].
    pub fn cursors(source: &Path, end: Offset) -> Result<Vec<(&'static str, Vec<u8>)>> {
        Ok(files_for_copy(&FsBackend::inspect(source)?, end)?)
    }

    /// Copies the log in `source` like [`Log::snapshot`], replacing any log in `directory`. `directory` must be an
    /// [`Unfinished::path`] or a subdirectory of its `streams` directory. Syncs nothing, so that many logs can share
    /// one sync: see [`Unfinished::complete_log`].
    ///
    /// # Errors
    ///
    /// [`Error::InvalidArgument`] when `source` has no log, or `directory` is not in an unfinished copy; [`Error::Io`].
    pub fn copy_log(source: &Path, directory: &Path) -> Result<Range<Offset>> {
        let copy =
            |from: &Path, to: &Path| io::copy(&mut File::open(from)?, &mut File::create(to)?);
        Self::copy_log_with(source, directory, &|from, to| copy(from, to).map(drop))
    }

    /// Like [`Unfinished::copy_log`], but calls `copy_store(from, to)` for each sealed store that cannot be hard-linked
    /// to the source's. Nothing writes to such a store, so `copy_store` may link it to an earlier copy.
    ///
    /// # Errors
    ///
    /// Those of [`Unfinished::copy_log`].
    pub fn copy_log_with(
        source: &Path,
        directory: &Path,
        copy_store: &dyn Fn(&Path, &Path) -> io::Result<()>,
    ) -> Result<Range<Offset>> {
        if !is_in_unfinished_copy(directory) {
            let message = format!("{} is not in an unfinished copy", directory.display());
            return Err(Error::InvalidArgument(message));
        }
        let (mut retries, mut copied) = (Retries::default(), Versions::new());
        let offsets = loop {
            match copy_files(source, directory, copy_store, &mut copied) {
                Ok(Some(offsets)) => break offsets,
                Err(e) if !is_transient(&e) || !is_dir(source) || !retries.wait() => {
                    return Err(e.into());
                }
                Ok(None) if !retries.wait() => {
                    let changed = "records were removed during every attempt to copy it; try again";
                    let changed = io::Error::new(io::ErrorKind::NotFound, changed);
                    return Err(failed("copy", source, changed).into());
                }
                _ => {}
            }
        };
        let end = LogEnd::find(&FsBackend::inspect(directory)?, 0)?;
        // Check that the copy has its first segment: the source may have lost its lowest ones during the copy.
        let has_start = || exists(&directory.join(store_name(offsets.start)));
        if end.is_some_and(|(end, _)| end.next_offset() == offsets.end) && has_start() {
            return Ok(offsets);
        }
        // Opening the copy recovers it, like a log whose writer was killed.
        let files = FsBackend::open_existing(directory)?.file_access(FileAccess::Calls);
        let log = Log::open_on(files.prepare(0).defer_syncs(), Options::new())?;
        // The copy may lack the log's last records. Skip their offsets, so that the copy never gives them to other
        // records.
        if log.next_offset() < offsets.end {
            log.shared.appender.skip_to(offsets.end, GapCause::Lost)?;
        }
        let offsets = log.lowest_offset()..log.next_offset();
        log.close()?;
        Ok(offsets)
    }
}

/// Copies the log as it is at one moment, and returns its offsets. Returns `None` if the log was truncated or
/// rewritten in the meantime, because the copied files may not belong together. For example, a compaction may have
/// removed a record in favor of one that lies past the copy's end.
///
/// `copied` lists the sealed segments that `directory` already has. They are copied again only if they have changed, so
/// that repeated attempts catch up with a long compaction.
fn copy_files(
    source: &Path,
    directory: &Path,
    copy_store: CopyStore<'_>,
    copied: &mut Versions,
) -> Result<Option<Range<Offset>>, BoxedError> {
    let files = FsBackend::open_read_only(source)?.file_access(FileAccess::Calls);
    // Read the versions before opening the log, which determines the copy's end.
    let listed = Listing::now(&files)?;
    let sealed = listed.bases().iter().rev().skip(1);
    let before: Versions = sealed
        .filter_map(|&base| Some((base, version(source, base).ok()?)))
        .collect();
    let is_marked = || metadata(&source.join(FORMAT_FILE)).is_ok_and(|it| it.is_file());
    let was_marked = is_marked();
    let log = Log::open_read_only_on(files, Options::new().as_stored())?;
    let list = log.shared.segments.list_owned();
    let Some(active) = list.active().files().clone() else {
        return Ok(None);
    };
    let next = active.next_offset();
    copied.retain(|&base, then| {
        base < active.base() && version(source, base).is_ok_and(|now| now == *then)
    });
    remove_segments(directory, copied)?;
    let mut is_consistent = true;
    for entry in list.entries() {
        let outcome = match entry.next {
            None if active.compressed().is_some() => {
                copy_sealed(&log, entry, next, directory, copy_store).map(drop)
            }
            Some(_) if copied.contains_key(&entry.base) => continue,
            Some(next) => {
                copy_sealed(&log, entry, next, directory, copy_store).and_then(|version| {
                    copied.extend(version.map(|it| (entry.base, it)));
                    is_consistent =
                        is_consistent && !may_be_rewritten(&log, entry.base, next, &before)?;
                    Ok(())
                })
            }
            None => copy_active(source, &active, next, directory),
        };
        match outcome {
            Err(e) if is_transient(&e) && entry.next.is_some() => {
                // The store's name is also missing for a moment while Windows replaces it.
                if Listing::now(log.shared.directory.backend())?
                    .bases()
                    .contains(&entry.base)
                {
                    return Err(e);
                }
                // The writer has removed this segment, and therefore all lower ones. Discard the copies made so far.
                copied.clear();
                remove_segments(directory, copied)?;
            }
            outcome => outcome?,
        }
    }
    // The source is marked before its first segment is compressed, and until its last one is plain again.
    if was_marked || is_marked() {
        let mark = directory.join(FORMAT_FILE);
        fs::write(&mark, COMPRESSED_FORMAT).map_err(|e| failed("write", &mark, e))?;
    }
    for (name, contents) in Unfinished::cursors(source, next)? {
        let copied = fs::write(directory.join(name), contents);
        copied.map_err(|e| failed("copy", &source.join(name), e))?;
    }
    // Give up this attempt if the last segment was removed: after a truncation, new segments may have reused the names
    // of the listed ones.
    if !is_consistent || active.is_removed()? {
        return Ok(None);
    }
    if let [.., before, _] = list.entries() {
        keep_sealed(directory, before.base, active.base())?;
    }
    Ok(Some(list.lowest()..next))
}

fn version(directory: &Path, base: Offset) -> Result<Version, BoxedError> {
    let path = current_path(&directory.join(store_name(base)));
    let found = metadata(&path)
        .and_then(|it| Ok((identity_of_target(&path)?, it.len(), it.modified().ok())));
    found.map_err(|e| failed("open", &path, e))
}

/// Returns whether a segment may have been rewritten since the versions `before` were read.
fn may_be_rewritten(
    log: &Log<FsBackend>,
    base: Offset,
    next: Offset,
    before: &Versions,
) -> Result<bool, BoxedError> {
    let (backend, options) = (
        log.shared.directory.backend(),
        log.shared.directory.options(),
    );
    if before.get(&base) == Some(&version(backend.directory(), base)?) {
        return Ok(false);
    }
    // A busy writer fills and seals segments during every attempt. Unlike a rewrite, that need not leave a gap.
    let found = Segment::verify(backend, base, Place::Sealed { next }, false, options)?;
    Ok(found.gaps != Gaps::default())
}

/// Prevents recovery from mistaking segment `base` for unsealed and dropping segment `last`. That can happen if records
/// are missing between them and `last` has an empty index, so this extends `base`'s index up to `last`.
fn keep_sealed(directory: &Path, base: Offset, last: Offset) -> Result<(), BoxedError> {
    let backend = FsBackend::inspect(directory)?;
    let bases: Vec<Offset> = Listing::now(&backend)?.bases().to_vec();
    let options = Options::new();
    if bases.contains(&base)
        && !Segment::<FsBackend>::has_index_bytes(&backend, last, &options)?
        && Segment::<FsBackend>::may_be_unsealed(&backend, base, last, &options)?
    {
        let writable = FsBackend::open_existing(directory)?.file_access(FileAccess::Calls);
        Segment::<FsBackend>::extend_index_to(&writable, base, last, &options)?;
    }
    Ok(())
}

/// Copies a segment other than the last. Returns the version of its store, unless the writer may still change that file.
fn copy_sealed(
    log: &Log<FsBackend>,
    entry: &Arc<SegmentEntry<FsBackend>>,
    next: Offset,
    directory: &Path,
    copy_store: CopyStore<'_>,
) -> Result<Option<Version>, BoxedError> {
    let (backend, options) = (
        log.shared.directory.backend(),
        log.shared.directory.options(),
    );
    let source = backend.directory();
    let version = version(source, entry.base)?;
    let is_closed = Segment::is_sealed_at(backend, entry.base, next, options)?;
    let index = index_name(entry.base);
    // The index may be written while it is copied. If the copy is wrong, it is rebuilt when the segment is read.
    match copy_with_holes(&current_path(&source.join(&index)), &directory.join(&index)) {
        Err(e) if e.is_not_found() => {}
        copied => copied?,
    }
    let store = store_name(entry.base);
    let (from, to) = (current_path(&source.join(&store)), directory.join(&store));
    match is_closed {
        true if link(&from, &to)? => Ok(()),
        true => copy_store(&from, &to).map_err(|e| failed("copy", &from, e)),
        false => {
            // Leave out the preallocated zeros of an unsealed store, because the copy counts as sealed.
            let found =
                Segment::verify(backend, entry.base, Place::Sealed { next }, false, options)?;
            let zeros = found.torn_tail.filter(|tail| tail.zeros);
            copy_file(
                &from,
                &to,
                zeros.map_or(found.store_bytes, |tail| tail.position),
            )
            .map(drop)
        }
    }?;
    // A compression may have replaced the store since it was measured, or since its index was copied.
    if self::version(source, entry.base)?.0 != version.0 {
        return Err(failed("copy", &from, io::ErrorKind::NotFound.into()));
    }
    Ok(is_closed.then_some(version))
}

/// Creates a hard link. Returns `false` if that is not possible, so that the file has to be copied.
fn link(from: &Path, to: &Path) -> Result<bool, BoxedError> {
    if !MOVES_OPEN_FILES {
        // A reader of one name could keep the other's directory from being removed.
        return Ok(false);
    }
    match uninterrupted(|| fs::hard_link(from, to)) {
        Ok(()) => Ok(true),
        Err(e) if e.kind() == io::ErrorKind::NotFound => Err(failed("link", from, e)),
        Err(_) => Ok(false),
    }
}

fn copy_active(
    source: &Path,
    active: &SegmentFiles<FsFile>,
    next: Offset,
    directory: &Path,
) -> Result<(), BoxedError> {
    let end = active.store_bytes();
    // Copy the index before the store, so that the store has every record that the index lists.
    let name = index_name(active.base());
    copy_entries(
        &current_path(&source.join(&name)),
        &directory.join(&name),
        active,
        next,
    )?;
    let name = store_name(active.base());
    let copied = copy_file(
        &current_path(&source.join(&name)),
        &directory.join(&name),
        end,
    )?;
    if copied < end {
        let cut = io::ErrorKind::UnexpectedEof.into();
        return Err(failed("read", &source.join(&name), cut));
    }
    Ok(())
}

/// Copies the first entries of the active segment's index, up to `next`, without the zeros that may follow them.
fn copy_entries(
    from: &Path,
    to: &Path,
    active: &SegmentFiles<FsFile>,
    next: Offset,
) -> Result<(), BoxedError> {
    let file = match File::open(from) {
        Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(()),
        opened => opened.map_err(|e| failed("open", from, e))?,
    };
    let mut entries = Vec::new();
    let read = file
        .take(index_bytes(from, next.since(active.base()))?)
        .read_to_end(&mut entries);
    read.map_err(|e| failed("read", from, e))?;
    // Keep the entries up to the last one whose number matches its place in the file.
    let whole = entries.as_chunks::<ENTRY>().0.iter().zip(0_u32..);
    let in_place = whole.filter(|(entry, n)| entry[..size_of::<u32>()] == n.to_be_bytes());
    let in_place = in_place.last().map_or(0, |(_, n)| n as usize + 1);
    // In a long index file, a lone all-zero entry may be preallocated space. Omit it, because in the shorter copy it
    // would count as a real entry.
    let bytes = metadata(from).map_or(0, |found| found.len());
    let is_lone = in_place == 1 && entries[..ENTRY] == [0; ENTRY] && bytes > LONE_ENTRY_BYTES_MAX;
    entries.truncate(if is_lone { 0 } else { in_place * ENTRY });
    confirm_records(&mut entries, active, next);
    fs::write(to, entries).map_err(|e| failed("write", to, e))
}

/// Sets the entry in `entries` for each record that was found in the store. The source's index may be damaged, so a
/// plain copy of it might not make recovery keep the same records.
fn confirm_records(entries: &mut Vec<u8>, active: &SegmentFiles<FsFile>, next: Offset) {
    for (n, offset) in (0..=u32::MAX).zip(active.base().0..next.0) {
        let found = active.position(Offset(offset)).ok();
        let Some(position) = found.filter(|&position| position < active.store_bytes()) else {
            return;
        };
        let at = n as usize * ENTRY;
        entries.resize(entries.len().max(at + ENTRY), 0);
        entries[at..at + ENTRY].copy_from_slice(&encode_entry(n, position));
    }
}

/// Returns how many bytes of an index hold entries, counting at most `entries_max` entries.
fn index_bytes(path: &Path, entries_max: u64) -> Result<u64, BoxedError> {
    let backend = FsBackend::inspect(parent_of(path))?;
    let name = path
        .file_name()
        .map_or_else(String::new, |name| name.to_string_lossy().into_owned());
    let file = backend.open(&name, Access::Read);
    let file = file.map_err(|e| failed("open", path, e))?;
    let index = Index::of(file, name, u64::MAX)?;
    Ok(index.entries().min(entries_max).saturating_mul(ENTRY_BYTES))
}

/// Copies at most the first `bytes_max` bytes of a file. Returns how many bytes were copied.
fn copy_file(from: &Path, to: &Path, bytes_max: u64) -> Result<u64, BoxedError> {
    let source = File::open(from).map_err(|e| failed("open", from, e))?;
    let copied =
        File::create(to).and_then(|mut file| io::copy(&mut source.take(bytes_max), &mut file));
    copied.map_err(|e| failed("copy", from, e))
}

/// Copies a file. Blocks of zeros take no disk space in the copy.
fn copy_with_holes(from: &Path, to: &Path) -> Result<(), BoxedError> {
    let source = File::open(from).map_err(|e| failed("open", from, e))?;
    let copied = File::create(to).and_then(|mut file| {
        let (mut block, mut end) = ([0; 4096], 0);
        while let bytes @ 1.. = (&source).read(&mut block)? {
            end += bytes as u64;
            if zeros::all(&block[..bytes]) {
                file.seek(SeekFrom::Start(end))?;
            } else {
                file.write_all(&block[..bytes])?;
            }
        }
        file.set_len(end)
    });
    copied.map_err(|e| failed("copy", from, e))
}

/// Removes the segments that were copied so far, except those in `kept`.
fn remove_segments(directory: &Path, kept: &Versions) -> Result<(), BoxedError> {
    let backend = FsBackend::inspect(directory)?;
    let names = backend.list();
    for name in names.map_err(|e| failed("list", directory, e))? {
        let base = store_base(&name).or_else(|| index_base(&name));
        if base.is_some_and(|base| !kept.contains_key(&base)) {
            let path = directory.join(name);
            uninterrupted(|| fs::remove_file(&path)).map_err(|e| failed("remove", &path, e))?;
        }
    }
    Ok(())
}
