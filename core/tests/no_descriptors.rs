//! A process that has reached its limit of open files can still sync the directory of its log. The limit applies to the
//! whole process, so this test has a file of its own.
#![cfg(unix)]

use std::fs::File;

use proglog::storage::{Backend, FsBackend};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

#[test]
fn a_directory_is_synced_without_another_descriptor() {
    let directory = tempfile::tempdir().unwrap();
    let files = FsBackend::open(directory.path()).unwrap();
    let limit = getrlimit(Resource::Nofile);
    let none = Rlimit {
        current: Some(0),
        ..limit
    };
    setrlimit(Resource::Nofile, none).unwrap();
    assert!(File::open(directory.path()).is_err());
    files.sync_directory().unwrap();
    setrlimit(Resource::Nofile, limit).unwrap();
}
