//! Tests that other calls can run between the steps of a long operation.

use std::thread;

use super::*;

const RECORDS: u64 = 60_000;

/// Opens a log in which each key has two records.
fn table(directory: &Path, segment_bytes_max: u64) -> WasmLog {
    let options = Options::new()
        .segment_bytes_max(segment_bytes_max)
        .durability(Durability::Written);
    let log = Log::open(directory, options.clone()).unwrap();
    let keys = Vec::from_iter((0..RECORDS).map(|n| (n % (RECORDS / 2)).to_string()));
    for keys in keys.chunks(1000) {
        log.append_batch(keys.iter().map(|key| NewRecord::new(&[7; 100]).key(key)))
            .unwrap();
    }
    log.close().unwrap();
    WasmLog::open(directory, Mode::Write, options).unwrap()
}

/// Runs `work`, and calls `between` once between two of its steps. Returns `None` if the work finished first.
fn interrupted<T: Send>(
    log: &WasmLog,
    work: impl FnOnce() -> T + Send,
    between: impl FnOnce(&mut Guest) -> Result<(), Fault>,
) -> Option<T> {
    thread::scope(|scope| {
        let (work, mut between) = (scope.spawn(work), Some(between));
        let before = log.bytes_read();
        while between.is_some() && !work.is_finished() {
            let _ = log.call(|guest| {
                let has_begun = guest.has_work() && log.bytes_read() > before;
                between
                    .take_if(|_| has_begun)
                    .map_or(Ok(()), |it| it(guest))
            });
        }
        let result = work.join().unwrap();
        between.is_none().then_some(result)
    })
}

#[test]
fn appends_and_reads_go_on_during_long_work() {
    type Work = fn(&WasmLog);
    let works: [(u64, Work); 5] = [
        (1 << 20, |log| {
            assert!(log.compact(&Compaction::new()).unwrap().records_removed >= RECORDS / 2);
        }),
        (1 << 30, |log| assert_eq!(log.redact(Offset(5)), Ok(false))),
        (1 << 18, |log| assert!(log.verify().unwrap().is_sound())),
        (1 << 30, |log| assert_eq!(log.producer_last(b"p"), Ok(None))),
        (1 << 30, |log| {
            log.append_batch(&[NewRecord::new("x").producer("p", 1)])
                .unwrap();
        }),
    ];
    for (number, (segment_bytes_max, work)) in works.into_iter().enumerate() {
        // Try several times, because a busy machine may not schedule the other thread before the work ends.
        let was_interrupted = (0..10).any(|_| {
            let directory = directory();
            let log = table(directory.path(), segment_bytes_max);
            let between = |guest: &mut Guest| {
                let appended = guest.append(&["between".into()], Durability::Synced.into(), 0);
                assert_eq!(appended.unwrap().0, Offset(RECORDS));
                guest.sync_hidden().unwrap();
                assert_eq!(guest.read(Offset(RECORDS - 1)).unwrap().value(), [7; 100]);
                Ok(())
            };
            interrupted(&log, || work(&log), between).is_some_and(|()| {
                assert_eq!(log.read(Offset(RECORDS)).unwrap().value(), b"between");
                assert!(log.verify().unwrap().is_sound());
                true
            })
        });
        assert!(was_interrupted, "work {number}");
    }
}

#[test]
fn a_compaction_whose_guest_is_discarded_fails_and_can_be_repeated() {
    let was_interrupted = (0..10).any(|_| {
        let directory = directory();
        let log = table(directory.path(), 1 << 20);
        let compact = || log.compact(&Compaction::new());
        let trap = |_: &mut Guest| Err(Fault::Broken("it trapped".to_owned()));
        interrupted(&log, compact, trap).is_some_and(|compacted| {
            assert_eq!(compacted.unwrap_err().kind(), ErrorKind::Trapped);
            compact().unwrap();
            assert_eq!(log.verify().unwrap().records(), RECORDS / 2);
            true
        })
    });
    assert!(was_interrupted);
}

#[test]
fn other_calls_run_between_the_segments_of_a_removal() {
    let removals: [fn(&WasmLog) -> Result<()>; 2] = [
        |log| log.truncate_before(Offset(RECORDS)),
        |log| log.enforce_retention_with(&Retention::new().bytes_max(1), None),
    ];
    for remove in removals {
        let was_interrupted = (0..10).any(|_| {
            let directory = directory();
            let log = table(directory.path(), 1 << 17);
            log.truncate_before(Offset(RECORDS + 1)).unwrap_err();
            let mut lowest = log.lowest_offset().unwrap();
            assert_eq!(lowest, Offset(0));
            thread::scope(|scope| {
                let removal = scope.spawn(|| remove(&log).unwrap());
                while lowest == Offset(0) && !removal.is_finished() {
                    lowest = log.lowest_offset().unwrap();
                }
            });
            Offset(0) < lowest && lowest < log.lowest_offset().unwrap()
        });
        assert!(was_interrupted);
    }
}

/// Redacts a record, and runs `meanwhile` while the redaction waits for its turn.
fn redact_after(log: &WasmLog, offset: Offset, meanwhile: impl FnOnce()) -> Result<bool> {
    let runner = runner(log);
    thread::scope(|scope| {
        let other_rewrite = lock(&runner.turns.rewriting);
        let (redaction, began) = (scope.spawn(|| log.redact(offset)), Instant::now());
        while runner.waits.load(Relaxed) == 0 {
            assert!(began.elapsed().as_secs() < 120, "it never began");
            thread::yield_now();
        }
        meanwhile();
        drop(other_rewrite);
        redaction.join().unwrap()
    })
}

#[test]
fn a_waiting_redaction_spares_the_record_appended_after_a_truncation() {
    let directory = directory();
    let log = writer(&directory, Options::new());
    let offset = put(&log, &["kept", "old"]);
    let redacted = redact_after(&log, offset, || {
        log.truncate_after(Offset(0)).unwrap();
        put(&log, &["new"]);
    });
    assert_eq!(redacted, Ok(false));
    assert_eq!(log.read(offset).unwrap().value(), b"new");
}

#[cfg(unix)]
#[test]
fn a_waiting_redaction_does_not_rely_on_a_failed_truncation() {
    let directory = directory();
    let log = writer(&directory, Options::new().index_bytes_max(12));
    put(&log, &["a", "secret", "c", "d"]);
    let redacted = redact_after(&log, Offset(1), || {
        let obstacle = directory.path().join("2.index");
        fs::remove_file(&obstacle).unwrap();
        fs::create_dir(obstacle).unwrap();
        log.truncate_after(Offset(0)).unwrap_err();
    });
    assert!(directory.path().join("1.store").exists());
    assert!(redacted.is_err(), "{redacted:?}");
}
