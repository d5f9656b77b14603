//! Compares the files in a snapshot's directory with its manifest.

use std::{
    cell::{LazyCell, OnceCell},
    collections::{BTreeMap, BTreeSet},
    io,
    path::{Path, PathBuf},
    sync::Arc,
};

use percent_encoding::percent_decode_str;
use proglog::{
    Damaged, Offset,
    embed::{FileKind, has_manifest_checksum, system::entry_path},
    format::{INDEX_SUFFIX, STORE_SUFFIX, base_in_name},
    report::Report,
};
use proglog_engine::home::STREAMS;

use super::{FILE, Lacks, ListedLog, Manifest, Outdated, SIGN, path_in};
use crate::{
    EngineKind, Error, ErrorKind, Home, Result, hash,
    limits::blocking,
    metadata::{checkpoint, lost, summary},
    storage::{
        directory::ServerDirectory,
        files,
        home::{
            CONFIG_FILE,
            disk::{Disk, failed},
            has_checksum,
        },
    },
};

const READ_AT_ONCE: usize = 4;

pub(super) type Stores = BTreeSet<(String, String, u64)>;

/// The first failed read of a comparison. Its result must then not be stored, because the disk may deliver later.
#[derive(Default)]
pub(super) struct FailedRead(OnceCell<Error>);

impl FailedRead {
    pub(super) fn check(self) -> Result<()> {
        self.0.into_inner().map_or(Ok(()), Err)
    }

    fn note(&self, file: &Path, error: &io::Error) {
        self.0.get_or_init(|| failed("read", file, error));
    }
}

/// A directory that may be a snapshot. Its logs go by the keys of [`Lacks`].
pub(super) struct Snapshot {
    pub(super) home: Home,
    disk: Arc<dyn Disk>,
    path: PathBuf,
    /// Restricts all comparisons to one log.
    pub(super) only: Option<String>,
}

impl Snapshot {
    /// Returns `None` for a cluster, and for a directory with a server's own files.
    pub(super) fn at(home: &Home) -> Option<Self> {
        let snapshot = Self {
            home: home.clone(),
            disk: home.disk.clone()?,
            path: home.backend.path()?.to_owned(),
            only: None,
        };
        (!files::with(files::SHOWS_USE).any(|it| snapshot.has("", it.name))).then_some(snapshot)
    }

    /// Reads the manifest of a snapshot. For a stream, opens the snapshot around it, restricted to that stream.
    pub(super) fn open(home: &Home) -> Result<Option<(Self, Manifest)>> {
        let snapshot = match home.backend.path().and_then(around) {
            Some((top, only)) => Self::at(&top).map(|it| Self {
                only: Some(only),
                ..it
            }),
            // A stream that was taken out of its snapshot still has its marker.
            None => Self::at(home).filter(|it| !it.has("", CONFIG_FILE) || it.has("", FILE)),
        };
        let manifest = snapshot.as_ref().map_or(Ok(None), Self::read)?;
        Ok(snapshot.zip(manifest))
    }

    /// Returns `None` if the directory never had a manifest. A lost manifest is returned as one without logs.
    pub(super) fn read(&self) -> Result<Option<Manifest>> {
        let (content, is_marked) = (self.home.backend.read(FILE)?, |it: &str| self.has(it, SIGN));
        let parse = |it: Vec<u8>| {
            let is_sealed = has_checksum(&it) || has_manifest_checksum(&it);
            (self.home.parse_json::<Manifest>(FILE, &it).ok()).filter(|_| is_sealed)
        };
        match content.map(parse) {
            Some(Some(manifest)) => return Ok(Some(manifest).filter(|it| !it.is_served)),
            None if !self.logs()?.iter().any(|it| is_marked(it)) => return Ok(None),
            _ => {}
        }
        let lack = format!("{FILE} is missing or damaged, so any stream or file may be missing");
        Ok(Some(Manifest {
            lacked: [(String::new(), lack)].into(),
            ..Manifest::default()
        }))
    }

    pub(super) fn store(&self, manifest: &Manifest) -> Result<()> {
        self.home.write_json(FILE, manifest).map(drop)
    }

    /// Replaces the manifest's entries for the logs that are present, and stores it durably.
    pub(super) fn list(&self, manifest: &mut Manifest) -> Result<()> {
        let found = blocking::map(self.logs()?, READ_AT_ONCE, |name| {
            let log = self.disk.inspect_log(&self.path_of(&name));
            let end = log.and_then(|it| it.next_offset()).ok();
            (self.sizes(&name), end, name)
        });
        let failure = FailedRead::default();
        for (sizes, end, name) in found {
            manifest.logs.remove(&name);
            manifest.add(&name, sizes?, end, |it| self.content(&name, it, &failure));
        }
        failure.check()?;
        self.store(manifest)
    }

    /// Returns what the manifest lists, but the directory lacks or cannot read.
    pub(super) fn lacks(&self, manifest: &Manifest, failure: &FailedRead) -> Lacks {
        let logs = manifest.logs.iter().filter(|it| self.includes(it.0));
        let lacks = logs.filter_map(|(name, listed)| {
            let lack = self.lack_of(name, listed, failure)?;
            let sentence = match &*percent_decode_str(name).decode_utf8_lossy() {
                "" if manifest.logs.len() == 1 => format!("the log {lack}"),
                "" => format!("the log at / {lack}"),
                name => format!("stream {name:?} {lack}"),
            };
            Some((name.clone(), sentence))
        });
        lacks.collect()
    }

    fn lack_of(&self, log: &str, listed: &ListedLog, failure: &FailedRead) -> Option<String> {
        if !self.has_log(log) {
            return Some("is missing".to_owned());
        }
        let path = self.path_of(log);
        let note_unreadable = |report: &Report| {
            if report.damage().any(|it| it.reason == Damaged::Unreadable) {
                failure.note(
                    &path,
                    &io::Error::other("the disk does not deliver some records"),
                );
            }
        };
        // A log that is damaged or incomplete fails with another kind of error.
        let note_failed = |e: &Error| {
            if matches!(e.kind(), ErrorKind::Io | ErrorKind::TooLarge) {
                failure.note(&path, &io::Error::other(e.to_string()));
            }
        };
        let inspect = || self.disk.inspect_log(&path).inspect_err(note_failed).ok();
        // A segment also shrinks if the library or an earlier release redacts in it, and a compaction merges segments.
        let has_records = LazyCell::new(|| {
            inspect().is_some_and(|it| {
                let is_sound = |it: Report| {
                    note_unreadable(&it);
                    it.damage().next().is_none()
                };
                it.next_offset().ok() >= listed.end
                    && it.verify().inspect_err(note_failed).is_ok_and(is_sound)
            })
        });
        let stores = LazyCell::new(|| {
            let base_of = |name: &String| base_in_name(name, STORE_SUFFIX);
            let names = self.disk.names(&path);
            let names = (names.inspect_err(|e| failure.note(&path, e))).unwrap_or_default();
            let present = BTreeSet::from_iter(names.iter().filter_map(base_of));
            (present, listed.files.keys().filter_map(base_of).min())
        });
        let was_merged = |base| {
            let (present, first) = &*stores;
            !present.contains(&base)
                && *first < Some(base)
                && Some(&base) < present.last()
                && *has_records
        };
        let is_intact = |name: &str| match files::with(files::COPIED).find(|it| it.name == name) {
            Some(file) => {
                (file.check)(&Home::on_disk(self.disk.clone(), path.clone()), name).is_ok()
                    && !self.disk.foreign_files(&path).contains(&name)
            }
            None => *has_records,
        };
        let was_redacted = || {
            (self.content(log, checkpoint::FILE, failure))
                .is_some_and(|it| Some(hash(&it)) != listed.state)
        };
        let lack = |(name, &bytes): (&String, &u64)| match (
            FileKind::of(name),
            self.size(&path.join(name)),
        ) {
            (Some(FileKind::Store(base) | FileKind::Index(base)), None) if was_merged(base) => None,
            (_, None) if name == summary::FILE && was_redacted() => None,
            (_, None) => Some(name.clone()),
            (Some(FileKind::State(file)), Some(_)) => {
                let found = self
                    .content(log, name, failure)
                    .zip(listed.digests.get(name));
                let is_listed = found.is_some_and(|(it, &digest)| file.is_as_listed(&it, digest));
                (!is_listed).then(|| format!("an intact {name}"))
            }
            (_, Some(it)) => (it < bytes && !is_intact(name)).then(|| format!("the end of {name}")),
        };
        let lacking = Vec::from_iter(listed.files.iter().filter_map(lack));
        if !lacking.is_empty() {
            return Some(format!("lacks {}", lacking.join(", ")));
        }
        // A store can have its listed size, and still end in bytes that are no records.
        let (end, found) = (listed.end?, inspect()?);
        let next = found.next_offset().ok().filter(|&it| it < end)?;
        note_unreadable(&found.recovery_report().unwrap_or_default());
        Some(format!("lacks the records from offset {next} on"))
    }

    /// Returns nothing if the manifest is lost.
    pub(super) fn outdated(&self, manifest: &Manifest) -> Result<Outdated> {
        let mut outdated = Outdated::new();
        for name in self.logs()?.iter().filter(|_| !manifest.logs.is_empty()) {
            let files = match manifest.logs.get(name) {
                // Ignore errors: an unreadable log is reported as damage.
                Some(listed) => {
                    let found = self.sizes(name).unwrap_or_default();
                    let files = listed.outdated_among(&found);
                    let is_kept = |it: &String| {
                        found.contains_key(it)
                            && !listed.files.contains_key(it)
                            && !files.contains(it)
                    };
                    if let Some(end) = listed.end
                        && is_kept(&format!("{end}{STORE_SUFFIX}"))
                        && self.goes_back_in_time(name, end) == Some(true)
                    {
                        // Only warn, because imported records keep their times.
                        tracing::warn!(
                            "{} continues at offset {end} with older records; unless you imported them, they are left from \
                             an earlier stream, so remove them with `proglog truncate`",
                            self.path_of(name).display()
                        );
                    }
                    files
                }
                None => vec![String::new()],
            };
            outdated.extend(files.iter().map(|it| path_in(name, it)));
        }
        Ok(outdated)
    }

    /// Returns whether the record at `offset` was appended before its predecessor.
    fn goes_back_in_time(&self, log: &str, offset: Offset) -> Option<bool> {
        let log = self.disk.inspect_log(&self.path_of(log)).ok()?;
        let appended_ms = |offset| log.read(offset).ok()?.appended_ms();
        Some(appended_ms(offset)? < appended_ms(Offset(offset.0.checked_sub(1)?))?)
    }

    /// Returns the log, the name and the size of each store that is `outdated`, or whose stream is.
    pub(super) fn stores_among(&self, outdated: &Outdated) -> Result<Stores> {
        let mut stores = Stores::new();
        for log in self.logs()?.iter().filter(|_| !outdated.is_empty()) {
            let is_outdated = |file: &str| outdated.contains(&path_in(log, file));
            for (name, bytes) in self.sizes(log).unwrap_or_default() {
                if base_in_name(&name, STORE_SUFFIX).is_some()
                    && (is_outdated(&name) || is_outdated(""))
                {
                    stores.insert((log.clone(), name, bytes));
                }
            }
        }
        Ok(stores)
    }

    pub(super) fn includes(&self, log: &str) -> bool {
        self.only.as_ref().is_none_or(|it| it == log)
    }

    pub(super) fn has_log(&self, log: &str) -> bool {
        self.disk.identity(&self.path_of(log)).is_some()
    }

    fn has(&self, log: &str, file: &str) -> bool {
        self.disk.identity(&self.path_of(log).join(file)).is_some()
    }

    fn content(&self, log: &str, file: &str, failure: &FailedRead) -> Option<Vec<u8>> {
        let path = self.path_of(log).join(file);
        match self.disk.read(&path) {
            Err(e) if e.kind() == io::ErrorKind::NotFound => None,
            read => read.inspect_err(|e| failure.note(&path, e)).ok(),
        }
    }

    fn sizes(&self, log: &str) -> Result<BTreeMap<String, u64>> {
        let path = self.path_of(log);
        let mut names = (self.disk.names(&path)).map_err(|it| failed("read", &path, &it))?;
        names.retain(|it| lost::is_copied(it));
        let with_size = |name: String| (name.clone(), self.size(&path.join(name)).unwrap_or(0));
        Ok(names.into_iter().map(with_size).collect())
    }

    fn size(&self, file: &Path) -> Option<u64> {
        let known = self.disk.metadata(file).map(|it| it.len());
        known.or_else(|| Some(self.disk.read(file).ok()?.len() as u64))
    }

    fn path_of(&self, log: &str) -> PathBuf {
        match log {
            "" => self.path.clone(),
            name => entry_path(&self.path.join(STREAMS), name),
        }
    }

    /// Returns the included logs that are present.
    fn logs(&self) -> Result<Vec<String>> {
        let mut logs = vec![self.only.clone().unwrap_or_default()];
        let streams = self.disk.metadata(&self.path.join(STREAMS));
        if self.only.is_none() && !streams.is_some_and(|it| it.is_file()) {
            let streams = ServerDirectory(&self.home).streams()?;
            logs.extend(streams.iter().map(|it| it.directory_name()));
        }
        Ok(logs)
    }
}

impl ListedLog {
    /// Returns the outdated files among those `found` in the log's directory, which come with their sizes.
    ///
    /// An append to a snapshot also adds files that are not listed. It either changes a listed store (the last, unless the
    /// log was truncated), or begins a segment at the listed end. It never adds a summary. Any writer may add a state file,
    /// and the manifests of earlier releases list none.
    ///
    /// A segment of an earlier stream with this name may begin at the listed end too. It is outdated if one of its
    /// predecessors overlaps the listed records.
    fn outdated_among(&self, found: &BTreeMap<String, u64>) -> Vec<String> {
        let base_of =
            |name: &str| base_in_name(name, STORE_SUFFIX).or(base_in_name(name, INDEX_SUFFIX));
        let bases = BTreeSet::from_iter(self.files.keys().filter_map(|it| base_of(it)));
        let has_changed = |base| {
            let store = format!("{base}{STORE_SUFFIX}");
            found.get(&store) != self.files.get(&store)
        };
        let changed = bases.iter().find(|&&it| has_changed(it));
        let continues_at = |end| {
            let overlaps = |base| Some(&base) > bases.last() && base < end;
            has_changed(end) && !found.keys().filter_map(|it| base_of(it)).any(overlaps)
        };
        let continued =
            changed.or_else(|| bases.last().filter(|_| self.end.is_none_or(continues_at)));
        let is_kept = |name: &str| match base_of(name) {
            Some(base) => bases.contains(&base) || continued.is_some_and(|&it| base > it),
            None if matches!(FileKind::of(name), Some(FileKind::State(_))) => true,
            None => name == CONFIG_FILE || continued.is_some() && name != summary::FILE,
        };
        let unlisted = found.keys().filter(|it| !self.files.contains_key(*it));
        unlisted.filter(|it| !is_kept(it)).cloned().collect()
    }
}

/// Returns the directory around a stream's, and the stream's name in it. `None` unless that directory may have a manifest.
fn around(directory: &Path) -> Option<(Home, String)> {
    let path = directory.canonicalize().ok()?;
    let top = path.parent().filter(|it| it.ends_with(STREAMS))?.parent()?;
    let name = path.file_name()?.to_str()?.to_owned();
    (top.join(FILE).exists() || path.join(SIGN).exists())
        .then(|| (Home::directory(EngineKind::Native, top), name))
}

#[cfg(test)]
mod tests {

    use super::*;

    #[test]
    fn only_files_that_continue_a_log_are_kept() {
        let sized =
            |names: &'static str, bytes| names.split(' ').map(move |it| (it.to_owned(), bytes));
        let listed = ListedLog {
            files: sized("2.store 4.store", 100).collect(),
            end: Some(Offset(6)),
            ..ListedLog::default()
        };
        for (added, outdated) in [
            ("0.index 0.store 2.index", "0.index 0.store"),
            (
                "3.store 5.store 7.store readers.json",
                "3.store 5.store 7.store readers.json",
            ),
            (
                "0.store 6.store 8.store positions.json summary",
                "0.store summary",
            ),
            ("3.store 4.store 7.index 7.store", "3.store"),
            ("0.store 2.store 3.store", "0.store"),
            ("5.store 6.store", "5.store 6.store"),
        ] {
            let mut found = listed.files.clone();
            found.extend(sized(added, 200));
            assert_eq!(listed.outdated_among(&found).join(" "), outdated);
        }
    }
}
