//! Tests commands on streams that have a summary.

use std::{ops::ControlFlow, path::Path};

use proglog::Options;
use proglog_engine::Mode;
use proglog_server::{EngineKind, Home, Mirror};
use rustix::process::Signal;
use serde_json::json;

use crate::{
    program::{on_both_engines, proglog},
    served::{Site, at},
    terminal::answer_prompt,
};

on_both_engines!(
    a_redaction_can_keep_the_only_copy_of_a_state,
    copies_of_a_stream_have_its_summary,
    no_change_deletes_the_only_copy_of_a_state_unasked,
    removals_in_a_streams_directory_withdraw_its_summary,
);

fn summarize(site: &Site, stream: &str, offset: u64, rest: &str, body: &str) {
    let removals = site.ok(&format!("GET /v1/removals/{stream}"), "");
    let (offset, revision) = (at(offset), removals["revision"].as_str().unwrap());
    site.ok(
        &format!("PUT /v1/summary/{stream}?offset={offset}&revision={revision}{rest}"),
        body,
    );
}

fn summary(site: &Site, stream: &str) -> Option<String> {
    let answer = site.send(&format!("GET /v1/summary/{stream}"), &[], "");
    (answer.status() != 404).then(|| answer.0.body().clone())
}

fn summary_in(server: &Path) -> Option<String> {
    let file = std::fs::read_to_string(server.join("streams/a/summary")).ok()?;
    Some(file.split_once('\n').unwrap().1.to_owned())
}

fn copies_of_a_stream_have_its_summary(engine: &str) {
    let site = Site::new(engine, &[]);
    site.create("a", &[], "[0,1]");
    let [mirrored, snapshot] = ["mirrored", "snapshot"].map(|it| site.beside(it));
    let [from, to] = [&site.dir, &mirrored].map(|it| Home::directory(EngineKind::Native, it));
    let mut mirror = Mirror::new(from, to, Options::new());
    let mut catch_up = || mirror.catch_up(&mut |_| ControlFlow::Continue(())).unwrap();
    catch_up();
    // The summary replaces a record that the mirror has not copied.
    site.append("a", "2");
    summarize(&site, "a", 3, "", "sum 3");
    for (name, messages) in [("empty", "[]"), ("later", "[3]")] {
        let file = site.beside(name);
        assert_eq!(site.run("export", &[&site.url("a"), &file]).0, 0);
        site.create(name, &[], "");
        let (code, said) = site.run(
            "import",
            &[&site.url(name), &file, &"--append", &"--keep-gaps"],
        );
        assert!(code == 0 && !said.contains("summary"), "{said}");
        assert_eq!(
            (summary(&site, name).as_deref(), &*site.read(name)),
            (Some("sum 3"), messages)
        );
        // A plain log cannot store the summary, which alone has the state of the first records.
        let (code, said) = site.run("import", &[&file.with_extension("log"), &file]);
        assert!(
            code == 4 && said.contains("not the export's summary"),
            "{said}"
        );
        let (code, said) = site.run("import", &[&site.beside("merged"), &file, &"--renumber"]);
        assert!(code == 0 && said.contains("summary was left out"), "{said}");
        site.append("a", "3");
    }
    catch_up();
    let (code, said) = site.run("snapshot", &[&site.dir, &snapshot]);
    assert!(
        code == 0 && said.starts_with("copied 3 streams\n"),
        "{said}"
    );
    for copy in [&mirrored, &snapshot] {
        let home = Home::directory(EngineKind::Native, copy.join("streams/a"));
        let log = home.open(Mode::Read, Options::new()).unwrap();
        assert_eq!(
            (log.lowest_offset().unwrap().0, log.next_offset().unwrap().0),
            (3, 5)
        );
        assert_eq!(summary_in(copy).as_deref(), Some("sum 3"));
    }
    site.ok("DELETE /v1/summary/a", "");
    catch_up();
    assert_eq!(summary_in(&mirrored), None);
}

fn removals_in_a_streams_directory_withdraw_its_summary(engine: &str) {
    let mut site = Site::new(engine, &[]);
    for (stream, rest) in [("gone", ""), ("cut", "&history=keep"), ("spared", "")] {
        site.create(stream, &[], "[0,1]");
        summarize(&site, stream, 2, rest, "sum");
        site.append(stream, "2");
    }
    site.end(Signal::TERM);
    let directory = |stream| site.dir.join("streams").join(stream);
    let (code, said) = site.run("redact", &[&directory("gone"), &"1"]);
    assert!(code != 0 && said.contains("--keep-state=false"), "{said}");
    let (code, said) = site.run(
        "redact",
        &[&directory("gone"), &"1", &"--json", &"--keep-state=false"],
    );
    assert!(
        code == 0 && said.contains(r#""history_gone":true"#),
        "{said}"
    );
    assert_eq!(
        site.run("truncate", &[&directory("cut"), &"--after", &"0"])
            .0,
        0
    );
    assert_eq!(site.run("redact", &[&directory("spared"), &"2"]).0, 0);
    site.start();
    site.append("cut", "[1,2]");
    let summaries = ["gone", "cut", "spared"].map(|it| summary(&site, it));
    assert_eq!(summaries, [None, None, Some("sum".to_owned())]);
    assert_eq!(
        site.ok("GET /v1/removals/spared", "")["gaps"],
        json!([[2, 2, 4]])
    );
}

#[test]
fn a_copy_between_streams_directories_has_the_summary() {
    let mut site = Site::new("native", &[]);
    site.create("a", &[], "[0,1]");
    site.create("copy", &[], "");
    summarize(&site, "a", 2, "", "sum");
    site.append("a", "2");
    site.end(Signal::TERM);
    site.copy(&site.file("a", ""), &site.file("copy", ""), &[]);
    site.cut_short("a", "summary");
    let (code, said) = site.run("export", &[&site.file("a", "")]);
    assert!(code == 0 && said.contains("lacks the summary"), "{said}");
    site.start();
    assert_eq!(summary(&site, "copy").as_deref(), Some("sum"));
    assert_eq!(site.read("copy"), "[2]");
}

fn a_redaction_can_keep_the_only_copy_of_a_state(engine: &str) {
    let site = Site::new(engine, &[]);
    let summarize = |name: &str, more: &str, state: &str| {
        let removals = site.ok(&format!("GET /v1/removals/{name}"), "");
        let (offset, revision) = (crate::served::at(2), removals["revision"].as_str().unwrap());
        site.ok(
            &format!("PUT /v1/summary/{name}?offset={offset}&revision={revision}{more}"),
            state,
        );
    };
    site.create("s", &[], "[1,2]");
    summarize("s", "", "3");
    site.fork("f", "s");
    for name in ["s", "f"] {
        let (code, said) = site.run("redact", &[&site.url("s"), &"0", &"--keep-state"]);
        assert!(
            code != 0 && said.contains(&format!("summary of {name:?}")),
            "{said}"
        );
        assert_eq!(site.ok(&format!("GET /v1/summary/{name}"), ""), 3);
        summarize(name, "&without=0", "2");
    }
    let copy = site.beside("copy");
    assert_eq!(site.run("snapshot", &[&site.dir, &copy]).0, 0);
    for (offset, is_corrected) in [("1", false), ("0", true)] {
        let (code, said) = site.run(
            "redact",
            &[&copy.join("streams/s"), &offset, &"--keep-state"],
        );
        assert!(
            (code == 0) == is_corrected && copy.join("streams/s/summary").exists(),
            "{said}"
        );
    }
    site.ok("DELETE /v1/records/s?offset=0&keep_state=true", "");
    for name in ["s", "f"] {
        assert_eq!(site.ok(&format!("GET /v1/summary/{name}"), ""), 2);
        assert_eq!(
            site.ok(&format!("GET /v1/removals/{name}"), "")["redacted"].to_string(),
            "[[0,0]]"
        );
    }
    for (typed, status) in [("", 200), ("y", 404)] {
        let redact = proglog(engine, "redact", &[&site.url("f"), &"1"]);
        answer_prompt(redact, "[y/N]", typed);
        assert_eq!(site.send("GET /v1/summary/f", &[], "").status(), status);
    }
    assert_eq!(
        site.send("DELETE /v1/records/s?offset=1", &[], "").status(),
        409
    );
    let (code, said) = site.run("redact", &[&site.url("s"), &"1"]);
    assert!(code != 0 && said.contains("--keep-state=false"), "{said}");
    assert_eq!(site.ok("GET /v1/summary/s", ""), 2);
    assert_eq!(
        site.run("redact", &[&site.url("s"), &"1", &"--keep-state=false"])
            .0,
        0
    );
    assert_eq!(site.send("GET /v1/summary/s", &[], "").status(), 404);
}

fn no_change_deletes_the_only_copy_of_a_state_unasked(engine: &str) {
    let mut site = Site::new(engine, &[]);
    site.create("s", &[], "[0,1]");
    summarize(&site, "s", 2, "", "2");
    site.append("s", "[2,3,4]");
    summarize(&site, "s", 4, "&history=keep", "4");
    let status = |site: &Site, request| site.send(request, &[], "").status();
    assert_eq!(status(&site, "DELETE /v1/records/s?after=2"), 409);
    assert_eq!(status(&site, "DELETE /v1/records/s?after=3"), 200);
    site.ok("DELETE /v1/stream/s", "");
    assert_eq!(status(&site, "DELETE /v1/records/s?offset=2"), 409);
    site.ok("POST /v1/removed/s", "");
    site.stop();
    let (code, said) = site.run("truncate", &[&site.file("s", ""), &"--after=2"]);
    assert!(code != 0 && said.contains("--keep-state=false"), "{said}");
    site.start();
    assert_eq!(summary(&site, "s").as_deref(), Some("4"));
    assert_eq!(
        site.run(
            "truncate",
            &[&site.url("s"), &"--after=2", &"--keep-state=false"]
        )
        .0,
        0
    );
    assert_eq!(summary(&site, "s"), None);
}

#[test]
fn a_truncation_says_when_the_summary_goes() {
    let mut site = Site::new("native", &[]);
    site.create("s", &[], "[0,1,2,3]");
    summarize(&site, "s", 2, "&history=keep", "state");
    let check = |site: &Site, log: &str| {
        for (limit, goes) in [
            ("--before=3", false),
            ("--before=4", true),
            ("--after=1", false),
            ("--after=0", true),
        ] {
            let (code, said) = site.run("truncate", &[&log, &limit, &"--dry-run"]);
            assert_eq!(
                (code, said.contains("with the summary")),
                (0, goes),
                "{limit}: {said}"
            );
        }
    };
    check(&site, &site.url("s"));
    site.stop();
    let directory = site.file("s", "");
    check(&site, directory.to_str().unwrap());
    let (_, said) = site.run("truncate", &[&directory, &"--before=4", &"--json"]);
    assert!(said.contains(r#""summary":true"#), "{said}");
    assert!(!site.file("s", "summary").exists());
}

#[test]
fn the_librarys_redaction_reports_a_summary_that_may_have_the_record() {
    let mut site = Site::new("native", &[]);
    site.create("a", &[], "[0,1,2,3,4,5]");
    summarize(&site, "a", 4, "&without=1", "the state");
    site.stop();
    for (kind, offsets) in [
        (EngineKind::Native, [0, 1, 4]),
        (EngineKind::Wasm, [2, 3, 5]),
    ] {
        let home = Home::directory(kind, site.file("a", ""));
        let log = home.open(Mode::Write, Options::new()).unwrap();
        for offset in offsets {
            let is_left = log.redact(proglog::Offset(offset)).unwrap();
            assert_eq!(is_left, offset < 4 && offset != 1, "{offset}");
        }
        log.close().unwrap();
    }
}
