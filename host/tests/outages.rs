//! The server runs under load while its disk, its clock or its file descriptors fail and recover. Afterwards the log
//! has every acknowledged record, once and in order. Each trial prints which answers the clients got.
//!
//! Set `PROGLOG_TRIAL_SECONDS` to the number of seconds that each phase of a trial should last.
#![cfg(target_os = "linux")]

#[path = "shared/program/mod.rs"]
mod program;

use std::{
    collections::{BTreeMap, HashSet},
    env, fs,
    io::{self, Read, Write},
    net::TcpStream,
    path::{Path, PathBuf},
    process::Command,
    sync::{
        Mutex,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
    thread,
    time::Duration,
};

use base64::{Engine, engine::general_purpose::STANDARD};
use proglog::{Log, Offset, Options};
use proglog_harness::{Server, skip, wait_until};
use program::{on_both_engines, serve};
use rustix::process::{Pid, Resource, Rlimit, Signal, prlimit};
use serde_json::{Value, json};
use tempfile::tempdir;

on_both_engines!(
    a_full_disk_and_room_again,
    no_descriptors_and_some_again,
    the_clock_a_month_ahead_and_back,
    a_stop_while_clients_upload_slowly,
    a_disk_that_turns_read_only_and_is_mounted_again,
    a_backup_that_is_put_back_is_noticed,
);

const CLIENTS: usize = 4;

fn a_full_disk_and_room_again(engine: &str) {
    let test = "a_full_disk_and_room_again";
    if !may_mount(engine, test) {
        return;
    }
    let disk = tempdir().unwrap();
    run(Command::new("mount")
        .args(["-t", "tmpfs", "-o", "size=16m", "tmpfs"])
        .arg(disk.path()));
    let directory = disk.path().join("log");
    let served = Server::start(serve(engine, &directory, &["--segment-bytes-max", "1M"]));
    let seen = under_load(&served, |load| {
        load.until_appended();
        let filler = fill(disk.path());
        load.until_refused();
        until_health_is(&served, 503);
        fs::remove_file(filler).unwrap();
        load.until_appended();
        until_health_is(&served, 200);
    });
    let told = served.stop();
    assert!(told.contains("No space left on device"), "{told}");
    assert!(told.contains("again"), "{told}");
    seen.check(engine, test, &directory);
    run(Command::new("umount").arg(disk.path()));
}

fn no_descriptors_and_some_again(engine: &str) {
    let directory = tempdir().unwrap();
    let small = ["--segment-bytes-max", "64K"];
    let served = Server::start(serve(engine, directory.path(), &small));
    let seen = under_load(&served, |load| {
        load.until_appended();
        let open = fs::read_dir(format!("/proc/{}/fd", served.process.id())).unwrap();
        let mut limit = open.count() as u64;
        let before = limit_descriptors(&served, Some(limit));
        // The server may get by with the descriptors that it closes, so take away one after the other.
        wait_until("appends fail", || {
            limit = limit.saturating_sub(1);
            limit_descriptors(&served, Some(limit));
            load.refused.load(Relaxed) >= 4
        });
        limit_descriptors(&served, Some(0));
        load.until_refused();
        limit_descriptors(&served, before);
        load.until_appended();
        until_health_is(&served, 200);
    });
    let told = served.stop();
    assert!(
        told.contains("Too many open files") || told.contains("No file descriptors"),
        "{told}"
    );
    seen.check(engine, "no_descriptors_and_some_again", directory.path());
}

fn the_clock_a_month_ahead_and_back(engine: &str) {
    let faketime = Command::new("faketime")
        .args(["-f", "+0", "printenv", "LD_PRELOAD"])
        .output();
    let library = faketime.expect("faketime is missing: run `.ci/setup faketime`");
    assert!(library.status.success(), "{library:?}");
    let library = String::from_utf8(library.stdout).unwrap();
    let root = tempdir().unwrap();
    let (clock, directory) = (root.path().join("clock"), root.path().join("log"));
    let set = |offset: &str| fs::write(&clock, offset).unwrap();
    set("+0");
    let retention = ["--retain-age", "7d", "--segment-bytes-max", "64K"];
    let clock = clock.to_str().unwrap();
    let fake = [
        ("LD_PRELOAD", library.trim()),
        ("FAKETIME_TIMESTAMP_FILE", clock),
        ("FAKETIME_NO_CACHE", "1"),
        ("FAKETIME_DONT_FAKE_MONOTONIC", "1"),
        ("DONT_FAKE_MONOTONIC", "1"),
        ("NO_FAKE_STAT", "1"),
    ];
    let served = Server::start(serve(engine, &directory, &retention).envs(fake));
    let seen = under_load(&served, |load| {
        load.until_appended();
        let now = last_timestamp_ms(&served);
        set("+30d");
        load.until_appended();
        let ahead = last_timestamp_ms(&served) - now;
        assert!(
            ahead > 29 * 86_400_000,
            "the clock is only {ahead} ms ahead"
        );
        set("+0");
        load.until_appended();
    });
    assert_eq!(served.stop(), "");
    seen.check(engine, "the_clock_a_month_ahead_and_back", &directory);
}

/// A container may be stopped while clients are still sending. The log keeps every acknowledged record, even if the
/// server is killed before it could close the log.
fn a_stop_while_clients_upload_slowly(engine: &str) {
    let test = "a_stop_while_clients_upload_slowly";
    for is_killed in [false, true] {
        let directory = tempdir().unwrap();
        let buffered = ["--durability", "buffered"];
        let served = Server::start(serve(engine, directory.path(), &buffered));
        let (url, enough) = (served.url.clone(), AtomicBool::new(false));
        let seen = thread::scope(|scope| {
            for _ in 0..3 {
                scope.spawn(|| upload_slowly(&url, &enough));
            }
            let seen = under_load(&served, |load| {
                load.until_appended();
                served.process.signal(Signal::TERM);
                load.until_refused();
            });
            if is_killed {
                let last = seen
                    .acknowledged
                    .iter()
                    .flatten()
                    .map(|(offset, _)| *offset);
                let next = Offset(last.max().unwrap() + 1);
                wait_until("the acknowledged records are synced", || {
                    let log = Log::open_read_only(directory.path(), Options::new());
                    log.is_ok_and(|log| log.next_offset() >= next)
                });
                served.process.signal(Signal::KILL);
            }
            let (exit, _, told) = served.process.end();
            if is_killed {
                assert_eq!(
                    exit, None,
                    "the server must still be waiting for its clients when it is killed: {told}"
                );
            } else {
                assert_eq!(exit, Some(0), "{told}");
                assert!(told.contains("were cut off"), "{told}");
            }
            enough.store(true, Relaxed);
            seen
        });
        seen.check(engine, test, directory.path());
    }
}

/// An ext4 disk turns read-only after an error. The test then repairs it, and mounts it in the same place.
fn a_disk_that_turns_read_only_and_is_mounted_again(engine: &str) {
    let test = "a_disk_that_turns_read_only_and_is_mounted_again";
    let has_loop_devices = || {
        let found = Command::new("losetup").arg("--find").output();
        found.is_ok_and(|found| found.status.success())
    };
    if !may_mount(engine, test) {
        return;
    }
    if !has_loop_devices() {
        return skip("root and loop devices");
    }
    let root = tempdir().unwrap();
    let (image, repaired) = (root.path().join("image"), root.path().join("repaired"));
    let disk = root.path().join("disk");
    fs::create_dir(&disk).unwrap();
    fs::File::create(&image).unwrap().set_len(64 << 20).unwrap();
    run(Command::new("mkfs.ext4").args(["-q", "-F"]).arg(&image));
    let mount = |image: &Path| {
        run(Command::new("mount")
            .args(["-o", "loop"])
            .arg(image)
            .arg(&disk))
    };
    mount(&image);
    let directory = disk.join("log");
    let served = Server::start(serve(engine, &directory, &[]));
    let seen = under_load(&served, |load| {
        load.until_appended();
        run(Command::new("mount")
            .args(["-o", "remount,abort"])
            .arg(&disk));
        load.until_refused();
        until_health_is(&served, 503);
        run(Command::new("umount").arg("-l").arg(&disk));
        load.until_refused();
        assert!(!directory.exists(), "the server must not create a new log");
        fs::copy(&image, &repaired).unwrap();
        // Ignore the exit code, which is non-zero even after a successful repair.
        Command::new("fsck.ext4")
            .arg("-py")
            .arg(&repaired)
            .output()
            .unwrap();
        mount(&repaired);
        load.until_appended();
        until_health_is(&served, 200);
    });
    let told = served.stop();
    assert!(told.contains("was opened again"), "{told}");
    seen.check(engine, test, &directory);
    run(Command::new("umount").arg(&disk));
}

/// Restores the backup file by file, as `rsync` does, and then by replacing the whole directory.
fn a_backup_that_is_put_back_is_noticed(engine: &str) {
    for is_by_file in [true, false] {
        let root = tempdir().unwrap();
        let (directory, backup) = (root.path().join("log"), root.path().join("backup"));
        let served = Server::start(serve(engine, &directory, &[]));
        assert_eq!(post(&served, "in both"), (200, Some(0)));
        let log = Log::open_read_only(&directory, Options::new()).unwrap();
        log.snapshot(&backup).unwrap();
        for offset in 1..4 {
            assert_eq!(post(&served, "after the backup"), (200, Some(offset)));
        }

        if is_by_file {
            for entry in fs::read_dir(&directory).unwrap().map(Result::unwrap) {
                if !backup.join(entry.file_name()).exists() {
                    fs::remove_file(entry.path()).unwrap();
                }
            }
            for entry in fs::read_dir(&backup).unwrap().map(Result::unwrap) {
                fs::rename(entry.path(), directory.join(entry.file_name())).unwrap();
            }
        } else {
            fs::rename(&directory, root.path().join("before")).unwrap();
            fs::rename(&backup, &directory).unwrap();
        }
        let (status, offset) = post(&served, "noticed");
        assert!(status >= 500, "{status} {offset:?}");
        wait_until("the log is open", || {
            post(&served, "in the new log").0 == 200
        });

        let told = served.stop();
        assert!(told.contains("holds another log than before"), "{told}");
        let log = Log::open(&directory, Options::new()).unwrap();
        let values = log.scan(..).map(|record| record.unwrap().value().to_vec());
        assert_eq!(
            values.collect::<Vec<_>>(),
            [&b"in both"[..], b"in the new log"]
        );
    }
}

/// Appends a value, and returns the status and the offset from the answer.
fn post(served: &Server, value: &str) -> (u16, Option<u64>) {
    let body = json!({ "record": STANDARD.encode(value) }).to_string();
    let (status, answer) = served.ask("POST /", &[], &body);
    let json: Value = serde_json::from_str(&answer).unwrap();
    (status, json["offset"].as_u64())
}

/// Lets clients append until `during` returns. Returns the answers that they got.
fn under_load(served: &Server, during: impl FnOnce(&Load)) -> Seen {
    let load = Load::default();
    let acknowledged = thread::scope(|scope| {
        let clients: Vec<_> = (0..CLIENTS)
            .map(|client| {
                scope.spawn({
                    let load = &load;
                    move || load.append(&served.url, client)
                })
            })
            .collect();
        // Stop the clients even if an assertion in `during` fails.
        let stop = StopLoad(&load);
        during(&load);
        drop(stop);
        clients
            .into_iter()
            .map(|client| client.join().unwrap())
            .collect()
    });
    Seen {
        acknowledged,
        answers: load.answers.into_inner().unwrap(),
    }
}

fn until_health_is(served: &Server, status: u16) {
    wait_until(&format!("/healthz answers {status}"), || {
        let health = agent().get(format!("{}/healthz", served.url)).call();
        health.is_ok_and(|health| health.status() == status)
    });
}

fn last_timestamp_ms(served: &Server) -> u64 {
    let get = |path: String| -> Value {
        serde_json::from_str(&served.ask(&format!("GET {path}"), &[], "").1).unwrap()
    };
    let last = get("/healthz".to_owned())["next_offset"].as_u64().unwrap() - 1;
    get(format!("/?offset={last}"))["record"]["timestamp_ms"]
        .as_u64()
        .unwrap()
}

/// Limits the server's open file descriptors to `current`, and returns the previous limit.
fn limit_descriptors(served: &Server, current: Option<u64>) -> Option<u64> {
    let pid = Pid::from_raw(served.process.id().try_into().unwrap());
    let now = rustix::process::getrlimit(Resource::Nofile);
    let limit = Rlimit {
        current,
        maximum: now.maximum,
    };
    prlimit(pid, Resource::Nofile, limit).unwrap().current
}

/// Sends a body slowly, until the server cuts it off or `enough` is set.
fn upload_slowly(url: &str, enough: &AtomicBool) {
    let address = url.strip_prefix("http://").unwrap();
    let mut stream = TcpStream::connect(address).unwrap();
    let head = b"POST / HTTP/1.1\r\nHost: x\r\nContent-Length: 100000\r\n\r\n{";
    stream.write_all(head).unwrap();
    while !enough.load(Relaxed) && stream.write_all(b" ").is_ok() {
        thread::sleep(Duration::from_millis(50));
    }
    let _ = stream.read(&mut [0; 100]);
}

/// Counts what the clients do, and tells them when to stop.
#[derive(Default)]
struct Load {
    is_enough: AtomicBool,
    appended: AtomicU64,
    refused: AtomicU64,
    /// The number of answers of each kind.
    answers: Mutex<BTreeMap<String, u64>>,
}

struct StopLoad<'a>(&'a Load);

impl Drop for StopLoad<'_> {
    fn drop(&mut self) {
        self.0.is_enough.store(true, Relaxed);
    }
}

impl Load {
    /// Appends records one at a time without retries, and returns the acknowledged ones.
    fn append(&self, url: &str, client: usize) -> Vec<(u64, String)> {
        let agent = agent();
        let mut acknowledged = Vec::new();
        for n in 0.. {
            if self.is_enough.load(Relaxed) {
                break;
            }
            let value = value(client, n);
            let body = json!({ "record": STANDARD.encode(&value) }).to_string();
            let posted = agent.post(url).send(body);
            let answer = posted.and_then(|mut answer| {
                let text = answer.body_mut().read_to_string()?;
                Ok((answer.status().as_u16(), text))
            });
            let kind = match answer {
                Ok((status, text)) => {
                    let answer: Value = serde_json::from_str(&text).unwrap();
                    if let Some(offset) = answer["offset"].as_u64() {
                        acknowledged.push((offset, value));
                    }
                    format!("{status} {}", answer["kind"].as_str().unwrap_or("ok"))
                }
                Err(_) => "no answer".to_owned(),
            };
            let is_appended = kind == "200 ok";
            *self.answers.lock().unwrap().entry(kind).or_default() += 1;
            if is_appended {
                self.appended.fetch_add(1, Relaxed);
            } else {
                self.refused.fetch_add(1, Relaxed);
                thread::sleep(Duration::from_millis(20));
            }
        }
        acknowledged
    }

    /// Waits until 100 more records are acknowledged, and for at least `PROGLOG_TRIAL_SECONDS`.
    fn until_appended(&self) {
        self.until("records are appended", &self.appended, 101);
    }

    /// Waits until 4 more requests have failed, and for at least `PROGLOG_TRIAL_SECONDS`.
    fn until_refused(&self) {
        self.until("appends fail", &self.refused, 4);
    }

    fn until(&self, what: &str, count: &AtomicU64, more: u64) {
        let enough = count.load(Relaxed) + more;
        let seconds = env::var("PROGLOG_TRIAL_SECONDS").ok();
        let seconds = seconds.map_or(0, |seconds| seconds.parse().unwrap());
        thread::sleep(Duration::from_secs(seconds));
        wait_until(what, || count.load(Relaxed) >= enough);
    }
}

/// The answers that the clients got.
struct Seen {
    /// For each client, the offset and the value of each acknowledged record.
    acknowledged: Vec<Vec<(u64, String)>>,
    answers: BTreeMap<String, u64>,
}

impl Seen {
    /// Checks that the log has each acknowledged record once, and the records of each client in order.
    fn check(&self, engine: &str, test: &str, directory: &Path) {
        println!("{test}, {engine}: {:?}", self.answers);
        let log = Log::open_read_only(directory, Options::new()).unwrap();
        assert!(log.verify().unwrap().is_sound());
        let mut values = HashSet::new();
        let mut last = [None; CLIENTS];
        for record in log.scan(..) {
            let value = String::from_utf8(record.unwrap().value().to_vec()).unwrap();
            let mut parts = value.split(' ').map(|part| part.parse::<usize>().ok());
            let (client, n) = (parts.next().flatten().unwrap(), parts.next().flatten());
            assert!(n > last[client], "{value:?} comes after {:?}", last[client]);
            last[client] = n;
            assert!(values.insert(value));
        }
        for (offset, value) in self.acknowledged.iter().flatten() {
            let record = log
                .read(Offset(*offset))
                .unwrap_or_else(|e| panic!("{offset}: {e}"));
            assert_eq!(record.value(), value.as_bytes(), "record {offset}");
        }
        let acknowledged = self.acknowledged.iter().map(Vec::len).sum::<usize>();
        assert!(acknowledged > 100 && acknowledged <= values.len());
    }
}

/// Returns the `n`th value that a client appends.
fn value(client: usize, n: usize) -> String {
    format!("{client} {n} {}", "x".repeat(1000))
}

/// Fills a disk with one file, to the last byte. Returns the path of the file.
fn fill(disk: &Path) -> PathBuf {
    let path = disk.join("filler");
    let mut file = fs::File::create(&path).unwrap();
    let mut bytes = 1 << 20;
    while bytes > 0 {
        match file.write(&vec![1; bytes]) {
            Ok(_) => {}
            Err(e) if e.kind() == io::ErrorKind::StorageFull => bytes /= 2,
            Err(e) => panic!("{e}"),
        }
    }
    path
}

/// Returns whether this process can make private mounts. If not, tries to run the test in a child process that can.
fn may_mount(engine: &str, test: &str) -> bool {
    const MAY_MOUNT: &str = "PROGLOG_OUTAGES_MAY_MOUNT";
    if env::var_os(MAY_MOUNT).is_some() {
        return true;
    }
    let works = |flags: &str| {
        let tried = Command::new("unshare").args([flags, "true"]).output();
        tried.is_ok_and(|tried| tried.status.success())
    };
    let Some(flags) = ["-m", "-rm"].into_iter().find(|flags| works(flags)) else {
        skip("`unshare` of util-linux, and root or user namespaces");
        return false;
    };
    let test = format!("{engine}::{test}");
    let again = Command::new("unshare")
        .arg(flags)
        .arg(env::current_exe().unwrap())
        .args(["--exact", &test, "--nocapture"])
        .env(MAY_MOUNT, "1")
        .output()
        .unwrap();
    print!("{}", String::from_utf8_lossy(&again.stdout));
    let told = String::from_utf8_lossy(&again.stderr);
    assert!(again.status.success(), "{test}: {told}");
    // Bypass the capture of output, because the child may have reported that it was skipped.
    io::stderr().write_all(&again.stderr).unwrap();
    false
}

fn run(command: &mut Command) {
    let output = command.output().unwrap();
    let told = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{command:?}: {told}");
}

fn agent() -> ureq::Agent {
    let config = ureq::Agent::config_builder().http_status_as_error(false);
    config
        .timeout_global(Some(Duration::from_secs(30)))
        .build()
        .into()
}
