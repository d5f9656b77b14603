//! Tests a module that fails. `tests/tests/suites/either_import/` has what the native log does too.

use std::{
    pin::pin,
    sync::Barrier,
    task::{Context, Poll, Waker},
    thread,
    time::Duration,
};

use proglog_engine::lock;
use tempfile::tempdir;

use super::*;

/// Destroys the guest's state, so that its next call traps.
fn break_guest(log: &Log) {
    let mut guest = lock(&log.handle.runner.guest);
    guest.as_mut().unwrap().overwrite_memory(0xa5);
}

#[track_caller]
fn assert_trapped<T: fmt::Debug>(result: Result<T>) {
    let Err(Error::Io { source, .. }) = result else {
        panic!("{result:?}");
    };
    let cause = source.downcast::<crate::Error>().unwrap();
    assert_eq!(cause.kind(), crate::ErrorKind::Trapped);
}

#[test]
fn a_trap_poisons_the_log_until_it_is_opened_again() -> Result<()> {
    let calls: [fn(&Log); 4] = [
        |log| assert_trapped(log.read(Offset(0))),
        |log| assert_trapped(log.append("no")),
        |log| assert_trapped(log.sync()),
        // This method cannot fail, so it answers from the files.
        |log| assert_eq!(log.next_offset(), Offset(1)),
    ];
    for call in calls {
        let directory = tempdir().unwrap();
        let log = Log::open(&directory, Options::new())?;
        log.append("synced")?;
        log.append_with("lost", Durability::Buffered)?;
        let mut subscription = log.subscribe(Offset(2));
        break_guest(&log);
        call(&log);

        let refused = [
            log.append("no").map(drop),
            log.sync(),
            log.truncate_after(Offset(0)),
            log.check_poisoned(),
            subscription.next_timeout(Duration::from_secs(60)).map(drop),
            log.clone().close(),
        ];
        for refused in refused {
            assert!(
                matches!(refused, Err(Error::Poisoned { .. })),
                "{refused:?}"
            );
        }
        assert_eq!(log.read(Offset(0))?.value(), b"synced");
        // As after a crash of a native log, the offset of the lost record is used again.
        assert_eq!(
            Log::open(&directory, Options::new())?.append("next")?,
            Offset(1)
        );
    }
    Ok(())
}

#[test]
fn a_trap_ends_a_waiting_subscription() -> Result<()> {
    let directory = tempdir().unwrap();
    let log = Log::open(&directory, Options::new())?;
    let mut subscription = log.subscribe(Offset(0));
    let waiting = thread::spawn(move || subscription.next_timeout(Duration::from_secs(120)));
    while log
        .handle
        .runner
        .waits
        .load(std::sync::atomic::Ordering::SeqCst)
        == 0
    {
        thread::yield_now();
    }
    break_guest(&log);
    assert_trapped(log.read(Offset(0)));
    assert!(matches!(
        waiting.join().unwrap(),
        Err(Error::Poisoned { .. })
    ));
    Ok(())
}

#[test]
fn no_thread_appends_after_a_trap() -> Result<()> {
    let directory = tempdir().unwrap();
    let log = Log::open(&directory, Options::new())?;
    let started = Barrier::new(4);
    let append_until_error = || {
        let mut last = log.append("a").unwrap();
        started.wait();
        loop {
            match log.append("a") {
                Ok(offset) => last = offset,
                Err(Error::Io { .. } | Error::Poisoned { .. }) => return last,
                Err(e) => panic!("{e}"),
            }
        }
    };
    let last = thread::scope(|scope| {
        let threads = [(); 3].map(|()| scope.spawn(append_until_error));
        started.wait();
        break_guest(&log);
        threads.map(|it| it.join().unwrap()).into_iter().max()
    });
    drop(log);
    assert!(Some(Log::open(&directory, Options::new())?.next_offset()) > last);
    Ok(())
}

#[test]
fn a_read_only_log_continues_after_a_trap() -> Result<()> {
    let directory = tempdir().unwrap();
    Log::open(&directory, Options::new())?.append("a")?;
    let log = Log::open_read_only(&directory, Options::new())?;
    break_guest(&log);
    assert_trapped(log.read(Offset(0)));
    assert_eq!(log.read(Offset(0))?.value(), b"a");
    log.check_poisoned()?;
    log.close()
}

#[test]
fn a_record_above_the_memory_limit_is_refused_without_a_loss() -> Result<()> {
    let (directory, options) = (
        tempdir().unwrap(),
        Options::new().durability(Durability::Buffered),
    );
    let mut limits = Limits::of(&options);
    limits.memory_bytes_max = 4 << 20;
    let log = Log::open_with_limits(&directory, options, limits)?;
    log.append("a")?;
    let refused = log.append(&vec![0; 5 << 20]).unwrap_err();
    assert!(
        matches!(&refused, Error::Io { source, .. } if source.kind() == std::io::ErrorKind::OutOfMemory)
    );
    assert!(
        refused.to_string().contains("memory_bytes_max"),
        "{refused}"
    );
    let refused = log.append(&vec![0; 17 << 20]).unwrap_err();
    assert!(matches!(
        refused,
        Error::TooLarge {
            what: "a record",
            bytes_max: 16_777_216,
            ..
        }
    ));
    // An awaited append gets the same error, which does not fail the next one.
    let awaited = [log.append_async(&vec![0; 17 << 20]), log.append_async("b")];
    log.sync()?;
    let mut context = Context::from_waker(Waker::noop());
    let results = awaited.map(|it| pin!(it).poll(&mut context));
    assert!(
        matches!(
            results,
            [
                Poll::Ready(Err(Error::TooLarge { .. })),
                Poll::Ready(Ok(Offset(1)))
            ]
        ),
        "{results:?}"
    );
    log.close()?;
    limits.memory_bytes_max = 1 << 20;
    let refused = Log::open_with_limits(&directory, Options::new(), limits);
    assert!(matches!(refused, Err(Error::InvalidArgument(_))));
    Ok(())
}

#[cfg(unix)]
#[test]
fn an_error_from_the_module_has_the_number_of_the_operating_system() -> Result<()> {
    let directory = tempdir().unwrap();
    let options = Options::new().segment_bytes_max(1);
    let log = Log::open(&directory, options.clone())?;
    log.append("a")?;
    log.append("b")?;
    log.close()?;
    let log = Log::open(&directory, options)?;
    std::fs::remove_file(directory.path().join("0.store")).unwrap();
    let Err(Error::Io { source, .. }) = log.read(Offset(0)) else {
        panic!("the read did not fail");
    };
    assert_eq!(
        source.raw_os_error(),
        Some(rustix::io::Errno::NOENT.raw_os_error()),
        "{source:?}"
    );
    Ok(())
}

#[test]
fn the_guest_of_a_closed_log_cannot_write() -> Result<()> {
    let directory = tempdir().unwrap();
    let log = Log::open(&directory, Options::new())?;
    log.append("a")?;
    // Revoke the directory without telling the guest, which then acts like one that ignores its close.
    log.handle.runner.directory().revoke();
    let store = || std::fs::read(directory.path().join("0.store")).unwrap();
    let before = store();
    assert!(matches!(log.append("b"), Err(Error::Io { .. })));
    drop(log);
    assert_eq!(store(), before);
    Ok(())
}

#[test]
fn retention_removes_nothing_for_lack_of_memory() -> Result<()> {
    let options = Options::new()
        .durability(Durability::Written)
        .retention(Retention::new().bytes_max(8 << 20))
        .open_segments_max(std::num::NonZero::<u8>::MIN);
    for kib in (2048..2900).step_by(256) {
        let directory = tempdir().unwrap();
        let log = proglog::Log::open(&directory, options.clone())?;
        for bytes in [900_000, 900_000, 900_000, 900_000, 200_000, 1] {
            log.append(&vec![1; bytes])?;
        }
        log.close()?;
        let mut limits = Limits::of(&options);
        limits.memory_bytes_max = kib << 10;
        let log = Log::open_with_limits(&directory, options.clone(), limits)?;
        // Use up the memory. Any of these calls may be refused.
        let _ = log.enforce_retention();
        let _ = (0..30).try_for_each(|_| log.append_batch(vec![""; 1000]).map(drop));
        let _ = log.read_batch(Offset(6), 600_000);
        let _ = log.enforce_retention();
        assert_eq!(log.lowest_offset(), Offset(0), "{kib} KiB");
    }
    Ok(())
}
