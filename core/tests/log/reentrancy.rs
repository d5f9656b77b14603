//! Tests calls from callbacks and wakers, and calls in the middle of another call's file operations.

use std::{
    num::NonZero,
    sync::{Arc, Mutex, mpsc::channel},
    thread,
    time::Duration,
};

use proglog::{Durability, Error, Log, NewRecord, Next, Offset, Result, storage::MemoryBackend};

use super::{
    hooked::Hooked,
    small_logs::{fill, segments_of},
};

type Action = Box<dyn FnOnce() + Send>;

/// Opens a log. The returned function plans an action before the next such operation on the first store.
fn open() -> Result<(Log<Hooked>, impl Fn(&'static str, Action))> {
    let planned = Arc::<Mutex<Option<(&str, Action)>>>::default();
    let due = Arc::clone(&planned);
    let backend = Hooked::new(MemoryBackend::new(), move |operation, name, _| {
        let due = due
            .lock()
            .unwrap()
            .take_if(|it| (it.0, "0.store") == (operation, name));
        due.into_iter().for_each(|(_, action)| action());
    });
    let before = move |operation, action| *planned.lock().unwrap() = Some((operation, action));
    Ok((Log::open_on(backend, segments_of(3))?, before))
}

fn without_deadlock(test: impl FnOnce() -> Result<()> + Send + 'static) -> Result<()> {
    let (send, result) = channel();
    thread::spawn(move || drop(send.send(test())));
    result.recv_timeout(Duration::from_secs(120)).unwrap()
}

#[test]
fn the_callback_of_a_verification_can_use_the_log() -> Result<()> {
    without_deadlock(|| {
        let (log, _) = open()?;
        log.skip_to(Offset(1))?;
        for threads in [NonZero::<usize>::MIN, NonZero::<usize>::MAX] {
            let report = log.verify_with(threads, |_| {
                fill(&log, 4).unwrap();
                assert!(log.scan(..).all(|it| it.is_ok()));
            })?;
            assert!(report.is_sound());
        }
        Ok(())
    })
}

#[test]
fn reading_a_gap_does_not_wait_for_an_append() -> Result<()> {
    without_deadlock(|| {
        let (log, before) = open()?;
        log.skip_to(Offset(2))?;
        let reader = log.clone();
        before(
            "write",
            Box::new(move || assert!(matches!(reader.read(Offset(0)), Err(Error::Gap { .. })))),
        );
        fill(&log, 1)
    })
}

#[test]
fn an_empty_batch_publishes_no_record_before_its_sync() -> Result<()> {
    let (log, before) = open()?;
    let other = log.clone();
    let append = move || {
        other
            .append_batch_with::<&str>([], Durability::Buffered)
            .unwrap();
        assert_eq!(other.next_offset(), Offset(0));
    };
    before("sync", Box::new(append));
    fill(&log, 1)
}

#[test]
fn a_subscription_ends_only_after_the_last_sync_of_a_close() -> Result<()> {
    let (log, before) = open()?;
    log.append_with("a", Durability::Buffered)?;
    let (mut subscription, (send, found)) = (log.subscribe(Offset(1)), channel());
    before(
        "sync",
        Box::new(move || send.send(subscription.try_next()).unwrap()),
    );
    log.close()?;
    assert!(matches!(found.try_recv().unwrap()?, Next::NotYet));
    Ok(())
}

#[test]
fn a_close_seals_nothing_after_an_appender_has_panicked() -> Result<()> {
    let (log, before) = open()?;
    before("write", Box::new(|| panic!("this write panics on purpose")));
    let appender = log.clone();
    let append = move || appender.append_batch([&[1_u8; 10][..], &vec![2; 100_000][..]]);
    thread::spawn(append).join().unwrap_err();
    assert!(matches!(log.close(), Err(Error::Poisoned { .. })));
    Ok(())
}

#[cfg(feature = "stream")]
mod wakers {
    use std::task::{Context, Wake, Waker};

    use futures_lite::StreamExt;

    use super::*;

    struct Task(Mutex<Option<Action>>);

    impl Wake for Task {
        fn wake(self: Arc<Self>) {
            self.0.lock().unwrap().take().unwrap()();
        }
    }

    /// Runs `action` when a subscription at the log's end is woken, as long as the result exists.
    fn on_wake<B: proglog::storage::Backend>(log: &Log<B>, action: Action) -> impl Sized + use<B> {
        let mut stream = log.subscribe(log.next_offset()).into_stream();
        let waker = Waker::from(Arc::new(Task(Mutex::new(Some(action)))));
        assert!(
            stream
                .poll_next(&mut Context::from_waker(&waker))
                .is_pending()
        );
        stream
    }

    #[test]
    fn a_waker_can_close_the_log() -> Result<()> {
        type Call = fn(&Log<Hooked>) -> Result<()>;
        let calls: [Call; 6] = [
            |log| fill(log, 1),
            |log| log.append_batch(["a new", "segment"]).map(drop),
            |log| log.skip_to(Offset(100)),
            |log| log.truncate_after(Offset(0)),
            |log| log.truncate_before(Offset(2)),
            |log| log.clone().close(),
        ];
        without_deadlock(move || {
            for call in calls {
                let (log, _) = open()?;
                fill(&log, 2)?;
                let other = log.clone();
                let _stream = on_wake(&log, Box::new(|| other.close().unwrap()));
                assert!(matches!(call(&log), Ok(()) | Err(Error::Closed)));
                assert!(matches!(log.sync(), Err(Error::Closed)));
            }
            Ok(())
        })
    }

    #[test]
    fn a_waker_can_drop_the_last_clone_after_a_background_sync() -> Result<()> {
        without_deadlock(|| {
            let directory = tempfile::tempdir().unwrap();
            let log = Log::open(&directory, segments_of(3))?;
            let ((give, given), (done, is_done)) = (channel::<Log>(), channel());
            let drop_log = move || {
                drop(given.recv().unwrap());
                done.send(()).unwrap();
            };
            let _stream = on_wake(&log, Box::new(drop_log));
            drop(log.append_async("a"));
            give.send(log).unwrap();
            is_done.recv().unwrap();
            assert_eq!(
                Log::open(&directory, segments_of(3))?.next_offset(),
                Offset(1)
            );
            Ok(())
        })
    }

    #[test]
    fn a_panicking_waker_does_not_fail_a_synced_append() -> Result<()> {
        let directory = tempfile::tempdir().unwrap();
        let log = Log::open(&directory, segments_of(3))?;
        let _stream = on_wake(&log, Box::new(|| panic!("this waker panics on purpose")));
        assert_eq!(
            futures_lite::future::block_on(log.append_async("a"))?,
            Offset(0)
        );
        Ok(())
    }
}

#[test]
fn a_retry_beside_a_redaction_does_not_poison_the_log() -> Result<()> {
    let (log, before) = open()?;
    let record = NewRecord::new("paid").producer("p", 1);
    fill(&log, 1)?;
    log.append(record)?;
    let (other, (send, redaction)) = (log.clone(), channel());
    let redact = move || {
        let (done, is_done) = channel();
        let thread = thread::spawn(move || (other.redact(Offset(0)), done.send(())).0);
        send.send(thread).unwrap();
        // The redaction has to wait for the retry's check, so this times out.
        is_done
            .recv_timeout(Duration::from_millis(100))
            .unwrap_err();
    };
    before("is removed", Box::new(redact));
    assert_eq!(log.append(record)?, Offset(1));
    redaction.try_recv().unwrap().join().unwrap()?;
    log.check_poisoned()
}
