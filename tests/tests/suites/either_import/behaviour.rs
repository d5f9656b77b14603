//! What the documentation of `Log` promises, beyond the methods of `Engine`.

use std::{
    io,
    num::NonZero,
    panic::{RefUnwindSafe, UnwindSafe},
    pin::Pin,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, AtomicU64, Ordering::SeqCst},
        mpsc,
    },
    task::{Context, Wake, Waker},
    thread,
    time::{Duration, Instant},
};

use futures_lite::{
    Stream, StreamExt,
    future::{block_on, poll_once},
};
use tempfile::{TempDir, tempdir};

use super::api::{
    AppendOptions, Appending, Clock, Durability, Error, Log, NewRecord, Offset, Options, Record,
    Result, Retention, Scan, Subscription,
};

fn open(options: Options) -> (TempDir, Log) {
    let directory = tempdir().unwrap();
    let log = Log::open(&directory, options).unwrap();
    (directory, log)
}

fn text(records: impl Iterator<Item = Result<Record>>) -> String {
    let values = records.flat_map(|it| it.unwrap().value().to_vec());
    String::from_utf8(values.collect()).unwrap()
}

#[test]
fn handles_and_iterators_can_move_between_threads() {
    fn is_shareable<T: Send + Sync + Unpin + UnwindSafe + RefUnwindSafe + std::fmt::Debug>() {}
    is_shareable::<Log>();
    is_shareable::<Scan<'_>>();
    is_shareable::<Subscription>();
}

#[test]
fn a_close_ends_changes_for_all_clones_but_not_reads() -> Result<()> {
    let (directory, log) = open(Options::new().durability(Durability::Buffered));
    let (clone, subscription) = (log.clone(), log.subscribe(Offset(0)));
    log.append_batch(["a", "b"])?;
    log.close()?;
    assert!(matches!(clone.append("c"), Err(Error::Closed)));
    assert!(matches!(clone.reset(), Err(Error::Closed)));
    assert!(matches!(
        block_on(clone.append_async("c")),
        Err(Error::Closed)
    ));

    let next_writer = Log::open(&directory, Options::new())?;
    assert!(next_writer.recovery_report().segments.is_empty());
    next_writer.append("c")?;
    assert_eq!(text(clone.scan(..)), "ab");
    assert_eq!(text(subscription), "ab");
    assert_eq!(clone.durable_offset(), Offset(2));
    clone.close()?;
    let locked = Log::open(&directory, Options::new());
    assert!(matches!(locked, Err(Error::Locked { .. })));
    assert_eq!(text(next_writer.scan(..)), "abc");
    Ok(())
}

#[test]
fn dropping_the_last_clone_closes_the_log_after_its_awaited_appends() -> Result<()> {
    let (directory, log) = open(Options::new());
    let subscription = log.subscribe(Offset(0));
    let reader = thread::spawn(move || text(subscription));
    let appending = log.clone().append_async("a");
    drop((log.append_async("b"), log));
    assert_eq!(
        Log::open(&directory, Options::new())?.next_offset(),
        Offset(2)
    );
    assert_eq!(block_on(appending)?, Offset(0));
    assert_eq!(reader.join().unwrap(), "ab");
    Ok(())
}

#[test]
fn an_append_beside_a_close_is_stored_if_and_only_if_it_succeeds() -> Result<()> {
    for _ in 0..10 {
        let (directory, log) = open(Options::new());
        let append_until_closed = |log: Log| {
            let error = |_| log.append("x").err();
            let (count, error) = (0..).find_map(|n| Some((n, error(n)?))).unwrap();
            assert!(matches!(error, Error::Closed), "{error}");
            count
        };
        let threads = [log.clone(), log.clone(), log.clone()]
            .map(|log| thread::spawn(move || append_until_closed(log)));
        log.subscribe(Offset(0)).nth(5).unwrap()?;
        log.close()?;
        let appended: u64 = threads.into_iter().map(|it| it.join().unwrap()).sum();
        assert_eq!(
            Log::open(&directory, Options::new())?.next_offset(),
            Offset(appended)
        );
    }
    Ok(())
}

#[test]
fn awaited_appends_keep_their_order_and_precede_later_calls() -> Result<()> {
    let (_directory, log) = open(Options::new());
    let record = |n| NewRecord::new("a").producer("p", n);
    let futures: Vec<Appending<Offset>> = (0..200).map(|n| log.append_async(record(n))).collect();
    assert_eq!(log.append_with("b", Durability::Buffered)?, Offset(200));
    drop(log.append_async("c"));
    log.sync()?;
    assert_eq!((log.durable_offset(), log.queued_bytes()), (Offset(202), 0));
    for (future, offset) in futures.into_iter().zip(0..) {
        assert_eq!(block_on(future)?, Offset(offset));
    }
    // The log remembers more awaited appends of a producer than the usual 16.
    assert_eq!(block_on(log.append_async(record(3)))?, Offset(3));
    let if_empty = AppendOptions::new().expected_next_offset(0);
    let refused = block_on(log.append_batch_async(["d"], if_empty));
    assert!(matches!(
        refused,
        Err(Error::Conflict {
            next_offset: Offset(202),
            ..
        })
    ));
    Ok(())
}

#[test]
fn a_scan_sees_later_records_unless_it_has_begun_from_the_back() -> Result<()> {
    let (_directory, log) = open(Options::new());
    log.append_batch(["a", "b", "c"])?;
    let (mut forwards, mut both) = (log.scan(..), log.scan(..));
    assert_eq!(forwards.next_borrowed().unwrap()?.value(), b"a");
    assert_eq!(both.next_back().unwrap()?.value(), b"c");
    log.append("d")?;
    assert_eq!((&*text(forwards), &*text(both)), ("bcd", "ab"));
    assert_eq!(
        text(log.scan(Offset(0) + 1..=Offset(u64::MAX)).rev()),
        "dcb"
    );
    assert_eq!(text(log.scan(Offset(u64::MAX)..)), "");
    Ok(())
}

#[test]
fn a_scan_returns_no_record_that_was_removed_after_it_read_ahead() -> Result<()> {
    let (_directory, log) = open(Options::new());
    log.append_batch(["a", "b", "c", "d"])?;
    let mut scan = log.scan(..);
    assert_eq!(text(scan.by_ref().take(2)), "ab");
    log.truncate_after(Offset(1))?;
    log.append("x")?;
    assert_eq!(text(scan), "x");
    Ok(())
}

#[test]
fn appends_refreshes_and_a_close_wake_a_stream() -> Result<()> {
    let (directory, log) = open(Options::new());
    let reader = Log::open_read_only(&directory, Options::new())?;
    let streams = [&log, &reader].map(|log| {
        let mut stream = log.subscribe(Offset(0)).into_stream();
        assert!(block_on(poll_once(stream.next())).is_none());
        thread::spawn(move || text(block_on(stream.collect::<Vec<_>>()).into_iter()))
    });
    for value in ["a", "b"] {
        thread::sleep(Duration::from_millis(20));
        log.append(value)?;
        reader.refresh()?;
    }
    log.close()?;
    reader.close()?;
    assert_eq!(streams.map(|it| it.join().unwrap()), ["ab", "ab"]);
    Ok(())
}

#[test]
#[cfg(unix)]
fn a_failed_sync_poisons_the_log_until_it_is_opened_again() -> Result<()> {
    use std::fs;

    use super::api::Next;

    let root = tempdir().unwrap();
    let (directory, moved) = (root.path().join("log"), root.path().join("moved"));
    let log = Log::open(&directory, Options::new())?;
    log.append("a")?;
    let mut subscription = log.subscribe(Offset(1));
    fs::rename(&directory, &moved).unwrap();
    assert!(matches!(log.append("b"), Err(Error::Io { .. })));
    fs::rename(&moved, &directory).unwrap();

    // `WasmLog` would reopen itself now.
    for refused in [
        log.append("c").map(drop),
        log.sync(),
        log.reset(),
        log.check_poisoned(),
    ] {
        assert!(
            matches!(refused, Err(Error::Poisoned { .. })),
            "{refused:?}"
        );
    }
    assert!(matches!(
        subscription.try_next(),
        Err(Error::Poisoned { .. })
    ));
    assert!(matches!(subscription.try_next(), Ok(Next::Ended)));
    assert_eq!(text(log.scan(..)), "a");
    assert!(matches!(log.clone().close(), Err(Error::Poisoned { .. })));
    Log::open(&directory, Options::new())?.append("c")?;
    assert!(matches!(log.append("d"), Err(Error::Poisoned { .. })));
    Ok(())
}

#[test]
fn a_copy_that_gets_frames_keeps_its_size_limit() -> Result<()> {
    const LIMIT: u64 = 64 << 10;
    let (_source, source) = open(Options::new());
    for _ in 0..200 {
        source.append_batch_with([&[7; 1000]; 5], Durability::Buffered)?;
    }
    let (_copy, copy) = open(Options::new().retention(Retention::new().bytes_max(LIMIT)));
    while copy.next_offset() < source.next_offset() {
        copy.append_frames(source.read_batch(copy.next_offset(), 1 << 20)?)?;
    }
    let began = Instant::now();
    while copy.segments().iter().map(|it| it.store_bytes).sum::<u64>() > 2 * LIMIT {
        assert!(
            began.elapsed() < Duration::from_secs(120),
            "the copy stays too large"
        );
        thread::yield_now();
    }
    Ok(())
}

#[test]
fn expired_records_go_without_a_call() -> Result<()> {
    static NOW_MS: AtomicU64 = AtomicU64::new(1_800_000_000_000);
    let options = Options::new()
        .retention(Retention::new().age_max(Duration::from_secs(8)))
        .clock(Clock::custom(|| NOW_MS.load(SeqCst)));
    let (_directory, log) = open(options);
    log.append("soon too old")?;
    NOW_MS.fetch_add(9000, SeqCst);
    let began = Instant::now();
    while log.lowest_offset() == Offset(0) {
        assert!(began.elapsed().as_secs() < 60, "the record was not removed");
        thread::sleep(Duration::from_millis(10));
    }
    Ok(())
}

#[test]
fn a_close_removes_all_that_retention_has_left() -> Result<()> {
    let small = Options::new()
        .segment_bytes_max(1)
        .durability(Durability::Written);
    let (directory, log) = open(small.clone());
    (0..40).try_for_each(|_| log.append("a").map(drop))?;
    log.close()?;
    let log = Log::open(&directory, small.retention(Retention::new().bytes_max(1)))?;
    log.append("b")?;
    log.close()?;
    assert!(Log::open(&directory, Options::new())?.lowest_offset() >= Offset(39));
    Ok(())
}

#[test]
fn a_snapshot_has_buffered_records_and_outlives_a_removal() -> Result<()> {
    let root = tempdir().unwrap();
    let (directory, copy) = (root.path().join("log"), root.path().join("copy"));
    let log = Log::open(&directory, Options::new().segment_bytes_max(60))?;
    log.append_batch(["a", "b"])?;
    log.append_with("c", Durability::Buffered)?;
    assert_eq!(log.snapshot(&copy)?, Offset(0)..Offset(3));
    assert!(matches!(
        log.snapshot(&copy),
        Err(Error::InvalidArgument(_))
    ));
    let (clone, subscription) = (log.clone(), log.subscribe(Offset(3)));
    log.remove()?;
    assert_eq!(subscription.count(), 0);
    assert!(matches!(clone.remove(), Err(Error::Closed)));
    assert!(!directory.exists());

    let reader = Log::open_read_only(&copy, Options::new())?;
    let mut seen = 0;
    assert!(
        reader
            .verify_with(NonZero::<usize>::MAX, |_| seen += 1)?
            .is_sound()
    );
    assert_eq!((&*text(reader.scan(..)), seen), ("abc", 2));
    assert!(matches!(reader.remove(), Err(Error::ReadOnly)));
    Ok(())
}

#[test]
fn a_directory_that_cannot_be_used_gives_the_same_errors() {
    let (directory, _log) = open(Options::new());
    let (missing, empty) = (directory.path().join("missing"), tempdir().unwrap());
    for error in [
        Log::open_read_only(&missing, Options::new()).unwrap_err(),
        Log::repair(&missing, Options::new()).unwrap_err(),
    ] {
        assert!(
            matches!(
                &error,
                Error::Io {
                    action: "open directory",
                    ..
                }
            ),
            "{error:?}"
        );
        assert_eq!(io::Error::from(error).kind(), io::ErrorKind::NotFound);
    }
    for error in [
        Log::open(&missing, Options::new().segment_bytes_max(0)).unwrap_err(),
        Log::open_read_only(&empty, Options::new()).unwrap_err(),
        Log::plan_repair(&empty, Options::new()).unwrap_err(),
    ] {
        assert!(matches!(error, Error::InvalidArgument(_)), "{error:?}");
    }
    assert!(!missing.exists());
    let locked = Log::repair(&directory, Options::new()).unwrap_err();
    assert!(matches!(&locked, Error::Locked { directory: name } if directory.path() == name));
}

/// A waker that runs a function when it is first woken.
struct RunOnWake(Mutex<Option<Box<dyn FnOnce() + Send>>>);

impl Wake for RunOnWake {
    fn wake(self: Arc<Self>) {
        let run = self.0.lock().unwrap().take();
        run.into_iter().for_each(|run| run());
    }
}

#[test]
fn the_waker_of_a_stream_may_append_and_close() {
    let changes: [fn(&Log); 3] = [
        |log| drop(log.append("a")),
        |log| drop(log.append_async("a")),
        |log| drop(log.truncate_after(Offset(0))),
    ];
    for change in changes {
        let (_directory, log) = open(Options::new());
        log.append_batch(["a", "b"]).unwrap();
        let mut stream = log.subscribe(Offset(2)).into_stream();
        let (clone, (sender, closed)) = (log.clone(), mpsc::channel());
        let run = move || {
            sender
                .send(clone.append("c").and_then(|_| clone.close()))
                .unwrap()
        };
        let waker = Waker::from(Arc::new(RunOnWake(Mutex::new(Some(Box::new(run))))));
        assert!(
            Pin::new(&mut stream)
                .poll_next(&mut Context::from_waker(&waker))
                .is_pending()
        );
        let changing = thread::spawn(move || change(&log));
        closed
            .recv_timeout(Duration::from_secs(60))
            .unwrap()
            .unwrap();
        changing.join().unwrap();
    }
}

#[test]
fn a_panic_in_an_awaited_append_poisons_the_log() {
    static PANICS: AtomicBool = AtomicBool::new(false);
    let (_directory, log) = open(Options::new().clock(Clock::custom(|| {
        assert!(!PANICS.swap(false, SeqCst), "the clock is broken");
        1_800_000_000_000
    })));
    PANICS.store(true, SeqCst);
    assert!(matches!(
        block_on(log.append_async("a")),
        Err(Error::Poisoned { .. })
    ));
    assert!(matches!(
        block_on(log.append_async("b")),
        Err(Error::Poisoned { .. })
    ));
    assert!(matches!(log.check_poisoned(), Err(Error::Poisoned { .. })));
}

#[test]
fn records_that_have_expired_while_the_log_was_closed_are_removed() -> Result<()> {
    static NOW_MS: AtomicU64 = AtomicU64::new(1_800_000_000_000);
    let options = Options::new().clock(Clock::custom(|| NOW_MS.load(SeqCst)));
    let (directory, log) = open(options.clone().segment_bytes_max(1));
    log.append("old")?;
    NOW_MS.fetch_add(4_000_000, SeqCst);
    log.append("new")?;
    log.close()?;
    let hour = Retention::new().age_max(Duration::from_secs(3600));
    Log::open(&directory, options.retention(hour))?.close()?;
    assert_eq!(text(Log::open(&directory, Options::new())?.scan(..)), "new");
    Ok(())
}
