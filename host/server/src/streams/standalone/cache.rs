//! Puts streams into memory. Takes unused ones out, and leaves their last state in the catalog.

use std::{
    sync::{Arc, atomic::Ordering::SeqCst},
    time::Duration,
};

use proglog_engine::catalog::Removal;

use super::{
    Foundation,
    catalog::{LossDetector, OwnCatalog},
};
use crate::{
    Home,
    limits::budget::BUDGET,
    lock,
    log::{Journal, Resting},
    metadata::config::Config,
    streams::{
        Settings, Stream,
        accounts::Usage,
        registry::{Registry, named::Named},
        stream::{Commits, Origin},
    },
};

/// How long an idle stream may stay in memory for its next append.
const SPARED_FOR: Duration = Duration::from_secs(10 * 60);
/// Limits the number of idle streams in memory, in proportion to the journal's budget, which a quiet server hardly uses.
const JOURNAL_BYTES_PER_SPARED: u64 = 32 << 10;

/// Keeps the registry and the catalog consistent while streams enter and leave memory.
pub(crate) struct StreamCache {
    settings: Arc<Settings>,
    registry: Arc<Registry>,
    catalog: Arc<OwnCatalog>,
    journal: Option<Arc<Journal>>,
    losses: Arc<LossDetector>,
}

impl StreamCache {
    pub(super) fn new(base: &Foundation, losses: &Arc<LossDetector>) -> Arc<Self> {
        Arc::new(Self {
            settings: Arc::clone(&base.settings),
            registry: Arc::clone(&base.registry),
            catalog: Arc::clone(&base.catalog),
            journal: base.journal.clone(),
            losses: Arc::clone(losses),
        })
    }

    pub(super) fn new_stream(
        &self,
        config: Config,
        home: Home,
        origin: Origin,
        known: (Option<Arc<Usage>>, Option<Resting>),
    ) -> Arc<Stream> {
        let commits = Commits::Standalone(self.journal.clone());
        Stream::new(config, home, &self.settings, commits, origin, known)
    }

    /// Builds the [`Stream`] for a stored stream. Records its life number, and charges it to its owner.
    pub(super) fn stored_stream(&self, mut config: Config, home: Home) -> Arc<Stream> {
        self.settings.clock.note_life(config.lives.latest());
        let recalled = self.catalog.recall(&config);
        let (resting, usage) = recalled.unzip();
        let charge = || self.settings.accounts.count_stored(&mut config);
        let usage = usage.flatten().or_else(charge);
        self.new_stream(config, home, Origin::Files, (usage, resting))
    }

    /// Puts a new or changed stream into memory and the catalog.
    pub(super) fn register(&self, stream: &Arc<Stream>) {
        self.register_in(&mut self.registry.named(), stream, true);
    }

    pub(super) fn register_in(&self, named: &mut Named, stream: &Arc<Stream>, is_changed: bool) {
        if !stream.is_new && !stream.is_leaving() {
            lock(&self.settings.clock.trace)
                .note_return(&stream.config.name, stream.id_and_life().1);
        }
        named.insert(stream);
        self.catalog.add(stream, is_changed);
    }

    /// Drops a removed stream from memory and the catalog.
    pub(super) fn unregister(&self, name: &str, cause: Removal) {
        let mut named = self.registry.named();
        named.remove(name);
        self.catalog.remove(name, Some(cause));
    }

    /// Returns whether an idle stream stays in memory, because loading it would take most of an append's time.
    pub(super) fn is_spared(&self, stream: &Stream) -> bool {
        self.journal.as_ref().is_some_and(|it| it.is_usual())
            && stream.was_used()
            && !stream.file.may_lack_log.load(SeqCst)
            && self.losses.streams_lost().is_none()
            && stream.unused_for() < Some(SPARED_FOR)
            && self.registry.named().len() as u64
                <= BUDGET.journal_bytes_max / JOURNAL_BYTES_PER_SPARED
    }

    /// Evicts a stream unless it is in use or has work left. Returns whether it was evicted.
    pub(super) fn evict(&self, stream: &Arc<Stream>) -> bool {
        let log = stream.awake_log();
        if !stream.is_unreferenced() || log.is_some_and(|it| it.needs_compaction()) {
            return false;
        }
        // Close the log first: the next request could not open it otherwise.
        log.inspect(|it| it.close_if_unused());
        let stamp = self.final_stamp(stream);
        let files = (stamp, self.losses.final_inventory(stream, stamp.is_some()));
        let mut named = self.registry.named();
        if !named.has(stream) || !stream.is_unreferenced() {
            return false;
        }
        let Some(is_settled) = stream.is_settled_at_rest().filter(|_| !stream.must_stay()) else {
            return false;
        };
        self.catalog.release(stream, is_settled, files);
        named.remove(&stream.config.name);
        drop(named);
        // Ignore errors: the storage has all that was acknowledged.
        let _ = log.map(|it| it.close());
        true
    }

    /// Returns the stamp of a closed stream's files, if this server may have changed them. A stream that was only read keeps
    /// its stamp, so that the next comparison sees what another program has written meanwhile.
    pub(super) fn final_stamp(&self, stream: &Stream) -> Option<u64> {
        let file = &stream.file;
        let has_changed = file.was_opened.load(SeqCst)
            || self
                .catalog
                .with_row(&stream.config.name, |it| it.stamp == 0)?;
        let is_whole = stream.is_erased()
            || stream.awake_log().is_some_and(|it| it.view().is_stored())
            || !file.was_opened.load(SeqCst) && stream.is_settled_at_rest().is_some();
        (has_changed && is_whole && !file.may_differ() && !file.is_log_lost.load(SeqCst))
            .then(|| self.catalog.stamp_of(file.home()))?
    }
}

impl Stream {
    /// Returns whether the stream must stay in memory: for `Standalone::tidy` to see it, or because its name does
    /// not lead to its files.
    fn must_stay(&self) -> bool {
        let is_emptied = self.is_deleted() && self.is_empty.load(SeqCst);
        (self.is_leaving() || self.is_marked_expired()) && !is_emptied
            || self.file.with(|it| it.has_unfinished_redaction())
            || self.file.may_differ()
            || self.file.is_log_lost.load(SeqCst)
            || !self.is_in_place()
    }
}
