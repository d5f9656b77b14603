//! Tests what refreshes and polls cost, and what readers notice of removals.

use std::{sync::mpsc, thread, time::Duration};

use proglog::{Backend, Error, Log, MemoryBackend, Next, Offset, Options, Result};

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
    read()?;
    let usual = read()?;
    reader.subscribe(Offset(4)).next_timeout(Duration::ZERO)?;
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
