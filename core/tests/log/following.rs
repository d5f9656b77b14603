//! Tests what refreshes and polls cost, and what readers notice of removals.

use std::{sync::mpsc, thread, time::Duration};

use proglog::{
    Durability, Error, Log, Next, Offset, Options, Result,
    storage::{Backend, MemoryBackend},
    testing::{Fault, FaultBackend},
};

use super::{
    hooked::{Hooked, Moment},
    small_logs::{fill, segments_of},
};

#[test]
fn polls_and_refreshes_do_not_scan_a_segment_again() -> Result<()> {
    let files = MemoryBackend::new();
    fill(&Log::open_on(files.clone(), segments_of(3))?, 4)?;
    files.remove("0.index").unwrap();
    let (note, calls) = mpsc::channel();
    let hooked = Hooked::new(files, move |call, name, _| {
        if name == "0.store" {
            note.send(call).unwrap();
        }
    });
    let reader = Log::open_read_only_on(hooked, Options::new())?;
    let read = || {
        reader
            .read(Offset(1))
            .map(|_| Vec::from_iter(calls.try_iter()))
    };
    let mut subscription = reader.subscribe(Offset(4));
    read()?;
    let usual = read()?;
    subscription.next_timeout(Duration::ZERO)?;
    assert_eq!(read()?, usual);
    reader.refresh()?;
    reader.refresh()?;
    assert_eq!(calls.try_iter().count(), 0);
    assert_eq!(read()?, [vec!["is removed"], usual].concat());
    Ok(())
}

#[test]
fn a_subscription_skips_a_record_that_was_redacted_before_a_poll_or_refresh() -> Result<()> {
    for (has_index, polls) in [(true, true), (true, false), (false, true), (false, false)] {
        let directory = tempfile::tempdir().unwrap();
        fill(&Log::open(&directory, segments_of(3))?, 4)?;
        if !has_index {
            std::fs::remove_file(directory.path().join("0.index")).unwrap();
        }
        let reader = Log::open_read_only(&directory, Options::new())?;
        let mut subscription = reader.subscribe(Offset(0));
        assert_eq!(subscription.by_ref().take(4).flatten().count(), 4);
        Log::open(&directory, segments_of(3))?.redact(Offset(1))?;
        match polls {
            true => drop(subscription.next_timeout(Duration::ZERO)?),
            false => reader.refresh()?,
        }
        subscription.seek(Offset(1));
        assert_eq!(subscription.next().unwrap()?.offset(), Offset(2));
    }
    Ok(())
}

#[test]
fn a_second_cut_before_the_seek_is_reported() -> Result<()> {
    let log = Log::open_on(MemoryBackend::new(), Options::new())?;
    fill(&log, 3)?;
    let mut subscription = log.subscribe(Offset(3));
    log.truncate_after(Offset(1))?;
    subscription.try_next().unwrap_err();
    log.truncate_after(Offset(0))?;
    subscription.seek(Offset(2));
    let found = subscription.try_next();
    assert!(matches!(found, Err(Error::Truncated { next, .. }) if next == Offset(1)));
    Ok(())
}

#[test]
fn a_subscription_can_continue_where_a_running_reset_tells_it_to() -> Result<()> {
    let removal = Moment::default();
    let moment = removal.clone();
    let hooked = Hooked::new(MemoryBackend::new(), move |call, _, _| {
        if call == "remove" {
            moment.pass();
        }
    });
    let log = Log::open_on(hooked, segments_of(2))?;
    fill(&log, 5)?;
    log.truncate_before(Offset(4))?;
    let mut subscription = log.subscribe(Offset(5));
    let (send, found) = mpsc::channel();
    removal.set(0, move || {
        subscription.try_next().unwrap_err();
        subscription.seek(Offset(0));
        thread::spawn(move || send.send(subscription.try_next()).unwrap());
        // Give a subscription that does not wait for the reset the time to fail.
        thread::sleep(Duration::from_millis(20));
    });
    log.reset()?;
    assert!(matches!(found.recv().unwrap()?, Next::NotYet));
    Ok(())
}

#[test]
fn a_subscription_that_seeks_past_a_truncation_forgets_earlier_notices() -> Result<()> {
    let log = Log::open_on(MemoryBackend::new(), Options::new())?;
    log.append_batch(["a", "b", "c"])?;
    let mut subscription = log.subscribe(Offset(3));
    log.truncate_after(Offset(1))?;
    subscription.try_next().unwrap_err();
    log.truncate_after(Offset(0))?;
    log.append_batch(["B", "C", "D"])?;
    subscription.seek(log.next_offset());
    assert!(matches!(subscription.try_next()?, Next::NotYet));
    Ok(())
}

#[test]
fn a_reader_is_never_ahead_of_a_power_cut_and_misses_nothing_after_it() -> Result<()> {
    for (synced, step) in (0..4).flat_map(|synced| (0..8).map(move |step| (synced, step))) {
        let disk = FaultBackend::new();
        let writer = Log::open_on(disk.clone(), segments_of(2))?;
        let follower = Log::open_read_only_on(disk.clone(), Options::new())?;
        fill(&writer, synced)?;
        writer.append_with("written", Durability::Written)?;
        disk.fail(disk.operations() + step, Fault::Error);
        let acknowledged = writer.append("paid").map_or(Offset(synced), Offset::next);
        follower.refresh()?;
        for reader in [
            follower,
            Log::open_read_only_on(disk.clone(), Options::new())?,
        ] {
            let seen = Offset(reader.scan(..).collect::<Result<Vec<_>>>()?.len() as u64);
            assert!(seen >= acknowledged && seen == reader.next_offset());
            for seed in 0..10 {
                let cut = disk.power_cut(seed);
                let read = Log::open_read_only_on(cut.clone(), Options::new())?.next_offset();
                assert_eq!(read, Log::open_on(cut, Options::new())?.next_offset());
                assert!(read >= seen, "{seen} records were read, and {read} remain");
            }
        }
    }
    Ok(())
}

#[test]
#[cfg(unix)]
fn a_reader_that_asks_for_a_writer_keeps_none_out() -> Result<()> {
    use std::sync::atomic::{AtomicBool, Ordering::SeqCst};

    use proglog::storage::{DirectoryLock, FsBackend};

    let (directory, is_done) = (tempfile::tempdir().unwrap(), AtomicBool::new(false));
    let files = FsBackend::open_read_only(&directory)?;
    assert!(!files.may_have_writer());
    thread::scope(|scope| {
        scope.spawn(|| {
            while !is_done.load(SeqCst) {
                files.may_have_writer();
                thread::sleep(Duration::from_micros(10));
            }
        });
        let is_noticed =
            |_| DirectoryLock::acquire(&directory).is_ok_and(|_lock| files.may_have_writer());
        let all = (0..2000).all(is_noticed);
        is_done.store(true, SeqCst);
        assert!(all);
    });
    Ok(())
}

#[test]
fn records_stay_visible_while_a_recovery_copies_their_store() -> Result<()> {
    let files = MemoryBackend::new();
    fill(&Log::open_on(files.clone(), Options::new())?, 3)?;
    files.insert("0.index", []);
    let reader = Log::open_read_only_on(files.clone(), Options::new())?;
    let mut subscription = reader.subscribe(Offset(3));
    files.insert("0.store", files.get("0.store").unwrap());
    let _writer = files
        .open("0.store", proglog::storage::Access::Write)
        .unwrap();
    assert!(matches!(
        subscription.next_timeout(Duration::ZERO)?,
        Next::NotYet
    ));
    assert_eq!(reader.next_offset(), Offset(3));
    Ok(())
}
