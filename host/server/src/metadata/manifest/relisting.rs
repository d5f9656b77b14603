//! Updates a snapshot's manifest after a deliberate change, such as a redaction or a repair.
//!
//! What was missing before stays missing, and what was outdated stays outdated unless the change writes records to it.

use std::path::Path;

use super::{
    FILE, FailedRead, Lacks, Manifest, Snapshot, earlier_lacks, path_in, snapshot::Stores,
};
use crate::{EngineKind, Home, Result, storage::files};

/// Renews a snapshot's manifest when it is dropped, after a command has acted as its server.
pub(crate) struct Relisting(Change);

struct Change {
    snapshot: Snapshot,
    manifest: Manifest,
    /// What the snapshot lacked before the change.
    lacks: Lacks,
    outdated_stores: Stores,
}

impl Relisting {
    /// Returns `None` unless the directory is a snapshot.
    pub(crate) fn begin(home: &Home) -> Result<Option<Self>> {
        let begin = |(snapshot, manifest)| Change::begin(snapshot, manifest).map(Self);
        Snapshot::open(home)?.map(begin).transpose()
    }
}

impl Drop for Relisting {
    fn drop(&mut self) {
        let home = self.0.snapshot.home.backend.clone();
        let remove = |()| files::with(files::SHOWS_USE).try_for_each(|it| home.remove(it.name));
        let removed = home.set_aside(0).and_then(remove);
        if let Err(error) = removed.and_then(|()| self.0.finish()) {
            tracing::warn!("{FILE} in {home} may be outdated: {error}");
        }
    }
}

/// Runs `change` on a stream's directory or a top directory, and `with_streams` on those below it. If that is in a
/// snapshot, the manifest then has the new files.
pub(crate) fn amend<T>(
    directory: &Path,
    with_streams: bool,
    change: impl FnOnce() -> T,
) -> Result<T> {
    let home = Home::directory(EngineKind::Native, directory);
    let is_listed = [".", "../.."]
        .iter()
        .any(|it| directory.join(it).join(FILE).exists());
    let opened = is_listed.then(|| Snapshot::open(&home)).transpose()?;
    let Some((mut snapshot, manifest)) = opened.flatten().filter(|it| !it.1.logs.is_empty()) else {
        return Ok(change());
    };
    snapshot.only = snapshot.only.or((!with_streams).then(String::new));
    let (mut begun, changed) = (Change::begin(snapshot, manifest)?, change());
    begun.finish().map(|()| changed)
}

/// Lists a stream that was put into a snapshot. Does nothing in any other directory.
pub(crate) fn add_stream(stream: &Home) -> Result<()> {
    match Snapshot::open(stream)? {
        Some((snapshot, mut manifest)) if !manifest.logs.is_empty() => snapshot.list(&mut manifest),
        _ => Ok(()),
    }
}

impl Change {
    /// Durably records the losses that the change could hide.
    fn begin(snapshot: Snapshot, mut manifest: Manifest) -> Result<Self> {
        manifest.outdated = snapshot.outdated(&manifest)?;
        let failure = FailedRead::default();
        let lacks = snapshot.lacks(&manifest, &failure);
        failure.check()?;
        let mut change = Self {
            lacks,
            outdated_stores: snapshot.stores_among(&manifest.outdated)?,
            snapshot,
            manifest,
        };
        if !change.lacks.is_empty() {
            change.record_lacks();
            change.snapshot.store(&change.manifest)?;
        }
        Ok(change)
    }

    fn finish(&mut self) -> Result<()> {
        // A truncation has made the snapshot of a single log an ordinary log.
        if self.snapshot.read()?.is_none() && earlier_lacks(&self.snapshot.home)?.is_none() {
            return Ok(());
        }
        // The change may have created a stream in the place of a missing one.
        self.record_lacks();
        // A compaction may have merged current records into an outdated store. All of that log then counts as current.
        let stores = self.snapshot.stores_among(&self.manifest.outdated)?;
        for (log, ..) in stores.difference(&self.outdated_stores) {
            let directory = path_in(log, "");
            (self.manifest.outdated).retain(|it| it.trim_end_matches(|it| it != '/') != directory);
        }
        let is_untouched = |it: &str| !self.snapshot.includes(it) || self.lacks.contains_key(it);
        self.manifest.logs.retain(|it, _| is_untouched(it));
        self.snapshot.list(&mut self.manifest)
    }

    /// A missing stream only keeps its entry, so that its transfer can still be completed.
    fn record_lacks(&mut self) {
        let present = self.lacks.extract_if(.., |it, _| self.snapshot.has_log(it));
        self.manifest.lacked.extend(present);
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::{super::outdated, *};

    #[test]
    fn a_failed_read_is_not_recorded_as_a_loss() {
        let root = tempfile::tempdir().unwrap();
        let home = Home::directory(EngineKind::Native, root.path());
        let log = proglog::Log::open(&root, proglog::Options::new()).unwrap();
        log.consumer("c").unwrap().commit().unwrap();
        log.close().unwrap();
        Manifest::default().write_to(&home).unwrap();
        let file = root.path().join("proglog.consumers");
        let content = fs::read(&file).unwrap();
        // Reading a directory fails.
        fs::remove_file(&file).unwrap();
        fs::create_dir(&file).unwrap();
        assert!(amend(root.path(), false, || ()).is_err());
        fs::remove_dir(&file).unwrap();
        fs::write(&file, content).unwrap();
        assert_eq!(super::super::lacks(&home).unwrap(), Some(Lacks::new()));
    }

    #[test]
    fn a_snapshot_lacks_the_records_below_its_listed_end() {
        let root = tempfile::tempdir().unwrap();
        let home = Home::directory(EngineKind::Native, root.path());
        let log = proglog::Log::open(&root, proglog::Options::new()).unwrap();
        log.append_batch(["a", "b", "c"]).unwrap();
        log.close().unwrap();
        Manifest::default().write_to(&home).unwrap();
        for name in ["0.store", "0.index"] {
            let file = root.path().join(name);
            fs::write(&file, vec![0; fs::read(&file).unwrap().len()]).unwrap();
        }
        let lacks = super::super::lacks(&home).unwrap().unwrap();
        assert_eq!(lacks[""], "the log lacks the records from offset 0 on");
    }

    #[test]
    fn an_outdated_store_becomes_current_if_a_change_writes_to_it() {
        let root = tempfile::tempdir().unwrap();
        let home = Home::directory(EngineKind::Native, root.path());
        let write = |name: &str, content: &str| fs::write(root.path().join(name), content).unwrap();
        write("2.store", "");
        Manifest::default().write_to(&home).unwrap();
        write("0.store", "");
        for (changed, is_outdated) in [("2.store", true), ("0.store", false)] {
            amend(root.path(), false, || write(changed, "records")).unwrap();
            assert_eq!(outdated(&home).unwrap().contains("0.store"), is_outdated);
        }
    }
}
