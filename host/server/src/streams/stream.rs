//! One stream: a served log with a name, a type and an expiry.

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering::SeqCst},
};

use super::{
    Settings,
    config::{Config, ConfigFile},
    policy::StreamPolicy,
};
use crate::{Home, served::ServedLog};

pub(crate) struct Stream {
    /// The configuration as of when the stream was loaded or created. For fields that can change, use `file` instead.
    pub(crate) config: Config,
    pub(crate) is_json: bool,
    pub(crate) log: Arc<ServedLog>,
    pub(super) file: Arc<ConfigFile>,
    /// Whether the deletion of this stream has begun. A failed deletion is retried later.
    pub(super) is_leaving: AtomicBool,
    settings: Arc<Settings>,
}

impl Stream {
    pub(super) fn new(
        config: Config,
        home: Home,
        settings: &Arc<Settings>,
        is_new: bool,
    ) -> Arc<Self> {
        let file = Arc::new(ConfigFile::new(home.clone(), config.clone()));
        let policy = Box::new(StreamPolicy::new(Arc::clone(settings), Arc::clone(&file)));
        let log = ServedLog::new(format!("stream {:?}", config.name), policy, home, is_new);
        if config.is_deleted {
            log.mark_deleted();
        }
        let (is_json, is_leaving) = (config.is_json(), AtomicBool::new(config.is_deleted));
        Arc::new(Self {
            config,
            is_json,
            log,
            file,
            is_leaving,
            settings: Arc::clone(settings),
        })
    }

    pub(super) fn is_leaving(&self) -> bool {
        self.is_leaving.load(SeqCst)
    }

    /// Returns whether the stream was deleted, and exists only for its forks.
    pub(super) fn is_deleted(&self) -> bool {
        self.is_leaving() && self.file.get().is_deleted
    }

    pub(super) fn is_expired(&self) -> bool {
        let expiry = &self.config.expiry;
        expiry
            .ttl_seconds
            .is_some_and(|ttl| !self.log.is_in_use() && self.log.idle().as_secs() >= ttl)
            || expiry
                .at_ms()
                .is_some_and(|at_ms| at_ms <= self.settings.clock.now_ms())
    }
}
