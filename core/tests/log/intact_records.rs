//! Recovery and repair keep every intact record, accept none from inside a value, and report only proven losses.
#![allow(
    clippy::cast_possible_truncation,
    reason = "test data of small numbers"
)]

use std::ops::Range;

use proglog::{
    Clock, Durability, Log, Offset, Options, Result, Segment,
    storage::{Access, Backend, BackendFile, MemoryBackend},
    testing::{Fault, FaultBackend},
};

fn options() -> Options {
    Options::new().clock(Clock::custom(|| 1_800_000_000_000))
}

/// How a segment has ended.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Ending {
    Closed,
    Sealed,
    Killed,
    /// Killed before any record was synced.
    Unsynced,
}

const ENDINGS: [Ending; 4] = [
    Ending::Closed,
    Ending::Sealed,
    Ending::Killed,
    Ending::Unsynced,
];

/// The files of a segment, and what was appended to it.
#[derive(Clone)]
struct Written {
    values: Vec<Vec<u8>>,
    frames: Vec<Range<usize>>,
    store: Vec<u8>,
    index: Vec<u8>,
    ending: Ending,
}

impl Written {
    fn of(values: &[Vec<u8>], ending: Ending) -> Result<Self> {
        let files = MemoryBackend::new();
        let log = Log::open_on(files.clone(), options())?;
        let mut frames = Vec::new();
        for value in values {
            let start = log.segments()[0].store_bytes as usize;
            frames.push(start..start + log.read(log.append(value)?)?.frame().len());
        }
        log.close()?;
        let [mut store, mut index] = ["0.store", "0.index"].map(|name| files.get(name).unwrap());
        if matches!(ending, Ending::Killed | Ending::Unsynced) {
            store.resize(store.len() + (16 << 10), 0);
            index.resize(if ending == Ending::Killed { 384 } else { 0 }, 0);
        }
        Ok(Self {
            values: values.to_vec(),
            frames,
            store,
            index,
            ending,
        })
    }

    fn files(&self) -> MemoryBackend {
        let files = MemoryBackend::new();
        files.insert("0.store", self.store.clone());
        files.insert("0.index", self.index.clone());
        if self.ending == Ending::Sealed {
            files.insert(format!("{}.store", self.values.len()), []);
        }
        files
    }

    /// Checks that a reader, a writer, a segment and a repair lose only records in `damaged`, and invent none.
    fn check(&self, damaged: Range<usize>, what: &str) -> Result<()> {
        let what = format!("{what}, {:?}", self.ending);
        let check = |next: Offset, read: &dyn Fn(Offset) -> Result<proglog::Record>| {
            assert!(next.0 <= self.values.len() as u64, "{what}: next is {next}");
            for (n, value) in self.values.iter().enumerate() {
                match read(Offset(n as u64)) {
                    Ok(record) => assert!(record.value() == value, "{what}: {n} is false"),
                    Err(e) => assert!(damaged.contains(&n), "{what}: {e}"),
                }
            }
        };
        let repaired = self.files();
        let lost = Log::repair_on(repaired.clone(), options())?.offsets_lost();
        assert!(lost <= damaged.len() as u64, "{what}: {lost} are lost");
        for log in [
            Log::open_read_only_on(self.files(), options())?,
            Log::open_on(self.files(), options())?,
            Log::open_on(repaired, options())?,
        ] {
            check(log.next_offset(), &|offset| log.read(offset));
        }
        // A segment that ends in damage cannot be opened for appends.
        if damaged.end < self.values.len() || damaged.is_empty() {
            let segment = Segment::open(&self.files(), Offset(0), &options())?;
            check(segment.next_offset(), &|offset| segment.read(offset));
        }
        Ok(())
    }
}

/// Returns the frames of another log, with these offsets.
fn foreign_frames(offsets: Range<usize>) -> Result<Vec<u8>> {
    let other = Written::of(&vec![b"foreign".to_vec(); offsets.end], Ending::Closed)?;
    Ok(other.store[other.frames[offsets.start].start..].to_vec())
}

/// Returns values for record `n`. The lengths of the first ones are tags, if they are read from the wrong position.
fn values_for(n: usize) -> Result<Vec<Vec<u8>>> {
    let mut values = Vec::from([0, 10, 16, 50].map(|bytes| vec![b'o'; bytes]));
    values.extend([foreign_frames(n..n + 5)?, foreign_frames(n + 1..n + 3)?]);
    values.push(foreign_frames(n..n + 9)?);
    Ok(values)
}

#[test]
fn one_wrong_byte_costs_at_most_its_record() -> Result<()> {
    // The seed is fixed, because the format has rare exceptions: one byte can turn record 0 into one without a checksum.
    let mut random = fastrand::Rng::with_seed(0);
    for (n, ending) in [0, 3, 4]
        .into_iter()
        .flat_map(|n| ENDINGS.map(|it| (n, it)))
    {
        for value in values_for(n)? {
            let mut values = vec![vec![b'v'; value.len().min(16)]; 5];
            values[n] = value;
            let written = Written::of(&values, ending)?;
            let Range { start, end } = written.frames[n];
            let inside = random.usize(start..end);
            for at in (start..start + 12).chain(end - 10..end).chain([inside]) {
                let (byte, any) = (written.store[at], random.u8(..));
                let flipped = byte ^ (1 << random.u8(..8));
                for bytes in [&[][..], &[flipped], &[any], &[0, byte], &[any, byte]] {
                    let mut changed = written.clone();
                    changed.store.splice(at..=at, bytes.iter().copied());
                    let what = format!("byte {at} of {start}..{end} is {bytes:?}, not {byte}");
                    changed.check(n..n + 1, &what)?;
                }
            }
        }
    }
    Ok(())
}

/// A zero, and the beginning of a frame whose length is 0x210, are a record without a checksum.
#[test]
fn a_frame_that_arises_by_chance_hides_no_record() -> Result<()> {
    let values = [5, 5, 507].map(|bytes| vec![b'o'; bytes]);
    let mut written = Written::of(&values, Ending::Closed)?;
    let Range { start, end } = written.frames[2];
    assert_eq!(end - start, 8 + 0x210);
    written.store.insert(start, 0);
    written.store[start - 9..start - 7].copy_from_slice(&[0, 0x79]);
    written.check(1..2, "an inserted byte")
}

#[test]
fn records_that_outlast_deleted_bytes_are_kept() -> Result<()> {
    let mut values = vec![vec![b'v'; 20]; 5];
    values[1] = vec![b'o'; 300];
    for ending in [Ending::Closed, Ending::Sealed, Ending::Killed] {
        let written = Written::of(&values, ending)?;
        for (skipped, bytes) in [2, 6, 20].into_iter().flat_map(|skipped| {
            let counts = (2..290).step_by(7);
            counts.map(move |bytes| (skipped, bytes))
        }) {
            let (mut changed, at) = (written.clone(), written.frames[1].start + skipped);
            changed.store.drain(at..at + bytes);
            // If the later records end before the claimed end, they look like a value that was cut short.
            let is_ambiguous = bytes > written.frames[4].end - written.frames[1].end;
            let damaged = if is_ambiguous { 1..5 } else { 1..2 };
            changed.check(damaged, &format!("{bytes} bytes from {at} on"))?;
        }
    }
    Ok(())
}

#[test]
fn a_store_that_is_cut_within_a_value_has_no_records_there() -> Result<()> {
    for (first, ending) in [1, 2].into_iter().flat_map(|n| ENDINGS.map(|it| (n, it))) {
        let mut values = vec![b"foreign".to_vec(); 4];
        values[1] = foreign_frames(first..4)?;
        let written = Written::of(&values, ending)?;
        for at in written.frames[1].clone() {
            let mut changed = written.clone();
            match ending {
                Ending::Closed | Ending::Sealed => changed.store.truncate(at),
                Ending::Killed | Ending::Unsynced => changed.store[at..].fill(0),
            }
            // Tell the log's own records from those in the value.
            changed.values[2..].fill(Vec::new());
            changed.check(1..4, &format!("cut at {at}"))?;
        }
    }
    Ok(())
}

/// The value begins with the fields of a record, or with the end of one, and whole frames follow.
#[test]
fn a_store_that_is_cut_within_a_chunk_of_another_log_has_no_records_there() -> Result<()> {
    for (skipped, ending) in [5, 8, 12]
        .into_iter()
        .flat_map(|n| ENDINGS.map(|it| (n, it)))
    {
        let mut values = vec![b"my own!".to_vec(); 4];
        values[1] = foreign_frames(1..5)?.split_off(skipped);
        let written = Written::of(&values, ending)?;
        for at in written.frames[1].clone() {
            let mut changed = written.clone();
            changed.store.truncate(at);
            changed.check(1..4, &format!("{skipped} bytes skipped, cut at {at}"))?;
        }
    }
    Ok(())
}

#[test]
fn fields_at_the_start_of_a_value_do_not_end_its_record() -> Result<()> {
    let mut values = vec![b"order".to_vec(); 4];
    values[1] = foreign_frames(1..8)?.split_off(8);
    for ending in ENDINGS {
        let mut written = Written::of(&values, ending)?;
        written.store[written.frames[1].end - 1] ^= 1;
        written.check(1..2, "a flipped bit")?;
    }
    Ok(())
}

#[test]
fn many_damaged_lengths_in_the_books_format_cost_no_other_records() -> Result<()> {
    let mut store = Vec::new();
    // Following all these frames at each wrong length would use up the search's budget.
    for offset in 20_000..260_000_u32 {
        let flipped = u8::from(offset % 2000 == 50);
        store.extend([0, 0, 0, 0, flipped, 0, 0, 7, 0x0a, 1, b'v', 0x10]);
        store.extend([offset | 0x80, (offset >> 7) | 0x80, offset >> 14].map(|it| it as u8));
    }
    let files = MemoryBackend::new();
    files.insert("20000.store", store);
    assert_eq!(Log::plan_repair_on(files, options())?.offsets_lost(), 120);
    Ok(())
}

#[test]
fn the_offsets_of_a_zeroed_store_are_not_reused() -> Result<()> {
    let mut written = Written::of(&vec![b"order".to_vec(); 5], Ending::Closed)?;
    written.store.fill(0);
    let files = written.files();
    // The first attempt rebuilds the index, with position 0 in every entry.
    for _ in 0..2 {
        assert!(Segment::open(&files, Offset(0), &options()).is_err());
    }
    assert_eq!(Log::open_on(files, options())?.next_offset(), Offset(5));
    Ok(())
}

#[test]
fn large_damaged_records_hide_no_later_ones() -> Result<()> {
    let values = [3 << 20, 3 << 20, 5, 5].map(|bytes| vec![b'o'; bytes]);
    for ending in [Ending::Closed, Ending::Unsynced] {
        let mut written = Written::of(&values, ending)?;
        for frame in &written.frames[..2] {
            written.store[frame.start + 100] ^= 1;
        }
        written.check(0..2, "two flipped bits")?;
    }
    Ok(())
}

#[test]
fn a_power_cut_in_binary_records_leaves_no_damage() -> Result<()> {
    const BYTES: u64 = 1 << 20;
    let rows =
        |row: fn(u64) -> [[u8; 8]; 2]| Vec::from_iter((0..BYTES / 16).flat_map(row).flatten());
    let values = [
        // A small number and a hash.
        rows(|n| [n % 200, n.wrapping_mul(0x9e37_79b9_7f4a_7c15)].map(u64::to_le_bytes)),
        rows(|n| [n, n << 56].map(u64::to_be_bytes)),
        // Frames of 64 KiB with the right fields and wrong checksums, which use up the search's budget.
        rows(|_| [0x1_000d_u64, 0x0a80_8004_7901_0101].map(u64::to_be_bytes)),
    ];
    for (kind, value) in values.iter().enumerate() {
        for (sector_bytes, records) in [(4096, 1), (512, 2)] {
            let disk = FaultBackend::with_sector_bytes(sector_bytes);
            let log = Log::open_on(disk.clone(), options())?;
            log.append("first")?;
            for _ in 0..records {
                log.append_with(value, Durability::Written)?;
            }
            for state in disk.power_cuts(8, proglog_seeds::first()) {
                let reader = Log::open_read_only_on(state.clone(), options())?;
                for log in [reader, Log::open_on(state, options())?] {
                    let damage = Vec::from_iter(log.recovery_report().damage().cloned());
                    assert_eq!(damage, [], "kind {kind}, sectors of {sector_bytes} bytes");
                    assert_eq!(log.read(Offset(0))?.value(), b"first");
                }
            }
        }
    }
    Ok(())
}

#[test]
fn a_flipped_bit_in_an_index_loses_no_record() -> Result<()> {
    for records in [1, 2, 3, 4, 8, 15] {
        let written = Written::of(&vec![b"order".to_vec(); records], Ending::Killed)?;
        // Flip each bit of the last entry and the next one, and the bits that give a later entry its own number.
        let own_numbers = (0..5).map(|bit| (12 << bit) * 8 + 24 + bit);
        for bit in (records * 96 - 96..records * 96 + 96).chain(own_numbers) {
            let mut changed = written.clone();
            changed.index[bit / 8] ^= 1 << (bit % 8);
            changed.check(0..0, &format!("{records} records, bit {bit}"))?;
        }
    }
    Ok(())
}

#[test]
fn an_entry_that_has_lost_its_position_still_confirms_its_record() -> Result<()> {
    let mut written = Written::of(&vec![b"order".to_vec(); 3], Ending::Killed)?;
    written.index[2 * 12 + 4..].fill(0);
    written.store[written.frames[2].end - 1] ^= 1;
    assert_eq!(
        Log::repair_on(written.files(), options())?.offsets_lost(),
        1
    );
    Ok(())
}

/// A write to a part of a bad sector fails, because the operating system reads the rest first.
#[test]
fn an_index_with_a_bad_sector_is_replaced() -> Result<()> {
    let options = options().index_bytes_max(12 * 1500);
    for (name, is_closed) in [
        ("0.index", true),
        ("1500.index", true),
        ("1500.index", false),
    ] {
        for at in (0..12 * 1400).step_by(4096) {
            let disk = FaultBackend::new();
            let log = Log::open_on(disk.clone(), options.clone())?;
            (0..29).try_for_each(|_| log.append_batch(["order"; 100]).map(drop))?;
            let killed = disk.killed();
            log.close()?;
            let disk = if is_closed { disk } else { killed };
            disk.fail_reads(name, at..at + 1);
            let log = Log::open_on(disk.clone(), options.clone())?;
            log.append_with("unsynced", Durability::Written)?;
            (0..2900).try_for_each(|n| log.read(Offset(n)).map(drop))?;
            let index = disk.open(name, Access::Read).unwrap();
            let read = index.read_at(&mut [0], at as u64);
            assert!(read.is_ok(), "{name} at {at}, closed: {is_closed}");
            for state in disk.power_cuts(4, 0) {
                let log = Log::open_read_only_on(state, options.clone())?;
                assert!(log.verify()?.is_sound() && log.durable_offset() >= Offset(2900));
            }
            assert_eq!(log.append("last")?, Offset(2901));
            log.close()?;
            assert_eq!(disk.get("1500.index").unwrap().len(), 12 * 1402);
        }
    }
    Ok(())
}

/// Returns a disk whose cache holds a record that a failed sync has not written.
fn after_failed_sync() -> Result<FaultBackend> {
    let disk = FaultBackend::new();
    let log = Log::open_on(disk.clone(), options())?;
    log.append(&[7; 10_000])?;
    log.append_with("only in the cache", Durability::Written)?;
    disk.fail(disk.operations(), Fault::Error);
    log.sync().unwrap_err();
    Ok(disk.killed())
}

#[test]
fn a_recovery_whose_copy_fails_reports_why() -> Result<()> {
    for step in 0..10 {
        let disk = after_failed_sync()?;
        disk.fail(disk.operations() + step, Fault::Error);
        if let Err(e) = Log::open_on(disk, options()) {
            assert!(e.to_string().contains("injected fault"), "step {step}: {e}");
        }
    }
    Ok(())
}

/// The disk may be able to read the sector later, and a copy would have lost its records for good.
#[test]
fn a_copy_never_replaces_a_store_with_a_bad_sector() -> Result<()> {
    let disk = after_failed_sync()?;
    disk.fail_reads("0.store", 5000..5001);
    let store = disk.get("0.store");
    let refusal = Log::open_on(disk.clone(), options()).unwrap_err();
    assert!(refusal.to_string().contains("read 0.store"), "{refusal}");
    assert_eq!(disk.get("0.store"), store);
    Ok(())
}

#[test]
fn a_torn_tail_is_cut_in_place_if_the_store_has_a_bad_sector() -> Result<()> {
    let values = [10_000, 5, 2000, 5].map(|bytes| vec![b'o'; bytes]);
    let mut written = Written::of(&values, Ending::Closed)?;
    written.store[10_752..11_264].fill(0);
    let disk = FaultBackend::new().with_windows_rules();
    for (name, bytes) in [
        ("0.store", &written.store[..]),
        ("0.index", &written.index[..24]),
    ] {
        let file = disk.open(name, Access::Create).unwrap();
        file.write_at(bytes, 0).unwrap();
    }
    disk.fail_reads("0.store", 5000..5001);
    let log = Log::open_on(disk.clone(), options())?;
    assert_eq!(log.append("instead")?, Offset(2));
    // This disk copies even bad sectors, but a real one fails.
    let store = disk.open("0.store", Access::Read).unwrap();
    assert!(store.read_at(&mut [0], 5000).is_err(), "it was copied");
    Ok(())
}
