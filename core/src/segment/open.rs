//! Creates, opens, recovers and truncates segments.

use std::io;

use super::{
    Segment, SegmentFiles,
    batch::map_only_whole_batches,
    compare_ahead::compared_end,
    compress::restore_index,
    examine::{
        Ending, at_rest, closed_cleanly, confirmed_by_index, confirmed_end, examine, frame_before,
        last_confirmed, takes_appends,
    },
    files::{
        cut_file, explain_sharing, open_file, replace_by_copy, replace_contents, sync_directory,
        undo_creation, unshare_files,
    },
    recovery::{End, SECTOR_BYTES, Scanned, leading_gap, scan, scan_appended, zeros_from},
    rewrite::copy_store,
};
use crate::{
    Error, Offset, Options, Record,
    error::BoxedError,
    file_names::{index_name, store_name},
    format::{ENTRY_BYTES, FRAME_BYTES_MIN, Framed, LENGTH_BYTES, RECORD_BYTES_LIMIT},
    index::{Index, LONE_ENTRY_BYTES_MAX, bytes_in_memory},
    report::{IndexState, SegmentReport},
    storage::{Access, Backend, BackendFile, compressed::Compressed, contents::Contents, zeros},
    store::StoreFile,
};

/// The place of a segment in its log.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Place {
    /// The last segment, which takes appends.
    Last,
    /// An earlier segment. `next` is the base offset of the segment after it.
    Sealed { next: Offset },
}

/// The part of the last store that a writer scans. Readers scan all of it, because they report on the files.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Part {
    Whole,
    /// From the last record that the index confirms, unless there is a reason to doubt the index.
    Unconfirmed,
}

/// An opened segment, and what is known about it.
pub(crate) struct Opened<B: Backend> {
    pub(crate) segment: Segment<B>,
    /// Result of the scan, or `None` if no scan was necessary.
    pub(crate) report: Option<SegmentReport>,
    /// Whether the segment can take appends.
    pub(crate) takes_appends: bool,
    /// All records before this offset are known to be on stable storage.
    pub(crate) durable: Offset,
}

impl<B: Backend> Segment<B> {
    /// Creates an empty segment. Its files can disappear in a power cut until the directory is synced.
    pub(crate) fn create(backend: &B, base: Offset, options: &Options) -> Result<Self, BoxedError> {
        Self::clear_index_left_behind(backend, base)?;
        let store = Self::create_store(backend, base)?;
        store.expect_bytes(options.segment_bytes_max);
        store.allow_mapping_whole_file();
        let name = index_name(base);
        let index = match open_file(backend, &name, Access::Create) {
            Ok(index) => index,
            Err(e) => {
                drop(store);
                return Err(undo_creation(backend, base, e));
            }
        };
        let index = Index::of(index, name, options.index_bytes_max)?;
        Ok(Self::of(base, base, store, index, options, true))
    }

    fn create_store(backend: &B, base: Offset) -> Result<StoreFile<B::File>, BoxedError> {
        let name = store_name(base);
        let file = open_file(backend, &name, Access::Create);
        let store = StoreFile::new(file.map_err(|e| undo_creation(backend, base, e))?, name)?;
        if !store.is_empty() {
            let error = io::ErrorKind::AlreadyExists.into();
            return Err(Error::io("create", store.name(), error));
        }
        Ok(store)
    }

    /// Empties an index that was left without a store. This must happen before the new store exists. Otherwise the old
    /// entries could come back after a crash, and would claim that records of the new segment were synced.
    fn clear_index_left_behind(backend: &B, base: Offset) -> Result<(), BoxedError> {
        let name = index_name(base);
        let index = match open_file(backend, &name, Access::Write) {
            Err(e) if e.is_not_found() => {
                return Ok(());
            }
            opened => opened?,
        };
        let failed = |e| Error::io("inspect", &name, e);
        if index.is_empty().map_err(failed)? && !index.is_shared().map_err(failed)? {
            // Sync the file even if it is empty: a process that was killed may have emptied it without syncing it.
            return index.sync().map_err(|e| Error::io("sync", &name, e));
        }
        // Replace the file instead of cutting it in place, because a reader in another process may have mapped it.
        drop(index);
        match super::files::make_way_for_index(backend, &name)? {
            true => Ok(()),
            false => cut_file(backend, &name, 0),
        }
    }

    /// Opens an existing segment. Scans the store only if the segment was not closed cleanly. With `writable`, the
    /// files are corrected to match the result of the scan. Otherwise nothing is written.
    pub(crate) fn recover(
        backend: &B,
        base: Offset,
        place: Place,
        writable: bool,
        options: &Options,
    ) -> Result<Opened<B>, BoxedError> {
        match Self::recover_closed(backend, base, place, writable, options)? {
            Some(opened) => Ok(opened),
            None => Self::scan_part(
                backend,
                base,
                place,
                writable,
                Part::Unconfirmed,
                None,
                None,
                options,
            ),
        }
    }

    /// Recovers a segment as the last one, although a later one shows that its records should end at `ends_at`.
    /// `compared` is the result of [`CompareAhead::finish`](super::CompareAhead::finish).
    pub(crate) fn recover_to(
        backend: &B,
        base: Offset,
        ends_at: Option<Offset>,
        compared: Option<io::Result<bool>>,
        writable: bool,
        options: &Options,
    ) -> Result<Opened<B>, BoxedError> {
        let (place, part) = (Place::Last, Part::Unconfirmed);
        match Self::recover_closed(backend, base, place, writable, options)? {
            Some(opened) => Ok(opened),
            None => Self::scan_part(
                backend, base, place, writable, part, ends_at, compared, options,
            ),
        }
    }

    /// Does the same as [`Segment::recover`], but returns `None` if the segment was not closed cleanly.
    pub(crate) fn recover_closed(
        backend: &B,
        base: Offset,
        place: Place,
        writable: bool,
        options: &Options,
    ) -> Result<Option<Opened<B>>, BoxedError> {
        let (store, Some(index)) = Self::open_files(backend, base, place, writable, options)?
        else {
            return Ok(None);
        };
        let overlaps = |next| matches!(place, Place::Sealed { next: limit } if next > limit);
        if let Some(compressed) = store.compressed() {
            if writable && restore_index(backend, base, compressed)? {
                return Self::recover_closed(backend, base, place, false, options);
            }
            let next = base.plus(compressed.entries());
            return Ok((!overlaps(next)).then(|| Opened {
                segment: Self::of(base, next, store, index, options, true),
                report: None,
                takes_appends: false,
                durable: next,
            }));
        }
        let ending = match place {
            Place::Last => at_rest(&store, &index, base)?,
            Place::Sealed { .. } => closed_cleanly(&store, &index, base)?,
        };
        if let Some(Ending { next, last, .. }) = ending.filter(|it| !overlaps(it.next)) {
            let mut is_shared = false;
            if writable && matches!(place, Place::Last) {
                is_shared = store.is_shared()? || index.is_shared()?;
                // Shared files can stay only if they need no trimming, and the next segment gets another base.
                if is_shared
                    && (next == base
                        || store.file_bytes()? != store.len()
                        || index.file_bytes()? != Some(index.entries() * ENTRY_BYTES))
                {
                    return Ok(None);
                }
                // Force a sync, because a previous process may have been killed between truncating and syncing the
                // store.
                store.assume_unsynced();
                store.trim()?;
            }
            let takes_appends = match last {
                Some(last) => takes_appends(&store, &index, base, last)?,
                None => true,
            };
            if !takes_appends {
                map_only_whole_batches(&store, &index, base)?;
            }
            let takes_appends = takes_appends && !is_shared;
            let (store, index) = match place {
                Place::Last => (store, index),
                Place::Sealed { .. } => (store.seal(), index.seal()),
            };
            let segment = Self::of(base, next, store, index, options, false);
            return Ok(Some(Opened {
                segment,
                report: None,
                takes_appends,
                durable: next,
            }));
        }
        Ok(None)
    }

    /// Does the same as [`Segment::recover`], but always scans the whole store.
    pub(crate) fn scan_files(
        backend: &B,
        base: Offset,
        place: Place,
        writable: bool,
        options: &Options,
    ) -> Result<Opened<B>, BoxedError> {
        Self::scan_part(
            backend,
            base,
            place,
            writable,
            Part::Whole,
            None,
            None,
            options,
        )
    }

    #[expect(clippy::too_many_arguments, reason = "serves every kind of recovery")]
    fn scan_part(
        backend: &B,
        base: Offset,
        place: Place,
        writable: bool,
        part: Part,
        ends_at: Option<Offset>,
        compared: Option<io::Result<bool>>,
        options: &Options,
    ) -> Result<Opened<B>, BoxedError> {
        let is_active = writable && matches!(place, Place::Last);
        let mut files = Self::open_files(backend, base, place, writable, options)?;
        // A writer scans the whole store only after it has recovered the segment, so no other log is appending to it.
        if is_active
            && part == Part::Unconfirmed
            && files.1.as_ref().map_or(Ok(false), Index::is_shared)?
        {
            drop(files);
            Self::unshare(backend, base)?;
            files = Self::open_files(backend, base, place, writable, options)?;
        }
        let (store, index) = files;
        let writable = writable && store.compressed().is_none();
        let confirmed = confirmed_by_index(&store, index.as_ref(), base)?;
        let (mut store, scanned, report) = if is_active {
            Self::scan_durably(
                backend,
                base,
                store,
                index.as_ref(),
                confirmed,
                part,
                ends_at,
                compared,
                options,
            )?
        } else {
            let ends_at = Self::gap_after(backend, place)?.or(ends_at);
            let (scanned, report) = settled(matches!(place, Place::Last), || {
                let (index, start) = (index.as_ref(), Scanned::at_start(base));
                let found = examine(&store, index, base, place, ends_at, start, options)?;
                Ok((first_bad(&found.0), found))
            })?;
            (store, scanned, report)
        };
        if is_active
            && scanned
                .unknown_from
                .is_some_and(|it| it < options.given_up_from)
        {
            let why = "it is unknown where its records end, because the disk cannot read a part of it or of its index; \
                       try again, or repair the log to give up what cannot be read";
            return Err(store.failed("read", io::Error::other(why)).unchanged());
        }
        if is_active && scanned.torn_tail.as_ref().is_some_and(|tail| !tail.zeros) {
            if let Some(index) = &index {
                // Sync the index before cutting the store. A process that was killed may have truncated the index
                // without syncing it. If its old entries came back after a crash, they would claim that the records cut
                // off here are missing.
                index.sync()?;
            }
            // A store with a bad sector cannot be copied, so it is cut in place.
            if scanned.drops_visible_records && !store.has_unreadable(0..scanned.end) {
                drop(store);
                store = Self::cut_records(backend, base, scanned.end, options)?;
            }
        }
        // Never recover shared files in place, because the other log may still be appending to them.
        let must_append = is_active && scanned.next == base;
        if is_active && store.is_shared()? && (must_append || store.file_bytes()? != scanned.end) {
            drop(store);
            replace_by_copy(backend, &store_name(base), scanned.end).map_err(explain_sharing)?;
            store = Self::open_store_again(backend, base, options)?;
        }
        store.end_at(scanned.end);
        if writable {
            // Sync the store before writing the index: the index may only have entries of records that are on stable
            // storage.
            store.assume_unsynced();
            match place {
                Place::Last => store.trim()?,
                Place::Sealed { .. } => store.sync()?,
            }
        }
        // A reader keeps the store open, so that it can tell after a refresh whether the scan is still valid.
        let keeps_store_open = !writable;
        // Never shorten the index of a sealed segment: its length shows that the segment was sealed. Nor replace its
        // entries of records that the disk may deliver later.
        let is_readable = !scanned.has_unreadable();
        let writable = match (place, &index) {
            (Place::Sealed { .. }, Some(index)) => {
                writable && is_readable && index.file_bytes()? <= Some(scanned.entries.len() as u64)
            }
            _ => writable,
        };
        let mut index = match index {
            Some(index) if !writable => index,
            None if !writable => Index::in_memory(index_name(base), options.index_bytes_max),
            mut old => {
                let is_whole = scanned.first == base;
                if is_whole && report.index == IndexState::Disagrees {
                    Self::replace_unreadable_index(
                        backend,
                        base,
                        &mut old,
                        &scanned.entries,
                        options,
                    )?;
                }
                if (must_append || report.index != IndexState::Sound)
                    && old.as_ref().map_or(Ok(false), Index::is_shared)?
                {
                    unshare_files(backend, &[index_name(base)])?;
                }
                let file = open_file(backend, &index_name(base), Access::Create)?;
                if old.is_none() {
                    sync_directory(backend)?;
                }
                Index::of(file, index_name(base), options.index_bytes_max)?
            }
        };
        index.replace(scanned.first.since(base), &scanned.entries)?;
        if scanned.ends_in_batch {
            map_only_whole_batches(&store, &index, base)?;
        }
        if writable {
            // The log must open on a full disk too, so that it can be truncated to free space.
            index.trim(true)?;
        }
        let is_shared = store.is_shared()? || is_active && index.is_shared()?;
        let takes_appends = scanned.takes_appends() && !is_shared;
        let (store, index) = match place {
            Place::Last => (store, index),
            Place::Sealed { .. } if keeps_store_open => (store, index.seal()),
            Place::Sealed { .. } => (store.seal(), index.seal()),
        };
        let index_verified = scanned.first == base;
        let segment = Self::of(base, scanned.next, store, index, options, index_verified);
        let durable = if writable {
            segment.next
        } else {
            confirmed.min(segment.next)
        };
        Ok(Opened {
            segment,
            report: Some(report),
            takes_appends,
            durable,
        })
    }

    /// If `index` has a bad sector, durably replaces it by a new file with these entries of synced records. It cannot be
    /// corrected in place, because a write to a part of that sector fails. Keeps the old file on a full disk.
    fn replace_unreadable_index(
        backend: &B,
        base: Offset,
        index: &mut Option<Index<B::File>>,
        entries: &[u8],
        options: &Options,
    ) -> Result<(), BoxedError> {
        if !index.as_ref().map_or(Ok(false), Index::has_bad_sector)? {
            return Ok(());
        }
        let name = index_name(base);
        match replace_contents(backend, &name, entries) {
            Err(e) if e.needs_space() => return Ok(()),
            replaced => replaced?,
        }
        // An error must not count as unchanged, because the file that a writer has open is replaced.
        let file = open_file(backend, &name, Access::Write).map_err(Error::from)?;
        *index = Some(Index::of(file, name, options.index_bytes_max)?);
        Ok(())
    }

    /// If the segment's index has another hard link, as after `cp -al`, replaces the shared files by copies and returns
    /// `true`. The other log may still be appending to them. A snapshot shares only stores, which are sealed.
    pub(crate) fn unshare(backend: &B, base: Offset) -> Result<bool, BoxedError> {
        // Copy the index first, so that the store has every record that it confirms.
        unshare_files(backend, &[index_name(base), store_name(base)])
    }

    /// Makes the bytes that the index does not confirm durable, and scans the last store. A sync is not enough: after a
    /// failed write-back the page cache holds bytes that the disk lacks, and later syncs succeed without writing them.
    #[expect(clippy::too_many_arguments, reason = "one step of `scan_part`")]
    fn scan_durably(
        backend: &B,
        base: Offset,
        mut store: StoreFile<B::File>,
        index: Option<&Index<B::File>>,
        confirmed: Offset,
        part: Part,
        ends_at: Option<Offset>,
        compared: Option<io::Result<bool>>,
        options: &Options,
    ) -> Result<(StoreFile<B::File>, Scanned, SegmentReport), BoxedError> {
        let from = confirmed_end(&store, index, base, confirmed)?;
        let zeros_from = zeros_from(&store)?;
        let mut is_compared = false;
        // Compare before the scan. Otherwise the cache could drop scanned bytes, and would then agree with the disk.
        if from < zeros_from || compared.is_some() {
            let compared = match compared {
                Some(compared) => compared.map_err(|e| store.failed("sync", e)),
                // A store with a second name needs its copy anyway, because it must not be cut.
                None if store.is_shared()? => Ok(false),
                None => store.sync_and_compare(from..compared_end(&store, zeros_from)),
            };
            is_compared = matches!(compared, Ok(true));
            if !is_compared {
                store = Self::write_again(backend, base, store, from, compared.err(), options)?;
            }
        }
        let mut start = match index.filter(|_| part == Part::Unconfirmed) {
            Some(index) => last_confirmed(&store, index, base)?,
            None => None,
        };
        let (scanned, report) = loop {
            let mut start = start.take().unwrap_or_else(|| Scanned::at_start(base));
            start.zeros_from = Some(zeros_from);
            let (scanned, report) =
                examine(&store, index, base, Place::Last, ends_at, start, options)?;
            let is_plausible = report.damage.is_empty()
                && report.index != IndexState::Disagrees
                && !scanned.drops_visible_records;
            if is_plausible || scanned.first == base {
                break (scanned, report);
            }
        };
        // A block that failed to be written reads as zeros too, and ext4 would lose what is appended to it.
        if is_compared && ends_in_sector_of_zeros(&store, scanned.end)? {
            store = Self::write_again(backend, base, store, from, None, options)?;
        }
        Ok((store, scanned, report))
    }

    /// Writes the bytes from position `from` on again. Replaces the store with a copy if possible, because ext4 can lose
    /// even bytes that are rewritten in place. So only a copy makes up for a `failed_sync`, now or earlier.
    fn write_again(
        backend: &B,
        base: Offset,
        store: StoreFile<B::File>,
        from: u64,
        failed_sync: Option<BoxedError>,
        options: &Options,
    ) -> Result<StoreFile<B::File>, BoxedError> {
        let mut failed_copy = None;
        // Do not copy the store in a browser, because the copy would block the web page.
        if !cfg!(target_os = "unknown") {
            // Fail at a bad sector. The disk may read it later, and a record without a checksum would pass as valid with
            // other bytes in its place.
            let read_all = |file: &B::File, buffer: &mut [u8], at| file.read_at(buffer, at);
            let whole = 0..u64::MAX;
            match copy_store(backend, base, &store_name(base), &[whole], read_all) {
                Ok(()) => {
                    drop(store);
                    return Self::open_store_again(backend, base, options);
                }
                Err(e) if e.is_unchanged() => failed_copy = Some(e),
                // Fail, because the copy may have replaced the store. Later records would go to the unlinked file.
                Err(e) => return Err(e),
            }
        }
        let failed_sync = match failed_sync {
            // The caller has not compared a shared store, because it expected a copy.
            None if store.is_shared()? => store.sync_and_compare(from..store.len()).err(),
            failed_sync => failed_sync,
        };
        if let Some(e) = failed_sync {
            // Report what stands in the way of the copy. After a failed sync, no error counts as unchanged.
            return Err(match (failed_copy, &*e) {
                (Some(copy), _) if !copy.is_disk_full() => Error::from(copy).into(),
                (Some(_), Error::Io { source, .. }) if !e.is_disk_full() => {
                    let advice = "to recover without a restart, free space for a copy of this file";
                    let advised = io::Error::new(source.kind(), format!("{source}; {advice}"));
                    store.failed("sync", advised)
                }
                _ => e,
            });
        }
        match store.write_again(from) {
            // The log must open on a full disk too, so that it can be truncated. But a sync that finds no space has
            // dropped the bytes, and the next one would succeed without them.
            Err(e) if e.needs_space() => {}
            written => written?,
        }
        Ok(store)
    }

    fn open_store_again(
        backend: &B,
        base: Offset,
        options: &Options,
    ) -> Result<StoreFile<B::File>, BoxedError> {
        let name = store_name(base);
        let store = StoreFile::new(open_file(backend, &name, Access::Write)?, name)?;
        store.expect_bytes(options.segment_bytes_max);
        store.allow_mapping_whole_file();
        Ok(store)
    }

    /// Returns whether the segment is sealed and ends at `next`, or at the gap before `next`. The store of such a
    /// segment is never written again.
    #[cfg(not(target_family = "wasm"))]
    pub(crate) fn is_sealed_at(
        backend: &B,
        base: Offset,
        next: Offset,
        options: &Options,
    ) -> Result<bool, BoxedError> {
        let (store, index) =
            Self::open_files(backend, base, Place::Sealed { next }, false, options)?;
        let Some(index) = index.filter(|_| store.compressed().is_none()) else {
            return Ok(store.compressed().is_some());
        };
        let closed = closed_cleanly(&store, &index, base)?;
        let expected_end = Self::gap_before(backend, next)?.unwrap_or(next);
        Ok(closed.is_some_and(|closed| closed.next == expected_end))
    }

    /// Cuts off whole records that an interrupted truncation left in a store, and opens the store again. This replaces
    /// the file instead of cutting it in place, because a reader in another process may still have these records
    /// mapped.
    ///
    /// Ignores a full disk, so that the log still opens. The caller must then truncate the file in place.
    fn cut_records(
        backend: &B,
        base: Offset,
        end: u64,
        options: &Options,
    ) -> Result<StoreFile<B::File>, BoxedError> {
        let name = store_name(base);
        match replace_by_copy(backend, &name, end) {
            Err(e) if e.needs_space() => {}
            cut => cut?,
        }
        Self::open_store_again(backend, base, options)
    }

    /// Checks every byte of a segment without changing anything. Set `looks_again` if another process may be appending:
    /// if the last segment then has bad bytes, it is checked again.
    pub(crate) fn verify(
        backend: &B,
        base: Offset,
        place: Place,
        looks_again: bool,
        options: &Options,
    ) -> Result<SegmentReport, BoxedError> {
        let (store, index) = Self::open_files(backend, base, place, false, options)?;
        let looks_again = looks_again && matches!(place, Place::Last);
        let gap_from = Self::gap_after(backend, place)?;
        settled(looks_again, || {
            let (index, start) = (index.as_ref(), Scanned::at_start(base));
            let (scanned, report) = examine(&store, index, base, place, gap_from, start, options)?;
            Ok((first_bad(&scanned), report))
        })
    }

    /// Checks every byte of this recovered segment as if it were sealed, without its torn tail and prepared space.
    pub(crate) fn verify_as_sealed(&self) -> Result<SegmentReport, BoxedError> {
        let (store, index) = (&self.files.store, Some(&self.files.index));
        let (base, place) = (self.base(), Place::Sealed { next: self.next });
        let start = Scanned::at_start(base);
        Ok(examine(store, index, base, place, None, start, &self.options)?.1)
    }

    /// Returns the first offset of the gap between this segment and the next one, if the next segment begins with such
    /// a gap.
    fn gap_after(backend: &B, place: Place) -> Result<Option<Offset>, BoxedError> {
        let Place::Sealed { next } = place else {
            return Ok(None);
        };
        match Self::gap_before(backend, next) {
            Err(e) if e.is_not_found() => Ok(None),
            found => found,
        }
    }

    /// Returns the first offset of the gap that this segment begins with, if that gap begins before the segment's base.
    pub(crate) fn gap_before(backend: &B, base: Offset) -> Result<Option<Offset>, BoxedError> {
        let contents = Self::open_store(backend, base, Access::Read)?;
        let store = StoreFile::<B::File>::new(contents, store_name(base))?;
        Ok(leading_gap(&store, base)?.map(|(gap, _)| gap.first))
    }

    /// Returns the offset before which the index confirms that all records are on stable storage, including those of
    /// earlier segments. Returns the base if the index confirms no record.
    pub(crate) fn confirmed_to(
        backend: &B,
        base: Offset,
        options: &Options,
    ) -> Result<Offset, BoxedError> {
        let (store, index) = Self::open_files(backend, base, Place::Last, false, options)?;
        confirmed_by_index(&store, index.as_ref(), base)
    }

    /// Returns the offset after the batch of the record at `offset`. Returns `None` unless that record is the segment's
    /// first, or has an index entry.
    pub(crate) fn batch_end(
        backend: &B,
        base: Offset,
        offset: Offset,
        options: &Options,
    ) -> Result<Option<Offset>, BoxedError> {
        let (store, index) = Self::open_files(backend, base, Place::Last, false, options)?;
        let entry = index.map(|it| it.entry(offset.since(base))).transpose()?;
        let position = entry.flatten().map_or(0, |(_, position)| position);
        Ok(match frame_before(&store, position, store.len())? {
            Some((Framed::Record(it), _)) if it.offset == offset => Some(it.batch_last().next()),
            _ => None,
        })
    }

    #[expect(clippy::type_complexity, reason = "a store and perhaps an index")]
    pub(super) fn open_files(
        backend: &B,
        base: Offset,
        place: Place,
        writable: bool,
        options: &Options,
    ) -> Result<(StoreFile<B::File>, Option<Index<B::File>>), BoxedError> {
        // A sealed store is never written. The index of a sealed segment is opened again for writing if it must be
        // rebuilt.
        let write = writable && matches!(place, Place::Last);
        let access = if write { Access::Write } else { Access::Read };
        // Measure the index before the store. If another process is appending, the store then has every record that the
        // index confirms.
        let name = index_name(base);
        let mut index = match open_file(backend, &name, access) {
            Ok(file) => Some(Index::of(file, name, options.index_bytes_max)?),
            Err(e) if e.is_not_found() => None,
            Err(e) => return Err(e),
        };
        let mut contents = Self::open_store(backend, base, access)?;
        if let Some(entries) = contents.index() {
            index = Some(Index::of(
                entries,
                index_name(base),
                options.index_bytes_max,
            )?);
        }
        let store = StoreFile::new(contents, store_name(base))?;
        if let Some(index) = index.as_ref().filter(|_| !write)
            && index.is_removed()?
        {
            // Another process truncated the log in the meantime: the index belonged to an earlier store of the same
            // name.
            return Err(store.failed("open", io::ErrorKind::NotFound.into()));
        }
        if matches!(place, Place::Last) {
            store.expect_bytes(options.segment_bytes_max);
        }
        if write {
            store.allow_mapping_whole_file();
        }
        Ok((store, index))
    }

    fn open_store(
        backend: &B,
        base: Offset,
        access: Access,
    ) -> Result<Contents<B::File>, BoxedError> {
        let name = store_name(base);
        match Compressed::of(backend, base, open_file(backend, &name, access)?) {
            Ok(found) => Ok(found.map_or_else(Contents::Plain, |it| Contents::Store(it.into()))),
            Err(e) => Err(Error::io("read", name, e).unchanged()),
        }
    }

    /// Returns whether the segment's index has any bytes. If it has, all earlier segments were sealed. The index gets
    /// its first bytes, durably, before any record of the segment is acknowledged as synced.
    pub(crate) fn has_index_bytes(
        backend: &B,
        base: Offset,
        options: &Options,
    ) -> Result<bool, BoxedError> {
        let (_, index) = Self::open_files(backend, base, Place::Last, false, options)?;
        index.map_or(Ok(false), |index| index.has_index_bytes())
    }

    /// Returns whether a segment that is not the last one may never have been sealed. This is possible if its index
    /// ends before the next segment's base, or before the gap that the next segment begins with. Returns `false` if
    /// `base..next` has more offsets than one segment can hold.
    pub(crate) fn may_be_unsealed(
        backend: &B,
        base: Offset,
        next: Offset,
        options: &Options,
    ) -> Result<bool, BoxedError> {
        let next = Self::gap_before(backend, next)?.unwrap_or(next);
        let bytes_max = options.segment_bytes_max.max(RECORD_BYTES_LIMIT);
        if next.since(base) > bytes_max / FRAME_BYTES_MIN {
            return Ok(false);
        }
        let (store, index) = Self::open_files(backend, base, Place::Last, false, options)?;
        let is_short = index.is_none_or(|index| base.plus(index.entries()) < next);
        Ok(is_short && store.compressed().is_none())
    }

    /// Reopens the active segment, and rebuilds its index by scanning the store. The index file changes only when the
    /// new index is flushed. Append only to the returned segment afterwards, never to `self`.
    ///
    /// Returns `None` if the scan cannot read all records, because their present entries may be right.
    pub(crate) fn verify_index(&mut self, backend: &B) -> Result<Option<Self>, BoxedError> {
        self.flush_buffer()?;
        // Stop preallocating through `self`, or the worker could zero the frames that the reopened segment appends.
        self.files.stop_preallocation();
        let (base, end) = (self.base(), self.writer.end());
        let (store, mut index) = Self::open_files(backend, base, Place::Last, true, &self.options)?;
        store.end_at(end);
        store.assume_unsynced();
        let confirmed = End::MayBeTorn {
            confirmed: self.next,
        };
        let scanned = scan(
            &store,
            index.as_ref(),
            base,
            confirmed,
            self.options.index_entries_max(),
            Scanned::at_start(base),
        )?;
        if scanned.has_unreadable() {
            self.files.settle_for_bad_sector();
            return Ok(None);
        }
        let synced = bytes_in_memory(self.files.index.written_entries());
        let synced = &scanned.entries[..synced.min(scanned.entries.len())];
        Self::replace_unreadable_index(backend, base, &mut index, synced, &self.options)?;
        let mut index = match index {
            Some(index) => index,
            None => {
                let file = open_file(backend, &index_name(base), Access::Create)?;
                Index::of(file, index_name(base), self.options.index_bytes_max)?
            }
        };
        // An error must not count as unchanged, because the file may have been replaced.
        index.replace(0, &scanned.entries).map_err(Error::from)?;
        store.end_at(end);
        let mut verified = Self::of(base, scanned.next, store, index, &self.options, true);
        verified.pad_index_to(self.next).map_err(Error::from)?;
        verified.next = self.next;
        verified.advance_timestamp(self.timestamp_ms_min);
        Ok(Some(verified))
    }

    /// Pads the index up to offset `next`, for records that a rescan did not find. Reads then report them as missing.
    pub(crate) fn pad_index_to(&mut self, next: Offset) -> Result<(), BoxedError> {
        while self.next < next {
            self.files.index.push(self.writer.end())?;
            self.next = self.next.next();
        }
        self.files.publish(next);
        Ok(())
    }

    /// Removes all records from `next` on, durably, and opens the segment as the last one of its log. If a crash
    /// interrupts this, the log still has either all of these records or none. `ends_at` is the end of a sealed segment.
    pub(crate) fn cut(
        backend: &B,
        base: Offset,
        next: Offset,
        ends_at: Option<Offset>,
        copy: Option<super::CutCopy<'_, B>>,
        options: &Options,
    ) -> Result<Opened<B>, BoxedError> {
        let mut giving_up = options.clone();
        giving_up.given_up_from = next;
        let opened = Self::recover_to(backend, base, ends_at, None, true, &giving_up)?;
        if next >= opened.segment.next {
            return Ok(opened);
        }
        let files = opened.segment.files();
        let files = if files.is_index_verified() || files.is_boundary_confirmed(next) {
            files.clone()
        } else {
            let verified = Self::scan_part(
                backend,
                base,
                Place::Last,
                true,
                Part::Whole,
                ends_at,
                None,
                &giving_up,
            )?;
            verified.segment.files
        };
        let position = files.end_of_record_before(next)?;
        files.seal(false)?;
        drop((opened, files));
        // Cut the index before the store. Until the store is cut, a crash undoes the truncation, because the store
        // still has all records. Once the store is cut, the index confirms the records that are left, even if they are
        // only the beginning of a batch.
        let index_bytes = next.since(base) * ENTRY_BYTES;
        if index_bytes == ENTRY_BYTES {
            // Shrink the index to two entries first, in case a crash interrupts the cut to one. The first entry is all
            // zeros, so in a longer file it could be mistaken for preallocated space.
            cut_file(backend, &index_name(base), LONE_ENTRY_BYTES_MAX)?;
        }
        cut_file(backend, &index_name(base), index_bytes)?;
        // The copy can be of another length if the index was wrong.
        match copy.filter(|it| it.fits(base, position)) {
            Some(copy) => copy.put_in_place()?,
            None => cut_file(backend, &store_name(base), position)?,
        }
        Self::recover(backend, base, Place::Last, true, options)
    }
}

impl<F: BackendFile> SegmentFiles<F> {
    /// Returns whether the index leads to two adjacent records with checksums, of which the second is `next`. A single
    /// wrong entry could lead to a frame inside a value.
    fn is_boundary_confirmed(&self, next: Offset) -> bool {
        let place = |offset| {
            let record = self.read(offset).ok().filter(Record::is_checked)?;
            let start = self.position(offset).ok()?;
            Some(start..start + record.frame().len() as u64)
        };
        let before = next.0.checked_sub(1).map(Offset).and_then(place);
        (before.zip(place(next))).is_some_and(|(before, after)| before.end == after.start)
    }

    /// Returns the position after the last record before `next`. The record `next` or a torn tail starts there.
    fn end_of_record_before(&self, next: Offset) -> Result<u64, BoxedError> {
        if next == self.base() {
            return Ok(0);
        }
        let last = Offset(next.0 - 1);
        match self.read(last) {
            Ok(record) => Ok(self.position(last)? + record.frame().len() as u64),
            // It may be followed by more unreadable records that must stay, and that have the same position.
            Err(e) if e.is_unreadable() => Err(e),
            // If the last record is damaged or removed, use the position of the next one. It may be past the end of the
            // store if both are missing.
            Err(e) if e.is_corrupt() || e.gap().is_some() => {
                Ok(self.position(next)?.min(self.store.len()))
            }
            Err(e) => Err(e),
        }
    }

    /// Returns whether the store was removed or replaced. Every operation that removes records at the end of a log
    /// first removes or replaces the last store.
    pub(crate) fn is_removed(&self) -> Result<bool, BoxedError> {
        self.store.is_removed()
    }

    pub(crate) fn has_store_file(&self) -> bool {
        !self.store.is_sealed()
    }

    pub(crate) fn has_index_file(&self) -> bool {
        self.index.has_file()
    }

    /// Returns the offset below which the index file now confirms all records. Only for a read-only segment. `known` is
    /// an earlier durable offset, from which the search starts.
    pub(crate) fn confirmed_to(&self, known: Offset) -> Result<Offset, BoxedError> {
        let shown = self.published_to().since(self.base());
        let known = known.0.saturating_sub(self.base().0).min(shown);
        let there = self.index.entries_in_file(known, shown)?;
        Ok(self.base().plus(there))
    }

    /// Adds the records that another process appended since the last call. Use it only for a segment that was opened
    /// read-only. Returns `false` if records were removed, so that the segment must be opened again.
    pub(crate) fn refresh(&self) -> Result<bool, BoxedError> {
        let (end, next) = (self.store.len(), self.published_to());
        let length = self.store.file_bytes()?;
        if length < end || self.store.is_removed()? || self.index.is_removed()? {
            return Ok(false);
        }
        if self.store.is_readable_again(0) {
            // The scan may have found too few records, or too many.
            return Ok(false);
        }
        if length == end {
            return Ok(true);
        }
        if next > self.base() && self.position(Offset(next.0 - 1))? >= end {
            // Reopen the segment: records were missing at the end of the store, and the new bytes may contain them.
            return Ok(false);
        }
        // Scan the bytes after the known end and add only whole records. Zeros are prepared space and need no scan.
        let scanned = settled(true, || {
            let mut head = [0; LENGTH_BYTES];
            self.store.end_at(length);
            let scanned = self.store.read_at(&mut head, end).and_then(|_| {
                if head == [0; LENGTH_BYTES] && next != Offset(0) {
                    return Ok(None);
                }
                let start = Scanned::at(next, end);
                scan_appended(&self.store, self.base(), start).map(Some)
            });
            self.store.end_at(end);
            let scanned = scanned?;
            Ok((scanned.as_ref().and_then(first_bad), scanned))
        })?;
        if let Some(scanned) = scanned {
            if scanned.unknown_from.is_some() {
                return Ok(false);
            }
            self.extend(&scanned.entries, scanned.next, scanned.end)?;
        }
        Ok(true)
    }
}

/// Returns whether the last sector before position `end` has only zeros up to there.
fn ends_in_sector_of_zeros<F: BackendFile>(
    store: &StoreFile<F>,
    end: u64,
) -> Result<bool, BoxedError> {
    let start = end.saturating_sub(1) / SECTOR_BYTES * SECTOR_BYTES;
    let bytes = usize::try_from(end - start).unwrap_or_default();
    Ok(bytes > 0 && zeros::all(&store.read_exact(start, bytes)?))
}

/// Returns the position of the first bad bytes, if there are any. Zeros after the last record are not bad.
fn first_bad(scanned: &Scanned) -> Option<u64> {
    let torn = scanned.torn_tail.as_ref().filter(|tail| !tail.zeros);
    let torn = torn.map(|tail| tail.position);
    let damaged = scanned.damage.first().map(|damage| damage.position);
    torn.into_iter().chain(damaged).min()
}

/// Runs `look`, a scan that returns the position of the first bad bytes along with its result. A record that another
/// process is still appending can look like damage. So if `again` is set, rescans until the bad bytes are gone or have
/// the same position twice in a row.
fn settled<T>(
    again: bool,
    mut look: impl FnMut() -> Result<(Option<u64>, T), BoxedError>,
) -> Result<T, BoxedError> {
    let (mut bad, mut found) = look()?;
    while again && bad.is_some() {
        #[cfg(not(target_family = "wasm"))]
        crate::sync::thread::sleep(std::time::Duration::from_millis(1));
        let before = bad;
        (bad, found) = look()?;
        if bad == before {
            break;
        }
    }
    Ok(found)
}
