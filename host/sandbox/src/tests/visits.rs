//! Tests that the host reads intact records directly from the files, and leaves everything else to the guest.

use proglog_engine::native::open_to_read;

use super::*;

/// Returns the offsets that one visit reaches, after checking each record against `expected`.
fn visited(log: &dyn Engine, offsets: Range<u64>, expected: &[Record]) -> Range<u64> {
    let mut next = offsets.start;
    log.visit_records(Offset(next)..Offset(offsets.end), 1 << 20, &mut |record| {
        assert!(record.frame() == expected[usize::try_from(next).unwrap()].frame());
        next += 1;
        true
    });
    offsets.start..next
}

/// Appends 20 records, ten per segment. Some are larger than a single read by the host.
fn filled(path: &Path) -> (WasmLog, Vec<Record>) {
    let options = Options::new().index_bytes_max(10 * 12);
    let log = WasmLog::open(path, Mode::Write, options).unwrap();
    let headers = [Header::new("name", "value")];
    for n in 0..20 {
        let value = vec![b'v'; [1, 40_000, 200_000, 70_000][n % 4]];
        let record = NewRecord::new(&value).headers(&headers[..n % 2]);
        log.append_batch(&[record]).unwrap();
    }
    let records = log.scan(Offset(0)).map(Result::unwrap).collect();
    (log, records)
}

#[test]
fn a_visit_needs_no_guest_and_keeps_to_its_range_and_segment() {
    let directory = directory();
    let (log, records) = filled(directory.path());
    let runner = runner(&log);
    // Hold the guest's lock, as a running sync would.
    let _busy = lock(&runner.guest);
    let native = open_to_read(directory.path(), Options::new()).unwrap();
    for log in [&log as &dyn Engine, &native] {
        for from in 0..20 {
            let segment_end = (from / 10 + 1) * 10;
            assert_eq!(visited(log, from..20, &records), from..segment_end);
            assert_eq!(visited(log, from..from + 1, &records), from..from + 1);
        }
    }
}

#[test]
fn a_visit_stops_before_damage_and_removed_records() {
    let directory = directory();
    let (log, mut records) = filled(directory.path());
    assert_eq!(visited(&log, 0..20, &records), 0..10);
    log.redact(Offset(2)).unwrap();
    assert_eq!(visited(&log, 0..20, &records), 0..2);
    assert_eq!(visited(&log, 2..20, &records), 2..2);
    assert_eq!(visited(&log, 3..20, &records), 3..10);

    log.truncate_after(Offset(14)).unwrap();
    log.append_batch(&[NewRecord::new("another")]).unwrap();
    records[15] = log.read(Offset(15)).unwrap();
    assert_eq!(visited(&log, 15..16, &records), 15..16);

    let store = directory.path().join("0.store");
    let mut bytes = fs::read(&store).unwrap();
    bytes[usize::try_from(log.locate(Offset(6)).unwrap().position).unwrap() + 100] ^= 1;
    fs::write(store, bytes).unwrap();
    assert_eq!(visited(&log, 3..16, &records), 3..6);

    // Simulate a rewrite in progress. The visit must read nothing, because the index may not match the store.
    fs::write(directory.path().join("0.store.rewritten"), "").unwrap();
    assert_eq!(visited(&log, 3..16, &records), 3..3);
}

#[test]
fn a_visit_stops_when_a_record_is_removed() {
    let directory = directory();
    let log = writer(&directory, Options::new());
    let (secret, mut seen) = (put(&log, &["a", "secret"]), Vec::new());
    log.visit_records(Offset(0)..Offset(2), 1 << 20, &mut |record| {
        seen.push(record.offset());
        log.redact(secret).is_ok()
    });
    assert_eq!(seen, [Offset(0)]);
}

#[test]
fn the_callback_can_close_the_log() {
    readers::on_both(Options::new(), |log| {
        put(log, &["a"]);
        let mut close = |_: &Record<&[u8]>| log.close_anyway().is_ok();
        log.visit_records(Offset(0)..Offset(1), 0, &mut close);
        assert_eq!(log.sync().unwrap_err().kind(), ErrorKind::Closed);
    });
}

#[test]
fn the_callback_of_a_verification_can_close_the_log() {
    readers::on_both(Options::new(), |log| {
        put(log, &["a"]);
        let threads = std::num::NonZero::<usize>::MIN;
        let report = log.verify_with(threads, &mut |_| log.close_anyway().unwrap());
        assert!(report.unwrap().is_sound());
        assert_eq!(log.sync().unwrap_err().kind(), ErrorKind::Closed);
    });
}
