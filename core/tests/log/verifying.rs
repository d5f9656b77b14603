//! Tests that `Log::verify_with` gives the same report with any number of threads.

use std::{num::NonZero, thread};

use proglog::{
    Durability, Log, Offset, Options,
    report::Report,
    storage::{Access, Backend, BackendFile, MemoryBackend},
};

fn options() -> Options {
    Options::new().segment_bytes_max(100)
}

/// Returns the files of a closed log with more than ten segments.
fn log() -> MemoryBackend {
    let files = MemoryBackend::new();
    let log = Log::open_on(files.clone(), options()).unwrap();
    for n in 0..30 {
        log.append(&format!("record {n}")).unwrap();
    }
    log.append_batch(["a", "batch", "of", "four"]).unwrap();
    log.close().unwrap();
    files
}

/// Verifies the log with `threads` threads. Also checks that each segment is reported once, in order.
fn found<B: Backend>(log: &Log<B>, threads: usize, what: &str) -> Report
where
    Log<B>: Sync,
{
    let mut told = Vec::new();
    let report = log.verify_with(NonZero::new(threads).unwrap(), |segment| {
        told.push(segment.clone());
    });
    let report = report.unwrap();
    assert_eq!(told, report.segments, "{what}");
    report
}

fn check(files: &MemoryBackend, what: &str) -> Report {
    let read_only = Log::open_read_only_on(files.clone(), options()).unwrap();
    let expected = read_only.verify().unwrap();
    for threads in [1, 2, 3, 64] {
        let what = format!("{what}, {threads} threads");
        assert_eq!(found(&read_only, threads, &what), expected, "{what}");
    }
    // Opening the log for writing repairs some damage, so compare with a new report.
    let ours = Log::open_on(files.clone(), options()).unwrap();
    let expected_of_ours = ours.verify().unwrap();
    for threads in [2, 5] {
        let what = format!("{what}, {threads} threads, to write");
        assert_eq!(found(&ours, threads, &what), expected_of_ours, "{what}");
    }
    expected
}

/// A function that damages the file with the given name.
type Spoil = fn(&MemoryBackend, &str);

#[test]
fn they_find_the_same_whatever_is_wrong() {
    let spoils: [(&str, Spoil); 4] = [
        ("a flipped bit", |files, name| {
            let file = files.open(name, Access::Write).unwrap();
            let mut byte = [0];
            file.read_at(&mut byte, 20).unwrap();
            file.write_at(&[byte[0] ^ 4], 20).unwrap();
        }),
        ("a cut", |files, name| {
            let file = files.open(name, Access::Write).unwrap();
            file.set_len(file.len().unwrap() - 7).unwrap();
        }),
        ("zeros at the end", |files, name| {
            let file = files.open(name, Access::Write).unwrap();
            file.set_len(file.len().unwrap() + 40).unwrap();
        }),
        ("a removal", |files, name| files.remove(name).unwrap()),
    ];
    assert!(check(&log(), "no damage").is_sound());
    let names = log().list().unwrap();
    assert!(names.len() > 20, "{names:?}");
    let mut damaged = 0;
    for name in &names {
        for (what, spoil) in &spoils {
            let files = log();
            spoil(&files, name);
            damaged += u32::from(!check(&files, &format!("{what} of {name}")).is_sound());
        }
    }
    assert!(damaged > 20, "{damaged}");
    let files = log();
    for name in names.iter().filter(|name| name.ends_with(".store")) {
        spoils[0].1(&files, name);
    }
    let report = check(&files, "each store");
    assert!(report.segments.iter().all(|found| !found.damage.is_empty()));
}

#[test]
fn what_cannot_be_read_is_told() {
    let files = log();
    // Use a log that is opened for writing. One that is opened read-only would assume that a writer removed the file.
    let log = Log::open_on(files.clone(), options()).unwrap();
    let gone = log.segments()[3].base;
    files.remove(&format!("{gone}.store")).unwrap();
    let mut seen = 0;
    let failed = log.verify_with(NonZero::new(4).unwrap(), |_| seen += 1);
    assert_eq!(
        failed.unwrap_err().to_string(),
        log.verify().unwrap_err().to_string()
    );
    assert_eq!(seen, 3);
}

#[test]
fn nothing_is_damaged_beside_a_writer_that_truncates() {
    let directory = tempfile::tempdir().unwrap();
    let open = || Log::open(directory.path(), options());
    let writer = open().unwrap();
    writer.append_batch(["a"; 3]).unwrap();
    let (mut looked, mut segments) = (0, 0);
    thread::scope(|scope| {
        let writing = scope.spawn(|| {
            for round in 0..30 {
                for _ in 0..20 {
                    let batch = ["record"; 3];
                    writer
                        .append_batch_with(batch, Durability::Written)
                        .unwrap();
                }
                let (lowest, next) = (writer.lowest_offset().0, writer.next_offset().0);
                match round % 3 {
                    0 => writer.truncate_after(Offset(next - 40)),
                    1 => writer.truncate_before(Offset(lowest + 20)),
                    _ => writer.reset(),
                }
                .unwrap();
            }
        });
        while !writing.is_finished() {
            let reader = Log::open_read_only(directory.path(), options()).unwrap();
            let report = reader.verify_with(NonZero::new(3).unwrap(), |_| segments += 1);
            let report = report.unwrap();
            assert!(report.is_sound(), "{report:?}");
            looked += 1;
        }
    });
    assert!(looked > 3 && segments > looked, "{looked}, {segments}");
}

/// Combines up to four right or wrong index entries with every prefix of a batch, with and without prepared space.
#[test]
fn reads_and_verification_agree_whatever_the_index_says_of_a_torn_batch() {
    let log = Log::open_on(MemoryBackend::new(), Options::new()).unwrap();
    log.append("alone").unwrap();
    log.append_batch(["a", "batch", "of", "four"]).unwrap();
    let frames = Vec::from_iter(log.scan(..).map(|it| it.unwrap().frame().to_vec()));
    let choices = |n: u32| [frames[..n as usize].concat().len() as u64, 0, 1 << 20];
    let indexes =
        (1..=4).flat_map(|entries| (0..3_usize.pow(entries)).map(move |it| (entries, it)));
    for (entries, choice) in indexes {
        let positions =
            Vec::from_iter((0..entries).map(|n| choices(n)[choice / 3_usize.pow(n) % 3]));
        let entry = |(n, at): (u32, &u64)| [&n.to_be_bytes()[..], &at.to_be_bytes()].concat();
        let index = Vec::from_iter((0..).zip(&positions).flat_map(entry));
        for (kept, zeros) in (1..frames.len()).flat_map(|it| [(it, 0), (it, 24)]) {
            let files = MemoryBackend::new();
            files.insert(
                "0.store",
                [frames[..kept].concat(), vec![0; zeros]].concat(),
            );
            files.insert("0.index", index.clone());
            let log = Log::open_read_only_on(files, Options::new()).unwrap();
            let report = log.verify().unwrap();
            let what = || format!("{kept} frames, {zeros} zeros, index {positions:?}: {report:?}");
            for offset in (0..log.next_offset().0).map(Offset) {
                let is_damaged = report.damage().any(|it| it.contains(offset));
                assert_eq!(
                    log.read(offset).is_err(),
                    is_damaged,
                    "{offset} of {}",
                    what()
                );
            }
            assert_eq!(log.next_offset(), report.segments[0].next, "{}", what());
        }
    }
}
