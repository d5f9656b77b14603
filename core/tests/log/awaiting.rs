//! Appends that async code awaits.

use std::{
    sync::{Arc, Mutex, mpsc},
    task::{Context, Wake, Waker},
};

use futures_lite::{FutureExt, future::block_on};
use proglog::{
    AppendOptions, Durability, Error, Header, Log, MemoryBackend, NewRecord, Offset, Options,
    Result,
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
