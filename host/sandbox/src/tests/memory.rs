//! A lack of memory fails one call. The guest does not trap, and earlier records stay.

use proglog::storage::MemoryBackend;

use super::*;

fn limited(directory: &TempDir, durability: Durability, bytes: u64) -> Result<WasmLog> {
    let options = Options::new().durability(durability);
    let limits = Limits {
        memory_bytes_max: bytes,
        ..Limits::of(&options)
    };
    WasmLog::open_with_limits(directory, Mode::Write, options, limits)
}

#[test]
fn a_header_that_does_not_fit_loses_no_other_record() {
    let directory = directory();
    let log = limited(&directory, Durability::Buffered, 16 << 20).unwrap();
    let acknowledged = log.append("acknowledged").unwrap();
    let headers = [Header::new("large", vec![1_u8; (8 << 20) - 1000])];
    let refused = log.append(NewRecord::new("value").headers(&headers));
    assert_eq!(refused.unwrap_err().kind(), ErrorKind::Io);
    assert_eq!(log.read(acknowledged).unwrap().value(), b"acknowledged");
    assert_eq!(log.append("next").unwrap(), acknowledged.next());
}

#[test]
fn small_appends_leave_a_log_with_little_memory_readable() {
    let directory = directory();
    let log = limited(&directory, Durability::Written, 3 << 20).unwrap();
    let (records, mut end) = (vec![NewRecord::new("x"); 1000], Offset(0));
    let error = loop {
        match log.append_batch(&records) {
            Ok(offsets) => end = offsets.end,
            Err(error) => break error,
        }
    };
    assert_eq!(error.kind(), ErrorKind::Io, "{error}");
    assert_eq!(log.next_offset(), Ok(end));
    assert_eq!(log.read(Offset(0)).unwrap().value(), b"x");
    assert!(!log.read_batch(Offset(0), 4 << 20).unwrap().is_empty());
    log.sync().unwrap();
    Engine::close(Box::new(log)).unwrap();

    let log = limited(&directory, Durability::Written, 3 << 20).unwrap();
    assert_eq!(log.append("more"), Ok(end));
}

/// Makes `call` with a range of memory limits, from one that is too low to one that is enough. The log has a first
/// record, then those of `fill`, then a last stored one, and one in the buffer.
fn sweep(has_index: bool, fill: fn(&Log), call: &dyn Fn(&WasmLog) -> Result<()>) {
    let original = directory();
    let log = Log::open(&original, Options::new().durability(Durability::Buffered)).unwrap();
    log.append("first").unwrap();
    fill(&log);
    let stored = log.append("last").unwrap().next();
    log.close().unwrap();

    let mut refusals = Vec::new();
    for kib in (1536..6144_u64).step_by(448) {
        let directory = directory();
        for name in &["0.store", "0.index"][..1 + usize::from(has_index)] {
            fs::copy(original.path().join(name), directory.path().join(name)).unwrap();
        }
        let mut end = stored;
        let outcome = limited(&directory, Durability::Buffered, kib << 10).and_then(|log| {
            end = log.append("buffered").unwrap().next();
            let outcome = call(&log);
            assert_eq!(log.generation(), 0, "{kib} KiB: {outcome:?}");
            assert_eq!(log.read(Offset(0)).unwrap().value(), b"first");
            log.sync().unwrap();
            Engine::close(Box::new(log)).unwrap();
            outcome
        });
        if let Err(error) = &outcome {
            // The host reports `TooLarge` if there is no memory for the request itself.
            let is_refusal = matches!(error.kind(), ErrorKind::Io | ErrorKind::TooLarge);
            assert!(is_refusal, "{kib} KiB: {error}");
            let log = Log::open_read_only(&directory, Options::new()).unwrap();
            assert_eq!(log.next_offset(), end, "{kib} KiB: {error}");
        }
        refusals.push(outcome.err());
    }
    assert!(refusals[0].is_some(), "the lowest limit is enough");
    assert_eq!(refusals.pop().flatten(), None);
}

fn many_records(log: &Log) {
    log.append_batch(vec!["x"; 40_000]).unwrap();
}

#[test]
fn an_append_is_refused_as_a_whole() {
    let (medium, large) = (vec![1_u8; 20_000], vec![1_u8; 600_000]);
    let large_header = [Header::new("name", large.clone())];
    let many_headers = vec![Header::new("n", "v"); 15_000];
    let record = NewRecord::new("x");
    // The first records fill several buffers, and the last one needs memory of its own.
    let mut mixed = vec![record.key(&medium); 20];
    mixed.push(record.key(&large));
    for batch in [
        vec![record.headers(&large_header)],
        vec![record.headers(&many_headers)],
        vec![record; 4000],
        mixed,
    ] {
        sweep(true, |_| (), &|log| log.append_batch(&batch).map(drop));
    }
}

#[test]
fn frames_are_refused_as_a_whole() {
    let source = Log::open_on(MemoryBackend::new(), Options::new()).unwrap();
    source.append_batch(["first", "last", "buffered"]).unwrap();
    for _ in 0..8 {
        source.append_batch(vec!["x"; 1000]).unwrap();
    }
    let mut bytes = Vec::new();
    for offset in 3..8003 {
        bytes.extend_from_slice(source.read(Offset(offset)).unwrap().frame());
    }
    let frames = Frames::new(bytes);
    sweep(true, |_| (), &|log| log.append_frames(frames.clone()));
}

#[test]
fn work_that_grows_with_the_log_is_refused() {
    // Opening has to rebuild the index.
    sweep(false, many_records, &|_| Ok(()));
    sweep(true, many_records, &|log| log.verify().map(drop));
    sweep(true, many_records, &|log| {
        log.truncate_after(Offset(30_000))
    });

    let producers = |log: &Log| {
        for n in 1..5000_u64 {
            let id = (n % 1100).to_string();
            log.append(NewRecord::new("x").producer(&id, n)).unwrap();
        }
    };
    sweep(true, producers, &|log| log.producer_last(b"1").map(drop));

    let large_keys = |log: &Log| {
        for n in [1_u8, 2, 1] {
            let key = vec![n; 450_000];
            log.append(NewRecord::new("x").key(&key)).unwrap();
        }
    };
    sweep(true, large_keys, &|log| log.read(Offset(1)).map(drop));
    sweep(true, large_keys, &|log| log.redact(Offset(1)).map(drop));
    sweep(true, large_keys, &|log| {
        log.compact(&Compaction::new()).map(drop)
    });
}
