//! `streams.manifest`: what the snapshot of a server holds, so that a copy which was cut off is not taken for whole.
//!
//! The directory and each stream have the empty file [`SIGN`] too, because the manifest itself may be missing. Without
//! either, the snapshot is from an earlier release. A copy that a server has used is no snapshot any more.

pub(crate) mod archived;

use std::{collections::BTreeMap, path::Path};

use percent_encoding::percent_decode_str;
use proglog::Offset;
use proglog_engine::home::STREAMS;
use serde::{Deserialize, Serialize};

use super::{checkpoint, files::METADATA_FILES, lost, summary};
use crate::{
    EngineKind, Error, ErrorKind, Home, Result, blocking, hash,
    home::{
        CONFIG_FILE,
        disk::{Disk, failed},
    },
    metrics::METRICS,
};

pub(crate) const FILE: &str = "streams.manifest";
/// Sorts first, so that most transfers send it before the stream's records.
pub(crate) const SIGN: &str = ".in-snapshot";
/// Files that only a server creates, also one that knows no manifest.
const OF_SERVERS: [&str; 2] = ["streams.catalog", "streams.spare"];
const READ_AT_ONCE: usize = 4;

/// A sentence for each incomplete log, by its name in `streams/`. The empty name stands for the top directory.
pub(crate) type Lacks = BTreeMap<String, String>;

#[derive(Default, Serialize, Deserialize)]
struct Manifest {
    /// Has the keys of [`Lacks`].
    logs: BTreeMap<String, ListedLog>,
    /// The earlier losses, which the files no longer show after a repair or a copy.
    lacked: Lacks,
    is_served: bool,
}

#[derive(Serialize, Deserialize)]
struct ListedLog {
    /// Each file's size.
    files: BTreeMap<String, u64>,
    /// `None` if the log could not be opened.
    end: Option<Offset>,
    /// The hash of `state.json`, which a redaction changes before it withdraws the summary.
    state: Option<u64>,
}

/// A directory that may be the snapshot of a server.
#[derive(Clone, Copy)]
pub(crate) struct Snapshot<'a> {
    home: &'a Home,
    disk: &'a dyn Disk,
    path: &'a Path,
}

impl<'a> Snapshot<'a> {
    /// Returns `None` for a cluster, and for a directory with a server's own files.
    pub(crate) fn at(home: &'a Home) -> Option<Self> {
        let (disk, path) = home.disk.as_deref().zip(home.backend.path())?;
        let is_unused = OF_SERVERS
            .iter()
            .all(|it| disk.identity(&path.join(it)).is_none());
        is_unused.then_some(Self { home, disk, path })
    }

    /// Durably lists what the directory holds now.
    pub(crate) fn write_manifest(self, lacked: Lacks) -> Result<()> {
        let mut names = self.streams()?;
        names.retain(|it| !matches!(self.log(it).backend.is_discarded(), Ok(true)));
        names.push(String::new());
        let logs = blocking::map(names, READ_AT_ONCE, |name| {
            self.list(&name).map(|it| (name, it))
        });
        let logs = logs.into_iter().collect::<Result<_>>()?;
        self.store(&Manifest {
            logs,
            lacked,
            is_served: false,
        })
    }

    /// Returns `None` if the directory never had a manifest.
    fn read(self) -> Result<Option<Manifest>> {
        let has_sign = |name: &str| self.has(&self.log(name), SIGN);
        let content = self.home.backend.read(FILE)?;
        match content.map(|it| self.home.parse_json::<Manifest>(FILE, &it)) {
            Some(Ok(manifest)) => return Ok(Some(manifest).filter(|it| !it.is_served)),
            None if !has_sign("") && !self.streams()?.iter().any(|it| has_sign(it)) => {
                return Ok(None);
            }
            _ => {}
        }
        let lack = format!("{FILE} is missing or damaged, so any stream may be missing");
        Ok(Some(Manifest {
            lacked: [(String::new(), lack)].into(),
            ..Manifest::default()
        }))
    }

    fn has(self, log: &Home, file: &str) -> bool {
        log.backend
            .path()
            .is_some_and(|it| self.disk.identity(&it.join(file)).is_some())
    }

    fn store(self, manifest: &Manifest) -> Result<()> {
        self.home.write_json(FILE, manifest).map(drop)
    }

    /// Runs `change`, which alters the log of this name on purpose, or else any log. What was missing before stays missing.
    fn amend<T>(self, name: Option<&str>, change: impl FnOnce() -> T) -> Result<T> {
        let Some(mut manifest) = self.read()?.filter(|it| !it.logs.is_empty()) else {
            return Ok(change());
        };
        let is_meant = |it: &str| name.is_none_or(|name| it == name);
        let lacks = self.compare(&manifest, is_meant);
        // Leave the entry of a missing stream as it is, so that the transfer can be completed.
        let is_present = |it: &str| {
            (self.log(it).backend.path()).is_some_and(|it| self.disk.identity(it).is_some())
        };
        if !lacks.is_empty() {
            manifest
                .lacked
                .extend(lacks.into_iter().filter(|it| is_present(&it.0)));
            self.store(&manifest)?;
        }
        let changed = change();
        for (name, log) in manifest
            .logs
            .iter_mut()
            .filter(|it| is_meant(it.0) && is_present(it.0))
        {
            *log = self.list(name)?;
        }
        self.store(&manifest).map(|()| changed)
    }

    fn compare(self, manifest: &Manifest, is_meant: impl Fn(&str) -> bool) -> Lacks {
        let logs = manifest.logs.iter().filter(|it| is_meant(it.0));
        let lacks = logs.filter_map(|(name, listed)| {
            let lack = self.lack_of(&self.log(name), listed)?;
            let sentence = match &*percent_decode_str(name).decode_utf8_lossy() {
                "" => format!("the log at / {lack}"),
                name => format!("stream {name:?} {lack}"),
            };
            Some((name.clone(), sentence))
        });
        lacks.collect()
    }

    fn lack_of(self, log: &Home, listed: &ListedLog) -> Option<String> {
        let path = log.backend.path()?;
        if self.disk.identity(path).is_none() {
            return Some("is missing".to_owned());
        }
        // A file also shrinks if the library or an earlier release redacts in it.
        let is_sound = |name: &str| match METADATA_FILES.iter().find(|it| it.name == name) {
            Some(file) => (file.check)(log, name).is_ok(),
            None => self.disk.inspect_log(path).is_ok_and(|it| {
                it.next_offset().ok() >= listed.end && it.verify().is_ok_and(|it| it.is_sound())
            }),
        };
        let lacking =
            listed
                .files
                .iter()
                .filter_map(|(name, &bytes)| match self.size(&path.join(name)) {
                    None if name == summary::FILE
                        && state_of(log).is_some_and(|it| Some(it) != listed.state) =>
                    {
                        None
                    }
                    None => Some(name.clone()),
                    Some(found) => {
                        (found < bytes && !is_sound(name)).then(|| format!("the end of {name}"))
                    }
                });
        let lacking = Vec::from_iter(lacking);
        (!lacking.is_empty()).then(|| format!("lacks {}", lacking.join(", ")))
    }

    fn list(self, name: &str) -> Result<ListedLog> {
        let log = self.log(name);
        let path = log.backend.path().unwrap_or(self.path);
        let names = self
            .disk
            .names(path)
            .map_err(|it| failed("read", path, &it))?;
        let names = names.into_iter().filter(|it| lost::is_copied(it));
        Ok(ListedLog {
            state: self
                .has(&log, summary::FILE)
                .then(|| state_of(&log))
                .flatten(),
            files: names
                .map(|it| (it.clone(), self.size(&path.join(it)).unwrap_or(0)))
                .collect(),
            end: self
                .disk
                .inspect_log(path)
                .and_then(|it| it.next_offset())
                .ok(),
        })
    }

    fn size(self, file: &Path) -> Option<u64> {
        let known = self.disk.metadata(file).map(|it| it.len());
        known.or_else(|| Some(self.disk.read(file).ok()?.len() as u64))
    }

    fn log(self, name: &str) -> Home {
        match name {
            "" => self.home.clone(),
            name => Home::of(self.home.backend.stream(name)),
        }
    }

    fn streams(self) -> Result<Vec<String>> {
        let name = |it: &Home| Some(it.backend.path()?.file_name()?.to_str()?.to_owned());
        Ok(match self.disk.metadata(&self.path.join(STREAMS)) {
            Some(found) if found.is_file() => Vec::new(),
            _ => self.home.streams()?.iter().filter_map(name).collect(),
        })
    }
}

fn state_of(log: &Home) -> Option<u64> {
    Some(hash(&log.backend.read(checkpoint::FILE).ok()??))
}

/// Returns the directory around a stream's, and the stream's name in it. `None` unless that directory may have a manifest.
fn around(directory: &Path) -> Option<(Home, String)> {
    let path = directory.canonicalize().ok()?;
    let top = path.parent().filter(|it| it.ends_with(STREAMS))?.parent()?;
    let name = path.file_name()?.to_str()?.to_owned();
    (top.join(FILE).exists() || path.join(SIGN).exists())
        .then(|| (Home::directory(EngineKind::Native, top), name))
}

/// Runs `change` on a stream's directory or a top directory, and `with_streams` on those below it. If that is in a snapshot, the manifest
/// then has the new files, and still shows what was missing.
pub(crate) fn amend<T>(
    directory: &Path,
    with_streams: bool,
    change: impl FnOnce() -> T,
) -> Result<T> {
    let (top, name) = match around(directory) {
        Some((top, name)) => (top, Some(name)),
        None => (
            Home::directory(EngineKind::Native, directory),
            (!with_streams).then(String::new),
        ),
    };
    match Snapshot::at(&top).filter(|it| it.has(&top, FILE)) {
        Some(snapshot) => snapshot.amend(name.as_deref(), change),
        None => Ok(change()),
    }
}

/// Renews a snapshot's manifest when it is dropped, after a command has acted as its server. What it lacked stays missing.
pub(crate) struct Relisting(pub(crate) Home, pub(crate) Lacks);

impl Drop for Relisting {
    fn drop(&mut self) {
        let Self(home, lacks) = self;
        let removed = home
            .backend
            .set_aside(0)
            .and_then(|()| OF_SERVERS.iter().try_for_each(|it| home.backend.remove(it)));
        let list = |()| Snapshot::at(home).map_or(Ok(()), |it| it.write_manifest(lacks.clone()));
        if let Err(error) = removed.and_then(list) {
            tracing::warn!("{FILE} in {home} may be outdated: {error}");
        }
    }
}

/// Returns what a snapshot or one of its streams lacks, or `None` if the directory has no manifest to tell that.
pub(crate) fn lacks(home: &Home) -> Result<Option<Lacks>> {
    let (top, name) = home.backend.path().and_then(around).unzip();
    let Some(snapshot) = Snapshot::at(top.as_ref().unwrap_or(home)) else {
        return Ok(None);
    };
    // A stream that was taken out of its snapshot still has its sign.
    if top.is_none() && snapshot.has(home, CONFIG_FILE) && !snapshot.has(home, FILE) {
        return Ok(None);
    }
    let is_meant = |it: &str| name.as_ref().is_none_or(|name| it == name);
    Ok(snapshot.read()?.map(|manifest| {
        let mut lacks = snapshot.compare(&manifest, is_meant);
        let is_lost = manifest.logs.is_empty();
        lacks.extend(
            manifest
                .lacked
                .into_iter()
                .filter(|it| is_lost || is_meant(&it.0)),
        );
        lacks
    }))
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
