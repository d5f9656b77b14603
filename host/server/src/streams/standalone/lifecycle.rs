//! Loads and deletes streams for requests. An expiry becomes durable before a client learns of it.

use std::sync::{Arc, atomic::Ordering::SeqCst};

use proglog_engine::numbers::Life;
use tokio::sync::Semaphore;

use super::{
    Foundation,
    catalog::{CatalogLoader, Occasion, OwnCatalog, Stage},
    lookup::Lookup,
    removal::{StreamRemover, space::RemovalSpace},
};
use crate::{
    ErrorKind, Outcome, Result, ServerError,
    limits::blocking,
    lock,
    log::{Cursor, Journal},
    streams::{Settings, Stream, clock::trace::Absence, registry::Registry},
};

/// Serves the requests that can end a stream. Their responses depend on its forks, so they may wait for the catalog.
pub(crate) struct Lifecycle {
    settings: Arc<Settings>,
    registry: Arc<Registry>,
    catalog: Arc<OwnCatalog>,
    journal: Option<Arc<Journal>>,
    space: Arc<RemovalSpace>,
    lookup: Arc<Lookup>,
    remover: Arc<StreamRemover>,
    loader: Arc<CatalogLoader>,
}

impl Lifecycle {
    pub(super) fn new(
        base: &Foundation,
        space: &Arc<RemovalSpace>,
        lookup: &Arc<Lookup>,
        remover: &Arc<StreamRemover>,
        loader: &Arc<CatalogLoader>,
    ) -> Arc<Self> {
        Arc::new(Self {
            settings: Arc::clone(&base.settings),
            registry: Arc::clone(&base.registry),
            catalog: Arc::clone(&base.catalog),
            journal: base.journal.clone(),
            space: Arc::clone(space),
            lookup: Arc::clone(lookup),
            remover: Arc::clone(remover),
            loader: Arc::clone(loader),
        })
    }

    /// Makes an expiry durable before a client learns of it. The caller must have claimed the stream's name.
    pub(super) fn remove_if_expired(&self, stream: &Arc<Stream>) {
        if self.registry.is_named(stream) && !stream.is_leaving() && self.lookup.is_expired(stream)
        {
            stream.expire();
            // Ignore errors: a read must work on a failing disk, and the background work tries again.
            let _ = self.space.with_space(|| self.remove(stream));
        }
    }

    /// Brings a stream into memory. Set `is_use` if the request renews its time to live.
    pub(crate) fn load(&self, name: &str, is_use: bool) -> Outcome<()> {
        let Some(stream) = self.lookup.load_stream(name)? else {
            return Ok(());
        };
        if self.lookup.is_ending(&stream) {
            // The answer depends on whether it has forks.
            self.loader.load_forks_of(&stream)?;
            if stream.may_get_grace()
                && let Some(_claim) = self.registry.claims.try_claim(&[name])
            {
                self.remove_if_expired(&stream);
            }
        } else if is_use && self.lookup.must_store_use(&stream) {
            stream.log().activity.touch();
            self.catalog.note_use(&stream);
            // Ignore errors: the next start then distrusts all uses.
            let _ = self.catalog.store(Occasion::Use);
        }
        Ok(())
    }

    pub(in crate::streams) async fn delete(
        self: Arc<Self>,
        name: String,
        ends: Option<Vec<Cursor>>,
        threads: &Arc<Semaphore>,
    ) -> Outcome<()> {
        let (claim, this) = (
            self.registry.claims.claim(&[&name]).await?,
            Arc::clone(&self),
        );
        let begin = move || {
            let Some(stream) = this.begin_deletion(&name, ends.as_deref())? else {
                return Ok(None);
            };
            let source = this.lookup.source_of(&stream);
            Ok(Some((this.remover.enqueue(stream, claim), source)))
        };
        let Some((answered, source)) = blocking::run(threads, begin).await? else {
            return Ok(());
        };
        answered.await.unwrap_or(Err(ServerError::Bug))?;
        if let Some(source) = source.filter(|it| it.is_leaving()) {
            let remove = move || {
                self.remover.remove_due(vec![source]);
                Ok(())
            };
            // Ignore errors: the background work removes the source, too.
            let _ = blocking::run(threads, remove).await;
        }
        Ok(())
    }

    /// Like [`Lifecycle::delete`], for a program that has no other requests.
    pub(crate) fn delete_alone(&self, name: &str) -> Outcome<()> {
        (self.begin_deletion(name, None)?)
            .map_or(Ok(()), |it| self.space.with_space(|| self.remove(&it)))
    }

    /// Starts deleting a stream. Returns it if its files must still be moved aside, or `None` if the deletion is done.
    fn begin_deletion(&self, name: &str, ends: Option<&[Cursor]>) -> Outcome<Option<Arc<Stream>>> {
        // Ignore errors: damage is noted, and `get` meets any other error again.
        let found = self
            .load(name, false)
            .ok()
            .and_then(|()| self.registry.cached(name));
        match (self.lookup.get(name), found) {
            (Ok(stream), _) | (Err(ServerError::Leaving(_)), Some(stream)) => {
                // Only a stream that is known to have no forks can go without storing its tail.
                if stream.is_replayed.load(SeqCst)
                    && self.journal.as_ref().is_some_and(|it| it.is_out_of_space())
                {
                    self.loader.load_forks()?;
                }
                if ends.is_some() && !stream.is_leaving() {
                    stream.log().locked(|it| it.begin_deletion(ends))?;
                }
                let has_begun = self
                    .space
                    .with_space(|| self.remover.begin_removal(&stream))?;
                Ok(has_begun.then_some(stream))
            }
            // The end of a damaged or lost stream is unknown, so no condition on it holds.
            (Err(ServerError::Log(error)), _)
                if ends.is_none() && error.kind() == ErrorKind::Corrupt =>
            {
                self.remover.delete_unreadable(name).map(|()| None)
            }
            (Err(ServerError::NoSuchStream), None)
                if ends.is_none() && self.catalog.is_lost(name) =>
            {
                self.remover.delete_unreadable(name).map(|()| None)
            }
            (Err(error), found) => {
                found.inspect(|it| self.remove_if_expired(it));
                Err(error)
            }
        }
    }

    /// Removes a stream whose name the caller has claimed.
    pub(super) fn remove(&self, stream: &Arc<Stream>) -> Outcome<()> {
        self.loader.load_forks_of(stream)?;
        if self.remover.begin_removal(stream)? {
            (self.remover.finish_removals(&[stream]).into_iter()).collect::<Result<()>>()?;
            self.remover
                .remove_due(Vec::from_iter(self.lookup.source_of(stream)));
        }
        Ok(())
    }

    /// Returns the removal history of a name that has no stream. May block.
    pub(crate) fn absence(&self, name: &str) -> Outcome<Absence> {
        // Until its trace is stored, only a removed stream's directory tells of the removal.
        self.loader.load_catalog(Stage::Listed)?;
        Ok(match self.lookup.find(name) {
            Some(stream) => Absence {
                removed_life: stream.id_and_life().1,
                removal: Some(self.remover.cause_of(&stream)),
            },
            None if self.catalog.is_lost(name) => Absence {
                removed_life: Life(0),
                removal: None,
            },
            None => lock(&self.settings.clock.trace).absence(name),
        })
    }
}
