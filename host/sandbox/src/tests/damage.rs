//! Tests on both engines that a damaged record does not affect operations on other records.

use proglog_engine::native::{NativeLog, open_to_read};

use super::*;

const RECORDS: u64 = 9;
const THEN_MS: u64 = 1_700_000_000_000;

fn options() -> Options {
    // Three records per segment.
    Options::new().index_bytes_max(3 * 12)
}

fn record(n: u64) -> NewRecord<'static> {
    let record = NewRecord::new("some value").producer("till", n + 1);
    let time_ms = THEN_MS + n * 1000;
    record.timestamp_ms(time_ms).appended_ms(time_ms)
}

/// Damages one byte of one record at a time, and runs `check` on each damaged log with both engines.
fn with_damage(check: impl Fn(&dyn Engine, &Path, Offset)) {
    let sound = directory();
    let log = Log::open(sound.path(), options()).unwrap();
    for n in 0..RECORDS {
        log.append(record(n)).unwrap();
    }
    let frames = (0..RECORDS).map(Offset).map(|offset| {
        let bytes = log.read(offset).unwrap().frame().len();
        (offset, log.locate(offset).unwrap(), bytes)
    });
    let frames: Vec<_> = frames.collect();
    log.close().unwrap();
    for (offset, location, bytes) in frames {
        // Damage a byte in the length prefix, in the middle of the frame, and in the checksum.
        for (byte, is_wasm) in [7, bytes / 2, bytes - 1]
            .into_iter()
            .flat_map(|it| [(it, false), (it, true)])
        {
            println!("byte {byte} of record {offset} is damaged; wasm: {is_wasm}");
            let root = directory();
            let path = root.path().join("log");
            fs::create_dir(&path).unwrap();
            for (name, mut content) in files(sound.path()) {
                if name == format!("{}.store", location.segment) {
                    content[usize::try_from(location.position).unwrap() + byte] ^= 0x55;
                }
                fs::write(path.join(name), content).unwrap();
            }
            let log: Box<dyn Engine> = match is_wasm {
                true => Box::new(WasmLog::open(&path, Mode::Write, options()).unwrap()),
                false => Box::new(NativeLog::open(&path, options()).unwrap()),
            };
            check(&*log, &path, offset);
            let next = log.append_batch(&[NewRecord::new("next")]).unwrap().start;
            assert_eq!(log.read(next).unwrap().value(), b"next");
            log.close().unwrap();
        }
    }
}

/// Asserts that a log has exactly these offsets, and that only the damaged one cannot be read.
fn assert_has(log: &dyn Engine, offsets: Range<u64>, damaged: Offset) {
    assert_eq!(log.lowest_offset(), Ok(Offset(offsets.start)));
    assert_eq!(log.next_offset(), Ok(Offset(offsets.end)));
    for offset in offsets.map(Offset) {
        let error = log.read(offset).err().map(|error| error.kind());
        assert_eq!(
            error,
            (offset == damaged).then_some(ErrorKind::Corrupt),
            "{offset}"
        );
    }
}

#[test]
fn producers_searches_and_snapshots_pass_over_it() {
    with_damage(|log, path, damaged| {
        for n in 0..=RECORDS {
            // The search may return the damaged record, because its timestamp is unknown.
            let found = log.first_since(THEN_MS + n * 1000).unwrap();
            assert!(
                found == Offset(n) || (found == damaged && found.next() == Offset(n)),
                "{n}: {found}"
            );
        }
        let last = log.producer_last(b"till").unwrap().unwrap();
        assert_eq!(last.offset.0, RECORDS - 1);
        for _ in 0..2 {
            assert_eq!(
                log.append_batch(&[record(RECORDS)]).unwrap().start,
                Offset(RECORDS)
            );
        }
        assert_has(log, 0..RECORDS + 1, damaged);

        let copy = path.with_extension("copy");
        open_to_read(path, options())
            .unwrap()
            .snapshot(&copy)
            .unwrap();
        assert_has(
            &open_to_read(&copy, options()).unwrap(),
            0..RECORDS + 1,
            damaged,
        );
    });
}

#[test]
fn truncations_pass_over_it() {
    with_damage(|log, _, damaged| {
        for last in [7, 6, 5, 4, 3] {
            log.truncate_after(Offset(last)).unwrap();
            assert_has(log, 0..last + 1, damaged);
        }
        log.truncate_before(Offset(3)).unwrap();
        assert_has(log, 3..4, damaged);
    });
}

#[test]
fn retention_passes_over_it() {
    with_damage(|log, _, damaged| {
        let retention = Retention::new().age_max(Duration::from_secs(100));
        for (now_ms, lowest) in [(100_000, 0), (102_001, 3), (108_001, RECORDS)] {
            log.enforce_retention_with(&retention, Some(THEN_MS + now_ms))
                .unwrap();
            assert_has(log, lowest..RECORDS, damaged);
        }
    });
}
