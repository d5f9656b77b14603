//! `Store`, `Index` and `Segment` keep their promises without a log around them.

use proglog::{
    Error, Index, Log, NewRecord, Offset, Options, Result, Segment, Store,
    storage::{Access, Backend, MemoryBackend},
    testing::{Fault, FaultBackend, FaultFile},
};

fn file(disk: &FaultBackend, name: &str) -> FaultFile {
    let file = disk.open(name, Access::Create).unwrap();
    disk.sync_directory().unwrap();
    file
}

fn store_on(disk: &FaultBackend) -> Result<Store<FaultFile>> {
    Store::new(file(disk, "0.store"), "0.store")
}

fn index_on(disk: &FaultBackend) -> Result<Index<FaultFile>> {
    Index::new(file(disk, "0.index"), "0.index", 1 << 20)
}

fn flushed_index(disk: &FaultBackend) -> Result<Index<FaultFile>> {
    let mut index = index_on(disk)?;
    (0..1000).try_for_each(|n| index.write(n, u64::from(n) * 20))?;
    index.flush()?;
    Ok(index)
}

fn segment_on<B: Backend>(files: &B) -> Result<Segment<B>> {
    Segment::open(files, Offset(0), &Options::new())
}

fn assert_durable(disk: &FaultBackend, name: &str) {
    for state in disk.power_cuts(16, 0) {
        assert!(state.get(name) == disk.get(name));
    }
}

#[test]
fn a_reopened_store_syncs_the_frames_that_it_found() -> Result<()> {
    let disk = FaultBackend::new();
    let mut store = store_on(&disk)?;
    store.append(b"a")?;
    store.flush()?;
    let disk = disk.killed();
    store_on(&disk)?.sync()?;
    assert_durable(&disk, "0.store");
    Ok(())
}

#[test]
fn a_store_does_not_acknowledge_what_a_failed_sync_has_dropped() -> Result<()> {
    let disk = FaultBackend::new();
    let mut store = store_on(&disk)?;
    store.append(b"a")?;
    store.flush()?;
    disk.fail(disk.operations(), Fault::Error);
    assert!(matches!(store.sync(), Err(Error::Io { .. })));
    assert_eq!(store.read(0)?, "a");
    assert!(matches!(store.append(b"b"), Err(Error::Poisoned { .. })));
    assert!(matches!(store.close(), Err(Error::Poisoned { .. })));
    assert!(matches!(store_on(&disk)?.sync(), Err(Error::Io { .. })));
    Ok(())
}

#[test]
fn a_failed_append_leaves_no_bytes_in_a_closed_store() -> Result<()> {
    for fault in [Fault::Full, Fault::Half] {
        let disk = FaultBackend::new();
        let mut store = store_on(&disk)?;
        disk.fail(disk.operations(), fault);
        store.append(&vec![7; 40_000]).unwrap_err();
        disk.heal();
        store.append(b"a")?;
        store.close()?;
        assert_eq!(store_on(&disk)?.len(), 9);
    }
    Ok(())
}

#[test]
#[cfg(target_pointer_width = "64")]
fn a_store_refuses_a_record_that_it_could_not_read() -> Result<()> {
    // The zeros are never touched, so they take no memory.
    let appended = store_on(&FaultBackend::new())?.append(&vec![0; (1 << 30) + 1]);
    assert!(matches!(appended, Err(Error::TooLarge { .. })));
    Ok(())
}

#[test]
fn a_segment_refuses_a_producer_id_that_is_too_long() -> Result<()> {
    let mut segment = segment_on(&MemoryBackend::new())?;
    let record = |id| NewRecord::new("paid").producer(id, 1);
    let (longest, too_long) = (&[b'p'; 32][..], &[b'p'; 33][..]);
    let appended = segment.append_batch(&[record(longest), record(too_long)]);
    assert!(matches!(appended, Err(Error::InvalidArgument(_))));
    assert_eq!(segment.append(&record(longest))?, Offset(0));
    assert_eq!(segment.append(&record(&[]))?, Offset(1));
    Ok(())
}

#[test]
fn a_store_reports_a_bad_sector() -> Result<()> {
    let disk = FaultBackend::new();
    let mut store = store_on(&disk)?;
    store.append(&[7; 12_000])?;
    let (_, after) = store.append(b"after")?;
    store.close()?;
    disk.fail_reads("0.store", 5000..5001);
    let store = store_on(&disk)?;
    assert!(matches!(store.read(0), Err(Error::Io { .. })));
    store.read_at(&mut [0], 5000).unwrap_err();
    assert_eq!(store.read(after)?, "after");
    Ok(())
}

#[test]
fn an_index_reports_a_bad_sector() -> Result<()> {
    let disk = FaultBackend::new();
    flushed_index(&disk)?.close()?;
    disk.fail_reads("0.index", 6000..6001);
    let index = index_on(&disk)?;
    assert!(matches!(index.read(500), Err(Error::Io { .. })));
    assert_eq!(index.read(1)?, Some((1, 20)));
    Ok(())
}

#[test]
fn closing_an_index_syncs_the_entries_that_it_found() -> Result<()> {
    // The first close fails at its truncation, or at its sync.
    for step in 0..2 {
        let disk = FaultBackend::new();
        let index = flushed_index(&disk)?;
        disk.fail(disk.operations() + step, Fault::Error);
        index.close().unwrap_err();
        index_on(&disk)?.close()?;
        assert_durable(&disk, "0.index");
        assert_eq!(index_on(&disk)?.entries(), 1000);
    }
    Ok(())
}

#[test]
fn a_segment_keeps_what_it_has_acknowledged_after_any_failure() -> Result<()> {
    let large = vec![7; 40_000];
    for fault in [Fault::Error, Fault::Half, Fault::Full] {
        for step in 0..25 {
            let disk = FaultBackend::new();
            disk.fail(step, fault);
            let heal = |_: &Error| disk.heal();
            let mut segment = segment_on(&disk)
                .inspect_err(heal)
                .or_else(|_| segment_on(&disk))?;
            let (mut appended, mut synced) = (Vec::new(), 0);
            for value in [&b"a"[..], &large, b"b"] {
                let offsets =
                    segment.append_batch(&[NewRecord::new("first"), NewRecord::new(value)]);
                appended.extend(offsets.inspect_err(heal).map(|it| (it.start.next(), value)));
                if segment.sync().inspect_err(heal).is_ok() || segment.sync().is_ok() {
                    synced = appended.len();
                }
            }
            for state in disk.power_cuts(4, 0) {
                let log = Log::open_on(state, Options::new())?;
                for &(offset, value) in &appended[..synced] {
                    assert!(
                        log.read(offset).is_ok_and(|it| it.value() == value),
                        "{fault:?} at {step}"
                    );
                }
            }
        }
    }
    Ok(())
}

#[test]
fn a_dropped_segment_writes_its_buffer() -> Result<()> {
    let files = MemoryBackend::new();
    segment_on(&files)?.append(&NewRecord::new("a"))?;
    assert_eq!(segment_on(&files)?.read(Offset(0))?.value(), b"a");
    Ok(())
}

#[test]
fn a_reopened_segment_continues_the_latest_timestamp() -> Result<()> {
    let files = MemoryBackend::new();
    for ms in [900, 0, 100, 200] {
        let mut segment = segment_on(&files)?;
        segment.append_batch(&[NewRecord::new("a").timestamp_ms(ms); 70])?;
        segment.close()?;
    }
    let log = Log::open_on(files, Options::new())?;
    assert_eq!(log.first_since(500)?, Offset(0));
    Ok(())
}

#[test]
fn a_segment_rebuilds_a_wrong_index_before_it_reports_damage() -> Result<()> {
    let files = MemoryBackend::new();
    let mut segment = segment_on(&files)?;
    segment.append_batch(&["a", "b", "c", "d"].map(NewRecord::new))?;
    segment.close()?;
    let mut index = files.get("0.index").unwrap();
    index[23] ^= 1;
    files.insert("0.index", index);
    let mut segment = segment_on(&files)?;
    let buffered = segment.append(&NewRecord::new("e"))?;
    assert_eq!(segment.read(Offset(1))?.value(), b"b");
    assert_eq!(segment.read(buffered)?.value(), b"e");
    Ok(())
}
