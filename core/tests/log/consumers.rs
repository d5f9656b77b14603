//! Consumers beside shipping, on full and damaged disks, and in copies. `tests/tests/suites/either_import/consumers.rs`
//! has the behaviour that all engines share.

use std::{fs, io, thread};

use proglog::{
    Consumer, Durability, Error, Log, Next, Offset, Options, Result, Retention,
    storage::{Access, Backend, BackendFile},
    testing::{Fault, FaultBackend},
};
use tempfile::tempdir;

const FILE: &str = "proglog.consumers";
const OUTBOX: &str = "proglog.outbox";

/// Each segment holds two records.
fn options() -> Options {
    Options::new().index_bytes_max(24)
}

fn queue() -> Options {
    options().retention(Retention::new().remove_consumed(true))
}

fn log_of(records: u64, options: Options) -> Result<(FaultBackend, Log<FaultBackend>)> {
    let disk = FaultBackend::new();
    let log = Log::open_on(disk.clone(), options)?;
    (0..records).try_for_each(|_| log.append("event").map(drop))?;
    Ok((disk, log))
}

fn commit_after<B: Backend>(consumer: &mut Consumer<B>, records: u64) -> Result<()> {
    for _ in 0..records {
        assert!(matches!(consumer.try_next()?, Next::Record(_)));
    }
    consumer.commit()
}

fn listed<B: Backend>(log: &Log<B>) -> Result<String> {
    let each = log.consumers()?.into_iter();
    Ok(Vec::from_iter(each.map(|it| format!("{} {}", it.name, it.offset))).join(", "))
}

fn ship(log: &Log<FaultBackend>) -> Result<u64> {
    log.ship_with(|_, _| Ok(()))
}

fn flip(disk: &FaultBackend, position: usize) {
    let byte = disk.get(FILE).unwrap()[position] ^ 0x10;
    let file = disk.open(FILE, Access::Write).unwrap();
    file.write_at(&[byte], position as u64).unwrap();
}

fn fill(disk: &FaultBackend) {
    disk.fail(disk.operations(), Fault::Full);
    assert!(disk.open("other", Access::Create).is_err());
}

fn has_kind<T>(result: &Result<T>, kind: io::ErrorKind) -> bool {
    matches!(result, Err(Error::Io { source, .. }) if source.kind() == kind)
}

#[test]
fn shipping_keeps_what_another_consumer_has_not_committed() -> Result<()> {
    let (_, log) = log_of(7, options())?;
    let mut slow = log.consumer("slow")?;
    assert_eq!((ship(&log)?, log.lowest_offset()), (7, Offset(0)));
    assert_eq!(listed(&log)?, "proglog.outbox 7, slow 0");
    commit_after(&mut slow, 3)?;
    assert_eq!(log.lowest_offset(), Offset(2));
    drop(slow);
    log.remove_consumer("slow")?;
    assert_eq!(log.lowest_offset(), Offset(6));
    Ok(())
}

#[test]
fn a_queue_keeps_what_a_failed_commit_has_passed_even_after_reopening_on_a_full_disk() -> Result<()>
{
    let mut unconfirmed = 0;
    for (in_commit, in_opening) in (0..4).flat_map(|it| (0..30).map(move |other| (it, other))) {
        let (disk, log) = log_of(5, queue())?;
        let mut consumer = log.consumer("a")?;
        disk.fail(disk.operations() + in_commit, Fault::Full);
        let has_failed = commit_after(&mut consumer, 5).is_err();
        let disk = disk.killed();
        disk.fail(disk.operations() + in_opening, Fault::Full);
        let Ok(log) = Log::open_on(disk.clone(), queue()) else {
            continue;
        };
        let _stopped = log.enforce_retention();
        let was_passed = has_failed && listed(&log)? == "a 5";
        for seed in 0..4 {
            let log = Log::open_on(disk.power_cut(seed), options())?;
            let offset = log.consumers()?[0].offset;
            assert!(log.lowest_offset() <= offset, "{in_commit}, {in_opening}");
            unconfirmed += u32::from(was_passed && offset == Offset(0));
        }
    }
    assert!(unconfirmed > 0, "no power cut has taken a commit");
    Ok(())
}

#[test]
fn a_queue_keeps_what_a_failed_shipment_has_passed_even_after_reopening_on_a_full_disk()
-> Result<()> {
    let mut unconfirmed = 0;
    for (in_shipment, in_opening) in (0..12).flat_map(|it| (0..30).map(move |other| (it, other))) {
        let (disk, log) = log_of(1, queue())?;
        ship(&log)?;
        (0..4).try_for_each(|_| log.append("event").map(drop))?;
        disk.fail(disk.operations() + in_shipment, Fault::Full);
        let _stopped = ship(&log);
        let disk = disk.killed();
        disk.fail(disk.operations() + in_opening, Fault::Full);
        let Ok(log) = Log::open_on(disk.clone(), queue()) else {
            continue;
        };
        let _stopped = log.enforce_retention();
        let passed = log.consumers()?[0].offset;
        for seed in 0..4 {
            let log = Log::open_on(disk.power_cut(seed), options())?;
            let offset = log.consumers()?[0].offset;
            assert!(log.lowest_offset() <= offset, "{in_shipment}, {in_opening}");
            unconfirmed += u32::from(offset < passed);
        }
    }
    assert!(
        unconfirmed > 0,
        "no power cut has taken a shipment's cursor"
    );
    Ok(())
}

#[test]
fn a_read_only_log_predicts_what_a_queue_would_remove() -> Result<()> {
    let directory = tempdir().unwrap();
    let log = Log::open(&directory, options())?;
    (0..5).try_for_each(|_| log.append("event").map(drop))?;
    commit_after(&mut log.consumer("a")?, 3)?;
    let reader = Log::open_read_only(&directory, options())?;
    let retention = Retention::new().remove_consumed(true);
    assert_eq!(reader.retained_from(&retention, None)?, Offset(2));
    Ok(())
}

#[test]
fn a_queue_keeps_what_was_not_shipped_until_the_outbox_is_removed() -> Result<()> {
    let (disk, log) = log_of(1, queue())?;
    ship(&log)?;
    (0..4).try_for_each(|_| log.append("event").map(drop))?;
    commit_after(&mut log.consumer("a")?, 5)?;
    assert_eq!(log.lowest_offset(), Offset(0));
    assert!(log.remove_consumer(OUTBOX)? && !log.remove_consumer(OUTBOX)?);
    assert_eq!(log.lowest_offset(), Offset(4));
    assert_eq!(listed(&Log::open_on(disk.power_cut(0), queue())?)?, "a 5");
    // Shipping begins again at the oldest record.
    assert_eq!(ship(&log)?, 1);
    Ok(())
}

#[test]
fn the_outbox_is_in_use_during_a_delivery() -> Result<()> {
    let (_, log) = log_of(1, options())?;
    let nested = log.ship_with(|_, _| log.remove_consumer(OUTBOX).map(drop));
    assert!(matches!(nested, Err(Error::ConsumerInUse { .. })));
    Ok(())
}

#[test]
fn a_queue_opens_and_drains_on_a_full_disk() -> Result<()> {
    let (disk, log) = log_of(7, queue())?;
    log.consumer("a")?;
    fill(&disk);
    commit_after(&mut log.consumer("a")?, 3)?;
    assert_eq!(log.lowest_offset(), Offset(2));
    drop(log);
    let log = Log::open_on(disk.clone(), queue())?;
    commit_after(&mut log.consumer("a")?, 4)?;
    assert!(log.lowest_offset() >= Offset(6));
    assert_eq!(listed(&Log::open_on(disk.power_cut(0), queue())?)?, "a 7");
    Ok(())
}

#[test]
fn a_new_consumer_on_a_full_disk_fails_alone() -> Result<()> {
    // The ninth consumer begins a new pair of blocks.
    for others in [0, 1, 8] {
        let (disk, log) = log_of(3, options())?;
        let old = (0..others).map(|n| log.consumer(&n.to_string()));
        let old: Vec<_> = old.collect::<Result<_>>()?;
        fill(&disk);
        let new = log.consumer("new");
        assert!(has_kind(&new, io::ErrorKind::StorageFull), "{new:?}");
        for mut consumer in old {
            commit_after(&mut consumer, 2)?;
        }
        assert_eq!(log.consumers()?.len(), others);
        for state in [disk.killed(), disk.power_cut(0)] {
            let mut found = Log::open_on(state, options())?.consumers()?;
            // A half-written second slot counts as a damaged one, so the new consumer may exist after all.
            found.retain(|it| it.name != "new");
            assert_eq!(found, log.consumers()?);
        }
        disk.heal();
        commit_after(&mut log.consumer("new")?, 3)?;
        assert!(listed(&Log::open_on(disk.power_cut(0), options())?)?.ends_with("new 3"));
    }
    Ok(())
}

#[test]
fn a_failed_creation_leaves_no_second_consumer_of_that_name() -> Result<()> {
    let (disk, log) = log_of(3, options())?;
    log.consumer("old")?;
    fill(&disk);
    assert!(has_kind(&log.consumer("new"), io::ErrorKind::StorageFull));
    // This frees an earlier place in the file than the one that the failed creation has written to.
    log.remove_consumer("old")?;
    commit_after(&mut log.consumer("new")?, 3)?;
    assert_eq!(listed(&Log::open_on(disk.killed(), options())?)?, "new 3");
    Ok(())
}

/// The next process may find a first slot that only the page cache has, and then lose power.
#[test]
fn an_interrupted_first_shipment_leaves_no_damage() -> Result<()> {
    for (stop, stop_again) in (0..64).map(|n| (n / 8, n % 8)) {
        let (disk, log) = log_of(1, options())?;
        log.close()?;
        let log = Log::open_on(disk.clone(), options())?;
        disk.fail(disk.operations() + stop, Fault::Error);
        let _stopped = ship(&log);
        let disk = disk.killed();
        disk.fail(disk.operations() + stop_again, Fault::After);
        let _opened = Log::open_on(disk.clone(), options());
        for state in disk.power_cuts(32, 0) {
            listed(&Log::open_on(state, options())?)?;
        }
    }
    Ok(())
}

#[test]
fn a_flipped_byte_loses_at_most_the_last_commit() -> Result<()> {
    let (disk, log) = log_of(3, options())?;
    let mut consumer = log.consumer("a")?;
    log.consumer("removed")?;
    log.remove_consumer("removed")?;
    commit_after(&mut consumer, 1)?;
    commit_after(&mut consumer, 1)?;
    log.close()?;
    for position in 0..disk.get(FILE).unwrap().len() {
        let disk = disk.killed();
        flip(&disk, position);
        let found = listed(&Log::open_on(disk, options())?)?;
        let is_last_slot = (4096..4096 + 512).contains(&position);
        let expected = if is_last_slot { "a 1" } else { "a 2" };
        assert_eq!(found, expected, "byte {position}");
    }
    Ok(())
}

#[test]
fn a_damaged_slot_does_not_hide_a_truncation() -> Result<()> {
    for position in [0, 4096] {
        let (disk, log) = log_of(3, options())?;
        commit_after(&mut log.consumer("a")?, 3)?;
        log.truncate_after(Offset(0))?;
        log.append_batch(["new"; 2])?;
        log.close()?;
        flip(&disk, position);
        let found = Log::open_on(disk, options())?.consumer("a")?.try_next();
        assert!(matches!(found, Err(Error::Truncated { next, .. }) if next == Offset(1)));
    }
    Ok(())
}

#[test]
fn a_queue_that_has_lost_a_consumer_keeps_all_records() -> Result<()> {
    let (disk, log) = log_of(5, queue())?;
    log.consumer("lost")?;
    commit_after(&mut log.consumer("intact")?, 5)?;
    log.close()?;
    flip(&disk, 20);
    flip(&disk, 4096 + 20);
    let log = Log::open_on(disk.clone(), queue())?;
    log.append("event")?;
    ship(&log)?;
    log.enforce_retention()?;
    assert_eq!(log.lowest_offset(), Offset(0));
    for failed in [log.consumer("intact").map(drop), log.consumers().map(drop)] {
        assert!(has_kind(&failed, io::ErrorKind::InvalidData), "{failed:?}");
        let message = failed.unwrap_err().to_string();
        assert!(message.contains(FILE), "{message}");
    }
    // Follow the error's advice.
    log.close()?;
    disk.remove(FILE).unwrap();
    commit_after(&mut Log::open_on(disk, options())?.consumer("lost")?, 6)
}

#[test]
fn a_hard_linked_copy_has_consumers_of_its_own() -> Result<()> {
    let (original, copy) = (tempdir().unwrap(), tempdir().unwrap());
    let log = Log::open(&original, options())?;
    (0..5).try_for_each(|_| log.append("event").map(drop))?;
    let mut consumer = log.consumer("a")?;
    commit_after(&mut consumer, 1)?;
    for file in fs::read_dir(&original).unwrap().map(Result::unwrap) {
        if file.file_name() == FILE {
            fs::hard_link(file.path(), copy.path().join(FILE)).unwrap();
        } else if file.path().extension().is_some_and(|it| it == "store") {
            fs::copy(file.path(), copy.path().join(file.file_name())).unwrap();
        }
    }
    commit_after(&mut consumer, 1)?;
    let copy = Log::open(&copy, options())?;
    assert_eq!(listed(&copy)?, "a 1");
    commit_after(&mut copy.consumer("a")?, 4)?;
    log.close()?;
    assert_eq!(listed(&Log::open(&original, options())?)?, "a 2");
    Ok(())
}

#[test]
fn a_snapshot_beside_commits_has_a_cursor_within_its_records() -> Result<()> {
    let root = tempdir().unwrap();
    let log = Log::open(root.path().join("log"), queue().index_bytes_max(12 * 20))?;
    let mut consumer = log.consumer("a")?;
    thread::scope(|scope| {
        let committer = scope.spawn(|| {
            (0..200).try_for_each(|_| {
                log.append_with("event", Durability::Written)?;
                commit_after(&mut consumer, 1)
            })
        });
        for n in 0.. {
            let (path, before) = (root.path().join(format!("{n}")), log.consumers()?[0].offset);
            let offsets = log.snapshot(&path)?;
            let mut copied = Log::open(&path, options())?.consumer("a")?;
            let at = copied.offset();
            // The listing may show a commit that is not stored yet.
            assert!(before <= at.next(), "{at} after {before}");
            assert!(offsets.start <= at && at <= offsets.end, "{at} {offsets:?}");
            copied.try_next()?;
            if committer.is_finished() {
                break;
            }
        }
        committer.join().unwrap()
    })
}

#[test]
fn removing_a_log_removes_its_consumers() -> Result<()> {
    let root = tempdir().unwrap();
    let directory = root.path().join("log");
    let log = Log::open(&directory, options())?;
    let mut consumer = log.consumer("a")?;
    log.remove()?;
    assert!(matches!(consumer.commit(), Err(Error::Closed)));
    assert!(!directory.join("proglog.consumers").exists());
    // On Windows, the empty directory stays until the log's last handle is dropped.
    drop(consumer);
    assert!(!directory.exists());
    Ok(())
}

#[test]
fn a_log_has_at_most_1024_consumers() -> Result<()> {
    let (disk, log) = log_of(1, options())?;
    (0..1024).try_for_each(|n| log.consumer(&format!("{n:0255}")).map(drop))?;
    assert!(matches!(
        log.consumer("new"),
        Err(Error::InvalidArgument(_))
    ));
    assert!(log.remove_consumer(&format!("{:0255}", 500))?);
    commit_after(&mut log.consumer("new")?, 1)?;
    let reopened = Log::open_on(disk.power_cut(0), options())?.consumers()?;
    assert_eq!((reopened.len(), reopened), (1024, log.consumers()?));
    Ok(())
}

/// A file that has lost a consumer must not read as one that never had it.
#[test]
fn an_emptied_zeroed_or_shortened_file_is_damaged_until_a_repair() -> Result<()> {
    type Damage = fn(&mut Vec<u8>);
    let damages: [(Damage, usize); 7] = [
        (Vec::clear, 0),
        (|it| it.fill(0), 0),
        (|it| it[..8192].fill(0), 2),
        (|it| it[8192..].fill(0), 8),
        (|it| it.truncate(8192), 8),
        (|it| it.truncate(8192 + 512), 9),
        (|it| it.truncate(512), 1),
    ];
    for (case, (damage, kept)) in damages.into_iter().enumerate() {
        let disk = disk_with_ten_consumers(damage)?;
        let log = Log::open_on(disk.clone(), queue())?;
        assert!(has_kind(&log.consumer("0"), io::ErrorKind::InvalidData));
        log.enforce_retention()?;
        assert_eq!(log.lowest_offset(), Offset(0), "{case}");
        assert_eq!(log.verify()?.damaged_files, [FILE], "{case}");
        log.close()?;

        // JavaScript has no repair.
        let log = Log::open_on(disk.killed(), queue())?;
        assert!(log.remove_consumer(FILE)? && log.verify()?.is_sound());
        assert_eq!(log.consumers()?.len(), kept, "{case}");
        log.consumer("new")?;

        assert_eq!(Log::plan_repair_on(disk.clone(), queue())?.files, [FILE]);
        assert_eq!(Log::repair_on(disk.clone(), queue())?.files, [FILE]);
        let log = Log::open_on(disk, queue())?;
        assert!(log.verify()?.is_sound(), "{case}");
        assert_eq!(log.consumers()?.len(), kept, "{case}");
    }
    Ok(())
}

#[test]
fn a_zeroed_block_loses_no_consumer() -> Result<()> {
    for start in (0..4 * 4096).step_by(4096) {
        let zero = |it: &mut Vec<u8>| it[start..].iter_mut().take(4096).for_each(|it| *it = 0);
        let log = Log::open_on(disk_with_ten_consumers(zero)?, queue())?;
        assert_eq!(log.consumers()?.len(), 10, "{start}");
    }
    Ok(())
}

/// The block may have the last commit.
#[test]
fn an_unreadable_block_keeps_a_writer_out_until_a_repair() -> Result<()> {
    for start in (0..4 * 4096).step_by(4096) {
        let disk = disk_with_ten_consumers(|_| ())?;
        disk.fail_reads(FILE, start..start + 1);
        let refusal = Log::open_on(disk.clone(), queue()).unwrap_err().to_string();
        assert!(refusal.contains(FILE) && refusal.contains("repair"));
        assert_eq!(Log::repair_on(disk.clone(), queue())?.files, [FILE]);
        assert_eq!(Log::open_on(disk, queue())?.consumers()?.len(), 10);
    }
    let disk = disk_with_ten_consumers(|_| ())?;
    let contents = disk.get(FILE);
    disk.fail_reads(FILE, 0..8192);
    assert!(Log::repair_on(disk.clone(), queue()).is_err());
    assert_eq!(disk.get(FILE), contents);
    Ok(())
}

/// Returns a closed queue whose consumers have never committed, after `change` was applied to their file.
fn disk_with_ten_consumers(change: impl FnOnce(&mut Vec<u8>)) -> Result<FaultBackend> {
    let (disk, log) = log_of(10, queue())?;
    (0..10).try_for_each(|n| log.consumer(&n.to_string()).map(drop))?;
    log.close()?;
    let mut contents = disk.get(FILE).unwrap();
    change(&mut contents);
    let file = disk.open(FILE, Access::Write).unwrap();
    (file.set_len(0).and_then(|()| file.write_at(&contents, 0))).unwrap();
    Ok(disk)
}

/// A queue removes what its consumers have passed.
#[test]
fn a_consumer_stays_at_a_record_that_the_disk_does_not_deliver() -> Result<()> {
    let (disk, log) = log_of(5, queue())?;
    log.close()?;
    let log = Log::open_on(disk.clone(), queue())?;
    let mut consumer = log.consumer("c")?;
    disk.fail_burst(0, u64::MAX, "0.store", false);
    for _ in 0..3 {
        assert!(has_kind(&consumer.try_next(), io::ErrorKind::Other));
        consumer.commit()?;
        assert_eq!(listed(&log)?, "c 0");
    }
    disk.heal();
    commit_after(&mut consumer, 5)?;
    assert_eq!(listed(&log)?, "c 5");
    Ok(())
}
