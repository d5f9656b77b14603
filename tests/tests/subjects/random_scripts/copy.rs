//! Copies that share files with a log. Neither side may see the other's later changes.

use std::{fs, path::Path};

use fastrand::Rng;
use proglog::{Log, Options};
use proglog_tests::{
    model::{Contents, Model},
    subject::{Files, files_in},
    vector::{Settings, kind_name},
};
use tempfile::TempDir;

use super::change::Change;

pub(super) struct LinkedCopy {
    directory: TempDir,
    files: Files,
    model: Model,
}

impl LinkedCopy {
    /// Takes a snapshot of a synced log, as another process would.
    pub(super) fn snapshot(source: &Path, contents: &Contents) -> Self {
        let directory = TempDir::new().unwrap();
        let log = Log::open_read_only(source, Options::new()).unwrap();
        log.snapshot(&directory).expect("a snapshot");
        Self::of(directory, contents)
    }

    /// Links all files of a closed log, as `cp -al` does.
    pub(super) fn link(source: &Path, contents: &Contents) -> Self {
        let directory = TempDir::new().unwrap();
        for name in files_in(source).keys() {
            fs::hard_link(source.join(name), directory.path().join(name)).unwrap();
        }
        Self::of(directory, contents)
    }

    fn of(directory: TempDir, contents: &Contents) -> Self {
        let mut model = Model::open(&Files::new(), Settings::default());
        model.adopt(contents);
        let files = files_in(directory.path());
        Self {
            directory,
            files,
            model,
        }
    }

    pub(super) fn check(&self) {
        let files = files_in(self.directory.path());
        for (name, bytes) in &self.files {
            assert!(
                files[name] == *bytes,
                "another log wrote to {name} of a copy"
            );
        }
        let log = Log::open_read_only(&self.directory, Options::new()).unwrap();
        assert_eq!(Contents::of(&log), self.model.contents(), "a copy");
    }

    /// Opens the copy for writing, and makes a random change.
    pub(super) fn change(&mut self, rng: &mut Rng) {
        self.check();
        let log = Log::open(&self.directory, Settings::default().options()).unwrap();
        let change = Change::random(rng, &self.model, &log);
        let got = change.perform(&log).map_err(|e| kind_name(e.kind()));
        let expected = change.predict(&mut self.model, Some(log.lowest_offset().0));
        assert_eq!(got, expected, "a change of a copy");
        log.close().expect("the copy closes");
        self.files = files_in(self.directory.path());
    }
}
