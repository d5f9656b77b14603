//! Tests that scans and subscriptions react to removals, gaps, damage and closing in the same way on both engines.

use proglog::Next;
use proglog_engine::native::{NativeLog, open_to_read};

use super::*;

pub(super) fn on_both(options: Options, test: impl Fn(&dyn Engine)) {
    let (native, wasm) = (directory(), directory());
    test(&NativeLog::open(native.path(), options.clone()).unwrap());
    println!("the native engine has passed");
    test(&writer(&wasm, options));
}

fn readers(path: &Path) -> [Box<dyn Engine>; 2] {
    [
        Box::new(open_to_read(path, Options::new()).unwrap()),
        Box::new(WasmLog::open(path, Mode::Read, Options::new()).unwrap()),
    ]
}

/// Asserts a subscription's next results. Each is a record's value, a variant of [`Next`], or an error's kind.
#[track_caller]
fn assert_yields(subscription: &mut dyn Subscription, expected: &[&str]) {
    let next = |_| match subscription.next_timeout(Duration::ZERO) {
        Ok(Next::Record(record)) => String::from_utf8_lossy(record.value()).into_owned(),
        Ok(other) => format!("{other:?}"),
        Err(error) => format!("{:?}", error.kind()),
    };
    assert_eq!(Vec::from_iter(expected.iter().map(next)), expected);
}

#[test]
fn removed_records_are_not_delivered_from_the_read_ahead() {
    const FAILED: u64 = u64::MAX;
    type Removal = fn(&dyn Engine) -> Result<()>;
    let removals: [(Removal, &[u64], &[&str]); 5] = [
        (
            |log| log.redact(Offset(1)).map(drop),
            &[2, 3, 4],
            &["c", "d"],
        ),
        (
            |log| log.compact(&Compaction::new()).map(drop),
            &[2, 3, 4],
            &["c", "d"],
        ),
        (
            |log| log.truncate_after(Offset(0)),
            &[1],
            &["new", "NotYet"],
        ),
        (
            |log| log.truncate_before(Offset(3)),
            &[FAILED],
            &["OffsetOutOfRange", "Ended"],
        ),
        (|log| log.reset(), &[FAILED], &["OffsetOutOfRange", "Ended"]),
    ];
    for (remove, scanned, delivered) in removals {
        on_both(Options::new().index_bytes_max(3 * 12), |log| {
            let records = ["a", "b", "c"].map(|it| NewRecord::new(it).key("k"));
            log.append_batch(&records).unwrap();
            put(log, &["d"]);
            let (mut scan, mut subscription) = (log.scan(Offset(0)), log.subscribe(Offset(0)));
            scan.next().unwrap().unwrap();
            assert_yields(&mut *subscription, &["a"]);
            remove(log).unwrap();
            put(log, &["new"]);
            assert_yields(&mut *subscription, delivered);
            assert_eq!(
                Vec::from_iter(scan.map(|it| it.map_or(FAILED, |it| it.offset().0))),
                scanned
            );
        });
    }
}

#[test]
fn a_scan_fails_if_a_removal_overtakes_it() {
    on_both(Options::new(), |log| {
        put(log, &["a"]);
        let mut scan = log.scan(Offset(0));
        log.truncate_before(Offset(1)).unwrap();
        put(log, &["b"]);
        let error = scan.next().unwrap().unwrap_err();
        assert_eq!(error.kind(), ErrorKind::OffsetOutOfRange);
        assert!(scan.next().is_none());
    });
}

#[test]
fn a_subscription_reports_a_truncation_although_the_log_has_grown_again() {
    on_both(Options::new(), |log| {
        put(log, &["old"; 3]);
        let mut subscription = log.subscribe(Offset(0));
        assert_yields(&mut *subscription, &["old"; 3]);
        log.truncate_after(Offset(0)).unwrap();
        put(log, &["new"; 3]);
        assert_yields(&mut *subscription, &["OffsetOutOfRange", "Ended"]);
        subscription.seek(Offset(0));
        assert_yields(&mut *subscription, &["old", "new"]);
    });
}

#[test]
fn a_subscription_past_the_end_says_where_to_continue() {
    on_both(Options::new(), |log| {
        put(log, &["a"]);
        let mut subscription = log.subscribe(Offset(3));
        put(log, &["new"; 3]);
        let error = subscription.next_timeout(Duration::ZERO).unwrap_err();
        assert_eq!(error.truncated_to(), Some(Offset(1)));
    });
}

#[test]
fn a_subscription_reports_a_second_truncation_that_precedes_its_seek() {
    on_both(Options::new(), |log| {
        put(log, &["old"; 3]);
        let mut subscription = log.subscribe(Offset(3));
        log.truncate_after(Offset(1)).unwrap();
        assert_yields(&mut *subscription, &["OffsetOutOfRange"]);
        log.truncate_after(Offset(0)).unwrap();
        put(log, &["b", "c"]);
        subscription.seek(Offset(2));
        assert_yields(&mut *subscription, &["OffsetOutOfRange"]);
        subscription.seek(Offset(1));
        assert_yields(&mut *subscription, &["b", "c"]);
    });
}

#[test]
fn a_subscription_ignores_a_truncation_that_removes_nothing() {
    on_both(Options::new().initial_offset(5), |log| {
        let last = put(log, &["a"]);
        let mut subscription = log.subscribe(last.next());
        log.truncate_after(last).unwrap();
        log.truncate_after(Offset(0)).unwrap_err();
        put(log, &["c"]);
        assert_yields(&mut *subscription, &["c"]);
    });
}

#[test]
fn readers_end_after_the_remaining_records_when_the_log_is_closed() {
    on_both(Options::new().durability(Durability::Buffered), |log| {
        let (scan, mut subscription) = (log.scan(Offset(0)), log.subscribe(Offset(0)));
        put(log, &["a", "b"]);
        log.close_anyway().unwrap();
        assert_yields(&mut *subscription, &["a", "b", "Ended"]);
        assert_eq!(scan.flatten().count(), 2);
        assert_yields(&mut *log.subscribe(Offset(0)), &["Ended"]);
    });
}

#[test]
fn a_subscription_of_a_closed_log_ignores_the_next_writer() {
    let directory = directory();
    let log = writer(&directory, Options::new());
    let mut subscription = log.subscribe(put(&log, &["a"]));
    log.close_anyway().unwrap();
    put(&writer(&directory, Options::new()), &["later"]);
    assert_yields(&mut *subscription, &["a", "Ended"]);
}

#[cfg(unix)]
#[test]
fn a_subscription_of_a_closed_log_delivers_no_record_of_another_log() {
    let removals: [fn(&Path); 2] = [
        |path| fs::remove_dir_all(path).unwrap(),
        |path| {
            writer(path, Options::new())
                .truncate_after(Offset(0))
                .unwrap()
        },
    ];
    for remove in removals {
        let directory = directory();
        let log = writer(&directory, Options::new());
        put(&log, &["own"; 2]);
        let [mut early, mut subscription] = [1, 1].map(|it| log.subscribe(Offset(it)));
        log.close_anyway().unwrap();
        remove(directory.path());
        assert_yields(&mut *early, &["own", "Ended"]);
        put(&writer(&directory, Options::new()), &["foreign"; 2]);
        assert_yields(&mut *subscription, &["own", "Ended"]);
    }
}

#[test]
fn a_subscription_passes_a_gap_at_the_end() {
    on_both(Options::new(), |log| {
        let mut subscription = log.subscribe(put(log, &["a"]));
        log.skip_to_because(Offset(10), GapCause::Skipped).unwrap();
        assert_yields(&mut *subscription, &["a", "NotYet"]);
        log.truncate_before(Offset(10)).unwrap();
        put(log, &["b"]);
        assert_yields(&mut *subscription, &["b"]);
    });
}

#[test]
fn a_subscription_reports_damage_after_a_gap_once() {
    let directory = directory();
    let log = Log::open(&directory, Options::new()).unwrap();
    put(&log, &["a"]);
    log.skip_to(Offset(500)).unwrap();
    put(&log, &["damaged", "z"]);
    log.close().unwrap();
    let store = directory.path().join("0.store");
    let mut bytes = fs::read(&store).unwrap();
    let at = bytes.windows(7).position(|it| it == b"damaged").unwrap();
    bytes[at] ^= 1;
    fs::write(store, bytes).unwrap();
    for log in readers(directory.path()) {
        assert_yields(&mut *log.subscribe(Offset(0)), &["a", "Corrupt", "z"]);
    }
}

#[test]
fn a_subscription_reports_a_missing_segment_once() {
    let directory = directory();
    let options = Options::new().index_bytes_max(2 * 12);
    put(&writer(&directory, options), &["a", "b", "c", "d", "e"]);
    for name in ["2.store", "2.index"] {
        fs::remove_file(directory.path().join(name)).unwrap();
    }
    for log in readers(directory.path()) {
        assert_yields(&mut *log.subscribe(Offset(1)), &["b", "Corrupt", "e"]);
    }
}

#[test]
fn a_refresh_shows_removals_to_a_subscription() {
    for engine in 0..2 {
        let directory = directory();
        let log = writer(&directory, Options::new().index_bytes_max(3 * 12));
        put(&log, &["a", "secret", "c", "d"]);
        let reader = &readers(directory.path())[engine];
        let mut subscription = reader.subscribe(Offset(0));
        assert_yields(&mut *subscription, &["a"]);
        log.redact(Offset(1)).unwrap();
        reader.refresh().unwrap();
        assert_yields(&mut *subscription, &["c"]);
        log.truncate_after(Offset(0)).unwrap();
        reader.refresh().unwrap();
        put(&log, &["new"; 4]);
        reader.refresh().unwrap();
        assert_yields(&mut *subscription, &["OffsetOutOfRange", "Ended"]);
    }
}

#[cfg(unix)]
#[test]
fn a_refresh_follows_a_replaced_directory() {
    let root = directory();
    let path = root.path().join("log");
    put(&writer(&path, Options::new()), &["old"]);
    let readers = readers(&path);
    fs::rename(&path, root.path().join("aside")).unwrap();
    for reader in &readers {
        assert_eq!(reader.refresh().unwrap_err().kind(), ErrorKind::Io);
    }
    put(&writer(&path, Options::new()), &["new", "newer"]);
    for reader in readers {
        reader.refresh().unwrap();
        assert_yields(&mut *reader.subscribe(Offset(0)), &["new", "newer"]);
    }
}
