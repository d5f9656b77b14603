//! A reader of a stream gets each message once and in order, or an error.

use std::{
    io::Read,
    sync::atomic::{AtomicBool, Ordering::Relaxed},
    thread,
};

use rustix::process::Signal;

use crate::{
    program::on_both_engines,
    served::{Site, at},
};

on_both_engines!(
    a_stream_that_was_closed_after_a_redaction_ends,
    events_end_with_an_error_where_a_cut_has_replaced_messages,
    an_offset_is_refused_once_other_messages_have_it,
    a_named_reader_skips_nothing_after_a_kill,
    a_named_reader_learns_how_many_offsets_were_removed,
    a_read_at_now_has_no_messages_while_others_append,
);

/// Returns the stream's next offset after a full read.
fn end(site: &Site, stream: &str) -> String {
    site.get(stream).header("stream-next-offset").to_owned()
}

fn a_stream_that_was_closed_after_a_redaction_ends(engine: &str) {
    let site = Site::new(engine, &[]);
    site.create("a", &[], "[0,1,2]");
    site.ok("DELETE /v1/records/a?offset=2", "");
    site.close("a", "");
    for from in ["-1".to_owned(), at(2)] {
        assert_eq!(
            site.get(&format!("a?offset={from}"))
                .header("stream-closed"),
            "true"
        );
        assert_eq!(
            site.read(&format!("a?offset={from}&live=sse"))
                .matches("event: control")
                .count(),
            1
        );
    }
}

fn events_end_with_an_error_where_a_cut_has_replaced_messages(engine: &str) {
    let site = Site::new(engine, &[]);
    site.create("a", &[], "");
    for n in 0..40 {
        site.append(
            "a?durability=written",
            &format!("\"old{n} {}\"", "x".repeat(900_000)),
        );
    }
    let mut events = ureq::get(site.url("a?offset=-1&live=sse"))
        .call()
        .unwrap()
        .into_body()
        .into_reader();
    events.read_exact(&mut vec![0; 2_000_000]).unwrap();
    site.ok("DELETE /v1/records/a?after=0", "");
    site.close("a", &serde_json::json!(vec!["new"; 50]).to_string());
    let mut rest = String::new();
    events.read_to_string(&mut rest).unwrap();
    assert!(!rest.contains("\"new\""));
    assert!(
        rest.split_once("event: error")
            .unwrap()
            .1
            .contains("offset_out_of_range")
    );
}

fn an_offset_is_refused_once_other_messages_have_it(engine: &str) {
    let mut site = Site::new(engine, &[]);
    let names = ["cut", "again", "lost", "restored"];
    for name in names {
        site.create(name, &[], "0");
    }
    let (early, backup) = (names.map(|name| end(&site, name)), site.beside("backup"));
    assert_eq!(site.run("snapshot", &[&site.dir, &backup]).0, 0);
    for name in names {
        site.append(&format!("{name}?durability=buffered"), "[1,2]");
    }
    let late = names.map(|name| end(&site, name));
    site.ok("DELETE /v1/records/cut?after=0", "");
    site.ok("DELETE /v1/stream/again", "");
    site.create("again", &[], "0");
    site.kill_and_start();
    for ((name, early), late) in names.into_iter().zip(early).zip(late) {
        if name == "restored" {
            site.end(Signal::TERM);
            site.dir.clone_from(&backup);
            site.start();
        }
        site.append(name, "[7,8]");
        let refused = site.send(
            &format!("POST /v1/stream/{name}"),
            &[("if-match", &late)],
            "9",
        );
        assert_eq!(
            [
                site.get(&format!("{name}?offset={late}")).status(),
                refused.status()
            ],
            [409, 412],
            "{name}"
        );
        assert_eq!(
            site.get(&format!("{name}?offset={early}")).status(),
            if name == "again" { 409 } else { 200 }
        );
        assert_eq!(site.read(&format!("{name}?offset={}", at(1))), "[7,8]");
        assert!(end(&site, name) > late, "offsets compare as text");
    }
}

fn a_named_reader_skips_nothing_after_a_kill(engine: &str) {
    let mut site = Site::new(engine, &[]);
    site.create("a", &[], "0");
    site.append("a?durability=buffered", "[1,2,3,4]");
    site.ok("PUT /v1/readers/r/a", r#"{"offset":5}"#);
    site.kill_and_start();
    site.append("a", "[5,6,7,8,9,10]");
    assert_eq!(site.read("a?reader=r"), "[5,6,7,8,9,10]");
}

fn a_named_reader_learns_how_many_offsets_were_removed(engine: &str) {
    let site = Site::new(engine, &[]);
    site.create("a", &[], "[0,1,2,3,4]");
    site.ok("PUT /v1/readers/r/a", r#"{"offset":1}"#);
    site.ok("DELETE /v1/records/a?before=5", "");
    site.close("a", "5");
    for path in [
        "stream/a?reader=r",
        "stream/a?reader=r&live=long-poll",
        "stream/a?reader=r&live=sse",
    ] {
        assert_eq!(
            site.send(&format!("GET /v1/{path}"), &[], "")
                .header("stream-skipped"),
            "4",
            "{path}"
        );
    }
    assert_eq!(site.get("a?reader=new").header("stream-skipped"), "");
}

fn a_read_at_now_has_no_messages_while_others_append(engine: &str) {
    let (site, is_done) = (Site::new(engine, &[]), AtomicBool::new(false));
    site.create("a", &[], "");
    let answers: Vec<_> = thread::scope(|scope| {
        for _ in 0..3 {
            scope.spawn(|| {
                while !is_done.load(Relaxed) {
                    assert_eq!(site.append("a?durability=written", "1"), 204);
                }
            });
        }
        let answers = (0..300).map(|_| site.read("a?offset=now")).collect();
        is_done.store(true, Relaxed);
        answers
    });
    assert!(answers.iter().all(|it| it == "[]"));
}
