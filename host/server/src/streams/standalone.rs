//! The streams of a single server, which no other server changes. They are in a directory, or on NATS without `--join`.

mod accounts;
mod cache;
pub(crate) mod catalog;
mod changes;
mod checks;
mod create;
mod expiry;
mod first_files;
mod lifecycle;
mod lookup;
mod redact;
pub(crate) mod removal;
mod replay;
mod start;
mod tidy;

use std::sync::{Arc, atomic::AtomicBool};

use proglog::Options;
use proglog_engine::catalog::Catalog;

use self::{
    cache::StreamCache,
    catalog::{CatalogLoader, LossDetector, OwnCatalog},
    lifecycle::Lifecycle,
    lookup::Lookup,
    redact::Redactions,
    removal::{StreamRemover, files::RemovedFiles, kept::KeptStreams, space::RemovalSpace},
    replay::StreamReplay,
};
use super::{Settings, accounts::Accounts, registry::Registry};
use crate::{
    Home, StreamLimits,
    log::{Journal, JournalLimits},
    metrics::METRICS,
};

/// How many threads read the streams' configurations.
const READ_AT_ONCE: usize = 4;

/// Creates streams, and runs the start, the background work and the stop. Its components do the rest. Each owns its
/// locks, and uses only the components that are listed before it.
pub(crate) struct Standalone {
    pub(super) settings: Arc<Settings>,
    pub(super) registry: Arc<Registry>,
    pub(crate) catalog: Arc<OwnCatalog>,
    pub(crate) journal: Option<Arc<Journal>>,
    removed_files: Arc<RemovedFiles>,
    pub(super) space: Arc<RemovalSpace>,
    pub(crate) losses: Arc<LossDetector>,
    cache: Arc<StreamCache>,
    pub(super) replay: Arc<StreamReplay>,
    pub(crate) lookup: Arc<Lookup>,
    remover: Arc<StreamRemover>,
    pub(crate) loader: Arc<CatalogLoader>,
    pub(crate) lifecycle: Arc<Lifecycle>,
    pub(super) kept: Arc<KeptStreams>,
    pub(super) redactions: Arc<Redactions>,
    pub(super) unreadable: Vec<String>,
    /// Whether the directory is known to have no valid manifest of a snapshot.
    is_manifest_retired: AtomicBool,
}

/// The lowest layer, from which each component's constructor takes what it needs.
pub(super) struct Foundation {
    settings: Arc<Settings>,
    registry: Arc<Registry>,
    catalog: Arc<OwnCatalog>,
    /// `None` without a disk.
    journal: Option<Arc<Journal>>,
    removed_files: Arc<RemovedFiles>,
}

impl Standalone {
    /// Call [`Standalone::start`] and [`CatalogLoader::resume`] next.
    pub(super) fn new(
        home: Home,
        options: Options,
        limits: StreamLimits,
        journal: JournalLimits,
    ) -> Self {
        let settings = Settings::new(home.clone(), options.clone(), limits, Accounts::default());
        let base = Foundation {
            journal: Journal::new(&home, options, journal, Arc::clone(&settings.reserve)),
            catalog: Arc::new(OwnCatalog::new(
                home.clone(),
                Arc::clone(&settings.clock),
                Arc::clone(&settings.accounts),
                Arc::clone(&settings.followers),
            )),
            registry: Registry::new(home.clone()),
            removed_files: Arc::new(RemovedFiles::new(home)),
            settings,
        };
        let space = RemovalSpace::new(&base);
        let losses = LossDetector::new(&base);
        let cache = StreamCache::new(&base, &losses);
        let replay = StreamReplay::new(&base, &losses, &cache);
        let lookup = Lookup::new(&base, &losses, &cache, &replay);
        let remover = StreamRemover::new(&base, &space, &cache, &replay, &lookup);
        let loader = CatalogLoader::new(&base, &losses, &cache, &replay, &lookup, &remover);
        let lifecycle = Lifecycle::new(&base, &space, &lookup, &remover, &loader);
        let kept = KeptStreams::new(
            &base, &space, &losses, &cache, &replay, &lookup, &remover, &loader, &lifecycle,
        );
        let redactions = Redactions::new(&base, &space, &lookup, &loader, &kept);
        Self {
            settings: base.settings,
            registry: base.registry,
            catalog: base.catalog,
            journal: base.journal,
            removed_files: base.removed_files,
            space,
            losses,
            cache,
            replay,
            lookup,
            remover,
            loader,
            lifecycle,
            kept,
            redactions,
            unreadable: Vec::new(),
            is_manifest_retired: AtomicBool::new(false),
        }
    }

    pub(super) fn has_any(&self) -> bool {
        !self.registry.named().is_empty()
            || self.replay.error().is_none() && self.catalog.may_have_any()
    }

    pub(in crate::streams) fn update_metrics(&self) {
        if let Ok(count) = self.catalog.count() {
            METRICS.streams.set(count);
        }
        (METRICS.streams_removed).set(self.removed_files.count() as u64);
    }
}
