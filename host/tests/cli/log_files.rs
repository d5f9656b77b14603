//! Goes through the core's table of a log's files, and removes, empties and damages each one in a log and in a snapshot.
//! No tool may lose anything silently. `--nocapture` prints what each tool does.

use std::{
    ffi::OsStr,
    fs,
    path::{Path, PathBuf},
};

use proglog::{
    Log, NewRecord, Offset, Options,
    embed::{FileKind, MANIFEST_FILE, STATE_FILES},
    storage::MemoryBackend,
};
use serde_json::{Value, json};
use tempfile::{TempDir, tempdir};

use crate::program::{files, printed, proglog, run, stderr};

/// A compressed segment in the middle of the log, and the last one.
const SEGMENT_FILES: [&str; 4] = ["4.store", "4.index", "8.store", "8.index"];

#[derive(Clone, Copy, Debug, PartialEq)]
enum Harm {
    Removed,
    Emptied,
    Zeroed,
    /// One bit is wrong.
    Flipped,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Outcome {
    /// The tool fails, or names the damage.
    Reports,
    /// The tool's result has all that the log had.
    Rebuilds,
    /// The copy has the same damage, which `verify` reports there.
    Copies,
    Silent,
}

/// Returns a directory with a log that has every file of the table, and its snapshots by the command and by the library.
fn fixture() -> TempDir {
    let root = tempdir().unwrap();
    let path = |name| root.path().join(name);
    let log = Log::open(path("log"), Options::new().index_bytes_max(24)).unwrap();
    let mut consumers = ["slow", "fast"].map(|it| log.consumer(it).unwrap());
    for n in 0..10 {
        let value = format!("reading {n} ").repeat(100);
        (log.append(NewRecord::new(&value).producer(&format!("sensor {n}"), 7))).unwrap();
    }
    for (consumer, offset) in consumers.iter_mut().zip([2, 6]) {
        consumer.seek(Offset(offset));
        consumer.commit().unwrap();
    }
    let destination = Log::open_on(MemoryBackend::new(), Options::new()).unwrap();
    log.ship_to(&destination).unwrap();
    log.truncate_before(Offset(2)).unwrap();
    assert!(log.compress_segment(Offset(4)).unwrap());
    log.snapshot(path("library")).unwrap();
    drop(consumers);
    log.close().unwrap();
    let snapshot = proglog("native", "snapshot", &[&path("log"), &path("command")]);
    printed(snapshot, b"");
    for place in ["log", "library", "command"] {
        for name in STATE_FILES.iter().map(|it| it.name).chain(SEGMENT_FILES) {
            assert!(path(place).join(name).exists(), "give the {place} a {name}");
        }
    }
    root
}

/// Returns all that a program learns from a log, or the error that it gets. Opens the log for writing.
fn contents(directory: &Path) -> Result<String, String> {
    let read = || -> proglog::Result<_> {
        let log = Log::open(directory, Options::new())?;
        let records = log.scan(..).map(|it| Ok(it?.value().to_vec()));
        let records = records.collect::<proglog::Result<Vec<_>>>()?;
        let producers = (0..10).map(|n| log.producer_last(format!("sensor {n}")));
        let producers = producers.collect::<proglog::Result<Vec<_>>>()?;
        let all = format!("{records:?} {:?} {producers:?}", log.consumers()?);
        Ok((log.recovery_report(), all))
    };
    match read().map_err(|it| it.to_string())? {
        (report, all) if report.is_sound() => Ok(all),
        (report, _) => Err(format!("{report:?}")),
    }
}

fn command(engine: &str, verb: &str, args: &[&dyn AsRef<OsStr>], input: &[u8]) -> (i32, String) {
    let output = run(proglog(engine, verb, args), input);
    let said = String::from_utf8_lossy(&output.stdout).into_owned() + &stderr(&output);
    (output.status.code().unwrap(), said)
}

fn archive_of(directory: &Path) -> Vec<u8> {
    let mut archive = tar::Builder::new(Vec::new());
    archive.append_dir_all(".", directory).unwrap();
    archive.into_inner().unwrap()
}

/// One harm to one file.
struct Trial<'a> {
    original: PathBuf,
    name: &'a str,
    harm: Harm,
    /// The [`contents`] of the original.
    whole: &'a str,
    scratch: TempDir,
}

impl Trial<'_> {
    fn path(&self, name: &str) -> PathBuf {
        self.scratch.path().join(name)
    }

    /// Returns a new, harmed copy of the original.
    fn harmed(&self, name: &str) -> PathBuf {
        let directory = self.path(name);
        fs::create_dir(&directory).unwrap();
        for (file, mut bytes) in files(&self.original) {
            match self.harm {
                _ if file != self.name => {}
                Harm::Removed => continue,
                Harm::Emptied => bytes.clear(),
                Harm::Zeroed => bytes.fill(0),
                Harm::Flipped => {
                    let at = bytes.len().min(40) / 2;
                    bytes[at] ^= 1;
                }
            }
            fs::write(directory.join(file), bytes).unwrap();
        }
        directory
    }

    /// Judges a tool by its exit code and output, and otherwise by the log that it has left in `result`.
    fn judge(&self, (code, said): &(i32, String), result: &Path) -> Outcome {
        let is_segment = SEGMENT_FILES.contains(&self.name);
        assert!(
            *code == 0 || is_segment || said.contains(self.name),
            "{} {:?}: {said}",
            self.name,
            self.harm
        );
        match *code != 0 || said.contains("has no 8.store") {
            true => Outcome::Reports,
            false if contents(result).as_deref() == Ok(self.whole) => Outcome::Rebuilds,
            false => Outcome::Silent,
        }
    }

    fn verify(&self, engine: &str) -> Outcome {
        let log = self.harmed(engine);
        self.judge(&command(engine, "verify", &[&log], b""), &log)
    }

    fn repair(&self) -> Outcome {
        let log = self.harmed("repaired");
        self.judge(&command("native", "repair", &[&log], b""), &log)
    }

    fn snapshot(&self, is_archive: bool) -> Outcome {
        let log = self.harmed(&format!("source {is_archive}"));
        let copy = self.path(&format!("copy {is_archive}"));
        let destination = if is_archive { Path::new("-") } else { &copy };
        let output = run(proglog("native", "snapshot", &[&log, &destination]), b"");
        let ended = (output.status.code().unwrap(), stderr(&output));
        if ended.0 == 0 {
            if is_archive {
                tar::Archive::new(&*output.stdout).unpack(&copy).unwrap();
            }
            if command("native", "verify", &[&copy], b"").0 != 0 {
                return Outcome::Copies;
            }
        }
        self.judge(&ended, &copy)
    }

    fn restore(&self, is_archive: bool) -> Outcome {
        let from = self.harmed(&format!("backup {is_archive}"));
        let to = self.path(&format!("restored {is_archive}"));
        let ended = match is_archive {
            true => command(
                "native",
                "restore",
                &[&"-", &"--dir", &to],
                &archive_of(&from),
            ),
            false => command("native", "restore", &[&from, &"--dir", &to], b""),
        };
        assert!(ended.0 == 0 || !to.exists() || files(&to).is_empty());
        self.judge(&ended, &to)
    }

    fn open(&self) -> Outcome {
        match contents(&self.harmed("opened")) {
            Err(_) => Outcome::Reports,
            Ok(all) if all == self.whole => Outcome::Rebuilds,
            Ok(_) => Outcome::Silent,
        }
    }

    /// Returns whether the harmed files are those of an intact log that never had more. Only a manifest shows such a loss.
    fn looks_intact(&self) -> bool {
        match (FileKind::of(self.name).unwrap(), self.harm) {
            (FileKind::State(file), Harm::Removed) => !file.is_derived(),
            // A cursor's other slot counts, as after a torn write. Its consumer reads some records again.
            (FileKind::State(file), Harm::Flipped) => {
                file.is_intact(&fs::read(self.harmed("read").join(self.name)).unwrap())
            }
            // An interrupted truncation also leaves an index without a store. The commands have a note on it.
            (FileKind::Store(Offset(8)), Harm::Removed) => true,
            _ => false,
        }
    }
}

fn harm_every_file_of(place: &str) {
    let root = fixture();
    let whole = contents(&root.path().join("log")).unwrap();
    let manifest = (place != "log").then_some(MANIFEST_FILE);
    let state = STATE_FILES.iter().map(|it| it.name);
    let mut table =
        format!("{place:27} verify   in wasm  repair   snapshot to tar   restore  from tar open\n");
    let mut wrong = Vec::new();
    for name in state.chain(SEGMENT_FILES).chain(manifest) {
        for harm in [Harm::Removed, Harm::Emptied, Harm::Zeroed, Harm::Flipped] {
            let trial = Trial {
                original: root.path().join(place),
                name,
                harm,
                whole: &whole,
                scratch: tempdir().unwrap(),
            };
            let outcomes = [
                trial.verify("native"),
                trial.verify("wasm"),
                trial.repair(),
                trial.snapshot(false),
                trial.snapshot(true),
                trial.restore(false),
                trial.restore(true),
                trial.open(),
            ];
            let [verify, in_wasm, _, _, _, restore, from_tar, _] = outcomes;
            let is_excused = place == "log" && trial.looks_intact();
            let must_fail = !is_excused && !matches!(FileKind::of(name), Some(FileKind::Index(_)));
            if !is_excused && outcomes.contains(&Outcome::Silent)
                || must_fail && [verify, in_wasm, restore, from_tar] != [Outcome::Reports; 4]
            {
                wrong.push((name, harm));
            }
            let cells = outcomes
                .map(|it| format!("{:8}", format!("{it:?}")))
                .join(" ");
            let remark = if is_excused {
                " (looks like an intact log)"
            } else {
                ""
            };
            table += &format!("{name:19} {:7} {cells}{remark}\n", format!("{harm:?}"));
        }
    }
    println!("{table}");
    assert_eq!(wrong, []);
}

#[test]
fn no_tool_is_silent_about_a_file_of_a_log() {
    harm_every_file_of("log");
}

#[test]
fn no_tool_is_silent_about_a_file_of_the_commands_snapshot() {
    harm_every_file_of("command");
}

#[test]
fn no_tool_is_silent_about_a_file_of_the_librarys_snapshot() {
    harm_every_file_of("library");
}

#[test]
fn verify_and_repair_name_a_damaged_file_and_what_it_loses() {
    let root = fixture();
    let log = root.path().join("log");
    let json = |verb| -> Value {
        serde_json::from_str(&command("native", verb, &[&log, &"--json"], b"").1).unwrap()
    };
    for file in STATE_FILES {
        let path = log.join(file.name);
        let zeros = vec![0; fs::read(&path).unwrap().len()];
        fs::write(&path, &zeros).unwrap();
        let found = &json("verify")["metadata"][0];
        assert_eq!([&found["file"], &found["loses"]], [file.name, file.loses]);
        let repaired = json("repair");
        fs::write(&path, &zeros).unwrap();
        let (code, said) = command("native", "repair", &[&log], b"");
        if file.is_derived() {
            assert_eq!(repaired["rebuilt"], json!([file.name]));
            assert!(code == 0 && said.contains(&format!("rebuilt    {}", file.name)));
        } else {
            assert_eq!(&repaired["metadata"][0], found);
            assert!(code == 1 && said.contains(&format!("{}: {}", file.name, file.loses)));
        }
        assert_eq!(json("verify")["sound"], true);
    }
}

#[test]
fn a_writer_can_change_the_state_in_a_snapshot() {
    type Change = fn(&Log) -> proglog::Result<()>;
    let changes: [Change; 6] = [
        |_| Ok(()),
        |log| log.consumer("new").map(drop),
        |log| log.remove_consumer("fast").map(drop),
        |log| log.remove_consumer("proglog.outbox").map(drop),
        |log| log.redact(Offset(5)).map(drop),
        |log| {
            let mut consumer = log.consumer("slow")?;
            consumer.try_next().and_then(|_| consumer.commit())
        },
    ];
    for (number, change) in changes.into_iter().enumerate() {
        let root = fixture();
        for place in ["command", "library"] {
            let snapshot = root.path().join(place);
            let log = Log::open(&snapshot, Options::new()).unwrap();
            change(&log).and_then(|()| log.close()).unwrap();
            printed(proglog("native", "verify", &[&snapshot]), b"");
            let restored = snapshot.with_extension("restored");
            printed(
                proglog("native", "restore", &[&snapshot, &"--dir", &restored]),
                b"",
            );
            let [before, after] = [snapshot, restored].map(|it| {
                let log = Log::open(it, Options::new()).unwrap();
                assert!(log.recovery_report().is_sound(), "{place} {number}");
                format!("{:?}", log.consumers().unwrap())
            });
            assert_eq!(before, after, "{place} {number}");
        }
    }
}

#[test]
fn the_library_does_not_hide_what_a_snapshot_has_lost() {
    let root = fixture();
    let snapshot = root.path().join("library");
    fs::remove_file(snapshot.join("proglog.consumers")).unwrap();
    let log = Log::open(&snapshot, Options::new()).unwrap();
    assert_eq!(log.recovery_report().damaged_files, ["proglog.consumers"]);
    let refused = log.snapshot(root.path().join("again")).unwrap_err();
    assert!(refused.to_string().contains("incomplete"), "{refused}");
    log.close().unwrap();
    // A repair accepts the loss.
    let repair = Log::repair(&snapshot, Options::new()).unwrap();
    assert_eq!(repair.files, ["proglog.consumers"]);
    contents(&snapshot).unwrap();

    // The loss outlasts the manifest.
    let snapshot = root.path().join("command");
    fs::remove_file(snapshot.join("proglog.consumers")).unwrap();
    let (code, said) = command("wasm", "append", &[&snapshot], b"new\n");
    assert!(code == 0 && said.contains("proglog.consumers"), "{said}");
    assert!(contents(&snapshot).is_err_and(|it| it.contains("proglog.consumers")));
}

#[test]
fn an_upgrade_keeps_the_state_of_a_log() {
    let root = fixture();
    let (log, copy) = (root.path().join("log"), root.path().join("copy"));
    let (code, said) = command("native", "upgrade", &[&log, &copy], b"");
    assert!(code == 0 && !said.contains("proglog."), "{said}");
    assert_eq!(contents(&copy), contents(&log));
}
