//! Neither a kill nor a bad sector produces a record that nobody has appended.

use proglog::{
    Clock, Damaged, Error, Log, NewRecord, Offset, Options, Result, Store,
    storage::{Access, Backend, MemoryBackend},
    testing::FaultBackend,
};

fn open<B: Backend>(files: B) -> Result<Log<B>> {
    Log::open_on(files, Options::new().clock(Clock::NONE))
}

/// Returns the writes that encode adjacent frames into a mapped file, byte by byte, as positions in order.
fn order_of_writes(bounds: &[usize]) -> Vec<usize> {
    let (mut order, mut checksum) = (Vec::new(), 0..0);
    for frame in bounds.windows(2) {
        let (start, end) = (frame[0], frame[1]);
        order.extend((start + 8..end - 9).chain(start..start + 8).chain(checksum));
        checksum = end - 9..end;
    }
    order.extend(checksum);
    order
}

#[test]
fn a_kill_does_not_turn_a_part_of_a_value_into_records() -> Result<()> {
    let archived = open(MemoryBackend::new())?;
    (0..5).try_for_each(|_| archived.append("foreign").map(drop))?;
    let frames = archived.read_batch(Offset(2), 1000)?;
    let in_value = NewRecord::new(frames.as_bytes());
    let in_key = NewRecord::new("").key(frames.as_bytes());
    for batch in [&[in_value][..], &[in_key], &[in_value, in_key, in_value]] {
        let files = MemoryBackend::new();
        let log = open(files.clone())?;
        log.append("first")?;
        log.append_batch(batch.iter().copied())?;
        let mut end = 0;
        let bounds = Vec::from_iter(log.scan(..).map(|record| {
            end += record.unwrap().frame().len();
            end
        }));
        let whole = files.get("0.store").unwrap();
        let mut store = whole[..bounds[0]].to_vec();
        store.resize(1024, 0);
        // Writing a zero changes nothing, and a checksum may end in one.
        let writes = order_of_writes(&bounds).into_iter();
        for at in writes.filter(|&at| whole[at] != 0) {
            let killed = MemoryBackend::new();
            killed.insert("0.store", store.clone());
            let log = open(killed)?;
            assert_eq!(
                log.next_offset(),
                Offset(1),
                "before byte {at} of {bounds:?}"
            );
            store[at] = whole[at];
        }
    }
    Ok(())
}

#[test]
fn a_bad_sector_in_a_record_without_a_checksum_is_damage() -> Result<()> {
    let disk = FaultBackend::new();
    let mut store = Store::new(disk.open("0.store", Access::Create).unwrap(), "0.store")?;
    store.append(b"\x0a\x01a")?;
    store.append(&[&b"\x0a\x80\x60"[..], &[7; 0x3000], b"\x10\x01"].concat())?;
    store.append(b"\x0a\x01c\x10\x02")?;
    store.close()?;
    open(disk.clone())?.close()?;
    disk.fail_reads("0.store", 5000..5001);
    let log = open(disk)?;
    assert_eq!(
        Vec::from_iter(log.scan(..).map(|it| it.is_ok())),
        [true, false, true]
    );
    assert_eq!(log.verify()?.segments[0].damage.len(), 1);
    for failed in [log.read(Offset(1)).err(), log.redact(Offset(2)).err()] {
        assert!(
            matches!(
                failed,
                Some(Error::Corrupt {
                    reason: Damaged::Unreadable,
                    ..
                })
            ),
            "{failed:?}"
        );
    }
    Ok(())
}
