//! No route ignores a dry run or an `If-Match`, and a request whose condition holds succeeds.

use serde_json::json;

use crate::served::{Site, at};

const MESSAGES: &str = "[1,2,3]";

#[test]
fn a_dry_run_that_is_off_changes_nothing_about_a_request() {
    let site = Site::new("native", &[]);
    for value in ["false", "False", "0", "no", "OFF", "None", "null"] {
        site.create("a", &[], "");
        assert_eq!(
            site.append(&format!("a?dry_run={value}"), "1"),
            204,
            "{value}"
        );
        site.ok(&format!("DELETE /v1/stream/a?dryRun={value}"), "");
    }
    let large = "x".repeat(100_000);
    for body in [
        r#"{"dry_run":false}"#,
        r#"{"dry_run":0}"#,
        "dry_run=no",
        r#"{"dry_run":""}"#,
        "{dry_run:false}",
        "{}",
        "[",
        &large,
    ] {
        site.create("a", &[], "");
        site.ok("DELETE /v1/stream/a", body);
    }
}

#[test]
fn a_dry_run_in_the_body_of_a_deletion_is_refused() {
    let site = Site::new("native", &[]);
    site.create("a", &[], MESSAGES);
    site.ok(
        &format!("{}&history=keep", site.served().summary_request("a")),
        "6",
    );
    site.ok("PUT /v1/readers/r/a", r#"{"offset":1}"#);
    site.create("removed", &[], MESSAGES);
    site.ok("DELETE /v1/stream/removed", "");
    for request in [
        "DELETE /v1/stream/a",
        "DELETE /v1/records/a?before=3",
        "DELETE /v1/records/a?offset=1",
        "DELETE /v1/summary/a",
        "DELETE /v1/readers/r/a",
        "DELETE /v1/removed/removed",
        "POST /v1/removed/removed",
        "POST /v1/compact/a",
    ] {
        for body in [
            r#"{"dry_run": true}"#,
            r#"{"dryRun":"yes"}"#,
            "dry_run=1\n",
            "{dry_run:true}",
            r#"reason="old"&dry_run"#,
            "--x\r\nContent-Disposition: form-data; name=\"dry_run\"\r\n\r\ntrue\r\n--x--",
        ] {
            assert_eq!(
                site.send(request, &[], body).status(),
                400,
                "{request} {body}"
            );
        }
    }
    site.ok("POST /v1/removed/removed", "");
    assert_eq!([site.read("a"), site.read("removed")], [MESSAGES; 2]);
    assert_eq!(site.ok("GET /v1/summary/a", ""), 6);
}

#[test]
fn a_summary_can_be_changed_on_the_condition_of_its_own_tag() {
    let site = Site::new("native", &[]);
    site.create("a", &[], MESSAGES);
    site.ok(&site.served().summary_request("a"), "6");
    let tag = || {
        site.send("GET /v1/summary/a", &[], "")
            .header("etag")
            .to_owned()
    };
    let status = |request: &str, tag: &str| site.send(request, &[("if-match", tag)], "7").status();
    let first = tag();
    assert_eq!(status(&site.served().summary_request("a"), &first), 200);
    assert_eq!(status("DELETE /v1/summary/a", &first), 412);
    assert_eq!(status("DELETE /v1/summary/a", &tag()), 204);
}

#[test]
fn a_skip_without_records_may_expect_the_end_before_its_gap() {
    let site = Site::new("native", &[]);
    site.create("a", &[], MESSAGES);
    let skip = |expected: u64| {
        let request = format!("POST /v1/records/a?skip_to=9&expected_next_offset={expected}");
        let status = site.send(&request, &[], "").status();
        (status, site.ok("GET /v1/info/a", "")["next_offset"].clone())
    };
    assert_eq!(
        [2, 3, 3].map(skip),
        [(409, json!(3)), (200, json!(9)), (200, json!(9))]
    );
}

#[test]
fn the_offset_after_a_closing_record_is_the_end_of_the_stream() {
    let site = Site::new("native", &[]);
    site.create("a", &[], MESSAGES);
    site.close("a", "");
    let records = site.send(
        "GET /v1/records/a?from=0",
        &[("accept", "application/x-ndjson")],
        "",
    );
    let last = records.header("stream-next-offset");
    assert!(last.ends_with('4'), "{last}");
    for live in ["", "&live=long-poll"] {
        let read = site.get(&format!("a?offset={last}{live}"));
        assert_eq!(
            (read.status() / 100, read.header("stream-closed")),
            (2, "true"),
            "{live}"
        );
    }
    let events = site.read(&format!("a?offset={last}&live=sse"));
    assert!(events.contains(r#""streamClosed":true"#), "{events}");
    let events = site.served().ok(
        "POST /v1/follow",
        &json!({"streams": {"a": last}}).to_string(),
    );
    assert!(events.contains(r#""streamClosed":true"#), "{events}");
    assert_eq!(site.get(&format!("a?offset={}", at(5))).status(), 409);
    site.create(
        "fork",
        &[("stream-forked-from", "a"), ("stream-fork-offset", last)],
        "",
    );
    assert_eq!(site.read("fork"), MESSAGES);
    assert_eq!(
        site.send("DELETE /v1/stream/a", &[("if-match", last)], "")
            .status(),
        204
    );
}
