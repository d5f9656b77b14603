//! Every way of opening refuses a directory that has the file `proglog.format`, and changes nothing in it.

use std::{
    collections::BTreeMap,
    fmt::Debug,
    fs, io,
    path::{Path, PathBuf},
};

use proglog::{
    Error, Log, Offset, Options, Result, Segment,
    embed::{CopyOwner, LogEnd, Unfinished},
    format::FORMAT_FILE,
    storage::{DirectoryLock, FileAccess, FsBackend},
};

/// Returns the contents of all files below a directory, and `None` for each directory.
fn tree(directory: &Path) -> BTreeMap<PathBuf, Option<Vec<u8>>> {
    let mut found = BTreeMap::new();
    for path in fs::read_dir(directory).unwrap() {
        let path = path.unwrap().path();
        if path.is_dir() {
            found.extend(tree(&path));
        }
        found.insert(path.clone(), fs::read(path).ok());
    }
    found
}

#[track_caller]
fn assert_refused<T: Debug>(root: &Path, call: impl FnOnce() -> Result<T>) {
    let before = tree(root);
    let error = call().unwrap_err();
    assert!(
        matches!(&error, Error::Io { source, .. } if source.kind() == io::ErrorKind::Unsupported),
        "{error:?}"
    );
    assert!(error.to_string().ends_with("upgrade proglog"), "{error}");
    assert_eq!(tree(root), before);
}

/// Creates a closed log of three records, each in its own segment.
fn write_log(directory: &Path) {
    let log = Log::open(directory, Options::new().segment_bytes_max(60)).unwrap();
    for _ in 0..3 {
        log.append([b'a'; 30].as_slice()).unwrap();
    }
    log.close().unwrap();
}

/// Gives a log a newer format, with files that this version would otherwise truncate, rename, remove and repair.
fn upgrade(directory: &Path) {
    let names = "0.store 2.store 2.store.cut 1.index.rewritten 3.store.next 9.index";
    for name in names.split(' ').chain([FORMAT_FILE]) {
        fs::write(directory.join(name), [0xa5; 100]).unwrap();
    }
}

#[test]
fn opening_and_repair_refuse_it() {
    let root = tempfile::tempdir().unwrap();
    let [full, bare] = ["full", "bare"].map(|it| root.path().join(it));
    write_log(&full);
    upgrade(&full);
    // A newer format may have no file that this version knows, and its marker may be empty.
    fs::create_dir(&bare).unwrap();
    fs::write(bare.join(FORMAT_FILE), "").unwrap();
    for path in [&full, &bare] {
        assert_refused(root.path(), || Log::open(path, Options::new()));
        assert_refused(root.path(), || Log::open_read_only(path, Options::new()));
        assert_refused(root.path(), || Log::repair(path, Options::new()));
        assert_refused(root.path(), || Log::plan_repair(path, Options::new()));
        assert_refused(root.path(), || DirectoryLock::acquire(path));
        let files = FsBackend::open_read_only(path).unwrap();
        assert_refused(root.path(), || LogEnd::find(&files, usize::MAX));
        assert_refused(root.path(), || {
            Segment::open(&files, Offset(2), &Options::new())
        });
    }
}

/// Other backends take no lock, so the check cannot rely on the lock's.
#[test]
fn a_backend_that_is_open_for_writing_is_refused() {
    let routes: [fn(FsBackend) -> Result<()>; 5] = [
        |files| Log::open_on(files, Options::new()).map(drop),
        |files| Log::repair_on(files, Options::new()).map(drop),
        |files| Log::plan_repair_on(files, Options::new()).map(drop),
        |files| Segment::open(&files, Offset(2), &Options::new()).map(drop),
        |files| Segment::open(&files, Offset(7), &Options::new()).map(drop),
    ];
    for route in routes {
        let root = tempfile::tempdir().unwrap();
        write_log(root.path());
        let files = FsBackend::open(root.path()).unwrap();
        upgrade(root.path());
        assert_refused(root.path(), || route(files));
    }
}

#[test]
fn a_reader_that_was_open_before_reports_no_damage() {
    let root = tempfile::tempdir().unwrap();
    let [path, copy] = ["log", "new/copy"].map(|it| root.path().join(it));
    write_log(&path);
    let files = FsBackend::open_read_only(&path).unwrap();
    let log = Log::open_files(files.file_access(FileAccess::Calls), Options::new()).unwrap();
    upgrade(&path);
    assert_refused(root.path(), || log.refresh());
    assert_refused(root.path(), || log.verify());
    assert_refused(root.path(), || log.read(Offset(0)));
    assert_refused(root.path(), || log.scan(..).next().unwrap());
    assert_refused(root.path(), || log.snapshot(&copy));
}

#[test]
fn a_copy_neither_reads_nor_replaces_it() {
    let root = tempfile::tempdir().unwrap();
    let [old, newer, copy] = ["old", "newer", "copy"].map(|it| root.path().join(it));
    write_log(&old);
    write_log(&newer);
    upgrade(&newer);
    assert_refused(root.path(), || Unfinished::begin(&newer, &copy));
    let unfinished = Unfinished::begin(&old, &copy).unwrap();
    assert_refused(root.path(), || {
        Unfinished::copy_log(&newer, unfinished.path())
    });
    drop(unfinished);

    let log = Log::open_read_only(&old, Options::new()).unwrap();
    assert_refused(root.path(), || log.snapshot(&newer));
    // A newer program's interrupted copy stays too, in the destination and beside it.
    fs::write(newer.join(CopyOwner::MARK), "").unwrap();
    assert_refused(root.path(), || log.snapshot(&newer));
    fs::rename(&newer, root.path().join("copy.unfinished")).unwrap();
    assert_refused(root.path(), || log.snapshot(&copy));
}

#[test]
fn the_name_is_free_for_directories_and_outside_the_log() {
    let root = tempfile::tempdir().unwrap();
    let [outer, copy] = ["outer", "copy"].map(|it| root.path().join(it));
    fs::write(root.path().join(FORMAT_FILE), "").unwrap();
    for path in [&outer.join(FORMAT_FILE), &outer] {
        write_log(path);
        assert!(Log::repair(path, Options::new()).unwrap().is_empty());
    }
    let log = Log::open_read_only(&outer, Options::new()).unwrap();
    assert_eq!(log.snapshot(&copy).unwrap(), Offset(0)..Offset(3));
    assert!(!copy.join(FORMAT_FILE).exists());
}
