//! Compares a mirror with its original after random operations on streams, in both directions.
//!
//! `PROGLOG_SEED` is the first seed, and `PROGLOG_MIRROR_ROUNDS` the number of seeds.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::{ControlFlow, Range},
    path::Path,
};

use fastrand::Rng;
use proglog::{GapCause, Offset, Options, Record};
use proglog_engine::{ErrorKind, Mode};
use proglog_harness::Server;
use proglog_server::{Home, Mirror};
use proglog_tests::{program::proglog, seeds};
use tempfile::tempdir;

use super::removals::{DROP_TOMBSTONES, catch_up, keyed, local, records, warns_of_keys};
use crate::store::{Store, on_each_store, serve};

on_each_store!(plain: a_copy_matches_its_original);

const NAMES: [&str; 3] = ["a", "b", "c"];
const STEPS: u64 = 150;
const COMPACTED: [(&str, &str); 2] = [("stream-compact", "key"), ("stream-tombstone-seconds", "0")];

fn a_copy_matches_its_original(store: &dyn Store) {
    seeds::for_each("MIRROR", 1, |rng| {
        let root = tempdir().unwrap();
        let (here, there) = (Side::Directory(root.path()), Side::Store(store));
        run(here, there, rng);
        run(there, here, rng);
    });
}

#[derive(Clone, Copy)]
enum Side<'a> {
    Directory(&'a Path),
    Store(&'a dyn Store),
}

impl Side<'_> {
    fn home(self, name: &str) -> Home {
        match self {
            Self::Directory(root) => local(&root.join(name)),
            Self::Store(store) => store.home(name),
        }
    }

    fn streams(self, server: &str) -> [Home; 3] {
        NAMES.map(|it| self.home(&format!("{server}/streams/{it}")))
    }

    fn serve(self, name: &str) -> Server {
        // A small `--segment-bytes-max` would make streams compact themselves in the background, during a comparison.
        let words = "serve --engine native --index-bytes-max 48 --dir".split(' ');
        match self {
            Self::Directory(root) => {
                Server::start(proglog().args(words).arg(root.join(name))).for_load()
            }
            Self::Store(store) => serve(store, &format!("--dir {name}")),
        }
    }

    fn can_rewrite(self) -> bool {
        !matches!(self, Self::Store(store) if !store.can_rewrite())
    }
}

/// What is known about one stream.
#[derive(Default)]
struct Model {
    /// The copy's records at the last comparison.
    copied: Vec<Record>,
    /// The copy's next offset at that time.
    end: u64,
    deleted_keys: BTreeSet<Vec<u8>>,
    /// The offsets that were redacted on request. If one was compacted before, its gap does not show the redaction.
    redacted: BTreeSet<u64>,
    /// Whether the stream was cut or deleted since then, so that the mirror may refuse it.
    has_diverged: bool,
}

fn run(from: Side<'_>, to: Side<'_>, rng: &mut Rng) {
    let original = format!("s{}", rng.u64(..));
    let (server, originals) = (from.serve(&original), from.streams(&original));
    let open = |copy: &str| Mirror::new(from.home(&original), to.home(copy), Options::new());
    let mut copy = format!("{original}-first");
    let (mut mirror, mut copies) = (open(&copy), to.streams(&copy));
    let mut models = NAMES.map(|_| Model::default());
    for step in 1..=STEPS {
        let at = rng.usize(..NAMES.len()).min(rng.usize(..NAMES.len()));
        let is_cut = operate(&server, NAMES[at], &mut models[at], step, rng);
        if !is_cut && step < STEPS && rng.u8(..10) > 0 {
            continue;
        }
        let mut has_warned = false;
        if rng.bool() {
            println!("interrupt and restart the mirror");
            let _ = mirror.catch_up(&mut |_| ControlFlow::Break(()));
            has_warned = warns_of_keys(&mirror);
            mirror = open(&copy);
        }
        let living = Vec::from_iter((0..NAMES.len()).filter(|&it| server.end(NAMES[it]).is_some()));
        let result = catch_up(&mut mirror);
        println!("mirror: {result:?}");
        if let Err(error) = &result {
            assert_eq!(error.kind(), ErrorKind::Conflict, "{error}");
        }
        if result.is_err() || has_warned || warns_of_keys(&mirror) {
            let may_warn = |&at: &usize| models[at].may_warn(&originals[at], to.can_rewrite());
            assert!(
                models.iter().any(|it| it.has_diverged)
                    || (result.is_ok() || !to.can_rewrite()) && living.iter().any(may_warn),
                "{result:?}"
            );
            copy = format!("{original}-{step}");
            (mirror, copies) = (open(&copy), to.streams(&copy));
            models = Default::default();
            catch_up(&mut mirror).unwrap();
        }
        assert_eq!(mirror.progress().lag, 0);
        for at in living {
            models[at].compare(
                &server,
                NAMES[at],
                [&originals[at], &copies[at]],
                to.can_rewrite(),
            );
        }
    }
    drop(mirror);
    let moved = to.serve(&copy);
    for name in NAMES.into_iter().filter(|it| server.end(it).is_some()) {
        let [expected, found] = [&server, &moved].map(|it| {
            let files = ["settings", "readers/r"]
                .map(|route| it.ask(&format!("GET /v1/{route}/{name}"), &[], ""));
            let summary = it.ask(&format!("GET /v1/summary/{name}"), &[], "");
            let files = files.map(|(status, body)| (status == 200).then_some(body));
            (
                files,
                (summary.0 == 200).then_some(summary.1),
                it.produce(name, "p", 0, "0"),
            )
        });
        assert_eq!(found, expected, "{name}");
    }
}

/// Sends a random request, which the server may refuse. Returns whether it has cut the stream.
fn operate(server: &Server, name: &str, model: &mut Model, step: u64, rng: &mut Rng) -> bool {
    let send = |line: &str, headers: &[(&str, &str)], body: &str| {
        let line = line.replace('*', name);
        let status = server.ask(&line, headers, body).0;
        println!("{line} {headers:?} {body}: {status}");
        status < 300
    };
    let Some(end) = server.end(name) else {
        match rng.u8(..5) {
            0 => send("POST /v1/removed/*", &[], ""),
            1 => send("DELETE /v1/removed/*", &[], ""),
            2 => send("PUT /v1/stream/*", &[("stream-forked-from", "a")], ""),
            3 => send("PUT /v1/stream/*", &COMPACTED, ""),
            _ => send("PUT /v1/stream/*", &[], "0"),
        };
        return false;
    };
    let end: u64 = end.split_once('_').unwrap().1.parse().unwrap();
    let (offset, value) = (rng.u64(end.saturating_sub(6)..=end), step.to_string());
    let key = rng.char('x'..='z').to_string();
    let remove = |how: &str| send(&format!("DELETE /v1/records/*?{how}={offset}"), &[], "");
    match rng.u8(..64) {
        0..14 => {
            send("POST /v1/records/*", &[], &keyed(&key, &value))
                && model.deleted_keys.remove(key.as_bytes())
        }
        14..24 => {
            send("POST /v1/records/*", &[], &keyed(&key, ""))
                && model.deleted_keys.insert(key.into())
        }
        24..34 => send("POST /v1/compact/*", &[], DROP_TOMBSTONES),
        34..38 => remove("before"),
        38..42 => remove("offset") && model.redacted.insert(offset),
        42 => send(&server.summary_request(name), &[], &value),
        43 => send(
            &(server.summary_request(name) + "&history=keep"),
            &[],
            &value,
        ),
        44..46 => send("DELETE /v1/summary/*", &[], ""),
        46 => send(
            "PUT /v1/readers/r/*",
            &[],
            &format!(r#"{{"offset":{offset}}}"#),
        ),
        47 => send("PATCH /v1/settings/*", &[], r#"{"ttl_seconds":9000}"#),
        48 => send("PATCH /v1/settings/*", &[], r#"{"retain_seconds":9000}"#),
        49 => server.produce(name, "p", 0, "0") == 200,
        50 if step > STEPS / 2 => send("POST /v1/stream/*", &[("stream-closed", "true")], ""),
        51 => {
            model.has_diverged = true;
            send("DELETE /v1/stream/*", &[], "")
        }
        52 if remove("after") => {
            model.has_diverged = true;
            send("POST /v1/stream/*", &[], &format!("[{step},{step}]"));
            return true;
        }
        _ => send("POST /v1/stream/*", &[], &format!("[{step},{step}]")),
    };
    false
}

impl Model {
    /// Returns whether the copy has a key that the original lacks, and that the mirror may be unable to remove.
    fn may_warn(&self, original: &Home, can_rewrite: bool) -> bool {
        let kept = records(original);
        let is_absent = |key| kept.iter().all(|it| it.key() != Some(key));
        let start = bounds(original).start;
        let must_stay = |it: &&Record| !can_rewrite || it.offset().0 < start;
        self.copied
            .iter()
            .filter(must_stay)
            .filter_map(|it| it.key())
            .any(is_absent)
    }

    fn compare(&mut self, server: &Server, name: &str, homes: [&Home; 2], can_rewrite: bool) {
        let ([original, copy], [offsets, copied]) = (homes.map(records), homes.map(bounds));
        let has = |record: &Record| copy.iter().any(|it| it.frame() == record.frame());
        assert_eq!(copied.end, offsets.end, "{name}");
        assert!(original.iter().all(has), "{name} lacks a record");
        if self.has_diverged {
            *self = Self::default();
        }
        let removals = server.json(&format!("GET /v1/removals/{name}"), "");
        let redacted: Vec<(u64, u64)> =
            serde_json::from_value(removals["redacted"].clone()).unwrap();
        let source = homes[0].open(Mode::Read, Options::new()).unwrap();
        let is_redacted_at = |offset: u64| {
            let gap = source.locate(Offset(offset)).ok().and_then(|it| it.gap);
            gap.is_some_and(|it| it.cause == GapCause::Redacted)
                || redacted.iter().any(|it| (it.0..=it.1).contains(&offset))
                || self.redacted.contains(&offset)
        };
        let is_redacted = |record: &Record| is_redacted_at(record.offset().0);
        assert!(
            !can_rewrite || !copy.iter().any(is_redacted),
            "{name} has a redacted record"
        );

        let has_summary = server.status(&format!("GET /v1/summary/{name}")) == 200;
        let (live, live_in_copy) = (live_keys(&original), live_keys(&copy));
        // Below the original's start, a summary has the state, and redacting a tombstone undoes its deletion.
        self.deleted_keys
            .retain(|key| match live_in_copy.get(&**key) {
                None => true,
                Some(&offset) => {
                    let has_redactions = (offset..offsets.end).any(is_redacted_at);
                    let is_excused = offset < offsets.start && (has_summary || has_redactions)
                        || has_redactions && !can_rewrite;
                    assert!(
                        live.contains_key(&**key) || is_excused,
                        "{name} has a deleted key at {offset}"
                    );
                    false
                }
            });
        for record in self.copied.iter().filter(|it| !has(it) && !is_redacted(it)) {
            let is_deleted = record.key().is_some_and(|it| !live.contains_key(it));
            assert!(
                is_deleted || has_summary && self.end < offsets.start,
                "{name} has lost {record:?}"
            );
        }
        (self.copied, self.end) = (copy, copied.end);
    }
}

fn bounds(home: &Home) -> Range<u64> {
    let log = home.open(Mode::Read, Options::new()).unwrap();
    log.lowest_offset().unwrap().0..log.next_offset().unwrap().0
}

/// Returns the keys that have a value, each with its offset.
fn live_keys(records: &[Record]) -> BTreeMap<&[u8], u64> {
    let last = BTreeMap::from_iter(records.iter().filter_map(|it| Some((it.key()?, it))));
    let live = last.into_iter().filter(|it| !it.1.value().is_empty());
    live.map(|(key, record)| (key, record.offset().0)).collect()
}
