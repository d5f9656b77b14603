//! Awaited appends and timed syncs, while the background threads start and stop. Only a log in a directory has them.

use std::{sync::Arc, task::Wake, time::Duration};

use shuttle::future::block_on;
use tempfile::TempDir;

use super::*;
use crate::log::shared::subscribers::Waiting;

/// Long enough for the threads of an idle log to end.
const PAUSE: Duration = Duration::from_secs(6);

/// Prefers a file system in memory, because the syncs of a disk would take most of the time.
fn directory() -> TempDir {
    TempDir::new_in("/dev/shm")
        .or_else(|_| TempDir::new())
        .unwrap()
}

#[test]
fn close_completes_every_awaited_append() {
    explore(|| {
        let (directory, options) = (directory(), options(any(&[1, 100])));
        let log = Log::open(&directory, options.clone()).unwrap();
        let earlier = log.append_async("a");
        let writers =
            ["b", "c"].map(|it| spawn(&log, move |log| (it, block_on(log.append_async(it)))));
        log.close().unwrap();
        let mut appends = vec![("a", Ok(block_on(earlier).unwrap()))];
        appends.extend(writers.map(|writer| writer.join().unwrap()));
        assert_has_acknowledged(&Log::open(&directory, options).unwrap(), &appends);
    });
}

#[test]
fn awaited_appends_keep_their_order_while_idle_threads_end() {
    explore(|| {
        let directory = directory();
        let log = Log::open(&directory, options(any(&[2, 100]))).unwrap();
        block_on(log.append_async("a")).unwrap();
        let clock = thread::spawn(|| {
            for _ in 0..3 {
                simulated::advance_clock(PAUSE);
                thread::yield_now();
            }
        });
        assert_eq!(block_on(log.append_async("b")).unwrap(), Offset(1));
        let awaited = log.append_async("c");
        assert_eq!(log.append_with("d", any_durability()).unwrap(), Offset(3));
        assert_eq!(block_on(awaited).unwrap(), Offset(2));
        assert!(log.durable_offset() > Offset(2));
        assert_eq!(log.queued_bytes(), 0);
        log.close().unwrap();
        clock.join().unwrap();
    });
}

#[test]
fn the_sync_interval_outlasts_the_worker_thread() {
    explore(|| {
        let directory = directory();
        let options = options(100).sync_interval(any(&[PAUSE / 2, PAUSE * 4]));
        let log = Log::open(&directory, options).unwrap();
        let writers = ["a", "b"].map(|record| {
            spawn(&log, move |log| {
                let offset = log.append_with(record, Durability::Written).unwrap();
                // If the sync is forgotten, this exceeds `STEPS_MAX`.
                while log.durable_offset() <= offset {
                    simulated::advance_clock(PAUSE);
                    thread::yield_now();
                }
            })
        });
        for writer in writers {
            writer.join().unwrap();
        }
        log.close().unwrap();
    });
}

#[test]
fn maintenance_awaited_appends_and_close_do_not_deadlock() {
    const CALLS: &[fn(Log) -> Result<()>] = &[
        Log::close,
        |log| log.sync(),
        |log| block_on(log.append_async("late")).map(drop),
        |log| log.truncate_before(Offset(1)),
        |log| log.truncate_after(Offset(1)),
        |log| log.redact(Offset(2)).map(drop),
        |log| log.compact(&crate::log::Compaction::new()).map(drop),
        |log| log.verify().map(drop),
        |log| log.reserve(4096),
    ];
    explore(|| {
        let (directory, options) = (directory(), options(any(&[1, 2, 100])));
        let log = Log::open(&directory, options.clone()).unwrap();
        let appends = ["a", "kept", "c"].map(|it| log.append_async(it));
        let callers = [(); 3].map(|()| spawn(&log, any(CALLS)));
        // The thread that drops the last clone closes the log.
        drop(log);
        for result in callers.map(|caller| caller.join().unwrap()) {
            match result {
                Ok(()) | Err(Error::Closed) => {}
                // Another call has removed the record that was to be redacted.
                Err(Error::OffsetOutOfRange { offset, .. } | Error::Gap { offset, .. }) => {
                    assert_eq!(offset, Offset(2))
                }
                Err(e) => panic!("{e}"),
            }
        }
        assert_eq!(appends.map(|it| block_on(it).unwrap().0), [0, 1, 2]);
        assert_eq!(
            value(Log::open(&directory, options).unwrap().read(Offset(1))),
            "kept"
        );
    });
}

/// Two programs use a directory in turn. Each makes any calls, may fail, and closes the log while calls still run.
#[test]
fn a_closed_log_keeps_its_limit_and_leaves_the_next_writer_alone() {
    const LIMIT: u64 = 100;
    const CALLS: &[fn(Log) -> Result<()>] = &[
        |log| log.sync(),
        |log| log.reserve(4096),
        |log| log.verify().map(drop),
        |log| log.compact(&crate::log::Compaction::new()).map(drop),
    ];
    explore(|| {
        let directory = directory();
        let options = options(any(&[1, 100])).retention(crate::Retention::new().bytes_max(LIMIT));
        let log = Log::open(&directory, options.clone()).unwrap();
        for _ in 0..3 {
            let offset = log.append_with(&[1; 60], any_durability()).unwrap();
            if any(&[false, false, true]) {
                // Retention may have removed the record meanwhile.
                let _ = log.redact(offset);
            }
        }
        let callers = [(); 2].map(|()| spawn(&log, any(CALLS)));
        let fails = any(&[false, true]);
        if fails {
            log.shared.status.poison_with("a write failed".to_owned());
        }
        assert_eq!(log.close().is_err(), fails);
        let next = Log::open(&directory, options.retention(crate::Retention::new())).unwrap();
        let sealed = next.segments().into_iter().rev().skip(1);
        assert!(fails || sealed.map(|it| it.store_bytes).sum::<u64>() <= LIMIT);
        let offset = next.append("next").unwrap();
        for caller in callers {
            let _ = caller.join().unwrap();
        }
        next.close().unwrap();
        let log = Log::open_read_only(&directory, Options::new()).unwrap();
        assert_eq!(value(log.read(offset)), "next");
    });
}

#[test]
fn the_waker_of_a_subscription_can_close_the_log() {
    struct Closer(Log);

    impl Wake for Closer {
        fn wake(self: Arc<Self>) {
            self.0.clone().close().unwrap();
        }
    }

    explore(|| {
        let (directory, options) = (directory(), options(any(&[1, 100])));
        let log = Log::open(&directory, options.clone()).unwrap();
        let _waiting = Waiting::begin(
            log.shared.status.subscribers(),
            Arc::new(Closer(log.clone())).into(),
        );
        let writers = [
            spawn(&log, |log| ("a", block_on(log.append_async("a")))),
            spawn(&log, |log| ("b", log.append_with("b", any_durability()))),
        ];
        let appends = writers.map(|writer| writer.join().unwrap());
        log.close().unwrap();
        assert_has_acknowledged(&Log::open(&directory, options).unwrap(), &appends);
    });
}
