//! Decides what the copy of a directory holds: which streams, and whether it has a manifest.

use std::{
    collections::HashSet,
    path::{Path, PathBuf},
};

use super::log::{Captured, Source};
use crate::{
    Error, Result,
    metadata::{
        lost,
        manifest::{self, Manifest},
    },
    storage::{
        directory::Entry,
        home::{CONFIG_FILE, directory_name},
    },
    streams::standalone::catalog::find_losses,
    tools::{
        backlog::{check_server, wait_for_stream, written_streams},
        strays::Strays,
    },
};

/// The capture of a log, a stream or a server, for a directory or an archive.
pub(super) struct Capture {
    pub(super) source: Source,
    /// Set if the copy gets a manifest. The output adds the logs to it.
    pub(super) manifest: Option<Manifest>,
    /// Whether a stream whose newest changes are only in the journal counts as damage, instead of as a failure.
    pub(super) skips_unwritten: bool,
    /// The damage that the copy of the directory's own log has shown.
    pub(super) damage: Option<Error>,
}

/// The result of [`DirectoryCopy::copy_streams`](super::DirectoryCopy::copy_streams).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct CopiedStreams {
    /// The number of streams in the copy.
    pub streams: u64,
    /// An error for each log that has a damaged, missing or unreadable file. These logs are copied as far as they can
    /// be read, without repair.
    pub damaged: Vec<Error>,
    /// A warning for each log below `streams/` that is not a stream. Only those with a stream's name were copied.
    pub strays: Vec<String>,
}

/// The outcome of [`Source::capture_stream`] for each stream that still exists.
pub(super) type Outcomes = Vec<Result<Captured>>;

impl Capture {
    pub(super) fn new(source: Source) -> Self {
        Self {
            source,
            manifest: None,
            skips_unwritten: false,
            damage: None,
        }
    }

    /// Waits until the directory's own log has all acknowledged records. The copy of a snapshot inherits its losses.
    pub(super) fn begin(from: &Path) -> Result<Self> {
        proglog::storage::FsBackend::check_format(from)?;
        check_server(from)?;
        wait_for_stream(from)?;
        let mut capture = Self::new(Source::at(from));
        capture.manifest = Manifest::for_copy_of(&capture.source.home)?
            .filter(|it| !it.lacked.is_empty() || !from.join(CONFIG_FILE).exists());
        Ok(capture)
    }

    pub(super) fn add_manifest(&mut self) {
        self.manifest.get_or_insert_default();
    }

    /// Waits for the server's journal, and passes its streams' directories to `copy`. Also returns an error for each stream
    /// that has failed for another reason than damage.
    pub(super) fn streams(
        &mut self,
        copy: impl FnOnce(&mut Self, &[PathBuf]) -> Result<Outcomes>,
    ) -> Result<(CopiedStreams, Vec<Error>)> {
        let (server, mut copied) = (&self.source.home, CopiedStreams::default());
        let (homes, unwritten) = written_streams(server)?;
        let (mut left_out, mut failures): (Vec<_>, Vec<_>) = unwritten.into_iter().unzip();
        if let Some(Manifest { lacked, .. }) = &self.manifest {
            copied.damaged = Vec::from_iter(manifest::require_none(server, lacked).err());
        }
        copied.damaged.extend(self.damage.take());
        for loss in find_losses(server)? {
            copied.damaged.push(lost::vanished(&loss.sentence));
            left_out.extend(loss.is_hidden.then_some(loss.name));
        }
        // A restore must not silently discard these streams, which the server may have again by then.
        if let Some(Manifest { lacked, .. }) = &mut self.manifest {
            for name in left_out {
                let lack = format!("stream {name:?} could not be copied whole from its server");
                lacked.extend(directory_name(&name).map(|it| (it, lack)));
            }
            lacked.extend(manifest::inherited_lacks(server));
        }
        if self.skips_unwritten {
            let not_copied = |it: Error| Error::new(it.kind(), format!("{it}; it was not copied"));
            copied.damaged.extend(failures.drain(..).map(not_copied));
        }
        let strays = Strays::of(server);
        copied.strays = strays.warnings()?;
        let (mut streams, mut copied_strays) = (Vec::new(), HashSet::new());
        for entry in homes.into_iter().map(|home| Entry { home }) {
            let Some(path) = entry.path() else { continue };
            if strays.contains(&entry) {
                if entry.name().is_none() {
                    continue;
                }
                copied_strays.insert(path.to_owned());
            } else if let Some(manifest) = &mut self.manifest
                && self.source.disk.identity(&path.join(CONFIG_FILE)).is_none()
            {
                let name = entry.name().filter(|it| strays.is_listed(it) == Some(true));
                manifest.unconfigured.extend(name);
            }
            streams.push(path.to_owned());
        }
        for outcome in copy(self, &streams)? {
            match outcome {
                Ok(captured) if copied_strays.contains(&captured.source) => {}
                Ok(captured) => {
                    copied.streams += 1;
                    copied.damaged.extend(captured.damage);
                }
                Err(error) => failures.push(error),
            }
        }
        Ok((copied, failures))
    }
}
