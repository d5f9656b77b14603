//! Fuzzes frame parsing and recovery. Each part of the input is a file: its name, a newline, and its content.

use proglog::{
    Error, Log, Offset, Record,
    format::{Frame, Frames},
    storage::MemoryBackend,
};

use crate::input::{
    SEAL, contents, halves, join, options, sample_frames, sample_log, sealed, split,
};

/// With this flag, the input's first part is appended to an intact log as a torn tail.
const TORN: u8 = 2;

pub(crate) fn seeds() -> Vec<Vec<u8>> {
    let file = |(name, content): (String, Vec<u8>)| [name.as_bytes(), b"\n", &content].concat();
    let files: Vec<_> = contents(&sample_log()).into_iter().map(file).collect();
    let later = Log::open_on(sample_log(), options()).unwrap();
    let next = later.append_batch(["not", "yet", "synced"]).unwrap().start;
    let tail = later.read_batch(next, 1000).unwrap();
    vec![
        join(0, &files),
        join(SEAL, &files),
        join(SEAL, &files[..2]),
        join(SEAL, &[file(("0.store".into(), sample_frames()))]),
        // A record of the book's program, which has no checksum.
        join(0, &[b"0.store\n\0\0\0\0\0\0\0\x03\x0a\x01a"]),
        join(TORN | SEAL, &[tail.as_bytes()]),
    ]
}

pub(crate) fn check(input: &[u8]) {
    let (flags, parts) = split(input);
    if flags & TORN != 0 {
        return check_torn(&sealed(flags, parts[0]));
    }
    let files = MemoryBackend::new();
    for (name, content) in parts.into_iter().map(|it| halves(it, "\n")) {
        let content = sealed(flags, content);
        check_copy(&content);
        files.insert(String::from_utf8_lossy(name), content);
    }
    check_recovery(&files);
}

/// Checks that a log which accepts these frames returns them unchanged.
fn check_copy(bytes: &[u8]) {
    let (mut frames, mut parsed) = (Frames::new(bytes.to_vec()), Vec::new());
    while let Some(Ok(frame)) = frames.next_frame() {
        parsed.push(frame);
    }
    let Some(first) = parsed.first().map(|it| it.offsets().start) else {
        return;
    };
    let files = MemoryBackend::new();
    if let Ok(copy) = Log::open_on(files.clone(), options().initial_offset(first))
        && copy.append_frames(Frames::new(bytes.to_vec())).is_ok()
    {
        copy.close().unwrap();
        let copy = Log::open_on(files, options()).unwrap();
        let frame = |it: &Frame| matches!(it, Frame::Record(_)).then(|| it.bytes().to_vec());
        assert_eq!(
            readable(&copy),
            Vec::from_iter(parsed.iter().filter_map(frame))
        );
    }
}

/// Checks that no acknowledged record is lost, whatever bytes follow the last one.
fn check_torn(tail: &[u8]) {
    let files = sample_log();
    let log = Log::open_read_only_on(files.clone(), options()).unwrap();
    let (acknowledged, last) = (readable(&log), log.segments().pop().unwrap());
    let store = format!("{}.store", last.base);
    files.insert(&store, [&files.get(&store).unwrap(), tail].concat());
    assert!(check_recovery(&files).starts_with(&acknowledged));
}

/// Checks that a read-only open changes no file, and that recovery and repair keep all readable records. Returns them.
fn check_recovery(files: &MemoryBackend) -> Vec<Vec<u8>> {
    let before = contents(files);
    match Log::open_read_only_on(files.clone(), options()) {
        Ok(log) => drop(readable(&log)),
        Err(error) => assert!(matches!(error, Error::InvalidArgument(_)), "{error}"),
    }
    assert_eq!(before, contents(files), "a reader has changed a file");
    let log = match Log::open_on(files.clone(), options()) {
        Err(Error::InvalidArgument(_)) => return Vec::new(),
        log => log.unwrap(),
    };
    let (mut held, next) = (readable(&log), log.next_offset());
    if next.0 < u64::MAX {
        assert_eq!(log.append("appended").unwrap(), next);
        held.push(log.read(next).unwrap().frame().to_vec());
    }
    log.close().unwrap();
    // Allow extra records: the rebuilt index can reveal intact ones inside a damaged range.
    let again = readable(&Log::open_on(files.clone(), options()).unwrap());
    assert!(
        held.iter().all(|it| again.contains(it)),
        "opening has lost a record"
    );

    Log::repair_on(files.clone(), options()).unwrap();
    let log = Log::open_on(files.clone(), options()).unwrap();
    let report = log.verify().unwrap();
    assert!(report.is_sound(), "after a repair: {report:?}");
    let value = |it: &Vec<u8>| Record::first_in(it).map(|it| (it.offset(), it.value().to_vec()));
    let repaired: Vec<_> = readable(&log).iter().map(value).collect();
    assert!(
        held.iter().all(|it| repaired.contains(&value(it))),
        "a repair has lost a record"
    );
    held
}

/// Returns the frames of all readable records. Checks that `verify` counts them and reports the unreadable ones.
fn readable(log: &Log<MemoryBackend>) -> Vec<Vec<u8>> {
    let (report, mut frames) = (log.verify().unwrap(), Vec::new());
    let mut at = log.lowest_offset();
    while at < log.next_offset() {
        at = match log.read(at) {
            Ok(record) => {
                assert_eq!(record.offset(), at);
                let _ = (
                    record.headers().count(),
                    record.producer(),
                    record.appended_ms(),
                );
                frames.push(record.frame().to_vec());
                at.next()
            }
            Err(Error::Gap { .. }) => log.locate(at).unwrap().gap.unwrap().next(),
            Err(error) => {
                let damage = report
                    .damage()
                    .filter(|it| it.segment <= at && it.contains(at))
                    .last();
                let damage = damage.unwrap_or_else(|| panic!("{error} is not in {report:?}"));
                // Skip no further than the next segment, because a damaged range can overlap its offsets.
                let later = log
                    .segments()
                    .into_iter()
                    .map(|it| it.base)
                    .find(|&it| it > at);
                later
                    .into_iter()
                    .fold(Offset(damage.last.0.saturating_add(1)), Offset::min)
            }
        };
    }
    assert_eq!(report.records(), frames.len() as u64, "{report:?}");
    frames
}
