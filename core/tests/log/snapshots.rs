//! Tests `Log::snapshot`. A snapshot holds the log as it was at one moment, and later changes to either of them do not
//! affect the other.
#![cfg(not(target_family = "wasm"))]

use std::{
    env, fs,
    io::{BufRead, BufReader, Read, Write},
    path::{Path, PathBuf},
    process::{Command, Stdio},
    thread,
};

use proglog::{
    Durability, Error, Log, Offset, Options,
    embed::{HeldFile, HeldLog, Unfinished},
    storage::FsBackend,
};
use tempfile::tempdir;

const SNAPSHOTS: usize = 50;

fn options() -> Options {
    Options::new().segment_bytes_max(4 << 10)
}

fn append(log: &Log, values: &[&str]) {
    for value in values {
        log.append(value).unwrap();
    }
}

/// Returns the offset and value of every record. Panics if the log is damaged or has gaps.
fn held(directory: &Path) -> Vec<(u64, String)> {
    let log = Log::open_read_only(directory, Options::new()).unwrap();
    let report = log.verify().unwrap();
    assert!(report.is_sound(), "{report:?}");
    let held: Vec<_> = log
        .scan(..)
        .map(|record| {
            let record = record.unwrap();
            let value = String::from_utf8_lossy(record.value()).into_owned();
            (record.offset().0, value)
        })
        .collect();
    assert_eq!(
        held.len() as u64,
        log.next_offset().since(log.lowest_offset())
    );
    held
}

fn files(directory: &Path) -> Vec<(PathBuf, Vec<u8>)> {
    let mut files: Vec<_> = fs::read_dir(directory)
        .unwrap()
        .map(|entry| entry.unwrap().path())
        .map(|path| (path.clone(), fs::read(&path).unwrap()))
        .collect();
    files.sort();
    files
}

/// Writes what an archive of the capture would unpack to.
fn unpack(held: HeldLog, directory: &Path) {
    fs::create_dir(directory).unwrap();
    for (name, file) in held.files {
        let mut content = Vec::new();
        match file {
            HeldFile::Bytes(bytes) => content = bytes,
            HeldFile::Open { file, bytes, .. } => {
                file.take(bytes).read_to_end(&mut content).unwrap();
            }
        }
        fs::write(directory.join(name), content).unwrap();
    }
}

#[test]
fn a_held_capture_stays_the_same_however_late_it_is_read() {
    let root = tempdir().unwrap();
    let (source, copy) = (root.path().join("log"), root.path().join("copy"));
    let log = Log::open(&source, Options::new().segment_bytes_max(100)).unwrap();
    append(&log, &["a record"; 9]);
    let (before, captured) = (held(&source), HeldLog::capture(&source).unwrap());
    assert_eq!(captured.offsets, Offset(0)..Offset(9));
    assert_eq!(captured.store_bytes.len(), log.segments().len());
    log.redact(Offset(1)).unwrap();
    log.truncate_after(Offset(4)).unwrap();
    append(&log, &["another"; 9]);
    log.truncate_before(Offset(12)).unwrap();
    unpack(captured, &copy);
    assert_eq!(held(&copy), before);
}

#[test]
fn a_copy_holds_what_the_log_held_and_opens_without_a_scan() {
    let root = tempdir().unwrap();
    let (source, copy) = (root.path().join("log"), root.path().join("a/copy"));
    let log = Log::open(&source, options().initial_offset(7)).unwrap();
    let values: Vec<String> = (0..500).map(|n| format!("value {n}")).collect();
    for part in values.chunks(5) {
        log.append_batch(part).unwrap();
    }
    log.append_with("in the buffer", Durability::Buffered)
        .unwrap();
    assert_eq!(log.snapshot(&copy).unwrap(), Offset(7)..log.next_offset());
    assert_eq!(held(&copy), held(&source));
    assert_eq!(held(&copy).len(), 501);
    let opened = Log::open(&copy, options()).unwrap();
    assert!(opened.recovery_report().segments.is_empty());
    // A log that is opened read-only can be copied too.
    let reader = Log::open_read_only(&source, options()).unwrap();
    let again = root.path().join("again");
    fs::create_dir(&again).unwrap();
    reader.snapshot(&again).unwrap();
    assert_eq!(held(&again), held(&source));
}

#[test]
fn an_empty_log_keeps_its_next_offset() {
    let root = tempdir().unwrap();
    let log = Log::open(root.path().join("log"), options()).unwrap();
    let copy = root.path().join("new");
    assert_eq!(log.snapshot(&copy).unwrap(), Offset(0)..Offset(0));
    append(&log, &["a", "b"]);
    log.truncate_before(Offset(2)).unwrap();
    let copy = root.path().join("emptied");
    assert_eq!(log.snapshot(&copy).unwrap(), Offset(2)..Offset(2));
    let copy = Log::open(copy, options()).unwrap();
    assert_eq!(copy.append("c").unwrap(), Offset(2));
}

/// Truncates the source and the snapshot at each possible offset, then appends. The other log's files must not change.
#[test]
fn neither_log_changes_the_other() {
    let records = 24;
    for after in 0..records {
        let root = tempdir().unwrap();
        let (source, copy) = (root.path().join("log"), root.path().join("copy"));
        let options = || Options::new().durability(Durability::Written);
        let log = Log::open(&source, options().segment_bytes_max(100)).unwrap();
        for n in 0..records {
            log.append(&format!("record {n}")).unwrap();
        }
        assert!(log.segments().len() > 5);
        log.snapshot(&copy).unwrap();
        let before = (held(&source), files(&source));
        let other = (held(&copy), files(&copy));
        assert_eq!(before.0, other.0);

        // After the truncation, a segment that was full has room again. But the copy may share its store, so the next
        // appends must not write there.
        log.close().unwrap();
        let log = Log::open(&source, options()).unwrap();
        log.truncate_after(Offset(after)).unwrap();
        for _ in 0..9 {
            log.append("another").unwrap();
        }
        log.close().unwrap();
        assert_eq!((held(&copy), files(&copy)), other, "after {after}");
        let before = (held(&source), files(&source));

        let copied = Log::open(&copy, options()).unwrap();
        copied.truncate_after(Offset(after)).unwrap();
        for _ in 0..9 {
            copied.append("a third").unwrap();
        }
        drop(copied);
        assert_eq!((held(&source), files(&source)), before, "after {after}");
        let copied = Log::open(&copy, options()).unwrap();
        copied.truncate_before(Offset(after)).unwrap();
        copied.append("more").unwrap();
        copied.reset().unwrap();
        drop(copied);
        assert_eq!((held(&source), files(&source)), before, "after {after}");
    }
}

#[test]
#[cfg(unix)]
fn sealed_stores_are_linked_and_nothing_else() {
    use std::os::unix::fs::MetadataExt;
    let root = tempdir().unwrap();
    let (source, copy) = (root.path().join("log"), root.path().join("copy"));
    let log = Log::open(&source, Options::new().segment_bytes_max(100)).unwrap();
    append(&log, &["a record"; 9]);
    log.snapshot(&copy).unwrap();
    let active = log.segments().pop().unwrap().base;
    for (path, _) in files(&copy) {
        let name = path.file_name().unwrap().to_str().unwrap();
        let is_linked = fs::metadata(&path).unwrap().nlink() > 1;
        let is_sealed = name.ends_with(".store") && name != format!("{active}.store");
        assert_eq!(is_linked, is_sealed, "{name}");
    }
}

#[test]
fn damage_is_copied_as_it_is() {
    let root = tempdir().unwrap();
    let (source, copy) = (root.path().join("log"), root.path().join("copy"));
    let log = Log::open(&source, options()).unwrap();
    append(&log, &["first", "second", "third"]);
    log.close().unwrap();
    // Damage the last record, then also the one before it. Only the index distinguishes this damage from a torn tail.
    for victim in ["third", "second"] {
        let store = source.join("0.store");
        let mut bytes = fs::read(&store).unwrap();
        let at = bytes
            .windows(victim.len())
            .position(|w| w == victim.as_bytes());
        bytes[at.unwrap()] ^= 1;
        fs::write(&store, bytes).unwrap();
        let reader = Log::open_read_only(&source, options()).unwrap();
        assert_eq!(reader.snapshot(&copy).unwrap(), Offset(0)..Offset(3));
        let opened = Log::open(&copy, options()).unwrap();
        let damage = |log: &Log| Vec::from_iter(log.verify().unwrap().damage().cloned());
        assert_eq!(damage(&opened), damage(&reader));
        assert!(matches!(opened.read(Offset(2)), Err(Error::Corrupt { .. })));
        assert_eq!(opened.append("fourth").unwrap(), Offset(3));
        drop(opened);
        fs::remove_dir_all(&copy).unwrap();
    }
}

/// The path of the destination can be written in different ways, for example with a slash at the end. A symbolic link
/// is refused before anything is copied, because a directory cannot be renamed to it.
#[test]
#[cfg(unix)]
fn a_place_is_told_by_its_name() {
    use std::os::unix::fs::symlink;

    let root = tempdir().unwrap();
    let (source, empty) = (root.path().join("log"), root.path().join("empty"));
    let log = Log::open(&source, options()).unwrap();
    append(&log, &["a"]);
    fs::create_dir(&empty).unwrap();
    symlink(&empty, root.path().join("link")).unwrap();
    symlink("nowhere", root.path().join("dangling")).unwrap();
    for link in ["link", "link/", "link/.", "dangling"] {
        let refused = Unfinished::begin(&source, root.path().join(link)).unwrap_err();
        assert!(matches!(refused, Error::InvalidArgument(_)), "{refused}");
        assert!(refused.to_string().contains("symbolic link"), "{refused}");
    }
    for place in ["copy", "another/", "third/.", "not/there/yet/.", "empty/."] {
        let place = root.path().join(place);
        assert_eq!(log.snapshot(&place).unwrap(), Offset(0)..Offset(1));
        assert_eq!(held(&place), [(0, "a".to_owned())]);
    }
    let missing = root.path().join("no-log");
    let failed = Unfinished::begin(&missing, root.path().join("other")).unwrap_err();
    assert!(failed.to_string().contains("no-log"), "{failed}");
}

#[test]
#[cfg(unix)]
fn a_copy_may_have_the_longest_name() {
    let [from, to] = [(); 2].map(|()| tempdir().unwrap());
    let copy = to.path().join("日".repeat(85));
    Unfinished::begin(&from, &copy).unwrap().finish().unwrap();
    assert!(copy.is_dir());
}

#[test]
fn it_goes_only_where_nothing_is() {
    let root = tempdir().unwrap();
    let source = root.path().join("log");
    let log = Log::open(&source, options()).unwrap();
    append(&log, &["a"]);
    let full = root.path().join("full");
    fs::create_dir(&full).unwrap();
    fs::write(full.join("file"), "").unwrap();
    let within = [source.join("within"), source.join("made/within")];
    for directory in [&full, &full.join("file"), &source, &within[0], &within[1]] {
        let refused = log.snapshot(directory);
        assert!(
            matches!(refused, Err(Error::InvalidArgument(_))),
            "{refused:?}"
        );
    }
    assert!(!source.join("made").exists());
    fs::create_dir_all(root.path().join("copy.unfinished/photos")).unwrap();
    let refused = log.snapshot(root.path().join("copy"));
    assert!(
        matches!(refused, Err(Error::InvalidArgument(_))),
        "{refused:?}"
    );
    assert!(!root.path().join("copy").exists());
    assert_eq!(held(&source), [(0, "a".to_owned())]);
}

#[test]
fn a_copy_that_was_killed_before_its_marker_is_replaced() {
    let root = tempdir().unwrap();
    let log = Log::open(root.path().join("log"), options()).unwrap();
    append(&log, &["a"]);
    let (copy, left) = (
        root.path().join("copy"),
        root.path().join("copy.unfinished"),
    );
    fs::create_dir(&left).unwrap();
    log.snapshot(&copy).unwrap();
    assert!(held(&copy).len() == 1 && !left.exists());
}

#[test]
fn an_unfinished_copy_is_refused_and_then_replaced() {
    let root = tempdir().unwrap();
    let (source, copy) = (root.path().join("log"), root.path().join("copy"));
    let log = Log::open(&source, options()).unwrap();
    append(&log, &["a"]);
    fs::create_dir(&copy).unwrap();
    drop(Unfinished::begin(&source, &copy).unwrap());
    assert_eq!(fs::read_dir(&copy).unwrap().count(), 0);

    let (unfinished, stream) = (
        Unfinished::begin(&source, &copy).unwrap(),
        copy.join("streams/s"),
    );
    fs::create_dir_all(&stream).unwrap();
    for directory in [&copy, &stream] {
        Unfinished::copy_log(&source, directory).unwrap();
    }
    Unfinished::copy_log(&copy, &source).unwrap_err();
    log.snapshot(&copy).unwrap_err();
    unfinished.keep();
    for directory in [&copy, &stream] {
        for opened in [
            Log::open(directory, options()),
            Log::open_read_only(directory, options()),
        ] {
            let refused = opened.map(drop).unwrap_err().to_string();
            assert!(refused.contains("unfinished copy"), "{refused}");
        }
    }
    append(&log, &["b"]);
    // Even in a directory that is marked as unfinished, a snapshot must not remove files that a user has added.
    let photo = copy.join("2026.jpg");
    fs::write(&photo, "").unwrap();
    let refused = log.snapshot(&copy).unwrap_err().to_string();
    assert!(refused.contains("is not empty"), "{refused}");
    fs::remove_file(photo).unwrap();
    assert_eq!(log.snapshot(&copy).unwrap(), Offset(0)..Offset(2));
    assert!(held(&copy) == held(&source) && !stream.exists());
}

/// One step of the writer process: the number of records that it appended, and the lowest and the next offset of the
/// log after it.
type Done = (u64, u64, u64);

/// Changes the log at random, and prints each step, until the process is killed.
fn write_until_killed(directory: &str) {
    let log = Log::open(directory, options()).unwrap();
    let mut random = proglog_seeds::rng();
    let mut below = |end: u32| random.u32(..end);
    let mut out = std::io::stdout().lock();
    for step in 0_u64.. {
        let next = log.next_offset().0;
        let mut appended = 0;
        match below(20) {
            // Remove fewer than 200 records, so that a few segments remain.
            0 => log.truncate_after(Offset(
                next.saturating_sub(below(200).into())
                    .max(log.lowest_offset().0),
            )),
            1 => log.truncate_before(Offset(next.saturating_sub(400 + u64::from(below(400))))),
            2 => log.sync(),
            // Truncate at the end of the second-to-last segment, which may then become active again.
            3 => {
                let segments = log.segments();
                let at = segments.len().saturating_sub(2);
                let end = segments[at].next.0;
                if end > segments[0].base.0 {
                    log.truncate_after(Offset(end - 1))
                } else {
                    Ok(())
                }
            }
            n => {
                let durability = [
                    Durability::Synced,
                    Durability::Written,
                    Durability::Buffered,
                ];
                let durability = durability[n as usize % 3];
                let records = 1 + below(8);
                appended = u64::from(records);
                let value = format!("{step} {}", "x".repeat(below(200) as usize));
                log.append_batch_with(vec![&value; records as usize], durability)
                    .map(drop)
            }
        }
        .unwrap();
        let line = format!(
            "done {appended} {} {}\n",
            log.lowest_offset(),
            log.next_offset()
        );
        if out
            .write_all(line.as_bytes())
            .and_then(|()| out.flush())
            .is_err()
        {
            return;
        }
    }
}

#[test]
fn beside_a_writer_each_is_a_prefix_of_what_the_log_was() {
    // The test starts itself again as the writer.
    const NAME: &str = "snapshots::beside_a_writer_each_is_a_prefix_of_what_the_log_was";
    if let Ok(directory) = env::var("PROGLOG_SNAPSHOTS_WRITER") {
        return write_until_killed(&directory);
    }
    let root = tempdir().unwrap();
    let source = root.path().join("log");
    let mut writer = Command::new(env::current_exe().unwrap())
        .args(["--exact", NAME, "--nocapture"])
        .env("PROGLOG_SNAPSHOTS_WRITER", &source)
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let out = BufReader::new(writer.stdout.take().unwrap());
    let (stepped, has_stepped) = std::sync::mpsc::channel();
    let journal = thread::spawn(move || -> Vec<Done> {
        let lines = out.lines().map_while(Result::ok);
        let done = lines.filter_map(|line| {
            let (_, done) = line.split_once("done ")?;
            let mut numbers = done.split(' ').map(|n| n.parse::<u64>().ok());
            Some((numbers.next()??, numbers.next()??, numbers.next()??))
        });
        done.inspect(|_| stepped.send(()).unwrap()).collect()
    });
    while Log::open_read_only(&source, options()).is_err() {
        thread::yield_now();
    }
    let mut copies = Vec::new();
    for n in 0..SNAPSHOTS {
        // Wait for a step of the writer, which might otherwise never run on a busy machine.
        has_stepped.recv().unwrap();
        let copy = root.path().join(format!("copy {n}"));
        let log = Log::open_read_only(&source, options()).unwrap();
        let offsets = log.snapshot(&copy).unwrap();
        let held = steps(&copy);
        assert_eq!(held.len() as u64, offsets.end.since(offsets.start));
        copies.push((copy, offsets.start.0, held));
    }
    has_stepped.recv().unwrap();
    writer.kill().unwrap();
    writer.wait().unwrap();
    let journal = journal.join().unwrap();
    assert!(journal.len() > SNAPSHOTS, "{}", journal.len());
    let mut left: Vec<_> = copies.iter().collect();
    let mut log: Vec<u64> = Vec::new();
    // Each snapshot must match the log after some step in `journal`. The step that the kill interrupted is not listed
    // there, so also accept snapshots with records of that step.
    for (step, &(appended, lowest, next)) in journal.iter().enumerate() {
        log.truncate(usize::try_from(next).unwrap());
        let step = step as u64;
        log.extend((0..appended).map(|_| step));
        assert_eq!(log.len() as u64, next);
        left.retain(|(_, from, held)| {
            let from_at = usize::try_from(*from).unwrap();
            let is_prefix = *from >= lowest
                && log
                    .get(from_at..from_at + held.len())
                    .is_some_and(|part| part == held);
            !is_prefix
        });
    }
    left.retain(|(_, _, held)| !held.contains(&(journal.len() as u64)));
    assert!(left.is_empty(), "{left:?}");
    // Change the log. The snapshots must stay as they are.
    let opened = Log::open(&source, options()).unwrap();
    opened.reset().unwrap();
    append(&opened, &["after"]);
    for (copy, _, held) in &copies {
        assert_eq!(&steps(copy), held);
        let log = Log::open(copy, options()).unwrap();
        assert!(log.recovery_report().segments.is_empty());
        log.truncate_after(log.next_offset()).unwrap();
        append(&log, &["after"]);
    }
    for (copy, from, held) in &copies {
        let log = Log::open_read_only(copy, options()).unwrap();
        assert!(log.verify().unwrap().is_sound());
        let next = log.next_offset().0;
        assert_eq!(next, from + held.len() as u64 + 1);
    }
    assert_eq!(held(&source), [(0, "after".to_owned())]);
}

/// Returns the number of the step that appended each record.
fn steps(directory: &Path) -> Vec<u64> {
    let step = |value: &str| value.split(' ').next().unwrap().parse().unwrap();
    held(directory)
        .iter()
        .map(|(_, value)| step(value))
        .collect()
}

/// The last record of a sealed segment is missing, and only the base of the next segment shows that it existed. With
/// `torn`, the record in the last segment is incomplete too. The copy must report the same damage as the log and must
/// not use an offset again, even if a writer has the log open.
#[test]
fn a_copy_of_a_log_whose_end_is_missing_gives_no_offset_again() {
    for torn in [false, true] {
        for writes in [false, true] {
            let root = tempdir().unwrap();
            let (source, copy) = (root.path().join("log"), root.path().join("copy"));
            let options = || Options::new().segment_bytes_max(80);
            let log = Log::open(&source, options()).unwrap();
            append(&log, &["first", "second", "third"]);
            assert_eq!(log.segments().len(), 2);
            log.close().unwrap();
            // Cut off the second record. Now only the base of the next segment shows that it existed.
            let cut = |name: &str, bytes| {
                let opened = fs::OpenOptions::new().write(true).open(source.join(name));
                opened.unwrap().set_len(bytes)
            };
            let bytes = fs::metadata(source.join("0.store")).unwrap().len();
            cut("0.store", bytes / 2).unwrap();
            cut("0.index", 12).unwrap();
            if torn {
                cut("2.store", 9).unwrap();
                // Make the last index non-empty, which marks the earlier segments as sealed.
                fs::write(source.join("2.index"), [1; 12]).unwrap();
            }
            let writer = writes.then(|| Log::open(&source, options()).unwrap());
            let reader = Log::open_read_only(&source, options()).unwrap();
            let next = Offset(3 - u64::from(torn));
            assert_eq!(reader.next_offset(), next);
            assert_eq!(reader.snapshot(&copy).unwrap().end, next, "{torn}");
            let damage = |log: &Log| Vec::from_iter(log.verify().unwrap().damage().cloned());
            let unpacked = root.path().join("unpacked");
            unpack(HeldLog::capture(&source).unwrap(), &unpacked);
            drop(writer);
            for directory in [&source, &copy, &unpacked].repeat(2) {
                let log = Log::open(directory, options()).unwrap();
                assert_eq!(damage(&log), damage(&reader), "{torn}");
                assert_eq!(log.next_offset(), next, "{torn}");
                log.close().unwrap();
            }
        }
    }
}

/// Without threads, the writer leaves full segments unsealed, with their preallocated space.
#[test]
fn a_snapshot_beside_a_writer_needs_no_repair() -> proglog::Result<()> {
    for records in [150, 350] {
        let root = tempdir().unwrap();
        let (source, copy) = (root.path().join("log"), root.path().join("copy"));
        let options = Options::new().segment_bytes_max(100_000);
        let writer = Log::open_on(FsBackend::open(&source)?, options)?;
        for _ in 0..records {
            writer.append_with(&[0_u8; 1000], Durability::Written)?;
        }
        Log::open_read_only(&source, Options::new())?.snapshot(&copy)?;
        let repair = Log::plan_repair(&copy, Options::new())?;
        assert!(repair.is_empty(), "{repair:?}");
        assert_eq!(held(&copy).len(), records);
    }
    Ok(())
}
