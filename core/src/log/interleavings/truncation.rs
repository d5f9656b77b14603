//! Truncation and redaction beside appends and reads.

use super::*;

#[test]
fn an_append_comes_before_or_after_a_truncation() {
    explore(|| {
        let (log, disk) = open(any(&[1, 2, 100]));
        for record in ["kept", "old", "old"] {
            log.append_with(record, any_durability()).unwrap();
        }
        let writers = ["a", "b"].map(|it| spawn(&log, move |log| (it, log.append(it).unwrap())));
        log.truncate_after(Offset(0)).unwrap();
        let mut remaining = vec![("kept", Ok(Offset(0)))];
        for (record, offset) in writers.map(|writer| writer.join().unwrap()) {
            if offset < Offset(3) {
                remaining.push((record, Ok(offset)));
            }
        }
        assert_eq!(log.durable_offset(), log.next_offset());
        assert_has_acknowledged(&log, &remaining);
        assert_has_acknowledged(&after_power_cut(&disk), &remaining);
    });
}

#[test]
fn reads_find_the_records_that_truncations_keep() {
    explore(|| {
        let (log, _) = open(any(&[1, 2, 100]));
        for record in ["a", "b", "c", "d"] {
            log.append_with(record, any_durability()).unwrap();
        }
        let front = spawn(&log, |log| log.truncate_before(Offset(2)).unwrap());
        let back = spawn(&log, |log| {
            log.truncate_after(Offset(2)).unwrap();
            log.append("new").unwrap();
        });
        for (offset, allowed) in [(1, &["b"][..]), (3, &["d", "new"])] {
            match log.read(Offset(offset)) {
                Err(Error::OffsetOutOfRange { .. }) => {}
                read => assert!(allowed.contains(&&*value(read))),
            }
            assert_eq!(value(log.read(Offset(2))), "c");
        }
        front.join().unwrap();
        back.join().unwrap();
        assert_eq!(values(log.scan(Offset(2)..)), ["c", "new"]);
    });
}

#[test]
fn reading_ahead_during_a_removal_keeps_no_removed_record() {
    explore(|| {
        let (log, _) = open(any(&[3, 100]));
        for record in ["a", "b", "removed", "d"] {
            log.append_with(record, Durability::Written).unwrap();
        }
        let remover = spawn(&log, |log| match any(&[true, false]) {
            true => log.redact(Offset(2)).map(drop),
            false => log.truncate_after(Offset(1)),
        });
        let (mut scan, mut subscription) = (log.scan(..), log.subscribe(Offset(0)));
        for expected in ["a", "b"] {
            assert_eq!(value(scan.next().unwrap()), expected);
            assert_eq!(value(subscription.next().unwrap()), expected);
        }
        remover.join().unwrap().unwrap();
        let remaining = values(log.scan(Offset(2)..));
        assert!(remaining.iter().all(|it| it == "d"));
        assert_eq!(values(scan), remaining);
        log.close().unwrap();
        assert_eq!(values(subscription), remaining);
    });
}

#[test]
fn a_compaction_rewrites_no_segment_that_is_still_being_rolled() {
    explore(|| {
        let (log, _) = open(2);
        let keyed = |value| crate::NewRecord::new(value).key("k");
        log.append_batch([keyed("old"), keyed("new")]).unwrap();
        let writer = spawn(&log, |log| {
            log.append_with("next", Durability::Written).unwrap()
        });
        log.compact(&crate::log::Compaction::new()).unwrap();
        writer.join().unwrap();
        log.clone().close().unwrap();
        assert!(values(log.scan(..)).ends_with(&["new".into(), "next".into()]));
    });
}

#[test]
fn an_offset_out_of_range_lies_outside_the_reported_range() {
    explore(|| {
        let (log, _) = open(any(&[1, 100]));
        let writer = spawn(&log, |log| {
            log.append_batch_with(["a"], any_durability()).unwrap()
        });
        if let Err(e) = log.read(Offset(0)) {
            assert!(
                matches!(
                    e,
                    Error::OffsetOutOfRange {
                        next: Offset(0),
                        ..
                    }
                ),
                "{e}"
            );
        }
        writer.join().unwrap();
    });
}
