//! Builds the manifest of an archive, whose files cannot be listed afterwards.

use std::collections::BTreeMap;

use proglog::Offset;

use super::{FILE, Lacks, ListedLog, Manifest, lost, summary};
use crate::{Home, Result, hash};

#[derive(Default)]
pub(crate) struct Listing(Manifest);

impl Listing {
    /// Lists a log with its files' sizes. `state` is the content of its `state.json`.
    pub(crate) fn add(
        &mut self,
        name: &str,
        files: impl Iterator<Item = (String, u64)>,
        end: Option<Offset>,
        state: Option<&[u8]>,
    ) {
        let files = BTreeMap::from_iter(files.filter(|it| lost::is_copied(&it.0)));
        let state = state
            .filter(|_| files.contains_key(summary::FILE))
            .map(hash);
        self.0
            .logs
            .insert(name.to_owned(), ListedLog { files, end, state });
    }

    pub(crate) fn add_to_root(&mut self, file: &str, bytes: u64) {
        if let Some(root) = self.0.logs.get_mut("") {
            root.files.insert(file.to_owned(), bytes);
        }
    }

    pub(crate) fn content(self, home: &Home, lacked: Lacks) -> Result<Vec<u8>> {
        home.seal(FILE, &Manifest { lacked, ..self.0 })
    }
}
