//! Retries never duplicate records: on any route, and after a restart, a copy, damage, or any removal except a
//! truncation.

use std::fs;

use proglog::{Log, NewRecord, Options};
use proglog_harness::wait_until;
use rustix::process::Signal;
use serde_json::{Value, json};

use crate::{
    append_files::add,
    program::{base64, on_both_engines},
    served::Site,
};

on_both_engines!(
    a_records_producer_outlives_every_removal,
    the_root_logs_retention_forgets_no_producer,
    a_damaged_message_does_not_double_the_others_of_its_request,
    a_copy_of_the_root_log_knows_the_producers_of_removed_records,
);

/// The route suffixes for a stream and for the log at `/`.
const LOGS: [&str; 2] = ["/s", ""];

/// Appends a batch of the producer `till` with these sequences, and returns the status and the first offset.
fn post(site: &Site, log: &str, sequences: &[u64]) -> (u16, Value) {
    let line = |sequence| {
        let producer = json!({"id": base64("till"), "sequence": sequence});
        format!(
            "{}\n",
            json!({"value": base64("1"), "key": base64("k"), "producer": producer})
        )
    };
    let body: String = sequences.iter().map(line).collect();
    let answer = site.send(&format!("POST /v1/records{log}"), &[], &body);
    let json: Value = serde_json::from_str(answer.0.body()).unwrap();
    (answer.status(), json["offset"].clone())
}

/// Fills several segments with records that have the same key as those of [`post`]. Returns the next offset.
fn fill(site: &Site, log: &str) -> u64 {
    let record = json!({"value": base64(&"1".repeat(600)), "key": base64("k")}).to_string();
    let ends = [(); 6].map(|()| site.ok(&format!("POST /v1/records{log}"), &record));
    ends[5]["next_offset"].as_u64().unwrap()
}

fn a_records_producer_outlives_every_removal(engine: &str) {
    for removal in ["before", "redact", "offline"] {
        let mut site = Site::new(engine, &["--segment-bytes-max", "1000"]);
        site.create("s", &[], "");
        for log in LOGS {
            assert_eq!(post(&site, log, &[1, 2]), (200, json!(0)));
            assert_eq!(post(&site, log, &[5]), (200, json!(2)));
            let end = fill(&site, log);
            if removal == "redact" {
                site.ok(&format!("DELETE /v1/records{log}?offset=2"), "");
            }
            site.ok(&format!("POST /v1/compact{log}"), "");
            if removal == "before" {
                site.ok(&format!("DELETE /v1/records{log}?before={end}"), "");
            }
        }
        site.end(Signal::KILL);
        for log in [site.file("s", ""), site.dir.clone()]
            .iter()
            .filter(|_| removal == "offline")
        {
            assert_eq!(site.run("truncate", &[log, &"--before", &"9"]).0, 0);
        }
        site.start();
        for log in LOGS {
            let retries = [&[1, 2][..], &[5], &[1, 2, 5], &[2]].map(|it| post(&site, log, it));
            let expected = [
                (200, json!(0)),
                (200, json!(2)),
                (200, json!(0)),
                (409, Value::Null),
            ];
            assert_eq!(retries, expected, "{removal} {log}");
            let info = site.ok(&format!("GET /v1/info{log}?producer=dGlsbA"), "");
            assert_eq!(info["producer"], json!({"sequence": 5, "offset": 2}));
            assert_eq!(post(&site, log, &[6]), (200, json!(9)));
        }
    }
}

fn the_root_logs_retention_forgets_no_producer(engine: &str) {
    let mut site = Site::new(
        engine,
        &["--segment-bytes-max", "1000", "--retain-bytes", "1000"],
    );
    assert_eq!(post(&site, "", &[1]), (200, json!(0)));
    fill(&site, "");
    assert_ne!(site.ok("GET /v1/info", "")["lowest_offset"], 0);
    site.kill_and_start();
    assert_eq!(post(&site, "", &[1]), (200, json!(0)));
}

fn a_damaged_message_does_not_double_the_others_of_its_request(engine: &str) {
    let mut site = Site::new(engine, &[]);
    let request = r#"["one","two","three"]"#;
    for stream in ["whole", "cut"] {
        site.create(stream, &[], "");
        assert_eq!(site.produce(stream, "p", 0, request), 200);
    }
    // Cut off the request's last record, which undoes the request, and reuse its offset for another record.
    site.ok("DELETE /v1/records/cut?after=1", "");
    site.append("cut", r#""three""#);
    for stream in ["whole", "cut"] {
        site.append(stream, "[4,5]");
    }
    site.end(Signal::KILL);
    site.damage("whole", "three");
    site.start();
    site.ok("DELETE /v1/records/cut?offset=2", "");
    site.ok("DELETE /v1/records/cut?after=3", "");
    assert_eq!(
        ["whole", "cut"].map(|it| site.produce(it, "p", 0, request)),
        [204, 200]
    );

    site.end(Signal::TERM);
    site.run("repair", &[&site.dir]);
    site.start();
    let file = site.beside("export");
    site.create("copy", &[], "");
    assert_eq!(site.run("export", &[&site.url("whole"), &file]).0, 0);
    assert_eq!(
        site.run("import", &[&site.url("copy"), &file, &"--append"])
            .0,
        0
    );
    assert_eq!(site.produce("copy", "p", 0, request), 204);
    assert_eq!(site.read("copy"), r#"["one","two",4,5]"#);
}

fn a_copy_of_the_root_log_knows_the_producers_of_removed_records(engine: &str) {
    let (site, mut copy) = (Site::new(engine, &[]), Site::new(engine, &[]));
    post(&site, "", &[1]);
    fill(&site, "");
    site.ok("DELETE /v1/records?offset=0", "");
    let file = site.beside("export");
    assert_eq!(site.run("export", &[&site.served().url, &file]).0, 0);
    let imported = copy.run("import", &[&copy.served().url, &file, &"--append"]);
    assert_eq!(imported.0, 0, "{}", imported.1);
    copy.kill_and_start();
    assert_eq!(post(&copy, "", &[1]), (200, json!(0)));
    let (_, said) = site.run("import", &[&site.beside("plain"), &file]);
    assert!(said.contains("removed records were left out"), "{said}");
}

#[test]
fn an_export_from_an_offset_carries_the_senders_of_earlier_records() {
    let site = Site::new("native", &[]);
    let [start, rest, plain] = ["start", "rest", "plain"].map(|it| site.beside(it));
    let [source, copy] = ["s", "copy"].map(|name| {
        site.create(name, &[], "");
        site.url(name)
    });
    post(&site, "/s", &[1]);
    assert_eq!(site.produce("s", "p", 0, "2"), 200);
    let ordered = |name: &str| {
        let headers = [("stream-seq", "a")];
        (site.send(&format!("POST /v1/stream/{name}"), &headers, "0")).status()
    };
    assert_eq!(ordered("s"), 204);
    site.append("s", "3");
    assert_eq!(site.run("export", &[&source, &rest, &"--from=3"]).0, 0);
    let imported = site.run("import", &[&copy, &rest, &"--append", &"--keep-gaps"]);
    assert_eq!(imported.0, 0, "{}", imported.1);
    assert_eq!(post(&site, "/copy", &[1]), (200, json!(0)));
    assert_eq!(site.produce("copy", "p", 0, "2"), 204);
    assert_eq!(ordered("copy"), 409);
    assert_eq!(site.read("copy"), "[3]");

    // If the destination already has the earlier records, the import reports nothing as left out.
    assert_eq!(site.run("export", &[&source, &start, &"--to=2"]).0, 0);
    assert_eq!(site.run("import", &[&plain, &start]).0, 0);
    let (code, said) = site.run("import", &[&plain, &rest, &"--append"]);
    assert!(code == 0 && !said.contains("left out"), "{said}");
}

#[test]
fn a_partial_copy_has_the_senders_as_of_its_end_by_url_and_by_directory() {
    let mut site = Site::new("native", &[]);
    let ordered = |site: &Site, name: &str, seq| {
        let headers = [("stream-seq", seq)];
        (site.send(&format!("POST /v1/stream/{name}"), &headers, "0")).status()
    };
    for name in ["s", "url", "directory"] {
        site.create(name, &[], "");
    }
    for (sequence, seq) in [(0, "a"), (1, "c")] {
        post(&site, "/s", &[sequence]);
        site.produce("s", "p", sequence, "1");
        site.produce("s", "redacted", sequence, "2");
        ordered(&site, "s", seq);
        site.append("s", "4");
    }
    site.close("s", "");
    site.ok("DELETE /v1/records/s?offset=2", "");
    let last = json!({"id": "refused", "epoch": 0, "seq": 0});
    let refusal = json!([{"refusal": {"user": "", "last": last, "reason": "no"}}]);
    site.ok("POST /v1/effects/s", &refusal.to_string());
    site.copy(&site.url("s"), &site.url("url"), &["--from=4", "--to=4"]);
    site.end(Signal::TERM);
    let [from, to] = ["s", "directory"].map(|it| site.file(it, ""));
    site.copy(&from, &to, &["--from=4", "--to=4"]);
    site.start();
    for name in ["url", "directory"] {
        let offsets = [0, 1].map(|it| post(&site, &format!("/{name}"), &[it]).1);
        assert_eq!(offsets, [0, 5], "{name}");
        for id in ["p", "redacted"] {
            assert_eq!([0, 1].map(|it| site.produce(name, id, it, "1")), [204, 200]);
        }
        assert_eq!(["a", "b"].map(|it| ordered(&site, name, it)), [409, 204]);
        assert_eq!(site.produce(name, "refused", 0, "1"), 400);
    }
}

#[test]
fn a_copy_between_servers_directories_knows_the_producers_of_removed_records() {
    let [mut site, mut copy] = [(); 2].map(|()| Site::new("native", &[]));
    post(&site, "", &[1]);
    site.ok("DELETE /v1/records?offset=0", "");
    copy.create("s", &[], "");
    site.end(Signal::TERM);
    copy.end(Signal::TERM);
    site.copy(&site.dir, &copy.dir, &[]);
    copy.start();
    assert_eq!(post(&copy, "", &[1]), (200, json!(0)));
}

#[test]
fn a_checkpoint_of_an_earlier_version_gets_the_producers_of_its_records() {
    let mut site = Site::new("native", &[]);
    site.create("s", &[], "");
    site.end(Signal::TERM);
    let log = Log::open(site.file("s", ""), Options::new()).unwrap();
    log.append(NewRecord::new("1").producer("till", 1)).unwrap();
    log.close().unwrap();
    let old = r#"{"version":1,"end":1,"last":null,"removed":[],"memory":{"closed":null,"producers":{},"stream_seq":null}}"#;
    fs::write(site.file("s", "state.json"), old).unwrap();
    site.start();
    site.ok("DELETE /v1/records/s?before=1", "");
    site.kill_and_start();
    assert_eq!(post(&site, "/s", &[1]), (200, json!(0)));
}

#[test]
fn the_command_line_keeps_the_producers_of_a_root_log_that_has_no_state_yet() {
    let mut site = Site::new("native", &["--segment-bytes-max", "1000"]);
    site.create("s", &[], "");
    post(&site, "", &[1]);
    fill(&site, "");
    site.end(Signal::TERM);
    fs::remove_file(site.dir.join("state.json")).unwrap();
    assert_eq!(site.run("truncate", &[&site.dir, &"--before", &"7"]).0, 0);
    site.start();
    assert_eq!(post(&site, "", &[1]), (200, json!(0)));
}

#[test]
fn the_command_line_does_not_append_a_redacted_line_to_a_stopped_servers_log() {
    let mut site = Site::new("native", &[]);
    let file = site.beside("lines");
    add(&file, "1\n1\n");
    site.create("s", &[], "");
    for log in LOGS {
        post(&site, log, &[0, 1]);
        site.ok(&format!("DELETE /v1/records{log}?offset=1"), "");
    }
    site.end(Signal::TERM);
    for log in [site.file("s", ""), site.dir.clone()] {
        let (code, said) = site.run("append", &[&log, &file, &"--producer-id", &"till"]);
        assert!(code == 4 && said.contains("have been removed"), "{said}");
    }
}

#[test]
fn a_follower_does_not_append_a_redacted_line_to_a_stopped_servers_log() {
    let mut site = Site::new("native", &[]);
    let (file, positions) = (site.beside("lines"), site.file("s", "positions.json"));
    site.create("s", &[], "");
    let [earlier, _] = ["1\n", "2\n"].map(|line| {
        add(&file, line);
        assert_eq!(
            site.run("append", &[&site.url("s"), &file, &"--resume"]).0,
            0
        );
        fs::read(&positions).unwrap()
    });
    site.ok("DELETE /v1/records/s?offset=1", "");
    site.end(Signal::TERM);
    // Restore the older positions, as if the follower was killed before it stored the latest one.
    fs::write(&positions, earlier).unwrap();
    add(&file, "3\n");
    let (code, said) = site.run("append", &[&site.file("s", ""), &file, &"--resume"]);
    assert_eq!(code, 0, "{said}");
    site.start();
    assert_eq!(site.ok("GET /v1/stream/s", ""), json!([1, 3]));
}

#[test]
fn a_root_log_with_senders_takes_plain_appends_after_a_backup_replaces_its_directory() {
    let mut site = Site::new("native", &[]);
    let backup = site.beside("backup");
    post(&site, "", &[1]);
    site.ok("DELETE /v1/records?offset=0", "");
    site.end(Signal::TERM);
    assert_eq!(site.run("snapshot", &[&site.dir, &backup]).0, 0);
    assert!(backup.join("state.json").exists());
    site.start();
    let append = || site.send("POST /v1/records", &[], r#""MQ==""#).status();
    assert_eq!([append(), append()], [200, 200]);
    fs::rename(&site.dir, site.beside("before")).unwrap();
    fs::rename(&backup, &site.dir).unwrap();
    assert!(append() >= 500);
    wait_until("an append succeeds", || append() == 200);
}

#[test]
fn a_retry_gets_its_offsets_although_its_batch_has_a_hole() {
    let mut site = Site::new("native", &[]);
    post(&site, "", &[1, 2, 3]);
    site.ok("DELETE /v1/records?offset=1", "");
    site.end(Signal::TERM);
    fs::remove_file(site.dir.join("state.json")).unwrap();
    site.start();
    assert_eq!(post(&site, "", &[1, 2, 3]), (200, json!(0)));
}

#[test]
fn a_fork_knows_the_producers_of_the_records_that_it_inherits() {
    let mut site = Site::new("native", &[]);
    for (source, has_producer) in [("with", true), ("without", false)] {
        site.create(source, &[], &json!(vec![0; 2000]).to_string());
        has_producer.then(|| post(&site, &format!("/{source}"), &[1]));
        let fork = format!("{source}-fork");
        site.fork(&fork, source);
        site.append(&fork, "1");
        site.ok(&format!("DELETE /v1/records/{fork}?before=2001"), "");
        site.kill_and_start();
        let offset = if has_producer { 2000 } else { 2001 };
        assert_eq!(post(&site, &format!("/{fork}"), &[1]), (200, json!(offset)));
    }
}

#[test]
fn a_followed_files_lines_do_not_come_again_after_a_removal() {
    for (log, query) in [
        ("/s", "offset=1"),
        ("/s", "before=2"),
        ("", "offset=1"),
        ("", "before=2"),
    ] {
        let mut site = Site::new("native", &[]);
        let file = site.beside("app.log");
        site.create("s", &[], "");
        let resume = |site: &Site| {
            let url = if log.is_empty() {
                site.served().url.clone()
            } else {
                site.url("s")
            };
            let (code, said) = site.run("append", &[&url, &file, &"--resume"]);
            assert_eq!((code, said.lines().count()), (0, 1), "{said}");
        };
        add(&file, "1\n2\n");
        resume(&site);
        // Remove the stored positions, as if the follower was killed before it stored them.
        fs::remove_file(
            if log.is_empty() {
                site.dir.clone()
            } else {
                site.file("s", "")
            }
            .join("positions.json"),
        )
        .unwrap();
        site.ok(&format!("DELETE /v1/records{log}?{query}"), "");
        site.kill_and_start();
        add(&file, "3\n");
        resume(&site);
        assert_eq!(site.ok(&format!("GET /v1/info{log}"), "")["next_offset"], 3);
    }
}

#[test]
fn a_replay_does_not_join_a_cut_batch_with_the_next() {
    let mut site = Site::new("native", &[]);
    site.create("s", &[], "");
    for log in LOGS {
        post(&site, log, &[1, 2]);
        site.ok(&format!("DELETE /v1/records{log}?after=0"), "");
        assert_eq!(post(&site, log, &[2]), (200, json!(1)));
    }
    site.end(Signal::KILL);
    for directory in [site.file("s", ""), site.dir.clone()] {
        fs::remove_file(directory.join("state.json")).unwrap();
    }
    site.start();
    for log in LOGS {
        assert_eq!(post(&site, log, &[2]), (200, json!(1)));
    }
}

#[test]
fn a_position_follows_a_record_that_has_taken_a_cut_ones_offset() {
    let site = Site::new("native", &[]);
    let append = |sequence: u64| {
        let producer = json!({"id": base64("f#0123456789ab"), "sequence": sequence});
        let record = json!({"value": base64("1"), "producer": producer});
        site.ok("POST /v1/records", &record.to_string());
    };
    let position =
        || site.ok("POST /v1/positions", r#"{"origins":[""]}"#)["files"][0]["sequence"].take();
    [5, 6].into_iter().for_each(append);
    assert_eq!(position(), 6);
    site.ok("DELETE /v1/records?after=0", "");
    append(10);
    site.ok("DELETE /v1/records?before=2", "");
    assert_eq!(position(), 10);
}

#[test]
fn a_plain_read_from_the_beginning_returns_megabytes() {
    let batch = json!(vec!["x".repeat(1000); 1000]).to_string();
    let count = |site: &Site, query: &str| {
        site.ok(&format!("GET /v1/stream/s{query}"), "")
            .as_array()
            .unwrap()
            .len()
    };
    for (flags, expected) in [
        (&[][..], 4000..4001),
        (&["--catch-up-bytes-max", "2M"], 1800..2100),
        (&["--memory-max", "16M"], 2800..3200),
    ] {
        let mut site = Site::new(
            "native",
            &[flags, &["--segment-bytes-max", "1500000"]].concat(),
        );
        site.create("s", &[], "");
        (0..4).for_each(|_| assert_eq!(site.append("s", &batch), 204));
        site.kill_and_start();
        for query in ["", "?offset=-1"] {
            assert!(expected.contains(&count(&site, query)), "{flags:?}");
        }
        for query in ["?offset=-1&live=long-poll", "?offset=0_1"] {
            assert!(count(&site, query) < 1100);
        }
    }
    let site = Site::new("wasm", &[]);
    site.create("s", &[], "");
    for body in [&batch, &batch, r#""damaged""#, &batch] {
        site.append("s", body);
    }
    site.damage("s", "damaged");
    assert_eq!(count(&site, "?offset=-1"), 2000);
}
