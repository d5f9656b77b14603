//! Takes snapshots of logs and servers in random states, and restores them, also with a failure at each step.
//!
//! It needs a process of its own, and is a single test, because it replaces functions of the C library.
#![cfg(all(target_os = "linux", target_env = "gnu"))]

mod faults;
mod work;

use std::{
    collections::BTreeMap,
    fs,
    ops::Range,
    path::{Path, PathBuf},
};

use fastrand::Rng;
use proglog::{Log, Offset, Options};
use proglog_server::{Restore, write_archive};
use tempfile::TempDir;

use crate::faults::failing;

/// A log's offsets, and its records.
type Records = (Range<Offset>, Vec<(Offset, Vec<u8>)>);
/// The logs in a directory, by their names in `streams/`. The log at `/` has the empty name.
type Logs = BTreeMap<String, Records>;

#[test]
fn every_snapshot_restores_and_no_failure_loses_data() {
    proglog_seeds::for_each("RESTORE", 60, |random| {
        let has_streams = random.bool();
        let round = Round::new(has_streams, random);
        for is_piped in [false, true] {
            round.check(is_piped, 0..0);
        }
    });
    proglog_seeds::for_each("RESTORE_FAULT", 1, |random| {
        for (has_streams, is_piped) in [(false, false), (false, true), (true, false), (true, true)]
        {
            let (round, stride) = (Round::new(has_streams, random), proglog_seeds::stride());
            let mut steps = (random.u64(..stride as u64)..).step_by(stride);
            // One call fails, or all from there on, as if the process had been killed.
            let is_past_the_end = |it: &u64| {
                !(round.check(is_piped, *it..it + 1) && round.check(is_piped, *it..u64::MAX))
            };
            let steps = steps.find(is_past_the_end).unwrap();
            assert!(steps > 10, "the calls of the C library were not replaced");
        }
    });
}

/// A source, and a destination that has other records.
struct Round {
    root: TempDir,
    new: Logs,
    old: Logs,
}

impl Round {
    fn new(has_streams: bool, random: &mut Rng) -> Self {
        let root = tempfile::tempdir().unwrap();
        let [new, old] =
            [("new", ["both", "deleted"]), ("old", ["both", "added"])].map(|(label, streams)| {
                let (directory, streams) = (root.path().join(label), &streams[..]);
                work::create(
                    &directory,
                    if has_streams { streams } else { &[] },
                    label,
                    random,
                );
                logs(&directory).unwrap()
            });
        Self { root, new, old }
    }

    /// Takes a snapshot and restores it, each while these calls fail. Returns whether either has reached them.
    fn check(&self, is_piped: bool, calls: Range<u64>) -> bool {
        let (root, what) = (
            self.root.path(),
            format!("piped: {is_piped}, failing: {calls:?}"),
        );
        let place = tempfile::tempdir_in(root).unwrap();
        let [snapshot, data] = ["snapshot", "data"].map(|it| place.path().join(it));
        copy_directory(&root.join("old"), &data);
        let take = || match is_piped {
            true => {
                let mut archive = Vec::new();
                write_archive(&root.join("new"), &mut archive, &|_, _| ()).map(|_| Some(archive))
            }
            false => take_snapshot(&root.join("new"), &snapshot).map(|_| None),
        };
        let (taken, was_snapshot_struck) = failing(calls.clone(), take);
        assert_eq!(logs(&root.join("new")).as_ref(), Some(&self.new), "{what}");
        let archive = taken.unwrap_or_else(|_| match logs(&snapshot) {
            // Only the last sync has failed. Otherwise nothing may open the snapshot, and a repetition completes it.
            Some(found) => {
                assert_eq!(found, self.new, "{what}");
                None
            }
            None => {
                assert!(restore(&snapshot, None, &data).is_err(), "{what}");
                let _ = fs::remove_dir_all(snapshot.with_extension("unfinished"));
                take().expect(&what)
            }
        });

        let restore = || restore(&snapshot, archive.as_deref(), &data);
        let (restored, was_restore_struck) = failing(calls, restore);
        if let Err(error) = restored {
            assert!(was_restore_struck, "{what}: {error}");
            match logs(&data) {
                Some(found) => assert!(found == self.old || found == self.new, "{what}: {error}"),
                None => {
                    // The swap has begun, which only renames and removes.
                    assert!(
                        data.join(proglog::embed::CopyOwner::MARK).exists(),
                        "{what}: {error}"
                    );
                    let is_copying = ["copy ", "link "]
                        .iter()
                        .any(|it| error.to_string().contains(it));
                    assert!(!is_copying, "{what}: {error}");
                }
            }
            restore().expect(&what);
        }
        assert_eq!(logs(&data).as_ref(), Some(&self.new), "{what}");
        let removed = subdirectories(&data).filter(|it| it.0.starts_with(".removed-"));
        let removed = Vec::from_iter(removed.filter_map(|it| records(&it.1)));
        for (name, stream) in self.old.iter().filter(|it| !it.0.is_empty()) {
            assert!(removed.contains(stream), "{what}: {name} was not kept");
        }
        was_snapshot_struck || was_restore_struck
    }
}

fn take_snapshot(from: &Path, to: &Path) -> proglog_engine::Result<()> {
    let mut copy = proglog_server::DirectoryCopy::begin(from, to)?;
    copy.add_manifest();
    copy.copy_log()?;
    copy.copy_streams(&|_, _| ())?;
    copy.finish()
}

fn restore(snapshot: &Path, archive: Option<&[u8]>, server: &Path) -> proglog_engine::Result<()> {
    let restore = Restore {
        server,
        stream: None,
        may_be_incomplete: false,
        includes_unlisted: false,
        progress: &|_, _| (),
    };
    match archive {
        Some(mut archive) => restore.archive(&mut archive).map(drop),
        None => restore.directory(snapshot).map(drop),
    }
}

/// Returns `None` if a log cannot be opened.
fn logs(directory: &Path) -> Option<Logs> {
    let streams = subdirectories(directory).filter(|it| !it.0.starts_with('.'));
    let all = streams.chain([(String::new(), directory.to_owned())]);
    all.map(|(name, log)| Some((name, records(&log)?)))
        .collect()
}

fn records(directory: &Path) -> Option<Records> {
    let log = Log::open_read_only(directory, Options::new()).ok()?;
    let records = log.scan(..).map(Result::unwrap);
    let records = Vec::from_iter(records.map(|it| (it.offset(), it.value().to_vec())));
    Some((log.lowest_offset()..log.next_offset(), records))
}

fn subdirectories(server: &Path) -> impl Iterator<Item = (String, PathBuf)> {
    let entries = fs::read_dir(server.join("streams")).into_iter().flatten();
    let entries = entries.map(Result::unwrap).filter(|it| it.path().is_dir());
    entries.map(|it| (it.file_name().into_string().unwrap(), it.path()))
}

fn copy_directory(from: &Path, to: &Path) {
    fs::create_dir(to).unwrap();
    for entry in fs::read_dir(from).unwrap().map(Result::unwrap) {
        match entry.path().is_dir() {
            true => copy_directory(&entry.path(), &to.join(entry.file_name())),
            false => drop(fs::copy(entry.path(), to.join(entry.file_name())).unwrap()),
        }
    }
}
