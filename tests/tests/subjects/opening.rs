//! A log can be open for one writer and for many readers. These tests show what each of them may do, and that every
//! engine opens the logs of the others.

use proglog::{Clock, Durability, NewRecord, Offset, Options, format::FORMAT_FILE};
use proglog_engine::{Engine, ErrorKind, Mode};
use proglog_tests::{
    cases,
    subject::{Kind, SUBJECTS, Subject},
    trials::Case,
};

pub(crate) fn cases() -> Vec<Case> {
    let mut cases = cases![
        a_reader_sees_what_a_writer_appends,
        a_reader_refuses_every_change,
        a_reader_does_not_make_a_log,
        a_clock_gives_the_times_that_are_missing,
        weaker_durability_holds_the_same,
        a_log_tells_its_durability,
        dropping_a_log_closes_it,
        a_newer_format_is_refused,
    ];
    let on_directories = cases![
        two_writers_are_one_too_many,
        a_directory_is_made,
        engines_take_turns
    ];
    cases.extend(on_directories.into_iter().map(Case::only_on_directories));
    cases
}

fn a_reader_sees_what_a_writer_appends(subject: &dyn Subject) {
    let options = || options().segment_bytes_max(100);
    let writer = subject.open(Mode::Write, options()).unwrap();
    append(&*writer, "a");
    let reader = subject.open(Mode::Read, options()).unwrap();
    assert_eq!(reader.read(Offset(0)).unwrap().value(), b"a");
    for offset in 1..20 {
        append(&*writer, &format!("value {offset}"));
        let unseen = reader.read(Offset(offset)).unwrap_err();
        assert_eq!(
            unseen.kind(),
            ErrorKind::OffsetOutOfRange,
            "before the reader is refreshed"
        );
        reader.refresh().unwrap();
        assert_eq!(
            reader.read(Offset(offset)).unwrap().value(),
            format!("value {offset}").as_bytes()
        );
        assert_eq!(reader.next_offset().unwrap(), Offset(offset + 1));
    }
    writer.truncate_after(Offset(9)).unwrap();
    append(&*writer, "again");
    writer.truncate_before(Offset(5)).unwrap();
    reader.refresh().unwrap();
    assert_eq!(reader.next_offset().unwrap(), Offset(11));
    assert_eq!(reader.read(Offset(10)).unwrap().value(), b"again");
    assert_eq!(
        reader.lowest_offset().unwrap(),
        writer.lowest_offset().unwrap()
    );
    writer.reset().unwrap();
    reader.refresh().unwrap();
    assert_eq!(
        (
            reader.lowest_offset().unwrap(),
            reader.next_offset().unwrap()
        ),
        (Offset(0), Offset(0))
    );
}

fn a_reader_refuses_every_change(subject: &dyn Subject) {
    let writer = subject.open(Mode::Write, options()).unwrap();
    append(&*writer, "a");
    writer.close().unwrap();
    let before = subject.files();
    let reader = subject.open(Mode::Read, options()).unwrap();
    let changes = [
        reader.append_batch(&[NewRecord::new("b")]).map(drop),
        reader.truncate_before(Offset(1)),
        reader.truncate_after(Offset(0)),
        reader.reset(),
    ];
    for change in changes {
        assert_eq!(change.unwrap_err().kind(), ErrorKind::ReadOnly);
    }
    reader.close().unwrap();
    assert_eq!(subject.files(), before);
}

fn a_reader_does_not_make_a_log(subject: &dyn Subject) {
    let Err(error) = subject.open(Mode::Read, options()) else {
        panic!("a reader must not open a missing log")
    };
    assert_eq!(error.kind(), ErrorKind::InvalidArgument, "{error}");
    assert!(subject.files().is_empty());
}

fn a_clock_gives_the_times_that_are_missing(subject: &dyn Subject) {
    let log = subject
        .open(
            Mode::Write,
            options().clock(Clock::custom(|| 1_700_000_000_000)),
        )
        .unwrap();
    append(&*log, "now");
    log.append_batch(&[
        NewRecord::new("then").timestamp_ms(1_800_000_000_000),
        NewRecord::new("never").timestamp_ms(0),
        NewRecord::new("before").timestamp_ms(5),
        NewRecord::new("copied").timestamp_ms(5).appended_ms(6),
    ])
    .unwrap();
    log.append_batch(&[NewRecord::new("alone").timestamp_ms(7)])
        .unwrap();
    append(&*log, "now");
    let told: Vec<_> = (0..7)
        .map(|offset| log.read(Offset(offset)).unwrap())
        .map(|record| (record.timestamp_ms(), record.appended_ms()))
        .collect();
    let (now, then) = (Some(1_700_000_000_000), Some(1_800_000_000_000));
    let expected = [
        (now, now),
        (then, now),
        (None, None),
        (Some(5), now),
        (Some(5), Some(6)),
        (Some(7), now),
        (now, now),
    ];
    assert_eq!(told, expected);
    log.close().unwrap();
}

fn weaker_durability_holds_the_same(subject: &dyn Subject) {
    for durability in [Durability::Written, Durability::Buffered] {
        let log = subject
            .open(
                Mode::Write,
                options().durability(durability).segment_bytes_max(200),
            )
            .unwrap();
        let first = log.next_offset().unwrap();
        for n in 0..20 {
            append(&*log, &format!("value {n}"));
            let last = log.read(first.plus(n)).unwrap();
            assert_eq!(
                last.value(),
                format!("value {n}").as_bytes(),
                "a new record can be read at once"
            );
            assert!(log.durable_offset().unwrap() <= log.next_offset().unwrap());
        }
        log.sync().unwrap();
        assert_eq!(log.durable_offset().unwrap(), first.plus(20));
        append(&*log, "after the sync");
        log.close().unwrap();
    }
    let log = subject.open(Mode::Write, options()).unwrap();
    assert_eq!(log.next_offset().unwrap(), Offset(42));
    assert!(
        log.recovery_report().unwrap().segments.is_empty(),
        "a closed log needs no recovery"
    );
    assert_eq!(log.read(Offset(41)).unwrap().value(), b"after the sync");
    log.close().unwrap();
}

fn a_log_tells_its_durability(subject: &dyn Subject) {
    for durability in [
        Durability::Synced,
        Durability::Written,
        Durability::Buffered,
    ] {
        let log = subject
            .open(Mode::Write, options().durability(durability))
            .unwrap();
        assert_eq!(log.durability(), durability);
        log.close().unwrap();
    }
}

fn a_newer_format_is_refused(subject: &dyn Subject) {
    let writer = subject.open(Mode::Write, options()).unwrap();
    append(&*writer, "a");
    writer.close().unwrap();
    let reader = subject.open(Mode::Read, options()).unwrap();
    // Opening would otherwise truncate, rename or remove each of these.
    let others = ["1.store", "0.store.cut", "2.store.next", "9.index"];
    for name in others.into_iter().chain([FORMAT_FILE]) {
        subject.write(name, &[0xa5; 100]);
    }
    let assert_refused = |call: &dyn Fn() -> proglog_engine::Result<()>| {
        let before = subject.files();
        let error = call().unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Io, "{error}");
        assert!(error.to_string().ends_with("upgrade proglog"), "{error}");
        assert_eq!(subject.files(), before);
    };
    let assert_not_opened = || {
        for mode in [Mode::Write, Mode::Read] {
            assert_refused(&|| subject.open(mode, options()).map(drop));
        }
    };
    assert_refused(&|| reader.refresh());
    reader.close().unwrap();
    assert_not_opened();
    // A newer format may have no file that this version knows.
    for name in others.into_iter().chain(["0.store", "0.index"]) {
        subject.remove(name);
    }
    assert_not_opened();
}

fn dropping_a_log_closes_it(subject: &dyn Subject) {
    let log = subject
        .open(Mode::Write, options().durability(Durability::Buffered))
        .unwrap();
    append(&*log, "a");
    drop(log);
    let log = subject.open(Mode::Write, options()).unwrap();
    assert!(log.recovery_report().unwrap().segments.is_empty());
    assert_eq!(log.read(Offset(0)).unwrap().value(), b"a");
    log.close().unwrap();
}

fn two_writers_are_one_too_many(subject: &dyn Subject) {
    let first = subject.open(Mode::Write, options()).unwrap();
    let Err(refused) = subject.open(Mode::Write, options()) else {
        panic!("a second writer must not open the log")
    };
    assert_eq!(refused.kind(), ErrorKind::Locked, "{refused}");
    append(&*first, "a");
    first.close().unwrap();
    let second = subject.open(Mode::Write, options()).unwrap();
    assert_eq!(second.next_offset().unwrap(), Offset(1));
    second.close().unwrap();
}

fn a_directory_is_made(subject: &dyn Subject) {
    let directory = subject.path().unwrap();
    std::fs::remove_dir(directory).unwrap();
    let log = subject.open(Mode::Write, options()).unwrap();
    append(&*log, "a");
    log.close().unwrap();
    assert_eq!(subject.files().len(), 2);
}

/// Each engine reads a log that another one has written, and appends to it.
fn engines_take_turns(subject: &dyn Subject) {
    let mut appended = 0;
    for other in SUBJECTS.iter().filter_map(Kind::open_directory) {
        let log = subject
            .open(Mode::Write, options().segment_bytes_max(90))
            .unwrap();
        assert_eq!(append(&*log, "ours"), Offset(appended));
        log.close().unwrap();
        let log = other(subject.path().unwrap(), Mode::Write, options()).unwrap();
        assert_eq!(append(&*log, "theirs"), Offset(appended + 1));
        appended += 2;
        for offset in 0..appended {
            let value = if offset % 2 == 0 { "ours" } else { "theirs" };
            assert_eq!(log.read(Offset(offset)).unwrap().value(), value.as_bytes());
        }
        assert!(
            log.recovery_report().unwrap().segments.is_empty(),
            "a closed log needs no recovery"
        );
        log.close().unwrap();
    }
}

fn append(log: &dyn Engine, value: &str) -> Offset {
    log.append_batch(&[NewRecord::new(value)]).unwrap().start
}

fn options() -> Options {
    Options::new().clock(Clock::NONE)
}
