//! Only one thread at a time, the leader, may sync, seal and truncate. No thread waits forever to become the leader. If
//! the leader panics, the log is poisoned and the other threads get an error.
#![cfg(not(target_family = "wasm"))]

use std::{
    panic::{AssertUnwindSafe, catch_unwind},
    sync::{
        Arc,
        atomic::{
            AtomicBool, AtomicU64,
            Ordering::{Relaxed, SeqCst},
        },
    },
    thread,
    time::Duration,
};

use proglog::{Error, Log, Offset, Options, Result, storage::MemoryBackend};

use super::hooked::Hooked;

/// A disk that counts its syncs. Each sync takes a while, or panics if `panics` is set.
#[derive(Clone, Debug, Default)]
struct Disk {
    files: MemoryBackend,
    syncs: Arc<AtomicU64>,
    panics: Arc<AtomicBool>,
}

impl Disk {
    fn backend(&self) -> Hooked {
        let Self {
            files,
            syncs,
            panics,
        } = self.clone();
        Hooked::new(files, move |operation, _, _| {
            if operation == "sync" {
                assert!(!panics.load(SeqCst), "this sync panics for the test");
                thread::sleep(Duration::from_micros(20));
                syncs.fetch_add(1, Relaxed);
            }
        })
    }
}

#[test]
fn a_truncation_waits_for_no_more_than_the_sync_that_runs() {
    // Use the median of five runs, because the sync count is inflated whenever this thread is descheduled.
    let mut longest: Vec<u64> = (0..5).map(|_| longest_wait()).collect();
    longest.sort_unstable();
    assert!(longest[2] <= 20, "{longest:?} syncs");
}

/// Truncates the log several times while other threads append. Returns the highest number of syncs that ran during one
/// truncation.
fn longest_wait() -> u64 {
    let disk = Disk::default();
    let log = Log::open_on(disk.backend(), Options::new()).expect("opened");
    let stop = AtomicBool::new(false);
    thread::scope(|scope| {
        for _ in 0..32 {
            scope.spawn(|| {
                while !stop.load(Relaxed) {
                    log.append("again and again").expect("appended");
                }
            });
        }
        let waits = (0..40).map(|_| {
            // Wait until the other threads are appending again.
            let go_on = disk.syncs.load(Relaxed) + 20;
            while disk.syncs.load(Relaxed) < go_on {
                thread::yield_now();
            }
            let before = disk.syncs.load(Relaxed);
            log.truncate_before(Offset(0)).expect("truncated");
            disk.syncs.load(Relaxed) - before
        });
        let longest = waits.max().unwrap_or_default();
        stop.store(true, Relaxed);
        longest
    })
}

#[test]
fn a_panic_while_syncing_poisons() -> Result<()> {
    let disk = Disk::default();
    let log = Log::open_on(disk.backend(), Options::new())?;
    log.append("kept")?;
    disk.panics.store(true, SeqCst);
    let append = AssertUnwindSafe(|| log.append("unknown").map(drop));
    assert!(catch_unwind(append).is_err());
    disk.panics.store(false, SeqCst);
    for refused in [log.append("refused").map(drop), log.sync()] {
        match refused {
            Err(Error::Poisoned { cause }) => assert!(cause.contains("panicked"), "{cause}"),
            other => panic!("{other:?}"),
        }
    }
    assert_eq!(log.read(Offset(0))?.value(), b"kept");
    assert_eq!(log.durable_offset(), Offset(1));
    drop(log);
    let log = Log::open_on(disk.backend(), Options::new())?;
    log.append("goes on")?;
    Ok(())
}

#[test]
fn a_destructor_may_change_the_log_during_another_panic() -> Result<()> {
    type Change = fn(&Log<MemoryBackend>) -> Result<()>;
    struct Guard<'a>(&'a Log<MemoryBackend>, Change, &'a mut Result<()>);
    impl Drop for Guard<'_> {
        fn drop(&mut self) {
            *self.2 = (self.1)(self.0);
        }
    }
    let changes: [Change; 8] = [
        |log| log.ship_with(|_, _| Ok(())).map(drop),
        |log| log.truncate_before(Offset(2)),
        |log| log.truncate_after(Offset(0)),
        |log| log.redact(Offset(1)).map(drop),
        |log| log.append("last words").map(drop),
        |log| log.verify().map(drop),
        |log| log.clone().close(),
        Log::reset,
    ];
    for change in changes {
        let log = Log::open_on(MemoryBackend::new(), Options::new().segment_bytes_max(100))?;
        for _ in 0..3 {
            log.append(&[7; 60])?;
        }
        let mut changed = Err(Error::Closed);
        let unrelated = catch_unwind(AssertUnwindSafe(|| {
            let _guard = Guard(&log, change, &mut changed);
            panic!("this panic is part of the test");
        }));
        assert!(unrelated.is_err());
        changed?;
        log.close()?;
    }
    Ok(())
}
