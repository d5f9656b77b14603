//! The directory of an open log is replaced by another one, for example by a backup.
#![cfg(unix)]

use std::{fs, io::ErrorKind};

use proglog::{
    AppendOptions, Durability, Error, Log, NewRecord, Options,
    storage::{Access, Backend, FsBackend},
};

#[test]
fn no_file_is_made_in_a_directory_that_took_the_name() {
    let root = tempfile::tempdir().unwrap();
    let (path, moved) = (root.path().join("log"), root.path().join("moved"));
    let files = FsBackend::open(&path).unwrap();
    fs::rename(&path, moved).unwrap();
    fs::create_dir(&path).unwrap();
    let made = files.open("0.store", Access::Create);
    assert_eq!(made.unwrap_err().kind(), ErrorKind::NotFound);
    assert_eq!(fs::read_dir(&path).unwrap().count(), 0);
}

/// The open log remembers a producer's record that the backup lacks. It must not acknowledge a retry of that record.
#[test]
fn a_repeated_record_is_not_acknowledged_from_memory() {
    for durability in [
        Durability::Buffered,
        Durability::Written,
        Durability::Synced,
    ] {
        let root = tempfile::tempdir().unwrap();
        let path = root.path().join("log");
        let log = Log::open(&path, Options::new()).unwrap();
        let record = || NewRecord::new("paid").producer("till", 1);
        log.append(record()).unwrap();
        assert_eq!(log.append(record()).unwrap().0, 0);
        fs::remove_dir_all(&path).unwrap();
        fs::create_dir(&path).unwrap();
        let repeated = log.append_with(record(), AppendOptions::from(durability));
        assert!(matches!(repeated, Err(Error::Io { .. })), "{repeated:?}");
    }
}
