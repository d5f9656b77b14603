//! When the disk is full, the log releases its preallocated space, so preallocation never makes an append fail.

use std::{cell::Cell, io, rc::Rc};

use proglog::{
    Durability, Error, Log, Offset, Options, Result,
    storage::{Access, Backend, BackendFile, MemoryBackend, MemoryFile},
};

/// A small in-memory disk that tracks its free space. Only file contents take space. The log preallocates by writing
/// zeros, as in a browser.
#[derive(Clone, Debug)]
struct Small {
    disk: MemoryBackend,
    free: Rc<Cell<u64>>,
    prepare_bytes: u64,
    /// Whether the log can ask how much space is free.
    tells_free: bool,
}

#[derive(Debug)]
struct SmallFile(MemoryFile, Rc<Cell<u64>>);

impl Small {
    fn new(bytes: u64, prepare_bytes: u64) -> Self {
        Self {
            disk: MemoryBackend::new(),
            free: Rc::new(Cell::new(bytes)),
            prepare_bytes,
            tells_free: false,
        }
    }

    fn bytes_of(&self, name: &str) -> io::Result<u64> {
        self.disk.open(name, Access::Read)?.len()
    }
}

impl Backend for Small {
    type File = SmallFile;

    fn name(&self) -> String {
        self.disk.name()
    }

    fn list(&self) -> io::Result<Vec<String>> {
        self.disk.list()
    }

    fn open(&self, name: &str, access: Access) -> io::Result<SmallFile> {
        let file = self.disk.open(name, access)?;
        Ok(SmallFile(file, Rc::clone(&self.free)))
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        let bytes = self.bytes_of(name)?;
        self.free.set(self.free.get() + bytes);
        self.disk.remove(name)
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.free
            .set(self.free.get() + self.bytes_of(to).unwrap_or(0));
        self.disk.rename(from, to)
    }

    fn prepare_bytes(&self) -> u64 {
        self.prepare_bytes
    }

    fn available_bytes(&self) -> io::Result<Option<u64>> {
        Ok(self.tells_free.then(|| self.free.get()))
    }

    fn sync_directory(&self) -> io::Result<()> {
        self.disk.sync_directory()
    }
}

impl SmallFile {
    /// Updates the free space for a new file length of `bytes`. Fails if the disk is full.
    fn grow(&self, bytes: u64) -> io::Result<()> {
        let (had, free) = (self.0.len()?, self.1.get());
        let left = (free + had).checked_sub(bytes);
        self.1.set(left.ok_or(io::ErrorKind::StorageFull)?);
        Ok(())
    }
}

impl BackendFile for SmallFile {
    fn len(&self) -> io::Result<u64> {
        self.0.len()
    }

    fn read_at(&self, buffer: &mut [u8], position: u64) -> io::Result<usize> {
        self.0.read_at(buffer, position)
    }

    fn write_at(&self, bytes: &[u8], position: u64) -> io::Result<()> {
        self.grow(self.0.len()?.max(position + bytes.len() as u64))?;
        self.0.write_at(bytes, position)
    }

    fn set_len(&self, bytes: u64) -> io::Result<()> {
        self.grow(bytes)?;
        self.0.set_len(bytes)
    }

    fn sync(&self) -> io::Result<()> {
        self.0.sync()
    }
}

const SEGMENT_BYTES_MAX: u64 = 1 << 20;
const PREPARED_BYTES: u64 = 1 << 20;

fn open(disk: &Small) -> Result<Log<Small>> {
    Log::open_on(
        disk.clone(),
        Options::new().segment_bytes_max(SEGMENT_BYTES_MAX),
    )
}

/// Appends until the disk is full. Returns the number of durable records.
fn fill(log: &Log<Small>, value: &[u8]) -> u64 {
    loop {
        match log.append(value) {
            Ok(_) => {}
            Err(Error::Io { source, .. }) => {
                assert_eq!(source.kind(), io::ErrorKind::StorageFull);
                return log.durable_offset().0;
            }
            Err(e) => panic!("{e}"),
        }
    }
}

#[test]
fn zeros_written_ahead_keep_no_record_from_being_appended() -> Result<()> {
    for bytes in [40_000, 100_000, 300_000, 1_000_000, 3_000_000] {
        for value in [&[7; 20][..], &[7; 200], &[7; 3000]] {
            let plain = Small::new(bytes, 0);
            let records = fill(&open(&plain)?, value);
            let small = Small::new(bytes, PREPARED_BYTES);
            let log = open(&small)?;
            let appended = fill(&log, value);
            // The last record may not be acknowledged, because the disk has space for the record but not for its index
            // entry.
            assert!(
                appended + 1 >= records,
                "{bytes}, {}: {appended} of {records}",
                value.len()
            );
            drop(log);

            let log = open(&small)?;
            assert!(log.next_offset().0 >= appended);
            for offset in 0..appended {
                assert_eq!(log.read(Offset(offset))?.value(), value);
            }
            assert!(log.verify()?.is_sound());
        }
    }
    Ok(())
}

#[test]
fn where_others_fill_the_disk_the_index_has_what_was_prepared() -> Result<()> {
    let small = Small::new(10_000_000, PREPARED_BYTES);
    let log = open(&small)?;
    for _ in 0..500 {
        log.append(&[7; 200])?;
    }
    small.free.set(0);
    for offset in 500..700 {
        assert_eq!(log.append(&[7; 200])?, Offset(offset));
    }
    log.close()?;
    let log = open(&small)?;
    assert_eq!(log.next_offset(), Offset(700));
    assert!(log.verify()?.is_sound());
    Ok(())
}

#[test]
fn where_the_index_had_what_was_prepared_there_is_more_once_it_is_asked_for() -> Result<()> {
    let small = Small::new(10_000_000, PREPARED_BYTES);
    let log = open(&small)?;
    for _ in 0..500 {
        log.append(&[7; 200])?;
    }
    let free = small.free.replace(0);
    for _ in 500..700 {
        log.append(&[7; 200])?;
    }
    small.free.set(free);
    let frames = small.bytes_of("0.store").unwrap();
    log.reserve(1000)?;
    assert!(small.bytes_of("0.store").unwrap() >= frames + 1000);
    // This record is longer than the reserved space. Reserving more must not overwrite it with zeros.
    log.append(&[8; 40_000])?;
    log.reserve(100_000)?;
    assert!(small.bytes_of("0.store").unwrap() >= frames + 140_000);
    log.append("last")?;
    log.close()?;
    let log = open(&small)?;
    assert!(log.verify()?.is_sound());
    assert_eq!(log.next_offset(), Offset(702));
    Ok(())
}

#[test]
fn no_space_is_prepared_on_a_nearly_full_disk() -> Result<()> {
    for tells_free in [true, false] {
        let small = Small {
            tells_free,
            ..Small::new(100_000, PREPARED_BYTES)
        };
        let log = open(&small)?;
        for _ in 0..20 {
            log.append(&[7; 200])?;
        }
        let prepared = small.bytes_of("0.store").unwrap() - log.segments()[0].store_bytes;
        assert_eq!(prepared == 0, tells_free, "{prepared} bytes");
        match log.reserve(500_000) {
            Err(Error::Io { source, .. }) => {
                assert_eq!(source.kind(), io::ErrorKind::StorageFull);
            }
            reserved => panic!("{reserved:?}"),
        }
        log.append("more")?;
    }
    Ok(())
}

#[test]
fn a_record_that_fits_is_appended_even_if_its_index_entry_does_not() {
    let disk = Small::new(1 << 20, 0);
    let log = open(&disk).unwrap();
    log.append("value").unwrap();
    let before = disk.free.get();
    log.append("value").unwrap();
    let entry_bytes = 12;
    disk.free.set(before - disk.free.get() - entry_bytes);
    assert_eq!(log.append("value").unwrap(), Offset(2));
    assert_eq!(disk.free.get(), 0);
    assert!(log.append("value").is_err());
    drop(log);
    let log = open(&disk).unwrap();
    assert_eq!(log.next_offset(), Offset(3));
    assert_eq!(log.read(Offset(2)).unwrap().value(), b"value");
}

#[test]
fn a_recovery_without_room_for_its_copy_leaves_no_part_of_it() {
    let disk = Small::new(1 << 20, 0);
    let log = open(&disk).unwrap();
    log.append(&[7; 2000]).unwrap();
    log.close().unwrap();
    disk.remove("0.index").unwrap();
    disk.free.set(1000);
    let log = open(&disk).unwrap();
    let names = disk.list().unwrap();
    assert!(
        !names.iter().any(|it| it.contains("rewritten")),
        "{names:?}"
    );
    assert_eq!(log.append("fits").unwrap(), Offset(1));
}

#[test]
fn an_outbox_drains_a_disk_that_does_not_report_its_free_space() -> Result<()> {
    let (disk, mut shipped) = (Small::new(200_000, 0), 0);
    let ship = || open(&disk)?.ship_with(|_, _| Ok::<_, Error>(()));
    ship()?;
    for round in 1..4 {
        let taken = fill(&open(&disk)?, &[7; 1000]);
        shipped += ship()?;
        assert!(
            shipped == taken && taken > round * 150,
            "{shipped} of {taken}"
        );
    }
    Ok(())
}

#[test]
fn a_compressed_copy_takes_no_space_that_appends_count_on() -> Result<()> {
    let mut value = vec![0; 20_000];
    for (bytes, steps) in (0..8).flat_map(|n| [5, 6].map(|it| (800_000 + n * 30_000, it))) {
        let mut small = Small::new(bytes, 0);
        small.tells_free = true;
        let options = Options::new().segment_bytes_max(500_000);
        let options = options.durability(Durability::Buffered);
        let log = Log::open_on(small.clone(), options.compress_on_request(true))?;
        let mut random = fastrand::Rng::with_seed(bytes);
        let mut append = || {
            random.fill(&mut value);
            log.append(&value).map(drop)
        };
        (0..26).try_for_each(|_| append())?;
        log.sync()?;
        // These stay in memory while the copy is written.
        (0..9).try_for_each(|_| append())?;
        for _ in 0..steps {
            log.compress_briefly()?;
        }
        log.sync()?;
    }
    Ok(())
}
