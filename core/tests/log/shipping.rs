//! A log as an outbox. `tests/crash/outbox.rs` stops it at every operation.

use std::{
    collections::BTreeSet,
    io,
    sync::{
        Barrier,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    thread,
    time::Duration,
};

use proglog::{
    Durability, Error, Header, Log, NewRecord, Offset, Options, Result, Retention,
    maintain::Compaction,
    storage::{Backend, MemoryBackend},
    testing::{Fault, FaultBackend},
};

use super::hooked::{Hooked, Moment};

type MemoryLog = Log<MemoryBackend>;
const FILE: &str = "proglog.outbox";

fn open(files: &MemoryBackend) -> MemoryLog {
    Log::open_on(files.clone(), Options::new().segment_bytes_max(1000)).unwrap()
}

fn new() -> MemoryLog {
    open(&MemoryBackend::new())
}

fn values<B: Backend>(log: &Log<B>) -> Vec<String> {
    let text = |it: Result<proglog::Record>| String::from_utf8_lossy(it.unwrap().value()).into();
    log.scan(..).map(text).collect()
}

#[test]
fn records_keep_their_keys_headers_timestamps_and_batches() -> Result<()> {
    let (outbox, orders, headers) = (new(), new(), [Header::new("trace", "4bf9")]);
    orders.append("its own")?;
    let full = NewRecord::new("a").key("k").headers(&headers);
    outbox.append_batch([full.timestamp_ms(7), "b".into(), "c".into()])?;
    outbox.append("d")?;
    assert_eq!(outbox.ship_to(&orders)?, 4);
    let first = orders.read(Offset(1))?;
    assert_eq!(
        (first.key(), first.timestamp_ms()),
        (Some(&b"k"[..]), Some(7))
    );
    assert_eq!(Vec::from_iter(first.headers()), [("trace", &b"4bf9"[..])]);
    let remaining = orders.scan(..).map(|it| it.unwrap().batch_remaining());
    assert_eq!(Vec::from_iter(remaining), [0, 2, 1, 0, 0]);
    Ok(())
}

#[test]
fn shipping_each_event_begins_no_segment_and_removes_the_full_ones() -> Result<()> {
    let (outbox, orders) = (new(), new());
    let mut bases = BTreeSet::new();
    for n in 0..100 {
        outbox.append(&format!("event {n:03}"))?;
        assert_eq!(outbox.ship_to(&orders)?, 1);
        let [segment] = &outbox.segments()[..] else {
            panic!("{:?}", outbox.segments());
        };
        bases.insert(segment.base);
    }
    assert!((3..=6).contains(&bases.len()), "{bases:?}");
    Ok(())
}

#[test]
fn appends_of_other_threads_are_neither_lost_nor_doubled() -> Result<()> {
    let (outbox, orders, is_done) = (new(), new(), AtomicBool::new(false));
    thread::scope(|scope| {
        let shippers = [(); 2].map(|()| {
            scope.spawn(|| {
                while !is_done.load(Relaxed) {
                    outbox.ship_to(&orders).unwrap();
                }
            })
        });
        let appenders = [Durability::Synced, Durability::Buffered].map(|durability| {
            let outbox = outbox.clone();
            scope.spawn(move || {
                for n in 0..1000 {
                    let event = format!("{durability:?} {n:04}");
                    outbox.append_with(&event, durability).unwrap();
                }
            })
        });
        let appended = appenders.map(|it| it.join());
        is_done.store(true, Relaxed);
        assert!(
            appended
                .into_iter()
                .chain(shippers.map(|it| it.join()))
                .all(|it| it.is_ok())
        );
    });
    outbox.ship_to(&orders)?;
    let mut arrived = values(&orders);
    assert_eq!(arrived.len(), 2000);
    arrived.sort_by_key(|it| it.starts_with("Synced"));
    assert!(arrived.is_sorted_by(|a, b| a < b));
    Ok(())
}

#[test]
fn a_failing_closure_gets_the_same_event_and_key_again() -> io::Result<()> {
    let (files, mut got) = (MemoryBackend::new(), Vec::new());
    open(&files).append_batch(["a", "b", "c"])?;
    let mut ship = |fails_at: &[u8]| {
        open(&files).ship_with(|key, record| {
            got.push((key.to_owned(), record.value()[0]));
            match record.value() == fails_at {
                true => Err(io::Error::other("the service is down")),
                false => Ok(()),
            }
        })
    };
    assert_eq!(ship(b"b").unwrap_err().to_string(), "the service is down");
    assert_eq!((ship(b"")?, ship(b"")?), (2, 0));
    assert_eq!(Vec::from_iter(got.iter().map(|it| it.1)), b"abbc");
    assert_eq!(got[1].0, got[2].0);
    assert_eq!(BTreeSet::from_iter(got.iter().map(|it| &it.0)).len(), 3);
    Ok(())
}

#[test]
fn a_cut_during_a_delivery_loses_no_new_event() -> Result<()> {
    let (outbox, mut got) = (new(), Vec::new());
    outbox.append_batch(["a", "b", "c"])?;
    for _ in 0..2 {
        outbox.ship_with(|key, record| {
            if got.is_empty() {
                outbox.truncate_after(Offset(0))?;
                outbox.append_batch(["x", "y", "z"])?;
            }
            got.push((key.to_owned(), record.value()[0]));
            Ok::<_, Error>(())
        })?;
    }
    assert_eq!(Vec::from_iter(got.iter().map(|it| it.1)), b"axyz");
    assert_eq!(BTreeSet::from_iter(got.iter().map(|it| &it.0)).len(), 4);
    Ok(())
}

#[test]
fn a_destination_that_lost_events_is_reported_once_and_gets_them_again() -> Result<()> {
    let (files, orders) = (MemoryBackend::new(), new());
    for event in ["a", "b", "c"] {
        open(&files).append(event)?;
        open(&files).ship_to(&orders)?;
    }
    orders.truncate_after(Offset(0))?;
    orders.append_batch(["other", "others"])?;
    let outbox = open(&files);
    let lost = outbox.ship_to(&orders);
    assert!(
        matches!(lost, Err(Error::DestinationLost { from: Offset(0) })),
        "{lost:?}"
    );
    outbox.ship_to(&orders)?;
    assert_eq!(values(&orders), ["a", "other", "others", "b", "c"]);
    Ok(())
}

#[test]
fn a_destination_may_remove_events_on_purpose() -> Result<()> {
    let (outbox, files) = (new(), MemoryBackend::new());
    let removals: [fn(&MemoryLog) -> Result<()>; 2] = [
        |log| log.truncate_before(log.next_offset()),
        |log| log.redact(log.lowest_offset()).map(drop),
    ];
    for remove in removals {
        outbox.append("event")?;
        assert_eq!(outbox.ship_to(&open(&files))?, 1);
        remove(&open(&files))?;
        assert_eq!(outbox.ship_to(&open(&files))?, 0);
    }
    assert_eq!(values(&open(&files)), [""; 0]);
    Ok(())
}

#[test]
fn undelivered_events_that_were_removed_are_reported_once() -> Result<()> {
    let (outbox, orders) = (new(), new());
    outbox.ship_to(&orders)?;
    outbox.append("removed")?;
    outbox.truncate_before(Offset(1))?;
    outbox.append_batch(["redacted", "kept", "redacted"])?;
    outbox.redact(Offset(1))?;
    outbox.redact(Offset(3))?;
    outbox.skip_to(Offset(10_000))?;
    outbox.append("last")?;
    let removed = outbox.ship_to(&orders);
    assert!(
        matches!(removed, Err(Error::OffsetOutOfRange { .. })),
        "{removed:?}"
    );
    assert_eq!(outbox.ship_to(&orders)?, 2);
    assert_eq!(values(&orders), ["kept", "last"]);
    Ok(())
}

#[test]
fn a_damaged_event_stops_shipping_until_it_is_repaired() -> Result<()> {
    let (files, orders) = (MemoryBackend::new(), new());
    for event in ["before", "damaged", "after"] {
        open(&files).append(event)?;
    }
    let mut store = files.get("0.store").unwrap();
    let at = store.windows(7).position(|it| it == b"damaged").unwrap();
    store[at] ^= 1;
    files.insert("0.store", store);
    for _ in 0..2 {
        let shipped = open(&files).ship_to(&orders);
        assert!(matches!(shipped, Err(Error::Corrupt { .. })), "{shipped:?}");
        assert_eq!(values(&orders), ["before"]);
    }
    Log::repair_on(files.clone(), Options::new())?;
    open(&files).ship_to(&orders)?;
    assert_eq!(values(&orders), ["before", "after"]);
    Ok(())
}

#[test]
fn one_damaged_slot_is_harmless_and_two_are_reported() -> Result<()> {
    for damaged in [&[20][..], &[4116], &[20, 4116]] {
        let (files, orders) = (MemoryBackend::new(), new());
        open(&files).append_batch(["a", "b"])?;
        open(&files).ship_to(&orders)?;
        let outbox = open(&files);
        outbox.truncate_after(Offset(0))?;
        outbox.append("c")?;
        outbox.close()?;
        let mut state = files.get(FILE).unwrap();
        damaged.iter().for_each(|&at| state[at] ^= 1);
        files.insert(FILE, state);
        match open(&files).ship_to(&orders) {
            Err(e) => assert!(
                damaged.len() == 2 && e.to_string().contains("repair the log"),
                "{e}"
            ),
            Ok(_) => assert_eq!((damaged.len(), values(&orders).concat()), (1, "abc".into())),
        }
    }
    Ok(())
}

#[test]
fn a_thousand_openings_with_and_without_shipping_deliver_each_event_once() -> Result<()> {
    let (files, orders) = (MemoryBackend::new(), new());
    let open = || Log::open_on(files.clone(), Options::new());
    let events = Vec::from_iter((0..1000).map(|n| n.to_string()));
    for (n, event) in events.iter().enumerate() {
        open()?.append(event)?;
        if n < 300 || n % 333 == 0 {
            open()?.ship_to(&orders)?;
        }
    }
    assert_eq!(values(&orders), events);
    assert_eq!(files.get(FILE).unwrap().len(), 8192);
    Ok(())
}

#[test]
fn resending_doubles_nothing_after_many_openings() -> Result<()> {
    let (files, orders) = (MemoryBackend::new(), new());
    let open = || Log::open_on(files.clone(), Options::new());
    let events = Vec::from_iter((0..400).map(|n| n.to_string()));
    for pair in events.chunks(2) {
        let outbox = open()?;
        outbox.append(&pair[0])?;
        outbox.append(&pair[1])?;
        outbox.ship_to(&orders)?;
        if pair[1] == "399" {
            orders.truncate_after(Offset(398))?;
            assert!(outbox.ship_to(&orders).is_err());
        }
    }
    open()?.ship_to(&orders)?;
    assert_eq!(values(&orders), events);
    Ok(())
}

#[test]
fn a_refused_event_is_named_and_those_before_it_arrive() -> Result<()> {
    let outbox = new();
    let orders = Log::open_on(MemoryBackend::new(), Options::new().record_bytes_max(200))?;
    for event in ["a", &"b".repeat(300), "c"] {
        outbox.append(event)?;
    }
    let refusal = outbox.ship_to(&orders).unwrap_err().to_string();
    assert!(refusal.contains("refuses offset 1 "), "{refusal}");
    assert_eq!(values(&orders), ["a"]);
    outbox.redact(Offset(1))?;
    let refusal = outbox.ship_to(&outbox).unwrap_err().to_string();
    assert!(refusal.contains("to itself"), "{refusal}");
    outbox.ship_to(&orders)?;
    assert_eq!(values(&orders), ["a", "c"]);
    Ok(())
}

#[test]
fn a_snapshot_keeps_the_cursor_and_removing_the_log_removes_it() -> Result<()> {
    let (root, orders) = (tempfile::tempdir().unwrap(), new());
    let (path, copy) = (root.path().join("outbox"), root.path().join("copy"));
    let outbox = Log::open(&path, Options::new())?;
    outbox.append("a")?;
    outbox.ship_to(&orders)?;
    outbox.append("b")?;
    outbox.snapshot(&copy)?;
    outbox.append("c")?;
    outbox.ship_to(&orders)?;
    outbox.remove()?;
    assert!(!path.exists());
    let restored = Log::open(&copy, Options::new())?;
    restored.append("d")?;
    restored.ship_to(&orders)?;
    assert_eq!(values(&orders), ["a", "b", "c", "d"]);
    Ok(())
}

/// Ships the log, and calls `during` in each delivery. Returns the delivered offsets, and the result.
fn ship<B: Backend>(log: &Log<B>, mut during: impl FnMut(u64)) -> (Vec<u64>, Result<u64>) {
    let mut got = Vec::new();
    let shipped = log.ship_with(|_, record| {
        got.push(record.offset().0);
        during(record.offset().0);
        Ok(())
    });
    (got, shipped)
}

#[test]
fn a_close_does_not_wait_for_the_delivery_under_way_and_repeats_only_that() -> Result<()> {
    for is_inside in [false, true] {
        let (files, meet) = (MemoryBackend::new(), Barrier::new(2));
        let outbox = open(&files);
        outbox.append_batch(["mail"; 5])?;
        let close_if = |closes: bool| {
            meet.wait();
            let closed = closes.then(|| outbox.clone().close());
            meet.wait();
            closed.transpose().unwrap();
        };
        let (got, shipped) = thread::scope(|scope| {
            scope.spawn(|| close_if(!is_inside));
            ship(&outbox, |n| {
                if n == 2 {
                    close_if(is_inside);
                }
            })
        });
        assert!(matches!(shipped, Err(Error::Closed)), "{shipped:?}");
        assert_eq!(got, [0, 1, 2]);
        assert_eq!(ship(&open(&files), drop).0, [2, 3, 4]);
    }
    Ok(())
}

#[test]
fn closing_a_poisoned_outbox_keeps_its_progress() -> Result<()> {
    let disk = FaultBackend::new();
    let outbox = Log::open_on(disk.clone(), Options::new())?;
    outbox.append_batch(["mail"; 4])?;
    outbox.ship_with(|_, _| Err(Error::Closed)).unwrap_err();
    outbox.append("mail")?;
    let (got, _) = ship(&outbox, |n| {
        if n == 2 {
            disk.fail(disk.operations(), Fault::Error);
            outbox.append("lost").unwrap_err();
        }
    });
    assert_eq!(got, [0, 1, 2]);
    outbox.close().unwrap_err();
    assert_eq!(ship(&Log::open_on(disk, Options::new())?, drop).0, [3, 4]);
    Ok(())
}

#[test]
fn a_crash_does_not_repeat_a_slow_delivery_and_fast_ones_share_a_sync() -> Result<()> {
    let (disk, mut left) = (FaultBackend::new(), FaultBackend::new());
    let outbox = Log::open_on(disk.clone(), Options::new())?;
    outbox.append_batch(["mail"; 1000])?;
    ship(&outbox, |n| match n {
        5 => thread::sleep(Duration::from_secs(1)),
        6 => left = disk.power_cut(0),
        _ => {}
    })
    .1?;
    assert_eq!(Log::open_on(left, Options::new())?.undelivered()?, 994);
    assert!(disk.operations() < 200, "{}", disk.operations());
    Ok(())
}

#[test]
fn no_delivery_begins_after_its_record_was_removed() -> Result<()> {
    let removals: [fn(&MemoryLog) -> Result<()>; 6] = [
        |log| log.redact(Offset(1)).map(drop),
        |log| log.truncate_after(Offset(2)),
        |log| log.truncate_before(Offset(4)),
        |log| log.enforce_retention_with(&Retention::new().bytes_max(2000), None),
        |log| log.compact(&Compaction::new()).map(drop),
        Log::reset,
    ];
    for remove in removals {
        let (outbox, mut kept) = (new(), vec![0]);
        for _ in 0..8 {
            outbox.append(NewRecord::new(&[7; 400]).key("k"))?;
        }
        let (mut got, _) = ship(&outbox, |n| {
            if n == 0 {
                remove(&outbox).unwrap();
                let offsets = outbox.scan(..).map(|it| it.unwrap().offset().0);
                kept.extend(offsets.filter(|&it| it > 0));
            }
        });
        got.extend(ship(&outbox, drop).0);
        assert!(kept.len() < 8);
        assert_eq!((got, outbox.undelivered()?), (kept, 0));
    }
    Ok(())
}

#[test]
fn a_shipment_omits_a_record_that_was_redacted_while_it_was_read() -> Result<()> {
    let (moment, orders) = (Moment::default(), new());
    let reads = moment.clone();
    let files = Hooked::new(MemoryBackend::new(), move |operation, name, _| {
        if (operation, name) == ("read", "1.store") {
            reads.pass();
        }
    });
    let outbox = Log::open_on(files, Options::new().segment_bytes_max(100))?;
    for event in ["a", "b", "c"] {
        outbox.append(&event.repeat(60))?;
    }
    // Open the segments now, so that the hook runs without a lock.
    let kept = values(&outbox).split_off(1);
    let other = outbox.clone();
    moment.set(0, move || assert!(other.redact(Offset(0)).is_ok()));
    outbox.ship_to(&orders)?;
    assert_eq!(values(&orders), kept);
    Ok(())
}

#[test]
fn the_writer_and_a_reader_count_the_waiting_events() -> Result<()> {
    let files = MemoryBackend::new();
    let outbox = open(&files);
    let of_reader = || Log::open_read_only_on(files.clone(), Options::new())?.undelivered();
    outbox.append_batch(["mail"; 3])?;
    assert_eq!((outbox.undelivered()?, of_reader()?), (3, 3));
    assert_eq!(files.get(FILE), None);
    ship(&outbox, |n| {
        assert_eq!(outbox.undelivered().unwrap(), 3 - n)
    })
    .1?;
    outbox.append("mail")?;
    assert_eq!((outbox.undelivered()?, of_reader()?), (1, 1));
    Ok(())
}
