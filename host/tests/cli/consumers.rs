//! `proglog info` shows a log's consumers, and a restore puts them back with the records.

use std::ffi::OsStr;

use proglog::{Log, Offset, Options};
use serde_json::json;

use crate::program::{NewLog, on_both_engines, printed, proglog, run, stderr};

on_both_engines!(
    info_shows_consumers,
    a_restore_puts_consumers_back,
    a_restore_removes_the_consumers_that_its_snapshot_lacks,
);

fn commit(log: &NewLog, name: &str, offset: u64) {
    let log = Log::open(&log.dir, Options::new()).unwrap();
    let mut consumer = log.consumer(name).unwrap();
    consumer.seek(Offset(offset));
    consumer.commit().unwrap();
    log.close().unwrap();
}

/// Takes a snapshot, to a directory or as a tar archive, and restores it after `change`.
fn restore_after(log: &NewLog, is_tar: bool, change: impl FnOnce()) {
    let directory = log.path().join("snapshot");
    let place: &dyn AsRef<OsStr> = if is_tar { &"-" } else { &directory };
    let taken = run(log.verb("snapshot", &[place]), b"");
    assert!(taken.status.success(), "{}", stderr(&taken));
    change();
    let restore = proglog(log.engine(), "restore", &[place, &"--dir", &log.dir]);
    let restored = run(restore, &taken.stdout);
    assert!(restored.status.success(), "{}", stderr(&restored));
}

fn info_shows_consumers(engine: &str) {
    let log = NewLog::new(engine);
    log.append(&[], b"a\nb\nc\n");
    assert_eq!(log.info().get("consumers"), None);
    commit(&log, "uploader", 1);
    commit(&log, "aggregator", 3);
    let _writer = Log::open(&log.dir, Options::new()).unwrap();
    let text = String::from_utf8(printed(log.verb("info", &[]), b"")).unwrap();
    let lines =
        "consumer   aggregator: at offset 3, lag 0\nconsumer   uploader: at offset 1, lag 2\n";
    assert!(text.contains(lines), "{text}");
    let expected = json!([
        { "name": "aggregator", "offset": 3, "lag": 0 },
        { "name": "uploader", "offset": 1, "lag": 2 },
    ]);
    assert_eq!(log.info()["consumers"], expected);
}

fn a_restore_puts_consumers_back(engine: &str) {
    for is_tar in [false, true] {
        let log = NewLog::new(engine);
        log.append(&[], b"a\nb\n");
        commit(&log, "uploader", 1);
        restore_after(&log, is_tar, || {
            log.append(&[], b"c\n");
            commit(&log, "uploader", 3);
            commit(&log, "newer", 2);
        });
        assert_eq!(log.all(&[]), b"a\nb\n");
        let expected = json!([{ "name": "uploader", "offset": 1, "lag": 1 }]);
        assert_eq!(log.info()["consumers"], expected, "tar: {is_tar}");
        commit(&log, "uploader", 2);
        printed(log.verb("verify", &[]), b"");
    }
}

fn a_restore_removes_the_consumers_that_its_snapshot_lacks(engine: &str) {
    for is_tar in [false, true] {
        let log = NewLog::new(engine);
        log.append(&[], b"a\n");
        restore_after(&log, is_tar, || commit(&log, "newer", 1));
        assert_eq!(log.info().get("consumers"), None, "tar: {is_tar}");
    }
}
