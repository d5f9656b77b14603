//! `proglog snapshot DIR -` and `proglog restore -`.

use std::{fs, io::Read, os::unix::fs::MetadataExt, path::Path};

use proglog::{Durability, Log, Options};
use proglog_harness::{Running, piped, wait_until};
use tar::{Builder, EntryType, Header};

use crate::{
    crowd::{Crowd, assert_stored, stored},
    program::{NewLog, failed, files, proglog, run, stderr},
    serve_removal::Mounted,
    served::Site,
};

fn archive_of(directory: &Path) -> Vec<u8> {
    let output = run(proglog("native", "snapshot", &[&directory, &"-"]), b"");
    assert!(output.status.success(), "{}", stderr(&output));
    output.stdout
}

fn restore(archive: &[u8], directory: &Path, flags: &[&str]) -> (i32, String) {
    let mut command = proglog("native", "restore", &[&"-", &"--dir", &directory]);
    command.args(flags);
    let ended = failed(command, archive);
    assert!(!directory.join("streams.restoring").exists());
    ended
}

#[track_caller]
fn assert_restores(archive: &[u8], directory: &Path, flags: &[&str]) {
    let (code, said) = restore(archive, directory, flags);
    assert_eq!(code, 0, "{said}");
}

fn message(bytes: usize) -> String {
    format!("\"{}\"", "x".repeat(bytes))
}

#[test]
fn an_archive_has_all_that_was_acknowledged_while_clients_write() {
    let mut site = Site::new("wasm", &["--segment-bytes-max", "4K"]);
    let restored = site.beside("restored");
    Crowd::during(&mut site, 8, 16, |site, crowd| {
        wait_until("the journal is in use", || {
            site.dir.join("streams/.journal").exists() && crowd.acknowledged().len() == 16
        });
        let acknowledged = crowd.acknowledged();
        assert_restores(&archive_of(&site.dir), &restored, &[]);
        assert_stored(&restored, &acknowledged);
    });
}

#[test]
fn an_archive_keeps_metadata_and_forks_and_unpacks_to_a_snapshot() {
    let mut site = Site::new("native", &["--segment-bytes-max", "1K"]);
    let source = &"a".repeat(190);
    site.create(source, &[], "");
    (0..3).for_each(|it| assert_eq!(site.produce(source, "p", it, &message(900)), 200));
    site.fork("fork", source);
    site.create("deleted", &[], "1");
    site.fork("orphan", "deleted");
    site.ok("DELETE /v1/stream/deleted", "");
    site.create("summarized", &[], "1");
    site.ok(&site.served().summary_request("summarized"), "state");
    let archive = archive_of(&site.dir);
    site.create("later", &[], "");
    site.stop();

    let [unpacked, single] = ["unpacked", "single"].map(|it| site.beside(it));
    fs::create_dir(&unpacked).unwrap();
    let mut tar = piped("tar");
    tar.args(["-xf", "-"]).current_dir(&unpacked);
    assert_eq!(failed(tar, &archive), (0, String::new()));
    assert_eq!(site.run("verify", &[&unpacked]).0, 0);
    fs::remove_file(unpacked.join("streams/summarized/summary")).unwrap();
    assert_eq!(site.run("verify", &[&unpacked]).0, 1);

    assert_restores(&archive, &single, &["--stream", "fork"]);
    assert_eq!(stored(&single, "fork").len(), 3);

    assert_restores(&archive, &site.dir, &[]);
    assert_eq!(site.file("fork", "0.store").metadata().unwrap().nlink(), 2);
    assert_eq!(site.run("verify", &[&site.dir]).0, 0);
    site.start();
    assert_eq!(
        [2, 3].map(|it| site.produce(source, "p", it, "1")),
        [204, 200]
    );
    assert_eq!(
        ["deleted", "orphan", "later"].map(|it| site.get(it).status()),
        [410, 200, 404]
    );
    assert_eq!(site.served().ok("GET /v1/summary/summarized", ""), "state");
}

#[test]
#[cfg_attr(
    not(feature = "external-tests"),
    ignore = "needs bsdtar and BusyBox: run `make test-slow`"
)]
fn every_tar_unpacks_an_archive_with_shared_stores() {
    let mut site = Site::new("native", &["--segment-bytes-max", "1K"]);
    // A long name needs extra headers, also as the target of a link.
    let source = &"a".repeat(190);
    site.create(source, &[], "");
    (0..3).for_each(|_| assert_eq!(site.append(source, &message(900)), 204));
    site.fork("fork", source);
    site.stop();
    let archive = archive_of(&site.dir);
    let busybox = cfg!(target_os = "linux").then_some("busybox");
    for program in ["tar", "bsdtar"].into_iter().chain(busybox) {
        let (unpacked, mut tar) = (site.beside(program), piped(program));
        fs::create_dir(&unpacked).unwrap();
        tar.args((program == "busybox").then_some("tar"));
        tar.args(["-xf", "-"]).current_dir(&unpacked);
        assert_eq!(failed(tar, &archive), (0, String::new()), "{program}");
        let store = unpacked.join("streams/fork/0.store").metadata().unwrap();
        assert!(store.nlink() == 2 && !unpacked.join("PaxHeader").exists());
        let (code, said) = site.run("restore", &[&unpacked, &"--dir", &site.dir]);
        assert_eq!(code, 0, "{program}: {said}");
        assert_eq!(stored(&site.dir, "fork").len(), 3);
    }
}

#[test]
fn a_slow_reader_gets_each_stream_as_it_was_at_one_moment() {
    let site = Site::new("native", &["--segment-bytes-max", "512K"]);
    ["a", "b"].iter().for_each(|it| site.create(it, &[], ""));
    (0..8).for_each(|_| assert_eq!(site.append("a", &message(400_000)), 204));
    let [mut slow, mut closed] =
        [(); 2].map(|()| Running::start(proglog("native", "snapshot", &[&site.dir, &"-"])));
    closed.close_stdout();
    let (code, _, said) = closed.end();
    assert!(code == Some(4) && said.contains("incomplete"), "{said}");

    let ((_, mut output, _errors), mut archive) = (slow.pipes(), vec![0; 100_000]);
    output.read_exact(&mut archive).unwrap();
    for removal in [
        "records/a?after=6",
        "records/a?before=5",
        "records/a?offset=5",
        "stream/b",
    ] {
        site.ok(&format!("DELETE /v1/{removal}"), "");
    }
    assert_eq!(site.append("a", r#""other""#), 204);
    output.read_to_end(&mut archive).unwrap();
    assert_eq!(slow.end().0, Some(0));
    let restored = site.beside("restored");
    assert_restores(&archive, &restored, &[]);
    assert_eq!(
        Vec::from_iter(stored(&restored, "a").iter().map(String::len)),
        [400_000; 8]
    );
    assert!(!restored.join("streams/b").exists());
}

#[test]
fn records_that_are_not_synced_yet_are_restored_from_a_file() {
    let [from, to] = [(); 2].map(|()| NewLog::new("native"));
    let log = Log::open(
        &from.dir,
        Options::new()
            .durability(Durability::Written)
            .segment_bytes_max(200),
    )
    .unwrap();
    let file = from.path().join("log.tar");
    for count in 0..12 {
        fs::write(&file, archive_of(&from.dir)).unwrap();
        assert_eq!(
            failed(
                proglog("native", "restore", &[&file, &"--dir", &to.dir]),
                b""
            ),
            (0, String::new())
        );
        let restored = Log::open(&to.dir, Options::new()).unwrap();
        assert_eq!(restored.scan(..).flatten().count(), count);
        log.append("a record").unwrap();
        if count == 2 {
            log.sync().unwrap();
        }
    }
}

#[test]
fn a_bad_archive_changes_nothing() {
    let mut site = Site::new("native", &[]);
    site.create("a", &[], r#""saved""#);
    let archive = archive_of(&site.dir);
    assert_eq!(restore(&archive, &site.dir, &[]).0, 5);
    site.append("a", "2");
    site.stop();
    let state = || {
        (
            files(&site.file("a", "")),
            site.dir.read_dir().unwrap().count(),
        )
    };
    let (before, outside) = (state(), site.beside("outside"));
    let refused = |archive: &[u8], why: &str| {
        let (code, said) = restore(archive, &site.dir, &[]);
        assert!(code == 1 && said.contains(why), "{why}: {said}");
        assert!(state() == before && !outside.exists());
    };
    for end in (0..archive.len())
        .step_by(512)
        .chain([700, archive.len() - 1])
    {
        refused(&archive[..end], "cut short");
    }
    let find = |text: &[u8]| {
        archive
            .windows(text.len())
            .position(|it| it == text)
            .unwrap()
    };
    refused(
        &[&archive[..find(b"streams/a")], &[0; 1024]].concat(),
        "incomplete",
    );
    let mut flipped = archive.clone();
    flipped[find(b"saved")] ^= 1;
    refused(&flipped, "damaged");
    refused(&[b'x'; 2048], "no tar archive");
    refused(&archive.repeat(2), "after its end");
    for (kind, path, target, why) in [
        (EntryType::Regular, "../../outside", "", "leaves"),
        (EntryType::Regular, outside.to_str().unwrap(), "", "leaves"),
        (EntryType::Link, "1.store", "../0.store", "leaves"),
        (EntryType::Link, "1.store", "missing", "no unpacked file"),
        (EntryType::Symlink, "streams", "../..", "symbolic link"),
        (EntryType::Fifo, "1.store", "", "special file"),
    ] {
        let (mut forged, mut header) = (Builder::new(Vec::new()), Header::new_gnu());
        forged
            .append_pax_extensions([("path", path.as_bytes()), ("linkpath", target.as_bytes())])
            .unwrap();
        header.set_entry_type(kind);
        header.set_size(0);
        forged.append_data(&mut header, "name", &[][..]).unwrap();
        refused(&[&forged.get_ref()[..], &archive].concat(), why);
    }
}

#[test]
fn a_damaged_stream_is_named_and_the_others_are_archived() {
    let mut site = Site::new("native", &[]);
    ["a", "b"].iter().for_each(|it| site.create(it, &[], "1"));
    site.stop();
    fs::remove_file(site.file("a", "0.store")).unwrap();
    let output = run(proglog("native", "snapshot", &[&site.dir, &"-"]), b"");
    assert!(output.status.code() == Some(1) && stderr(&output).contains("streams/a"));
    assert_ne!(restore(&output.stdout, &site.dir, &[]).0, 0);
    assert_restores(&output.stdout, &site.dir, &["--stream", "b"]);
}

#[test]
fn neither_command_needs_room_for_a_second_copy() {
    let Some((_mounted, mut site)) = Site::on_tmpfs("native", "size=12m", &[]) else {
        return;
    };
    site.create("large", &[], &message(7 << 20));
    site.create("small", &[], "1");
    let archive = archive_of(&site.dir);
    site.stop();
    let (code, said) = restore(&archive, &site.dir, &[]);
    assert!(code == 4 && said.contains("it needs 7"), "{said}");
    assert_restores(&archive, &site.dir, &["--stream", "small"]);
    assert_eq!(stored(&site.dir, "large").len(), 1);

    let empty = site.beside("empty");
    let _empty = Mounted::tmpfs(&empty, "size=12m");
    assert_restores(&archive, &empty, &[]);
    // A restore that was interrupted before its last step can be repeated.
    fs::write(empty.join("proglog.unfinished"), "restore").unwrap();
    assert_eq!(restore(b"", &empty, &[]).0, 1);
    assert!(empty.join("streams/large/0.store").exists());
    assert_restores(&archive, &empty, &[]);
    assert_eq!(stored(&empty, "large").len(), 1);

    let other = tempfile::tempdir().unwrap();
    let _streams = Mounted::tmpfs(&other.path().join("streams"), "size=12m");
    assert_restores(&archive, other.path(), &[]);
    assert_eq!(stored(other.path(), "large").len(), 1);
}

#[test]
fn a_server_removes_what_a_killed_restore_has_unpacked() {
    let mut site = Site::new("native", &[]);
    site.create("a", &[], "1");
    site.stop();
    let mut restore = Running::start(proglog("native", "restore", &[&"-", &"--dir", &site.dir]));
    restore.write(&archive_of(&site.dir)[..2048]);
    let unpacked = site.dir.join("streams.restoring");
    wait_until("a file is unpacked", || {
        unpacked.join(".in-snapshot").exists()
    });
    restore.kill();
    site.start();
    assert!(site.read("a") == "[1]" && !unpacked.exists());
}

#[test]
fn a_redaction_removes_or_reports_what_a_killed_restore_has_unpacked() {
    let mut site = Site::new("native", &[]);
    site.create("a", &[], "1");
    site.stop();
    let unpacked = site.dir.join("streams.restoring");
    fs::create_dir(&unpacked).unwrap();
    let log = Log::open(&site.dir, Options::new()).unwrap();
    assert!(log.redact(log.append("secret").unwrap()).unwrap());
    log.append("secret").and_then(|_| log.close()).unwrap();
    let (code, said) = site.run("redact", &[&site.file("a", ""), &"0", &"--json"]);
    assert!(
        code == 0 && said.contains(r#""copies_left":true"#),
        "{said}"
    );
    assert_eq!(site.run("redact", &[&site.dir, &"1"]).0, 0);
    assert!(!unpacked.exists());
}

#[test]
fn no_writer_starts_empty_after_a_killed_restore() {
    let mut site = Site::new("native", &[]);
    site.create("a", &[], &message(1));
    site.stop();
    let archive = archive_of(&site.dir);
    for (name, args) in [("all", &[][..]), ("one", &["--stream", "a"])] {
        let directory = site.beside(name);
        let mut command = proglog("native", "restore", &[&"-", &"--dir", &directory]);
        command.args(args);
        let mut restore = Running::start(command);
        restore.write(&archive[..2048]);
        wait_until("a file is unpacked", || {
            directory.join("streams.restoring/.in-snapshot").exists()
        });
        restore.kill();
        let assert_refused = || {
            let serve = crate::program::serve("native", &directory, &[]);
            let started = proglog_harness::Server::try_start(serve);
            assert!(started.is_err_and(|it| it.contains("unfinished copy")));
            for engine in ["native", "wasm"] {
                let (_, said) = failed(proglog(engine, "append", &[&directory]), b"new\n");
                assert!(said.contains("unfinished copy"), "{said}");
            }
            Log::open(&directory, Options::new()).unwrap_err();
        };
        assert_refused();
        // A restore that fails does not make up for the interrupted one.
        let command = proglog("native", "restore", &[&"-", &"--dir", &directory]);
        assert_eq!(failed(command, &archive[..2048]).0, 1);
        assert_refused();
        assert_restores(&archive, &directory, args);
        assert_eq!(stored(&directory, "a").len(), 1);
        Log::open(&directory, Options::new()).unwrap();
    }
}

#[test]
fn an_archive_in_place_of_a_directory_is_named_as_one() {
    let log = NewLog::new("native");
    let archive = log.path().join("export.tar");
    fs::write(&archive, [0; 1024]).unwrap();
    let (_, said) = failed(proglog("native", "info", &[&archive]), b"");
    assert!(said.contains("is an archive; unpack it"), "{said}");
    for opened in [
        Log::open(&archive, Options::new()),
        Log::open_read_only(&archive, Options::new()),
    ] {
        let said = opened.unwrap_err().to_string();
        assert!(said.contains("unpack the archive"), "{said}");
    }
}
