//! A log on NATS or PostgreSQL behaves like one in a directory.

use std::time::Duration;

use fastrand::Rng;
use proglog::{
    AppendOptions, Clock, Durability, GapCause, Log, NewRecord, Next, Offset, Options, Retention,
    storage::MemoryBackend,
};
use proglog_engine::{Engine, ErrorKind, Mode};
use proglog_harness::wait_until;
use serde_json::json;

use crate::{
    nodes::{Nodes, SYNCED},
    postgres::Postgres,
    store::{Store, on_each_store, serve},
};

on_each_store!(plain:
    retention_removes_old_blocks_and_an_empty_log_keeps_its_offset,
    a_search_by_time_ignores_removed_records,
);

#[test]
fn random_calls_give_the_bytes_and_errors_of_the_native_log_on_nats() {
    // With the second setting, the largest records span several messages.
    let nodes = ["", "max_payload: 12KB"].map(|it| Nodes::start(1, &format!("{SYNCED}\n{it}")));
    compare_random_calls(&[&nodes[0], &nodes[1], &nodes[0], &nodes[1]]);
}

#[test]
fn random_calls_give_the_bytes_and_errors_of_the_native_log_on_postgres() {
    let postgres = Postgres::shared();
    compare_random_calls(&[&postgres, &postgres.pooled()]);
}

fn compare_random_calls(stores: &[&dyn Store]) {
    for (seed, store) in (0..).zip(stores) {
        let mut rng = Rng::with_seed(proglog_seeds::first() + seed);
        let home = store.home(&format!("any name.* > {seed}"));
        let options = Options::new().clock(Clock::NONE).initial_offset(seed << 40);
        let native: &dyn Engine = &Log::open_on(MemoryBackend::new(), options.clone()).unwrap();
        let mut remote = home.open(Mode::Write, options.clone()).unwrap();
        let redacts = store.can_rewrite() && seed == 0;
        let choices = 20 + u8::from(store.can_rewrite()) + u8::from(redacts);
        for step in 0..1500 {
            let next = native.next_offset().unwrap();
            let offset = Offset(rng.u64((seed << 40).saturating_sub(1)..next.0 + 2));
            let (choice, time_ms) = (rng.u8(..choices), rng.u64(1..step + 2));
            // Keep these timestamps in order if the test redacts. Otherwise the frames could differ: when PostgreSQL
            // truncates a block, it forgets a latest timestamp that came from a redacted record.
            let time_ms = if redacts && choice < 10 {
                step + 1
            } else {
                time_ms
            };
            let value = vec![rng.u8(..); [0, 9, 100, 900, 30_000][rng.usize(..5)]];
            let (id, first) = (["", "", "a", "b"][rng.usize(..4)], step / 8 * 3);
            let record = NewRecord::new(&value).timestamp_ms(time_ms);
            let batch: Vec<_> = (0..rng.u64(..4))
                .map(|n| record.producer(id, first + n))
                .collect();
            let mut how =
                AppendOptions::from([Durability::Synced, Durability::Buffered][rng.usize(..2)]);
            how.expected_next_offset = [None, None, Some(next), Some(offset)][rng.usize(..4)];
            if rng.u8(..100) == 0 {
                remote.close().unwrap();
                remote = home.open(Mode::Write, options.clone()).unwrap();
            }
            let [expected, found] = [native, &*remote].map(|log| match choice {
                0..10 => log.append_batch_with(&batch, how).map(|it| json!(it)),
                10 => log
                    .skip_to_because(next.plus(step % 7), GapCause::Lost)
                    .map(|it| json!(it)),
                11 => log.producer_last(b"a").map(|it| json!(it)),
                12..15 => log.first_since(time_ms).map(|it| json!(it)),
                15..17 => log
                    .read_batch(offset, 0)
                    .map(|mut it| json!(it.next().map(|it| it.unwrap().offset()))),
                21 => log.redact(offset).map(|_| json!(null)),
                20 => log
                    .truncate_after(Offset(next.0.saturating_sub(step % 5)))
                    .map(|it| json!(it)),
                _ => log.read(offset).map(|it| json!(hex::encode(it.frame()))),
            });
            if let (Err(found), Err(expected)) = (&found, &expected)
                && redacts
                && found.kind() == ErrorKind::Gap
            {
                // Ignore the gap's extent. On local files a redaction merges adjacent gaps throughout the segment, but
                // in PostgreSQL only those next to the record.
                let [found, expected] = [found, expected].map(ToString::to_string);
                assert_eq!(found.split(';').next(), expected.split(';').next());
                continue;
            }
            assert_eq!(found, expected, "seed {seed}, step {step}, call {choice}");
        }
        let frames = |log: &dyn Engine| -> Vec<_> {
            log.scan(Offset(seed << 40))
                .map(|it| it.unwrap().frame().to_vec())
                .collect()
        };
        assert!(frames(native) == frames(&*remote));
    }
}

fn a_search_by_time_ignores_removed_records(store: &dyn Store) {
    let log = store
        .home("timed")
        .open(Mode::Write, Options::new())
        .unwrap();
    for time_ms in [9, 1, 3] {
        log.append_batch(&[NewRecord::new("x").timestamp_ms(time_ms)])
            .unwrap();
    }
    log.truncate_before(Offset(1)).unwrap();
    assert_eq!(
        [1, 2, 4].map(|it| log.first_since(it).unwrap().0),
        [1, 2, 3]
    );
}

fn retention_removes_old_blocks_and_an_empty_log_keeps_its_offset(store: &dyn Store) {
    let home = store.home("kept");
    let log = home.open(Mode::Write, Options::new()).unwrap();
    for second in 1..=100 {
        log.append_batch(&[NewRecord::new(&[0; 10_000]).appended_ms(second * 1000)])
            .unwrap();
    }
    let reader = home.open(Mode::Read, Options::new()).unwrap();
    let lowest_after = |retention: Retention, now_ms| {
        log.enforce_retention_with(&retention, now_ms).unwrap();
        log.lowest_offset().unwrap().0
    };
    let minute = || Retention::new().age_max(Duration::from_secs(60));
    assert_eq!(lowest_after(minute(), Some(70_500)), 10);
    assert_eq!(lowest_after(Retention::new().bytes_max(50_000), None), 96);
    assert_eq!(
        reader.read(Offset(50)).unwrap_err().kind(),
        ErrorKind::OffsetOutOfRange
    );
    assert_eq!(lowest_after(minute(), None), 100);
    log.close().unwrap();
    let log = home.open(Mode::Write, Options::new()).unwrap();
    assert_eq!(
        log.append_batch(&["new".into()]).unwrap().start,
        Offset(100)
    );
}

#[test]
fn a_subscription_gets_buffered_records_after_the_interval_and_outlives_nats() {
    subscribe_across_a_kill(Nodes::plain(), |it| it.0[0].kill(), |it| it.0[0].start());
}

#[test]
fn a_subscription_outlives_postgres() {
    let control = |command| move |it: &mut Postgres| drop(it.control(command));
    subscribe_across_a_kill(Postgres::start(&[]), control("crash"), control("start"));
}

fn subscribe_across_a_kill<S: Store>(mut store: S, kill: impl Fn(&mut S), start: impl Fn(&mut S)) {
    let options = Options::new()
        .durability(Durability::Buffered)
        .sync_interval(Duration::from_millis(10));
    let log = store.home("live").open(Mode::Write, options).unwrap();
    let reader = store.home("live").open(Mode::Read, Options::new()).unwrap();
    let mut subscription = reader.subscribe(Offset(0));
    kill(&mut store);
    let next = subscription.next_timeout(Duration::ZERO);
    assert!(matches!(next, Ok(Next::NotYet)), "{next:?}");
    start(&mut store);
    log.append_batch(&["late".into()]).unwrap();
    let next = subscription.next_timeout(Duration::from_secs(120));
    assert!(matches!(next, Ok(Next::Record(record)) if record.value() == b"late"));
}

#[test]
fn stray_messages_are_skipped_and_lost_or_changed_ones_are_damage() {
    let nodes = Nodes::start(1, SYNCED);
    let (home, subject) = (nodes.home("hit"), "proglog.log.hit.frames");
    let log = home.open(Mode::Write, Options::new()).unwrap();
    for value in ["zero", "one", "two"] {
        log.append_batch(&[value.into()]).unwrap();
        assert!(nodes.request(subject, "", b"stray")["seq"].is_u64());
    }
    let other_record = log.read(Offset(0)).unwrap();
    nodes.request(
        subject,
        "Proglog: 1 3 4 200 4 0 0 0 0\r\n",
        other_record.frame(),
    );
    assert_eq!(
        nodes.api("MSG.DELETE", "hit", &json!({"seq": 4}))["success"],
        true
    );
    let reader = home.open(Mode::Read, Options::new()).unwrap();
    let read = |offset| {
        reader
            .read(Offset(offset))
            .map(|it| it.value_bytes())
            .map_err(|it| it.kind())
    };
    let damaged = || Err(ErrorKind::Corrupt);
    assert_eq!(
        [0, 1, 2, 3].map(read),
        [Ok("zero".into()), damaged(), Ok("two".into()), damaged()]
    );
}

#[test]
fn another_server_continues_with_streams_producers_and_readers() {
    // Lower `max_payload`, so that the producers' state spans several NATS messages.
    let nodes = Nodes::start(1, &format!("{SYNCED}\nmax_payload: 4KB"));
    let mut first = serve(&nodes, "--dir shop");
    for stream in ["a/b", "gone"] {
        first.ok(&format!("PUT /v1/stream/{stream}"), "");
    }
    for id in 0..200 {
        assert_eq!(first.produce("a/b", &id.to_string(), 0, "1"), 200);
    }
    first.ok("DELETE /v1/records/a/b?before=200", "");
    first.ok("POST /v1/stream/a/b", "[2,3]");
    first.ok("PUT /v1/readers/billing/a/b", r#"{"offset":201}"#);
    first.ok("DELETE /v1/stream/gone", "");
    assert_eq!(first.ask("POST /v1/compact/a/b", &[], "").0, 501);
    let other_writer = || {
        nodes
            .proglog("append shop --engine nats")
            .output()
            .unwrap()
            .status
            .code()
    };
    assert_eq!(other_writer(), Some(5));
    first.process.kill();
    wait_until("the log is free", || other_writer() == Some(0));

    let second = serve(&nodes, "--dir ./shop/");
    assert_eq!(second.produce("a/b", "7", 0, "1"), 204);
    assert_eq!(second.ok("GET /v1/stream/a/b?reader=billing", ""), "[3]");
    assert_eq!(second.ask("GET /v1/stream/gone", &[], "").0, 404);
    second.ok("PUT /v1/stream/gone", "[4]");
    assert_eq!(second.ok("GET /v1/stream/gone", ""), "[4]");
}
