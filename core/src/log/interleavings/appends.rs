//! Group commit, rolling a segment, and close.

use super::*;
use crate::storage::fault::Fault;

#[test]
fn group_commit_acknowledges_only_durable_records() {
    explore(|| {
        let (log, disk) = open(any(&[2, 100]));
        let writers = [&["a", "b"][..], &["c"], &["d"]].map(|records| {
            let disk = disk.clone();
            spawn(&log, move |log| {
                Vec::from_iter(records.iter().map(|&record| {
                    let offset = log.append(record).unwrap();
                    assert!(log.durable_offset() > offset && log.next_offset() > offset);
                    (record, offset, disk.killed())
                }))
            })
        });
        let appends = writers.map(|writer| writer.join().unwrap()).concat();
        for (record, offset, disk) in appends {
            assert_eq!(value(after_power_cut(&disk).read(offset)), record);
        }
    });
}

#[test]
fn a_failing_leader_wakes_its_followers() {
    explore(|| {
        let (log, disk) = open(any(&[2, 100]));
        disk.fail(
            disk.operations() + thread_rng().gen_range(0..8),
            Fault::Error,
        );
        let writers = ["a", "b", "c"].map(|it| spawn(&log, move |log| (it, log.append(it))));
        let appends = writers.map(|writer| writer.join().unwrap());
        let recovered = after_power_cut(&disk);
        for (record, result) in appends {
            match result {
                Ok(offset) => assert_eq!(value(recovered.read(offset)), record),
                Err(e) => assert!(
                    matches!(e, Error::Io { .. } | Error::Poisoned { .. }),
                    "{e}"
                ),
            }
        }
    });
}

#[test]
fn a_scan_sees_a_prefix_while_segments_roll() {
    explore(|| {
        let (log, _) = open(any(&[1, 2]));
        let writers = [["a", "b", "c"], ["d", "e", "f"]].map(|records| {
            spawn(&log, move |log| {
                records.map(|it| (it, log.append_with(it, any_durability())))
            })
        });
        let (next, scanned) = (log.next_offset(), values(log.scan(..)));
        assert!(scanned.len() as u64 >= next.0);
        let appends = writers.map(|writer| writer.join().unwrap());
        assert_has_acknowledged(&log, appends.as_flattened());
        assert!(values(log.scan(..)).starts_with(&scanned));
        assert!(log.segments().len() >= 3);
    });
}

#[test]
fn close_keeps_exactly_the_acknowledged_records() {
    explore(|| {
        let (log, disk) = open(any(&[1, 100]));
        let writers = ["a", "b", "c"]
            .map(|it| spawn(&log, move |log| (it, log.append_with(it, any_durability()))));
        let closer = spawn(&log, Log::close);
        log.close().unwrap();
        let at_close = disk.killed();
        closer.join().unwrap().unwrap();
        let appends = writers.map(|writer| writer.join().unwrap());
        assert_has_acknowledged(&after_power_cut(&at_close), &appends);
    });
}
