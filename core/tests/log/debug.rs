//! `Debug` is short, and shows no record unless it is that of a record.

use std::{
    fmt::Debug,
    sync::{Arc, Mutex},
};

use proglog::{
    Drafts, Error, Index, Log, NewRecord, Offset, Options, Segment, Store,
    embed::{LogEnd, Sequencer},
    ship::{Delivery, Destination, Shipment},
    storage::{Access, Backend, MemoryBackend},
    testing::FaultBackend,
};

use crate::hooked::Hooked;

const SECRET: &str = "private";

#[track_caller]
fn check(value: &dyn Debug) {
    let text = format!("{value:?}");
    let numbers = format!("{:?}", SECRET.as_bytes());
    assert!(text.len() < 400, "{} bytes: {text:.400}", text.len());
    assert!(!text.contains(SECRET), "{text}");
    assert!(!text.contains(numbers.trim_matches(['[', ']'])), "{text}");
}

fn records() -> Vec<NewRecord<'static>> {
    Vec::from_iter((0..100).map(|n| NewRecord::new(SECRET).key(SECRET).producer(SECRET, n)))
}

#[test]
fn a_log_and_its_readers_show_no_records() {
    let directory = tempfile::tempdir().unwrap();
    let log = Log::open(&directory, Options::new()).unwrap();
    log.append_batch(records()).unwrap();
    check(&log);
    assert!(format!("{log:?}").contains("next_offset: 100"));
    let mut scan = log.scan(..);
    let record = scan.next().unwrap().unwrap();
    assert!(format!("{record:?}").contains(r#"value: b"private""#));
    check(&scan);
    check(&log.subscribe(Offset(0)));

    let frames = log.read_batch(Offset(0), 1 << 20).unwrap();
    check(&frames);
    let extension = LogEnd::default().extension(frames.as_bytes(), &Options::new());
    check(&extension.unwrap());
    let mut sequencer = Sequencer::new(Options::new());
    sequencer.remember(frames.flatten());
    check(&sequencer);
    log.clone().close().unwrap();
    check(&log);
}

#[cfg(feature = "stream")]
#[test]
fn a_waiting_stream_shows_no_records() {
    use std::{
        pin::Pin,
        task::{Context, Waker},
    };

    use futures_core::Stream;

    let log = Log::open_on(MemoryBackend::new(), Options::new()).unwrap();
    log.append(SECRET).unwrap();
    let mut stream = log.subscribe(Offset(1)).into_stream();
    let polled = Pin::new(&mut stream).poll_next(&mut Context::from_waker(Waker::noop()));
    assert!(polled.is_pending());
    check(&stream);
}

#[test]
fn a_shipment_shows_no_records() {
    struct Checking;
    impl Destination for Checking {
        type Error = Error;

        fn deliver(&self, shipment: &Shipment<'_>) -> Result<Delivery, Error> {
            assert!(!shipment.batches.is_empty());
            check(shipment);
            Err(Error::ReadOnly)
        }
    }
    let log = Log::open_on(MemoryBackend::new(), Options::new()).unwrap();
    log.append(SECRET).unwrap();
    assert!(matches!(log.ship_to(&Checking), Err(Error::ReadOnly)));
}

#[test]
fn the_layers_below_a_log_show_no_records() {
    fn check_layers(backend: &impl Backend) {
        let mut segment = Segment::open(backend, Offset(0), &Options::new()).unwrap();
        segment.append_batch(&records()).unwrap();
        segment.sync().unwrap();
        check(&segment);
        check(backend);
        segment.close().unwrap();
        let open = |name| backend.open(name, Access::Write).unwrap();
        check(&open("0.store"));
        check(&Store::new(open("0.store"), "0.store").unwrap());
        check(&Index::new(open("0.index"), "0.index", 1 << 20).unwrap());
    }
    check_layers(&MemoryBackend::new());
    let disk = FaultBackend::new();
    check_layers(&disk);
    check(&disk.power_cuts(1, 0));
    check(&Drafts::new(&records(), Offset(0), &Options::new()).unwrap());
}

/// The hook runs while the log holds its locks, so a `Debug` that took one would never return.
#[test]
fn a_log_can_be_shown_in_the_middle_of_a_call() {
    let shown = Arc::new(Mutex::new(None::<Log<Hooked>>));
    let in_hook = Arc::clone(&shown);
    let backend = Hooked::new(MemoryBackend::new(), move |_, _, _| {
        check(&*in_hook.lock().unwrap());
    });
    let log = Log::open_on(backend, Options::new()).unwrap();
    *shown.lock().unwrap() = Some(log.clone());
    log.append(SECRET).unwrap();
    log.reset().unwrap();
    shown.lock().unwrap().take();
}
