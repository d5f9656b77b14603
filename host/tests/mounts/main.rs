//! Tests logs on shared file systems: only one writer is allowed, and commands report missing file system features.
#![cfg(target_os = "linux")]

mod folder;
#[path = "../shared/program/mod.rs"]
mod program;

use std::{fs, path::Path, process::Output, thread};

use proglog::storage::Limitation;
use proglog_harness::Server;
use rustix::{
    fs::{FlockOperation, fcntl_lock},
    io::Errno,
};

use self::{
    folder::{Behaviour, HOLD, Mounted},
    program::{on_both_engines, proglog, run, stderr},
};

on_both_engines!(
    a_writer_by_another_mount_is_kept_out,
    the_lock_of_a_client_holds_at_its_server,
    a_lock_that_may_not_reach_is_noted,
    a_log_works_where_some_syncs_are_not_supported,
    a_directory_whose_sync_fails_is_an_error,
    a_stream_on_a_disk_that_hangs_holds_up_no_other,
);

fn append(engine: &str, directory: &Path, input: &str) -> Output {
    let args: [&dyn AsRef<std::ffi::OsStr>; 3] = [&directory, &"--segment-bytes-max", &"64"];
    run(proglog(engine, "append", &args), input.as_bytes())
}

fn note(limitation: Limitation) -> String {
    format!("proglog: {limitation}\n")
}

fn a_writer_by_another_mount_is_kept_out(engine: &str) {
    let folder = tempfile::tempdir().unwrap();
    let behaviour = Behaviour {
        shares_locks: true,
        ..Behaviour::default()
    };
    let Some(here) = Mounted::new(folder.path(), behaviour) else {
        return;
    };
    let there = Mounted::new(folder.path(), behaviour).unwrap();
    let log = proglog::Log::open(here.path(), proglog::Options::new()).unwrap();
    log.append("a").unwrap();

    let refused = append(engine, there.path(), "b\n");
    let name = there.path().display();
    assert_eq!(
        stderr(&refused),
        format!(
            "proglog: {name} is in use by another writer; stop it first, or read the log with `proglog tail`\n"
        )
    );
    assert_eq!(refused.status.code(), Some(5));

    log.close().unwrap();
    let appended = append(engine, there.path(), "b\n");
    assert_eq!(appended.stdout, b"appended 1..=1 (1 record)\n");
}

#[test]
fn only_local_files_are_mapped() {
    let is_mapped = |directory: &Path| {
        let options = proglog::Options::new();
        proglog::Log::open(directory, options.clone())
            .unwrap()
            .append("a")
            .unwrap();
        let log = proglog::Log::open_read_only(directory, options).unwrap();
        assert_eq!(log.read(proglog::Offset(0)).unwrap().value(), b"a");
        let maps = fs::read_to_string("/proc/self/maps").unwrap();
        maps.contains(directory.to_str().unwrap())
    };
    let folder = tempfile::tempdir().unwrap();
    let Some(shared) = Mounted::new(folder.path(), Behaviour::default()) else {
        return;
    };
    assert!(is_mapped(folder.path()));
    assert!(!is_mapped(shared.path()));
}

fn the_lock_of_a_client_holds_at_its_server(engine: &str) {
    let folder = tempfile::tempdir().unwrap();
    let appended = append(engine, folder.path(), "a\n");
    assert_eq!(stderr(&appended), "");
    let lock = folder.path().join("proglog.lock");
    assert!(!lock.exists(), "a log on a local disk needs no lock file");

    // Take the lock as a file server would on behalf of a remote writer.
    let file = fs::File::create(lock).unwrap();
    fcntl_lock(&file, FlockOperation::NonBlockingLockExclusive).unwrap();
    let refused = append(engine, folder.path(), "b\n");
    assert!(stderr(&refused).contains("is in use by another writer"));
    drop(file);
    let appended = append(engine, folder.path(), "b\n");
    assert_eq!(appended.stdout, b"appended 1..=1 (1 record)\n");
}

fn a_lock_that_may_not_reach_is_noted(engine: &str) {
    let folder = tempfile::tempdir().unwrap();
    let Some(mounted) = Mounted::new(folder.path(), Behaviour::default()) else {
        return;
    };
    let appended = append(engine, mounted.path(), "a\nb\nc\n");
    assert_eq!(stderr(&appended), note(Limitation::Lock));
    assert_eq!(
        appended.stdout,
        b"appended 0..=2 (3 records) to a new log\n"
    );
}

fn a_log_works_where_some_syncs_are_not_supported(engine: &str) {
    for refusal in [Errno::INVAL, Errno::NOTSUP] {
        let folder = tempfile::tempdir().unwrap();
        let behaviour = Behaviour {
            sync_refusal: Some(refusal),
            ..Behaviour::default()
        };
        let Some(mounted) = Mounted::new(folder.path(), behaviour) else {
            return;
        };
        let appended = append(engine, mounted.path(), "a\nb\nc\n");
        let notes = [Limitation::Lock, Limitation::DirectorySync].map(note);
        assert_eq!(stderr(&appended), notes.concat());
        assert_eq!(
            appended.stdout,
            b"appended 0..=2 (3 records) to a new log\n"
        );
    }
}

fn a_directory_whose_sync_fails_is_an_error(engine: &str) {
    let folder = tempfile::tempdir().unwrap();
    let behaviour = Behaviour {
        sync_refusal: Some(Errno::IO),
        ..Behaviour::default()
    };
    let Some(mounted) = Mounted::new(folder.path(), behaviour) else {
        return;
    };
    let failed = append(engine, mounted.path(), "a\n");
    assert_eq!(failed.stdout, b"");
    assert_eq!(failed.status.code(), Some(4));
}

fn a_stream_on_a_disk_that_hangs_holds_up_no_other(engine: &str) {
    let (folder, directory) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let behaviour = Behaviour {
        can_hang: true,
        ..Behaviour::default()
    };
    let Some(mounted) = Mounted::new(folder.path(), behaviour) else {
        return;
    };
    let serve = || {
        let server = Server::start(program::serve(engine, directory.path(), &[]));
        let url = format!("{}/v1/stream", server.url);
        (server, url)
    };
    let append = |log: String| run(proglog("native", "append", &[&log]), b"a\n").status;
    let (server, url) = serve();
    assert!(append(format!("{url}/slow")).success());
    server.stop();
    // Move the stream's files to the mount that can hang, and leave a symbolic link.
    let slow = directory.path().join("streams/slow");
    for file in fs::read_dir(&slow).unwrap() {
        let file = file.unwrap();
        fs::copy(file.path(), folder.path().join(file.file_name())).unwrap();
    }
    fs::remove_dir_all(&slow).unwrap();
    std::os::unix::fs::symlink(mounted.path(), &slow).unwrap();

    let (server, url) = serve();
    // Begin with fast appends, so that the server decides to let its threads block on this disk.
    for _ in 0..3 {
        assert!(append(format!("{url}/slow")).success());
    }
    fs::write(folder.path().join(HOLD), "").unwrap();
    let to_slow = format!("{url}/slow");
    // Start more appends than one stream may run concurrently.
    let waiting: Vec<_> = (0..20)
        .map(|_| {
            let log = to_slow.clone();
            thread::spawn(move || run(proglog("native", "append", &[&log]), b"a\n").status)
        })
        .collect();
    for _ in 0..5 {
        assert!(append(format!("{url}/quick")).success());
    }
    assert!(waiting.iter().all(|append| !append.is_finished()));
    fs::remove_file(folder.path().join(HOLD)).unwrap();
    for append in waiting {
        assert!(append.join().unwrap().success());
    }
    server.stop();
}
