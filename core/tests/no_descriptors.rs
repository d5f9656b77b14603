//! A process that has reached its limit of open files can still sync the directory of its log, and is told how to raise
//! the limit. It applies to the whole process, so this test has a file of its own.
#![cfg(unix)]

use std::fs::File;

use proglog::{
    Log, Options,
    storage::{Backend, FsBackend},
};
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
    let refused = Log::open(directory.path().join("other"), Options::new()).unwrap_err();
    setrlimit(Resource::Nofile, limit).unwrap();
    assert!(refused.to_string().contains("`ulimit -n`"), "{refused}");
}
