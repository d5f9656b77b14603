//! Finds the segments in a directory, and recovers those that were not sealed when the log was stopped.

use std::{collections::BinaryHeap, io};

use super::{
    retries::{Retries, is_transient},
    segments::UNSEALED_MAX,
};
use crate::{
    Error, Offset, Options, Result,
    error::BoxedError,
    file_names::{
        damaged_base, index_base, is_snapshot, replacement_target, rewritten_to, store_base,
    },
    log::files::FileKind,
    memory,
    report::Report,
    segment::{
        CompareAhead, Opened, Place, Segment, is_own_index, remove_files, settle_replacement,
        sync_directory,
    },
    storage::{Backend, list_log},
};

/// The opened segments of a log.
pub(crate) struct OpenedLog<B: Backend> {
    /// The base offsets of all segments except the last.
    pub(crate) sealed: Vec<Offset>,
    pub(crate) active: Segment<B>,
    pub(crate) durable: Offset,
    pub(crate) report: Report,
    pub(crate) is_snapshot: bool,
    /// Whether the directory has files in which a repair kept bytes.
    pub(crate) has_kept_files: bool,
    /// Whether the directory has a state file, which may hold cursors.
    pub(crate) has_cursors: bool,
}

/// The names of the files in a directory.
pub(crate) struct Listing {
    names: Vec<String>,
    /// The base offsets of the segments, in order. Files with other names are ignored.
    bases: Vec<Offset>,
}

impl Listing {
    pub(crate) fn now<B: Backend>(backend: &B) -> Result<Self, BoxedError> {
        let mut names = list_log(backend)?;
        memory::reserve(&mut names, 1)?;
        // For the bases, whose list grows by doubling.
        memory::require(names.len() * 2 * size_of::<Offset>())?;
        // A writer replaces one file at a time.
        if let Some(replaced) = names.iter().find_map(|name| replacement_target(name))
            && !names.iter().any(|name| name == replaced)
        {
            names.push(replaced.to_owned());
        }
        // Use heapsort: it compiles to a tenth of the code of `sort`, which keeps the browser's download small.
        let bases: BinaryHeap<_> = names.iter().filter_map(|name| store_base(name)).collect();
        let mut bases = bases.into_sorted_vec();
        // A listing may repeat names, as that of some WASI hosts does.
        bases.dedup();
        Ok(Self { names, bases })
    }

    pub(crate) fn bases(&self) -> &[Offset] {
        &self.bases
    }

    /// Returns the base offsets up to and including `last`.
    pub(crate) fn bases_to(&self, last: Offset) -> &[Offset] {
        let count = self.bases.partition_point(|&base| base <= last);
        &self.bases[..count]
    }

    /// Returns whether the directory holds a log, or one that is being reset. During a reset there can be a moment when
    /// a single index is left, without a store.
    pub(crate) fn is_log<B: Backend>(&self, backend: &B) -> bool {
        if !self.bases.is_empty() {
            return true;
        }
        let mut indexes = self.names.iter().filter(|name| index_base(name).is_some());
        let Some(index) = indexes
            .next()
            .filter(|&first| indexes.all(|it| it == first))
        else {
            return false;
        };
        // If the file has vanished since the listing, assume that the reset removed it.
        is_own_index(backend, index).unwrap_or_else(|e| e.kind() == io::ErrorKind::NotFound)
    }

    pub(crate) fn has_index(&self, base: Offset) -> bool {
        self.names.iter().any(|name| index_base(name) == Some(base))
    }
}

/// Opens the segments in a directory for reading, while another process may be writing. Returns `None` if there are no
/// segments at the moment.
///
/// The writer may remove, replace or truncate files while they are being opened. If that happens, tries again until all
/// opened files existed at the same time.
pub(crate) fn open_beside_writer<B: Backend>(
    backend: &B,
    options: &Options,
) -> Result<Option<OpenedLog<B>>, BoxedError> {
    let mut retries = Retries::default();
    loop {
        let listed = Listing::now(backend)?;
        if listed.bases.is_empty() {
            return Ok(None);
        }
        let opened = open_listed(backend, &listed, options, false)
            .and_then(|opened| check_unchanged(backend, &listed, opened));
        match opened {
            Err(e) if is_transient(&e) && retries.wait() => {}
            opened => return opened.map(Some),
        }
    }
}

/// Lists the directory again, and fails if the segments in `listed` changed while they were being opened. Segments
/// removed from the front of the log are not an error: they are dropped from `opened`.
fn check_unchanged<B: Backend>(
    backend: &B,
    listed: &Listing,
    mut opened: OpenedLog<B>,
) -> Result<OpenedLog<B>, BoxedError> {
    let active = opened.active.base();
    let now = Listing::now(backend)?;
    let lowest = now.bases.first().copied().unwrap_or(active.next());
    // Compare both listings, because a single one can miss files that are created or removed while it runs.
    // Segments that are only in the first are harmless: a read that misses one lists the directory again.
    let last = listed.bases.last().copied().unwrap_or(active);
    let was_listed = |base| listed.bases.binary_search(base).is_ok();
    if lowest > active
        || !now.bases_to(last).iter().all(was_listed)
        || opened.active.files().is_removed()?
    {
        let changed = io::Error::new(
            io::ErrorKind::NotFound,
            "its files changed during every attempt to open them; try again",
        );
        return Err(Error::io("open", backend.name(), changed));
    }
    opened.sealed.retain(|&base| base >= lowest);
    Ok(opened)
}

/// Opens the segments in a directory for writing.
pub(crate) fn open_to_write<B: Backend>(
    backend: &B,
    options: &Options,
) -> Result<OpenedLog<B>, BoxedError> {
    // A killed process may have created or removed files without syncing the directory.
    sync_directory(backend)?;
    let mut listed = Listing::now(backend)?;
    while let Some(replaced) = listed
        .names
        .iter()
        .find_map(|name| replacement_target(name))
    {
        settle_replacement(backend, replaced)?;
        listed = Listing::now(backend)?;
    }
    open_listed(backend, &listed, options, true)
}

/// Opens the segments in a directory that no process is writing. Works like [`open_to_write`], but changes nothing.
/// Returns `None` if there is no log.
pub(crate) fn open_to_inspect<B: Backend>(
    backend: &B,
    options: &Options,
) -> Result<Option<OpenedLog<B>>, BoxedError> {
    let listed = Listing::now(backend)?;
    if listed.bases.is_empty() {
        return Ok(None);
    }
    open_listed(backend, &listed, options, false).map(Some)
}

fn open_listed<B: Backend>(
    backend: &B,
    listed: &Listing,
    options: &Options,
    writable: bool,
) -> Result<OpenedLog<B>, BoxedError> {
    let names = &listed.names;
    let has_cursors =
        (names.iter()).any(|name| matches!(FileKind::of(name), Some(FileKind::State(_))));
    let has_kept_files = names.iter().any(|name| damaged_base(name).is_some());
    // Leave room for the segments that recovery adds.
    let mut sealed = Vec::new();
    memory::reserve(&mut sealed, listed.bases.len() + 1)?;
    sealed.extend_from_slice(&listed.bases);
    let Some(last) = sealed.pop() else {
        let first = options.initial_offset;
        let active = Segment::create(backend, first, options)?;
        sync_directory(backend)?;
        // Remove leftovers only now that the store exists. Until then, the index left by an interrupted reset signals
        // to readers that a store will follow.
        remove_leftovers(backend, names, &|base| base == first)?;
        return Ok(OpenedLog {
            sealed,
            active,
            durable: first,
            report: Report::default(),
            is_snapshot: is_snapshot(names),
            has_kept_files,
            has_cursors,
        });
    };
    let mut report = Report::default();
    let mut opened = open_unsealed(
        backend,
        names,
        &mut sealed,
        last,
        writable,
        options,
        &mut report,
    )?;
    if writable {
        let active = opened.segment.base();
        rebuild_rewritten_indexes(backend, names, &sealed, active, options)?;
        let is_held = |base| may_have_had_store(backend, &sealed, active, base, options);
        remove_leftovers(backend, names, &is_held)?;
        // If the segment holds only damaged bytes, a new segment would have the same base. Run recovery again: the
        // damage is now at the end of the store, so it is cut off as a torn tail.
        if !opened.takes_appends
            && (opened.segment.next_offset() == active || Segment::unshare(backend, active)?)
        {
            drop(opened);
            opened = Segment::recover(backend, active, Place::Last, true, options)?;
            report.segments.extend(opened.report.take());
        }
        if !opened.takes_appends {
            opened.segment.seal(true)?;
            let next = opened.segment.next_offset();
            match Segment::create(backend, next, options) {
                // The log must open on a full disk too. The first append then begins the segment.
                Err(e) if e.needs_space() => {
                    opened.segment.mark_full();
                }
                created => {
                    sealed.push(active);
                    opened.segment = created?;
                    sync_directory(backend)?;
                }
            }
        }
    }
    Ok(OpenedLog {
        sealed,
        active: opened.segment,
        durable: opened.durable,
        report,
        is_snapshot: is_snapshot(names),
        has_kept_files,
        has_cursors,
    })
}

/// Rebuilds the indexes of segments whose rewriting was interrupted. Such an index may belong to a new store that never
/// replaced the old one.
fn rebuild_rewritten_indexes<B: Backend>(
    backend: &B,
    names: &[String],
    sealed: &[Offset],
    active: Offset,
    options: &Options,
) -> Result<(), BoxedError> {
    let left = names
        .iter()
        .filter_map(|name| store_base(rewritten_to(name)?));
    for base in left {
        if let Ok(at) = sealed.binary_search(&base) {
            let next = sealed.get(at + 1).copied().unwrap_or(active);
            let place = Place::Sealed { next };
            Segment::scan_files(backend, base, place, true, options)?;
        }
    }
    Ok(())
}

/// Opens the last segment. First recovers the segments before it that may not have been sealed when the log was
/// stopped.
///
/// Before a record is reported as synced, all earlier segments are sealed and its own segment's index has a durable
/// entry. So a segment other than the last can have a torn tail only if all later indexes are empty. In that case no
/// later record was ever reported as synced, and the later segments are removed.
fn open_unsealed<B: Backend>(
    backend: &B,
    names: &[String],
    sealed: &mut Vec<Offset>,
    last: Offset,
    writable: bool,
    options: &Options,
    report: &mut Report,
) -> Result<Opened<B>, BoxedError> {
    let has_index = |base| names.iter().any(|name| index_base(name) == Some(base));
    let first_unsealed = first_unsealed(backend, sealed, last, has_index, options)?;
    let mut bases = sealed.split_off(first_unsealed);
    bases.push(last);
    let (unsealed, later) = (&bases[..bases.len() - 1], &bases[1..]);
    let mut ahead = CompareAhead::new(backend, if writable { later } else { &[] });
    for (at, (&base, &next)) in unsealed.iter().zip(later).enumerate() {
        let compared = ahead.finish(base);
        let expected_end = Segment::gap_before(backend, next)?.unwrap_or(next);
        let mut opened = Segment::recover_to(
            backend,
            base,
            Some(expected_end),
            compared,
            writable,
            options,
        )?;
        let torn = opened
            .report
            .as_ref()
            .is_some_and(|report| report.torn_tail.as_ref().is_some_and(|tail| !tail.zeros));
        report.segments.extend(opened.report.take());
        if opened.segment.next_offset() == expected_end && !torn {
            if writable {
                opened.segment.seal(true)?;
            }
            sealed.push(base);
            continue;
        }
        drop(ahead);
        let dropped: Vec<Offset> = later[at..].iter().rev().copied().collect();
        for &base in dropped.iter().rev() {
            let found = Segment::<B>::verify(backend, base, Place::Last, false, options)?;
            report.segments.push(found.dropped());
        }
        if writable {
            remove_files(backend, dropped)?;
        }
        return Ok(opened);
    }
    let compared = ahead.finish(last);
    let closed = Segment::recover_closed(backend, last, Place::Last, writable, options)?;
    let mut opened = match closed {
        Some(opened) if opened.segment.next_offset() > last => opened,
        // The segment is empty, or has to be scanned. The scan may cut off a torn tail and leave the segment empty.
        closed => {
            drop(closed);
            if writable && unsealed.is_empty() {
                keep_sealed(backend, sealed, last, options)?;
            }
            Segment::recover_to(backend, last, None, compared, writable, options)?
        }
    };
    report.segments.extend(opened.report.take());
    if !unsealed.is_empty() && !writable {
        // The unsealed segments were opened without syncing them, so their records may not be durable.
        opened.durable = opened.durable.min(unsealed[0]);
    }
    Ok(opened)
}

/// Extends the previous segment's index up to `last`, if records are missing before `last` and recovery will leave that
/// segment empty. Otherwise the next open would mistake the previous segment for unsealed, remove segment `last`, and
/// reuse the offsets of the missing records.
pub(crate) fn keep_sealed<B: Backend>(
    backend: &B,
    sealed: &[Offset],
    last: Offset,
    options: &Options,
) -> Result<(), BoxedError> {
    let Some(&before) = sealed.last() else {
        return Ok(());
    };
    if !Segment::<B>::may_be_unsealed(backend, before, last, options)? {
        return Ok(());
    }
    let opened = Segment::recover(backend, last, Place::Last, false, options)?;
    if opened.segment.next_offset() > last {
        return Ok(());
    }
    match Segment::<B>::extend_index_to(backend, before, last, options) {
        // A full disk must not keep the log from opening. The next open may then remove the last segment.
        Err(e) if e.is_disk_full() && !e.is_directory_unsynced() => Ok(()),
        reached => reached,
    }
}

/// Returns the position in `sealed` of the first segment that may not have been sealed when the log was stopped.
/// Returns the length of `sealed` if all were sealed.
fn first_unsealed<B: Backend>(
    backend: &B,
    sealed: &[Offset],
    last: Offset,
    has_index: impl Fn(Offset) -> bool,
    options: &Options,
) -> Result<usize, BoxedError> {
    let mut first = sealed.len();
    let mut later = last;
    while first > 0
        && sealed.len() - first < UNSEALED_MAX
        && !Segment::<B>::has_index_bytes(backend, later, options)?
        && Segment::<B>::may_be_unsealed(backend, sealed[first - 1], later, options)?
    {
        first -= 1;
        later = sealed[first];
    }
    // Check that a crash could have produced this state. Every unsealed segment must have an index file, because a
    // power cut can lose only the newest segment's files. And the preceding segment must be provably sealed, by its own
    // index or the next one. Otherwise the indexes are unreliable, so treat all segments as sealed.
    let unsealed = &sealed[first..];
    let plausible = unsealed.iter().all(|&base| has_index(base))
        && (first == 0
            || unsealed.is_empty()
            || Segment::<B>::has_index_bytes(backend, later, options)?
            || !Segment::<B>::may_be_unsealed(backend, sealed[first - 1], later, options)?);
    Ok(if plausible { first } else { sealed.len() })
}

/// Returns whether the index at `base` has a store, or may show that one is lost. It does not if it lies outside the
/// log, or between two segments that leave no offset out, as after an interrupted merge of gaps.
fn may_have_had_store<B: Backend>(
    backend: &B,
    sealed: &[Offset],
    active: Offset,
    base: Offset,
    options: &Options,
) -> bool {
    let after = match sealed.binary_search(&base) {
        Ok(_) => return true,
        Err(after @ 1..) if base < active => after,
        Err(_) => return base == active,
    };
    let next = sealed.get(after).copied().unwrap_or(active);
    let has_hole = || {
        let place = Place::Sealed { next };
        let before = Segment::recover(backend, sealed[after - 1], place, false, options)?;
        let first = Segment::gap_before(backend, next)?.unwrap_or(next);
        Ok::<_, BoxedError>(before.segment.next_offset() < first)
    };
    has_hole().unwrap_or(true)
}

/// Removes files that an interrupted operation left behind: indexes of removed segments, unfinished copies from a
/// truncation, unfinished files from rewriting a segment, and waste. `is_held` says whether the index at a base stays.
fn remove_leftovers<B: Backend>(
    backend: &B,
    names: &[String],
    is_held: &dyn Fn(Offset) -> bool,
) -> Result<(), BoxedError> {
    let mut removed = false;
    for name in names {
        let is_leftover = match FileKind::of(name) {
            Some(FileKind::Index(base)) => {
                !is_held(base) && is_own_index(backend, name).unwrap_or(false)
            }
            kind => matches!(kind, Some(FileKind::Temporary)),
        };
        if is_leftover {
            // Ignore errors: the file does no harm if it stays.
            removed |= backend.remove(name).is_ok();
        }
    }
    if removed {
        // Sync the removal. After a power cut, an old index must not reappear beside a new store with the same base
        // offset.
        sync_directory(backend)?;
    }
    Ok(())
}

/// Opens an existing log for reading. If a writer is resetting the log, waits until the log has a segment again.
pub(crate) fn open_existing<B: Backend>(
    backend: &B,
    options: &Options,
) -> Result<OpenedLog<B>, BoxedError> {
    let mut retries = Retries::for_reset();
    loop {
        if let Some(opened) = open_beside_writer(backend, options)? {
            return Ok(opened);
        }
        if !Listing::now(backend)?.is_log(backend) || !retries.wait() {
            return Err(Error::invalid(format!(
                "there is no log in {}; open it for writing to create one",
                backend.name()
            )));
        }
    }
}
