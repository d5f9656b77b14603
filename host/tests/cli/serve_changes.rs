//! `/v1/changes` and the catalog of a directory, with the real program and real files.

use std::{collections::BTreeMap, fs, process::Command, thread};

use proglog_harness::{Running, eventually, wait_until};
use rustix::process::Signal;
use serde_json::{Value, json};

use crate::{
    program::{on_both_engines, proglog},
    served::Site,
};

on_both_engines!(every_kind_of_change_is_named_with_the_streams_end);

/// A follower of the prefix `docs/`.
#[derive(Default)]
struct Feed {
    cursor: String,
    resets: usize,
}

impl Feed {
    /// Reads small pages until one is up to date. Returns the last change of each stream.
    fn catch_up(&mut self, site: &Site) -> BTreeMap<String, Value> {
        let mut changes = BTreeMap::new();
        loop {
            let page = site.ok(
                &format!(
                    "GET /v1/changes?prefix=docs/&limit=100&since={}",
                    self.cursor
                ),
                "",
            );
            self.cursor = page["cursor"].as_str().unwrap().to_owned();
            self.resets += usize::from(page["reset"] == true);
            let named = page["changes"].as_array().unwrap().iter();
            changes.extend(named.map(|it| (it["stream"].as_str().unwrap().to_owned(), it.clone())));
            if page["upToDate"] == true {
                return changes;
            }
        }
    }

    /// Checks that exactly these streams are named, each as it is now.
    #[track_caller]
    fn expect(&mut self, site: &Site, names: &[&str]) -> BTreeMap<String, Value> {
        let changes = self.catch_up(site);
        assert_eq!(Vec::from_iter(changes.keys()), names);
        for (name, change) in &changes {
            assert_eq!(
                change["streamNextOffset"].as_str(),
                site.served().end(name).as_deref()
            );
            assert_eq!(
                change["removal"].is_string() || change["unreadable"] == true,
                change["revision"].is_null()
            );
        }
        changes
    }
}

fn every_kind_of_change_is_named_with_the_streams_end(engine: &str) {
    let (mut site, mut feed) = (Site::new(engine, &[]), Feed::default());
    for name in ["docs/a", "docs/b", "docs", "other"] {
        site.create(name, &[], "[1,2,3]");
    }
    let first = feed.expect(&site, &["docs/a", "docs/b"]);
    site.read("docs/a");
    site.append("other", "4");
    feed.expect(&site, &[]);
    site.append("docs/a", "4");
    let appended = feed.expect(&site, &["docs/a"]);
    assert_eq!(appended["docs/a"]["revision"], first["docs/a"]["revision"]);
    let mut revisions = vec![first["docs/a"]["revision"].clone()];
    for rewrite in ["offset=0", "after=1"] {
        site.ok(&format!("DELETE /v1/records/docs/a?{rewrite}"), "");
        let revision = feed.expect(&site, &["docs/a"])["docs/a"]["revision"].clone();
        assert!(!revisions.contains(&revision));
        revisions.push(revision);
    }
    site.stop();
    site.start();
    feed.expect(&site, &[]);
    site.close("docs/b", "");
    assert_eq!(
        feed.expect(&site, &["docs/b"])["docs/b"]["streamClosed"],
        true
    );
    site.fork("docs/fork", "docs/b");
    site.ok("DELETE /v1/stream/docs/b", "");
    assert_eq!(
        feed.expect(&site, &["docs/b", "docs/fork"])["docs/b"]["removal"],
        "deleted"
    );
    site.create("docs/brief", &[("stream-ttl", "1")], "");
    eventually("the expiry is named", || {
        feed.catch_up(&site)
            .remove("docs/brief")
            .filter(|it| it["removal"] == "expired")
    });
    site.append("docs/a", "5");
    site.create("docs/late", &[], "");
    site.kill_and_start();
    let changes = feed.catch_up(&site);
    for name in ["docs/a", "docs/late"] {
        assert_eq!(
            changes[name]["streamNextOffset"].as_str(),
            site.served().end(name).as_deref()
        );
    }
    assert_eq!(feed.resets, 1);
}

#[test]
fn what_other_programs_do_to_many_streams_is_named() {
    let (mut site, mut feed) = (Site::new("native", &[]), Feed::default());
    thread::scope(|scope| {
        for first in 0..8 {
            let site = &site;
            scope.spawn(move || {
                (first..300)
                    .step_by(8)
                    .for_each(|it| site.create(&format!("docs/{it}"), &[], "1"))
            });
        }
    });
    site.fork("docs/fork", "docs/9");
    assert_eq!(feed.catch_up(&site).len(), 301);
    site.stop();
    let directory = |site: &Site, number: u32| site.dir.join(format!("streams/docs%2f{number}"));
    let line = site.beside("line");
    fs::write(&line, "2\n").unwrap();
    let append = |site: &Site, number| {
        assert_eq!(site.run("append", &[&directory(site, number), &line]).0, 0)
    };
    append(&site, 1);
    let aside = site.beside("aside");
    fs::rename(directory(&site, 2), &aside).unwrap();
    site.start();
    site.ok("DELETE /v1/stream/docs/9", "");
    assert_eq!(site.get("docs/9").status(), 410);
    let changes = feed.expect(&site, &["docs/1", "docs/2", "docs/9"]);
    assert_eq!(changes["docs/2"]["unreadable"], true);

    append(&site, 3);
    eventually("the command's append is named", || {
        feed.catch_up(&site)
            .remove("docs/3")
            .filter(|it| it["revision"].is_string())
    });
    fs::rename(aside, directory(&site, 2)).unwrap();
    assert_eq!(
        (site.read("docs/2"), site.read("docs/3")),
        ("[1]".into(), "[1,2]".into())
    );
    assert!(feed.catch_up(&site).contains_key("docs/2"));
    assert_eq!(feed.resets, 1);
    assert_eq!(
        site.ok("GET /v1/streams", "")["streams"]
            .as_array()
            .unwrap()
            .len(),
        300
    );
}

#[test]
fn a_cursor_is_refused_for_other_names_and_after_a_restore_by_copy() {
    let (mut site, mut feed) = (Site::new("native", &[]), Feed::default());
    site.create("docs/a", &[], "1");
    feed.expect(&site, &["docs/a"]);
    for query in [
        format!("prefix=d&since={}", feed.cursor),
        "since=%00.1-2-3".into(),
    ] {
        assert_eq!(
            site.ok(&format!("GET /v1/changes?{query}"), "")["reset"],
            true
        );
    }
    site.stop();
    let backup = site.beside("backup");
    assert!(
        Command::new("cp")
            .arg("-a")
            .args([&site.dir, &backup])
            .status()
            .unwrap()
            .success()
    );
    site.start();
    site.append("docs/a", "2");
    site.stop();
    fs::remove_dir_all(&site.dir).unwrap();
    fs::rename(backup, &site.dir).unwrap();
    site.start();
    feed.expect(&site, &["docs/a"]);
    assert_eq!(feed.resets, 2);
}

#[test]
fn live_followers_hear_of_changes() {
    let site = Site::new("native", &[]);
    site.create("docs/a", &[], "1");
    let mut events = site
        .served()
        .lines("/v1/changes?prefix=docs/&since=now&live=sse");
    let mut page = || {
        events
            .find_map(|it| serde_json::from_str::<Value>(it.strip_prefix("data:")?).ok())
            .unwrap()
    };
    let first = page();
    assert_eq!(first["changes"], json!([]));
    let mut list = Running::start(proglog(
        "native",
        "list",
        &[&site.served().url, &"--prefix", &"docs/", &"--follow"],
    ));
    assert_eq!(list.line().trim_end(), "changed  docs/a");
    thread::scope(|scope| {
        let request = format!(
            "GET /v1/changes?prefix=docs/&live=long-poll&since={}",
            first["cursor"].as_str().unwrap()
        );
        let site = &site;
        let polled = scope.spawn(move || site.ok(&request, ""));
        site.create("other", &[], "1");
        site.ok("DELETE /v1/stream/docs/a", "");
        wait_until("the long poll is answered", || polled.is_finished());
        let expected = json!([{"stream": "docs/a", "removal": "deleted"}]);
        assert_eq!(
            (&polled.join().unwrap()["changes"], &page()["changes"]),
            (&expected, &expected)
        );
    });
    assert_eq!(list.line().trim_end(), "removed  docs/a");
    list.signal(Signal::INT);
    assert_eq!(list.end().0, Some(0));
}

#[test]
fn a_direct_append_is_named_if_streams_is_a_symbolic_link() {
    let (mut site, mut feed) = (Site::new("native", &[]), Feed::default());
    site.create("docs/a", &[], "1");
    site.stop();
    let (link, target, input) = (
        site.dir.join("streams"),
        site.beside("disk"),
        site.beside("input"),
    );
    fs::rename(&link, &target).unwrap();
    std::os::unix::fs::symlink(&target, &link).unwrap();
    site.start();
    feed.catch_up(&site);
    fs::write(&input, "2\n").unwrap();
    let (code, said) = site.run("append", &[&link.join("docs%2fa"), &input]);
    assert_eq!(code, 0, "{said}");
    wait_until("the append is named", || {
        feed.catch_up(&site).contains_key("docs/a")
    });
}
