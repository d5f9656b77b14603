//! Decides which bytes of which files make up a log at one moment, even while another process writes it.
//!
//! The log is read as described in `FORMAT.md`, "Reading beside a writer". Every kind of copy is an [`Output`] of this
//! capture.

use std::{
    collections::BTreeMap,
    fs::File,
    io::{self, Read},
    ops::Range,
    path::Path,
    time::SystemTime,
};

use super::super::unfinished::{failed, parent_of};
use crate::{
    Log, Offset, Options,
    error::BoxedError,
    file_names::{index_name, store_name},
    format::{ENTRY_BYTES, encode_entry},
    index::{Index, LONE_ENTRY_BYTES_MAX},
    log::{
        files::{FileKind, STATE_FILES, has_compressed},
        shared::{
            recover::Listing,
            retries::{Retries, is_transient},
        },
    },
    report::Gaps,
    segment::{Place, Segment, SegmentFiles},
    storage::{
        Access, Backend, FileAccess, FsBackend, FsFile,
        fs::system::{current_path, identity_of_target, is_dir, metadata},
    },
};

const ENTRY: usize = 12;
const _: () = assert!(ENTRY as u64 == ENTRY_BYTES);

/// A store's identity, length and modification time. The identity alone is not enough, because it can be reused.
type Version = ((u64, u64), u64, Option<SystemTime>);
/// Versions of stores, by base offset.
type Versions = BTreeMap<Offset, Version>;

/// Receives the files of a capture. What it has taken must stay the same if the source's file is replaced or removed.
pub(super) trait Output {
    /// Takes a store to which nothing is written any more.
    fn add_sealed(&mut self, name: &str, from: &Path) -> Result<(), BoxedError>;
    /// Takes at most the first `bytes_max` bytes of a store or an index, and returns how many there are.
    fn add_start(&mut self, name: &str, from: &Path, bytes_max: u64) -> Result<u64, BoxedError>;
    fn add_bytes(&mut self, name: &str, content: Vec<u8>) -> Result<(), BoxedError>;
    /// Discards the files whose names `is_stale` selects.
    fn discard(&mut self, is_stale: &dyn Fn(&str) -> bool) -> Result<(), BoxedError>;
}

/// The result of [`capture`].
pub(super) struct Captured {
    pub(super) offsets: Range<Offset>,
    /// The source, which ends where the copy does.
    pub(super) log: Log<FsBackend>,
}

/// Gives `out` the files of the log in `source` as they are at one moment.
pub(super) fn capture(source: &Path, out: &mut dyn Output) -> Result<Captured, BoxedError> {
    let (mut retries, mut copied) = (Retries::default(), Versions::new());
    loop {
        match attempt(source, out, &mut copied) {
            Ok(Some(captured)) => return Ok(captured),
            Err(e) if !is_transient(&e) || !is_dir(source) || !retries.wait() => return Err(e),
            Ok(None) if !retries.wait() => {
                let changed = "records were removed during every attempt to copy it; try again";
                let changed = io::Error::new(io::ErrorKind::NotFound, changed);
                return Err(failed("copy", source, changed));
            }
            _ => {}
        }
    }
}

/// Returns `None` if the log was truncated or rewritten in the meantime, because the copied files may not belong
/// together. For example, a compaction may have removed a record in favor of one that lies past the copy's end.
///
/// `copied` lists the sealed segments that `out` already has. They are copied again only if they have changed, so that
/// repeated attempts catch up with a long compaction.
fn attempt(
    source: &Path,
    out: &mut dyn Output,
    copied: &mut Versions,
) -> Result<Option<Captured>, BoxedError> {
    let files = FsBackend::open_read_only(source)?.file_access(FileAccess::Calls);
    // Read the versions before opening the log, which determines the copy's end.
    let listed = Listing::now(&files)?;
    let sealed = listed.bases().iter().rev().skip(1);
    let before: Versions = sealed
        .filter_map(|&base| Some((base, version(source, base).ok()?)))
        .collect();
    let is_marked = |name| metadata(&source.join(name)).is_ok_and(|it| it.is_file());
    let was_marked = (STATE_FILES.iter()).any(|it| it.marks_compression && is_marked(it.name));
    let log = Log::open_read_only_on(files, Options::new().as_stored())?;
    let list = log.shared.segments.list_owned();
    let Some(active) = list.active().files().clone() else {
        return Ok(None);
    };
    let next = active.next_offset();
    // Read the index before the store, so that the store has every record that the index lists.
    let index = index_name(active.base());
    let entries = match active.compressed() {
        Some(_) => None,
        None => active_entries(&current_path(&source.join(&index)), &active, next)?,
    };
    let is_unconfirmed =
        active.compressed().is_none() && entries.as_ref().is_none_or(Vec::is_empty);
    let ends = list.bases().iter().copied().skip(1);
    let sealed = Vec::from_iter(list.bases().iter().copied().zip(ends));
    copied.retain(|base, then| {
        list.bases()
            .binary_search(base)
            .is_ok_and(|at| at < sealed.len())
            && version(source, *base).is_ok_and(|now| now == *then)
    });
    keep_only(out, copied)?;
    let earlier = copied.clone();
    let (mut lowest, mut is_consistent) = (list.lowest(), true);
    for (base, end) in sealed {
        if copied.contains_key(&base) {
            continue;
        }
        let needs_proof = is_unconfirmed && end == active.base();
        let outcome = add_sealed(&log, base..end, needs_proof, out).and_then(|version| {
            copied.extend(version.map(|it| (base, it)));
            is_consistent = is_consistent && !may_be_rewritten(&log, base, end, &before)?;
            Ok(())
        });
        match outcome {
            Err(e) if is_transient(&e) => {
                // The store's name is also missing for a moment while Windows replaces it.
                let now = Listing::now(log.shared.directory.backend())?;
                // A segment from the middle was merged into another one.
                if now.bases().first().is_some_and(|&lowest| lowest <= base) {
                    return Err(e);
                }
                // The writer has removed this segment, and therefore all lower ones. Discard the copies made so far.
                copied.clear();
                keep_only(out, copied)?;
                lowest = end;
            }
            outcome => outcome?,
        }
    }
    if active.compressed().is_some() {
        add_sealed(&log, active.base()..next, false, out)?;
    } else {
        entries.map_or(Ok(()), |it| out.add_bytes(&index, it))?;
        let (name, bytes) = (store_name(active.base()), active.store_bytes());
        if out.add_start(&name, &current_path(&source.join(&name)), bytes)? < bytes {
            let cut = io::ErrorKind::UnexpectedEof.into();
            return Err(failed("read", &source.join(&name), cut));
        }
    }
    // Read these last, so that no cursor lies in the segments that a queue has removed meanwhile.
    let backend = log.shared.directory.backend();
    for file in STATE_FILES {
        let mut contents = file.for_copy(backend, next)?;
        // The source is marked until its last segment is plain again, unless it has lost the file.
        if contents.is_none()
            && file.marks_compression
            && (was_marked || has_compressed(backend, list.bases())?)
        {
            contents = Some((file.repaired)(&[], lowest));
        }
        contents.map_or(Ok(()), |it| out.add_bytes(file.name, it))?;
    }
    // A merge moves a gap to a later segment first. So no earlier copy may be older than that of a lower segment.
    let is_outdated = |(&base, then): (&Offset, &Version)| match version(source, base) {
        Ok(now) => now != *then,
        Err(_) => version(source, lowest).is_ok() && lowest < base,
    };
    is_consistent &= !earlier.iter().any(is_outdated);
    // Give up this attempt if the last segment was removed: after a truncation, new segments may have reused the names
    // of the listed ones.
    if !is_consistent || active.is_removed()? {
        return Ok(None);
    }
    let offsets = lowest..next;
    Ok(Some(Captured { offsets, log }))
}

/// Discards all that was captured so far, except the segments in `kept`.
fn keep_only(out: &mut dyn Output, kept: &Versions) -> Result<(), BoxedError> {
    out.discard(&|name| match FileKind::of(name) {
        Some(FileKind::Store(base) | FileKind::Index(base)) => !kept.contains_key(&base),
        kind => kind.is_some_and(FileKind::is_copied),
    })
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

/// Captures a segment that takes no appends. Returns the version of its store, unless the writer may still change that file.
///
/// It `needs_proof` of its sealing if the next segment is the last one, and has an empty index. If records are missing
/// between the two, recovery would otherwise drop that segment.
fn add_sealed(
    log: &Log<FsBackend>,
    Range {
        start: base,
        end: next,
    }: Range<Offset>,
    needs_proof: bool,
    out: &mut dyn Output,
) -> Result<Option<Version>, BoxedError> {
    let (backend, options) = (
        log.shared.directory.backend(),
        log.shared.directory.options(),
    );
    let source = backend.directory();
    let version = version(source, base)?;
    let is_closed = Segment::is_sealed_at(backend, base, next, options)?;
    let index = index_name(base);
    if needs_proof && !is_closed && Segment::may_be_unsealed(backend, base, next, options)? {
        let mut entries = Vec::new();
        Segment::full_index(backend, base, next, options, &mut |it| {
            entries.extend_from_slice(it);
            Ok(())
        })?;
        out.add_bytes(&index, entries)?;
    } else {
        let bytes_max = match is_closed {
            true => u64::MAX,
            false => next.since(base).saturating_mul(ENTRY_BYTES),
        };
        // The index may be written while it is copied. If the copy is wrong, it is rebuilt when the segment is read.
        match out.add_start(&index, &current_path(&source.join(&index)), bytes_max) {
            Err(e) if e.is_not_found() => {}
            added => drop(added?),
        }
    }
    let store = store_name(base);
    let from = current_path(&source.join(&store));
    if is_closed {
        out.add_sealed(&store, &from)?;
    } else {
        // Leave out the preallocated zeros of an unsealed store, because the copy counts as sealed.
        let found = Segment::verify(backend, base, Place::Sealed { next }, false, options)?;
        let zeros = found.torn_tail.filter(|tail| tail.zeros);
        out.add_start(
            &store,
            &from,
            zeros.map_or(found.store_bytes, |it| it.position),
        )?;
    }
    // A compression may have replaced the store since it was measured, or since its index was copied.
    if self::version(source, base)?.0 != version.0 {
        return Err(failed("copy", &from, io::ErrorKind::NotFound.into()));
    }
    Ok(is_closed.then_some(version))
}

/// Returns the first entries of the active segment's index, up to `next`, without the zeros that may follow them.
fn active_entries(
    from: &Path,
    active: &SegmentFiles<FsFile>,
    next: Offset,
) -> Result<Option<Vec<u8>>, BoxedError> {
    let file = match File::open(from) {
        Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(None),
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
    Ok(Some(entries))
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
