//! A consumer resumes after its last commit, and is told once of the records that were removed.

use std::{thread, time::Duration};

use futures_lite::{StreamExt, future::block_on};
use proglog::maintain::Compaction;
use proglog_tests::seeds;
use tempfile::{TempDir, tempdir};

use super::api::{
    Clock, Consumer, Durability, Error, Log, NewRecord, Next, Offset, Options, Position, Record,
    Result, Retention,
};

/// Each segment holds two records.
fn options() -> Options {
    Options::new().index_bytes_max(24).clock(Clock::NONE)
}

fn queue() -> Retention {
    Retention::new().remove_consumed(true)
}

/// Appends a record for each letter.
fn put(log: &Log, letters: &str) -> Result<()> {
    (letters.as_bytes().chunks(1)).try_for_each(|letter| log.append(letter).map(drop))
}

fn log_of(letters: &str, options: Options) -> Result<(TempDir, Log)> {
    let directory = tempdir().unwrap();
    let log = Log::open(&directory, options)?;
    put(&log, letters)?;
    Ok((directory, log))
}

fn reopen(log: Log, directory: &TempDir) -> Result<Log> {
    log.close()?;
    Log::open(directory, options())
}

fn describe(found: Result<Record>) -> String {
    match found {
        Ok(record) => String::from_utf8_lossy(record.value()).into_owned(),
        Err(Error::Truncated { next, .. }) => format!("<truncated {next}>"),
        Err(Error::OffsetOutOfRange { lowest, .. }) => format!("<lowest {lowest}>"),
        Err(error) => panic!("{error}"),
    }
}

/// Returns up to `count` records and notices.
fn take(consumer: &mut Consumer, count: usize) -> String {
    let found = (0..count).map_while(|_| match consumer.try_next() {
        Ok(Next::Record(record)) => Some(Ok(record)),
        Ok(Next::NotYet) => None,
        Ok(Next::Ended) => panic!("the consumer has ended"),
        Err(error) => Some(Err(error)),
    });
    found.map(describe).collect()
}

/// Returns all that a consumer gets, without a commit.
fn peek(log: &Log, name: &str) -> Result<String> {
    Ok(take(&mut log.consumer(name)?, 100))
}

fn consume(log: &Log, name: &str, count: usize) -> Result<String> {
    let mut consumer = log.consumer(name)?;
    let found = take(&mut consumer, count);
    consumer.commit().map(|()| found)
}

/// Returns the name, offset and lag of each consumer.
fn listed(log: &Log) -> Result<String> {
    let each = log.consumers()?.into_iter();
    Ok(Vec::from_iter(each.map(|it| format!("{} {}+{}", it.name, it.offset, it.lag))).join(", "))
}

fn position_after(log: &Log, offset: u64) -> Result<Position> {
    Ok(Position::after(&log.read(Offset(offset))?))
}

#[test]
fn a_consumer_repeats_only_what_it_has_not_committed() -> Result<()> {
    let (directory, log) = log_of("abcde", options())?;
    let mut consumer = log.consumer("x")?;
    assert_eq!(take(&mut consumer, 2), "ab");
    consumer.commit()?;
    assert_eq!(take(&mut consumer, 2), "cd");
    drop(consumer);
    assert_eq!(peek(&log, "x")?, "cde");
    let log = reopen(log, &directory)?;
    assert_eq!(consume(&log, "x", 9)?, "cde");
    assert_eq!([peek(&log, "x")?, peek(&log, "y")?], ["", "abcde"]);
    Ok(())
}

#[test]
fn a_commit_syncs_buffered_records() -> Result<()> {
    let (directory, log) = log_of("abc", Options::new().durability(Durability::Buffered))?;
    assert_eq!(consume(&log, "x", 2)?, "ab");
    assert!(log.durable_offset() >= Offset(2));
    let reader = Log::open_read_only(&directory, Options::new())?;
    assert_eq!(reader.read(Offset(1))?.value(), b"b");
    Ok(())
}

#[test]
fn a_seek_is_stored_by_the_next_commit() -> Result<()> {
    let (directory, mut log) = log_of("abcd", options())?;
    for (to, rest) in [(3, "d"), (1, "bcd"), (9, "<truncated 4>")] {
        let mut consumer = log.consumer("x")?;
        consumer.seek(Offset(to));
        consumer.commit()?;
        log = reopen(log, &directory)?;
        assert_eq!(peek(&log, "x")?, rest);
    }
    Ok(())
}

type Removal = fn(&Log) -> Result<()>;

/// Ways to remove records of `abcde`, what is appended then, and what a consumer after `d` gets.
const TRUNCATIONS: [(Removal, &str, &str); 6] = [
    (|log| log.truncate_after(Offset(1)), "", "<truncated 2>"),
    (
        |log| log.truncate_after(Offset(1)),
        "CDE",
        "<truncated 2>CDE",
    ),
    (|log| log.truncate_after(Offset(3)), "E", "E"),
    (Log::reset, "", "<truncated 0>"),
    (Log::reset, "ABCDE", "<truncated 0>ABCDE"),
    (
        |log| {
            log.truncate_after(Offset(0))?;
            put(log, "BCDE")?;
            log.truncate_after(Offset(2))
        },
        "XY",
        "<truncated 1>BCXY",
    ),
];

#[test]
fn a_truncation_while_away_is_reported_until_a_commit() -> Result<()> {
    for (truncate, appended, expected) in TRUNCATIONS {
        let (directory, log) = log_of("abcde", options())?;
        consume(&log, "x", 4)?;
        truncate(&log)?;
        put(&log, appended)?;
        assert_eq!(peek(&log, "x")?, expected);
        // A commit before the notice is read keeps it.
        consume(&log, "x", 0)?;
        let log = reopen(log, &directory)?;
        assert_eq!(consume(&log, "x", 100)?, expected);
        assert_eq!(peek(&reopen(log, &directory)?, "x")?, "");
    }
    Ok(())
}

#[test]
fn a_truncation_is_reported_once_to_a_consumer_in_use() -> Result<()> {
    for (truncate, appended, expected) in TRUNCATIONS {
        let (directory, log) = log_of("abcde", options())?;
        let mut consumer = log.consumer("x")?;
        take(&mut consumer, 4);
        truncate(&log)?;
        put(&log, appended)?;
        consumer.commit()?;
        assert_eq!(take(&mut consumer, 100), expected);
        // The commit came before the notice was read.
        assert_eq!(peek(&reopen(log, &directory)?, "x")?, expected);
    }
    Ok(())
}

#[test]
fn retention_while_away_is_reported_until_a_commit() -> Result<()> {
    let (directory, log) = log_of("abcdef", options())?;
    consume(&log, "x", 1)?;
    consume(&log, "y", 4)?;
    log.truncate_before(Offset(4))?;
    let log = reopen(log, &directory)?;
    assert_eq!(listed(&log)?, "x 1+2, y 4+2");
    assert_eq!(peek(&log, "x")?, "<lowest 4>ef");
    assert_eq!(consume(&log, "x", 1)?, "<lowest 4>");
    for name in ["x", "y", "new"] {
        assert_eq!(peek(&log, name)?, "ef");
    }
    Ok(())
}

#[test]
fn a_truncation_and_retention_are_both_reported() -> Result<()> {
    let (_directory, log) = log_of("abcd", options())?;
    consume(&log, "x", 4)?;
    log.truncate_after(Offset(0))?;
    put(&log, "BCDEF")?;
    log.truncate_before(Offset(4))?;
    assert_eq!(peek(&log, "x")?, "<truncated 1><lowest 4>EF");
    Ok(())
}

#[test]
fn a_name_is_in_use_once_at_a_time() -> Result<()> {
    let (_directory, log) = log_of("a", options())?;
    let (stream, clone) = (log.consumer("x")?.into_stream(), log.clone());
    for refused in [clone.consumer("x").err(), clone.remove_consumer("x").err()] {
        assert!(matches!(refused, Some(Error::ConsumerInUse { name }) if name == "x"));
    }
    drop(stream);
    assert_eq!(peek(&clone, "x")?, "a");
    Ok(())
}

#[test]
fn bad_names_are_refused() -> Result<()> {
    let (directory, log) = log_of("a", options())?;
    for name in [
        "",
        "a\n",
        "\0",
        "\u{85}",
        "proglog.outbox",
        &"é".repeat(128),
    ] {
        let refused = log.consumer(name);
        assert!(
            matches!(refused, Err(Error::InvalidArgument(_))),
            "{name:?}"
        );
        assert!(!log.remove_consumer(name)?);
    }
    let names = [" ", "../x", "X", "x", &"y".repeat(255), "é"];
    names.iter().try_for_each(|it| log.consumer(it).map(drop))?;
    let found = reopen(log, &directory)?.consumers()?;
    assert_eq!(Vec::from_iter(found.iter().map(|it| &*it.name)), names);
    Ok(())
}

#[test]
fn a_read_only_log_lists_consumers_but_has_none() -> Result<()> {
    let (directory, log) = log_of("abc", options())?;
    let reader = Log::open_read_only(&directory, options())?;
    assert_eq!(listed(&reader)?, "");
    consume(&log, "y", 1)?;
    consume(&log, "x", 3)?;
    assert_eq!([listed(&log)?, listed(&reader)?], ["x 3+0, y 1+2"; 2]);
    assert!(matches!(reader.consumer("x"), Err(Error::ReadOnly)));
    assert!(matches!(reader.remove_consumer("x"), Err(Error::ReadOnly)));
    Ok(())
}

#[test]
fn a_removed_consumer_begins_again() -> Result<()> {
    let (directory, log) = log_of("abc", options())?;
    consume(&log, "x", 2)?;
    consume(&log, "y", 1)?;
    assert!(log.remove_consumer("x")? && !log.remove_consumer("x")?);
    let log = reopen(log, &directory)?;
    assert_eq!(listed(&log)?, "y 1+2");
    assert_eq!(peek(&log, "x")?, "abc");
    Ok(())
}

#[test]
fn a_consumer_ends_with_its_log() -> Result<()> {
    let (_directory, log) = log_of("a", options())?;
    let mut consumer = log.consumer("x")?;
    assert_eq!(take(&mut consumer, 1), "a");
    let waited = consumer.next_timeout(Duration::ZERO)?;
    assert!(matches!(waited, Next::NotYet));
    log.clone().close()?;
    assert!(consumer.next().is_none());
    assert!(matches!(consumer.commit(), Err(Error::Closed)));
    assert!(matches!(log.consumer("y"), Err(Error::Closed)));
    Ok(())
}

#[test]
fn a_queue_keeps_what_its_slowest_consumer_has_not_committed() -> Result<()> {
    let (_directory, log) = log_of("abcdefg", options().retention(queue()))?;
    log.enforce_retention()?;
    assert_eq!(peek(&log, "slow")?, "abcdefg");
    consume(&log, "fast", 7)?;
    log.enforce_retention()?;
    assert_eq!(log.lowest_offset(), Offset(0));
    consume(&log, "slow", 3)?;
    assert_eq!(log.lowest_offset(), Offset(2));
    log.remove_consumer("slow")?;
    assert!(log.lowest_offset() >= Offset(6));
    log.enforce_retention()?;
    assert_eq!(log.lowest_offset(), Offset(7));
    put(&log, "h")?;
    assert_eq!(peek(&log, "fast")?, "h");
    Ok(())
}

#[test]
fn the_size_limit_of_a_queue_wins_and_the_consumer_is_told() -> Result<()> {
    let (_directory, log) = log_of("", options().retention(queue().bytes_max(1000)))?;
    log.consumer("x")?;
    put(&log, &"a".repeat(60))?;
    // The first call may begin a segment, which leaves the second one more to remove.
    log.enforce_retention()?;
    log.enforce_retention()?;
    let (lowest, kept) = (log.lowest_offset(), log.scan(..).count());
    let expected = format!("<lowest {lowest}>{}", "a".repeat(kept));
    assert_eq!(peek(&log, "x")?, expected);
    Ok(())
}

#[test]
fn consumed_records_are_removed_on_request() -> Result<()> {
    let (_directory, log) = log_of("abcde", options())?;
    assert_eq!(log.retained_from(&queue(), None)?, Offset(0));
    for (count, lowest) in [(3, 2), (2, 5)] {
        let before = log.lowest_offset();
        consume(&log, "x", count)?;
        assert_eq!(log.retained_from(&queue(), None)?, Offset(lowest));
        assert_eq!(log.lowest_offset(), before);
        log.enforce_retention_with(&queue(), None)?;
        assert_eq!(log.lowest_offset(), Offset(lowest));
    }
    Ok(())
}

#[test]
fn a_stream_commits_and_continues_after_a_notice() -> Result<()> {
    let (_directory, log) = log_of("ab", options())?;
    let mut stream = log.consumer("x")?.into_stream();
    let mut next = |count| block_on((&mut stream).take(count).map(describe).collect::<String>());
    assert_eq!(next(2), "ab");
    log.truncate_after(Offset(0))?;
    thread::scope(|scope| {
        scope.spawn(|| put(&log, "BC").unwrap());
        assert_eq!(next(2), "<truncated 1>B");
    });
    stream.commit()?;
    assert_eq!(listed(&log)?, "x 2+1");
    assert_eq!(take(&mut stream.into_consumer(), 9), "C");
    Ok(())
}

#[test]
fn a_snapshot_has_the_consumers_and_their_notices() -> Result<()> {
    let ((_directory, log), copy) = (log_of("abcd", options())?, tempdir().unwrap());
    consume(&log, "x", 1)?;
    consume(&log, "y", 4)?;
    log.truncate_after(Offset(2))?;
    log.snapshot(&copy)?;
    put(&log, "DE")?;
    for name in ["x", "y", "newer"] {
        consume(&log, name, 9)?;
    }
    let restored = Log::open(&copy, options())?;
    assert_eq!(listed(&restored)?, "x 1+2, y 3+0");
    assert_eq!(consume(&restored, "x", 9)?, "bc");
    assert_eq!(consume(&restored, "y", 9)?, "<truncated 3>");
    assert_eq!(listed(&log)?, "newer 5+0, x 5+0, y 5+0");
    Ok(())
}

#[test]
fn a_position_is_stored_as_text() -> Result<()> {
    let (directory, log) = log_of("abc", options())?;
    let position = position_after(&log, 1)?;
    assert_eq!(format!("{position}\n").parse::<Position>()?, position);
    assert_eq!(position.offset(), Offset(2));
    let log = reopen(log, &directory)?;
    assert_eq!(describe(log.resume(position)?.next().unwrap()), "c");

    let sum = "00c0ffee00c0ffee";
    let offsets = ["", "0", "07", "+7", "-7", "18446744073709551616"];
    let others = ["", "7", "7-", "7-c0ffee", "7-00C0FFEE00C0FFEE", "é-é"].map(String::from);
    for text in offsets
        .map(|it| format!("{it}-{sum}"))
        .iter()
        .chain(&others)
    {
        let parsed = text.parse::<Position>();
        assert!(matches!(parsed, Err(Error::InvalidArgument(_))), "{text}");
    }
    let last = log.resume(format!("{}-{sum}", u64::MAX).parse()?);
    assert!(matches!(last, Err(Error::Truncated { .. })));
    Ok(())
}

#[test]
fn a_position_shows_a_truncation_also_to_another_process() -> Result<()> {
    for (truncate, appended, expected) in TRUNCATIONS {
        let (directory, log) = log_of("abcde", options())?;
        let reader = Log::open_read_only(&directory, options())?;
        let position = position_after(&reader, 3)?;
        truncate(&log)?;
        put(&log, appended)?;
        for log in [&log, &reader] {
            let found = describe(log.resume(position).and_then(|mut it| it.next().unwrap()));
            assert_eq!(
                found,
                if expected == "E" {
                    "E"
                } else {
                    "<truncated 0>"
                }
            );
        }
    }
    Ok(())
}

#[test]
fn a_position_shows_a_restore() -> Result<()> {
    let ((_directory, log), copy) = (log_of("ab", options())?, tempdir().unwrap());
    log.snapshot(&copy)?;
    put(&log, "c")?;
    let restored = Log::open(&copy, options())?;
    for appended in ["", "CD"] {
        put(&restored, appended)?;
        restored.resume(position_after(&log, 1)?)?;
        let resumed = restored.resume(position_after(&log, 2)?);
        assert!(matches!(resumed, Err(Error::Truncated { .. })));
    }
    Ok(())
}

#[test]
fn a_position_after_a_removed_record_cannot_be_checked() -> Result<()> {
    let (_directory, log) = log_of("ab", options())?;
    for _ in 0..5 {
        log.append(NewRecord::new("value").key("key"))?;
    }
    let (removed, compacted) = (position_after(&log, 1)?, position_after(&log, 2)?);
    log.truncate_before(Offset(2))?;
    let resumed = log.resume(removed);
    assert!(matches!(resumed, Err(Error::OffsetOutOfRange { .. })));
    log.compact(&Compaction::new())?;
    assert!(matches!(log.resume(compacted), Err(Error::Gap { .. })));
    Ok(())
}

/// Keeps a copy of the log up to the record `end`, and opens the consumer again after some of its commits.
fn mirror(log: &Log, name: &str, rng: &mut fastrand::Rng) -> Result<Vec<String>> {
    let (mut values, mut consumer) = (Vec::new(), log.consumer(name)?);
    while values.last().is_none_or(|it| it != "end") {
        match consumer.next().unwrap() {
            Ok(record) => {
                assert_eq!(record.offset(), Offset(values.len() as u64));
                values.push(describe(Ok(record)));
            }
            Err(Error::Truncated { next, .. }) => values.truncate(next.0.try_into().unwrap()),
            Err(error) => return Err(error),
        }
        consumer.commit()?;
        if rng.bool() {
            drop(consumer);
            consumer = log.consumer(name)?;
        }
    }
    Ok(values)
}

#[test]
fn threads_commit_beside_appends_and_truncations() {
    seeds::for_each("CONSUMERS", 3, |rng| {
        let options = Options::new().segment_bytes_max(500);
        let (_directory, log) = &log_of("", options.durability(Durability::Written)).unwrap();
        thread::scope(|scope| {
            let mirrors = ["x", "y", "z"].map(|name| {
                let mut rng = rng.fork();
                scope.spawn(move || mirror(log, name, &mut rng).unwrap())
            });
            for n in 0..80 {
                let how = [Durability::Buffered, Durability::Synced][rng.usize(..2)];
                let last = log.append_with(&n.to_string(), how).unwrap();
                if rng.u8(..5) == 0 {
                    let kept = Offset(last.0.saturating_sub(rng.u64(1..5)));
                    log.truncate_after(kept).unwrap();
                }
            }
            log.append("end").unwrap();
            let expected = Vec::from_iter(log.scan(..).map(describe));
            for mirror in mirrors {
                assert_eq!(mirror.join().unwrap(), expected);
            }
        });
    });
}
