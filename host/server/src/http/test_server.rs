//! A server in a temporary directory, for the tests of this module.

use std::sync::Arc;

use proglog::Options;
use tempfile::TempDir;

use super::{App, Guards, HttpOptions};
use crate::{Engine, EngineKind, Mode, StreamLimits, Streams};

const RECORD_BYTES_MAX: u64 = 1000;

pub(super) struct TestServer {
    pub(super) log: Arc<Box<dyn Engine>>,
    pub(super) streams: Arc<Streams>,
    pub(super) options: HttpOptions,
    pub(super) guards: Guards,
    #[cfg_attr(
        not(feature = "grpc"),
        expect(dead_code, reason = "it must outlive the logs")
    )]
    pub(super) directory: TempDir,
}

impl TestServer {
    pub(super) fn new() -> Self {
        let (directory, kind) = (tempfile::tempdir().unwrap(), EngineKind::Native);
        let (path, options) = (
            directory.path(),
            Options::new().record_bytes_max(RECORD_BYTES_MAX),
        );
        Self {
            log: Arc::new(crate::open(kind, path, Mode::Write, options.clone()).unwrap()),
            streams: Arc::new(Streams::open(path, kind, options, StreamLimits::default())),
            options: HttpOptions::for_records(RECORD_BYTES_MAX),
            guards: Guards::default(),
            directory,
        }
    }

    pub(super) fn app(&self) -> App {
        let (log, streams) = (Arc::clone(&self.log), Arc::clone(&self.streams));
        App::new(log, self.options.clone(), streams, self.guards.clone())
    }
}
