//! Tests `proglog compress`, and the other commands on its result.

use std::{collections::BTreeMap, ffi::OsStr, fs, path::Path};

use proglog::{Clock, Durability, Log, NewRecord, Options, format::FORMAT_FILE};

use crate::{
    program::{flip_a_bit, on_both_engines, proglog},
    served::Site,
};

on_both_engines!(
    commands_treat_a_compressed_log_like_a_plain_one,
    copies_of_a_compressed_log_are_marked,
    a_server_serves_a_compressed_log_and_its_streams_are_refused,
);

fn write(dir: &Path) {
    let options = (Options::new().clock(Clock::NONE))
        .segment_bytes_max(100_000)
        .durability(Durability::Buffered);
    let log = Log::open(dir, options).unwrap();
    for n in 0..3000 {
        let (key, value) = (
            format!("{}", n % 2000),
            format!("the value of record {n:050}"),
        );
        let record = NewRecord::new(&value).key(&key).timestamp_ms(1000 + n);
        log.append(record).unwrap();
    }
    log.close().unwrap();
}

fn contents(dir: &Path) -> BTreeMap<String, Vec<u8>> {
    let content = |it: fs::DirEntry| {
        Some((
            it.file_name().into_string().ok()?,
            fs::read(it.path()).ok()?,
        ))
    };
    fs::read_dir(dir)
        .unwrap()
        .flatten()
        .filter_map(content)
        .collect()
}

/// Runs a verb on a log, and returns its exit code and its output without the log's path.
fn run(engine: &str, verb: &str, dir: &Path, args: &[&str]) -> (i32, String) {
    let mut all: Vec<&dyn AsRef<OsStr>> = vec![&dir];
    all.extend(args.iter().map(|it| it as &dyn AsRef<OsStr>));
    let output = proglog(engine, verb, &all).output().unwrap();
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    let code = output.status.code().unwrap();
    (code, text.replace(dir.to_str().unwrap(), "LOG"))
}

fn commands_treat_a_compressed_log_like_a_plain_one(engine: &str) {
    let root = tempfile::tempdir().unwrap();
    let [plain, small] = ["plain", "small"].map(|it| root.path().join(it));
    write(&plain);
    write(&small);
    let (code, said) = run(engine, "compress", &small, &[]);
    assert!(
        code == 0 && said.starts_with("compressed 3 segments"),
        "{said}"
    );
    fs::remove_file(small.join(FORMAT_FILE)).unwrap();
    let said = run(engine, "compress", &small, &[]).1;
    assert!(said.contains("compressed already") && small.join(FORMAT_FILE).exists());
    assert!(contents(&small)["0.store"].len() < 10_000);
    assert!(
        run(engine, "info", &small, &[])
            .1
            .contains("with 3 segments compressed")
    );
    for (verb, args) in [
        ("read", &["500"][..]),
        ("dump", &["--json"]),
        ("export", &["-", "--format", "ndjson"]),
        ("verify", &["--json"]),
        ("repair", &[]),
        ("redact", &["1500"]),
        ("compact", &["--json"]),
        ("truncate", &["--after", "1200"]),
        ("dump", &["--json"]),
    ] {
        let [a, b] = [&plain, &small].map(|it| run(engine, verb, it, args));
        assert!(a.0 == 0 && a == b, "{verb}: {:.600}, not {:.600}", b.1, a.1);
    }
    assert_eq!(run(engine, "compress", &small, &["--undo"]).0, 0);
    assert!(contents(&small) == contents(&plain));
}

fn copies_of_a_compressed_log_are_marked(engine: &str) {
    let root = tempfile::tempdir().unwrap();
    let [log, plain, snapshot, archive] =
        ["log", "plain", "snapshot", "archive.tar"].map(|it| root.path().join(it));
    write(&log);
    assert_eq!(
        run(engine, "snapshot", &log, &[plain.to_str().unwrap()]).0,
        0
    );
    assert!(run(engine, "compress", &log, &[]).1.contains("hard links"));
    fs::remove_dir_all(&plain).unwrap();
    assert_eq!(run(engine, "compress", &log, &[]).0, 0);
    assert_eq!(
        run(engine, "snapshot", &log, &[snapshot.to_str().unwrap()]).0,
        0
    );
    let tar = proglog(engine, "snapshot", &[&log, &"-"]).output().unwrap();
    fs::write(&archive, tar.stdout).unwrap();
    for (from, name) in [(&snapshot, "first"), (&archive, "second")] {
        let to = root.path().join(name);
        let (code, said) = run(engine, "restore", from, &["--dir", to.to_str().unwrap()]);
        assert_eq!(code, 0, "{said}");
        let (restored, original) = (contents(&to), contents(&log));
        assert!(
            original
                .iter()
                .all(|(name, bytes)| restored.get(name) == Some(bytes))
        );
        assert!(restored.contains_key(FORMAT_FILE));
    }
}

fn a_server_serves_a_compressed_log_and_its_streams_are_refused(engine: &str) {
    let root = tempfile::tempdir().unwrap();
    write(&root.path().join("data"));
    assert_eq!(run(engine, "compress", &root.path().join("data"), &[]).0, 0);
    let mut site = Site::of(engine, &[], root);
    site.create("s", &[], "1");
    let served = site.run("read", &[&site.served().url, &"500"]);
    assert!(served.1.contains("00500"), "{served:?}");
    site.stop();
    let (code, said) = site.run("compress", &[&site.file("s", "")]);
    assert!(code == 2 && said.contains("a server's stream"), "{said}");
    assert_eq!(site.run("verify", &[&site.dir]).0, 0);
}

#[test]
fn a_damaged_segment_stays_plain() {
    let root = tempfile::tempdir().unwrap();
    write(root.path());
    flip_a_bit(&root.path().join("0.store"), b"0000017");
    let (code, said) = run("native", "compress", root.path(), &[]);
    assert!(code == 1 && said.contains("segment 0 is damaged"), "{said}");
    assert!(said.starts_with("compressed 2 segments"), "{said}");
}

#[test]
fn damage_to_a_compressed_segment_leads_to_a_repair() {
    let root = tempfile::tempdir().unwrap();
    let run = |verb, args: &[&str]| run("native", verb, root.path(), args);
    let damage = |position: fn(usize) -> usize| {
        let path = root.path().join("0.store");
        let mut store = fs::read(&path).unwrap();
        let position = position(store.len());
        store[position] ^= 1;
        fs::write(path, store).unwrap();
    };
    write(root.path());
    assert_eq!(run("compress", &[]).0, 0);
    // The index has a copy of the table at the store's end.
    damage(|bytes| bytes - 1);
    let (code, said) = run("repair", &[]);
    assert!(
        code == 0 && said.contains("0 records lost; 1 segment rewritten"),
        "{said}"
    );
    damage(|_| 100);
    for (verb, args) in [
        ("compress", &["--undo"][..]),
        ("truncate", &["--after", "800"]),
    ] {
        let (code, said) = run(verb, args);
        assert!(code == 1 && said.contains("proglog verify"), "{said}");
    }
    run("repair", &[]);
    assert_eq!(run("compress", &["--undo"]).0, 0);
}
