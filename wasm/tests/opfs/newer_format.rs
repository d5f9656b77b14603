//! A log of a newer format is refused. It is not taken for a damaged or a new one, and its files stay as they are.

use std::io;

use proglog::{
    format::FORMAT_FILE,
    storage::{Access, Backend, BackendFile},
    testing::FaultBackend,
};

use crate::{browser::Browser, options};

fn browser_with_a_log() -> Browser {
    let browser = Browser::on(FaultBackend::new()).unwrap();
    let log = browser.log(&options()).unwrap();
    log.append("a").unwrap();
    log.close().unwrap();
    browser
}

/// Writes a manifest of version 3, whose layout is unknown.
fn write_newer(disk: &FaultBackend, copy: usize) {
    let file = disk.open(&format!("manifest-{copy}"), Access::Create);
    let bytes = b"proglog\x03 and a layout that this version does not know";
    file.unwrap().write_at(bytes, 0).unwrap();
}

fn assert_refused(disk: &FaultBackend) {
    let files = || {
        let mut names = disk.list().unwrap();
        names.sort();
        Vec::from_iter(names.into_iter().map(|name| (disk.get(&name), name)))
    };
    let before = files();
    let error = Browser::on(disk.clone()).unwrap_err();
    assert_eq!(error.kind(), io::ErrorKind::Unsupported, "{error}");
    assert!(error.to_string().ends_with("upgrade proglog"), "{error}");
    assert_eq!(files(), before);
}

#[test]
fn one_copy_of_a_newer_version_is_enough() {
    for copies in [&[0][..], &[1], &[2], &[0, 1, 2]] {
        let disk = browser_with_a_log().disk;
        copies.iter().for_each(|&copy| write_newer(&disk, copy));
        assert_refused(&disk);
    }
}

#[test]
fn a_first_manifest_of_a_newer_version_is_not_overwritten() {
    let disk = FaultBackend::new();
    write_newer(&disk, 0);
    for name in ["manifest-1", "manifest-2"] {
        disk.open(name, Access::Create).unwrap();
    }
    assert_refused(&disk);
}

#[test]
fn the_mark_among_the_files_of_the_log_is_found_before_any_cleanup() {
    let Browser { disk, files, .. } = browser_with_a_log();
    files.open(FORMAT_FILE, Access::Create).unwrap();
    files.sync_directory().unwrap();
    // Opening would remove this file, because the manifest does not list it.
    disk.open("7", Access::Create).unwrap();
    assert_refused(&disk);
}
