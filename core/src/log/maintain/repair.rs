//! Repair: replaces damaged records with gaps, so that the log passes verification again.

#[cfg(not(all(target_arch = "wasm32", target_os = "unknown")))]
use std::path::Path;
use std::{collections::BTreeMap, io, ops::Range};

use serde::{Deserialize, Serialize};

#[cfg(not(all(target_arch = "wasm32", target_os = "unknown")))]
use crate::storage::{FileAccess, FsBackend};
use crate::{
    Damaged, Error, Gap, GapCause, Log, Offset, Options, Result,
    error::BoxedError,
    file_names::{damaged_name, store_name},
    log::{
        files::{damaged_files, repair_files},
        shared::recover::{Listing, OpenedLog, open_to_inspect, open_to_write},
    },
    memory,
    report::{Damage, IndexState, Report, SegmentReport},
    segment::{
        GAP_ENTRIES_MAX, Place, Rewritten, Segment, create_gap_segment, keep_ranges, sync_directory,
    },
    steps::finish,
    storage::{Access, Backend, BackendFile, compressed::Compressed},
};

/// The changes that a repair made, or would make.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Repair {
    /// The lost records as ranges of offsets, lowest first. After the repair, reading one of these offsets returns
    /// [`Error::Gap`] with [`GapCause::Lost`].
    pub lost: Vec<Lost>,
    /// Bytes that were removed from stores and do not count as lost records.
    pub set_aside: Vec<SetAside>,
    /// The bases of the segments that were rewritten, lowest first.
    pub rewritten: Vec<Offset>,
    /// The bases of new segments that hold nothing but a gap, in place of lost records.
    pub made: Vec<Offset>,
    /// The names of the other files that were damaged or missing, and were written again. A consumer whose cursor was
    /// damaged is gone, and an outbox ships its records again.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub files: Vec<String>,
}

/// A range of consecutive offsets whose records are lost.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Lost {
    /// The base offset of the damaged segment, or of the segment before the missing records.
    pub segment: Offset,
    /// The first lost offset.
    pub first: Offset,
    /// The last lost offset.
    pub last: Offset,
    /// The kind of damage to the first lost record.
    pub reason: Damaged,
    /// The place where the damaged bytes are kept. It is `None` if the records are missing from the store.
    pub bytes: Option<Kept>,
}

/// Bytes that were removed from a segment and do not count as lost records.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct SetAside {
    /// The base offset of the segment.
    pub segment: Offset,
    /// The reason for removing the bytes.
    pub reason: SetAsideReason,
    /// The number of complete records in these bytes. None of them had been acknowledged as durable.
    pub records: u64,
    /// The place where the bytes are kept.
    pub bytes: Kept,
}

/// The reason for removing bytes that do not count as lost records.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum SetAsideReason {
    /// The bytes are a torn tail, which an unclean stop left at the end of the log: see [`TornTail`](crate::report::TornTail).
    TornTail,
    /// The bytes follow the last record of a sealed segment.
    Trailing,
    /// The bytes hold records whose offsets are also in the next segment.
    Overlap,
    /// The bytes are damaged, but the record after them is sound and has the expected offset.
    Stray,
}

/// The place where a repair keeps bytes that it removed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Kept {
    /// The file in the log's directory that holds the bytes. It has zeros in place of the bytes that stay in the store.
    /// It is `None` if the repair was only planned.
    pub file: Option<String>,
    /// The position of the bytes in that file, and in the original store.
    pub position: u64,
    /// The number of bytes.
    pub bytes: u64,
}

impl Repair {
    /// Returns whether no record is lost, no bytes are removed, and no other file is damaged.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.lost.is_empty() && self.set_aside.is_empty() && self.files.is_empty()
    }

    /// Returns the number of lost offsets.
    #[must_use]
    pub fn offsets_lost(&self) -> u64 {
        let offsets = self.lost.iter().map(|lost| lost.last.since(lost.first));
        offsets.fold(0, |sum, more| sum.saturating_add(more).saturating_add(1))
    }

    /// Records `file` as the location of the bytes removed from `segment`.
    fn kept_in(&mut self, segment: Offset, file: &str) -> Result<(), BoxedError> {
        let lost = self.lost.iter_mut();
        let lost = lost.filter(|lost| lost.segment == segment);
        let lost = lost.filter_map(|lost| lost.bytes.as_mut());
        let others = self.set_aside.iter_mut();
        let others = others.filter(|other| other.segment == segment);
        for kept in lost.chain(others.map(|other| &mut other.bytes)) {
            memory::require(file.len())?;
            kept.file.get_or_insert_with(|| file.to_owned());
        }
        Ok(())
    }
}

/// # Repairing
#[cfg(not(all(target_arch = "wasm32", target_os = "unknown")))]
impl Log<FsBackend> {
    /// Repairs the log in a directory. Damaged and missing records are permanently replaced by gaps, and the result
    /// lists their offsets. Afterwards [`Log::verify`] finds no damage. All readable records keep their bytes and their
    /// offsets, and undamaged segments are not rewritten.
    ///
    /// Close the log before the repair, and open it again afterwards.
    ///
    /// The removed bytes are kept: before a damaged segment is rewritten or a torn tail is cut off, those bytes are
    /// copied to the file `{base}.store.damaged-{n}`. It has none of the records that stay in the log, and is deleted
    /// when a truncation or retention removes the segment. The disk needs room for a copy of the damaged segment. On a
    /// file system without sparse files, it needs room for two.
    ///
    /// Records that the disk cannot read are given up only if every pass misses the same ones, and the disk delivers
    /// another part of their store. Otherwise the repair fails.
    ///
    /// A crash leaves each segment either as it was or repaired. Run the repair again after a crash.
    ///
    /// `options` sets the limits of segments and indexes, as it does for [`Log::open`].
    ///
    /// # Errors
    ///
    /// [`Error::InvalidArgument`] when the directory has no log; [`Error::Locked`] when another writer has it open;
    /// [`Error::Io`]. Under WASI, use [`Log::repair_on`] with [`FsBackend::open_locked_by_host`] instead.
    ///
    /// # Example
    ///
    /// ```
    /// # let directory = tempfile::tempdir()?;
    /// # let directory = directory.path();
    /// use proglog::{Error, GapCause, Log, Offset, Options};
    ///
    /// let log = Log::open(directory, Options::new())?;
    /// log.append_batch(["a", "b", "c"])?;
    /// log.close()?;
    /// let store = directory.join("0.store");
    /// let mut bytes = std::fs::read(&store)?;
    /// let in_b = bytes.len() / 2;
    /// bytes[in_b] ^= 1;
    /// std::fs::write(&store, bytes)?;
    ///
    /// let repair = Log::repair(directory, Options::new())?;
    /// assert_eq!((repair.lost[0].first, repair.lost[0].last), (Offset(1), Offset(1)));
    /// assert!(directory.join("0.store.damaged-1").exists());
    ///
    /// let log = Log::open(directory, Options::new())?;
    /// assert!(log.verify()?.is_sound());
    /// assert!(matches!(log.read(Offset(1)), Err(Error::Gap { cause: GapCause::Lost, .. })));
    /// assert_eq!(log.read(Offset(2))?.value(), b"c");
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn repair(directory: impl AsRef<Path>, options: Options) -> Result<Repair> {
        Self::repair_on(Self::files_to_repair(directory.as_ref())?, options)
    }

    /// Returns what [`Log::repair`] would change, and changes nothing. No other writer can open the log in the
    /// meantime.
    ///
    /// # Errors
    ///
    /// Those of [`Log::repair`].
    pub fn plan_repair(directory: impl AsRef<Path>, options: Options) -> Result<Repair> {
        Self::plan_repair_on(Self::files_to_repair(directory.as_ref())?, options)
    }

    fn files_to_repair(directory: &Path) -> Result<FsBackend> {
        // Check that the directory exists by opening it read-only. Opening it for writing would create it.
        FsBackend::open_read_only(directory)?;
        // Do not map the files: reading a bad sector through a map would kill the process.
        Ok(FsBackend::open(directory)?.file_access(FileAccess::Calls))
    }
}

impl<B: Backend> Log<B> {
    /// Repairs the log on a backend, like `Log::repair`. The caller must ensure that no one else writes to it.
    ///
    /// # Errors
    ///
    /// Those of `Log::repair`.
    pub fn repair_on(backend: B, options: Options) -> Result<Repair> {
        let mut repairing = Repairing::begin(&backend, &options)?;
        let found = repairing.inspect()?;
        let is_torn = found.report.torn_tails().any(|tail| !tail.sealed)
            || found.active.files().has_prepared_space()?;
        // Opening has scanned the segments that were never sealed. Only recovery may index those, because it first makes
        // sure that their bytes have reached the disk.
        let last = found.active.base();
        let has_unsealed = found.report.segments.iter().any(|it| it.base < last);
        if repairing.plan(&found)?.is_empty() && !is_torn && !has_unsealed {
            // No record is damaged. Still repair the indexes of sealed segments, because opening the log for writing
            // does not check them.
            repairing.repair = Repair::default();
            repairing.each(&found.sealed, last, Repairing::repair_segment)?;
            return repairing.finish();
        }
        let planned = std::mem::take(&mut repairing.repair);
        repairing.found = planned.lost;
        repairing.keep_torn_tails(&found.report)?;
        // Give up an unreadable end only if the earlier passes have met failed reads too.
        let mut giving_up = options.clone();
        if (found.report.segments.iter()).any(|it| it.index == IndexState::Disagrees)
            || (found.report.damage()).any(|it| it.reason == Damaged::Unreadable)
        {
            giving_up.given_up_from = Offset(0);
        }
        drop(found);
        let mut opened = open_to_write(&backend, &giving_up)?;
        if repairing.is_damaged(&opened)? {
            // Seal the last segment, because only sealed segments can be rewritten.
            let next = opened.active.next_offset();
            opened.active.seal(false)?;
            opened.sealed.push(opened.active.base());
            opened.active = Segment::create(&backend, next, &options)?;
            sync_directory(&backend)?;
        }
        let next = opened.active.base();
        repairing.each(&opened.sealed, next, Repairing::repair_segment)?;
        opened.active.close()?;
        repairing.finish()
    }

    /// Returns what `Log::repair_on` would change, and changes nothing. The caller must ensure that no one else writes
    /// to the log.
    ///
    /// # Errors
    ///
    /// Those of `Log::plan_repair`.
    pub fn plan_repair_on(backend: B, options: Options) -> Result<Repair> {
        let mut repairing = Repairing::begin(&backend, &options)?;
        let found = repairing.inspect()?;
        repairing.plan(&found)?;
        repairing.repair.files = damaged_files(&backend, Listing::now(&backend)?.bases())?;
        backend.release();
        Ok(repairing.repair)
    }
}

struct Repairing<'a, B> {
    backend: &'a B,
    options: &'a Options,
    repair: Repair,
    /// The lost records as found before the repair changed any file, kept to report the original reasons. Opening the
    /// log for writing trims trailing zeros from a store, after which a damaged frame can seem to run past the end.
    found: Vec<Lost>,
    /// The last sealed segment, and the state of its index before the repair changed any file.
    last_sealed: Option<(Offset, IndexState)>,
    /// The sealed segments that need no repair, each with the base of the next segment. They are not verified again.
    sound: BTreeMap<Offset, Offset>,
}

impl<'a, B: Backend> Repairing<'a, B> {
    fn begin(backend: &'a B, options: &'a Options) -> Result<Self, BoxedError> {
        options.check()?;
        Ok(Self {
            backend,
            options,
            repair: Repair::default(),
            found: Vec::new(),
            last_sealed: None,
            sound: BTreeMap::new(),
        })
    }

    /// Repairs the state files, and lets other writers in.
    fn finish(mut self) -> Result<Repair> {
        self.repair.files = repair_files(self.backend, Listing::now(self.backend)?.bases())?;
        self.backend.release();
        Ok(self.repair)
    }

    /// Opens the log without changing it.
    fn inspect(&self) -> Result<OpenedLog<B>, BoxedError> {
        open_to_inspect(self.backend, self.options)?.ok_or_else(|| {
            let name = self.backend.name();
            Error::invalid(format!("there is no log in {name}; check the path"))
        })
    }

    /// Verifies all segments and adds what has to be repaired to `self.repair`.
    fn plan(&mut self, found: &OpenedLog<B>) -> Result<&Repair, BoxedError> {
        self.take_torn_tails(&found.report);
        let last = found.active.base();
        self.each(&found.sealed, last, |repairing, base, next| {
            let found = repairing.verify(base, Place::Sealed { next })?;
            repairing.last_sealed = Some((base, found.index));
            let is_whole = found.damage.is_empty() && found.torn_tail.is_none();
            if is_whole && found.index == IndexState::Sound {
                memory::require(4 * size_of::<Offset>())?;
                repairing.sound.insert(base, next);
            }
            repairing.take(base, &repairing.plan_of(&found, next)?)
        })?;
        let active = self.verify(last, Place::Last)?;
        if !active.damage.is_empty() {
            // The repair trims and seals this segment before it scans it, and that scan can find more records.
            self.found = Plan::of(&active, active.next)?.lost;
            let sealed = found.active.verify_as_sealed()?;
            self.take(last, &Plan::of(&sealed, found.active.next_offset())?)?;
        }
        Ok(&self.repair)
    }

    /// Returns whether the last segment is damaged.
    fn is_damaged(&self, opened: &OpenedLog<B>) -> Result<bool, BoxedError> {
        let found = self.verify(opened.active.base(), Place::Last)?;
        Ok(!found.damage.is_empty())
    }

    fn take_torn_tails(&mut self, report: &Report) {
        for tail in report.torn_tails() {
            if !tail.sealed && !tail.zeros && tail.bytes > 0 {
                self.repair.set_aside.push(SetAside {
                    segment: tail.segment,
                    reason: SetAsideReason::TornTail,
                    records: tail.records,
                    bytes: Kept::at(tail.position, tail.bytes),
                });
            }
        }
    }

    /// Keeps the bytes of each torn tail, because opening the log for writing cuts them off.
    fn keep_torn_tails(&mut self, report: &Report) -> Result<(), BoxedError> {
        self.take_torn_tails(report);
        for SetAside { segment, bytes, .. } in self.repair.set_aside.clone() {
            let mut range = bytes.range();
            // If the segment is left without offsets, opening also cuts off the stray bytes before its tail.
            if (report.segments.iter()).any(|it| it.base == segment && it.next == segment) {
                range.start = 0;
            }
            self.keep(segment, &[range])?;
        }
        Ok(())
    }

    /// Copies ranges of a segment's store to the first free name of the form `{base}.store.damaged-{n}`.
    fn keep(&mut self, base: Offset, ranges: &[Range<u64>]) -> Result<(), BoxedError> {
        if ranges.is_empty() {
            return Ok(());
        }
        let names = self.backend.list();
        let names = names.map_err(|e| Error::io("list", self.backend.name(), e))?;
        let mut n = 1;
        loop {
            let name = damaged_name(base, n);
            // Also check `is_free`: a subdirectory may have this name, and `names` lists only files.
            if !names.contains(&name) && is_free(self.backend, &name) {
                keep_ranges(self.backend, base, &name, ranges)?;
                return self.repair.kept_in(base, &name);
            }
            n += 1;
        }
    }

    /// Calls `repair` with the base of each sealed segment and the base of the next one. `end` is the base of the
    /// segment after the last sealed one.
    fn each(
        &mut self,
        sealed: &[Offset],
        end: Offset,
        mut repair: impl FnMut(&mut Self, Offset, Offset) -> Result<(), BoxedError>,
    ) -> Result<(), BoxedError> {
        let nexts = sealed.iter().skip(1).copied().chain([end]);
        for (&base, next) in sealed.iter().zip(nexts) {
            repair(self, base, next)?;
        }
        Ok(())
    }

    fn take(&mut self, base: Offset, plan: &Plan) -> Result<(), BoxedError> {
        memory::reserve(&mut self.repair.lost, plan.lost.len())?;
        memory::reserve(&mut self.repair.set_aside, plan.set_aside.len())?;
        memory::reserve(&mut self.repair.made, 1)?;
        memory::reserve(&mut self.repair.rewritten, 1)?;
        let lost = plan.lost.iter().map(|lost| as_found(&self.found, lost));
        self.repair.lost.extend(lost);
        self.repair.set_aside.extend_from_slice(&plan.set_aside);
        self.repair
            .made
            .extend(plan.gap_segment.map(|gap| gap.last));
        if plan.is_to_rewrite {
            self.repair.rewritten.push(base);
        }
        Ok(())
    }

    /// Plans the repair of a sealed segment. `next` is the base of the next one.
    fn plan_of(&self, found: &SegmentReport, next: Offset) -> Result<Plan, BoxedError> {
        let Some(compressed) = Compressed::open(self.backend, found.base)? else {
            return Plan::of(found, next);
        };
        // The state of the index says nothing about missing records here. Only new files mend a table.
        let mut found = found.clone();
        found.index = IndexState::Sound;
        let mut plan = Plan::of(&found, next)?;
        plan.is_to_rewrite |= compressed.index_state() != IndexState::Sound;
        Ok(plan)
    }

    fn verify(&self, base: Offset, place: Place) -> Result<SegmentReport, BoxedError> {
        let verify = || Segment::verify(self.backend, base, place, false, self.options);
        let found = verify()?;
        if found.damage.is_empty() {
            return Ok(found);
        }
        // Unless something of the store can be read, the disk may only be missing for a while.
        let is_unreadable = |it: &Damage| it.reason == Damaged::Unreadable;
        if found.records == 0 && found.damage.iter().any(is_unreadable) && !self.delivers(base) {
            let why = "the disk delivers nothing of it; try again, or empty this file to give up its records";
            return Err(self.cannot_read(base, why));
        }
        self.require_same(&found, &verify()?.damage)?;
        Ok(found)
    }

    /// Returns whether the disk delivers the first or the last byte of a store.
    fn delivers(&self, base: Offset) -> bool {
        (self.backend.open(&store_name(base), Access::Read)).is_ok_and(|store| {
            let last = store.len().unwrap_or(0).saturating_sub(1);
            (store
                .read_at(&mut [0], 0)
                .or_else(|_| store.read_at(&mut [0], last)))
            .is_ok()
        })
    }

    /// Fails if a second scan has found other damage, because the disk's failures then come and go.
    fn require_same(&self, found: &SegmentReport, again: &[Damage]) -> Result<(), BoxedError> {
        let why = "reading it fails only at times, so its records may be intact; try again";
        (found.damage == again)
            .then_some(())
            .ok_or_else(|| self.cannot_read(found.base, why))
    }

    fn cannot_read(&self, base: Offset, why: &'static str) -> BoxedError {
        let path = format!("{}/{}", self.backend.name(), store_name(base));
        Error::io("repair", path, io::Error::other(why))
    }

    fn repair_segment(&mut self, base: Offset, mut next: Offset) -> Result<(), BoxedError> {
        if self.sound.get(&base) == Some(&next) {
            return Ok(());
        }
        let mut found = self.verify(base, Place::Sealed { next })?;
        if let Some((last_sealed, index)) = self.last_sealed
            && base == last_sealed
        {
            // Use the index state from before the repair, because opening the log for writing may have extended this
            // index to cover records that are missing after the segment.
            found.index = index;
        }
        let plan = self.plan_of(&found, next)?;
        self.take(base, &plan)?;
        // Create the gap's segment first. If this segment's index were shortened first, a crash in between could make
        // this segment look unsealed, and recovery would drop all later segments.
        if let Some(gap) = plan.gap_segment {
            create_gap_segment(self.backend, gap)?;
            next = gap.last;
        }
        let place = Place::Sealed { next };
        if plan.is_to_rewrite {
            self.keep(base, &plan.removed)?;
            let opened = Segment::scan_files(self.backend, base, place, false, self.options)?;
            let mut damage = opened.report.map_or_else(Vec::new, |found| found.damage);
            self.require_same(&found, &damage)?;
            for stretch in &mut damage {
                stretch.last = stretch.last.min(Offset(next.0 - 1));
            }
            let segment = opened.segment.files();
            let mut written = finish(Rewritten::write(
                self.backend,
                segment,
                &damage,
                &mut |_| None,
            ))?;
            sync_directory(self.backend).inspect_err(|_| written.discard(self.backend))?;
            written.install(self.backend)?;
        } else if !matches!(found.index, IndexState::Sound) {
            // Ignore a failure: the index is derived from the store, so a wrong one loses nothing.
            let _ = Segment::scan_files(self.backend, base, place, true, self.options);
        }
        Ok(())
    }
}

/// Returns `lost` with its `reason` taken from the matching entry of `found`, if any: see `Repairing::found`.
fn as_found(found: &[Lost], lost: &Lost) -> Lost {
    let at = found.partition_point(|found| found.first < lost.first);
    let before = found.get(at).filter(|found| found.first == lost.first);
    Lost {
        reason: before.map_or(lost.reason, |found| found.reason),
        ..lost.clone()
    }
}

/// Returns whether no file or directory is called `name`. If in doubt returns `true`, so that the subsequent write
/// fails and reports the cause.
fn is_free<B: Backend>(backend: &B, name: &str) -> bool {
    let opened = backend.open(name, Access::Read);
    opened.is_err_and(|e| e.kind() != io::ErrorKind::InvalidInput)
}

/// The plan for repairing one segment.
#[derive(Default)]
struct Plan {
    lost: Vec<Lost>,
    set_aside: Vec<SetAside>,
    /// The positions of the bytes that the segment loses, lowest first.
    removed: Vec<Range<u64>>,
    is_to_rewrite: bool,
    /// Lost offsets at the end of this segment, to be stored as a gap in a new, otherwise empty segment.
    gap_segment: Option<Gap>,
}

impl Plan {
    /// Plans the repair of a segment. `next` is the base of the next segment.
    fn of(found: &SegmentReport, next: Offset) -> Result<Self, BoxedError> {
        let mut plan = Self::default();
        memory::reserve(&mut plan.lost, found.damage.len())?;
        memory::reserve(&mut plan.set_aside, found.damage.len() + 1)?;
        let base = found.base;
        for damage in &found.damage {
            let first = damage.first;
            let last = damage.last.min(Offset(next.0.saturating_sub(1)));
            if damage.bytes_only || first > last {
                plan.set_aside.push(SetAside::of(damage, base));
                continue;
            }
            match plan.lost.last_mut() {
                // Merge two adjacent losses: damaged bytes at the end of the last segment, and the missing records
                // after them that only the index lists.
                Some(before) if damage.bytes == 0 && before.end() == Some(damage.position) => {
                    before.last = last;
                }
                _ => plan.lost.push(Lost::of(damage, first, last)),
            }
        }
        let tail = found.torn_tail.as_ref().filter(|tail| tail.sealed);
        plan.set_aside.extend(tail.map(|tail| SetAside {
            segment: base,
            reason: SetAsideReason::Trailing,
            records: tail.records,
            bytes: Kept::at(tail.position, tail.bytes),
        }));
        memory::reserve(&mut plan.removed, found.damage.len() + 1)?;
        let damaged = found.damage.iter().filter(|damage| damage.bytes > 0);
        let damaged = damaged.map(|damage| damage.position..damage.position + damage.bytes);
        let trailing = tail.map(|tail| tail.position..tail.position + tail.bytes);
        plan.removed.extend(damaged.chain(trailing));
        plan.is_to_rewrite = !plan.removed.is_empty();
        let at_end = plan.lost.last();
        let Some(at_end) =
            at_end.filter(|lost| lost.end().is_none_or(|end| end == found.store_bytes))
        else {
            return Ok(plan);
        };
        // An index that points past the end of the store shows that the store was truncated. Otherwise this segment may
        // be intact, and the missing records belonged to segments that are gone.
        let was_cut = found.index == IndexState::Disagrees || at_end.last == base;
        let fits = at_end.last.next().since(base) <= GAP_ENTRIES_MAX;
        if (plan.is_to_rewrite || was_cut) && fits {
            plan.is_to_rewrite = true;
        } else {
            let gap = Gap::new(at_end.first, at_end.last.next(), GapCause::Lost);
            plan.gap_segment = Some(gap);
        }
        Ok(plan)
    }
}

impl Lost {
    fn of(damage: &Damage, first: Offset, last: Offset) -> Self {
        Self {
            segment: damage.segment,
            first,
            last,
            reason: damage.reason,
            bytes: (damage.bytes > 0).then(|| Kept::at(damage.position, damage.bytes)),
        }
    }

    /// Returns the position after the damaged bytes, if there are any.
    fn end(&self) -> Option<u64> {
        self.bytes.as_ref().map(|kept| kept.range().end)
    }
}

impl SetAside {
    /// Converts damage that costs the segment no records: stray bytes, or an overlap with the next segment.
    fn of(damage: &Damage, base: Offset) -> Self {
        Self {
            segment: base,
            reason: match damage.bytes_only {
                true => SetAsideReason::Stray,
                false => SetAsideReason::Overlap,
            },
            records: 0,
            bytes: Kept::at(damage.position, damage.bytes),
        }
    }
}

impl Kept {
    fn at(position: u64, bytes: u64) -> Self {
        Self {
            file: None,
            position,
            bytes,
        }
    }

    fn range(&self) -> Range<u64> {
        self.position..self.position + self.bytes
    }
}
