//! An engine that reopens its log after a failure also does so if a reset has left no segment.

use std::{fs, time::Duration};

use proglog::{NewRecord, Next, Offset, Options};
use proglog_engine::Mode;
use proglog_tests::{subject::Subject, trials::Case};

pub(crate) fn cases() -> Vec<Case> {
    let case = Case::new("the_next_append_succeeds", the_next_append_succeeds);
    vec![case.only_on(&["fs_mmap", "wasm"])]
}

fn the_next_append_succeeds(subject: &dyn Subject) {
    let log = subject.open(Mode::Write, Options::new()).unwrap();
    log.append_batch(&[NewRecord::new("old")]).unwrap();
    log.truncate_before(Offset(1)).unwrap();
    let mut subscription = log.subscribe(Offset(0));
    let obstacle = subject.path().unwrap().join("0.store");
    fs::create_dir(&obstacle).unwrap();
    log.reset().unwrap_err();
    fs::remove_dir(&obstacle).unwrap();

    let offsets = log.append_batch(&[NewRecord::new("new")]).unwrap();
    assert_eq!(offsets.start, Offset(0));
    let next = subscription.next_timeout(Duration::from_secs(10)).unwrap();
    assert!(matches!(next, Next::Record(record) if record.value() == b"new"));
}
