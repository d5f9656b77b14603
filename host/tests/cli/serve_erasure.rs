//! A removed stream can be listed, redacted and brought back while it is kept. Afterwards no file has its records.

use std::{path::Path, process::Command};

use proglog_harness::wait_until;
use rustix::process::Signal;
use serde_json::json;

use crate::{
    crowd::Crowd,
    journal::mirror,
    program::on_both_engines,
    serve_limits::{self, Tenant},
    served::{Site, at},
};

on_both_engines!(
    only_what_living_forks_have_inherited_is_left,
    the_journal_keeps_no_erased_record,
    a_kept_stream_can_be_redacted_and_erased,
    a_redaction_removes_only_its_record_from_the_kept_relatives,
    a_stream_is_brought_back_while_the_server_runs,
    the_time_of_removal_selects_one_of_several_streams,
    a_stopped_servers_streams_are_brought_back,
    a_mirror_follows_an_erasure,
);

/// Returns the files below `directory` that have the text.
fn files_with(directory: &Path, text: &str) -> String {
    let found = Command::new("grep")
        .arg("-rlF")
        .arg(text)
        .arg(directory)
        .output();
    String::from_utf8(found.unwrap().stdout).unwrap()
}

impl Site {
    fn summarize(&self, stream: &str, offset: u64, summary: &str) {
        let removals = self.ok(&format!("GET /v1/removals/{stream}"), "");
        let (offset, revision) = (at(offset), removals["revision"].as_str().unwrap());
        let query = format!("offset={offset}&revision={revision}&history=keep");
        self.ok(&format!("PUT /v1/summary/{stream}?{query}"), summary);
    }

    /// Returns the names of the removed streams that the server keeps.
    pub(crate) fn kept(&self) -> Vec<String> {
        let page = self.ok("GET /v1/removed", "");
        let streams = page["streams"].as_array().unwrap().iter();
        streams
            .map(|it| it["name"].as_str().unwrap().to_owned())
            .collect()
    }
}

fn only_what_living_forks_have_inherited_is_left(engine: &str) {
    let mut site = Site::new(engine, &["--keep-removed", "0s"]);
    site.create("chat", &[], r#""shared""#);
    site.fork("branch", "chat");
    site.append("branch", r#""inherited""#);
    site.fork("twig", "branch");
    site.append("chat", r#""private of chat""#);
    site.append("branch", r#""private of branch""#);
    site.summarize("chat", 2, "private summary");
    site.ok("DELETE /v1/stream/chat", "");
    site.ok("PATCH /v1/settings/branch", r#"{"ttl_seconds":1}"#);
    wait_until("both are erased", || {
        files_with(&site.dir, "private").is_empty()
    });
    let copy = site.beside("copy");
    assert_eq!(site.run("snapshot", &[&site.dir, &copy]).0, 0);
    assert_eq!(site.run("verify", &[&copy]).0, 0);
    assert_eq!(files_with(&copy, "private"), "");
    site.kill_and_start();
    assert_eq!(site.read("twig"), r#"["shared","inherited"]"#);
    let statuses = [
        "GET /v1/stream/chat",
        "PUT /v1/stream/chat",
        "POST /v1/removed/chat",
    ];
    assert_eq!(
        statuses.map(|it| site.send(it, &[], "").status()),
        [410, 409, 404]
    );
    site.ok("DELETE /v1/stream/twig", "");
    wait_until("the last fork is erased", || {
        files_with(&site.dir, "shared").is_empty()
    });
    wait_until("the name is free", || site.get("chat").status() == 404);
}

fn the_journal_keeps_no_erased_record(engine: &str) {
    let mut site = Site::new(engine, &[]);
    Crowd::during(&mut site, 8, 32, |site, _| {
        wait_until("the journal has a record", || {
            site.send("PUT /v1/stream/chat", &[], "");
            site.append("chat", r#""private""#);
            !files_with(&site.dir.join("streams/.journal"), "private").is_empty()
        });
        site.ok("DELETE /v1/stream/chat", "");
        site.ok("DELETE /v1/removed/chat", "");
        assert_eq!(files_with(&site.dir, "private"), "");
    });
}

fn a_kept_stream_can_be_redacted_and_erased(engine: &str) {
    let site = Site::new(engine, &[]);
    for name in ["alone", "forked"] {
        site.create(
            name,
            &[],
            &format!(r#"["first of {name}","second of {name}"]"#),
        );
    }
    site.fork("fork", "forked");
    for name in ["alone", "forked"] {
        site.append(name, &format!(r#""last of {name}""#));
        site.ok(&format!("DELETE /v1/stream/{name}"), "");
        let url = site.url(name);
        assert_eq!(
            site.run("redact", &[&url, &"0"]),
            (0, "redacted 0\n".into())
        );
        assert_eq!(files_with(&site.dir, &format!("first of {name}")), "");
        assert_eq!(site.run("undelete", &[&url]).0, 0);
        assert_eq!(
            site.read(name),
            format!(r#"["second of {name}","last of {name}"]"#)
        );
        assert_eq!(site.run("delete", &[&url, &"--removed"]).0, 4);
        assert_eq!(site.run("delete", &[&url]).0, 0);
        assert_eq!(
            site.run("delete", &[&url, &"--removed"]),
            (0, format!("erased {name}\n"))
        );
        assert_eq!(files_with(&site.dir, &format!("last of {name}")), "");
        assert_eq!(site.run("undelete", &[&url]).0, 4);
    }
    assert_eq!(site.read("fork"), r#"["second of forked"]"#);
    assert_eq!(site.kept(), [""; 0]);
}

fn a_redaction_removes_only_its_record_from_the_kept_relatives(engine: &str) {
    let site = Site::new(engine, &[]);
    site.create("source", &[], "0");
    site.fork("early", "source");
    site.append("early", r#""precious""#);
    site.append("source", r#""private""#);
    site.fork("branch", "source");
    site.fork("twig", "branch");
    for name in ["early", "branch", "twig"] {
        site.ok(&format!("DELETE /v1/stream/{name}"), "");
    }
    // Without its source, the twig must still be found.
    site.ok("DELETE /v1/removed/branch", "");
    site.ok("DELETE /v1/records/source?offset=1", "");
    assert_eq!(files_with(&site.dir, "private"), "");
    site.ok("POST /v1/removed/early", "");
    assert_eq!(site.read("early"), r#"[0,"precious"]"#);
    site.ok("POST /v1/removed/twig", "");
    assert_eq!(site.read("twig"), "[0]");
}

#[test]
fn a_redaction_spares_the_other_records_of_the_streams_that_a_restore_has_replaced() {
    let mut site = Site::new("native", &[]);
    let backup = site.beside("backup");
    site.create("chat", &[], r#"["private",1]"#);
    site.create("summarized", &[], r#"["secret",1]"#);
    assert_eq!(site.run("snapshot", &[&site.dir, &backup]).0, 0);
    site.append("chat", "2");
    site.fork("branch", "chat");
    site.append("branch", "3");
    site.append("summarized", "2");
    site.summarize("summarized", 3, "state with secret");
    site.ok("DELETE /v1/records/summarized?before=3", "");
    site.stop();
    assert_eq!(site.run("restore", &[&backup, &"--dir", &site.dir]).0, 0);
    std::fs::remove_dir_all(backup).unwrap();
    site.start();
    let answer = site.ok("DELETE /v1/records/chat?offset=0", "");
    assert_eq!(answer["copies_left"], false);
    assert_eq!(files_with(&site.dir, "private"), "");
    let removed = site.ok("GET /v1/removed?prefix=chat", "");
    site.ok("DELETE /v1/stream/chat", "");
    let removed_ms = &removed["streams"][0]["removed_ms"];
    site.ok(
        &format!("POST /v1/removed/chat?removed_ms={removed_ms}"),
        "",
    );
    site.ok("POST /v1/removed/branch", "");
    assert_eq!(
        ["chat", "branch"].map(|it| site.read(it)),
        ["[1,2]", "[1,2,3]"]
    );

    let redact = || site.run("redact", &[&site.url("summarized"), &"0"]);
    let (code, said) = redact();
    assert!(
        code != 0 && said.contains(r#"version of "summarized""#),
        "{said}"
    );
    assert_ne!(files_with(&site.dir, "state with secret"), "");
    site.ok("DELETE /v1/removed/summarized", "");
    assert_eq!(redact().0, 0);
    assert_eq!(files_with(&site.dir, "secret"), "");
}

#[test]
fn a_redaction_spares_what_only_the_replaced_version_of_one_stream_has() {
    let mut site = Site::new("native", &[]);
    let backup = site.beside("backup");
    site.create("s", &[], "0");
    assert_eq!(site.run("snapshot", &[&site.dir, &backup]).0, 0);
    site.append("s", "123456789");
    site.stop();
    let restored = site.run(
        "restore",
        &[&backup, &"--dir", &site.dir, &"--stream", &"s"],
    );
    assert_eq!(restored.0, 0);
    site.start();
    site.append("s", "12");
    site.ok("DELETE /v1/records/s?offset=1", "");
    let removed_ms = &site.ok("GET /v1/removed", "")["streams"][0]["removed_ms"];
    site.ok("DELETE /v1/stream/s", "");
    site.ok(&format!("POST /v1/removed/s?removed_ms={removed_ms}"), "");
    assert_eq!(site.read("s"), "[0,123456789]");
}

fn a_stream_is_brought_back_while_the_server_runs(engine: &str) {
    let mut site = Site::new(engine, &[]);
    site.create("shop/orders", &[("stream-retain-bytes", "1000000")], "1");
    assert_eq!(site.produce("shop/orders", "till", 0, "2"), 200);
    let cursor = site
        .get("shop/orders")
        .header("stream-next-offset")
        .to_owned();
    site.create("trial", &[("stream-ttl", "1")], "3");
    site.ok("DELETE /v1/stream/shop/orders", "");
    wait_until("both are kept", || site.kept() == ["shop/orders", "trial"]);
    let (_, listed) = site.run(
        "list",
        &[&site.served().url, &"--removed", &"--prefix", &"shop/"],
    );
    assert!(
        listed.ends_with("  shop/orders\n") && listed.lines().count() == 1,
        "{listed}"
    );
    let (code, said) = site.run("undelete", &[&site.url("shop/orders")]);
    assert!(
        code == 0 && said.starts_with("brought back shop/orders: does not expire"),
        "{said}"
    );
    site.kill_and_start();
    assert_eq!(site.kept(), ["trial"]);
    assert_eq!(site.produce("shop/orders", "till", 0, "2"), 204);
    assert_eq!(site.produce("shop/orders", "till", 1, "4"), 200);
    assert_eq!(site.read(&format!("shop/orders?offset={cursor}")), "[4]");
    assert_eq!(site.ok("POST /v1/removed/trial", "")["ttl_seconds"], 1);
}

fn the_time_of_removal_selects_one_of_several_streams(engine: &str) {
    let site = Site::new(engine, &[]);
    for life in ["1", "2"] {
        site.create("s", &[], life);
        site.ok("DELETE /v1/stream/s", "");
    }
    site.create("s", &[], "3");
    let (code, said) = site.run("undelete", &[&site.url("s")]);
    assert!(
        code == 4 && said.contains("delete that one first"),
        "{said}"
    );
    site.ok("DELETE /v1/stream/s", "");
    let (_, listed) = site.run("list", &[&site.served().url, &"--removed"]);
    let (_, urls) = site.run("list", &[&site.served().url, &"--removed", &"--urls"]);
    assert_eq!(urls, site.url("s") + "\n");
    let times = Vec::from_iter(listed.lines().map(|it| it.split("  ").next().unwrap()));
    assert_eq!(
        site.run("undelete", &[&site.url("s"), &"--removed-at", &times[1]])
            .0,
        0
    );
    assert_eq!((site.read("s"), site.kept().len()), ("[2]".into(), 2));
}

fn a_stopped_servers_streams_are_brought_back(engine: &str) {
    let mut site = Site::new(engine, &[]);
    site.create("shop/orders", &[], "1");
    site.ok("DELETE /v1/stream/shop/orders", "");
    let stream = site.dir.join("streams/shop/orders");
    assert_eq!(site.run("undelete", &[&stream]).0, 5);
    site.end(Signal::KILL);
    let (_, listed) = site.run("list", &[&site.dir, &"--removed", &"--urls"]);
    assert_eq!(site.run("undelete", &[&listed.trim()]).0, 0);
    site.start();
    assert_eq!(site.read("shop/orders"), "[1]");
    assert_eq!(site.ok("GET /v1/removed", "")["streams"], json!([]));
}

fn a_mirror_follows_an_erasure(engine: &str) {
    let site = Site::new(engine, &[]);
    site.create("chat", &[], "1");
    site.fork("branch", "chat");
    site.append("chat", r#""private""#);
    let [early, late] = ["early", "late"].map(|it| site.beside(it));
    let catch_up = |copy| {
        let go_on = &mut |_| std::ops::ControlFlow::Continue(());
        mirror(&site.dir, copy).catch_up(go_on).unwrap();
    };
    catch_up(&early);
    assert_ne!(files_with(&early, "private"), "");
    site.ok("DELETE /v1/stream/chat", "");
    site.ok("DELETE /v1/removed/chat", "");
    for copy in [&early, &late] {
        catch_up(copy);
        assert_eq!(files_with(copy, "private"), "");
        assert_eq!(site.run("verify", &[copy]).0, 0);
        assert!(copy.join("streams/chat/stream.json").exists());
    }
}

#[test]
fn a_mirror_keeps_a_deleted_stream_for_as_long_as_the_original() {
    let site = Site::new("native", &[]);
    let copy = site.beside("copy");
    let mut mirror = mirror(&site.dir, &copy);
    let mut catch_up = || {
        let go_on = &mut |_| std::ops::ControlFlow::Continue(());
        mirror.catch_up(go_on).unwrap();
        assert_eq!(mirror.warnings(), [""; 0]);
    };
    for name in ["deleted", "reused"] {
        site.create(name, &[], &format!(r#"["private {name}","kept {name}"]"#));
    }
    catch_up();
    site.ok("DELETE /v1/stream/deleted", "");
    site.ok("DELETE /v1/records/deleted?offset=0", "");
    site.ok("DELETE /v1/stream/reused", "");
    site.create("reused", &[], "1");
    catch_up();
    assert_eq!(files_with(&copy, "private deleted"), "");
    for name in ["deleted", "reused"] {
        assert_ne!(files_with(&copy, &format!("kept {name}")), "");
        site.ok(&format!("DELETE /v1/removed/{name}"), "");
        catch_up();
        assert_eq!(files_with(&copy, &format!("kept {name}")), "");
    }
}

#[test]
fn a_redaction_reaches_only_descendants_and_the_callers_deleted_relatives() {
    let site = serve_limits::site(&[]);
    let rights = r#"{"user":"bob","read":["shared"],"admin":["bob/*"]}"#;
    let ask = |token: &str, request, body| {
        let answer = site.send(
            request,
            &[("authorization", &format!("Bearer {token}"))],
            body,
        );
        serde_json::from_str::<serde_json::Value>(answer.0.body()).unwrap()
    };
    let (bob, admin) = (ask("a", "POST /v1/tokens", rights), Tenant(&site, "a"));
    assert_eq!(admin.status("PUT /v1/stream/shared", "[0,1,2]"), 201);
    for (fork, source) in [
        ("sibling", "shared"),
        ("bob/sibling", "shared"),
        ("bob/source", "shared"),
        ("bob/copy", "bob/source"),
        ("child", "bob/copy"),
        ("grandchild", "child"),
    ] {
        assert_eq!(admin.create(fork, &[("stream-forked-from", source)]), 201);
    }
    let deleted = [
        ("grandchild", "[0,2]"),
        ("child", "[0,2]"),
        ("bob/sibling", "[0,2]"),
        ("bob/source", "[0,2]"),
        ("sibling", "[0,1,2]"),
        ("shared", "[0,1,2]"),
    ];
    for (name, _) in deleted {
        assert_eq!(admin.status(&format!("DELETE /v1/stream/{name}"), ""), 204);
    }
    let answer = ask(
        bob["token"].as_str().unwrap(),
        "DELETE /v1/records/bob/copy?offset=1",
        "",
    );
    assert_eq!(answer["copies_left"], true);
    for (name, expected) in deleted.into_iter().rev() {
        assert_eq!(admin.status(&format!("POST /v1/removed/{name}"), ""), 200);
        assert_eq!(admin.read(name), expected, "{name}");
    }
}

#[test]
fn an_erasure_keeps_the_files_that_proglog_has_not_written() {
    let mut site = Site::new("native", &[]);
    for name in ["plain", "forked"] {
        site.create(name, &[], r#""private""#);
    }
    site.fork("fork", "forked");
    site.stop();
    for name in ["plain", "forked"] {
        for file in ["notes.txt", "proglog.conf"] {
            std::fs::write(site.file(name, file), "my own").unwrap();
        }
    }
    site.start();
    let files_with = |text: &str| {
        let found = Command::new("grep")
            .args(["-rlF", text])
            .arg(&site.dir)
            .output();
        String::from_utf8(found.unwrap().stdout)
            .unwrap()
            .lines()
            .count()
    };
    for name in ["plain", "forked", "fork"] {
        site.ok(&format!("DELETE /v1/stream/{name}"), "");
        site.ok(&format!("DELETE /v1/removed/{name}"), "");
        assert_eq!(files_with("my own"), 4, "{name}");
    }
    assert_eq!(files_with("private"), 0);
    site.create("plain", &[], "");
}
