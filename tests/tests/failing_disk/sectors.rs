//! Tests that an unreadable disk page affects only the records on that page.

use std::{fs, ops::Range};

use proglog::{Log, Offset, Options};
use proglog_tests::seeds;

use crate::{
    disk::{PAGE_BYTES, Pages},
    machine::{FileSystem, Machine},
    process::{Found, LogProcess, SMALL_SEGMENT_BYTES, Seen, Task, options},
};

/// The number of unreadable pages to try for each pair of file system and engine.
const ROUNDS: usize = 6;
const RECORDS: u64 = 60;

/// Makes a sample of the stores' pages unreadable, one page at a time.
pub(crate) fn read_around(kind: FileSystem, native: bool) -> Result<(), String> {
    let mut machine = Machine::new(kind)?;
    let mut rng = seeds::rng();
    let rounds = seeds::variable("FAILING_DISK", "ROUNDS").unwrap_or(ROUNDS);
    let mut failures = Vec::new();
    for is_closed in [true, false] {
        let log = WrittenLog::new(&mut machine, native, is_closed);
        let mut bad = log.bad_pages.clone();
        rng.shuffle(&mut bad);
        for bad in bad.iter().take(rounds.div_ceil(2)) {
            if let Err(e) = log.with_bad(bad, &mut machine, native) {
                failures.push(format!("{e}, with {bad:?}, closed: {is_closed}"));
            }
        }
    }
    if native {
        failures.extend(repair_large_store(&mut machine).err());
    }
    match failures.len() {
        0 => Ok(()),
        failed => Err(format!("{failed} bad pages:\n{}", failures.join("\n"))),
    }
}

/// The kernel reads a large file in groups of pages, and fails a whole group for one bad page. Checks that a repair
/// still discards only the record on that page.
fn repair_large_store(machine: &mut Machine) -> Result<(), String> {
    const BAD: u8 = 100;
    machine.begin();
    let log = Log::open(machine.directory(), Options::new()).unwrap();
    let values: Vec<_> = (0..128).map(|n| vec![n; 2 * PAGE_BYTES]).collect();
    log.append_batch(&values).unwrap();
    log.close().unwrap();
    machine.unmount();
    let pages = machine.disk.pages();
    let mut found = pages
        .iter()
        .filter(|(_, page)| page.starts_with(&[BAD; PAGE_BYTES]));
    let (&number, _) = found.next().expect("the disk has the record");
    machine.start_with(pages);
    machine.disk.damage(number);
    let repair = Log::repair(machine.directory(), Options::new()).map_err(|e| e.to_string())?;
    let lost: Vec<_> = repair
        .lost
        .iter()
        .map(|it| (it.first.0, it.last.0))
        .collect();
    match lost == [(BAD.into(), BAD.into())] {
        true => Ok(()),
        false => Err(format!("the repair of a large store gives up {lost:?}")),
    }
}

/// The content of a disk with a log, and the pages of its stores.
struct WrittenLog {
    pages: Pages,
    bad_pages: Vec<BadPage>,
}

/// A page of the disk that holds a part of a store.
#[derive(Clone, Debug)]
struct BadPage {
    number: u64,
    /// The offsets of the records that are at least partly on this page.
    lost: Vec<u64>,
}

impl WrittenLog {
    fn new(machine: &mut Machine, native: bool, is_closed: bool) -> Self {
        machine.begin();
        let directory = machine.directory();
        let mut process = LogProcess::start();
        process.perform(&open(machine, native, true)).unwrap();
        for number in 0..RECORDS {
            let (numbers, synced) = (vec![number], true);
            let append = Task::Append { numbers, synced };
            process.perform(&append).unwrap();
        }
        if is_closed {
            process.perform(&Task::Close).unwrap();
        }
        drop(process);

        let log = Log::open_read_only(&directory, options(SMALL_SEGMENT_BYTES)).unwrap();
        let places: Vec<_> = (0..RECORDS)
            .map(|offset| {
                let place = log.locate(Offset(offset)).unwrap();
                let frame_bytes = log.read(Offset(offset)).unwrap().frame().len() as u64;
                (place.segment, place.position..place.position + frame_bytes)
            })
            .collect();
        let segments = log.segments();
        drop(log);
        let stores: Vec<_> = segments
            .iter()
            .map(|segment| {
                let store = directory.join(format!("{}.store", segment.base));
                (segment.base, fs::read(store).unwrap())
            })
            .collect();
        // Unmounting writes everything to the disk.
        machine.unmount();
        let pages = machine.disk.pages();
        let mut bad_pages = Vec::new();
        for (segment, store) in stores {
            for (at, bytes) in (0..).step_by(PAGE_BYTES).zip(store.chunks(PAGE_BYTES)) {
                let has_part = |(of, place): &(Offset, Range<u64>)| {
                    *of == segment && place.start < at + PAGE_BYTES as u64 && at < place.end
                };
                let lost = (0..).zip(&places).filter(|(_, place)| has_part(place));
                let lost: Vec<_> = lost.map(|(offset, _)| offset).collect();
                if !lost.is_empty() {
                    let mut found = pages.iter().filter(|(_, page)| page.starts_with(bytes));
                    let (&number, _) = found.next().expect("the disk has the store");
                    bad_pages.push(BadPage { number, lost });
                }
            }
        }
        Self { pages, bad_pages }
    }

    /// Makes a page unreadable, and checks that other records stay readable, the damage is reported, and appends work
    /// unless it is the last page. The page's records must return if it becomes readable again, and a repair must discard no others.
    fn with_bad(&self, bad: &BadPage, machine: &mut Machine, native: bool) -> Result<(), String> {
        machine.start_with(self.pages.clone());
        machine.disk.damage(bad.number);
        let mut process = LogProcess::start();
        let seen = process.perform(&open(machine, native, false))?;
        check("opened to read", &seen, &bad.lost)?;
        let damaged = process.perform(&Task::Verify)?.damaged;
        if damaged != bad.lost {
            return Err(format!("a verification reports {damaged:?}"));
        }
        let opened = process.perform(&open(machine, native, true));
        if bad.lost.contains(&(RECORDS - 1)) {
            // The last page may hold further records, whose offsets an append would use again.
            if !opened.is_err_and(|e| e.contains("unknown where its records end")) {
                return Err("a writer is not refused".to_owned());
            }
        } else {
            check("opened to write", &opened?, &bad.lost)?;
            let (numbers, synced) = (vec![RECORDS], true);
            process.perform(&Task::Append { numbers, synced })?;
            process.perform(&Task::Close)?;
        }
        drop(process);

        machine.unmount();
        let pages = machine.disk.pages();
        machine.disk.heal();
        machine.start_with(pages.clone());
        let mut process = LogProcess::start();
        let seen = process.perform(&open(machine, native, true))?;
        check("readable again", &seen, &[])?;
        drop(process);

        machine.start_with(pages);
        machine.disk.damage(bad.number);
        let mut process = LogProcess::start();
        let directory = machine.directory();
        process.perform(&Task::Repair { directory })?;
        let seen = process.perform(&open(machine, native, true))?;
        check("repaired", &seen, &bad.lost)?;
        match process.perform(&Task::Verify)?.damaged {
            left if left.is_empty() => Ok(()),
            left => Err(format!("a repair leaves {left:?} damaged")),
        }
    }
}

fn open(machine: &Machine, native: bool, to_write: bool) -> Task {
    Task::Open {
        directory: machine.directory(),
        native,
        to_write,
        segment_bytes: SMALL_SEGMENT_BYTES,
    }
}

/// Checks that all records can be read, except for the lost ones.
fn check(when: &str, seen: &Seen, lost: &[u64]) -> Result<(), String> {
    for offset in (0..RECORDS).filter(|offset| !lost.contains(offset)) {
        let found = seen.records.get(usize::try_from(offset).unwrap());
        if found != Some(&Found::Record(offset)) {
            return Err(format!("{when}, record {offset} is {found:?}"));
        }
    }
    Ok(())
}
