//! Tests the reads and writes that the host serves from a memory map.

use std::{
    fs::File,
    io::{BufRead, BufReader},
    os::fd::AsRawFd,
};

use super::*;

pub(super) const RECORDS: u64 = 1000;

/// Returns a value that contains whole frames, which recovery must not take for records.
fn value_of(n: u64) -> Vec<u8> {
    let options = Options::new().clock(Clock::NONE);
    let inner = [NewRecord::new("inner"); 3];
    let drafts = proglog::Drafts::new(&inner, Offset(n + 1), &options).unwrap();
    let mut value = vec![1; usize::try_from(drafts.bytes() + n % 900).unwrap()];
    drafts.write(&mut value[..usize::try_from(drafts.bytes()).unwrap()]);
    value
}

/// Returns whether the process has mapped the first store, with these permissions.
fn is_mapped(directory: &Path, permissions: &str) -> bool {
    let store = directory.canonicalize().unwrap().join("0.store");
    let maps = fs::read_to_string("/proc/self/maps").unwrap();
    (maps.lines()).any(|it| it.contains(permissions) && it.ends_with(store.to_str().unwrap()))
}

/// Returns a directory on a file system that allows mapped writes.
pub(super) fn in_memory() -> TempDir {
    tempfile::tempdir_in("/dev/shm").unwrap()
}

fn written(directory: &Path) -> WasmLog {
    writer(directory, Options::new().durability(Durability::Written))
}

/// Returns a log whose store is mapped for writing, and for reading.
pub(super) fn mapped(directory: &Path) -> WasmLog {
    let log = written(directory);
    for n in 0..RECORDS {
        log.append(&value_of(n)).unwrap();
    }
    for n in 0..RECORDS {
        assert_eq!(log.read(Offset(n)).unwrap().value(), value_of(n));
    }
    assert!(is_mapped(directory, "rw-s") && is_mapped(directory, "r--s"));
    log
}

/// Cuts the store shortly after the start of a record, and returns that record's position.
pub(super) fn shorten(log: &WasmLog, directory: &Path, offset: u64) -> u64 {
    let position = log.locate(Offset(offset)).unwrap().position;
    let store = File::options().write(true).open(directory.join("0.store"));
    store.unwrap().set_len(position + 10).unwrap();
    position
}

#[test]
fn a_shortened_file_fails_only_the_reads_of_what_it_lacks() {
    let directory = in_memory();
    let log = mapped(directory.path());
    shorten(&log, directory.path(), 300);
    // The first read meets the zeros of the last page, and the second one a missing page.
    for n in [300, 600].into_iter().chain(0..700) {
        match log.read(Offset(n)) {
            Ok(record) => assert!(n < 300 && record.value() == value_of(n)),
            Err(error) => assert!(
                n >= 300 && matches!(error.kind(), ErrorKind::Io | ErrorKind::Corrupt),
                "{error}"
            ),
        }
    }
    assert_eq!(log.generation(), 0);
}

#[test]
fn a_record_reaches_a_file_that_was_shortened_before_its_append() {
    for offset in [0, RECORDS - 1] {
        let directory = in_memory();
        let log = mapped(directory.path());
        shorten(&log, directory.path(), offset);
        log.append("late").unwrap();
        let store = fs::read(directory.path().join("0.store")).unwrap();
        assert!(store.windows(4).any(|it| it == b"late"));
    }
}

#[test]
fn mapped_writes_leave_the_same_files_as_the_native_log() {
    let options = Options::new().durability(Durability::Written);
    let options = options.segment_bytes_max(400_000).clock(Clock::NONE);
    let [wasm, native] = maintenance::both(&options).map(|(directory, log)| {
        for n in 0..4 * RECORDS {
            log.append_batch(&[NewRecord::new(&value_of(n))]).unwrap();
            match n {
                1300 => log.sync().unwrap(),
                2200 => log.truncate_after(Offset(2100)).unwrap(),
                _ => {}
            }
        }
        log.close().unwrap();
        files(directory.path())
    });
    assert!(wasm == native);
}

/// Checks that a log has at least `count` records, and only the expected ones. Returns how many it has.
fn assert_recovered(directory: &Path, count: u64) -> u64 {
    let log = Log::open(directory, Options::new()).unwrap();
    assert!(log.next_offset().0 >= count);
    for (record, n) in log.scan(..).zip(0..) {
        assert_eq!(record.unwrap().value(), value_of(n));
    }
    log.next_offset().0
}

#[test]
fn a_write_that_ends_after_any_byte_is_cut_off() {
    let source = in_memory();
    let log = written(source.path());
    log.append(&value_of(0)).unwrap();
    let values = [1, 2].map(value_of);
    log.append_batch(&values.each_ref().map(NewRecord::new))
        .unwrap();
    let start = usize::try_from(log.locate(Offset(1)).unwrap().position).unwrap();
    let store = fs::read(source.path().join("0.store")).unwrap();
    for end in start..store.len() {
        let directory = in_memory();
        let zeros = vec![0; store.len() - end + 4096];
        let left = [&store[..end], &zeros].concat();
        fs::write(directory.path().join("0.store"), &left).unwrap();
        let expected = if left.starts_with(&store) { 3 } else { 1 };
        assert_eq!(assert_recovered(directory.path(), 1), expected, "{end}");
    }
}

#[test]
fn written_records_survive_a_kill() {
    if let Some(directory) = alone::argument() {
        let log = written(directory.as_ref());
        for n in log.next_offset().unwrap().0..u64::MAX {
            log.append(&value_of(n)).unwrap();
            // A report of each record would take most of the time, and the kill would rarely meet a copy.
            if n % 100 == 0 {
                println!("\n{n}");
            }
        }
    }
    for reports in 5..15 {
        let directory = in_memory();
        let mut child = alone::command(directory.path().to_str().unwrap())
            .spawn()
            .unwrap();
        let lines = BufReader::new(child.stdout.take().unwrap()).lines();
        let mut acknowledged = lines.filter_map(|it| it.unwrap().parse::<u64>().ok());
        let seen = acknowledged.nth(reports).unwrap();
        child.kill().unwrap();
        child.wait().unwrap();
        assert_recovered(directory.path(), acknowledged.last().unwrap_or(seen) + 1);
    }
}

/// Returns how many pages of a file are in the page cache.
fn cached_pages(file: &File) -> usize {
    let map = memmap2::MmapOptions::new().map_raw_read_only(file).unwrap();
    let mut pages = vec![0; map.len().div_ceil(4096)];
    // SAFETY: the map is valid, and the vector has a byte for each of its pages.
    let result = unsafe { libc::mincore(map.as_mut_ptr().cast(), map.len(), pages.as_mut_ptr()) };
    assert_eq!(result, 0);
    pages.into_iter().filter(|it| it & 1 == 1).count()
}

#[test]
fn a_random_read_of_an_uncached_log_fetches_only_its_own_pages() {
    let directory = directory();
    let log = Log::open(&directory, Options::new()).unwrap();
    log.append_batch(vec![&[7; 700]; 40_000]).unwrap();
    log.close().unwrap();
    type Open = fn(&Path) -> Box<dyn Engine>;
    let opens: [Open; 2] = [
        |path| Box::new(Log::open(path, Options::new()).unwrap()),
        |path| Box::new(writer(path, Options::new())),
    ];
    for open in opens {
        let store = File::open(directory.path().join("0.store")).unwrap();
        // SAFETY: the call takes only numbers.
        unsafe { libc::posix_fadvise(store.as_raw_fd(), 0, 0, libc::POSIX_FADV_DONTNEED) };
        let log = open(directory.path());
        let before = cached_pages(&store);
        for n in 1..=100 {
            log.read(Offset(n * 7919 % 30_000)).unwrap();
        }
        let fetched = cached_pages(&store).saturating_sub(before);
        assert!(fetched <= 300, "{fetched} pages");
    }
}
