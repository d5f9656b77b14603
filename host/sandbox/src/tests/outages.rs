//! Tests how both engines recover from failures.

use std::{
    cell::Cell,
    fs,
    panic::{AssertUnwindSafe, catch_unwind},
    path::PathBuf,
    sync::{Arc, Mutex},
    thread,
    time::{Duration, Instant},
};

use proglog::{Clock, Durability, GapCause, NewRecord, Next, Offset, Options};
use proglog_engine::{native::NativeLog, reopening::PAUSE};
use tempfile::TempDir;

use crate::{Engine, ErrorKind, Mode, Result, WasmLog};

thread_local! {
    /// Makes the clock panic. A panic during an append poisons the native log, as a failed write does.
    static PANICS: Cell<bool> = const { Cell::new(false) };
}

/// A log with injectable failures, in a temporary directory.
struct Failing {
    root: TempDir,
    log: Log,
    reported: Arc<Mutex<Vec<String>>>,
}

enum Log {
    Native(Box<NativeLog>),
    Wasm(Box<WasmLog>),
}

impl Failing {
    fn both() -> [Self; 2] {
        Self::both_with(Options::new())
    }

    fn both_with(options: Options) -> [Self; 2] {
        [false, true].map(|is_wasm| {
            let root = tempfile::tempdir().unwrap();
            let directory = root.path().join("log");
            std::fs::create_dir(&directory).unwrap();
            let clock = Clock::custom(|| {
                assert!(!PANICS.get(), "as was wished");
                1
            });
            let options = options.clone().clock(clock);
            let reported = Arc::new(Mutex::new(Vec::new()));
            let lines = Arc::clone(&reported);
            let reporter = Box::new(move |line: &str| lines.lock().unwrap().push(line.to_owned()));
            let log = if is_wasm {
                let log = WasmLog::open(directory, Mode::Write, options).unwrap();
                log.report_to(reporter);
                Log::Wasm(Box::new(log))
            } else {
                let log = NativeLog::open(&directory, options).unwrap();
                log.report_to(reporter);
                Log::Native(Box::new(log))
            };
            Self {
                root,
                log,
                reported,
            }
        })
    }

    fn engine(&self) -> &dyn Engine {
        match &self.log {
            Log::Native(log) => &**log,
            Log::Wasm(log) => &**log,
        }
    }

    fn directory(&self) -> PathBuf {
        self.root.path().join("log")
    }

    fn append(&self, value: &str, durability: Durability) -> Result<u64> {
        let records = [NewRecord::new(value)];
        let offsets = self.engine().append_batch_with(&records, durability.into());
        offsets.map(|offsets| offsets.start.0)
    }

    /// Poisons the log without the engine noticing, as a failure of the sync timer does.
    fn poison(&self) {
        match &self.log {
            Log::Native(_) => {
                PANICS.set(true);
                let append = || self.append("never there", Durability::Synced);
                assert!(catch_unwind(AssertUnwindSafe(append)).is_err());
                PANICS.set(false);
            }
            Log::Wasm(log) => super::runner(log).poison("could not sync 0.store".to_owned()),
        }
    }

    /// Poisons the log, and asserts that the next append reports the failure.
    fn fail(&self) {
        self.poison();
        let error = self.append("nor this", Durability::Synced).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Poisoned, "{error}");
    }

    /// Appends a record as soon as the log can be opened again.
    fn append_when_reopened(&self) -> u64 {
        let deadline = Instant::now() + Duration::from_secs(60);
        loop {
            match self.append("later", Durability::Synced) {
                Ok(offset) => return offset,
                Err(e) => assert!(Instant::now() < deadline, "{e}"),
            }
            thread::sleep(Duration::from_millis(50));
        }
    }

    fn values(&self) -> Vec<(u64, String)> {
        let log = self.engine();
        let records = log.scan(log.lowest_offset().unwrap()).map(|record| {
            let record = record.unwrap();
            let value = String::from_utf8(record.value().to_vec()).unwrap();
            (record.offset().0, value)
        });
        records.collect()
    }

    fn reported(&self) -> Vec<String> {
        std::mem::take(&mut self.reported.lock().unwrap())
    }
}

#[test]
fn offsets_of_lost_records_are_not_reused() {
    for log in Failing::both() {
        assert_eq!(log.append("kept", Durability::Synced), Ok(0));
        for offset in 1..3 {
            assert_eq!(log.append("lost", Durability::Buffered), Ok(offset));
        }
        let generation = log.engine().generation();
        let mut subscription = log.engine().subscribe(Offset(1));
        log.fail();
        assert_eq!(log.engine().generation(), generation);
        assert_eq!(log.values().len(), 3, "until then they can be read");
        assert!(log.engine().sync().is_err(), "they will not be synced");

        assert_eq!(log.append("later", Durability::Synced), Ok(3));
        assert_ne!(log.engine().generation(), generation);
        let expected = [(0, "kept"), (3, "later")].map(|(at, value)| (at, value.to_owned()));
        assert_eq!(log.values(), expected);
        let lost = log.engine().read(Offset(2)).unwrap_err();
        assert_eq!(lost.kind(), ErrorKind::Gap, "{lost}");
        let gap = log.engine().locate(Offset(1)).unwrap().gap.unwrap();
        assert_eq!((gap.cause, gap.last), (GapCause::Lost, Offset(2)));
        match subscription.next_timeout(Duration::from_secs(60)) {
            Ok(Next::Record(record)) => assert_eq!(record.offset(), Offset(3)),
            found => panic!("{found:?}"),
        }
        drop(subscription);

        let reported = log.reported();
        let [.., reopened] = &reported[..] else {
            panic!("nothing was reported");
        };
        assert!(reopened.contains("was opened again"), "{reported:?}");
        assert!(reopened.contains("(offsets 1 to 2)"), "{reported:?}");
        assert!(log.engine().verify().unwrap().is_sound());
        log.engine().close_anyway().unwrap();
        let closed = log.append("never", Durability::Synced).unwrap_err();
        assert_eq!(closed.kind(), ErrorKind::Closed);
    }
}

#[test]
fn closing_a_failed_log_fails_if_records_are_lost() {
    for durability in [Durability::Buffered, Durability::Synced] {
        for log in Failing::both() {
            assert_eq!(log.append("a", durability), Ok(0));
            log.fail();
            let closed = match log.log {
                Log::Native(log) => log.close(),
                Log::Wasm(log) => log.close(),
            };
            assert_eq!(closed.is_ok(), durability == Durability::Synced);
        }
    }
}

#[test]
fn close_anyway_leaves_a_gap_after_a_failure_that_no_call_has_reported() {
    for log in Failing::both() {
        assert_eq!(log.append("kept", Durability::Synced), Ok(0));
        assert_eq!(log.append("lost", Durability::Buffered), Ok(1));
        log.poison();
        log.engine().close_anyway().unwrap();
        let reopened = proglog::Log::open(log.directory(), Options::new()).unwrap();
        let gap = reopened.locate(Offset(1)).unwrap().gap.unwrap();
        assert_eq!(gap.cause, GapCause::Lost);
    }
}

#[test]
fn a_subscription_that_has_read_lost_records_waits_through_the_reopening() {
    for log in Failing::both() {
        assert_eq!(log.append("lost", Durability::Buffered), Ok(0));
        let mut subscription = log.engine().subscribe(Offset(0));
        let mut next = move || match subscription.next_timeout(Duration::from_secs(60)) {
            Ok(Next::Record(record)) => record.offset().0,
            found => panic!("{found:?}"),
        };
        assert_eq!(next(), 0);
        log.fail();
        thread::scope(|scope| {
            let waiting = scope.spawn(next);
            assert_eq!(log.append("later", Durability::Synced), Ok(1));
            assert_eq!(waiting.join().unwrap(), 1);
        });
    }
}

#[test]
fn no_other_log_is_begun_where_one_was_removed() {
    for log in Failing::both() {
        assert_eq!(log.append("kept", Durability::Synced), Ok(0));
        let elsewhere = log.root.path().join("elsewhere");
        fs::rename(log.directory(), &elsewhere).unwrap();
        log.fail();
        for _ in 0..3 {
            let error = log.append("refused", Durability::Synced).unwrap_err();
            assert_eq!(error.kind(), ErrorKind::Poisoned);
            assert!(error.to_string().contains("No such file"), "{error}");
            assert!(log.engine().check().unwrap().is_err());
        }
        assert!(!log.directory().exists());
        assert_eq!(log.values(), [(0, "kept".to_owned())], "reads go on");
        // An empty directory contains no log either.
        fs::create_dir(log.directory()).unwrap();
        thread::sleep(PAUSE);
        let error = log.append("refused", Durability::Synced).unwrap_err();
        assert!(error.to_string().contains("there is no log in"), "{error}");
        assert!(fs::read_dir(log.directory()).unwrap().next().is_none());

        fs::remove_dir(log.directory()).unwrap();
        fs::rename(&elsewhere, log.directory()).unwrap();
        assert_eq!(log.append_when_reopened(), 1);
        assert_eq!(log.engine().check(), Some(Ok(())));
    }
}

#[test]
fn a_log_that_was_put_in_the_place_of_another_is_opened() {
    for log in Failing::both() {
        let backup = log.root.path().join("backup");
        assert_eq!(log.append("first", Durability::Synced), Ok(0));
        let reader = proglog::Log::open_read_only(log.directory(), Options::new()).unwrap();
        reader.snapshot(&backup).unwrap();
        for offset in 1..5 {
            assert_eq!(log.append("removed", Durability::Synced), Ok(offset));
        }
        let mut subscription = log.engine().subscribe(Offset(4));
        let found = subscription.next_timeout(Duration::from_secs(60));
        assert!(matches!(found, Ok(Next::Record(_))), "{found:?}");
        fs::remove_dir_all(log.directory()).unwrap();
        fs::rename(&backup, log.directory()).unwrap();
        log.fail();

        assert_eq!(log.append("other", Durability::Synced), Ok(1));
        let expected = [(0, "first"), (1, "other")].map(|(at, value)| (at, value.to_owned()));
        assert_eq!(log.values(), expected);
        let error = subscription.next_timeout(Duration::ZERO).unwrap_err();
        assert!(error.to_string().contains("continue from"), "{error}");
        // A truncation that precedes the seek is reported too.
        log.engine().reset().unwrap();
        for (offset, value) in expected {
            assert_eq!(log.append(&value, Durability::Synced), Ok(offset));
        }
        subscription.seek(Offset(1));
        subscription.next_timeout(Duration::ZERO).unwrap_err();
        drop(subscription);
        let reported = log.reported();
        let another = |line: &String| line.contains("holds another log than before");
        assert!(reported.iter().any(another), "{reported:?}");
        // The new log is locked.
        let other = proglog::Log::open(log.directory(), Options::new());
        assert!(matches!(other, Err(proglog::Error::Locked { .. })));
        log.engine().close_anyway().unwrap();
        let Failing { root, log, .. } = log;
        drop(log);
        let log = proglog::Log::open(root.path().join("log"), Options::new()).unwrap();
        assert_eq!(log.next_offset(), Offset(2));
    }
}

#[test]
fn another_log_of_the_same_length_is_noticed() {
    for log in Failing::both() {
        assert_eq!(log.append("first", Durability::Synced), Ok(0));
        fs::remove_dir_all(log.directory()).unwrap();
        let other = proglog::Log::open(log.directory(), Options::new()).unwrap();
        other.append("another").unwrap();
        other.close().unwrap();
        log.fail();
        assert_eq!(log.append("next", Durability::Synced), Ok(1));
        let reported = log.reported();
        let another = |line: &String| line.contains("holds another log than before");
        assert!(reported.iter().any(another), "{reported:?}");
    }
}

#[test]
fn all_is_synced_from_then_on() {
    for log in Failing::both() {
        assert_eq!(log.append("a", Durability::Buffered), Ok(0));
        assert_eq!(log.engine().durable_offset(), Ok(Offset(0)));
        log.engine().sync_from_now_on().unwrap();
        assert_eq!(log.engine().durable_offset(), Ok(Offset(1)));
        assert_eq!(log.append("b", Durability::Buffered), Ok(1));
        assert_eq!(log.engine().durable_offset(), Ok(Offset(2)));
    }
}

/// Replaces the log's directory with a snapshot of it.
#[cfg(unix)]
fn replace_directory(directory: &std::path::Path) {
    let backup = directory.with_extension("backup");
    let reader = proglog::Log::open_read_only(directory, Options::new()).unwrap();
    reader.snapshot(&backup).unwrap();
    fs::rename(directory, directory.with_extension("old")).unwrap();
    fs::rename(&backup, directory).unwrap();
}

#[cfg(unix)]
#[test]
fn no_change_is_confirmed_in_a_replaced_directory() {
    type Change = fn(&dyn Engine) -> Result<()>;
    fn buffer(log: &dyn Engine) -> Result<()> {
        let appended = log.append_batch_with(&[NewRecord::new("x")], Durability::Buffered.into());
        appended.map(drop)
    }
    let changes: [(&str, Change); 12] = [
        ("append", |log| {
            log.append_batch(&[NewRecord::new("x")]).map(drop)
        }),
        ("new segment", |log| {
            log.append_batch(&[NewRecord::new(&[0; 900])]).map(drop)
        }),
        ("sync", |log| buffer(log).and_then(|()| log.sync())),
        ("sync_from_now_on", |log| {
            buffer(log).and_then(|()| log.sync_from_now_on())
        }),
        ("close", |log| buffer(log).and_then(|()| log.close_anyway())),
        ("skip", |log| {
            log.skip_to_because(Offset(9), GapCause::Skipped)
        }),
        ("wide skip", |log| {
            log.skip_to_because(Offset(1 << 40), GapCause::Skipped)
        }),
        ("truncate_before", |log| log.truncate_before(Offset(2))),
        ("truncate_after", |log| log.truncate_after(Offset(0))),
        ("retention", |log| {
            log.enforce_retention_with(&proglog::Retention::new().bytes_max(1), None)
        }),
        ("redact", |log| log.redact(Offset(0)).map(drop)),
        ("reset", |log| log.reset()),
    ];
    for (name, change) in changes {
        for log in Failing::both_with(Options::new().segment_bytes_max(1000)) {
            for _ in 0..3 {
                log.append(&"x".repeat(600), Durability::Synced).unwrap();
            }
            replace_directory(&log.directory());
            let before = super::files(&log.directory());
            let error = change(log.engine()).expect_err(name);
            assert_eq!(error.kind(), ErrorKind::Io, "{name}: {error}");
            assert!(
                super::files(&log.directory()) == before,
                "{name} changed the new log"
            );
            if name == "new segment" {
                assert_eq!(log.append("next", Durability::Synced), Ok(3));
            }
        }
    }
}

#[cfg(unix)]
#[test]
fn a_failure_of_the_timer_refuses_the_next_append_without_doubt() {
    let is_refused_after = |log: Failing, pause| {
        assert_eq!(log.append("kept", Durability::Synced), Ok(0));
        fs::rename(log.directory(), log.root.path().join("elsewhere")).unwrap();
        assert_eq!(log.append("lost", Durability::Written), Ok(1));
        thread::sleep(pause);
        let appended = (log.engine()).append_batch_with(&[], Durability::Buffered.into());
        let error = appended.err().map(|it| it.to_string()).unwrap_or_default();
        println!("after {pause:?}: {error}");
        error.contains("removed or replaced") && error.contains("nothing was appended")
    };
    // Retry with longer pauses: on a slow disk the append may overlap the timer's sync and get a different error.
    let mut pauses = [100, 1000, 10_000, 60_000]
        .map(Duration::from_millis)
        .into_iter();
    assert!(pauses.any(|pause| {
        let logs = Failing::both_with(Options::new().sync_interval(Duration::from_millis(1)));
        logs.into_iter().all(|log| is_refused_after(log, pause))
    }));
}
