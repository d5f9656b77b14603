//! Tests what other calls can do and see while the host syncs for a guest.

use std::thread::JoinHandle;

use proglog::{
    AppendOptions,
    Durability::{Buffered, Synced, Written},
    Next,
};

use super::{
    disk::{Disk, HeldSync},
    threads::{join, spawn, wait_until},
    *,
};

const SEGMENT_BYTES: usize = 64 << 10;

type Append = JoinHandle<Result<Offset>>;
type Call = fn(&WasmLog) -> Result<()>;

/// Calls that make the guest itself sync if records 1 and 2 are waiting, and their errors if all syncs succeed.
const SYNCING_CALLS: [(&str, Call, Option<ErrorKind>); 8] = [
    ("duplicate", duplicate, None),
    ("conflict", conflict, Some(ErrorKind::Conflict)),
    ("roll", |log| roll(log, Synced), None),
    ("buffered roll", |log| roll(log, Buffered), None),
    ("redaction", |log| log.redact(Offset(0)).map(drop), None),
    ("removal", |log| log.truncate_before(Offset(1)), None),
    (
        "skip",
        |log| log.skip_to_because(Offset(9), GapCause::Skipped),
        None,
    ),
    ("producer", |log| log.producer_last(b"late").map(drop), None),
];

/// A log with one durable record, whose next sync is held.
struct Syncing {
    sync: HeldSync,
    log: Arc<WasmLog>,
    disk: Disk,
}

impl Syncing {
    /// Also returns the append of record 1, which makes the sync.
    fn new() -> (Self, Append) {
        Self::led_by(|log| append(log, "leader", Synced))
    }

    fn led_by(call: fn(&WasmLog) -> Result<Offset>) -> (Self, Append) {
        let disk = Disk::new();
        let log = Arc::new(writer(disk.path(), options()));
        append(&log, "durable", Synced).unwrap();
        let sync = disk.hold_next_sync();
        let leader = spawn(&log, call);
        wait_until(|| sync.has_begun());
        (Self { sync, log, disk }, leader)
    }

    /// Starts an append, and returns once the guest has its record.
    fn append(&self, value: &str, durability: Durability) -> Append {
        let value = value.to_owned();
        self.enqueue(move |log| append(log, &value, durability))
    }

    fn enqueue(&self, call: impl FnOnce(&WasmLog) -> Result<Offset> + Send + 'static) -> Append {
        let ticket = self.log.call(|guest| Ok(guest.sync_ticket())).unwrap();
        let before = ticket.arrived();
        let call = spawn(&self.log, call);
        wait_until(|| ticket.arrived() > before || call.is_finished());
        assert!(!call.is_finished(), "the append did not wait for a sync");
        call
    }

    /// Starts a call, and returns once the guest has asked for a sync of its own.
    fn sync_in_guest(&self, call: Call) -> JoinHandle<Result<()>> {
        let syncs = self.log.call(|guest| Ok(guest.sync_counter())).unwrap();
        let before = syncs.load(Relaxed);
        let call = spawn(&self.log, call);
        wait_until(|| syncs.load(Relaxed) > before || call.is_finished());
        assert!(!call.is_finished(), "the call did not wait for a sync");
        call
    }
}

fn options() -> Options {
    // Preallocation would make further syncs.
    let options = Options::new().prepare_bytes_max(0).durability(Written);
    options.segment_bytes_max(SEGMENT_BYTES as u64)
}

/// Appends a record whose value is also its producer.
fn append(log: &WasmLog, value: &str, how: impl Into<AppendOptions>) -> Result<Offset> {
    let record = NewRecord::new(value).producer(value, 0);
    Ok(log.append_batch_with(&[record], how.into())?.start)
}

fn duplicate(log: &WasmLog) -> Result<()> {
    append(log, "late", Buffered).map(|offset| assert_eq!(offset, Offset(2)))
}

fn conflict(log: &WasmLog) -> Result<()> {
    let how = AppendOptions::new().expected_next_offset(Offset(1));
    append(log, "refused", how).map(drop)
}

fn roll(log: &WasmLog, durability: Durability) -> Result<()> {
    let value = vec![7; SEGMENT_BYTES];
    log.append_batch_with(&[NewRecord::new(&value)], durability.into())
        .map(drop)
}

/// Asserts that each way of reading finds exactly these records, and that they are durable.
#[track_caller]
fn assert_shows(log: &WasmLog, values: &[&str]) {
    let end = Offset(values.len() as u64);
    assert_eq!(
        (log.next_offset(), log.durable_offset()),
        (Ok(end), Ok(end))
    );
    let (mut scan, mut subscription) = (log.scan(Offset(0)), log.subscribe(Offset(0)));
    let mut delivered = || subscription.next_timeout(Duration::ZERO).unwrap();
    for (offset, value) in (0..).zip(values.iter().map(|it| it.as_bytes())) {
        assert_eq!(log.read(Offset(offset)).unwrap().value(), value);
        assert_eq!(scan.next().unwrap().unwrap().value(), value);
        assert!(matches!(delivered(), Next::Record(it) if it.value() == value));
    }
    assert_eq!(
        log.read(end).unwrap_err().kind(),
        ErrorKind::OffsetOutOfRange
    );
    assert!(log.read_batch(end, 1 << 20).unwrap().is_empty());
    assert!(scan.next().is_none());
    assert!(matches!(delivered(), Next::NotYet));
}

#[track_caller]
fn assert_sync_failed<T>(call: JoinHandle<Result<T>>) {
    let error = join(call).err().expect("the call succeeded without a sync");
    assert!(
        matches!(error.kind(), ErrorKind::Io | ErrorKind::Poisoned),
        "{error}"
    );
}

#[test]
fn reads_and_appends_run_during_a_sync_and_reveal_no_waiting_record() {
    let (held, leader) = Syncing::new();
    let mut appends = vec![leader];
    for (value, durability) in [("b", Buffered), ("w", Written), ("s", Synced)] {
        appends.push(held.append(value, durability));
        assert_shows(&held.log, &["durable"]);
    }
    held.sync.succeed();
    for (offset, append) in (1..).zip(appends) {
        assert_eq!(join(append), Ok(Offset(offset)));
    }
    assert_shows(&held.log, &["durable", "leader", "b", "w", "s"]);
    let syncs = held.disk.syncs();
    append(&held.log, "unsynced", Written).unwrap();
    assert_eq!(held.disk.syncs(), syncs);
}

#[test]
fn a_record_that_is_buffered_during_a_sync_can_still_be_lost() {
    let (held, leader) = Syncing::led_by(|log| {
        let offset = append(log, "early", Buffered)?;
        log.sync().map(|()| offset)
    });
    let late = append(&held.log, "late", Buffered).unwrap();
    assert_eq!(held.log.read(late).unwrap().value(), b"late");
    held.sync.succeed();
    join(leader).unwrap();
    assert_eq!(held.log.durable_offset(), Ok(late));
    trap(&held.log);
    assert_eq!(held.log.read(late).unwrap_err().kind(), ErrorKind::Gap);
    assert_eq!(held.log.sync().unwrap_err().kind(), ErrorKind::Trapped);
}

#[test]
fn a_sync_does_not_acknowledge_an_append_that_arrived_after_it_began() {
    let (held, leader) = Syncing::new();
    let late = held.append("late", Synced);
    let second = held.disk.hold_next_sync();
    held.sync.succeed();
    assert_eq!(join(leader), Ok(Offset(1)));
    wait_until(|| second.has_begun() || late.is_finished());
    assert!(
        !late.is_finished(),
        "an append was acknowledged by a sync that began before it"
    );
    assert_shows(&held.log, &["durable", "leader"]);
    second.fail();
    assert_sync_failed(late);
    assert_shows(&held.log, &["durable", "leader"]);
}

#[test]
fn waiting_appends_share_the_next_sync() {
    let (held, leader) = Syncing::new();
    // These use the exports `append`, `append_batch` and `append_verbatim`.
    let sizes = [(1, 10), (2, 10), (3, 1000)].repeat(4);
    let appends = Vec::from_iter(sizes.iter().map(|&(records, bytes)| {
        held.enqueue(move |log| {
            let value = vec![7; bytes];
            let batch = vec![NewRecord::new(&value); records];
            Ok(log.append_batch_with(&batch, Synced.into())?.start)
        })
    }));
    assert_shows(&held.log, &["durable"]);
    let syncs = held.disk.syncs();
    held.sync.succeed();
    let mut next = join(leader).unwrap().next();
    for (append, (records, _)) in appends.into_iter().zip(sizes) {
        assert_eq!(join(append), Ok(next));
        next = next.plus(records as u64);
    }
    assert_eq!(
        held.disk.syncs() - syncs,
        1,
        "syncs for the waiting appends"
    );
    assert_eq!(held.log.durable_offset(), Ok(next));
}

#[test]
fn a_failed_sync_fails_its_group_and_the_next_one() {
    let (held, leader) = Syncing::new();
    let group = ["a", "b", "c"].map(|value| held.append(value, Synced));
    let second = held.disk.hold_next_sync();
    held.sync.succeed();
    join(leader).unwrap();
    wait_until(|| second.has_begun() || group[0].is_finished());
    assert!(second.has_begun(), "the group got no sync");
    let next_group = [held.append("d", Buffered), held.append("e", Synced)];
    let syncs = held.disk.syncs();
    second.fail();
    group
        .into_iter()
        .chain(next_group)
        .for_each(assert_sync_failed);
    assert_eq!(held.disk.syncs(), syncs, "a failed sync was retried");
    assert_shows(&held.log, &["durable", "leader"]);
    let offset = append(&held.log, "reopened", Synced).unwrap();
    assert_eq!(held.log.durable_offset(), Ok(offset.next()));
}

#[test]
fn a_sync_of_the_guest_does_not_mask_the_failure_of_the_hosts() {
    for (name, call, _) in SYNCING_CALLS {
        println!("{name}");
        let (held, leader) = Syncing::new();
        let late = held.append("late", Synced);
        let call = held.sync_in_guest(call);
        held.sync.fail();
        assert_sync_failed(call);
        assert_sync_failed(leader);
        assert_sync_failed(late);
        assert_shows(&held.log, &["durable"]);
    }
}

#[test]
fn a_sync_of_the_host_does_not_mask_the_failure_of_the_guests() {
    for (name, call, _) in SYNCING_CALLS {
        println!("{name}");
        let (held, leader) = Syncing::new();
        let late = held.append("late", Synced);
        let call = held.sync_in_guest(call);
        held.disk.hold_next_sync().fail();
        held.sync.succeed();
        assert_sync_failed(call);
        assert_sync_failed(leader);
        assert_sync_failed(late);
        assert_shows(&held.log, &["durable"]);
    }
}

#[test]
fn a_sync_of_the_guest_may_overtake_the_hosts() {
    for (name, call, error) in SYNCING_CALLS {
        println!("{name}");
        let (held, leader) = Syncing::new();
        let late = held.append("late", Synced);
        let call = held.sync_in_guest(call);
        held.sync.succeed();
        assert_eq!(join(call).err().map(|e| e.kind()), error);
        assert_eq!((join(leader), join(late)), (Ok(Offset(1)), Ok(Offset(2))));
        assert!(held.log.durable_offset().unwrap() > Offset(2));
        assert_eq!(held.log.read(Offset(2)).unwrap().value(), b"late");
        assert!(held.log.verify().unwrap().is_sound());
    }
}

#[test]
fn a_trap_fails_all_waiting_appends() {
    let (held, leader) = Syncing::new();
    let appends = [leader, held.append("a", Synced), held.append("b", Buffered)];
    trap(&held.log);
    // The new guest's syncs neither wait for the old one's, nor acknowledge its appends.
    let offsets = ["x", "y", "z"].map(|value| append(&held.log, value, Synced).unwrap());
    held.sync.succeed();
    for append in appends {
        assert_eq!(join(append).unwrap_err().kind(), ErrorKind::Trapped);
    }
    assert_eq!(held.log.read(offsets[0]).unwrap().value(), b"x");
    assert!(held.log.verify().unwrap().is_sound());
}

/// Calls that free offsets for reuse, and the records that they keep.
const TRUNCATIONS: [(Call, &[&str]); 2] = [
    (|log| log.truncate_after(Offset(0)), &["durable"]),
    (WasmLog::reset, &[]),
];

#[test]
fn a_truncation_removes_waiting_records() {
    for (truncate, kept) in TRUNCATIONS {
        let (held, leader) = Syncing::new();
        let late = held.append("late", Synced);
        let truncation = held.sync_in_guest(truncate);
        held.sync.succeed();
        join(truncation).unwrap();
        assert_eq!((join(leader), join(late)), (Ok(Offset(1)), Ok(Offset(2))));
        assert_shows(&held.log, kept);
        let offset = append(&held.log, "unsynced", Written).unwrap();
        assert_eq!(held.log.durable_offset(), Ok(offset));
    }
}

#[test]
fn a_sync_does_not_cover_records_that_reuse_its_offsets() {
    for (truncate, _) in TRUNCATIONS {
        let disk = Disk::new();
        let log = writer(disk.path(), options());
        append(&log, "durable", Synced).unwrap();
        put(&log, &["old", "old"]);
        // Take the leader's steps here, to delay the last one.
        let store = log.call(Guest::begin_sync).unwrap();
        assert_eq!(store.unwrap().run(), 0);
        truncate(&log).unwrap();
        let first = log.append_batch(&[NewRecord::new("new"); 3]).unwrap().start;
        disk.hold_next_sync().fail();
        log.call(|guest| guest.end_sync(0)).unwrap_err();
        assert_eq!(log.durable_offset(), Ok(first));
    }
}

#[test]
fn closing_waits_for_the_waiting_appends_and_shares_their_outcome() {
    for fails in [false, true] {
        let (held, leader) = Syncing::new();
        let late = held.append("late", Synced);
        let close = spawn(&held.log, WasmLog::close_anyway);
        wait_until(|| held.log.inner.log().is_err());
        assert_eq!(
            held.log.next_offset().unwrap_err().kind(),
            ErrorKind::Closed
        );
        assert!(!close.is_finished());
        if fails {
            held.sync.fail();
            assert_sync_failed(leader);
            assert_sync_failed(late);
            assert_sync_failed(close);
        } else {
            held.sync.succeed();
            assert_eq!((join(leader), join(late)), (Ok(Offset(1)), Ok(Offset(2))));
            join(close).unwrap();
            let reopened = writer(held.disk.path(), options());
            assert_shows(&reopened, &["durable", "leader", "late"]);
        }
    }
}
