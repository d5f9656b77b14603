//! Repairs randomly damaged logs. Frames whose bytes are unchanged must survive, lost records must be reported, and
//! nothing else may change.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::Path,
};

use fastrand::Rng;
use proglog::{
    Clock, Error, GapCause, Log, Offset, Options,
    maintain::{Repair, SetAsideReason},
};
use proglog_tests::{
    damage::{Damaged, Frame, Original, bases, damaged, files_in, memory_directory, written},
    seeds,
    subject::Files,
};

/// How many bytes a killed append may have written after the end that its frame appears to have.
const NUMBERS_BYTES_MAX: usize = 128;

/// The possible outcomes for a frame. `UncheckedValue` and later variants are known limits of the rules in `FORMAT.md`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Of {
    Frame,
    Intact,
    Lost,
    /// The frame was in a store that was removed at the beginning or the end of the log.
    StoresRemoved,
    /// The record is in the book's format, without a checksum, and its value is damaged.
    UncheckedValue,
    /// Several bits of the length are wrong, so that the record ends early and appears to have no checksum.
    CutShort,
    /// The frame is intact, but an earlier frame's damaged length extends over it.
    Claimed,
    /// The frame is intact, but its offset is implausible: the damaged bytes before it cannot hold the missing records.
    CutOut,
    /// An intact record of the book's program that directly follows inserted bytes, or has no intact record after it.
    UncheckedAlone,
    /// An intact gap that begins before its segment, but is not the first frame of its store any more.
    GapNotFirst,
    /// The frame was at the end of the log, and no correct index confirms it.
    TornTail,
    /// The frame was in one of the last segments, and no correct index shows that the log had begun that segment.
    Unsealed,
}

/// Counts the outcomes of all rounds. A gap counts as one frame, however many offsets it covers.
#[derive(Debug, Default)]
struct Met {
    directories: u64,
    frames: BTreeMap<Of, u64>,
    /// The number of segments that the repairs rewrote.
    rewritten: usize,
    made: usize,
    torn_tails: usize,
    trailing: usize,
}

impl Met {
    fn count(&self, of: &[Of]) -> u64 {
        of.iter().filter_map(|of| self.frames.get(of)).sum()
    }
}

#[test]
fn what_is_intact_stays_and_what_is_lost_is_told() {
    let met = std::cell::RefCell::new(Met::default());
    seeds::for_each("REPAIR", 1000, |rng| round(rng, &mut met.borrow_mut()));
    let met = met.into_inner();
    println!("{met:?}");
    // Check the bounds only with the default seeds, because other seeds can exceed such tight bounds by chance.
    if met.directories >= 900 && seeds::first() == 0 {
        let claimed = met.count(&[Of::Claimed, Of::CutOut, Of::UncheckedAlone, Of::GapNotFirst]);
        let unsure = [Of::UncheckedValue, Of::CutShort, Of::TornTail, Of::Unsealed];
        let cannot_tell = claimed + met.count(&unsure);
        let (frames, lost) = (met.count(&[Of::Frame]), met.count(&[Of::Lost]));
        assert!(lost > 900 && met.count(&[Of::Intact]) > 20_000, "{met:?}");
        assert!(cannot_tell * 150 < frames, "{met:?}");
        assert!(claimed * 100 < lost, "{met:?}");
        assert!(met.rewritten > 100 && met.made > 10, "{met:?}");
        assert!(met.torn_tails > 10 && met.trailing > 5, "{met:?}");
    }
}

fn round(rng: &mut Rng, met: &mut Met) {
    let directory = memory_directory();
    let directory = directory.path();
    let options = Options::new()
        .segment_bytes_max(rng.u64(150..1200))
        .clock(Clock::NONE);
    let (original, closed) = written(directory, &options, rng);
    let damaged = damaged(directory, &original, rng);
    Round {
        directory,
        options,
        closed,
        before: files_in(directory),
        original,
        damaged,
        what: String::new(),
    }
    .check(met);
}

struct Round<'a> {
    directory: &'a Path,
    options: Options,
    closed: bool,
    original: Original,
    damaged: BTreeMap<String, Damaged>,
    before: Files,
    what: String,
}

impl Round<'_> {
    fn check(mut self, met: &mut Met) {
        if bases(&self.before).is_empty() {
            let refused = Log::repair(self.directory, self.options.clone());
            assert!(matches!(refused, Err(Error::InvalidArgument(_))));
            return;
        }
        let inodes = self.inodes();
        let plan = Log::plan_repair(self.directory, self.options.clone()).unwrap();
        assert_eq!(
            files_in(self.directory),
            self.before,
            "a plan must not change files"
        );
        let repair = Log::repair(self.directory, self.options.clone()).unwrap();
        self.what = format!("closed: {}, {repair:?}", self.closed);
        assert_eq!(planned(&repair), planned(&plan), "{}", self.what);

        let log = Log::open_read_only(self.directory, self.options.clone()).unwrap();
        let report = log.verify().unwrap();
        assert!(report.is_sound(), "{report:#?} {}", self.what);
        assert_eq!(report.torn_tails().count(), 0, "{report:#?} {}", self.what);
        self.check_offsets(&log, &repair, met);
        drop(log);
        self.check_kept(&repair);
        self.check_untouched(&inodes);
        self.check_goes_on();
    }

    /// Checks that each offset has its record, or is reported as lost for a reason that the damage explains.
    fn check_offsets(&self, log: &Log, repair: &Repair, met: &mut Met) {
        met.directories += 1;
        met.rewritten += repair.rewritten.len();
        met.made += repair.made.len();
        let set_aside = |reason| {
            repair
                .set_aside
                .iter()
                .filter(|other| other.reason == reason)
                .count()
        };
        met.torn_tails += set_aside(SetAsideReason::TornTail);
        met.trailing += set_aside(SetAsideReason::Trailing);
        let told: BTreeSet<u64> = repair
            .lost
            .iter()
            .flat_map(|lost| lost.first.0..=lost.last.0)
            .collect();
        assert_eq!(told.len() as u64, repair.offsets_lost(), "{}", self.what);
        let mut unaccounted = told.clone();
        let next = log.next_offset().0;
        for (n, frame) in self.original.frames.iter().enumerate() {
            let stands = self.position_of(frame);
            let mut of = BTreeSet::new();
            for offset in frame.first.max(self.original.lowest)..=frame.last {
                let what = format!(
                    "offset {offset} of segment {}, intact: {stands:?}, {}",
                    frame.base, self.what
                );
                of.insert(Of::Frame);
                of.extend(stands.map(|_| Of::Intact));
                unaccounted.remove(&offset);
                let is_told = told.contains(&offset);
                match log.read(Offset(offset)) {
                    Ok(read) => {
                        assert!(!is_told, "{what}");
                        if read.frame() == frame.bytes {
                            assert!(!frame.is_gap, "{what}");
                        } else {
                            assert!(stands.is_none(), "{what}");
                            let store = &self.before[&format!("{}.store", frame.base)];
                            assert!(
                                store.windows(read.frame().len()).any(|b| b == read.frame()),
                                "{what}"
                            );
                            if frame.is_checked {
                                assert!(is_cut_short(&frame.bytes, read.frame()), "{what}");
                                of.insert(Of::CutShort);
                            } else {
                                of.insert(Of::UncheckedValue);
                            }
                        }
                    }
                    Err(Error::Gap { cause, .. }) if !is_told => {
                        // The offset was in a gap before the damage too.
                        assert!(frame.is_gap && cause != GapCause::Lost, "{what}");
                    }
                    Err(Error::Gap { cause, .. }) => {
                        assert_eq!(cause, GapCause::Lost, "{what}");
                        of.insert(Of::Lost);
                        if let Some(position) = stands {
                            of.insert(self.intact_but_lost(repair, n, offset, position, &what));
                        }
                    }
                    Err(Error::OffsetOutOfRange { lowest, .. }) => {
                        assert!(!is_told, "{what}");
                        if offset < lowest.0 {
                            self.check_below(frame, lowest.0, &what);
                            of.insert(Of::StoresRemoved);
                        } else {
                            assert!(offset >= next, "{what}");
                            of.insert(self.check_beyond(n, next, &what));
                        }
                    }
                    Err(error) => panic!("{error}: {what}"),
                }
            }
            for of in of {
                *met.frames.entry(of).or_default() += 1;
            }
        }
        assert!(unaccounted.is_empty(), "{unaccounted:?} {}", self.what);
    }

    fn store(&self, base: u64) -> Option<&Damaged> {
        self.damaged.get(&format!("{base}.store"))
    }

    fn position_of(&self, frame: &Frame) -> Option<usize> {
        self.store(frame.base)?.position_of(frame)
    }

    fn intact_but_lost(
        &self,
        repair: &Repair,
        n: usize,
        offset: u64,
        position: usize,
        what: &str,
    ) -> Of {
        let frames = &self.original.frames;
        if frames[n].is_gap && frames[n].first < frames[n].base && position > 0 {
            return Of::GapNotFirst;
        }
        let stretch = repair
            .lost
            .iter()
            .find(|lost| (lost.first.0..=lost.last.0).contains(&offset))
            .unwrap();
        let kept = stretch.bytes.as_ref().expect(what);
        let from = usize::try_from(kept.position).unwrap();
        let bytes = &self.before[&format!("{}.store", frames[n].base)];
        // The repair reads the first damaged bytes as a frame length, which may reach into this frame. So may the length
        // after it if only zeros follow, because a kill can leave two unfinished frames.
        let claimed_end = |start: usize| {
            let length = u64::from_be_bytes(*bytes.get(start..)?.first_chunk()?);
            (length <= 1 << 30).then(|| start + 8 + usize::try_from(length).unwrap())
        };
        let is_last = |end: usize| {
            let rest = bytes.get(end..);
            rest.is_some_and(|it| it.iter().skip(NUMBERS_BYTES_MAX).all(|&byte| byte == 0))
        };
        let claims = claimed_end(from).is_some_and(|end| {
            let is_unfinished = || end < position && bytes[end - 1] == 0;
            end > position
                || (is_unfinished()
                    && claimed_end(end).is_some_and(|it| it > position && is_last(it)))
        });
        let beside = |other: Option<&Frame>| {
            other.is_some_and(|f| f.base == frames[n].base && self.position_of(f).is_some())
        };
        // If the previous record has no checksum and has lost or gained bytes, it can appear to end inside this frame.
        // If it has lost many, it reaches over further frames, and the bad bytes begin after them.
        let is_before = |f: &&Frame| position >= from || f.last < stretch.first.0;
        let mut earlier = frames[..n].iter().filter(|f| f.base == frames[n].base);
        let before = earlier.rfind(is_before);
        let follows_unchecked =
            before.is_some_and(|f| !f.is_checked && self.position_of(f).is_none());
        // Check whether the damaged bytes before this frame are too few for the lost records, at 8 bytes each.
        let lost_before = offset - stretch.first.0;
        let is_cut_out = position >= from && lost_before > (position - from).div_ceil(8) as u64;
        if is_cut_out {
            return Of::CutOut;
        }
        if (claims && from < position) || follows_unchecked {
            return Of::Claimed;
        }
        let follows_stray_bytes = lost_before == 0 && position > from;
        assert!(
            !frames[n].is_checked && (follows_stray_bytes || !beside(frames.get(n + 1))),
            "an intact frame was given up: {what}"
        );
        Of::UncheckedAlone
    }

    /// Checks that an offset below the log is missing because the lowest stores were removed.
    fn check_below(&self, frame: &Frame, lowest: u64, what: &str) {
        let lowest_store = bases(&self.before)[0];
        assert_eq!(lowest, lowest_store, "{what}");
        assert!(frame.base < lowest || frame.first < lowest, "{what}");
    }

    /// Checks that an offset past the end of the log is missing because the last stores were removed, or because no
    /// index confirms the frames at the end.
    fn check_beyond(&self, n: usize, next: u64, what: &str) -> Of {
        let frames = &self.original.frames;
        let last_store = *bases(&self.before).last().unwrap();
        if frames[n].base > last_store {
            return Of::StoresRemoved;
        }
        if next < last_store {
            // The repair treated the last segments as if the log had never begun them. That is right if their indexes
            // are damaged, or never had an entry.
            for base in bases(&self.before).into_iter().filter(|&base| base > next) {
                assert!(
                    !self.index_is_right(base) || self.entries(base) == 0,
                    "{what}"
                );
            }
            return Of::Unsealed;
        }
        assert_eq!(frames[n].base, last_store, "{what}");
        // All frames before the first damaged one are still there, except for those of the same batch.
        let of_last = frames.iter().filter(|frame| frame.base == last_store);
        let first_bad = of_last
            .clone()
            .find(|frame| self.position_of(frame).is_none())
            .unwrap_or_else(|| panic!("records are missing, but no frame is damaged: {what}"));
        // But the book's empty record at offset 0 is eight zeros, and counts only if the next record follows it.
        let follows_zeros = first_bad.batch_first == 1 && frames[0].bytes == [0; 8];
        assert!(next >= first_bad.batch_first || follows_zeros, "{what}");
        // Frames from the damaged batch on may be missing only if no correct index confirms them.
        let mut of_last = of_last;
        let moved = of_last.any(|frame| {
            self.position_of(frame)
                .is_some_and(|at| at != frame.position)
        });
        // An empty index confirms no frame. A single entry confirms its frame only if the log was closed.
        let entries = self.entries(last_store);
        let says_nothing = entries == 0 || (entries == 1 && !self.closed);
        assert!(
            !self.index_is_right(last_store) || moved || says_nothing,
            "{what}"
        );
        Of::TornTail
    }

    fn index_is_right(&self, base: u64) -> bool {
        let index = format!("{base}.index");
        self.before.get(&index) == self.original.files.get(&index)
    }

    /// Returns the number of entries that the segment's index had before the damage.
    fn entries(&self, base: u64) -> u64 {
        let frames = self.original.frames.iter();
        let of_segment = frames.filter(|frame| frame.base == base);
        let next = of_segment.map(|frame| frame.last + 1).max();
        next.unwrap_or(base).saturating_sub(base)
    }

    /// Checks that the removed bytes, and no others, were saved in the files that `repair` lists.
    fn check_kept(&self, repair: &Repair) {
        let mut now = files_in(self.directory);
        let lost = repair.lost.iter().map(|lost| (lost.segment, &lost.bytes));
        let lost = lost.filter_map(|(base, kept)| Some((base, kept.as_ref()?)));
        let others = repair
            .set_aside
            .iter()
            .map(|other| (other.segment, &other.bytes));
        let mut expected = Files::new();
        for (base, kept) in lost.chain(others) {
            assert!(kept.bytes > 0, "{}", self.what);
            let [start, end] =
                [kept.position, kept.position + kept.bytes].map(|it| usize::try_from(it).unwrap());
            let file = expected.entry(kept.file.clone().unwrap()).or_default();
            file.resize(file.len().max(end), 0);
            file[start..end].copy_from_slice(&self.before[&format!("{base}.store")][start..end]);
        }
        now.retain(|name, _| name.contains(".damaged-"));
        assert_eq!(now, expected, "{}", self.what);
    }

    fn is_as_before(&self, base: u64) -> bool {
        ["store", "index"].iter().all(|kind| {
            let name = format!("{base}.{kind}");
            self.before.get(&name) == self.original.files.get(&name)
        })
    }

    #[cfg(unix)]
    fn inodes(&self) -> BTreeMap<String, u64> {
        use std::{fs, os::unix::fs::MetadataExt};
        let inode = |name: &String| fs::metadata(self.directory.join(name)).unwrap().ino();
        let names = self.before.keys();
        names.map(|name| (name.clone(), inode(name))).collect()
    }

    #[cfg(not(unix))]
    fn inodes(&self) -> BTreeMap<String, u64> {
        BTreeMap::new()
    }

    /// Checks that segments without damage still have the same stores.
    fn check_untouched(&self, before: &BTreeMap<String, u64>) {
        let now = files_in(self.directory);
        let inodes_now = Round {
            directory: self.directory,
            options: self.options.clone(),
            original: Original::of(self.original.files.clone()),
            damaged: BTreeMap::new(),
            before: now.clone(),
            closed: self.closed,
            what: String::new(),
        }
        .inodes();
        let bases = bases(&self.before);
        for &base in &bases[..bases.len() - 1] {
            let store = format!("{base}.store");
            if self.is_as_before(base) && now.contains_key(&store) {
                assert_eq!(now[&store], self.before[&store], "{store} {}", self.what);
                assert_eq!(inodes_now.get(&store), before.get(&store), "{}", self.what);
            }
        }
    }

    /// Checks that the repaired log is sound and can be appended to.
    fn check_goes_on(&self) {
        let again = Log::repair(self.directory, self.options.clone()).unwrap();
        assert!(again.is_empty(), "{again:?} {}", self.what);
        let log = Log::open(self.directory, self.options.clone()).unwrap();
        assert!(log.recovery_report().is_sound(), "{}", self.what);
        let offset = log.append("after").unwrap();
        log.close().unwrap();
        let log = Log::open_read_only(self.directory, self.options.clone()).unwrap();
        assert_eq!(log.read(offset).unwrap().value(), b"after");
        assert!(log.verify().unwrap().is_sound(), "{}", self.what);
    }
}

/// Whether `read` is `frame` cut short by a length with more than one wrong bit.
fn is_cut_short(frame: &[u8], read: &[u8]) -> bool {
    let (length, record) = frame.split_at(8);
    let (other, rest) = read.split_at(8);
    let bits = |(a, b): (&u8, &u8)| (a ^ b).count_ones();
    record.starts_with(rest) && length.iter().zip(other).map(bits).sum::<u32>() > 1
}

/// Returns `repair` as a plan would report it: without the names of the files that save the removed bytes.
fn planned(repair: &Repair) -> Repair {
    let mut repair = repair.clone();
    for lost in &mut repair.lost {
        if let Some(kept) = &mut lost.bytes {
            kept.file = None;
        }
    }
    for other in &mut repair.set_aside {
        other.bytes.file = None;
    }
    repair
}
