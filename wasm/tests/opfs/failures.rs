//! Tests a directory that stays in use after one of the browser's calls has failed.

use proglog::{
    Durability, Offset,
    storage::{Access, Backend, BackendFile},
    testing::{Fault, FaultBackend},
};
use proglog_wasm::opfs::OpfsFile;

use crate::{
    OpfsLog,
    browser::{Browser, FaultHandle, read_all},
    without_clock, written,
};

/// Fails each operation of `work` in turn, in a new directory, and then calls `check` with a working disk.
fn fail_each<T>(
    prepare: impl Fn(&Browser) -> T,
    work: impl Fn(&Browser, &T),
    check: impl Fn(&Browser, T),
) {
    for fault in [Fault::Error, Fault::Half] {
        for failing in 0.. {
            let browser = Browser::on(FaultBackend::new()).unwrap();
            let prepared = prepare(&browser);
            let at = browser.disk.operations() + failing;
            browser.disk.fail(at, fault);
            work(&browser, &prepared);
            browser.disk.heal();
            if browser.disk.operations() <= at {
                assert_ne!(failing, 0, "the work has no operation");
                break;
            }
            println!("{fault:?} at operation {failing}");
            check(&browser, prepared);
        }
    }
}

fn create(browser: &Browser, name: &str, bytes: &[u8]) -> OpfsFile<FaultHandle> {
    let file = browser.files.open(name, Access::Create).unwrap();
    file.write_at(bytes, 0).unwrap();
    file.sync().unwrap();
    file
}

fn content(disk: FaultBackend, name: &str) -> Vec<u8> {
    let files = Browser::on(disk).unwrap().files;
    written(&read_all(&files.open(name, Access::Read).unwrap())).to_vec()
}

/// Writes to the file "a", and checks that the bytes survive a kill, and after a successful sync a power cut.
fn assert_keeps_writes(browser: &Browser, file: OpfsFile<FaultHandle>) {
    file.write_at(b"new", 0).unwrap();
    assert_eq!(content(browser.disk.killed(), "a"), b"new");
    if file.sync().is_ok() {
        for disk in browser.disk.power_cuts(2, 0) {
            assert_eq!(content(disk, "a"), b"new");
        }
    }
}

#[test]
fn a_sync_does_not_acknowledge_what_a_flush_for_another_file_has_dropped() {
    let options = without_clock().index_bytes_max(2 * 12);
    let prepare = |browser: &Browser| {
        let log = browser.log(&options).unwrap();
        for _ in 0..5 {
            log.append("synced").unwrap();
        }
        log.truncate_before(Offset(2)).unwrap();
        log.append_with(&[7; 3000], Durability::Written).unwrap();
        log
    };
    let works: [fn(&Browser, &OpfsLog); 4] = [
        |browser, _| drop(browser.files.erase()),
        |_, log| drop(log.redact(Offset(2))),
        |_, log| drop(log.reserve(200_000)),
        |_, log| drop(log.append_with("in a new segment", Durability::Written)),
    ];
    for work in works {
        fail_each(prepare, work, |browser, mut log| {
            if log.sync().is_err() {
                // Like the npm package, open only the log again, not its directory.
                drop(log);
                log = browser.log(&options).unwrap();
                log.sync().unwrap();
            }
            let after = Browser::on(browser.disk.power_cut(0)).unwrap();
            let record = after.log(&options).unwrap().read(Offset(5)).unwrap();
            assert_eq!(record.value(), [7; 3000]);
        });
    }
}

#[test]
fn a_repeated_erasure_reaches_the_disk() {
    let prepare = |browser: &Browser| {
        create(browser, "removed", b"secret");
        create(browser, "shortened", b"a secret")
            .set_len(1)
            .unwrap();
        browser.files.remove("removed").unwrap();
    };
    let erase = |browser: &Browser, _: &()| drop(browser.files.erase());
    fail_each(prepare, erase, |browser, ()| {
        for browser in [&Browser::on(browser.disk.killed()).unwrap(), browser] {
            browser.files.erase().unwrap();
            for disk in browser.disk.power_cuts(2, 0) {
                assert!(!disk.get("0").unwrap().windows(6).any(|it| it == b"secret"));
            }
        }
    });
}

#[test]
fn a_failed_defragmentation_loses_no_later_write() {
    let prepare = |browser: &Browser| {
        create(browser, "large", b"x").set_len(5 << 20).unwrap();
        let [file, _] = ["a", "b"].map(|name| create(browser, name, b"old"));
        browser.files.remove("large").unwrap();
        file
    };
    let defragment = |browser: &Browser, _: &_| drop(browser.files.sync_directory());
    fail_each(prepare, defragment, assert_keeps_writes);
}

#[test]
fn a_failed_rename_loses_no_later_write() {
    let prepare = |browser: &Browser| {
        create(browser, "b", b"other");
        create(browser, "a", b"old")
    };
    let rename = |browser: &Browser, _: &_| drop(browser.files.rename("b", "a"));
    fail_each(prepare, rename, assert_keeps_writes);
}

#[test]
fn opening_stores_a_manifest_that_a_failed_flush_has_dropped() {
    let prepare = |browser: &Browser| {
        create(browser, "b", b"old");
        browser.files.rename("b", "a").unwrap();
    };
    let sync = |browser: &Browser, _: &()| drop(browser.files.sync_directory());
    fail_each(prepare, sync, |browser, ()| {
        let browser = Browser::on(browser.disk.killed()).unwrap();
        assert_keeps_writes(&browser, browser.files.open("a", Access::Write).unwrap());
    });
}

#[test]
fn a_new_file_never_gets_the_bytes_of_a_removed_one_from_a_power_cut() {
    let browser = Browser::on(FaultBackend::new()).unwrap();
    create(&browser, "old", b"secret");
    browser.files.remove("old").unwrap();
    browser.files.sync_directory().unwrap();
    for Browser { disk, files, .. } in [Browser::on(browser.disk.killed()).unwrap(), browser] {
        let file = files.open("new", Access::Create).unwrap();
        file.write_at(b"x", 0).unwrap();
        files.sync_directory().unwrap();
        for disk in disk.power_cuts(30, 1) {
            assert!(b"x".starts_with(&content(disk, "new")));
        }
    }
}

#[test]
fn a_power_cut_does_not_undo_the_removal_of_all_records() {
    for resets in [false, true] {
        let browser = Browser::on(FaultBackend::new()).unwrap();
        let log = browser.log(&without_clock()).unwrap();
        for _ in 0..3 {
            log.append("secret").unwrap();
        }
        if resets {
            log.reset().unwrap();
        }
        log.truncate_before(log.next_offset()).unwrap();
        log.append_with("new", Durability::Written).unwrap();
        for disk in browser.disk.power_cuts(100, 0) {
            let log = Browser::on(disk).unwrap().log(&without_clock()).unwrap();
            assert!(log.scan(..).all(|it| it.unwrap().value() == b"new"));
        }
    }
}
