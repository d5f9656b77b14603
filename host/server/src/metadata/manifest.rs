//! `streams.manifest`: what a snapshot holds, so that a copy which was cut off is not taken for whole.
//!
//! The directory and each stream have the empty file [`SIGN`] too, because the manifest itself may be missing. Without
//! either, the snapshot is from an earlier release. A copy that a server has used is no snapshot any
//! more. The core removes both files from the snapshot of a single log before an append or a truncation. It
//! writes and reads the entry of such a log itself, so keep the order of the fields: see `FORMAT.md`, "Snapshots".

mod relisting;
mod snapshot;

use std::collections::{BTreeMap, BTreeSet, HashSet};

use percent_encoding::percent_decode_str;
pub(crate) use proglog::embed::{MANIFEST_FILE as FILE, MANIFEST_SIGN as SIGN};
use proglog::{
    Offset,
    embed::{STATE_FILES, StateFile},
};
use proglog_engine::home::STREAMS;
use serde::{Deserialize, Serialize};

pub(crate) use self::relisting::{Relisting, add_stream, amend};
use self::snapshot::{FailedRead, Snapshot};
use super::{checkpoint, lost, summary};
use crate::{Error, ErrorKind, Home, Result, hash, metrics::METRICS, storage::home::CONFIG_FILE};

/// A sentence for each incomplete log, by its name in `streams/`. The empty name stands for the top directory.
pub(crate) type Lacks = BTreeMap<String, String>;

/// The streams and files that a snapshot's directory has, but that do not belong to it. A transfer that deletes nothing
/// leaves them from an older snapshot. Each is a path from [`path_in`].
pub(crate) type Outdated = BTreeSet<String>;

#[derive(Clone, Default, Serialize, Deserialize)]
pub(crate) struct Manifest {
    /// Has the keys of [`Lacks`].
    logs: BTreeMap<String, ListedLog>,
    /// The earlier losses, which the files no longer show after a repair or a copy.
    pub(crate) lacked: Lacks,
    is_served: bool,
    /// The names of the streams that had lost their `stream.json`. Any other log without one may be a stray.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub(crate) unconfigured: BTreeSet<String>,
    /// What [`Manifest::add`] leaves out, so that it stays outdated after a copy or a change.
    #[serde(skip)]
    outdated: Outdated,
}

#[derive(Clone, Default, Serialize, Deserialize)]
struct ListedLog {
    /// Each file's size.
    files: BTreeMap<String, u64>,
    /// The [`StateFile::digest`] of each state file.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    digests: BTreeMap<String, u64>,
    /// `None` if the log could not be opened.
    end: Option<Offset>,
    /// The hash of `state.json`, which a redaction changes before it withdraws the summary.
    state: Option<u64>,
}

impl Manifest {
    /// Begins the manifest for a copy of a snapshot or of one of its streams. Returns `None` for any other directory.
    pub(crate) fn for_copy_of(home: &Home) -> Result<Option<Self>> {
        let outdated = outdated(home)?;
        Ok(lacks(home)?.map(|lacked| Self {
            lacked,
            outdated,
            ..Self::default()
        }))
    }

    /// Lists files of the log with this name, by their sizes. `read` returns the content of a file that is no segment's.
    pub(crate) fn add(
        &mut self,
        name: &str,
        mut sizes: BTreeMap<String, u64>,
        end: Option<Offset>,
        read: impl Fn(&str) -> Option<Vec<u8>>,
    ) {
        let is_current = |file: &str| !self.outdated.contains(&path_in(name, file));
        if is_current("") {
            sizes.retain(|it, _| lost::is_copied(it) && is_current(it));
            let log = self.logs.entry(name.to_owned()).or_default();
            if sizes.contains_key(summary::FILE) {
                log.state = read(checkpoint::FILE).map(|it| hash(&it));
            }
            for file in STATE_FILES.iter().filter(|it| sizes.contains_key(it.name)) {
                let digest = StateFile::digest(&read(file.name).unwrap_or_default());
                log.digests.insert(file.name.to_owned(), digest);
            }
            log.end = log.end.or(end);
            log.files.append(&mut sizes);
        }
    }

    /// Lists all logs in a directory, and durably stores the manifest there.
    pub(crate) fn write_to(mut self, home: &Home) -> Result<()> {
        Snapshot::at(home).map_or(Ok(()), |it| it.list(&mut self))
    }
}

/// Returns the path of a log's file within a snapshot. Without a `file`, a stream's path ends with a slash.
pub(crate) fn path_in(log: &str, file: &str) -> String {
    match log {
        "" => file.to_owned(),
        _ => format!("{STREAMS}/{log}/{file}"),
    }
}

/// Returns what a snapshot or one of its streams lacks, or `None` if the directory has no manifest to tell that.
pub(crate) fn lacks(home: &Home) -> Result<Option<Lacks>> {
    Ok(Snapshot::open(home)?.map(|(snapshot, mut manifest)| {
        let mut lacks = snapshot.lacks(&manifest, &FailedRead::default());
        let is_lost = manifest.logs.is_empty();
        (manifest.lacked).retain(|it, _| is_lost || snapshot.includes(it));
        lacks.append(&mut manifest.lacked);
        lacks
    }))
}

/// Returns whether the directory is a snapshot that nothing has used as its live data.
pub(crate) fn is_snapshot(home: &Home) -> bool {
    matches!(Snapshot::open(home), Ok(Some(_)))
}

/// Returns what is outdated in a snapshot or in one of its streams, relative to `home`.
pub(crate) fn outdated(home: &Home) -> Result<Outdated> {
    let Some((snapshot, manifest)) = Snapshot::open(home)? else {
        return Ok(Outdated::new());
    };
    let prefix = path_in(snapshot.only.as_deref().unwrap_or_default(), "");
    let paths = snapshot.outdated(&manifest)?.into_iter();
    let paths = paths.filter_map(|it| it.strip_prefix(&prefix).map(str::to_owned));
    Ok(paths.filter(|it| !it.is_empty()).collect())
}

/// Returns the names of the logs that were streams when a snapshot was taken. `None` without a valid manifest.
pub(crate) fn stream_names(home: &Home) -> Option<HashSet<String>> {
    let Manifest {
        logs, unconfigured, ..
    } = Snapshot::at(home)?.read().ok()??;
    let streams = logs
        .iter()
        .filter(|it| it.1.files.contains_key(CONFIG_FILE));
    let names = streams.map(|it| percent_decode_str(it.0).decode_utf8_lossy().into_owned());
    (!logs.is_empty()).then(|| names.chain(unconfigured).collect())
}

/// Fails if anything is lacking.
pub(crate) fn require_none(home: &Home, lacks: &Lacks) -> Result<()> {
    lacks.is_empty().then_some(()).ok_or_else(|| {
        let message = format!(
            "the snapshot {home} is incomplete: {}; copy it again, use an older one, or accept the loss with `proglog restore --incomplete`",
            lost::enumerate(lacks.values())
        );
        Error::new(ErrorKind::Corrupt, message)
    })
}

/// Reports and stores what a snapshot lacks, before a server changes its files. Returns the cause of a lasting alarm.
pub(crate) fn note_lacks(home: &Home) -> Result<Option<String>> {
    let mut inherited = inherited_lacks(home);
    if let Some((snapshot, lacked)) = Snapshot::at(home).zip(lacks(home)?)
        && let Err(error) = require_none(home, &lacked)
    {
        METRICS.report_damage("start", &error);
        inherited.clone_from(&lacked);
        let manifest = snapshot.read()?.unwrap_or_default();
        let stored = snapshot.store(&Manifest { lacked, ..manifest });
        stored.unwrap_or_else(|error| {
            tracing::warn!("{error}; the next start may not report that loss")
        });
    }
    Ok(inherited.pop_first().map(|(_, lack)| {
        format!("{lack}; restore a whole snapshot, or stop the server and accept the loss with `proglog repair`")
    }))
}

/// Returns the losses that are stored in a directory's manifest, even if it was served since. `None` if it never was a snapshot.
pub(crate) fn earlier_lacks(home: &Home) -> Result<Option<Lacks>> {
    let content = home.backend.read(FILE)?;
    let parse = |it: Vec<u8>| {
        home.parse_json::<Manifest>(FILE, &it)
            .unwrap_or_default()
            .lacked
    };
    Ok(content.or(home.backend.read(SIGN)?).map(parse))
}

/// Returns what a server's directory lacked while it was a snapshot, until that is [accepted](accept_lacks).
pub(crate) fn inherited_lacks(home: &Home) -> Lacks {
    let is_served = home.disk.is_some() && Snapshot::at(home).is_none();
    // Ignore errors: the streams work without a manifest.
    let mut lacks = is_served
        .then(|| earlier_lacks(home).ok()?)
        .flatten()
        .unwrap_or_default();
    (lacks.values_mut())
        .for_each(|it| it.insert_str(0, "this directory was an incomplete snapshot: "));
    lacks
}

/// Drops the list of a snapshot that is being served or mirrored to. The file stays, because the signs do.
pub(crate) fn retire(home: &Home) -> Result<()> {
    retire_with(home, |lacked| lacked)
}

pub(crate) fn accept_lacks(home: &Home) -> Result<()> {
    retire_with(home, |_| Lacks::new())
}

fn retire_with(home: &Home, kept: fn(Lacks) -> Lacks) -> Result<()> {
    if home.disk.is_some()
        && let Some(lacked) = earlier_lacks(home)?
    {
        let manifest = Manifest {
            lacked: kept(lacked),
            is_served: true,
            ..Manifest::default()
        };
        home.write_json(FILE, &manifest)?;
    }
    Ok(())
}
