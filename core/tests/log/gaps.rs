//! A segment of an open log is deleted or emptied, and then the log crashes. Synced records in later segments must
//! survive.

#![allow(
    clippy::cast_possible_truncation,
    reason = "test data of small numbers"
)]

use proglog::{
    Durability, Log, Offset, Options, Result,
    storage::{Access, Backend, BackendFile},
    testing::FaultBackend,
};

/// Each segment holds ten records, so there are three segments.
fn options() -> Options {
    Options::new()
        .segment_bytes_max(1 << 20)
        .index_bytes_max(12 * 10)
}

const MIDDLE: u64 = 10;
const LAST: u64 = 20;

/// How the middle segment is lost.
#[derive(Clone, Copy, Debug)]
enum Loss {
    Removed,
    StoreRemoved,
    Emptied,
    StoreEmptied,
}

const LOSSES: [Loss; 4] = [
    Loss::Removed,
    Loss::StoreRemoved,
    Loss::Emptied,
    Loss::StoreEmptied,
];

impl Loss {
    fn of_middle(self, disk: &FaultBackend) {
        let (store, index) = (format!("{MIDDLE}.store"), format!("{MIDDLE}.index"));
        let empty = |name: &str| {
            let file = disk.open(name, Access::Write).unwrap();
            file.set_len(0).unwrap();
            file.sync().unwrap();
        };
        match self {
            Self::Removed => [store, index]
                .iter()
                .for_each(|name| disk.remove(name).unwrap()),
            Self::StoreRemoved => disk.remove(&store).unwrap(),
            Self::Emptied => [store, index].iter().for_each(|name| empty(name)),
            Self::StoreEmptied => empty(&store),
        }
        disk.sync_directory().unwrap();
    }
}

/// The content of the last segment when the middle one is lost. The log is open at that time and does not notice the
/// loss.
#[derive(Clone, Copy, Debug)]
enum Last {
    /// It is empty, as it was when the log was opened.
    Empty,
    /// It was created just now, and has one record that is not synced.
    Rolled,
}

/// Returns an open log whose middle segment was lost. It appends to the segment with base `LAST`.
fn log_with_gap(disk: &FaultBackend, loss: Loss, last: Last) -> Result<Log<FaultBackend>> {
    let log = Log::open_on(disk.clone(), options())?;
    for n in 0..LAST {
        log.append(&[n as u8; 30])?;
    }
    if let Last::Rolled = last {
        log.append_with(&[LAST as u8; 40], Durability::Written)?;
        loss.of_middle(disk);
        return Ok(log);
    }
    log.close()?;
    for name in [format!("{LAST}.store"), format!("{LAST}.index")] {
        disk.open(&name, Access::Create).unwrap();
    }
    disk.sync_directory().unwrap();
    let log = Log::open_on(disk.clone(), options())?;
    loss.of_middle(disk);
    Ok(log)
}

fn promised_are_there(disk: FaultBackend, promised: u64, case: &str) {
    let log = Log::open_on(disk, options()).unwrap();
    assert!(
        log.next_offset() >= Offset(LAST + promised),
        "{case}: {:?}",
        log.recovery_report()
    );
    for n in LAST..LAST + promised {
        assert_eq!(
            log.read(Offset(n)).unwrap().value(),
            [n as u8; 40],
            "{case}"
        );
    }
    for n in 0..MIDDLE {
        assert_eq!(
            log.read(Offset(n)).unwrap().value(),
            [n as u8; 30],
            "{case}"
        );
    }
    assert!(log.read(Offset(MIDDLE)).is_err(), "{case}");
    log.append("goes on").unwrap();
}

fn every_stop(loss: Loss, last: Last) -> Result<u32> {
    let mut states = 0;
    for records in 1..=9 {
        let disk = FaultBackend::new();
        let log = log_with_gap(&disk, loss, last)?;
        for n in log.next_offset().0..LAST + records {
            log.append(&[n as u8; 40])?;
        }
        log.sync()?;
        // This record is not synced, so it may be lost.
        log.append_with("later", Durability::Written)?;
        let case = format!("{loss:?}, {last:?}, {records} records");
        promised_are_there(disk.killed(), records, &format!("{case}, killed"));
        for (number, state) in disk.power_cuts(256, records).enumerate() {
            promised_are_there(state, records, &format!("{case}, power cut {number}"));
            states += 1;
        }
    }
    Ok(states)
}

#[test]
fn what_is_promised_after_a_lost_segment_survives_a_crash() -> Result<()> {
    let mut states = 0;
    for loss in LOSSES {
        for last in [Last::Empty, Last::Rolled] {
            states += every_stop(loss, last)?;
        }
    }
    println!("{states} states after power cuts");
    assert!(states > 100, "{states}");
    Ok(())
}
