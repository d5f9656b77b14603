//! Tests other programs' access to streams while a journal exists, and damage to journals and streams.

use std::{
    ffi::OsStr,
    fs,
    io::Write,
    ops::ControlFlow,
    path::{Path, PathBuf},
    process::Command,
    thread,
};

use proglog::{Log, NewRecord, Options, format::FORMAT_FILE, storage::Limitation};
use proglog_engine::{ErrorKind, Mode};
use proglog_harness::{Running, Server, eventually};
use proglog_server::{EngineKind, Home, Mirror, metadata};
use rustix::process::{Pid, Signal, WaitOptions, waitpid};
use serde_json::json;

use crate::{
    crowd::{Crowd, assert_stored, stored},
    newer_format::{assert_refused, tree},
    program::{failed, flip_a_bit, json_lines, on_both_engines, proglog},
    served::Site,
};

on_both_engines!(
    readers_wait_for_a_running_server,
    commands_name_the_checkpoint_after_a_kill,
    a_checkpoint_expires_nothing,
    a_stream_in_a_renamed_directory_keeps_its_records,
    copies_of_a_busy_server_have_what_was_acknowledged,
    a_redacted_message_is_in_no_file,
    records_of_a_foreign_writer_are_kept_beside_those_of_the_journal,
    records_that_only_the_index_lacks_are_no_damage,
    a_damaged_record_of_the_journal_becomes_a_gap,
    a_lost_block_or_file_costs_only_its_appends,
    a_repair_gives_up_what_the_disk_cannot_read,
    streams_are_read_and_deleted_after_a_restart_on_a_full_disk,
    a_stream_that_cannot_be_written_stays_in_the_journal,
    a_carried_creation_stays_in_two_files,
    no_copy_has_a_stream_that_only_the_journal_has_deleted,
    a_stream_that_cannot_be_read_at_the_start_waits_for_the_next,
    the_journal_keeps_the_records_of_a_newer_format,
    a_stream_that_hangs_stops_no_checkpoint,
    few_new_streams_need_no_journal,
    a_quiet_server_lets_a_direct_writer_in,
);

/// A server that was suspended while some records were in its journal but not yet in their streams' files.
struct Frozen {
    site: Site,
    /// A stream with the message `first` in its files, and `second` and `third` in the journal.
    old: String,
    /// A stream that exists only in the journal, with the message `fresh`.
    new: String,
}

const ALL: [&str; 3] = ["first", "second", "third"];

impl Frozen {
    /// Starts and suspends a server. It has a third stream, `quiet`, with nothing in the journal.
    fn new(engine: &str) -> Self {
        Self::of(Site::new(engine, &[]))
    }

    fn of(site: Site) -> Self {
        site.create("quiet", &[], r#""alone""#);
        let mut attempt = 0;
        let (old, new) = eventually("records that only the journal has", || {
            attempt += 1;
            let [old, new] = ["old", "new"].map(|it| format!("{it}{attempt}"));
            site.create(&old, &[], r#""first""#);
            assert_eq!(site.run("checkpoint", &[&site.dir]).0, 0);
            make_busy(&site, attempt);
            assert_eq!(site.append(&old, r#""second""#), 204);
            let journal_bytes = site.metric("journal_bytes");
            assert_eq!(site.append(&old, r#""third""#), 204);
            site.create(&new, &[], r#""fresh""#);
            let server = &site.served().process;
            server.signal(Signal::STOP);
            let pid = Pid::from_raw(server.id().try_into().unwrap());
            waitpid(pid, WaitOptions::UNTRACED).unwrap();
            let is_ready = journal_bytes > 0
                && !site.file(&new, "").exists()
                && stored(&site.dir, &old) == ["first"];
            if !is_ready {
                server.signal(Signal::CONT);
            }
            is_ready.then_some((old, new))
        });
        Self { site, old, new }
    }

    fn killed(engine: &str) -> Self {
        let mut frozen = Self::new(engine);
        frozen.site.end(Signal::KILL);
        frozen
    }
}

/// Creates enough streams at once that the server uses its journal for the next second.
fn make_busy(site: &Site, attempt: usize) {
    thread::scope(|scope| {
        for stream in 0..10 {
            scope.spawn(move || site.create(&format!("busy{attempt}-{stream}"), &[], "0"));
        }
    });
}

/// Returns the files below a directory that contain this text. Skips files that are removed meanwhile.
fn files_with(path: &Path, text: &str) -> Vec<PathBuf> {
    if let Ok(entries) = fs::read_dir(path) {
        let paths = entries.flatten().map(|it| it.path());
        return paths.flat_map(|it| files_with(&it, text)).collect();
    }
    let content = fs::read(path).unwrap_or_default();
    let has_text = String::from_utf8_lossy(&content).contains(text);
    has_text.then(|| path.to_owned()).into_iter().collect()
}

/// Checks that neither the program nor the library may append to these streams.
fn assert_writers_are_refused(engine: &str, site: &Site, streams: &[&str]) {
    for stream in streams.iter().map(|it| site.file(it, "")) {
        let (code, error) = failed(proglog(engine, "append", &[&stream]), b"foreign\n");
        assert!(
            code == 5 && error.contains("proglog checkpoint"),
            "{code}: {error}"
        );
        let opened = Log::open(&stream, Options::new()).map(drop);
        assert!(
            matches!(opened, Err(proglog::Error::Journaled { .. })),
            "{opened:?}"
        );
    }
}

pub(crate) fn mirror(from: &Path, to: &Path) -> Mirror {
    let [from, to] = [from, to].map(|it| Home::directory(EngineKind::Native, it));
    Mirror::new(from, to, Options::new())
}

fn readers_wait_for_a_running_server(engine: &str) {
    let Frozen { site, old, new } = Frozen::new(engine);
    let (old_dir, new_dir) = (site.file(&old, ""), site.file(&new, ""));
    // These two commands do not have to wait for a checkpoint.
    assert_eq!(
        site.run("tail", &[&site.file("quiet", "")]),
        (0, "\"alone\"\n".to_owned())
    );
    assert_eq!(site.run("info", &[&site.dir]).0, 0);

    let [copy, single, upgraded] = ["copy", "single", "upgraded"].map(|it| site.beside(it));
    let commands: [(&str, &[&dyn AsRef<OsStr>], &str); 11] = [
        ("read", &[&old_dir, &"2"], "third"),
        ("tail", &[&old_dir], "third"),
        ("tail", &[&new_dir], "fresh"),
        ("info", &[&old_dir], "0..=2"),
        ("dump", &[&old_dir], "third"),
        ("export", &[&old_dir], "\"offset\":2"),
        ("verify", &[&old_dir], "3 records"),
        ("upgrade", &[&old_dir, &upgraded], "3 records"),
        ("snapshot", &[&old_dir, &single], "0..=2"),
        ("snapshot", &[&site.dir, &copy], "streams"),
        ("checkpoint", &[&site.dir], "the running server"),
    ];
    let start = |verb, args| Running::start(proglog(engine, verb, args));
    let mut readers = commands.map(|(verb, args, expected)| (start(verb, args), expected));
    let mut follower = Running::start(proglog(engine, "tail", &[&new_dir, &"--follow"]));
    for reader in readers
        .iter_mut()
        .map(|it| &mut it.0)
        .chain([&mut follower])
    {
        let note = reader.error_line();
        assert!(note.contains("waiting up to 120 seconds"), "{note}");
    }
    assert!(
        files_with(&site.file(".journal", ""), "")
            .iter()
            .any(|it| it.ends_with("wanted"))
    );
    site.served().process.signal(Signal::CONT);
    for (reader, expected) in readers {
        let (code, printed, error) = reader.end();
        assert!(
            code == Some(0) && printed.contains(expected),
            "{expected}: {printed} {error}"
        );
    }
    assert_eq!(stored(&copy, &old), ALL);
    assert_eq!(stored(&copy, &new), ["fresh"]);
    assert!(!copy.join("streams/.journal").exists());

    assert_eq!(follower.line(), "\"fresh\"\n");
    make_busy(&site, 0);
    assert_eq!(site.append(&new, r#""later""#), 204);
    assert_eq!(follower.line(), "\"later\"\n");
}

#[test]
fn list_and_configure_include_the_journal_of_a_killed_server() {
    let Frozen { mut site, new, .. } = Frozen::new("native");
    site.end(Signal::KILL);
    let copy = site.beside("copy");
    let stream = copy.join("streams").join(&new);
    let commands: [(&str, &[&dyn AsRef<OsStr>]); 3] = [
        ("list", &[&copy, &"--sort=size"]),
        ("configure", &[&stream]),
        ("configure", &[&stream, &"--retain-bytes=1", &"--dry-run"]),
    ];
    for (verb, args) in commands {
        let copied = Command::new("cp")
            .arg("-a")
            .args([&site.dir, &copy])
            .status();
        assert!(copied.unwrap().success());
        let (code, printed) = site.run(verb, args);
        assert!(code == 0 && printed.contains(&new), "{verb}: {printed}");
        assert_eq!(site.run("checkpoint", &[&copy]).0, 0);
        assert_eq!(site.run(verb, args), (0, printed));
        assert_eq!(stored(&copy, &new), ["fresh"]);
        fs::remove_dir_all(&copy).unwrap();
    }
}

#[test]
fn a_redaction_does_not_call_a_journaled_stream_missing() {
    let site = Site::new("native", &[]);
    site.create("listed", &[], "0");
    // Without a catalog, the command would wait for the suspended server.
    eventually("the catalog", || {
        site.dir.join("streams.catalog").exists().then_some(())
    });
    let Frozen { mut site, new, .. } = Frozen::of(site);
    let stream = site.file(&new, "");
    assert_eq!(site.run("redact", &[&stream, &"0"]).0, 5);
    site.end(Signal::KILL);
    assert_eq!(site.run("redact", &[&stream, &"0"]).0, 5);
}

fn commands_name_the_checkpoint_after_a_kill(engine: &str) {
    let Frozen { mut site, old, new } = Frozen::new(engine);
    assert_writers_are_refused(engine, &site, &["absent"]);
    site.end(Signal::KILL);
    let (old_dir, new_dir, copy) = (
        site.file(&old, ""),
        site.file(&new, ""),
        site.beside("copy"),
    );
    let server = site.dir.canonicalize().unwrap();
    let commands: [(&str, &[&dyn AsRef<OsStr>]); 16] = [
        ("read", &[&old_dir, &"0"]),
        ("tail", &[&old_dir]),
        ("tail", &[&new_dir, &"--follow"]),
        ("info", &[&new_dir]),
        ("dump", &[&old_dir]),
        ("export", &[&old_dir]),
        ("verify", &[&old_dir]),
        ("verify", &[&server]),
        ("repair", &[&old_dir]),
        ("repair", &[&server]),
        ("repair", &[&server, &"--to", &copy]),
        ("upgrade", &[&old_dir, &copy]),
        ("snapshot", &[&old_dir, &copy]),
        ("snapshot", &[&server, &copy]),
        ("redact", &[&old_dir, &"0"]),
        ("compact", &[&old_dir]),
    ];
    let advice = format!("`proglog checkpoint {}`", server.display());
    let contents = || {
        let files = files_with(&site.dir.join("streams"), "").into_iter();
        files
            .map(|it| (fs::read(&it).unwrap(), it))
            .collect::<Vec<_>>()
    };
    let before = contents();
    for (verb, args) in commands {
        let (code, printed) = site.run(verb, args);
        assert!(
            code == 5 && printed.contains(&advice),
            "{verb}: {code} {printed}"
        );
    }
    for (result, kind) in [
        (
            metadata::stream_directories(&server).map(drop),
            ErrorKind::Locked,
        ),
        (
            metadata::verify(&new_dir, true).map(drop),
            ErrorKind::Locked,
        ),
        (metadata::copy(&new_dir, &copy), ErrorKind::Locked),
        (
            mirror(&server, &copy).catch_up(&mut |_| ControlFlow::Continue(())),
            ErrorKind::Unavailable,
        ),
        (
            mirror(&old_dir, &copy).catch_up(&mut |_| ControlFlow::Continue(())),
            ErrorKind::Unavailable,
        ),
    ] {
        let error = result.unwrap_err();
        assert!(
            error.kind() == kind && error.to_string().contains(&advice),
            "{error}"
        );
    }
    assert!(!copy.exists() && contents() == before);
    assert_eq!(site.run("tail", &[&site.file("quiet", "")]).0, 0);
    assert_writers_are_refused(engine, &site, &[&old, &new]);
    assert_eq!(site.run("checkpoint", &[&old_dir]).0, 2);
    assert_eq!(site.run("checkpoint", &[&server.join("streams")]).0, 2);

    let checkpoint = || {
        let (code, printed) = site.run("checkpoint", &[&server, &"--json"]);
        assert_eq!(code, 0, "{printed}");
        json_lines(printed.as_bytes()).remove(0)
    };
    let done = checkpoint();
    assert!(
        done["had_journal"] == true && done["streams"].as_u64() >= Some(2),
        "{done}"
    );
    assert_eq!(
        checkpoint(),
        json!({"had_journal": false, "by_server": false, "streams": 0, "damage_found": 0})
    );
    assert_eq!(stored(&server, &old), ALL);
    assert_eq!(stored(&server, &new), ["fresh"]);
    assert_eq!(site.run("verify", &[&server]).0, 0);
    assert_eq!(
        failed(proglog(engine, "append", &[&new_dir]), b"\"foreign\"\n").0,
        0
    );
    site.start();
    assert_eq!(site.read(&new), r#"["fresh","foreign"]"#);
}

fn a_checkpoint_expires_nothing(engine: &str) {
    let mut site = Site::new(engine, &[]);
    let mut attempt = 0;
    let name = eventually("a stream that only the journal has", || {
        attempt += 1;
        make_busy(&site, attempt);
        let name = format!("expired{attempt}");
        site.create(&name, &[("stream-ttl", "0")], r#""kept""#);
        site.end(Signal::KILL);
        if files_with(&site.file(".journal", ""), &name).is_empty() || site.file(&name, "").exists()
        {
            site.start();
            return None;
        }
        Some(name)
    });
    assert_eq!(site.run("checkpoint", &[&site.dir]).0, 0);
    assert_eq!(stored(&site.dir, &name), ["kept"]);
}

fn a_stream_in_a_renamed_directory_keeps_its_records(engine: &str) {
    let mut site = Site::new(engine, &[]);
    site.create("a", &[], "1");
    site.end(Signal::TERM);
    fs::rename(site.file("a", ""), site.file("restored", "")).unwrap();
    site.start();
    make_busy(&site, 0);
    assert_eq!(site.append("a", "2"), 204);
    site.kill_and_start();
    assert_eq!(site.read("a"), "[1,2]");
}

fn copies_of_a_busy_server_have_what_was_acknowledged(engine: &str) {
    let mut site = Site::new(engine, &[]);
    Crowd::during(&mut site, 8, 60, |site, crowd| {
        let mirrored = site.beside("mirrored");
        let mut mirror = mirror(&site.dir, &mirrored);
        for round in 0..2 {
            eventually("the journal", || {
                (site.metric("journal_bytes") > 0).then_some(())
            });
            let (acknowledged, copy) = (crowd.acknowledged(), site.beside(&round.to_string()));
            thread::scope(|scope| {
                scope.spawn(|| mirror.catch_up(&mut |_| ControlFlow::Continue(())).unwrap());
                scope.spawn(|| assert_eq!(site.run("verify", &[&site.dir]).0, 0));
                let (code, printed) = site.run("snapshot", &[&site.dir, &copy]);
                assert_eq!(code, 0, "{printed}");
            });
            for copy in [&copy, &mirrored] {
                assert_stored(copy, &acknowledged);
                assert!(!copy.join("streams/.journal").exists());
            }
        }
    });
}

fn a_redacted_message_is_in_no_file(engine: &str) {
    let (mut site, mut attempt) = (Site::new(engine, &[]), 0);
    Crowd::during(&mut site, 8, 20, |site, crowd| {
        eventually("a message in the journal", || {
            attempt += 1;
            site.create(&attempt.to_string(), &[], r#"["public","private"]"#);
            let was_journaled = !files_with(&site.file(".journal", ""), "private").is_empty();
            let answer = site.ok(&format!("DELETE /v1/records/{attempt}?offset=1"), "");
            assert_eq!(answer["copies_left"], false);
            assert_eq!(files_with(&site.dir, "private").pop(), None);
            was_journaled.then_some(())
        });
        crowd.move_on(site, Site::kill_and_start);
    });
    assert_eq!(site.read(&attempt.to_string()), r#"["public"]"#);
    site.end(Signal::TERM);
    assert_eq!(files_with(&site.dir, "private").pop(), None);
}

/// Applies `damage` to a killed server's directory, replays the journal, and passes the logged output to `check`. Runs
/// twice: replaying with `proglog checkpoint`, and by starting a server.
fn after_damage(engine: &str, damage: impl Fn(&Frozen), check: impl Fn(&Frozen, &str)) {
    for by_server in [false, true] {
        let mut frozen = Frozen::killed(engine);
        damage(&frozen);
        let site = &mut frozen.site;
        let logged = if by_server {
            site.start();
            assert_eq!(site.run("checkpoint", &[&site.dir]).0, 0);
            assert!(site.metric("damage_found_total") > 0);
            site.end(Signal::TERM)
        } else {
            let (code, printed) = site.run("checkpoint", &[&site.dir]);
            assert_eq!(code, 1, "{printed}");
            printed
        };
        assert!(!site.file(".journal", "").exists());
        assert_eq!(stored(&site.dir, &frozen.new), ["fresh"]);
        check(&frozen, &logged);
    }
}

fn records_of_a_foreign_writer_are_kept_beside_those_of_the_journal(engine: &str) {
    // Hide the journal during the append, to simulate an older version that ignores it.
    let append = |Frozen { site, old, .. }: &Frozen| {
        let (journal, hidden) = (site.file(".journal", ""), site.beside("hidden"));
        fs::rename(&journal, &hidden).unwrap();
        let append = proglog(engine, "append", &[&site.file(old, "")]);
        assert_eq!(failed(append, b"\"foreign\"\n").0, 0);
        fs::rename(&hidden, &journal).unwrap();
    };
    after_damage(engine, append, |Frozen { site, old, .. }, logged| {
        assert_eq!(stored(&site.dir, old), ["first", "foreign", "third"]);
        let aside = "1.store.damaged-journal";
        assert_eq!(
            files_with(&site.file(old, ""), "second"),
            [site.file(old, aside)]
        );
        assert!(logged.contains(aside), "{logged}");
    });
}

/// A power cut while a stream is closed can keep its `state.json` and the journal, and take the last index entries.
fn records_that_only_the_index_lacks_are_no_damage(engine: &str) {
    let Frozen { mut site, old, .. } = Frozen::killed(engine);
    let (journal, copy) = (site.file(".journal", ""), site.beside("copy"));
    let copied = Command::new("cp")
        .arg("-R")
        .args([&journal, &copy])
        .status();
    assert!(copied.unwrap().success());
    site.start();
    // This writes `state.json`.
    assert!(site.served().status(&format!("DELETE /v1/summary/{old}")) < 300);
    site.stop();
    fs::rename(copy, journal).unwrap();
    let index = site.file(&old, "0.index");
    fs::write(&index, &fs::read(&index).unwrap()[..2 * 12]).unwrap();
    site.start();
    assert_eq!(site.read(&old), json!(ALL).to_string());
    assert_eq!(site.metric("damage_found_total"), 0);
}

fn a_damaged_record_of_the_journal_becomes_a_gap(engine: &str) {
    let flip = |Frozen { site, .. }: &Frozen| {
        flip_a_bit(
            &files_with(&site.file(".journal", ""), "second")[0],
            b"second",
        );
    };
    after_damage(engine, flip, |Frozen { site, old, .. }, logged| {
        assert_eq!(stored(&site.dir, old), ["first", "third"]);
        assert_eq!(site.run("read", &[&site.file(old, ""), &"1"]).0, 3);
        assert!(logged.contains("has offset 1;"), "{logged}");
    });
}

/// Returns the journal store that records the creation of the stream `new`. Ignores the store's redundant copy.
fn store_with_creation(Frozen { site, new, .. }: &Frozen) -> PathBuf {
    let stores = files_with(&site.file(".journal", ""), &format!("\"{new}\"")).into_iter();
    stores
        .min_by_key(|it| (it.as_os_str().len(), it.clone()))
        .unwrap()
}

fn a_lost_block_or_file_costs_only_its_appends(engine: &str) {
    let losses: [fn(&Path, &str); 3] = [
        |store, new| {
            let mut content = fs::read(store).unwrap();
            let at = content
                .windows(new.len())
                .position(|it| it == new.as_bytes());
            content
                .chunks_mut(4096)
                .nth(at.unwrap() / 4096)
                .unwrap()
                .fill(0);
            fs::write(store, content).unwrap();
        },
        |store, _| fs::remove_file(store).unwrap(),
        |store, _| fs::remove_dir_all(store.parent().unwrap()).unwrap(),
    ];
    for lose in losses {
        let mut frozen = Frozen::killed(engine);
        lose(&store_with_creation(&frozen), &frozen.new);
        let Frozen { site, old, new } = &mut frozen;
        assert_eq!(site.run("tail", &[&site.file(new, "")]).0, 5);
        site.start();
        assert_eq!(site.read(new), r#"["fresh"]"#);
        assert!(site.read(old).starts_with(r#"["first""#));
        assert!(site.metric("damage_found_total") > 0);
    }
}

fn a_repair_gives_up_what_the_disk_cannot_read(engine: &str) {
    let frozen = Frozen::killed(engine);
    let store = store_with_creation(&frozen);
    let Frozen { mut site, new, .. } = frozen;
    fs::remove_file(&store).unwrap();
    fs::create_dir(&store).unwrap();
    let advice = format!("`proglog repair {}`", site.dir.display());
    let serve: [&dyn AsRef<OsStr>; 4] = [&"--listen", &"127.0.0.1:0", &"--dir", &site.dir];
    for (code, printed) in [
        site.run("serve", &serve),
        site.run("checkpoint", &[&site.dir]),
    ] {
        assert!(code == 4 && printed.contains(&advice), "{code}: {printed}");
    }
    let (code, printed) = site.run("repair", &[&site.dir]);
    assert!(
        code == 1 && printed.contains("streams/.journal"),
        "{code}: {printed}"
    );
    site.start();
    assert_eq!(site.read(&new), r#"["fresh"]"#);
}

fn streams_are_read_and_deleted_after_a_restart_on_a_full_disk(engine: &str) {
    for (lacks_bytes, lacks_inodes) in [(true, false), (false, true), (true, true)] {
        let (options, flags) = ("size=48m,nr_inodes=2000", ["--memory-max", "32M"]);
        let Some((_mounted, site)) = Site::on_tmpfs(engine, options, &flags) else {
            return;
        };
        site.create("large", &[], "");
        for _ in 0..8 {
            assert_eq!(
                site.append("large", &format!("\"{}\"", "x".repeat(500_000))),
                204
            );
        }
        let Frozen { mut site, old, new } = Frozen::of(site);
        site.end(Signal::KILL);
        if lacks_bytes {
            fs::write(site.beside("filler"), vec![0; 48 << 20]).unwrap_err();
        }
        if lacks_inodes {
            (0..2000)
                .try_for_each(|it| fs::write(site.beside(&it.to_string()), ""))
                .unwrap_err();
        }
        // Each start and each stop attempts a checkpoint.
        for _ in 0..2 {
            site.start();
            for (name, count, last) in [(&old, 3, "third"), (&new, 1, "fresh")] {
                assert_eq!(
                    site.send(&format!("HEAD /v1/stream/{name}"), &[], "")
                        .status(),
                    200
                );
                assert_eq!(
                    site.ok(&format!("GET /v1/info/{name}"), "")["next_offset"],
                    count
                );
                for query in [
                    "offset=-1",
                    "last=1",
                    "since=0",
                    "reader=r",
                    "offset=-1&live=long-poll",
                ] {
                    let messages = site.ok(&format!("GET /v1/stream/{name}?{query}"), "");
                    assert_eq!(
                        messages.as_array().unwrap().last().unwrap(),
                        last,
                        "{query}"
                    );
                }
                let records = site.send(
                    &format!("GET /v1/records/{name}?from=0"),
                    &[("accept", "application/x-ndjson")],
                    "",
                );
                assert_eq!(records.status(), 200, "{}", records.0.body());
            }
            site.end(Signal::TERM);
        }
        site.start();
        for name in [&old, "large"] {
            let answer = site.send(&format!("DELETE /v1/stream/{name}"), &[], "");
            assert_eq!(answer.status(), 204, "{}", answer.0.body());
        }
        site.kill_and_start();
        assert_eq!([&old, "large"].map(|it| site.get(it).status()), [404; 2]);
        assert_eq!(site.read(&new), r#"["fresh"]"#);
    }
}

/// Replaces a stream's store with a directory, so that it cannot be opened. Returns a function that restores it.
fn break_store(site: &Site, stream: &str) -> impl FnOnce() + use<> {
    let (store, kept) = (site.file(stream, "0.store"), site.beside("store"));
    fs::rename(&store, &kept).unwrap();
    fs::create_dir(&store).unwrap();
    move || {
        fs::remove_dir(&store).unwrap();
        fs::rename(&kept, &store).unwrap();
    }
}

/// Lets a frozen server continue, and checks that only the stream `old` stays in its journal.
fn assert_only_one_stream_is_carried(Frozen { site, old, new }: &Frozen) {
    site.served().process.signal(Signal::CONT);
    assert_eq!(site.append(new, r#""later""#), 204);
    let copy = site.beside("copy");
    let refusal = format!("cannot write the stream {old:?}");
    let commands: [(&str, &[&dyn AsRef<OsStr>]); 4] = [
        ("tail", &[&site.file(old, "")]),
        ("verify", &[&site.dir]),
        ("checkpoint", &[&site.dir]),
        ("snapshot", &[&site.dir, &copy]),
    ];
    let runs = commands.map(|(verb, args)| Running::start(proglog(site.engine(), verb, args)));
    for ((code, _, error), expected) in runs.map(Running::end).into_iter().zip([4, 1, 4, 1]) {
        assert!(
            code == Some(expected) && error.contains(&refusal),
            "{code:?}: {error}"
        );
    }
    let (code, said) = site.run("verify", &[&copy]);
    assert!(
        code == 1 && said.contains(&format!("{old:?} could not be copied")),
        "{said}"
    );
    assert_eq!(stored(&copy, new), ["fresh", "later"]);
    assert!(!copy.join("streams").join(old).exists());
    assert_eq!(site.run("tail", &[&site.file(new, "")]).0, 0);
    assert!(site.metric("checkpoints_total") > 0 && site.metric("journal_bytes") > 0);
}

fn a_stream_that_cannot_be_written_stays_in_the_journal(engine: &str) {
    let frozen = Frozen::new(engine);
    let mend = break_store(&frozen.site, &frozen.old);
    assert_only_one_stream_is_carried(&frozen);
    let Frozen { mut site, old, .. } = frozen;
    assert!(site.append(&old, r#""refused""#) >= 500);
    let advice = format!("`proglog checkpoint {}`", site.dir.display());
    let logged = site.end(Signal::TERM);
    assert!(logged.contains(&advice), "{logged}");
    assert_eq!(site.run("checkpoint", &[&site.dir]).0, 4);
    mend();
    assert_eq!(site.run("checkpoint", &[&site.dir]).0, 0);
    assert_eq!(stored(&site.dir, &old), ALL);
}

fn a_carried_creation_stays_in_two_files(engine: &str) {
    let mut frozen = Frozen::new(engine);
    let obstacle = frozen.site.dir.join("streams").join(&frozen.new);
    fs::write(&obstacle, "").unwrap();
    frozen.site.served().process.signal(Signal::CONT);
    // Each checkpoint during the shutdown fails to write the stream, and keeps it in the journal.
    frozen.site.end(Signal::TERM);
    fs::remove_file(obstacle).unwrap();
    fs::remove_file(store_with_creation(&frozen)).unwrap();
    frozen.site.start();
    assert_eq!(frozen.site.read(&frozen.new), r#"["fresh"]"#);
}

fn no_copy_has_a_stream_that_only_the_journal_has_deleted(engine: &str) {
    let mut site = Site::new(engine, &[]);
    site.create("gone", &[], "1");
    site.end(Signal::TERM);
    let (config, kept) = (site.file("gone", "stream.json"), site.beside("config"));
    let content: serde_json::Value = serde_json::from_slice(&fs::read(&config).unwrap()).unwrap();
    let key = format!("V{:016x}gone", content["id"].as_u64().unwrap());
    let part = Log::open(site.file(".journal", "1"), Options::new()).unwrap();
    part.append(NewRecord::new("").key(&key)).unwrap();
    part.close().unwrap();
    let assert_refused = |site: &Site, code| {
        let copy = site.beside(&format!("snapshot{code}"));
        assert_eq!(site.run("snapshot", &[&site.dir, &copy]).0, code);
        assert!(!copy.join("streams/gone").exists());
        let mut mirror = mirror(&site.dir, &site.beside(&format!("mirror{code}")));
        mirror
            .catch_up(&mut |_| ControlFlow::Continue(()))
            .unwrap_err();
    };
    assert_refused(&site, 5);

    // Replace the configuration with a directory, so that the next start cannot finish the deletion.
    fs::rename(&config, &kept).unwrap();
    fs::create_dir(&config).unwrap();
    site.start();
    fs::remove_dir(&config).unwrap();
    fs::rename(&kept, &config).unwrap();
    assert_refused(&site, 1);
    site.kill_and_start();
    assert_eq!(site.get("gone").status(), 404);
}

fn a_stream_that_cannot_be_read_at_the_start_waits_for_the_next(engine: &str) {
    let Frozen { mut site, old, new } = Frozen::killed(engine);
    let (config, kept) = (site.file(&old, "stream.json"), site.beside("config"));
    fs::rename(&config, &kept).unwrap();
    fs::create_dir(&config).unwrap();
    site.start();
    assert_eq!(site.append(&new, r#""later""#), 204);
    eventually("a checkpoint", || {
        (site.metric("checkpoints_total") > 0).then_some(())
    });
    fs::remove_dir(&config).unwrap();
    fs::rename(&kept, &config).unwrap();
    assert_eq!(site.append(&old, r#""refused""#), 500);
    site.kill_and_start();
    assert_eq!(site.read(&old), r#"["first","second","third"]"#);
}

fn the_journal_keeps_the_records_of_a_newer_format(engine: &str) {
    let Frozen { mut site, old, new } = Frozen::killed(engine);
    let parts = fs::read_dir(site.file(".journal", "")).unwrap();
    let mut parts = parts.map(|it| it.unwrap().path());
    let mark = parts.find(|it| it.is_dir()).unwrap().join(FORMAT_FILE);
    fs::write(&mark, "").unwrap();
    for verb in ["checkpoint", "repair"] {
        assert_refused(&site, &site.dir.join("streams"), verb, &[&site.dir]);
    }
    fs::remove_file(mark).unwrap();

    // Without the mark, a stream that has no store would count as lost, and its records would be set aside.
    let [stream, store, renamed, mark] =
        ["", "0.store", "0.newer", FORMAT_FILE].map(|it| site.file(&old, it));
    fs::rename(&store, &renamed).unwrap();
    fs::write(&mark, "").unwrap();
    let before = tree(&stream);
    assert_refused(&site, &stream, "checkpoint", &[&site.dir]);
    site.start();
    assert_eq!(site.append(&new, r#""later""#), 204);
    assert_eq!(site.append(&old, r#""refused""#), 500);
    site.end(Signal::TERM);
    assert_eq!(tree(&stream), before);
    fs::rename(renamed, store).unwrap();
    fs::remove_file(mark).unwrap();
    site.start();
    assert_eq!(site.read(&old), r#"["first","second","third"]"#);
}

fn few_new_streams_need_no_journal(engine: &str) {
    let site = Site::new(engine, &[]);
    for name in ["a", "b", "c", "d"] {
        site.create(name, &[], "1");
        assert_eq!(site.append(name, "2"), 204);
    }
    assert!(!site.file(".journal", "").exists());
}

fn a_stream_that_hangs_stops_no_checkpoint(engine: &str) {
    let frozen = Frozen::new(engine);
    let Frozen { site, old, .. } = &frozen;
    // After the failed write, the server reopens the stream. Make `stream.json` a pipe, so that reopening hangs.
    let mend = break_store(site, old);
    let (config, kept) = (site.file(old, "stream.json"), site.beside("config"));
    fs::rename(&config, &kept).unwrap();
    assert!(
        Command::new("mkfifo")
            .arg(&config)
            .status()
            .unwrap()
            .success()
    );
    assert_only_one_stream_is_carried(&frozen);

    mend();
    let mut pipe = fs::File::options().write(true).open(&config).unwrap();
    fs::rename(&kept, &config).unwrap();
    pipe.write_all(&fs::read(&config).unwrap()).unwrap();
    drop(pipe);
    eventually("a checkpoint", || {
        (site.run("checkpoint", &[&site.dir]).0 == 0).then_some(())
    });
    assert_eq!(stored(&site.dir, old), ALL);
    assert_eq!(site.append(old, r#""fourth""#), 204);
}

/// Returns the next offset that each way of opening a directory read-only finds, or `None` if it is refused as locked.
fn next_offsets(directory: &Path) -> Vec<Option<u64>> {
    let native = |log: proglog::Result<Log>| Ok(log?.next_offset());
    let files = || proglog::storage::FsBackend::open_read_only(directory);
    let engine =
        |kind| proglog_server::open(kind, directory, Mode::Read, Options::new())?.next_offset();
    let written = Options::new().durability(proglog::Durability::Written);
    let found = [
        native(Log::open_read_only(directory, Options::new())),
        native(files().and_then(|it| Log::open_read_only_on(it, written))),
        engine(EngineKind::Native),
        engine(EngineKind::Wasm),
    ];
    let unless_locked = |found: proglog_engine::Result<proglog::Offset>| {
        let found = found.inspect_err(|it| assert_eq!(it.kind(), ErrorKind::Locked, "{it}"));
        found.ok().map(|it| it.0)
    };
    found.map(unless_locked).into()
}

#[test]
fn a_read_only_log_refuses_a_stream_with_records_in_the_journal_of_a_stopped_server() {
    let Frozen { site, old, .. } = Frozen::killed("native");
    assert_eq!(next_offsets(&site.file(&old, "")), [None; 4]);
    assert_eq!(next_offsets(&site.file("quiet", "")), [Some(1); 4]);
    let may_lack_records = |directory: &Path| {
        let log = Log::open_read_only(directory, Options::new()).unwrap();
        log.limitations().contains(&Limitation::Journal)
    };
    assert!(may_lack_records(&site.file("quiet", "")) && !may_lack_records(&site.dir));
    assert_eq!(site.run("checkpoint", &[&site.dir]).0, 0);
    assert_eq!(next_offsets(&site.file(&old, "")), [Some(3); 4]);
    assert!(!may_lack_records(&site.file(&old, "")));
}

#[test]
fn a_read_only_log_and_its_snapshot_wait_for_a_running_server() {
    let Frozen { site, old, .. } = Frozen::new("native");
    let directory = site.file(&old, "");
    let opening = thread::spawn(move || Log::open_read_only(directory, Options::new()));
    eventually("a request for a checkpoint", || {
        let parts = fs::read_dir(site.dir.join("streams/.journal")).unwrap();
        parts.flatten().find(|it| it.path().join("wanted").exists())
    });
    site.served().process.signal(Signal::CONT);
    let log = opening.join().unwrap().unwrap();
    assert_eq!(log.next_offset().0, 3);
    make_busy(&site, 0);
    assert_eq!(site.append(&old, r#""fourth""#), 204);
    assert_eq!(log.snapshot(tempfile::tempdir().unwrap()).unwrap().end.0, 4);
}

#[test]
fn quiet_appends_to_many_streams_share_checkpoints() {
    let site = Site::new("native", &[]);
    let names = Vec::from_iter((0..20).map(|it| format!("s{it}")));
    names.iter().for_each(|it| site.create(it, &[], ""));
    let before = site.metric("checkpoints_total");
    for name in &names {
        assert_eq!(site.append(name, r#""quiet""#), 204);
        thread::sleep(std::time::Duration::from_millis(80));
    }
    // Only a pause of over a second, as on a loaded machine, begins one.
    assert!(site.metric("checkpoints_total") - before < 10);
    assert_eq!(site.run("tail", &[&site.file("s19", "")]).1, "\"quiet\"\n");
}

#[test]
fn files_that_vanish_below_a_tail_stay_a_loss_until_a_repair() {
    for (lost, is_put_back, by_command) in [
        ("", false, false),
        ("", true, true),
        ("0.store", false, true),
        ("0.store", true, false),
    ] {
        let (mut site, mut attempt) = (Site::new("native", &[]), 0);
        let name = eventually("a record that only the journal has", || {
            attempt += 1;
            let name = format!("s{attempt}");
            site.create(&name, &[], r#""first""#);
            site.stop();
            site.start();
            // A cursor makes the server store its catalog.
            site.ok("GET /v1/changes", "");
            [0, 1]
                .iter()
                .for_each(|it| make_busy(&site, 2 * attempt + it));
            assert_eq!(site.append(&name, r#""second""#), 204);
            site.end(Signal::KILL);
            let is_ready = files_with(&site.file(&name, ""), r#""second""#).is_empty();
            if is_ready {
                fs::rename(site.file(&name, lost), site.beside("lost")).unwrap();
                assert!(!by_command || site.run("checkpoint", &[&site.dir]).0 == 1);
            }
            site.start();
            is_ready.then_some(name)
        });
        site.stop();
        if is_put_back {
            fs::rename(site.beside("lost"), site.file(&name, lost)).unwrap();
        }
        site.start();
        assert!(
            !site.ok("GET /healthz", "")["conditions"].is_null(),
            "{lost} {is_put_back}"
        );
        site.stop();
        assert_eq!(
            files_with(&site.dir, r#""second""#)
                .iter()
                .filter(|it| it.parent() == Some(&site.dir))
                .count(),
            1
        );
        for (verb, code) in [("verify", 1), ("repair", 1), ("verify", 0)] {
            let (found, said) = site.run(verb, &[&site.dir]);
            assert_eq!(found, code, "{lost} {is_put_back} {verb}: {said}");
        }
    }
}

#[test]
fn a_server_does_not_start_without_its_journal_until_a_repair_or_a_restore() {
    for remedy in ["copy", "checkpoint", "repair", "restore"] {
        let Frozen { mut site, old, .. } = Frozen::killed("native");
        let (journal, hidden) = (site.file(".journal", ""), site.beside("hidden"));
        fs::rename(&journal, &hidden).unwrap();
        for _ in 0..2 {
            let serve = proglog("native", "serve", &[&"--dir", &site.dir]);
            let said = Server::try_start(serve).err().expect("the start fails");
            assert!(said.contains(".journal is missing"), "{said}");
        }
        assert_eq!(site.run("verify", &[&site.dir]).0, 1);
        let copy = site.beside("copy");
        for (code, said) in [
            site.run("checkpoint", &[&site.dir]),
            site.run("snapshot", &[&site.dir, &copy]),
            site.run("repair", &[&site.dir, &"--to", &copy]),
            site.run("restore", &[&site.dir, &"--dir", &copy]),
        ] {
            assert!(code != 0 && said.contains(".journal is missing"), "{said}");
        }
        match remedy {
            "copy" => fs::rename(&hidden, &journal).unwrap(),
            // A journal that the command has emptied is not missed.
            "checkpoint" => {
                fs::rename(&hidden, &journal).unwrap();
                assert_eq!(site.run("checkpoint", &[&site.dir]).0, 0);
                assert!(!journal.exists());
            }
            "repair" => {
                let (code, said) = site.run("repair", &[&site.dir]);
                assert!(code == 1 && said.contains(".journal"), "{said}");
            }
            _ => {
                let (mut other, backup) = (Site::new("native", &[]), site.beside("backup"));
                other.create(&old, &[], "\"restored\"");
                other.stop();
                assert_eq!(other.run("snapshot", &[&other.dir, &backup]).0, 0);
                let (code, said) = site.run("restore", &[&backup, &"--dir", &site.dir]);
                assert_eq!(code, 0, "{said}");
            }
        }
        site.start();
        let expected = match remedy {
            "copy" | "checkpoint" => json!(ALL),
            "repair" => json!(["first"]),
            _ => json!(["restored"]),
        };
        assert_eq!(site.read(&old), expected.to_string());
    }
}

fn a_quiet_server_lets_a_direct_writer_in(engine: &str) {
    let mut site = Site::new(engine, &[]);
    site.create("job", &[], "1");
    site.stop();
    site.start();
    (0..18).for_each(|it| site.create(&format!("other{it}"), &[], "1"));
    assert!(site.file(".journal", "").exists());
    let input = site.beside("input");
    fs::write(&input, "2\n").unwrap();
    // A slow checkpoint can outlast the writer's wait. The appends keep the journal from going by itself.
    eventually("the direct append", || {
        assert_eq!(site.append("other17", "1"), 204);
        (site.run("append", &[&site.file("job", ""), &input]).0 == 0).then_some(())
    });
    assert_eq!(site.append("job", "3"), 204);
    assert_eq!(site.read("job"), "[1,2,3]");
}

#[test]
fn a_server_that_has_let_a_library_in_sees_its_appends() {
    let site = Site::new("native", &[]);
    let end_of = |name: &str| {
        let head = site.send(&format!("HEAD /v1/stream/{name}"), &[], "").0;
        head.headers()["stream-next-offset"]
            .to_str()
            .unwrap()
            .to_owned()
    };
    (0..18).for_each(|it| site.create(&format!("other{it}"), &[], "1"));
    let names = ["asked", "read", "deleted"];
    names.iter().for_each(|it| site.create(it, &[], "1"));
    let [_, read, deleted] = names.map(end_of);
    for name in names {
        eventually("the checkpoint", || {
            site.file(name, "0.index").exists().then_some(())
        });
        let log = eventually("the server lets the library in", || {
            Log::open(site.file(name, ""), Options::new()).ok()
        });
        log.append(b"2").unwrap();
        log.close().unwrap();
    }
    assert!(end_of("asked").ends_with("_0000000000000002"));
    assert_eq!(site.read(&format!("read?offset={read}")), "[2]");
    let deletion = site.send("DELETE /v1/stream/deleted", &[("if-match", &deleted)], "");
    assert_eq!(deletion.status(), 412);
}
