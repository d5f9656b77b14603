//! Appends that async code awaits.

use std::{
    sync::{Arc, Mutex, mpsc},
    task::{Context, Wake, Waker},
};

use futures_lite::{FutureExt, future::block_on};
use proglog::{
    AppendOptions, Durability, Error, Header, Log, NewRecord, Offset, Options, Result,
    storage::MemoryBackend,
};
use tempfile::tempdir;

fn spawnable<F: Future + Send + 'static>(future: F) -> F {
    future
}

#[test]
fn a_thousand_appends_keep_their_order_and_are_durable_when_they_end() -> Result<()> {
    let directory = tempdir().unwrap();
    let log = Log::open(&directory, Options::new().segment_bytes_max(2000))?;
    let appends = (0..1000).map(|n| spawnable(log.append_async(&n.to_string())));
    for (n, append) in (0..).zip(Vec::from_iter(appends)) {
        assert_eq!(block_on(append)?, Offset(n));
        assert!(log.durable_offset() > Offset(n));
        assert_eq!(log.read(Offset(n))?.value(), n.to_string().as_bytes());
    }
    Ok(())
}

#[test]
fn each_append_has_its_own_options_and_its_own_error() -> Result<()> {
    let directory = tempdir().unwrap();
    let log = Log::open(&directory, Options::new().record_bytes_max(200))?;
    let headers = [Header::new("trace", "4bf9")];
    let record = NewRecord::new("paid").key("k").headers(&headers);
    let record = record.timestamp_ms(7).appended_ms(9).producer("shop", 5);
    let expecting = |offset: u64| AppendOptions::new().expected_next_offset(offset);
    let (first, retry) = (log.append_async(record), log.append_async(record));
    let too_large = log.append_async(&[0; 300]);
    let late = log.append_batch_async(["late"], expecting(0));
    let batch = log.append_batch_async(["a", "b"], expecting(1));
    assert_eq!((block_on(first)?, block_on(retry)?), (Offset(0), Offset(0)));
    assert!(matches!(block_on(too_large), Err(Error::TooLarge { .. })));
    assert!(matches!(block_on(late), Err(Error::Conflict { .. })));
    assert_eq!(block_on(batch)?, Offset(1)..Offset(3));
    block_on(log.append_batch_async(["unsynced"], Durability::Buffered))?;
    assert_eq!(
        (log.durable_offset(), log.next_offset()),
        (Offset(3), Offset(4))
    );

    let blocking = Log::open_on(MemoryBackend::new(), Options::new())?;
    let appended = blocking.append_async(record);
    assert_eq!(
        blocking.read(Offset(0))?.frame(),
        log.read(Offset(0))?.frame()
    );
    block_on(appended).map(drop)
}

#[test]
fn dropped_futures_append_all_the_same_before_the_log_closes() -> Result<()> {
    let directory = tempdir().unwrap();
    let log = Log::open(&directory, Options::new())?;
    (0..1000).for_each(|_| drop(log.append_async("event")));
    let last = log.append_async("last");
    drop(log);
    assert_eq!(block_on(last)?, Offset(1000));
    assert_eq!(
        Log::open(&directory, Options::new())?.next_offset(),
        Offset(1001)
    );
    Ok(())
}

#[test]
fn no_call_overtakes_earlier_awaited_appends() -> Result<()> {
    /// A call after 100 appends, and the next offset that it leaves.
    type Case = (fn(&Log) -> Result<()>, u64);
    let cases: [Case; 9] = [
        (
            |log| log.append("later").map(|it| assert_eq!(it.0, 100)),
            101,
        ),
        (
            |log| {
                log.append_batch_with(["later"], Durability::Buffered)
                    .map(|it| assert_eq!(it.start.0, 100))
            },
            101,
        ),
        (
            |log| log.sync().map(|()| assert_eq!(log.durable_offset().0, 100)),
            100,
        ),
        (
            |log| {
                log.producer_last("app")
                    .map(|it| assert_eq!(it.unwrap().sequence, 99))
            },
            100,
        ),
        (|log| log.truncate_after(Offset(49)), 50),
        (
            |log| {
                log.truncate_before(Offset(100))
                    .map(|()| assert!(log.lowest_offset().0 > 0))
            },
            100,
        ),
        (|log| log.redact(Offset(99)).map(drop), 100),
        (|log| log.skip_to(Offset(105)), 105),
        (Log::reset, 0),
    ];
    for (call, next) in cases.repeat(3) {
        let directory = tempdir().unwrap();
        let log = Log::open(&directory, Options::new().segment_bytes_max(3000))?;
        let append = |n| log.append_async(NewRecord::new("event").producer("app", n));
        let appends = Vec::from_iter((0..100).map(append));
        call(&log)?;
        for (n, append) in (0..).zip(appends) {
            assert_eq!(block_on(append)?, Offset(n));
        }
        assert_eq!((log.next_offset().0, log.queued_bytes()), (next, 0));
    }
    Ok(())
}

#[test]
fn a_thousand_appends_of_each_producer_can_be_retried() -> Result<()> {
    let directory = tempdir().unwrap();
    let log = Log::open(&directory, Options::new())?;
    let append = |n: u64| {
        let id = if n.is_multiple_of(2) { "even" } else { "odd" };
        log.append_async(NewRecord::new("event").producer(id, n))
    };
    (0..2050).for_each(|n| drop(append(n)));
    for (n, retry) in (2..).zip(Vec::from_iter((2..2050).map(append))) {
        assert_eq!(block_on(retry)?, Offset(n));
    }
    let forgotten = block_on(append(0));
    assert!(matches!(forgotten, Err(Error::SequenceConflict { .. })));
    assert_eq!(log.next_offset(), Offset(2050));
    Ok(())
}

#[test]
fn the_queue_counts_appends_whose_futures_were_dropped() -> Result<()> {
    static STALL: Mutex<()> = Mutex::new(());
    let clock = proglog::Clock::custom(|| STALL.lock().map_or(0, |_| 1));
    let directory = tempdir().unwrap();
    let log = Log::open(&directory, Options::new().clock(clock))?;
    let stall = STALL.lock().unwrap();
    (0..100).for_each(|_| drop(log.append_async(&[1; 10_000])));
    let queued = log.queued_bytes();
    drop(stall);
    assert!((1_000_000..1_100_000).contains(&queued), "{queued}");
    block_on(log.append_batch_async::<&str>([], AppendOptions::new()))?;
    assert_eq!((log.next_offset().0, log.queued_bytes()), (100, 0));
    Ok(())
}

/// A task that owns a log, and ends when it is woken, as under an executor that is shutting down.
struct Task(Mutex<Option<Log>>, mpsc::Sender<()>, bool);

impl Wake for Task {
    fn wake(self: Arc<Self>) {
        let Self(log, woken, panics) = &*self;
        let log = log.lock().unwrap().take();
        drop(log.as_ref().map(|it| it.append_async("last")));
        drop(log);
        woken.send(()).unwrap();
        assert!(!panics, "this waker panics on purpose");
    }
}

/// Hands the log to a task that an append wakes. Returns a clone if the task panics.
fn wake_task(log: Log, panics: bool) -> Option<Log> {
    let (woken, is_woken) = mpsc::channel();
    let task = Arc::new(Task(Mutex::default(), woken, panics));
    let (waker, kept) = (Waker::from(Arc::clone(&task)), panics.then(|| log.clone()));
    let mut owned = task.0.lock().unwrap();
    let log = owned.insert(log);
    while (log
        .append_async("event")
        .poll(&mut Context::from_waker(&waker)))
    .is_ready()
    {}
    drop(owned);
    is_woken.recv().unwrap();
    kept
}

#[test]
fn a_waker_may_drop_the_last_clone() -> Result<()> {
    let directory = tempdir().unwrap();
    wake_task(Log::open(&directory, Options::new())?, false);
    let log = Log::open(&directory, Options::new())?;
    assert_eq!(log.read(Offset(log.next_offset().0 - 1))?.value(), b"last");
    Ok(())
}

#[test]
fn appends_keep_their_order_while_a_clone_closes_the_log() -> Result<()> {
    for _ in 0..20 {
        let directory = tempdir().unwrap();
        let log = Log::open(&directory, Options::new())?;
        let (closing, mut appends) = (log.clone(), vec![log.append_async("event")]);
        let closer = std::thread::spawn(|| closing.close());
        while !closer.is_finished() && appends.len() < 2000 {
            appends.push(log.append_async("event"));
        }
        closer.join().unwrap()?;
        for (n, append) in (0..).zip(appends) {
            match block_on(append) {
                Err(Error::Closed) => assert!(log.next_offset() <= Offset(n)),
                appended => assert_eq!(appended?, Offset(n)),
            }
        }
    }
    Ok(())
}

#[test]
fn after_a_panic_of_the_thread_appends_fail_instead_of_hanging() -> Result<()> {
    let directory = tempdir().unwrap();
    let log = wake_task(Log::open(&directory, Options::new())?, true).unwrap();
    let failed = block_on(log.append_async("event"));
    assert!(matches!(failed, Err(Error::Poisoned { .. })), "{failed:?}");
    Ok(())
}

#[test]
#[cfg(unix)]
fn a_failed_sync_fails_every_waiting_append() -> Result<()> {
    let root = tempdir().unwrap();
    let log = Log::open(root.path().join("log"), Options::new())?;
    log.append("kept")?;
    std::fs::rename(root.path().join("log"), root.path().join("moved")).unwrap();
    for append in Vec::from_iter((0..100).map(|_| log.append_async("event"))) {
        assert!(block_on(append).is_err());
    }
    assert_eq!(log.durable_offset(), Offset(1));
    Ok(())
}
