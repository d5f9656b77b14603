//! Skipping offsets works as in the native log.

use super::{maintenance::both, *};

/// Returns the parts of a result that must be the same for both engines. The offsets must be below 2^63, because the
/// wasm engine supports no others.
fn outcome<T>(done: Result<T>) -> std::result::Result<T, (ErrorKind, String)> {
    done.map_err(|e| (e.kind(), e.to_string()))
}

#[test]
fn either_engine_leaves_the_same_offsets_out_in_the_same_bytes() {
    let options = Options::new()
        .segment_bytes_max(1000)
        .clock(Clock::custom(|| 500_000));
    let stores = both(&options).map(|(directory, log)| {
        let append = || {
            log.append_batch(&[NewRecord::new("a record")])
                .unwrap()
                .start
        };
        // Gaps between records, next to each other, as a whole segment, and at the beginning of a segment.
        let mut reported = Vec::new();
        for (offsets, cause) in [
            (1, GapCause::Skipped),
            (7, GapCause::Lost),
            (4096, GapCause::Compacted),
            (5000, GapCause::Skipped),
            (1 << 40, GapCause::Lost),
            (3, GapCause::Skipped),
        ] {
            let first = append().next();
            let next = first.plus(offsets);
            log.skip_to_because(next, cause).unwrap();
            assert_eq!(log.next_offset(), Ok(next));
            // Skipping to the same offset again changes nothing.
            log.skip_to_because(next, cause).unwrap();
            assert_eq!(append(), next);
            for offset in [first, Offset(next.0 - 1)] {
                let read = log.read(offset).unwrap_err();
                assert_eq!(read.kind(), ErrorKind::Gap, "{offset}: {read}");
                let place = log.locate(offset).unwrap();
                let gap = place.gap.expect("it is one of the gap");
                assert_eq!((gap.first, gap.next(), gap.cause), (first, next, cause));
                reported.push((read.to_string(), place));
            }
        }
        log.skip_to_because(log.next_offset().unwrap().plus(2), GapCause::Skipped)
            .unwrap();
        // Skipping back to a used offset fails, and so does skipping so far that no offset is left for a record.
        let given = log.next_offset().unwrap();
        for refused in [Offset(0), Offset(given.0 - 1)] {
            let done = log.skip_to_because(refused, GapCause::Skipped);
            reported.push((outcome(done).unwrap_err().1, log.locate(Offset(0)).unwrap()));
        }
        let kind = |next| {
            outcome(log.skip_to_because(next, GapCause::Skipped))
                .unwrap_err()
                .0
        };
        assert_eq!(kind(Offset(u64::MAX)), ErrorKind::InvalidArgument);
        assert_eq!(kind(Offset(given.0 - 1)), ErrorKind::InvalidArgument);
        assert_eq!(log.next_offset(), Ok(given));
        let records: Vec<_> = log.scan(Offset(0)).map(|r| r.unwrap().offset()).collect();
        assert_eq!(records.len(), 12);
        assert!(log.verify().unwrap().is_sound());
        log.close().unwrap();
        let opened = Log::open_read_only(directory.path(), options.clone()).unwrap();
        assert_eq!(opened.next_offset(), given);
        (files(directory.path()), reported, records)
    });
    let [on_wasm, on_native] = stores;
    assert_eq!(on_wasm, on_native);
}

#[test]
fn a_log_opened_to_read_leaves_none_out() {
    let (directory, log) = both(&Options::new()).into_iter().next().unwrap();
    log.append_batch(&[NewRecord::new("a record")]).unwrap();
    log.close().unwrap();
    let log = WasmLog::open(directory.path(), Mode::Read, Options::new()).unwrap();
    let refused = log.skip_to_because(Offset(9), GapCause::Skipped);
    assert_eq!(refused.unwrap_err().kind(), ErrorKind::ReadOnly);
    assert_eq!(log.next_offset(), Ok(Offset(1)));
}
