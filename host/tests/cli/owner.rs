//! When root runs a command on another user's log, the new files belong to that user.

use std::{
    fs::{self, Permissions},
    os::unix::fs::{MetadataExt, PermissionsExt, chown},
    path::{Path, PathBuf},
};

use proglog_harness::eventually;
use rustix::process::Signal;

use crate::{
    crowd::Crowd,
    program::{NewLog, on_both_engines, printed},
    served::Site,
};

on_both_engines!(
    a_copy_of_a_server_is_whose_the_original_is,
    new_files_are_whose_the_log_is,
    a_new_log_is_whose_its_directory_is,
    all_that_root_makes_in_a_servers_directory_is_its_owners
);

/// Sets the mode of `path` and, when run as root, gives it to another user. Returns the user, group and mode. Callers
/// pass a `mode` that no `umask` produces.
fn give(path: &Path, mode: u32) -> (u32, u32, u32) {
    let found = fs::metadata(path).unwrap();
    let owner = match rustix::process::geteuid().is_root() {
        true => (1234, 5678),
        false => (found.uid(), found.gid()),
    };
    chown(path, Some(owner.0), Some(owner.1)).unwrap();
    fs::set_permissions(path, Permissions::from_mode(mode)).unwrap();
    (owner.0, owner.1, mode)
}

fn owner(path: &Path) -> (u32, u32, u32) {
    let found = fs::metadata(path).unwrap();
    (found.uid(), found.gid(), found.mode() & 0o777)
}

fn assert_owned(directory: &Path, owned: (u32, u32, u32)) {
    for entry in fs::read_dir(directory).unwrap() {
        let path = entry.unwrap().path();
        assert_eq!(owner(&path), owned, "{}", path.display());
    }
}

fn new_files_are_whose_the_log_is(engine: &str) {
    let log = NewLog::new(engine);
    let small = ["--segment-bytes-max", "96"];
    log.append(&small, b"a\nb\nc\nd\ne\nf\ng\n");
    let directory = give(&log.dir, 0o710);
    let mut files = directory;
    for entry in fs::read_dir(&log.dir).unwrap() {
        files = give(&entry.unwrap().path(), 0o604);
    }

    printed(log.verb("truncate", &[&"--after", &"4"]), b"");
    assert_owned(&log.dir, files);
    log.append(&small, b"f\ng\nh\ni\n");
    assert_owned(&log.dir, files);
    printed(log.verb("compact", &[]), b"");
    assert_owned(&log.dir, files);

    let copy = log.path().join("copy");
    printed(log.verb("snapshot", &[&copy]), b"");
    assert_owned(&copy, files);
    assert_eq!(owner(&copy), directory);
}

fn a_copy_of_a_server_is_whose_the_original_is(engine: &str) {
    fn below(path: &Path) -> Vec<std::path::PathBuf> {
        let entries = fs::read_dir(path).into_iter().flatten().flatten();
        let paths = entries.flat_map(|it| below(&it.path()));
        paths.chain([path.to_owned()]).collect()
    }
    let mut site = Site::new(engine, &[]);
    site.create("a", &[], "[1]");
    site.ok("PUT /v1/readers/r/a", r#"{"offset":1}"#);
    site.ok("PUT /v1/readers/r", r#"{"offset":0}"#);
    site.end(Signal::TERM);
    for path in below(&site.dir) {
        give(&path, if path.is_dir() { 0o710 } else { 0o604 });
    }
    for (verb, flag) in [("snapshot", "--"), ("repair", "--to"), ("upgrade", "--")] {
        let copy = site.beside(verb);
        assert_eq!(site.run(verb, &[&site.dir, &flag, &copy]).0, 0);
        assert!(copy.join("streams/a/readers.json").exists());
        for path in below(&copy) {
            let original = site.dir.join(path.strip_prefix(&copy).unwrap());
            // The manifest and its signs have no original.
            let original = if original.exists() {
                original
            } else {
                site.dir.join("0.store")
            };
            assert_eq!(owner(&path), owner(&original), "{}", path.display());
        }
    }
}

fn a_new_log_is_whose_its_directory_is(engine: &str) {
    let log = NewLog::new(engine);
    fs::create_dir(&log.dir).unwrap();
    let (user, group, _) = give(&log.dir, 0o755);
    log.append(&[], b"a\n");
    for entry in fs::read_dir(&log.dir).unwrap() {
        let (found_user, found_group, _) = owner(&entry.unwrap().path());
        assert_eq!((found_user, found_group), (user, group));
    }
}

/// Returns a directory and everything below it.
fn tree(path: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(path).into_iter().flatten();
    let below = entries.flat_map(|it| tree(&it.unwrap().path()));
    below.chain([path.to_owned()]).collect()
}

fn all_that_root_makes_in_a_servers_directory_is_its_owners(engine: &str) {
    if !rustix::process::geteuid().is_root() {
        return proglog_harness::skip("root");
    }
    let root = tempfile::tempdir().unwrap();
    let (user, group, _) = give(root.path(), 0o750);
    let mut site = Site::of(engine, &[], root);
    let check = |site: &Site, after: &str| {
        // Exempt empty `.new` files: the server may have stopped between creating one and changing its owner.
        let is_begun = |path: &Path| {
            path.extension() == Some("new".as_ref())
                && fs::metadata(path).is_ok_and(|it| it.len() == 0)
        };
        let paths = tree(site.dir.parent().unwrap());
        for path in paths.into_iter().filter(|it| !is_begun(it)) {
            let mode = match path.is_dir() {
                true => 0o750,
                false if path.ends_with("signing-key.json") => 0o600,
                false => 0o640,
            };
            assert_eq!(
                owner(&path),
                (user, group, mode),
                "{after}: {}",
                path.display()
            );
        }
    };
    site.create("s", &[], r#"["a","b","damaged","d"]"#);
    site.fork("fork", "/v1/stream/s");
    fs::write(site.file("s", "readers.json.new"), "").unwrap();
    site.ok("PUT /v1/readers/r/s", r#"{"offset":4}"#);
    site.ok("DELETE /v1/records/fork?offset=0", "");
    let mut attempt = 0;
    eventually("a stream that only the journal has", || {
        attempt += 1;
        let name = format!("new{attempt}");
        Crowd::during(&mut site, 4, 12, |site, _| {
            eventually("the journal", || {
                (site.metric("journal_bytes") > 0).then_some(())
            });
            site.create(&name, &[], "1");
        });
        site.end(Signal::KILL);
        let is_missing = !site.file(&name, "").exists();
        assert_eq!(site.run("checkpoint", &[&site.dir]).0, 0);
        site.start();
        is_missing.then_some(())
    });
    // The kill may have come between a spare file's creation and the change of its owner. A creation renews them.
    site.create("last", &[], "1");
    site.end(Signal::TERM);
    check(&site, "serve and checkpoint");

    site.damage("s", "damaged");
    let (stream, export, tokens) = (
        site.file("s", ""),
        site.beside("export"),
        site.beside("tokens"),
    );
    let commands: [(&str, &[&dyn AsRef<std::ffi::OsStr>], i32); 7] = [
        ("repair", &[&site.dir], 1),
        ("redact", &[&stream, &"1"], 0),
        ("compact", &[&stream], 0),
        ("export", &[&stream, &export], 0),
        ("truncate", &[&stream, &"--after=0"], 0),
        ("import", &[&site.beside("new/imported"), &export], 0),
        ("append", &[&site.beside("other/appended"), &export], 0),
    ];
    for (verb, args, code) in commands {
        let (found, output) = site.run(verb, args);
        assert_eq!(found, code, "{verb}: {output}");
        check(&site, verb);
    }
    let mut token = std::process::Command::new(env!("CARGO_BIN_EXE_proglog"));
    token
        .arg("token")
        .arg(tokens)
        .args(["admin", "--admin", "*"]);
    assert!(token.output().unwrap().status.success());
    check(&site, "token");
}
