//! Tests counts and offsets around removed records, tombstones and close markers.

use crate::{
    crowd::Crowd,
    program::{base64, json_lines, on_both_engines},
    served::{Site, at},
};

on_both_engines!(
    counts_leave_out_what_is_no_message,
    the_last_messages_are_found_in_the_files_and_the_journal,
    a_fork_begins_only_where_a_read_can,
);

const TOMBSTONE: &str = r#"{"key":"aw==","value":""}"#;

fn line(value: &str) -> String {
    format!("{{\"value\":\"{}\"}}\n", base64(value))
}

/// Returns the offsets of the records that `/v1/records` gives.
fn offsets(site: &Site, path: &str) -> Vec<u64> {
    let accept = [("accept", "application/x-ndjson")];
    let answer = site.send(&format!("GET /v1/records{path}"), &accept, "");
    let lines = json_lines(answer.0.body().as_bytes());
    let offset = |line: &serde_json::Value| line["offset"].as_u64().unwrap();
    lines.iter().map(offset).collect()
}

fn counts_leave_out_what_is_no_message(engine: &str) {
    const FAR: u64 = 1_000_000_000_000_000;
    let site = Site::new(engine, &[]);
    site.create("s", &[], "");
    for log in ["", "/s"] {
        let post = format!("POST /v1/records{log}");
        site.ok(&post, &["0", "1", "2", "3"].map(line).concat());
        site.ok(
            &format!("{post}?skip_to={FAR}"),
            &["4", "5"].map(line).concat(),
        );
        site.ok(&post, TOMBSTONE);
        for offset in [1, 3, FAR + 1] {
            site.ok(&format!("DELETE /v1/records{log}?offset={offset}"), "");
        }
        let kept = [0, 2, FAR, FAR + 2];
        for count in 0..6 {
            let last = &kept[kept.len().saturating_sub(count)..];
            assert_eq!(offsets(&site, &format!("{log}?last={count}")), last);
        }
    }
    site.close("s", "");
    for (count, last) in ["[]", "[4]", "[2,4]", "[0,2,4]", "[0,2,4]"]
        .iter()
        .enumerate()
    {
        assert_eq!(site.read(&format!("s?last={count}")), *last);
    }
    assert_eq!(site.read("s?last=2&live=long-poll"), "[2,4]");
    assert!(site.read("s?last=2&live=sse").contains("data:[2,4]\n"));
    assert!(
        site.read(&format!("s?last={}", u64::MAX))
            .starts_with("[0,")
    );
    // The tombstone counts towards `last`. The close marker is returned too, but does not count.
    assert_eq!(offsets(&site, "/s?last=3"), [2, FAR, FAR + 2, FAR + 3]);
    assert_eq!(
        site.run("tail", &[&site.url("s"), &"-n3"]),
        (0, "2\n4\n\n\n".to_owned())
    );
    assert_eq!(
        site.run("tail", &[&site.file("s", ""), &"-n3"]),
        (0, "2\n4\n\n\n".to_owned())
    );
}

fn the_last_messages_are_found_in_the_files_and_the_journal(engine: &str) {
    let mut site = Site::new(engine, &[]);
    site.create("chat", &[], "[0,1,2]");
    site.ok("DELETE /v1/records/chat?offset=2", "");
    Crowd::during(&mut site, 4, 12, |site, _| {
        let mut messages = vec![0, 1];
        for message in 3..12 {
            assert_eq!(site.append("chat", &message.to_string()), 204);
            site.ok("POST /v1/records/chat", TOMBSTONE);
            messages.push(message);
            for count in [1, messages.len() - 1] {
                let last = site.ok(&format!("GET /v1/stream/chat?last={count}"), "");
                assert_eq!(last, serde_json::json!(messages[messages.len() - count..]));
            }
        }
    });
}

fn a_fork_begins_only_where_a_read_can(engine: &str) {
    let site = Site::new(engine, &[]);
    let fork = |offset, sub_offset: &str| {
        let offset = at(offset);
        let headers = [
            ("stream-forked-from", "/v1/stream/s"),
            ("stream-fork-offset", &offset),
            ("stream-fork-sub-offset", sub_offset),
        ];
        let status = site.send("PUT /v1/stream/f", &headers, "").status();
        let messages = site.read("f");
        let is_created = site.send("DELETE /v1/stream/f", &[], "").status() == 204;
        assert_eq!(is_created, status == 201);
        is_created.then_some(messages).ok_or(status)
    };
    site.create("s", &[], "[0,1,2,3,4]");
    site.ok("DELETE /v1/records/s?before=5", "");
    assert_eq!(site.append("s", "[5,6,7]"), 204);
    site.ok("DELETE /v1/records/s?offset=6", "");
    site.ok("POST /v1/records/s", &format!("{TOMBSTONE}\n{}", line("9")));
    for offset in [0, 3, 4] {
        assert_eq!(site.get(&format!("s?offset={}", at(offset))).status(), 410);
        assert_eq!([fork(offset, "0"), fork(offset, "1")], [Err(410), Err(410)]);
    }
    for (offset, sub_offset, messages) in [
        (5, "0", "[]"),
        (5, "1", "[5]"),
        (7, "0", "[5]"),
        (7, "1", "[5,7]"),
    ] {
        assert_eq!(fork(offset, sub_offset).as_deref(), Ok(messages));
    }
    assert_eq!([fork(5, "2"), fork(6, "1")], [Err(410), Err(410)]);
    assert_eq!([fork(8, "1"), fork(10, "1")], [Err(400), Err(400)]);
    site.close("s", "");
    site.ok("DELETE /v1/records/s?before=11", "");
    assert_eq!(
        [fork(9, "0"), fork(10, "0")],
        [Err(410), Ok("[]".to_owned())]
    );
}
